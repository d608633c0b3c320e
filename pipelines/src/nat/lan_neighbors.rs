//! ARP and neighbour discovery for services on a LAN.
//!
//! The control plane solicits the next hops of external backends, and workers record the answers
//! for it. On a named bridge the kernel takes all frames for the gateway's MAC address, so there
//! the VIPs have [another one](Lan::bridge_mac), which is translated at the host port.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::MacAddr;
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{arp, ethernet, icmpv6, ipv6, protocol};

use super::published::set_macs;
use crate::bridge::neighbor;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Address;
use crate::packet::headers::{header_mut, layer3, layer4, split_header};
use crate::packet::parse::MacAddresses;
use crate::tables::services::Lan;
use crate::tables::{Features, Port, Tables};

/// The ingress step of a network with services and a LAN. Returns the frame's new MAC addresses.
#[inline(always)]
pub(super) fn receive<T: Trace>(
    state: &mut WorkerState,
    lan: &Lan,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    if packet.layers.kind == Kind::Arp || packet.layers.protocol == protocol::ICMPV6 {
        handle_neighbor_message::<T>(state, lan, from, packet)?;
    }
    if lan.bridge_mac().is_some_and(|mac| mac.to_u64() == addresses.destination) {
        set_macs(packet, [addresses.source, from.gateway_mac].map(MacAddr::from_u64));
        return Continue(MacAddresses { destination: from.gateway_mac, ..addresses });
    }
    Continue(addresses)
}

#[inline(never)]
fn handle_neighbor_message<T: Trace>(
    state: &mut WorkerState,
    lan: &Lan,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    if !from.port.features.has(Features::CARD) || !packet.layers.are_plain() {
        return Continue(());
    }
    let is_usable = |mac: &MacAddr| !mac.is_group() && mac.to_u64() != from.gateway_mac;
    if let Some((address, mac)) = announced_neighbor(packet).filter(|(_, mac)| is_usable(mac)) {
        lan.record_heard(address, mac);
    }
    let is_held_vip = |address: Address| {
        from.services.is_some_and(|services| services.is_vip(address)) && !lan.is_standby(address)
    };
    let Some(mac) = lan.bridge_mac().filter(|_| from.port.isolation.is_host_port()) else {
        return Continue(());
    };
    if !neighbor::target_address(packet).is_some_and(is_held_vip) {
        return Continue(());
    }
    let kind = packet.layers.kind;
    let reply = match kind {
        Kind::Arp => neighbor::reply_arp(mac, packet),
        _ => neighbor::reply_solicitation(mac, icmpv6::ROUTER, packet),
    };
    if reply.is_none() {
        return Continue(());
    }
    state.trace::<T>(|| TraceEvent::Answered(kind));
    Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
}

/// The addresses of an ARP message's sender, or of a neighbour advertisement's target. An answer to
/// a unicast solicitation may lack the link-layer address (RFC 4861, 7.2.4).
fn announced_neighbor(packet: &Packet) -> Option<(Address, MacAddr)> {
    if packet.layers.kind == Kind::Arp {
        let (arp, _) = layer3::<arp::Packet>(packet)?;
        return Some((Address::v4(arp.sender().octets()), arp.sender_hardware_address));
    }
    let (ip, _) = layer3::<ipv6::Header>(packet).filter(|_| packet.layers.kind == Kind::Ipv6)?;
    let (header, body) = layer4::<icmpv6::Header>(packet)?;
    if header.kind != icmpv6::NEIGHBOR_ADVERTISEMENT || ip.hop_limit != icmpv6::NEIGHBOR_HOP_LIMIT {
        return None;
    }
    let (neighbor, options) = split_header::<icmpv6::Neighbor>(body)?;
    let (l2, _) = split_header::<ethernet::Header>(packet.data())?;
    let mac = icmpv6::link_layer_address(options, icmpv6::TARGET_LINK_LAYER_ADDRESS);
    Some((Address::v6(neighbor.target_address), mac.unwrap_or(l2.source)))
}

/// Whether a port leads to a named bridge.
#[inline(always)]
pub(crate) fn is_bridge_port(port: &Port) -> bool {
    port.isolation.is_host_port() && port.learns
}

/// The egress step towards a named bridge, which must not get frames from its own address.
#[inline(never)]
pub(crate) fn leave_to_bridge(tables: &Tables, egress: Egress, packet: &mut Packet) {
    let gateway = tables.segment(egress.segment).and_then(|row| row.gateway.as_deref());
    let bridge_mac = tables.lan(egress.segment).and_then(Lan::bridge_mac);
    if let Some((gateway, bridge_mac)) = gateway.zip(bridge_mac)
        && let Some(l2) = header_mut::<ethernet::Header>(packet, 0)
        && l2.source == gateway.mac
        && l2.destination != gateway.mac
    {
        l2.source = bridge_mac;
    }
}
