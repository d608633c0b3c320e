//! Migrates offloaded flows at an upgrade from release 713f164. That release does not hand over its
//! conntrack table, so the connections are rebuilt from the flows. Load-balancing them again might
//! choose another backend.

use std::sync::atomic::Ordering::Relaxed;

use dataplane::flows::{Decision, Entry, Table};
use dataplane::time::Tick;

use super::devices::Devices;
use super::flags::TRACKED;
use crate::packet::address::Socket;
use crate::tables::Tables;
use crate::tables::conntrack::{self, Connection};
use crate::tables::published::Frontend;
use crate::tables::services::Listener;

/// Revokes inherited template flows and service flows, and creates conntrack entries for the old
/// release's other flows.
pub(super) fn adopt(
    table: &Table,
    connections: &conntrack::Table,
    tables: &Tables,
    devices: &Devices,
    now: Tick,
) {
    rebuild_connections(table, connections, tables, devices, now);
    for entry in table.entries().filter(is_untracked) {
        entry.metadata().flags.fetch_or(TRACKED, Relaxed);
    }
}

/// Revokes template flows, and creates conntrack entries for the other flows of release 713f164.
/// That release can still resume afterwards, since it installs templates again.
pub fn rebuild_connections(
    table: &Table,
    connections: &conntrack::Table,
    tables: &Tables,
    devices: &Devices,
    now: Tick,
) {
    let templates = table.entries().filter(|entry| entry.decision().matched.is_template());
    for entry in templates {
        entry.retire();
    }
    for entry in table.entries().filter(is_untracked) {
        if let Some(connection) = rebuild_lb_connection(tables, devices, &entry.decision()) {
            connections.insert_established(&connection, now);
        }
    }
}

fn is_untracked(entry: &Entry<'_>) -> bool {
    entry.is_live() && entry.metadata().flags.load(Relaxed) & TRACKED == 0 && entry.fin_flag() == 0
}

/// Reconstructs the conntrack entry of an offloaded client-to-backend flow.
fn rebuild_lb_connection(
    tables: &Tables,
    devices: &Devices,
    Decision { matched, result, .. }: &Decision,
) -> Option<Connection> {
    let [client, mut service] = matched.sockets().map(Socket::from);
    let [_, backend] = result.sockets().map(Socket::from);
    let segment = match result.tunnel() {
        Some((_, vni)) => tables.vnis.find(Some(vni))?,
        None => devices.end(tables, result)?.1,
    };
    let services = tables.segment(segment)?.services.as_deref()?;
    let protocol = matched.protocol;
    let (frontend, station) = match Frontend::slot_of(service.address) {
        None => (services.find(Listener { protocol, socket: service })?, result.mac_addresses()[1]),
        // The flow belongs to a published port whose traffic arrives through the host's kernel: see
        // `nat::via_kernel`.
        Some(slot) => {
            if slot == 0 {
                service.address = tables.host.entry_for(service.address)?.address;
            }
            (services.published(Frontend::at(protocol, service))?, matched.mac_addresses()[0])
        }
    };
    let source = client.port;
    let idle = frontend.settings().idle;
    let connection =
        Connection { segment, protocol, client, source, service, backend, station, idle };
    (!connection.is_direct() && tables.serves(&connection)).then_some(connection)
}
