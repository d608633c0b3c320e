//! The engine's part of a hot restart: prepares its queues and frames for the new process.

use std::io;
use std::os::fd::OwnedFd;

use super::queue::{PortState, Target};
use super::{BATCH, Engine};
use crate::drops;
use crate::ids::PortId;
use crate::memory::{Ledger, Lent, Packet, Reclaim};
use crate::pipeline::Pipeline;
use crate::port::Port;
use crate::time::Nanos;

/// The state of a queue that the new process takes over in a hot restart.
#[derive(Debug)]
pub struct QueueHandoff {
    /// The queue's port.
    pub port: PortId,
    /// Duplicates of the queue's [file descriptors](crate::port::Port::descriptors).
    pub files: Vec<OwnedFd>,
    /// The queue's [parameters](crate::port::Port::parameters), such as its ring sizes.
    pub parameters: Vec<u64>,
}

impl<P: Pipeline> Engine<P> {
    /// Processes the packets that ports have buffered or other workers have handed over, without
    /// receiving new ones. Returns true if there were any; some may then have been handed to other
    /// workers.
    pub fn finish(&mut self, batch: &mut Vec<Packet>, now: Nanos) -> bool {
        let mut had_work = false;
        for port in (0..=u16::MAX).map(PortId).take(self.port_states.len()) {
            while self.take_buffered_packets(port, batch) {
                self.process(port, batch, now);
                self.flush();
                had_work = true;
            }
        }
        had_work |= self.process_pending(batch, now);
        self.flush();
        while let Some(packet) = self.rings.held.pop() {
            self.drop_packet(drops::NO_QUEUE, packet);
        }
        had_work
    }

    /// The state that a new process needs to take over this worker's queues. Queues that cannot be
    /// handed off are omitted.
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub fn export_queues(&self) -> io::Result<Vec<QueueHandoff>> {
        let mut handoffs = Vec::new();
        for port in (0..=u16::MAX).map(PortId).take(self.port_states.len()) {
            let files = self.descriptors(port)?;
            if let Some(queue) = self.queue(port).filter(|_| !files.is_empty()) {
                handoffs.push(QueueHandoff { port, files, parameters: queue.parameters() });
            }
        }
        Ok(handoffs)
    }

    /// Duplicates the descriptors of this worker's queue of a port.
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub fn descriptors(&self, port: PortId) -> io::Result<Vec<OwnedFd>> {
        let descriptors = self.queue(port).map(Port::descriptors).unwrap_or_default();
        descriptors.iter().map(|fd| fd.try_clone_to_owned()).collect()
    }

    /// Resumes this worker's queues and frame pool after another process has used them in a hot
    /// restart.
    pub fn resume(&mut self, ledger: &Ledger, lent: &Lent, reclaim: Reclaim) {
        self.pool.take_over(ledger, reclaim);
        for slot in self.port_states.iter_mut().flatten() {
            if let Target::Queue(queue) = &mut slot.tx_target {
                queue.port.resume(&mut self.pool, lent);
            }
        }
    }

    fn take_buffered_packets(&mut self, port: PortId, batch: &mut Vec<Packet>) -> bool {
        if let Some(Some(PortState { counters, tx_target: Target::Queue(queue) })) =
            self.port_states.get_mut(port.index())
        {
            queue.port.leftover(&mut self.pool, batch, BATCH, counters);
        }
        !batch.is_empty()
    }
}
