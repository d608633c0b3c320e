//! Egress NAT by the underlay port: endpoints use the host's address and bypass its kernel.

use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::MacAddr;
use dataplane::wire::protocol;
use pipelines::tables::Tables;
use pipelines::tables::conntrack::snat::SNAT_PORTS;
use pipelines::tables::prefixes::NextHops;
use pipelines::tables::snat::DirectEgress;

use crate::bench::{Bench, GATEWAY, UNDERLAY, mac, v4};
use crate::frames::{counting, echo};
use crate::outside::{HOST, REMOTE, lead_out, port_of};
use crate::overlay::{HERE, HERE6, THERE, from_70, overlay, vxlan_from};
use crate::routing::{address, ip, with_hops};
use crate::service_errors::error;
use crate::service_fragments::cut;
use crate::service_ingress::{
    CLIENT, PUBLISHED, ROUTER, STATION, TARGET, publish, request, second,
};
use crate::services::packet;

const OWN: [&str; 2] = [HERE, HERE6];

/// The router leads to every host outside, but for those of one subnet.
fn routes(hop: Option<MacAddr>) -> Arc<NextHops> {
    let elsewhere = ((ip("203.0.113.0"), 24), None);
    Arc::new(NextHops::new([((ip("0.0.0.0"), 0), hop), ((ip("::"), 0), hop), elsewhere]))
}

fn direct(tables: &mut Tables, hop: Option<MacAddr>) {
    let addresses = OWN.map(|own| ip(own).into()).into();
    let (underlay, hops) = (UNDERLAY, routes(hop));
    let (station, masquerades, returns) = (STATION, true, true);
    let direct = DirectEgress { underlay, station, addresses, hops, masquerades, returns };
    tables.direct = Some(Arc::new(direct));
}

fn bench() -> Bench {
    Bench::with(|tables| {
        lead_out(tables);
        overlay(tables, HERE, THERE, false);
        direct(tables, Some(ROUTER));
    })
}

/// A packet of port 0's endpoint, the one that leaves, and the port that it has outside.
fn out(bench: &mut Bench, port: u16, protocol: u8, is_v6: bool) -> u16 {
    let number = usize::from(is_v6);
    let remote = (ip(REMOTE[number]), 443);
    let sent = packet([mac(0), GATEWAY], [(address(0, is_v6), port), remote], protocol, b"odd");
    let got = bench.send(0, &sent).only(UNDERLAY.0);
    let outside = port_of(&got);
    assert!(SNAT_PORTS.contains(&outside), "{outside}");
    let ends = [(ip(OWN[number]), outside), remote];
    assert_eq!(got, with_hops(packet([STATION, ROUTER], ends, protocol, b"odd"), 63));
    outside
}

#[test]
fn who_is_outside_hears_the_host_and_answers_reach_the_endpoint() {
    let mut bench = bench();
    for (is_v6, protocol) in [(false, 6), (false, 17), (true, 6), (true, 17)] {
        let number = usize::from(is_v6);
        let (own, remote) = (ip(OWN[number]), (ip(REMOTE[number]), 443));
        let outside = out(&mut bench, 1_000, protocol, is_v6);
        assert_eq!(out(&mut bench, 1_000, protocol, is_v6), outside, "it keeps its port");
        let answer = packet([ROUTER, STATION], [remote, (own, outside)], protocol, b"answer");
        let got = bench.send(UNDERLAY.0, &answer).only(0);
        let ends = [remote, (address(0, is_v6), 1_000)];
        assert_eq!(got, with_hops(packet([GATEWAY, mac(0)], ends, protocol, b"answer"), 63));
        // A router's complaint, and the endpoint's own.
        let router = ip(["198.51.100.7", "2001:db8:7::7"][number]);
        let there = packet([STATION, ROUTER], [(own, outside), remote], protocol, b"question");
        let here = [(address(0, is_v6), 1_000), remote];
        let here = packet([STATION, ROUTER], here, protocol, b"question");
        let complaint = error([ROUTER, STATION], [router, own], &there, 500);
        let told = bench.send(UNDERLAY.0, &complaint).only(0);
        let expected = error([GATEWAY, mac(0)], [router, address(0, is_v6)], &here, 500);
        assert_eq!(told, with_hops(expected, 63));
        let got = packet([GATEWAY, mac(0)], [remote, (address(0, is_v6), 1_000)], protocol, b"no");
        let sent = packet([GATEWAY, mac(0)], [remote, (own, outside)], protocol, b"no");
        let complaint = error([mac(0), GATEWAY], [address(0, is_v6), remote.0], &got, 500);
        let expected = error([STATION, ROUTER], [own, remote.0], &sent, 500);
        assert_eq!(bench.send(0, &complaint).only(UNDERLAY.0), with_hops(expected, 63));
    }
}

#[test]
fn what_only_the_kernel_knows_a_way_for_is_left_to_it() {
    let mut bench = bench();
    let here = (address(0, false), 1_000);
    let elsewhere = (ip("203.0.113.67"), 443);
    let sent = packet([mac(0), GATEWAY], [here, elsewhere], protocol::TCP, b"");
    assert_eq!(bench.send(0, &sent).ports(), [u16::from(HOST)]);
    let IpAddr::V4(own) = here.0 else { panic!("it is asked for one") };
    let IpAddr::V4(remote) = ip(REMOTE[0]) else { panic!("it is one") };
    let echo = echo(mac(0), GATEWAY, (own.octets(), remote.octets()), 8);
    assert_eq!(bench.send(0, &echo).ports(), [u16::from(HOST)]);
}

#[test]
fn a_connection_stays_with_its_way() {
    let mut bench = bench();
    let outside = out(&mut bench, 1_000, protocol::TCP, false);
    let ends = [(address(0, false), 1_000), (ip(REMOTE[0]), 443)];
    let again = packet([mac(0), GATEWAY], ends, protocol::TCP, b"odd");
    bench.change(|tables| direct(tables, None));
    assert_eq!(bench.send(0, &again).dropped, ["no_next_hop"]);
    let new = packet([mac(0), GATEWAY], [(ends[0].0, 1_001), ends[1]], protocol::TCP, b"");
    assert_eq!(bench.send(0, &new).ports(), [u16::from(HOST)]);
    bench.change(|tables| direct(tables, Some(ROUTER)));
    assert_eq!(out(&mut bench, 1_000, protocol::TCP, false), outside);
    assert_eq!(bench.send(0, &new).ports(), [u16::from(HOST)], "nor does this one change");
}

#[test]
fn datagrams_take_another_way_when_theirs_is_gone() {
    let mut bench = bench();
    out(&mut bench, 1_000, protocol::UDP, false);
    let ends = [(address(0, false), 1_000), (ip(REMOTE[0]), 443)];
    let again = packet([mac(0), GATEWAY], ends, protocol::UDP, b"odd");
    bench.change(|tables| direct(tables, None));
    assert_eq!(bench.send(0, &again).dropped, ["no_next_hop"]);
    assert_eq!(bench.send(0, &again).ports(), [u16::from(HOST)]);
}

#[test]
fn fragments_follow_the_first_one_out_and_back() {
    let (mut bench, payload) = (bench(), counting(4_001));
    let outside = out(&mut bench, 1_000, protocol::UDP, false);
    let [here, there, remote] =
        [(address(0, false), 1_000), (ip(HERE), outside), (ip(REMOTE[0]), 443)];
    let pieces = |macs, ends, hops| -> Vec<Vec<u8>> {
        let pieces = cut(&packet(macs, ends, protocol::UDP, &payload), 7);
        pieces.into_iter().map(|piece| with_hops(piece, hops)).collect()
    };
    for (from, to, sent, expected) in [
        (
            0,
            UNDERLAY.0,
            pieces([mac(0), GATEWAY], [here, remote], 64),
            pieces([STATION, ROUTER], [there, remote], 63),
        ),
        (
            UNDERLAY.0,
            0,
            pieces([ROUTER, STATION], [remote, there], 64),
            pieces([GATEWAY, mac(0)], [remote, here], 63),
        ),
    ] {
        for (sent, expected) in sent.iter().zip(expected) {
            assert_eq!(bench.send(from, sent).only(to), expected);
        }
    }
}

#[test]
fn nobody_comes_in_unasked_and_tunnels_go_on() {
    let mut bench = bench();
    let outside = out(&mut bench, 1_000, protocol::TCP, false);
    for (from, port) in [
        ((ip("192.0.2.2"), 443), outside),
        ((ip(REMOTE[0]), 444), outside),
        ((ip(REMOTE[0]), 443), outside ^ 1),
    ] {
        let stranger = packet([ROUTER, STATION], [from, (ip(HERE), port)], protocol::TCP, b"");
        assert_eq!(bench.send(UNDERLAY.0, &stranger).dropped, ["not_tunneled"]);
    }
    assert_eq!(bench.send(UNDERLAY.0, &vxlan_from(THERE[0], &from_70())).ports(), [1]);
}

/// Direct server return: the host that the client came to hears nothing of it.
#[test]
fn answers_of_another_host_leave_in_the_name_of_the_entry() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut entry = Bench::with(|tables| publish(tables, HERE, THERE, &[(70, 1)]));
        let mut second = second(&[(70, 1)]);
        second.change(|tables| direct(tables, Some(ROUTER)));
        let between = entry.send(UNDERLAY.0, &request(HERE, protocol, b"")).only(UNDERLAY.0);
        second.send(UNDERLAY.0, &between).only(1);
        let backend = (IpAddr::from(v4(70)), TARGET);
        let answer = packet([mac(70), GATEWAY], [backend, CLIENT], protocol, b"answer");
        let own = (ip(HERE), PUBLISHED);
        let expected = packet([STATION, ROUTER], [own, CLIENT], protocol, b"answer");
        assert_eq!(second.send(1, &answer).only(UNDERLAY.0), expected);
        // Where only the kernel knows a way, the entry does as well.
        second.change(|tables| direct(tables, None));
        let between = second.send(1, &answer).only(UNDERLAY.0);
        assert_eq!(entry.send(UNDERLAY.0, &between).only(UNDERLAY.0), expected);
    }
}
