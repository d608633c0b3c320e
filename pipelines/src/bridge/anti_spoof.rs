//! Anti-spoofing and storm control for frames that endpoints and LANs send.

use std::net::{IpAddr, Ipv6Addr};
use std::ops::ControlFlow::Continue;

use dataplane::ids::GROUP_BIT;
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{Step, Trace};
use dataplane::wire::{arp, icmpv6, ipv4, ipv6, mld, protocol, udp, vlan};

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops::drop;
use crate::observe::trace::TraceEvent;
use crate::packet::headers::{layer3, layer4, split_header};
use crate::packet::parse::MacAddresses;
use crate::tables::SegmentFlags;
use crate::tables::fdb::Key;
use crate::tables::maps::Neighbor;
use crate::tables::{Identity, Port, Tables};
use crate::{bridge, drops};

/// Drops a packet with a source address that is not the endpoint's own (in Ethernet, IP, ARP or
/// neighbour discovery), a message that only routers may send, or broadcast and multicast above the
/// storm limit.
#[inline(always)]
pub fn admit<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Step {
    if addresses.source & GROUP_BIT != 0 || addresses.source == 0 {
        return drop(drops::GROUP_SOURCE);
    }
    if let Some(identity) = &from.port.identity {
        if addresses.source != identity.mac.to_u64() {
            return drop_spoofed_mac(state, tables, from, addresses.source);
        }
        check_identity(identity, packet)?;
    }
    if addresses.is_to_group() {
        storm_control(state, from.port)?;
    }
    state.trace::<T>(|| TraceEvent::Admitted);
    Continue(())
}

/// Drops a frame that would be flooded above the port's storm limit.
#[inline(always)]
pub fn storm_control(state: &WorkerState, port: &Port) -> Step {
    match &port.storm {
        Some(storm) if !storm.admits(state.now) => drop(drops::STORM),
        _ => Continue(()),
    }
}

/// Drops an ARP or neighbour discovery message by which a host on a LAN claims the address of an
/// endpoint or the gateway. IP sources are not checked, since a router on the LAN may forward an
/// endpoint's packets back into the network.
#[inline(always)]
pub(crate) fn check_lan_claim(
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Step {
    let is_arp = packet.layers.kind == Kind::Arp;
    if (is_arp || packet.layers.protocol == protocol::ICMPV6)
        && claims_protected_address(tables, from, addresses.source, packet)
    {
        return drop(if is_arp { drops::SPOOFED_ARP } else { drops::SPOOFED_ND });
    }
    Continue(())
}

/// A frame from the owner's own MAC address is left to MAC learning, which reports it as misplaced.
#[inline(never)]
fn claims_protected_address(
    tables: &Tables,
    from: &Origin<'_>,
    source: u64,
    packet: &Packet,
) -> bool {
    let is_protected = tables.segment_has(from.segment, SegmentFlags::PROTECTS_ADDRESSES);
    let Some(address) = claimed_address(packet).filter(|_| is_protected) else { return false };
    if from.gateway.is_some_and(|gateway| gateway.owns(address)) {
        return source != from.gateway_mac;
    }
    let owner_mac =
        tables.neighbors.find(Neighbor { segment: from.segment, address: address.into() });
    let owner_key =
        owner_mac.filter(|mac| mac.to_u64() != source).and_then(|mac| Key::new(from.segment, mac));
    owner_key.and_then(|key| tables.static_macs.find(key)).is_some_and(|port| port != from.id)
}

/// The address whose neighbour entry a message updates. One in another VLAN claims none.
pub(crate) fn claimed_address(packet: &Packet) -> Option<IpAddr> {
    if vlan::Tag::outermost(packet.data()).is_some_and(|tag| tag.vid() != 0) {
        return None;
    }
    if packet.layers.kind == Kind::Arp {
        return Some(layer3::<arp::Packet>(packet)?.0.sender().into());
    }
    let (header, body) = layer4::<icmpv6::Header>(packet)?;
    match (packet.layers.kind, header.kind) {
        (Kind::Ipv6, icmpv6::NEIGHBOR_SOLICITATION) => {
            Some(layer3::<ipv6::Header>(packet)?.0.source().into())
        }
        (Kind::Ipv6, icmpv6::NEIGHBOR_ADVERTISEMENT) => {
            Some(split_header::<icmpv6::Neighbor>(body)?.0.target().into())
        }
        _ => None,
    }
}

/// Drops a frame with a spoofed source MAC. It is logged only if the address belongs to another
/// port, since an attacker could fill the log with invented addresses.
#[cold]
fn drop_spoofed_mac(state: &WorkerState, tables: &Tables, from: &Origin<'_>, source: u64) -> Step {
    if let Some((key, owner)) = bridge::owner(tables, from, source) {
        state.record_duplicate(bridge::misplaced(key, from, Some(owner)));
    }
    drop(drops::SPOOFED_MAC)
}

/// Checks the sender addresses in the IP, ARP or neighbour discovery headers.
#[inline(always)]
fn check_identity(identity: &Identity, packet: &Packet) -> Step {
    match packet.layers.kind {
        Kind::Ipv4 => check_ipv4(identity, packet),
        Kind::Ipv6 => check_ipv6(identity, packet),
        _ => check_non_ip(identity, packet),
    }
}

#[inline(always)]
fn check_ipv4(identity: &Identity, packet: &Packet) -> Step {
    let Some((header, _)) = layer3::<ipv4::Header>(packet) else {
        return drop(drops::MALFORMED);
    };
    if identity.owns(header.source().into()) || is_dhcp_or_igmp_without_address(header, packet) {
        Continue(())
    } else {
        drop(drops::SPOOFED_IP)
    }
}

/// Whether a packet from 0.0.0.0 is a DHCP request (RFC 2131, 4.1) or an IGMP report (RFC 3376,
/// 4.2.13).
fn is_dhcp_or_igmp_without_address(header: &ipv4::Header, packet: &Packet) -> bool {
    let is_dhcp = || {
        layer4::<udp::Header>(packet)
            .is_some_and(|(udp, _)| udp.source_port == 68 && udp.destination_port == 67)
    };
    header.source().is_unspecified()
        && match packet.layers.protocol {
            protocol::UDP => is_dhcp(),
            protocol::IGMP => true,
            _ => false,
        }
}

/// The ARP sender must be the endpoint. A probe has no sender IP address yet (RFC 5227, 2.1.1).
/// Other non-IP frames pass, except for a claim of a floating address.
#[inline(never)]
fn check_non_ip(identity: &Identity, packet: &Packet) -> Step {
    if packet.data().starts_with(&bridge::lan::CLAIM_GROUP.0) {
        return drop(drops::SPOOFED_CLAIM);
    }
    if packet.layers.kind != Kind::Arp {
        return Continue(());
    }
    let Some((arp, _)) = layer3::<arp::Packet>(packet) else { return drop(drops::MALFORMED) };
    let sender = arp.sender();
    let is_valid = arp.sender_hardware_address == identity.mac
        && (sender.is_unspecified() || identity.owns(sender.into()));
    if is_valid { Continue(()) } else { drop(drops::SPOOFED_ARP) }
}

#[inline(always)]
fn check_ipv6(identity: &Identity, packet: &Packet) -> Step {
    let Some((header, _)) = layer3::<ipv6::Header>(packet) else {
        return drop(drops::MALFORMED);
    };
    let source = header.source();
    if !is_valid_source(identity, source, packet) {
        return drop(drops::SPOOFED_IP);
    }
    let is_icmp = packet.layers.protocol == protocol::ICMPV6;
    if is_icmp { check_ndp(identity, source, packet) } else { Continue(()) }
}

/// Duplicate address detection and MLD reports are sent before the endpoint has an address (RFC 4862,
/// 5.4.2; RFC 3810, 5.2.13).
#[inline(always)]
pub(super) fn is_valid_source(identity: &Identity, source: Ipv6Addr, packet: &Packet) -> bool {
    let is_icmp = packet.layers.protocol == protocol::ICMPV6;
    identity.owns(source.into())
        || source.is_unspecified() && (is_icmp || packet.layers.l4 == 0)
        || is_icmp && is_link_local_mld_report(source, packet)
}

/// Whether a packet is an MLD report from any link-local address. A kernel's link-local address
/// need not derive from its MAC address (RFC 7217).
#[cold]
fn is_link_local_mld_report(source: Ipv6Addr, packet: &Packet) -> bool {
    let is_report = || {
        layer4::<icmpv6::Header>(packet).is_some_and(|(header, _)| {
            mld::is_of_membership(header.kind) && header.kind != mld::QUERY
        })
    };
    source.is_unicast_link_local() && is_report()
}

/// Checks neighbour discovery (RFC 4861). The link-layer address options and an advertised target
/// must be the endpoint's, and only the gateway may send router messages.
fn check_ndp(identity: &Identity, source: Ipv6Addr, packet: &Packet) -> Step {
    let Some((header, body)) = layer4::<icmpv6::Header>(packet) else {
        return drop(drops::MALFORMED);
    };
    match header.kind {
        icmpv6::ROUTER_ADVERTISEMENT | icmpv6::REDIRECT => drop(drops::ROGUE_ROUTER),
        icmpv6::NEIGHBOR_SOLICITATION => {
            let Some((_, options)) = split_header::<icmpv6::Neighbor>(body) else {
                return drop(drops::MALFORMED);
            };
            // A duplicate address probe must not carry a link-layer address.
            let lladdr = icmpv6::link_layer_address(options, icmpv6::SOURCE_LINK_LAYER_ADDRESS);
            let is_valid = lladdr.is_none_or(|mac| mac == identity.mac)
                && !(source.is_unspecified() && lladdr.is_some());
            if is_valid { Continue(()) } else { drop(drops::SPOOFED_ND) }
        }
        icmpv6::NEIGHBOR_ADVERTISEMENT => {
            let Some((neighbor, options)) = split_header::<icmpv6::Neighbor>(body) else {
                return drop(drops::MALFORMED);
            };
            let lladdr = icmpv6::link_layer_address(options, icmpv6::TARGET_LINK_LAYER_ADDRESS);
            let is_valid = identity.owns(IpAddr::V6(neighbor.target()))
                && lladdr.is_none_or(|mac| mac == identity.mac);
            if is_valid { Continue(()) } else { drop(drops::SPOOFED_ND) }
        }
        _ => Continue(()),
    }
}
