//! Multiple loss ratio search (MLRsearch): finds the load that a device forwards at each allowed
//! loss ratio.
//!
//! RFC 2544 asks for the highest load without loss. On a shared machine one trial says little about
//! that, because other processes cause occasional loss. A [`Goal`] therefore gives the allowed loss
//! and the share of time in which it may be exceeded, and one [`Search`] serves several goals.
//! Bounds and result names follow RFC 9971 (draft-ietf-bmwg-mlrsearch), which leaves load selection
//! to implementations.
//!
//! The first trial runs at the maximum load, and its forwarding rate is the starting point for
//! every goal. Three stages follow, each starting from the previous lower bound: one short trial
//! per load with wide bounds, one full-length trial with half the width, and finally the goal
//! itself. Every trial counts for every goal.

mod goal;
mod trials;

#[cfg(test)]
mod agreement;
#[cfg(test)]
mod simulated;
#[cfg(test)]
mod tests;

use std::time::Duration;

use serde::Serialize;
use thiserror::Error;

pub use goal::Goal;

use trials::{Bounds, Measured, Trials};

/// What is searched, for whom, and for how long at most.
#[derive(Clone, PartialEq, Debug)]
pub struct Search {
    /// What to find loads for.
    pub goals: Vec<Goal>,
    /// The least load to try, in packets per second: more than zero, and at least one packet in the
    /// shortest trial.
    pub min_load: f64,
    /// The greatest load to try, in packets per second: what the generator can send.
    pub max_load: f64,
    /// How long all trials together may take. No clock is read: what a device does between trials
    /// does not count.
    pub budget: Duration,
}

/// What is measured, together with the generator that measures it.
pub trait Device {
    /// Why a trial can't be made.
    type Error: std::error::Error + 'static;

    /// Offers `load` packets per second for `duration`, and waits for the last of them.
    ///
    /// # Errors
    ///
    /// Ends the search.
    fn trial(&mut self, load: f64, duration: Duration) -> Result<Trial, Self::Error>;
}

/// What became of one trial's packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trial {
    /// Packets that were to be sent.
    pub sent: u64,
    /// Those of them that did not arrive. What a generator fell behind with belongs here too (RFC 9971,
    /// section 4.9.1), so that no load is found that was never there.
    pub lost: u64,
}

/// What was found for a goal (RFC 9971, section 4.8), in packets per second.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Throughput {
    /// The relevant lower bound: the greatest load that reached the goal, below all that missed it.
    pub lower_bound: f64,
    /// The relevant upper bound: the least load that missed the goal. `None` if the greatest load
    /// reached it, so that the device may forward more than could be tried.
    pub upper_bound: Option<f64>,
    /// The conditional throughput: what was forwarded at the lower bound.
    pub conditional: f64,
}

/// Why nothing was found.
#[derive(Debug, Error)]
pub enum Error<E> {
    /// There are no loads to try.
    #[error("invalid load range: {min_load} to {max_load} packets per second")]
    BadLoads {
        /// The least.
        min_load: f64,
        /// The greatest.
        max_load: f64,
    },
    /// No search could reach this.
    #[error(
        "invalid goal: ratios and width must be below 1, and initial trial <= final trial <= \
         duration sum: {0:?}"
    )]
    BadGoal(Goal),
    /// The device is too slow to decide, or changes its mind.
    #[error("the search did not converge within {0:?} of trials")]
    OverBudget(Duration),
    /// A trial could not be made.
    #[error("cannot run a trial")]
    Device(#[source] E),
}

/// A search under way.
struct Run<'a, D> {
    search: &'a Search,
    device: &'a mut D,
    trials: Trials,
    spent: Duration,
}

/// Steps are this much smaller than the width, so that rounding never asks for one more.
const STEP: f64 = 0.999;

impl Search {
    /// Finds each goal's throughput, in the goals' order; `None` where even the least load misses
    /// the goal.
    ///
    /// # Errors
    ///
    /// [`Error`](enum@Error) for loads or goals that can't be, when the budget is used up, and when a
    /// trial can't be made.
    pub fn run<D: Device>(
        &self,
        device: &mut D,
    ) -> Result<Vec<Option<Throughput>>, Error<D::Error>> {
        self.check()?;
        let mut run =
            Run { search: self, device, trials: Trials::default(), spent: Duration::ZERO };
        let mut starts = vec![run.forwarded()?; self.goals.len()];
        for stage in 0..Goal::STAGES {
            let goals: Vec<Goal> = self.goals.iter().map(|goal| goal.stage(stage)).collect();
            run.reach(&goals, &starts)?;
            let lower = goals.iter().map(|goal| run.trials.bounds(goal).lower);
            starts = lower.map(|load| load.unwrap_or(self.min_load)).collect();
        }
        Ok(self.goals.iter().map(|goal| run.trials.throughput(goal)).collect())
    }

    fn check<E>(&self) -> Result<(), Error<E>> {
        let Self { min_load, max_load, .. } = *self;
        if !(0.0 < min_load && min_load < max_load && max_load.is_finite()) {
            return Err(Error::BadLoads { min_load, max_load });
        }
        let bad = self.goals.iter().find(|goal| !goal.is_possible());
        bad.map_or(Ok(()), |goal| Err(Error::BadGoal(*goal)))
    }

    /// The load at which a trial brings the goal nearer; `None` when it is reached, or can't be.
    ///
    /// That is `start` until it is a bound. From there, the other bound is looked for in steps that
    /// double the way each time, but never beyond the middle of both bounds: where another goal's
    /// trials left a bound far away, it is as good as missing. Middle and steps are of the load's
    /// logarithm.
    fn next_load(&self, goal: &Goal, start: f64, bounds: Bounds) -> Option<f64> {
        let step = 1.0 - STEP * goal.width;
        match (bounds.lower, bounds.upper) {
            (Some(lower), Some(upper)) if lower >= upper * (1.0 - goal.width) => None,
            (Some(lower), None) if lower >= self.max_load => None,
            (None, Some(upper)) if upper <= self.min_load => None,
            (Some(lower), upper) if lower >= start => {
                let end = upper.map_or(self.max_load, |upper| (lower * upper).sqrt());
                Some(end.min(lower * (lower / start).max(1.0 / step)))
            }
            (lower, Some(upper)) if upper <= start => {
                let end = lower.map_or(self.min_load, |lower| (lower * upper).sqrt());
                Some(end.max(upper * (upper / start).min(step)))
            }
            _ => Some(start),
        }
    }
}

impl<D: Device> Run<'_, D> {
    /// What the device forwards of the greatest load, within the limits: the forwarding rate at
    /// maximum offered load (RFC 2285, section 3.6.2).
    fn forwarded(&mut self) -> Result<f64, Error<D::Error>> {
        let Search { goals, min_load, max_load, .. } = self.search;
        let duration = goals.iter().map(|goal| goal.initial_trial).max().unwrap_or_default();
        let loss_ratio = self.trial(*max_load, duration)?;
        Ok((max_load * (1.0 - loss_ratio)).clamp(*min_load, *max_load))
    }

    /// Makes trials until none of the goals needs one.
    fn reach(&mut self, goals: &[Goal], starts: &[f64]) -> Result<(), Error<D::Error>> {
        while let Some((load, duration)) = self.next_trial(goals, starts) {
            self.trial(load, duration)?;
        }
        Ok(())
    }

    /// Load and duration of the trial that the first unreached goal needs. Trials for a later goal can
    /// take a bound from an earlier one, which then comes first again.
    fn next_trial(&self, goals: &[Goal], starts: &[f64]) -> Option<(f64, Duration)> {
        goals.iter().zip(starts).find_map(|(goal, &start)| {
            let load = self.search.next_load(goal, start, self.trials.bounds(goal))?;
            Some((load, goal.final_trial))
        })
    }

    /// Makes one trial, and answers which part of its packets was lost.
    fn trial(&mut self, load: f64, duration: Duration) -> Result<f64, Error<D::Error>> {
        self.spent += duration;
        if self.spent > self.search.budget {
            return Err(Error::OverBudget(self.search.budget));
        }
        let Trial { sent, lost } = self.device.trial(load, duration).map_err(Error::Device)?;
        let loss_ratio = lost as f64 / sent.max(1) as f64;
        self.trials.add(Measured { load, duration, loss_ratio });
        Ok(loss_ratio)
    }
}
