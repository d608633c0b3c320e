//! Routing between endpoints and the host's kernel, without NAT.

use pipelines::tables::services::{ExternalBackend, Lan};
use pipelines::tables::{Features, Limits};

use crate::egress_nat::add_egress_nat;
use crate::prelude::*;

const GATEWAYS: [&str; 2] = ["10.0.9.1", "fd00:9::1"];

/// Gives the host routes to the subnets of ports 0 and 1. Port 6 has port 0's addresses in another
/// network.
pub(crate) fn add_routes(tables: &mut Tables) {
    let subnets = [("10.0.9.0", 24, GATEWAYS[0]), ("fd00:9::", 64, GATEWAYS[1])];
    let to_route = |(net, len, gateway)| (Subnet::new((ip(net), len), Some(ip(gateway))), SECURED);
    Arc::make_mut(&mut tables.host).routes = Arc::new(subnets.map(to_route).into());
}

fn bench() -> Bench {
    Bench::with(add_egress_nat).and(add_routes)
}

/// A UDP datagram from endpoint 0 with this source port, sent to the gateway's MAC address.
fn outbound_udp(source: u16, (to, port): (&str, u16), payload: &[u8]) -> Vec<u8> {
    packet([mac(0), GATEWAY], [v4_sock(0, source), (ip(to), port)], UDP, payload)
}

fn source_ip(frame: &[u8]) -> IpAddr {
    <[u8; 4]>::try_from(&frame[26..30]).unwrap().into()
}

#[test]
fn packets_via_the_host_keep_their_addresses_and_ttl() {
    let mut bench = bench();
    for to in [REMOTE_IPS, GATEWAYS].concat().into_iter().map(ip) {
        let (endpoint, remote) = ((address(0, to.is_ipv6()), 700), (to, 2049));
        for protocol in [TCP, UDP] {
            let frame = packet([mac(0), GATEWAY], [endpoint, remote], protocol, b"odd");
            let expected = packet(TO_HOST, [endpoint, remote], protocol, b"odd");
            assert_eq!(bench.send(0, &frame).only(HOST), expected);
            let reply = packet(FROM_HOST, [remote, endpoint], protocol, b"reply");
            let expected = packet([GATEWAY, mac(0)], [remote, endpoint], protocol, b"reply");
            assert_eq!(bench.send(HOST, &reply).only(0), expected);
        }
    }
}

#[test]
fn a_lan_is_routed_only_for_its_backends_or_with_the_key() {
    const MACHINE: MacAddr = MacAddr([2, 0, 0, 0, 0, 111]);
    let [backend, client] = ["10.0.9.111", "10.0.9.112"].map(ip);
    let mut bench = bench().and(|tables| {
        let card = tables.port_mut(0);
        (card.identity, card.learns) = (None, true);
        card.features = card.features.with(Features::CARD, true);
        let subnet = Subnet::new((ip("10.0.9.0"), 24), Some(ip(GATEWAYS[0])));
        let backends = vec![ExternalBackend::new(backend.into(), MACHINE, subnet)];
        let lan = Lan::new(backends, Vec::new(), Vec::new(), None);
        let services = Services::default().with_lan(Some(lan), &Services::default());
        tables.segment_mut(SECURED).services = Some(Arc::new(services));
    });
    let from = |mac, source: IpAddr| {
        let remote = ip(REMOTE_IPS[usize::from(source.is_ipv6())]);
        packet([mac, GATEWAY], [(source, 6767), (remote, 443)], UDP, b"out")
    };
    for source in [client, ip("fd00:9::112"), address(0, false), address(1, false)] {
        bench.send(0, &from(MACHINE, source)).assert_dropped("lan_not_routed");
    }
    assert_eq!(bench.send(0, &from(MACHINE, backend)).ports(), [HOST]);
    assert_eq!(bench.send(0, &from(mac(0), address(0, false))).ports(), [HOST]);
    bench.change(|tables| {
        let card = tables.port_mut(0);
        card.features = card.features.with(Features::ROUTES_LAN, true);
    });
    assert_eq!(bench.send(0, &from(MACHINE, client)).ports(), [HOST]);
}

#[test]
fn gre_and_out_of_order_fragments_are_routed_to_the_kernel() {
    let mut bench = bench();
    let gre = patch_ipv4(outbound_udp(67, (REMOTE_IPS[0], 257), b"odd"), 23, &[47]);
    let fragments = fragment_packet(&outbound_udp(67, (REMOTE_IPS[0], 257), &[7; 4001]), 7);
    for frame in fragments.iter().rev().chain([&gre]) {
        assert_eq!(bench.send(0, frame).only(HOST)[12..], frame[12..]);
    }
}

#[test]
fn network_with_a_duplicate_subnet_uses_snat() {
    let mut bench = bench();
    let (endpoint, remote) = (v4_sock(0, 50_000), (ip(REMOTE_IPS[0]), 443));
    let frame = bench.send(6, &packet([mac(6), GATEWAY], [endpoint, remote], UDP, b"?")).only(HOST);
    assert_eq!(source_ip(&frame), ip(SNAT_ADDRESSES[0]));
    let snat_socket = (ip(SNAT_ADDRESSES[0]), source_port(&frame));
    let reply = packet(FROM_HOST, [remote, snat_socket], UDP, b"!");
    assert_eq!(bench.send(HOST, &reply).ports(), [6]);
    // This network cannot reach the host, because the host's route to the same subnet leads to the
    // other network.
    let to_host = packet([mac(6), GATEWAY], [endpoint, (ip(GATEWAYS[0]), 80)], TCP, b"");
    assert_eq!(bench.send(6, &to_host).ports(), [0_u16; 0]);
}

#[test]
fn existing_connection_keeps_snat_after_the_host_gets_a_route() {
    let mut bench = Bench::with(add_egress_nat);
    let datagram_from = |port| outbound_udp(port, (REMOTE_IPS[0], 443), b"?");
    let translated = bench.send(0, &datagram_from(50_000)).only(HOST);
    bench.change(add_routes);
    assert_eq!(bench.send(0, &datagram_from(50_000)).only(HOST), translated);
    assert_eq!(source_ip(&bench.send(0, &datagram_from(50_002)).only(HOST)), ip_of(0, false));
}

#[test]
fn dns_queries_are_punted_and_internal_networks_have_no_egress() {
    let mut bench = bench();
    let datagram_to = |to, port| outbound_udp(67, (to, port), b"?");
    bench.send(0, &datagram_to(GATEWAYS[0], 53)).assert_punted();
    bench.change(|tables| {
        Arc::make_mut(tables.segment_mut(SECURED).routes.as_mut().unwrap()).has_egress = false
    });
    assert_eq!(bench.send(0, &datagram_to(GATEWAYS[0], 80)).ports(), [HOST]);
    assert_eq!(bench.send(0, &datagram_to(REMOTE_IPS[0], 80)).ports(), [0], "an ICMP error");
}

#[test]
fn host_cannot_reach_remote_endpoints_and_endpoints_cannot_forge_vxlan() {
    let mut bench = Bench::with(overlay_over_v4).and(add_egress_nat).and(add_routes);
    for destination in ["10.0.9.80", "10.0.9.99"] {
        let frame = packet(FROM_HOST, [(ip(GATEWAYS[0]), 67), (ip(destination), 80)], TCP, b"");
        let error = bench.send(HOST, &frame).only(HOST);
        assert_eq!((error[23], error[34], error[35]), (1, 3, 1), "host unreachable");
    }
    for (port, expected) in [(4790, vec![HOST]), (4789, vec![])] {
        let to_peer = outbound_udp(67, (PEERS[0], port), &[7; 4001]);
        let out_ports = bench.send(0, &fragment_packet(&to_peer, port.to_le_bytes()[0])[0]).ports();
        assert!(out_ports == expected && !out_ports.contains(&UNDERLAY.0), "{port}: {out_ports:?}");
    }
}

#[test]
fn packet_routed_between_networks_by_the_kernel_is_dropped() {
    let mut bench = bench();
    for source in [address(1, false), ip(SNAT_ADDRESSES[0])] {
        let frame = packet(FROM_HOST, [(source, 67), v4_sock(0, 80)], TCP, b"");
        assert_eq!(bench.send(HOST, &frame).ports(), [0_u16; 0], "{source}");
    }
}

#[test]
fn each_endpoint_has_its_own_punt_limit_for_dns_over_tcp() {
    let [questions, check_replies, rest, refusals] = [100; 4].map(RateLimiter::new);
    let sender_limits = [50, 50].map(RateLimiter::new).into();
    let limits =
        Arc::new(Limits { questions, check_replies, rest, senders: sender_limits, refusals });
    let mut bench = bench();
    bench.change(|tables| tables.segment_mut(SECURED).host.as_mut().unwrap().limits = limits);
    let mut count_punts = |port: u8| -> usize {
        let tuple = [v4_sock(port, 67), (ip(GATEWAYS[0]), 53)];
        let segment = packet([mac(port), GATEWAY], tuple, TCP, b"");
        (0..20).map(|_| bench.send(port.into(), &segment).punted).sum()
    };
    assert_eq!([count_punts(0), count_punts(1)], [5, 5]);
}
