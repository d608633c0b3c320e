//! The shaper's rate meter: a virtual clock (GCRA) shared by all workers.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::time::Nanos;

/// A rate with a burst. Zero per second is no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rate {
    /// Bytes or packets a second.
    pub per_second: u64,
    /// Bytes or packets that may go at once after a pause.
    pub burst: u64,
}

/// How much may pass in one direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rates {
    /// In bytes.
    pub bytes: Rate,
    /// In packets.
    pub packets: Rate,
}

/// What may still pass in one direction, shared by the workers.
#[derive(Debug, Default)]
pub struct Meter {
    bytes: Bucket,
    packets: Bucket,
    /// How often there were other rates.
    changes: AtomicU64,
}

/// How long a packet may have to wait, at least; longer where two super-packets take longer.
const MIN_DELAY_LIMIT: u64 = 50_000_000;
/// Bytes of two super-packets.
const TWO_SUPER_PACKETS: u64 = 2 << 16;

impl Meter {
    /// Has other rates count from now on. What has passed by the old ones is forgotten.
    pub fn set(&self, rates: Rates) {
        let changed =
            [self.bytes.set(rates.bytes, TWO_SUPER_PACKETS), self.packets.set(rates.packets, 2)];
        if changed.contains(&true) {
            self.changes.fetch_add(1, Ordering::Release);
        }
    }

    /// A number that changes with the rates.
    pub fn edition(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// When what has this many bytes and packets may pass: now, or after a while; `None` if that is too long. What may
    /// pass is counted.
    pub fn reserve(&self, (bytes, packets): (u64, u64), now: Nanos) -> Option<Nanos> {
        let bytes = self.bytes.reserve(bytes, now)?;
        // What this one refuses the other has counted: whoever sends too many packets has fewer bytes left.
        Some(self.packets.reserve(packets, now)?.max(bytes))
    }
}

/// One rate, by the virtual scheduling form of the generic cell rate algorithm (ITU-T I.371): each packet moves a
/// clock on by the time that it takes. The clock may be behind the real one by the burst; as far as it is ahead, packets
/// wait.
#[derive(Debug, Default)]
struct Bucket {
    per_second: AtomicU64,
    burst_ns: AtomicU64,
    patience_ns: AtomicU64,
    clock_ns: AtomicU64,
}

impl Bucket {
    /// Answers whether it is another rate.
    fn set(&self, rate: Rate, largest: u64) -> bool {
        let patience = time(2 * largest, rate.per_second).max(MIN_DELAY_LIMIT);
        let burst = time(rate.burst, rate.per_second);
        let other_burst = self.burst_ns.swap(burst, Ordering::Relaxed) != burst;
        self.patience_ns.store(patience, Ordering::Relaxed);
        let before = self.per_second.swap(rate.per_second, Ordering::Relaxed);
        let is_other = other_burst || before != rate.per_second;
        if is_other {
            // By a slow rate it may be many seconds ahead.
            self.clock_ns.store(0, Ordering::Relaxed);
        }
        is_other
    }

    fn reserve(&self, amount: u64, now: Nanos) -> Option<Nanos> {
        let per_second = self.per_second.load(Ordering::Relaxed);
        if per_second == 0 {
            return Some(now);
        }
        let earliest = now.0.saturating_sub(self.burst_ns.load(Ordering::Relaxed));
        let latest = now.0.saturating_add(self.patience_ns.load(Ordering::Relaxed));
        let cost = time(amount, per_second);
        let step = |clock: u64| {
            let start = clock.max(earliest);
            (start <= latest).then(|| start.saturating_add(cost))
        };
        let order = Ordering::Relaxed;
        let before = self.clock_ns.fetch_update(order, order, step).ok()?;
        Some(Nanos(before.max(earliest).max(now.0)))
    }
}

/// Nanoseconds that an amount takes, rounded up, so that a rate is never exceeded.
fn time(amount: u64, per_second: u64) -> u64 {
    match per_second {
        0 => 0,
        _ => amount.saturating_mul(1_000_000_000).div_ceil(per_second),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn meter(bytes: Rate, packets: Rate) -> Meter {
        let meter = Meter::default();
        meter.set(Rates { bytes, packets });
        meter
    }

    #[test]
    fn without_a_limit_nothing_waits() {
        let meter = Meter::default();
        assert!((0..257).all(|_| meter.reserve((1 << 16, 45), Nanos(67)) == Some(Nanos(67))));
    }

    #[test]
    fn after_the_burst_packets_wait_for_their_time_and_not_for_ever() {
        // 1 MB/s: 1,000 bytes take a millisecond.
        let meter = meter(Rate { per_second: 1_000_000, burst: 3_000 }, Rate::default());
        let now = Nanos(67_000_000_000);
        let waits = || meter.reserve((1_000, 1), now).map(|at| at.since(now).0 / 1_000_000);
        let first: Vec<_> = (0..6).map(|_| waits()).collect();
        assert_eq!(first, [0, 0, 0, 0, 1, 2].map(Some), "one more than the burst goes at once");
        let rest = std::iter::from_fn(waits).count();
        assert!((255..=262).contains(&rest), "{rest} of 262 ms, the time of four super-packets");
    }

    #[test]
    fn another_rate_begins_afresh() {
        let slow = Rates { bytes: Rate { per_second: 1_000, burst: 1_000 }, ..Rates::default() };
        let fast = Rates { bytes: Rate { per_second: 1_000_000, ..slow.bytes }, ..slow };
        let (meter, now) = (Meter::default(), Nanos(67_000_000_000));
        meter.set(slow);
        while meter.reserve((65_000, 1), now).is_some() {}
        let edition = meter.edition();
        meter.set(slow);
        assert_eq!((meter.reserve((1, 1), now), meter.edition()), (None, edition));
        meter.set(fast);
        assert_eq!(meter.reserve((1, 1), now), Some(now));
        assert_ne!(meter.edition(), edition);
    }

    #[test]
    fn packets_are_counted_beside_bytes() {
        let meter = meter(Rate::default(), Rate { per_second: 1_000, burst: 10 });
        let now = Nanos(67_000_000_000);
        let at = |packets| meter.reserve((0, packets), now).unwrap().since(now).0 / 1_000_000;
        assert_eq!([at(11), at(5), at(1)], [0, 1, 6], "a super-packet is as many as its segments");
    }

    proptest! {
        /// Whatever comes when, no stretch of time has more than the rate, a burst and one packet.
        #[test]
        fn the_rate_is_never_exceeded(
            packets in prop::collection::vec((60u64..65_000, 0u64..3_000_000), 1..257),
            burst in 0u64..200_000,
        ) {
            let per_second = 10_000_000;
            let meter = meter(Rate { per_second, burst }, Rate::default());
            let (mut now, mut sent) = (Nanos(1_000_000_000), Vec::new());
            for (bytes, pause) in packets {
                now.0 += pause;
                if let Some(at) = meter.reserve((bytes, 1), now) {
                    prop_assert!(sent.last().is_none_or(|(last, _)| *last <= at), "order");
                    sent.push((at, bytes));
                }
            }
            for from in 0..sent.len() {
                let mut total = 0;
                for (at, bytes) in &sent[from..] {
                    // The last one of a stretch may have only begun.
                    let allowed = burst + at.since(sent[from].0).0 * per_second / 1_000_000_000;
                    prop_assert!(total <= allowed + 1, "{total} of {allowed}");
                    total += bytes;
                }
            }
        }
    }
}
