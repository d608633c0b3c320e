//! Tests of which packets the host stack answers, and how.

use dataplane::offload::{Checksum, Gso, Offload};
use dataplane::wire::checksum;
use etherparse::{Icmpv4Type, Icmpv6Type, NetSlice, SlicedPacket, TransportSlice, icmpv4, icmpv6};
use pipelines::drops;

use super::Rig;
use super::frames::{self, L3_OFFSET};

const IPV4_HEADER_LEN: usize = 20;
const IPV6_HEADER_LEN: usize = 40;

#[test]
fn fragmented_echo_request_gets_a_fragmented_reply() {
    let mut rig = Rig::new();
    let payload: Vec<u8> = (0..8000_u32).map(|i| i.to_le_bytes()[0] ^ 0x5a).collect();
    let fragments = frames::echo_fragments(&payload, 1480);
    assert_eq!(fragments.len(), 6);
    // Send the fragments in reverse order.
    let mut replies = Vec::new();
    for fragment in fragments.iter().rev() {
        assert_eq!(replies.len(), 0, "no reply before reassembly completes");
        replies = rig.exchange(fragment);
    }
    let mut reassembled = vec![0; 8008];
    for reply in &replies {
        let packet = SlicedPacket::from_ethernet(reply).unwrap();
        let Some(NetSlice::Ipv4(ip)) = packet.net else { panic!("not IPv4") };
        let (header, data) = (ip.header(), ip.payload().payload);
        assert!(reply.len() <= 1514 && header.destination() == frames::CLIENT_IP);
        let offset = usize::from(header.fragments_offset().value()) * 8;
        reassembled[offset..offset + data.len()].copy_from_slice(data);
        assert_eq!(header.more_fragments(), offset + data.len() < 8008);
        assert!(checksum::Sum::of(&reply[L3_OFFSET..L3_OFFSET + IPV4_HEADER_LEN]).is_right());
    }
    assert_eq!((reassembled[0], &reassembled[8..]), (0, &payload[..]));
    assert!(checksum::Sum::of(&reassembled).is_right());
}

#[test]
fn incomplete_reassembly_times_out() {
    let mut rig = Rig::new();
    let fragments = frames::echo_fragments(&[7; 2000], 1480);
    assert_eq!(rig.exchange(&fragments[0]).len(), 0);
    rig.now.0 += 3_000_000_000;
    assert_eq!(rig.exchange(&fragments[1]).len(), 0);
}

#[test]
fn syn_to_a_closed_port_gets_rst() {
    for version in [4, 6] {
        let mut rig = Rig::new();
        let replies = rig.exchange(&frames::syn(version));
        let [reply] = &replies[..] else { panic!("IPv{version}: {} answers", replies.len()) };
        let tcp = frames::tcp_header(reply).unwrap();
        assert!(tcp.rst && tcp.ack);
        assert_eq!((tcp.source_port, tcp.acknowledgment_number), (80, 101));
        assert_eq!(&reply[..12], &[frames::CLIENT_MAC, frames::GATEWAY_MAC].concat()[..]);
        frames::parse_checked(reply);
    }
}

#[test]
fn closed_udp_port_gets_icmp_port_unreachable() {
    let mut rig = Rig::new();
    let request = frames::datagram(4, b"question");
    let replies = rig.exchange(&request);
    let packet = SlicedPacket::from_ethernet(&replies[0]).unwrap();
    let Some(TransportSlice::Icmpv4(icmp)) = packet.transport else { panic!("not ICMP") };
    let port_unreachable = icmpv4::DestUnreachableHeader::Port;
    assert_eq!(icmp.icmp_type(), Icmpv4Type::DestinationUnreachable(port_unreachable));
    assert!(checksum::Sum::of(&replies[0][L3_OFFSET + IPV4_HEADER_LEN..]).is_right());
    // The error quotes the datagram. smoltcp rebuilds the quoted IP header, so skip that.
    assert_eq!(&icmp.payload()[IPV4_HEADER_LEN..], &request[L3_OFFSET + IPV4_HEADER_LEN..]);

    let request = frames::datagram(6, b"question");
    let replies = rig.exchange(&request);
    let packet = SlicedPacket::from_ethernet(&replies[0]).unwrap();
    let Some(TransportSlice::Icmpv6(icmp)) = packet.transport else { panic!("not ICMPv6") };
    let port_unreachable = icmpv6::DestUnreachableCode::Port;
    assert_eq!(icmp.icmp_type(), Icmpv6Type::DestinationUnreachable(port_unreachable));
    assert!(icmp.is_checksum_valid(frames::v6(1), frames::v6(2)));
    assert_eq!(&icmp.payload()[IPV6_HEADER_LEN..], &request[L3_OFFSET + IPV6_HEADER_LEN..]);
}

#[test]
fn ipv6_fragment_gets_an_icmp_parameter_problem() {
    let mut rig = Rig::new();
    let replies = rig.exchange(&frames::fragment_v6(&[128, 0, 0, 0, 0, 7, 0, 1]));
    let packet = SlicedPacket::from_ethernet(&replies[0]).unwrap();
    let Some(TransportSlice::Icmpv6(icmp)) = packet.transport else { panic!("not ICMPv6") };
    std::assert_matches!(icmp.icmp_type(), Icmpv6Type::ParameterProblem(_));
}

#[test]
fn partial_checksum_is_completed_before_delivery() {
    let mut rig = Rig::new();
    let mut request = frames::datagram(4, b"question");
    let pseudo_header = checksum::pseudo_v4(frames::CLIENT_IP, frames::GATEWAY_IP, 17, 16);
    request[L3_OFFSET + IPV4_HEADER_LEN + 6..][..2]
        .copy_from_slice(&pseudo_header.fold().to_bytes());
    assert_eq!(rig.exchange(&request).len(), 0, "without offload state the checksum is wrong");
    let offload =
        Offload { checksum: Checksum::Partial, csum_start: 34, csum_offset: 6, ..Offload::PLAIN };
    assert_eq!(rig.count_replies(&request, offload), 1);
    assert_eq!(rig.count_replies(&request, Offload { csum_start: 60_000, ..offload }), 0);
    assert_eq!(rig.drop_count(dataplane::drops::BAD_OFFLOAD), 1);
}

#[test]
fn gso_packet_is_segmented_and_answered_up_to_the_rate_limit() {
    let mut rig = Rig::new();
    let frame = frames::data_segment(&[9; 3001]);
    let (gso, gso_size, csum_start, csum_offset) = (Gso::Tcp4, 1000, 34, 16);
    let offload = Offload { checksum: Checksum::Partial, gso, gso_size, csum_start, csum_offset };
    assert_eq!(rig.count_replies(&frame, offload), 4);
    assert_eq!(rig.count_replies(&frame, Offload { gso: Gso::Udp, ..offload }), 0);
    assert_eq!(rig.drop_count(dataplane::drops::BAD_OFFLOAD), 1);
    // A GSO packet with one-byte segments gets replies only up to the TCP rate limit.
    let (mut rig, frame) = (Rig::new(), frames::data_segment(&[9; 60_000]));
    assert_eq!(rig.count_replies(&frame, Offload { gso_size: 1, ..offload }), 200);
    assert_eq!(rig.drop_count(drops::PUNT_LIMIT), 1);
}

#[test]
fn only_on_link_unicast_sources_get_replies() {
    let mut rig = Rig::new();
    // Without a DNS channel, port 53 is closed like any other.
    rig.stack.output.dns_channel = None;
    let invalid_sources = [[192, 0, 2, 1], [10, 0, 9, 255], [10, 0, 9, 1], [0; 4], [224, 0, 0, 1]];
    for source in invalid_sources {
        assert_eq!(rig.exchange(&frames::datagram_from(source)).len(), 0, "{source:?}");
    }
    assert_eq!(rig.drop_count(drops::UNANSWERABLE), 5);
    assert_eq!(rig.exchange(&frames::datagram_from([10, 0, 9, 254])).len(), 1);
}
