//! The pipeline report as aligned text. [`Report::document`] gives the machine-readable form.

use std::fmt;

use dataplane::columns;

use super::curves::Curves;
use super::instructions::Counted;
use super::scaling::Scaling;
use crate::document::{Conditions, MIN_CPU_SHARE, Origin};
use crate::spread::Repeats;

/// Everything that was measured.
#[derive(Clone, PartialEq, Debug)]
pub struct Report {
    /// Where, and by which heddle.
    pub origin: Origin,
    /// Bytes that are read between copying a batch in and walking it, in a cold row.
    pub sweep_bytes: usize,
    /// How long all of it took.
    pub seconds: f64,
    /// Clocks per packet.
    pub rows: Vec<Row>,
    /// Instructions per packet.
    pub instructions: Vec<Counted>,
    /// How cost grows.
    pub curves: Option<Curves>,
    /// Two workers against one.
    pub scaling: Vec<Scaling>,
}

/// Whether caches were swept.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cache {
    /// As the last batch, and the copying in of this one, left them.
    Hot,
    /// Swept after a batch was copied in and before it was walked.
    Cold,
}

impl fmt::Display for Cache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Hot { "hot" } else { "cold" })
    }
}

/// A workload at one batch size.
#[derive(Clone, PartialEq, Debug)]
#[allow(deprecated, reason = "the released field `vpp` keeps its type, also in derived code")]
pub struct Row {
    /// The workload's name.
    pub workload: &'static str,
    /// The steps of a packet, as its walk told them.
    pub steps: Vec<String>,
    /// Hot or cold.
    pub cache: Cache,
    /// Packets of a batch.
    pub batch: usize,
    /// Packets of a repeat.
    pub packets: usize,
    /// Clocks per packet from the batch to the transmit arrays.
    pub clocks: Repeats,
    /// Clocks per packet with taking a slot, copying in, sending and freeing; hot only.
    pub clocks_with_ends: Option<Repeats>,
    /// Memory allocations per packet.
    pub allocations: f64,
    /// How undisturbed the measuring was.
    pub conditions: Conditions,
    /// Always `None`.
    #[deprecated(note = "the constant VPP figures were removed")]
    pub vpp: Option<super::workload::Vpp>,
    /// The clocks to reach.
    pub target: Option<f64>,
}

impl Report {
    /// Whether nothing was allocated per packet, and no instruction count has regressed.
    pub fn passed(&self) -> bool {
        self.failures().is_empty()
    }

    /// Whether no row was disturbed by others.
    pub fn undisturbed(&self) -> bool {
        self.rows.iter().all(|row| row.conditions.undisturbed())
            && self.curves.as_ref().is_none_or(Curves::undisturbed)
            && self.scaling.iter().all(Scaling::undisturbed)
    }

    /// What a cold row means.
    pub fn cold(&self) -> String {
        format!(
            "{} MiB, twice the last-level cache, are read before each loaded batch is processed",
            self.sweep_bytes >> 20
        )
    }

    /// A sentence for everything that failed.
    pub fn failures(&self) -> Vec<String> {
        let allocating = self.rows.iter().filter(|row| row.allocations > 0.0).map(|row| {
            let Row { workload, batch, allocations, .. } = row;
            format!("{workload} at batch {batch} allocates {allocations} times per packet")
        });
        let regressed = self.instructions.iter().filter_map(Counted::failure);
        allocating.chain(regressed).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\nCold: {}.\n", self.origin, self.cold())?;
        if !self.rows.is_empty() {
            self.write_rows(f)?;
        }
        if !self.instructions.is_empty() {
            let lines = self.instructions.iter().map(Counted::cells);
            columns::write_compact(f, Counted::HEADINGS, lines)?;
        }
        if let Some(curves) = &self.curves {
            writeln!(f, "{curves}")?;
        }
        for scaling in &self.scaling {
            writeln!(f, "{scaling}")?;
        }
        if !self.undisturbed() {
            writeln!(
                f,
                "Disturbed: a measuring thread had less than {MIN_CPU_SHARE} of its core."
            )?;
        }
        self.failures().iter().try_for_each(|failure| writeln!(f, "FAILED: {failure}"))
    }
}

const HEADINGS: [&str; 10] = [
    "workload",
    "cache",
    "batch",
    "cycles",
    "ns",
    "with I/O",
    "target",
    "allocations",
    "CPU share",
    "stall µs",
];

impl Report {
    fn write_rows(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let clocks_per_ns = self.origin.clocks_per_second as f64 / 1e9;
        columns::write_compact(f, HEADINGS, self.rows.iter().map(|row| row.cells(clocks_per_ns)))?;
        writeln!(
            f,
            "Cycles per packet: median (min-max). \"with I/O\" includes the generator and the sink."
        )?;
        self.steps().try_for_each(|steps| writeln!(f, "{steps}"))?;
        writeln!(f)
    }

    /// A line for each workload: the steps of a packet.
    pub(super) fn steps(&self) -> impl Iterator<Item = String> {
        let groups = self.rows.chunk_by(|row, next| row.workload == next.workload);
        let firsts = groups.filter_map(<[Row]>::first).filter(|row| !row.steps.is_empty());
        firsts.map(|row| format!("{}: {}", row.workload, row.steps.join(", ")))
    }
}

impl Row {
    fn cells(&self, clocks_per_ns: f64) -> [String; HEADINGS.len()] {
        let ends = self
            .clocks_with_ends
            .as_ref()
            .map_or(String::new(), |ends| format!("{:.1}", ends.spread.median));
        let target = self.target.map_or(String::new(), |target| format!("{target:.0}"));
        let mark = if self.conditions.undisturbed() { "" } else { " DISTURBED" };
        [
            self.workload.to_owned(),
            self.cache.to_string(),
            self.batch.to_string(),
            self.clocks.spread.to_string(),
            format!("{:.1}", self.clocks.spread.median / clocks_per_ns),
            ends,
            target,
            format!("{:.0}", self.allocations),
            format!("{:.3}{mark}", self.conditions.share),
            format!("{:.0}", self.conditions.longest_gap_us),
        ]
    }
}
