//! The in-memory port: two rings of packets between a worker and another thread.
//!
//! Tests and measurements drive the switch through it, and heddle's own host stack sends through
//! one. Packets cross it without a copy.

use std::os::fd::BorrowedFd;

use rtrb::{Consumer, Producer, RingBuffer};

use super::{Port, ReceiveStatus, Refused};
use crate::counters::PortCounters;
use crate::ids::PortId;
use crate::memory::{Frame, Packet, Pool};
use crate::offload::Capabilities;
use crate::time::Nanos;

/// The switch's end of an in-memory port.
#[derive(Debug)]
pub struct Memory {
    port: PortId,
    capabilities: Capabilities,
    sends_batches: bool,
    rx: Consumer<Packet>,
    tx: Producer<Packet>,
}

/// The end of an in-memory port that a test or the traffic generator uses to exchange packets with
/// the switch.
#[derive(Debug)]
pub struct FarEnd {
    /// Packets to the switch.
    pub tx: Producer<Packet>,
    /// Packets from the switch.
    pub rx: Consumer<Packet>,
}

impl Memory {
    /// An in-memory port and its far end, with rings of `depth` packets. Offloads that
    /// `capabilities` lacks are done in software before transmission.
    pub fn pair(port: PortId, depth: usize, capabilities: Capabilities) -> (Self, FarEnd) {
        let (to_switch, rx) = RingBuffer::new(depth);
        let (tx, from_switch) = RingBuffer::new(depth);
        let memory = Self { port, capabilities, sends_batches: false, rx, tx };
        (memory, FarEnd { tx: to_switch, rx: from_switch })
    }

    /// Makes the port accept UDP GSO batches, as UDP sockets do. A dropped batch counts as one
    /// packet.
    #[must_use]
    pub fn with_udp_gso(self) -> Self {
        Self { sends_batches: true, ..self }
    }
}

impl Port for Memory {
    fn receive(
        &mut self,
        _pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        _now: Nanos,
        _counters: &PortCounters,
    ) -> ReceiveStatus {
        let queued = self.rx.slots();
        let count = queued.min(budget);
        if let Ok(chunk) = self.rx.read_chunk(count) {
            let port = self.port;
            batch.extend(chunk.into_iter().map(|mut packet| {
                packet.in_port = port;
                packet
            }));
        }
        if count > 0 { ReceiveStatus::More } else { ReceiveStatus::Empty }
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        let mut refused = Refused::default();
        for packet in packets.drain(..) {
            if let Err(rtrb::PushError::Full(packet)) = self.tx.push(packet) {
                refused.full(&packet);
                pool.give(packet.into_frame());
            }
        }
        refused
    }

    fn sends_batches(&self) -> bool {
        self.sends_batches
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        Vec::new()
    }

    fn close(mut self: Box<Self>, frames: &mut Vec<Frame>) {
        while let Ok(packet) = self.rx.pop() {
            frames.push(packet.into_frame());
        }
    }
}
