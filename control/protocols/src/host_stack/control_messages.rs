//! Passes IGMP and MLD messages, guests' frames and peers' convergence probes from the host stack's
//! thread to the control thread. Also queues the frames that the control thread sends.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use dataplane::drops::{BAD_OFFLOAD, NO_HOST_STACK, Reason};
use dataplane::engine::{Punted, WorkerMessage};
use dataplane::ids::PortId;
use dataplane::memory::Packet;
use dataplane::wire::greeting::Greeting;
use dataplane::wire::membership::{self, ReceivedMessage};
use dataplane::wire::{checksum, protocol};
use pipelines::bridge::lan::NOTICE_GROUP;
use pipelines::bridge::multicast;
use pipelines::drops;
use rtrb::{Consumer, Producer, RingBuffer};
use tokio::sync::Notify;

use super::phy::StackOutput;
use crate::guest;
use crate::snooping::Outgoing;

const RING_CAPACITY: usize = 1024;
/// Frames that may be queued for worker 0: enough for queries to 2,000 peers in eight networks.
const OUTBOX_CAPACITY: usize = 65_536;

/// An IGMP or MLD message received on a port.
#[derive(Debug)]
pub struct MembershipEvent {
    /// The host stack's port in the network.
    pub host: PortId,
    /// The port on which the message arrived.
    pub from: PortId,
    /// The parsed message.
    pub heard: ReceivedMessage,
}

/// A convergence probe: a frame with which a peer tests that an endpoint is reachable through the
/// tunnel, or the reply to such a probe.
#[derive(Debug)]
pub struct ProbeEvent {
    /// The host stack's port in the network.
    pub host: PortId,
    /// The peer's port.
    pub from: PortId,
    /// The parsed probe.
    pub greeting: Greeting,
    /// The time of arrival.
    pub came: Instant,
}

/// Parses punted control messages and queues them for the control thread.
#[derive(Debug)]
pub(super) struct ControlEventSenders {
    pub(super) memberships: EventSender<MembershipEvent>,
    pub(super) probes: EventSender<ProbeEvent>,
    pub(super) guests: EventSender<guest::Event>,
}

/// The host thread's end of a ring that carries events of type `T` to the control thread.
#[derive(Debug)]
pub(super) struct EventSender<T> {
    ring: Producer<T>,
    notify: Arc<Notify>,
}

/// The control thread's end of a ring that carries events of type `T` from the host thread.
#[derive(Debug)]
pub(super) struct EventReceiver<T> {
    pub(super) ring: Consumer<T>,
    pub(super) notify: Arc<Notify>,
}

pub(super) fn event_channel<T>() -> (EventSender<T>, EventReceiver<T>) {
    let (ring, consumer) = RingBuffer::new(RING_CAPACITY);
    let receiver = EventReceiver { ring: consumer, notify: Arc::default() };
    (EventSender { ring, notify: Arc::clone(&receiver.notify) }, receiver)
}

impl<T> EventSender<T> {
    fn send(&mut self, message: T) -> Result<(), Reason> {
        self.ring.push(message).map_err(|_| NO_HOST_STACK)?;
        self.notify.notify_one();
        Ok(())
    }
}

/// Whether a punted packet is for the control thread. All others are for the TCP/IP stack.
pub(super) fn is_control_message(packet: &Packet) -> bool {
    // Test the multicast bit of the destination MAC address (IEEE 802.3, 3.2.3).
    packet.data().first().is_some_and(|octet| octet & 1 != 0)
        || Greeting::of(packet.data()).is_some()
}

/// Whether a packet is ICMPv6 other than MLD, which is punted only as a flood's copy.
fn is_discovery(packet: &Packet) -> bool {
    packet.layers.protocol == protocol::ICMPV6 && !multicast::is_message(packet)
}

pub(super) fn complete_checksum(packet: &mut Packet) -> Result<(), Reason> {
    let mut offload = packet.offload;
    checksum::complete(packet.data_mut(), &mut offload).map_err(|_| BAD_OFFLOAD)
}

impl ControlEventSenders {
    /// Parses a message and queues it. Fails if it is malformed or the ring is full.
    pub(super) fn receive(&mut self, punted: &mut Punted) -> Result<(), Reason> {
        if punted.packet.data().starts_with(&NOTICE_GROUP.0) || is_discovery(&punted.packet) {
            return self.receive_for_port(punted);
        }
        let Punted { from, packet } = punted;
        let host = packet.in_port;
        let from = *from;
        if let Some(greeting) = Greeting::of(packet.data()) {
            return self.probes.send(ProbeEvent { host, from, greeting, came: Instant::now() });
        }
        complete_checksum(packet)?;
        let message = membership::parse(packet.data()).ok_or(drops::BAD_MEMBERSHIP)?;
        self.memberships.send(MembershipEvent { host, from, heard: message })
    }

    /// Like [`Self::receive`], for a notice or a frame that concerns a guest.
    pub(super) fn receive_for_port(
        &mut self,
        Punted { from, packet }: &mut Punted,
    ) -> Result<(), Reason> {
        if !packet.offload.is_super() {
            complete_checksum(packet)?;
        }
        let event = guest::Event::parse(packet.in_port, *from, packet.data());
        self.guests.send(event.ok_or(drops::RUNT)?)
    }
}

/// Frames that wait for room on the ring to worker 0.
#[derive(Debug, Default)]
pub(super) struct Outbox(VecDeque<Outgoing>);

impl Outbox {
    /// Queues frames. Returns the number of frames that were dropped for lack of room.
    pub(super) fn push(&mut self, frames: Vec<Outgoing>) -> usize {
        let free_slots = OUTBOX_CAPACITY - self.0.len().min(OUTBOX_CAPACITY);
        let dropped_count = frames.len().saturating_sub(free_slots);
        self.0.extend(frames.into_iter().take(free_slots));
        dropped_count
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn remove_network(&mut self, host: PortId) {
        self.0.retain(|outgoing| outgoing.host != host);
    }

    /// Sends as many frames as fit. Returns whether it sent any.
    pub(super) fn send(&mut self, output: &mut StackOutput) -> bool {
        let queued_count = self.0.len();
        while output.ring_has_space()
            && let Some(Outgoing { host, to, frame }) = self.0.pop_front()
        {
            let Ok(packet) = Packet::holding(&mut output.pool, host, &frame) else { break };
            let message = match to {
                Some(egress) => WorkerMessage::Transmit(egress, packet),
                None => WorkerMessage::Walk(packet),
            };
            output.send_to_worker(message);
        }
        self.0.len() < queued_count
    }
}
