//! How long an idle worker polls before it sleeps.
//!
//! Each sleep adds about 15 µs to a round trip, but long polling takes CPU time from containers. So a worker
//! polls longer only during request/response traffic: when batches come from alternating ports with short
//! pauses. It backs off when that does not pay.
//!
//! With alternating ports it also yields its core between polls, since the receiver may be waiting for it. A
//! CPU-bound thread keeps a yielded core for a whole time slice, but is preempted by a worker that wakes up.
//! So a long yield suspends polling, and it stays suspended while the host has no idle time. Further long yields
//! would not show that: in a cgroup with a high weight they are rare, although polling still delays the receiver.
//!
//! Beside CPU-bound threads, a 100 µs time slice (sched_setattr(2)), pinning and `SCHED_FIFO` do not speed up round trips. Nice -20 gains
//! up to 40 % there, but only within one cgroup, so not for the packaged service, and it costs 20 % of the HTTP requests on 32 connections,
//! whose batches get smaller. `SCHED_BATCH` gains 10 to 25 % on those, but halves the round trips. `SCHED_FIFO` could starve the host.
//!
//! Omitting all reads of empty queues and the last poll before a sleep saves only 4 % of a worker's time per round trip.
//! A timed sleep of 100 to 250 µs, to collect larger batches, gains nothing for HTTP on 32 connections.

use std::time::Duration;

use crate::ids::PortId;
use crate::time::Nanos;

/// The extended polling time, as a multiple of [`Policy::linger`](super::Policy::linger).
const EXTENSION_FACTOR: u64 = 10;
/// A gap between batches counts as request/response traffic if it is at most this multiple of the polling time, which
/// allows for a wake-up.
const SHORT_PAUSE_FACTOR: u64 = 13;
const MAX_BACKOFF: u32 = 1024;

/// A yield that takes more than this many nanoseconds means that a CPU-bound thread got a whole time slice.
const LONG_YIELD_NS: u64 = 500_000;
/// How many nanoseconds busy polling is suspended after a long yield. The time grows if another long yield follows
/// within [`LONG_YIELD_RECURRENCE_NS`]. The minimum exceeds the resolution of the host's idle time, 10 ms.
const MIN_SUSPENSION: u64 = 16_000_000;
const MAX_SUSPENSION: u64 = 16 * MIN_SUSPENSION;
const LONG_YIELD_RECURRENCE_NS: u64 = 10_000_000;
/// The host is saturated if its cores together were idle for less than this fraction of the time.
const SATURATION_IDLE_DIVISOR: u64 = 8;

#[derive(Debug)]
pub(super) struct Polling {
    poll_time_ns: u64,
    /// Whether the last two batches came from different ports.
    ports_alternate: bool,
    is_extended: bool,
    last_batch: (PortId, Nanos),
    idle_since: Option<Nanos>,
    has_slept: bool,
    /// How many extended polling periods to skip after one that got no packet. Each such period doubles the number, and
    /// a period with a packet lowers it by a quarter.
    backoff: u32,
    skips_left: u32,
    /// The duration and the end time of the last suspension of busy polling, in nanoseconds.
    suspension: u64,
    suspended_until: Nanos,
    /// When the current suspension began or was renewed, and the host's idle time then.
    idle_sample: Option<(Nanos, Nanos)>,
}

impl Polling {
    pub(super) fn new(linger: Duration) -> Self {
        let (poll_time_ns, last_batch) = (Nanos::from(linger).0, (PortId(0), Nanos(0)));
        Self {
            poll_time_ns,
            ports_alternate: false,
            is_extended: false,
            last_batch,
            idle_since: None,
            has_slept: false,
            backoff: 0,
            skips_left: 0,
            suspension: 0,
            suspended_until: Nanos(0),
            idle_sample: None,
        }
    }

    pub(super) fn record_batch(&mut self, port: PortId, now: Nanos) {
        let (last_port, last_time) = std::mem::replace(&mut self.last_batch, (port, now));
        let gap_ns = now.since(last_time).0;
        let is_short_gap = gap_ns <= self.poll_time_ns.saturating_mul(SHORT_PAUSE_FACTOR);
        let has_slept = std::mem::take(&mut self.has_slept);
        if self.is_extended && (has_slept || !is_short_gap) {
            self.backoff = (2 * self.backoff + 1).min(MAX_BACKOFF);
            self.skips_left = self.backoff;
        } else if self.is_extended && gap_ns > self.poll_time_ns {
            self.backoff = self.backoff * 3 / 4;
        }
        self.ports_alternate = port != last_port;
        let is_response = self.ports_alternate && is_short_gap;
        self.is_extended = is_response && self.skips_left == 0;
        self.skips_left = self.skips_left.saturating_sub(is_response.into());
    }

    pub(super) const fn expects_response(&self) -> bool {
        self.is_extended
    }

    pub(super) fn should_yield(&self, now: Nanos) -> bool {
        self.ports_alternate && now >= self.suspended_until
    }

    /// Records a yield. `idle_time` reads the idle time of all cores together.
    pub(super) fn record_yield(
        &mut self,
        start: Nanos,
        end: Nanos,
        idle_time: impl FnOnce() -> Option<Nanos>,
    ) {
        if end.since(start).0 > LONG_YIELD_NS {
            let factor =
                if start.since(self.suspended_until).0 < LONG_YIELD_RECURRENCE_NS { 4 } else { 0 };
            self.suspension = (factor * self.suspension).clamp(MIN_SUSPENSION, MAX_SUSPENSION);
            self.suspended_until = Nanos(end.0 + self.suspension);
            self.idle_sample = idle_time().map(|idle| (end, idle));
        }
    }

    /// Extends an expired suspension of busy polling, if the host's CPUs were saturated during it.
    pub(super) fn renew_suspension(
        &mut self,
        now: Nanos,
        idle_time: impl FnOnce() -> Option<Nanos>,
    ) {
        if let Some((start, idle_at_start)) =
            self.idle_sample.take_if(|_| now >= self.suspended_until)
            && let Some(idle) = idle_time()
            && idle.since(idle_at_start).0 < now.since(start).0 / SATURATION_IDLE_DIVISOR
        {
            self.suspended_until = Nanos(now.0 + MIN_SUSPENSION);
            self.idle_sample = Some((now, idle));
        }
    }

    /// Records an iteration of the worker's loop, and returns whether to sleep now.
    pub(super) fn should_sleep(&mut self, was_busy: bool, now: Nanos) -> bool {
        let idle_start = self.idle_since.unwrap_or(now);
        let limit =
            self.poll_time_ns.saturating_mul(if self.is_extended { EXTENSION_FACTOR } else { 1 });
        let should_sleep =
            !was_busy && (now.since(idle_start).0 >= limit || now < self.suspended_until);
        self.idle_since = (!was_busy && !should_sleep).then_some(idle_start);
        self.has_slept |= should_sleep;
        should_sleep
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn micros(count: u64) -> Nanos {
        Nanos(count * 1000)
    }

    /// Simulates 4,000 batches that are `pause` microseconds apart, and returns how many microseconds the worker polled after each.
    fn polling_times(polling: &mut Polling, ports: [u16; 2], pause: u64) -> Vec<u64> {
        let mut time = polling.last_batch.1.0 / 1000;
        let poll_time = |port: u16| {
            time += pause;
            polling.record_batch(PortId(port), micros(time));
            assert!(!polling.should_sleep(true, micros(time)));
            (0..pause)
                .find(|waited| polling.should_sleep(false, micros(time + waited)))
                .unwrap_or(pause)
        };
        ports.into_iter().cycle().take(4000).map(poll_time).collect()
    }

    #[test]
    fn busy_polling_is_extended_only_for_quick_request_response_traffic() {
        let times = |ports, pause| {
            polling_times(&mut Polling::new(Duration::from_micros(20)), ports, pause)
        };
        assert_eq!(times([1, 2], 67), [67; 4000]);
        assert_eq!(times([0, 0], 67), [20; 4000], "one direction");
        assert_eq!(times([1, 2], 357), [20; 4000], "slow responses");
    }

    #[test]
    fn extended_polling_backs_off_until_a_packet_arrives_in_time() {
        let mut polling = Polling::new(Duration::from_micros(20));
        let extended_polls =
            polling_times(&mut polling, [1, 2], 230).into_iter().filter(|time| *time == 200);
        assert!((1..20).contains(&extended_polls.count()));
        assert_eq!(polling_times(&mut polling, [1, 2], 67)[1025..], [67; 2975]);
    }

    #[test]
    fn repeated_long_cpu_yields_suspend_polling_exponentially() {
        let mut polling = Polling::new(Duration::from_micros(20));
        assert!(!polling.should_yield(micros(0)), "no traffic");
        polling.record_batch(PortId(1), micros(0));
        let mut now = 0;
        // Simulates a pause and then a yield, both in microseconds, and returns how many milliseconds busy polling is suspended.
        let mut suspension = |pause, length| {
            now += pause + length;
            polling.record_yield(micros(now - length), micros(now), || None);
            let millis =
                (0..1000).find(|ms| polling.should_yield(micros(now + ms * 1000))).unwrap();
            assert!(!polling.should_sleep(true, micros(now)));
            assert_eq!(polling.should_sleep(false, micros(now)), millis > 0);
            now += millis * 1000;
            millis
        };
        assert_eq!(suspension(0, 67), 0);
        assert_eq!([(); 4].map(|()| suspension(67, 3000)), [16, 64, 256, 256]);
        assert_eq!(suspension(67_000, 3000), 16);
    }

    #[test]
    fn polling_stays_suspended_until_the_host_has_idle_time() {
        let millis = |count| micros(count * 1000);
        let mut polling = Polling::new(Duration::from_micros(20));
        polling.record_batch(PortId(1), millis(0));
        polling.record_yield(millis(0), millis(3), || Some(millis(670)));
        let mut reads = 0;
        // The host is saturated for a second, and then one core is idle.
        let resumed = (3..2000).find(|&now: &u64| {
            polling.renew_suspension(millis(now), || {
                reads += 1;
                Some(millis(670 + now.saturating_sub(1000) / 10 * 10))
            });
            polling.should_yield(millis(now))
        });
        assert_eq!((resumed, reads), (Some(1011), 63));
        polling.renew_suspension(millis(2000), || panic!("read without a suspension"));
    }
}
