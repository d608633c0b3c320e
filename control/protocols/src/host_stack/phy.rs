//! The smoltcp device under each network's TCP/IP stack: receives one punted frame at a time and
//! transmits on the ring to worker 0.

use dataplane::drops;
use dataplane::engine::WorkerMessage;
use dataplane::ids::PortId;
use dataplane::memory::{Packet, Pool};
use rtrb::{Producer, PushError};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::time::Instant;

use super::Counters;
use crate::dns::gateway_channel::{DnsClientEnd, GatewayMessage};

/// The host stack's output, shared by all networks: buffer pool, ring to worker 0 and DNS channel.
pub(super) struct StackOutput {
    pub(super) pool: Pool,
    ring: Producer<WorkerMessage>,
    /// Whether anything was sent since this was last asked.
    sent: bool,
    /// A frame that is made without packet memory, or out of a super-packet.
    pub(super) scratch: Vec<u8>,
    /// Where questions for names go, if anybody answers them.
    pub(super) desk: Option<DnsClientEnd>,
    /// The last number that was given.
    last: u64,
}

impl StackOutput {
    pub(super) fn new(pool: Pool, ring: Producer<WorkerMessage>) -> Self {
        Self { pool, ring, sent: false, scratch: vec![0; SCRATCH], desk: None, last: 0 }
    }

    /// A number that nothing has had before, so that late answers find nobody else.
    pub(super) fn number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Whether the worker is to be woken; asking again answers no.
    pub(super) fn take_sent(&mut self) -> bool {
        std::mem::take(&mut self.sent)
    }

    /// Whether the worker would take one more.
    pub(super) fn has_room(&self) -> bool {
        !self.ring.is_full()
    }

    /// Whether the worker has taken everything.
    pub(super) fn is_drained(&self) -> bool {
        self.ring.slots() == self.ring.buffer().capacity()
    }

    /// Hands a question for names on. Answers whether there was room.
    pub(super) fn ask(&mut self, letter: GatewayMessage, counters: &Counters) -> bool {
        let asked = self.desk.as_mut().is_some_and(|desk| desk.questions.push(letter).is_ok());
        let counter =
            if asked { &counters.questions } else { counters.drops.of(drops::HANDOFF_FULL) };
        counter.add(1);
        asked
    }

    /// The next answer, if the worker would take it.
    pub(super) fn answer(&mut self) -> Option<GatewayMessage> {
        let desk = self.desk.as_mut().filter(|_| !self.ring.is_full())?;
        desk.answers.pop().ok()
    }

    /// Whether answers wait.
    pub(super) fn has_answers(&self) -> bool {
        self.desk.as_ref().is_some_and(|desk| !desk.answers.is_empty())
    }

    /// Gives the worker something, if there is room.
    pub(super) fn push(&mut self, errand: WorkerMessage) {
        match self.ring.push(errand) {
            Ok(()) => self.sent = true,
            Err(PushError::Full(
                WorkerMessage::Walk(packet) | WorkerMessage::Transmit(_, packet),
            )) => {
                self.pool.give(packet.into_frame());
            }
        }
    }

    fn send(&mut self, packet: Packet, counters: &Counters) {
        match self.ring.push(WorkerMessage::Walk(packet)) {
            Ok(()) => {
                counters.sent.add(1);
                self.sent = true;
            }
            Err(PushError::Full(
                WorkerMessage::Walk(packet) | WorkerMessage::Transmit(_, packet),
            )) => {
                counters.drops.of(drops::HANDOFF_FULL).add(1);
                self.pool.give(packet.into_frame());
            }
        }
    }
}

/// Enough for any Ethernet frame that holds an IP packet.
const SCRATCH: usize = 65_535 + 64;

/// The device for one step of one network's stack.
pub(super) struct Phy<'a> {
    /// The frame that is received next, if any.
    pub(super) frame: Option<&'a [u8]>,
    pub(super) port: PortId,
    /// The largest frame that can be sent, Ethernet header included.
    pub(super) largest: usize,
    pub(super) counters: &'a Counters,
    pub(super) way: &'a mut StackOutput,
}

impl Device for Phy<'_> {
    type RxToken<'b>
        = Incoming<'b>
    where
        Self: 'b;
    type TxToken<'b>
        = Outgoing<'b>
    where
        Self: 'b;

    fn receive(&mut self, _now: Instant) -> Option<(Incoming<'_>, Outgoing<'_>)> {
        let frame = self.frame.take()?;
        Some((Incoming(frame), self.outgoing()))
    }

    /// There is always a token, so that nothing is kept waiting for room: what finds none is a
    /// counted drop.
    fn transmit(&mut self, _now: Instant) -> Option<Outgoing<'_>> {
        Some(self.outgoing())
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = self.largest;
        capabilities
    }
}

impl Phy<'_> {
    fn outgoing(&mut self) -> Outgoing<'_> {
        Outgoing { port: self.port, counters: self.counters, way: self.way }
    }
}

/// A received frame.
pub(super) struct Incoming<'a>(&'a [u8]);

impl RxToken for Incoming<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(self.0)
    }
}

/// The leave to send one frame.
pub(super) struct Outgoing<'a> {
    port: PortId,
    counters: &'a Counters,
    way: &'a mut StackOutput,
}

impl TxToken for Outgoing<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let Self { port, counters, way } = self;
        let mut packet = match Packet::with_room(&mut way.pool, port, len) {
            Ok(packet) => packet,
            Err(reason) => {
                counters.drops.of(reason).add(1);
                way.scratch.resize(way.scratch.len().max(len), 0);
                return f(&mut way.scratch[..len]);
            }
        };
        let fits = packet.set_len(len);
        debug_assert!(fits, "room was asked for");
        // What an earlier packet left there is nobody's business.
        packet.data_mut().fill(0);
        let result = f(packet.data_mut());
        way.send(packet, counters);
        result
    }
}
