//! Formats the results of a search as the figures and notes of a report.

use std::fmt;

use super::measurement::MIN_TRIAL_FOR_GROWTH;
use super::rates::{CONFIRMING_TRIAL, GoalRate, Limit, LossFreeRate, Rates};
use super::{Goal, Throughput};
use crate::document::{Better, Document, Figure, HEDDLE, Key, Note};

const TABLE: &str = "throughput";

impl Rates {
    /// Adds the loss-free rate and then each goal's result to a report, with notes that mark them.
    pub fn add_to(&self, document: &mut Document) {
        document.figures.extend(self.loss_free.iter().flat_map(LossFreeRate::figures));
        for rate in &self.goals {
            let mark = |figure| self.conditions.into_iter().fold(figure, Figure::under);
            document.figures.extend(rate.figures().into_iter().map(mark));
            document.figures.push(rate.exceed_ratio());
        }
        let notes = self.notes().into_iter().map(|text| Note { table: TABLE.to_owned(), text });
        document.notes.extend(notes);
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::from_iter(self.loss_free.map(|rate| rate.to_string()));
        if !self.has_arrivals {
            notes.push("No frame arrived: check the cables, the addresses and --from.".to_owned());
        }
        for rate in self.goals.iter().filter(|rate| !matches!(rate.limit, Limit::Device(..))) {
            notes.push(format!("With {}: {}", rate.workload(), rate.limit));
        }
        notes.extend(self.goals.first().map(|rate| method_note(&rate.goal)));
        notes
    }
}

fn method_note(goal: &Goal) -> String {
    let Goal { final_trial, duration_sum, exceed_ratio, .. } = *goal;
    let queue_warning = if final_trial < MIN_TRIAL_FOR_GROWTH {
        " In such short trials, the device's queue can raise the result."
    } else {
        ""
    };
    format!(
        "The rows `at most` follow RFC 9971, with trials of {final_trial:?} and a duration sum of \
         {duration_sum:?}: {} % of the trials may lose more.{queue_warning}",
        exceed_ratio * 100.0
    )
}

impl GoalRate {
    fn workload(&self) -> String {
        format!("at most {} % lost", self.goal.loss_ratio * 100.0)
    }

    /// The lower bound is zero if even the minimum load misses the goal.
    fn figures(&self) -> Vec<Figure> {
        let workload = self.workload();
        let Some(Throughput { lower_bound, conditional, .. }) = self.throughput else {
            let zero = rate_figure(&workload, "lower bound", 0.0);
            return [zero].into_iter().chain(self.limit.figure(&workload)).collect();
        };
        let mut figures = vec![rate_figure(&workload, "lower bound", lower_bound)];
        figures.extend(self.limit.figure(&workload));
        figures.push(rate_figure(&workload, "forwarded at the lower bound", conditional));
        figures
    }

    fn exceed_ratio(&self) -> Figure {
        let key = Key::new(TABLE, &self.workload(), "exceed ratio", HEDDLE);
        Figure::new(key, "%", None, [self.goal.exceed_ratio * 100.0])
    }
}

impl LossFreeRate {
    /// The name of the quantity, which marks a short confirming trial.
    pub(crate) fn quantity(&self) -> &'static str {
        if self.duration < CONFIRMING_TRIAL { "rate of a short trial" } else { "loss-free rate" }
    }

    /// Whether the search ended before it had confirmed or refuted any rate.
    pub(crate) fn is_unknown(&self) -> bool {
        self.trial.is_none() && matches!(self.limit, Limit::Budget | Limit::Interrupted)
    }

    fn figures(&self) -> Vec<Figure> {
        if self.is_unknown() {
            return Vec::new();
        }
        let workload = format!("no loss in {:?}", self.duration);
        let rate = rate_figure(&workload, self.quantity(), self.per_second());
        [rate].into_iter().chain(self.limit.figure(&workload)).collect()
    }
}

impl fmt::Display for LossFreeRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { duration, trial, limit } = self;
        let Some(trial) = trial else { return write!(f, "No rate was confirmed. {limit}") };
        write!(f, "No frame was lost in {duration:?} at {:.0} frames/s. {limit}", trial.load)?;
        if *duration < CONFIRMING_TRIAL {
            write!(f, " A loss-free rate needs a trial of {CONFIRMING_TRIAL:?} or more.")?;
        }
        Ok(())
    }
}

impl Limit {
    fn figure(&self, workload: &str) -> Option<Figure> {
        match *self {
            Self::Device(load, conditions) => {
                let figure = rate_figure(workload, "upper bound", load);
                Some(conditions.into_iter().fold(figure, Figure::under))
            }
            Self::Tester(load, _) => Some(rate_figure(workload, "tester's limit", load)),
            Self::MaxLoad | Self::Budget | Self::Interrupted => None,
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Device(load, conditions) => {
                write!(f, "At {load:.0} frames/s, the device lost frames or its queue grew")?;
                match conditions.filter(|conditions| !conditions.undisturbed()) {
                    Some(disturbed) => {
                        write!(f, ", but the tester had only {:.3} of its core.", disturbed.share)
                    }
                    None => write!(f, "."),
                }
            }
            Self::Tester(load, fault) => {
                write!(f, "At {load:.0} frames/s, the tester {fault}; the device may be faster.")
            }
            Self::MaxLoad => write!(f, "The highest rate to try passed; the device may be faster."),
            Self::Budget => write!(f, "The time budget ended the confirming trials."),
            Self::Interrupted => write!(f, "The confirming trials were interrupted."),
        }
    }
}

fn rate_figure(workload: &str, quantity: &str, per_second: f64) -> Figure {
    let key = Key::new(TABLE, workload, quantity, HEDDLE);
    Figure::new(key, "Mpps", Better::Higher, [per_second / 1e6])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::simulated::SimulatedPath;
    use super::super::{RateSearch, Recorder, Search};
    use super::*;

    fn report(mut path: SimulatedPath, confirming_trial: Duration) -> Document {
        let budget = Duration::from_secs(600);
        let search = Search { goals: vec![Goal::no_drop()], min_load: 1e3, max_load: 2e6, budget };
        let search = RateSearch::new(search, confirming_trial);
        let mut document = Document::new(["perf", "search"]);
        search.run(&mut Recorder::new(&mut path, "test")).unwrap().add_to(&mut document);
        document
    }

    fn quantities(document: &Document) -> Vec<&str> {
        document.figures.iter().map(|figure| &*figure.key.quantity).collect()
    }

    #[test]
    fn the_loss_free_rate_precedes_the_figures_of_rfc_9971() {
        let document = report(SimulatedPath::shaper(67e3), CONFIRMING_TRIAL);
        let goal = ["lower bound", "upper bound", "forwarded at the lower bound", "exceed ratio"];
        assert_eq!(quantities(&document), [&["loss-free rate", "upper bound"], &goal[..]].concat());
    }

    #[test]
    fn a_short_trial_and_the_testers_limit_are_marked() {
        let path = SimulatedPath { send_limit: 67e3, ..SimulatedPath::shaper(1e6) };
        let document = report(path, Duration::from_secs(9));
        assert_eq!(quantities(&document)[..2], ["rate of a short trial", "tester's limit"]);
        assert!(!quantities(&document).contains(&"upper bound"), "{document}");
        assert!(document.to_string().contains("the tester could not send that fast"), "{document}");
    }
}
