//! Published ports: an external client connects to any host's address and reaches a backend on any
//! host, which sees the client's address.
//!
//! The host that the client connects to, the entry, selects the backend, and translates at once if
//! that is local. Otherwise the packet crosses the service's network unchanged, from [`RELAY_MAC`]
//! to the backend's MAC address. The backend's host translates, and sends replies back the same
//! way, since the client expects them from the entry.
//!
//! | | client and entry | between hosts | at the backend |
//! |---|---|---|---|
//! | request | client → entry, published port | the same | client → backend, its port |
//! | answer | entry, published port → client | the same | backend, its port → client |
//!
//! Clients reach the entry [through its kernel](via_kernel), or by an underlay that AF_XDP drives.
//!
//! Where the underlay permits it, the backend's host may reply to the client itself, from the
//! entry's address (direct server return, [`DirectEgress::returns`]).
//!
//! [`DirectEgress::returns`]: crate::tables::snat::DirectEgress::returns

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{ethernet, tcp};

use super::connect::{Request, connect};
use super::reject::refuse;
use super::translate::{Flow, exchange};
use super::{abort, client_snat, errors, via_kernel};
use crate::bridge::mss;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::too_big;
use crate::packet::address::is_routed;
use crate::packet::fragment::Fragment;
use crate::packet::headers::at;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::{Ends, rewrite};
use crate::tables::conntrack::{Connection, Event, Target};
use crate::tables::fdb::Key;
use crate::tables::fragments::{self, FragmentState};
use crate::tables::host::is_alias;
use crate::tables::maps::Neighbor;
use crate::tables::published::{Frontend, Published};
use crate::tables::services::Services;
use crate::tables::snat::KernelEgress;
use crate::tables::{Port, Role, Tables};

/// The source MAC address, the same on all hosts, of packets relayed for external clients.
pub const RELAY_MAC: MacAddr = MacAddr([0x02, 0x68, 0x65, 0x64, 0x64, 0x6d]);

/// Sends what comes from outside to a published port to its backend. Everything else goes on.
#[inline(always)]
pub fn enter<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    match &tables.published {
        Some(published) if published.underlay == from.id => {
            lead::<T>(state, (tables, published), from, packet)
        }
        _ => Continue(()),
    }
}

/// The same, by whichever port it comes.
#[inline(never)]
pub(crate) fn lead<T: Trace>(
    state: &mut WorkerState,
    (tables, published): (&Tables, &Published),
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    let piece = Fragment::of(packet);
    if let Some(piece) = piece.filter(|piece| piece.headers.l4.is_none()) {
        return follow(state, &piece, packet);
    }
    let flow = piece.map_or_else(|| Flow::of(packet), |piece| Flow::read(packet, piece.headers));
    let Some(flow) = flow else {
        return errors::enter::<T>(state, (tables, published), packet);
    };
    let Ends { source: client, destination } = flow.ends;
    let entrance = Frontend::at(flow.protocol(), destination);
    let Some(segment) = published.find(entrance).filter(|_| tables.is_entry(destination.address))
    else {
        return Continue(());
    };
    let row = tables.segment(segment);
    if !is_routed(client.address.into()) {
        return Break(Verdict::Drop(drops::SPOOFED_IP));
    }
    let services = row.and_then(|row| row.services.as_deref());
    let service = || services.and_then(|services| services.published(entrance));
    let question = flow.question(segment, client, Target::ToService(destination));
    // Answers leave for where requests come from.
    let next_hop = at::<ethernet::Header>(packet, 0).map(|l2| l2.source);
    let turn = Event::of(flow.flags, true);
    let request = Request { tables, question: &question, turn, chosen: None, next_hop };
    let connection = connect(state, service, request, |_| next_hop);
    let connection = abort::or_reset::<T, _>(connection, state, (from, &flow), packet)?;
    let place = connection.and_then(|connection| {
        let neighbor = Neighbor { segment, address: connection.backend.address };
        Some((connection, row?.gateway.as_ref()?, locate(tables, neighbor)?))
    });
    let Some((connection, gateway, (station, port))) = place else {
        return Break(refuse::<T>(state, tables, (from, segment), &flow, packet));
    };
    state.connections.track(&connection, state.tick);
    let (egress, to) = (Egress { port, segment }, tables.port(port));
    too_big::answer::<T>(state, from, (egress, to), packet)?;
    let mut ends = flow.ends;
    if matches!(to.role, Role::Tunnel(_)) {
        self::address(packet, [RELAY_MAC, station]);
        mss::clamp::<T>(state, from.port, to, packet);
    } else {
        let source = client_snat::client(state, tables, &connection, turn)?;
        ends = Ends { source, destination: connection.backend };
        exchange::<T>(state, &connection, (flow, ends), packet);
        self::address(packet, [gateway.mac, station]);
        clamp::<T>(state, from.port, to, packet);
    }
    if let Some(piece) = piece
        && let Some(l2) = at::<ethernet::Header>(packet, 0).map(|l2| *l2)
    {
        let (ends, leaves) = (ends.without_ports(), Some(Verdict::Forward(egress)));
        let way = fragments::Translation { ends, l2, returned: false, reached: 0, leaves };
        state.fragments.lead(SegmentId::NONE, &piece, way, state.now);
    }
    Break(Verdict::Forward(egress))
}

/// Has a later fragment go the way of the first. What follows none is not for a published port.
#[cold]
#[inline(never)]
fn follow(state: &mut WorkerState, piece: &Fragment, packet: &mut Packet) -> Step {
    let way = match state.fragments.follow(SegmentId::NONE, piece, None, state.now) {
        Some(FragmentState::Way(way)) if way.overlaps(piece) => {
            return Break(Verdict::Drop(drops::OVERLAPPING_FRAGMENT));
        }
        Some(FragmentState::Way(way)) => way,
        _ => return Continue(()),
    };
    let Some(verdict) = way.leaves else { return Continue(()) };
    rewrite(packet, &piece.headers, &piece.ends, &way.ends);
    if let Some(l2) = at::<ethernet::Header>(packet, 0) {
        *l2 = way.l2;
    }
    Break(verdict)
}

/// Whether another host sends what came from outside, or is for somebody there.
#[inline(always)]
pub(crate) fn is_from_host(from: &Origin<'_>, addresses: MacAddresses) -> bool {
    addresses.source == RELAY_MAC.to_u64() && matches!(from.port.role, Role::Tunnel(_))
}

/// The station that has an address, and the port that it is behind.
pub(crate) fn locate(tables: &Tables, neighbor: Neighbor) -> Option<(MacAddr, PortId)> {
    let station = tables.neighbors.find(neighbor)?;
    Some((station, tables.stations.find(Key::new(neighbor.segment, station)?)?))
}

/// Takes what another host sends from [`RELAY_MAC`]: a client's packet for a backend here, or an answer for a client who
/// has come to this host.
#[inline(never)]
pub(crate) fn arrive<T: Trace>(
    state: &mut WorkerState,
    (tables, services): (&Tables, &Services),
    from: &Origin<'_>,
    (addresses, flow): (MacAddresses, Flow),
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Ends { source, destination } = flow.ends;
    if addresses.destination == RELAY_MAC.to_u64() {
        let question = flow.question(from.segment, destination, Target::ToService(source));
        let Some(found) = state.connections.find(&question, state.tick) else {
            // Both hosts may end a connection at once. Its client answers only the first of their probes.
            let ended = state.connections.find_ended(&question, state.tick);
            return match ended.filter(|_| flow.flags & tcp::RST != 0) {
                Some((connection, _)) => outside(tables, (from, connection.station), packet),
                None => Break(Verdict::Drop(drops::NO_BACKEND)),
            };
        };
        found.note(Event::of(flow.flags, false), state.tick);
        return outside(tables, (from, found.connection.station), packet);
    }
    let entrance = Frontend::at(flow.protocol(), destination);
    let question = flow.question(from.segment, source, Target::ToService(destination));
    let (turn, chosen) = (Event::of(flow.flags, true), MacAddr::from_u64(addresses.destination));
    let request =
        Request { tables, question: &question, turn, chosen: Some(chosen), next_hop: None };
    let connection = connect(
        state,
        || services.published(entrance),
        request,
        |backend| (backend.station == chosen).then_some(chosen),
    );
    let connection = abort::or_reset::<T, _>(connection, state, (from, &flow), packet)?;
    let Some(connection) = connection else {
        return Break(refuse::<T>(state, tables, (from, from.segment), &flow, packet));
    };
    state.connections.track(&connection, state.tick);
    let client = client_snat::client(state, tables, &connection, turn)?;
    let ends = Ends { source: client, destination: connection.backend };
    exchange::<T>(state, &connection, (flow, ends), packet);
    address(packet, [MacAddr::from_u64(from.gateway_mac), connection.station]);
    Continue(MacAddresses { destination: connection.station.to_u64(), ..addresses })
}

/// Sends a backend's answer for a client from outside to where he came in.
pub(crate) fn leave<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    (connection, flow): (&Connection, Flow),
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let ends = Ends { source: connection.service, destination: connection.client };
    state.connections.track(connection, state.tick);
    let way = way_back(tables, from, connection);
    if let Some((egress, _)) = way {
        too_big::answer::<T>(state, from, (egress, tables.port(egress.port)), packet)?;
    }
    exchange::<T>(state, connection, (flow, ends), packet);
    if let Some(port) = tables.peer_at(connection.service.address) {
        mss::clamp::<T>(state, from.port, tables.port(port), packet);
    } else if let Some((egress, _)) = way {
        clamp::<T>(state, from.port, tables.port(egress.port), packet);
    }
    send(tables, from, way, packet)
}

/// Has TCP's segments fit both ports, if they differ.
fn clamp<T: Trace>(state: &mut WorkerState, from: &Port, to: &Port, packet: &mut Packet) {
    if from.mtu != to.mtu {
        mss::limit::<T>(state, from.mtu.min(to.mtu), packet);
    }
}

/// By what an answer for a client from outside leaves, and for which station: by this host's own port there, or for the
/// host that he came to.
fn way_back(
    tables: &Tables,
    from: &Origin<'_>,
    connection: &Connection,
) -> Option<(Egress, MacAddr)> {
    let (entry, client) = (connection.service.address, connection.client.address);
    let outside = |port, next_hop| Some((Egress { port, segment: SegmentId::NONE }, next_hop));
    if tables.is_entry(entry) {
        if connection.station.to_u64() == from.gateway_mac {
            let port = tables.host_port(from.segment)?;
            return Some((Egress { port, segment: from.segment }, connection.station));
        }
        return match exit(tables, connection.station) {
            Some(KernelEgress { port, segment, next_hop, .. }) => {
                Some((Egress { port: *port, segment: *segment }, *next_hop))
            }
            None => outside(tables.published.as_ref()?.underlay, connection.station),
        };
    }
    // The entry's own programs, and clients that came through its kernel, are known only there.
    let may_return = client != entry && !is_alias(entry);
    let direct = tables.direct.as_ref().filter(|direct| direct.returns && may_return);
    if let Some(direct) = direct
        && let Some(next_hop) = direct.next_hop(client)
    {
        return outside(direct.underlay, next_hop);
    }
    let port = tables.peer_at(entry)?;
    Some((Egress { port, segment: from.segment }, RELAY_MAC))
}

/// Sends what is for a client from outside to where he came in.
pub(crate) fn send_back(
    tables: &Tables,
    from: &Origin<'_>,
    connection: &Connection,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    send(tables, from, way_back(tables, from, connection), packet)
}

fn send(
    tables: &Tables,
    from: &Origin<'_>,
    way: Option<(Egress, MacAddr)>,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    match way {
        None => Break(Verdict::Drop(drops::UNKNOWN_PEER)),
        Some((egress, next_hop)) if egress.segment != from.segment || next_hop != RELAY_MAC => {
            outside(tables, (from, next_hop), packet)
        }
        Some((egress, _)) => {
            address(packet, [RELAY_MAC; 2]);
            Break(Verdict::Forward(egress))
        }
    }
}

/// The way to the host's kernel, if requests come from there or the underlay cannot send replies.
fn exit(tables: &Tables, station: MacAddr) -> Option<&KernelEgress> {
    tables.exit.as_deref().filter(|exit| exit.next_hop == station || tables.host.takes_all_replies)
}

/// Sends a reply to the host's kernel, or out by the underlay.
pub(crate) fn outside(
    tables: &Tables,
    (from, next_hop): (&Origin<'_>, MacAddr),
    packet: &mut Packet,
) -> Step<MacAddresses> {
    if next_hop.to_u64() == from.gateway_mac {
        return Break(via_kernel::leave_at_vip(tables, from.segment, packet));
    }
    if let Some(exit) = exit(tables, next_hop) {
        return Break(via_kernel::leave(tables, exit, packet));
    }
    let Some(published) = &tables.published else {
        return Break(Verdict::Drop(drops::STALE_EGRESS));
    };
    address(packet, [published.station, next_hop]);
    // It is in no network any more.
    Break(Verdict::Forward(Egress { port: published.underlay, segment: SegmentId::NONE }))
}

/// Gives a frame other stations.
pub(crate) fn address(packet: &mut Packet, [source, destination]: [MacAddr; 2]) {
    if let Some(l2) = at::<ethernet::Header>(packet, 0) {
        (l2.source, l2.destination) = (source, destination);
    }
}
