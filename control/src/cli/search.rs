//! `heddle perf search`: throughput search for given loss ratios (RFC 9971).

use std::time::Duration;

use ::perf::document::{Better, Document, Figure, HEDDLE, Key};
use ::perf::generator::{Source, Trials};
use ::perf::search::{Error, Goal, Search, Throughput};
use clap::Args;
use config::units::{Interval, PacketRate};

use super::Failure;
use super::generate::{DeviceArgs, StreamArgs};
use super::lab::cancel_on_signals;
use super::perf::Output;

#[derive(Debug, Args)]
pub(super) struct SearchArgs {
    #[command(flatten)]
    devices: DeviceArgs,
    #[command(flatten)]
    stream: StreamArgs,
    /// Allowed loss ratio per trial, from 0 to below 1; repeatable. Default: 0 and 0.005.
    #[arg(long, value_name = "RATIO")]
    loss: Vec<f64>,
    /// The lowest rate to try.
    #[arg(long, value_name = "RATE", default_value = "1kpps")]
    from_rate: PacketRate,
    /// The highest rate to try. The generator must be able to reach it.
    #[arg(long, value_name = "RATE", default_value = "2Mpps")]
    to_rate: PacketRate,
    /// Maximum distance between the result's bounds, as a fraction of the upper bound.
    #[arg(long, value_name = "RATIO", default_value_t = 0.01)]
    width: f64,
    /// Duration of a final trial. Default: 500ms.
    #[arg(long, value_name = "DURATION")]
    trial: Option<Interval>,
    /// Total duration of the trials at one rate; ends early once the outcome is certain. Default:
    /// 21 trials.
    #[arg(long, value_name = "DURATION")]
    sum: Option<Interval>,
    /// Time limit for the whole search. Default: 10m.
    #[arg(long, value_name = "DURATION")]
    budget: Option<Interval>,
    /// Frames per burst.
    #[arg(long, value_name = "N", default_value_t = 1)]
    burst: u64,
    #[command(flatten)]
    output: Output,
}

pub(super) fn run(arguments: &SearchArgs) -> Result<(), Failure> {
    let cancel = cancel_on_signals()?;
    let search = arguments.search_config();
    let mut document = Document::new(std::env::args().skip(1));
    let source = Source::Stream(Box::new(arguments.stream.build_stream(&arguments.devices)?));
    let (result, conditions) = arguments.devices.with_bench(source, |bench| {
        let worker = None;
        let burst = arguments.burst;
        let mut trials = Trials { bench, worker, burst, cancel: &cancel, conditions: None };
        (search.run(&mut trials), trials.conditions)
    })?;
    if cancel.is_cancelled() {
        return Err(Failure::failed("cancelled"));
    }
    let result = result.map_err(|error| match error {
        Error::BadLoads { .. } | Error::BadGoal(_) => Failure::wrong(error.to_string()),
        _ => Failure::from_error(error),
    })?;
    for (goal, throughput) in search.goals.iter().zip(result) {
        let figures = throughput_figures(goal.loss_ratio, throughput);
        let with_conditions = |figure: Figure| match conditions {
            Some(conditions) => figure.under(conditions),
            None => figure,
        };
        document.figures.extend(figures.into_iter().map(with_conditions));
    }
    arguments.output.print_report(&document, &document)
}

/// The reported figures for one target loss ratio. The lower bound is zero if even the lowest rate
/// exceeds that ratio.
fn throughput_figures(loss_ratio: f64, result: Option<Throughput>) -> Vec<Figure> {
    let workload = format!("at most {} % lost", loss_ratio * 100.0);
    let to_mpps = |quantity, per_second: f64| {
        let key = Key::new("throughput", &workload, quantity, HEDDLE);
        Figure::new(key, "Mpps", Better::Higher, [per_second / 1e6])
    };
    let Some(Throughput { lower_bound, upper_bound, conditional }) = result else {
        return vec![to_mpps("lower bound", 0.0)];
    };
    let mut figures = vec![to_mpps("lower bound", lower_bound)];
    figures.extend(upper_bound.map(|load| to_mpps("upper bound", load)));
    figures.push(to_mpps("forwarded at the lower bound", conditional));
    figures
}

impl SearchArgs {
    fn search_config(&self) -> Search {
        let defaults = Goal::no_drop();
        let final_trial = self.trial.map_or(defaults.final_trial, Interval::duration);
        let goal_for = |loss_ratio: &f64| Goal {
            loss_ratio: *loss_ratio,
            width: self.width,
            initial_trial: defaults.initial_trial.min(final_trial),
            final_trial,
            duration_sum: self.sum.map_or(final_trial * 21, Interval::duration),
            ..defaults
        };
        let loss_ratios = if self.loss.is_empty() { &[0.0, 0.005][..] } else { &self.loss };
        Search {
            goals: loss_ratios.iter().map(goal_for).collect(),
            min_load: self.from_rate.packets_per_second() as f64,
            max_load: self.to_rate.packets_per_second() as f64,
            budget: self.budget.map_or(Duration::from_secs(600), Interval::duration),
        }
    }
}
