//! Conntrack states and expiry timeouts. The state is one word: tag (16 bits), version (8), phase
//! (8), and expiry time (32).

use dataplane::time::Tick;
use dataplane::wire::{protocol, tcp};

use super::{Connection, LINGER};

/// How far a connection is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Phase {
    /// There is none.
    Vacant = 0,
    /// Somebody writes it.
    Filling = 1,
    /// The client has asked, and nobody has answered.
    Opening = 2,
    /// The backend of a TCP connection has answered. Whoever only asks gets as far.
    Answered = 3,
    /// Both have spoken.
    Open = 4,
    /// The client has finished (RFC 9293, 3.6), the backend not.
    ClientDone = 5,
    /// The other way round.
    BackendDone = 6,
    /// Both have finished, or one has given up before it was open.
    Closing = 7,
    /// It was open, and the client has given up, as somebody says: it has not if it speaks on.
    ClientGone = 8,
    /// The same of the backend.
    BackendGone = 9,
    /// It seemed open, but the backend has accepted once more, as somebody says: it is open if the client speaks on.
    Doubted = 10,
    /// The same after the client had finished.
    DoneDoubted = 11,
}

impl Phase {
    /// Whether the connection is over, as far as anybody knows.
    pub const fn is_over(self) -> bool {
        matches!(self, Self::Closing | Self::ClientGone | Self::BackendGone)
    }
}

/// What a packet means for the state of its connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// The client asks, perhaps anew.
    Asked,
    /// Nothing but that it is in use.
    Spoken,
    /// The backend accepts, perhaps once more: it still waits for the end of the handshake.
    Accepted,
    /// The backend answers.
    Answered,
    /// The client has finished.
    ClientDone,
    /// The backend has finished.
    BackendDone,
    /// The client has given up, or somebody says so in its name.
    ClientReset,
    /// The same of the backend.
    BackendReset,
}

impl Event {
    /// By TCP's flags; zero for UDP, which has none.
    #[inline(always)]
    pub const fn of(flags: u8, from_client: bool) -> Self {
        match (flags & (tcp::SYN | tcp::RST | tcp::FIN), from_client) {
            (rst, true) if rst & tcp::RST != 0 => Self::ClientReset,
            (rst, false) if rst & tcp::RST != 0 => Self::BackendReset,
            (fin, true) if fin & tcp::FIN != 0 => Self::ClientDone,
            (fin, false) if fin & tcp::FIN != 0 => Self::BackendDone,
            (syn, true) if syn & tcp::SYN != 0 => Self::Asked,
            (syn, false) if syn & tcp::SYN != 0 => Self::Accepted,
            (_, true) => Self::Spoken,
            (_, false) => Self::Answered,
        }
    }
}

/// In the place of a phase: an open flow of datagrams whose last packet was its first reply.
const REPLIED: u64 = 12;
/// The default timeout of such a flow, and of one without a reply (`nf_conntrack_udp_timeout`).
const EXCHANGE_SECONDS: u32 = 30;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct State(pub(super) u64);

impl State {
    #[inline(always)]
    pub(super) const fn tag(self) -> u16 {
        (self.0 >> 48) as u16
    }

    #[inline(always)]
    pub(super) const fn phase(self) -> Phase {
        match (self.0 >> 32) & 0xff {
            0 => Phase::Vacant,
            1 => Phase::Filling,
            2 => Phase::Opening,
            3 => Phase::Answered,
            4 | REPLIED => Phase::Open,
            5 => Phase::ClientDone,
            6 => Phase::BackendDone,
            7 => Phase::Closing,
            8 => Phase::ClientGone,
            9 => Phase::BackendGone,
            11 => Phase::DoneDoubted,
            _ => Phase::Doubted,
        }
    }

    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "the lower half")]
    pub(super) const fn until(self) -> Tick {
        Tick(self.0 as u32)
    }

    /// Whether there is a connection whose time is not over.
    #[inline(always)]
    pub(super) const fn is_alive(self, now: Tick) -> bool {
        // The clocks of two workers need not step together: half of all distances are ahead.
        self.0 >> 32 & 0xff > Phase::Filling as u64 && self.left(now) <= u32::MAX / 2
    }

    /// Seconds until its time is over.
    #[inline(always)]
    pub(super) const fn left(self, now: Tick) -> u32 {
        self.until().0.wrapping_sub(now.0)
    }

    /// Whether nobody has filled the place anew.
    #[inline(always)]
    pub(super) const fn is_of_same_connection(self, other: Self) -> bool {
        self.0 >> 40 == other.0 >> 40 && self.0 >> 32 & 0xff > Phase::Filling as u64
    }

    /// Whether a new table needs its entry: a live one, or an ended one whose late packets are still refused.
    pub(super) fn is_kept(self, now: Tick) -> bool {
        let is_unanswered = self.phase() == Phase::Opening && self.until().age(now) <= LINGER;
        self.is_alive(now) || self.is_established() || self.is_aborted() || is_unanswered
    }

    /// Lower ranks are evicted first; `None` is never evicted.
    pub(super) const fn eviction_rank(self) -> Option<u8> {
        match self.phase() {
            phase if phase.is_over() => Some(0),
            Phase::Opening | Phase::Answered | Phase::Doubted | Phase::DoneDoubted => Some(1),
            _ => None,
        }
    }

    /// The same place without a connection.
    pub(super) const fn ended(self) -> Self {
        Self(self.0 & 0xff << 40)
    }

    /// A vacant slot that keeps its tag, and has the time of its end, which is never zero.
    pub(super) fn aborted(self, at: Tick) -> Self {
        Self(self.0 & !0xff_ffff_ffff | u64::from(at.0.max(1)))
    }

    pub(super) fn is_aborted(self) -> bool {
        self.phase() == Phase::Vacant && self.until().0 != 0
    }

    /// Whether both ends have spoken, and one has not finished. The entry may have expired.
    pub(super) const fn is_established(self) -> bool {
        matches!(self.phase(), Phase::Open | Phase::ClientDone | Phase::BackendDone)
    }

    /// The next version, which somebody writes.
    pub(super) const fn filling(self) -> Self {
        let version = ((self.0 >> 40) + 1) & 0xff;
        Self(version << 40 | (Phase::Filling as u64) << 32)
    }

    /// What was written, as a new connection.
    pub(super) fn opened(self, tag: u16, connection: &Connection, now: Tick) -> Self {
        let version = self.0 & 0xff << 40;
        Self(u64::from(tag) << 48 | version).with(Phase::Opening, connection, now)
    }

    /// What was written, with the phase and the expiry of another entry.
    pub(super) const fn like(self, tag: u16, other: Self) -> Self {
        Self((tag as u64) << 48 | self.0 & 0xff << 40 | other.0 & 0xff_ffff_ffff)
    }

    /// Whether this is what a packet of this connection leaves, as most do.
    #[inline(always)]
    pub(super) fn stays(self, turn: Event, connection: &Connection, now: Tick) -> bool {
        matches!(turn, Event::Spoken | Event::Answered)
            && self.0 >> 32 & 0xff == Phase::Open as u64
            && now.age(self.until()) >= connection.idle.seconds()
    }

    /// The state after a packet of this connection.
    ///
    /// Sequence numbers are not known here, so anybody can forge a reset. One that its receiver does not believe
    /// (RFC 5961, 3.2) changes nothing for long: who has seemed to give up speaks on. That alone does not open a connection.
    /// Nor does a forged end of a handshake last: the backend does not believe it, and accepts once more. A client that is
    /// there acknowledges that (RFC 5961, 4.2).
    #[inline(never)]
    pub(super) fn after(self, turn: Event, connection: &Connection, now: Tick) -> Self {
        let phase = match (self.phase(), turn) {
            (
                Phase::Opening | Phase::Answered | Phase::Closing,
                Event::ClientReset | Event::BackendReset,
            ) => Phase::Closing,
            (_, Event::ClientReset) => Phase::ClientGone,
            (_, Event::BackendReset) => Phase::BackendGone,
            (Phase::ClientGone, Event::Spoken) | (Phase::BackendGone, Event::Answered) => {
                Phase::Open
            }
            (over, Event::Asked) if over.is_over() => Phase::Opening,
            (over, _) if over.is_over() => over,
            (Phase::Opening | Phase::Answered, Event::Accepted) => Phase::Answered,
            (Phase::ClientDone | Phase::DoneDoubted, Event::Accepted) => Phase::DoneDoubted,
            (_, Event::Accepted) => Phase::Doubted,
            (Phase::DoneDoubted, Event::Spoken) => Phase::ClientDone,
            (Phase::BackendDone, Event::ClientDone)
            | (Phase::ClientDone | Phase::DoneDoubted, Event::BackendDone) => Phase::Closing,
            // What nobody has answered is not to last.
            (Phase::Opening, Event::ClientDone) => Phase::Closing,
            (_, Event::ClientDone) => Phase::ClientDone,
            (_, Event::BackendDone) => Phase::BackendDone,
            (Phase::Opening, Event::Answered) if connection.protocol == protocol::TCP => {
                Phase::Answered
            }
            (Phase::Opening, Event::Answered)
            | (Phase::Answered | Phase::Doubted, Event::Spoken) => Phase::Open,
            (phase, _) => phase,
        };
        if (self.phase(), phase) == (Phase::Opening, Phase::Open) && is_exchange(connection) {
            return self.until_after(REPLIED, EXCHANGE_SECONDS, now);
        }
        let left = now.age(self.until());
        if phase == self.phase() && left >= lifetime(phase, connection) {
            return self;
        }
        self.with(phase, connection, now)
    }

    fn with(self, phase: Phase, connection: &Connection, now: Tick) -> Self {
        self.until_after(phase as u64, lifetime(phase, connection), now)
    }

    /// An eighth longer than it must be, so that not every packet stores it again.
    fn until_after(self, phase: u64, seconds: u32, now: Tick) -> Self {
        let until = now.after(seconds + seconds / 8 + 1);
        Self(self.0 & !0xff_ffff_ffff | phase << 32 | u64::from(until.0))
    }
}

/// Whether a flow has the short timeout until it is more than a request and a reply, as in Linux. A configured
/// timeout applies from the start.
const fn is_exchange(connection: &Connection) -> bool {
    matches!(connection.protocol, protocol::UDP | protocol::ICMP | protocol::ICMPV6)
        && connection.idle.0 == IdleTimeout::UDP.0
}

/// Seconds that a connection lives at least without a packet.
///
/// Half closed ones of TCP live as long as open ones, closed ones for the client's TIME-WAIT (RFC 9293, 3.4.2:
/// Linux has 60 s).
#[inline(always)]
const fn lifetime(phase: Phase, connection: &Connection) -> u32 {
    match phase {
        Phase::Open | Phase::ClientDone | Phase::BackendDone => connection.idle.seconds(),
        _ if connection.protocol == protocol::TCP => 60,
        _ if is_exchange(connection) => EXCHANGE_SECONDS,
        _ => connection.idle.seconds(),
    }
}

/// How long a connection lives without a packet, in six bits: from 4 seconds to 63 hours, in steps of a
/// quarter at most.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IdleTimeout(u8);

impl IdleTimeout {
    /// As long as keepalives take by default (RFC 1122, 4.2.3.6), with their probes.
    pub const TCP: Self = Self::at_least(2 * 3600 + 11 * 60);
    /// That of a stream of datagrams (`nf_conntrack_udp_timeout_stream`).
    pub const UDP: Self = Self::at_least(120);
    /// Several heartbeats (RFC 9260, 8.3).
    pub const SCTP: Self = Self::at_least(210);

    /// That of a protocol.
    pub const fn of(protocol: u8) -> Self {
        match protocol {
            protocol::TCP => Self::TCP,
            protocol::SCTP => Self::SCTP,
            _ => Self::UDP,
        }
    }

    /// The shortest that is so long, or the longest that there is.
    pub const fn at_least(seconds: u32) -> Self {
        let mut idle = Self(0);
        while idle.seconds() < seconds && idle.0 < 0x3f {
            idle.0 += 1;
        }
        idle
    }

    /// In seconds.
    #[inline(always)]
    pub const fn seconds(self) -> u32 {
        (4 | self.0 as u32 & 3) << (self.0 >> 2)
    }

    pub(super) const fn to_bits(self) -> u8 {
        self.0
    }

    /// Of six bits.
    pub(super) const fn from_bits(bits: u8) -> Self {
        Self(bits & 0x3f)
    }
}
