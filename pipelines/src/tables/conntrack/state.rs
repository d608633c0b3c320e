//! Conntrack states and expiry timeouts. The state is one word, with a tag, a version, a phase and
//! an expiry time.

use dataplane::time::Tick;
use dataplane::wire::{protocol, tcp};

use super::layout::{
    EXPIRY_SLACK_DIVISOR, IDLE_EXPONENT, IDLE_LEADING_BIT, IDLE_MANTISSA, STATE_EXPIRY,
    STATE_IDENTITY, STATE_PHASE, STATE_TAG, STATE_VERSION,
};
use super::{Connection, LINGER};

/// The conntrack state of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Phase {
    /// The slot is free.
    Vacant = 0,
    /// A worker is writing the entry.
    Filling = 1,
    /// The client has sent a request, and there is no reply yet.
    Opening = 2,
    /// The backend has sent a SYN-ACK, and the handshake is not complete. Connections of a SYN
    /// flood stay in this phase.
    SynAckSent = 3,
    /// The connection is established.
    Open = 4,
    /// The client has sent a FIN (RFC 9293, 3.6), and the backend has not.
    ClientFin = 5,
    /// The backend has sent a FIN, and the client has not.
    BackendFin = 6,
    /// Both ends have sent a FIN, or the connection was reset before it was established.
    Closing = 7,
    /// The client has reset an established connection. Another packet from the client shows that
    /// the RST was forged, and reopens it.
    ClientReset = 8,
    /// The backend has reset an established connection. Another packet from the backend shows that
    /// the RST was forged, and reopens it.
    BackendReset = 9,
    /// The backend has retransmitted its SYN-ACK, so the client's ACK was lost or forged. The
    /// client's next packet establishes the connection.
    SynAckRepeated = 10,
    /// The backend has sent another SYN-ACK after the client's FIN, so the handshake may not have
    /// completed.
    FinSynAckRepeated = 11,
}

impl Phase {
    /// Whether the connection is closed or reset.
    pub const fn is_closed(self) -> bool {
        matches!(self, Self::Closing | Self::ClientReset | Self::BackendReset)
    }
}

/// A packet's effect on its connection's state: its direction and TCP flags.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// A SYN from the client.
    Syn,
    /// A client's packet without SYN, FIN or RST. A SYN-ACK from the client also counts as this.
    ClientData,
    /// A SYN-ACK from the backend, possibly a retransmission.
    SynAck,
    /// A backend's packet without SYN, FIN or RST.
    ServerData,
    /// A FIN from the client.
    ClientFin,
    /// A FIN from the backend.
    BackendFin,
    /// A RST from the client, possibly forged.
    ClientReset,
    /// A RST from the backend, possibly forged.
    BackendReset,
}

impl Event {
    /// The event for a packet's TCP flags, which are zero for other protocols.
    #[inline(always)]
    pub const fn of(flags: u8, from_client: bool) -> Self {
        match (flags & (tcp::SYN | tcp::RST | tcp::FIN), from_client) {
            (rst, true) if rst & tcp::RST != 0 => Self::ClientReset,
            (rst, false) if rst & tcp::RST != 0 => Self::BackendReset,
            (fin, true) if fin & tcp::FIN != 0 => Self::ClientFin,
            (fin, false) if fin & tcp::FIN != 0 => Self::BackendFin,
            (syn, true) if syn & tcp::SYN != 0 && flags & tcp::ACK == 0 => Self::Syn,
            (syn, false) if syn & tcp::SYN != 0 => Self::SynAck,
            (_, true) => Self::ClientData,
            (_, false) => Self::ServerData,
        }
    }

    /// With direct routing, only the client's segments pass. This is the backend's event that such a
    /// segment stands for, once it has led to `phase`: a SYN for the SYN-ACK, and a FIN for both. An
    /// entry that `is_old` counts as answered without a SYN.
    #[inline(always)]
    pub(crate) fn implied_in(self, phase: Phase, is_old: bool) -> Option<Self> {
        match phase {
            Phase::Opening if self == Self::Syn || is_old => Some(Self::SynAck),
            Phase::ClientFin => Some(Self::BackendFin),
            _ => None,
        }
    }
}

/// An extra phase value for UDP and other datagram flows: the last packet was the first reply, so
/// the short timeout still applies.
const FIRST_REPLY_PHASE: u64 = 12;
/// The default timeout of a datagram flow with at most one reply (`nf_conntrack_udp_timeout`).
pub(super) const SINGLE_EXCHANGE_TIMEOUT_SECONDS: u32 = 30;

/// The kinds of entries that give way in a full table. A flood leaves entries of one kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Evictable {
    Closed,
    /// A SYN or a datagram without a reply.
    Unanswered,
    /// A TCP handshake that the backend has answered.
    HalfOpen,
    /// A datagram with one reply. As in Linux, that does not protect a flow.
    SingleExchange,
}

impl Evictable {
    pub(super) const COUNT: usize = Self::SingleExchange as usize + 1;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct State(pub(super) u64);

impl State {
    #[inline(always)]
    pub(super) const fn tag(self) -> u16 {
        STATE_TAG.read_u16(self.0)
    }

    #[inline(always)]
    pub(super) const fn phase(self) -> Phase {
        match STATE_PHASE.read(self.0) {
            0 => Phase::Vacant,
            1 => Phase::Filling,
            2 => Phase::Opening,
            3 => Phase::SynAckSent,
            4 | FIRST_REPLY_PHASE => Phase::Open,
            5 => Phase::ClientFin,
            6 => Phase::BackendFin,
            7 => Phase::Closing,
            8 => Phase::ClientReset,
            9 => Phase::BackendReset,
            11 => Phase::FinSynAckRepeated,
            _ => Phase::SynAckRepeated,
        }
    }

    #[inline(always)]
    pub(super) const fn expiry(self) -> Tick {
        Tick(STATE_EXPIRY.read_u32(self.0))
    }

    #[inline(always)]
    pub(super) const fn is_alive(self, now: Tick) -> bool {
        // The expiry time wraps around, so up to half of its range counts as the future.
        STATE_PHASE.read(self.0) > Phase::Filling as u64 && self.seconds_left(now) <= u32::MAX / 2
    }

    #[inline(always)]
    pub(super) const fn seconds_left(self, now: Tick) -> u32 {
        self.expiry().0.wrapping_sub(now.0)
    }

    /// Whether the slot has not been reused between the two states.
    #[inline(always)]
    pub(super) const fn is_of_same_connection(self, other: Self) -> bool {
        STATE_IDENTITY.read(self.0) == STATE_IDENTITY.read(other.0)
            && STATE_PHASE.read(self.0) > Phase::Filling as u64
    }

    /// Whether the entry is copied when the table is replaced: it is live, or it has ended and its
    /// late packets are still refused.
    pub(super) fn survives_copy(self, now: Tick) -> bool {
        let is_unanswered = self.phase() == Phase::Opening && self.expiry().age(now) <= LINGER;
        self.is_alive(now) || self.is_established() || self.is_aborted() || is_unanswered
    }

    /// `None` if the entry is never evicted.
    pub(super) const fn evictable(self) -> Option<Evictable> {
        match self.phase() {
            phase if phase.is_closed() => Some(Evictable::Closed),
            Phase::Opening => Some(Evictable::Unanswered),
            Phase::SynAckSent | Phase::SynAckRepeated | Phase::FinSynAckRepeated => {
                Some(Evictable::HalfOpen)
            }
            _ if STATE_PHASE.read(self.0) == FIRST_REPLY_PHASE => Some(Evictable::SingleExchange),
            _ => None,
        }
    }

    /// The lowest is evicted first: closed entries, and then those with the least time left.
    pub(super) fn eviction_order(self, now: Tick) -> Option<(bool, u32)> {
        Some((self.evictable()? != Evictable::Closed, self.seconds_left(now)))
    }

    /// The seconds since the timeout of the entry's phase last began.
    pub(super) const fn age(self, connection: &Connection, now: Tick) -> u32 {
        let seconds = timeout_seconds(self.phase(), connection);
        (seconds + seconds / EXPIRY_SLACK_DIVISOR + 1).saturating_sub(self.seconds_left(now))
    }

    pub(super) const fn to_vacant(self) -> Self {
        Self(self.0 & STATE_VERSION.mask())
    }

    /// The state after an abort at time `at`. The slot is free, but keeps its hash tag and the
    /// time, so that late packets are recognised.
    pub(super) fn to_aborted(self, at: Tick) -> Self {
        Self(self.0 & STATE_IDENTITY.mask() | STATE_EXPIRY.place(at.0.max(1).into()))
    }

    pub(super) fn is_aborted(self) -> bool {
        self.phase() == Phase::Vacant && self.expiry().0 != 0
    }

    /// Whether the handshake has completed and at least one direction is still open. The entry may
    /// have expired.
    pub(super) const fn is_established(self) -> bool {
        matches!(self.phase(), Phase::Open | Phase::ClientFin | Phase::BackendFin)
    }

    /// Whether the entry lives for its connection's idle timeout, and not for a shorter one.
    pub(super) const fn has_idle_timeout(self, connection: &Connection) -> bool {
        self.is_established() && STATE_PHASE.read(self.0) != FIRST_REPLY_PHASE
            || connection.protocol != protocol::TCP && !starts_with_short_timeout(connection)
    }

    /// The state while a worker writes the slot's next version.
    pub(super) const fn to_filling(self) -> Self {
        let version = STATE_VERSION.read(self.0) + 1;
        Self(STATE_VERSION.place(version) | STATE_PHASE.place(Phase::Filling as u64))
    }

    /// The state of a newly written connection.
    pub(super) fn for_new_entry(self, tag: u16, connection: &Connection, now: Tick) -> Self {
        let version = self.0 & STATE_VERSION.mask();
        Self(STATE_TAG.place(tag.into()) | version).with_phase(Phase::Opening, connection, now)
    }

    /// The state of a newly written connection that has the phase and expiry of `other`.
    pub(super) const fn copied_from(self, tag: u16, other: Self) -> Self {
        let identity = STATE_TAG.place(tag as u64) | self.0 & STATE_VERSION.mask();
        Self(identity | other.0 & !STATE_IDENTITY.mask())
    }

    /// Whether a packet leaves the state unchanged, as most do.
    #[inline(always)]
    pub(super) fn is_unchanged_by(self, event: Event, connection: &Connection, now: Tick) -> bool {
        matches!(event, Event::ClientData | Event::ServerData)
            && STATE_PHASE.read(self.0) == Phase::Open as u64
            && now.age(self.expiry()) >= connection.idle.seconds()
    }

    /// The state after a packet of this connection.
    ///
    /// Sequence numbers are not tracked, so a reset can be forged. One that its receiver ignores
    /// (RFC 5961, 3.2) has no lasting effect: the apparent sender's next packet restores the
    /// connection, although such a packet alone never establishes one. A forged final ACK of a
    /// handshake does not last either: the backend ignores it and retransmits its SYN-ACK, which
    /// only a real client acknowledges (RFC 5961, 4.2).
    #[inline(never)]
    pub(super) fn after_event(self, event: Event, connection: &Connection, now: Tick) -> Self {
        let phase = match (self.phase(), event) {
            (
                Phase::Opening | Phase::SynAckSent | Phase::Closing,
                Event::ClientReset | Event::BackendReset,
            ) => Phase::Closing,
            (_, Event::ClientReset) => Phase::ClientReset,
            (_, Event::BackendReset) => Phase::BackendReset,
            (Phase::ClientReset, Event::ClientData) | (Phase::BackendReset, Event::ServerData) => {
                Phase::Open
            }
            (closed, Event::Syn) if closed.is_closed() => Phase::Opening,
            (closed, _) if closed.is_closed() => closed,
            (Phase::Opening | Phase::SynAckSent, Event::SynAck) => Phase::SynAckSent,
            (Phase::ClientFin | Phase::FinSynAckRepeated, Event::SynAck) => {
                Phase::FinSynAckRepeated
            }
            (_, Event::SynAck) => Phase::SynAckRepeated,
            (Phase::FinSynAckRepeated, Event::ClientData) => Phase::ClientFin,
            (Phase::BackendFin, Event::ClientFin)
            | (Phase::ClientFin | Phase::FinSynAckRepeated, Event::BackendFin) => Phase::Closing,
            // An unanswered connection must not get the long timeout of a half-closed one.
            (Phase::Opening, Event::ClientFin) => Phase::Closing,
            (_, Event::ClientFin) => Phase::ClientFin,
            (_, Event::BackendFin) => Phase::BackendFin,
            (Phase::Opening, Event::ServerData) if connection.protocol == protocol::TCP => {
                Phase::SynAckSent
            }
            (Phase::Opening, Event::ServerData)
            | (Phase::SynAckSent | Phase::SynAckRepeated, Event::ClientData) => Phase::Open,
            (phase, _) => phase,
        };
        if (self.phase(), phase) == (Phase::Opening, Phase::Open)
            && starts_with_short_timeout(connection)
        {
            return self.with_timeout(FIRST_REPLY_PHASE, SINGLE_EXCHANGE_TIMEOUT_SECONDS, now);
        }
        let seconds_left = now.age(self.expiry());
        if phase == self.phase() && seconds_left >= timeout_seconds(phase, connection) {
            return self;
        }
        self.with_phase(phase, connection, now)
    }

    /// The state with the same phase, whose timeout has started again at `now`.
    pub(super) fn refreshed(self, connection: &Connection, now: Tick) -> Self {
        self.with_timeout(STATE_PHASE.read(self.0), timeout_seconds(self.phase(), connection), now)
    }

    fn with_phase(self, phase: Phase, connection: &Connection, now: Tick) -> Self {
        self.with_timeout(phase as u64, timeout_seconds(phase, connection), now)
    }

    /// The state with this phase and timeout.
    fn with_timeout(self, phase: u64, seconds: u32, now: Tick) -> Self {
        let expiry = now.after(seconds + seconds / EXPIRY_SLACK_DIVISOR + 1);
        let identity = self.0 & STATE_IDENTITY.mask();
        Self(identity | STATE_PHASE.place(phase) | STATE_EXPIRY.place(expiry.0.into()))
    }
}

/// Whether a datagram flow has a short timeout until its second exchange, as in Linux. False if its
/// timeout is configured.
const fn starts_with_short_timeout(connection: &Connection) -> bool {
    matches!(connection.protocol, protocol::UDP | protocol::ICMP | protocol::ICMPV6)
        && connection.idle.0 == IdleTimeout::UDP.0
}

/// The idle timeout in a phase, in seconds.
///
/// Half-closed TCP connections live as long as established ones. Closed ones live for the client's
/// TIME-WAIT (RFC 9293, 3.4.2; 60 s in Linux).
#[inline(always)]
pub(super) const fn timeout_seconds(phase: Phase, connection: &Connection) -> u32 {
    match phase {
        Phase::Open | Phase::ClientFin | Phase::BackendFin => connection.idle.seconds(),
        _ if connection.protocol == protocol::TCP => 60,
        _ if starts_with_short_timeout(connection) => SINGLE_EXCHANGE_TIMEOUT_SECONDS,
        _ => connection.idle.seconds(),
    }
}

/// An idle timeout, encoded in six bits: from 4 seconds to 63 hours, in steps of at most 25 %.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IdleTimeout(u8);

impl IdleTimeout {
    /// The default TCP keepalive time (RFC 1122, 4.2.3.6), plus its probes.
    pub const TCP: Self = Self::at_least(Self::TCP_SECONDS);
    /// Linux's timeout for a UDP stream (`nf_conntrack_udp_timeout_stream`).
    pub const UDP: Self = Self::at_least(Self::UDP_SECONDS);
    /// Several SCTP heartbeat intervals (RFC 9260, 8.3).
    pub const SCTP: Self = Self::at_least(210);

    /// The defaults before they are rounded up.
    pub(crate) const TCP_SECONDS: u32 = 2 * 3600 + 11 * 60;
    pub(crate) const UDP_SECONDS: u32 = 120;

    /// The default timeout of a protocol.
    pub const fn of(protocol: u8) -> Self {
        match protocol {
            protocol::TCP => Self::TCP,
            protocol::SCTP => Self::SCTP,
            _ => Self::UDP,
        }
    }

    /// The shortest encodable timeout of at least `seconds`, or the maximum.
    pub const fn at_least(seconds: u32) -> Self {
        let mut idle = Self(0);
        while idle.seconds() < seconds && idle.0 < 0x3f {
            idle.0 += 1;
        }
        idle
    }

    /// The timeout in seconds.
    #[inline(always)]
    pub const fn seconds(self) -> u32 {
        let bits = self.0 as u64;
        (IDLE_LEADING_BIT | IDLE_MANTISSA.read_u32(bits)) << IDLE_EXPONENT.read_u32(bits)
    }

    pub(super) const fn to_bits(self) -> u8 {
        self.0
    }

    pub(super) const fn from_bits(bits: u8) -> Self {
        Self(bits & 0x3f)
    }
}
