//! How long an idle worker polls before it sleeps.
//!
//! Each sleep adds about 15 µs to a round trip, but long polling takes CPU time from containers. So a worker
//! polls longer only during request/response traffic: when batches come from alternating ports with short
//! pauses. It yields its core meanwhile, and backs off when that does not pay, as on a core with other work.

use std::time::Duration;

use crate::ids::PortId;
use crate::time::Nanos;

/// The longer time, as a multiple of [`Policy::linger`](super::Policy::linger).
const EXTENSION: u64 = 5;
/// A pause of up to this multiple counts as short; it includes the wake-up.
const SHORT_PAUSE: u64 = 8;
const MAX_BACKOFF: u32 = 1024;

#[derive(Debug)]
pub(super) struct Polling {
    linger: u64,
    is_extended: bool,
    /// The port and the time of the last batch.
    last_batch: (PortId, Nanos),
    idle_since: Option<Nanos>,
    /// Since the last batch.
    has_slept: bool,
    /// The extensions to skip after one has expired. An expiry doubles it, and a success lowers it by a quarter.
    backoff: u32,
    skips_left: u32,
}

impl Polling {
    pub(super) fn new(linger: Duration) -> Self {
        let (linger, last_batch) = (Nanos::from(linger).0, (PortId(0), Nanos(0)));
        Self {
            linger,
            is_extended: false,
            last_batch,
            idle_since: None,
            has_slept: false,
            backoff: 0,
            skips_left: 0,
        }
    }

    /// Notes a batch from a port.
    pub(super) fn received(&mut self, port: PortId, now: Nanos) {
        let (last_port, last_time) = std::mem::replace(&mut self.last_batch, (port, now));
        let pause = now.since(last_time).0;
        let is_short = pause <= self.linger.saturating_mul(SHORT_PAUSE);
        let has_slept = std::mem::take(&mut self.has_slept);
        if self.is_extended && (has_slept || !is_short) {
            self.backoff = (2 * self.backoff + 1).min(MAX_BACKOFF);
            self.skips_left = self.backoff;
        } else if self.is_extended && pause > self.linger {
            self.backoff = self.backoff * 3 / 4;
        }
        let is_response = port != last_port && is_short;
        self.is_extended = is_response && self.skips_left == 0;
        self.skips_left = self.skips_left.saturating_sub(is_response.into());
    }

    /// Whether polling is extended.
    pub(super) const fn expects_response(&self) -> bool {
        self.is_extended
    }

    /// Notes a turn of the worker's loop, and returns whether to sleep now.
    pub(super) fn should_sleep(&mut self, was_busy: bool, now: Nanos) -> bool {
        let since = self.idle_since.unwrap_or(now);
        let limit = self.linger.saturating_mul(if self.is_extended { EXTENSION } else { 1 });
        let sleeps = !was_busy && now.since(since).0 >= limit;
        self.idle_since = (!was_busy && !sleeps).then_some(since);
        self.has_slept |= sleeps;
        sleeps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn micros(count: u64) -> Nanos {
        Nanos(count * 1000)
    }

    /// The microseconds of polling after each of 4,000 batches with this pause between them.
    fn polled(polling: &mut Polling, ports: [u16; 2], pause: u64) -> Vec<u64> {
        let mut time = polling.last_batch.1.0 / 1000;
        let after = |port: u16| {
            time += pause;
            polling.received(PortId(port), micros(time));
            assert!(!polling.should_sleep(true, micros(time)));
            (0..pause)
                .find(|waited| polling.should_sleep(false, micros(time + waited)))
                .unwrap_or(pause)
        };
        ports.into_iter().cycle().take(4000).map(after).collect()
    }

    #[test]
    fn only_quick_responses_extend_polling() {
        let polled =
            |ports, pause| polled(&mut Polling::new(Duration::from_micros(20)), ports, pause);
        assert_eq!(polled([1, 2], 67), [67; 4000]);
        assert_eq!(polled([0, 0], 67), [20; 4000], "one direction");
        assert_eq!(polled([1, 2], 257), [20; 4000], "slow responses");
    }

    #[test]
    fn extensions_that_expire_become_rare_until_one_succeeds() {
        let mut polling = Polling::new(Duration::from_micros(20));
        let extended = polled(&mut polling, [1, 2], 130).into_iter().filter(|time| *time == 100);
        assert!((1..20).contains(&extended.count()));
        assert_eq!(polled(&mut polling, [1, 2], 67)[1025..], [67; 2975]);
    }
}
