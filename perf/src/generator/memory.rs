//! Runs heddle's pipeline on a worker thread between two in-memory ports, so that the generator can
//! measure it without devices.

use std::os::fd::BorrowedFd;
use std::sync::Arc;

use dataplane::counters::PortCounters;
use dataplane::engine::Placement;
use dataplane::ids::{MacAddr, PortId};
use dataplane::memory::{Arena, Frame, Geometry, Packet, Pool};
use dataplane::offload::Capabilities;
use dataplane::port::memory::{FarEnd, Memory};
use dataplane::port::{Port, ReceiveStatus, Refused};
use dataplane::publish::Publication;
use dataplane::sleep::Bell;
use dataplane::time::Nanos;
use dataplane::worker::Handle;
use pipelines::switch::Switch;
use pipelines::tables::Tables;
use pipelines::tables::fdb::Key;

use super::tester::TesterIo;
use crate::pipeline::Error;
use crate::pipeline::harness::start_worker;
use crate::pipeline::workload::{Network, SEGMENT};

/// The depth of each in-memory port's receive and transmit queue, in frames. It equals that of an
/// AF_XDP port.
const QUEUE_DEPTH: usize = 1024;

/// Packet memory for the rings of both ports, and as much again for frames in processing.
const POOL_GEOMETRY: Geometry = Geometry { owners: 2, small: 8 * QUEUE_DEPTH, runs: 64 };

/// The size of the learned FDB, in cache lines.
const FDB_CACHE_LINES: usize = 1 << 16;

/// A worker that bridges two in-memory ports with the production pipeline. It stops on drop.
pub struct MemoryWorker {
    _handle: Handle<Switch>,
    _publication: Arc<Publication<Tables>>,
    /// The counters of both ports.
    pub counters: [Arc<PortCounters>; 2],
}

/// Starts the worker on `core`, and returns the I/O for a [`Tester`](super::tester::Tester). The
/// MAC addresses in `destinations` are behind the second port. The first port accepts any source.
pub fn open(core: usize, destinations: Vec<MacAddr>) -> Result<(MemoryWorker, TesterIo), Error> {
    let publication = Arc::new(Publication::new(Arc::new(forwarding_tables(destinations)), 1));
    let mut pools = Arena::create(POOL_GEOMETRY)?;
    let (tester_pool, worker) = (pools.remove(1), pools.remove(0));
    let handle = start_worker(core, &publication, worker, FDB_CACHE_LINES)?;
    let counters = <[Arc<PortCounters>; 2]>::default();
    let mut ports: Vec<Box<dyn Port>> = Vec::new();
    for (number, counters) in [PortId(0), PortId(1)].into_iter().zip(&counters) {
        let (worker_end, far_end) = Memory::pair(number, QUEUE_DEPTH, Capabilities::default());
        handle.attach(number, Placement::Here(Box::new(worker_end)), Arc::clone(counters))?;
        ports.push(Box::new(TesterPort { far_end, waker: Arc::clone(handle.bell()) }));
    }
    let worker = MemoryWorker { _handle: handle, _publication: publication, counters };
    Ok((worker, TesterIo { pool: tester_pool, ports }))
}

fn forwarding_tables(destinations: Vec<MacAddr>) -> Tables {
    let mut tables = Network::Learned(0).tables();
    for key in destinations.into_iter().filter_map(|mac| Key::new(SEGMENT, mac)) {
        tables.static_macs.insert(key, PortId(1));
    }
    tables
}

/// The packet generator's end of an in-memory port.
struct TesterPort {
    far_end: FarEnd,
    waker: Arc<Bell>,
}

impl Port for TesterPort {
    fn receive(
        &mut self,
        _pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        _now: Nanos,
        _counters: &PortCounters,
    ) -> ReceiveStatus {
        let count = self.far_end.rx.slots().min(budget);
        if let Ok(chunk) = self.far_end.rx.read_chunk(count) {
            batch.extend(chunk);
        }
        if count > 0 { ReceiveStatus::More } else { ReceiveStatus::Empty }
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        // The ring is the worker's receive queue, so what does not fit was sent and is lost.
        for packet in packets.drain(..) {
            if let Err(rtrb::PushError::Full(packet)) = self.far_end.tx.push(packet) {
                pool.give(packet.into_frame());
            }
        }
        // If the wake-up fails, the worker wakes at its next timeout.
        let _ = self.waker.ring();
        Refused::default()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        Vec::new()
    }

    fn close(mut self: Box<Self>, frames: &mut Vec<Frame>) {
        while let Ok(packet) = self.far_end.rx.pop() {
            frames.push(packet.into_frame());
        }
    }
}
