//! Health check schedule and rise/fall thresholds of one backend. A state machine without I/O.

use std::time::Duration;

use config::Health;

/// The health state and check schedule of one backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RiseFall {
    interval: Duration,
    rise: u32,
    fall: u32,
    due: Duration,
    is_up: bool,
    /// Consecutive results that contradict `is_up`.
    opposite_streak: u32,
}

impl RiseFall {
    /// Starts with `is_up` as the state. `seed` places the first check within one interval, so that
    /// different seeds spread the checks evenly.
    pub fn new(rule: &Health, is_up: bool, seed: u32, now: Duration) -> Self {
        let interval = rule.interval.duration();
        let due = now.saturating_add(interval.mul_f64(f64::from(seed) / f64::from(u32::MAX)));
        Self { interval, rise: rule.rise, fall: rule.fall, due, is_up, opposite_streak: 0 }
    }

    /// The time of the next check.
    pub fn due(&self) -> Duration {
        self.due
    }

    /// Whether the backend is up.
    pub fn is_up(&self) -> bool {
        self.is_up
    }

    /// Records that a check starts now, and schedules the next check a whole number of intervals after this one was due.
    pub fn ask(&mut self, now: Duration) {
        let missed_intervals =
            now.saturating_sub(self.due).as_nanos() / self.interval.as_nanos().max(1);
        let intervals = u32::try_from(missed_intervals).unwrap_or(u32::MAX - 1) + 1;
        self.due = self.due.saturating_add(self.interval.saturating_mul(intervals));
    }

    /// Records the result of a check.
    pub fn hear(&mut self, has_passed: bool) {
        if has_passed == self.is_up {
            self.opposite_streak = 0;
            return;
        }
        self.opposite_streak += 1;
        if self.opposite_streak >= if has_passed { self.rise } else { self.fall } {
            (self.is_up, self.opposite_streak) = (has_passed, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use config::service::Service;
    use proptest::prelude::*;

    use super::*;

    fn rule(rise: u32, fall: u32) -> Health {
        let service = serde_json::json!({
            "name": "s", "network": "web", "ports": [{ "target": 80 }],
            "health": { "check": "tcp", "interval": "2s", "rise": rise, "fall": fall },
        });
        Service::from_json(service).unwrap().health.unwrap()
    }

    proptest! {
        /// The backend is down after `fall` consecutive failures, and up after `rise` consecutive
        /// successes.
        #[test]
        fn state_changes_only_after_consecutive_results(
            rise in 1_u32..5,
            fall in 1_u32..5,
            results in prop::collection::vec(prop::bool::weighted(0.6), 0..67),
        ) {
            let mut state = RiseFall::new(&rule(rise, fall), true, 0, Duration::ZERO);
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
        fn checks_keep_their_phase_within_the_interval(
            seed in any::<u32>(),
            waits in prop::collection::vec(0_u64..7000, 1..67),
        ) {
            let interval = Duration::from_secs(2);
            let mut state = RiseFall::new(&rule(2, 3), true, seed, Duration::ZERO);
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
