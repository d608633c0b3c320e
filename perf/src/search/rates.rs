//! The search of `heddle perf search`: the goals of RFC 9971, and then the loss-free rate.
//!
//! A goal's exceed ratio lets some trials lose frames, so its result is not loss-free. Long trials
//! therefore follow. They start at the result of the goal without loss, and descend until one loses
//! nothing.

use std::time::Duration;

use super::measurement::{Interrupted, Measurement, Meter, TesterFault};
use super::recorder::Recorder;
use super::trials::{Bounds, Trials};
use super::{Error, Goal, Run, Search, Throughput};
use crate::document::Conditions;

/// The shortest confirming trial whose rate is called loss-free.
pub const CONFIRMING_TRIAL: Duration = Duration::from_secs(10);

/// A [`Search`], followed by confirming trials if one of its goals allows no loss.
#[derive(Clone, PartialEq, Debug)]
pub struct RateSearch {
    search: Search,
    confirming_trial: Duration,
}

/// The results of a [`RateSearch`].
#[derive(Clone, PartialEq, Debug)]
pub struct Rates {
    pub(crate) goals: Vec<GoalRate>,
    /// `None` if every goal allows loss.
    pub(crate) loss_free: Option<LossFreeRate>,
    /// The worst scheduling conditions of the goals' trials that lost frames.
    pub(crate) conditions: Option<Conditions>,
    /// Whether any frame arrived.
    pub(crate) has_arrivals: bool,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct GoalRate {
    pub goal: Goal,
    /// `None` if even the minimum load misses the goal.
    pub throughput: Option<Throughput>,
    pub limit: Limit,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct LossFreeRate {
    /// The duration of the confirming trials.
    pub duration: Duration,
    /// The confirming trial with the highest load that lost nothing, if there is one.
    pub trial: Option<Measurement>,
    pub limit: Limit,
}

/// Why a result is not higher. Loads are in frames per second.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Limit {
    /// The device missed the goal at this load, in trials under these conditions.
    Device(f64, Option<Conditions>),
    /// The tester could not test this load.
    Tester(f64, TesterFault),
    /// The maximum load met the goal.
    MaxLoad,
    Budget,
    Interrupted,
}

impl RateSearch {
    /// Creates a search whose confirming trials last `confirming_trial`. They count towards the
    /// budget of `search`.
    pub fn new(search: Search, confirming_trial: Duration) -> Self {
        Self { search, confirming_trial }
    }

    /// Runs the search. If the confirming trials are interrupted or exceed the budget, the result
    /// says so.
    ///
    /// # Errors
    ///
    /// As [`Search::run`], before the confirming trials.
    pub(crate) fn run(
        &self,
        recorder: &mut Recorder<'_, impl Meter>,
    ) -> Result<Rates, Error<Interrupted>> {
        let throughputs = self.search.run(recorder)?;
        let trials = &recorder.measurements;
        let to_rate = |(&goal, throughput): (&Goal, Option<Throughput>)| {
            let upper = throughput.map_or(Some(self.search.min_load), |found| found.upper_bound);
            let limit = upper.map_or(Limit::MaxLoad, |load| Limit::at(load, &goal, trials));
            GoalRate { goal, throughput, limit }
        };
        let goals: Vec<GoalRate> = self.search.goals.iter().zip(throughputs).map(to_rate).collect();
        let conditions = worst_conditions(trials.iter().filter(|trial| trial.exceeds(0.0)));
        let has_arrivals = trials.iter().any(|trial| trial.received > 0);
        let no_drop = goals.iter().find(|rate| rate.goal.loss_ratio == 0.0);
        let loss_free = no_drop.map(|rate| self.confirm(rate, recorder));
        Ok(Rates { goals, loss_free, conditions, has_arrivals })
    }

    fn confirm(&self, no_drop: &GoalRate, recorder: &mut Recorder<'_, impl Meter>) -> LossFreeRate {
        let duration = self.confirming_trial;
        let Some(Throughput { lower_bound: start, .. }) = no_drop.throughput else {
            return LossFreeRate { duration, trial: None, limit: no_drop.limit };
        };
        let goal = Goal { exceed_ratio: 0.0, ..no_drop.goal.with_single_trial(duration) };
        let earlier_trials = recorder.measurements.len();
        let (Bounds { lower, upper }, ending) = self.descend(&goal, start, recorder);
        let trials = &recorder.measurements[earlier_trials..];
        let limit = match ending {
            Ok(()) => upper.map_or(no_drop.limit, |load| Limit::at(load, &goal, trials)),
            Err(Error::Device(Interrupted)) => Limit::Interrupted,
            Err(_) => Limit::Budget,
        };
        let trial = trials.iter().find(|trial| Some(trial.load) == lower).copied();
        LossFreeRate { duration, trial, limit }
    }

    /// Searches for the bounds of `goal` at or below `start`, without regard to earlier trials.
    fn descend(
        &self,
        goal: &Goal,
        start: f64,
        recorder: &mut Recorder<'_, impl Meter>,
    ) -> (Bounds, Result<(), Error<Interrupted>>) {
        let search = Search { max_load: start, ..self.search.clone() };
        let trial_time = recorder.measurements.iter().map(|trial| trial.duration).sum();
        recorder.is_confirming = true;
        let mut run =
            Run { search: &search, device: recorder, trials: Trials::default(), trial_time };
        let ending = run.run_stage(&[*goal], &[start]);
        (run.trials.bounds(goal), ending)
    }
}

impl Rates {
    /// Whether a signal ended the confirming trials.
    pub fn is_interrupted(&self) -> bool {
        self.loss_free.is_some_and(|rate| rate.limit == Limit::Interrupted)
    }
}

impl LossFreeRate {
    /// Frames per second; zero if no load was confirmed.
    pub(crate) fn per_second(&self) -> f64 {
        self.trial.map_or(0.0, |trial| trial.load)
    }
}

impl Limit {
    /// Attributes a load that missed a goal to the tester, if it caused at least half of the failed
    /// trials there.
    fn at(load: f64, goal: &Goal, trials: &[Measurement]) -> Self {
        let failed =
            || trials.iter().filter(|trial| trial.load == load && trial.exceeds(goal.loss_ratio));
        let faults: Vec<_> =
            failed().filter_map(|trial| trial.tester_fault(goal.loss_ratio)).collect();
        match faults.last() {
            Some(&fault) if 2 * faults.len() >= failed().count() => Self::Tester(load, fault),
            _ => Self::Device(load, worst_conditions(failed())),
        }
    }
}

fn worst_conditions<'a>(trials: impl Iterator<Item = &'a Measurement>) -> Option<Conditions> {
    trials.fold(None, |worst, trial| Conditions::worse_of(worst, Some(trial.conditions)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::simulated::SimulatedPath;
    use super::*;

    fn search_within(budget: u64, path: &mut SimulatedPath) -> Result<Rates, Error<Interrupted>> {
        let goals = vec![Goal::no_drop(), Goal::partial_drop()];
        let budget = Duration::from_secs(budget);
        let search = Search { goals, min_load: 1e3, max_load: 2e6, budget };
        RateSearch::new(search, CONFIRMING_TRIAL).run(&mut Recorder::new(path, "test"))
    }

    fn search(mut path: SimulatedPath) -> Rates {
        search_within(600, &mut path).unwrap()
    }

    proptest! {
        #[test]
        fn a_queue_does_not_raise_any_rate(capacity in 1.2e3..1e6, queue_ms in 0..5_000_u64) {
            let queue = Duration::from_millis(queue_ms);
            let rates = search(SimulatedPath { queue, ..SimulatedPath::shaper(capacity) });
            let loss_free = rates.loss_free.unwrap();
            prop_assert!((0.985..1.002).contains(&(loss_free.per_second() / capacity)));
            prop_assert!(matches!(loss_free.limit, Limit::Device(..)));
            for rate in rates.goals {
                let ratio = rate.throughput.unwrap().lower_bound / capacity;
                prop_assert!((0.985..1.01).contains(&ratio), "{ratio}");
            }
        }
    }

    #[test]
    fn rare_loss_meets_the_exceed_ratio_but_is_not_loss_free() {
        let rates = search(SimulatedPath { drop_interval: 3_000, ..SimulatedPath::shaper(2e3) });
        assert!(rates.goals[0].throughput.unwrap().lower_bound > 1.9e3, "{rates:?}");
        let LossFreeRate { trial, limit, .. } = rates.loss_free.unwrap();
        assert!(trial.is_none() && matches!(limit, Limit::Device(1e3, _)), "{rates:?}");
    }

    #[test]
    fn the_loss_free_rate_is_that_of_a_long_trial_without_loss() {
        let trial = search(SimulatedPath::shaper(67e3)).loss_free.unwrap().trial.unwrap();
        assert_eq!((trial.duration, trial.received), (CONFIRMING_TRIAL, trial.intended));
    }

    #[test]
    fn the_testers_limits_are_not_charged_to_the_device() {
        let fast_device = SimulatedPath::shaper(1e9);
        for (path, expected) in [
            (SimulatedPath { send_limit: 257e3, ..fast_device }, TesterFault::TooSlow),
            (SimulatedPath { receive_limit: 257e3, ..fast_device }, TesterFault::Dropped),
        ] {
            let rates = search(path);
            let loss_free = rates.loss_free.unwrap();
            assert!((253e3..258e3).contains(&loss_free.per_second()), "{rates:?}");
            for limit in rates.goals.iter().map(|rate| rate.limit).chain([loss_free.limit]) {
                std::assert_matches!(limit, Limit::Tester(_, fault) if fault == expected);
            }
        }
        assert_eq!(search(fast_device).loss_free.unwrap().limit, Limit::MaxLoad);
    }

    #[test]
    fn trials_wait_for_the_delay_of_the_path() {
        let delay = Duration::from_millis(700);
        let rates = search(SimulatedPath { delay, ..SimulatedPath::shaper(67e3) });
        assert!(rates.loss_free.unwrap().per_second() > 66e3, "{rates:?}");
    }

    #[test]
    fn an_unfinished_confirmation_keeps_the_results_of_the_goals() {
        let mut path = SimulatedPath::shaper(67e3);
        let complete = search_within(600, &mut path).unwrap();
        let almost = path.elapsed - Duration::from_secs(5);
        let interrupted =
            search(SimulatedPath { interrupt_at: almost, ..SimulatedPath::shaper(67e3) });
        assert!(interrupted.is_interrupted() && !complete.is_interrupted());
        let over_budget =
            search_within(almost.as_secs(), &mut SimulatedPath::shaper(67e3)).unwrap();
        assert_eq!(over_budget.loss_free.unwrap().limit, Limit::Budget);
        assert!(interrupted.goals == complete.goals && over_budget.goals == complete.goals);
    }

    #[test]
    fn an_early_interruption_gives_no_result() {
        let interrupt_at = Duration::from_secs(1);
        let mut path = SimulatedPath { interrupt_at, ..SimulatedPath::shaper(67e3) };
        std::assert_matches!(search_within(600, &mut path), Err(Error::Device(Interrupted)));
    }
}
