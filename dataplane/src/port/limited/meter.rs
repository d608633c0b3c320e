//! The shaper's rate meter: a virtual clock (GCRA) shared by all workers.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::time::Nanos;

/// A rate limit and its burst allowance. A rate of zero means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rate {
    /// The rate, in bytes or packets per second.
    pub per_second: u64,
    /// The bytes or packets that may pass at once after an idle period.
    pub burst: u64,
}

/// The rate limits for one direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rates {
    /// The byte rate.
    pub bytes: Rate,
    /// The packet rate.
    pub packets: Rate,
}

/// The rate state of one direction, shared by the workers.
#[derive(Debug, Default)]
pub struct Meter {
    byte_bucket: Bucket,
    packet_bucket: Bucket,
    rate_version: AtomicU64,
}

/// The smallest limit on queueing delay, in nanoseconds. At rates so low that a few GSO packets
/// take longer to send, the limit is raised.
const MIN_DELAY_LIMIT: u64 = 50_000_000;
/// The size of two maximum GSO packets, in bytes.
const TWO_GSO_PACKETS: u64 = 2 << 16;

impl Meter {
    /// Sets the rates. A change resets the meter's state.
    pub fn set(&self, rates: Rates) {
        let has_changed = [
            self.byte_bucket.set_rate(rates.bytes, TWO_GSO_PACKETS),
            self.packet_bucket.set_rate(rates.packets, 2),
        ];
        if has_changed.contains(&true) {
            self.rate_version.fetch_add(1, Ordering::Release);
        }
    }

    /// A version number that changes with the rates.
    pub fn edition(&self) -> u64 {
        self.rate_version.load(Ordering::Acquire)
    }

    /// Charges a packet's size against both rate limits, and returns its departure time; `None` if
    /// it would be delayed too long.
    pub fn reserve(&self, (bytes, packets): (u64, u64), now: Nanos) -> Option<Nanos> {
        let bytes = self.byte_bucket.reserve(bytes, now)?;
        // The bytes stay charged even if the packet rate rejects the packet.
        Some(self.packet_bucket.reserve(packets, now)?.max(bytes))
    }
}

/// The state of one rate limit, using GCRA's virtual scheduling (ITU-T I.371): each packet advances
/// a virtual clock by its transmission time. The clock may lag real time by the burst allowance.
/// When it is ahead of real time, packets are delayed.
#[derive(Debug, Default)]
struct Bucket {
    per_second: AtomicU64,
    burst_ns: AtomicU64,
    max_delay_ns: AtomicU64,
    virtual_time_ns: AtomicU64,
}

impl Bucket {
    fn set_rate(&self, rate: Rate, max_cost: u64) -> bool {
        let max_delay = duration_ns(2 * max_cost, rate.per_second).max(MIN_DELAY_LIMIT);
        let burst = duration_ns(rate.burst, rate.per_second);
        let burst_changed = self.burst_ns.swap(burst, Ordering::Relaxed) != burst;
        self.max_delay_ns.store(max_delay, Ordering::Relaxed);
        let old_rate = self.per_second.swap(rate.per_second, Ordering::Relaxed);
        let has_changed = burst_changed || old_rate != rate.per_second;
        if has_changed {
            // Reset the virtual clock, which a previous low rate may have advanced many seconds
            // into the future.
            self.virtual_time_ns.store(0, Ordering::Relaxed);
        }
        has_changed
    }

    fn reserve(&self, amount: u64, now: Nanos) -> Option<Nanos> {
        let per_second = self.per_second.load(Ordering::Relaxed);
        if per_second == 0 {
            return Some(now);
        }
        let min_start = now.0.saturating_sub(self.burst_ns.load(Ordering::Relaxed));
        let max_start = now.0.saturating_add(self.max_delay_ns.load(Ordering::Relaxed));
        let cost_ns = duration_ns(amount, per_second);
        let advance_clock = |clock: u64| {
            let start = clock.max(min_start);
            (start <= max_start).then(|| start.saturating_add(cost_ns))
        };
        let relaxed = Ordering::Relaxed;
        let old_clock = self.virtual_time_ns.try_update(relaxed, relaxed, advance_clock).ok()?;
        Some(Nanos(old_clock.max(min_start).max(now.0)))
    }
}

/// The nanoseconds needed to send `amount` bytes or packets at this rate, rounded up so that the
/// rate is never exceeded.
fn duration_ns(amount: u64, per_second: u64) -> u64 {
    match per_second {
        0 => 0,
        _ => amount.saturating_mul(1_000_000_000).div_ceil(per_second),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn new_meter(bytes: Rate, packets: Rate) -> Meter {
        let meter = Meter::default();
        meter.set(Rates { bytes, packets });
        meter
    }

    #[test]
    fn unlimited_meter_never_delays() {
        let meter = Meter::default();
        assert!((0..257).all(|_| meter.reserve((1 << 16, 45), Nanos(67)) == Some(Nanos(67))));
    }

    #[test]
    fn packets_after_the_burst_are_delayed_up_to_a_limit() {
        // 1 MB/s: 1,000 bytes take a millisecond.
        let meter = new_meter(Rate { per_second: 1_000_000, burst: 3_000 }, Rate::default());
        let now = Nanos(67_000_000_000);
        let delay_ms = || meter.reserve((1_000, 1), now).map(|at| at.since(now).0 / 1_000_000);
        let delays: Vec<_> = (0..6).map(|_| delay_ms()).collect();
        assert_eq!(delays, [0, 0, 0, 0, 1, 2].map(Some), "one more than the burst goes at once");
        let delayed = std::iter::from_fn(delay_ms).count();
        assert!((255..=262).contains(&delayed), "{delayed} of 262 ms: four GSO packets");
    }

    #[test]
    fn rate_change_resets_the_shaper_state() {
        let byte_rate = |per_second| Rate { per_second, burst: 1_000 };
        let (meter, now) = (new_meter(byte_rate(1_000), Rate::default()), Nanos(67_000_000_000));
        while meter.reserve((65_000, 1), now).is_some() {}
        let version = meter.edition();
        meter.set(Rates { bytes: byte_rate(1_000), ..Rates::default() });
        assert_eq!((meter.reserve((1, 1), now), meter.edition()), (None, version));
        meter.set(Rates { bytes: byte_rate(1_000_000), ..Rates::default() });
        assert_eq!(meter.reserve((1, 1), now), Some(now));
        assert_ne!(meter.edition(), version);
    }

    #[test]
    fn packet_rate_is_enforced_without_a_byte_rate() {
        let meter = new_meter(Rate::default(), Rate { per_second: 1_000, burst: 10 });
        let now = Nanos(67_000_000_000);
        let delay_ms = |packets| meter.reserve((0, packets), now).unwrap().since(now).0 / 1_000_000;
        assert_eq!([11, 5, 1].map(delay_ms), [0, 1, 6], "a GSO packet counts as its segments");
    }

    proptest! {
        /// For any arrival pattern, no interval carries more than the rate plus a burst and one
        /// packet.
        #[test]
        fn shaped_traffic_never_exceeds_the_rate_plus_burst(
            packets in prop::collection::vec((60u64..65_000, 0u64..3_000_000), 1..257),
            burst in 0u64..200_000,
        ) {
            let per_second = 10_000_000;
            let meter = new_meter(Rate { per_second, burst }, Rate::default());
            let (mut now, mut sent) = (Nanos(1_000_000_000), Vec::new());
            for (bytes, pause) in packets {
                now.0 += pause;
                if let Some(departure) = meter.reserve((bytes, 1), now) {
                    prop_assert!(sent.last().is_none_or(|(last, _)| *last <= departure), "order");
                    sent.push((departure, bytes));
                }
            }
            for from in 0..sent.len() {
                let mut total_bytes = 0;
                for (departure, bytes) in &sent[from..] {
                    // The bound allows one extra packet, because the interval's last packet departs
                    // before its transmission time has elapsed.
                    let max_bytes = burst + departure.since(sent[from].0).0 * per_second / 1_000_000_000;
                    prop_assert!(total_bytes <= max_bytes + 1, "{total_bytes} of {max_bytes}");
                    total_bytes += bytes;
                }
            }
        }
    }
}
