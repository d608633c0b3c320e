//! Load balancing for *external* clients and backends: the hosts that are on a network's LAN, or
//! behind its router, and are not endpoints.
//!
//! | an external backend gets | if | its replies |
//! |---|---|---|
//! | the packet unchanged | the service routes directly | go to the client |
//! | DNAT and SNAT | the service masquerades, or replies would bypass this host | come to the SNAT address |
//! | DNAT | otherwise | are routed or bridged through this host |
//!
//! The conntrack entry of an external client has the MAC address that its last packet came from, so
//! replies need no route. The backend's MAC address is read from the tables instead.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, List, Step, Trace, Verdict};
use dataplane::wire::protocol;

use super::published::{RELAY_MAC, find_endpoint, set_macs};
use super::reject::reject_client;
use super::translate::{Flow, apply_translation};
use super::{client_snat, other_network};
use crate::bridge::{Location, host_port};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops::{self, drop};
use crate::icmp::too_big;
use crate::observe::trace::TraceEvent;
use crate::packet::address::{Address, Socket};
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::Ends;
use crate::tables::Tables;
use crate::tables::conntrack::{Connection, Event, Found, Phase, probe};
use crate::tables::fdb::Key;
use crate::tables::maps::Neighbor;
use crate::tables::services::{Direction, ExternalBackend, Lan, Service};

/// With direct routing, a connection whose SYN has not passed counts as established once it has
/// lasted for this many seconds. Stray segments then leave only entries that are soon evicted.
const MIN_ADOPTED_SECONDS: u32 = 2;

/// A client's packet for a VIP, with its connection.
pub(super) struct Request<'r> {
    pub(super) service: &'r Service,
    pub(super) connection: &'r Connection,
    pub(super) addresses: MacAddresses,
    pub(super) flow: Flow,
}

/// Sends a request to its backend, if that or the client is external. `None` if both are endpoints.
#[inline(never)]
pub(super) fn forward_request<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    lan: &Lan,
    from: &Origin<'_>,
    request: &Request<'_>,
    packet: &mut Packet,
) -> Step<Option<MacAddresses>> {
    let Request { service, connection, addresses, flow } = *request;
    let sender = MacAddr::from_u64(addresses.source);
    let has_external_client = !tables.is_endpoint(from.segment, connection.client.address);
    if has_external_client
        && connection.mac != sender
        && let Some(entry) = find_again(state, connection)
    {
        state.connections.set_next_hop(&entry, sender);
        state.clear_cache();
    }
    let mut source = Socket { port: connection.source, ..connection.client };
    let Some(backend) = lan.backend(connection.backend.address) else {
        if !has_external_client {
            return Continue(None);
        }
        let endpoint = Neighbor { segment: from.segment, address: connection.backend.address };
        let Some(mac) = tables.neighbors.find(endpoint) else { return drop(drops::NO_BACKEND) };
        count_request(state, request, packet);
        let tuple = Ends { source, destination: connection.backend };
        apply_translation::<T>(state, connection, flow, tuple, packet);
        set_macs(packet, [sender, mac]);
        return Continue(Some(MacAddresses { destination: mac.to_u64(), ..addresses }));
    };
    let segment = backend.other_segment.unwrap_or(from.segment);
    let port = port_of(state, tables, segment, backend.next_hop);
    if let Some(port) = port {
        too_big::answer::<T>(state, from, (Egress { port, segment }, tables.port(port)), packet)?;
    }
    count_request(state, request, packet);
    if service.routes_directly() {
        if flow.protocol() == protocol::TCP
            && let Some(entry) = find_again(state, connection)
        {
            infer_backend_events(state, &entry, &flow);
        }
        let Connection { service, backend, .. } = *connection;
        state.trace::<T>(|| TraceEvent::Balanced { service, backend });
    } else {
        let client = connection.client.address;
        // A backend's port is unknown after a flush of the FDB, which must not change a connection.
        let has_snat_entry = || {
            backend.shares_subnet(client)
                && client_snat::masqueraded_source(state, connection).is_some()
        };
        let is_masqueraded = (has_external_client || backend.other_segment.is_some())
            && (is_always_masqueraded(service, backend, client, sender, port == Some(from.id))
                || has_snat_entry());
        if is_masqueraded {
            let address = lan.snat_address(backend, connection.service.address);
            let event = Event::of(flow.tcp_flags, true);
            source = client_snat::masquerade(state, tables, connection, address, event)?;
        }
        let tuple = Ends { source, destination: connection.backend };
        apply_translation::<T>(state, connection, flow, tuple, packet);
        if source.address != connection.client.address {
            state.trace::<T>(|| TraceEvent::Masqueraded { old: flow.tuple, new: tuple });
        }
    }
    if backend.other_segment.is_some() {
        return Break(other_network::send::<T>(
            state,
            tables,
            from,
            (segment, backend.next_hop),
            packet,
        ));
    }
    send_by(from, port, backend.next_hop, addresses, packet).map_continue(Some)
}

#[inline(always)]
fn count_request(state: &WorkerState, request: &Request<'_>, packet: &Packet) {
    let traffic = request.service.traffic_at(request.connection.backend);
    if let Some(traffic) = traffic.filter(|_| !probe::is_probing()) {
        traffic.add_bytes(state.worker, Direction::Request, packet.data().len() as u64);
    }
}

/// Adds a reply to the counters of its connection's backend, if that has any.
#[inline(never)]
pub(super) fn count_reply(
    state: &WorkerState,
    tables: &Tables,
    connection: &Connection,
    packet: &Packet,
) {
    if let Some(traffic) = tables.traffic_of(connection).filter(|_| !probe::is_probing()) {
        traffic.add_bytes(state.worker, Direction::Reply, packet.data().len() as u64);
    }
}

/// The entry of a request. The flow cache has recorded its first lookup.
#[inline(always)]
fn find_again<'s>(state: &'s WorkerState, connection: &Connection) -> Option<Found<'s>> {
    state.connections.find_near(state.hint, &connection.request(), state.tick)
}

/// Whether all connections of an external client, which sends from the MAC address `sender`, are
/// masqueraded. A backend would reply without this host if it is behind the client's router, or if it
/// or its router is in the client's subnet, unless this host bridges between the two.
#[inline(always)]
pub(crate) fn is_always_masqueraded(
    service: &Service,
    backend: &ExternalBackend,
    client: Address,
    sender: MacAddr,
    is_behind_ingress: bool,
) -> bool {
    service.settings().masquerade
        || backend.needs_snat
        || backend.other_segment.is_none() && backend.next_hop == sender
        || backend.shares_subnet(client) && is_behind_ingress
}

/// Updates the entry of a directly routed connection for what its backend has sent unseen. The entry
/// of a half-closed connection may then be evicted, after which the hash selects the backend again.
#[inline(always)]
fn infer_backend_events(state: &WorkerState, entry: &Found<'_>, flow: &Flow) {
    let is_old = entry.phase() == Phase::Opening && entry.age(state.tick) >= MIN_ADOPTED_SECONDS;
    if let Some(event) = Event::of(flow.tcp_flags, true).implied_in(entry.phase(), is_old) {
        entry.update(event, state.tick);
    }
}

/// Rejects a request for a VIP's closed port, if it comes from beyond the router. The host stack
/// answers only the network's subnets, and its health checks of backends.
#[cold]
#[inline(never)]
pub(super) fn reject_routed_client<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    lan: &Lan,
    from: &Origin<'_>,
    flow: &Flow,
    packet: &mut Packet,
) -> Step {
    let Ends { source, destination } = flow.tuple;
    let routes = tables.segment(from.segment).and_then(|row| row.routes.as_deref());
    let is_routed = routes.is_some_and(|routes| routes.subnet(source.address.into()).is_none());
    if is_routed
        && lan.backend(source.address).is_none()
        && from.services.is_some_and(|services| services.is_vip(destination.address))
    {
        return Break(reject_client::<T>(state, tables, from, from.segment, flow, packet));
    }
    Continue(())
}

/// Sends a translated reply, or an ICMP error, to the next hop of an external client.
#[inline(never)]
pub(super) fn send_to_client<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    connection: &Connection,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    if connection.mac.to_u64() == from.gateway_mac {
        set_macs(packet, [RELAY_MAC, connection.mac]);
        return Break(host_port::send_to_kernel::<T>(state, tables, from, packet));
    }
    send(state, tables, from, connection.mac, addresses, packet)
}

/// Sends an ICMP error from the gateway to an external backend.
#[cold]
pub(super) fn send_to_backend<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    backend: &ExternalBackend,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    match backend.other_segment {
        Some(segment) => Break(other_network::send::<T>(
            state,
            tables,
            from,
            (segment, backend.next_hop),
            packet,
        )),
        None => send(state, tables, from, backend.next_hop, addresses, packet),
    }
}

/// Sends a frame from the gateway to a host of the LAN, which may be behind the ingress port.
fn send(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    next_hop: MacAddr,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    send_by(from, port_of(state, tables, from.segment, next_hop), next_hop, addresses, packet)
}

/// Like [`send`], given the next hop's `port` in the FDB.
#[inline(always)]
fn send_by(
    from: &Origin<'_>,
    port: Option<PortId>,
    next_hop: MacAddr,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    set_macs(packet, [MacAddr::from_u64(from.gateway_mac), next_hop]);
    match port {
        Some(port) if port == from.id => {
            Break(Verdict::Reply(Egress { port, segment: from.segment }))
        }
        Some(_) => Continue(MacAddresses { destination: next_hop.to_u64(), ..addresses }),
        None => {
            // As the gateway's own frame, it is flooded to the ingress port too.
            packet.in_port = from.host.map_or(from.id, |host| host.port);
            Break(Verdict::Flood(from.segment, List::ALL))
        }
    }
}

/// The MAC address and the port of a published port's backend, which may be external. A packet for
/// one whose port is not learned yet is dropped.
#[inline(always)]
pub(super) fn find_backend(
    state: &WorkerState,
    tables: &Tables,
    segment: SegmentId,
    address: Address,
) -> Step<Option<(MacAddr, PortId)>> {
    if let Some(endpoint) = find_endpoint(tables, Neighbor { segment, address }) {
        return Continue(Some(endpoint));
    }
    let backend = tables.lan(segment).and_then(|lan| lan.backend(address));
    let Some(backend) = backend else { return Continue(None) };
    match port_of(state, tables, segment, backend.next_hop) {
        Some(port) => Continue(Some((backend.next_hop, port))),
        None => drop(drops::NO_BACKEND),
    }
}

#[inline(always)]
pub(super) fn port_of(
    state: &WorkerState,
    tables: &Tables,
    segment: SegmentId,
    mac: MacAddr,
) -> Option<PortId> {
    let ageing = tables.segment(segment)?.ageing;
    let key = Key::new(segment, mac)?;
    let location = Location::lookup(tables, state.fdb.view(), state.tick, ageing, key)?;
    location.port(tables, segment).map(|(port, _)| port)
}
