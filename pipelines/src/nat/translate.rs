//! The NAT step of the walk: translates packets to a service's VIP, and its backends' replies.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::memory::Packet;
use dataplane::offload::{Checksum, Offload};
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{ethernet, icmp, icmpv6, protocol, tcp};
use zerocopy::FromBytes;

use super::connect::{Request, connect};
use super::published::RELAY_MAC;
use super::{abort, client_snat, errors, published};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::context::undo::Translated;
use crate::gateway::host_port;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Socket;
use crate::packet::fragment::Fragment;
use crate::packet::headers::{at, layer4};
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::{Ends, Headers, rewrite};
use crate::tables::conntrack::{
    Connection, Event, Found, IdleTimeout, Inserted, Lookup, Target, probe,
};
use crate::tables::fdb::Key;
use crate::tables::fragments::{self, FragmentState};
use crate::tables::maps::Neighbor;
use crate::tables::services::{Listener, Services};
use crate::tables::{Identity, Role, Tables};
use crate::{drops, gateway};

/// Translates what is for a service, and what comes back from its backends. Answers where the packet goes now.
#[inline(always)]
pub fn translate<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    match from.services {
        Some(services) => in_network::<T>(state, (tables, services), from, addresses, packet),
        None => Continue(addresses),
    }
}

#[inline(never)]
fn in_network<T: Trace>(
    state: &mut WorkerState,
    (tables, services): (&Tables, &Services),
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    state.translated = None;
    if addresses.is_to_group() || is_echo_request(packet) {
        return Continue(addresses);
    }
    if addresses.destination == from.gateway_mac && gateway::has_bad_ipv4_header(packet) {
        return Break(Verdict::Drop(drops::BAD_CHECKSUM));
    }
    match Flow::of(packet) {
        Some(flow) => whole::<T>(state, (tables, services), from, (addresses, flow), packet),
        None => other::<T>(state, (tables, services), from, addresses, packet),
    }
}

#[inline(always)]
fn is_echo_request(packet: &Packet) -> bool {
    let has_type = |kind| layer4::<icmp::Header>(packet).is_some_and(|(own, _)| own.kind == kind);
    match packet.layers.protocol {
        protocol::ICMP => has_type(icmp::ECHO),
        protocol::ICMPV6 => has_type(icmpv6::ECHO_REQUEST),
        _ => false,
    }
}

#[inline(always)]
fn whole<T: Trace>(
    state: &mut WorkerState,
    (tables, services): (&Tables, &Services),
    from: &Origin<'_>,
    (addresses, flow): (MacAddresses, Flow),
    packet: &mut Packet,
) -> Step<MacAddresses> {
    if published::is_from_host(from, addresses) {
        published::arrive::<T>(state, (tables, services), from, (addresses, flow), packet)
    } else if addresses.destination == from.gateway_mac {
        to_service::<T>(state, (tables, services), from, (addresses, flow), packet)
    } else {
        between::<T>(state, (tables, services), from, (addresses, flow), packet)?;
        Continue(addresses)
    }
}

/// What has no ports, or not all of them: an error, or a fragment.
#[cold]
#[inline(never)]
fn other<T: Trace>(
    state: &mut WorkerState,
    (tables, services): (&Tables, &Services),
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Some(piece) = Fragment::of(packet) else {
        return errors::translate::<T>(state, tables, from, addresses, packet);
    };
    let for_gateway = addresses.destination == from.gateway_mac;
    let may_be_reply = services.has_backend_at(piece.headers.protocol, piece.ends.source.address)
        && !is_elsewhere(tables, from, addresses.destination);
    if piece.headers.l4.is_none() {
        let needs_nat = for_gateway && services.listens_at(piece.ends.destination.address)
            || published::is_from_host(from, addresses);
        return follow(state, from, (addresses, piece), (needs_nat, may_be_reply), packet);
    }
    let Some(flow) = Flow::read(packet, piece.headers) else { return Continue(addresses) };
    let step = whole::<T>(state, (tables, services), from, (addresses, flow), packet);
    let leaves = match step {
        Break(verdict @ Verdict::Forward(_)) => Some(verdict),
        _ => None,
    };
    if (for_gateway || may_be_reply || leaves.is_some() || state.translated.is_some())
        && let Some(l2) = at::<ethernet::Header>(packet, 0).map(|l2| *l2)
    {
        let ends = Ends::read(packet.data(), &piece.headers).unwrap_or(flow.ends);
        let returned = matches!(step, Break(Verdict::Reply(_)));
        let way =
            fragments::Translation { ends: ends.without_ports(), l2, returned, reached: 0, leaves };
        state.fragments.lead(from.segment, &piece, way, state.now);
    }
    step
}

/// Gives a later fragment the translation of the first. An early one waits if it `needs_nat`, or if it
/// `may_be_reply` of a backend. Only the former is dropped if the first does not come.
fn follow(
    state: &mut WorkerState,
    from: &Origin<'_>,
    (addresses, piece): (MacAddresses, Fragment),
    (needs_nat, may_be_reply): (bool, bool),
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let can_wait = matches!(from.port.role, Role::Endpoint(_) | Role::Tunnel(_));
    let waits = (can_wait && (needs_nat || may_be_reply)).then_some(from.id);
    let way = match state.fragments.follow(from.segment, &piece, waits, state.now) {
        Some(FragmentState::Way(way)) if way.overlaps(&piece) => {
            return Break(Verdict::Drop(drops::OVERLAPPING_FRAGMENT));
        }
        Some(FragmentState::Way(way)) => way,
        Some(FragmentState::Waits) => return Break(hold(state, from, packet)),
        None | Some(FragmentState::Lost) if needs_nat => {
            return Break(Verdict::Drop(drops::EARLY_FRAGMENT));
        }
        None | Some(FragmentState::Lost) => return Continue(addresses),
    };
    rewrite(packet, &piece.headers, &piece.ends, &way.ends);
    if let Some(l2) = at::<ethernet::Header>(packet, 0) {
        *l2 = way.l2;
    }
    if let Some(verdict) = way.leaves {
        return Break(verdict);
    }
    if way.returned {
        return Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }));
    }
    Continue(MacAddresses { destination: way.l2.destination.to_u64(), ..addresses })
}

/// Has the engine walk a packet again later. One from a peer gets back its outer headers, which are still in
/// the headroom.
fn hold(state: &WorkerState, from: &Origin<'_>, packet: &mut Packet) -> Verdict {
    if from.outer > 0 {
        if packet.push_front(from.outer.into()).is_none() {
            return Verdict::Drop(drops::EARLY_FRAGMENT);
        }
        packet.in_port = from.entry();
        packet.offload = Offload { checksum: Checksum::Verified, ..Offload::PLAIN };
    }
    Verdict::Handoff(state.worker)
}

/// Leads a client's packet to its backend.
#[inline(always)]
fn to_service<T: Trace>(
    state: &mut WorkerState,
    (tables, services): (&Tables, &Services),
    from: &Origin<'_>,
    (addresses, flow): (MacAddresses, Flow),
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Ends { source: client, destination } = flow.ends;
    let question = flow.question(from.segment, client, Target::ToService(destination));
    let listener = Listener { protocol: flow.protocol(), socket: destination };
    let turn = Event::of(flow.flags, true);
    // A hairpin reply goes to the VIP at the client's port, which a port range can include.
    let is_syn = flow.flags & (tcp::SYN | tcp::ACK) == tcp::SYN;
    let is_reply = || !is_syn && hairpin(state, from, &flow).is_some();
    let service = || services.find(listener).filter(|_| !is_reply());
    let is_own = |station: MacAddr| station.to_u64() == addresses.source;
    let request = Request { tables, question: &question, turn, chosen: None, next_hop: None };
    let connection = connect(state, service, request, |backend| {
        // Of several addresses at one station only one can lead to itself.
        let other = is_own(backend.station) && backend.socket.address != client.address;
        (!other).then_some(backend.station)
    });
    let connection = abort::or_reset::<T, _>(connection, state, (from, &flow), packet)?;
    let Some(connection) = connection else {
        return back::<T>(state, tables, from, (addresses, flow), packet);
    };
    let Connection { source, service, backend, station, .. } = connection;
    // Nobody takes a packet that seems to come from himself.
    let address = if is_own(station) { service.address } else { client.address };
    let ends = Ends { source: Socket { address, port: source }, destination: backend };
    exchange::<T>(state, &connection, (flow, ends), packet);
    if is_own(station) {
        return turn_around(from, packet);
    }
    if let Some(l2) = at::<ethernet::Header>(packet, 0) {
        l2.destination = station;
    }
    Continue(MacAddresses { destination: station.to_u64(), ..addresses })
}

/// The answer of a backend that sends it to the gateway: its client came from outside, is in another subnet, or is
/// itself. Whatever else is for the gateway goes on.
#[inline(never)]
fn back<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    (addresses, flow): (MacAddresses, Flow),
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Ends { source: backend, destination } = flow.ends;
    let turn = Event::of(flow.flags, false);
    let way = (from.segment, flow.protocol());
    let client =
        client_snat::original_client(state, tables, way, [backend, destination], Some(turn));
    let question =
        flow.question(from.segment, client.unwrap_or(destination), Target::FromBackend(backend));
    let found = state.find(&question);
    let ended = || abort::of_backend(state, from, &question);
    if let Some(connection) = found.map(|found| found.connection).or_else(ended) {
        let neighbor = Neighbor { segment: from.segment, address: connection.client.address };
        // Who has that address here is somebody else.
        let station = tables.neighbors.find(neighbor).filter(|_| client.is_none());
        // As in `between`.
        if station.is_some_and(|station| is_elsewhere(tables, from, station.to_u64())) {
            return Continue(addresses);
        }
        match found {
            Some(found) => found.note(turn, state.tick),
            // A probe for the client.
            None if matches!(from.port.role, Role::Host(_)) => {}
            None => return Break(abort::answer::<T>(state, from, &flow, packet)),
        }
        if station.is_none() && !is_of_host_port(from, &connection) {
            return published::leave::<T>(state, tables, from, (&connection, flow), packet);
        }
        let ends = Ends { source: connection.service, destination: connection.client };
        exchange::<T>(state, &connection, (flow, ends), packet);
        let Some(station) = station else {
            published::address(packet, [RELAY_MAC, MacAddr::from_u64(from.gateway_mac)]);
            return Break(host_port::leave::<T>(state, tables, from, packet));
        };
        published::address(packet, [MacAddr::from_u64(from.gateway_mac), station]);
        return Continue(MacAddresses { destination: station.to_u64(), ..addresses });
    }
    let Some(found) = hairpin(state, from, &flow) else { return Continue(addresses) };
    found.note(turn, state.tick);
    let connection = found.connection;
    let ends = Ends { source: connection.service, destination: connection.client };
    exchange::<T>(state, &connection, (flow, ends), packet);
    turn_around(from, packet)
}

/// Whether a connection whose client is no endpoint has come by the host port: it leads to an address of the network,
/// and not to a published port.
pub(super) fn is_of_host_port(from: &Origin<'_>, connection: &Connection) -> bool {
    let is_to_vip = |gateway: &Identity| gateway.owns(connection.service.address.into());
    connection.is_direct() || from.gateway.is_some_and(is_to_vip)
}

/// The connection of a backend to itself through a VIP, if the packet is its reply.
#[inline(never)]
fn hairpin<'s>(state: &'s WorkerState, from: &Origin<'_>, flow: &Flow) -> Option<Found<'s>> {
    let Ends { source: backend, destination } = flow.ends;
    let itself = Socket { port: destination.port, ..backend };
    let found = state.find(&flow.question(from.segment, itself, Target::FromBackend(backend)))?;
    (found.connection.service.address == destination.address).then_some(found)
}

/// Sends a packet back by the port that it came in by, from the gateway's station.
fn turn_around(from: &Origin<'_>, packet: &mut Packet) -> Step<MacAddresses> {
    let gateway = MacAddr::from_u64(from.gateway_mac);
    // It has an Ethernet header: its ends were read behind that.
    let _ = crate::packet::headers::turn_around(gateway, packet);
    Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
}

/// What passes between stations: answers of backends, and connections that lead to backends' own addresses, which
/// must not look like those to services.
#[inline(always)]
fn between<T: Trace>(
    state: &mut WorkerState,
    (tables, services): (&Tables, &Services),
    from: &Origin<'_>,
    (addresses, flow): (MacAddresses, Flow),
    packet: &mut Packet,
) -> Step {
    let Ends { source, destination } = flow.ends;
    let question = flow.question(from.segment, destination, Target::FromBackend(source));
    // A client that has moved to another host is served by that one.
    let has_moved =
        || !tables.peers.is_empty() && is_elsewhere(tables, from, addresses.destination);
    if let Some(found) = state.find(&question) {
        if has_moved() {
            return Continue(());
        }
        found.note(Event::of(flow.flags, false), state.tick);
        let connection = found.connection;
        let ends = Ends { source: connection.service, destination: connection.client };
        if ends != flow.ends {
            exchange::<T>(state, &connection, (flow, ends), packet);
        }
        if !connection.is_direct()
            && let Some(l2) = at::<ethernet::Header>(packet, 0)
        {
            l2.source = MacAddr::from_u64(from.gateway_mac);
        }
        return Continue(());
    }
    if flow.flags & (tcp::SYN | tcp::ACK) == tcp::SYN {
        // A direct connection takes the ports of one that has ended.
        let reply = flow.question(from.segment, source, Target::FromBackend(destination));
        state.connections.forget_ended(&reply, state.tick);
    } else if abort::of_backend(state, from, &question).is_some() && !has_moved() {
        return Break(abort::answer::<T>(state, from, &flow, packet));
    }
    let listener = Listener { protocol: flow.protocol(), socket: destination };
    // A peer has done so already, and no service's client has the gateway's address.
    let is_client = !matches!(from.port.role, Role::Tunnel(_) | Role::Host(_));
    if is_client && services.has_backend(listener) {
        directly::<T>(state, tables, from, (addresses, flow), packet)?;
    }
    Continue(())
}

/// Whether a station is on another host.
#[inline(always)]
pub(crate) fn is_elsewhere(tables: &Tables, from: &Origin<'_>, station: u64) -> bool {
    let station = Key::of_word(from.segment, station);
    let port = station.and_then(|station| tables.stations.find(station));
    port.is_some_and(|port| matches!(tables.port(port).role, Role::Tunnel(_)))
}

/// A client's packet for a backend's own address. What can't be remembered goes as it is.
#[inline(never)]
fn directly<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    (addresses, flow): (MacAddresses, Flow),
    packet: &mut Packet,
) -> Step {
    let Ends { source: client, destination: backend } = flow.ends;
    let question = flow.question(from.segment, client, Target::ToService(backend));
    let connection = match state.find(&question) {
        Some(found) => {
            found.note(Event::of(flow.flags, true), state.tick);
            found.connection
        }
        None => {
            probe::refuse_new_entry()?;
            if !tables.admits(Neighbor { segment: from.segment, address: client.address }) {
                return Continue(());
            }
            let connection = Connection {
                segment: from.segment,
                protocol: flow.protocol(),
                client,
                source: client.port,
                service: backend,
                backend,
                station: MacAddr::from_u64(addresses.destination),
                idle: IdleTimeout::of(flow.protocol()),
            };
            match state.count(state.connections.insert(&connection, state.tick)) {
                Inserted::New(connection) | Inserted::Known(connection) => connection,
                Inserted::Clash | Inserted::Full | Inserted::Busy => return Continue(()),
            }
        }
    };
    if connection.source != client.port {
        let source = Socket { port: connection.source, ..client };
        let ends = Ends { source, destination: backend };
        exchange::<T>(state, &connection, (flow, ends), packet);
    }
    Continue(())
}

/// Gives a packet its new ends, and notes how to undo it.
#[inline(always)]
pub(crate) fn exchange<T: Trace>(
    state: &mut WorkerState,
    connection: &Connection,
    (flow, ends): (Flow, Ends),
    packet: &mut Packet,
) {
    let Connection { service, backend, .. } = *connection;
    state.tell::<T>(|| TraceEvent::Balanced { service, backend });
    let l2 = at::<ethernet::Header>(packet, 0).map(|l2| *l2);
    rewrite(packet, &flow.headers, &flow.ends, &ends);
    state.translated = l2.map(|l2| Translated { headers: flow.headers, l2, old: flow.ends });
}

/// What a packet says of the connection that it belongs to.
#[derive(Clone, Copy)]
pub(crate) struct Flow {
    pub(crate) headers: Headers,
    pub(crate) ends: Ends,
    /// TCP's.
    pub(crate) flags: u8,
}

impl Flow {
    /// That of a whole packet with ports.
    #[inline(always)]
    pub(crate) fn of(packet: &Packet) -> Option<Self> {
        Self::read(packet, Headers::of(packet)?)
    }

    #[inline(always)]
    pub(crate) fn read(packet: &Packet, headers: Headers) -> Option<Self> {
        let ends = Ends::read(packet.data(), &headers)?;
        let flags = match headers.protocol {
            protocol::TCP => {
                let segment = packet.data().get(headers.l4?..)?;
                tcp::Header::ref_from_prefix(segment).ok()?.0.flags
            }
            _ => 0,
        };
        Some(Self { headers, ends, flags })
    }

    #[inline(always)]
    pub(crate) fn protocol(&self) -> u8 {
        self.headers.protocol
    }

    #[inline(always)]
    pub(crate) fn question(&self, segment: SegmentId, client: Socket, way: Target) -> Lookup {
        Lookup { segment, protocol: self.protocol(), client, way }
    }
}
