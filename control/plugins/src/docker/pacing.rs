//! The swarm watcher's polling interval and timeout, which adapt to the engine's response time.

use std::time::Duration;

/// The interval between polls as a multiple of a poll's duration. It limits the load on a large
/// swarm.
const INTERVAL_FACTOR: u32 = 10;
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The same two values while a service changes. The engine stops a task 2 s after the swarm has
/// decided to (moby, `controller.Shutdown`), and a poll within that time is the only notice.
const SHORT_INTERVAL_FACTOR: u32 = 2;
const MIN_SHORT_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum timeout is short because a request that Docker forwards to a failed swarm leader
/// blocks for 20 s, even after an election.
const MIN_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(super) struct Pacing {
    last_duration: Duration,
    /// The durations of the last two polls; zero for one that failed.
    last_two_polls: [Duration; 2],
}

impl Pacing {
    pub(super) fn record_poll(&mut self, duration: Duration, is_success: bool) {
        self.last_duration = duration;
        self.last_two_polls =
            [self.last_two_polls[1], if is_success { duration } else { Duration::ZERO }];
    }

    /// The interval before the next poll. It grows only after two consecutive successful polls that
    /// were slow.
    pub(super) fn interval(&self) -> Duration {
        (self.poll_duration() * INTERVAL_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }

    /// The interval while a service changes. It is never longer than [`Pacing::interval`].
    pub(super) fn short_interval(&self) -> Duration {
        (self.poll_duration() * SHORT_INTERVAL_FACTOR).clamp(MIN_SHORT_INTERVAL, MAX_INTERVAL)
    }

    fn poll_duration(&self) -> Duration {
        self.last_two_polls[0].min(self.last_two_polls[1])
    }

    /// The timeout of the next poll. It doubles after a poll has timed out, so that a slow Docker
    /// Engine can respond.
    pub(super) fn timeout(&self) -> Duration {
        (self.last_duration * 2).clamp(MIN_TIMEOUT, MAX_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poll_interval_grows_only_after_consecutive_slow_polls_and_is_capped() {
        let mut pacing = Pacing::default();
        let intervals = [10, 20_000, 10, 300, 300, 20_000, 20_000, 10].map(|duration_ms| {
            pacing.record_poll(Duration::from_millis(duration_ms), true);
            pacing.interval().as_secs()
        });
        assert_eq!(intervals, [1, 1, 1, 1, 3, 3, 5, 1]);
    }

    #[test]
    fn polls_of_half_a_second_still_give_notice_while_a_service_changes() {
        let mut pacing = Pacing::default();
        let duration = Duration::from_millis(500);
        (0..2).for_each(|_| pacing.record_poll(duration, true));
        assert_eq!(pacing.interval(), MAX_INTERVAL);
        assert!(pacing.short_interval() + duration < Duration::from_secs(2));
    }

    #[test]
    fn poll_timeout_doubles_until_docker_engine_responds() {
        let mut pacing = Pacing::default();
        for expected in [3, 6, 12, 24, 48, 96, 120, 120].map(Duration::from_secs) {
            assert_eq!((pacing.timeout(), pacing.interval()), (expected, MIN_INTERVAL));
            pacing.record_poll(expected, false);
        }
        pacing.record_poll(Duration::from_millis(10), true);
        assert_eq!(pacing.timeout(), MIN_TIMEOUT);
    }
}
