//! Search goals: the loss ratio, precision and trial durations for which a load is found.

use std::time::Duration;

use serde::Serialize;

/// A search goal (RFC 9971, section 4.6): the acceptable loss, and the precision with which the
/// highest such load is found.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Goal {
    /// The fraction of its packets that a trial may lose, from 0 to below 1.
    pub loss_ratio: f64,
    /// The fraction of the total trial time at one load in which the loss may exceed `loss_ratio`;
    /// from 0 to below 1.
    pub exceed_ratio: f64,
    /// The maximum gap between the bounds, relative to the upper bound. It should be at least the
    /// highest loss ratio of all goals, or a goal that allows more loss may report a lower
    /// throughput.
    pub width: f64,
    /// The duration of the first trials.
    pub initial_trial: Duration,
    /// The duration of the trials that establish a lower bound.
    pub final_trial: Duration,
    /// The total duration of all trials at one load, unless fewer trials already show whether that
    /// load meets the goal.
    pub duration_sum: Duration,
}

impl Goal {
    /// The number of search stages. The earlier ones use relaxed versions of the goal, and the last
    /// one uses the goal itself.
    pub(super) const SEARCH_STAGES: usize = 3;

    /// The no-drop rate (NDR): trials without any loss.
    ///
    /// A virtual machine is descheduled for periods that no ring can buffer. Short trials often
    /// fall between two of them, and up to half of 21 trials may be affected: 11 trials that agree
    /// decide a load, in 5.5 seconds.
    pub const fn no_drop() -> Self {
        Self {
            loss_ratio: 0.0,
            exceed_ratio: 0.5,
            width: 0.01,
            initial_trial: Duration::from_millis(100),
            final_trial: Duration::from_millis(500),
            duration_sum: Duration::from_millis(21 * 500),
        }
    }

    /// The partial-drop rate (PDR): trials that lose at most 0.5 %, else like
    /// [`no_drop`](Self::no_drop).
    pub const fn partial_drop() -> Self {
        Self { loss_ratio: 0.005, ..Self::no_drop() }
    }

    /// This goal, with one trial of `duration` per load.
    pub(crate) fn with_single_trial(self, duration: Duration) -> Self {
        Self { initial_trial: duration, final_trial: duration, duration_sum: duration, ..self }
    }

    /// Whether the parameters are in range, so that a search terminates.
    pub(super) fn is_valid(&self) -> bool {
        let Self { initial_trial, final_trial, duration_sum, .. } = *self;
        (0.0..1.0).contains(&self.loss_ratio)
            && (0.0..1.0).contains(&self.exceed_ratio)
            && 0.0 < self.width
            && self.width < 1.0
            && !initial_trial.is_zero()
            && initial_trial <= final_trial
            && final_trial <= duration_sum
    }

    /// The intermediate goal of a search stage. On a logarithmic load scale, its width is twice
    /// that of the next stage.
    pub(super) fn for_stage(&self, stage: usize) -> Self {
        let widened_by = |times| 1.0 - (1.0 - self.width).powi(times);
        let Self { initial_trial, final_trial, .. } = *self;
        match stage {
            0 => Self {
                width: widened_by(4),
                final_trial: initial_trial,
                duration_sum: initial_trial,
                ..*self
            },
            1 => Self { width: widened_by(2), duration_sum: final_trial, ..*self },
            _ => *self,
        }
    }
}
