//! Stores the trials of a search and classifies each load as a lower or upper bound of a goal.

use std::time::Duration;

use super::{Goal, Throughput};

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct TrialResult {
    /// The offered load, in packets per second.
    pub load: f64,
    pub duration: Duration,
    pub loss_ratio: f64,
}

/// The relevant bounds of a goal, in packets per second.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub(super) struct Bounds {
    /// The highest load below `upper` that met the goal.
    pub lower: Option<f64>,
    /// The lowest load that missed the goal.
    pub upper: Option<f64>,
}

/// The classification of a load by its trials (RFC 9971, section 4.7.2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Class {
    /// The load meets the goal, whatever further trials show.
    LowerBound,
    /// The load misses the goal, whatever further trials show.
    UpperBound,
    Undecided,
}

/// All trials, sorted by load.
#[derive(Default, Debug)]
pub(super) struct Trials(Vec<TrialResult>);

impl Trials {
    pub(super) fn add(&mut self, trial: TrialResult) {
        let index = self.0.partition_point(|other| other.load <= trial.load);
        self.0.insert(index, trial);
    }

    pub(super) fn bounds(&self, goal: &Goal) -> Bounds {
        let mut lower = None;
        for trials in self.0.chunk_by(|trial, next| trial.load == next.load) {
            let load = Some(trials[0].load);
            match classify(trials, goal) {
                Class::LowerBound => lower = load,
                Class::UpperBound => return Bounds { lower, upper: load },
                Class::Undecided => {}
            }
        }
        Bounds { lower, upper: None }
    }

    /// The result for a goal; `None` without a lower bound.
    pub(super) fn throughput(&self, goal: &Goal) -> Option<Throughput> {
        let Bounds { lower, upper } = self.bounds(goal);
        let lower_bound = lower?;
        let bound_trials =
            self.0.iter().filter(|trial| trial.load == lower_bound).copied().collect();
        let conditional_rate = lower_bound * (1.0 - quantile_loss(bound_trials, goal));
        Some(Throughput { lower_bound, upper_bound: upper, conditional: conditional_rate })
    }
}

/// Classifies a load as in RFC 9971, appendix A. The trial time still missing from the duration sum
/// is assumed first to pass and then to fail. If both give the same result, the load is decided.
///
/// Short trials can establish an upper bound but no lower bound, because loss in a short trial
/// implies loss in a long one. Short trials with low loss only offset those with high loss, as far
/// as the exceed ratio allows.
fn classify(trials: &[TrialResult], goal: &Goal) -> Class {
    let trial_time = |is_full: bool, high_loss: bool| -> Duration {
        let is_selected = |trial: &&TrialResult| {
            (trial.duration >= goal.final_trial) == is_full
                && (trial.loss_ratio > goal.loss_ratio) == high_loss
        };
        trials.iter().filter(is_selected).map(|trial| trial.duration).sum()
    };
    let credited_time =
        trial_time(false, false).mul_f64(goal.exceed_ratio / (1.0 - goal.exceed_ratio));
    let high_loss_time =
        trial_time(true, true) + trial_time(false, true).saturating_sub(credited_time);
    let low_loss_time = trial_time(true, false);
    let total_time = (high_loss_time + low_loss_time).max(goal.duration_sum);
    let tolerated_time = total_time.mul_f64(goal.exceed_ratio);
    if high_loss_time > tolerated_time {
        Class::UpperBound
    } else if total_time - low_loss_time <= tolerated_time {
        Class::LowerBound
    } else {
        Class::Undecided
    }
}

/// The loss ratio of the full-length trials at the quantile given by the exceed ratio (RFC 9971,
/// appendix B). Time missing from the duration sum counts as total loss.
fn quantile_loss(mut trials: Vec<TrialResult>, goal: &Goal) -> f64 {
    trials.retain(|trial| trial.duration >= goal.final_trial);
    trials.sort_by(|trial, other| trial.loss_ratio.total_cmp(&other.loss_ratio));
    let total_time: Duration = trials.iter().map(|trial| trial.duration).sum();
    let mut remaining = total_time.max(goal.duration_sum).mul_f64(1.0 - goal.exceed_ratio);
    for trial in trials {
        if trial.duration >= remaining {
            return trial.loss_ratio;
        }
        remaining -= trial.duration;
    }
    1.0
}

#[cfg(test)]
mod tests {
    use super::Class::{LowerBound, Undecided, UpperBound};
    use super::*;

    fn goal(final_trial: u64, duration_sum: u64, loss_ratio: f64, exceed_ratio: f64) -> Goal {
        let [initial_trial, final_trial, duration_sum] =
            [1, final_trial, duration_sum].map(Duration::from_secs);
        Goal { loss_ratio, exceed_ratio, width: 0.01, initial_trial, final_trial, duration_sum }
    }

    /// The goals of RFC 9971, appendix C.1.
    fn goals() -> [Goal; 4] {
        [
            goal(60, 60, 0.0, 0.0),
            goal(60, 120, 0.0, 0.5),
            goal(1, 120, 0.005, 0.5),
            goal(60, 60, 0.005, 0.2),
        ]
    }

    /// The trials of appendix C.2: count, seconds and loss ratio, and the classification for each
    /// goal from appendix C.3.
    ///
    /// The appendix calls the load a lower bound for the last goal at the last two points, where 43
    /// % and 27 % of the time exceed the loss ratio and 20 % are allowed. By the code of appendix A
    /// it is an upper bound.
    const RFC_EXAMPLE_TRIALS: [(usize, u64, f64, [Class; 4]); 6] = [
        (59, 1, 0.0, [Undecided; 4]),
        (1, 1, 0.01, [UpperBound, Undecided, Undecided, Undecided]),
        (59, 1, 0.01, [UpperBound, Undecided, Undecided, UpperBound]),
        (1, 1, 0.0, [UpperBound, Undecided, LowerBound, UpperBound]),
        (1, 60, 0.001, [UpperBound, Undecided, LowerBound, UpperBound]),
        (1, 60, 0.0, [UpperBound, LowerBound, LowerBound, UpperBound]),
    ];

    fn trial_result(load: f64, seconds: u64, loss_ratio: f64) -> TrialResult {
        TrialResult { load, duration: Duration::from_secs(seconds), loss_ratio }
    }

    #[test]
    fn classification_matches_the_example_of_rfc_9971() {
        let mut trials = Trials::default();
        for (count, seconds, loss_ratio, expected) in RFC_EXAMPLE_TRIALS {
            (0..count).for_each(|_| trials.add(trial_result(1e6, seconds, loss_ratio)));
            assert_eq!(goals().map(|goal| classify(&trials.0, &goal)), expected);
        }
        let results = goals().map(|goal| trials.throughput(&goal));
        let expected = Throughput { lower_bound: 1e6, upper_bound: None, conditional: 1e6 };
        assert_eq!(results, [None, Some(expected), Some(expected), None]);
        assert_eq!(quantile_loss(trials.0, &goals()[3]), 0.001);
    }

    #[test]
    fn passing_load_above_a_failing_load_is_not_the_lower_bound() {
        let mut trials = Trials::default();
        for (load, loss_ratio) in [(4e6, 0.0), (1e6, 0.0), (3e6, 0.1), (2e6, 0.0), (5e6, 0.1)] {
            trials.add(trial_result(load, 60, loss_ratio));
        }
        let expected = Bounds { lower: Some(2e6), upper: Some(3e6) };
        assert_eq!(trials.bounds(&goals()[0]), expected);
    }
}
