//! vhost-user: the port of a guest or a DPDK program, whose virtio-net rings are in memory that it
//! shares with heddle. The control plane negotiates them on a Unix socket.
//!
//! Each descriptor and frame is copied out of that memory before it is checked. A [`Fault`] stops
//! the port. A frame for which the guest has no buffer is dropped, so no guest makes a worker wait.

mod features;
mod memory;
mod receive;
mod ring;
mod transmit;

use std::os::fd::BorrowedFd;
use std::sync::{Arc, OnceLock};

use thiserror::Error;

use super::{Port, ReceiveStatus, Refused};
use crate::counters::PortCounters;
use crate::drops;
use crate::ids::PortId;
use crate::memory::{Frame, Lent, Packet, Pool, drain_each};
use crate::offload::Capabilities;
use crate::time::Nanos;
use features::Features;
pub use features::OFFERED_FEATURES;
pub use memory::{GuestMemory, GuestSlice, View};
use receive::Reception;
pub use ring::RingConfig;
use ring::{Direction, Ring};

const _: () = assert!(cfg!(target_endian = "little"), "the rings' words are little-endian");

/// The buffers whose descriptors are read together, and how many of them are prefetched.
const RUN_LEN: usize = 64;
const PREFETCH_DISTANCE: usize = 8;
/// After a batch of `LOAD_FRAMES` or more, a worker polls for this long per frame instead of asking
/// for kicks, each of which costs the guest a system call or a VM exit. Kicks lengthen the gaps
/// between batches, so with a short fixed time a sender would never get out of them.
const POLL_TIME_PER_FRAME: Nanos = Nanos(5_000);
const LOAD_FRAMES: usize = 4;
/// After a batch of `PAUSE_FRAMES` or more that has emptied the rings, they are not read for a
/// moment. A worker that keeps up with a fast sender takes the rings' cache lines while the sender
/// still writes them, which slows both. In the pause, 25 Mpps fill half of a ring.
const PAUSE_FRAMES: usize = 32;
const PAUSE_PER_DESCRIPTOR: Nanos = Nanos(20);
const MAX_PAUSE: Nanos = Nanos(20_000);

/// What a guest has done wrong in its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Fault {
    #[error("a ring is misaligned or outside the guest's memory")]
    RingAddress,
    #[error("a ring's index has advanced by more than the ring's size")]
    RingIndex,
    #[error("a descriptor's index is outside its table")]
    DescriptorIndex,
    #[error("a descriptor chain loops, or a frame has more than 1024 descriptors")]
    Chain,
    #[error("a descriptor points outside the guest's memory")]
    Address,
    #[error("no descriptor of a buffer has any bytes")]
    EmptyDescriptor,
    #[error("a descriptor has the wrong direction for its ring")]
    Direction,
    #[error("an indirect descriptor table is nested, chained or of an invalid length")]
    IndirectTable,
    #[error("a buffer is shorter than the virtio-net header")]
    NoHeader,
    #[error("the guest's memory file was truncated, or the host has no free huge page for it")]
    Truncated,
}

/// A guest's virtio-net device, which all workers share.
#[derive(Debug)]
pub struct Device {
    memory: Arc<GuestMemory>,
    features: Features,
    /// Only a worker that finds a fault writes it, so reading takes no lock.
    fault: OnceLock<Fault>,
}

/// The queue pairs of a device that one worker serves.
#[derive(Debug)]
pub struct VhostUser {
    port: PortId,
    device: Arc<Device>,
    from_guest: Vec<Ring>,
    to_guest: Vec<Ring>,
    /// The ring that is read first, so that a busy one cannot starve the others.
    next_ring: usize,
    poll_until: Nanos,
    pause: Nanos,
    paused_until: Nanos,
    /// With several rings, the packets for each; empty between calls.
    sorted_packets: Vec<Vec<Packet>>,
}

impl Device {
    /// A device with the [features](OFFERED_FEATURES) that its driver has accepted.
    pub fn new(memory: Arc<GuestMemory>, features: u64) -> Self {
        Self { memory, features: Features(features & OFFERED_FEATURES), fault: OnceLock::new() }
    }

    /// The fault that has stopped the device, if any.
    pub fn fault(&self) -> Option<Fault> {
        self.fault.get().copied()
    }

    /// Runs `work` on the guest's memory, unless the device is stopped. A fault stops it.
    #[inline(always)]
    fn run<R>(&self, work: impl FnOnce(View<'_>) -> Result<R, Fault>) -> Option<R> {
        if self.fault.get().is_some() {
            return None;
        }
        let result = self.memory.access(work);
        let result = if self.memory.is_truncated() { Err(Fault::Truncated) } else { result };
        result.inspect_err(|fault| _ = self.fault.set(*fault)).ok()
    }
}

impl VhostUser {
    /// A worker's queue for these pairs of the guest's receive and transmit ring. No other queue
    /// may use them while this one receives or transmits.
    pub fn new(port: PortId, device: Arc<Device>, pairs: Vec<[RingConfig; 2]>) -> Self {
        let has_event_index = device.features.has_event_index();
        let sorted_count = if pairs.len() > 1 { pairs.len() } else { 0 };
        let pauses =
            pairs.iter().map(|[_, ring]| Nanos(PAUSE_PER_DESCRIPTOR.0 * u64::from(ring.size())));
        let pause = pauses.fold(MAX_PAUSE, Nanos::min);
        let (to_guest, from_guest) = pairs
            .into_iter()
            .map(|[to_guest, from_guest]| {
                let to_guest = Ring::new(to_guest, Direction::ToGuest, has_event_index);
                (to_guest, Ring::new(from_guest, Direction::FromGuest, has_event_index))
            })
            .unzip();
        Self {
            port,
            device,
            from_guest,
            to_guest,
            next_ring: 0,
            poll_until: Nanos(0),
            pause,
            paused_until: Nanos(0),
            sorted_packets: (0..sorted_count).map(|_| Vec::with_capacity(RUN_LEN)).collect(),
        }
    }

    /// The queue of a port without a guest, which drops all frames.
    pub fn detached(port: PortId) -> Self {
        Self::new(port, Arc::new(Device::new(Arc::default(), 0)), Vec::new())
    }

    /// Asks for kicks on all rings. Returns false if a frame has arrived meanwhile.
    fn request_kicks(&mut self) -> Option<bool> {
        self.device.run(|memory| {
            let mut are_empty = true;
            for ring in &mut self.from_guest {
                are_empty &= ring.open(memory)?.request_kick();
            }
            Ok(are_empty)
        })
    }

    /// Sends each flow to one of several rings.
    #[inline(never)]
    fn spread(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>, refused: &mut Refused) {
        let Self { device, to_guest, sorted_packets, .. } = self;
        drain_each(packets, |packet| {
            let index = transmit::choose_ring(packet.data(), to_guest.len());
            sorted_packets[index].push(packet);
            if sorted_packets[index].len() == RUN_LEN {
                refused.add(send(
                    device,
                    to_guest.get_mut(index),
                    pool,
                    &mut sorted_packets[index],
                ));
            }
        });
        for (ring, packets) in to_guest.iter_mut().zip(sorted_packets) {
            if !packets.is_empty() {
                refused.add(send(device, Some(ring), pool, packets));
            }
        }
    }
}

/// Writes `packets` to a ring, and frees them. After a fault the guest gets none of them.
fn send(
    device: &Device,
    ring: Option<&mut Ring>,
    pool: &mut Pool,
    packets: &mut Vec<Packet>,
) -> Refused {
    let write = |ring: &mut Ring| {
        device.run(|memory| {
            let mut refused = Refused::default();
            let mut ring = ring.open(memory)?;
            transmit::write_ring(&mut ring, device.features, packets, &mut refused)?;
            ring.finish();
            Ok(refused)
        })
    };
    let refused = ring.and_then(write).unwrap_or_else(|| {
        let mut refused = Refused::default();
        packets.iter().for_each(|packet| refused.failed(packet));
        refused
    });
    drain_each(packets, |packet| pool.give(packet.into_frame()));
    refused
}

impl Port for VhostUser {
    fn receive(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus {
        if now < self.paused_until {
            return ReceiveStatus::More;
        }
        let Self { port, device, from_guest, next_ring, .. } = self;
        let old_len = batch.len();
        let features = device.features;
        let mut reception =
            Reception { port: *port, features, pool, batch, counters, budget, bytes: 0 };
        *next_ring = if *next_ring + 1 < from_guest.len() { *next_ring + 1 } else { 0 };
        let (later_rings, first_rings) = from_guest.split_at_mut(*next_ring);
        let frame_count = device.run(|memory| {
            let mut frame_count = 0;
            for ring in first_rings.iter_mut().chain(later_rings) {
                let mut ring = ring.open(memory)?;
                reception.read_ring(&mut ring)?;
                frame_count += ring.used();
                ring.finish();
            }
            Ok(frame_count)
        });
        let are_empty = reception.budget > 0;
        let Some(frame_count) = frame_count else {
            counters.count_rx_drops(drops::PORT_FAILED, (batch.len() - old_len) as u64);
            batch.drain(old_len..).for_each(|packet| pool.give(packet.into_frame()));
            return ReceiveStatus::Empty;
        };
        if frame_count >= PAUSE_FRAMES && are_empty {
            self.paused_until = Nanos(now.0 + self.pause.0);
        }
        if frame_count >= LOAD_FRAMES {
            let poll_time = POLL_TIME_PER_FRAME.0 * frame_count.min(2 * RUN_LEN) as u64;
            self.poll_until = self.poll_until.max(Nanos(now.0 + poll_time));
        }
        if now < self.poll_until || self.request_kicks() == Some(false) {
            ReceiveStatus::More
        } else {
            ReceiveStatus::Empty
        }
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        if self.to_guest.len() <= 1 {
            return send(&self.device, self.to_guest.first_mut(), pool, packets);
        }
        let mut refused = Refused::default();
        self.spread(pool, packets, &mut refused);
        refused
    }

    fn capabilities(&self) -> Capabilities {
        if self.to_guest.is_empty() {
            // What is dropped need not be segmented first.
            return Capabilities::VNET;
        }
        self.device.features.capabilities()
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        self.from_guest.iter().map(Ring::kick).collect()
    }

    fn is_transmit_only(&self) -> bool {
        self.from_guest.is_empty()
    }

    fn resume(&mut self, _pool: &mut Pool, _lent: &Lent) {
        self.from_guest.iter_mut().chain(&mut self.to_guest).for_each(Ring::resume);
    }

    fn close(self: Box<Self>, _frames: &mut Vec<Frame>) {}
}
