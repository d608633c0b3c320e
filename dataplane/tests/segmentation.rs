//! Property tests of GSO and GRO: an independent stack accepts the segments, and coalescing them
//! restores the original packet.

mod packets;

use dataplane::offload::{Checksum, Gso, Offload};
use dataplane::wire::gro::Run;
use dataplane::wire::gso::{Finish, Segmentation, SegmentationError, WriteError};
use dataplane::wire::layers::Version;
use dataplane::wire::{checksum, ipv4, tcp};
use etherparse::{LaxNetSlice, LaxSlicedPacket, TransportSlice};
use proptest::prelude::*;

use packets::{GsoSpec, any_spec, naive_sum};

/// The maximum number of datagrams that are coalesced.
const UDP_SEGMENTS: usize = 64;

/// All segments of a GSO packet, with their offload states.
fn segment_all(frame: &[u8], offload: Offload, finish: Finish) -> Vec<(Vec<u8>, Offload)> {
    let plan = Segmentation::plan(frame, offload).unwrap();
    let mut slot = vec![0xee; plan.segment_len()];
    (0..plan.count())
        .map(|index| {
            let (length, offload) = plan.write(index, frame, &mut slot, finish).unwrap();
            (slot[..length].to_vec(), offload)
        })
        .collect()
}

/// Coalesces all runs, and returns each packet with its offload state.
fn coalesce(segments: &[(Vec<u8>, Offload)]) -> Vec<(Vec<u8>, Offload)> {
    let mut packets = Vec::new();
    let mut rest = segments.iter().peekable();
    while let Some((frame, offload)) = rest.next() {
        let mut packet = frame.clone();
        let Some(mut run) = Run::start(frame, *offload) else {
            packets.push((packet, *offload));
            continue;
        };
        let mut payloads = Vec::new();
        while let Some((next, offload)) = rest.peek() {
            let Some(payload) = run.accept(next, *offload) else { break };
            payloads.extend_from_slice(&next[payload]);
            rest.next();
        }
        assert_eq!(run.frame_len(), packet.len() + payloads.len());
        let offload = run.finish(&mut packet);
        packet.extend_from_slice(&payloads);
        packets.push((packet, offload));
    }
    packets
}

/// A segment as another stack reads it: identification, sequence number, flags and payload.
/// Panics if a checksum or a length is wrong.
fn parse_segment(frame: &[u8]) -> (u16, u32, u8, Vec<u8>) {
    let sliced = LaxSlicedPacket::from_ethernet(frame).unwrap();
    assert!(sliced.stop_err.is_none(), "{:?}", sliced.stop_err);
    let (identification, pseudo, layer4) = match sliced.net.unwrap() {
        LaxNetSlice::Ipv4(ip) => {
            let header = ip.header().to_header();
            assert_eq!(header.header_checksum, header.calc_header_checksum());
            let pseudo = [header.source, header.destination].concat();
            (header.identification, pseudo, ip.payload().clone())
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
    match sliced.transport.unwrap() {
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

/// A bulk-transfer packet: `segments` full segments and 67 bytes.
fn bulk_spec(udp: bool, v6: bool, segments: usize) -> GsoSpec {
    GsoSpec {
        v6,
        udp,
        vlan: None,
        options: 3,
        flags: tcp::ACK | tcp::PSH,
        identification: 0xfffe,
        dont_fragment: true,
        sequence_number: u32::MAX - 2000,
        payload: 1448 * segments + 67,
        seed: 257,
        gso_size: 1448,
    }
}

fn bulk_segments(udp: bool, v6: bool) -> Vec<(Vec<u8>, Offload)> {
    let (frame, offload) = bulk_spec(udp, v6, 3).build();
    segment_all(&frame, offload, Finish::Complete)
}

proptest! {
    #[test]
    fn segments_are_valid_according_to_etherparse(spec in any_spec()) {
        let (frame, offload) = spec.build();
        let segments = segment_all(&frame, offload, Finish::Complete);
        let count = spec.payload.div_ceil(usize::from(spec.gso_size));
        prop_assert_eq!(segments.len(), count);
        let mut payload = Vec::new();
        for (index, (segment, _)) in segments.iter().enumerate() {
            let (identification, sequence, flags, bytes) = parse_segment(segment);
            let ordinal = u16::try_from(index).unwrap();
            let expected = if spec.v6 { 0 } else { spec.identification.wrapping_add(ordinal) };
            prop_assert_eq!(identification, expected);
            if !spec.udp {
                let offset = u32::try_from(payload.len()).unwrap();
                prop_assert_eq!(sequence, spec.sequence_number.wrapping_add(offset));
                let first_only = if index == 0 { 0 } else { tcp::CWR };
                let last_only = if index + 1 == count { 0 } else { tcp::PSH | tcp::FIN };
                prop_assert_eq!(flags, spec.flags & !first_only & !last_only);
            }
            payload.extend_from_slice(&bytes);
        }
        prop_assert_eq!(&payload, &frame[frame.len() - spec.payload..]);
    }

    #[test]
    fn partial_segments_complete_to_the_same_bytes(spec in any_spec()) {
        let (frame, offload) = spec.build();
        let complete = segment_all(&frame, offload, Finish::Complete);
        let partial = segment_all(&frame, offload, Finish::Partial);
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
        let (frame, offload) = spec.build();
        let finish = if checksum_mode == 0 { Finish::Partial } else { Finish::Complete };
        let mut segments = segment_all(&frame, offload, finish);
        if checksum_mode == 2 {
            segments.iter_mut().for_each(|(_, offload)| *offload = Offload::PLAIN);
        }
        let packets = coalesce(&segments);
        let resegmented = packets.iter().flat_map(|(packet, offload)| match offload.is_super() {
            true => segment_all(packet, *offload, finish),
            false => vec![(packet.clone(), *offload)],
        });
        prop_assert!(resegmented.map(|(frame, _)| frame).eq(segments.iter().map(|(frame, _)| frame.clone())));
        let max_segments = if spec.udp { UDP_SEGMENTS } else { usize::MAX };
        prop_assert_eq!(packets.len(), segments.len().div_ceil(max_segments));
        if (2..=max_segments).contains(&segments.len()) {
            prop_assert_eq!(&packets[0], &(frame, offload));
        }
    }

    #[test]
    fn gso_packets_are_coalesced_too(spec in any_spec(), pieces in 1usize..20) {
        let size = usize::from(spec.gso_size) * pieces;
        prop_assume!(size < 60_000 && spec.payload <= UDP_SEGMENTS * usize::from(spec.gso_size));
        let spec = GsoSpec { flags: spec.flags & !tcp::CWR, ..spec };
        let (frame, offload) = spec.build();
        // Splits it into smaller GSO packets of `pieces` segments each.
        let large_offload = Offload { gso_size: u16::try_from(size).unwrap(), ..offload };
        let mut parts = segment_all(&frame, large_offload, Finish::Partial);
        let headers = frame.len() - spec.payload;
        let l3 = usize::from(offload.csum_start) - 20;
        for (ordinal, (part, offload_state)) in parts.iter_mut().enumerate() {
            if part.len() - headers > usize::from(spec.gso_size) {
                *offload_state = offload;
            }
            if !spec.v6 {
                let offset = u16::try_from(ordinal * pieces).unwrap();
                let identification = spec.identification.wrapping_add(offset);
                part[l3 + 4..l3 + 6].copy_from_slice(&identification.to_be_bytes());
                ipv4::fill_checksum(&mut part[l3..l3 + 20]);
            }
        }
        let packets = coalesce(&parts);
        prop_assert_eq!(packets.len(), 1);
        prop_assert_eq!(&packets[0].0, &frame);
        if spec.payload > usize::from(spec.gso_size) {
            prop_assert_eq!(packets[0].1, offload);
        }
    }
}

#[test]
fn inconsistent_gso_state_is_rejected() {
    let (frame, offload) = bulk_spec(false, false, 3).build();
    let plan = |offload| Segmentation::plan(&frame, offload).map(|_| ()).unwrap_err();
    assert_eq!(plan(Offload { gso: Gso::None, ..offload }), SegmentationError::NotSuper);
    assert_eq!(plan(Offload { gso_size: 0, ..offload }), SegmentationError::NoSize);
    let mismatch = |gso| SegmentationError::Mismatch { gso, version: Version::V4, protocol: 6 };
    assert_eq!(plan(Offload { gso: Gso::Tcp6, ..offload }), mismatch(Gso::Tcp6));
    assert_eq!(plan(Offload { gso: Gso::Udp, ..offload }), mismatch(Gso::Udp));
    let misplaced = SegmentationError::Checksum { start: 34, offset: 6, l4: 34 };
    assert_eq!(plan(Offload { csum_offset: 6, ..offload }), misplaced);
    let short = &frame[..frame.len() - 1];
    assert_eq!(
        Segmentation::plan(short, offload).map(|_| ()),
        Err(SegmentationError::NotIp(short.len()))
    );
}

#[test]
fn bad_headers_are_refused() {
    let error_with = |offset: usize, value: u8, udp| {
        let (mut frame, offload) = bulk_spec(udp, false, 3).build();
        frame[offset] = value;
        Segmentation::plan(&frame, offload).map(|_| ()).unwrap_err()
    };
    let layer4 = |udp| if udp { 8 + 1448 * 3 + 67 } else { 32 + 1448 * 3 + 67 };
    assert_eq!(error_with(20, 0x20, false), SegmentationError::Fragment);
    assert_eq!(error_with(46, 0x40, false), SegmentationError::BadHeader(layer4(false)));
    assert_eq!(
        error_with(39, 9, true),
        SegmentationError::BadHeader(layer4(true)),
        "UDP's own length"
    );
    let (frame, offload) = GsoSpec { payload: 0, ..bulk_spec(true, true, 0) }.build();
    assert_eq!(Segmentation::plan(&frame, offload).map(|_| ()), Err(SegmentationError::Empty));
}

#[test]
fn failed_segment_write_leaves_the_buffer_unchanged() {
    let (frame, offload) = bulk_spec(false, true, 3).build();
    let plan = Segmentation::plan(&frame, offload).unwrap();
    let needed = 14 + 40 + 32 + 1448;
    assert_eq!((plan.count(), plan.segment_len()), (4, needed));
    let mut slot = vec![0xee; needed - 1];
    let mut write = |index, frame: &[u8]| {
        plan.write(index, frame, &mut slot, Finish::Complete).map(|_| ()).unwrap_err()
    };
    assert_eq!(write(4, &frame), WriteError::NoSegment { index: 4, count: 4 });
    let available = needed - 1;
    assert_eq!(write(0, &frame), WriteError::TooSmall { needed, available });
    assert_eq!(write(3, &frame[..frame.len() - 1]), WriteError::Shrank(frame.len() - 1));
    assert!(slot.iter().all(|byte| *byte == 0xee));
}

/// Whether the second of two segments is still accepted after this change to it, which leaves
/// its checksums right.
fn is_coalesced_after(udp: bool, v6: bool, change: impl FnOnce(&mut Vec<u8>)) -> bool {
    let mut segments = bulk_segments(udp, v6);
    let offload_state = segments[1].1;
    change(&mut segments[1].0);
    if !v6 {
        ipv4::fill_checksum(&mut segments[1].0[14..34]);
    }
    let mut run = Run::start(&segments[0].0, segments[0].1).unwrap();
    run.accept(&segments[1].0, offload_state).is_some()
}

#[test]
fn only_equal_headers_coalesce() {
    assert!(is_coalesced_after(false, false, |_| ()) && is_coalesced_after(true, true, |_| ()));
    // Offsets into frames of Ethernet, IP without options, and layer 4.
    let link = [0, 6, 12];
    let ipv4 = [14 + 1, 14 + 4, 14 + 8, 14 + 12, 14 + 16];
    let ipv6 = [14, 14 + 3, 14 + 7, 14 + 8, 14 + 24];
    let tcp = [0, 2, 4, 8, 14, 18, 20];
    for byte in link.into_iter().chain(ipv4).chain(tcp.map(|byte| 34 + byte)) {
        assert!(
            !is_coalesced_after(false, false, |frame| frame[byte] ^= 1),
            "IPv4, TCP, byte {byte}"
        );
    }
    for byte in link.into_iter().chain(ipv6).chain([54, 56]) {
        assert!(
            !is_coalesced_after(true, true, |frame| frame[byte] ^= 1),
            "IPv6, UDP, byte {byte}"
        );
    }
    assert!(!is_coalesced_after(false, false, |frame| frame[14 + 6] ^= 0x40), "DF");
    for flag in [tcp::SYN, tcp::RST, tcp::URG, tcp::ECE, tcp::CWR, tcp::ACK] {
        assert!(
            !is_coalesced_after(false, true, |frame| frame[54 + 13] ^= flag),
            "flag {flag:#04x}"
        );
    }
    for flag in [tcp::PSH, tcp::FIN] {
        assert!(
            is_coalesced_after(false, true, |frame| frame[54 + 13] ^= flag),
            "flag {flag:#04x}"
        );
    }
}

/// Whether the first of several segments still starts a run after this change to it.
fn starts_run_after(udp: bool, change: impl FnOnce(&mut Vec<u8>, &mut Offload)) -> bool {
    let (mut frame, mut offload_state) = bulk_segments(udp, false).swap_remove(0);
    change(&mut frame, &mut offload_state);
    ipv4::fill_checksum(&mut frame[14..34]);
    Run::start(&frame, offload_state).is_some()
}

#[test]
fn gro_skips_control_flags_fragments_and_mismatched_offloads() {
    assert!(starts_run_after(false, |_, _| ()) && starts_run_after(true, |_, _| ()));
    for flag in [tcp::SYN, tcp::RST, tcp::URG, tcp::CWR, tcp::PSH, tcp::FIN, tcp::ACK] {
        assert!(!starts_run_after(false, |frame, _| frame[34 + 13] ^= flag), "flag {flag:#04x}");
    }
    assert!(!starts_run_after(true, |frame, _| frame[20] |= 0x20), "a fragment");
    assert!(!starts_run_after(true, |frame, _| frame[40..42].fill(0)), "no UDP checksum");
    let misplaced = |_: &mut Vec<u8>, offload_state: &mut Offload| {
        (offload_state.checksum, offload_state.csum_start, offload_state.csum_offset) =
            (Checksum::Partial, 34, 6);
    };
    assert!(starts_run_after(true, misplaced));
    assert!(!starts_run_after(false, misplaced), "a partial checksum of another layer");
    let unverified = |checksum| {
        move |_: &mut Vec<u8>, offload_state: &mut Offload| {
            (offload_state.checksum, offload_state.gso, offload_state.gso_size) =
                (checksum, Gso::Tcp4, 724);
        }
    };
    assert!(starts_run_after(false, unverified(Checksum::Verified)));
    assert!(!starts_run_after(false, unverified(Checksum::Unverified)), "an unverified GSO packet");
}

#[test]
fn gso_packet_is_coalesced_only_with_the_same_segment_size() {
    let joins = |gso_size, is_id_rising: bool| {
        let mut segments = bulk_segments(false, false);
        let (mut next, mut offload_state) = segments.swap_remove(1);
        if !is_id_rising {
            next[18..20].copy_from_slice(&segments[0].0[18..20]);
            ipv4::fill_checksum(&mut next[14..34]);
        }
        (offload_state.gso, offload_state.gso_size) = (Gso::Tcp4, gso_size);
        let mut run = Run::start(&segments[0].0, segments[0].1).unwrap();
        run.accept(&next, offload_state).is_some()
    };
    assert!(joins(1448, true) && joins(1448, false));
    assert!(!joins(724, true), "smaller segments");
}

#[test]
fn gso_packet_is_coalesced_only_with_an_increasing_ip_id() {
    let (head, offload_state) =
        GsoSpec { payload: 67, flags: tcp::ACK, ..bulk_spec(false, false, 0) }.build();
    let offload_state = Offload { gso: Gso::None, gso_size: 0, ..offload_state };
    let sequence_number = bulk_spec(false, false, 0).sequence_number.wrapping_add(67);
    let next = |identification| {
        let spec = GsoSpec {
            payload: 670,
            gso_size: 67,
            identification,
            sequence_number,
            ..bulk_spec(false, false, 0)
        };
        let (next, next_offload) = spec.build();
        Run::start(&head, offload_state).unwrap().accept(&next, next_offload).is_some()
    };
    assert!(next(0xffff) && !next(0xfffe), "the head's is 0xfffe");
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
fn ip_ids_must_increase_or_be_constant_with_df() {
    let packet_count = |ids: [u16; 4], dont_fragment| {
        let mut segments = bulk_segments(false, false);
        for ((frame, _), id) in segments.iter_mut().zip(ids) {
            frame[18..20].copy_from_slice(&id.to_be_bytes());
            frame[20] = if dont_fragment { 0x40 } else { 0 };
            ipv4::fill_checksum(&mut frame[14..34]);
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
    assert_eq!(
        packets.iter().map(|(frame, _)| frame.len()).collect::<Vec<_>>(),
        [86 + 2 * 1448, 86 + 1448 + 67]
    );
    assert_eq!(packets[0].0[54 + 13], tcp::ACK | tcp::PSH);
    let mut segments = bulk_segments(true, false);
    segments.swap(2, 3);
    assert_eq!(coalesce(&segments).len(), 3, "identifications out of order");
    let mut segments = bulk_segments(true, true);
    segments.swap(2, 3);
    let lengths = coalesce(&segments).iter().map(|(frame, _)| frame.len()).collect::<Vec<_>>();
    assert_eq!(lengths, [62 + 2 * 1448 + 67, 62 + 1448], "short in the middle");
}

#[test]
fn coalesced_packet_never_exceeds_65535_bytes() {
    let (frame, offload) = GsoSpec { payload: 60_000, ..bulk_spec(false, false, 0) }.build();
    let segments = segment_all(&frame, offload, Finish::Complete);
    let mut run = Run::start(&segments[0].0, segments[0].1).unwrap();
    let mut sequence = u32::from_be_bytes(segments[0].0[38..42].try_into().unwrap());
    let mut identification = 0xfffe_u16;
    let mut next = segments[1].0.clone();
    let mut accepted = 1;
    for _ in 0..67 {
        sequence = sequence.wrapping_add(1448);
        identification = identification.wrapping_add(1);
        next[38..42].copy_from_slice(&sequence.to_be_bytes());
        next[18..20].copy_from_slice(&identification.to_be_bytes());
        ipv4::fill_checksum(&mut next[14..34]);
        if run.accept(&next, segments[1].1).is_none() {
            break;
        }
        accepted += 1;
    }
    assert_eq!(accepted, (65_535 - 66) / 1448);
    assert_eq!(run.frame_len(), 66 + accepted * 1448);
}

#[test]
fn gso_packet_with_a_short_last_segment_is_not_extended_by_gro() {
    let (frame, offload) = bulk_spec(true, true, 2).build();
    assert!(Run::start(&frame, offload).is_none());
    let (frame, offload) = GsoSpec { payload: 1448 * 2, ..bulk_spec(true, true, 0) }.build();
    assert!(Run::start(&frame, offload).is_some());
}

#[test]
fn gro_omits_the_ethernet_padding_of_a_short_segment() {
    let spec =
        GsoSpec { payload: 48, gso_size: 40, vlan: None, options: 0, ..bulk_spec(true, false, 0) };
    let (frame, offload) = spec.build();
    let mut segments = segment_all(&frame, offload, Finish::Complete);
    segments[1].0.resize(60, 0xaa);
    assert_eq!(coalesce(&segments), [(frame, offload)]);
    let (padded, offload_state) = (segments[1].0.clone(), segments[1].1);
    assert!(Run::start(&padded, offload_state).is_none());
}
