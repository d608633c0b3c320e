//! Passes the packets that have no conntrack entry to the *secondary*, the host that has held their
//! VIP before, so that a planned move breaks no connection.
//!
//! The hosts pass packets in a ring. Nothing tells the first datagram of a flow from a later one, so
//! the holder begins a flow only with a datagram that has returned.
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
use crate::tables::conntrack::{Connection, Lookup, Target, probe};
use crate::tables::services::{Lan, Listener, Services};
use crate::tables::{Features, Tables};

/// A passed frame's source is this prefix, its hops, and the end of the gateway's MAC address.
const PASSED_PREFIX: [u8; 3] = [0x0a, 0x68, 0x64];
/// Ends the path of a packet that no host knows.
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
    lan.has_secondaries() || hops_of(addresses) > 0
}

/// Passes a packet for the gateway on if it is the secondary's. A request that was passed here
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
    let is_tcp = |flow: &Flow| flow.protocol() == protocol::TCP;
    let first_fragment = || Flow::read(packet, Fragment::of(packet)?.headers).filter(is_tcp);
    let is_syn = |flow: &Flow| flow.tcp_flags & (tcp::SYN | tcp::ACK) == tcp::SYN;
    let Some(flow) = &Flow::of(packet).or_else(first_fragment).filter(|flow| !is_syn(flow)) else {
        return Continue(addresses);
    };
    let vip = flow.tuple.destination;
    let Some(service) = services.find(Listener { protocol: flow.protocol(), socket: vip }) else {
        return receive_reply(state, tables, lan, from, addresses, flow, packet);
    };
    let is_passed = hops_of(addresses) > 0;
    let lookup = flow.ct_key(from.segment, flow.tuple.source, Target::ToService(vip));
    let client_mac = match find(state, &lookup).filter(|_| !lan.refuses(vip.address)) {
        Some(connection) => {
            (is_passed && tables.has_client_next_hop(&connection)).then_some(connection.mac)
        }
        None => {
            let client_mac = match flow.protocol() {
                protocol::TCP if lan.refuses(vip.address) => return Continue(addresses),
                protocol::TCP => pass(state, tables, from, addresses, vip.address, packet)
                    .map_continue(|()| None)?,
                _ => receive_datagram(state, tables, lan, from, addresses, flow, packet)?,
            };
            // A new entry would send the replies to the host that has passed the packet.
            if is_passed && client_mac.is_none() && !service.routes_directly() {
                return drop(drops::CONNECTION_ENDED);
            }
            client_mac
        }
    };
    let Some(mac) = client_mac else { return Continue(addresses) };
    set_macs(packet, [mac, MacAddr::from_u64(addresses.destination)]);
    Continue(MacAddresses { source: mac.to_u64(), ..addresses })
}

/// Passes a datagram without an entry on, unless it begins a flow on this host. Returns the MAC
/// address of its client if it has returned to the holder.
fn receive_datagram(
    state: &mut WorkerState,
    tables: &Tables,
    lan: &Lan,
    from: &Origin<'_>,
    addresses: MacAddresses,
    flow: &Flow,
    packet: &mut Packet,
) -> Step<Option<MacAddr>> {
    let Ends { source: client, destination: vip } = flow.tuple;
    let is_holder = !lan.is_standby(vip.address);
    if hops_of(addresses) > 0 {
        if is_holder && let Some(mac) = lan.passed_clients().find(client) {
            return Continue(Some(mac));
        }
    } else if is_holder && from.port.features.has(Features::CARD) {
        lan.passed_clients().insert(client, MacAddr::from_u64(addresses.source));
    } else {
        return Continue(None);
    }
    pass(state, tables, from, addresses, vip.address, packet).map_continue(|()| None)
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
        let listener = Listener { protocol: flow.protocol(), socket: backend };
        services.is_some_and(|services| services.has_backend(listener))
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

/// A connection of this host, also a TCP connection that has ended and gets a reset.
fn find(state: &WorkerState, lookup: &Lookup) -> Option<Connection> {
    let live = state.connections.find(lookup, state.tick).map(|entry| entry.connection);
    let ended = || Some(state.connections.find_ended(lookup, state.tick)?.0);
    live.or_else(|| ended().filter(|_| lookup.protocol == protocol::TCP))
}

/// Sends a frame to the secondary for a VIP or a backend. It continues only if there is none.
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
    let secondary = tables.lan(from.segment).and_then(|lan| lan.secondary(address));
    let Some(secondary) = secondary.filter(|_| hops < MAX_HOPS) else { return Continue(()) };
    // Another packet can create the entry at any time.
    probe::refuse_new_entry()?;
    state.is_unrepeatable = true;
    let ([a, b, c], [.., e, f]) = (PASSED_PREFIX, MacAddr::from_u64(from.gateway_mac).0);
    let verdict =
        other_network::send::<Untraced>(state, tables, from, (from.segment, secondary), packet);
    if let Some(l2) = header_mut::<ethernet::Header>(packet, 0)
        && l2.destination == secondary
    {
        l2.source = MacAddr([a, b, c, hops + 1, e, f]);
    }
    Break(verdict)
}
