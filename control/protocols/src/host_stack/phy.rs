//! The smoltcp device under each network's TCP/IP stack: receives one punted frame at a time and
//! transmits on the ring to worker 0.

use dataplane::drops;
use dataplane::engine::WorkerMessage;
use dataplane::ids::PortId;
use dataplane::memory::{Packet, Pool};
use dataplane::wire::ethernet;
use rtrb::{Producer, PushError};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::time::Instant;

use super::control_messages::ControlEventSenders;
use super::{Counters, GatewayConfig};
use crate::dns::gateway_channel::{DnsClientEnd, GatewayMessage};

/// The host stack's output, shared by all networks: buffer pool, ring to worker 0, and channels to
/// the DNS and control threads.
pub(super) struct StackOutput {
    pub(super) pool: Pool,
    ring: Producer<WorkerMessage>,
    /// Whether anything was sent since the last [`StackOutput::take_sent_flag`].
    has_sent: bool,
    /// A buffer for GSO segments, and for frames that are dropped for lack of packet memory.
    pub(super) scratch: Vec<u8>,
    pub(super) dns_channel: Option<DnsClientEnd>,
    pub(super) event_senders: Option<ControlEventSenders>,
    last_unique_id: u64,
    /// Set except in a replay, whose output must be reproducible.
    pub(super) has_random_seeds: bool,
}

impl StackOutput {
    pub(super) fn new(pool: Pool, ring: Producer<WorkerMessage>) -> Self {
        let scratch = vec![0; SCRATCH_LEN];
        let dns_channel = None;
        let event_senders = None;
        let has_sent = false;
        let last_unique_id = 0;
        let has_random_seeds = false;
        Self {
            pool,
            ring,
            has_sent,
            scratch,
            dns_channel,
            event_senders,
            last_unique_id,
            has_random_seeds,
        }
    }

    /// The smoltcp device for the network with this host stack port.
    pub(super) fn phy<'a>(
        &'a mut self,
        port: PortId,
        config: &GatewayConfig,
        counters: &'a Counters,
    ) -> Phy<'a> {
        let max_frame_len = usize::from(config.mtu.bytes()) + ethernet::HEADER_LEN;
        Phy { frame: None, port, max_frame_len, counters, output: self }
    }

    /// A unique number for a network or connection, so that a late DNS response cannot reach a
    /// newer one that has replaced it.
    pub(super) fn next_unique_id(&mut self) -> u64 {
        self.last_unique_id += 1;
        self.last_unique_id
    }

    /// Whether anything was sent since the last call, in which case the worker must be woken.
    pub(super) fn take_sent_flag(&mut self) -> bool {
        std::mem::take(&mut self.has_sent)
    }

    /// Whether a frame that can wait may be sent. Half of the ring is left to the TCP/IP stacks, whose
    /// frames are dropped if it is full.
    pub(super) fn ring_has_space(&self) -> bool {
        self.ring.slots() > self.ring.buffer().capacity() / 2
    }

    /// Whether the worker has dequeued every message from the ring.
    pub(super) fn is_drained(&self) -> bool {
        self.ring.slots() == self.ring.buffer().capacity()
    }

    /// Passes a DNS query to the DNS thread. Returns whether the ring had room.
    pub(super) fn send_query(&mut self, message: GatewayMessage, counters: &Counters) -> bool {
        let channel = self.dns_channel.as_mut();
        let is_queued = channel.is_some_and(|channel| {
            channel.questions.push_from(message.visitor.sender_key(), message).is_ok()
        });
        let counter =
            if is_queued { &counters.questions } else { counters.drops.of(drops::HANDOFF_FULL) };
        counter.add(1);
        is_queued
    }

    /// The next DNS response, if the ring to the worker has room.
    pub(super) fn next_response(&mut self) -> Option<GatewayMessage> {
        let dns_channel = self.dns_channel.as_mut().filter(|_| !self.ring.is_full())?;
        dns_channel.answers.pop().ok()
    }

    pub(super) fn has_responses(&self) -> bool {
        self.dns_channel.as_ref().is_some_and(|dns_channel| !dns_channel.answers.is_empty())
    }

    /// Sends a message to the worker. Drops it and returns false if the ring is full.
    pub(super) fn send_to_worker(&mut self, message: WorkerMessage) -> bool {
        let Err(PushError::Full(message)) = self.ring.push(message) else {
            self.has_sent = true;
            return true;
        };
        let (WorkerMessage::Walk(packet) | WorkerMessage::Transmit(_, packet)) = message;
        self.pool.give(packet.into_frame());
        false
    }
}

/// The size of the largest Ethernet frame that holds an IP packet.
const SCRATCH_LEN: usize = 65_535 + 64;

/// The smoltcp device, borrowed for one poll of one network's TCP/IP stack.
pub(super) struct Phy<'a> {
    /// The frame that is received next, if any.
    pub(super) frame: Option<&'a [u8]>,
    pub(super) port: PortId,
    /// The largest frame that can be sent, Ethernet header included.
    pub(super) max_frame_len: usize,
    pub(super) counters: &'a Counters,
    pub(super) output: &'a mut StackOutput,
}

impl<'a> Device for Phy<'a> {
    type RxToken<'b>
        = ReceivedFrame<'a>
    where
        Self: 'b;
    type TxToken<'b>
        = &'b mut Self
    where
        Self: 'b;

    fn receive(&mut self, _now: Instant) -> Option<(ReceivedFrame<'a>, &mut Self)> {
        Some((ReceivedFrame(self.frame.take()?), self))
    }

    /// Always returns a token, so that smoltcp never holds packets back. A frame that finds no room
    /// is a counted drop.
    fn transmit(&mut self, _now: Instant) -> Option<&mut Self> {
        Some(self)
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = self.max_frame_len;
        capabilities
    }
}

pub(super) struct ReceivedFrame<'a>(&'a [u8]);

impl RxToken for ReceivedFrame<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(self.0)
    }
}

impl TxToken for &mut Phy<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let port = self.port;
        let counters = self.counters;
        let output = &mut *self.output;
        let mut packet = match Packet::with_room(&mut output.pool, port, len) {
            Ok(packet) => packet,
            Err(reason) => {
                counters.drops.of(reason).add(1);
                output.scratch.resize(output.scratch.len().max(len), 0);
                return f(&mut output.scratch[..len]);
            }
        };
        let has_room = packet.set_len(len);
        debug_assert!(has_room, "the buffer was allocated with this length");
        // Do not leak the contents of an earlier packet.
        packet.data_mut().fill(0);
        let result = f(packet.data_mut());
        let is_sent = output.send_to_worker(WorkerMessage::Walk(packet));
        let counter = if is_sent { &counters.sent } else { counters.drops.of(drops::HANDOFF_FULL) };
        counter.add(1);
        result
    }
}
