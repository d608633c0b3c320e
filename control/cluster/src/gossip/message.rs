//! The wire format of SWIM messages: a [`MessageHeader`], optionally followed by updates about other hosts.
//!
//! | bytes | content |
//! |---|---|
//! | 63 | the [`MessageHeader`] |
//! | 2 | the number of [`Update`]s; may be omitted if there are none |
//! | 19 each | the [`Update`]s |
//!
//! All numbers are in network byte order.

use bytes::{Buf, BufMut};
use foca::{Codec, Header, Identity, Member, Message, State};
use thiserror::Error;
use zerocopy::network_endian::{U16, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::HostId;

/// A host and its boot epoch. The epoch rises at each restart, so that messages about or for an
/// earlier one are recognized as stale.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub(super) struct GossipId {
    host: U64,
    pub(super) start: U64,
}

impl GossipId {
    pub(super) fn new(HostId(host): HostId, start: u64) -> Self {
        Self { host: host.into(), start: start.into() }
    }

    pub(super) fn host(&self) -> HostId {
        HostId(self.host.get())
    }
}

impl Identity for GossipId {
    type Addr = HostId;

    /// A host that others took for dead comes back as if it had started again.
    fn renew(&self) -> Option<Self> {
        let start = self.start.get().checked_add(1)?;
        Some(Self { start: start.into(), ..*self })
    }

    fn addr(&self) -> HostId {
        self.host()
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        self.start.get() > other.start.get()
    }
}

/// The header of every message.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct MessageHeader {
    pub(super) from: GossipId,
    /// Counts the sender's messages, whoever they are for, from one.
    pub(super) sequence: U64,
    /// Counts how often the sender has said that it is not dead.
    pub(super) incarnation: U16,
    pub(super) to: GossipId,
    /// What the sender takes the receiver for, which may know better.
    pub(super) opinion: MemberState,
    kind: u8,
    probe: u8,
    /// Whom the message is about, or for.
    other: GossipId,
}

const _: () = assert!(size_of::<MessageHeader>() == 63 && size_of::<Update>() == 19);

/// A host's SWIM state and incarnation number.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub(super) struct MemberState {
    state: u8,
    incarnation: U16,
}

/// What is said of a third host.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct Update {
    pub(super) name: GossipId,
    pub(super) opinion: MemberState,
}

/// Kinds of messages, as `foca` has them.
const PING: u8 = 0;
const ACK: u8 = 1;
const PING_REQ: u8 = 2;
const INDIRECT_PING: u8 = 3;
const INDIRECT_ACK: u8 = 4;
const FORWARDED_ACK: u8 = 5;
const GOSSIP: u8 = 6;
/// Only says who sends it.
const HELLO: u8 = 7;

/// What hosts are taken for.
const ALIVE: u8 = 0;
const SUSPECT: u8 = 1;
const DOWN: u8 = 2;

/// Why a message cannot be encoded or decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(super) enum CodecError {
    #[error("invalid message length: {0} bytes")]
    Length(usize),
    #[error("unknown member state {0}")]
    State(u8),
    #[error("unknown message type {0}")]
    Kind(u8),
}

impl MemberState {
    pub(super) fn new(state: State, incarnation: u16) -> Self {
        let state = match state {
            State::Alive => ALIVE,
            State::Suspect => SUSPECT,
            State::Down => DOWN,
        };
        Self { state, incarnation: incarnation.into() }
    }

    /// Whether a host has not objected to it that has objected so often. Nobody who is dead can object: he starts anew.
    pub(super) fn is_news(self, objected: u16) -> bool {
        self.state == DOWN || self.incarnation.get() >= objected
    }

    pub(super) fn of(self, name: GossipId) -> Result<Member<GossipId>, CodecError> {
        let state = match self.state {
            ALIVE => State::Alive,
            SUSPECT => State::Suspect,
            DOWN => State::Down,
            other => return Err(CodecError::State(other)),
        };
        Ok(Member::new(name, self.incarnation.get(), state))
    }
}

impl MessageHeader {
    pub(super) fn is_ack(&self) -> bool {
        self.kind == ACK
    }

    /// A message that only says who sends it, before it is sent.
    pub(super) fn hello(from: GossipId, incarnation: u16, to: GossipId) -> Self {
        let opinion = MemberState::new(State::Alive, 0);
        let (sequence, incarnation) = (U64::ZERO, incarnation.into());
        Self { from, sequence, incarnation, to, opinion, kind: HELLO, probe: 0, other: to }
    }

    /// A direct probe, before it is sent.
    pub(super) fn ping(from: GossipId, incarnation: u16, to: GossipId) -> Self {
        Self { kind: PING, ..Self::hello(from, incarnation, to) }
    }

    /// The host that it asks its receiver to probe, if it does.
    pub(super) fn indirect_target(&self) -> Option<HostId> {
        (self.kind == PING_REQ).then(|| self.other.host())
    }

    /// The host on whose behalf this is an indirect probe, if it is one.
    pub(super) fn indirect_origin(&self) -> Option<HostId> {
        (self.kind == INDIRECT_PING).then(|| self.other.host())
    }
}

/// Takes a message apart.
pub(super) fn parse(message: &[u8]) -> Result<(&MessageHeader, &[Update]), CodecError> {
    let bad = || CodecError::Length(message.len());
    let (head, rest) = MessageHeader::ref_from_prefix(message).map_err(|_| bad())?;
    if rest.is_empty() {
        return Ok((head, &[]));
    }
    let (count, updates) = U16::ref_from_prefix(rest).map_err(|_| bad())?;
    let updates = <[Update]>::ref_from_bytes(updates).map_err(|_| bad())?;
    let is_whole = updates.len() == usize::from(count.get()) && head.kind != HELLO;
    is_whole.then_some((head, updates)).ok_or_else(bad)
}

/// Puts one together again, with those of its updates that are wanted.
pub(super) fn filter_updates(
    head: &MessageHeader,
    updates: &[Update],
    is_wanted: impl Fn(&Update) -> bool,
) -> Vec<u8> {
    let mut message = head.as_bytes().to_vec();
    let wanted = updates.iter().filter(|update| is_wanted(update));
    let wanted: Vec<_> = wanted.copied().collect();
    if !wanted.is_empty() {
        let count = u16::try_from(wanted.len()).expect("there were no more before");
        message.extend_from_slice(&count.to_be_bytes());
        message.extend_from_slice(wanted.as_bytes());
    }
    message
}

/// Encodes and decodes messages for `foca`.
#[derive(Debug)]
pub(super) struct GossipCodec;

impl Codec<GossipId> for GossipCodec {
    type Error = CodecError;

    fn encode_header(
        &mut self,
        header: &Header<GossipId>,
        buffer: impl BufMut,
    ) -> Result<(), CodecError> {
        let Header { src, src_incarnation, dst, ref message } = *header;
        let (kind, probe, other) = match *message {
            Message::Ping(probe) => (PING, probe, dst),
            Message::Ack(probe) => (ACK, probe, dst),
            Message::PingReq { target, probe_number } => (PING_REQ, probe_number, target),
            Message::IndirectPing { origin, probe_number } => (INDIRECT_PING, probe_number, origin),
            Message::IndirectAck { target, probe_number } => (INDIRECT_ACK, probe_number, target),
            Message::ForwardedAck { origin, probe_number } => (FORWARDED_ACK, probe_number, origin),
            Message::Gossip => (GOSSIP, 0, dst),
            // The others are not in use: managers say who belongs to the cluster.
            _ => (HELLO, 0, dst),
        };
        put(
            &MessageHeader {
                kind,
                probe,
                other,
                ..MessageHeader::hello(src, src_incarnation, dst)
            },
            buffer,
        )
    }

    fn decode_header(&mut self, buffer: impl Buf) -> Result<Header<GossipId>, CodecError> {
        let MessageHeader { from, incarnation, to, kind, probe: probe_number, other, .. } =
            take(buffer)?;
        let message = match kind {
            PING => Message::Ping(probe_number),
            ACK => Message::Ack(probe_number),
            PING_REQ => Message::PingReq { target: other, probe_number },
            INDIRECT_PING => Message::IndirectPing { origin: other, probe_number },
            INDIRECT_ACK => Message::IndirectAck { target: other, probe_number },
            FORWARDED_ACK => Message::ForwardedAck { origin: other, probe_number },
            GOSSIP => Message::Gossip,
            HELLO => Message::Broadcast,
            other => return Err(CodecError::Kind(other)),
        };
        Ok(Header { src: from, src_incarnation: incarnation.get(), dst: to, message })
    }

    fn encode_member(
        &mut self,
        member: &Member<GossipId>,
        buffer: impl BufMut,
    ) -> Result<(), CodecError> {
        let opinion = MemberState::new(member.state(), member.incarnation());
        put(&Update { name: *member.id(), opinion }, buffer)
    }

    fn decode_member(&mut self, buffer: impl Buf) -> Result<Member<GossipId>, CodecError> {
        let Update { name, opinion } = take(buffer)?;
        opinion.of(name)
    }
}

fn put(part: &(impl IntoBytes + Immutable), mut buffer: impl BufMut) -> Result<(), CodecError> {
    let (octets, room) = (part.as_bytes(), buffer.remaining_mut());
    if room < octets.len() {
        return Err(CodecError::Length(room));
    }
    buffer.put_slice(octets);
    Ok(())
}

fn take<T: FromBytes + IntoBytes>(mut buffer: impl Buf) -> Result<T, CodecError> {
    let (mut part, length) = (T::new_zeroed(), buffer.remaining());
    let read = buffer.try_copy_to_slice(part.as_mut_bytes());
    read.map(|()| part).map_err(|_| CodecError::Length(length))
}
