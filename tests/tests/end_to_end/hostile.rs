//! Millions of malformed frames pass through the whole data path on in-memory ports. Nothing may
//! panic, no buffer may leak, and every frame must be counted.
//!
//! `HOSTILE_FRAMES` sets the number of frames. The default takes a few seconds.

use dataplane::drops as engine_drops;
use pipelines::drops;
use tests::hostile::{Generator, TestSwitch};
use tests::prelude::*;

const FRAMES_PER_CHECK: usize = 4_099;

#[test]
fn malformed_frames_cause_no_panic_leak_or_uncounted_drop() {
    let (mut generator, mut switch) = (Generator::new(67), TestSwitch::create());
    let total_frames = env_number("HOSTILE_FRAMES", short_or_full(3_000_000, 10_000_000));
    let (mut inputs, mut frame_count) = (Vec::new(), 0);
    while frame_count < total_frames {
        if frame_count > total_frames / 10 * 9 {
            switch.fill_conntrack();
        }
        let round_frames = FRAMES_PER_CHECK.min(total_frames - frame_count);
        for _ in 0..round_frames {
            inputs.push(generator.next_frame());
            // Varies the batch size.
            if inputs.len() > frame_count % 67 {
                switch.inject(&inputs);
                inputs.clear();
            }
            frame_count += 1;
        }
        switch.inject(&inputs);
        inputs.clear();
        assert_eq!(switch.check_accounting(), Ok(()), "after {frame_count} frames");
    }
    println!("figure: {total_frames} hostile frames in, {} out", switch.delivered());
    assert_drop_coverage(&switch, total_frames);
}

/// Asserts that every reachable drop reason has occurred, which shows that the frames exercise the
/// whole pipeline and not only its first check.
fn assert_drop_coverage(switch: &TestSwitch, total: usize) {
    // Drop reasons that cannot occur here: this setup has no other workers, failing or limited
    // devices, device queues or host stack. It sends fewer than 2^32 packets, removes no backend,
    // delays no reply, awaits no records, holds every VIP, and has no routed link, no LAN port and no
    // other heddle on a LAN.
    let unreachable_reasons = [
        engine_drops::HANDOFF_FULL,
        engine_drops::PORT_FAILED,
        engine_drops::QUEUE_FULL,
        engine_drops::OVER_LIMIT,
        drops::UNANSWERABLE,
        drops::BAD_MEMBERSHIP,
        drops::SEQUENCE_EXHAUSTED,
        drops::CONNECTION_ENDED,
        drops::AWAITING_RECORDS,
        drops::VIP_STANDBY,
        drops::SHARED_PROBE,
        drops::SPOOFED_CLAIM,
        drops::LAN_NOT_ROUTED,
        drops::UNLISTED_SOURCE,
        drops::UNLISTED_DESTINATION,
    ];
    let is_unused =
        |reason| !unreachable_reasons.contains(&reason) && switch.drop_count(reason) == 0;
    let unused_entries = drops::explanations().filter(|entry| is_unused(entry.reason));
    let unused_reasons: Vec<_> = unused_entries.map(|entry| entry.symbol).collect();
    assert!(total < 100_000 || unused_reasons.is_empty(), "no drop for {unused_reasons:?}");
    let report_count = switch.membership_reports();
    assert!(total < 100_000 || report_count > 1_000, "{report_count} times");
    assert!(switch.delivered() > total as u64 / 10, "{} of {total} came out", switch.delivered());
}
