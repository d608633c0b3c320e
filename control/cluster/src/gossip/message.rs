//! The wire format of SWIM messages: a [`MessageHeader`], optionally followed by updates about
//! other hosts.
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

/// A host's identity in gossip: its ID and its boot epoch (restart counter), by which messages from
/// before a restart are recognized.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub(super) struct GossipId {
    host: U64,
    pub(super) boot_epoch: U64,
}

impl GossipId {
    pub(super) fn new(HostId(host): HostId, boot_epoch: u64) -> Self {
        Self { host: host.into(), boot_epoch: boot_epoch.into() }
    }

    pub(super) fn host(&self) -> HostId {
        HostId(self.host.get())
    }
}

impl Identity for GossipId {
    type Addr = HostId;

    /// Returns this host's new identity after it was declared dead: the same host ID with the next
    /// boot epoch.
    fn renew(&self) -> Option<Self> {
        let boot_epoch = self.boot_epoch.get().checked_add(1)?;
        Some(Self::new(self.host(), boot_epoch))
    }

    fn addr(&self) -> HostId {
        self.host()
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        self.boot_epoch.get() > other.boot_epoch.get()
    }
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct MessageHeader {
    pub(super) from: GossipId,
    /// The sender's message counter for replay protection. It starts at one and is shared by all
    /// receivers.
    pub(super) sequence: U64,
    /// The sender's incarnation number, which rises with each refutation.
    pub(super) incarnation: U16,
    pub(super) to: GossipId,
    /// The SWIM state that the sender has recorded for the receiver, so that the receiver can
    /// refute a suspicion.
    pub(super) state: MemberState,
    kind: u8,
    probe: u8,
    /// The target or origin of an indirect probe.
    indirect_peer: GossipId,
}

const _: () = assert!(size_of::<MessageHeader>() == 63 && size_of::<Update>() == 19);

/// A host's SWIM state and incarnation number.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct MemberState {
    state: u8,
    incarnation: U16,
}

/// A gossiped report of the SWIM state of a host other than the sender.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct Update {
    pub(super) id: GossipId,
    pub(super) state: MemberState,
}

/// The message types, as in `foca`.
type MessageKind = u8;
const PING: MessageKind = 0;
const ACK: MessageKind = 1;
const PING_REQ: MessageKind = 2;
const INDIRECT_PING: MessageKind = 3;
const INDIRECT_ACK: MessageKind = 4;
const FORWARDED_ACK: MessageKind = 5;
const GOSSIP: MessageKind = 6;
/// A hello message, which only announces the sender's identity and expects no acknowledgement.
const HELLO: MessageKind = 7;

const STATE_ALIVE: u8 = 0;
const STATE_SUSPECT: u8 = 1;
const STATE_DOWN: u8 = 2;

/// A message has an invalid length, type or member state, or does not fit its buffer.
#[derive(Debug, Error)]
#[error("malformed gossip message")]
pub(super) struct Malformed;

type CodecResult<T = ()> = Result<T, Malformed>;

impl MemberState {
    pub(super) fn new(state: State, incarnation: u16) -> Self {
        let state = match state {
            State::Alive => STATE_ALIVE,
            State::Suspect => STATE_SUSPECT,
            State::Down => STATE_DOWN,
        };
        Self { state, incarnation: incarnation.into() }
    }

    /// Whether the host that this state describes must refute it, given the host's current
    /// `incarnation`. Always true for a dead state, which the host answers by rejoining with a
    /// higher boot epoch.
    pub(super) fn needs_refutation(self, incarnation: u16) -> bool {
        self.state == STATE_DOWN || self.incarnation.get() >= incarnation
    }

    pub(super) fn to_member(self, id: GossipId) -> CodecResult<Member<GossipId>> {
        let state = match self.state {
            STATE_ALIVE => State::Alive,
            STATE_SUSPECT => State::Suspect,
            STATE_DOWN => State::Down,
            _ => return Err(Malformed),
        };
        Ok(Member::new(id, self.incarnation.get(), state))
    }
}

impl MessageHeader {
    pub(super) fn is_ack(&self) -> bool {
        self.kind == ACK
    }

    /// A hello message, which only announces the sender's identity. The sequence number is set when
    /// it is sent.
    pub(super) fn hello(from: GossipId, incarnation: u16, to: GossipId) -> Self {
        let state = MemberState::new(State::Alive, 0);
        let sequence = U64::ZERO;
        let incarnation = incarnation.into();
        Self { from, sequence, incarnation, to, state, kind: HELLO, probe: 0, indirect_peer: to }
    }

    /// A direct SWIM probe. The sequence number is set when it is sent.
    pub(super) fn ping(from: GossipId, incarnation: u16, to: GossipId) -> Self {
        Self { kind: PING, ..Self::hello(from, incarnation, to) }
    }

    pub(super) fn indirect_target(&self) -> Option<HostId> {
        (self.kind == PING_REQ).then(|| self.indirect_peer.host())
    }

    /// If this message is an indirect probe, returns the host that requested it.
    pub(super) fn indirect_origin(&self) -> Option<HostId> {
        (self.kind == INDIRECT_PING).then(|| self.indirect_peer.host())
    }
}

pub(super) fn parse(message: &[u8]) -> CodecResult<(&MessageHeader, &[Update])> {
    let (header, rest) = MessageHeader::ref_from_prefix(message).map_err(|_| Malformed)?;
    if rest.is_empty() {
        return Ok((header, &[]));
    }
    let (count, updates) = U16::ref_from_prefix(rest).map_err(|_| Malformed)?;
    let updates = <[Update]>::ref_from_bytes(updates).map_err(|_| Malformed)?;
    let is_valid = updates.len() == usize::from(count.get()) && header.kind != HELLO;
    is_valid.then_some((header, updates)).ok_or(Malformed)
}

/// Rebuilds a message with only the updates that pass the filter.
pub(super) fn filter_updates(
    header: &MessageHeader,
    updates: &[Update],
    is_kept: impl Fn(&Update) -> bool,
) -> Vec<u8> {
    let mut message = header.as_bytes().to_vec();
    let kept_updates: Vec<_> = updates.iter().copied().filter(is_kept).collect();
    if !kept_updates.is_empty() {
        let count = u16::try_from(kept_updates.len()).expect("the original count was a u16");
        message.extend_from_slice(&count.to_be_bytes());
        message.extend_from_slice(kept_updates.as_bytes());
    }
    message
}

#[derive(Debug)]
pub(super) struct GossipCodec;

impl Codec<GossipId> for GossipCodec {
    type Error = Malformed;

    fn encode_header(&mut self, header: &Header<GossipId>, buffer: impl BufMut) -> CodecResult {
        let Header { src, src_incarnation, dst, ref message } = *header;
        let (kind, probe, indirect_peer) = match *message {
            Message::Ping(probe) => (PING, probe, dst),
            Message::Ack(probe) => (ACK, probe, dst),
            Message::PingReq { target, probe_number } => (PING_REQ, probe_number, target),
            Message::IndirectPing { origin, probe_number } => (INDIRECT_PING, probe_number, origin),
            Message::IndirectAck { target, probe_number } => (INDIRECT_ACK, probe_number, target),
            Message::ForwardedAck { origin, probe_number } => (FORWARDED_ACK, probe_number, origin),
            Message::Gossip => (GOSSIP, 0, dst),
            // `foca`'s other message types manage membership. Here the Raft managers do that, so
            // those types are sent as hello messages.
            _ => (HELLO, 0, dst),
        };
        let hello = MessageHeader::hello(src, src_incarnation, dst);
        encode(&MessageHeader { kind, probe, indirect_peer, ..hello }, buffer)
    }

    fn decode_header(&mut self, buffer: impl Buf) -> CodecResult<Header<GossipId>> {
        let MessageHeader { from, incarnation, to, kind, probe, indirect_peer: peer, .. } =
            decode(buffer)?;
        let message = match kind {
            PING => Message::Ping(probe),
            ACK => Message::Ack(probe),
            PING_REQ => Message::PingReq { target: peer, probe_number: probe },
            INDIRECT_PING => Message::IndirectPing { origin: peer, probe_number: probe },
            INDIRECT_ACK => Message::IndirectAck { target: peer, probe_number: probe },
            FORWARDED_ACK => Message::ForwardedAck { origin: peer, probe_number: probe },
            GOSSIP => Message::Gossip,
            HELLO => Message::Broadcast,
            _ => return Err(Malformed),
        };
        Ok(Header { src: from, src_incarnation: incarnation.get(), dst: to, message })
    }

    fn encode_member(&mut self, member: &Member<GossipId>, buffer: impl BufMut) -> CodecResult {
        let state = MemberState::new(member.state(), member.incarnation());
        encode(&Update { id: *member.id(), state }, buffer)
    }

    fn decode_member(&mut self, buffer: impl Buf) -> CodecResult<Member<GossipId>> {
        let Update { id, state } = decode(buffer)?;
        state.to_member(id)
    }
}

fn encode(part: &(impl IntoBytes + Immutable), mut buffer: impl BufMut) -> CodecResult {
    if buffer.remaining_mut() < part.as_bytes().len() {
        return Err(Malformed);
    }
    buffer.put_slice(part.as_bytes());
    Ok(())
}

fn decode<T: FromBytes + IntoBytes>(mut buffer: impl Buf) -> CodecResult<T> {
    let mut decoded = T::new_zeroed();
    buffer.try_copy_to_slice(decoded.as_mut_bytes()).map(|()| decoded).map_err(|_| Malformed)
}
