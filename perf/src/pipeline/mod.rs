//! `heddle perf pipeline`: microbenchmarks of the packet pipeline, with in-memory ports on one
//! pinned core.
//!
//! [`run`] measures cycles per packet ([`measure`]), instructions per packet under callgrind
//! ([`instructions`]), cost against table size ([`curves`]), and the gain from a second worker
//! ([`scaling`]). It drives the production pipeline through a worker's engine ([`harness`]).

pub(crate) mod clients;
mod configuration;
pub mod curves;
mod figures;
pub mod harness;
pub mod instructions;
pub mod measure;
pub mod overlay;
pub mod report;
pub mod scaling;
mod topology;
pub mod traffic;
pub mod workload;

use std::io;
use std::path::PathBuf;
use std::time::Instant;

use dataplane::ids::WorkerId;
use dataplane::memory::ArenaError;
use dataplane::publish::SubscribeError;
use dataplane::shm::SharedError;
use dataplane::worker::WorkerError;
use pipelines::tables::fdb::BadSize;
use thiserror::Error;

pub use instructions::{Instructions, under_callgrind};
pub use report::Report;
pub use topology::{Compiler, set_compiler};

use crate::document::Origin;
use harness::Harness;
use measure::{SampleCounts, Sweep};
use report::{Cache, Row};
use workload::Workload;

/// The options of the pipeline benchmark.
#[derive(Clone, PartialEq, Debug)]
pub struct Options {
    /// The names of the workloads to measure; empty for all.
    pub workloads: Vec<String>,
    /// Batch sizes, at most 256.
    pub batches: Vec<usize>,
    /// Repeats of each row: at least one, and five for figures that are published.
    pub repeats: usize,
    /// Packets per repeat with hot caches.
    pub packets: usize,
    /// Batches per repeat with cold caches.
    pub sweeps: usize,
    /// The core to pin to.
    pub core: usize,
    /// Whether cycles are measured.
    pub clocks: bool,
    /// The options of instruction counting; `None` to skip it.
    pub instructions: Option<Instructions>,
    /// Whether cost curves are measured.
    pub curves: bool,
    /// Whether two workers are measured against one; the second gets another core.
    pub scaling: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            workloads: Vec::new(),
            batches: vec![1, 4, 16, 64, 256],
            repeats: 11,
            packets: 32_768,
            sweeps: 4,
            core: 1,
            clocks: true,
            instructions: None,
            curves: false,
            scaling: false,
        }
    }
}

/// An error that aborts the benchmark. A regression is not an error, but a failure in the
/// [`Report`].
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(
        "`{0}` is not a workload: expected one of {names}",
        names = Workload::all().map(|workload| workload.name).collect::<Vec<_>>().join(", ")
    )]
    UnknownWorkload(String),
    #[error("invalid batch size {0}: expected 1 to 256")]
    BadBatch(usize),
    #[error("no repeats: at least one is needed")]
    NoRepeats,
    #[error("this binary's global allocator is not dataplane::alloc::Counting")]
    NotCounting,
    #[error("can't pin to core {core}: {source}")]
    Pin { core: usize, source: rustix::io::Errno },
    #[error("{workload}: {dropped} frames were dropped")]
    Lossy { workload: &'static str, dropped: u64 },
    #[error("no packet memory for worker {0}")]
    NoWorker(WorkerId),
    #[error(transparent)]
    Arena(#[from] ArenaError),
    #[error(transparent)]
    Shared(#[from] SharedError),
    #[error(transparent)]
    Fdb(#[from] BadSize),
    #[error(transparent)]
    Subscribe(#[from] SubscribeError),
    #[error(transparent)]
    Worker(#[from] WorkerError),
    #[error("a measuring thread ended early")]
    ThreadEnded,
    #[error("{call}: {source}")]
    System { call: &'static str, source: io::Error },
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{}: {source}", path.display())]
    Counts { path: PathBuf, source: serde_json::Error },
    #[error("callgrind on {workload} failed:\n{log}")]
    Callgrind { workload: &'static str, log: String },
}

impl Error {
    /// Fails if a workload has dropped frames. A drop costs less than forwarding, and so
    /// invalidates a measurement.
    fn check_drops(workload: &'static str, dropped: u64) -> Result<(), Self> {
        if dropped == 0 { Ok(()) } else { Err(Self::Lossy { workload, dropped }) }
    }
}

/// Runs the benchmarks that the options select.
pub fn run(options: &Options) -> Result<Report, Error> {
    let workloads = selected_workloads(options)?;
    let mut cache_sweep = Sweep::of_this_machine();
    let (origin, started) = (Origin::current(), Instant::now());
    let count = |instructions| instructions::count(&workloads, instructions);
    let instructions = options.instructions.as_ref().map_or(Ok(Vec::new()), count)?;
    // Read the affinity mask before pinning reduces it to one core.
    let cores = measure::pair(options.core)?;
    measure::pin(options.core)?;
    let mut rows = Vec::new();
    for workload in workloads.iter().filter(|_| options.clocks) {
        rows.extend(rows_of(workload, options, &mut cache_sweep)?);
    }
    let curves = options.curves.then(|| curves::draw(cores)).transpose()?;
    let scaling = if options.scaling { scaling::measure(options, cores)? } else { Vec::new() };
    let (sweep_bytes, seconds) = (cache_sweep.bytes(), started.elapsed().as_secs_f64());
    Ok(Report { origin, sweep_bytes, seconds, rows, instructions, curves, scaling })
}

fn selected_workloads(options: &Options) -> Result<Vec<&'static Workload>, Error> {
    if let Some(&batch) = options.batches.iter().find(|batch| !(1..=256).contains(*batch)) {
        return Err(Error::BadBatch(batch));
    }
    if options.clocks && !dataplane::alloc::is_counting() {
        return Err(Error::NotCounting);
    }
    if options.workloads.is_empty() {
        return Ok(Workload::all().collect());
    }
    options.workloads.iter().map(|name| Workload::named(name)).collect()
}

/// Measures a workload at every batch size: first with hot caches, then with cold ones.
fn rows_of(workload: &Workload, options: &Options, sweep: &mut Sweep) -> Result<Vec<Row>, Error> {
    let Options { repeats, packets, sweeps, .. } = *options;
    let mut harness = Harness::new(workload)?;
    let steps = harness.steps();
    let mut rows = Vec::new();
    let caches = if sweeps > 0 { &[Cache::Hot, Cache::Cold][..] } else { &[Cache::Hot] };
    for &cache in caches {
        for &batch in &options.batches {
            let counts = SampleCounts { repeats, packets, sweeps };
            let row = measure::row(&mut harness, workload, (batch, cache), counts, sweep)?;
            rows.push(Row { steps: steps.clone(), ..row });
        }
    }
    Ok(rows)
}
