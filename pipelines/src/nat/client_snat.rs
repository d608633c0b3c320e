//! SNAT of external clients to the gateway's address (RFC 3022, 2.2): for clients with an address
//! inside the service's network, which replies would not reach, and for services with `masquerade`.
//!
//! The backend's host does it, on top of the connection to the service. In the conntrack table it
//! is an SNAT connection, with the client as the endpoint and the backend as the external host.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::pipeline::{Step, Verdict};
use dataplane::time::Tick;

use crate::context::state::WorkerState;
use crate::drops;
use crate::packet::address::Socket;
use crate::tables::Tables;
use crate::tables::conntrack::snat::{SnatAddress, SnatLookup};
use crate::tables::conntrack::{Connection, Event, Inserted, Table};
use crate::tables::published::Frontend;

/// As whom a backend sees the client of a connection.
#[inline(always)]
pub(crate) fn client(
    state: &WorkerState,
    tables: &Tables,
    connection: &Connection,
    turn: Event,
) -> Step<Socket> {
    let own = Socket { port: connection.source, ..connection.client };
    if is_needed(tables, connection) {
        disguised(state, tables, (connection, own), turn)
    } else {
        Continue(own)
    }
}

#[inline(always)]
fn is_needed(tables: &Tables, connection: &Connection) -> bool {
    let Connection { segment, protocol, client, service, .. } = *connection;
    let Some(row) = tables.segment(segment) else { return false };
    let is_asked =
        row.services.as_ref().filter(|services| services.masquerade).is_some_and(|all| {
            let service = all.published(Frontend::at(protocol, service));
            service.is_some_and(|service| service.settings().masquerade)
        });
    let routes = row.routes.as_ref();
    is_asked || routes.is_some_and(|routes| routes.subnet(client.address.into()).is_some())
}

#[cold]
#[inline(never)]
fn disguised(
    state: &WorkerState,
    tables: &Tables,
    (connection, own): (&Connection, Socket),
    turn: Event,
) -> Step<Socket> {
    let Connection { segment, protocol, backend, idle, .. } = *connection;
    let asked = SnatLookup { segment, protocol, own, remote: backend };
    if let Some(found) = state.connections.outward(&asked, SnatAddress::Own, state.tick) {
        found.note(turn, state.tick);
        return Continue(found.connection.service);
    }
    let Some(address) = tables.disguise(segment, backend.address) else {
        return Break(Verdict::Drop(drops::SPOOFED_IP));
    };
    let new = Connection {
        segment,
        protocol,
        client: backend,
        source: backend.port,
        service: Socket { address, port: 0 },
        backend: own,
        station: MacAddr::default(),
        idle,
    };
    let inserted = if tables.host.routes_to(segment, address) {
        state.connections.insert_below_ephemeral(&new, state.tick)
    } else {
        state.connections.insert_outward(&new, SnatAddress::Own, state.tick)
    };
    match inserted {
        Inserted::New(connection) => {
            state.balancing.masqueraded.add(1);
            Continue(connection.service)
        }
        Inserted::Known(connection) => Continue(connection.service),
        Inserted::Clash | Inserted::Full | Inserted::Busy => {
            Break(Verdict::Drop(drops::CONNECTIONS_FULL))
        }
    }
}

/// As whom a backend has seen a client, if it was not as himself.
pub(crate) fn known(state: &WorkerState, connection: &Connection) -> Option<Socket> {
    masqueraded(&state.connections, connection, state.tick)
}

fn masqueraded(connections: &Table, connection: &Connection, now: Tick) -> Option<Socket> {
    let Connection { segment, protocol, client, source, backend, .. } = *connection;
    let own = Socket { port: source, ..client };
    let asked = SnatLookup { segment, protocol, own, remote: backend };
    Some(connections.outward(&asked, SnatAddress::Own, now)?.connection.service)
}

/// The source that a backend sees; `None` if that is the gateway's, and no longer tracked.
pub(super) fn seen(
    tables: &Tables,
    connections: &Table,
    connection: &Connection,
    now: Tick,
) -> Option<Socket> {
    let own = Socket { port: connection.source, ..connection.client };
    if is_needed(tables, connection) {
        masqueraded(connections, connection, now)
    } else {
        Some(own)
    }
}

/// The client that a backend sees as `seen`, if SNAT was applied.
#[inline(always)]
pub(crate) fn original_client(
    state: &WorkerState,
    tables: &Tables,
    (segment, protocol): (SegmentId, u8),
    [backend, seen]: [Socket; 2],
    turn: Option<Event>,
) -> Option<Socket> {
    if tables.disguise(segment, backend.address) != Some(seen.address) {
        return None;
    }
    let found =
        state.connections.inward(protocol, backend, (seen, SnatAddress::Own), state.tick)?;
    turn.inspect(|turn| found.note(*turn, state.tick));
    Some(found.connection.backend)
}
