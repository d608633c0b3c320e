//! Passes IGMP and MLD messages and peers' convergence probes from the host thread to the control
//! thread, and queues the frames that the control thread sends.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use dataplane::drops::{BAD_OFFLOAD, HANDOFF_FULL, NO_HOST_STACK, Reason};
use dataplane::engine::{Punted, WorkerMessage};
use dataplane::ids::PortId;
use dataplane::memory::Packet;
use dataplane::wire::checksum;
use dataplane::wire::greeting::Greeting;
use dataplane::wire::membership::{self, ReceivedMessage};
use pipelines::drops;
use rtrb::{Consumer, Producer, RingBuffer};
use tokio::sync::Notify;

use super::phy::StackOutput;
use crate::snooping::Outgoing;

/// Messages that may be queued for the control thread.
const RING_CAPACITY: usize = 1024;
/// Frames that may be queued for worker 0: enough for queries to 2,000 peers in eight networks.
const OUTBOX_CAPACITY: usize = 65_536;

/// An IGMP or MLD message received on a port.
#[derive(Debug)]
pub struct MembershipEvent {
    /// The host stack's port in the network.
    pub host: PortId,
    /// The port that they are behind.
    pub from: PortId,
    /// What they say.
    pub heard: ReceivedMessage,
}

/// A convergence probe received from a peer.
#[derive(Debug)]
pub struct ProbeEvent {
    /// The host stack's port in the network.
    pub host: PortId,
    /// The peer's port.
    pub from: PortId,
    /// What it says.
    pub greeting: Greeting,
    /// When it came.
    pub came: Instant,
}

/// Parses punted control messages and queues them for the control thread.
#[derive(Debug)]
pub(super) struct ControlTap {
    said: EventSender<MembershipEvent>,
    greeted: EventSender<ProbeEvent>,
}

/// The host thread's end of the ring for one kind of message.
#[derive(Debug)]
struct EventSender<T> {
    ring: Producer<T>,
    news: Arc<Notify>,
}

/// The control thread's end of that ring.
#[derive(Debug)]
pub(super) struct EventReceiver<T> {
    ring: Consumer<T>,
    news: Arc<Notify>,
}

/// Creates the host thread's end and the control thread's two receivers.
pub(super) fn control_tap()
-> (ControlTap, EventReceiver<MembershipEvent>, EventReceiver<ProbeEvent>) {
    let ((said, listeners), (greeted, greetings)) = (way(), way());
    (ControlTap { said, greeted }, listeners, greetings)
}

fn way<T>() -> (EventSender<T>, EventReceiver<T>) {
    let (producer, consumer) = RingBuffer::new(RING_CAPACITY);
    let news = Arc::new(Notify::new());
    (
        EventSender { ring: producer, news: Arc::clone(&news) },
        EventReceiver { ring: consumer, news },
    )
}

impl<T> EventSender<T> {
    fn tell(&mut self, message: T) -> Result<(), Reason> {
        self.ring.push(message).map_err(|_| NO_HOST_STACK)?;
        self.news.notify_one();
        Ok(())
    }
}

impl<T> EventReceiver<T> {
    /// The next message, if there is one.
    pub(super) fn next(&mut self) -> Option<T> {
        self.ring.pop().ok()
    }

    /// Those that are there at this moment.
    pub(super) fn all(&mut self) -> Vec<T> {
        (0..self.ring.slots()).filter_map(|_| self.next()).collect()
    }

    /// What is notified when there are some.
    pub(super) fn news(&self) -> Arc<Notify> {
        Arc::clone(&self.news)
    }
}

/// Whether a packet was given for what it says to control: all else is for heddle's own station.
pub(super) fn is_message(packet: &Packet) -> bool {
    // The group bit of the destination (IEEE 802.3, 3.2.3).
    packet.data().first().is_some_and(|first| first & 1 != 0)
        || Greeting::of(packet.data()).is_some()
}

impl ControlTap {
    /// Takes up a message.
    ///
    /// # Errors
    ///
    /// Why it was not: it is none, or nobody takes it.
    pub(super) fn hear(&mut self, Punted { from, packet }: &mut Punted) -> Result<(), Reason> {
        let (host, from) = (packet.in_port, *from);
        if let Some(greeting) = Greeting::of(packet.data()) {
            return self.greeted.tell(ProbeEvent { host, from, greeting, came: Instant::now() });
        }
        let mut offload = packet.offload;
        checksum::complete(packet.data_mut(), &mut offload).map_err(|_| BAD_OFFLOAD)?;
        let heard = membership::parse(packet.data()).ok_or(drops::BAD_MEMBERSHIP)?;
        self.said.tell(MembershipEvent { host, from, heard })
    }
}

/// Frames that wait for room on the ring to worker 0.
#[derive(Debug, Default)]
pub(super) struct Outbox(VecDeque<Outgoing>);

impl Outbox {
    /// Takes more to send.
    ///
    /// # Errors
    ///
    /// How many there was no room for.
    pub(super) fn put(&mut self, frames: Vec<Outgoing>) -> Result<(), usize> {
        let room = OUTBOX_CAPACITY - self.0.len().min(OUTBOX_CAPACITY);
        let lost = frames.len().saturating_sub(room);
        self.0.extend(frames.into_iter().take(room));
        if lost == 0 { Ok(()) } else { Err(lost) }
    }

    /// Whether any wait.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Those of a network that is left are not sent.
    pub(super) fn forget(&mut self, host: PortId) {
        self.0.retain(|outgoing| outgoing.host != host);
    }

    /// Sends what there is room for. Answers whether that was anything.
    pub(super) fn send(&mut self, way: &mut StackOutput) -> bool {
        let before = self.0.len();
        while way.has_room()
            && let Some(Outgoing { host, to, frame }) = self.0.pop_front()
        {
            let Ok(packet) = Packet::holding(&mut way.pool, host, &frame) else { break };
            let errand = match to {
                Some(egress) => WorkerMessage::Transmit(egress, packet),
                None => WorkerMessage::Walk(packet),
            };
            way.push(errand);
        }
        self.0.len() < before
    }
}

/// Why a frame is not sent: too many wait.
pub(super) const FULL: Reason = HANDOFF_FULL;
