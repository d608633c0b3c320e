//! A tester together with its ports: opens the devices or the in-memory pipeline, runs plans, and
//! releases the devices.

use std::time::Duration;

use netdev::xdp::Pins;
use thiserror::Error;

use super::devices::{self, DeviceError, DeviceRef, OpenDevices, SendBackend};
use super::memory::{self, MemoryWorker};
use super::tester::{Plan, Run, Source, Tester};
use crate::cancel::Cancel;
use crate::pipeline;

/// An error in setting up a [`Bench`].
#[derive(Debug, Error)]
pub enum BenchError {
    /// A device can't be used.
    #[error(transparent)]
    End(#[from] DeviceError),
    /// A pipeline in memory can't be started.
    #[error(transparent)]
    Inside(#[from] pipeline::Error),
}

/// A tester and the ports through which it sends.
pub struct Bench {
    tester: Tester,
    /// Declared after the tester, so that it is dropped after it.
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

    /// Runs a plan on the calling thread.
    pub fn run(&mut self, plan: &Plan, cancel: &Cancel) -> Run {
        let missed_before = self.missed();
        let run = self.tester.run(plan, cancel);
        Run { missed: self.missed() - missed_before, ..run }
    }

    fn missed(&self) -> u64 {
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

    use dataplane::ids::MacAddr;
    use ipnet::IpNet;
    use netdev::xdp::MOUNT_POINT;

    use super::*;
    use crate::generator::{AddressRange, Amount, Stream, StreamSpec};
    use crate::lab::bridge::{self, Member};
    use crate::lab::host::Lab;

    const DEVICE: &str = "eth0";
    const TIMEOUT: Duration = Duration::from_secs(15);

    fn source(macs: [MacAddr; 2], sizes: Vec<(u16, f64)>) -> Source {
        let [from, to] = [0, 1]
            .map(|end: u8| AddressRange::one(macs[usize::from(end)], [198, 18, 0, end + 1].into()));
        let mut spec = StreamSpec { sizes, ..StreamSpec::udp(from, to, 67, 0) };
        spec.flows.order = crate::generator::Order::Uniform;
        Source::Stream(Box::new(Stream::new(spec, 257).unwrap()))
    }

    fn plan(rate: Option<f64>, amount: Amount) -> Plan {
        Plan { rate, burst: 1, amount }
    }

    #[test]
    fn frames_cross_a_pipeline_in_memory() {
        let macs = [1, 2].map(|last| MacAddr([2, 0, 0, 0, 0, last]));
        let mut bench = Bench::in_memory(0, source(macs, vec![(60, 1.0), (1514, 1.0)])).unwrap();
        bench.set_drain_timeout(TIMEOUT);
        // A run fits into a ring, so nothing is lost while the worker waits for a CPU.
        for _ in 0..20 {
            let run = bench.run(&plan(Some(2e4), Amount::Frames(1_021)), &Cancel::new());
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

    #[test]
    fn frames_cross_a_bridge_and_the_devices_are_released() {
        let lab = Lab::new(Cancel::new()).unwrap();
        let containers = [lab.container("a").unwrap(), lab.container("b").unwrap()];
        let addresses = ["198.18.0.1/24", "198.18.0.2/24"].map(|a| [a.parse::<IpNet>().unwrap()]);
        let members = Member::all(&containers, DEVICE, &addresses);
        bridge::connect(&lab, "bridge", 1500, &members).unwrap();
        let device =
            |member: usize| DeviceRef { netns: containers[member].netns(), device: DEVICE };
        let pins = Pins::open(MOUNT_POINT, containers[0].netns_name()).unwrap();
        for (backend, burst) in [(SendBackend::AfXdp, 1), (SendBackend::PacketSocket, 67)] {
            let link = |member: usize| {
                containers[member].wait_until_running(DEVICE, TIMEOUT, lab.cancel())
            };
            let macs = [0, 1].map(|member| link(member).unwrap().mac);
            let source = source(macs, vec![(67, 1.0)]);
            let mut bench =
                Bench::between(&pins, (device(0), backend), Some(device(1)), source).unwrap();
            link(1).unwrap();
            bench.set_drain_timeout(TIMEOUT);
            // A run fits into a veth's ring.
            for _ in 0..8 {
                let run = bench
                    .run(&Plan { burst, ..plan(Some(2e4), Amount::Frames(251)) }, lab.cancel());
                let error_counts = [run.lost(), run.arrivals.corrupt, run.arrivals.duplicates];
                assert_eq!(error_counts, [0; 3], "{:?}", run.arrivals);
            }
            bench.close().unwrap();
        }
        pins.close().unwrap();
        let pings = crate::lab::traffic::ping::ping(
            containers[0].netns(),
            "198.18.0.2".parse().unwrap(),
            3,
            56,
            lab.cancel(),
        );
        assert!(pings.unwrap().received > 0, "the kernel receives on the device again");
    }
}
