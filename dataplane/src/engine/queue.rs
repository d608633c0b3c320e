//! The engine's per-port state: counters, the queue, and packets waiting to be sent.

use std::sync::Arc;

use super::mirror::QueueMirror;
use super::{BATCH, Placement};
use crate::counters::PortCounters;
use crate::ids::{PortId, WorkerId};
use crate::memory::{Packet, Pool};
use crate::offload::{Capabilities, Checksum, Gso, Offload};
use crate::port::Port;

/// A port's counters, and where this worker sends its packets.
pub(super) struct PortState {
    pub(super) counters: Arc<PortCounters>,
    pub(super) tx_target: Target,
}

/// Where the engine sends a port's packets: a [`Placement`], with a transmit buffer added for a
/// local queue.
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

/// This worker's queue of a port, with the packets that wait for transmission.
pub(super) struct Queue {
    pub(super) port: Box<dyn Port>,
    pub(super) capabilities: Capabilities,
    /// The port's offload capabilities as a bit set, for a fast check per packet.
    pub(super) accepted_offloads: OffloadSet,
    pub(super) tx_packets: Vec<Packet>,
    /// The total length of the packets that wait for transmission. A UDP GSO batch counts its
    /// headers once per datagram.
    pub(super) tx_bytes: u64,
    /// The number of queued datagrams beyond one per packet. It is nonzero when a queued packet is
    /// a UDP GSO batch.
    pub(super) extra_datagrams: u64,
    pub(super) needs_flush: bool,
    pub(super) mirror: Option<Box<QueueMirror>>,
}

impl Queue {
    fn new(port: Box<dyn Port>) -> Self {
        let capabilities = port.capabilities();
        Self {
            port,
            capabilities,
            accepted_offloads: OffloadSet::new(capabilities),
            tx_packets: Vec::with_capacity(BATCH),
            tx_bytes: 0,
            extra_datagrams: 0,
            needs_flush: false,
            mirror: None,
        }
    }

    #[inline(always)]
    pub(super) fn push(
        &mut self,
        packet: Packet,
        port: PortId,
        dirty: &mut Vec<PortId>,
    ) -> &mut Packet {
        self.mark_dirty(port, dirty);
        self.tx_packets.push_mut(packet)
    }

    #[inline(always)]
    pub(super) fn mark_dirty(&mut self, port: PortId, dirty: &mut Vec<PortId>) {
        if !self.needs_flush {
            self.needs_flush = true;
            dirty.push(port);
        }
    }

    pub(super) fn flush(&mut self, pool: &mut Pool, counters: &PortCounters) {
        if let Some(mirror) = &mut self.mirror {
            mirror.copy_matching(&self.tx_packets, pool, counters);
        }
        let packets = self.tx_packets.len() as u64 + std::mem::take(&mut self.extra_datagrams);
        let bytes = std::mem::take(&mut self.tx_bytes);
        self.port.transmit(pool, &mut self.tx_packets).update_counters(packets, bytes, counters);
    }
}

/// The offload states that a port accepts ([`Capabilities::takes`]), as a bit set with one bit for
/// each pair of [`Gso`] and [`Checksum`].
#[derive(Clone, Copy, Debug)]
pub(super) struct OffloadSet(u32);

impl OffloadSet {
    /// Packets that need neither a checksum nor segmentation.
    pub(super) const NO_OFFLOADS: Self =
        Self(1 << Checksum::Unverified as u32 | 1 << Checksum::Verified as u32);

    pub(super) fn new(capabilities: Capabilities) -> Self {
        let mut bitmap = 0;
        for gso in [Gso::None, Gso::Tcp4, Gso::Tcp6, Gso::Udp] {
            for checksum in [Checksum::Unverified, Checksum::Verified, Checksum::Partial] {
                let offload = Offload { gso, checksum, ..Offload::PLAIN };
                bitmap |= u32::from(capabilities.takes(offload)) << Self::bit_index(offload);
            }
        }
        Self(bitmap)
    }

    #[inline(always)]
    pub(super) const fn contains(self, offload: Offload) -> bool {
        self.0 >> Self::bit_index(offload) & 1 == 1
    }

    #[inline(always)]
    const fn bit_index(offload: Offload) -> u32 {
        offload.gso as u32 * 4 + offload.checksum as u32
    }
}
