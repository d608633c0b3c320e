//! Returns replies to the host whose kernel has sent or forwarded the request, where forwarding by
//! address would not:
//!
//! | request | its reply would go | the entry is on |
//! |---|---|---|
//! | from a local endpoint to another endpoint, after DNAT in the kernel | to the client, untranslated | the client's host |
//! | from a peer's kernel to a local endpoint | to this host, which has the same gateway address | the backend's host |
//! | from this host's kernel, at the gateway's address and outside its ephemeral ports | to a peer or a health check with that port | this host |
//!
//! The backend sees the request's source address. The source port is mapped below the ephemeral
//! ports, so the reply cannot be confused with one to a direct connection from that address. In the
//! conntrack table it is an SNAT connection, with the backend as the external host.
//!
//! Each SYN therefore needs a worker, whose wake-up dominates the cost of a short connection.
//! Neither other polling nor forwarding resets in the kernel changes that. Stateless forwarding
//! would reach about 0.9 of a bridge's connection rate, but breaks direct connections.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::protocol;
use dataplane::wire::tcp::{ACK, SYN};

use super::published::RELAY_MAC;
use super::snat::{self, Adjacency, SnatPacketKind};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::observe::trace::TraceEvent;
use crate::packet::address::{Address, Socket};
use crate::packet::icmp_error::IcmpError;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::{Ends, rewrite};
use crate::tables::conntrack::return_path::Entry;
use crate::tables::conntrack::snat::{LOW_SNAT_PORTS, SNAT_PORTS, SnatAddress, SnatLookup};
use crate::tables::conntrack::{Connection, Event, IdleTimeout, Inserted, probe};
use crate::tables::host::alias;
use crate::tables::maps::Neighbor;
use crate::tables::{Role, SegmentFlags, Tables};

impl Entry {
    pub(crate) fn of_peer(from: &Origin<'_>) -> Option<Self> {
        let Role::Tunnel(tunnel) = &from.port.role else { return None };
        Some(Self::Peer(tunnel.alias))
    }

    /// The client's address and port for the conntrack key. The gateway's address is the same on
    /// all hosts, so if a peer's kernel uses it, a synthetic address that identifies the peer
    /// replaces it.
    fn client_key(self, from: &Origin<'_>, source: Socket) -> Socket {
        match self {
            Self::Peer(peer)
                if from.gateway.is_some_and(|gateway| gateway.owns(source.address.into())) =>
            {
                Socket { address: alias(peer, source.address.is_v4()), ..source }
            }
            _ => source,
        }
    }
}

/// Records the return path of a request, and maps its source port. Other protocols than TCP, UDP
/// and ICMP echo pass unchanged.
#[inline(never)]
pub(crate) fn track_request<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    entry: Entry,
    packet: &mut Packet,
) -> Step {
    let SnatPacketKind::Flow(flow, _) = SnatPacketKind::of(packet) else {
        translate_client_error(state, from, entry, packet);
        return Continue(());
    };
    let Ends { source, destination: remote } = flow.tuple;
    let segment = from.segment;
    let protocol = flow.headers.protocol;
    let client = entry.client_key(from, source);
    let lookup = SnatLookup { segment, protocol, own: client, remote };
    let connection = match state.connections.find_outbound(&lookup, SnatAddress::Own, state.tick) {
        // The entry is the SNAT of a published port's client, with the same source and backend. The
        // host's own connection is then tracked as a direct one, and gets another source port.
        Some(hit) if Entry::of(&hit.connection).is_none() => {
            return match entry {
                Entry::Gateway => Continue(()),
                Entry::Local | Entry::Peer(_) => Break(Verdict::Drop(drops::TUPLE_CLASH)),
            };
        }
        Some(hit) => {
            hit.update(Event::of(flow.tcp_flags, true), state.tick);
            hit.set_mac(entry.to_mac());
            hit.connection
        }
        None => insert_return_path(state, tables, &lookup, entry, source.address)?,
    };
    state.connections.track_address(&connection, state.tick);
    let ends = Ends { source: connection.service, ..flow.tuple };
    state.trace::<T>(|| TraceEvent::Masqueraded { old: flow.tuple, new: ends });
    rewrite(packet, &flow.headers, &flow.tuple, &ends);
    Continue(())
}

/// Whether a packet that the kernel sends from the gateway's address needs a conntrack entry.
/// Masquerading with random ports (as in kube-proxy) can pick a port that is reserved for peers'
/// connections or health checks. Replies of the host's UDP servers look like requests. So they
/// match too where [ports are mapped](maps_gateway_ports), but keep their port.
pub(crate) fn source_port_may_clash(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &Packet,
) -> bool {
    // The packet may be an ICMP error that quotes a tracked connection, so it needs a conntrack
    // lookup.
    let SnatPacketKind::Flow(flow, _) = SnatPacketKind::of(packet) else { return true };
    let Ends { source, destination: remote } = flow.tuple;
    let protocol = flow.headers.protocol;
    let lookup = SnatLookup { segment: from.segment, protocol, own: source, remote };
    let may_connect = match protocol {
        protocol::TCP => flow.tcp_flags & (SYN | ACK) == SYN,
        _ => maps_gateway_ports(tables, from.segment, protocol, remote.address),
    };
    SNAT_PORTS.contains(&source.port) && from.has_health_checks()
        || LOW_SNAT_PORTS.contains(&source.port) && may_connect
        || state.connections.find_outbound(&lookup, SnatAddress::Own, state.tick).is_some()
}

/// Whether other senders than this host's kernel reach an endpoint from the gateway's address: the
/// kernels of peers, or masqueraded clients of a service.
pub(crate) fn maps_gateway_ports(
    tables: &Tables,
    segment: SegmentId,
    protocol: u8,
    endpoint: Address,
) -> bool {
    let services = tables.segment(segment).and_then(|row| row.services.as_deref());
    tables.segment_has(segment, SegmentFlags::OVERLAY)
        || services.is_some_and(|services| services.has_backend_at(protocol, endpoint))
}

fn insert_return_path(
    state: &WorkerState,
    tables: &Tables,
    lookup: &SnatLookup,
    entry: Entry,
    address: Address,
) -> Step<Connection> {
    let SnatLookup { segment, protocol, own: client, .. } = *lookup;
    probe::refuse_new_entry()?;
    if !tables.admits(Neighbor { segment, address: client.address }) {
        return Break(Verdict::Drop(drops::CLIENT_LIMIT));
    }
    let connection = lookup.new_entry(address, entry.to_mac(), IdleTimeout::of(protocol));
    match state.count(state.connections.insert_below_ephemeral(&connection, state.tick)) {
        Inserted::New(connection) | Inserted::Known(connection) => Continue(connection),
        Inserted::Clash | Inserted::Full | Inserted::Busy => {
            Break(Verdict::Drop(drops::CONNECTIONS_FULL))
        }
    }
}

/// Applies the source port mapping to the reply that a client's ICMP error quotes.
fn translate_client_error(
    state: &WorkerState,
    from: &Origin<'_>,
    entry: Entry,
    packet: &mut Packet,
) -> Option<()> {
    let error = IcmpError::of(packet)?;
    let remote = error.inner_tuple.source;
    let client = entry.client_key(from, error.inner_tuple.destination);
    let lookup =
        SnatLookup { segment: from.segment, protocol: error.inner.protocol, own: client, remote };
    let mapped_source =
        state.connections.find_outbound(&lookup, SnatAddress::Own, state.tick)?.connection.service;
    error.rewrite(packet, &error.addrs, &Ends { destination: mapped_source, ..error.inner_tuple });
    Some(())
}

/// Redirects a reply to the host kernel that sent or forwarded its request. Other packets continue.
#[inline(always)]
pub(crate) fn divert_reply<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    if addresses.destination == from.gateway_mac && state.connections.tracking_generation() > 0
        || state.connections.has_local_return_paths(state.tick)
    {
        translate_reply::<T>(state, tables, from, MacAddr::from_u64(addresses.source), packet)?;
    }
    Continue(())
}

#[inline(never)]
fn translate_reply<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    sender: MacAddr,
    packet: &mut Packet,
) -> Step {
    let client = Ends::of_addresses(packet).map(|ends| ends.destination.address);
    if !client.is_some_and(|client| state.connections.has_return_path(client, state.tick)) {
        return Continue(());
    }
    let packet_kind = SnatPacketKind::of(packet);
    if let SnatPacketKind::LaterFragment(fragment) = &packet_kind
        && snat::has_first_fragment(state, from, fragment)
    {
        return snat::translate_later_fragment(state, from, fragment, packet);
    }
    let find_reply = |protocol, Ends { source, destination }| {
        let found = state.connections.find_inbound(
            protocol,
            source,
            (destination, SnatAddress::Own),
            state.tick,
        )?;
        let entry =
            Entry::of(&found.connection).filter(|_| found.connection.segment == from.segment)?;
        Some((found, Socket { port: found.connection.backend.port, ..destination }, entry))
    };
    match packet_kind {
        SnatPacketKind::Flow(flow, fragment) => {
            let Some((hit, client, entry)) = find_reply(flow.headers.protocol, flow.tuple) else {
                return Continue(());
            };
            hit.update(Event::of(flow.tcp_flags, false), state.tick);
            state.connections.track_address(&hit.connection, state.tick);
            let adjacency = reply_path(tables, from, sender, entry)?;
            snat::enforce_mtu::<T>(state, tables, from, &adjacency, packet)?;
            let ends = Ends { destination: client, ..flow.tuple };
            snat::apply_translation::<T>(state, from, flow, fragment, ends, &adjacency, packet)
        }
        SnatPacketKind::LaterFragment(_) => Continue(()),
        SnatPacketKind::Other => {
            let Some(error) = IcmpError::of(packet) else { return Continue(()) };
            let Some((_, client, entry)) =
                find_reply(error.inner.protocol, error.inner_tuple.reversed())
            else {
                return Continue(());
            };
            error.rewrite(packet, &error.addrs, &Ends { source: client, ..error.inner_tuple });
            snat::forward_to(&reply_path(tables, from, sender, entry)?, packet)
        }
    }
}

fn reply_path(
    tables: &Tables,
    from: &Origin<'_>,
    sender: MacAddr,
    entry: Entry,
) -> Step<Adjacency> {
    let (port, mac) = match entry {
        Entry::Local | Entry::Gateway => {
            (tables.host_port(from.segment), MacAddr::from_u64(from.gateway_mac))
        }
        Entry::Peer(alias) => (tables.peer_at(alias), RELAY_MAC),
    };
    let Some(port) = port else { return Break(Verdict::Drop(drops::NO_ROUTE)) };
    let egress = Egress { port, segment: from.segment };
    Continue(Adjacency { macs: [sender, mac], egress, is_flooded: false })
}
