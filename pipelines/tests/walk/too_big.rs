//! ICMP errors for packets above the egress MTU, checked by etherparse.

use dataplane::ids::{MacAddr, Mtu};
use dataplane::offload::{Checksum, Gso, Offload};
use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{
    Icmpv4Type, Icmpv6Type, IpFragOffset, IpNumber, Ipv4Header, Ipv6FragmentHeader, NetSlice,
    PacketBuilder, SlicedPacket, TransportSlice,
};
use pipelines::observe::trace::TraceEvent;
use pipelines::tables::Tables;

use crate::bench::{Bench, GUARDED, UNDERLAY, V4_GATEWAY, V6_GATEWAY, mac, v4, v6};
use crate::frames::{counting, echo, tagged, tcp, udp};
use crate::overlay::{THERE, overlay_over_v4, vxlan_from};

/// A frame of no protocol that is known, with so many bytes behind Ethernet.
pub(crate) fn unknown(from: u8, to: u8, len: usize) -> Vec<u8> {
    [&mac(to).0[..], &mac(from).0, &[0x88, 0xb5], &counting(len)].concat()
}

/// The MTU in the answer to `original`, which is checked; its source must be the gateway or, where
/// that has no address, whom the original was for.
pub(crate) fn reported(answer: &[u8], original: &[u8]) -> u16 {
    assert_eq!((&answer[..6], &answer[6..12]), (&original[6..12], &original[..6]));
    let packet = SlicedPacket::from_ethernet(answer).unwrap();
    let tags = packet.vlan_ids().len();
    let l3 = 14 + 4 * tags;
    assert_eq!(answer[12..l3], original[12..l3], "tags stay");
    match (packet.net, packet.transport) {
        (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Icmpv4(icmp))) => {
            let header = ip.header().to_header();
            assert_eq!(header.header_checksum, header.calc_header_checksum());
            assert_eq!((header.destination, header.time_to_live), (bytes(original, l3 + 12), 64));
            assert_eq!(usize::from(header.total_len), answer.len() - l3);
            let whom: [u8; 4] = bytes(original, l3 + 16);
            assert!(header.source == V4_GATEWAY || header.source == whom);
            let quoted = icmp.payload();
            assert_eq!(icmp.icmp_type().calc_checksum(quoted), icmp.checksum());
            assert_eq!(quoted, &original[l3..l3 + quoted.len()]);
            assert!(quoted.len() >= usize::from(original[l3] & 0xf) * 4 + 8);
            let needed =
                Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::FragmentationNeeded {
                    next_hop_mtu: word(answer, l3 + 26),
                });
            assert_eq!(icmp.icmp_type(), needed);
            word(answer, l3 + 26)
        }
        (Some(NetSlice::Ipv6(ip)), Some(TransportSlice::Icmpv6(icmp))) => {
            let header = ip.header();
            assert_eq!(header.destination(), bytes(original, l3 + 8));
            assert_eq!(usize::from(header.payload_length()), answer.len() - l3 - 40);
            assert!(icmp.is_checksum_valid(header.source(), header.destination()));
            let quoted = icmp.payload();
            assert_eq!(quoted, &original[l3..l3 + quoted.len()]);
            let Icmpv6Type::PacketTooBig { mtu } = icmp.icmp_type() else { panic!("{icmp:?}") };
            u16::try_from(mtu).unwrap()
        }
        other => panic!("no answer: {other:?}"),
    }
}

fn bytes<const N: usize>(frame: &[u8], at: usize) -> [u8; N] {
    frame[at..at + N].try_into().unwrap()
}

fn word(frame: &[u8], at: usize) -> u16 {
    u16::from_be_bytes(bytes(frame, at))
}

/// A datagram over IPv6, so long with its headers.
fn long6(from: u8, to: u8, source: [u8; 16], len: usize) -> Vec<u8> {
    let mut frame = Vec::new();
    let builder = PacketBuilder::ethernet2(mac(from).0, mac(to).0).ipv6(source, v6(to), 64);
    builder.udp(67, 257).write(&mut frame, &counting(len - 48)).unwrap();
    frame
}

fn with_mtu(mtu: u16) -> impl FnOnce(&mut Tables) {
    move |tables| tables.ports.row_mut(2).mtu = Mtu::new(mtu).unwrap()
}

#[test]
fn an_ipv4_sender_is_told_with_df_and_without() {
    let mut bench = Bench::with(with_mtu(1_450));
    for dont_fragment in [0, 0x40] {
        let frame = |len: usize| {
            let mut frame = udp(mac(0), mac(2), v4(0), len - 28);
            frame[20] = dont_fragment;
            frame
        };
        assert_eq!(bench.send(0, &frame(1_450)).only(2), frame(1_450));
        let answer = bench.send(0, &frame(1_451)).only(0);
        assert_eq!(reported(&answer, &frame(1_451)), 1_450);
        assert_eq!((answer.len(), &answer[26..30]), (14 + 576, &V4_GATEWAY[..]));
    }
}

#[test]
fn an_ipv6_sender_is_told() {
    let link_local = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xfe, 0, 9, 0];
    let gateway = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0x42, 10, 0xff, 0xfe, 0, 9, 1];
    let mut bench = Bench::with(with_mtu(1_450));
    for (source, gateway) in [(v6(0), V6_GATEWAY), (link_local, gateway)] {
        assert_eq!(bench.send(0, &long6(0, 2, source, 1_450)).ports(), [2]);
        let frame = long6(0, 2, source, 1_451);
        let answer = bench.send(0, &frame).only(0);
        assert_eq!(reported(&answer, &frame), 1_450);
        assert_eq!((answer.len(), &answer[22..38]), (14 + 1_280, &gateway[..]));
    }
}

#[test]
fn without_a_gateway_it_is_whom_the_packet_was_for_that_answers() {
    let mut bench = Bench::with(|tables| {
        with_mtu(1_450)(tables);
        tables.segments.row_mut(GUARDED.index()).gateway = None;
    });
    let frame = udp(mac(0), mac(2), v4(0), 1_450);
    let answer = bench.send(0, &frame).only(0);
    assert_eq!((reported(&answer, &frame), &answer[26..30]), (1_450, &frame[30..34]));
    let frame = long6(0, 2, v6(0), 1_451);
    let answer = bench.send(0, &frame).only(0);
    assert_eq!((reported(&answer, &frame), &answer[22..38]), (1_450, &v6(2)[..]));
}

#[test]
fn tags_of_the_senders_own_stay_in_place() {
    let mut bench = Bench::with(with_mtu(1_450));
    for tags in [&[0x8100][..], &[0x88a8, 0x8100]] {
        for (fits, more) in [
            (udp(mac(0), mac(2), v4(0), 1_422), udp(mac(0), mac(2), v4(0), 1_423)),
            (long6(0, 2, v6(0), 1_450), long6(0, 2, v6(0), 1_451)),
        ] {
            assert_eq!(bench.send(0, &tagged(&fits, tags)).ports(), [2]);
            let more = tagged(&more, tags);
            let answer = bench.send(0, &more).only(0);
            assert_eq!(reported(&answer, &more), 1_450);
        }
    }
}

#[test]
fn a_super_packet_is_quoted_as_it_is() {
    let mut bench = Bench::with(with_mtu(1_450));
    let offload = |gso_size| Offload {
        checksum: Checksum::Partial,
        gso: Gso::Tcp4,
        gso_size,
        csum_start: 34,
        csum_offset: 16,
    };
    let frame = tcp(1, 2, 60_000);
    assert_eq!(bench.send_with(1, &frame, offload(1_410)).out.len(), 43);
    let fate = bench.send_with(1, &frame, offload(1_411));
    assert_eq!(fate.out[0].2, Offload { checksum: Checksum::Verified, ..Offload::PLAIN });
    let answer = fate.only(1);
    assert_eq!(reported(&answer, &frame), 1_450);
    assert_eq!(word(&answer, 14 + 28 + 2), 60_040, "its length, too");
}

#[test]
fn an_answer_fits_the_port_that_it_goes_back_by() {
    let mut bench = Bench::with(|tables| {
        with_mtu(1_450)(tables);
        tables.ports.row_mut(0).mtu = Mtu::new(257).unwrap();
    });
    for frame in [udp(mac(0), mac(2), v4(0), 1_450), long6(0, 2, v6(0), 1_451)] {
        let answer = bench.send(0, &frame).only(0);
        assert_eq!((reported(&answer, &frame), answer.len()), (1_450, 14 + 257));
    }
}

#[test]
fn what_does_not_fit_a_tunnel_is_answered_here() {
    let mut bench = Bench::with(overlay_over_v4);
    for (fits, more) in [
        (udp(mac(0), mac(70), v4(0), 1_422), udp(mac(0), mac(70), v4(0), 1_423)),
        (long6(0, 70, v6(0), 1_450), long6(0, 70, v6(0), 1_451)),
    ] {
        assert_eq!(bench.send(0, &fits).only(UNDERLAY.0).len(), 14 + 1_450 + 50);
        let answer = bench.send(0, &more).only(0);
        assert_eq!(reported(&answer, &more), 1_450);
    }
}

/// In the outer packet they take room like all else.
#[test]
fn tags_count_in_a_tunnel() {
    let mut bench = Bench::with(overlay_over_v4);
    for (tags, most) in [(&[0x8100][..], 1_446), (&[0x88a8, 0x8100], 1_442)] {
        let frame = |bytes: usize| tagged(&udp(mac(0), mac(70), v4(0), bytes - 28), tags);
        assert_eq!(bench.send(0, &frame(most)).only(UNDERLAY.0).len(), 14 + 1_450 + 50);
        for bytes in [most + 1, 1_450, 1_451] {
            let more = frame(bytes);
            let answer = bench.send(0, &more).only(0);
            assert_eq!(answer[12..12 + 4 * tags.len()], more[12..12 + 4 * tags.len()]);
            let untagged = |frame: &[u8]| [&frame[..12], &frame[12 + 4 * tags.len()..]].concat();
            assert_eq!(usize::from(reported(&untagged(&answer), &untagged(&more))), most);
        }
    }
    // A super-packet is judged by its segments.
    let offload = |gso_size| Offload {
        checksum: Checksum::Partial,
        gso: Gso::Tcp4,
        gso_size,
        csum_start: 38,
        csum_offset: 16,
    };
    let frame = tagged(&tcp(0, 70, 4_000), &[0x8100]);
    let fate = bench.send_with(0, &frame, offload(1_406));
    assert_eq!((fate.ports(), fate.out[0].1.len()), (vec![UNDERLAY.0; 3], 14 + 1_450 + 50));
    assert_eq!(bench.send_with(0, &frame, offload(1_407)).ports(), [0]);
}

#[test]
fn a_peers_endpoint_is_told_by_the_one_that_it_sends_to() {
    let mut bench = Bench::with(|tables| {
        overlay_over_v4(tables);
        tables.ports.row_mut(1).mtu = Mtu::new(1_400).unwrap();
    });
    let frame = udp(mac(70), mac(1), v4(70), 1_400);
    let out = bench.send(UNDERLAY.0, &vxlan_from(THERE[0], &frame)).only(UNDERLAY.0);
    let answer = &out[50..];
    assert_eq!((reported(answer, &frame), &answer[26..30]), (1_400, &v4(1)[..]));
}

/// An IPv4 packet of 1,460 bytes from endpoint 3, changed.
fn ipv4(change: impl FnOnce(&mut Ipv4Header), payload: &[u8]) -> Vec<u8> {
    let mut header = Ipv4Header::new(1_440, 64, IpNumber::UDP, v4(3), v4(4)).unwrap();
    change(&mut header);
    header.header_checksum = header.calc_header_checksum();
    let mut frame = [&mac(4).0[..], &mac(3).0, &[8, 0], &header.to_bytes(), payload].concat();
    frame.resize(14 + 1_460, 7);
    frame
}

/// An IPv6 packet likewise.
fn ipv6(source: [u8; 16], destination: [u8; 16], next: u8, payload: &[u8]) -> Vec<u8> {
    let fixed = [&[0x60, 0, 0, 0, 5, 0x8c, next, 64][..], &source, &destination].concat();
    let mut frame = [&mac(4).0[..], &mac(3).0, &[0x86, 0xdd], &fixed, payload].concat();
    frame.resize(14 + 1_460, 7);
    frame
}

fn fragment(offset: u16, next: IpNumber) -> Vec<u8> {
    let offset = IpFragOffset::try_new(offset).unwrap();
    Ipv6FragmentHeader::new(next, offset, true, 67).to_bytes().to_vec()
}

/// The network of ports 3 to 5, where anybody may send as anybody; port 4 has a lower MTU.
fn open() -> Bench {
    let mut bench = Bench::with(|tables| tables.ports.row_mut(4).mtu = Mtu::new(1_450).unwrap());
    bench.send(4, &udp(mac(4), MacAddr::BROADCAST, v4(4), 67));
    bench
}

#[test]
fn what_gets_no_answer_is_dropped() {
    let mut bench = open();
    let icmp = |kind: u8| ipv4(|ip| ip.protocol = IpNumber::ICMP, &[kind, 0, 0, 0]);
    let icmp6 = |kind: u8| ipv6(v6(3), v6(4), 58, &[kind, 0, 0, 0]);
    let in_piece = |kind: u8| [&fragment(0, IpNumber::IPV6_ICMP)[..], &[kind, 0, 0, 0]].concat();
    let from = |source: [u8; 4]| ipv4(|ip| ip.source = source, &[]);
    let to = |destination: [u8; 4]| ipv4(|ip| ip.destination = destination, &[]);
    let mut unanswered: Vec<_> = [3, 4, 5, 11, 12].map(icmp).into();
    unanswered.extend([1, 2, 3, 4, 100, 127, 137].map(icmp6));
    unanswered.extend([[0; 4], [127, 0, 0, 1], [224, 0, 0, 9], [240, 0, 0, 1], [255; 4]].map(from));
    unanswered.extend([[224, 0, 0, 9], [255; 4]].map(to));
    unanswered.push(ipv4(|ip| ip.fragment_offset = IpFragOffset::try_new(185).unwrap(), &[]));
    let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9];
    let mut loopback = [0; 16];
    loopback[15] = 1;
    unanswered.extend([[0; 16], group, loopback].map(|source| ipv6(source, v6(4), 17, &[])));
    unanswered.push(ipv6(v6(3), group, 17, &[]));
    unanswered.push(ipv6(v6(3), v6(4), 44, &fragment(181, IpNumber::UDP)));
    unanswered.push(ipv6(v6(3), v6(4), 44, &in_piece(1)));
    unanswered.push(unknown(3, 4, 1_451));
    // A short packet in a long frame.
    unanswered.push([udp(mac(3), mac(4), v4(3), 67), vec![0; 1_500]].concat());
    for frame in unanswered {
        let fate = bench.send(3, &frame);
        assert_eq!((fate.ports(), &fate.dropped[..]), (vec![], &["too_big"][..]), "{frame:02x?}");
    }
    let mut answered: Vec<_> = [0, 8, 13, 14].map(icmp).into();
    answered.extend([128, 129, 135].map(icmp6));
    answered.push(ipv4(|ip| ip.more_fragments = true, &[]));
    answered.push(ipv6(v6(3), v6(4), 44, &fragment(0, IpNumber::UDP)));
    answered.push(ipv6(v6(3), v6(4), 44, &in_piece(128)));
    answered.push(ipv6(v6(3), v6(4), 59, &[]));
    answered.push(echo(mac(3), mac(4), (v4(3), v4(4)), 1_432));
    for frame in answered {
        let answer = bench.send(3, &frame).only(3);
        assert_eq!(reported(&answer, &frame), 1_450);
    }
}

#[test]
fn copies_of_a_flood_are_dropped() {
    let mut bench = open();
    let frame = udp(mac(3), MacAddr::BROADCAST, v4(3), 1_432);
    let fate = bench.send(3, &frame);
    assert_eq!((fate.ports(), &fate.dropped[..]), (vec![5], &["too_big"][..]));
    let frame = udp(mac(3), mac(99), v4(3), 1_432);
    let fate = bench.send(3, &frame);
    assert_eq!((fate.ports(), &fate.dropped[..]), (vec![5], &["too_big"][..]));
}

#[test]
fn a_trace_tells_what_fits() {
    let mut bench = Bench::with(with_mtu(1_450));
    let told = bench.told(0, &udp(mac(0), mac(2), v4(0), 1_450));
    let (port, mtu) = (dataplane::ids::PortId(2), Mtu::new(1_450).unwrap());
    assert!(told.contains(&TraceEvent::TooBig { port, mtu }), "{told:?}");
}
