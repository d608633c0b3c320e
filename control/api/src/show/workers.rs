//! `show workers`: batch, packet and sleep counters of the worker threads.

use std::time::Duration;

use dataplane::time::Nanos;
use dataplane::worker::WorkerError;
use serde::{Deserialize, Serialize};
use switch::Switch;

use super::table::Table;

/// The body of `/v1/workers`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    /// The workers, sorted by number.
    pub workers: Vec<Worker>,
}

/// One worker's counters since it started.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Worker {
    /// The worker's number.
    pub worker: u8,
    /// The core that the worker is pinned to; null if it is not pinned.
    pub core: Option<usize>,
    /// Batches processed.
    pub batches: u64,
    /// Packets processed.
    pub packets: u64,
    /// Packets per batch.
    pub packets_per_batch: f64,
    /// Times the worker went to sleep.
    pub sleeps: u64,
    /// Fraction of the time spent asleep, from 0 to 1.
    pub asleep_share: f64,
    /// Time spent asleep, in seconds.
    #[serde(default)]
    pub asleep_seconds: f64,
    /// Whether `heddle trace` is active on the worker.
    pub tracing: bool,
    /// Whether `heddle capture` is active on the worker.
    pub capturing: bool,
}

impl View {
    /// Builds the view. This wakes each worker, because a sleeping one has not counted its current
    /// sleep yet.
    ///
    /// # Errors
    ///
    /// [`WorkerError::Ended`] if a worker has exited.
    pub fn of(switch: &Switch) -> Result<Self, WorkerError> {
        let uptime_ns = Nanos::from(switch.plane.uptime()).0;
        let workers = switch.plane.workers().iter().zip(switch.pinned_cores()?);
        let workers = workers.map(|(handle, core)| {
            let (tracing, capturing) = handle.ask(|worker| {
                let observers = worker.engine().pipeline().state().watch.as_deref();
                observers.map_or((false, false), |w| (w.teller.is_some(), w.recorder.is_some()))
            })?;
            let counters = handle.counters();
            let batches = counters.batches.read();
            let packets = counters.packets.read();
            let asleep_ns = counters.asleep_ns.read();
            Ok(Worker {
                worker: handle.id().0,
                core,
                batches,
                packets,
                packets_per_batch: ratio(packets, batches),
                sleeps: counters.sleeps.read(),
                asleep_share: ratio(asleep_ns, uptime_ns).min(1.0),
                asleep_seconds: Duration::from_nanos(asleep_ns).as_secs_f64(),
                tracing,
                capturing,
            })
        });
        Ok(Self { workers: workers.collect::<Result<_, WorkerError>>()? })
    }

    /// Formats the view for the terminal.
    pub fn table(&self) -> Table {
        Table::builder(&self.workers, "no workers")
            .right("worker", |worker| worker.worker)
            .right("core", |worker| worker.core.map_or("any".to_owned(), |core| core.to_string()))
            .count("batches", |worker| worker.batches)
            .count("packets", |worker| worker.packets)
            .right("per batch", |worker| format!("{:.1}", worker.packets_per_batch))
            .count("sleeps", |worker| worker.sleeps)
            .right("asleep", |worker| format!("{:.1}%", worker.asleep_share * 100.0))
            .left("watched by", |worker| match (worker.tracing, worker.capturing) {
                (false, false) => "-",
                (true, false) => "trace",
                (false, true) => "capture",
                (true, true) => "trace, capture",
            })
            .build()
    }
}

/// Returns `part / whole` rounded to four decimals, or zero if `whole` is zero.
#[expect(clippy::cast_precision_loss, reason = "the ratio is rounded far above that error")]
pub(super) fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { (part as f64 / whole as f64 * 1e4).round() / 1e4 }
}
