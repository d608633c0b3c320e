//! The pipeline report as aligned text. [`Report::document`] gives the machine-readable form.

use std::fmt;

use dataplane::columns;
use derive_more::Display;

use super::curves::Curves;
use super::instructions::Counted;
use super::scaling::Scaling;
use crate::document::{Conditions, MIN_CPU_SHARE, Origin};
use crate::spread::Repeats;

/// The results of the pipeline benchmark.
#[derive(Clone, PartialEq, Debug)]
pub struct Report {
    /// The machine and revision of the run.
    pub origin: Origin,
    /// The bytes that are read to evict the caches before each batch of a cold row.
    pub sweep_bytes: usize,
    /// The duration of the run, in seconds.
    pub seconds: f64,
    /// Cycles per packet.
    pub rows: Vec<Row>,
    /// Instructions per packet.
    pub instructions: Vec<Counted>,
    /// The measurements of cost against table size and port count.
    pub curves: Option<Curves>,
    /// The throughput of two workers compared with one.
    pub scaling: Vec<Scaling>,
}

/// The state of the CPU caches during a measurement.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Display)]
#[display(rename_all = "lowercase")]
pub enum Cache {
    /// Warm from the previous batch and from generating this one.
    Hot,
    /// Evicted between generating a batch and processing it.
    Cold,
}

/// The result of one workload at one batch size and cache state.
#[derive(Clone, PartialEq, Debug)]
pub struct Row {
    /// The workload's name.
    pub workload: &'static str,
    /// The pipeline steps of a packet, from its trace.
    pub steps: Vec<String>,
    /// The state of the caches.
    pub cache: Cache,
    /// Packets per batch.
    pub batch: usize,
    /// Packets per repeat.
    pub packets: usize,
    /// Cycles per packet from the received batch to the transmit arrays.
    pub clocks: Repeats,
    /// Cycles per packet including buffer allocation, copying, transmission and freeing; only with
    /// hot caches.
    pub clocks_with_ends: Option<Repeats>,
    /// Memory allocations per packet.
    pub allocations: f64,
    /// The scheduling conditions of the measuring thread.
    pub conditions: Conditions,
}

impl Report {
    /// Whether nothing was allocated per packet, and no instruction count has regressed.
    pub fn passed(&self) -> bool {
        self.failures().is_empty()
    }

    /// Whether every measuring thread had its core to itself.
    pub fn undisturbed(&self) -> bool {
        self.rows.iter().all(|row| row.conditions.undisturbed())
            && self.curves.as_ref().is_none_or(Curves::undisturbed)
            && self.scaling.iter().all(Scaling::undisturbed)
    }

    /// Describes how caches are evicted for cold rows.
    pub fn cold(&self) -> String {
        format!(
            "{} MiB, twice the last-level cache, are read before each loaded batch is processed",
            self.sweep_bytes >> 20
        )
    }

    /// One message per failure.
    pub fn failures(&self) -> Vec<String> {
        let allocation_failures = self.rows.iter().filter(|row| row.allocations > 0.0).map(|row| {
            let Row { workload, batch, allocations, .. } = row;
            format!("{workload} at batch {batch} allocates {allocations} times per packet")
        });
        let regressions = self.instructions.iter().filter_map(Counted::regression);
        allocation_failures.chain(regressions).collect()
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

const HEADINGS: [&str; 9] = [
    "workload",
    "cache",
    "batch",
    "cycles",
    "ns",
    "with I/O",
    "allocations",
    "CPU share",
    "stall µs",
];

impl Report {
    fn write_rows(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cycles_per_ns = self.origin.clocks_per_second as f64 / 1e9;
        columns::write_compact(f, HEADINGS, self.rows.iter().map(|row| row.cells(cycles_per_ns)))?;
        writeln!(
            f,
            "Cycles per packet: median (min-max). \"with I/O\" includes the generator and the sink."
        )?;
        self.trace_lines().try_for_each(|steps| writeln!(f, "{steps}"))?;
        writeln!(f)
    }

    /// A line for each workload: the steps of a packet.
    pub(super) fn trace_lines(&self) -> impl Iterator<Item = String> {
        let groups = self.rows.chunk_by(|row, next| row.workload == next.workload);
        let first_rows = groups.filter_map(<[Row]>::first).filter(|row| !row.steps.is_empty());
        first_rows.map(|row| format!("{}: {}", row.workload, row.steps.join(", ")))
    }
}

impl Row {
    fn cells(&self, cycles_per_ns: f64) -> [String; HEADINGS.len()] {
        let io_cycles = self.clocks_with_ends.iter().map(|io| format!("{:.1}", io.spread.median));
        let disturbed_suffix = if self.conditions.undisturbed() { "" } else { " DISTURBED" };
        [
            self.workload.to_owned(),
            self.cache.to_string(),
            self.batch.to_string(),
            self.clocks.spread.to_string(),
            format!("{:.1}", self.clocks.spread.median / cycles_per_ns),
            io_cycles.collect(),
            format!("{:.0}", self.allocations),
            format!("{:.3}{disturbed_suffix}", self.conditions.share),
            format!("{:.0}", self.conditions.longest_gap_us),
        ]
    }
}
