//! Connects the packet generator to its ports: opens the devices or the in-memory pipeline, runs
//! traffic, and releases the devices.

use std::net::IpAddr;
use std::time::Duration;

use netdev::xdp::{Pins, Selection};
use thiserror::Error;

use super::card::Card;
use super::devices::{self, DeviceError, DeviceRef, OpenDevices, SendBackend};
use super::live::LiveRates;
use super::memory::{self, MemoryWorker};
use super::neighbors::Responder;
use super::outcome::{DeviceCounts, Outcome};
use super::pace::to_duration;
use super::reflector;
use super::setup::{Attached, Setup, SetupError, SetupWarning};
use super::stream::Share;
use super::tester::{Amount, Plan, Run, Source, Tester, Timeouts};
use crate::cancel::{CANCEL_POLL_INTERVAL, Cancel};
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
    timeouts: Timeouts,
    has_reflector: bool,
    warnings: Vec<SetupWarning>,
}

enum BenchPorts {
    Devices { devices: Box<OpenDevices>, responders: Vec<Responder> },
    Memory { _worker: MemoryWorker },
}

impl Bench {
    /// Opens the devices of `setup`, and takes only the generator's own frames from them.
    pub fn open(setup: Setup<'_>, source: Source, cancel: &Cancel) -> Result<Self, SetupError> {
        let has_reflector = setup.has_reflector;
        let Attached { tester, devices, responders, warnings } = setup.open(source, cancel)?;
        let ports = BenchPorts::Devices { devices: Box::new(devices), responders };
        let mut bench = Self { has_reflector, warnings, ..Self::new(tester, ports) };
        if has_reflector && !reflector::open_session(&mut bench.tester) {
            return Err(SetupError::NoReflector);
        }
        Ok(bench)
    }

    /// Sends on one device, and takes and verifies all that arrives on `receiver`, if there is one.
    /// Nothing is pinned, so `_pins` is not used.
    pub fn between(
        _pins: &Pins,
        sender: (DeviceRef<'_>, SendBackend),
        receiver: Option<DeviceRef<'_>>,
        source: Source,
    ) -> Result<Self, BenchError> {
        let roles = devices::roles(sender, receiver.map(|device| (device, Selection::All)))?;
        let sinks = vec![source.sink()];
        let (devices, workers) =
            devices::open_workers(&roles, vec![vec![(source, Share::ALL)]], None)?;
        let ports = BenchPorts::Devices { devices: Box::new(devices), responders: Vec::new() };
        Ok(Self::new(Tester::with_workers(workers, Vec::new(), sinks), ports))
    }

    /// Sends through heddle's pipeline on in-memory ports, with a worker on `core`.
    pub fn in_memory(core: usize, source: Source) -> Result<Self, BenchError> {
        let (worker, io) = memory::open(core, source.destinations())?;
        Ok(Self::new(Tester::new(io, source), BenchPorts::Memory { _worker: worker }))
    }

    fn new(tester: Tester, ports: BenchPorts) -> Self {
        Self {
            tester,
            ports,
            timeouts: Timeouts::default(),
            has_reflector: false,
            warnings: Vec::new(),
        }
    }

    /// What [`Bench::open`] has found that may distort the results.
    pub fn warnings(&self) -> &[SetupWarning] {
        &self.warnings
    }

    /// Some of the addresses for which ARP requests or neighbour solicitations have reached the
    /// receiving device since the last call, and which the generator does not have.
    pub fn take_unanswered(&self) -> Vec<IpAddr> {
        let BenchPorts::Devices { responders, .. } = &self.ports else { return Vec::new() };
        responders.last().into_iter().flat_map(Responder::take_unanswered).collect()
    }

    /// Each device's name and I/O mode.
    pub fn modes(&self) -> Vec<String> {
        self.devices().iter().flat_map(|it| &it.cards).map(Card::describe_mode).collect()
    }

    /// Shows the rates until the result is dropped, if standard error is a terminal. The display's
    /// thread inherits the caller's affinity.
    pub fn show_live_rates(&self) -> Option<LiveRates> {
        self.tester.show_live_rates()
    }

    /// Sets how long [`Bench::trial`] and [`Bench::trials`] wait for frames.
    pub fn set_timeouts(&mut self, timeouts: Timeouts) {
        self.timeouts = timeouts;
    }

    /// Runs one trial, and returns the result of the direction from the sender to the receiver.
    pub fn trial(&mut self, plan: &Plan, cancel: &Cancel) -> Outcome {
        self.trials(plan, cancel).swap_remove(0)
    }

    /// Runs one trial, and returns the result of each direction.
    pub fn trials(&mut self, plan: &Plan, cancel: &Cancel) -> Vec<Outcome> {
        self.measure(plan, self.timeouts, cancel)
    }

    /// Sets how long [`Bench::run`] waits for missing frames after the last arrival. The default is
    /// 50 ms.
    pub fn set_drain_timeout(&mut self, timeout: Duration) {
        self.tester.drain_timeout = timeout;
    }

    /// Sends and receives the traffic that `plan` describes, on the calling thread.
    pub fn run(&mut self, plan: &Plan, cancel: &Cancel) -> Run {
        self.measure(plan, self.tester.run_timeouts(), cancel).swap_remove(0).into()
    }

    fn measure(&mut self, plan: &Plan, timeouts: Timeouts, cancel: &Cancel) -> Vec<Outcome> {
        let has_session = self.has_reflector && reflector::open_session(&mut self.tester);
        let before = self.devices().map(OpenDevices::counters).unwrap_or_default();
        let counts = self.tester.trial(plan, timeouts, cancel);
        if counts
            .iter()
            .any(|own| own.tally.as_ref().is_some_and(|tally| tally.accounted() < own.offered.sent))
        {
            let cards = self.devices().into_iter().flat_map(|devices| &devices.cards);
            let delay = cards.map(Card::counter_delay).max().unwrap_or_default();
            // After a cancellation the result is not used.
            let _ = cancel
                .wait_until(CANCEL_POLL_INTERVAL.min(delay), delay, &mut || Ok(delay.is_zero()));
        }
        let mut device_counts: [DeviceCounts; 2] =
            self.devices().map(|devices| devices.counts_since(&before)).unwrap_or_default();
        if has_session && let Some(report) = reflector::query(&mut self.tester) {
            device_counts[0].at_reflector = Some(report.arrived(counts[0].offered.sent));
            device_counts[0].missed += report.dropped;
        }
        counts
            .into_iter()
            .zip(device_counts)
            .map(|(own, devices)| Outcome::new(own, devices))
            .collect()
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

    fn devices(&self) -> Option<&OpenDevices> {
        match &self.ports {
            BenchPorts::Devices { devices, .. } => Some(devices),
            BenchPorts::Memory { .. } => None,
        }
    }

    /// Releases the devices.
    pub fn close(self) -> Result<(), BenchError> {
        drop(self.tester.close());
        match self.ports {
            BenchPorts::Devices { devices, .. } => Ok(devices.close()?),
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
