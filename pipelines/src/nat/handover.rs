//! Passes the TCP packets that have no conntrack entry to the host that has held their VIP before,
//! so that a planned move breaks no connection. Datagrams are not passed: nothing tells a flow's
//! first one from the later ones.
//!
//! A passed frame cannot keep its source MAC address, which the LAN's switches would learn. Its new
//! one marks it as passed, and counts its hops.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::MacAddr;
use dataplane::memory::Packet;
use dataplane::pipeline::{Step, Untraced};
use dataplane::wire::{ethernet, protocol, tcp};

use super::other_network;
use super::published::set_macs;
use super::translate::Flow;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops::{self, drop};
use crate::packet::address::Address;
use crate::packet::fragment::Fragment;
use crate::packet::headers::header_mut;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::Ends;
use crate::tables::Tables;
use crate::tables::conntrack::{Connection, Lookup, Target, probe};
use crate::tables::services::{Lan, Listener, Services};

/// A passed frame's source is this prefix, its hops, and the end of the gateway's MAC address.
const PASSED_PREFIX: [u8; 3] = [0x0a, 0x68, 0x64];
/// The hosts pass packets in a ring, so one that no host knows needs a limit.
const MAX_HOPS: u8 = 3;

/// Zero for a frame that was not passed.
#[inline(always)]
fn hops_of(addresses: MacAddresses) -> u8 {
    let [a, b, c, hops, ..] = MacAddr::from_u64(addresses.source).0;
    if [a, b, c] == PASSED_PREFIX { hops } else { 0 }
}

/// Whether a packet for the gateway needs [`receive`].
#[inline(always)]
pub(super) fn applies(lan: &Lan, addresses: MacAddresses) -> bool {
    lan.has_predecessors() || hops_of(addresses) > 0
}

/// Passes a packet for the gateway on if it is the predecessor's. A request that was passed here
/// gets its client's MAC address back. Returns the frame's new MAC addresses.
#[cold]
#[inline(never)]
pub(super) fn receive(
    state: &mut WorkerState,
    tables: &Tables,
    (services, lan): (&Services, &Lan),
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let first_fragment = || Flow::read(packet, Fragment::of(packet)?.headers);
    let is_mid_stream = |flow: &Flow| {
        flow.protocol() == protocol::TCP && flow.tcp_flags & (tcp::SYN | tcp::ACK) != tcp::SYN
    };
    let Some(flow) = &Flow::of(packet).or_else(first_fragment).filter(is_mid_stream) else {
        return Continue(addresses);
    };
    match services.find(Listener { protocol: protocol::TCP, socket: flow.tuple.destination }) {
        Some(_) if lan.refuses(flow.tuple.destination.address) => Continue(addresses),
        Some(service) => {
            let is_direct = service.routes_directly();
            receive_request(state, tables, from, addresses, (flow, is_direct), packet)
        }
        None => receive_reply(state, tables, lan, from, addresses, flow, packet),
    }
}

#[inline(never)]
fn receive_request(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    (flow, routes_directly): (&Flow, bool),
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Ends { source: client, destination: vip } = flow.tuple;
    let connection = find(state, &flow.ct_key(from.segment, client, Target::ToService(vip)));
    if connection.is_none() {
        pass(state, tables, from, addresses, vip.address, packet)?;
    }
    match connection {
        _ if hops_of(addresses) == 0 => Continue(addresses),
        Some(connection) if tables.has_client_next_hop(&connection) => {
            set_macs(packet, [connection.mac, MacAddr::from_u64(addresses.destination)]);
            Continue(MacAddresses { source: connection.mac.to_u64(), ..addresses })
        }
        // A new entry would send the replies to the host that has passed the packet.
        None if !routes_directly => drop(drops::CONNECTION_ENDED),
        _ => Continue(addresses),
    }
}

/// Handles a packet of a backend whose default route has moved with the VIP. The replies to
/// masqueraded clients and to health checks go to the gateway's own address, and so to their host.
#[inline(never)]
fn receive_reply(
    state: &mut WorkerState,
    tables: &Tables,
    lan: &Lan,
    from: &Origin<'_>,
    addresses: MacAddresses,
    flow: &Flow,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Ends { source: backend, destination: client } = flow.tuple;
    let has_backend = |segment: &_| {
        let services = tables.segment(*segment).and_then(|row| row.services.as_deref());
        services
            .is_some_and(|it| it.has_backend(Listener { protocol: protocol::TCP, socket: backend }))
    };
    let segments = lan.served_segments(backend.address).chain([from.segment]).filter(has_backend);
    let lookups =
        segments.map(|segment| flow.ct_key(segment, client, Target::FromBackend(backend)));
    let is_unknown = lookups.map(|lookup| find(state, &lookup).is_none()).min() == Some(true);
    if is_unknown && !from.gateway.is_some_and(|gateway| gateway.owns(client.address.into())) {
        pass(state, tables, from, addresses, backend.address, packet)?;
    }
    Continue(addresses)
}

/// A connection of this host, also one that has ended and gets a reset.
fn find(state: &WorkerState, lookup: &Lookup) -> Option<Connection> {
    let live = state.connections.find(lookup, state.tick).map(|entry| entry.connection);
    live.or_else(|| Some(state.connections.find_ended(lookup, state.tick)?.0))
}

/// Sends a frame to the predecessor for a VIP or a backend. It continues only if there is none.
#[cold]
pub(super) fn pass(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    address: Address,
    packet: &mut Packet,
) -> Step {
    let hops = hops_of(addresses);
    let predecessor = tables.lan(from.segment).and_then(|lan| lan.predecessor(address));
    let Some(predecessor) = predecessor.filter(|_| hops < MAX_HOPS) else { return Continue(()) };
    // A SYN can create the entry at any time.
    probe::refuse_new_entry()?;
    state.is_unrepeatable = true;
    let ([a, b, c], [.., e, f]) = (PASSED_PREFIX, MacAddr::from_u64(from.gateway_mac).0);
    let verdict =
        other_network::send::<Untraced>(state, tables, from, (from.segment, predecessor), packet);
    if let Some(l2) = header_mut::<ethernet::Header>(packet, 0)
        && l2.destination == predecessor
    {
        l2.source = MacAddr([a, b, c, hops + 1, e, f]);
    }
    Break(verdict)
}
