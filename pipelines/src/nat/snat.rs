//! SNAT for endpoints that the host has no route to (RFC 3022, 2.2; RFC 4787; RFC 5508 for ICMP). Their packets for
//! external hosts go to the kernel by the shared link ([`KernelEgress`]), from heddle's address there. The kernel then
//! masquerades them as it does those of other endpoints.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, List, Step, Trace, Verdict};
use dataplane::wire::{ethernet, protocol, tcp};
use zerocopy::FromBytes;

use crate::bridge::{anti_spoof, mss};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::too_big;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Socket;
use crate::packet::fragment::Fragment;
use crate::packet::headers::{at, count_hop};
use crate::packet::icmp_error::IcmpError;
use crate::packet::rewrite::{Ends, Headers, has_ports, rewrite};
use crate::tables::conntrack::snat::{SnatAddress, SnatLookup};
use crate::tables::conntrack::{Connection, Event, Found, IdleTimeout, Inserted, probe};
use crate::tables::fdb::Key;
use crate::tables::fragments::{self, FragmentState};
use crate::tables::maps::Neighbor;
use crate::tables::snat::KernelEgress;
use crate::tables::{Role, Tables};

impl KernelEgress {
    /// The way there.
    fn way(&self) -> Adjacency {
        let egress = Egress { port: self.port, segment: self.segment };
        Adjacency { stations: [self.station, self.next_hop], egress, floods: false }
    }
}

/// What a packet says of the connection that it belongs to: an echo's identifier is the port of who has asked.
#[derive(Clone, Copy)]
pub(super) struct Flow {
    pub(super) headers: Headers,
    pub(super) ends: Ends,
    pub(super) flags: u8,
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
pub(super) enum Part {
    /// All of it, or the first piece.
    Flow(Flow, Option<Fragment>),
    /// A later piece.
    Piece(Fragment),
    /// Something else.
    Other,
}

impl Part {
    pub(super) fn of(packet: &Packet) -> Self {
        let piece = Fragment::any(packet);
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
pub(super) struct Adjacency {
    /// From which, and to which.
    pub(super) stations: [MacAddr; 2],
    pub(super) egress: Egress,
    /// Whether the station may be behind other ports of the segment as well as behind that one.
    pub(super) floods: bool,
}

impl Adjacency {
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
    exit: &KernelEgress,
    packet: &mut Packet,
) -> Step {
    match Part::of(packet) {
        Part::Flow(flow, piece) => {
            let connection = begin(state, tables, from, (exit, flow), packet)?;
            state.connections.track(&connection, state.tick);
            let way = exit.way();
            fit::<T>(state, tables, from, &way, packet)?;
            let ends = Ends { source: connection.service, ..flow.ends };
            exchange::<T>(state, from, (flow, piece), (ends, &way), packet)
        }
        Part::Piece(piece) => follow(state, from, &piece, packet),
        Part::Other => {
            let Some((error, connection)) = complaint(state, from, packet) else {
                return Break(Verdict::Drop(drops::NO_ROUTE));
            };
            let outside = connection.service;
            let ends = Ends { source: Socket { port: 0, ..outside }, ..error.ends };
            error.rewrite(packet, &ends, &Ends { destination: outside, ..error.quoted });
            hand_over(&exit.way(), packet)
        }
    }
}

/// The same for an endpoint that the host has a route to, if the packet's connection began without that
/// route. Everything else goes on.
#[inline(never)]
pub(crate) fn leave_if_needed<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    exit: &KernelEgress,
    packet: &mut Packet,
) -> Step {
    let is_needed = match Part::of(packet) {
        Part::Flow(Flow { headers: Headers { protocol, .. }, ends, .. }, _) => {
            let Ends { source: own, destination: remote } = ends;
            let asked = SnatLookup { segment: from.segment, protocol, own, remote };
            // `leave` refuses what a peer would take for a tunnel's packet.
            is_tunnel(tables, protocol, remote) || find(state, &asked).is_some()
        }
        Part::Piece(piece) => is_followed(state, from, &piece),
        // A first fragment may hide that port behind extension headers.
        Part::Other => match Fragment::any(packet) {
            Some(first) => tables.peers.find(first.ends.destination.address).is_some(),
            None => complaint(state, from, packet).is_some(),
        },
    };
    if is_needed { leave::<T>(state, tables, from, exit, packet) } else { Continue(()) }
}

/// The connection of a packet for outside, perhaps a new one.
#[inline(always)]
fn begin(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    (exit, flow): (&KernelEgress, Flow),
    packet: &Packet,
) -> Step<Connection> {
    let Ends { source: own, destination: remote } = flow.ends;
    let (segment, protocol) = (from.segment, flow.headers.protocol);
    let asked = SnatLookup { segment, protocol, own, remote };
    let station = stations(packet).map_or(MacAddr([0; 6]), |l2| l2.source);
    if let Some(found) = find(state, &asked) {
        found.note(Event::of(flow.flags, true), state.tick);
        found.move_to(station);
        return Continue(found.connection);
    }
    probe::refuse_new_entry()?;
    let service = exit.address(packet.layers.kind);
    let Some(service) = service.filter(|_| !is_tunnel(tables, protocol, remote)) else {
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
        idle: IdleTimeout::of(protocol),
    };
    match state.count(state.connections.insert_outward(&connection, SnatAddress::Own, state.tick)) {
        Inserted::New(connection) | Inserted::Known(connection) => Continue(connection),
        Inserted::Clash | Inserted::Full | Inserted::Busy => {
            Break(Verdict::Drop(drops::CONNECTIONS_FULL))
        }
    }
}

/// The connection that an endpoint's packet belongs to.
#[inline(always)]
fn find<'s>(state: &'s WorkerState, asked: &SnatLookup) -> Option<Found<'s>> {
    state.connections.outward(asked, SnatAddress::Own, state.tick)
}

/// Whether the first fragment of a packet has been translated.
pub(super) fn is_followed(state: &mut WorkerState, from: &Origin<'_>, piece: &Fragment) -> bool {
    state.fragments.follow(beyond(from.segment), piece, None, state.now).is_some()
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
    from: &Origin<'_>,
    packet: &Packet,
) -> Option<(IcmpError, Connection)> {
    let error = IcmpError::of(packet)?;
    let Ends { source: remote, destination: own } = error.quoted;
    let asked = SnatLookup { segment: from.segment, protocol: error.inner.protocol, own, remote };
    Some((error, find(state, &asked)?.connection))
}

/// Passes every packet: no reply to an endpoint's connection comes by the underlay.
#[doc(hidden)]
pub fn enter<T: Trace>(_: &mut WorkerState, _: &Tables, _: &Origin<'_>, _: &mut Packet) -> Step {
    Continue(())
}

/// Brings what comes from outside to the endpoint that has asked for it. What nobody has asked for goes on, to heddle
/// itself.
#[inline(never)]
pub fn arrive<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (from, by): (&Origin<'_>, SnatAddress),
    packet: &mut Packet,
) -> Step {
    match Part::of(packet) {
        Part::Flow(flow, piece) => {
            let Ends { source: remote, destination: outside } = flow.ends;
            let protocol = flow.headers.protocol;
            let found = state.connections.inward(protocol, remote, (outside, by), state.tick);
            let Some(found) = found else { return Continue(()) };
            found.note(Event::of(flow.flags, false), state.tick);
            let connection = found.connection;
            let way = way_in::<T>(state, tables, from, &connection, packet)?;
            let ends = Ends { destination: connection.backend, ..flow.ends };
            exchange::<T>(state, from, (flow, piece), (ends, &way), packet)
        }
        Part::Piece(piece) => follow(state, from, &piece, packet),
        Part::Other => {
            let Some(error) = IcmpError::of(packet) else { return Continue(()) };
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
) -> Step<Adjacency> {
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
        state.tell::<T>(|| TraceEvent::Unknown(station));
        anti_spoof::storm_control(state, from.port)?;
    }
    let way =
        Adjacency { stations: [gateway.mac, station], egress: Egress { port, segment }, floods };
    fit::<T>(state, tables, from, &way, packet)?;
    Continue(way)
}

/// Ends the walk of what does not fit the way, and sees to it that TCP sends nothing that would not.
#[inline(always)]
pub(super) fn fit<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    way: &Adjacency,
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
pub(super) fn exchange<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    (flow, piece): (Flow, Option<Fragment>),
    (ends, way): (Ends, &Adjacency),
    packet: &mut Packet,
) -> Step {
    state.tell::<T>(|| TraceEvent::Masqueraded { old: flow.ends, new: ends });
    rewrite(packet, &flow.headers, &flow.ends, &ends);
    let step = hand_over(way, packet);
    if let (Some(piece), Some(l2)) = (piece, stations(packet)) {
        let (ends, leaves) = (ends.without_ports(), Some(way.verdict()));
        let way = fragments::Translation { ends, l2, returned: false, reached: 0, leaves };
        state.fragments.lead(beyond(from.segment), &piece, way, state.now);
    }
    step
}

/// Has a later piece go the way of the first. One that comes early waits for it by coming in again.
#[inline(never)]
pub(super) fn follow(
    state: &mut WorkerState,
    from: &Origin<'_>,
    piece: &Fragment,
    packet: &mut Packet,
) -> Step {
    let waits = matches!(from.port.role, Role::Endpoint(_)).then_some(from.id);
    let known = state.fragments.follow(beyond(from.segment), piece, waits, state.now);
    let (way, verdict) = match known {
        Some(FragmentState::Way(way)) if way.overlaps(piece) => {
            return Break(Verdict::Drop(drops::OVERLAPPING_FRAGMENT));
        }
        Some(FragmentState::Way(way @ fragments::Translation { leaves: Some(verdict), .. })) => {
            (way, verdict)
        }
        Some(FragmentState::Waits) => return Break(Verdict::Handoff(state.worker)),
        _ => return Break(Verdict::Drop(drops::EARLY_FRAGMENT)),
    };
    rewrite(packet, &piece.headers, &piece.ends, &way.ends);
    count_hop(packet);
    if let Some(l2) = at::<ethernet::Header>(packet, 0) {
        *l2 = way.l2;
    }
    Break(verdict)
}

#[inline(always)]
pub(super) fn hand_over(way: &Adjacency, packet: &mut Packet) -> Step {
    count_hop(packet);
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
