//! A network's host port: the TAP by which the host's kernel is attached to the network, as to a
//! Linux bridge.
//!
//! The kernel has the gateway's MAC and IP addresses there, so frames pass unchanged. It reaches
//! VIPs at [`RELAY_MAC`], since a Linux bridge does not send to its own address.
//!
//! In an overlay every host has these addresses. A peer takes a frame from the gateway's MAC
//! address as one from the sender's kernel, records its [return path](return_path), and sends the
//! replies to [`RELAY_MAC`].

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::MacAddr;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};

use crate::bridge::host_port::{reaches_peer_lans, send_to_kernel};
use crate::bridge::{self, neighbor};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::too_big;
use crate::nat::published::{RELAY_MAC, find_endpoint, set_macs};
use crate::nat::{self, reject, return_path, via_kernel};
use crate::observe::trace::TraceEvent;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::Ends;
use crate::tables::conntrack::return_path::Entry;
use crate::tables::maps::Neighbor;
use crate::tables::services::Services;
use crate::tables::{Role, Tables};

/// Handles frames that this host's or a peer's kernel has sent, and remote endpoints' replies to
/// this host's kernel. Other frames continue.
#[inline(always)]
pub(crate) fn handle_kernel_frame<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    if addresses.source == from.gateway_mac || addresses.destination == RELAY_MAC.to_u64() {
        route_kernel_frame::<T>(state, tables, from, addresses, packet)?;
    }
    Continue(())
}

#[inline(never)]
fn route_kernel_frame<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    let is_from_kernel = addresses.source == from.gateway_mac;
    let peer = Entry::of_peer(from);
    match peer {
        None if is_from_kernel && from.port.isolation.is_host_port() => {
            forward_from_kernel::<T>(state, tables, from, addresses, packet)
        }
        Some(peer) if is_from_kernel && !addresses.is_to_group() => {
            let (egress, to) = bridge::forward::<T>(state, tables, from, addresses, packet)?;
            too_big::answer::<T>(state, from, (egress, to), packet)?;
            if to.isolation.is_host_port() {
                return Break(Verdict::Drop(drops::HAIRPIN));
            }
            return_path::track_request::<T>(state, tables, from, peer, packet)?;
            Break(Verdict::Forward(egress))
        }
        Some(_) if !is_from_kernel && addresses.source != RELAY_MAC.to_u64() => {
            if !allows_remote_kernel(tables, from) {
                return Break(Verdict::Drop(drops::NO_ROUTE));
            }
            super::lan_routing::check_for_kernel(tables, from, packet)?;
            let addresses = set_gateway_mac(from, addresses, packet);
            nat::translate::<T>(state, tables, from, addresses, packet)?;
            Break(send_to_kernel::<T>(state, tables, from, packet))
        }
        _ => Continue(()),
    }
}

fn forward_from_kernel<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    mut addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    answer_for_vip::<T>(state, from, packet)?;
    neighbor::answer::<T>(state, tables, from, addresses, packet)?;
    let mut client_mac = None;
    let bridge_mac = from.services.and_then(|services| services.lan()?.bridge_mac());
    if [RELAY_MAC.to_u64(), from.gateway_mac].contains(&addresses.destination)
        || bridge_mac.is_some_and(|mac| mac.to_u64() == addresses.destination)
    {
        addresses = set_gateway_mac(from, addresses, packet);
        via_kernel::balance_at_vip::<T>(state, tables, from, packet)?;
    } else if let Some(mac) = dnat_client_mac(tables, from, packet) {
        client_mac = Some(mac);
        return_path::track_request::<T>(state, tables, from, Entry::Local, packet)?;
    } else if is_from_gateway_to_local(tables, from, packet)
        && return_path::source_port_may_clash(state, tables, from, packet)
    {
        return_path::track_request::<T>(state, tables, from, Entry::Gateway, packet)?;
    }
    via_kernel::end_superseded_connection(state, tables, from, packet);
    addresses = match nat::ftp::open_data_connection::<T>(state, from, addresses, packet)? {
        Some(addresses) => addresses,
        None => nat::translate::<T>(state, tables, from, addresses, packet)?,
    };
    if addresses.destination == from.gateway_mac {
        reject::reject_unserved::<T>(state, tables, from, packet)?;
        return super::answer::<T>(state, tables, from, addresses, packet);
    }
    let (egress, to) = bridge::forward::<T>(state, tables, from, addresses, packet)?;
    too_big::answer_unless_fragmented::<T>(state, tables, from, (egress, to), packet)?;
    if let Some(mac) = client_mac {
        // Restore the client's source MAC address, as a Linux bridge does. A peer then treats the
        // packet as the client's own, and flow offload can derive the headers of the reply.
        set_macs(packet, [mac, MacAddr::from_u64(addresses.destination)]);
    } else if matches!(to.role, Role::Tunnel(_))
        && !allows_remote_kernel(tables, from)
        && !reaches_peer_lans(tables, from.segment)
    {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    }
    Break(Verdict::Forward(egress))
}

/// Whether a host's kernel may reach this network's endpoints on other hosts. False for an internal
/// network.
pub(crate) fn allows_remote_kernel(tables: &Tables, from: &Origin<'_>) -> bool {
    let routes = tables.segment(from.segment).and_then(|row| row.routes.as_deref());
    routes.is_some_and(|routes| routes.has_egress)
}

fn set_gateway_mac(
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> MacAddresses {
    set_macs(packet, [addresses.source, from.gateway_mac].map(MacAddr::from_u64));
    MacAddresses { destination: from.gateway_mac, ..addresses }
}

/// The client's MAC address, if the kernel has DNATed a local endpoint's packet and is forwarding
/// it to another endpoint.
fn dnat_client_mac(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> Option<MacAddr> {
    let tuple = Ends::of_addresses(packet)?;
    let endpoint_at = |address| find_endpoint(tables, Neighbor { segment: from.segment, address });
    let ((mac, port), _) =
        endpoint_at(tuple.source.address).zip(endpoint_at(tuple.destination.address))?;
    (!matches!(tables.port(port).role, Role::Tunnel(_))).then_some(mac)
}

fn is_from_gateway_to_local(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> bool {
    Ends::of_addresses(packet).is_some_and(|Ends { source, destination }| {
        let receiver = Neighbor { segment: from.segment, address: destination.address };
        from.gateway.is_some_and(|gateway| gateway.owns(source.address.into()))
            && find_endpoint(tables, receiver)
                .is_some_and(|(_, port)| !matches!(tables.port(port).role, Role::Tunnel(_)))
    })
}

fn answer_for_vip<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    let target_ip = neighbor::target_address(packet);
    let is_held_vip = |(target, services): (_, &Services)| {
        services.is_vip(target) && !services.lan().is_some_and(|lan| lan.is_standby(target))
    };
    if !target_ip.zip(from.services).is_some_and(is_held_vip) {
        return Continue(());
    }
    let kind = packet.layers.kind;
    if neighbor::rewrite_to_reply(RELAY_MAC, packet).is_none() {
        return Break(Verdict::Drop(drops::MALFORMED));
    }
    state.trace::<T>(|| TraceEvent::Answered(kind));
    Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
}
