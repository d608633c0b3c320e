//! Finds the connection of a client's packet, or creates it and selects its backend.

use std::net::SocketAddr;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::pipeline::{Step, Verdict};
use dataplane::time::Tick;
use dataplane::wire::protocol;

use super::stateless;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::packet::address::Socket;
use crate::tables::conntrack::{Connection, Event, Found, Inserted, Lookup, Table, Target, probe};
use crate::tables::maps::Neighbor;
use crate::tables::services::{Backend, Listener, Service, Services};
use crate::tables::{Identity, Tables};

#[derive(Clone, Copy)]
pub(crate) struct Request<'q> {
    pub(crate) tables: &'q Tables,
    pub(crate) lookup: &'q Lookup,
    pub(crate) event: Event,
    /// The MAC address of the backend that another host has selected, if any.
    pub(crate) backend_mac: Option<MacAddr>,
    /// The next hop towards an external client. It is stored in the conntrack entry, for the
    /// replies.
    pub(crate) next_hop: Option<MacAddr>,
}

/// Finds or creates the connection of a client's packet. `mac_of` returns the MAC address to store
/// for an eligible backend, and `None` for any other. The result is `None` if there is no service
/// or no backend.
#[inline(always)]
pub(crate) fn find_or_create<'s>(
    state: &WorkerState,
    service: impl Fn() -> Option<&'s Arc<Service>>,
    request: Request<'_>,
    mac_of: impl Fn(&Backend) -> Option<MacAddr>,
) -> Step<Option<Connection>> {
    let Request { lookup, event, .. } = request;
    let entry = state.find(lookup).filter(|entry| {
        // A SYN on an existing tuple keeps its backend only if that still accepts new connections.
        // Otherwise retransmitted SYNs would keep a half-open connection on a dead backend forever.
        let reuses_entry = event != Event::Syn
            || service().is_some_and(|service| service.accepts_new(&entry.connection));
        reuses_entry || !entry.end()
    });
    if let Some(entry) = entry {
        if event == Event::Syn
            && entry.phase().is_closed()
            && !probe::is_probing()
            && let Some(service) = service()
        {
            return create_connection(state, service, request, true, mac_of);
        }
        return Continue(Some(update(state, &entry, request)));
    }
    let is_mid_stream = lookup.protocol == protocol::TCP && event != Event::Syn;
    // With direct routing, the connection may have gone on through another host. If its backend is
    // gone, the next one resets it.
    if is_mid_stream
        && state.connections.find_ended(lookup, state.tick).is_some()
        && !service().is_some_and(|service| service.routes_directly())
    {
        return Break(Verdict::Drop(drops::CONNECTION_ENDED));
    }
    match service() {
        Some(service) => create_connection(state, service, request, false, mac_of),
        None => Continue(None),
    }
}

#[inline(always)]
fn update(state: &WorkerState, entry: &Found<'_>, request: Request<'_>) -> Connection {
    entry.update(request.event, state.tick);
    if let Some(next_hop) = request.next_hop {
        entry.set_mac(next_hop);
    }
    entry.connection
}

/// Ends the closed entry that a SYN would reopen, if its source port was remapped for a clash that
/// is over. The kernel opens no remapped connection, so a client that reuses its ports within the
/// entries' timeout would otherwise need a worker for every SYN.
///
/// The SYN must have passed anti-spoofing, because a forged RST and SYN must not change the port of
/// an open connection.
#[inline(always)]
pub(super) fn end_needless_remapping(
    state: &WorkerState,
    from: &Origin<'_>,
    lookup: &Lookup,
    event: Event,
) {
    if event == Event::Syn
        && let Some(sender) = &from.port.identity
    {
        end_if_own_port_is_free(state, sender, *lookup);
    }
}

#[cold]
#[inline(never)]
fn end_if_own_port_is_free(state: &WorkerState, sender: &Identity, lookup: Lookup) {
    let connections = &state.connections;
    let Some(entry) = connections.find_near(state.hint, &lookup, state.tick) else { return };
    let Connection { client, source, backend, .. } = entry.connection;
    let own_reply = Lookup { direction: Target::FromBackend(backend), ..lookup };
    if source != client.port
        && entry.phase().is_closed()
        && sender.owns(client.address.into())
        && connections.find(&own_reply, state.tick).is_none()
    {
        entry.end();
    }
}

/// Creates the entry of an established TCP connection, with the backend that the client's next
/// segment would get. It does nothing unless the second of `ends`, the server, is the VIP and port
/// of a service.
pub fn track_open_connection(
    connections: &Table,
    services: &Services,
    segment: SegmentId,
    ends: [SocketAddr; 2],
    now: Tick,
) {
    let [client, server] = ends.map(Socket::from);
    let protocol = protocol::TCP;
    let Some(service) = services.find(Listener { protocol, socket: server }) else { return };
    let Some(backend) = service.backend_order([client, server], None, false, None).next() else {
        return;
    };
    let connection = Connection {
        segment,
        protocol,
        client,
        source: client.port,
        service: server,
        backend: service.backend_socket(backend, server.port),
        mac: backend.mac,
        idle: service.settings().idle,
    };
    connections.insert_established(&connection, now);
}

/// Selects a backend for a new connection, and inserts its entry. If the client's tuple clashes at
/// one backend, tries the next.
///
/// If the tuple `has_closed_entry`, that is reopened for the same backend, and replaced for any other.
/// The tc programs reopen it too, and leave the replacement to a worker (`find_translation` in
/// `dataplane/xdp/nat.h`).
#[inline(never)]
fn create_connection(
    state: &WorkerState,
    service: &Service,
    request: Request<'_>,
    has_closed_entry: bool,
    mac_of: impl Fn(&Backend) -> Option<MacAddr>,
) -> Step<Option<Connection>> {
    let Request { tables, lookup, event, backend_mac, next_hop } = request;
    let Lookup { segment, protocol, client, direction: Target::ToService(listener) } = *lookup
    else {
        return Continue(None);
    };
    probe::refuse_new_entry()?;
    // An open connection without an entry finds its backend again only among all backends. Any
    // other one would reset it.
    let is_mid_stream = protocol == protocol::TCP && event != Event::Syn;
    if is_mid_stream && backend_mac.is_none() && tables.is_incomplete(segment) {
        return Break(Verdict::Drop(drops::AWAITING_RECORDS));
    }
    let mut old_entry = has_closed_entry.then(|| state.find(lookup)).flatten();
    if old_entry.is_none() && !tables.admits(Neighbor { segment, address: client.address }) {
        return Break(Verdict::Drop(drops::CLIENT_LIMIT));
    }
    let settings = service.settings();
    let last_backend = last_backend(state, service, lookup);
    let is_dispensable = |other: &Connection| stateless::is_dispensable(state, tables, other);
    let mut has_collision = false;
    for backend in
        service.backend_order([client, listener], last_backend, next_hop.is_some(), backend_mac)
    {
        let Some(mac) = mac_of(backend) else { continue };
        let connection = Connection {
            segment,
            protocol,
            client,
            source: client.port,
            service: listener,
            backend: service.backend_socket(backend, listener.port),
            mac,
            idle: settings.idle,
        };
        // Another worker may have reopened the entry meanwhile.
        let is_kept = |old: &Found<'_>| {
            old.connection.backend == connection.backend || !old.phase().is_closed() || !old.end()
        };
        let inserted = match old_entry.take().filter(is_kept) {
            Some(old) => Inserted::New(update(state, &old, request)),
            None => state.count(state.connections.insert_evicting(
                &connection,
                Some(&is_dispensable),
                state.tick,
            )),
        };
        let connection = match inserted {
            Inserted::New(connection) => {
                record_new_connection(state, service, &connection, last_backend);
                connection
            }
            Inserted::Known(connection) => return Continue(Some(connection)),
            Inserted::Clash => {
                has_collision = true;
                continue;
            }
            Inserted::Full | Inserted::Busy if is_dispensable(&connection) => connection,
            // The packet is dropped, and the client will retransmit it.
            Inserted::Full | Inserted::Busy => {
                return Break(Verdict::Drop(drops::CONNECTIONS_FULL));
            }
        };
        if !service.options().traffic.is_empty()
            && !is_mid_stream
            && let Some(traffic) = tables.traffic_of(&connection)
        {
            traffic.add_connections(state.worker, 1);
        }
        return Continue(Some(connection));
    }
    if has_collision {
        return Break(Verdict::Drop(drops::TUPLE_CLASH));
    }
    state.balancing.without_backend.add(1);
    Continue(None)
}

/// The backend that a client has last used at any port of a service with affinity.
#[inline(always)]
pub(super) fn last_backend(
    state: &WorkerState,
    service: &Service,
    request: &Lookup,
) -> Option<Socket> {
    service.settings().affinity?;
    let Target::ToService(listener) = request.direction else { return None };
    let shared =
        Lookup { direction: Target::ToService(affinity_socket(service, listener)), ..*request };
    state.connections.last(&shared, state.tick)
}

/// Restarts the affinity of the clients that have an open connection to a VIP on a LAN. As with
/// IPVS, it then outlasts a long connection, such as FTP's control connection.
pub fn prolong_affinities(connections: &Table, tables: &Tables, now: Tick) {
    for (connection, _) in connections.iter(now).filter(|(_, phase)| !phase.is_closed()) {
        let Connection { segment, protocol, client, .. } = connection;
        let service = tables.lan(segment).and_then(|_| tables.service_of(&connection));
        if let Some(service) = service.filter(|service| service.settings().affinity.is_some()) {
            let direction = Target::ToService(affinity_socket(service, connection.service));
            connections.prolong_affinity(&Lookup { segment, protocol, client, direction }, now);
        }
    }
}

fn affinity_socket(service: &Service, listener: Socket) -> Socket {
    Socket { port: service.options().affinity_port.unwrap_or(listener.port), ..listener }
}

/// Updates the load count, the affinity entry and the counters for a new connection.
fn record_new_connection(
    state: &WorkerState,
    service: &Service,
    connection: &Connection,
    last_backend: Option<Socket>,
) {
    service.count_connection(connection.backend);
    if let Some(idle) = service.settings().affinity {
        let index = service.affine_index(connection.backend);
        let same_backend = last_backend.filter(|last| service.affine_index(*last) == index);
        let entry = Connection {
            service: affinity_socket(service, connection.service),
            backend: same_backend.unwrap_or(connection.backend),
            ..*connection
        };
        state.connections.remember(&entry, idle, state.tick);
    }
    if connection.source != connection.client.port {
        state.balancing.other_ports.add(1);
    }
}
