//! The address checks for a peer's frames on a routed link: they come from the peer's own site, and
//! are for this host's site or, at a hub, for another peer's.

use std::ops::ControlFlow::Continue;

use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::Step;
use dataplane::wire::{arp, icmp, icmpv6, ipv4, ipv6, protocol};

use crate::bridge::anti_spoof::claimed_address;
use crate::context::origin::Origin;
use crate::drops::{self, drop};
use crate::packet::address::{Address, is_unspecified};
use crate::packet::headers::{layer3, layer4};
use crate::packet::parse::MacAddresses;
use crate::tables::Tables;
use crate::tables::fdb::Key;
use crate::tables::policy::{Policy, Site, Sites};

const ICMP_REDIRECT: u8 = 5;

/// The sites of a frame's network, if that is a routed link.
#[inline(never)]
pub(super) fn sites_of<'t>(policy: &'t Policy, from: &Origin<'_>) -> Option<&'t Sites> {
    policy.rules.as_ref()?.binding().sites.iter().find(|sites| sites.segment == from.segment)
}

#[inline(never)]
pub(super) fn check(
    tables: &Tables,
    (from, sites): (&Origin<'_>, &Sites),
    addresses: MacAddresses,
    packet: &Packet,
) -> Step {
    let is_peers = |address| sites.find(address).contains(&Site::Peer(from.id));
    let port =
        Key::of_word(from.segment, addresses.source).and_then(|it| tables.static_macs.find(it));
    let Some([source, destination]) =
        ip_addresses(addresses, packet).filter(|_| port == Some(from.id))
    else {
        return drop(drops::SPOOFED_REMOTE);
    };
    let is_arp = packet.layers.kind == Kind::Arp;
    let is_icmpv6 = packet.layers.kind == Kind::Ipv6 && packet.layers.protocol == protocol::ICMPV6;
    // Duplicate address detection and MLD precede a host's first address.
    let is_probe = is_unspecified(source) && addresses.is_to_group() && (is_arp || is_icmpv6);
    if !is_probe && !is_peers(source) {
        return drop(drops::UNLISTED_SOURCE);
    }
    if is_icmpv6 {
        match layer4::<u8>(packet).map(|(kind, _)| *kind) {
            Some(icmpv6::ROUTER_ADVERTISEMENT | icmpv6::REDIRECT) => {
                return drop(drops::ROGUE_ROUTER);
            }
            Some(icmpv6::NEIGHBOR_ADVERTISEMENT)
                if !claimed_address(packet).is_some_and(|target| is_peers(target.into())) =>
            {
                return drop(drops::SPOOFED_ND);
            }
            _ => {}
        }
    } else if packet.layers.protocol == protocol::ICMP
        && layer4::<icmp::Header>(packet).is_some_and(|(header, _)| header.kind == ICMP_REDIRECT)
    {
        return drop(drops::ROGUE_ROUTER);
    }
    // The host does not route multicast.
    let is_reachable = is_arp
        || addresses.is_to_group() && std::net::IpAddr::from(destination).is_multicast()
        || sites.find(destination).iter().any(|site| match *site {
            Site::Own => true,
            Site::Peer(port) => sites.is_hub && port != from.id,
        });
    if is_reachable { Continue(()) } else { drop(drops::UNLISTED_DESTINATION) }
}

/// The source and the destination of an IP or ARP packet.
fn ip_addresses(addresses: MacAddresses, packet: &Packet) -> Option<[Address; 2]> {
    match packet.layers.kind {
        Kind::Ipv4 => {
            let (ip, _) = layer3::<ipv4::Header>(packet)?;
            Some([ip.source_address, ip.destination_address].map(Address::v4))
        }
        Kind::Ipv6 => {
            let (ip, _) = layer3::<ipv6::Header>(packet)?;
            let ends = [ip.source_address, ip.destination_address].map(Address::v6);
            // An IPv4-mapped address would match an IPv4 prefix.
            (!ends.iter().any(|address| address.is_v4())).then_some(ends)
        }
        Kind::Arp => {
            let (arp, _) = layer3::<arp::Packet>(packet)?;
            let ends = [arp.sender_protocol_address, arp.target_protocol_address].map(Address::v4);
            (arp.sender_hardware_address.to_u64() == addresses.source).then_some(ends)
        }
        Kind::Other | Kind::Malformed => None,
    }
}
