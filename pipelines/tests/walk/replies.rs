//! The gateway's in-place replies, checked by etherparse.

use dataplane::ids::MacAddr;
use dataplane::offload::Offload;
use etherparse::{
    ArpOperation, Icmpv4Type, Icmpv6Type, LinkSlice, NetSlice, PacketBuilder, SlicedPacket,
    TransportSlice,
};

use crate::bench::{Bench, GATEWAY, V4_GATEWAY, V6_GATEWAY, mac, v4, v6};
use crate::frames::{
    Neighbor, arp, as_first_fragment, counting, echo, echo6, partial_checksum, tagged,
};

const LENGTHS: [usize; 9] = [0, 1, 2, 3, 56, 67, 257, 1_471, 1_472];

fn macs(packet: &SlicedPacket<'_>) -> (MacAddr, MacAddr) {
    let Some(LinkSlice::Ethernet2(ethernet)) = &packet.link else { panic!("no Ethernet") };
    (MacAddr(ethernet.source()), MacAddr(ethernet.destination()))
}

#[test]
fn gateway_answers_arp_requests() {
    let mut bench = Bench::new();
    for sender in [v4(0), [0; 4]] {
        let request = arp(ArpOperation::REQUEST, mac(0), (mac(0), sender), V4_GATEWAY);
        for tags in [&[][..], &[0x8100], &[0x88a8, 0x8100]] {
            let reply = bench.send(0, &tagged(&request, tags)).only(0);
            assert_eq!(
                reply[12..12 + 4 * tags.len()],
                tagged(&request, tags)[12..12 + 4 * tags.len()]
            );
            let packet = SlicedPacket::from_ethernet(&reply).unwrap();
            assert_eq!(macs(&packet), (GATEWAY, mac(0)));
            let Some(NetSlice::Arp(arp)) = packet.net else { panic!("no ARP in {reply:02x?}") };
            assert_eq!(arp.operation(), ArpOperation::REPLY);
            assert_eq!(
                (arp.sender_hw_addr(), arp.sender_protocol_addr()),
                (&GATEWAY.0[..], &V4_GATEWAY[..])
            );
            assert_eq!(
                (arp.target_hw_addr(), arp.target_protocol_addr()),
                (&mac(0).0[..], &sender[..])
            );
        }
    }
}

#[test]
fn arp_reply_is_flooded_or_punted() {
    let mut bench = Bench::new();
    let reply = arp(ArpOperation::REPLY, mac(0), (mac(0), v4(0)), V4_GATEWAY);
    assert_eq!(bench.send(0, &reply).ports(), [1, 2]);
    let mut to_the_gateway = reply;
    to_the_gateway[..6].copy_from_slice(&GATEWAY.0);
    assert_eq!(bench.send(0, &to_the_gateway).punted, 1);
}

/// The source, destination, flags and body of a neighbour advertisement.
fn advertisement(frame: &[u8]) -> ([u8; 16], [u8; 16], u8, Vec<u8>) {
    let packet = SlicedPacket::from_ethernet(frame).unwrap();
    let Some(NetSlice::Ipv6(ip)) = &packet.net else { panic!("no IPv6") };
    let header = ip.header();
    assert_eq!(header.hop_limit(), 255);
    let Some(TransportSlice::Icmpv6(icmp)) = &packet.transport else { panic!("no ICMPv6") };
    assert!(icmp.is_checksum_valid(header.source(), header.destination()));
    assert_eq!((icmp.type_u8(), icmp.code_u8()), (136, 0));
    let body = icmp.slice();
    (header.source(), header.destination(), body[4], body[8..].to_vec())
}

#[test]
fn gateway_answers_neighbor_solicitations() {
    let mut bench = Bench::new();
    let solicitation = |option| Neighbor { option, ..Neighbor::solicitation(0, V6_GATEWAY) };
    let expected = [&V6_GATEWAY[..], &[2, 1], &GATEWAY.0].concat();
    for option in [Some((1, mac(0))), None] {
        let reply = bench.send(0, &solicitation(option).frame()).only(0);
        assert_eq!(macs(&SlicedPacket::from_ethernet(&reply).unwrap()), (GATEWAY, mac(0)));
        // Router, solicited, override.
        assert_eq!(advertisement(&reply), (V6_GATEWAY, v6(0), 0xe0, expected.clone()));
    }
    // A duplicate address probe is answered to all nodes (RFC 4861, 7.2.4).
    let probe = Neighbor { from: [0; 16], ..solicitation(None) };
    let reply = bench.send(0, &probe.frame()).only(0);
    let all_nodes = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
    assert_eq!(advertisement(&reply), (V6_GATEWAY, all_nodes, 0xa0, expected));
    let dst_mac = macs(&SlicedPacket::from_ethernet(&reply).unwrap()).1;
    assert_eq!(dst_mac, MacAddr([0x33, 0x33, 0, 0, 0, 1]));
    // A hop limit below 255 means that the packet was routed, so it gets no answer.
    let routed = Neighbor { hop_limit: 254, ..solicitation(None) };
    assert_eq!(bench.send(0, &routed.frame()).ports(), [1, 2]);
}

#[test]
fn gateway_answers_ipv4_echo_requests() {
    let mut bench = Bench::new();
    for len in LENGTHS {
        let request = echo(mac(0), GATEWAY, (v4(0), V4_GATEWAY), len);
        let partial = partial_checksum(34, 2);
        let mut partial_request = request.clone();
        partial_request[36..38].fill(0);
        for (frame, offload) in [(&request, Offload::PLAIN), (&partial_request, partial)] {
            let reply = bench.send_with(0, frame, offload).only(0);
            let packet = SlicedPacket::from_ethernet(&reply).unwrap();
            assert_eq!(macs(&packet), (GATEWAY, mac(0)));
            let Some(NetSlice::Ipv4(ip)) = &packet.net else { panic!("no IPv4") };
            let header = ip.header().to_header();
            assert_eq!((header.source, header.destination), (V4_GATEWAY, v4(0)));
            assert_eq!(header.header_checksum, header.calc_header_checksum());
            assert_eq!(header.time_to_live, 64);
            let Some(TransportSlice::Icmpv4(icmp)) = &packet.transport else { panic!("no ICMP") };
            assert!(matches!(icmp.icmp_type(), Icmpv4Type::EchoReply(echo)
                if (echo.id, echo.seq) == (67, 257)));
            assert_eq!(icmp.checksum(), icmp.icmp_type().calc_checksum(icmp.payload()), "{len}");
            assert_eq!(icmp.payload(), counting(len));
        }
    }
}

#[test]
fn gateway_answers_ipv6_echo_requests() {
    let mut bench = Bench::new();
    for len in LENGTHS.into_iter().filter(|&len| len <= 1_452) {
        let request = echo6(mac(0), GATEWAY, (v6(0), V6_GATEWAY), len);
        let reply = bench.send(0, &request).only(0);
        let packet = SlicedPacket::from_ethernet(&reply).unwrap();
        assert_eq!(macs(&packet), (GATEWAY, mac(0)));
        let Some(NetSlice::Ipv6(ip)) = &packet.net else { panic!("no IPv6") };
        let (source, destination) = (ip.header().source(), ip.header().destination());
        assert_eq!((source, destination, ip.header().hop_limit()), (V6_GATEWAY, v6(0), 64));
        let Some(TransportSlice::Icmpv6(icmp)) = &packet.transport else { panic!("no ICMPv6") };
        assert!(icmp.is_checksum_valid(source, destination), "of {len} bytes");
        assert!(matches!(icmp.icmp_type(), Icmpv6Type::EchoReply(echo)
            if (echo.id, echo.seq) == (67, 257)));
        assert_eq!(icmp.payload(), counting(len));
    }
}

#[test]
fn other_packets_for_the_gateway_are_punted() {
    let mut bench = Bench::new();
    let fragment = as_first_fragment(echo(mac(0), GATEWAY, (v4(0), V4_GATEWAY), 67));
    let link = || PacketBuilder::ethernet2(mac(0).0, GATEWAY.0);
    let (mut reply, mut reply6) = (Vec::new(), Vec::new());
    link().ipv4(v4(0), V4_GATEWAY, 64).icmpv4_echo_reply(1, 1).write(&mut reply, &[]).unwrap();
    link().ipv6(v6(0), V6_GATEWAY, 64).icmpv6_echo_reply(1, 1).write(&mut reply6, &[]).unwrap();
    for frame in [fragment, reply, reply6] {
        let outcome = bench.send(0, &frame);
        assert_eq!((outcome.punted, outcome.out.len(), outcome.dropped.len()), (1, 0, 0));
    }
}
