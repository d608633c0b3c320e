//! Ports: the packet I/O back-ends, behind one trait that a worker calls once per batch.

pub mod af_packet;
#[cfg(not(loom))]
pub mod af_xdp;
pub mod bundle;
mod coalesce;
pub mod impaired;
#[cfg(not(loom))]
pub mod limited;
pub mod memory;
mod mmsg;
pub mod pcap;
mod scatter;
pub mod shared;
mod steering;
pub mod tap;
pub mod udp;
pub mod uso;
pub mod vhost_user;

// Under the loom model checker, only the AF_XDP rings are compiled, backed by heap memory.
#[cfg(loom)]
#[path = "af_xdp/ring.rs"]
#[expect(dead_code, reason = "most of the rings' users are not there")]
mod ring;

use std::os::fd::BorrowedFd;

use crate::counters::PortCounters;
use crate::drops;
use crate::memory::{Frame, Lent, Packet, Pool};
use crate::offload::Capabilities;
use crate::time::Nanos;

/// The maximum number of packets that are received or transmitted at once.
pub const BATCH: usize = 256;

/// One worker's queue of one port.
///
/// Receiving and transmitting never block.
pub trait Port: Send {
    /// Appends up to `budget` received frames to `batch`. Frames that cannot be delivered are
    /// counted as drops.
    fn receive(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus;

    /// Like [`receive`](Self::receive), but ESP datagrams that the kernel has coalesced may stay
    /// together as a [batch](udp::Batch).
    fn receive_batches(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus {
        self.receive(pool, batch, budget, now, counters)
    }

    /// Whether [`transmit`](Self::transmit) accepts [UDP GSO batches](udp::Batch). If so, it counts
    /// drops per datagram, not per batch.
    fn sends_batches(&self) -> bool {
        false
    }

    /// Passes all of `packets` to the device in order, and frees completed frames. Afterwards
    /// `packets` is empty. Returns the counts of packets that were not transmitted.
    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused;

    /// Retries what earlier calls of [`transmit`](Self::transmit) left in the transmit ring, and
    /// frees completed frames. Returns the number of descriptors that the device has still not
    /// taken.
    fn retry_transmit(&mut self, _pool: &mut Pool) -> u32 {
        0
    }

    /// The offloads that the device supports.
    fn capabilities(&self) -> Capabilities;

    /// The descriptors that become readable when frames arrive; empty for ports whose sender wakes
    /// the worker directly.
    fn readiness(&self) -> Vec<BorrowedFd<'_>>;

    /// Whether the queue never has frames to receive, so that it need not be polled.
    fn is_transmit_only(&self) -> bool {
        false
    }

    /// Appends up to `budget` frames that the port has buffered, without reading more from the
    /// device. Called before a hot restart; most ports buffer none.
    fn leftover(
        &mut self,
        _pool: &mut Pool,
        _batch: &mut Vec<Packet>,
        _budget: usize,
        _counters: &PortCounters,
    ) {
    }

    /// The descriptors that another process needs to take over this queue in a hot restart, in the
    /// order that the back-end defines; empty if the queue cannot be handed off.
    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        Vec::new()
    }

    /// The numbers that another process needs, besides the [descriptors](Self::descriptors), to
    /// take over this queue in a hot restart.
    fn parameters(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Resumes the queue after another process has used it in a hot restart. `lent` has the number
    /// of frames that the kernel holds for each AF_XDP socket. Most ports have nothing to do.
    fn resume(&mut self, _pool: &mut Pool, _lent: &Lent) {}

    /// Closes the queue and appends the frames that it holds to `frames`.
    ///
    /// Do not call it on a worker: closing many kinds of descriptor waits 7 to 19 ms for an RCU
    /// grace period, during which no other port would be served. The worker detaches the port, and
    /// another thread closes it.
    fn close(self: Box<Self>, frames: &mut Vec<Frame>);
}

/// The state of a queue after [`Port::receive`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReceiveStatus {
    /// More frames may be queued: poll again.
    More,
    /// The queue is empty: wait for readiness.
    Empty,
    /// The device is permanently gone.
    Gone,
}

/// The packets that [`Port::transmit`] did not transmit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Refused {
    /// Packets dropped because the queue was full.
    pub full: u64,
    /// Packets that the device refused.
    pub failed: u64,
    /// Packets dropped by the rate limit.
    pub limited: u64,
    /// Packets that the rate limit has queued. They are counted as transmitted when they are sent.
    pub held: u64,
    /// The total length in bytes of all packets counted here.
    pub bytes: u64,
}

impl Refused {
    /// Counts a packet that was dropped because the queue was full.
    pub fn full(&mut self, packet: &Packet) {
        self.full += 1;
        self.bytes += packet.len() as u64;
    }

    /// Counts a packet that the device rejected.
    pub fn failed(&mut self, packet: &Packet) {
        self.failed += 1;
        self.bytes += packet.len() as u64;
    }

    /// Counts a packet that the rate limit dropped.
    pub fn limited(&mut self, packet: &Packet) {
        self.limited += 1;
        self.bytes += packet.len() as u64;
    }

    /// Counts a packet that the rate limit delayed.
    pub fn held(&mut self, packet: &Packet) {
        self.held += 1;
        self.bytes += packet.len() as u64;
    }

    /// Adds the counts of another transmission.
    pub fn add(&mut self, other: Self) {
        let Self { full, failed, limited, held, bytes } = other;
        self.full += full;
        self.failed += failed;
        self.limited += limited;
        self.held += held;
        self.bytes += bytes;
    }

    /// Updates the port's counters after an attempt to transmit `packets` and `bytes`, of which
    /// `self` counts those that were not sent.
    pub(crate) fn update_counters(self, packets: u64, bytes: u64, counters: &PortCounters) {
        let Self { full, failed, limited, held, .. } = self;
        let dropped = full + failed + limited;
        counters.tx_packets.add(packets - dropped - held);
        counters.tx_bytes.add(bytes - self.bytes);
        if dropped > 0 {
            counters.drops.of(drops::PORT_FULL).add(full);
            counters.drops.of(drops::PORT_FAILED).add(failed);
            counters.drops.of(drops::OVER_LIMIT).add(limited);
        }
    }
}
