//! Recreates a load-balanced connection from its offloaded flow. A crash loses conntrack, and
//! balancing again might choose another backend.

use std::net::SocketAddr;

use dataplane::flows::Decision;
use dataplane::time::Tick;

use super::devices::Devices;
use crate::packet::address::Socket;
use crate::tables::Tables;
use crate::tables::conntrack::{self, Connection, Event, Inserted, Lookup, Target};
use crate::tables::published::Frontend;
use crate::tables::services::Listener;

/// Adds the connection as an open one, if the flow leads from a client to a backend of a service.
pub(super) fn restore(
    connections: &conntrack::Table,
    world: (&Tables, &Devices),
    decision: &Decision,
    now: Tick,
) {
    let Some(connection) = connection(world, decision) else { return };
    let Connection { segment, protocol, client, service, .. } = connection;
    let lookup = Lookup { segment, protocol, client, way: Target::ToService(service) };
    if matches!(connections.insert(&connection, now), Inserted::New(_)) {
        for event in [Event::Answered, Event::Spoken] {
            connections.find(&lookup, now).inspect(|found| found.note(event, now));
        }
    }
}

fn connection((tables, devices): (&Tables, &Devices), decision: &Decision) -> Option<Connection> {
    let Decision { matched, result, .. } = decision;
    let socket = |socket: SocketAddr| Socket { address: socket.ip().into(), port: socket.port() };
    let ([client, mut service], [_, backend]) =
        (matched.sockets().map(socket), result.sockets().map(socket));
    let segment = tables.port(devices.find(result.device)?.port).role.segment();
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
    (!connection.is_direct() && tables.serves(&connection)).then_some(connection)
}
