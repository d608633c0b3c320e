//! A rate limiter shared by all workers (GCRA), for storm control and for punts to the host stack.

use std::sync::atomic::{AtomicU64, Ordering};

use dataplane::time::Nanos;

use crate::tables::conntrack::probe;

/// A token-bucket rate limiter, implemented as the generic cell rate algorithm (ITU-T I.371, virtual scheduling): each frame advances a due
/// time by one interval, and that time may be ahead of the clock by at most the burst.
///
/// All workers share a port's limiter. Its compare-and-swap costs little compared with the flooding that it limits.
#[derive(Debug)]
pub struct RateLimiter {
    interval_ns: u64,
    tolerance_ns: u64,
    due_ns: AtomicU64,
}

impl RateLimiter {
    /// Allows `per_second` frames a second, with a burst of a tenth of that, and at least one.
    pub fn new(per_second: u64) -> Self {
        let interval_ns = 1_000_000_000 / per_second.max(1);
        let burst = (per_second / 10).max(1);
        Self { interval_ns, tolerance_ns: interval_ns * (burst - 1), due_ns: AtomicU64::new(0) }
    }

    /// Whether one more frame may pass now; it is counted if so. Flow offload's synthetic packets always pass, and are not counted.
    pub fn admits(&self, now: Nanos) -> bool {
        let advance_due = |due: u64| {
            let conforms = due <= now.0.saturating_add(self.tolerance_ns);
            conforms.then(|| due.max(now.0).saturating_add(self.interval_ns))
        };
        // `fetch_update` retries if another worker's frame came first, so both are counted.
        probe::is_probing()
            || self.due_ns.fetch_update(Ordering::Relaxed, Ordering::Relaxed, advance_due).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sustained_rate_is_enforced_after_the_burst() {
        let limiter = RateLimiter::new(1000);
        let count_admitted = |from: u64, to: u64| {
            (from..to).step_by(10_000).filter(|&ns| limiter.admits(Nanos(ns))).count()
        };
        let start = 5_000_000_000;
        let first_second = count_admitted(start, start + 1_000_000_000);
        assert!((1095..=1105).contains(&first_second), "{first_second} with the burst");
        let next_second = count_admitted(start + 1_000_000_000, start + 2_000_000_000);
        assert!((995..=1005).contains(&next_second), "{next_second} without");
    }

    #[test]
    fn one_frame_passes_after_an_idle_interval() {
        let limiter = RateLimiter::new(1);
        assert!(limiter.admits(Nanos(1_000_000_000)));
        assert!(!limiter.admits(Nanos(1_500_000_000)));
        assert!(limiter.admits(Nanos(2_000_000_000)));
    }
}
