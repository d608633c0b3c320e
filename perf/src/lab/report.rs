//! The report of `heddle lab`: one row per check, as aligned text or JSON.

use std::fmt;

use dataplane::columns;
use serde::Serialize;

pub use crate::machine::Machine;
use crate::spread::Spread;

pub(super) const BRIDGE: &str = "a Linux bridge";

/// The outcome of a scenario.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Report {
    /// The scenario's name.
    pub scenario: &'static str,
    /// The baseline, unless a check names another.
    pub peer: &'static str,
    /// The machine that ran the scenario.
    pub machine: Machine,
    /// One row per check, in the order in which they were made.
    pub rows: Vec<Row>,
    /// The duration of the scenario, in seconds.
    pub seconds: f64,
    /// The containers that stay until the lab is cancelled, with `--keep`.
    pub kept: Vec<Kept>,
}

/// A container that is kept for inspection.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Kept {
    /// The container's name in the scenario.
    pub container: String,
    /// The name of its namespace, for `ip netns exec`.
    pub netns: String,
}

/// The result of one check: whether it passed, and its measurements, if any.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Row {
    /// The name of the check.
    pub check: String,
    /// Whether the check passed.
    pub passed: bool,
    /// The reason for a failure, or a detail.
    pub note: String,
    /// heddle's measurement.
    pub heddle: Option<Figure>,
    /// The baseline's measurement, interleaved with heddle's.
    pub peer: Option<Figure>,
    /// The ratio of heddle to the baseline, per repeat.
    pub ratio: Option<Spread>,
}

/// A measured quantity.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Figure {
    /// The unit of `value`.
    pub unit: Unit,
    /// The median and range of the repeats.
    pub value: Spread,
    /// CPU seconds of the whole machine per gigabit moved, both ends' work included.
    pub cpu_seconds_per_gigabit: Option<f64>,
    /// TCP retransmissions, over all repeats.
    pub retransmissions: Option<u64>,
}

/// Units of figures.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    /// Gigabits (10^9 bits) of payload per second.
    GigabitsPerSecond,
    /// Microseconds.
    Microseconds,
    /// Times per second.
    PerSecond,
    /// Millions of packets per second.
    MegapacketsPerSecond,
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kernel, cores, load } = self;
        write!(f, "Linux {kernel}, {cores} cores")?;
        load.map_or(Ok(()), |load| write!(f, ", load {load:.2} before"))
    }
}

impl Report {
    /// Whether every check passed.
    pub fn passed(&self) -> bool {
        self.rows.iter().all(|row| row.passed)
    }
}

impl Row {
    /// Creates the result of a check that has no measurements.
    pub fn plain(check: impl Into<String>, passed: bool, note: impl Into<String>) -> Self {
        let (check, note) = (check.into(), note.into());
        Self { check, passed, note, heddle: None, peer: None, ratio: None }
    }

    fn cells(&self) -> [String; COLUMNS] {
        let format_figure =
            |figure: &Option<Figure>| figure.map_or(String::new(), |f| f.to_string());
        let unit = self.heddle.map_or("", |figure| figure.unit.symbol());
        let ratio = self.ratio.map_or(String::new(), |ratio| format!("{ratio:.2}"));
        let verdict = if self.passed { "ok" } else { "FAILED" };
        [
            self.check.clone(),
            verdict.to_owned(),
            format_figure(&self.heddle),
            format_figure(&self.peer),
            unit.to_owned(),
            ratio,
            self.cpu_cell(),
            self.note.clone(),
        ]
    }

    fn cpu_cell(&self) -> String {
        let costs = [self.heddle, self.peer].map(|figure| figure?.cpu_seconds_per_gigabit);
        let texts = costs.map(|cost| cost.map_or("-".to_owned(), |cost| format!("{cost:.3}")));
        if costs == [None; 2] { String::new() } else { texts.join(" / ") }
    }
}

impl Unit {
    /// The unit's symbol.
    pub fn symbol(self) -> &'static str {
        match self {
            Self::GigabitsPerSecond => "Gbit/s",
            Self::Microseconds => "µs",
            Self::PerSecond => "/s",
            Self::MegapacketsPerSecond => "Mpps",
        }
    }
}

/// Prints the median and range, without the unit.
impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let decimals = match self.unit {
            Unit::GigabitsPerSecond => 2,
            Unit::MegapacketsPerSecond => 3,
            Unit::Microseconds | Unit::PerSecond => 0,
        };
        write!(f, "{:.decimals$}", self.value)
    }
}

const COLUMNS: usize = 8;
const HEADINGS: [&str; COLUMNS] =
    ["check", "result", "heddle", "baseline", "unit", "ratio", "CPU s/Gbit", "note"];

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        columns::write_compact(f, HEADINGS, self.rows.iter().map(Row::cells))?;
        let Self { scenario, peer, machine, rows, seconds, kept } = self;
        let (total, failed) = (rows.len(), rows.iter().filter(|row| !row.passed).count());
        writeln!(
            f,
            "\nscenario {scenario}: {total} checks, {failed} failed, in {seconds:.1} s ({machine})\n\
             Values are median (min-max); ratios are computed per repeat; a / b is heddle / \
             baseline. Baseline, unless the check names another: {peer}."
        )?;
        for Kept { container, netns } in kept {
            writeln!(f, "kept: {container} is network namespace {netns}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lab_report_aligns_columns_and_counts_failures() {
        let value = Spread { median: 15.25, low: 15.0, high: 15.5 };
        let figure = Figure {
            unit: Unit::GigabitsPerSecond,
            value,
            cpu_seconds_per_gigabit: Some(0.0625),
            retransmissions: Some(0),
        };
        let tcp_row = Row {
            heddle: Some(figure),
            peer: Some(figure),
            ratio: Some(Spread { median: 1.0, low: 1.0, high: 1.0 }),
            ..Row::plain("TCP", true, "")
        };
        let machine = Machine { kernel: "6.18".to_owned(), cores: 2, load: Some(0.5) };
        let rows = vec![tcp_row, Row::plain("isolation, long name", false, "got through")];
        let report =
            Report { scenario: "bridge", peer: BRIDGE, machine, rows, seconds: 3.0, kept: vec![] };
        assert!(!report.passed());
        let text = report.to_string();
        let lines: Vec<&str> = text.lines().collect();
        let column_of = |line: &str, word: &str| line.find(word).unwrap();
        assert_eq!(column_of(lines[0], "result"), column_of(lines[1], "ok"));
        assert_eq!(column_of(lines[0], "heddle"), column_of(lines[1], "15.25 (15.00-15.50)"));
        assert_eq!(column_of(lines[0], "note"), column_of(lines[2], "got through"));
        assert!(lines[1].contains("Gbit/s  1.00 ") && lines[1].contains("0.062 / 0.062"));
        assert!(text.contains("2 checks, 1 failed, in 3.0 s (Linux 6.18, 2 cores, load 0.50"));
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!(json["rows"][0]["heddle"]["unit"], "gigabits_per_second");
    }
}
