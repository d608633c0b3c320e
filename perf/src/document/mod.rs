//! The report format of all `heddle perf` commands: a flat list of figures with all their repeats,
//! and the machine they were measured on. Tables, plots and diffs are derived from it.
//!
//! A figure is identified by its [`Key`]. Subjects measured with interleaved repeats have keys that
//! differ only in [`Key::subject`], and the same number of values, so their ratio is taken
//! pairwise.

mod bars;
pub mod diff;
mod file;
mod html;
mod number;
mod origin;
mod pair;
mod plot;
mod ratios;
mod text;

use serde::{Deserialize, Serialize};

use crate::machine::Machine;
use crate::spread::Spread;

pub use file::Error;
pub(crate) use html::page;
pub(crate) use origin::disturbance_text;
pub use pair::Pair;
pub(crate) use plot::{Axes, Line, Plot};

/// The format version of a [`Document`]. It is raised when readers have to change.
pub const SCHEMA: &str = "heddle-perf/1";

/// A measurement is marked as disturbed (unreliable) if its thread got less than this fraction of
/// its core's time.
pub const MIN_CPU_SHARE: f64 = 0.98;

/// The axis name of a latency distribution, on which [`Point::value`] is a percentile such as 99.9.
pub const PERCENTILE: &str = "percentile";

/// The name of heddle as a system under test. All other systems are compared with it.
pub const HEDDLE: &str = "heddle";

/// The report of one run of a `heddle perf` command.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Document {
    /// The format version: `heddle-perf/1`.
    pub schema: String,
    /// The command line, without the path of its program.
    pub command: Vec<String>,
    /// The machine, time and heddle revision of the run.
    pub origin: Origin,
    /// Duration of the run, in seconds.
    pub seconds: f64,
    /// The measurements, in display order.
    pub figures: Vec<Figure>,
    /// Subjects that could not be measured on this machine.
    pub unavailable: Vec<Unavailable>,
    /// Notes on the tables, such as the method and which threads shared a core.
    #[serde(default)]
    pub notes: Vec<Note>,
}

/// The environment of a run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Origin {
    /// Kernel, core count and load average before the run.
    pub machine: Machine,
    /// The processor's name.
    pub processor: String,
    /// Frequency of the time-stamp counter, in Hz.
    pub clocks_per_second: u64,
    /// The revision of heddle.
    pub commit: String,
    /// Seconds since 1970 (UTC) at the start.
    pub started: u64,
}

/// The identity of a figure.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Key {
    /// The heading of its table: `pipeline`, `tcp`, `small packets`.
    pub table: String,
    /// The workload: `bridge-learned-1k, hot, batch 256`.
    pub workload: String,
    /// The measured quantity: `throughput`, `zero-loss rate`, `instructions per packet`.
    pub quantity: String,
    /// The system under test: `heddle`, or the name of a baseline.
    pub subject: String,
    /// The figure's position on a curve, if it is part of one.
    pub at: Option<Point>,
}

/// A position on the horizontal axis of a curve.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Point {
    /// The name of the axis: `MACs`, `percentile`.
    pub axis: String,
    /// The value on that axis.
    pub value: f64,
}

/// One measured quantity.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Figure {
    /// The figure's identity.
    #[serde(flatten)]
    pub key: Key,
    /// The unit: `Gbit/s`, `µs`, `clocks` (TSC cycles).
    pub unit: String,
    /// Whether higher or lower values are better, if either is.
    pub better: Option<Better>,
    /// The value of each repeat, in order; at least one.
    pub values: Vec<f64>,
    /// The target, in the figure's unit. On a baseline's figure: the target ratio of heddle to it.
    pub target: Option<f64>,
    /// A fixed value for comparison. It was not measured in this run, so no ratio is computed.
    pub reference: Option<Reference>,
    /// CPU seconds of the whole machine per unit of work, such as `Gbit`.
    pub cpu: Option<Cost>,
    /// Scheduling conditions of the measured thread.
    pub conditions: Option<Conditions>,
    /// The disturbance of the measurement. If set, the values should not be quoted.
    pub disturbed: Option<String>,
}

/// The direction in which a quantity improves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Better {
    /// Lower is better: cycles, memory, latency.
    Lower,
    /// Higher is better: throughput.
    Higher,
}

/// A fixed value that was not measured in this run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Reference {
    /// The source of the value: `committed` for a committed instruction count.
    pub subject: String,
    /// In the figure's unit.
    pub value: f64,
}

/// The CPU cost of a unit of work.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Cost {
    /// CPU seconds.
    pub seconds: f64,
    /// The unit of work: `Gbit`, `million packets`.
    pub per: String,
}

/// Scheduling conditions of a thread during a measurement.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Conditions {
    /// CPU time divided by the time in which the thread was runnable.
    pub share: f64,
    /// The longest stall, in microseconds.
    pub longest_gap_us: f64,
}

/// A subject that can't be measured here.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Unavailable {
    /// The table in which it is missing.
    pub table: String,
    /// The subject's name.
    pub subject: String,
    /// The requirement that this machine does not meet.
    pub reason: String,
}

/// A note on a table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Note {
    /// The table that it belongs to.
    pub table: String,
    /// The text of the note.
    pub text: String,
}

impl Document {
    /// Creates an empty report of a run that starts now on this machine. `command` is the program's
    /// arguments. The caller sets [`Self::seconds`] at the end.
    pub fn new<T: Into<String>>(command: impl IntoIterator<Item = T>) -> Self {
        Self {
            schema: SCHEMA.to_owned(),
            command: command.into_iter().map(Into::into).collect(),
            origin: Origin::current(),
            seconds: 0.0,
            figures: Vec::new(),
            unavailable: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// The headings of all tables, in the order in which they are shown.
    pub fn tables(&self) -> Vec<&str> {
        let groups = group_by(&self.figures, |figure| &figure.key.table);
        groups.iter().map(|table| &*table[0].key.table).collect()
    }

    /// Looks up a measurement by its key.
    pub fn figure(&self, key: &Key) -> Option<&Figure> {
        self.figures.iter().find(|figure| figure.key == *key)
    }

    fn figures_of(&self, table: &str) -> impl Iterator<Item = &Figure> {
        self.figures.iter().filter(move |figure| figure.key.table == table)
    }

    fn notes_of(&self, table: &str) -> impl Iterator<Item = &str> {
        self.notes.iter().filter(move |note| note.table == table).map(|note| &*note.text)
    }
}

/// Groups the figures that have equal keys, in the order in which the keys first appear.
fn group_by<'a, K: PartialEq>(
    figures: impl IntoIterator<Item = &'a Figure>,
    key: impl Fn(&'a Figure) -> K,
) -> Vec<Vec<&'a Figure>> {
    let mut groups: Vec<Vec<&Figure>> = Vec::new();
    for figure in figures {
        match groups.iter_mut().find(|group| key(group[0]) == key(figure)) {
            Some(group) => group.push(figure),
            None => groups.push(vec![figure]),
        }
    }
    groups
}

impl Key {
    /// Creates the key of a figure that is not on a curve.
    pub fn new(table: &str, workload: &str, quantity: &str, subject: &str) -> Self {
        let [table, workload, quantity, subject] =
            [table, workload, quantity, subject].map(str::to_owned);
        Self { table, workload, quantity, subject, at: None }
    }

    /// Whether both keys name the same measurement, possibly of different systems under test.
    pub fn is_beside(&self, other: &Self) -> bool {
        // The workload is compared first, because it differs most often.
        self.workload == other.workload
            && self.quantity == other.quantity
            && self.at == other.at
            && self.table == other.table
    }
}

impl Figure {
    /// Creates a figure without a target or reference.
    pub fn new(
        key: Key,
        unit: &str,
        better: impl Into<Option<Better>>,
        values: impl IntoIterator<Item = f64>,
    ) -> Self {
        Self {
            key,
            unit: unit.to_owned(),
            better: better.into(),
            values: values.into_iter().collect(),
            target: None,
            reference: None,
            cpu: None,
            conditions: None,
            disturbed: None,
        }
    }

    /// Records the scheduling conditions of the measurement, and marks it as disturbed if its
    /// thread's CPU share was too low.
    #[must_use]
    pub fn under(self, conditions: Conditions) -> Self {
        let disturbed = self.disturbed.or_else(|| conditions.disturbance());
        Self { conditions: Some(conditions), disturbed, ..self }
    }

    /// The median, minimum and maximum of the repeats.
    pub fn spread(&self) -> Option<Spread> {
        Spread::of(self.values.iter().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn figure(subject: &str, values: &[f64]) -> Figure {
        let key = Key::new("tcp", "one stream", "throughput", subject);
        Figure::new(key, "Gbit/s", Better::Higher, values.iter().copied())
    }

    /// A report that uses every field, with text that needs HTML escaping.
    pub(super) fn document() -> Document {
        let cost = |seconds| Some(Cost { seconds, per: "Gbit".to_owned() });
        let heddle = Figure { cpu: cost(0.0625), ..figure(HEDDLE, &[14.0, 15.0, 16.0]) };
        let bridge = figure("Linux bridge", &[15.0, 15.0, 15.5]);
        let bridge = Figure { cpu: cost(0.067), target: Some(0.97), ..bridge };
        let mut document = Document::new(["perf", "compare", "<script>"]);
        document.figures = vec![heddle, bridge, figure("<b>OVS</b>", &[0.4, 0.5, 0.4])];
        document.figures.push_mut(figure("bare forwarder", &[2.0])).key.workload = "64 B".into();
        document.figures.extend(latency_figures(HEDDLE, 40.0));
        let last = document.figures.pop().unwrap();
        document.figures.push(last.under(Conditions { share: 0.5, longest_gap_us: 257.0 }));
        document.figures.extend(latency_figures("Linux bridge", 5.4));
        let [table, subject, reason] = ["tcp", "IPVS", "no module ip_vs"].map(str::to_owned);
        document.unavailable.push(Unavailable { table: table.clone(), subject, reason });
        document.notes.push(Note { table, text: "Generator & sink share a core.".to_owned() });
        document
    }

    fn latency_figures(subject: &str, microseconds: f64) -> impl Iterator<Item = Figure> {
        [50.0, 90.0, 99.0, 99.9].into_iter().zip(1_u8..).map(move |(value, nth)| {
            let at = Some(Point { axis: PERCENTILE.to_owned(), value });
            let key = Key { at, ..Key::new("latency", "UDP, half load", "round trip", subject) };
            let rtt_us = microseconds * f64::from(nth * nth);
            Figure::new(key, "µs", Better::Lower, [rtt_us, rtt_us * 1.25, rtt_us * 0.9])
        })
    }

    #[test]
    fn committed_schema_matches_the_types() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/report.schema.json");
        let schema = schemars::schema_for!(Document);
        let generated = serde_json::to_string_pretty(&schema).unwrap() + "\n";
        if std::env::var_os("HEDDLE_BLESS").is_some() {
            std::fs::write(path, &generated).unwrap();
        }
        let committed = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            committed == generated,
            "{path} differs from the types. If the types are right, run this test with HEDDLE_BLESS=1, \
             and raise the number in SCHEMA if programs that read reports have to change."
        );
    }

    #[test]
    fn tables_are_listed_in_insertion_order() {
        assert_eq!(document().tables(), ["tcp", "latency"]);
    }
}
