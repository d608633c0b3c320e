//! VXLAN decapsulation: checks and strips the outer headers, propagates ECN, and verifies that the
//! source belongs to the peer.

use std::net::IpAddr;
use std::ops::ControlFlow::{Break, Continue};

use dataplane::drops::{NO_HOST_STACK, Reason};
use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::{Kind, Packet};
use dataplane::offload::{Checksum, Offload};
use dataplane::pipeline::{Step, Trace};
use dataplane::wire::greeting::Greeting;
use dataplane::wire::{arp, ipv4, ipv6, partial};

use super::routed;
use crate::bridge::{anti_spoof, lan, multicast};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops::drop;
use crate::gateway::host_port;
use crate::nat::published;
use crate::observe::trace::TraceEvent;
use crate::packet::address::{Address, is_unspecified};
use crate::packet::class::{self, ECN};
use crate::packet::headers::layer3;
use crate::packet::outer::{self, Decap};
use crate::packet::parse::{self, MacAddresses};
use crate::tables::fdb::Key;
use crate::tables::maps::Neighbor;
use crate::tables::tunnels::Underlay;
use crate::tables::{Features, Role, Tables};
use crate::{bridge, drops, ipsec};

/// Decapsulates a peer's frame, and checks that its source is one of the peer's endpoints. Drops
/// packets that are not from a peer.
#[inline(never)]
pub fn enter<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    decap::<T>(state, tables, from, packet)?;
    check_source::<T>(state, tables, from, addresses, packet)
}

#[inline(always)]
fn decap<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    let Some((underlay, was_encrypted)) = underlay_of(tables, packet.in_port) else {
        return drop(drops::NOT_TUNNELED);
    };
    let address = underlay.address;
    let port = underlay.port;
    let outer = match Decap::of(packet.data(), packet.offload, address, port) {
        Ok(outer) => outer,
        Err(drops::NOT_TUNNELED) if was_encrypted && accepts_any_port(from) => {
            match at_any_port(address, packet) {
                Ok(outer) => outer,
                Err(reason) => return drop(reason),
            }
        }
        // Decryption is skipped if there are no inbound SAs, so ESP packets arrive here.
        Err(drops::NOT_TUNNELED) if ipsec::is_esp(address, packet) => {
            return drop(drops::UNKNOWN_SPI);
        }
        Err(reason) => return drop(reason),
    };
    if !matches!(from.port.role, Role::Tunnel(_)) || from.segment == SegmentId::NONE {
        let is_known_peer = was_encrypted || tables.peers.find(outer.source).is_some();
        return drop(if is_known_peer { drops::UNKNOWN_VNI } else { drops::UNKNOWN_PEER });
    }
    if from.encrypted && !was_encrypted {
        return drop(drops::CLEARTEXT);
    }
    packet.in_port = from.id;
    packet.offload = match packet.offload.checksum {
        Checksum::Partial => inner_offload(packet, outer.len),
        _ => Offload::PLAIN,
    };
    if strip_outer_headers(packet, outer).is_none() {
        return drop(drops::MALFORMED);
    }
    state.notify_observers::<T>(|observers, now| observers.unwrapped(packet, now));
    parse::complete(packet)?;
    if propagate_ecn(outer.class, packet).is_none() {
        return drop(drops::CONGESTED);
    }
    let vni = outer.vni;
    let segment = from.segment;
    let tunnel = from.id;
    state.trace::<T>(|| TraceEvent::Decapsulated { tunnel, vni, segment });
    Continue(())
}

/// Whether the UDP port of the peer's decrypted packets may differ from this host's.
#[inline(always)]
pub(crate) fn accepts_any_port(from: &Origin<'_>) -> bool {
    from.port.features.has(Features::ANY_VXLAN_PORT)
}

#[inline(never)]
fn at_any_port(address: IpAddr, packet: &Packet) -> Result<Decap, Reason> {
    let port = outer::destination_port(packet.data()).ok_or(drops::NOT_TUNNELED)?;
    Decap::of(packet.data(), packet.offload, address, port)
}

/// The underlay configuration for packets from `port`, and whether they were decrypted; `None` if
/// the port carries no tunnels.
#[inline(always)]
pub(crate) fn underlay_of(tables: &Tables, port: PortId) -> Option<(&Underlay, bool)> {
    match &tables.port(port).role {
        Role::Underlay(underlay) => Some((underlay, false)),
        // Decryption (`ipsec`) has already changed the ingress port to the peer's tunnel port.
        Role::Tunnel(tunnel) => Some((&tunnel.underlay, true)),
        _ => None,
    }
}

/// Rebases a packet's offload metadata onto its inner frame, which starts `outer` bytes in. A
/// kernel peer on the same hypervisor sends inner packets with partial checksums, and a VXLAN
/// device also merges segments into GSO packets.
#[cold]
#[inline(never)]
fn inner_offload(packet: &Packet, outer: u8) -> Offload {
    let inner = packet.data().get(outer.into()..).unwrap_or_default();
    let csum_start = packet.offload.csum_start.checked_sub(outer.into());
    let offload = csum_start.map(|csum_start| Offload { csum_start, ..packet.offload });
    offload.filter(|&offload| partial::is_in_place(inner, offload)).unwrap_or(Offload::PLAIN)
}

/// Strips the outer headers, and any padding after the datagram. `None` if the packet is too short,
/// which [`Decap::of`] has excluded.
#[inline(always)]
fn strip_outer_headers(packet: &mut Packet, outer: Decap) -> Option<()> {
    packet.pull_front(outer.len.into())?;
    packet.layers.outer = 0;
    let inner_len = usize::from(outer.inner);
    if packet.len() != inner_len {
        if !packet.set_len(packet.len().min(inner_len)) {
            return None;
        }
        packet.layers = parse::parse(packet.data());
    }
    Some(())
}

/// Drops a frame with a source address that its peer may not use.
#[inline(always)]
fn check_source<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Step {
    if let Some(policy) = &from.port.policy
        && let Some(sites) = routed::sites_of(policy, from)
        && !is_control_frame(addresses, packet)
    {
        return routed::check(tables, (from, sites), addresses, packet);
    }
    if is_from_peer_endpoint(tables, from, addresses, packet) {
        return Continue(());
    }
    check_other_source::<T>(state, tables, from, addresses, packet)
}

/// Whether a frame is a notice or a reachability probe, which are never forwarded.
#[cold]
fn is_control_frame(addresses: MacAddresses, packet: &Packet) -> bool {
    addresses.destination == lan::NOTICE_GROUP.to_u64()
        || addresses.source == multicast::SNOOPING_MAC.to_u64()
            && Greeting::of(packet.data()).is_some()
}

/// Whether the source MAC address is one of the peer's endpoints in the segment and, with
/// anti-spoofing, the source IP address is that endpoint's.
#[inline(always)]
fn is_from_peer_endpoint(
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> bool {
    let Some(key) = Key::of_word(from.segment, addresses.source) else { return false };
    let source_ip = match packet.layers.kind {
        Kind::Ipv4 => layer3::<ipv4::Header>(packet).map(|(ip, _)| Address::v4(ip.source_address)),
        Kind::Ipv6 => layer3::<ipv6::Header>(packet).map(|(ip, _)| Address::v6(ip.source_address)),
        Kind::Arp => layer3::<arp::Packet>(packet)
            .filter(|(arp, _)| arp.sender_hardware_address.to_u64() == addresses.source)
            .map(|(arp, _)| Address::v4(arp.sender_protocol_address)),
        Kind::Other | Kind::Malformed => Some(Address::UNSPECIFIED),
    };
    is_peer_endpoint(tables, from, key, source_ip)
}

/// Whether a MAC address belongs to one of the peer's endpoints, and that endpoint owns
/// `source_ip`. A `source_ip` of `None` is invalid.
///
/// One lookup instead of two would save 22 % of a decapsulation's time with 1,000 remotes. It would
/// need a second copy of the neighbour table with each entry's port, since the type of
/// [`Tables::neighbors`] is released.
#[inline(always)]
pub(crate) fn is_peer_endpoint(
    tables: &Tables,
    from: &Origin<'_>,
    key: Key,
    source_ip: Option<Address>,
) -> bool {
    if tables.static_macs.find(key) != Some(from.id) {
        return false;
    }
    let Some(address) = source_ip.filter(|_| from.guarded) else { return !from.guarded };
    let owner_mac = tables.neighbors.find(Neighbor { segment: from.segment, address });
    owner_mac.is_some_and(|mac| mac.to_u64() == key.mac_word()) || is_unspecified(address)
}

/// Handles a peer's frame whose source is not one of its endpoints. Its kernel's frames, relayed
/// ones and snooped IGMP and MLD pass; reachability probes and notices are punted; the rest is
/// learned where that is on, and dropped elsewhere.
#[cold]
#[inline(never)]
fn check_other_source<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Step {
    let Some(key) = Key::of_word(from.segment, addresses.source) else {
        return drop(drops::GROUP_SOURCE);
    };
    if addresses.source == multicast::SNOOPING_MAC.to_u64() && Greeting::of(packet.data()).is_some()
    {
        let Some(host) = from.host else { return drop(NO_HOST_STACK) };
        return Break(multicast::punt(state, from, host.port));
    }
    if addresses.destination == lan::NOTICE_GROUP.to_u64() {
        return Break(lan::punt_notice(state, from));
    }
    let owner_port = tables.static_macs.find(key).filter(|_| addresses.source != from.gateway_mac);
    let is_endpoint = owner_port == Some(from.id);
    let is_allowed_snooping =
        if is_endpoint { multicast::is_heard } else { multicast::is_of_switch };
    let is_relayed = addresses.source == published::RELAY_MAC.to_u64() && from.services.is_some();
    let is_from_kernel = addresses.source == from.gateway_mac
        && matches!(packet.layers.kind, Kind::Ipv4 | Kind::Ipv6)
        && host_port::allows_remote_kernel(tables, from);
    if is_relayed || is_from_kernel || is_allowed_snooping(tables, from.segment, addresses, packet)
    {
        return Continue(());
    }
    let is_reserved = addresses.source == from.gateway_mac || bridge::reserved::contains(key.mac());
    if owner_port.is_none() && !is_reserved && bridge::learns_on(tables, from, from.port) {
        anti_spoof::check_lan_claim(tables, from, addresses, packet)?;
        return bridge::learn_source::<T>(state, tables, from, key);
    }
    if !is_endpoint {
        state.record_duplicate(bridge::misplaced(key, from, owner_port));
    }
    drop(drops::SPOOFED_REMOTE)
}

/// Explicit congestion notification (RFC 3168, 5).
const NOT_ECT: u8 = 0b00;
const ECT_1: u8 = 0b01;
const ECT_0: u8 = 0b10;
const CE: u8 = 0b11;

/// Copies congestion marks from the outer header to the inner one (RFC 6040, 4.2). `None` if the
/// packet has to be dropped instead.
#[inline(always)]
fn propagate_ecn(outer: u8, packet: &mut Packet) -> Option<()> {
    if signals_congestion(outer) { mark_congestion(outer, packet) } else { Some(()) }
}

/// Whether the outer header's ECN bits may have to be propagated to the inner header.
#[inline(always)]
pub(crate) fn signals_congestion(outer: u8) -> bool {
    matches!(outer & ECN, ECT_1 | CE)
}

#[cold]
fn mark_congestion(outer: u8, packet: &mut Packet) -> Option<()> {
    let inner_class = class::of(packet);
    let new_class = match (outer & ECN, inner_class & ECN) {
        (CE, NOT_ECT) if matches!(packet.layers.kind, Kind::Ipv4 | Kind::Ipv6) => return None,
        (CE, _) => inner_class | CE,
        (ECT_1, ECT_0) => inner_class & !ECN | ECT_1,
        _ => inner_class,
    };
    // Fails only for non-IP frames, which have no ECN field.
    let _ = class::set(packet, new_class);
    Some(())
}
