//! Learning, ageing, moves, floods, MTU and GSO packets.

use crate::prelude::*;
use crate::too_big;

#[test]
fn frame_for_a_learned_mac_goes_only_to_its_port() {
    let mut bench = Bench::new();
    assert_eq!(bench.send(3, &udp_l2(70, 71)).ports(), [4, 5], "71 is unknown");
    assert_eq!(bench.send(4, &udp_l2(71, 70)).ports(), [3]);
    assert_eq!(bench.send(3, &udp_l2(70, 71)).ports(), [4]);
    assert_eq!(bench.learning.learned.read(), 2);
    // The address is unknown in other networks.
    assert_eq!(bench.send(0, &udp_between(0, 70)).ports(), [1, 2]);
}

#[test]
fn frame_for_a_moved_mac_goes_to_its_new_port() {
    let mut bench = Bench::new();
    bench.send(3, &udp_l2(70, 71));
    assert_eq!(bench.send(5, &udp_l2(71, 70)).ports(), [3]);
    bench.send(4, &udp_l2(70, 71));
    assert_eq!(bench.send(5, &udp_l2(71, 70)).ports(), [4]);
    assert_eq!(bench.learning.moved.read(), 1);
    // A frame for the moved address that arrives on its new port is dropped as a hairpin.
    assert_eq!(bench.send(4, &udp_l2(71, 70)).dropped, ["hairpin"]);
}

#[test]
fn idle_mac_ages_out() {
    let mut bench = Bench::new();
    bench.send(3, &udp_l2(70, 71));
    bench.advance_clock(Duration::from_secs(AGEING_SECONDS));
    assert_eq!(bench.send(4, &udp_l2(71, 70)).ports(), [3]);
    bench.advance_clock(Duration::from_secs(1));
    assert_eq!(bench.send(4, &udp_l2(71, 70)).ports(), [3, 5]);
    bench.send(3, &udp_l2(70, 71));
    assert_eq!(bench.send(4, &udp_l2(71, 70)).ports(), [3]);
}

#[test]
fn port_learns_no_more_than_its_mac_limit() {
    let mut bench = Bench::new();
    let limit = u8::try_from(MAC_LIMIT).unwrap();
    (70..70 + limit).for_each(|host| drop(bench.send(3, &udp_l2(host, 99))));
    assert_eq!(bench.learning.refused.read(), 0);
    bench.send(3, &udp_l2(99, 98));
    assert_eq!(bench.learning.refused.read(), 1);
    assert_eq!(bench.send(4, &udp_l2(71, 99)).ports(), [3, 5], "99 was not learned");
    assert_eq!(bench.send(5, &udp_l2(71, 70)).ports(), [3], "70 was");
}

#[test]
fn learned_mac_is_ignored_after_its_port_number_is_reused() {
    let mut bench = Bench::new();
    bench.send(3, &udp_l2(70, 71));
    bench.change(|tables| tables.port_mut(3).generation = tables.port(PortId(3)).generation.next());
    assert_eq!(bench.send(4, &udp_l2(71, 70)).ports(), [3, 5], "the stale entry is ignored");
    bench.send(3, &udp_l2(70, 71));
    bench.change(|tables| tables.port_mut(3).role = Role::Endpoint(ISOLATED));
    bench.send(4, &udp_l2(71, 70)).assert_ports(&[5], &["stale_egress"]);
}

#[test]
fn broadcast_reaches_every_other_port() {
    let mut bench = Bench::new();
    let frame = broadcast(3);
    for (port, others) in [(3, [4, 5]), (4, [3, 5]), (5, [3, 4])] {
        let outcome = bench.send(port, &frame);
        outcome.assert_ports(&others, &[]);
        assert!(outcome.sent.iter().all(|(_, copy, _)| *copy == frame));
    }
    // In an isolated network, a flood has no receiver.
    assert_eq!(bench.send(6, &broadcast(6)).dropped, ["no_receiver"]);
    let members = Arc::new(vec![PortId(3), PortId(77)]);
    bench.change(|tables| tables.segment_mut(LEARNING).members = members);
    bench.send(3, &broadcast(3)).assert_dropped("no_queue");
}

#[test]
fn egress_port_mtu_is_enforced() {
    let mut bench = Bench::with(|tables| {
        tables.set_mtu(1, 257);
        tables.set_mtu(2, 9_000);
    });
    for (to, mtu) in [(1, 257), (2, 9_000), (0, 1_500)] {
        let from = if to == 2 { 1 } else { 2 };
        for tags in [&[][..], &[0x8100], &[0x88a8, 0x8100]] {
            let max_frame = tagged(&udp(mac(from), mac(to), v4(from), mtu - 28), tags);
            assert_eq!(bench.send(from.into(), &max_frame).only(to.into()), max_frame);
            let too_long = tagged(&udp(mac(from), mac(to), v4(from), mtu - 27), tags);
            assert_eq!(usize::from(bench.reported_mtu(from.into(), &too_long)), mtu);
        }
    }
}

#[test]
fn gso_packet_stays_whole_for_a_port_with_offload() {
    let mut bench = Bench::new();
    let (frame, offload) = (tcp(0, 1, 60_000), tcp4_gso(1_448, 34));
    assert_eq!(bench.send_with(0, &frame, offload).sent, [(1, frame.clone(), offload)]);
    let error = bench.send_with(0, &frame, tcp4_gso(1_461, 34)).mtu_error(0);
    assert_eq!(too_big::reported_mtu(&error, &frame), 1_500, "its segments are too long");
}

#[test]
fn gso_packet_is_segmented_for_a_port_without_offload() {
    let mut bench = Bench::new();
    let frame = tcp(1, 2, 60_000);
    let outcome = bench.send_with(1, &frame, tcp4_gso(1_448, 34));
    assert_eq!(outcome.ports(), vec![2; 60_000_usize.div_ceil(1_448)]);
    let mut payload = Vec::new();
    for (_, segment, offload) in &outcome.sent {
        assert_ne!(offload.checksum, Checksum::Partial);
        payload.extend_from_slice(tcp_payload(segment));
    }
    assert_eq!(payload, frame[54..]);
    let error = bench.send_with(1, &frame, tcp4_gso(1_461, 34)).mtu_error(1);
    assert_eq!(too_big::reported_mtu(&error, &frame), 1_500);
}

#[test]
fn offload_metadata_that_contradicts_the_headers_is_dropped() {
    let mut bench = Bench::new();
    let (frame, offload) = (tcp(1, 2, 3_000), tcp4_gso(1_448, 34));
    for invalid_offload in [
        Offload { gso: Gso::Tcp6, ..offload },
        Offload { gso: Gso::Udp, ..offload },
        Offload { csum_start: 30, ..offload },
        Offload { gso_size: 0, ..offload },
    ] {
        bench.send_with(1, &frame, invalid_offload).assert_dropped("bad_offload");
    }
    // This packet would have 8,572 segments.
    bench.send_with(1, &tcp(1, 2, 60_000), tcp4_gso(7, 34)).assert_dropped("bad_offload");
    let out_of_bounds = partial_offload(60_000, 6);
    bench.send_with(1, &udp_between(1, 2), out_of_bounds).assert_dropped("bad_offload");
}
