//! `heddle perf`.

use std::fmt;
use std::path::PathBuf;
use std::time::Instant;

use ::perf::compare;
use ::perf::document::diff::Diff;
use ::perf::document::{self, Document};
use ::perf::lab::Cancel;
use ::perf::pipeline::{self, Error, Instructions, Options};
use clap::{Args, Subcommand};

use super::generate::Generate;
use super::lab::{cancel_on_signals, own_path};
use super::search::SearchKeys;
use super::{Failure, print};

#[derive(Debug, Subcommand)]
pub(super) enum Perf {
    /// Measure what the walk costs, per packet: clocks, allocations and instructions.
    ///
    /// Ports are in memory and one core is pinned, so that nothing but heddle's own work is
    /// measured. The walk is the one that `heddle run` uses.
    Pipeline(Pipeline),
    /// Send frames by a device, and judge what arrives at another one: loss, order, damage and latency.
    Gen(Box<Generate>),
    /// Find the rate that gets through from one device to another without a loss, and that with half a percent.
    ///
    /// The method is that of RFC 9971: trials at rates that are chosen by what came before, until the bounds are close.
    Search(Box<SearchKeys>),
    /// Compare heddle with what a user would pick instead, and measure all that there are targets for.
    ///
    /// The same topology and traffic go through heddle and through each peer that this machine has, by turns, in
    /// namespaces that are made for it and removed again. It takes under 20 minutes, with --quick under two.
    Compare(Compare),
    /// Measure rate limits: the TCP rate under a limit, and what a flooding container costs the others.
    ///
    /// Run it on an idle machine. It takes 5 to 15 minutes, with --quick under one.
    ///
    /// Exit codes: 0 every median meets its target, 1 one does not. With --quick, targets are shown but not enforced.
    Limits(Limits),
    /// Say what got better or worse between two reports, beyond the noise.
    ///
    /// A figure counts as changed when all its repeats lie above, or all below, those of the other
    /// report: pure chance does that with five against five once in 126 times. Where both reports
    /// have a peer that was measured by turns with heddle, ratios to that peer are compared.
    /// Instructions and allocations count as soon as they differ.
    ///
    /// Exit codes: 0 nothing got worse, 1 something did, 2 a file is no report that this heddle reads.
    Diff(DiffKeys),
}

#[derive(Debug, Args)]
pub(super) struct Compare {
    /// Names of tables: packets, tcp, services, hosts, changes, pipeline; all by default.
    #[arg(value_parser = table)]
    pub(super) tables: Vec<String>,
    /// Measure briefly and once: it shows that all of it works, and gives no figures to be quoted.
    #[arg(long)]
    pub(super) quick: bool,
    #[command(flatten)]
    pub(super) output: Output,
}

#[derive(Debug, Args)]
pub(super) struct Limits {
    /// Measure briefly and once, as a smoke test: the figures are not reliable.
    #[arg(long)]
    pub(super) quick: bool,
    #[command(flatten)]
    pub(super) output: Output,
}

fn table(name: &str) -> Result<String, String> {
    let known = compare::tables().any(|known| known == name);
    let names = || compare::tables().collect::<Vec<_>>().join(", ");
    if known { Ok(name.to_owned()) } else { Err(format!("expected one of {}", names())) }
}

#[derive(Debug, Args)]
pub(super) struct DiffKeys {
    /// The report.json of the earlier run.
    #[arg(value_name = "OLD.json")]
    pub(super) old: PathBuf,
    /// The report.json of the later run.
    #[arg(value_name = "NEW.json")]
    pub(super) new: PathBuf,
    /// Print the differences as JSON.
    #[arg(long)]
    pub(super) json: bool,
}

/// Where the figures of a measurement go.
#[derive(Debug, Args)]
pub(super) struct Output {
    /// Print the report as JSON, which perf/report.schema.json in heddle's source describes.
    #[arg(long)]
    pub(super) json: bool,
    /// Also write report.json, for `heddle perf diff`, and report.html, a page with plots, into this
    /// directory.
    #[arg(long, value_name = "DIR")]
    pub(super) report: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(super) struct Pipeline {
    /// Names of workloads; all by default.
    pub(super) workloads: Vec<String>,
    /// Packets in a batch, from 1 to 256; may be given several times. 1, 4, 16, 64 and 256 by
    /// default.
    #[arg(long, value_name = "N")]
    pub(super) batch: Vec<usize>,
    /// Repeats of each row, of which the median counts; 11 by default.
    #[arg(long, value_name = "N")]
    pub(super) repeats: Option<usize>,
    /// Packets of a repeat; 32768 by default.
    #[arg(long, value_name = "N")]
    pub(super) packets: Option<usize>,
    /// Batches of a repeat with cold caches; 4 by default.
    #[arg(long, value_name = "N")]
    pub(super) sweeps: Option<usize>,
    /// The core to pin to; 1 by default.
    #[arg(long, value_name = "CORE")]
    pub(super) core: Option<usize>,
    /// Measure no clocks.
    #[arg(long)]
    pub(super) no_clocks: bool,
    /// Count instructions by valgrind's callgrind, and compare them with the counts in this file:
    /// a regression of more than 3 % is a failure.
    #[arg(long, value_name = "FILE")]
    pub(super) instructions: Option<PathBuf>,
    /// Write the new counts into the file of --instructions.
    #[arg(long, requires = "instructions")]
    pub(super) bless: bool,
    /// Measure how cost grows with ports and learned addresses.
    #[arg(long)]
    pub(super) curves: bool,
    /// Measure two workers against one; the second is pinned to the next core.
    #[arg(long)]
    pub(super) scaling: bool,
    #[command(flatten)]
    pub(super) output: Output,
    /// Do the fixed work of one workload, for callgrind around this process.
    #[arg(long, hide = true, value_name = "WORKLOAD", exclusive = true)]
    pub(super) under_callgrind: Option<String>,
}

/// Measures the pipeline, and shows what came out.
pub(super) fn pipeline(arguments: Pipeline) -> Result<(), Failure> {
    if let Some(workload) = &arguments.under_callgrind {
        return Ok(pipeline::under_callgrind(workload)?);
    }
    let (output, options) = arguments.split();
    let report = pipeline::run(&options)?;
    output.show(&report.document(std::env::args().skip(1)), &report)?;
    if report.passed() { Ok(()) } else { Err(Failure::failed(report.failures().join("\n"))) }
}

/// Measures heddle beside its peers, and shows what came out.
pub(super) fn compare(arguments: Compare) -> Result<(), Failure> {
    let Compare { tables, quick, output } = arguments;
    let cancel = Cancel::new();
    cancel_on_signals(&cancel)?;
    let options = compare::Options { heddle: own_path()?, tables, quick };
    let (started, mut document) = (Instant::now(), Document::new(std::env::args().skip(1)));
    compare::run(&options, &cancel, &mut document)?;
    document.seconds = started.elapsed().as_secs_f64();
    output.show(&document, &document)
}

/// Measures rate limits and shows the figures; fails if one misses its target.
pub(super) fn limits(arguments: Limits) -> Result<(), Failure> {
    let Limits { quick, output } = arguments;
    let cancel = Cancel::new();
    cancel_on_signals(&cancel)?;
    let options = compare::Options { heddle: own_path()?, tables: Vec::new(), quick };
    let (started, mut document) = (Instant::now(), Document::new(std::env::args().skip(1)));
    let missed = compare::limits(&options, &cancel, &mut document)?;
    document.seconds = started.elapsed().as_secs_f64();
    output.show(&document, &document)?;
    if quick || missed.is_empty() { Ok(()) } else { Err(Failure::failed(missed.join("\n"))) }
}

/// Shows what differs between two reports; fails if anything got worse.
pub(super) fn diff(arguments: &DiffKeys) -> Result<(), Failure> {
    let read = |path| Document::read(path).map_err(|error| Failure::wrong(error.to_string()));
    let diff = Diff::between(&read(&arguments.old)?, &read(&arguments.new)?);
    if arguments.json {
        let text = serde_json::to_string_pretty(&diff);
        print(text.map_err(|error| Failure::failed(error.to_string()))?)?;
    } else {
        print(&diff)?;
    }
    if diff.is_worse() { Err(Failure::shown()) } else { Ok(()) }
}

impl Output {
    /// Prints a document, as JSON or as `text` has it for people, and writes it where it is wanted.
    pub(super) fn show(
        &self,
        document: &Document,
        text: &impl fmt::Display,
    ) -> Result<(), Failure> {
        if let Some(directory) = &self.report {
            document.write(directory)?;
        }
        if self.json { print(document.json()) } else { print(text) }
    }
}

impl From<document::Error> for Failure {
    fn from(error: document::Error) -> Self {
        Self::failed(error.to_string())
    }
}

impl Pipeline {
    /// Where figures go, and what is measured.
    fn split(self) -> (Output, Options) {
        let usual = Options::default();
        let Self { bless, instructions, output, .. } = self;
        let options = Options {
            workloads: self.workloads,
            batches: if self.batch.is_empty() { usual.batches } else { self.batch },
            repeats: self.repeats.unwrap_or(usual.repeats),
            packets: self.packets.unwrap_or(usual.packets),
            sweeps: self.sweeps.unwrap_or(usual.sweeps),
            core: self.core.unwrap_or(usual.core),
            clocks: !self.no_clocks,
            instructions: instructions.map(|baseline| Instructions { baseline, bless }),
            curves: self.curves,
            scaling: self.scaling,
        };
        (output, options)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::UnknownWorkload(_) | Error::BadBatch(_) | Error::NoRepeats => {
                Self::wrong(error.to_string())
            }
            _ => Self::failed(error.to_string()),
        }
    }
}
