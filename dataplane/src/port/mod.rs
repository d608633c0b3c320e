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
pub mod pcap;
mod scatter;
pub mod shared;
mod steering;
pub mod tap;
pub mod udp;
pub mod uso;

// The model checker has no kernel: of AF_XDP it checks the rings, on the heap.
#[cfg(loom)]
#[path = "af_xdp/ring.rs"]
#[expect(dead_code, reason = "most of the rings' users are not there")]
mod ring;

use std::os::fd::BorrowedFd;

use crate::counters::PortCounters;
use crate::drops;
use crate::memory::{Frame, Lent, Packet, Pool};
use crate::offload::Capabilities;
#[doc(hidden)]
pub use crate::released::port::*;
use crate::time::Nanos;

/// One worker's queue of one port.
///
/// A port never waits: it takes what its device has and gives what its device takes.
pub trait Port: Send {
    /// Takes frames from the device and appends them to `batch`, at most `budget` of them. Frames
    /// that the device had and the switch can't take are counted as drops there and then.
    fn receive(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus;

    /// Hands all of `packets` to the device, in order, and returns to the pool the frames that it
    /// is done with. Afterwards `packets` is empty; what the device did not take is the answer.
    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused;

    /// What the device settles by itself.
    fn capabilities(&self) -> Capabilities;

    /// What becomes readable when frames arrive; nothing if only the doorbell tells.
    fn readiness(&self) -> Vec<BorrowedFd<'_>>;

    /// Appends up to `budget` of the frames that it has taken from the device and not answered yet, and takes
    /// no more from that: for the last look before another process goes on with the device. Most have none.
    fn leftover(
        &mut self,
        _pool: &mut Pool,
        _batch: &mut Vec<Packet>,
        _budget: usize,
        _counters: &PortCounters,
    ) {
    }

    /// All that another process needs to go on with this queue, in the order in which the port's module
    /// takes it; nothing if nobody can.
    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        Vec::new()
    }

    /// What that process has to know beside them, likewise.
    fn parameters(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Goes on with a device after another process has: what the kernel has of this memory is in `lent`. Most keep
    /// nothing that would have changed.
    fn resume(&mut self, _pool: &mut Pool, _lent: &Lent) {}

    /// Closes the queue and appends the frames that it holds to `frames`.
    ///
    /// Not for a worker: the kernel waits for a grace period with many a descriptor, 7 to 19 ms,
    /// in which no other port would be served. The worker lets go of the port, and whoever gets it
    /// closes it.
    fn close(self: Box<Self>, frames: &mut Vec<Frame>);
}

/// What is left after a [`Port::receive`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReceiveStatus {
    /// There may be more: ask again.
    More,
    /// Nothing is left: wait until the device says that it is readable.
    Empty,
    /// The device is gone; nothing will ever come.
    Gone,
}

/// What a [`Port::transmit`] could not hand over.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Refused {
    /// Packets for which there was no room.
    pub full: u64,
    /// Packets that the device refused.
    pub failed: u64,
    /// Packets beyond the port's limits.
    pub limited: u64,
    /// Packets that wait for their time, and are counted when that has come.
    pub held: u64,
    /// The bytes of all of them.
    pub bytes: u64,
}

impl Refused {
    /// Notes a packet for which there was no room.
    pub fn full(&mut self, packet: &Packet) {
        self.full += 1;
        self.bytes += packet.len() as u64;
    }

    /// Notes a packet that the device refused.
    pub fn failed(&mut self, packet: &Packet) {
        self.failed += 1;
        self.bytes += packet.len() as u64;
    }

    /// Notes a packet beyond the port's limits.
    pub fn limited(&mut self, packet: &Packet) {
        self.limited += 1;
        self.bytes += packet.len() as u64;
    }

    /// Notes a packet that waits for its time.
    pub fn held(&mut self, packet: &Packet) {
        self.held += 1;
        self.bytes += packet.len() as u64;
    }

    /// Notes what another transmission could not hand over.
    pub fn add(&mut self, other: Self) {
        let Self { full, failed, limited, held, bytes } = other;
        self.full += full;
        self.failed += failed;
        self.limited += limited;
        self.held += held;
        self.bytes += bytes;
    }

    /// Counts a transmission of so many packets and bytes, of which this was not handed over.
    pub(crate) fn count(self, (packets, bytes): (u64, u64), counters: &PortCounters) {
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
