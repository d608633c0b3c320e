//! The gateway's in-place replies, checked by etherparse.

use crate::prelude::*;

const PAYLOAD_LENS: [usize; 9] = [0, 1, 2, 3, 56, 67, 257, 1_471, 1_472];

#[test]
fn gateway_answers_arp_requests() {
    let mut bench = Bench::new();
    for sender in [v4(0), [0; 4]] {
        let request = arp(ArpOperation::REQUEST, mac(0), (mac(0), sender), V4_GATEWAY);
        for tags in [&[][..], &[0x8100], &[0x88a8, 0x8100]] {
            let reply = bench.send(0, &tagged(&request, tags)).only(0);
            let tags_range = 12..12 + 4 * tags.len();
            assert_eq!(reply[tags_range.clone()], tagged(&request, tags)[tags_range]);
            assert_eq!(reply[..12], [mac(0).0, GATEWAY.0].concat());
            assert_eq!(arp_reply(&reply), ([GATEWAY, mac(0)], [V4_GATEWAY, sender]));
        }
    }
}

#[test]
fn arp_reply_is_flooded_if_broadcast_and_punted_if_for_the_gateway() {
    let mut bench = Bench::new();
    let mut reply = arp(ArpOperation::REPLY, mac(0), (mac(0), v4(0)), V4_GATEWAY);
    assert_eq!(bench.send(0, &reply).ports(), [1, 2]);
    reply[..6].copy_from_slice(&GATEWAY.0);
    assert_eq!(bench.send(0, &reply).punted, 1);
}

/// Checks the gateway's neighbour advertisement, and returns its destination MAC and IP address and
/// its flags.
fn parse_advertisement(frame: &[u8]) -> (MacAddr, IpAddr, u8) {
    let icmp = Icmp::parse(frame);
    assert_eq!((icmp.macs[0], icmp.addresses[0]), (GATEWAY, V6_GATEWAY.into()));
    assert_eq!((icmp.hop_limit, icmp.type_and_code), (255, (136, 0)));
    assert_eq!(icmp.body, [&V6_GATEWAY[..], &[2, 1], &GATEWAY.0].concat());
    (icmp.macs[1], icmp.addresses[1], icmp.rest_of_header.to_be_bytes()[0])
}

#[test]
fn gateway_answers_neighbor_solicitations() {
    let mut bench = Bench::new();
    let solicitation =
        |lladdr_option| Neighbor { lladdr_option, ..Neighbor::solicitation(0, V6_GATEWAY) };
    for option in [Some((1, mac(0))), None] {
        let reply = bench.send(0, &solicitation(option).frame()).only(0);
        // The expected flags are Router, Solicited and Override.
        assert_eq!(parse_advertisement(&reply), (mac(0), v6(0).into(), 0xe0));
    }
    // A duplicate address probe is answered to all nodes (RFC 4861, 7.2.4).
    let probe = Neighbor { src_ip: [0; 16], ..solicitation(None) };
    let reply = bench.send(0, &probe.frame()).only(0);
    let all_nodes = MacAddr([0x33, 0x33, 0, 0, 0, 1]);
    assert_eq!(parse_advertisement(&reply), (all_nodes, ip("ff02::1"), 0xa0));
    // A hop limit below 255 means that the packet was routed, so it gets no answer.
    let routed_solicitation = Neighbor { hop_limit: 254, ..solicitation(None) };
    assert_eq!(bench.send(0, &routed_solicitation.frame()).ports(), [1, 2]);
}

#[track_caller]
fn assert_echo_reply(frame: &[u8], addresses: [IpAddr; 2], kind: u8, len: usize) {
    let reply = Icmp::parse(frame);
    assert_eq!((reply.macs, reply.addresses, reply.hop_limit), ([GATEWAY, mac(0)], addresses, 64));
    assert_eq!((reply.type_and_code, reply.rest_of_header), ((kind, 0), 67 << 16 | 257));
    assert_eq!(reply.body, counting_bytes(len));
}

#[test]
fn gateway_answers_ipv4_echo_requests() {
    let mut bench = Bench::new();
    for len in PAYLOAD_LENS {
        let (request, partial) = (ping_gateway(0, len), partial_offload(34, 2));
        let mut partial_request = request.clone();
        partial_request[36..38].fill(0);
        for (frame, offload) in [(&request, Offload::PLAIN), (&partial_request, partial)] {
            let reply = bench.send_with(0, frame, offload).only(0);
            assert_echo_reply(&reply, [V4_GATEWAY.into(), v4(0).into()], 0, len);
        }
    }
}

#[test]
fn gateway_answers_ipv6_echo_requests() {
    let mut bench = Bench::new();
    for len in PAYLOAD_LENS.into_iter().filter(|&len| len <= 1_452) {
        let reply = bench.send(0, &ping6(mac(0), GATEWAY, (v6(0), V6_GATEWAY), len)).only(0);
        assert_echo_reply(&reply, [V6_GATEWAY.into(), v6(0).into()], 129, len);
    }
}

#[test]
fn gateway_punts_packets_that_it_cannot_answer_in_place() {
    let mut bench = Bench::new();
    let ipv4 = ip_headers([mac(0), GATEWAY], [v4(0).into(), V4_GATEWAY.into()]);
    let ipv6 = ip_headers([mac(0), GATEWAY], [v6(0).into(), V6_GATEWAY.into()]);
    let reply = build(|frame| ipv4.icmpv4_echo_reply(1, 1).write(frame, &[]));
    let reply6 = build(|frame| ipv6.icmpv6_echo_reply(1, 1).write(frame, &[]));
    for frame in [as_first_fragment(ping_gateway(0, 67)), reply, reply6] {
        let outcome = bench.send(0, &frame);
        assert_eq!((outcome.punted, outcome.sent.len(), outcome.dropped.len()), (1, 0, 0));
    }
}
