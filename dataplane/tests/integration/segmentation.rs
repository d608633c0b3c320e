//! Property tests of GSO and GRO: an independent stack accepts the segments, and coalescing them
//! restores the original packet.

use dataplane::offload::{Checksum, Gso, Offload};
use dataplane::wire::gro::Run;
use dataplane::wire::gso::{Finish, Segmentation, SegmentationError, WriteError};
use dataplane::wire::layers::Version;
use dataplane::wire::testing::naive_sum;
use dataplane::wire::{checksum, ipv4, tcp};
use etherparse::{LaxNetSlice, LaxSlicedPacket, TransportSlice};
use proptest::prelude::*;

use crate::packets::{GsoSpec, OffloadedFrame, any_spec, coalesce, segment_all};

const MAX_UDP_SEGMENTS: usize = 64;

/// Parses a segment with etherparse, and returns its IP ID, sequence number, TCP flags and payload.
/// Panics if a checksum or a length is wrong.
fn parse_segment(frame: &[u8]) -> (u16, u32, u8, Vec<u8>) {
    let parsed = LaxSlicedPacket::from_ethernet(frame).unwrap();
    assert!(parsed.stop_err.is_none(), "{:?}", parsed.stop_err);
    let (identification, pseudo, layer4) = match parsed.net.unwrap() {
        LaxNetSlice::Ipv4(ip) => {
            let header = ip.header().to_header();
            assert_eq!(header.header_checksum, header.calc_header_checksum());
            let addresses = [header.source, header.destination].concat();
            (header.identification, addresses, ip.payload().clone())
        }
        LaxNetSlice::Ipv6(ip) => {
            let header = ip.header().to_header();
            (0, [header.source, header.destination].concat(), ip.payload().clone())
        }
        other => panic!("not IP: {other:?}"),
    };
    assert!(!layer4.incomplete);
    let length = u16::try_from(layer4.payload.len()).unwrap().to_be_bytes();
    let checksummed = [&pseudo[..], &[0, layer4.ip_number.0], &length, layer4.payload].concat();
    assert_eq!(naive_sum(&checksummed), 0xffff, "layer 4 checksum");
    match parsed.transport.unwrap() {
        TransportSlice::Tcp(tcp) => {
            let flags = tcp.header_slice()[13];
            (identification, tcp.sequence_number(), flags, tcp.payload().to_vec())
        }
        TransportSlice::Udp(udp) => {
            assert_ne!(udp.checksum(), 0);
            assert_eq!(usize::from(udp.length()), layer4.payload.len());
            (identification, 0, 0, udp.payload().to_vec())
        }
        other => panic!("not TCP or UDP: {other:?}"),
    }
}

/// Describes a typical bulk-transfer GSO packet: `segments` full segments and a last one of 67
/// bytes.
fn bulk_spec(udp: bool, v6: bool, segments: usize) -> GsoSpec {
    GsoSpec {
        v6,
        udp,
        vlan: None,
        option_words: 3,
        flags: tcp::ACK | tcp::PSH,
        identification: 0xfffe,
        dont_fragment: true,
        sequence_number: u32::MAX - 2000,
        payload_len: 1448 * segments + 67,
        seed: 257,
        gso_size: 1448,
    }
}

fn bulk_segments(udp: bool, v6: bool) -> Vec<OffloadedFrame> {
    bulk_spec(udp, v6, 3).segments(Finish::Complete)
}

proptest! {
    #[test]
    fn segments_are_valid_according_to_etherparse(spec in any_spec()) {
        let (frame, offload) = spec.build();
        let segments = segment_all(&frame, offload, Finish::Complete);
        let segment_count = spec.payload_len.div_ceil(usize::from(spec.gso_size));
        prop_assert_eq!(segments.len(), segment_count);
        let mut payload = Vec::new();
        for (index, (segment, _)) in segments.iter().enumerate() {
            let (identification, sequence, flags, bytes) = parse_segment(segment);
            let segment_number = u16::try_from(index).unwrap();
            let expected_id = if spec.v6 { 0 } else { spec.identification.wrapping_add(segment_number) };
            prop_assert_eq!(identification, expected_id);
            if !spec.udp {
                let seq_offset = u32::try_from(payload.len()).unwrap();
                prop_assert_eq!(sequence, spec.sequence_number.wrapping_add(seq_offset));
                let first_only_flags = if index == 0 { 0 } else { tcp::CWR };
                let last_only_flags = if index + 1 == segment_count { 0 } else { tcp::PSH | tcp::FIN };
                prop_assert_eq!(flags, spec.flags & !first_only_flags & !last_only_flags);
            }
            payload.extend_from_slice(&bytes);
        }
        prop_assert_eq!(&payload, &frame[frame.len() - spec.payload_len..]);
    }

    #[test]
    fn partial_segment_checksums_complete_to_the_same_bytes_as_full_ones(spec in any_spec()) {
        let complete = spec.segments(Finish::Complete);
        let partial = spec.segments(Finish::Partial);
        for ((complete, offload_state), (mut partial, mut pending)) in complete.into_iter().zip(partial) {
            prop_assert_eq!(pending.checksum, Checksum::Partial);
            checksum::complete(&mut partial, &mut pending).unwrap();
            prop_assert_eq!(partial, complete);
            prop_assert_eq!(pending, offload_state);
        }
    }

    #[test]
    fn gro_restores_the_segmented_packet(spec in any_spec(), checksum_mode in 0u8..3) {
        let spec = GsoSpec { flags: spec.flags & !tcp::CWR, ..spec };
        let csum_mode = if checksum_mode == 0 { Finish::Partial } else { Finish::Complete };
        let mut segments = spec.segments(csum_mode);
        if checksum_mode == 2 {
            segments.iter_mut().for_each(|(_, offload)| *offload = Offload::PLAIN);
        }
        let packets = coalesce(&segments);
        let resegmented = packets.iter().flat_map(|(packet, offload)| match offload.is_super() {
            true => segment_all(packet, *offload, csum_mode),
            false => vec![(packet.clone(), *offload)],
        });
        prop_assert!(resegmented.map(|(frame, _)| frame).eq(segments.iter().map(|(frame, _)| frame.clone())));
        let max_segments = if spec.udp { MAX_UDP_SEGMENTS } else { usize::MAX };
        prop_assert_eq!(packets.len(), segments.len().div_ceil(max_segments));
        if (2..=max_segments).contains(&segments.len()) {
            prop_assert_eq!(&packets[0], &spec.build());
        }
    }

    #[test]
    fn gro_coalesces_smaller_gso_packets(spec in any_spec(), pieces in 1usize..20) {
        let part_len = usize::from(spec.gso_size) * pieces;
        prop_assume!(part_len < 60_000 && spec.payload_len <= MAX_UDP_SEGMENTS * usize::from(spec.gso_size));
        let spec = GsoSpec { flags: spec.flags & !tcp::CWR, ..spec };
        let (frame, offload) = spec.build();
        // Split the packet into smaller GSO packets of `pieces` segments each.
        let large_offload = Offload { gso_size: u16::try_from(part_len).unwrap(), ..offload };
        let mut parts = segment_all(&frame, large_offload, Finish::Partial);
        let headers_len = frame.len() - spec.payload_len;
        let l3 = usize::from(offload.csum_start) - 20;
        for (ordinal, (part, offload_state)) in parts.iter_mut().enumerate() {
            if part.len() - headers_len > usize::from(spec.gso_size) {
                *offload_state = offload;
            }
            if !spec.v6 {
                let id_offset = u16::try_from(ordinal * pieces).unwrap();
                let identification = spec.identification.wrapping_add(id_offset);
                part[l3 + 4..l3 + 6].copy_from_slice(&identification.to_be_bytes());
                ipv4::fill_checksum(&mut part[l3..l3 + 20]);
            }
        }
        let packets = coalesce(&parts);
        prop_assert_eq!(packets.len(), 1);
        prop_assert_eq!(&packets[0].0, &frame);
        if spec.payload_len > usize::from(spec.gso_size) {
            prop_assert_eq!(packets[0].1, offload);
        }
    }
}

#[test]
fn inconsistent_gso_state_is_rejected() {
    let (frame, offload) = bulk_spec(false, false, 3).build();
    let plan_error = |offload| Segmentation::plan(&frame, offload).unwrap_err();
    assert_eq!(plan_error(Offload { gso: Gso::None, ..offload }), SegmentationError::NotSuper);
    assert_eq!(plan_error(Offload { gso_size: 0, ..offload }), SegmentationError::NoSize);
    let mismatch_error =
        |gso| SegmentationError::Mismatch { gso, version: Version::V4, protocol: 6 };
    assert_eq!(plan_error(Offload { gso: Gso::Tcp6, ..offload }), mismatch_error(Gso::Tcp6));
    assert_eq!(plan_error(Offload { gso: Gso::Udp, ..offload }), mismatch_error(Gso::Udp));
    let checksum_error = SegmentationError::Checksum { start: 34, offset: 6, l4: 34 };
    assert_eq!(plan_error(Offload { csum_offset: 6, ..offload }), checksum_error);
    let truncated = &frame[..frame.len() - 1];
    let error = Segmentation::plan(truncated, offload).unwrap_err();
    assert_eq!(error, SegmentationError::NotIp(truncated.len()));
}

#[test]
fn segmentation_rejects_malformed_headers() {
    let error_with_byte = |offset: usize, value: u8, udp| {
        let (mut frame, offload) = bulk_spec(udp, false, 3).build();
        frame[offset] = value;
        Segmentation::plan(&frame, offload).unwrap_err()
    };
    let bad_header = |header_len: usize| SegmentationError::BadHeader(header_len + 1448 * 3 + 67);
    assert_eq!(error_with_byte(20, 0x20, false), SegmentationError::Fragment);
    assert_eq!(error_with_byte(46, 0x40, false), bad_header(32));
    assert_eq!(error_with_byte(39, 9, true), bad_header(8), "UDP's own length");
    let (frame, offload) = GsoSpec { payload_len: 0, ..bulk_spec(true, true, 0) }.build();
    assert_eq!(Segmentation::plan(&frame, offload).unwrap_err(), SegmentationError::Empty);
}

#[test]
fn failed_segment_write_leaves_the_buffer_unchanged() {
    let (frame, offload) = bulk_spec(false, true, 3).build();
    let plan = Segmentation::plan(&frame, offload).unwrap();
    let needed_len = 14 + 40 + 32 + 1448;
    assert_eq!((plan.count(), plan.segment_len()), (4, needed_len));
    let mut buffer = vec![0xee; needed_len - 1];
    let mut write =
        |index, frame: &[u8]| plan.write(index, frame, &mut buffer, Finish::Complete).unwrap_err();
    assert_eq!(write(4, &frame), WriteError::NoSegment { index: 4, count: 4 });
    let available = needed_len - 1;
    assert_eq!(write(0, &frame), WriteError::TooSmall { needed: needed_len, available });
    assert_eq!(write(3, &frame[..frame.len() - 1]), WriteError::Shrank(frame.len() - 1));
    assert!(buffer.iter().all(|byte| *byte == 0xee));
}

/// Whether GRO still coalesces two segments after `bits` are flipped in byte number `byte` of the
/// second.
fn joins_after_flip(udp: bool, v6: bool, byte: usize, bits: u8) -> bool {
    let mut segments = bulk_segments(udp, v6);
    segments[1].0[byte] ^= bits;
    if !v6 {
        ipv4::fill_checksum(&mut segments[1].0[14..34]);
    }
    can_coalesce(&segments[0], &segments[1])
}

fn can_coalesce(head: &OffloadedFrame, next: &OffloadedFrame) -> bool {
    Run::start(&head.0, head.1).unwrap().accept(&next.0, next.1).is_some()
}

/// Sets the identification of an untagged IPv4 packet, and its header checksum.
fn set_ip_id(frame: &mut [u8], id: u16) {
    frame[18..20].copy_from_slice(&id.to_be_bytes());
    ipv4::fill_checksum(&mut frame[14..34]);
}

#[test]
fn gro_coalesces_only_segments_with_matching_headers() {
    assert!(joins_after_flip(false, false, 0, 0) && joins_after_flip(true, true, 0, 0));
    // The offsets of the Ethernet, IP (without options) and TCP or UDP header fields whose change
    // must prevent coalescing.
    let ethernet_offsets = [0, 6, 12];
    let ipv4_offsets = [14 + 1, 14 + 4, 14 + 8, 14 + 12, 14 + 16];
    let ipv6_offsets = [14, 14 + 3, 14 + 7, 14 + 8, 14 + 24];
    let tcp_offsets = [0, 2, 4, 8, 14, 18, 20].map(|byte| 34 + byte);
    for byte in ethernet_offsets.into_iter().chain(ipv4_offsets).chain(tcp_offsets) {
        assert!(!joins_after_flip(false, false, byte, 1), "IPv4, TCP, byte {byte}");
    }
    for byte in ethernet_offsets.into_iter().chain(ipv6_offsets).chain([54, 56]) {
        assert!(!joins_after_flip(true, true, byte, 1), "IPv6, UDP, byte {byte}");
    }
    assert!(!joins_after_flip(false, false, 14 + 6, 0x40), "DF");
    for flag in (0..8).map(|bit| 1 << bit) {
        let may_differ = [tcp::PSH, tcp::FIN].contains(&flag);
        assert_eq!(joins_after_flip(false, true, 54 + 13, flag), may_differ, "flag {flag:#04x}");
    }
}

/// Whether GRO still starts coalescing at the first of several segments, after `change` has
/// modified that segment.
fn starts_run_after(udp: bool, change: impl FnOnce(&mut Vec<u8>, &mut Offload)) -> bool {
    let (mut frame, mut offload) = bulk_segments(udp, false).swap_remove(0);
    change(&mut frame, &mut offload);
    ipv4::fill_checksum(&mut frame[14..34]);
    Run::start(&frame, offload).is_some()
}

#[test]
fn gro_skips_control_flags_fragments_and_mismatched_offloads() {
    assert!(starts_run_after(false, |_, _| ()) && starts_run_after(true, |_, _| ()));
    for flag in [tcp::SYN, tcp::RST, tcp::URG, tcp::CWR, tcp::PSH, tcp::FIN, tcp::ACK] {
        assert!(!starts_run_after(false, |frame, _| frame[34 + 13] ^= flag), "flag {flag:#04x}");
    }
    assert!(!starts_run_after(true, |frame, _| frame[20] |= 0x20), "a fragment");
    assert!(!starts_run_after(true, |frame, _| frame[40..42].fill(0)), "no UDP checksum");
    let udp_partial =
        Offload { checksum: Checksum::Partial, csum_start: 34, csum_offset: 6, ..Offload::PLAIN };
    let gso_offload =
        |checksum| Offload { checksum, gso: Gso::Tcp4, gso_size: 724, ..Offload::PLAIN };
    let can_start_gro = |udp, state| starts_run_after(udp, |_, offload| *offload = state);
    assert!(can_start_gro(true, udp_partial));
    assert!(!can_start_gro(false, udp_partial), "a partial checksum of another layer");
    assert!(can_start_gro(false, gso_offload(Checksum::Verified)));
    assert!(!can_start_gro(false, gso_offload(Checksum::Unverified)), "an unverified GSO packet");
}

#[test]
fn gso_packet_is_coalesced_only_with_the_same_segment_size() {
    let joins_with = |gso_size, id| {
        let mut segments = bulk_segments(false, false);
        set_ip_id(&mut segments[1].0, id);
        (segments[1].1.gso, segments[1].1.gso_size) = (Gso::Tcp4, gso_size);
        can_coalesce(&segments[0], &segments[1])
    };
    assert!(joins_with(1448, 0xffff) && joins_with(1448, 0xfffe), "a rising and a constant ID");
    assert!(!joins_with(724, 0xffff), "smaller segments");
}

#[test]
fn gso_packet_is_coalesced_only_with_an_increasing_ip_id() {
    let spec = bulk_spec(false, false, 0);
    let mut head = GsoSpec { flags: tcp::ACK, ..spec }.build();
    (head.1.gso, head.1.gso_size) = (Gso::None, 0);
    let sequence_number = spec.sequence_number.wrapping_add(67);
    let next_segment = |identification| {
        GsoSpec { payload_len: 670, gso_size: 67, identification, sequence_number, ..spec }.build()
    };
    assert!(can_coalesce(&head, &next_segment(0xffff)));
    assert!(!can_coalesce(&head, &next_segment(0xfffe)), "the same ID as the head");
}

#[test]
fn segment_with_a_bad_checksum_is_not_coalesced() {
    for (udp, v6) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut segments = bulk_segments(udp, v6);
        segments.iter_mut().for_each(|(_, offload)| *offload = Offload::PLAIN);
        *segments[1].0.last_mut().unwrap() ^= 1;
        let corrupt = segments[1].clone();
        let packets = coalesce(&segments);
        assert_eq!(packets.len(), 3);
        assert_eq!(packets[1], corrupt);
        assert_eq!(packets[0].0, segments[0].0);
        assert_eq!(packets[0].1.checksum, Checksum::Verified);
    }
}

#[test]
fn segment_with_a_bad_ip_checksum_is_not_coalesced() {
    let mut segments = bulk_segments(false, false);
    segments[1].0[14 + 10] ^= 1;
    assert_eq!(coalesce(&segments).len(), 3);
}

#[test]
fn gro_requires_ip_ids_to_increment_or_be_constant_with_df() {
    let packet_count = |ids: [u16; 4], dont_fragment| {
        let mut segments = bulk_segments(false, false);
        for ((frame, _), id) in segments.iter_mut().zip(ids) {
            frame[20] = if dont_fragment { 0x40 } else { 0 };
            set_ip_id(frame, id);
        }
        coalesce(&segments).len()
    };
    assert_eq!(packet_count([0xfffe, 0xffff, 0, 1], false), 1);
    assert_eq!(packet_count([7, 7, 7, 7], true), 1);
    assert_eq!(packet_count([7, 7, 7, 7], false), 4);
    assert_eq!(packet_count([7, 8, 8, 9], true), 2, "rising, then the same");
    assert_eq!(packet_count([7, 7, 8, 9], true), 2, "the same, then rising");
    assert_eq!(packet_count([7, 9, 11, 13], true), 4);
}

#[test]
fn psh_flag_and_short_segments_end_coalescing() {
    let mut segments = bulk_segments(false, true);
    segments[1].0[54 + 13] |= tcp::PSH;
    let packets = coalesce(&segments);
    let lengths_of =
        |packets: &[OffloadedFrame]| Vec::from_iter(packets.iter().map(|(frame, _)| frame.len()));
    assert_eq!(lengths_of(&packets), [86 + 2 * 1448, 86 + 1448 + 67]);
    assert_eq!(packets[0].0[54 + 13], tcp::ACK | tcp::PSH);
    let mut segments = bulk_segments(true, false);
    segments.swap(2, 3);
    assert_eq!(coalesce(&segments).len(), 3, "identifications out of order");
    let mut segments = bulk_segments(true, true);
    segments.swap(2, 3);
    let packets = coalesce(&segments);
    assert_eq!(lengths_of(&packets), [62 + 2 * 1448 + 67, 62 + 1448], "short in the middle");
}

#[test]
fn coalesced_packet_never_exceeds_65535_bytes() {
    let spec = GsoSpec { payload_len: 60_000, ..bulk_spec(false, false, 0) };
    let segments = spec.segments(Finish::Complete);
    let mut run = Run::start(&segments[0].0, segments[0].1).unwrap();
    let (mut next, offload) = segments[1].clone();
    let try_coalesce = |index: &u16| {
        let sequence = spec.sequence_number.wrapping_add(1448 * u32::from(*index));
        next[38..42].copy_from_slice(&sequence.to_be_bytes());
        set_ip_id(&mut next, index.wrapping_add(0xfffe));
        run.accept(&next, offload).is_some()
    };
    let count = 1 + (1..=67).take_while(try_coalesce).count();
    assert_eq!(count, (65_535 - 66) / 1448);
    assert_eq!(run.frame_len(), 66 + count * 1448);
}

#[test]
fn gso_packet_with_a_short_last_segment_is_not_extended_by_gro() {
    let (frame, offload) = bulk_spec(true, true, 2).build();
    assert!(Run::start(&frame, offload).is_none());
    let (frame, offload) = GsoSpec { payload_len: 1448 * 2, ..bulk_spec(true, true, 0) }.build();
    assert!(Run::start(&frame, offload).is_some());
}

#[test]
fn gro_omits_the_ethernet_padding_of_a_short_segment() {
    let spec = GsoSpec { payload_len: 48, gso_size: 40, ..bulk_spec(true, false, 0) };
    let mut segments = spec.segments(Finish::Complete);
    segments[1].0.resize(60, 0xaa);
    assert_eq!(coalesce(&segments), [spec.build()]);
    assert!(Run::start(&segments[1].0, segments[1].1).is_none());
}
