//! How long an idle worker polls before it sleeps.
//!
//! Each sleep adds about 15 µs to a round trip, but long polling takes CPU time from containers. So
//! a worker polls longer only during request/response traffic: when batches come from alternating
//! ports with short pauses. Where the response does not come in time, it backs off and does not
//! poll at all, because the poll itself may be the cause: the receiver is often woken on the
//! worker's core, and a yield does not reach it if it is in another cgroup, as every container is.
//! Each direction backs off by itself, since a poll for a response from another host delays
//! nothing.
//!
//! With alternating ports it also yields its core between polls, since the receiver may be waiting
//! for it. A CPU-bound thread keeps a yielded core for a whole time slice, but is preempted by a
//! worker that wakes up. So a long yield suspends polling, and it stays suspended while the host
//! has no idle time. Further long yields would not show that: in a cgroup with a high weight they
//! are rare, although polling still delays the receiver.
//!
//! Beside CPU-bound threads, a 100 µs time slice (sched_setattr(2)), pinning and `SCHED_FIFO` do
//! not speed up round trips. Nice -20 gains up to 40 % there, but only within one cgroup, so not
//! for the packaged service, and it costs 20 % of the HTTP requests on 32 connections, whose
//! batches get smaller. `SCHED_FIFO` could starve the host.
//!
//! io_uring is slower than reading until a queue is empty.
//! A timed sleep of 100 to 250 µs, to collect larger batches, gains nothing for HTTP on 32
//! connections.

use std::time::Duration;

use crate::ids::PortId;
use crate::time::Nanos;

/// The extended polling time, as a multiple of [`Policy::linger`](super::Policy::linger).
const EXTENSION_FACTOR: u64 = 10;
/// A gap between batches counts as request/response traffic if it is at most this many times the
/// normal polling time. The value allows for the latency of a wake-up.
const SHORT_PAUSE_FACTOR: u64 = 13;
const MAX_BACKOFF: u32 = 512;

/// A yield that takes more than this many nanoseconds means that a CPU-bound thread got a whole
/// time slice.
const LONG_YIELD_NS: u64 = 500_000;
/// The minimum time in nanoseconds for which a long yield suspends busy polling. The suspension
/// grows if another long yield follows within [`LONG_YIELD_RECURRENCE_NS`]. It must exceed 10 ms,
/// the resolution of the host's idle time counter.
const MIN_SUSPENSION_NS: u64 = 16_000_000;
const MAX_SUSPENSION_NS: u64 = 16 * MIN_SUSPENSION_NS;
const LONG_YIELD_RECURRENCE_NS: u64 = 10_000_000;
/// The host counts as saturated if the total idle time of its cores is less than the elapsed time
/// divided by this number.
const SATURATION_IDLE_DIVISOR: u64 = 8;

/// How long the worker polls after a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Period {
    Normal,
    Extended,
    Skipped,
}

#[derive(Clone, Copy, Default, Debug)]
struct Backoff {
    /// The number of extended periods to skip after one that received no packet. Each empty period
    /// triples the number, and each successful one reduces it by a quarter.
    periods: u32,
    periods_to_skip: u32,
}

#[derive(Debug)]
pub(super) struct Polling {
    poll_time_ns: u64,
    /// Whether the last two batches came from different ports.
    ports_alternate: bool,
    period: Period,
    last_batch: (PortId, Nanos),
    idle_since: Option<Nanos>,
    has_slept: bool,
    /// For the periods after the last batch's port, and after the other port.
    backoffs: [Backoff; 2],
    /// The duration and the end time of the last suspension of busy polling, in nanoseconds.
    suspension_ns: u64,
    suspended_until: Nanos,
    /// The time at which the current suspension of busy polling began or was extended, and the
    /// host's total idle time at that moment.
    idle_sample: Option<(Nanos, Nanos)>,
}

impl Polling {
    pub(super) fn new(linger: Duration) -> Self {
        let poll_time_ns = Nanos::from(linger).0;
        let last_batch = (PortId(0), Nanos(0));
        Self {
            poll_time_ns,
            ports_alternate: false,
            period: Period::Normal,
            last_batch,
            idle_since: None,
            has_slept: false,
            backoffs: Default::default(),
            suspension_ns: 0,
            suspended_until: Nanos(0),
            idle_sample: None,
        }
    }

    pub(super) fn record_batch(&mut self, port: PortId, now: Nanos) {
        let (last_port, last_time) = std::mem::replace(&mut self.last_batch, (port, now));
        let gap_ns = now.since(last_time).0;
        let is_short_gap = gap_ns <= self.poll_time_ns.saturating_mul(SHORT_PAUSE_FACTOR);
        let has_slept = std::mem::take(&mut self.has_slept);
        if self.period == Period::Extended {
            let backoff = &mut self.backoffs[0];
            if has_slept || !is_short_gap {
                backoff.periods = (3 * backoff.periods + 1).min(MAX_BACKOFF);
                backoff.periods_to_skip = backoff.periods;
            } else if gap_ns > self.poll_time_ns {
                backoff.periods = backoff.periods * 3 / 4;
            }
        }
        self.ports_alternate = port != last_port;
        if self.ports_alternate {
            self.backoffs.reverse();
        }
        let backoff = &mut self.backoffs[0];
        self.period = if !self.ports_alternate || !is_short_gap {
            Period::Normal
        } else if backoff.periods_to_skip == 0 {
            Period::Extended
        } else {
            backoff.periods_to_skip -= 1;
            Period::Skipped
        };
    }

    pub(super) fn expects_response(&self) -> bool {
        self.period == Period::Extended
    }

    pub(super) fn is_off(&self, now: Nanos) -> bool {
        self.poll_time_ns == 0 || self.period == Period::Skipped || now < self.suspended_until
    }

    pub(super) fn should_yield(&self, now: Nanos) -> bool {
        self.ports_alternate && now >= self.suspended_until
    }

    /// Records how long a CPU yield took, and suspends busy polling after a long one. `idle_time`
    /// reads the total idle time of all cores.
    pub(super) fn record_yield(
        &mut self,
        start: Nanos,
        end: Nanos,
        idle_time: impl FnOnce() -> Option<Nanos>,
    ) {
        if end.since(start).0 > LONG_YIELD_NS {
            let backoff_factor =
                if start.since(self.suspended_until).0 < LONG_YIELD_RECURRENCE_NS { 4 } else { 0 };
            self.suspension_ns =
                (backoff_factor * self.suspension_ns).clamp(MIN_SUSPENSION_NS, MAX_SUSPENSION_NS);
            self.suspended_until = Nanos(end.0 + self.suspension_ns);
            self.idle_sample = idle_time().map(|idle| (end, idle));
        }
    }

    /// Extends an expired suspension of busy polling, if the host's CPUs were saturated during it.
    pub(super) fn extend_suspension(
        &mut self,
        now: Nanos,
        idle_time: impl FnOnce() -> Option<Nanos>,
    ) {
        if let Some((start, idle_at_start)) =
            self.idle_sample.take_if(|_| now >= self.suspended_until)
            && let Some(idle) = idle_time()
            && idle.since(idle_at_start).0 < now.since(start).0 / SATURATION_IDLE_DIVISOR
        {
            self.suspended_until = Nanos(now.0 + MIN_SUSPENSION_NS);
            self.idle_sample = Some((now, idle));
        }
    }

    /// Records an iteration of the worker's loop, and returns whether to sleep now.
    pub(super) fn should_sleep(&mut self, was_busy: bool, now: Nanos) -> bool {
        let idle_start = self.idle_since.unwrap_or(now);
        let max_poll_ns = self.poll_time_ns.saturating_mul(if self.expects_response() {
            EXTENSION_FACTOR
        } else {
            1
        });
        let should_sleep =
            !was_busy && (now.since(idle_start).0 >= max_poll_ns || self.is_off(now));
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

    /// Simulates 4,000 batches that are `pause` microseconds apart, and returns how many
    /// microseconds the worker polled after each.
    fn polling_times(polling: &mut Polling, ports: [u16; 2], pause: u64) -> Vec<u64> {
        let mut time = polling.last_batch.1.0 / 1000;
        let time_polling = |port: u16| {
            time += pause;
            polling.record_batch(PortId(port), micros(time));
            assert!(!polling.should_sleep(true, micros(time)));
            (0..pause)
                .find(|waited| polling.should_sleep(false, micros(time + waited)))
                .unwrap_or(pause)
        };
        ports.into_iter().cycle().take(4000).map(time_polling).collect()
    }

    #[test]
    fn busy_polling_is_extended_only_for_quick_request_response_traffic() {
        let simulate = |ports, pause| {
            polling_times(&mut Polling::new(Duration::from_micros(20)), ports, pause)
        };
        assert_eq!(simulate([1, 2], 67), [67; 4000]);
        assert_eq!(simulate([0, 0], 67), [20; 4000], "one direction");
        assert_eq!(simulate([1, 2], 357), [20; 4000], "slow responses");
    }

    #[test]
    fn a_worker_without_polling_time_sleeps_at_once() {
        let mut polling = Polling::new(Duration::ZERO);
        assert!(polling.is_off(micros(0)));
        assert_eq!(polling_times(&mut polling, [1, 2], 67), [0; 4000]);
    }

    #[test]
    fn extended_busy_polling_backs_off_while_it_receives_no_packets() {
        let mut polling = Polling::new(Duration::from_micros(20));
        let extended_polls =
            polling_times(&mut polling, [1, 2], 230).into_iter().filter(|time| *time == 200);
        assert!((1..20).contains(&extended_polls.count()));
        assert_eq!(polling_times(&mut polling, [1, 2], 67)[1025..], [67; 2975]);
    }

    #[test]
    fn polling_ends_only_in_the_direction_in_which_it_delays_the_response() {
        let mut polling = Polling::new(Duration::from_micros(20));
        let mut time = 0;
        let mut polled = [0; 2];
        for port in [0, 1].into_iter().cycle().take(4000) {
            polling.record_batch(PortId(port), micros(time));
            polling.should_sleep(true, micros(time));
            // The receiver of port 0's packets runs only once the worker sleeps. Both receivers
            // take 30 µs.
            let limit = if port == 0 { 1000 } else { 30 };
            let slept_after =
                (0..limit).find(|waited| polling.should_sleep(false, micros(time + waited)));
            let waited = slept_after.unwrap_or(limit);
            polled[usize::from(port)] += waited;
            time += if port == 0 { waited + 30 } else { 30 };
        }
        assert_eq!(polled.map(|total| total / 2000), [0, 30]);
    }

    #[test]
    fn repeated_slow_yields_suspend_busy_polling_with_exponential_backoff() {
        let mut polling = Polling::new(Duration::from_micros(20));
        assert!(!polling.should_yield(micros(0)), "no traffic");
        polling.record_batch(PortId(1), micros(0));
        let mut now = 0;
        // Simulates a pause and then a yield, both in microseconds, and returns how many
        // milliseconds busy polling is suspended.
        let mut suspension_ms = |pause, length| {
            now += pause + length;
            polling.record_yield(micros(now - length), micros(now), || None);
            let suspended_ms =
                (0..1000).find(|ms| polling.should_yield(micros(now + ms * 1000))).unwrap();
            assert!(!polling.should_sleep(true, micros(now)));
            assert_eq!(polling.should_sleep(false, micros(now)), suspended_ms > 0);
            now += suspended_ms * 1000;
            suspended_ms
        };
        assert_eq!(suspension_ms(0, 67), 0);
        assert_eq!([(); 4].map(|()| suspension_ms(67, 3000)), [16, 64, 256, 256]);
        assert_eq!(suspension_ms(67_000, 3000), 16);
    }

    #[test]
    fn polling_stays_suspended_until_the_host_has_idle_time() {
        let millis = |count| micros(count * 1000);
        let mut polling = Polling::new(Duration::from_micros(20));
        polling.record_batch(PortId(1), millis(0));
        polling.record_yield(millis(0), millis(3), || Some(millis(670)));
        let mut idle_time_reads = 0;
        // The host is saturated for a second, and then one core is idle.
        let resumed_at_ms = (3..2000).find(|&now: &u64| {
            polling.extend_suspension(millis(now), || {
                idle_time_reads += 1;
                Some(millis(670 + now.saturating_sub(1000) / 10 * 10))
            });
            polling.should_yield(millis(now))
        });
        assert_eq!((resumed_at_ms, idle_time_reads), (Some(1011), 63));
        polling.extend_suspension(millis(2000), || panic!("read without a suspension"));
    }
}
