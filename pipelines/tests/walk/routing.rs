//! The gateway as a router between the subnets of a network.

use etherparse::icmpv6;
use pipelines::packet::icmp_error::IcmpCause;

use crate::prelude::*;

/// The gateway's addresses in the second subnets.
const SUBNET2_GATEWAYS: [&str; 2] = ["10.0.10.1", "fd00:10::1"];
/// Unassigned addresses in the second subnets.
const UNASSIGNED_IPS: [&str; 2] = ["10.0.10.99", "fd00:10::99"];

/// The endpoints of ports 0 and 1 are in the first subnet of each family, that of port 2 in the
/// second.
pub(crate) fn address(port: u8, is_v6: bool) -> IpAddr {
    let subnet = if port == 2 { 10 } else { 9 };
    match is_v6 {
        true => ip(&format!("fd00:{subnet}::{:x}", 10 + port)),
        false => ip(&format!("10.0.{subnet}.{}", 10 + port)),
    }
}

/// Gives the network two subnets of each IP version, and routing between them.
pub(crate) fn add_routing(tables: &mut Tables) {
    for port in 0..3 {
        let addresses = [address(port, false), address(port, true)];
        tables.set_identity(port, mac(port), &addresses);
        tables.add_neighbors(SECURED, mac(port), &addresses);
    }
    let subnets = [
        ("10.0.9.0", 24, "10.0.9.1"),
        ("fd00:9::", 64, "fd00:9::1"),
        ("10.0.10.0", 24, SUBNET2_GATEWAYS[0]),
        ("fd00:10::", 64, SUBNET2_GATEWAYS[1]),
    ];
    let gateways = subnets.map(|(.., gateway)| ip(gateway));
    let subnets =
        subnets.map(|(network, len, gateway)| Subnet::new((ip(network), len), Some(ip(gateway))));
    let row = tables.segment_mut(SECURED);
    row.gateway = Some(Arc::new(Identity::new(GATEWAY, gateways)));
    row.routes = Some(Arc::new(Routes { subnets: subnets.into(), has_egress: true }));
}

/// A datagram from port 0's endpoint, sent to the gateway's MAC address.
fn datagram(to: IpAddr) -> Vec<u8> {
    packet([mac(0), GATEWAY], [(address(0, to.is_ipv6()), 67), (to, 257)], UDP, b"across")
}

pub(crate) fn with_ttl(mut frame: Vec<u8>, ttl: u8) -> Vec<u8> {
    if frame[12..14] == [0x08, 0] {
        return patch_ipv4(frame, 22, &[ttl]);
    }
    frame[21] = ttl;
    frame
}

/// Checks an ICMP error about `original`, and returns its source, type and code.
fn icmp_error_of(reply: &[u8], original: &[u8]) -> (IpAddr, (u8, u8)) {
    assert_eq!((&reply[..6], &reply[6..12]), (&original[6..12], &original[..6]));
    let error = Icmp::parse(reply);
    assert_eq!(error.body, &original[14..]);
    (error.addresses[0], error.type_and_code)
}

#[test]
fn gateway_routes_between_subnets() {
    let mut bench = Bench::with(add_routing);
    for is_v6 in [false, true] {
        let frame = datagram(address(2, is_v6));
        let routed_frame = bench.send(0, &frame).only(2);
        assert_eq!((&routed_frame[..6], &routed_frame[6..12]), (&mac(2).0[..], &GATEWAY.0[..]));
        let expected = with_ttl(frame, 63);
        assert_eq!(routed_frame[14..], expected[14..], "only the TTL and checksum change");
        let tuple = [(address(2, is_v6), 257), (address(0, is_v6), 67)];
        let reply = packet([mac(2), GATEWAY], tuple, UDP, b"and back");
        assert_eq!(bench.send(2, &reply).ports(), [0]);
    }
    bench.assert_traced(0, &datagram(address(2, false)), TraceEvent::Routed(mac(2)));
}

#[test]
fn unroutable_packets_get_icmp_errors() {
    let mut bench = Bench::with(add_routing);
    for (is_v6, version) in [(false, 0), (true, 1)] {
        let gateway_address = if is_v6 { ip("fd00:9::1") } else { V4_GATEWAY.into() };
        let mut error_for = |frame: &[u8]| icmp_error_of(&bench.send(0, frame).only(0), frame);
        let unreachable = if is_v6 { icmpv6::TYPE_DST_UNREACH } else { icmpv4::TYPE_DEST_UNREACH };
        let time_exceeded = [icmpv4::TYPE_TIME_EXCEEDED, icmpv6::TYPE_TIME_EXCEEDED][version];
        for ttl in [0, 1] {
            let frame = with_ttl(datagram(address(2, is_v6)), ttl);
            assert_eq!(error_for(&frame), (gateway_address, (time_exceeded, 0)));
        }
        let icmp_code = if is_v6 { 3 } else { 1 };
        for (to, code) in [(UNASSIGNED_IPS[version], icmp_code), (REMOTE_IPS[version], 0)] {
            assert_eq!(error_for(&datagram(ip(to))), (gateway_address, (unreachable, code)));
        }
        // The error comes from the gateway's address in the sender's subnet.
        let tuple = [(address(2, is_v6), 67), (ip(REMOTE_IPS[version]), 257)];
        let frame = packet([mac(2), GATEWAY], tuple, UDP, b"out");
        let (from, _) = icmp_error_of(&bench.send(2, &frame).only(2), &frame);
        assert_eq!(from, ip(SUBNET2_GATEWAYS[version]));
    }
    bench.assert_traced(0, &datagram(ip(REMOTE_IPS[0])), TraceEvent::Returned(IcmpCause::NoRoute));
}

#[test]
fn mtu_anti_spoofing_and_isolation_apply_to_routed_packets() {
    let mut bench = Bench::with(add_routing).and(|tables| tables.set_mtu(2, 1_400));
    let tuple = [v4_sock(0, 67), (address(2, false), 257)];
    let oversized = packet([mac(0), GATEWAY], tuple, UDP, &[7; 1_373]);
    assert_eq!(bench.reported_mtu(0, &oversized), 1_400);
    let spoofed_frame = packet([mac(0), GATEWAY], [v4_sock(1, 67), tuple[1]], UDP, b"I");
    assert_eq!(bench.send(0, &spoofed_frame).dropped, ["spoofed_ip"]);
    bench.change(|tables| {
        (0..3).for_each(|port| tables.port_mut(port).isolation = Isolation::ISOLATED)
    });
    assert_eq!(bench.send(0, &datagram(address(2, false))).dropped, ["isolated"]);
}

#[test]
fn link_local_multicast_and_tagged_packets_are_not_routed() {
    let mut bench = Bench::with(add_routing);
    let unroutable_v4 = ["255.255.255.255", "224.0.0.67", "127.0.0.1", "0.0.0.0"];
    for to in unroutable_v4.into_iter().chain(["ff02::67", "fe80::67", "::1", "::"]) {
        bench.send(0, &datagram(ip(to))).assert_dropped("no_route");
    }
    bench.send(0, &tagged(&datagram(address(2, false)), &[0x8100])).assert_dropped("no_route");
    assert_eq!(bench.send(0, &datagram(address(0, false))).dropped, ["hairpin"]);
}

#[test]
fn service_reply_is_routed_to_a_client_in_another_subnet() {
    let mut bench = Bench::with(add_routing).and(|tables| set_backends(tables, &[(1, 1)]));
    let client = (address(2, false), 40_067);
    let syn = packet([mac(2), GATEWAY], [client, VIP], TCP, b"");
    assert_eq!(bench.send(2, &syn).ports(), [1]);
    let reply = packet([mac(1), GATEWAY], [v4_sock(1, 8080), client], TCP, b"here");
    let reply = bench.send(1, &reply).only(2);
    assert_eq!((&reply[..6], &reply[26..30]), (&mac(2).0[..], &[10, 0, 9, 200][..]));
}
