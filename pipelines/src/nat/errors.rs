//! NAT of ICMP errors: rewrites the quoted packet to what the error's receiver sent (RFC 5508, 4.2;
//! RFC 792; RFC 4443, 3).

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::MacAddr;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::ethernet;

use super::client_snat;
use super::published::{self, RELAY_MAC};
use super::translate::{is_elsewhere, is_of_host_port};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::gateway::host_port;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Socket;
use crate::packet::headers::at;
use crate::packet::icmp_error::IcmpError;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::Ends;
use crate::tables::conntrack::{Connection, Lookup, Target};
use crate::tables::maps::Neighbor;
use crate::tables::published::{Frontend, Published};
use crate::tables::{Role, Tables};

/// Translates an error, if the packet is one that is about a translated packet. Answers where it goes now.
#[inline(never)]
pub(crate) fn translate<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Some(error) = IcmpError::of(packet) else { return Continue(addresses) };
    let for_gateway = addresses.destination == from.gateway_mac;
    let found = if published::is_from_host(from, addresses) {
        if addresses.destination == RELAY_MAC.to_u64() {
            return depart(state, tables, from, &error, packet);
        }
        of_client(state, from, &error)
    } else if for_gateway {
        let found = of_client(state, from, &error);
        if found.is_none()
            && let Some((connection, ends, quoted)) = of_backend(state, tables, from, &error)
        {
            error.rewrite(packet, &ends, &quoted);
            let client = Neighbor { segment: from.segment, address: connection.client.address };
            let is_himself = ends.destination == error.ends.destination;
            let Some(station) = tables.neighbors.find(client).filter(|_| is_himself) else {
                if is_of_host_port(from, &connection) {
                    return Break(host_port::leave::<T>(state, tables, from, packet));
                }
                return published::send_back(tables, from, &connection, packet);
            };
            // He is in another subnet.
            published::address(packet, [MacAddr::from_u64(from.gateway_mac), station]);
            return Continue(MacAddresses { destination: station.to_u64(), ..addresses });
        }
        found
    } else if is_elsewhere(tables, from, addresses.destination) {
        None
    } else {
        of_backend(state, tables, from, &error)
    };
    let Some((connection, ends, quoted)) = found else { return Continue(addresses) };
    let Connection { service, backend, .. } = connection;
    state.tell::<T>(|| TraceEvent::Balanced { service, backend });
    error.rewrite(packet, &ends, &quoted);
    let Some(l2) = at::<ethernet::Header>(packet, 0) else { return Continue(addresses) };
    if for_gateway {
        l2.destination = connection.station;
    } else if ends != error.ends {
        l2.source = MacAddr::from_u64(from.gateway_mac);
    }
    Continue(MacAddresses { destination: l2.destination.to_u64(), ..addresses })
}

/// Brings an error from outside, about what a published port has answered, to the backend that did.
#[cold]
#[inline(never)]
pub(crate) fn enter<T: Trace>(
    state: &mut WorkerState,
    (tables, published): (&Tables, &Published),
    packet: &mut Packet,
) -> Step {
    let Some(error) = IcmpError::of(packet) else { return Continue(()) };
    let Ends { source: service, destination: client } = error.quoted;
    let protocol = error.inner.protocol;
    let entrance = Frontend::at(protocol, service);
    let Some(segment) = published.find(entrance).filter(|_| tables.is_entry(service.address))
    else {
        return Continue(());
    };
    let question = Lookup { segment, protocol, client, way: Target::ToService(service) };
    let found = state.connections.find(&question, state.tick).map(|found| found.connection);
    let gateway = tables.segment(segment).and_then(|row| row.gateway.as_ref());
    let place = found.and_then(|connection| {
        let neighbor = Neighbor { segment, address: connection.backend.address };
        Some((connection, gateway?, published::locate(tables, neighbor)?))
    });
    let Some((connection, gateway, (station, port))) = place else {
        return Break(Verdict::Drop(drops::NO_BACKEND));
    };
    let Connection { service, backend, source, .. } = connection;
    state.tell::<T>(|| TraceEvent::Balanced { service, backend });
    if matches!(tables.port(port).role, Role::Tunnel(_)) {
        published::address(packet, [RELAY_MAC, station]);
    } else {
        let ends = Ends { destination: Socket { port: 0, ..backend }, ..error.ends };
        let client = Socket { port: source, ..client };
        let destination = client_snat::known(state, &connection).unwrap_or(client);
        error.rewrite(packet, &ends, &Ends { source: backend, destination });
        published::address(packet, [gateway.mac, station]);
    }
    Break(Verdict::Forward(Egress { port, segment }))
}

/// Sends an error that another host has translated to the client, who came to this one.
fn depart(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    error: &IcmpError,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Ends { source: client, destination: service } = error.quoted;
    match find(state, from, error, client, Target::ToService(service)) {
        Some(connection) => published::outside(tables, (from, connection.station), packet),
        None => Break(Verdict::Drop(drops::NO_BACKEND)),
    }
}

/// A client's, about an answer that seemed to come from a service: it is for the backend.
fn of_client(
    state: &WorkerState,
    from: &Origin<'_>,
    error: &IcmpError,
) -> Option<(Connection, Ends, Ends)> {
    let Ends { source: service, destination: client } = error.quoted;
    let connection = find(state, from, error, client, Target::ToService(service))?;
    let Connection { source, backend, .. } = connection;
    let ends = Ends { destination: Socket { port: 0, ..backend }, ..error.ends };
    let client = Socket { port: source, ..client };
    let destination = client_snat::known(state, &connection).unwrap_or(client);
    Some((connection, ends, Ends { source: backend, destination }))
}

/// One about what a client has sent to a backend, for the client; perhaps from that backend.
fn of_backend(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    error: &IcmpError,
) -> Option<(Connection, Ends, Ends)> {
    let Ends { source: seen, destination: backend } = error.quoted;
    let way = (from.segment, error.inner.protocol);
    let client = client_snat::original_client(state, tables, way, [backend, seen], None);
    let way = Target::FromBackend(backend);
    let connection = find(state, from, error, client.unwrap_or(seen), way)?;
    let destination = client.map_or(error.ends.destination, |own| Socket { port: 0, ..own });
    let Connection { client, service, .. } = connection;
    let source = match error.ends.source {
        own if own.address == backend.address => Socket { port: 0, ..service },
        other => other,
    };
    let ends = Ends { source, destination };
    Some((connection, ends, Ends { source: client, destination: service }))
}

fn find(
    state: &WorkerState,
    from: &Origin<'_>,
    error: &IcmpError,
    client: Socket,
    way: Target,
) -> Option<Connection> {
    let (segment, protocol) = (from.segment, error.inner.protocol);
    let found = state.connections.find(&Lookup { segment, protocol, client, way }, state.tick);
    found.map(|found| found.connection)
}
