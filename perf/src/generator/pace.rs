//! Rate control for the generator: schedules bursts of frames by the time-stamp counter.

use std::time::Duration;

use dataplane::cpu;

use super::stamp::Instant;

/// How fast a stream is.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Rate {
    /// As fast as it goes.
    Unlimited,
    /// So many frames per second.
    Packets(f64),
    /// So many bits of frames per second, without FCS, preamble and gaps.
    Bits(f64),
}

impl Rate {
    /// Frames per second, if they have so many bytes on average; `None` for no limit.
    pub fn packets_per_second(self, mean_len: f64) -> Option<f64> {
        match self {
            Self::Unlimited => None,
            Self::Packets(rate) => Some(rate),
            Self::Bits(rate) => Some(rate / 8.0 / mean_len),
        }
    }
}

/// The send schedule: bursts of equal size at equal intervals.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pacer {
    start: Instant,
    /// Clocks between two frames on average; `None` without a limit.
    interval: Option<f64>,
    burst: u64,
    planned: u64,
}

impl Pacer {
    /// From now on.
    pub(super) fn new(packets_per_second: Option<f64>, burst: u64) -> Self {
        Self::by_clock(cpu::tsc_frequency(), packets_per_second, burst)
    }

    /// The same by a counter of so many clocks a second.
    fn by_clock(frequency: u64, packets_per_second: Option<f64>, burst: u64) -> Self {
        let interval = packets_per_second.map(|rate| frequency as f64 / rate);
        Self { start: Instant::now(), interval, burst: burst.max(1), planned: 0 }
    }

    /// The moment of the next `count` frames, which are of one burst, if it has come.
    #[inline(always)]
    pub(super) fn next(&mut self, now: Instant, count: u64) -> Option<Instant> {
        let Some(interval) = self.interval else {
            self.planned += count;
            return Some(now);
        };
        let first_of_burst = self.planned - self.planned % self.burst;
        // To the nearest clock: a quotient may be a hair less than the whole number that it stands for.
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "days of clocks"
        )]
        let due = Instant(self.start.0 + (first_of_burst as f64 * interval + 0.5) as u64);
        (due <= now).then(|| {
            self.planned += count;
            due
        })
    }

    /// When it began.
    pub(super) fn start(&self) -> Instant {
        self.start
    }
}

/// A duration in cycles of the time-stamp counter.
pub(super) fn to_cycles(time: Duration) -> u64 {
    let clocks = time.as_secs_f64() * cpu::tsc_frequency() as f64;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "positive, and it saturates"
    )]
    let clocks = clocks as u64;
    clocks
}

/// Clocks of the time-stamp counter as a duration.
pub(super) fn duration(clocks: u64) -> Duration {
    Duration::from_secs_f64(clocks as f64 / cpu::tsc_frequency() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due(pace: &mut Pacer, clocks: u64) -> u64 {
        let now = Instant(pace.start.0 + clocks);
        std::iter::from_fn(|| pace.next(now, 1)).count() as u64
    }

    #[test]
    fn frames_leave_at_equal_distances_and_none_is_forgotten() {
        for frequency in (1_000_000_000..5_000_000_000).step_by(1_000_003) {
            let rate = Some(frequency as f64 / 100.0);
            let mut pace = Pacer::by_clock(frequency, rate, 1);
            let left = [0, 99, 100, 350].map(|clocks| due(&mut pace, clocks));
            assert_eq!(left, [1, 0, 1, 2], "at {frequency} Hz");
            let mut bursts = Pacer::by_clock(frequency, rate, 7);
            let left = [0, 699, 700].map(|clocks| due(&mut bursts, clocks));
            assert_eq!(left, [7, 0, 7], "at {frequency} Hz");
        }
    }

    #[test]
    fn bits_are_counted_by_the_mean_frame() {
        assert_eq!(Rate::Bits(8e6).packets_per_second(100.0), Some(1e4));
        assert_eq!(Rate::Unlimited.packets_per_second(100.0), None);
        assert!(to_cycles(duration(1 << 20)).abs_diff(1 << 20) < 8);
    }
}
