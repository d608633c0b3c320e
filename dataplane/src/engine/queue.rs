//! The engine's per-port state: counters, the queue, and packets waiting to be sent.

use std::sync::Arc;

use super::mirror::QueueMirror;
use super::{BATCH, Placement};
use crate::counters::PortCounters;
use crate::ids::{PortId, WorkerId};
use crate::memory::{Packet, Pool};
use crate::offload::{Accepted, Capabilities};
use crate::pipeline::Pipeline;
use crate::port::Port;

/// A port's placement and counters.
pub(super) struct Slot {
    pub(super) counters: Arc<PortCounters>,
    pub(super) placement: Target,
}

/// The engine's form of a [`Placement`].
pub(super) enum Target {
    Queue(Box<Queue>),
    At(WorkerId),
    Host,
    Through(PortId),
}

impl From<Placement> for Target {
    fn from(placement: Placement) -> Self {
        match placement {
            Placement::Here(port) => Self::Queue(Box::new(Queue::new(port))),
            Placement::At(worker) => Self::At(worker),
            Placement::Host => Self::Host,
            Placement::Through(port) => Self::Through(port),
        }
    }
}

/// This worker's queue of a port, with its transmit array.
pub(super) struct Queue {
    pub(super) port: Box<dyn Port>,
    pub(super) capabilities: Capabilities,
    /// The capabilities as a bit table, for the per-packet test.
    pub(super) accepted: Accepted,
    pub(super) transmit: Vec<Packet>,
    /// The number of leading packets in `transmit` that the pipeline has completed.
    complete: usize,
    /// Bytes in `transmit`.
    pub(super) bytes: u64,
    /// Whether the port is listed as dirty.
    pub(super) dirty: bool,
    /// The port's mirror, if any.
    pub(super) mirror: Option<Box<QueueMirror>>,
}

impl Queue {
    fn new(port: Box<dyn Port>) -> Self {
        let capabilities = port.capabilities();
        Self {
            port,
            capabilities,
            accepted: Accepted::new(capabilities),
            transmit: Vec::with_capacity(BATCH),
            complete: 0,
            bytes: 0,
            dirty: false,
            mirror: None,
        }
    }

    /// Appends a packet, and returns a reference to it.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        packet: Packet,
        port: PortId,
        dirty: &mut Vec<PortId>,
    ) -> &mut Packet {
        self.mark_dirty(port, dirty);
        self.transmit.push_mut(packet)
    }

    #[inline(always)]
    pub(super) fn mark_dirty(&mut self, port: PortId, dirty: &mut Vec<PortId>) {
        if !self.dirty {
            self.dirty = true;
            dirty.push(port);
        }
    }

    /// Completes the packets that were added since the last call.
    #[inline(always)]
    pub(super) fn complete(&mut self, pipeline: &mut impl Pipeline) {
        if self.complete < self.transmit.len() {
            pipeline.complete(&mut self.transmit[self.complete..]);
            self.complete = self.transmit.len();
        }
    }

    pub(super) fn flush(&mut self, pool: &mut Pool, counters: &PortCounters) {
        debug_assert!(self.transmit.iter().all(|packet| !packet.layers.unsealed));
        if let Some(mirror) = &mut self.mirror {
            mirror.copy_matching(&self.transmit, pool, counters);
        }
        let (packets, bytes) = (self.transmit.len() as u64, std::mem::take(&mut self.bytes));
        self.port.transmit(pool, &mut self.transmit).count(packets, bytes, counters);
        self.complete = 0;
    }
}
