//! Rings from one worker to other threads: the other workers, and the host stack.

use std::sync::Arc;

use rtrb::{Consumer, Producer, PushError};

use crate::ids::{PortId, WorkerId};
use crate::memory::Packet;
use crate::pipeline::Egress;
use crate::sleep::Bell;

/// A message from one worker to another.
#[derive(Debug)]
pub enum WorkerMessage {
    /// Run the pipeline on this packet from the start.
    Walk(Packet),
    /// Transmit this packet on a queue of the receiving worker.
    Transmit(Egress, Packet),
}

/// A packet for heddle's own host stack.
#[derive(Debug)]
pub struct Punted {
    /// The ingress port.
    pub from: PortId,
    /// The packet. Its [`Packet::in_port`] is the port of heddle's internal IP stack, which
    /// identifies the network.
    pub packet: Packet,
}

/// The sending end of a ring to another thread, which may be asleep.
#[derive(Debug)]
pub struct RingSender<T> {
    ring: Producer<T>,
    /// Wakes the consumer thread; `None` if the consumer polls, as in tests.
    doorbell: Option<Arc<Bell>>,
    /// Whether an item was pushed since the consumer was last woken.
    has_new_items: bool,
    /// The sender of each item that was pushed into the ring's reserve since that was last empty.
    reserve_users: Vec<u64>,
}

/// [`RingSender::push_from`] keeps this fraction of a ring in reserve, of which one sender gets
/// [`RESERVE_PER_SENDER`] slots.
const RESERVE_DIVISOR: usize = 4;
const RESERVE_PER_SENDER: usize = 16;

impl<T> RingSender<T> {
    /// Creates a sender on `ring`. `doorbell` wakes the consumer thread.
    pub fn new(ring: Producer<T>, doorbell: Option<Arc<Bell>>) -> Self {
        let reserve_users = Vec::with_capacity(ring.buffer().capacity() / RESERVE_DIVISOR);
        Self { ring, doorbell, has_new_items: false, reserve_users }
    }

    /// Pushes an item of a sender, such as a port or a client. One sender cannot fill the ring.
    ///
    /// # Errors
    /// Returns the item if the ring is full, or if the sender has used its share.
    pub fn push_from(&mut self, sender: u64, item: T) -> Result<(), T> {
        let reserve = self.ring.buffer().capacity() / RESERVE_DIVISOR;
        if self.ring.slots() > reserve {
            self.reserve_users.clear();
            return self.push(item);
        }
        let used = self.reserve_users.iter().filter(|user| **user == sender).count();
        if used == RESERVE_PER_SENDER || self.reserve_users.len() == reserve {
            return Err(item);
        }
        self.reserve_users.push(sender);
        self.push(item)
    }

    /// Pushes an item.
    ///
    /// # Errors
    /// Returns the item if the ring is full.
    pub fn push(&mut self, item: T) -> Result<(), T> {
        self.has_new_items = true;
        self.ring.push(item).map_err(|PushError::Full(item)| item)
    }

    /// Whether the consumer was dropped.
    pub fn is_abandoned(&self) -> bool {
        self.ring.is_abandoned()
    }

    /// Wakes the consumer, if anything was pushed since the last call.
    #[inline]
    pub fn ring(&mut self) {
        if std::mem::take(&mut self.has_new_items)
            && let Some(doorbell) = &self.doorbell
        {
            // A failed wake-up is ignored: the items stay in the ring until the next one.
            let _ = doorbell.ring();
        }
    }
}

/// A worker's rings to and from other threads, and its deferred packets.
#[derive(Debug, Default)]
pub struct Rings {
    /// Rings to the other workers, by worker number; this worker's entry is `None`.
    pub to: Vec<Option<RingSender<WorkerMessage>>>,
    /// Hand-off rings from the other workers, and from the host stack.
    pub from: Vec<Consumer<WorkerMessage>>,
    /// The ring to heddle's host stack.
    pub host: Option<RingSender<Punted>>,
    /// Packets that the pipeline has deferred for another pass on this worker.
    pub held: Vec<Packet>,
}

/// The maximum numbers of packets, such as out-of-order IP fragments, that the pipeline may defer,
/// in total and per port. A datagram has up to 45 fragments of 1,500 bytes.
pub(super) const MAX_DEFERRED: usize = 128;
const MAX_DEFERRED_PER_PORT: usize = 64;

impl Rings {
    /// Sends a message to a worker. Returns the message as the error if there is no room for it.
    pub(super) fn hand_off(
        &mut self,
        worker: WorkerId,
        message: WorkerMessage,
    ) -> Result<(), WorkerMessage> {
        let has_room = |held: &[Packet], port| {
            held.len() < MAX_DEFERRED
                && held.iter().filter(|item| item.in_port == port).count() < MAX_DEFERRED_PER_PORT
        };
        match (self.to.get_mut(worker.index()), message) {
            (Some(Some(ring)), message) => ring.push(message),
            (Some(None), WorkerMessage::Walk(packet)) if has_room(&self.held, packet.in_port) => {
                self.held.push(packet);
                Ok(())
            }
            (_, message) => Err(message),
        }
    }

    /// Wakes every consumer that has new items.
    #[inline]
    pub(super) fn wake_all(&mut self) {
        self.to.iter_mut().flatten().for_each(RingSender::ring);
        self.host.iter_mut().for_each(RingSender::ring);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_flooding_port_leaves_room_in_a_ring_for_others() {
        let (producer, mut consumer) = rtrb::RingBuffer::new(1024);
        let mut ring = RingSender::new(producer, None);
        let mut flood = |port| (0..2000).filter(|_| ring.push_from(port, ()).is_ok()).count();
        assert_eq!([flood(1), flood(2), flood(1), flood(3)], [768 + 16, 16, 0, 16]);
        while consumer.pop().is_ok() {}
        assert_eq!(flood(1), 768 + 16);
    }
}
