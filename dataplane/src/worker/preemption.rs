//! Whether a worker that wakes up preempts the thread on its core.
//!
//! With its service's CPU weight, it always would, and the thread is usually the sender. A program
//! with many connections would be interrupted at each write, and every batch would have one packet.
//! So while wake-ups are frequent, the worker runs under `SCHED_BATCH` (sched(7)) and waits until
//! the sender blocks. A CPU-bound thread does not block, so the first long sleep ends that, with a
//! backoff.

use std::ops::Range;

use crate::cpu::replace_policy;
use crate::time::Nanos;

/// Wake-ups are frequent after this many consecutive sleeps of at most [`SHORT_SLEEP_NS`].
const FREQUENT_WAKEUPS: u32 = 32;
const SHORT_SLEEP_NS: u64 = 200_000;
/// The lengths of a sleep that may include other threads' time slices. A longer one is a pause in
/// the traffic.
const STALL_NS: Range<u64> = 1_500_000..20_000_000;
/// A stall within this time after the worker stopped preempting increases the backoff.
const TRIAL_NS: u64 = 40_000_000;
const MIN_BACKOFF_NS: u64 = 4_000_000;
const MAX_BACKOFF_NS: u64 = 1024 * MIN_BACKOFF_NS;

#[derive(Debug, Default)]
pub(super) struct Preemption {
    /// `None` while the worker preempts.
    off_since: Option<Nanos>,
    short_sleeps: u32,
    backoff_ns: u64,
    next_trial: Nanos,
}

impl Preemption {
    /// Records a sleep of the calling thread, and changes its scheduling policy if that is due.
    pub(super) fn adapt(&mut self, start: Nanos, end: Nanos) {
        let was_on = self.is_on();
        self.record_sleep(start, end);
        if self.is_on() && !was_on {
            // A hot restart raises the policy for a while, and may then restore `SCHED_BATCH`.
            if !replace_policy(libc::SCHED_BATCH, libc::SCHED_OTHER) {
                self.off_since = Some(end);
            }
        } else if was_on && !self.is_on() && !replace_policy(libc::SCHED_OTHER, libc::SCHED_BATCH) {
            // The administrator has chosen another policy.
            self.off_since = None;
            self.next_trial = Nanos(end.0 + MAX_BACKOFF_NS);
        }
    }

    const fn is_on(&self) -> bool {
        self.off_since.is_none()
    }

    fn record_sleep(&mut self, start: Nanos, end: Nanos) {
        let length = end.since(start).0;
        self.short_sleeps =
            if length <= SHORT_SLEEP_NS { self.short_sleeps.saturating_add(1) } else { 0 };
        let Some(off_since) = self.off_since else {
            if self.short_sleeps >= FREQUENT_WAKEUPS && end >= self.next_trial {
                self.off_since = Some(end);
            }
            return;
        };
        if length < STALL_NS.start {
            return;
        }
        self.off_since = None;
        if start.since(off_since).0 >= TRIAL_NS {
            self.backoff_ns = 0;
        } else if STALL_NS.contains(&length) {
            self.backoff_ns = (2 * self.backoff_ns).clamp(MIN_BACKOFF_NS, MAX_BACKOFF_NS);
            self.next_trial = Nanos(end.0 + self.backoff_ns);
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    /// Simulates a minute of sleeps, whose length in microseconds depends on whether the worker
    /// preempts. Returns the numbers of sleeps with and without preemption.
    fn count_sleeps(lengths: [u64; 2]) -> [u32; 2] {
        let mut preemption = Preemption::default();
        let mut counts = [0; 2];
        let mut now = 0;
        while now < 60 * Nanos::SECOND.0 {
            let state = usize::from(!preemption.is_on());
            let end = now + 1000 * lengths[state];
            preemption.record_sleep(Nanos(now), Nanos(end));
            counts[state] += 1;
            now = end;
        }
        counts
    }

    #[test]
    fn only_frequent_wakeups_end_preemption() {
        assert_eq!(count_sleeps([67, 670])[0], FREQUENT_WAKEUPS);
        assert_eq!(count_sleeps([670, 670])[1], 0);
    }

    #[test]
    fn a_cpu_bound_thread_stalls_the_worker_once_in_four_seconds() {
        let while_backing_off = 10;
        assert_eq!(count_sleeps([67, 3000])[1], while_backing_off + 14);
    }

    #[test]
    fn the_policy_is_restored_after_a_pause_and_the_administrators_is_kept() {
        let has_policy = |policy| replace_policy(policy, policy);
        for policy in [libc::SCHED_OTHER, libc::SCHED_BATCH] {
            assert!(replace_policy(libc::SCHED_OTHER, policy));
            let mut preemption = Preemption::default();
            for _ in 0..FREQUENT_WAKEUPS {
                preemption.adapt(Nanos(0), Nanos(0));
            }
            assert!(has_policy(libc::SCHED_BATCH));
            preemption.adapt(Nanos(0), Nanos::SECOND);
            assert!(replace_policy(policy, libc::SCHED_OTHER));
        }
    }
}
