//! Port mirroring: copies a port's packets to another port.

use rtrb::{Consumer, Producer, PushError, RingBuffer};

use super::{BATCH, Engine, WorkerMessage};
use crate::counters::PortCounters;
use crate::drops::{self, Reason};
use crate::ids::PortId;
use crate::memory::{Layers, Packet, Pool};
use crate::offload::Offload;
use crate::pipeline::{Egress, Pipeline};

/// Selects the packets to mirror: returns the parsed header offsets of a matching packet, and
/// `None` for any other.
pub type MirrorFilter = Box<dyn Fn(&Packet) -> Option<Layers> + Send>;

/// A port mirror: its destination and its filter.
#[derive(derive_more::Debug)]
#[debug("Mirror(to {to:?})")]
pub struct Mirror {
    /// The port and segment to which the copies are sent.
    pub to: Egress,
    /// The maximum length of a copy, in bytes.
    pub snaplen: usize,
    /// Selects the packets to copy.
    pub pick: MirrorFilter,
}

/// A port mirror on one worker's queue. The copies pass through a ring back to the same worker, so
/// they are sent after their originals.
#[derive(Debug)]
pub(super) struct QueueMirror {
    mirror: Mirror,
    ring: Producer<WorkerMessage>,
}

impl QueueMirror {
    pub(super) fn copy_matching(
        &mut self,
        packets: &[Packet],
        pool: &mut Pool,
        counters: &PortCounters,
    ) {
        for packet in packets {
            let Some(layers) = (self.mirror.pick)(packet) else { continue };
            counters.copies.add(1);
            if let Err(reason) = self.copy(packet, layers, pool) {
                counters.drops.of(reason).add(1);
            }
        }
    }

    fn copy(&mut self, packet: &Packet, layers: Layers, pool: &mut Pool) -> Result<(), Reason> {
        let data = packet.data();
        let length = data.len().min(self.mirror.snaplen);
        // Set the copy's ingress port to the mirror destination, as for a reply, so that the
        // destination's ACLs do not filter it.
        let mut copy = Packet::holding(pool, self.mirror.to.port, &data[..length])?;
        if length == data.len() {
            copy.offload = packet.offload;
            copy.layers = layers;
        } else {
            // A truncated copy cannot be checksummed or segmented, so clear its pending offloads.
            copy.offload = Offload::PLAIN;
        }
        match self.ring.push(WorkerMessage::Transmit(self.mirror.to, copy)) {
            Err(PushError::Full(WorkerMessage::Transmit(_, copy) | WorkerMessage::Walk(copy))) => {
                pool.give(copy.into_frame());
                Err(drops::HANDOFF_FULL)
            }
            Ok(()) => Ok(()),
        }
    }
}

impl<P: Pipeline> Engine<P> {
    /// Starts or stops mirroring both directions of this worker's queue of a port.
    pub fn mirror(&mut self, port: PortId, mirror: Option<Mirror>) {
        let is_in_use =
            |ring: &mut Consumer<WorkerMessage>| !(ring.is_abandoned() && ring.is_empty());
        self.rings.from.retain_mut(is_in_use);
        let Some(queue) = self.queue_mut(port) else { return };
        queue.mirror = None;
        if let Some(mirror) = mirror {
            let (ring, copies) = RingBuffer::new(2 * BATCH);
            queue.mirror = Some(Box::new(QueueMirror { mirror, ring }));
            self.rings.from.push(copies);
        }
    }
}
