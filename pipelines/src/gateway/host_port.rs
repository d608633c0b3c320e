//! A network's host port: the TAP by which the host's kernel is a station of the network, as on a Linux bridge.
//!
//! The kernel has the gateway's MAC and IP addresses there, so frames pass unchanged. It reaches VIPs at
//! [`RELAY_MAC`], since a Linux bridge does not send to its own address.
//!
//! In an overlay every host has these addresses. A peer takes a frame from the gateway's MAC address as one from the
//! sender's kernel, records its [return path](return_path), and sends the replies to [`RELAY_MAC`].

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, PortId};
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::protocol;

use super::host;
use crate::bridge::{self, neighbor};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::too_big;
use crate::nat::published::{RELAY_MAC, address, locate};
use crate::nat::return_path::{self, Entry};
use crate::nat::{self, reject, via_kernel};
use crate::observe::trace::TraceEvent;
use crate::packet::parse::MacAddresses;
use crate::tables::maps::Neighbor;
use crate::tables::{Role, Tables};

/// Decides about the frames of a host's kernel, and about a peer's replies to them. Everything else goes on.
#[inline(always)]
pub(crate) fn enter<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    if addresses.source == from.gateway_mac || addresses.destination == RELAY_MAC.to_u64() {
        decide::<T>(state, tables, from, addresses, packet)?;
    }
    Continue(())
}

#[inline(never)]
fn decide<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    let (is_from_kernel, peer) = (addresses.source == from.gateway_mac, Entry::of_peer(from));
    match peer {
        None if is_from_kernel && from.port.bars.is_host_port() => {
            from_kernel::<T>(state, tables, from, addresses, packet)
        }
        Some(peer) if is_from_kernel && !addresses.is_to_group() => {
            let way = bridge::forward::<T>(state, tables, from, addresses, packet)?;
            too_big::answer::<T>(state, from, way, packet)?;
            if way.1.bars.is_host_port() {
                return Break(Verdict::Drop(drops::HAIRPIN));
            }
            return_path::request::<T>(state, tables, (from, peer), packet)?;
            Break(Verdict::Forward(way.0))
        }
        Some(_) if !is_from_kernel && addresses.source != RELAY_MAC.to_u64() => {
            if !spans_hosts(tables, from) {
                return Break(Verdict::Drop(drops::NO_ROUTE));
            }
            let addresses = to_gateway(from, addresses, packet);
            nat::translate::<T>(state, tables, from, addresses, packet)?;
            Break(leave::<T>(state, tables, from, packet))
        }
        _ => Continue(()),
    }
}

fn from_kernel<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    mut addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    answer_for_vip::<T>(state, from, packet)?;
    neighbor::answer::<T>(state, tables, from, addresses, packet)?;
    let mut client = None;
    if [RELAY_MAC.to_u64(), from.gateway_mac].contains(&addresses.destination) {
        addresses = to_gateway(from, addresses, packet);
        via_kernel::enter_at_vip::<T>(state, tables, from, packet)?;
    } else if let Some(station) = translated_client(tables, from, packet) {
        client = Some(station);
        return_path::request::<T>(state, tables, (from, Entry::Local), packet)?;
    }
    via_kernel::end_replaced(state, tables, from, packet);
    addresses = nat::translate::<T>(state, tables, from, addresses, packet)?;
    if addresses.destination == from.gateway_mac {
        reject::refuse_flow::<T>(state, tables, from, packet)?;
        return super::answer::<T>(state, tables, from, addresses, packet);
    }
    let (way, to) = bridge::forward::<T>(state, tables, from, addresses, packet)?;
    too_big::answer::<T>(state, from, (way, to), packet)?;
    if matches!(to.role, Role::Tunnel(_)) {
        match client {
            // The peer then takes it for the client's own packet.
            Some(station) => address(packet, [station, MacAddr::from_u64(addresses.destination)]),
            None if !spans_hosts(tables, from) => return Break(Verdict::Drop(drops::NO_ROUTE)),
            None => {}
        }
    }
    Break(Verdict::Forward(way))
}

/// Hands a frame to this host's kernel.
pub(crate) fn leave<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Verdict {
    let Some(port) = tables.host_port(from.segment) else {
        return Verdict::Drop(drops::NO_ROUTE);
    };
    let way = Egress { port, segment: from.segment };
    if let Break(verdict) = too_big::answer::<T>(state, from, (way, tables.port(port)), packet) {
        return verdict;
    }
    state.tell::<T>(|| TraceEvent::Station(port));
    Verdict::Forward(way)
}

/// Whether hosts reach the network's endpoints on other hosts: not if it is internal.
pub(crate) fn spans_hosts(tables: &Tables, from: &Origin<'_>) -> bool {
    let routes = tables.segment(from.segment).and_then(|row| row.routes.as_deref());
    routes.is_some_and(|routes| routes.lead_out)
}

/// Whether a copy of a flood passes between two ports of which one is a host port.
#[cold]
pub(crate) fn floods(tables: &Tables, port: PortId, packet: &Packet) -> bool {
    let [from, to] = [packet.in_port, port].map(|port| tables.port(port));
    let segment = if from.bars.is_host_port() { from.role.segment() } else { to.role.segment() };
    let Some(row) = tables.segment(segment) else { return false };
    match to.role {
        // Peers resolve addresses from their own tables, and would take these for a duplicate of their gateway.
        Role::Tunnel(_) => {
            row.routes.as_ref().is_some_and(|routes| routes.lead_out)
                && matches!(packet.layers.kind, Kind::Ipv4 | Kind::Ipv6)
                && packet.layers.protocol != protocol::ICMPV6
        }
        _ if !to.bars.is_host_port() || to.learns => true,
        _ => {
            let source = packet.data().get(6..12);
            tables.host_port(segment).is_some()
                && row.gateway.as_ref().is_some_and(|gateway| source != Some(&gateway.mac.0))
        }
    }
}

fn to_gateway(from: &Origin<'_>, addresses: MacAddresses, packet: &mut Packet) -> MacAddresses {
    address(packet, [addresses.source, from.gateway_mac].map(MacAddr::from_u64));
    MacAddresses { destination: from.gateway_mac, ..addresses }
}

/// The MAC address of the local endpoint whose packet the kernel forwards to another endpoint. It does that only
/// after DNAT.
fn translated_client(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> Option<MacAddr> {
    let ends = host::addresses(packet)?;
    let find = |address| locate(tables, Neighbor { segment: from.segment, address });
    let ((station, port), _) = find(ends.source.address).zip(find(ends.destination.address))?;
    (!matches!(tables.port(port).role, Role::Tunnel(_))).then_some(station)
}

/// Answers ARP and neighbour discovery for a VIP.
fn answer_for_vip<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    let target = neighbor::target(packet);
    if !target.zip(from.services).is_some_and(|(target, all)| all.listens_at(target)) {
        return Continue(());
    }
    let kind = packet.layers.kind;
    if neighbor::reply(RELAY_MAC, packet).is_none() {
        return Break(Verdict::Drop(drops::MALFORMED));
    }
    state.tell::<T>(|| TraceEvent::Answered(kind));
    Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
}
