//! Resets both ends of a service's connection whose conntrack entry has ended while it was open.
//!
//! A valid reset needs a sequence number, which conntrack does not track. So the control thread
//! sends each end a SYN, the *probe*. The end answers with a challenge ACK (RFC 5961, 4.2), and the
//! pipeline answers that with a reset, as it does every other segment of such a connection.

use std::net::IpAddr;
use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::time::Tick;
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{ethernet, ipv4, protocol, tcp};
use zerocopy::IntoBytes;

use super::client_snat;
use super::published::{self, RELAY_MAC, find_endpoint};
use super::translate::Flow;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::reset;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Socket;
use crate::packet::headers::HOP_LIMIT;
use crate::tables::conntrack::{Connection, LINGER, Lookup, Phase, Table, Target};
use crate::tables::maps::Neighbor;
use crate::tables::services::Listener;
use crate::tables::{Role, Tables};

/// A TCP SYN that provokes a challenge ACK from one end of an aborted connection, so that it can be
/// reset. It is sent from the host stack's port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The connection's network.
    pub segment: SegmentId,
    /// The egress; `None` if the frame has to pass through the pipeline.
    pub to: Option<Egress>,
    /// The Ethernet frame.
    pub frame: Vec<u8>,
}

/// The expired or aborted connection to which a backend's packet belongs, if it has no live
/// conntrack entry.
#[inline(never)]
pub(super) fn ended_connection(
    state: &WorkerState,
    from: &Origin<'_>,
    lookup: &Lookup,
) -> Option<Connection> {
    let Target::FromBackend(socket) = lookup.direction else { return None };
    let sender = Listener { protocol: lookup.protocol, socket };
    let is_backend = from.services?.has_backend(sender);
    // Skip senders that neither are nor recently were backends: offload ignores their ports, and
    // both paths must behave alike.
    if !is_backend && !state.connections.has_aborted(socket.address, state.tick) {
        return None;
    }
    let (connection, age) = state.connections.find_ended(lookup, state.tick)?;
    (age <= LINGER || is_backend && connection.protocol == protocol::TCP).then_some(connection)
}

/// Turns a `CONNECTION_ENDED` drop from [`connect`](super::connect) into a reset if the packet is
/// TCP, and passes other results through.
#[inline(always)]
pub(super) fn reset_if_ended<T: Trace, C>(
    step: Step<C>,
    state: &mut WorkerState,
    from: &Origin<'_>,
    flow: &Flow,
    packet: &mut Packet,
) -> Step<C> {
    match step {
        Break(Verdict::Drop(drops::CONNECTION_ENDED)) => {
            Break(reset_or_drop::<T>(state, from, flow, packet))
        }
        Break(verdict) => Break(verdict),
        Continue(value) => Continue(value),
    }
}

/// Returns a reset for a TCP segment, and drops anything else.
#[cold]
#[inline(never)]
pub(super) fn reset_or_drop<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    flow: &Flow,
    packet: &mut Packet,
) -> Verdict {
    state.balancing.late.add(1);
    let is_relayed = packet.data().get(6..12) == Some(&RELAY_MAC.0);
    if flow.protocol() != protocol::TCP || reset::answer(packet, &flow.headers).is_none() {
        return Verdict::Drop(drops::CONNECTION_ENDED);
    }
    if is_relayed && matches!(from.port.role, Role::Tunnel(_)) {
        published::set_macs(packet, [RELAY_MAC; 2]);
    }
    state.trace::<T>(|| TraceEvent::Reset);
    Verdict::Reply(Egress { port: from.id, segment: from.segment })
}

/// Builds the SYNs that provoke a reset at both ends of each connection that [`Table::abort`] or
/// [`Table::take_expired`] has returned.
pub fn probes<'a>(
    (tables, connections): (&'a Tables, &'a Table),
    ended: &'a [(Connection, Phase)],
    now: Tick,
) -> impl Iterator<Item = Probe> + 'a {
    ended.iter().flat_map(move |(connection, phase)| {
        let Connection { segment, protocol, client, service, backend, .. } = *connection;
        let request_lookup =
            Lookup { segment, protocol, client, direction: Target::ToService(service) };
        let gateway = tables.segment(segment).and_then(|row| row.gateway.as_deref());
        let probes = gateway.filter(|_| !connection.is_direct()).map(|gateway| {
            if tables.is_client_snat(connection) {
                // This is a client SNAT entry, which stores the backend in its `client` field.
                return [None, backend_syn(tables, segment, None, [service, client])];
            }
            if tables.is_reversed(connection)
                || connections.find(&request_lookup, now).is_some()
                || tables.lan(segment).is_some_and(|lan| lan.refuses(service.address))
            {
                return [None, None];
            }
            let is_to_vip = gateway.owns(service.address.into());
            let mac = tables.neighbors.find(Neighbor { segment, address: client.address });
            let source = Socket { port: connection.source, ..client };
            let backend_probe = match mac {
                _ if !is_to_vip => {
                    client_snat::translated_source(tables, connections, connection, now)
                        .and_then(|source| backend_syn(tables, segment, None, [source, backend]))
                }
                None if tables.has_client_next_hop(connection) => {
                    backend_syn(tables, segment, None, [source, backend])
                }
                None => return [None, None],
                Some(client_mac) if client_mac == connection.mac => {
                    let hairpin_source = Socket { address: service.address, ..source };
                    backend_syn(tables, segment, None, [hairpin_source, backend])
                }
                Some(client_mac) => {
                    backend_syn(tables, segment, Some(client_mac), [source, backend])
                }
            };
            // The client's SYN-ACK is built as the backend's reply, so the pipeline translates it.
            // It is skipped if the backend has sent a FIN.
            let frame = build_syn([gateway.mac; 2], [backend, source], tcp::SYN | tcp::ACK);
            let client_probe = frame.filter(|_| *phase != Phase::BackendFin);
            [client_probe.map(|frame| Probe { segment, to: None, frame }), backend_probe]
        });
        probes.into_iter().flatten().flatten()
    })
}

/// Builds the SYN that makes a backend send a challenge ACK. Its source MAC is the client's if
/// known. Otherwise it is the gateway's, and the backend must be local, because peers would reject
/// that address.
fn backend_syn(
    tables: &Tables,
    segment: SegmentId,
    client: Option<MacAddr>,
    ends @ [_, backend]: [Socket; 2],
) -> Option<Probe> {
    let (mac, port) = find_endpoint(tables, Neighbor { segment, address: backend.address })?;
    let is_local = !matches!(tables.port(port).role, Role::Tunnel(_));
    let gateway = tables.segment(segment)?.gateway.as_ref().filter(|_| is_local);
    let source = client.or(gateway.map(|gateway| gateway.mac))?;
    let frame = build_syn([source, mac], ends, tcp::SYN)?;
    Some(Probe { segment, to: Some(Egress { port, segment }), frame })
}

/// Builds a TCP SYN without data. A SYN is used because stateful firewalls pass it mid-connection,
/// but drop an out-of-window ACK.
fn build_syn(
    [source, destination]: [MacAddr; 2],
    [from, to]: [Socket; 2],
    flags: u8,
) -> Option<Vec<u8>> {
    const TCP: u8 = protocol::TCP;
    let (ethertype, ip, pseudo) = match (from.address.into(), to.address.into()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let from = from.octets();
            let to = to.octets();
            let mut ip =
                [&[0x45, 0, 0, 40, 0, 0, 0x40, 0, HOP_LIMIT, TCP, 0, 0][..], &from, &to].concat();
            ipv4::fill_checksum(&mut ip);
            (ethernet::IPV4, ip, checksum::pseudo_v4(from, to, TCP, 20))
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let from = from.octets();
            let to = to.octets();
            let ip = [&[0x60, 0, 0, 0, 0, 20, TCP, HOP_LIMIT][..], &from, &to].concat();
            (ethernet::IPV6, ip, checksum::pseudo_v6(&from, &to, TCP, 20))
        }
        _ => return None,
    };
    let mut segment = tcp::Header {
        source_port: from.port.into(),
        destination_port: to.port.into(),
        sequence_number: 0.into(),
        acknowledgment_number: 0.into(),
        data_offset: 5 << 4,
        flags,
        window: 0.into(),
        checksum: 0.into(),
        urgent_pointer: 0.into(),
    };
    segment.checksum = pseudo.combine(Sum::of(segment.as_bytes())).checksum();
    Some(
        [&destination.0[..], &source.0, &ethertype.to_be_bytes(), &ip, segment.as_bytes()].concat(),
    )
}
