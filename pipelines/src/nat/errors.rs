//! NAT of ICMP errors: rewrites the quoted packet to what the error's receiver sent (RFC 5508, 4.2;
//! RFC 792; RFC 4443, 3).

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::ethernet;

use super::published::{self, RELAY_MAC};
use super::translate::{is_remote, is_via_host_port};
use super::{client_snat, handover, lan, other_network, stateless};
use crate::bridge::host_port;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Socket;
use crate::packet::headers::header_mut;
use crate::packet::icmp_error::IcmpError;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::Ends;
use crate::tables::conntrack::{Connection, Lookup, Target};
use crate::tables::maps::Neighbor;
use crate::tables::published::{Frontend, Published};
use crate::tables::services::Listener;
use crate::tables::{Role, Tables};

/// Translates an ICMP error that quotes a translated packet. Returns the frame's new MAC addresses.
#[inline(never)]
pub(crate) fn translate<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Some(error) = IcmpError::of(packet) else { return Continue(addresses) };
    let is_for_gateway = addresses.destination == from.gateway_mac;
    let translation = if published::is_relayed(from, addresses) {
        if addresses.destination == RELAY_MAC.to_u64() {
            return relay_to_client(state, tables, from, &error, packet);
        }
        map_client_error(state, from, &error)
    } else if is_for_gateway {
        let translation = map_client_error(state, from, &error);
        if translation.is_none()
            && let Some((connection, ends, quoted)) =
                map_backend_error(state, tables, from.segment, &error)
        {
            error.rewrite(packet, &ends, &quoted);
            if tables.has_client_next_hop(&connection) {
                return lan::send_to_client::<T>(
                    state,
                    tables,
                    from,
                    &connection,
                    addresses,
                    packet,
                );
            }
            let client = Neighbor { segment: from.segment, address: connection.client.address };
            let keeps_destination = ends.destination == error.addrs.destination;
            let Some(mac) = tables.neighbors.find(client).filter(|_| keeps_destination) else {
                if is_via_host_port(from, &connection) {
                    return Break(host_port::send_to_kernel::<T>(state, tables, from, packet));
                }
                return published::send_to_client(tables, from, &connection, packet);
            };
            // The client is in another subnet.
            published::set_macs(packet, [MacAddr::from_u64(from.gateway_mac), mac]);
            return Continue(MacAddresses { destination: mac.to_u64(), ..addresses });
        }
        if translation.is_none() {
            other_network::translate_error::<T>(state, tables, from, &error, packet)?;
            // A router has hashed the error to another balancer than the connection.
            let request = lookup_of(
                from.segment,
                &error,
                error.inner_tuple.destination,
                Target::ToService(error.inner_tuple.source),
            );
            let vip = error.inner_tuple.source.address;
            let is_served = error.addrs.destination.address == vip
                && !tables.lan(from.segment).is_some_and(|lan| lan.refuses(vip));
            if is_served {
                handover::pass(state, tables, from, addresses, vip, packet)?;
            }
            if is_served && let Some(backend) = stateless::hashed_backend(state, tables, &request) {
                return lan::send_to_backend::<T>(state, tables, from, backend, addresses, packet);
            }
        }
        translation
    } else if is_remote(tables, from, addresses.destination) {
        None
    } else {
        map_backend_error(state, tables, from.segment, &error)
    };
    let Some((connection, ends, quoted)) = translation else { return Continue(addresses) };
    let Connection { service, backend, .. } = connection;
    state.trace::<T>(|| TraceEvent::Balanced { service, backend });
    let lan = tables.lan(from.segment).filter(|_| is_for_gateway);
    if let Some(external) = lan.and_then(|lan| lan.backend(backend.address)) {
        let listener = Listener { protocol: connection.protocol, socket: service };
        let service = from.services.and_then(|services| services.find(listener));
        if !service.is_some_and(|service| service.routes_directly()) {
            error.rewrite(packet, &ends, &quoted);
        }
        return lan::send_to_backend::<T>(state, tables, from, external, addresses, packet);
    }
    error.rewrite(packet, &ends, &quoted);
    let Some(l2) = header_mut::<ethernet::Header>(packet, 0) else { return Continue(addresses) };
    if is_for_gateway {
        let endpoint = Neighbor { segment: from.segment, address: backend.address };
        let backend_mac = tables.neighbors.find(endpoint);
        let backend_mac = backend_mac.filter(|_| tables.has_client_next_hop(&connection));
        l2.destination = backend_mac.unwrap_or(connection.mac);
    } else if ends != error.addrs {
        l2.source = MacAddr::from_u64(from.gateway_mac);
    }
    Continue(MacAddresses { destination: l2.destination.to_u64(), ..addresses })
}

/// Forwards an external ICMP error about a published port's reply to the backend that sent the
/// reply.
#[cold]
#[inline(never)]
pub(crate) fn forward_external<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    published: &Published,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    let Some(error) = IcmpError::of(packet) else { return Continue(()) };
    let Ends { source: service, destination: client } = error.inner_tuple;
    let protocol = error.inner.protocol;
    let frontend = Frontend::at(protocol, service);
    let lookup_in =
        |segment| Lookup { segment, protocol, client, direction: Target::ToService(service) };
    let segment = published::network_of(state, published, frontend, from, lookup_in);
    let Some(segment) = segment.filter(|_| tables.is_entry(service.address)) else {
        return Continue(());
    };
    let lookup = lookup_in(segment);
    let connection = state.connections.find(&lookup, state.tick).map(|entry| entry.connection);
    let gateway = tables.segment(segment).and_then(|row| row.gateway.as_ref());
    let Some((connection, gateway)) = connection.zip(gateway) else {
        return Break(Verdict::Drop(drops::NO_BACKEND));
    };
    let Some((mac, port)) = lan::find_backend(state, tables, segment, connection.backend.address)?
    else {
        return Break(Verdict::Drop(drops::NO_BACKEND));
    };
    let Connection { service, backend, source, .. } = connection;
    state.trace::<T>(|| TraceEvent::Balanced { service, backend });
    if matches!(tables.port(port).role, Role::Tunnel(_)) {
        published::set_macs(packet, [RELAY_MAC, mac]);
    } else {
        let outer = Ends { destination: Socket { port: 0, ..backend }, ..error.addrs };
        let client = Socket { port: source, ..client };
        let destination = client_snat::masqueraded_source(state, &connection).unwrap_or(client);
        error.rewrite(packet, &outer, &Ends { source: backend, destination });
        published::set_macs(packet, [gateway.mac, mac]);
    }
    Break(Verdict::Forward(Egress { port, segment }))
}

/// Forwards an ICMP error from a remote backend's host, which has already translated it, to the
/// external client.
fn relay_to_client(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    error: &IcmpError,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Ends { source: client, destination: service } = error.inner_tuple;
    match find_connection(state, from.segment, error, client, Target::ToService(service)) {
        Some(connection) => published::send_external(tables, from, connection.mac, packet),
        None => Break(Verdict::Drop(drops::NO_BACKEND)),
    }
}

/// Translates a client's ICMP error about a service's reply, so that the backend recognises the
/// quoted packet.
fn map_client_error(
    state: &WorkerState,
    from: &Origin<'_>,
    error: &IcmpError,
) -> Option<(Connection, Ends, Ends)> {
    let Ends { source: service, destination: client } = error.inner_tuple;
    let connection =
        find_connection(state, from.segment, error, client, Target::ToService(service))?;
    let Connection { source, backend, .. } = connection;
    let outer = Ends { destination: Socket { port: 0, ..backend }, ..error.addrs };
    let client = Socket { port: source, ..client };
    let destination = client_snat::masqueraded_source(state, &connection).unwrap_or(client);
    Some((connection, outer, Ends { source: backend, destination }))
}

/// Translates an ICMP error about a DNATed request, so that it quotes the packet as the client sent
/// it.
pub(super) fn map_backend_error(
    state: &WorkerState,
    tables: &Tables,
    segment: SegmentId,
    error: &IcmpError,
) -> Option<(Connection, Ends, Ends)> {
    let Ends { source: translated, destination: backend } = error.inner_tuple;

    let client = client_snat::original_client(
        state,
        tables,
        segment,
        error.inner.protocol,
        [backend, translated],
        None,
    );
    let target = Target::FromBackend(backend);
    let connection = find_connection(state, segment, error, client.unwrap_or(translated), target)?;
    let destination = client.map_or(error.addrs.destination, |socket| Socket { port: 0, ..socket });
    let Connection { client, service, .. } = connection;
    let source = match error.addrs.source {
        socket if socket.address == backend.address => Socket { port: 0, ..service },
        other => other,
    };
    let outer = Ends { source, destination };
    Some((connection, outer, Ends { source: client, destination: service }))
}

fn find_connection(
    state: &WorkerState,
    segment: SegmentId,
    error: &IcmpError,
    client: Socket,
    target: Target,
) -> Option<Connection> {
    let entry = state.connections.find(&lookup_of(segment, error, client, target), state.tick);
    entry.map(|entry| entry.connection)
}

const fn lookup_of(
    segment: SegmentId,
    error: &IcmpError,
    client: Socket,
    direction: Target,
) -> Lookup {
    Lookup { segment, protocol: error.inner.protocol, client, direction }
}
