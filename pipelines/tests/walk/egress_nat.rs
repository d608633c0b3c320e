//! Egress NAT: endpoints of several networks share one address, and each gets its own replies.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use dataplane::ids::{Mtu, PortId, SegmentId};

use dataplane::wire::protocol;

use pipelines::observe::trace::TraceEvent;
use pipelines::tables::conntrack::snat::SnatAddress;
use pipelines::tables::conntrack::{Connection, IdleTimeout};
use pipelines::tables::maps::Neighbor;
use pipelines::tables::services::Services;
use pipelines::tables::snat::KernelEgress;
use pipelines::tables::{Identity, Tables};

use crate::bench::{AGEING, Bench, GATEWAY, ISOLATED, LEARNING, SECURED, mac};
use crate::frames::{counting, ip_headers, partial_checksum};
use crate::overlay::{LOCAL, PEERS, overlay};
use crate::routing::{address, ip, route, with_ttl};
use crate::service_errors::error;
use crate::service_fragments::fragment_packet;
use crate::services::{packet, service};
use crate::too_big;

/// The port of the shared link to the host, in the learning network.
pub(crate) const HOST: u8 = 3;
/// The SNAT addresses on the shared link.
pub(crate) const SNAT_ADDRESSES: [&str; 2] = ["169.254.104.1", "fd68::1"];
/// The host's addresses on the shared link.
pub(crate) const HOST_ADDRESSES: [&str; 2] = ["169.254.104.2", "fd68::2"];
pub(crate) const REMOTE: [&str; 2] = ["192.0.2.1", "2001:db8::1"];

/// Two networks with the same addresses, at ports 0 to 2 and at port 6, both with egress NAT.
pub(crate) fn add_egress_nat(tables: &mut Tables) {
    route(tables);
    let routes = tables.segment(SECURED).unwrap().routes.clone();
    let gateway = tables.segment(SECURED).unwrap().gateway.clone();
    let isolated = tables.segments.row_mut(ISOLATED.index());
    (isolated.routes, isolated.gateway) = (routes, gateway);
    let addresses = [address(0, false), address(0, true)];
    tables.ports.row_mut(6).identity = Some(Arc::new(Identity::new(mac(6), addresses)));
    for address in addresses {
        tables.neighbors.insert(Neighbor { segment: ISOLATED, address: address.into() }, mac(6));
    }
    add_shared_link(tables);
}

pub(crate) fn add_shared_link(tables: &mut Tables) {
    let addresses = SNAT_ADDRESSES.map(ip);
    let gateway = Identity::new(GATEWAY, addresses);
    tables.segments.row_mut(LEARNING.index()).gateway = Some(Arc::new(gateway));
    tables.exit = Some(Arc::new(KernelEgress {
        segment: LEARNING,
        port: PortId(HOST.into()),
        next_hop: mac(HOST),
        station: GATEWAY,
        addresses: addresses.into(),
        host: HOST_ADDRESSES.map(ip).into(),
    }));
}

/// A packet's source port, or an echo's identifier.
pub(crate) fn source_port(frame: &[u8]) -> u16 {
    let l4 = if frame[12] == 8 { 34 } else { 54 };
    let is_echo = [1, 58].contains(&frame[if l4 == 34 { 23 } else { 20 }]);
    let offset = if is_echo { l4 + 4 } else { l4 };
    u16::from_be_bytes([frame[offset], frame[offset + 1]])
}

/// Sends a packet from port 0 or 6 to the external host, checks its translation, and returns the SNAT port.
fn send_outbound(bench: &mut Bench, from: u8, port: u16, protocol: u8, is_v6: bool) -> u16 {
    let remote = ip(REMOTE[usize::from(is_v6)]);
    let snat_address = ip(SNAT_ADDRESSES[usize::from(is_v6)]);
    let ends = [(address(0, is_v6), port), (remote, 443)];
    let request = packet([mac(from), GATEWAY], ends, protocol, b"");
    let rx_frame = bench.send(from.into(), &request).only(HOST.into());
    let snat_port = source_port(&rx_frame);
    assert!(SnatAddress::Own.has(snat_port), "{snat_port}");
    let expected =
        packet([GATEWAY, mac(HOST)], [(snat_address, snat_port), (remote, 443)], protocol, b"");
    assert_eq!(rx_frame, with_ttl(expected, 63));
    snat_port
}

/// Sends the external host's reply, and checks what the endpoint receives.
fn send_reply(bench: &mut Bench, to: u8, port: u16, snat_port: u16, protocol: u8, is_v6: bool) {
    let remote = ip(REMOTE[usize::from(is_v6)]);
    let snat_address = ip(SNAT_ADDRESSES[usize::from(is_v6)]);
    let ends = [(remote, 443), (snat_address, snat_port)];
    let reply = packet([mac(HOST), GATEWAY], ends, protocol, b"answer");
    let rx_frame = bench.send(HOST.into(), &reply).only(to.into());
    let ends = [(remote, 443), (address(0, is_v6), port)];
    let expected = packet([GATEWAY, mac(to)], ends, protocol, b"answer");
    assert_eq!(rx_frame, with_ttl(expected, 63));
}

#[test]
fn endpoints_with_the_same_address_and_port_get_their_own_replies() {
    for (is_v6, protocol) in [(false, 6), (false, 17), (true, 6), (true, 17)] {
        let (mut bench, mut ports) = (Bench::with(add_egress_nat), HashSet::new());
        for port in 50_000..50_007 {
            let first = send_outbound(&mut bench, 0, port, protocol, is_v6);
            let second = send_outbound(&mut bench, 6, port, protocol, is_v6);
            assert!(ports.insert(first) && ports.insert(second), "{first} or {second} again");
            assert_eq!(
                (first, second == port),
                (port, false),
                "only the first endpoint keeps its source port"
            );
            assert_eq!(
                send_outbound(&mut bench, 0, port, protocol, is_v6),
                first,
                "it keeps its port"
            );
            send_reply(&mut bench, 0, port, first, protocol, is_v6);
            send_reply(&mut bench, 6, port, second, protocol, is_v6);
        }
    }
}

#[test]
fn reply_is_flooded_for_an_aged_mac_and_dropped_without_learning() {
    let (mut bench, aged_mac) = (Bench::with(add_egress_nat), mac(67));
    bench.change(|tables| {
        let port = tables.ports.row_mut(0);
        (port.identity, port.learns) = (None, true);
    });
    let (endpoint, remote) = ((ip("10.0.9.67"), 50_000), (ip(REMOTE[0]), 443));
    let tx_frame = packet([aged_mac, GATEWAY], [endpoint, remote], protocol::TCP, b"");
    let snat_socket =
        (ip(SNAT_ADDRESSES[0]), source_port(&bench.send(0, &tx_frame).only(HOST.into())));
    let reply = packet([mac(HOST), GATEWAY], [remote, snat_socket], protocol::TCP, b"answer");
    let expected = bench.send(HOST.into(), &reply).only(0);
    bench.wait(Duration::from_secs(2 * AGEING));
    let flooded = bench.send(HOST.into(), &reply);
    assert_eq!((flooded.ports(), &flooded.out[0].1), (vec![0, 1, 2], &expected));
    let segment = packet([mac(HOST), GATEWAY], [remote, snat_socket], protocol::TCP, &[7; 4_001]);
    for fragment in fragment_packet(&segment, 7) {
        assert_eq!(bench.send(HOST.into(), &fragment).ports(), [0, 1, 2]);
    }
    bench.change(|tables| tables.ports.row_mut(0).learns = false);
    assert_eq!(bench.send(HOST.into(), &reply).dropped, ["no_route"]);
}

#[test]
fn icmp_echo_identifiers_are_translated() {
    let mut bench = Bench::with(add_egress_nat);
    let echo = |macs: [u8; 2], ends: [IpAddr; 2], id, is_reply: bool| {
        let macs = macs.map(|port| if port == u8::MAX { GATEWAY } else { mac(port) });
        let (ip, mut frame) = (ip_headers(macs, ends), Vec::new());
        match (ends[0].is_ipv4(), is_reply) {
            (true, false) => ip.icmpv4_echo_request(id, 7).write(&mut frame, b"odd"),
            (true, true) => ip.icmpv4_echo_reply(id, 7).write(&mut frame, b"odd"),
            (false, false) => ip.icmpv6_echo_request(id, 7).write(&mut frame, b"odd"),
            (false, true) => ip.icmpv6_echo_reply(id, 7).write(&mut frame, b"odd"),
        }
        .unwrap();
        frame
    };
    for (is_v6, version) in [(false, 0), (true, 1)] {
        let (snat_address, remote, endpoint) =
            (ip(SNAT_ADDRESSES[version]), ip(REMOTE[version]), address(0, is_v6));
        let ids = [0, 6].map(|from| {
            let tx_frame = echo([from, u8::MAX], [endpoint, remote], 67, false);
            let rx_frame = bench.send(from.into(), &tx_frame).only(HOST.into());
            let id = source_port(&rx_frame);
            assert_eq!(
                rx_frame,
                with_ttl(echo([u8::MAX, HOST], [snat_address, remote], id, false), 63)
            );
            (from, id)
        });
        assert_ne!(ids[0].1, ids[1].1);
        for (to, id) in ids {
            let reply = echo([HOST, u8::MAX], [remote, snat_address], id, true);
            let rx_frame = bench.send(HOST.into(), &reply).only(to.into());
            assert_eq!(rx_frame, with_ttl(echo([u8::MAX, to], [remote, endpoint], 67, true), 63));
        }
    }
}

#[test]
fn icmp_errors_are_translated_in_both_directions() {
    let mut bench = Bench::with(add_egress_nat);
    for (is_v6, protocol) in [(false, 6), (false, 17), (true, 6), (true, 17)] {
        let version = usize::from(is_v6);
        let (snat_address, remote, endpoint) =
            (ip(SNAT_ADDRESSES[version]), ip(REMOTE[version]), address(0, is_v6));
        let router = ip(["198.51.100.7", "2001:db8:7::7"][version]);
        let snat_port = send_outbound(&mut bench, 0, 1_000, protocol, is_v6);
        let macs = [GATEWAY, mac(HOST)];
        let translated =
            packet(macs, [(snat_address, snat_port), (remote, 443)], protocol, b"question");
        let original = packet(macs, [(endpoint, 1_000), (remote, 443)], protocol, b"question");
        for length in [500, 48] {
            let icmp_error =
                error([mac(HOST), GATEWAY], [router, snat_address], &translated, length);
            let rx_error = bench.send(HOST.into(), &icmp_error).only(0);
            let expected = error([GATEWAY, mac(0)], [router, endpoint], &original, length);
            assert_eq!(rx_error, with_ttl(expected, 63), "{protocol}, {length} bytes quoted");
        }
        // The endpoint rejects an inbound packet.
        let rx_frame = packet(macs, [(remote, 443), (endpoint, 1_000)], protocol, b"answer");
        let tx_frame =
            packet(macs, [(remote, 443), (snat_address, snat_port)], protocol, b"answer");
        let rx_error = bench.send(0, &error([mac(0), GATEWAY], [endpoint, remote], &rx_frame, 500));
        let expected = error([GATEWAY, mac(HOST)], [snat_address, remote], &tx_frame, 500);
        assert_eq!(rx_error.only(HOST.into()), with_ttl(expected, 63));
    }
}

#[test]
fn fragments_get_the_translation_of_the_first() {
    let payload = counting(4_001);
    for (is_v6, version) in [(false, 0), (true, 1)] {
        let mut bench = Bench::with(add_egress_nat);
        let (snat_address, remote, endpoint) =
            (ip(SNAT_ADDRESSES[version]), ip(REMOTE[version]), address(0, is_v6));
        let snat_port = send_outbound(&mut bench, 0, 1_000, protocol::UDP, is_v6);
        let fragments = |macs, ends, hops| -> Vec<Vec<u8>> {
            let fragments = fragment_packet(&packet(macs, ends, protocol::UDP, &payload), 7);
            fragments.into_iter().map(|fragment| with_ttl(fragment, hops)).collect()
        };
        let mut cross = |from: u8, to: u8, tx_frame: Vec<Vec<u8>>, expected: Vec<Vec<u8>>| {
            let mut tx_frame: Vec<_> =
                tx_frame.into_iter().map(|fragment| (from.into(), fragment)).collect();
            tx_frame.swap(0, 1);
            let outcome = bench.send_all(&tx_frame);
            let mut rx_frame = outcome.out;
            assert!(
                rx_frame.iter().all(|(port, ..)| *port == u16::from(to)),
                "{:?}",
                outcome.dropped
            );
            let position = |frame: &Vec<u8>| expected.iter().position(|other| other == frame);
            rx_frame.sort_by_key(|(_, frame, _)| position(frame));
            assert_eq!(
                rx_frame.into_iter().map(|(_, frame, _)| frame).collect::<Vec<_>>(),
                expected
            );
        };
        let [translated, original] = [(snat_address, snat_port), (endpoint, 1_000)];
        let remote = (remote, 443);
        let tx_frame = fragments([mac(0), GATEWAY], [original, remote], 64);
        cross(0, HOST, tx_frame, fragments([GATEWAY, mac(HOST)], [translated, remote], 63));
        let tx_frame = fragments([mac(HOST), GATEWAY], [remote, translated], 64);
        cross(HOST, 0, tx_frame, fragments([GATEWAY, mac(0)], [remote, original], 63));
    }
}

#[test]
fn too_big_error_quotes_the_untranslated_packet() {
    let mut bench = Bench::with(|tables| {
        add_egress_nat(tables);
        tables.ports.row_mut(HOST.into()).mtu = Mtu::new(1_400).unwrap();
    });
    let ends = [(address(0, false), 67), (ip(REMOTE[0]), 257)];
    let segment = packet([mac(0), GATEWAY], ends, protocol::UDP, &[7; 1_373]);
    assert_eq!(too_big::reported(&bench.send(0, &segment).only(0), &segment), 1_400);
}

#[test]
fn partial_checksum_is_valid_after_snat() {
    let mut bench = Bench::with(add_egress_nat);
    let ends = [(address(0, false), 1_000), (ip(REMOTE[0]), 443)];
    let original = packet([mac(0), GATEWAY], ends, protocol::TCP, b"odd");
    let mut frame = original.clone();
    let length = u16::try_from(frame.len() - 34).unwrap();
    let (source, destination) =
        (frame[26..30].try_into().unwrap(), frame[30..34].try_into().unwrap());
    let pseudo = dataplane::wire::checksum::pseudo_v4(source, destination, protocol::TCP, length);
    frame[50..52].copy_from_slice(&pseudo.fold().to_bytes());
    let offload = partial_checksum(34, 16);
    let (_, rx_frame, _) = bench.send_with(0, &frame, offload).out.remove(0);
    let ends = [(ip(SNAT_ADDRESSES[0]), source_port(&rx_frame)), ends[1]];
    assert_eq!(rx_frame, with_ttl(packet([GATEWAY, mac(HOST)], ends, protocol::TCP, b"odd"), 63));
}

#[test]
fn unsolicited_inbound_packets_reach_no_endpoint() {
    let mut bench = Bench::with(add_egress_nat);
    let snat_port = send_outbound(&mut bench, 0, 1_000, protocol::TCP, false);
    let unsolicited = |from: (IpAddr, u16), port| {
        packet(
            [mac(HOST), GATEWAY],
            [from, (ip(SNAT_ADDRESSES[0]), port)],
            protocol::TCP,
            b"let me in",
        )
    };
    let remote = ip(REMOTE[0]);
    for (from, port) in [
        ((ip("192.0.2.2"), 443), snat_port),
        ((remote, 444), snat_port),
        ((remote, 443), snat_port ^ 1),
        ((remote, 443), 1_000),
    ] {
        let outcome = bench.send(HOST.into(), &unsolicited(from, port));
        assert_eq!((outcome.out.len(), outcome.punted), (0, 1), "it is punted to the host stack");
    }
    // An endpoint is not reachable at its own address either.
    let ends = [(remote, 443), (address(0, false), 1_000)];
    let frame = packet([mac(HOST), GATEWAY], ends, protocol::TCP, b"let me in");
    assert!(!bench.send(HOST.into(), &frame).ports().contains(&0));
}

#[test]
fn sctp_and_networks_without_egress_get_no_snat() {
    let mut bench = Bench::with(add_egress_nat);
    let ends = [(address(0, false), 1_000), (ip(REMOTE[0]), 443)];
    let frame = packet([mac(0), GATEWAY], ends, protocol::SCTP, b"");
    assert_eq!(bench.send(0, &frame).dropped, ["no_route"]);
    bench.change(|tables| tables.exit = None);
    let frame = packet([mac(0), GATEWAY], ends, protocol::TCP, b"");
    assert_eq!(bench.send(0, &frame).ports(), [0], "the sender gets an ICMP error");
}

#[test]
fn snat_entry_ends_when_its_network_loses_egress() {
    let mut tables = Tables::new(67);
    tables.segments.row_mut(SECURED.index()).gateway = None;
    add_egress_nat(&mut tables);
    let socket = |address, port| SocketAddr::new(address, port).into();
    let connection = Connection {
        segment: SECURED,
        protocol: protocol::TCP,
        client: socket(ip(REMOTE[0]), 443),
        source: 443,
        service: socket(ip(SNAT_ADDRESSES[0]), 50_000),
        backend: socket(address(0, false), 1_000),
        station: mac(0),
        idle: IdleTimeout::TCP,
    };
    assert!(tables.serves(&connection));
    let other_network = Connection { segment: SegmentId(67), ..connection };
    assert!(!tables.serves(&other_network));
    tables.exit = None;
    assert!(!tables.serves(&connection));
}

#[test]
fn trace_shows_the_snat_address() {
    let mut bench = Bench::with(add_egress_nat);
    let ends = [(address(0, false), 1_000), (ip(REMOTE[0]), 443)];
    let trace = bench.trace(0, &packet([mac(0), GATEWAY], ends, protocol::TCP, b""));
    let snat_source = trace.iter().find_map(|event| match event {
        TraceEvent::Masqueraded { new, .. } => Some(IpAddr::from(new.source.address)),
        _ => None,
    });
    assert_eq!(snat_source, Some(ip(SNAT_ADDRESSES[0])), "{trace:?}");
}

/// Backends' replies are looked up in the same table.
#[test]
fn snat_entries_are_not_mistaken_for_service_connections() {
    let mut bench = Bench::with(|tables| {
        add_egress_nat(tables);
        let backends = [(0, 1), (1, 1)];
        let (listener, service) = service("10.0.9.200", protocol::TCP, &backends);
        let row = tables.segments.row_mut(SECURED.index());
        row.services = Some(Arc::new(Services::new([(listener, service)], [])));
    });
    for port in 1_000..3_000 {
        let snat_port = send_outbound(&mut bench, 0, port, protocol::TCP, false);
        assert_eq!(send_outbound(&mut bench, 0, port, protocol::TCP, false), snat_port);
    }
}

/// A peer identifies this host by its address, which the kernel also gives to masqueraded packets.
#[test]
fn endpoint_cannot_forge_vxlan_through_snat() {
    let mut bench = Bench::with(|tables| {
        overlay(tables, LOCAL, PEERS, false);
        add_egress_nat(tables);
    });
    let ends = [(address(0, false), 1_000), (ip(PEERS[0]), 4_789)];
    let forged = packet([mac(0), GATEWAY], ends, protocol::UDP, &[8, 0, 0, 0, 0, 0, 7, 0]);
    assert_eq!(bench.send(0, &forged).dropped, ["no_route"]);
}
