//! Creates conntrack entries from offloaded flows: after a crash, which loses conntrack, and for
//! the copies of a template. Balancing again might choose another backend.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::{Acquire, Release};

use dataplane::flows::{Decision, Entry, Table};
use dataplane::time::Tick;
use dataplane::wire::tcp::{ACK, SYN};

use super::devices::Devices;
use super::flags::{REQUEST, UNTRACKED};
use super::probe::Prober;
use crate::context::state::WorkerState;
use crate::packet::address::Socket;
use crate::tables::Tables;
use crate::tables::conntrack::{self, Connection, Event, Inserted, Lookup, Target};
use crate::tables::published::Frontend;
use crate::tables::services::{Listener, Service};

/// Adds the connection as an open one, if the flow leads from a client to a backend of a service.
pub(super) fn restore(
    connections: &conntrack::Table,
    world: (&Tables, &Devices),
    decision: &Decision,
    now: Tick,
) {
    let Some((connection, _)) = balanced(world, decision) else { return };
    let Connection { segment, protocol, client, service, .. } = connection;
    let lookup = Lookup { segment, protocol, client, way: Target::ToService(service) };
    if matches!(connections.insert(&connection, now), Inserted::New(_)) {
        for event in [Event::Answered, Event::Spoken] {
            connections.find(&lookup, now).inspect(|found| found.note(event, now));
        }
    }
}

/// Shows the pipeline the handshake of a template's copy, unless it has seen that. A worker and the
/// sweeper may do so at the same time.
pub(super) fn track(
    (prober, state): (&mut Prober, &mut WorkerState),
    world: (&Tables, &Devices),
    table: &Table,
    entry: Entry<'_>,
) {
    let flags = entry.notes().flags.load(Acquire);
    if flags & UNTRACKED == 0 {
        return;
    }
    let own @ Decision { matched, result, .. } = entry.decision();
    let other = Decision { matched: result.reversed(), result: matched.reversed(), ..own };
    let request = if flags & REQUEST == 0 { other } else { own };
    if let Some((connection, _)) = balanced(world, &request) {
        let _ = state.count(state.connections.insert(&connection, state.tick));
    }
    prober.decide(state, world, request.matched, SYN);
    prober.decide(state, world, request.result.reversed(), SYN | ACK);
    for entry in [Some(entry), table.get(&other.matched)].into_iter().flatten() {
        entry.notes().flags.fetch_and(!UNTRACKED, Release);
    }
}

/// The connection and the service of a flow that leads from a client to a backend.
pub(super) fn balanced<'t>(
    (tables, devices): (&'t Tables, &Devices),
    Decision { matched, result, .. }: &Decision,
) -> Option<(Connection, &'t Service)> {
    let ([client, mut service], [_, backend]) =
        (matched.sockets().map(socket), result.sockets().map(socket));
    let segment = devices.end(tables, result)?.1;
    let (services, protocol) = (tables.segment(segment)?.services.as_deref()?, matched.protocol);
    let (found, station) = match Frontend::slot_of(service.address) {
        None => (services.find(Listener { protocol, socket: service })?, result.stations()[1]),
        // A published port: see `nat::via_kernel`.
        Some(slot) => {
            if slot == 0 {
                service.address = tables.host.entry(service.address)?.address;
            }
            (services.published(Frontend::at(protocol, service))?, matched.stations()[0])
        }
    };
    let (source, idle) = (client.port, found.settings().idle);
    let connection =
        Connection { segment, protocol, client, source, service, backend, station, idle };
    (!connection.is_direct() && tables.serves(&connection)).then_some((connection, &**found))
}

pub(super) fn socket(socket: SocketAddr) -> Socket {
    Socket { address: socket.ip().into(), port: socket.port() }
}
