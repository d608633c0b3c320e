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
    /// Walk this packet from the start.
    Walk(Packet),
    /// Send this packet by a port whose queue is yours.
    Transmit(Egress, Packet),
}

/// A packet for heddle's own host stack.
#[derive(Debug)]
pub struct Punted {
    /// The port that it came in by.
    pub from: PortId,
    /// It; [`Packet::in_port`] is the stack's own port in the network.
    pub packet: Packet,
}

/// The sending end of a ring to another thread, which may be asleep.
#[derive(Debug)]
pub struct RingSender<T> {
    ring: Producer<T>,
    /// `None` where the other side is driven by hand.
    bell: Option<Arc<Bell>>,
    /// Whether something was pushed since the bell was rung.
    pushed: bool,
}

impl<T> RingSender<T> {
    /// A way over `ring` to a thread that `bell` wakes.
    pub fn new(ring: Producer<T>, bell: Option<Arc<Bell>>) -> Self {
        Self { ring, bell, pushed: false }
    }

    /// Puts something on the ring.
    ///
    /// # Errors
    ///
    /// Gives it back if the ring is full.
    pub fn push(&mut self, item: T) -> Result<(), T> {
        self.pushed = true;
        self.ring.push(item).map_err(|PushError::Full(item)| item)
    }

    /// Whether the other side has gone.
    pub fn is_abandoned(&self) -> bool {
        self.ring.is_abandoned()
    }

    /// Wakes the other side, if there is something new for it.
    #[inline]
    pub fn ring(&mut self) {
        if std::mem::take(&mut self.pushed)
            && let Some(bell) = &self.bell
        {
            // If the wake-up fails, what was pushed waits for the next one.
            let _ = bell.ring();
        }
    }
}

/// The rings for packets that do not leave by this worker's own queues.
#[derive(Debug, Default)]
pub struct Rings {
    /// To the other workers, by number; our own place is empty.
    pub to: Vec<Option<RingSender<WorkerMessage>>>,
    /// Hand-off rings from the other workers, and from the host stack.
    pub from: Vec<Consumer<WorkerMessage>>,
    /// To heddle's own host stack.
    pub host: Option<RingSender<Punted>>,
    /// What a worker hands to itself: it is walked again when the pipeline asks for that.
    pub held: Vec<Packet>,
}

/// Packets that may be held at a time, and those of one port: a datagram has up to 45 fragments of 1,500 bytes.
pub(super) const HELD: usize = 128;
const HELD_PER_PORT: usize = 64;

impl Rings {
    /// Hands an errand to a worker, or gives it back.
    pub(super) fn hand_off(
        &mut self,
        worker: WorkerId,
        errand: WorkerMessage,
    ) -> Result<(), WorkerMessage> {
        let has_room = |held: &[Packet], port| {
            held.len() < HELD
                && held.iter().filter(|one| one.in_port == port).count() < HELD_PER_PORT
        };
        match (self.to.get_mut(worker.index()), errand) {
            (Some(Some(way)), errand) => way.push(errand),
            (Some(None), WorkerMessage::Walk(packet)) if has_room(&self.held, packet.in_port) => {
                self.held.push(packet);
                Ok(())
            }
            (_, errand) => Err(errand),
        }
    }

    /// Wakes everyone who was given something since the last time.
    #[inline]
    pub(super) fn ring(&mut self) {
        self.to.iter_mut().flatten().for_each(RingSender::ring);
        self.host.iter_mut().for_each(RingSender::ring);
    }
}
