//! ICMP errors for packets above the egress MTU, checked by etherparse.

use dataplane::ids::{MacAddr, Mtu};
use dataplane::offload::{Checksum, Offload};
use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{
    Icmpv4Type, Icmpv6Type, IpFragOffset, IpNumber, Ipv4Header, Ipv6FragmentHeader, NetSlice,
    PacketBuilder, SlicedPacket, TransportSlice,
};
use pipelines::observe::trace::TraceEvent;
use pipelines::tables::Tables;

use crate::bench::{Bench, Outcome, SECURED, UNDERLAY, V4_GATEWAY, V6_GATEWAY, mac, v4, v6};
use crate::frames::{counting, echo, tagged, tcp, tcp4_gso, udp};
use crate::overlay::{PEERS, overlay_over_v4, vxlan_from};

/// A frame with an experimental ethertype and `len` bytes of payload.
pub(crate) fn unknown(from: u8, to: u8, len: usize) -> Vec<u8> {
    [&mac(to).0[..], &mac(from).0, &[0x88, 0xb5], &counting(len)].concat()
}

/// Checks the ICMP error about `original`, and returns its MTU. Its source must be the gateway or, without one, the
/// original destination.
pub(crate) fn reported(error: &[u8], original: &[u8]) -> u16 {
    assert_eq!((&error[..6], &error[6..12]), (&original[6..12], &original[..6]));
    let packet = SlicedPacket::from_ethernet(error).unwrap();
    let tags = packet.vlan_ids().len();
    let l3 = 14 + 4 * tags;
    assert_eq!(error[12..l3], original[12..l3], "tags stay");
    match (packet.net, packet.transport) {
        (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Icmpv4(icmp))) => {
            let header = ip.header().to_header();
            assert_eq!(header.header_checksum, header.calc_header_checksum());
            assert_eq!((header.destination, header.time_to_live), (bytes(original, l3 + 12), 64));
            assert_eq!(usize::from(header.total_len), error.len() - l3);
            let destination: [u8; 4] = bytes(original, l3 + 16);
            assert!(header.source == V4_GATEWAY || header.source == destination);
            let quoted = icmp.payload();
            assert_eq!(icmp.icmp_type().calc_checksum(quoted), icmp.checksum());
            assert_eq!(quoted, &original[l3..l3 + quoted.len()]);
            assert!(quoted.len() >= usize::from(original[l3] & 0xf) * 4 + 8);
            let expected_type =
                Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::FragmentationNeeded {
                    next_hop_mtu: word(error, l3 + 26),
                });
            assert_eq!(icmp.icmp_type(), expected_type);
            word(error, l3 + 26)
        }
        (Some(NetSlice::Ipv6(ip)), Some(TransportSlice::Icmpv6(icmp))) => {
            let header = ip.header();
            assert_eq!(header.destination(), bytes(original, l3 + 8));
            assert_eq!(usize::from(header.payload_length()), error.len() - l3 - 40);
            assert!(icmp.is_checksum_valid(header.source(), header.destination()));
            let quoted = icmp.payload();
            assert_eq!(quoted, &original[l3..l3 + quoted.len()]);
            let Icmpv6Type::PacketTooBig { mtu } = icmp.icmp_type() else { panic!("{icmp:?}") };
            u16::try_from(mtu).unwrap()
        }
        other => panic!("no answer: {other:?}"),
    }
}

fn bytes<const N: usize>(frame: &[u8], offset: usize) -> [u8; N] {
    frame[offset..offset + N].try_into().unwrap()
}

fn word(frame: &[u8], offset: usize) -> u16 {
    u16::from_be_bytes(bytes(frame, offset))
}

/// An IPv6 datagram of `len` bytes, including its headers.
fn ipv6_datagram(from: u8, to: u8, source: [u8; 16], len: usize) -> Vec<u8> {
    let mut frame = Vec::new();
    let builder = PacketBuilder::ethernet2(mac(from).0, mac(to).0).ipv6(source, v6(to), 64);
    builder.udp(67, 257).write(&mut frame, &counting(len - 48)).unwrap();
    frame
}

fn with_mtu(mtu: u16) -> impl FnOnce(&mut Tables) {
    move |tables| tables.ports.row_mut(2).mtu = Mtu::new(mtu).unwrap()
}

#[test]
fn ipv4_sender_gets_an_error_with_or_without_df() {
    let mut bench = Bench::with(with_mtu(1_450));
    for dont_fragment in [0, 0x40] {
        let frame = |len: usize| {
            let mut frame = udp(mac(0), mac(2), v4(0), len - 28);
            frame[20] = dont_fragment;
            frame
        };
        assert_eq!(bench.send(0, &frame(1_450)).only(2), frame(1_450));
        let error = bench.send(0, &frame(1_451)).only(0);
        assert_eq!(reported(&error, &frame(1_451)), 1_450);
        assert_eq!((error.len(), &error[26..30]), (14 + 576, &V4_GATEWAY[..]));
    }
}

#[test]
fn ipv6_sender_gets_packet_too_big() {
    let link_local = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xfe, 0, 9, 0];
    let gateway = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0x42, 10, 0xff, 0xfe, 0, 9, 1];
    let mut bench = Bench::with(with_mtu(1_450));
    for (source, gateway) in [(v6(0), V6_GATEWAY), (link_local, gateway)] {
        assert_eq!(bench.send(0, &ipv6_datagram(0, 2, source, 1_450)).ports(), [2]);
        let frame = ipv6_datagram(0, 2, source, 1_451);
        let error = bench.send(0, &frame).only(0);
        assert_eq!(reported(&error, &frame), 1_450);
        assert_eq!((error.len(), &error[22..38]), (14 + 1_280, &gateway[..]));
    }
}

#[test]
fn error_comes_from_the_destination_without_a_gateway() {
    let mut bench = Bench::with(|tables| {
        with_mtu(1_450)(tables);
        tables.segments.row_mut(SECURED.index()).gateway = None;
    });
    let frame = udp(mac(0), mac(2), v4(0), 1_450);
    let error = bench.send(0, &frame).only(0);
    assert_eq!((reported(&error, &frame), &error[26..30]), (1_450, &frame[30..34]));
    let frame = ipv6_datagram(0, 2, v6(0), 1_451);
    let error = bench.send(0, &frame).only(0);
    assert_eq!((reported(&error, &frame), &error[22..38]), (1_450, &v6(2)[..]));
}

#[test]
fn error_keeps_the_senders_vlan_tags() {
    let mut bench = Bench::with(with_mtu(1_450));
    for tags in [&[0x8100][..], &[0x88a8, 0x8100]] {
        for (max_frame, too_long) in [
            (udp(mac(0), mac(2), v4(0), 1_422), udp(mac(0), mac(2), v4(0), 1_423)),
            (ipv6_datagram(0, 2, v6(0), 1_450), ipv6_datagram(0, 2, v6(0), 1_451)),
        ] {
            assert_eq!(bench.send(0, &tagged(&max_frame, tags)).ports(), [2]);
            let too_long = tagged(&too_long, tags);
            let error = bench.send(0, &too_long).only(0);
            assert_eq!(reported(&error, &too_long), 1_450);
        }
    }
}

#[test]
fn gso_packet_is_quoted_unsegmented() {
    let mut bench = Bench::with(with_mtu(1_450));
    let offload = |gso_size| tcp4_gso(gso_size, 34);
    let frame = tcp(1, 2, 60_000);
    assert_eq!(bench.send_with(1, &frame, offload(1_410)).out.len(), 43);
    let outcome = bench.send_with(1, &frame, offload(1_411));
    assert_eq!(outcome.out[0].2, Offload { checksum: Checksum::Verified, ..Offload::PLAIN });
    let error = outcome.only(1);
    assert_eq!(reported(&error, &frame), 1_450);
    assert_eq!(word(&error, 14 + 28 + 2), 60_040, "the quote has the GSO packet's length");
}

#[test]
fn error_fits_the_mtu_of_the_ingress_port() {
    let mut bench = Bench::with(|tables| {
        with_mtu(1_450)(tables);
        tables.ports.row_mut(0).mtu = Mtu::new(257).unwrap();
    });
    for frame in [udp(mac(0), mac(2), v4(0), 1_450), ipv6_datagram(0, 2, v6(0), 1_451)] {
        let error = bench.send(0, &frame).only(0);
        assert_eq!((reported(&error, &frame), error.len()), (1_450, 14 + 257));
    }
}

#[test]
fn packet_above_the_tunnel_mtu_gets_a_local_error() {
    let mut bench = Bench::with(overlay_over_v4);
    for (max_frame, too_long) in [
        (udp(mac(0), mac(70), v4(0), 1_422), udp(mac(0), mac(70), v4(0), 1_423)),
        (ipv6_datagram(0, 70, v6(0), 1_450), ipv6_datagram(0, 70, v6(0), 1_451)),
    ] {
        assert_eq!(bench.send(0, &max_frame).only(UNDERLAY.0).len(), 14 + 1_450 + 50);
        let error = bench.send(0, &too_long).only(0);
        assert_eq!(reported(&error, &too_long), 1_450);
    }
}

/// Inner tags take up room in the outer packet.
#[test]
fn vlan_tags_count_against_the_tunnel_mtu() {
    let mut bench = Bench::with(overlay_over_v4);
    for (tags, max) in [(&[0x8100][..], 1_446), (&[0x88a8, 0x8100], 1_442)] {
        let frame = |bytes: usize| tagged(&udp(mac(0), mac(70), v4(0), bytes - 28), tags);
        assert_eq!(bench.send(0, &frame(max)).only(UNDERLAY.0).len(), 14 + 1_450 + 50);
        for bytes in [max + 1, 1_450, 1_451] {
            let too_long = frame(bytes);
            let error = bench.send(0, &too_long).only(0);
            assert_eq!(error[12..12 + 4 * tags.len()], too_long[12..12 + 4 * tags.len()]);
            let untagged = |frame: &[u8]| [&frame[..12], &frame[12 + 4 * tags.len()..]].concat();
            assert_eq!(usize::from(reported(&untagged(&error), &untagged(&too_long))), max);
        }
    }
    // A GSO packet is measured by its segments.
    let offload = |gso_size| tcp4_gso(gso_size, 38);
    let frame = tagged(&tcp(0, 70, 4_000), &[0x8100]);
    let outcome = bench.send_with(0, &frame, offload(1_406));
    assert_eq!((outcome.ports(), outcome.out[0].1.len()), (vec![UNDERLAY.0; 3], 14 + 1_450 + 50));
    assert_eq!(bench.send_with(0, &frame, offload(1_407)).ports(), [0]);
}

#[test]
fn error_for_a_remote_sender_comes_from_the_destination() {
    let mut bench = Bench::with(|tables| {
        overlay_over_v4(tables);
        tables.ports.row_mut(1).mtu = Mtu::new(1_400).unwrap();
    });
    let frame = udp(mac(70), mac(1), v4(70), 1_400);
    let out = bench.relay(&vxlan_from(PEERS[0], &frame));
    let error = &out[50..];
    assert_eq!((reported(error, &frame), &error[26..30]), (1_400, &v4(1)[..]));
}

/// An IPv4 packet of 1,460 bytes from endpoint 3, after `change` to its header.
fn ipv4(change: impl FnOnce(&mut Ipv4Header), payload: &[u8]) -> Vec<u8> {
    let mut header = Ipv4Header::new(1_440, 64, IpNumber::UDP, v4(3), v4(4)).unwrap();
    change(&mut header);
    header.header_checksum = header.calc_header_checksum();
    let mut frame = [&mac(4).0[..], &mac(3).0, &[8, 0], &header.to_bytes(), payload].concat();
    frame.resize(14 + 1_460, 7);
    frame
}

/// An IPv6 packet of 1,460 bytes from endpoint 3.
fn ipv6(source: [u8; 16], destination: [u8; 16], next: u8, payload: &[u8]) -> Vec<u8> {
    let header = [&[0x60, 0, 0, 0, 5, 0x8c, next, 64][..], &source, &destination].concat();
    let mut frame = [&mac(4).0[..], &mac(3).0, &[0x86, 0xdd], &header, payload].concat();
    frame.resize(14 + 1_460, 7);
    frame
}

fn fragment(offset: u16, next: IpNumber) -> Vec<u8> {
    let offset = IpFragOffset::try_new(offset).unwrap();
    Ipv6FragmentHeader::new(next, offset, true, 67).to_bytes().to_vec()
}

/// A bench whose learning network has a lower MTU at port 4.
fn learning_bench() -> Bench {
    let mut bench = Bench::with(|tables| tables.ports.row_mut(4).mtu = Mtu::new(1_450).unwrap());
    bench.send(4, &udp(mac(4), MacAddr::BROADCAST, v4(4), 67));
    bench
}

#[test]
fn packets_that_may_get_no_icmp_error_are_dropped() {
    let mut bench = learning_bench();
    let icmp = |kind: u8| ipv4(|ip| ip.protocol = IpNumber::ICMP, &[kind, 0, 0, 0]);
    let icmp6 = |kind: u8| ipv6(v6(3), v6(4), 58, &[kind, 0, 0, 0]);
    let in_fragment = |kind: u8| [&fragment(0, IpNumber::IPV6_ICMP)[..], &[kind, 0, 0, 0]].concat();
    let from_ip = |source: [u8; 4]| ipv4(|ip| ip.source = source, &[]);
    let to_ip = |destination: [u8; 4]| ipv4(|ip| ip.destination = destination, &[]);
    let mut unanswered: Vec<_> = [3, 4, 5, 11, 12].map(icmp).into();
    unanswered.extend([1, 2, 3, 4, 100, 127, 137].map(icmp6));
    unanswered
        .extend([[0; 4], [127, 0, 0, 1], [224, 0, 0, 9], [240, 0, 0, 1], [255; 4]].map(from_ip));
    unanswered.extend([[224, 0, 0, 9], [255; 4]].map(to_ip));
    unanswered.push(ipv4(|ip| ip.fragment_offset = IpFragOffset::try_new(185).unwrap(), &[]));
    let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9];
    let mut loopback = [0; 16];
    loopback[15] = 1;
    unanswered.extend([[0; 16], group, loopback].map(|source| ipv6(source, v6(4), 17, &[])));
    unanswered.push(ipv6(v6(3), group, 17, &[]));
    unanswered.push(ipv6(v6(3), v6(4), 44, &fragment(181, IpNumber::UDP)));
    unanswered.push(ipv6(v6(3), v6(4), 44, &in_fragment(1)));
    unanswered.push(unknown(3, 4, 1_451));
    // A short packet in a long frame.
    unanswered.push([udp(mac(3), mac(4), v4(3), 67), vec![0; 1_500]].concat());
    for frame in unanswered {
        let Outcome { out, dropped, .. } = bench.send(3, &frame);
        assert!(out.is_empty() && dropped == ["too_big"], "{frame:02x?}: {dropped:?}");
    }
    let mut answered: Vec<_> = [0, 8, 13, 14].map(icmp).into();
    answered.extend([128, 129, 135].map(icmp6));
    answered.push(ipv4(|ip| ip.more_fragments = true, &[]));
    answered.push(ipv6(v6(3), v6(4), 44, &fragment(0, IpNumber::UDP)));
    answered.push(ipv6(v6(3), v6(4), 44, &in_fragment(128)));
    answered.push(ipv6(v6(3), v6(4), 59, &[]));
    answered.push(echo(mac(3), mac(4), (v4(3), v4(4)), 1_432));
    for frame in answered {
        let error = bench.send(3, &frame).only(3);
        assert_eq!(reported(&error, &frame), 1_450);
    }
}

#[test]
fn oversized_flood_copies_are_dropped_without_an_error() {
    let mut bench = learning_bench();
    let frame = udp(mac(3), MacAddr::BROADCAST, v4(3), 1_432);
    let outcome = bench.send(3, &frame);
    assert_eq!((outcome.ports(), &outcome.dropped[..]), (vec![5], &["too_big"][..]));
    let frame = udp(mac(3), mac(99), v4(3), 1_432);
    let outcome = bench.send(3, &frame);
    assert_eq!((outcome.ports(), &outcome.dropped[..]), (vec![5], &["too_big"][..]));
}

#[test]
fn trace_shows_the_exceeded_mtu() {
    let mut bench = Bench::with(with_mtu(1_450));
    let trace = bench.trace(0, &udp(mac(0), mac(2), v4(0), 1_450));
    let (port, mtu) = (dataplane::ids::PortId(2), Mtu::new(1_450).unwrap());
    assert!(trace.contains(&TraceEvent::TooBig { port, mtu }), "{trace:?}");
}
