//! The search of `heddle perf search`, as the benchmarks run it.

use std::time::Duration;

use super::Comparison;
use crate::generator::Trials;
use crate::lab::{Error, Result};
use crate::search::{CONFIRMING_TRIAL, Goal, Limit, RateSearch, Search};

/// The results of a search, in frames per second; zero if the minimum load lost more.
pub(super) struct FoundRates {
    pub loss_free: f64,
    /// Why the loss-free rate is not higher.
    pub limit: Option<Limit>,
    /// The lower bounds of RFC 9971 without loss and with 0.5 % loss.
    pub no_drop: f64,
    pub partial_drop: f64,
}

const MIN_LOAD: f64 = 500.0;
const BUDGET: Duration = Duration::from_secs(900);

/// The trials and the width of a smoke test.
const QUICK_TRIAL: Duration = Duration::from_millis(10);
const QUICK_WIDTH: f64 = 0.3;

impl Comparison<'_> {
    pub(super) fn confirming_trial(&self) -> Duration {
        if self.options.quick { QUICK_TRIAL } else { CONFIRMING_TRIAL }
    }

    /// Searches with the default goals and trials, up to `max_load` frames per second.
    pub(super) fn search_rates(
        &self,
        trials: &mut Trials<'_>,
        max_load: f64,
        width: f64,
    ) -> Result<FoundRates> {
        let mut goals = [Goal::no_drop(), Goal::partial_drop()].map(|goal| Goal { width, ..goal });
        if self.options.quick {
            goals = goals
                .map(|goal| Goal { width: QUICK_WIDTH, ..goal.with_single_trial(QUICK_TRIAL) });
        }
        let max_load = max_load.max(2.0 * MIN_LOAD);
        let search = Search { goals: goals.to_vec(), min_load: MIN_LOAD, max_load, budget: BUDGET };
        let rates = trials.search(&RateSearch::new(search, self.confirming_trial()));
        self.cancel.check()?;
        let rates = rates.map_err(|error| Error::Search(error.to_string()))?;
        let lower_bound =
            |goal: usize| rates.goals[goal].throughput.map_or(0.0, |found| found.lower_bound);
        Ok(FoundRates {
            loss_free: rates.loss_free.map_or(0.0, |rate| rate.per_second()),
            limit: rates.loss_free.map(|rate| rate.limit),
            no_drop: lower_bound(0),
            partial_drop: lower_bound(1),
        })
    }
}
