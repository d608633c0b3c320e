//! The ingress context of a packet: the rows of its port and network, looked up once per run.
//!
//! A packet from the underlay belongs to a peer if its outer headers name one and a network that
//! both hosts have; otherwise to the underlay itself, in no segment. A decrypted packet has the
//! peer's port from the start: see [`ipsec`](crate::ipsec).

use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::wire::vlan::Tag;

use crate::packet::outer;
use crate::tables::services::Services;
use crate::tables::{HostStack, Identity, Port, Role, Segment, Tables, Unknown};

/// A port and a segment with what their rows say. Batches come from one port, so this seldom
/// changes, but for trunks.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'t> {
    /// The port.
    pub id: PortId,
    /// Its row.
    pub port: &'t Port,
    /// The segment that it is in, of a trunk the one that the packet's tag stands for;
    /// [`SegmentId::NONE`] if there is none.
    pub segment: SegmentId,
    /// heddle itself in that segment, if it has an address there.
    pub gateway: Option<&'t Identity>,
    /// The gateway's MAC as a word, one that no frame has if there is none.
    pub gateway_mac: u64,
    /// heddle's own host stack there, if it has one.
    pub host: Option<&'t HostStack>,
    /// How long addresses learned there live, in seconds.
    pub ageing: u32,
    /// What becomes of questions for unknown addresses, where known ones are answered at the
    /// source; `None` where they are not.
    pub unknown_neighbor: Option<Unknown>,
    /// Whether addresses are checked there.
    pub guarded: bool,
    /// What listens at virtual IP addresses there.
    pub services: Option<&'t Services>,
    /// Whether it has to come encrypted.
    pub sealed: bool,
    /// Bytes of outer headers in front of its frames.
    pub outer: u8,
    /// By which port the packets come in.
    entry: PortId,
    /// What else the packets that come from here have in common.
    mark: Mark,
    /// The entry again, if all its packets come from here.
    settled: PortId,
    /// Whether another place was looked up before.
    turned: bool,
    /// Whether a port that was looked up has a policy.
    ruled: bool,
}

/// What tells packets of one port that come from different segments or peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mark {
    /// Nothing does.
    None,
    /// The VLAN of a trunk's packets, zero for none.
    Vid(u16),
    /// Outer headers.
    Outer(outer::Mark),
}

impl Mark {
    #[inline(always)]
    fn of(role: &Role, packet: &Packet) -> Self {
        match role {
            Role::Trunk(_) => Self::Vid(Tag::outermost(packet.data()).map_or(0, Tag::vid)),
            Role::Underlay(_) | Role::Tunnel(_) => Self::Outer(outer::Mark::of(packet.data())),
            _ => Self::None,
        }
    }

    /// Whether a packet that came in by the same port has this mark.
    #[inline(always)]
    fn is_on(self, packet: &Packet) -> bool {
        match self {
            Self::Vid(vid) => vid == Tag::outermost(packet.data()).map_or(0, Tag::vid),
            Self::Outer(mark) => mark.is_on(packet.data()),
            Self::None => true,
        }
    }
}

impl<'t> Origin<'t> {
    /// What the tables say about where a packet comes from that still has its tag and its outer
    /// headers.
    #[inline(never)]
    pub fn of(tables: &'t Tables, packet: &Packet) -> Self {
        let entry = packet.in_port;
        let port = tables.port(entry);
        let mark = Mark::of(&port.role, packet);
        let (id, port, segment, outer) = match (&port.role, mark) {
            (Role::Trunk(trunk), Mark::Vid(vid)) => (entry, port, trunk.segment(vid), 0),
            (Role::Underlay(_), Mark::Outer(mark)) => match peer(tables, mark) {
                Some((id, segment)) => (id, tables.port(id), segment, mark.len),
                None => (entry, port, SegmentId::NONE, 0),
            },
            // What came sealed by a peer is the peer's, from wherever its packets seem to come.
            (Role::Tunnel(_), Mark::Outer(mark)) => match network(tables, port, mark) {
                Some(segment) => (entry, port, segment, mark.len),
                None => (entry, port, SegmentId::NONE, 0),
            },
            (role, _) => (entry, port, role.segment(), 0),
        };
        let settled = if mark == Mark::None { entry } else { NO_PORT };
        let row = tables.segment(segment);
        let gateway = row.and_then(|row: &Segment| row.gateway.as_deref());
        Self {
            id,
            port,
            segment,
            gateway,
            gateway_mac: gateway.map_or(u64::MAX, |gateway| gateway.mac.to_u64()),
            host: row.and_then(|row| row.host.as_ref()),
            ageing: row.map_or(0, |row| row.ageing),
            unknown_neighbor: row.and_then(|row| row.unknown_neighbor),
            guarded: row.is_some_and(|row| row.guarded),
            services: row.and_then(|row| row.services.as_deref()),
            sealed: port.role.seals(segment),
            outer,
            entry,
            mark,
            settled,
            turned: false,
            ruled: port.policy.is_some(),
        }
    }

    /// The port by which the packets come in.
    pub(crate) fn entry(&self) -> PortId {
        self.entry
    }

    /// What their outer headers have in common, if they have any.
    pub(crate) fn outer_mark(&self) -> Option<outer::Mark> {
        match self.mark {
            Mark::Outer(mark) => Some(mark),
            Mark::None | Mark::Vid(_) => None,
        }
    }

    /// Whether packets have come from more than one place since it was first looked up.
    pub fn has_turned(&self) -> bool {
        self.turned
    }

    /// Whether any of them comes from a port with a [policy](crate::acl).
    pub fn is_ruled(&self) -> bool {
        self.ruled
    }

    /// Looks up where the next packet comes from, unless that is the same. Answers whether all of its
    /// port's packets come from there, which then have no outer headers.
    #[inline(always)]
    pub fn follow(&mut self, tables: &'t Tables, packet: &Packet) -> bool {
        let settled = self.settled == packet.in_port;
        if !settled {
            self.turn(tables, packet);
        }
        settled
    }

    /// The long way, for other ports, for trunks and for the underlay.
    #[inline(never)]
    fn turn(&mut self, tables: &'t Tables, packet: &Packet) {
        if self.entry != packet.in_port || !self.mark.is_on(packet) {
            self.turn_away(tables, packet);
        }
    }

    #[inline(never)]
    fn turn_away(&mut self, tables: &'t Tables, packet: &Packet) {
        let next = Self::of(tables, packet);
        *self = Self { turned: true, ruled: self.ruled || next.ruled, ..next };
    }
}

/// The tunnel port of a peer and the segment of a network that both have.
fn peer(tables: &Tables, mark: outer::Mark) -> Option<(PortId, SegmentId)> {
    let peer = tables.peers.find(mark.source)?;
    Some((peer, network(tables, tables.port(peer), mark)?))
}

/// The segment of a network that a peer has as well.
fn network(tables: &Tables, peer: &Port, mark: outer::Mark) -> Option<SegmentId> {
    let segment = tables.vnis.find(Some(mark.vni?))?;
    peer.role.carries(segment).then_some(segment)
}

/// A number that no port has: control gives lower ones.
const NO_PORT: PortId = PortId(u16::MAX);
