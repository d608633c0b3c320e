//! Judges the results against the user's thresholds.

use std::time::Duration;

use derive_more::Display;

use super::{Report, Row};
use crate::generator::units::scaled;
use crate::search::Limit;

/// What the device has to reach with each frame size.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Thresholds {
    /// The lowest throughput of one frame size, or of all others.
    pub throughput: Vec<(Option<u16>, MinRate)>,
    /// The highest mean latency at the throughput.
    pub latency: Option<Duration>,
    /// The highest loss at the highest load, in percent.
    pub loss: Option<f64>,
}

/// A threshold for the throughput.
#[derive(Clone, Copy, PartialEq, Debug, Display)]
pub enum MinRate {
    /// Percent of the line rate.
    #[display("{_0} % of the line rate")]
    Percent(f64),
    /// Frames per second.
    #[display("{}", scaled(*_0, "pps"))]
    Frames(f64),
    /// Bits per second, with the FCS.
    #[display("{}", scaled(*_0, "bit/s"))]
    Bits(f64),
}

/// Whether the device meets the thresholds, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Display)]
#[display(rename_all = "lowercase")]
pub enum Verdict {
    /// It meets all of them.
    Pass,
    /// The tester could not show whether it meets one.
    Inconclusive,
    /// It misses one.
    Fail,
}

impl Verdict {
    fn of(is_met: bool, is_certain: bool) -> Self {
        match (is_met, is_certain) {
            (true, _) => Self::Pass,
            (false, true) => Self::Fail,
            (false, false) => Self::Inconclusive,
        }
    }
}

impl Report {
    /// The worst verdict of any frame size; `None` without thresholds.
    pub fn verdict(&self) -> Option<Verdict> {
        let incomplete = self.is_interrupted && self.thresholds != Thresholds::default();
        let verdicts = self.rows.iter().filter_map(|row| self.verdict_of(row));
        verdicts.chain(incomplete.then_some(Verdict::Inconclusive)).max()
    }

    pub(super) fn verdict_of(&self, row: &Row) -> Option<Verdict> {
        self.judge(row).map(|(_, verdict)| verdict).max()
    }

    /// A row's verdict, with the quantities that cause it unless it is a pass.
    pub(super) fn result_of(&self, row: &Row) -> Option<String> {
        let verdict = self.verdict_of(row)?;
        let causes = self.judge(row).filter(|(_, own)| *own == verdict).map(|(name, _)| name);
        Some(match verdict {
            Verdict::Pass => verdict.to_string(),
            _ => format!("{verdict}: {}", Vec::from_iter(causes).join(", ")),
        })
    }

    /// The thresholds in words.
    pub(super) fn criteria(&self) -> Vec<String> {
        let Thresholds { throughput, latency, loss } = &self.thresholds;
        let rate = |(size, rate): &(Option<u16>, MinRate)| match size {
            Some(size) => format!("a throughput of at least {rate} with {size} bytes"),
            None => format!("a throughput of at least {rate}"),
        };
        let latency = latency.map(|time| format!("a mean latency of at most {time:?}"));
        let loss = loss.map(|percent| format!("a loss of at most {percent} % at the highest load"));
        throughput.iter().map(rate).chain(latency).chain(loss).collect()
    }

    fn judge(&self, row: &Row) -> impl Iterator<Item = (&'static str, Verdict)> {
        let Thresholds { throughput, latency, loss } = &self.thresholds;
        let of_size = |size| throughput.iter().rfind(|(other, _)| *other == size);
        let min_rate = of_size(Some(row.frame_size)).or_else(|| of_size(None));
        [
            ("throughput", min_rate.map(|(_, rate)| row.judge_throughput(*rate))),
            ("latency", latency.map(|limit| row.judge_latency(limit))),
            ("loss", loss.map(|limit| row.judge_loss(limit, self.procedure.max_load))),
        ]
        .into_iter()
        .filter_map(|(name, verdict)| Some((name, verdict?)))
    }
}

impl Row {
    fn judge_throughput(&self, rate: MinRate) -> Verdict {
        let required = match (rate, self.line_rate) {
            (MinRate::Percent(percent), Some(line_rate)) => line_rate * (percent / 100.0),
            (MinRate::Percent(_), None) => return Verdict::Inconclusive,
            (MinRate::Frames(rate), _) => rate,
            (MinRate::Bits(rate), _) => rate / 8.0 / f64::from(self.frame_size),
        };
        Verdict::of(self.throughput.per_second() >= required, self.is_devices_own())
    }

    fn judge_latency(&self, limit: Duration) -> Verdict {
        let limit_us = limit.as_secs_f64() * 1e6;
        match self.mean_latency() {
            // The device may be slower at its own throughput.
            Some(mean)
                if mean <= limit_us && matches!(self.throughput.limit, Limit::Tester(..)) =>
            {
                Verdict::Inconclusive
            }
            Some(mean) => Verdict::of(mean <= limit_us, !self.is_latency_disturbed()),
            None => Verdict::of(false, self.is_devices_own()),
        }
    }

    fn judge_loss(&self, limit: f64, max_load: Option<f64>) -> Verdict {
        let Some(trial) = self.loss_trials.first() else { return Verdict::Inconclusive };
        let is_highest =
            self.loss_starts_at_line_rate() || max_load == Some(trial.measurement.load);
        let is_exceeded = trial.percent() > limit;
        let has_whole_load = is_highest && trial.measurement.is_offered();
        Verdict::of(!is_exceeded && has_whole_load, is_exceeded && trial.remark().is_none())
    }

    fn is_devices_own(&self) -> bool {
        self.lower_bound_cause().is_none() && !self.is_disturbed()
    }
}
