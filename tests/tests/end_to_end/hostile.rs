//! Millions of malformed frames pass through the whole data path on in-memory ports. Nothing may panic, no buffer may
//! leak, and every frame must be counted.
//!
//! `HOSTILE_FRAMES` sets the number of frames. The default takes a few seconds.

use std::collections::HashSet;

use dataplane::drops as engine_drops;
use pipelines::drops;
use tests::env_number;
use tests::hostile::{Generator, TestSwitch};

const FRAMES: usize = 10_000_000;

const FRAMES_PER_CHECK: usize = 4_099;

#[test]
fn malformed_frames_cause_no_panic_leak_or_uncounted_drop() {
    let (mut generator, mut switch) = (Generator::new(67), TestSwitch::new());
    let (total, mut done) = (env_number("HOSTILE_FRAMES", FRAMES), 0);
    let mut inputs = Vec::new();
    while done < total {
        let round = FRAMES_PER_CHECK.min(total - done);
        for _ in 0..round {
            inputs.push(generator.next_frame());
            // Varies the batch size.
            if inputs.len() > done % 67 {
                switch.feed(&inputs);
                inputs.clear();
            }
            done += 1;
        }
        switch.feed(&inputs);
        inputs.clear();
        assert_eq!(switch.check_accounting(), Ok(()), "after {done} frames");
    }
    println!("figure: {total} hostile frames in, {} out", switch.delivered());
    assert_drop_coverage(&switch, total);
}

/// Asserts that every reachable drop reason has occurred. Frames that all fail the first check would test nothing after
/// it.
fn assert_drop_coverage(switch: &TestSwitch, total: usize) {
    // This setup has no other workers, failing or limited devices, device queues or host stack. It sends fewer than
    // 2^32 packets, removes no backend and delays no reply.
    let unreachable = [
        engine_drops::HANDOFF_FULL,
        engine_drops::PORT_FAILED,
        engine_drops::QUEUE_FULL,
        engine_drops::OVER_LIMIT,
        drops::UNANSWERABLE,
        drops::BAD_MEMBERSHIP,
        drops::SEQUENCE_EXHAUSTED,
        drops::CONNECTION_ENDED,
    ];
    let unreachable = HashSet::from(unreachable);
    let missed: Vec<_> = drops::explanations()
        .filter(|known| !unreachable.contains(&known.reason) && switch.dropped(known.reason) == 0)
        .map(|known| known.symbol)
        .collect();
    assert!(total < 100_000 || missed.is_empty(), "no frame was dropped for {missed:?}");
    assert!(
        total < 100_000 || switch.membership_reports() > 1_000,
        "{} times",
        switch.membership_reports()
    );
    assert!(switch.delivered() > total as u64 / 10, "{} of {total} came out", switch.delivered());
}
