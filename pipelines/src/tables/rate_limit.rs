//! A rate limiter shared by all workers (GCRA), for storm control and for punts to the host stack.

use std::sync::atomic::{AtomicU64, Ordering};

use dataplane::time::Nanos;

use crate::tables::conntrack::probe;

/// A token-bucket rate limiter, implemented as the generic cell rate algorithm (ITU-T I.371,
/// virtual scheduling): each frame advances a due time by one interval, and that time may be ahead
/// of the clock by at most the burst.
///
/// All workers share a port's limiter. Its compare-and-swap costs little compared with the flooding
/// that it limits.
#[derive(Debug)]
pub struct RateLimiter {
    interval_ns: u64,
    tolerance_ns: u64,
    due_ns: AtomicU64,
    /// For the limiter of a single sender: what it has offered.
    pub(crate) load: LoadMeter,
}

/// Measures the packets that one sender offers to the host stack, including those that are dropped.
#[derive(Debug, Default)]
pub struct LoadMeter {
    busy_until_ns: AtomicU64,
    query_due_ns: AtomicU64,
}

impl LoadMeter {
    /// A light sender stays below 5,000 DNS queries or 200 other packets a second, with bursts of a
    /// fifth of that.
    const QUERY_NS: u64 = 200_000;
    const PACKET_NS: u64 = 5_000_000;
    const TOLERANCE_NS: u64 = 200_000_000;

    /// Whether the sender is within 20,000 DNS queries a second, with bursts of a fifth of that.
    /// Answering more would keep three threads busy, and the other senders would wait for a CPU.
    pub(crate) fn admits_query(&self, now: Nanos) -> bool {
        conforms(&self.query_due_ns, Self::QUERY_NS / 4, Self::TOLERANCE_NS, now)
    }

    /// Counts a packet, and returns whether its sender is light. Of two workers that count at once,
    /// one may be missed.
    pub fn count(&self, is_dns_query: bool, now: Nanos) -> bool {
        let cost_ns = if is_dns_query { Self::QUERY_NS } else { Self::PACKET_NS };
        let backlog_ns = self.busy_until_ns.load(Ordering::Relaxed).saturating_sub(now.0) + cost_ns;
        if !probe::is_probing() {
            let busy_until = now.0.saturating_add(backlog_ns.min(2 * Self::TOLERANCE_NS));
            self.busy_until_ns.store(busy_until, Ordering::Relaxed);
        }
        backlog_ns <= Self::TOLERANCE_NS
    }
}

impl RateLimiter {
    /// Allows `per_second` frames a second, with a burst of a tenth of that, and at least one.
    pub fn new(per_second: u64) -> Self {
        let interval_ns = 1_000_000_000 / per_second.max(1);
        let burst = (per_second / 10).max(1);
        let tolerance_ns = interval_ns * (burst - 1);
        Self { interval_ns, tolerance_ns, due_ns: AtomicU64::new(0), load: LoadMeter::default() }
    }

    /// Whether one more frame may pass now; it is counted if so. Flow offload's synthetic packets
    /// always pass, and are not counted.
    pub fn admits(&self, now: Nanos) -> bool {
        self.admits_sender(false, now)
    }

    /// Like [`admits`](Self::admits), for a limit that senders share. [Light](LoadMeter) ones may
    /// use a second burst, which the others then wait for. So the rate holds, and a flood loses
    /// only its own packets.
    pub fn admits_sender(&self, is_light: bool, now: Nanos) -> bool {
        let tolerance_ns = if is_light { 2 * self.tolerance_ns } else { self.tolerance_ns };
        conforms(&self.due_ns, self.interval_ns, tolerance_ns, now)
    }
}

/// One step of the algorithm.
#[inline]
fn conforms(due_ns: &AtomicU64, interval_ns: u64, tolerance_ns: u64, now: Nanos) -> bool {
    let advance_due = |due: u64| {
        let is_in_time = due <= now.0.saturating_add(tolerance_ns);
        is_in_time.then(|| due.max(now.0).saturating_add(interval_ns))
    };
    // `fetch_update` retries if another worker's frame came first, so both are counted.
    probe::is_probing()
        || due_ns.try_update(Ordering::Relaxed, Ordering::Relaxed, advance_due).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_light_sender_loses_nothing_to_a_flood_and_the_rate_holds() {
        let limit = RateLimiter::new(500);
        let [flooder, neighbor] = [(); 2].map(|()| LoadMeter::default());
        let mut admitted = 0;
        for step in 0..100_000 {
            let now = Nanos(step * 10_000);
            admitted += u32::from(limit.admits_sender(flooder.count(false, now), now));
            if step % 1000 == 67 {
                assert!(limit.admits_sender(neighbor.count(false, now), now));
                admitted += 1;
            }
        }
        assert!((545..=550).contains(&admitted), "{admitted}");
    }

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
