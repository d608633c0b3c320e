//! Health check schedule and rise/fall thresholds of one backend. A state machine without I/O.

use std::time::Duration;

use config::Health;

/// The health state and check schedule of one backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RiseFall {
    interval: Duration,
    rise: u32,
    fall: u32,
    next_check: Duration,
    is_up: bool,
    /// Consecutive results that contradict `is_up`.
    contrary_results: u32,
}

impl RiseFall {
    /// Creates the state, initially up or down according to `is_up`. `seed` sets the first check's
    /// offset within the interval, which spreads the checks of many backends.
    pub fn new(rule: &Health, is_up: bool, seed: u32, now: Duration) -> Self {
        let interval = rule.interval.duration();
        let next_check =
            now.saturating_add(interval.mul_f64(f64::from(seed) / f64::from(u32::MAX)));
        Self { interval, rise: rule.rise, fall: rule.fall, next_check, is_up, contrary_results: 0 }
    }

    /// The time of the next check.
    pub fn due(&self) -> Duration {
        self.next_check
    }

    /// Whether the backend is up.
    pub fn is_up(&self) -> bool {
        self.is_up
    }

    /// Records that a check starts now, and schedules the next one. Checks keep their phase in the
    /// interval, and missed ones are skipped.
    pub fn ask(&mut self, now: Duration) {
        let missed_intervals =
            now.saturating_sub(self.next_check).as_nanos() / self.interval.as_nanos().max(1);
        let intervals_ahead = u32::try_from(missed_intervals).unwrap_or(u32::MAX - 1) + 1;
        self.next_check =
            self.next_check.saturating_add(self.interval.saturating_mul(intervals_ahead));
    }

    /// Moves the next check to `time`, and the later ones with it.
    pub(crate) const fn reschedule(&mut self, time: Duration) {
        self.next_check = time;
    }

    /// Sets the state without regard to the thresholds.
    pub(crate) const fn set_up(&mut self, is_up: bool) {
        self.is_up = is_up;
        self.contrary_results = 0;
    }

    /// Records the result of a check.
    pub fn hear(&mut self, has_passed: bool) {
        if has_passed == self.is_up {
            self.contrary_results = 0;
            return;
        }
        self.contrary_results += 1;
        if self.contrary_results >= if has_passed { self.rise } else { self.fall } {
            self.is_up = has_passed;
            self.contrary_results = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use config::service::ServiceConfig;
    use proptest::prelude::*;

    use super::*;

    fn health_config(rise: u32, fall: u32) -> Health {
        let service = serde_json::json!({
            "name": "s", "network": "web", "ports": [{ "target": 80 }],
            "health": { "check": "tcp", "interval": "2s", "rise": rise, "fall": fall },
        });
        ServiceConfig::from_json(service).unwrap().health.unwrap()
    }

    proptest! {
        /// The backend is down after `fall` consecutive failures, and up after `rise` consecutive
        /// successes.
        #[test]
        fn health_state_changes_only_after_rise_or_fall_consecutive_results(
            rise in 1_u32..5,
            fall in 1_u32..5,
            results in prop::collection::vec(prop::bool::weighted(0.6), 0..67),
        ) {
            let mut state = RiseFall::new(&health_config(rise, fall), true, 0, Duration::ZERO);
            let mut is_up = true;
            for (index, result) in results.iter().enumerate() {
                state.hear(*result);
                let streak = results[..=index].iter().rev().take_while(|earlier| *earlier == result).count();
                let threshold = if *result { rise } else { fall };
                if streak >= usize::try_from(threshold).unwrap() {
                    is_up = *result;
                }
                prop_assert_eq!(state.is_up(), is_up);
            }
        }

        /// There is one check per interval, and checks missed by a late thread are skipped.
        #[test]
        fn late_health_checks_stay_aligned_to_the_interval(
            seed in any::<u32>(),
            waits in prop::collection::vec(0_u64..7000, 1..67),
        ) {
            let interval = Duration::from_secs(2);
            let mut state = RiseFall::new(&health_config(2, 3), true, seed, Duration::ZERO);
            let first_due = state.due();
            prop_assert!(first_due <= interval);
            for wait in waits {
                let now = state.due() + Duration::from_millis(wait);
                state.ask(now);
                prop_assert!(state.due() > now && state.due() <= now + interval);
                prop_assert_eq!((state.due() - first_due).as_nanos() % interval.as_nanos(), 0);
            }
        }
    }
}
