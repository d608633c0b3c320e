//! Connects the packet generator to its ports: opens the devices or the in-memory pipeline, runs
//! traffic, and releases the devices.

use std::time::Duration;

use netdev::xdp::Pins;
use thiserror::Error;

use super::devices::{self, DeviceError, DeviceRef, OpenDevices, SendBackend};
use super::memory::{self, MemoryWorker};
use super::pace::to_duration;
use super::tester::{Amount, Plan, Run, Source, Tester};
use crate::cancel::Cancel;
use crate::pipeline;

/// The frames of a backlog, which fit a ring of 1,024.
const BACKLOG: u64 = 960;
/// The arrivals between which a backlog is timed. They are whole batches apart, and the first batch
/// warms the caches.
const TIMED_FRAMES: [u64; 2] = [384, 896];
/// If more frames arrive at once, the tester has not kept up with the switch.
const MAX_LAG: u64 = 64;

/// An error in setting up a [`Bench`].
#[derive(Debug, Error)]
pub enum BenchError {
    /// A network device cannot be opened.
    #[error(transparent)]
    End(#[from] DeviceError),
    /// The in-memory pipeline cannot be started.
    #[error(transparent)]
    Inside(#[from] pipeline::Error),
}

/// A packet generator and sink, together with the ports through which it sends and receives.
pub struct Bench {
    tester: Tester,
    /// Must be declared after `tester`, so that the ports outlive it on drop.
    ports: BenchPorts,
}

enum BenchPorts {
    Devices(Box<OpenDevices>),
    Memory { _worker: MemoryWorker },
}

impl Bench {
    /// Sends on one device, and verifies what arrives on `receiver`, if there is one.
    pub fn between(
        pins: &Pins,
        sender: (DeviceRef<'_>, SendBackend),
        receiver: Option<DeviceRef<'_>>,
        source: Source,
    ) -> Result<Self, BenchError> {
        let (devices, io) = devices::open(pins, sender, receiver)?;
        Ok(Self { tester: Tester::new(io, source), ports: BenchPorts::Devices(Box::new(devices)) })
    }

    /// Sends through heddle's pipeline on in-memory ports, with a worker on `core`.
    pub fn in_memory(core: usize, source: Source) -> Result<Self, BenchError> {
        let (worker, io) = memory::open(core, source.destinations())?;
        let ports = BenchPorts::Memory { _worker: worker };
        Ok(Self { tester: Tester::new(io, source), ports })
    }

    /// Sets how long a run waits for missing frames after the last arrival. The default is 50 ms.
    pub fn set_drain_timeout(&mut self, timeout: Duration) {
        self.tester.drain_timeout = timeout;
    }

    /// Sends and receives the traffic that `plan` describes, on the calling thread.
    pub fn run(&mut self, plan: &Plan, cancel: &Cancel) -> Run {
        let missed_before = self.missed_frames();
        let run = self.tester.run(plan, cancel);
        Run { missed: self.missed_frames() - missed_before, ..run }
    }

    /// Counts all arriving frames without verifying them, for a switch that encapsulates or
    /// encrypts.
    pub(crate) fn count_only(&mut self) {
        self.tester.count_only();
    }

    /// Counts frames as lost that arrive later than `delay` after a run. Otherwise a long queue
    /// would raise the rate of a short run.
    pub(crate) fn set_max_delay(&mut self, delay: Option<Duration>) {
        self.tester.max_delay = delay;
    }

    /// Fills the queue of a switch that is paused.
    pub(crate) fn send_backlog(&mut self, burst: u64) {
        let timeout = std::mem::take(&mut self.tester.drain_timeout);
        self.run(&Plan { rate: None, burst, amount: Amount::Frames(BACKLOG) }, &Cancel::new());
        self.tester.drain_timeout = timeout;
    }

    /// The nanoseconds per frame in which the resumed switch forwards its backlog; `None` if the
    /// frames were not seen arriving.
    pub(crate) fn time_backlog(&mut self) -> Option<f64> {
        let (first_count, start) = self.tester.wait_for(TIMED_FRAMES[0])?;
        let (last_count, end) = self.tester.wait_for(TIMED_FRAMES[1])?;
        self.tester.wait_for(BACKLOG)?;
        if first_count > TIMED_FRAMES[0] + MAX_LAG {
            return None;
        }
        Some(to_duration(end.0 - start.0).as_nanos() as f64 / (last_count - first_count) as f64)
    }

    fn missed_frames(&self) -> u64 {
        match &self.ports {
            BenchPorts::Devices(devices) => devices.missed(),
            BenchPorts::Memory { .. } => 0,
        }
    }

    /// Releases the devices.
    pub fn close(self) -> Result<(), BenchError> {
        drop(self.tester.close());
        match self.ports {
            BenchPorts::Devices(devices) => Ok(devices.close()?),
            BenchPorts::Memory { .. } => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generator::{Order, Stream, StreamSpec};

    #[test]
    fn in_memory_pipeline_forwards_all_generated_frames_intact() {
        let mut spec = StreamSpec::example(1, false);
        (spec.sizes, spec.flows.order) = (vec![(60, 1.0), (1514, 1.0)], Order::Uniform);
        let source = Source::Stream(Box::new(Stream::new(spec, 257).unwrap()));
        let mut bench = Bench::in_memory(0, source).unwrap();
        let plan = Plan { rate: Some(2e4), burst: 1, amount: Amount::Frames(1_021) };
        bench.set_drain_timeout(Duration::from_secs(15));
        // All frames of a run fit into one ring, so none is lost while the worker waits for a CPU.
        for _ in 0..20 {
            let run = bench.run(&plan, &Cancel::new());
            assert_eq!((run.intended, run.sent, run.lost()), (1_021, 1_021, 0));
            let arrivals = run.arrivals;
            let error_counts =
                [arrivals.reordered, arrivals.duplicates, arrivals.corrupt, arrivals.foreign];
            assert_eq!(error_counts, [0; 4]);
            assert!(run.latencies.len() == 1_021 && run.latencies.min() > 0);
            assert!(run.seconds > 0.05, "{}", run.seconds);
        }
        bench.close().unwrap();
    }
}
