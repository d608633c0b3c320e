//! Moves the connections of an earlier version's direct egress to the kernel.
//!
//! With `underlay.masquerade`, those versions translated egress to the underlay's address in the
//! pipeline, so only heddle's conntrack table knows these connections. The kernel would give each a
//! new source port, which the server answers with a reset.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use dataplane::time::Tick;
use dataplane::wire::protocol::{TCP, UDP};
use netdev::netlink::{self, conntrack::Conntrack};
use pipelines::packet::address::Socket;
use pipelines::tables::Tables;
use pipelines::tables::conntrack::snat::{SNAT_PORTS, SnatAddress, SnatLookup};
use pipelines::tables::conntrack::{Connection, Event, Inserted, Table};
use pipelines::tables::maps::Neighbor;
use pipelines::tables::published::Frontend;

/// Replaces the inherited conntrack entries that were masqueraded to one of `addresses` by SNAT
/// entries in the kernel's conntrack. No worker may forward their packets before this has finished.
pub(super) fn move_to_kernel(addresses: &[IpAddr], tables: &Tables, table: &Table, now: Tick) {
    if addresses.is_empty() {
        return;
    }
    let needs_move = |connection: &Connection| is_direct(tables, addresses, connection);
    let connections =
        table.iter(now).filter(|(entry, phase)| needs_move(entry) && !phase.is_closed());
    let connections: Vec<_> = connections.map(|(entry, _)| entry).collect();
    // Remove the entries without aborting them, so that neither end of a connection is reset.
    table.retain(now, |entry| !needs_move(entry));
    if connections.is_empty() {
        return;
    }
    tracing::info!(connections = connections.len(), "moving direct egress to the kernel");
    if let Err(error) = add_to_kernel(tables, table, &connections, now) {
        tracing::warn!(%error, "connections of direct egress are lost");
    }
}

/// Adds an SNAT entry to the kernel for each connection. Continues after an error, and returns the
/// last one.
fn add_to_kernel(
    tables: &Tables,
    table: &Table,
    connections: &[Connection],
    now: Tick,
) -> Result<(), netlink::Error> {
    let mut conntrack = Conntrack::open()?;
    let mut result = Ok(());
    for entry in connections {
        let Some(source) = source_for_kernel(tables, table, entry, now) else { continue };
        let tuple = [source, entry.client].map(SocketAddr::from);
        let timeout = Duration::from_secs(entry.idle.seconds().into());
        result =
            conntrack.add_snat(entry.protocol, tuple, entry.service.into(), timeout).and(result);
    }
    result
}

/// The source address and port that a connection's packets will have when they reach the kernel. If
/// the host has no route to the endpoint, this also adds a conntrack entry for heddle's own SNAT.
fn source_for_kernel(
    tables: &Tables,
    table: &Table,
    connection: &Connection,
    now: Tick,
) -> Option<Socket> {
    let Connection { segment, protocol, client: remote, backend: local, .. } = *connection;
    let mac = tables.neighbors.find(Neighbor { segment, address: local.address });
    if tables.host.routes_to(segment, local.address) && mac == Some(connection.station) {
        return Some(local);
    }
    let addresses = &tables.exit.as_ref()?.addresses;
    let address = addresses.iter().find(|address| address.is_ipv4() == local.address.is_v4())?;
    let service = Socket { address: (*address).into(), port: 0 };
    let snat_entry = Connection { service, ..*connection };
    let Inserted::New(snat_entry) = table.insert_outbound(&snat_entry, SnatAddress::Own, now)
    else {
        return None;
    };
    let lookup = SnatLookup { segment, protocol, own: local, remote };
    // Replay a reply and a further packet, so that the new entry is in the established state.
    for event in [Event::Answered, Event::Spoken] {
        table.find_outbound(&lookup, SnatAddress::Own, now)?.update(event, now);
    }
    Some(snat_entry.service)
}

/// Whether a connection was source-translated to one of the underlay's `addresses`. Connections to
/// published ports have such an address too, and are excluded.
fn is_direct(tables: &Tables, addresses: &[IpAddr], connection: &Connection) -> bool {
    let Connection { segment, protocol, service, .. } = *connection;
    let services = tables.segment(segment).and_then(|row| row.services.as_ref());
    matches!(protocol, TCP | UDP)
        && SNAT_PORTS.contains(&service.port)
        && addresses.contains(&service.address.into())
        && services.is_none_or(|table| table.published(Frontend::at(protocol, service)).is_none())
}
