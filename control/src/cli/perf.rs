//! `heddle perf`: options and output of the benchmarks, which the `perf` crate implements.

use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, io};

use ::perf::compare;
use ::perf::document::diff::Diff;
use ::perf::document::{self, Document};
use ::perf::lab::{self, Cancel};
use ::perf::pipeline::{self, Error, Instructions, Options};
use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use config::Configuration;
use dataplane::aead::Implementation;
use dataplane::ids::Mtu;
use model::{Desired, Inventory, Link};
use pipelines::tables::Tables;
use switch::adjacency::PeerPaths;

use super::generate::Reflect;
use super::lab::{cancel_on_signals, executable_path};
use super::rfc2544::Rfc2544Args;
use super::search::SearchArgs;
use super::{Failure, print, print_json};

#[derive(Debug, Subcommand)]
pub(super) enum Perf {
    /// Measure the pipeline's cost per packet: cycles, allocations and instructions.
    ///
    /// Uses in-memory ports and one pinned core, so that only heddle's own work is measured. The
    /// pipeline is the one that `heddle run` uses.
    Pipeline(Pipeline),
    /// Return the frames of `heddle gen --reflector` from a second machine, and count them.
    Reflect(Reflect),
    /// Find the highest rate between two devices with no loss, and with 0.5 % loss.
    ///
    /// Uses the method of RFC 9971 (MLRsearch): each trial's rate depends on earlier results, until
    /// the bounds converge. Trials of 10 s then confirm the loss-free rate. Limits of the tester
    /// are marked.
    Search(Box<SearchArgs>),
    /// Measure throughput, latency and frame loss for the standard frame sizes, as in RFC 2544.
    ///
    /// Prints tables, and lists where the method departs from the RFC. --report also writes a page
    /// with plots. Takes one to five minutes per frame size.
    Rfc2544(Box<Rfc2544Args>),
    /// Compare heddle with the alternatives, and measure every figure that has a target.
    ///
    /// Runs the same topology and traffic alternately through heddle and through each baseline
    /// available on this machine, in temporary namespaces. Takes about half an hour, or five
    /// minutes with --quick.
    Compare(Compare),
    /// Measure rate limits: the TCP rate under a limit, and what a flooding container costs the
    /// others.
    ///
    /// Run it on an idle machine. It takes 5 to 15 minutes, with --quick under one.
    ///
    /// Exit codes: 0 every median meets its target, 1 one does not. With --quick, targets are shown
    /// but not enforced.
    Limits(Limits),
    /// Measure how long restarts, upgrades, changes and failure detection take, each against an
    /// upper bound.
    ///
    /// Run it on an idle machine.
    ///
    /// Exit codes: 0 every median meets its target, 1 one does not or a measurement failed. With
    /// --quick, targets are shown but not enforced.
    Deadlines(Deadlines),
    /// Compare two reports and list the changes that exceed the noise.
    ///
    /// A figure has changed when all of its repeats lie above, or all below, those of the other
    /// report; with five repeats each, that happens by chance once in 126 times. If both reports
    /// include a baseline that was measured alternately with heddle, the ratios to that baseline
    /// are compared. Any difference in instructions or allocations is a change.
    ///
    /// Exit codes: 0 no regression, 1 regression, 2 a file is not a report that this version can
    /// read.
    Diff(DiffArgs),
    /// Print an SVG chart of a report's ratios to the baselines, with their confidence intervals.
    Chart {
        /// The report.json of `heddle perf compare`.
        #[arg(value_name = "REPORT.json")]
        report: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(super) struct Compare {
    /// Tables to measure: vhost-user, packets, tcp, services, published, egress, parent, lan, trunk, overlay,
    /// hosts, encrypted, esp, docker, mesh, firewall, pods, apps, changes, vpp, pipeline, generators, loss-free, shaper.
    /// Default: all but the last two.
    #[arg(value_parser = parse_table_name)]
    tables: Vec<String>,
    /// Measure this heddle executable, such as an earlier release, instead of the running one. The
    /// tables `vpp` and `pipeline` always measure the running one.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Measure briefly and once, as a smoke test: the figures are not reliable.
    #[arg(long)]
    quick: bool,
    /// In the tables of TCP and in apps, compare only heddle's default settings with the main
    /// baseline, in N pairs of 50 ms. 200 pairs give a confidence interval of about 2 % on each
    /// side. The tables vhost-user, packets, vpp, generators, loss-free and shaper take N longer rounds.
    #[arg(long, value_name = "N", conflicts_with = "quick")]
    pairs: Option<NonZeroUsize>,
    /// In the tables vhost-user, packets, loss-free, docker, mesh, firewall, pods, apps and vpp, measure only
    /// the rows whose name contains TEXT, such as `encrypted` or `Redis`; repeatable.
    #[arg(long, value_name = "TEXT", value_parser = parse_row_filter)]
    rows: Vec<String>,
    /// The seed of the random order in which each table's rows are measured. The report names it.
    /// Default: a new one.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// heddle's AES-GCM in the tables vpp and pipeline: ipsec-mb or aws-lc. Default: the faster.
    #[arg(long, value_name = "NAME", value_parser = parse_crypto)]
    crypto: Option<Implementation>,
    /// In the table esp, report instructions. Only for a guest of `qemu -icount shift=0`, whose
    /// clock counts them.
    #[arg(long)]
    icount: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
pub(super) struct Limits {
    /// Measure briefly and once, as a smoke test: the figures are not reliable.
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
pub(super) struct Deadlines {
    /// Groups to measure. Default: all.
    #[arg(value_parser = PossibleValuesParser::new(compare::deadline_groups()))]
    groups: Vec<String>,
    /// Measure once instead of five times.
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    output: Output,
}

fn parse_table_name(name: &str) -> Result<String, String> {
    let is_known_table = compare::tables().any(|table| table == name);
    let names = || compare::tables().collect::<Vec<_>>().join(", ");
    if is_known_table { Ok(name.to_owned()) } else { Err(format!("expected one of {}", names())) }
}

fn parse_crypto(name: &str) -> Result<Implementation, String> {
    Implementation::usable().find(|found| found.to_string() == name).ok_or_else(|| {
        let names: Vec<_> = Implementation::usable().map(|found| found.to_string()).collect();
        format!("this host has {}", names.join(", "))
    })
}

fn parse_row_filter(text: &str) -> Result<String, String> {
    if compare::row_names().any(|row| row.contains(text)) {
        return Ok(text.to_owned());
    }
    let names: Vec<_> = compare::row_names().collect();
    Err(format!("expected a part of one of these names:\n  {}", names.join("\n  ")))
}

#[derive(Debug, Args)]
pub(super) struct DiffArgs {
    /// The report.json of the earlier run.
    #[arg(value_name = "OLD.json")]
    old: PathBuf,
    /// The report.json of the later run.
    #[arg(value_name = "NEW.json")]
    new: PathBuf,
    /// Print the differences as JSON.
    #[arg(long)]
    json: bool,
}

/// Output options of a benchmark.
#[derive(Debug, Args)]
pub(super) struct Output {
    /// Print the report as JSON. Its schema is perf/report.schema.json in heddle's source.
    #[arg(long)]
    json: bool,
    /// Also write report.json (for `heddle perf diff`) and report.html (with plots) to this
    /// directory.
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(super) struct Pipeline {
    /// Workloads to measure. Default: all.
    workloads: Vec<String>,
    /// Packets per batch, 1 to 256; repeatable. Default: 1, 4, 16, 64 and 256.
    #[arg(long, value_name = "N")]
    batch: Vec<usize>,
    /// Repeats per row; the median is reported. Default: 11.
    #[arg(long, value_name = "N")]
    repeats: Option<usize>,
    /// Packets per repeat. Default: 32768.
    #[arg(long, value_name = "N")]
    packets: Option<usize>,
    /// Batches per cold-cache repeat. Default: 4.
    #[arg(long, value_name = "N")]
    sweeps: Option<usize>,
    /// The core to pin to. Default: 1.
    #[arg(long, value_name = "CORE")]
    core: Option<usize>,
    /// Do not measure cycles.
    #[arg(long)]
    no_clocks: bool,
    /// Count instructions with callgrind and compare them with the baseline in this file. Fails on
    /// a regression of more than 3 %.
    #[arg(long, value_name = "FILE")]
    instructions: Option<PathBuf>,
    /// Write the new counts to the --instructions file.
    #[arg(long, requires = "instructions")]
    bless: bool,
    /// Measure how the cost scales with the number of ports and learned MAC addresses.
    #[arg(long)]
    curves: bool,
    /// Compare two workers with one. The second is pinned to the next core.
    #[arg(long)]
    scaling: bool,
    #[command(flatten)]
    output: Output,
    /// Run a fixed amount of these workloads, when this process runs under callgrind.
    #[arg(long, hide = true, value_name = "WORKLOAD", exclusive = true)]
    under_callgrind: Option<String>,
}

pub(super) fn run_pipeline(arguments: Pipeline) -> Result<(), Failure> {
    pipeline::set_compiler(compile_tables);
    if let Some(workload) = &arguments.under_callgrind {
        return Ok(pipeline::under_callgrind(workload)?);
    }
    let defaults = Options::default();
    let bless = arguments.bless;
    let report = pipeline::run(&Options {
        workloads: arguments.workloads,
        batches: if arguments.batch.is_empty() { defaults.batches } else { arguments.batch },
        repeats: arguments.repeats.unwrap_or(defaults.repeats),
        packets: arguments.packets.unwrap_or(defaults.packets),
        sweeps: arguments.sweeps.unwrap_or(defaults.sweeps),
        core: arguments.core.unwrap_or(defaults.core),
        clocks: !arguments.no_clocks,
        instructions: arguments.instructions.map(|baseline| Instructions { baseline, bless }),
        curves: arguments.curves,
        scaling: arguments.scaling,
    })?;
    arguments.output.print_report(&report.document(std::env::args().skip(1)), &report)?;
    if report.passed() { Ok(()) } else { Err(Failure::failed(report.failures().join("\n"))) }
}

pub(super) fn run_compare(arguments: Compare) -> Result<(), Failure> {
    pipeline::set_compiler(compile_tables);
    let Compare { tables, binary, quick, pairs, rows, seed, crypto, icount, output } = arguments;
    crypto.unwrap_or_else(Implementation::fastest).choose();
    let options =
        compare::Options { heddle: binary.map_or_else(executable_path, Ok)?, tables, quick };
    let mut selection = compare::Selection {
        pairs,
        rows,
        clock_counts_instructions: icount,
        ..compare::Selection::default()
    };
    let seed = seed.unwrap_or_else(|| RandomState::new().hash_one(()) % 1_000_000);
    selection.seed = seed;
    let run = |options: &_, cancel: &_, document: &mut _| {
        compare::run_selection(options, selection, cancel, document)
            .inspect_err(|_| eprintln!("To repeat this order of rows, use --seed {seed}."))
    };
    run_benchmark(run, &options, &output)
}

pub(super) fn run_limits(arguments: Limits) -> Result<(), Failure> {
    let Limits { quick, output } = arguments;
    let options = compare::Options { heddle: executable_path()?, tables: Vec::new(), quick };
    let failures = run_benchmark(compare::limits, &options, &output)?;
    if quick || failures.is_empty() { Ok(()) } else { Err(Failure::failed(failures.join("\n"))) }
}

pub(super) fn run_deadlines(arguments: Deadlines) -> Result<(), Failure> {
    let Deadlines { groups, quick, output } = arguments;
    let options = compare::Options { heddle: executable_path()?, tables: groups, quick };
    let failures = run_benchmark(compare::deadlines, &options, &output)?;
    if failures.is_empty() { Ok(()) } else { Err(Failure::failed(failures.join("\n"))) }
}

/// Implements [`pipeline::Compiler`]: compiles a configuration into the tables that a newly started
/// daemon would have.
fn compile_tables(text: &str, seed: u64) -> io::Result<Tables> {
    let config = Configuration::parse(text, "workload")
        .map_err(|error| io::Error::other(error.to_string()))?;
    let (mut desired, mut skipped) = Desired::of(&config, &[]);
    desired.add_host_links(&config.outside, &mut skipped);
    let underlay = Link { mtu: Mtu::new(9000), ..Link::unseen() };
    let plan = Inventory::default().plan_all_with_link(&desired, &underlay, Duration::ZERO);
    let plan = plan.map_err(|errors| io::Error::other(format!("{errors:?}")))?;
    let model = plan.next.objects();
    let mut peer_paths = PeerPaths::default();
    switch::host_network::predict_setup(model, &mut peer_paths);
    Ok(switch::compile::compile_all(model, &peer_paths, seed))
}

/// Runs a benchmark that a signal can cancel, and shows its report.
fn run_benchmark<T>(
    benchmark: impl FnOnce(&compare::Options, &Cancel, &mut Document) -> Result<T, lab::Error>,
    options: &compare::Options,
    output: &Output,
) -> Result<T, Failure> {
    let cancel = cancel_on_signals()?;
    let started = Instant::now();
    let mut document = Document::new(std::env::args().skip(1));
    let outcome = benchmark(options, &cancel, &mut document)?;
    document.seconds = started.elapsed().as_secs_f64();
    output.print_report(&document, &document)?;
    Ok(outcome)
}

fn read_report(path: &Path) -> Result<Document, Failure> {
    Document::read(path).map_err(|error| Failure::wrong(error.to_string()))
}

pub(super) fn print_chart(report: &Path) -> Result<(), Failure> {
    let no_ratio_error =
        || Failure::wrong(format!("{}: no figure has a ratio to a baseline", report.display()));
    print(read_report(report)?.ratio_chart().ok_or_else(no_ratio_error)?)
}

pub(super) fn print_diff(arguments: &DiffArgs) -> Result<(), Failure> {
    let diff = Diff::between(&read_report(&arguments.old)?, &read_report(&arguments.new)?);
    if arguments.json { print_json(&diff) } else { print(&diff) }?;
    if diff.is_worse() { Err(Failure::shown()) } else { Ok(()) }
}

impl Output {
    /// Creates the report directory, so that a bad path fails before a long run.
    pub(super) fn create_directory(&self) -> Result<(), Failure> {
        let Some(directory) = &self.report else { return Ok(()) };
        std::fs::create_dir_all(directory)
            .map_err(|error| Failure::wrong(format!("{}: {error}", directory.display())))
    }

    /// Prints the report as JSON or as `text`, and writes it to the report directory if one was
    /// given.
    pub(super) fn print_report(
        &self,
        document: &Document,
        text: &impl fmt::Display,
    ) -> Result<(), Failure> {
        self.print_with_page(document, text, || document.html())
    }

    /// Like [`Self::print_report`], for a report with an HTML page of its own.
    pub(super) fn print_with_page(
        &self,
        document: &Document,
        text: &impl fmt::Display,
        page: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        if let Some(directory) = &self.report {
            document.write_with_page(directory, page())?;
        }
        if self.json { print(document.json()) } else { print(text) }
    }
}

impl From<document::Error> for Failure {
    fn from(error: document::Error) -> Self {
        Self::from_error(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::UnknownWorkload(_) | Error::BadBatch(_) | Error::NoRepeats => {
                Self::wrong(error.to_string())
            }
            _ => Self::from_error(error),
        }
    }
}
