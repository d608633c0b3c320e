//! Malformed frames over real devices. A packet socket writes them with offload requests at the
//! kernel's end, and heddle's counters must agree with the kernel's.
//!
//! Each test runs in a network namespace that ends with its thread. `HEDDLE_HOSTILE_FRAMES` sets
//! the number of frames. The default takes a few seconds.
#![allow(unsafe_code)]

mod backends;
mod harness;
#[path = "../../../../dataplane/tests/wire_end/mod.rs"]
mod wire_end;

use backends::{Backend, Tap, VethPacket, VethXdp};
use dataplane::drops;
use harness::Harness;
use wire_end::in_a_namespace;

/// Frames per direction in each of two passes: one without GSO, and one with it.
const FRAME_COUNT: usize = 20_011;

test_cases! {
    malformed_frames_on_a_tap_are_all_accounted_for: check_backend::<Tap>(|harness| {
        assert!(harness.drop_count(drops::PORT_FAILED) > 0, "the kernel rejects some frames");
    }),
    malformed_frames_on_af_packet_are_all_accounted_for: check_backend::<VethPacket>(|harness| {
        assert!(harness.drop_count(drops::QUEUE_FULL) > 0, "bursts are longer than the queue");
        assert!(harness.drop_count(drops::BAD_OFFLOAD) > 0, "some offload requests are invalid");
    }),
    malformed_frames_on_af_xdp_are_all_accounted_for: check_backend::<VethXdp>(|harness| {
        assert!(harness.backend.dropped_after_queue() > 0, "bursts are longer than the ring");
    }),
}

fn check_backend<E: Backend>(check_coverage: impl FnOnce(&Harness<E>) + Send + 'static) {
    let frames = tests::env_number("HEDDLE_HOSTILE_FRAMES", FRAME_COUNT);
    in_a_namespace(move || {
        let mut harness = Harness::<E>::new();
        // The kernel segments a GSO packet that the device does not support, so only non-GSO frames
        // can be counted exactly.
        let without_gso = harness.write(frames, |header| header.gso_type = 0);
        harness.assert_all_counted(without_gso.sent);
        let with_gso = harness.write(frames, |_| ());
        let kernel = harness.check_accounting(without_gso.sent + with_gso.sent);
        let late_drops = harness.backend.dropped_after_queue();
        assert!(kernel.queued - late_drops > 10_000, "{kernel:?}, {late_drops} dropped late");
        println!(
            "figure: hostile frames over a {}: {without_gso:?} without GSO, {with_gso:?} with GSO; \
             {kernel:?}, {late_drops} dropped late",
            E::NAME
        );
        assert!(without_gso.refused > 0 && without_gso.sent > 1_000 && with_gso.sent > 1_000);
        check_coverage(&harness);
    });
}
