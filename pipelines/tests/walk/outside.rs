//! Egress NAT: endpoints of several networks share one address, and each gets its own replies.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use dataplane::ids::{Mtu, PortId, SegmentId};
use dataplane::offload::{Checksum, Offload};
use dataplane::wire::protocol;
use etherparse::PacketBuilder;
use pipelines::observe::trace::TraceEvent;
use pipelines::tables::conntrack::snat::SnatAddress;
use pipelines::tables::conntrack::{Connection, IdleTimeout};
use pipelines::tables::maps::Neighbor;
use pipelines::tables::services::Services;
use pipelines::tables::snat::KernelEgress;
use pipelines::tables::{Identity, Tables};

use crate::bench::{AGEING, Bench, GATEWAY, GUARDED, LONELY, OPEN, mac};
use crate::frames::counting;
use crate::overlay::{HERE, THERE, overlay};
use crate::routing::{address, ip, route, with_hops};
use crate::service_errors::error;
use crate::service_fragments::cut;
use crate::services::{packet, service};
use crate::too_big;

/// The port behind which the host is, in the open network.
pub(crate) const HOST: u8 = 3;
/// As whom endpoints are known there.
pub(crate) const OWN: [&str; 2] = ["169.254.104.1", "fd68::1"];
/// The host itself.
pub(crate) const AT_HOST: [&str; 2] = ["169.254.104.2", "fd68::2"];
pub(crate) const REMOTE: [&str; 2] = ["192.0.2.1", "2001:db8::1"];

/// Two networks with the same addresses, of ports 0 to 2 and of port 6, and a way out.
pub(crate) fn lead_out(tables: &mut Tables) {
    route(tables);
    let routes = tables.segment(GUARDED).unwrap().routes.clone();
    let gateway = tables.segment(GUARDED).unwrap().gateway.clone();
    let lonely = tables.segments.row_mut(LONELY.index());
    (lonely.routes, lonely.gateway) = (routes, gateway);
    let same = [address(0, false), address(0, true)];
    tables.ports.row_mut(6).identity = Some(Arc::new(Identity::new(mac(6), same)));
    for address in same {
        tables.neighbors.insert(Neighbor { segment: LONELY, address: address.into() }, mac(6));
    }
    exit(tables);
}

/// The way out alone.
pub(crate) fn exit(tables: &mut Tables) {
    let addresses = OWN.map(ip);
    let own = Identity::new(GATEWAY, addresses);
    tables.segments.row_mut(OPEN.index()).gateway = Some(Arc::new(own));
    tables.exit = Some(Arc::new(KernelEgress {
        segment: OPEN,
        port: PortId(HOST.into()),
        next_hop: mac(HOST),
        station: GATEWAY,
        addresses: addresses.into(),
        host: AT_HOST.map(ip).into(),
    }));
}

/// The port that a packet comes from, or the identifier of an echo.
pub(crate) fn port_of(frame: &[u8]) -> u16 {
    let l4 = if frame[12] == 8 { 34 } else { 54 };
    let is_echo = [1, 58].contains(&frame[if l4 == 34 { 23 } else { 20 }]);
    let at = if is_echo { l4 + 4 } else { l4 };
    u16::from_be_bytes([frame[at], frame[at + 1]])
}

/// A packet of port 0's or port 6's endpoint to the host outside, and what the other end gets of it.
fn out(bench: &mut Bench, from: u8, port: u16, protocol: u8, is_v6: bool) -> u16 {
    let remote = ip(REMOTE[usize::from(is_v6)]);
    let own = ip(OWN[usize::from(is_v6)]);
    let ends = [(address(0, is_v6), port), (remote, 443)];
    let sent = packet([mac(from), GATEWAY], ends, protocol, b"");
    let got = bench.send(from.into(), &sent).only(HOST.into());
    let outside = port_of(&got);
    assert!(SnatAddress::Own.has(outside), "{outside}");
    let expected = packet([GATEWAY, mac(HOST)], [(own, outside), (remote, 443)], protocol, b"");
    assert_eq!(got, with_hops(expected, 63));
    outside
}

/// The answer to that, which its endpoint gets.
fn back(bench: &mut Bench, to: u8, (port, outside): (u16, u16), protocol: u8, is_v6: bool) {
    let remote = ip(REMOTE[usize::from(is_v6)]);
    let own = ip(OWN[usize::from(is_v6)]);
    let ends = [(remote, 443), (own, outside)];
    let answer = packet([mac(HOST), GATEWAY], ends, protocol, b"answer");
    let got = bench.send(HOST.into(), &answer).only(to.into());
    let ends = [(remote, 443), (address(0, is_v6), port)];
    let expected = packet([GATEWAY, mac(to)], ends, protocol, b"answer");
    assert_eq!(got, with_hops(expected, 63));
}

#[test]
fn endpoints_with_the_same_address_and_port_get_their_own_answers() {
    for (is_v6, protocol) in [(false, 6), (false, 17), (true, 6), (true, 17)] {
        let (mut bench, mut taken) = (Bench::with(lead_out), HashSet::new());
        for port in 50_000..50_007 {
            let first = out(&mut bench, 0, port, protocol, is_v6);
            let second = out(&mut bench, 6, port, protocol, is_v6);
            assert!(taken.insert(first) && taken.insert(second), "{first} or {second} again");
            assert_eq!((first, second == port), (port, false), "who has none alike keeps it");
            assert_eq!(out(&mut bench, 0, port, protocol, is_v6), first, "it keeps its port");
            back(&mut bench, 0, (port, first), protocol, is_v6);
            back(&mut bench, 6, (port, second), protocol, is_v6);
        }
    }
}

#[test]
fn answers_look_for_a_station_that_was_silent_but_not_for_one_that_is_gone() {
    let (mut bench, silent) = (Bench::with(lead_out), mac(67));
    bench.change(|tables| {
        let port = tables.ports.row_mut(0);
        (port.identity, port.learns) = (None, true);
    });
    let (inside, remote) = ((ip("10.0.9.67"), 50_000), (ip(REMOTE[0]), 443));
    let asked = packet([silent, GATEWAY], [inside, remote], protocol::TCP, b"");
    let outside = (ip(OWN[0]), port_of(&bench.send(0, &asked).only(HOST.into())));
    let answer = packet([mac(HOST), GATEWAY], [remote, outside], protocol::TCP, b"answer");
    let expected = bench.send(HOST.into(), &answer).only(0);
    bench.wait(Duration::from_secs(2 * AGEING));
    let flooded = bench.send(HOST.into(), &answer);
    assert_eq!((flooded.ports(), &flooded.out[0].1), (vec![0, 1, 2], &expected));
    let long = packet([mac(HOST), GATEWAY], [remote, outside], protocol::TCP, &[7; 4_001]);
    for piece in cut(&long, 7) {
        assert_eq!(bench.send(HOST.into(), &piece).ports(), [0, 1, 2]);
    }
    bench.change(|tables| tables.ports.row_mut(0).learns = false);
    assert_eq!(bench.send(HOST.into(), &answer).dropped, ["no_route"]);
}

#[test]
fn echoes_are_told_apart_by_their_identifiers() {
    let mut bench = Bench::with(lead_out);
    let echo = |macs: [u8; 2], ends: [IpAddr; 2], id, is_answer: bool| {
        let macs = macs.map(|port| if port == u8::MAX { GATEWAY } else { mac(port) });
        let ethernet = PacketBuilder::ethernet2(macs[0].0, macs[1].0);
        let mut frame = Vec::new();
        match (ends, is_answer) {
            ([IpAddr::V4(from), IpAddr::V4(to)], false) => {
                let ip = ethernet.ipv4(from.octets(), to.octets(), 64);
                ip.icmpv4_echo_request(id, 7).write(&mut frame, b"odd")
            }
            ([IpAddr::V4(from), IpAddr::V4(to)], true) => {
                let ip = ethernet.ipv4(from.octets(), to.octets(), 64);
                ip.icmpv4_echo_reply(id, 7).write(&mut frame, b"odd")
            }
            ([IpAddr::V6(from), IpAddr::V6(to)], false) => {
                let ip = ethernet.ipv6(from.octets(), to.octets(), 64);
                ip.icmpv6_echo_request(id, 7).write(&mut frame, b"odd")
            }
            ([IpAddr::V6(from), IpAddr::V6(to)], true) => {
                let ip = ethernet.ipv6(from.octets(), to.octets(), 64);
                ip.icmpv6_echo_reply(id, 7).write(&mut frame, b"odd")
            }
            other => panic!("{other:?}"),
        }
        .unwrap();
        frame
    };
    for (is_v6, number) in [(false, 0), (true, 1)] {
        let (own, remote, inside) = (ip(OWN[number]), ip(REMOTE[number]), address(0, is_v6));
        let ids = [0, 6].map(|from| {
            let asked = echo([from, u8::MAX], [inside, remote], 67, false);
            let got = bench.send(from.into(), &asked).only(HOST.into());
            let id = port_of(&got);
            assert_eq!(got, with_hops(echo([u8::MAX, HOST], [own, remote], id, false), 63));
            (from, id)
        });
        assert_ne!(ids[0].1, ids[1].1);
        for (to, id) in ids {
            let answer = echo([HOST, u8::MAX], [remote, own], id, true);
            let got = bench.send(HOST.into(), &answer).only(to.into());
            assert_eq!(got, with_hops(echo([u8::MAX, to], [remote, inside], 67, true), 63));
        }
    }
}

#[test]
fn errors_are_about_what_their_receiver_has_sent() {
    let mut bench = Bench::with(lead_out);
    for (is_v6, protocol) in [(false, 6), (false, 17), (true, 6), (true, 17)] {
        let number = usize::from(is_v6);
        let (own, remote, inside) = (ip(OWN[number]), ip(REMOTE[number]), address(0, is_v6));
        let router = ip(["198.51.100.7", "2001:db8:7::7"][number]);
        let outside = out(&mut bench, 0, 1_000, protocol, is_v6);
        let macs = [GATEWAY, mac(HOST)];
        let there = packet(macs, [(own, outside), (remote, 443)], protocol, b"question");
        let here = packet(macs, [(inside, 1_000), (remote, 443)], protocol, b"question");
        for length in [500, 48] {
            let complaint = error([mac(HOST), GATEWAY], [router, own], &there, length);
            let told = bench.send(HOST.into(), &complaint).only(0);
            let expected = error([GATEWAY, mac(0)], [router, inside], &here, length);
            assert_eq!(told, with_hops(expected, 63), "{protocol}, {length} bytes quoted");
        }
        // The endpoint refuses what came.
        let got = packet(macs, [(remote, 443), (inside, 1_000)], protocol, b"answer");
        let sent = packet(macs, [(remote, 443), (own, outside)], protocol, b"answer");
        let told = bench.send(0, &error([mac(0), GATEWAY], [inside, remote], &got, 500));
        let expected = error([GATEWAY, mac(HOST)], [own, remote], &sent, 500);
        assert_eq!(told.only(HOST.into()), with_hops(expected, 63));
    }
}

#[test]
fn fragments_follow_the_first_one_out_and_back() {
    let payload = counting(4_001);
    for (is_v6, number) in [(false, 0), (true, 1)] {
        let mut bench = Bench::with(lead_out);
        let (own, remote, inside) = (ip(OWN[number]), ip(REMOTE[number]), address(0, is_v6));
        let outside = out(&mut bench, 0, 1_000, protocol::UDP, is_v6);
        let pieces = |macs, ends, hops| -> Vec<Vec<u8>> {
            let pieces = cut(&packet(macs, ends, protocol::UDP, &payload), 7);
            pieces.into_iter().map(|piece| with_hops(piece, hops)).collect()
        };
        let mut cross = |from: u8, to: u8, sent: Vec<Vec<u8>>, expected: Vec<Vec<u8>>| {
            let mut sent: Vec<_> = sent.into_iter().map(|piece| (from.into(), piece)).collect();
            sent.swap(0, 1);
            let fate = bench.send_all(&sent);
            let mut got: Vec<_> = fate.out.into_iter().collect();
            assert!(got.iter().all(|(port, ..)| *port == u16::from(to)), "{:?}", fate.dropped);
            let place = |frame: &Vec<u8>| expected.iter().position(|other| other == frame);
            got.sort_by_key(|(_, frame, _)| place(frame));
            assert_eq!(got.into_iter().map(|(_, frame, _)| frame).collect::<Vec<_>>(), expected);
        };
        let [there, here] = [(own, outside), (inside, 1_000)];
        let remote = (remote, 443);
        let sent = pieces([mac(0), GATEWAY], [here, remote], 64);
        cross(0, HOST, sent, pieces([GATEWAY, mac(HOST)], [there, remote], 63));
        let sent = pieces([mac(HOST), GATEWAY], [remote, there], 64);
        cross(HOST, 0, sent, pieces([GATEWAY, mac(0)], [remote, here], 63));
    }
}

#[test]
fn what_does_not_fit_is_said_as_it_was_sent() {
    let mut bench = Bench::with(|tables| {
        lead_out(tables);
        tables.ports.row_mut(HOST.into()).mtu = Mtu::new(1_400).unwrap();
    });
    let ends = [(address(0, false), 67), (ip(REMOTE[0]), 257)];
    let long = packet([mac(0), GATEWAY], ends, protocol::UDP, &[7; 1_373]);
    assert_eq!(too_big::reported(&bench.send(0, &long).only(0), &long), 1_400);
}

#[test]
fn a_checksum_that_a_device_completes_is_right_outside() {
    let mut bench = Bench::with(lead_out);
    let ends = [(address(0, false), 1_000), (ip(REMOTE[0]), 443)];
    let whole = packet([mac(0), GATEWAY], ends, protocol::TCP, b"odd");
    let mut frame = whole.clone();
    let length = u16::try_from(frame.len() - 34).unwrap();
    let (source, destination) =
        (frame[26..30].try_into().unwrap(), frame[30..34].try_into().unwrap());
    let pseudo = dataplane::wire::checksum::pseudo_v4(source, destination, protocol::TCP, length);
    frame[50..52].copy_from_slice(&pseudo.fold().to_bytes());
    let checksum = Checksum::Partial;
    let offload = Offload { checksum, csum_start: 34, csum_offset: 16, ..Offload::PLAIN };
    let (_, got, _) = bench.send_with(0, &frame, offload).out.remove(0);
    let ends = [(ip(OWN[0]), port_of(&got)), ends[1]];
    assert_eq!(got, with_hops(packet([GATEWAY, mac(HOST)], ends, protocol::TCP, b"odd"), 63));
}

#[test]
fn nobody_comes_in_unasked() {
    let mut bench = Bench::with(lead_out);
    let outside = out(&mut bench, 0, 1_000, protocol::TCP, false);
    let stranger = |from: (IpAddr, u16), port| {
        packet([mac(HOST), GATEWAY], [from, (ip(OWN[0]), port)], protocol::TCP, b"let me in")
    };
    let remote = ip(REMOTE[0]);
    for (from, port) in [
        ((ip("192.0.2.2"), 443), outside),
        ((remote, 444), outside),
        ((remote, 443), outside ^ 1),
        ((remote, 443), 1_000),
    ] {
        let fate = bench.send(HOST.into(), &stranger(from, port));
        assert_eq!((fate.out.len(), fate.punted), (0, 1), "heddle itself refuses it");
    }
    // Nor does anybody get to an endpoint by its own address.
    let ends = [(remote, 443), (address(0, false), 1_000)];
    let frame = packet([mac(HOST), GATEWAY], ends, protocol::TCP, b"let me in");
    assert!(!bench.send(HOST.into(), &frame).ports().contains(&0));
}

#[test]
fn what_can_not_be_told_apart_does_not_leave() {
    let mut bench = Bench::with(lead_out);
    let ends = [(address(0, false), 1_000), (ip(REMOTE[0]), 443)];
    let frame = packet([mac(0), GATEWAY], ends, protocol::SCTP, b"");
    assert_eq!(bench.send(0, &frame).dropped, ["no_route"]);
    bench.change(|tables| tables.exit = None);
    let frame = packet([mac(0), GATEWAY], ends, protocol::TCP, b"");
    assert_eq!(bench.send(0, &frame).ports(), [0], "it is told that there is no way");
}

#[test]
fn a_connection_lasts_as_long_as_its_network_leads_out() {
    let mut tables = Tables::new(67);
    tables.segments.row_mut(GUARDED.index()).gateway = None;
    lead_out(&mut tables);
    let socket = |address, port| SocketAddr::new(address, port).into();
    let connection = Connection {
        segment: GUARDED,
        protocol: protocol::TCP,
        client: socket(ip(REMOTE[0]), 443),
        source: 443,
        service: socket(ip(OWN[0]), 50_000),
        backend: socket(address(0, false), 1_000),
        station: mac(0),
        idle: IdleTimeout::TCP,
    };
    assert!(tables.serves(&connection));
    let elsewhere = Connection { segment: SegmentId(67), ..connection };
    assert!(!tables.serves(&elsewhere));
    tables.exit = None;
    assert!(!tables.serves(&connection));
}

#[test]
fn a_trace_tells_how_an_endpoint_is_known() {
    let mut bench = Bench::with(lead_out);
    let ends = [(address(0, false), 1_000), (ip(REMOTE[0]), 443)];
    let told = bench.told(0, &packet([mac(0), GATEWAY], ends, protocol::TCP, b""));
    let known = told.iter().find_map(|told| match told {
        TraceEvent::Masqueraded { new, .. } => Some(IpAddr::from(new.source.address)),
        _ => None,
    });
    assert_eq!(known, Some(ip(OWN[0])), "{told:?}");
}

/// What comes back from a backend is looked for in the same table.
#[test]
fn connections_to_the_outside_are_not_taken_for_those_to_services() {
    let mut bench = Bench::with(|tables| {
        lead_out(tables);
        let backends = [(0, 1), (1, 1)];
        let (listener, service) = service("10.0.9.200", protocol::TCP, &backends);
        let row = tables.segments.row_mut(GUARDED.index());
        row.services = Some(Arc::new(Services::new([(listener, service)], [])));
    });
    for port in 1_000..3_000 {
        let outside = out(&mut bench, 0, port, protocol::TCP, false);
        assert_eq!(out(&mut bench, 0, port, protocol::TCP, false), outside);
    }
}

/// A peer knows this host by its address, and the kernel gives that to what goes out.
#[test]
fn nobody_speaks_for_a_tunnel_from_inside() {
    let mut bench = Bench::with(|tables| {
        overlay(tables, HERE, THERE, false);
        lead_out(tables);
    });
    let ends = [(address(0, false), 1_000), (ip(THERE[0]), 4_789)];
    let forged = packet([mac(0), GATEWAY], ends, protocol::UDP, &[8, 0, 0, 0, 0, 0, 7, 0]);
    assert_eq!(bench.send(0, &forged).dropped, ["no_route"]);
}
