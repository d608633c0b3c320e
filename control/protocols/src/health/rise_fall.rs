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
    /// Answers in a row that say otherwise.
    against: u32,
}

impl RiseFall {
    /// A backend that counts as up, or not, until it has been asked. The first question is due within an
    /// interval, where `seed` says: different ones spread questions evenly.
    pub fn new(rule: &Health, is_up: bool, seed: u32, now: Duration) -> Self {
        let interval = rule.interval.duration();
        let due = now.saturating_add(interval.mul_f64(f64::from(seed) / f64::from(u32::MAX)));
        Self { interval, rise: rule.rise, fall: rule.fall, due, is_up, against: 0 }
    }

    /// When it is to be asked next.
    pub fn due(&self) -> Duration {
        self.due
    }

    /// Whether it counts as up.
    pub fn is_up(&self) -> bool {
        self.is_up
    }

    /// Notes that it is asked now. The next question is a whole number of intervals after the one that was due.
    pub fn ask(&mut self, now: Duration) {
        let late = now.saturating_sub(self.due).as_nanos() / self.interval.as_nanos().max(1);
        let intervals = u32::try_from(late).unwrap_or(u32::MAX - 1) + 1;
        self.due = self.due.saturating_add(self.interval.saturating_mul(intervals));
    }

    /// Takes an answer up.
    pub fn hear(&mut self, is_good: bool) {
        if is_good == self.is_up {
            self.against = 0;
            return;
        }
        self.against += 1;
        if self.against >= if is_good { self.rise } else { self.fall } {
            (self.is_up, self.against) = (is_good, 0);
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
        /// It is down after `fall` bad answers in a row, up after `rise` good ones, and as it was otherwise.
        #[test]
        fn only_rows_of_answers_count(
            rise in 1_u32..5,
            fall in 1_u32..5,
            answers in prop::collection::vec(prop::bool::weighted(0.6), 0..67),
        ) {
            let mut pulse = RiseFall::new(&rule(rise, fall), true, 0, Duration::ZERO);
            let mut is_up = true;
            for (index, answer) in answers.iter().enumerate() {
                pulse.hear(*answer);
                let row = answers[..=index].iter().rev().take_while(|other| *other == answer).count();
                let needed = if *answer { rise } else { fall };
                if row >= usize::try_from(needed).unwrap() {
                    is_up = *answer;
                }
                prop_assert_eq!(pulse.is_up(), is_up);
            }
        }

        /// One question in each interval, wherever in it, and none made up for when the thread was late.
        #[test]
        fn questions_keep_their_place_in_the_interval(
            seed in any::<u32>(),
            waits in prop::collection::vec(0_u64..7000, 1..67),
        ) {
            let interval = Duration::from_secs(2);
            let mut pulse = RiseFall::new(&rule(2, 3), true, seed, Duration::ZERO);
            let first = pulse.due();
            prop_assert!(first <= interval);
            for wait in waits {
                let now = pulse.due() + Duration::from_millis(wait);
                pulse.ask(now);
                prop_assert!(pulse.due() > now && pulse.due() <= now + interval);
                prop_assert_eq!((pulse.due() - first).as_nanos() % interval.as_nanos(), 0);
            }
        }
    }
}
