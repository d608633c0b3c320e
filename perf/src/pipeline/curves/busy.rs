//! A real worker thread with one busy port, which generates its own frames, and any number of idle
//! ports.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use dataplane::counters::PortCounters;
use dataplane::cpu::{tsc, tsc_frequency};
use dataplane::engine::Placement;
use dataplane::ids::PortId;
use dataplane::memory::{Arena, Frame, Geometry, Packet, Pool};
use dataplane::offload::Capabilities;
use dataplane::port::{Port, ReceiveStatus, Refused};
use dataplane::publish::Publication;
use dataplane::time::Nanos;
use dataplane::worker::Handle;
use pipelines::switch::Switch;
use pipelines::tables::Tables;
use rustix::event::{EventfdFlags, eventfd};

use super::super::Error;
use super::super::harness::{Sink, start_worker};
use super::super::measure::thread_time;
use super::super::traffic::Traffic;
use super::super::workload::{Frames, Network, workload_of};

/// Packets per batch from the busy port. The batch is small, so that the worker loop's overhead is
/// visible.
pub(super) const BURST_PACKETS: u64 = 32;

/// The running worker. It stops on drop.
pub(super) struct BusyWorker {
    pub(super) publication: Arc<Publication<Tables>>,
    handle: Handle<Switch>,
    result_receiver: Receiver<WorkerCost>,
    counters: Vec<Arc<PortCounters>>,
}

/// The worker's CPU use while it forwarded the busy port's frames.
#[derive(Clone, Copy, Debug)]
pub(super) struct WorkerCost {
    /// The worker's CPU time, in cycles.
    pub(super) cycles: f64,
    /// CPU time divided by elapsed time.
    pub(super) cpu_share: f64,
}

impl BusyWorker {
    /// Starts a worker on `core` with `tables`. Port 0 generates `packets` packets, port 1 is their
    /// sink, and `idle_ports` further ports receive nothing.
    pub(super) fn start(
        core: usize,
        tables: Tables,
        idle_ports: u16,
        packets: u64,
    ) -> Result<Self, Error> {
        let publication = Arc::new(Publication::new(Arc::new(tables), 1));
        let pool = Arena::create(Geometry { owners: 1, small: 4096, runs: 1 })?.remove(0);
        let handle = start_worker(core, &publication, pool, 1024)?;
        let (results, result_receiver) = channel();
        let mut worker = Self { publication, handle, result_receiver, counters: Vec::new() };
        worker.attach(1, Box::new(Sink))?;
        for number in 2..idle_ports + 2 {
            worker.attach(number, Box::new(Generator::new(0, results.clone())?))?;
        }
        worker.attach(0, Box::new(Generator::new(packets, results)?))?;
        Ok(worker)
    }

    /// Waits until the busy port has sent all its packets.
    pub(super) fn finish(self) -> Result<WorkerCost, Error> {
        let cost = self.result_receiver.recv().map_err(|_| Error::ThreadEnded)?;
        drop(self.handle);
        let dropped = self.counters.iter().map(|port| port.drops.total()).sum();
        Error::check_drops("one busy port", dropped).map(|()| cost)
    }

    fn attach(&mut self, number: u16, port: Box<dyn Port>) -> Result<(), Error> {
        let counters = Arc::clone(self.counters.push_mut(Arc::default()));
        Ok(self.handle.attach(PortId(number), Placement::Here(port), counters)?)
    }
}

/// A port that generates frames as fast as the worker reads them. With no packets to send, it is
/// idle.
struct Generator {
    traffic: Traffic,
    event_fd: OwnedFd,
    packets_left: u64,
    start_times: Option<(u64, Duration)>,
    result_sender: Sender<WorkerCost>,
}

impl Generator {
    fn new(packets: u64, result_sender: Sender<WorkerCost>) -> Result<Self, Error> {
        let traffic = Traffic::new(&workload_of("busy", Network::Endpoints(2), Frames::Udp4), 0);
        let event_fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .map_err(|error| Error::System { call: "eventfd", source: error.into() })?;
        Ok(Self { traffic, event_fd, packets_left: packets, start_times: None, result_sender })
    }

    fn send_result(&self) {
        let Some((start_tsc, start_cpu)) = self.start_times else { return };
        let frequency = tsc_frequency() as f64;
        let cycles = thread_time().saturating_sub(start_cpu).as_secs_f64() * frequency;
        let elapsed = tsc().wrapping_sub(start_tsc) as f64;
        // The receiver is gone if the measurement was abandoned.
        let _ = self.result_sender.send(WorkerCost { cycles, cpu_share: cycles / elapsed });
    }
}

impl Port for Generator {
    fn receive(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        _budget: usize,
        _now: Nanos,
        _counters: &PortCounters,
    ) -> ReceiveStatus {
        if self.packets_left == 0 {
            return ReceiveStatus::Empty;
        }
        self.start_times.get_or_insert_with(|| (tsc(), thread_time()));
        for _ in 0..BURST_PACKETS.min(self.packets_left) {
            let length = self.traffic.frame_len();
            let Ok(mut packet) = Packet::with_room(pool, PortId(0), length) else { break };
            self.traffic.write(PortId(0), packet.room());
            if packet.set_len(length) {
                self.packets_left -= 1;
            }
            batch.push(packet);
        }
        if self.packets_left == 0 {
            self.send_result();
        }
        ReceiveStatus::More
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        Sink.transmit(pool, packets)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    /// This descriptor never becomes ready. The worker polls a port once when it is attached, and
    /// again as long as it reports more frames.
    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        vec![self.event_fd.as_fd()]
    }

    fn close(self: Box<Self>, _frames: &mut Vec<Frame>) {}
}
