//! Punts the frames by which a virtual machine gets its addresses or announces its arrival. The
//! verdict names the guest's port.
//!
//! This precedes anti-spoofing and ACLs, because a guest sends those frames before it has an
//! address, or from an IPv6 link-local address that does not follow from its MAC address (RFC
//! 7217).

use std::net::Ipv6Addr;
use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{Egress, Step, Verdict};
use dataplane::wire::{icmpv6, ipv6, mld, protocol, udp};

use super::{anti_spoof, multicast, neighbor};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops::{self, drop};
pub use crate::packet::dhcp::{
    DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DHCP6_CLIENT_PORT, DHCP6_SERVER_PORT,
};
use crate::packet::headers::{layer3, layer4};
use crate::packet::parse::MacAddresses;
use crate::tables::SegmentFlags;
use crate::tables::fdb::Key;
use crate::tables::maps::Neighbor;
use crate::tables::{Features, Tables};

/// The ethertype of RARP (RFC 903), which QEMU broadcasts for a guest that has migrated.
pub const RARP: [u8; 2] = [0x80, 0x35];

/// A port with any of these features has [this ingress step](receive).
pub(crate) const SENDERS: Features = Features::GUEST.or(Features::TRUSTED_DHCP);

/// The offset of the client's MAC address in a DHCP message.
const CHADDR_OFFSET: usize = 28;
/// The start of the MAC address of an IPv6 group (RFC 2464, 7).
const IPV6_GROUP_PREFIX: [u8; 2] = [0x33, 0x33];

/// The ingress step of a guest's port, or of a trusted DHCP server's.
#[inline(never)]
pub(super) fn receive(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    let features = from.port.features;
    if features.has(Features::STANDBY) {
        return Break(multicast::punt(state, from, from.id));
    }
    if features.has(Features::TRUSTED_DHCP) {
        punt_dhcp_reply(state, tables, from, addresses, packet)?;
    }
    if !features.has(Features::GUEST) {
        return Continue(());
    }
    let is_local = addresses.is_to_group() || addresses.destination == from.gateway_mac;
    let needed = match (packet.layers.kind, udp_destination(packet)) {
        (Kind::Ipv4, Some(DHCP_CLIENT_PORT)) | (Kind::Ipv6, Some(DHCP6_CLIENT_PORT))
            if from.port.identity.is_some() && !features.has(Features::TRUSTED_DHCP) =>
        {
            return drop(drops::ROGUE_DHCP);
        }
        _ if !packet.layers.are_plain() => return Continue(()),
        (Kind::Ipv4, Some(DHCP_SERVER_PORT)) => Features::DHCP_SERVER.or(Features::DHCP_SNOOPING),
        (Kind::Ipv6, Some(DHCP6_SERVER_PORT)) => Features::IPV6_SERVER,
        (Kind::Ipv6, None) if is_local && is_router_solicitation(packet) => Features::IPV6_SERVER,
        (Kind::Ipv6, None) => {
            answer_solicitation(tables, from, is_local, packet)?;
            Features::NONE
        }
        (Kind::Other, _) if packet.data().get(12..14) == Some(&RARP) => Features::MOVABLE,
        _ => Features::NONE,
    };
    let is_needed = features.has(needed)
        || features.has(Features::LEARNS_ADDRESSES) && unknown_source(from, packet).is_some();
    if is_needed && port_of(tables, from, addresses.source) == Some(from.id) {
        return Break(multicast::punt(state, from, from.id));
    }
    Continue(())
}

/// The egress of a flood's copy for the control plane. That learns guests' addresses from a router or
/// neighbour advertisement and from duplicate address detection, and answers a LAN's MLD query.
#[inline(always)]
pub(crate) fn discovery_copy(
    state: &WorkerState,
    tables: &Tables,
    segment: SegmentId,
    packet: &Packet,
) -> Option<Egress> {
    if packet.layers.protocol != protocol::ICMPV6 {
        return None;
    }
    discovery_port(state, tables, segment, packet).map(|port| Egress { port, segment })
}

#[inline(never)]
fn discovery_port(
    state: &WorkerState,
    tables: &Tables,
    segment: SegmentId,
    packet: &Packet,
) -> Option<PortId> {
    let host = tables.segment(segment)?.host.as_ref()?.port;
    let (ip, _) = layer3::<ipv6::Header>(packet).filter(|_| packet.layers.kind == Kind::Ipv6)?;
    let from = tables.port(packet.in_port);
    let learns_addresses = tables.segment_has(segment, SegmentFlags::COPIES_DISCOVERY);
    let is_needed = match *layer4::<u8>(packet)?.0 {
        icmpv6::ROUTER_ADVERTISEMENT | icmpv6::NEIGHBOR_ADVERTISEMENT => learns_addresses,
        icmpv6::NEIGHBOR_SOLICITATION => learns_addresses && ip.source().is_unspecified(),
        mld::QUERY => from.features.has(Features::CARD) && tables.lan(segment).is_some(),
        _ => false,
    };
    let is_copied = is_needed
        && packet.layers.are_plain()
        && packet.data().starts_with(&IPV6_GROUP_PREFIX)
        && from.messages.as_ref()?.admits(state.now);
    is_copied.then_some(host)
}

/// Punts a reply of the LAN's DHCP server to a guest whose lease heddle has to know.
#[inline(always)]
pub(super) fn punt_dhcp_reply(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Step {
    if udp_destination(packet) == Some(DHCP_CLIENT_PORT)
        && let Some(port) = snooped_client(tables, from, addresses, packet)
    {
        return Break(multicast::punt(state, from, port));
    }
    Continue(())
}

#[cold]
fn snooped_client(
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Option<PortId> {
    let mut client = addresses.destination;
    if addresses.is_to_group() {
        let (_, message) = layer4::<udp::Header>(packet)?;
        client = MacAddr(*message.get(CHADDR_OFFSET..)?.first_chunk()?).to_u64();
    }
    let port = port_of(tables, from, client)?;
    let is_snooped = tables.port(port).features.has(Features::DHCP_SNOOPING);
    (is_snooped && packet.layers.kind == Kind::Ipv4).then_some(port)
}

/// Answers a neighbour solicitation that anti-spoofing might drop: one for the gateway from any
/// address, and one for an endpoint from an unknown link-local address.
fn answer_solicitation(
    tables: &Tables,
    from: &Origin<'_>,
    is_local: bool,
    packet: &mut Packet,
) -> Step {
    let Some(address) = neighbor::target_address(packet) else { return Continue(()) };
    let gateway = from.gateway.filter(|gateway| is_local && gateway.owns(address.into()));
    let endpoint_mac = || {
        unknown_source(from, packet).filter(Ipv6Addr::is_unicast_link_local)?;
        let mac = tables.neighbors.find(Neighbor { segment: from.segment, address })?;
        let port = port_of(tables, from, mac.to_u64()).filter(|port| *port != from.id)?;
        from.port.isolation.between(tables.port(port).isolation).is_none().then_some(mac)
    };
    let answer = match gateway {
        Some(gateway) => Some((gateway.mac, icmpv6::ROUTER)),
        None => endpoint_mac().map(|mac| (mac, 0)),
    };
    match answer.and_then(|(mac, flags)| neighbor::reply_solicitation(mac, flags, packet)) {
        Some(()) => Break(Verdict::Reply(Egress { port: from.id, segment: from.segment })),
        None => Continue(()),
    }
}

/// The IPv6 source address of a packet that anti-spoofing would drop for it.
#[inline(always)]
fn unknown_source(from: &Origin<'_>, packet: &Packet) -> Option<Ipv6Addr> {
    let identity = from.port.identity.as_ref().filter(|_| packet.layers.kind == Kind::Ipv6)?;
    let source = layer3::<ipv6::Header>(packet)?.0.source();
    (!source.is_unspecified() && !anti_spoof::is_valid_source(identity, source, packet))
        .then_some(source)
}

fn port_of(tables: &Tables, from: &Origin<'_>, mac: u64) -> Option<PortId> {
    tables.static_macs.find(Key::of_word(from.segment, mac)?)
}

#[inline(always)]
fn udp_destination(packet: &Packet) -> Option<u16> {
    if packet.layers.protocol != protocol::UDP {
        return None;
    }
    layer4::<udp::Header>(packet).map(|(udp, _)| udp.destination_port.get())
}

fn is_router_solicitation(packet: &Packet) -> bool {
    packet.layers.protocol == protocol::ICMPV6
        && layer4::<u8>(packet).is_some_and(|(kind, _)| *kind == icmpv6::ROUTER_SOLICITATION)
}
