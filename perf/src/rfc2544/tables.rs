//! The three tables of a report, and its text form.

use std::fmt;

use dataplane::columns::{self, Column, GAP};

use super::{LATENCY_NAMES, LossTrial, Report, Row};
use crate::search::Limit;

pub(super) struct Table {
    pub title: &'static str,
    pub headings: Vec<&'static str>,
    pub rows: Vec<Vec<String>>,
}

const FRAME_SIZE: &str = "bytes with FCS";
const OF_LINE_RATE: &str = "% of line rate";
const REMARK: &str = "remark";
const UNKNOWN: &str = "-";

impl Report {
    /// The tables of throughput, latency and frame loss rate.
    pub(super) fn tables(&self) -> [Table; 3] {
        let loss_cells =
            |row: &Row| Vec::from_iter(row.loss_trials.iter().map(|trial| row.loss_cells(trial)));
        [
            Table {
                title: "Throughput",
                headings: vec![FRAME_SIZE, "frames/s", "Mbit/s", "line rate", OF_LINE_RATE, REMARK],
                rows: self.rows.iter().map(Row::throughput_cells).collect(),
            },
            Table {
                title: "Latency at the throughput, µs",
                headings: [FRAME_SIZE].into_iter().chain(LATENCY_NAMES).collect(),
                rows: self.rows.iter().map(Row::latency_cells).collect(),
            },
            Table {
                title: "Frame loss rate",
                headings: vec![
                    FRAME_SIZE,
                    "offered/s",
                    OF_LINE_RATE,
                    "sent",
                    "lost",
                    "% lost",
                    REMARK,
                ],
                rows: self.rows.iter().flat_map(loss_cells).collect(),
            },
        ]
    }
}

impl Row {
    fn throughput_cells(&self) -> Vec<String> {
        let rate = self.throughput.per_second();
        vec![
            self.frame_size.to_string(),
            format!("{rate:.0}"),
            format!("{:.2}", self.megabits()),
            cell(self.line_rate, 0),
            cell(self.percent_of_line_rate(rate), 2),
            self.remark().unwrap_or_default(),
        ]
    }

    /// Why the throughput may not be the device's own.
    pub(super) fn remark(&self) -> Option<String> {
        let (limit, rate) = (self.throughput.limit, self.throughput.per_second());
        match limit {
            Limit::MaxLoad if self.line_rate == Some(rate) => None,
            Limit::Device(_, conditions)
                if rate > 0.0 && conditions.is_none_or(|found| found.undisturbed()) =>
            {
                None
            }
            _ => Some(limit.to_string()),
        }
    }

    fn latency_cells(&self) -> Vec<String> {
        let values = self.latencies().map_or([None; 5], |values| values.map(Some));
        let cells = values.map(|value| cell(value, 1));
        [self.frame_size.to_string()].into_iter().chain(cells).collect()
    }

    fn loss_cells(&self, trial: &LossTrial) -> Vec<String> {
        let offered = trial.measurement.offered_load();
        vec![
            self.frame_size.to_string(),
            format!("{offered:.0}"),
            cell(self.percent_of_line_rate(offered), 2),
            trial.measurement.sent.to_string(),
            trial.measurement.device_lost().to_string(),
            format!("{:.4}", trial.percent()),
            trial.remark().unwrap_or_default(),
        ]
    }
}

fn cell(value: Option<f64>, decimals: usize) -> String {
    value.map_or(UNKNOWN.to_owned(), |value| format!("{value:.decimals$}"))
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Table { title, headings, rows } in self.tables() {
            let to_column = |heading: &&str| Column {
                heading: (*heading).to_owned(),
                right_aligned: *heading != REMARK,
            };
            writeln!(f, "== {title} ==")?;
            columns::write(f, &Vec::from_iter(headings.iter().map(to_column)), GAP, &rows)?;
            writeln!(f)?;
        }
        for (heading, statements) in self.statements() {
            writeln!(f, "{heading}:")?;
            statements.iter().try_for_each(|statement| writeln!(f, "- {statement}"))?;
        }
        Ok(())
    }
}
