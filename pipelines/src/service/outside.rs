//! Egress NAT (SNAT, masquerading): packets from endpoints to external hosts leave by one port of
//! this host, from heddle's address there (RFC 3022, 2.2; RFC 4787; RFC 5508 for ICMP).
//!
//! That port is an endpoint in a network of its own, whose other end is the host's kernel
//! ([`Exit`]), so endpoints reach what the host reaches, the host's own addresses included. Where
//! heddle drives the underlay device and knows the next hop, TCP and UDP bypass the kernel and use
//! the host's address ([`Direct`]). A connection keeps the path on which it began.

use std::net::IpAddr;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{Egress, List, Step, Trace, Verdict};
use dataplane::wire::{ethernet, protocol, tcp};
use zerocopy::FromBytes;

use super::errors::Error;
use super::fragments::{self, Known, Piece};
use crate::address::{Address, Neighbor};
use crate::connections::outside::{Outside, Outward, PORTS};
use crate::connections::{Connection, Found, Idle, Inserted, Socket, Turn};
use crate::fdb::Key;
use crate::gateway::at;
use crate::hops::Hops;
use crate::origin::Origin;
use crate::readdress::{Ends, Headers, has_ports, readdress};
use crate::state::WorkerState;
use crate::tables::{Role, Tables};
use crate::trace::Told;
use crate::{drops, guard, mss, route, too_big};

/// The port by which packets for external hosts go to the host's kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// The network that leads there.
    pub segment: SegmentId,
    /// The port there behind which the host is.
    pub port: PortId,
    /// The host's station there.
    pub next_hop: MacAddr,
    /// heddle's.
    pub station: MacAddr,
    /// As whom endpoints are known, for each IP version that leads outside.
    pub addresses: Vec<IpAddr>,
    /// The host's own addresses there.
    pub host: Vec<IpAddr>,
}

impl Exit {
    /// As whom endpoints are known by packets of this kind.
    fn address(&self, kind: Kind) -> Option<Socket> {
        let address = self.addresses.iter().find(|own| own.is_ipv4() == (kind == Kind::Ipv4))?;
        Some(Socket { address: (*address).into(), port: 0 })
    }

    /// The host and heddle, for packets of this kind.
    pub(super) fn ends(&self, kind: Kind) -> Option<[Address; 2]> {
        let host = self.host.iter().find(|own| own.is_ipv4() == (kind == Kind::Ipv4))?;
        Some([(*host).into(), self.address(kind)?.address])
    }

    /// Whether a connection leads outside this way.
    pub(crate) fn has(&self, connection: &Connection) -> bool {
        self.addresses.iter().any(|&own| connection.service.address == own.into())
    }

    /// The way there.
    fn way(&self) -> Way {
        let egress = Egress { port: self.port, segment: self.segment };
        Way { stations: [self.station, self.next_hop], egress, floods: false }
    }
}

/// The underlay's port, by which packets for external hosts bypass the host's kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Direct {
    /// The port.
    pub underlay: PortId,
    /// The station of its device.
    pub station: MacAddr,
    /// The host's own addresses there, as which endpoints are known: one, or one of each IP version.
    pub addresses: Vec<Address>,
    /// Who is reached by it.
    pub hops: Arc<Hops>,
    /// Whether endpoints leave by it.
    pub masquerades: bool,
    /// Whether answers for clients of published ports do that have come to another host: direct server return.
    pub returns: bool,
}

impl Direct {
    /// As whom a host outside knows those who reach it this way; `None` if they don't. The identifiers of echoes are
    /// the kernel's to give.
    fn address(&self, protocol: u8, remote: Socket) -> Option<Socket> {
        let is_v4 = remote.address.is_v4();
        let own = self.addresses.iter().find(|own| own.is_v4() == is_v4)?;
        let leaves = self.masquerades && has_ports(protocol);
        self.next_hop(remote.address).filter(|_| leaves)?;
        Some(Socket { address: *own, port: 0 })
    }

    /// The station by which a host outside is reached.
    pub(super) fn next_hop(&self, remote: Address) -> Option<MacAddr> {
        self.hops.find(remote)?
    }

    /// Whether a connection leads outside this way.
    pub(crate) fn has(&self, connection: &Connection) -> bool {
        let Socket { address, port } = connection.service;
        self.masquerades && PORTS.contains(&port) && self.addresses.contains(&address)
    }

    /// The way to a host outside, if there still is one.
    fn way(&self, remote: Socket) -> Step<Way> {
        let Some(next_hop) = self.next_hop(remote.address) else {
            return Break(Verdict::Drop(drops::NO_NEXT_HOP));
        };
        // It is in no network any more.
        let egress = Egress { port: self.underlay, segment: SegmentId::NONE };
        Continue(Way { stations: [self.station, next_hop], egress, floods: false })
    }
}

/// By which way a connection has begun.
fn way_out(tables: &Tables, exit: &Exit, connection: &Connection) -> Step<Way> {
    match tables.direct.as_deref().filter(|direct| direct.has(connection)) {
        Some(direct) => direct.way(connection.client),
        None => Continue(exit.way()),
    }
}

/// What a packet says of the connection that it belongs to: an echo's identifier is the port of who has asked.
#[derive(Clone, Copy)]
struct Flow {
    headers: Headers,
    ends: Ends,
    flags: u8,
}

impl Flow {
    fn of(packet: &Packet, headers: Headers) -> Option<Self> {
        let frame = packet.data();
        let ends = match headers.protocol {
            protocol::ICMP | protocol::ICMPV6 => Ends::of_echo(frame, &headers)?,
            // Its ports can't be changed: its checksum covers them all.
            protocol::SCTP => return None,
            other if has_ports(other) => Ends::read(frame, &headers)?,
            _ => return None,
        };
        let flags = match headers.protocol {
            protocol::TCP => tcp::Header::ref_from_prefix(frame.get(headers.l4?..)?).ok()?.0.flags,
            _ => 0,
        };
        Some(Self { headers, ends, flags })
    }
}

/// What a packet for or from outside is.
enum Part {
    /// All of it, or the first piece.
    Flow(Flow, Option<Piece>),
    /// A later piece.
    Piece(Piece),
    /// Something else.
    Other,
}

impl Part {
    fn of(packet: &Packet) -> Self {
        let piece = Piece::any(packet);
        let headers = match &piece {
            Some(piece) if piece.headers.l4.is_none() => return Self::Piece(*piece),
            Some(piece) => piece.headers,
            None => {
                let layers = &packet.layers;
                let l4 = (layers.l4 != 0).then_some(layers.l4.into());
                Headers { kind: layers.kind, l3: layers.l3.into(), l4, protocol: layers.protocol }
            }
        };
        Flow::of(packet, headers).map_or(Self::Other, |flow| Self::Flow(flow, piece))
    }
}

/// The port and MAC addresses with which a packet is forwarded.
struct Way {
    /// From which, and to which.
    stations: [MacAddr; 2],
    egress: Egress,
    /// Whether the station may be behind other ports of the segment as well as behind that one.
    floods: bool,
}

impl Way {
    fn verdict(&self) -> Verdict {
        if self.floods {
            Verdict::Flood(self.egress.segment, List::ALL)
        } else {
            Verdict::Forward(self.egress)
        }
    }
}

/// Sends a network's packet outside.
#[inline(never)]
pub fn leave<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    exit: &Exit,
    packet: &mut Packet,
) -> Step {
    match Part::of(packet) {
        Part::Flow(flow, piece) => {
            let connection = begin(state, tables, from, (exit, flow), packet)?;
            let way = match way_out(tables, exit, &connection) {
                Break(verdict) => {
                    give_up(state, tables, &connection);
                    return Break(verdict);
                }
                Continue(way) => way,
            };
            fit::<T>(state, tables, from, &way, packet)?;
            let ends = Ends { source: connection.service, ..flow.ends };
            exchange::<T>(state, from, (flow, piece), (ends, &way), packet)
        }
        Part::Piece(piece) => follow(state, from, &piece, packet),
        Part::Other => {
            let Some((error, connection)) = complaint(state, tables, from, packet) else {
                return Break(Verdict::Drop(drops::NO_ROUTE));
            };
            let way = way_out(tables, exit, &connection)?;
            let outside = connection.service;
            let ends = Ends { source: Socket { port: 0, ..outside }, ..error.ends };
            error.rewrite(packet, &ends, &Ends { destination: outside, ..error.quoted });
            hand_over(&way, packet)
        }
    }
}

/// The connection of a packet for outside, perhaps a new one.
#[inline(always)]
fn begin(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    (exit, flow): (&Exit, Flow),
    packet: &Packet,
) -> Step<Connection> {
    let Ends { source: own, destination: remote } = flow.ends;
    let (segment, protocol) = (from.segment, flow.headers.protocol);
    let asked = Outward { segment, protocol, own, remote };
    let station = stations(packet).map_or(MacAddr([0; 6]), |l2| l2.source);
    if let Some(found) = find(state, tables, &asked) {
        found.note(Turn::of(flow.flags, true), state.tick);
        found.move_to(station);
        return Continue(found.connection);
    }
    let direct = tables.direct.as_ref().and_then(|direct| direct.address(protocol, remote));
    // The other way has more ports.
    let direct = direct.filter(|_| state.connections.has_port(&asked, Outside::Shared, state.tick));
    let outside = direct.map(|own| (own, Outside::Shared));
    let outside = outside.or_else(|| Some((exit.address(packet.layers.kind)?, Outside::Own)));
    let Some((service, outside)) = outside.filter(|_| !is_tunnel(tables, protocol, remote)) else {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    };
    if !tables.admits(Neighbor { segment, address: own.address }) {
        return Break(Verdict::Drop(drops::CLIENT_LIMIT));
    }
    let connection = Connection {
        segment,
        protocol,
        client: remote,
        source: remote.port,
        service,
        backend: own,
        station,
        idle: Idle::of(protocol),
    };
    match state.count(state.connections.insert_outward(&connection, outside, state.tick)) {
        Inserted::New(connection) | Inserted::Known(connection) => Continue(connection),
        Inserted::Clash | Inserted::Full | Inserted::Busy => {
            Break(Verdict::Drop(drops::CONNECTIONS_FULL))
        }
    }
}

/// Ends a connection whose way is gone: its next packet begins another, by the way that there is then. One of TCP waits,
/// since its server knows it by its port.
#[cold]
fn give_up(state: &WorkerState, tables: &Tables, connection: &Connection) {
    let Connection { segment, protocol, client: remote, backend: own, .. } = *connection;
    if protocol != protocol::TCP
        && let Some(found) = find(state, tables, &Outward { segment, protocol, own, remote })
    {
        // If not, it has just been used, and its next packet comes here.
        found.end();
    }
}

/// The connection that an endpoint's packet belongs to, whichever way it has begun by.
#[inline(always)]
fn find<'s>(state: &'s WorkerState, tables: &Tables, asked: &Outward) -> Option<Found<'s>> {
    let find = |outside| state.connections.outward(asked, outside, state.tick);
    let direct = tables.direct.as_ref().filter(|direct| direct.masquerades);
    direct.and_then(|_| find(Outside::Shared)).or_else(|| find(Outside::Own))
}

/// Whether a peer would take it for a packet of this host's tunnels, which have this host's address as well.
fn is_tunnel(tables: &Tables, protocol: u8, remote: Socket) -> bool {
    let peer = tables.peers.find(remote.address).filter(|_| protocol == protocol::UDP);
    peer.is_some_and(|peer| match &tables.port(peer).role {
        Role::Tunnel(tunnel) => tunnel.underlay.port == remote.port,
        _ => false,
    })
}

/// An endpoint's error about what came from outside, and the connection by which that did.
fn complaint(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &Packet,
) -> Option<(Error, Connection)> {
    let error = Error::of(packet)?;
    let Ends { source: remote, destination: own } = error.quoted;
    let asked = Outward { segment: from.segment, protocol: error.inner.protocol, own, remote };
    Some((error, find(state, tables, &asked)?.connection))
}

/// Brings what comes from outside by the underlay to the endpoint that has asked for it. Everything else goes on.
#[inline(always)]
pub fn enter<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    match &tables.direct {
        Some(direct)
            if direct.masquerades && direct.underlay == from.id && may_be_answer(packet) =>
        {
            arrive::<T>(state, tables, (from, Outside::Shared), packet)
        }
        _ => Continue(()),
    }
}

/// Whether a packet is for a port that endpoints may have outside, or doesn't say for which: tunnels' have others.
#[inline(always)]
fn may_be_answer(packet: &Packet) -> bool {
    let port = Headers::of(packet).and_then(|headers| Ends::read(packet.data(), &headers));
    port.is_none_or(|ends| PORTS.contains(&ends.destination.port))
}

/// Brings what comes from outside to the endpoint that has asked for it. What nobody has asked for goes on, to heddle
/// itself.
#[inline(never)]
pub fn arrive<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (from, by): (&Origin<'_>, Outside),
    packet: &mut Packet,
) -> Step {
    match Part::of(packet) {
        Part::Flow(flow, piece) => {
            let Ends { source: remote, destination: outside } = flow.ends;
            let protocol = flow.headers.protocol;
            let found = state.connections.inward(protocol, remote, (outside, by), state.tick);
            let Some(found) = found else { return Continue(()) };
            found.note(Turn::of(flow.flags, false), state.tick);
            let connection = found.connection;
            let way = way_in::<T>(state, tables, from, &connection, packet)?;
            let ends = Ends { destination: connection.backend, ..flow.ends };
            exchange::<T>(state, from, (flow, piece), (ends, &way), packet)
        }
        Part::Piece(piece) => follow(state, from, &piece, packet),
        Part::Other => {
            let Some(error) = Error::of(packet) else { return Continue(()) };
            let Ends { source: outside, destination: remote } = error.quoted;
            let protocol = error.inner.protocol;
            let found = state.connections.inward(protocol, remote, (outside, by), state.tick);
            let Some(connection) = found.map(|found| found.connection) else {
                return Continue(());
            };
            let way = way_in::<T>(state, tables, from, &connection, packet)?;
            let own = connection.backend;
            let ends = Ends { destination: Socket { port: 0, ..own }, ..error.ends };
            error.rewrite(packet, &ends, &Ends { source: own, ..error.quoted });
            hand_over(&way, packet)
        }
    }
}

/// The way to the endpoint of a connection. A station that was only learned may have been silent for too long, and is
/// looked for as a bridge does it; where nothing is learned, one that is not known is gone.
fn way_in<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    connection: &Connection,
    packet: &mut Packet,
) -> Step<Way> {
    let Connection { segment, station, .. } = *connection;
    let row = tables.segment(segment);
    let gateway = row.and_then(|row| row.gateway.as_ref());
    let port = Key::new(segment, station).and_then(|key| {
        tables.stations.find(key).or_else(|| {
            let entry = state.fdb.lookup(key, state.tick, row?.ageing)?;
            (tables.port(entry.port).generation == entry.generation).then_some(entry.port)
        })
    });
    let known = port.filter(|port| tables.port(*port).role.carries(segment));
    let learning = || row?.members.iter().copied().find(|port| tables.port(*port).learns);
    let Some((gateway, port)) = gateway.zip(known.or_else(learning)) else {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    };
    let floods = known.is_none();
    if floods {
        state.tell::<T>(|| Told::Unknown(station));
        guard::calm(state, from.port)?;
    }
    let way = Way { stations: [gateway.mac, station], egress: Egress { port, segment }, floods };
    fit::<T>(state, tables, from, &way, packet)?;
    Continue(way)
}

/// Ends the walk of what does not fit the way, and sees to it that TCP sends nothing that would not.
#[inline(always)]
fn fit<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    way: &Way,
    packet: &mut Packet,
) -> Step {
    let to = tables.port(way.egress.port);
    too_big::answer::<T>(state, from, (way.egress, to), packet)?;
    if from.port.mtu != to.mtu {
        mss::limit::<T>(state, from.port.mtu.min(to.mtu), packet);
    }
    Continue(())
}

/// Gives a packet its new ends and sends it on. Later pieces will follow it.
#[inline(always)]
fn exchange<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    (flow, piece): (Flow, Option<Piece>),
    (ends, way): (Ends, &Way),
    packet: &mut Packet,
) -> Step {
    state.tell::<T>(|| Told::Masqueraded { old: flow.ends, new: ends });
    readdress(packet, &flow.headers, &flow.ends, &ends);
    let step = hand_over(way, packet);
    if let (Some(piece), Some(l2)) = (piece, stations(packet)) {
        let (ends, leaves) = (ends.without_ports(), Some(way.verdict()));
        let way = fragments::Way { ends, l2, returned: false, reached: 0, leaves };
        state.fragments.lead(beyond(from.segment), &piece, way, state.now);
    }
    step
}

/// Has a later piece go the way of the first. One that comes early waits for it by coming in again.
#[inline(never)]
fn follow(state: &mut WorkerState, from: &Origin<'_>, piece: &Piece, packet: &mut Packet) -> Step {
    let known = state.fragments.follow(beyond(from.segment), piece, true, state.now);
    let (way, verdict) = match known {
        Some(Known::Way(way)) if way.overlaps(piece) => {
            return Break(Verdict::Drop(drops::OVERLAPPING_FRAGMENT));
        }
        Some(Known::Way(way @ fragments::Way { leaves: Some(verdict), .. })) => (way, verdict),
        Some(Known::Waits) if matches!(from.port.role, Role::Endpoint(_)) => {
            return Break(Verdict::Handoff(state.worker));
        }
        _ => return Break(Verdict::Drop(drops::EARLY_FRAGMENT)),
    };
    readdress(packet, &piece.headers, &piece.ends, &way.ends);
    route::count_hop(packet);
    if let Some(l2) = at::<ethernet::Header>(packet, 0) {
        *l2 = way.l2;
    }
    Break(verdict)
}

#[inline(always)]
fn hand_over(way: &Way, packet: &mut Packet) -> Step {
    route::count_hop(packet);
    if let Some(l2) = at::<ethernet::Header>(packet, 0) {
        [l2.source, l2.destination] = way.stations;
    }
    Break(way.verdict())
}

fn stations(packet: &Packet) -> Option<ethernet::Header> {
    ethernet::Header::ref_from_prefix(packet.data()).ok().map(|(l2, _)| *l2)
}

/// Stands for a network where pieces are followed that go outside: inside of it they may be a service's.
const fn beyond(segment: SegmentId) -> SegmentId {
    SegmentId(!segment.0)
}
