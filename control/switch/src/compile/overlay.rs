//! Compiles the overlay tables: the underlay, peers' VXLAN tunnels, and the MAC and neighbour
//! entries of endpoints.

use std::net::IpAddr;
use std::sync::Arc;

use base::hash::fnv1a;
use config::overlay_mtu;
use dataplane::ids::{Mtu, PortId, SegmentId};
use dataplane::wire::ipv6;
use ipnet::IpNet;
use model::objects::{Model, Network, Peer};
use model::{MacKey, Remote, Underlay};
use pipelines::packet::address::Address;
use pipelines::packet::outer::{Ends, Template};
use pipelines::tables::fdb::Key;
use pipelines::tables::host::alias;
use pipelines::tables::maps::Neighbor;
use pipelines::tables::rate_limit::RateLimiter;
use pipelines::tables::sa::Inbound;
use pipelines::tables::{Features, Isolation, Port, Role, Tables, tunnels};

use super::{routed_links, set_port};
use crate::adjacency::PeerPaths;

/// The limit on broadcast, unknown-unicast and multicast (BUM) frames per second from one peer. It
/// is also the default for overlay endpoints, because each of their BUM frames is replicated to
/// every peer.
pub(super) const MAX_BUM_RATE: u64 = 50_000;

/// Writes the underlay's row, and the rows of all peers, which refer to it.
pub(super) fn put_underlay(tables: &mut Tables, model: &Model, paths: &PeerPaths) {
    let Some(underlay) = &model.underlay else { return };
    *tables.ports.row_mut(underlay.id.index()) = Port {
        role: Role::Underlay(local_vtep(underlay, underlay.address, paths)),
        features: Features::NONE.with(Features::ANY_ADDRESS, model.answers_any_address),
        generation: underlay.generation,
        mtu: underlay.mtu,
        ..Port::default()
    };
    for peer in model.peers.values() {
        put_peer(tables, model, paths, peer);
    }
}

/// This host's tunnel endpoint (VTEP). The pipeline computes no UDP checksum if kernel sockets send
/// the packets.
fn local_vtep(underlay: &Underlay, address: IpAddr, paths: &PeerPaths) -> Arc<tunnels::Underlay> {
    let id = underlay.id;
    let port = underlay.spec.vxlan_port;
    let checksum = underlay.udp_checksum && !paths.uses_kernel_routing();
    Arc::new(tunnels::Underlay { id, address, port, checksum })
}

/// Writes a peer's row, addresses and inbound SAs, and its segment membership for flooding.
pub(super) fn put_peer(tables: &mut Tables, model: &Model, paths: &PeerPaths, peer: &Peer) {
    let Some(underlay) = &model.underlay else { return };
    let Some(row) = peer_row(model, paths, underlay, peer) else { return };
    set_port(tables, peer.id, row);
    for address in peer.addresses() {
        tables.peers.insert(address.into(), peer.id);
    }
    for alias in alias_addresses(peer) {
        tables.aliases.insert(alias, peer.id);
    }
    for sa in paths.inbound(peer.id) {
        tables.inbound.insert(Arc::clone(sa));
    }
}

pub(super) fn remove_stale_sas(tables: &mut Tables, paths: &PeerPaths) {
    let is_stale =
        |sa: &&Arc<Inbound>| !paths.inbound(sa.peer).any(|current| Arc::ptr_eq(current, sa));
    let stale_spis: Vec<_> = tables.inbound.iter().filter(is_stale).map(|old| old.spi).collect();
    for spi in stale_spis {
        tables.inbound.remove(spi);
    }
}

/// Builds a peer's row in the port table. `None` if the underlay's MTU is too small for any inner
/// packet, so that no overlay exists.
fn peer_row(model: &Model, paths: &PeerPaths, underlay: &Underlay, peer: &Peer) -> Option<Port> {
    let tunnel_network = |network: &Arc<Network>| {
        let segment = network.id;
        let vni = network.vni?;
        let encrypted = network.spec.is_encrypted();
        Some(tunnels::Network { segment, vni, encrypted })
    };
    let is_member = paths.is_cluster_member(&peer.spec.name);
    let is_peer_network = |network: &&Arc<Network>| network.is_shared_with(peer, is_member);
    let mut networks: Vec<_> =
        model.networks.values().filter(is_peer_network).filter_map(tunnel_network).collect();
    // Only encrypted traffic follows a peer to an address that is not its configured one.
    let destination = paths.address(peer);
    networks.retain(|network| network.encrypted || destination == peer.known_address());
    networks.sort_unstable();
    let source = paths.local_address(model, peer.id)?;
    let outer_headers = |macs| {
        let destination = destination?;
        Template::new(&Ends { macs, source, destination, port: underlay.spec.vxlan_port })
    };
    let hops = paths.macs(peer.id).into_iter().filter_map(outer_headers).collect();
    let message_limit = Some(super::snooping::message_limiter(networks.len()));
    let is_encrypted = networks.iter().any(|network| network.encrypted);
    let lacks_keys = paths.outbound_sas(peer.id).is_none()
        && is_encrypted
        && networks.iter().all(|network| network.encrypted);
    let path_mtu = paths.mtu(peer.id);
    let is_tunnel_mode =
        paths.outbound_sas(peer.id).is_some_and(|sealing| sealing.iter().any(|sa| sa.tunnel));
    // Tunnel mode adds a second IP header.
    let tunnel_header_bytes = match source {
        _ if !is_tunnel_mode || !is_encrypted => 0,
        IpAddr::V4(_) => 20,
        IpAddr::V6(_) => 40,
    };
    let tunnel = tunnels::Tunnel {
        underlay: local_vtep(underlay, source, paths),
        networks,
        hops,
        sealing: paths.outbound_sas(peer.id).cloned(),
        clear_mtu: inner_mtu(underlay, source, path_mtu, false).filter(|_| is_encrypted),
        alias: alias(identifying_address(peer), true),
    };
    let mtu = inner_mtu(underlay, source, path_mtu, is_encrypted)?.bytes();
    let with_endpoints =
        model.networks.values().filter(|network| peer.segments.contains(&network.id));
    Some(Port {
        role: Role::Tunnel(Arc::new(tunnel)),
        generation: peer.generation,
        mtu: Mtu::new(mtu.checked_sub(tunnel_header_bytes)?)?,
        isolation: Isolation::PEER,
        features: Features::NONE
            .with(Features::LEARNING_PEER, is_member)
            .with(Features::NO_CARRIER, destination.is_none() || lacks_keys)
            .with(Features::ANY_VXLAN_PORT, paths.negotiated_sas(peer.id).is_some())
            .with(Features::SPOKE, paths.spokes.contains(&peer.id)),
        policy: routed_links::peer_policy(model, peer),
        mac_limit: with_endpoints
            .map(|network| mac_limit(model, network))
            .fold(0, u32::saturating_add),
        storm: Some(Arc::new(RateLimiter::new(MAX_BUM_RATE))),
        messages: message_limit,
        ..Port::default()
    })
}

/// What a network adds to the number of MAC addresses that are learned from each of its peers.
fn mac_limit(model: &Model, network: &Network) -> u32 {
    if model.has_only_known_macs(network) { 0 } else { network.spec.mac_limit }
}

/// The overlay MTU towards a peer, limited by the underlay device and by the discovered path MTU.
fn inner_mtu(
    underlay: &Underlay,
    source: IpAddr,
    path_mtu: Option<u16>,
    is_encrypted: bool,
) -> Option<Mtu> {
    let path_mtu =
        path_mtu.and_then(Mtu::new).map_or(underlay.mtu, |path_mtu| path_mtu.min(underlay.mtu));
    overlay_mtu(path_mtu, source.is_ipv6(), is_encrypted)
}

pub(super) fn remove_peer(tables: &mut Tables, paths: &PeerPaths, peer: &Peer) {
    set_port(tables, peer.id, Port::default());
    for sa in paths.inbound(peer.id) {
        tables.inbound.remove(sa.spi);
    }
    remove_addresses(tables, peer);
}

/// Removes a peer's addresses from the lookup table, except those that now belong to another peer.
pub(super) fn remove_addresses(tables: &mut Tables, peer: &Peer) {
    for address in peer.addresses().map(Address::from) {
        if tables.peers.find(address) == Some(peer.id) {
            tables.peers.remove(address);
        }
    }
    for alias in alias_addresses(peer) {
        if tables.aliases.find(alias) == Some(peer.id) {
            tables.aliases.remove(alias);
        }
    }
}

fn alias_addresses(peer: &Peer) -> [Address; 2] {
    [true, false].map(|is_v4| alias(identifying_address(peer), is_v4))
}

/// A peer's configured address, or else one that follows from its name.
fn identifying_address(peer: &Peer) -> Address {
    let of_name = || Address::from_words([u64::MAX, fnv1a(peer.spec.name.bytes())]);
    peer.known_address().map_or_else(of_name, Address::from)
}

/// Removes a network's VNI from the lookup table, unless it now belongs to another network.
pub(super) fn remove_vni(tables: &mut Tables, network: &Network) {
    if network.vni.is_some() && tables.vnis.find(network.vni) == Some(network.id) {
        tables.vnis.remove(network.vni);
    }
}

pub(super) fn add_remote(tables: &mut Tables, remote: &Remote) {
    if let Some(key) = Key::new(remote.segment, remote.mac) {
        tables.static_macs.insert(key, remote.peer);
    }
    add_neighbors(tables, (remote.segment, remote.mac), &remote.addresses);
}

pub(super) fn remove_remote(tables: &mut Tables, model: &Model, remote: &Remote) {
    remove_mac_entries(tables, model, (remote.segment, remote.mac), &remote.addresses, remote.peer);
}

/// Removes the MAC and neighbour entries of an endpoint behind `port`, except those that now belong
/// to another endpoint.
pub(super) fn remove_mac_entries(
    tables: &mut Tables,
    model: &Model,
    mac_key: MacKey,
    addresses: &[IpNet],
    port: PortId,
) {
    for neighbor in neighbor_keys(mac_key, addresses) {
        if tables.neighbors.find(neighbor) == Some(mac_key.1) {
            tables.neighbors.remove(neighbor);
        }
    }
    let Some(key) = Key::new(mac_key.0, mac_key.1) else { return };
    let current_port = tables.static_macs.find(key);
    if current_port == Some(port) {
        tables.static_macs.remove(key);
    } else if let Some(new) =
        model.endpoints_by_mac.get(&mac_key).filter(|new| Some(new.id) == current_port)
    {
        // An earlier change in this batch gave the MAC address to another endpoint. Restore that
        // endpoint's neighbour entries, since the entry for the link-local address was removed
        // above.
        add_neighbors(tables, (new.segment, new.mac), &new.addresses);
    }
}

pub(super) fn add_neighbors(tables: &mut Tables, owner: MacKey, addresses: &[IpNet]) {
    for neighbor in neighbor_keys(owner, addresses) {
        tables.neighbors.insert(neighbor, owner.1);
    }
}

/// The neighbour table keys of an endpoint: its addresses and its link-local address. A trunk has
/// none, as it has no single segment.
fn neighbor_keys((segment, mac): MacKey, addresses: &[IpNet]) -> impl Iterator<Item = Neighbor> {
    let addresses = addresses.iter().map(IpNet::addr).chain([ipv6::link_local(mac).into()]);
    let addresses = addresses.filter(move |_| segment != SegmentId::NONE);
    addresses.map(move |address| Neighbor { segment, address: address.into() })
}
