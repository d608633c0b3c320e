//! VLAN tags: preserved fields, inner tags, GSO packets, and crafted frames.

use proptest::prelude::*;

use crate::prelude::*;
use crate::vlan::{UPLINK, VM, bench, tagged, transmitted, with_tags};

#[test]
fn vlan_priority_is_kept_on_tagged_egress_and_lost_on_untagged() {
    let mut bench = bench();
    let frame = udp(mac(70), MacAddr::BROADCAST, v4(3), 67);
    for (port, others) in [(3, [VM, 5]), (VM, [3, 5])] {
        let outcome = transmitted(bench.send(port, &tagged(&frame, 0xb000)));
        let untagged = others.map(|port| (port, frame.clone()));
        assert_eq!(outcome[..2], untagged);
        assert_eq!(outcome[2..], [(UPLINK, tagged(&frame, 0xb043))]);
    }
    // The priority belongs to one frame, and does not carry over to the next.
    assert_eq!(transmitted(bench.send(3, &frame))[2..], [(UPLINK, tagged(&frame, 67))]);
    // Anti-spoofing also applies behind a priority tag.
    let spoofed = udp(mac(0), mac(1), v4(1), 67);
    assert_eq!(bench.send(0, &tagged(&spoofed, 0xe000)).dropped, ["spoofed_ip"]);
    let valid_frame = udp_between(0, 1);
    assert_eq!(bench.send(0, &tagged(&valid_frame, 0xe000)).only(1), valid_frame);
}

#[test]
fn vlan_translation_keeps_the_tag_type_and_priority() {
    let mut bench = bench();
    bench.send(VM, &tagged(&udp_l2(70, 71), 100));
    let frame = udp_l2(72, 70);
    for (protocol, priority_bits) in [(0x8100, 0x7000), (0x88a8, 0xf000), (0x88a8, 0)] {
        let inner = with_tags(&frame, &[(0x8100, 4095)]);
        for frame in [&frame, &inner] {
            let outcome = bench.send(UPLINK, &with_tags(frame, &[(protocol, priority_bits | 257)]));
            assert_eq!(outcome.only(VM), with_tags(frame, &[(protocol, priority_bits | 100)]));
        }
    }
}

#[test]
fn up_to_two_inner_vlan_tags_are_forwarded_as_payload() {
    let mut bench = bench();
    let frame = udp(mac(70), mac(1), v4(99), 67);
    for (inner, passes) in [
        (&[(0x8100, 20)][..], true),
        (&[(0x8100, 257)], true),
        (&[(0x88a8, 4095), (0x8100, 4095)], true),
        (&[(0x8100, 1), (0x8100, 2), (0x8100, 3)], false),
        (&[(0x8100, 1), (0x8100, 2), (0x8100, 3), (0x8100, 4)], false),
    ] {
        let inner_frame = with_tags(&frame, inner);
        let outcome = bench.send(UPLINK, &tagged(&inner_frame, 257));
        if passes {
            assert_eq!(outcome.only(1), inner_frame);
        } else {
            assert_eq!(outcome.dropped, ["malformed"], "{inner:?}");
        }
    }
}

#[test]
fn frames_truncated_in_their_tags_are_dropped() {
    let mut bench = bench();
    let frame = with_tags(&udp_l2(70, 71), &[(0x8100, 67), (0x8100, 1), (0x88a8, 2)]);
    for length in 0..frame.len() {
        for port in [UPLINK, VM, 3] {
            let reason = if length < 14 { "runt" } else { "malformed" };
            bench.send(port, &frame[..length]).assert_dropped(reason);
        }
    }
}

#[test]
fn vlan_tag_does_not_count_against_the_mtu() {
    let mut bench = bench().and(|tables| tables.set_mtu(UPLINK, 257));
    bench.send(UPLINK, &tagged(&udp_l2(70, 71), 67));
    for inner in [&[][..], &[(0x8100, 20)], &[(0x88a8, 20), (0x8100, 21)]] {
        let max_frame = with_tags(&udp(mac(72), mac(70), v4(3), 257 - 28), inner);
        assert_eq!(bench.send(3, &max_frame).only(UPLINK), tagged(&max_frame, 67));
        let too_long = with_tags(&udp(mac(72), mac(70), v4(3), 258 - 28), inner);
        assert_eq!(bench.reported_mtu(3, &too_long), 257);
        // A non-IP frame is measured by its frame length.
        let non_ip = with_tags(&non_ip_frame(72, 70, 257), inner);
        assert_eq!(bench.send(3, &non_ip).only(UPLINK), tagged(&non_ip, 67));
        assert_eq!(bench.send(3, &[&non_ip[..], &[7]].concat()).dropped, ["too_big"]);
    }
}

#[test]
fn vlan_tag_is_added_to_and_removed_from_a_gso_packet_without_segmenting_it() {
    let mut bench = bench();
    // The VM and endpoint 1 both accept GSO packets.
    bench.send(VM, &tagged(&udp_l2(70, 71), 100));
    let frame = tcp(1, 70, 60_000);
    let outcome = bench.send_with(1, &frame, tcp4_gso(1_448, 34));
    assert_eq!(outcome.sent, [(VM, tagged(&frame, 100), tcp4_gso(1_448, 38))]);
    let frame = tcp(70, 1, 60_000);
    let outcome = bench.send_with(VM, &tagged(&frame, 100), tcp4_gso(1_448, 38));
    assert_eq!(outcome.sent, [(1, frame, tcp4_gso(1_448, 34))]);
}

#[test]
fn gso_packet_is_segmented_with_tags() {
    let mut bench = bench();
    bench.send(UPLINK, &tagged(&udp_l2(71, 72), 257));
    let frame = tcp(70, 71, 60_000);
    let outcome = bench.send_with(VM, &tagged(&frame, 0xa064), tcp4_gso(1_448, 38));
    assert_eq!(outcome.sent.len(), 60_000_usize.div_ceil(1_448));
    let mut payload = Vec::new();
    for (port, segment, offload) in &outcome.sent {
        assert_eq!((*port, &segment[12..18]), (UPLINK, &[0x81, 0, 0xa1, 1, 8, 0][..]));
        assert_ne!(offload.checksum, Checksum::Partial);
        assert!(segment.len() <= 1_500 + 18);
        payload.extend_from_slice(tcp_payload(segment));
    }
    assert_eq!(payload, frame[54..]);
}

#[test]
fn frame_whose_checksum_offset_points_into_a_vlan_tag_is_dropped() {
    let mut bench = bench();
    for start in [0, 14, 17] {
        let frame = tagged(&tcp(70, 1, 67), 100);
        bench.send_with(VM, &frame, partial_offload(start, 16)).assert_dropped("bad_offload");
    }
    // A checksum offset near `u16::MAX` overflows when a tag is added. The egress port must be
    // tagged and have offloads.
    bench.send(VM, &tagged(&udp_l2(70, 71), 100));
    let frame = tcp(1, 70, 60_000);
    bench.send_with(1, &frame, tcp4_gso(1_448, u16::MAX)).assert_dropped("bad_offload");
}

/// Arbitrary tagged frames from host 70 to an unknown destination.
fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let raw_frames = prop::collection::vec(any::<u8>(), 1..1_500)
        .prop_map(|payload| [&mac(71).0[..], &mac(70).0, &[0x88, 0xb5], &payload].concat());
    let udp_frames = (0usize..1_472).prop_map(|len| udp(mac(70), mac(71), v4(3), len));
    let frame = prop_oneof![raw_frames, udp_frames];
    let tag = (prop_oneof![Just(0x8100), Just(0x88a8)], any::<u16>());
    (frame, prop::collection::vec(tag, 0..3)).prop_map(|(frame, tags)| with_tags(&frame, &tags))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(67))]

    /// From a trunk to an endpoint and on to another trunk, only the VLAN ID changes. An inner tag
    /// must not look like a priority tag.
    #[test]
    fn frame_crosses_an_access_port_unchanged(mut frame in any_frame(), inner in 1u16..4095) {
        if frame[12] == 0x81 || frame[12] == 0x88 && frame[13] == 0xa8 {
            frame[14..16].copy_from_slice(&inner.to_be_bytes());
        }
        let outcome = bench().send(UPLINK, &tagged(&frame, 257));
        prop_assert!(outcome.dropped.is_empty(), "{outcome:?}");
        let untagged = outcome.sent.iter().find(|(port, ..)| *port == 0).unwrap();
        prop_assert_eq!(&untagged.1, &frame);
        let outcome = bench().send(3, &untagged.1);
        let uplink_copy = outcome.sent.iter().find(|(port, ..)| *port == UPLINK).unwrap();
        prop_assert_eq!(&uplink_copy.1, &tagged(&frame, 67));
    }

    #[test]
    fn frame_crosses_trunks_with_only_its_vlan_changed(frame in any_frame(), priority_bits in 0u16..16, service: bool) {
        let tag_type = if service { 0x88a8 } else { 0x8100 };
        let outcome = bench().send(VM, &with_tags(&frame, &[(tag_type, priority_bits << 12 | 100)]));
        let uplink_copy = outcome.sent.iter().find(|(port, ..)| *port == UPLINK).unwrap();
        prop_assert_eq!(&uplink_copy.1, &with_tags(&frame, &[(tag_type, priority_bits << 12 | 257)]));
    }
}
