//! ICMP errors for packets above the egress MTU, checked by etherparse.

use etherparse::{IpFragOffset, IpNumber, Ipv4Header, Ipv6FragmentHeader};

use crate::prelude::*;

/// Checks the ICMP error about `original`, and returns its MTU. Its source must be the gateway or,
/// without one, the original destination.
pub(crate) fn reported_mtu(error: &[u8], original: &[u8]) -> u16 {
    assert_eq!((&error[..6], &error[6..12]), (&original[6..12], &original[..6]));
    let l3 = 14 + 4 * SlicedPacket::from_ethernet(error).unwrap().vlan_ids().len();
    assert_eq!(error[12..l3], original[12..l3], "tags stay");
    let error = Icmp::parse(error);
    let ([from, to], kind, quoted) = (error.addresses, error.type_and_code, error.body);
    assert_eq!(quoted, &original[l3..l3 + quoted.len()]);
    if from.is_ipv4() {
        let address_at = |offset| IpAddr::from(bytes_at::<4>(original, l3 + offset));
        assert_eq!((kind, to, error.hop_limit), ((3, 4), address_at(12), 64));
        assert!([V4_GATEWAY.into(), address_at(16)].contains(&from));
        assert!(quoted.len() >= usize::from(original[l3] & 0xf) * 4 + 8);
    } else {
        assert_eq!((kind, to), ((2, 0), bytes_at::<16>(original, l3 + 8).into()));
    }
    u16::try_from(error.rest_of_header).unwrap()
}

fn bytes_at<const N: usize>(frame: &[u8], offset: usize) -> [u8; N] {
    frame[offset..offset + N].try_into().unwrap()
}

/// An IPv6 datagram of `len` bytes, including its headers.
fn ipv6_datagram(from: u8, to: u8, source: [u8; 16], len: usize) -> Vec<u8> {
    let builder = ethernet(mac(from), mac(to)).ipv6(source, v6(to), 64).udp(67, 257);
    build(|frame| builder.write(frame, &counting_bytes(len - 48)))
}

/// An IPv4 and an IPv6 datagram of `len` bytes from endpoint 0, including their headers.
fn datagrams(to: u8, len: usize) -> [Vec<u8>; 2] {
    [udp(mac(0), mac(to), v4(0), len - 28), ipv6_datagram(0, to, v6(0), len)]
}

fn bench() -> Bench {
    Bench::with(|tables| tables.set_mtu(2, 1_450))
}

#[test]
fn ipv4_sender_gets_an_error_with_or_without_df() {
    let mut bench = bench();
    for dont_fragment in [0, 0x40] {
        let frame_of_len = |len: usize| {
            let mut frame = udp(mac(0), mac(2), v4(0), len - 28);
            frame[20] = dont_fragment;
            frame
        };
        assert_eq!(bench.send(0, &frame_of_len(1_450)).only(2), frame_of_len(1_450));
        let error = bench.send(0, &frame_of_len(1_451)).mtu_error(0);
        assert_eq!(reported_mtu(&error, &frame_of_len(1_451)), 1_450);
        assert_eq!((error.len(), &error[26..30]), (14 + 576, &V4_GATEWAY[..]));
    }
}

#[test]
fn ipv6_sender_gets_packet_too_big() {
    let link_local = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xfe, 0, 9, 0];
    let gateway = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0x42, 10, 0xff, 0xfe, 0, 9, 1];
    let mut bench = bench();
    for (source, gateway) in [(v6(0), V6_GATEWAY), (link_local, gateway)] {
        assert_eq!(bench.send(0, &ipv6_datagram(0, 2, source, 1_450)).ports(), [2]);
        let frame = ipv6_datagram(0, 2, source, 1_451);
        let error = bench.send(0, &frame).mtu_error(0);
        assert_eq!(reported_mtu(&error, &frame), 1_450);
        assert_eq!((error.len(), &error[22..38]), (14 + 1_280, &gateway[..]));
    }
}

#[test]
fn too_big_error_uses_the_destination_as_source_if_there_is_no_gateway() {
    let mut bench = bench().and(|tables| tables.segment_mut(SECURED).gateway = None);
    let frame = udp(mac(0), mac(2), v4(0), 1_450);
    let error = bench.send(0, &frame).mtu_error(0);
    assert_eq!((reported_mtu(&error, &frame), &error[26..30]), (1_450, &frame[30..34]));
    let frame = ipv6_datagram(0, 2, v6(0), 1_451);
    let error = bench.send(0, &frame).mtu_error(0);
    assert_eq!((reported_mtu(&error, &frame), &error[22..38]), (1_450, &v6(2)[..]));
}

#[test]
fn error_keeps_the_senders_vlan_tags() {
    let mut bench = bench();
    for tags in [&[0x8100][..], &[0x88a8, 0x8100]] {
        for (max_frame, too_long) in datagrams(2, 1_450).into_iter().zip(datagrams(2, 1_451)) {
            assert_eq!(bench.send(0, &tagged(&max_frame, tags)).ports(), [2]);
            assert_eq!(bench.reported_mtu(0, &tagged(&too_long, tags)), 1_450);
        }
    }
}

#[test]
fn icmp_error_quotes_a_gso_packet_without_segmenting_it() {
    let mut bench = bench();
    let frame = tcp(1, 2, 60_000);
    assert_eq!(bench.send_with(1, &frame, tcp4_gso(1_410, 34)).sent.len(), 43);
    let outcome = bench.send_with(1, &frame, tcp4_gso(1_411, 34));
    assert_eq!(outcome.sent[0].2, Offload { checksum: Checksum::Verified, ..Offload::PLAIN });
    let error = outcome.mtu_error(1);
    assert_eq!(reported_mtu(&error, &frame), 1_450);
    assert_eq!(bytes_at(&error, 14 + 28 + 2), 60_040_u16.to_be_bytes(), "the GSO packet's length");
}

#[test]
fn too_big_error_is_truncated_to_the_ingress_mtu() {
    let mut bench = bench().and(|tables| tables.set_mtu(0, 257));
    for frame in [udp(mac(0), mac(2), v4(0), 1_450), ipv6_datagram(0, 2, v6(0), 1_451)] {
        let error = bench.send(0, &frame).mtu_error(0);
        assert_eq!((reported_mtu(&error, &frame), error.len()), (1_450, 14 + 257));
    }
}

#[test]
fn packet_above_the_tunnel_mtu_gets_an_icmp_error_from_the_local_switch() {
    let mut bench = Bench::with(overlay_over_v4);
    for (max_frame, too_long) in datagrams(70, 1_450).into_iter().zip(datagrams(70, 1_451)) {
        assert_eq!(bench.send(0, &max_frame).only(UNDERLAY.0).len(), 14 + 1_450 + 50);
        assert_eq!(bench.reported_mtu(0, &too_long), 1_450);
    }
}

#[test]
fn a_network_that_fragments_passes_packets_up_to_its_own_mtu_into_tunnels() {
    let mut bench = Bench::with(overlay_over_v4).and(|tables| {
        tables.segment_mut(SECURED).flags = pipelines::tables::SegmentFlags::FRAGMENTS;
        tables.set_mtu(2, 1_450);
    });
    for (max_frame, too_long) in datagrams(70, 1_500).into_iter().zip(datagrams(70, 1_501)) {
        for frame in [tagged(&max_frame, &[0x8100]), max_frame] {
            assert_eq!(bench.send(0, &frame).only(UNDERLAY.0)[50..], frame);
            let run = [(frame.clone(), Offload::PLAIN), (frame, Offload::PLAIN)];
            bench.send_batch(0, &run).assert_ports(&[UNDERLAY.0; 2], &[]);
        }
        assert_eq!(bench.reported_mtu(0, &too_long), 1_500);
    }
    assert_eq!(bench.reported_mtu(0, &datagrams(2, 1_500)[0]), 1_450, "not a tunnel");
}

/// Inner tags take up room in the outer packet.
#[test]
fn vlan_tags_count_against_the_tunnel_mtu() {
    let mut bench = Bench::with(overlay_over_v4);
    for (tags, max) in [(&[0x8100][..], 1_446), (&[0x88a8, 0x8100], 1_442)] {
        let frame_of_len = |bytes: usize| tagged(&udp(mac(0), mac(70), v4(0), bytes - 28), tags);
        assert_eq!(bench.send(0, &frame_of_len(max)).only(UNDERLAY.0).len(), 14 + 1_450 + 50);
        for bytes in [max + 1, 1_450, 1_451] {
            assert_eq!(usize::from(bench.reported_mtu(0, &frame_of_len(bytes))), max);
        }
    }
    // A GSO packet is measured by its segments.
    let frame = tagged(&tcp(0, 70, 4_000), &[0x8100]);
    let outcome = bench.send_with(0, &frame, tcp4_gso(1_406, 38));
    assert_eq!((outcome.ports(), outcome.sent[0].1.len()), (vec![UNDERLAY.0; 3], 14 + 1_450 + 50));
    assert_eq!(bench.send_with(0, &frame, tcp4_gso(1_407, 38)).ports(), [0]);
}

#[test]
fn too_big_error_for_a_remote_sender_uses_the_destination_as_source() {
    let mut bench = Bench::with(overlay_over_v4).and(|tables| tables.set_mtu(1, 1_400));
    let frame = udp(mac(70), mac(1), v4(70), 1_400);
    let error = &bench.receive_from_peer(&frame).mtu_error(UNDERLAY.0)[50..];
    assert_eq!((reported_mtu(error, &frame), &error[26..30]), (1_400, &v4(1)[..]));
}

/// An IPv4 packet of 1,460 bytes from endpoint 3, after `change` to its header.
fn big_ipv4(change: impl FnOnce(&mut Ipv4Header), payload: &[u8]) -> Vec<u8> {
    let mut header = Ipv4Header::new(1_440, 64, IpNumber::UDP, v4(3), v4(4)).unwrap();
    change(&mut header);
    header.header_checksum = header.calc_header_checksum();
    let mut frame = [&mac(4).0[..], &mac(3).0, &[8, 0], &header.to_bytes(), payload].concat();
    frame.resize(14 + 1_460, 7);
    frame
}

/// An IPv6 packet of 1,460 bytes from endpoint 3.
fn big_ipv6(source: [u8; 16], destination: [u8; 16], next: u8, payload: &[u8]) -> Vec<u8> {
    let header = [&[0x60, 0, 0, 0, 5, 0x8c, next, 64][..], &source, &destination].concat();
    let mut frame = [&mac(4).0[..], &mac(3).0, &[0x86, 0xdd], &header, payload].concat();
    frame.resize(14 + 1_460, 7);
    frame
}

fn fragment_header(offset: u16, next: IpNumber) -> Vec<u8> {
    let offset = IpFragOffset::try_new(offset).unwrap();
    Ipv6FragmentHeader::new(next, offset, true, 67).to_bytes().to_vec()
}

fn learning_bench() -> Bench {
    let mut bench = Bench::with(|tables| tables.set_mtu(4, 1_450));
    bench.send(4, &broadcast(4));
    bench
}

#[test]
fn oversized_packets_are_dropped_silently_where_rfcs_forbid_an_icmp_error() {
    let mut bench = learning_bench();
    let icmp = |kind: u8| big_ipv4(|ip| ip.protocol = IpNumber::ICMP, &[kind, 0, 0, 0]);
    let icmp6 = |kind: u8| big_ipv6(v6(3), v6(4), 58, &[kind, 0, 0, 0]);
    let in_fragment =
        |kind| [fragment_header(0, IpNumber::IPV6_ICMP), vec![kind, 0, 0, 0]].concat();
    let from_ip = |source: [u8; 4]| big_ipv4(|ip| ip.source = source, &[]);
    let to_ip = |destination: [u8; 4]| big_ipv4(|ip| ip.destination = destination, &[]);
    let mut no_icmp: Vec<_> = [3, 4, 5, 11, 12].map(icmp).into();
    no_icmp.extend([1, 2, 3, 4, 100, 127, 137].map(icmp6));
    no_icmp.extend([[0; 4], [127, 0, 0, 1], [224, 0, 0, 9], [240, 0, 0, 1], [255; 4]].map(from_ip));
    no_icmp.extend([[224, 0, 0, 9], [255; 4]].map(to_ip));
    no_icmp.push(big_ipv4(|ip| ip.fragment_offset = IpFragOffset::try_new(185).unwrap(), &[]));
    let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9];
    let loopback = std::net::Ipv6Addr::LOCALHOST.octets();
    no_icmp.extend([[0; 16], group, loopback].map(|source| big_ipv6(source, v6(4), 17, &[])));
    no_icmp.push(big_ipv6(v6(3), group, 17, &[]));
    no_icmp.push(big_ipv6(v6(3), v6(4), 44, &fragment_header(181, IpNumber::UDP)));
    no_icmp.push(big_ipv6(v6(3), v6(4), 44, &in_fragment(1)));
    no_icmp.push(non_ip_frame(3, 4, 1_451));
    // A small IP packet with so much Ethernet padding that the frame exceeds the MTU.
    no_icmp.push([udp_between(3, 4), vec![0; 1_500]].concat());
    for frame in no_icmp {
        let Outcome { sent, dropped, .. } = bench.send(3, &frame);
        assert!(sent.is_empty() && dropped == ["too_big"], "{frame:02x?}: {dropped:?}");
    }
    let mut gets_icmp: Vec<_> = [0, 8, 13, 14].map(icmp).into();
    gets_icmp.extend([128, 129, 135].map(icmp6));
    gets_icmp.push(big_ipv4(|ip| ip.more_fragments = true, &[]));
    gets_icmp.push(big_ipv6(v6(3), v6(4), 44, &fragment_header(0, IpNumber::UDP)));
    gets_icmp.push(big_ipv6(v6(3), v6(4), 44, &in_fragment(128)));
    gets_icmp.push(big_ipv6(v6(3), v6(4), 59, &[]));
    gets_icmp.push(ping4(mac(3), mac(4), (v4(3), v4(4)), 1_432));
    for frame in gets_icmp {
        assert_eq!(bench.reported_mtu(3, &frame), 1_450);
    }
}

#[test]
fn oversized_flood_copies_are_dropped_without_an_error() {
    let mut bench = learning_bench();
    for to in [MacAddr::BROADCAST, mac(99)] {
        bench.send(3, &udp(mac(3), to, v4(3), 1_432)).assert_ports(&[5], &["too_big"]);
    }
}

#[test]
fn trace_shows_the_exceeded_mtu() {
    let event = TraceEvent::TooBig { port: PortId(2), mtu: Mtu::new(1_450).unwrap() };
    bench().assert_traced(0, &udp(mac(0), mac(2), v4(0), 1_450), event);
}
