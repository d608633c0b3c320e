//! Search goals: the loss ratio, precision and trial durations for which a load is found.

use std::time::Duration;

use serde::Serialize;

/// A search goal (RFC 9971, section 4.6): which loads are good enough, and how exactly the greatest of
/// them is to be known.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Goal {
    /// The part of its packets that a trial may lose, from 0 to below 1.
    pub loss_ratio: f64,
    /// The part of the time at one load in which trials may lose more than that, from 0 to below 1.
    pub exceed_ratio: f64,
    /// How far the lower bound may be below the upper one, as a part of the upper one. Not less than
    /// the greatest loss ratio searched for, or a goal that allows more loss may show a lower throughput.
    pub width: f64,
    /// How long the first trials take.
    pub initial_trial: Duration,
    /// How long the trials take that make a lower bound.
    pub final_trial: Duration,
    /// How long trials at one load take together, unless the rest could not change what they say.
    pub duration_sum: Duration,
}

impl Goal {
    /// How many stages lead to a goal, the last of which is the goal itself.
    pub(super) const STAGES: usize = 3;

    /// The no-drop rate (NDR): trials without any loss.
    ///
    /// A virtual machine is taken off its cores for moments that no ring can bridge. Short trials often
    /// fall between two of them, and half of 21 may be hit: a load is decided by 11 that agree, in
    /// 5.5 seconds.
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

    /// The partial-drop rate (PDR): trials that lose at most 0.5 %, else like [`no_drop`](Self::no_drop).
    pub const fn partial_drop() -> Self {
        Self { loss_ratio: 0.005, ..Self::no_drop() }
    }

    /// Whether a search can reach it, and ends.
    pub(super) fn is_possible(&self) -> bool {
        let Self { initial_trial, final_trial, duration_sum, .. } = *self;
        (0.0..1.0).contains(&self.loss_ratio)
            && (0.0..1.0).contains(&self.exceed_ratio)
            && 0.0 < self.width
            && self.width < 1.0
            && !initial_trial.is_zero()
            && initial_trial <= final_trial
            && final_trial <= duration_sum
    }

    /// The goal of a stage. Its width is twice that of the next stage, in the load's logarithm.
    pub(super) fn stage(&self, stage: usize) -> Self {
        let width = |times| 1.0 - (1.0 - self.width).powi(times);
        let Self { initial_trial, final_trial, .. } = *self;
        match stage {
            0 => Self {
                width: width(4),
                final_trial: initial_trial,
                duration_sum: initial_trial,
                ..*self
            },
            1 => Self { width: width(2), duration_sum: final_trial, ..*self },
            _ => *self,
        }
    }
}
