//! Migrates offloaded flows at an upgrade from release 713f164. That release does not hand over its conntrack table, so the connections are
//! rebuilt from the flows. Load-balancing them again might choose another backend.

use std::sync::atomic::Ordering::Relaxed;

use dataplane::flows::{Decision, Entry, Table};
use dataplane::time::Tick;

use super::devices::Devices;
use super::flags::TRACKED;
use crate::packet::address::Socket;
use crate::tables::Tables;
use crate::tables::conntrack::{self, Connection, Event, Inserted};
use crate::tables::published::Frontend;
use crate::tables::services::Listener;

/// Revokes inherited template flows and service flows, and creates conntrack entries for the old release's other flows.
pub(super) fn adopt(
    table: &Table,
    connections: &conntrack::Table,
    tables: &Tables,
    devices: &Devices,
    now: Tick,
) {
    let is_inherited =
        |entry: &Entry<'_>| entry.is_live() && entry.notes().flags.load(Relaxed) & TRACKED == 0;
    let templates = table.entries().filter(|entry| entry.decision().matched.is_template());
    templates.for_each(|entry| entry.retire());
    for entry in table.entries().filter(is_inherited).filter(|entry| entry.ending() == 0) {
        if let Some(connection) = rebuild_lb_connection(tables, devices, &entry.decision()) {
            insert_established(connections, connection, now);
        }
        entry.notes().flags.fetch_or(TRACKED, Relaxed);
    }
}

fn insert_established(connections: &conntrack::Table, connection: Connection, now: Tick) {
    if matches!(connections.insert(&connection, now), Inserted::New(_)) {
        for event in [Event::Answered, Event::Spoken] {
            connections.find(&connection.request(), now).inspect(|entry| entry.note(event, now));
        }
    }
}

/// Reconstructs the conntrack entry of an offloaded client-to-backend flow.
fn rebuild_lb_connection(
    tables: &Tables,
    devices: &Devices,
    Decision { matched, result, .. }: &Decision,
) -> Option<Connection> {
    let ([client, mut service], [_, backend]) =
        (matched.sockets().map(Socket::from), result.sockets().map(Socket::from));
    let segment = devices.end(tables, result)?.1;
    let (services, protocol) = (tables.segment(segment)?.services.as_deref()?, matched.protocol);
    let (frontend, station) = match Frontend::slot_of(service.address) {
        None => (services.find(Listener { protocol, socket: service })?, result.stations()[1]),
        // The flow belongs to a published port whose traffic arrives through the host's kernel: see `nat::via_kernel`.
        Some(slot) => {
            if slot == 0 {
                service.address = tables.host.entry_for(service.address)?.address;
            }
            (services.published(Frontend::at(protocol, service))?, matched.stations()[0])
        }
    };
    let (source, idle) = (client.port, frontend.settings().idle);
    let connection =
        Connection { segment, protocol, client, source, service, backend, station, idle };
    (!connection.is_direct() && tables.serves(&connection)).then_some(connection)
}
