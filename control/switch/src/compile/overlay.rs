//! Compiles the overlay tables: the underlay, peers' VXLAN tunnels, and the MAC and neighbour
//! entries of endpoints.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use config::overlay_mtu;
use dataplane::ids::{MacAddr, Mtu, PortId, SegmentId};
use dataplane::wire::ipv6;
use model::{Endpoint, MacKey, Model, Network, Peer, Remote, Underlay};
use pipelines::packet::address::Address;
use pipelines::packet::outer::{Ends, Template};
use pipelines::tables::fdb::Key;
use pipelines::tables::host::alias;
use pipelines::tables::maps::Neighbor;
use pipelines::tables::rate_limit::RateLimiter;
use pipelines::tables::sa::Inbound;
use pipelines::tables::{Bars, Port, Role, Tables};

use super::{leave, relocate};
use crate::adjacency::PeerPaths;

/// Broadcast, unknown-unicast and multicast (BUM) frames per second accepted from one peer, and
/// from an overlay endpoint without a limit of its own, since each is replicated to every peer.
pub(super) const MAX_BUM_RATE: u64 = 50_000;

/// The underlay's row, and those of all peers, in which it is.
pub(super) fn put_underlay(tables: &mut Tables, model: &Model, ways: &PeerPaths) {
    let Some(underlay) = &model.underlay else { return };
    *tables.ports.row_mut(underlay.id.index()) = Port {
        role: Role::Underlay(Arc::new(end(underlay, ways))),
        generation: underlay.generation,
        mtu: underlay.mtu,
        ..Port::default()
    };
    for peer in model.peers.values() {
        put_peer(tables, model, ways, peer);
    }
}

pub(super) fn remove_underlay(tables: &mut Tables, underlay: &Underlay) {
    *tables.ports.row_mut(underlay.id.index()) = Port::default();
}

/// This host's end of all tunnels. A socket writes checksums itself.
fn end(underlay: &Underlay, ways: &PeerPaths) -> pipelines::tables::tunnels::Underlay {
    pipelines::tables::tunnels::Underlay {
        id: underlay.id,
        address: underlay.address,
        port: underlay.spec.vxlan_port,
        checksum: underlay.udp_checksum && !ways.are_of_sockets(),
    }
}

/// A peer's row and address, and its place in the floods of its segments.
pub(super) fn put_peer(tables: &mut Tables, model: &Model, ways: &PeerPaths, peer: &Peer) {
    let Some(underlay) = &model.underlay else { return };
    let Some(row) = peer_row(model, ways, underlay, peer) else { return };
    relocate(tables, peer.id, &row.role);
    *tables.ports.row_mut(peer.id.index()) = row;
    peer.spec.addresses().for_each(|address| tables.peers.insert(address.into(), peer.id));
    aliases(peer).for_each(|alias| tables.aliases.insert(alias, peer.id));
    ways.inbound(peer.id).for_each(|association| tables.inbound.insert(Arc::clone(association)));
}

/// Takes out the associations by which no packets come any more.
pub(super) fn close(tables: &mut Tables, ways: &PeerPaths) {
    let is_over = |association: &&Arc<Inbound>| {
        !ways.inbound(association.peer).any(|current| Arc::ptr_eq(current, association))
    };
    let over: Vec<_> = tables.inbound.iter().filter(is_over).map(|old| old.spi).collect();
    over.into_iter().for_each(|spi| _ = tables.inbound.remove(spi));
}

/// `None` where the underlay leaves no room for a packet, and then there are no networks.
fn peer_row(model: &Model, ways: &PeerPaths, underlay: &Underlay, peer: &Peer) -> Option<Port> {
    let numbered = |network: &Arc<Network>| {
        let (segment, vni) = (network.id, network.vni?);
        Some(pipelines::tables::tunnels::Network {
            segment,
            vni,
            sealed: network.spec.is_encrypted(),
        })
    };
    // By any host clients come from outside to what is published, and go back.
    let shared = |network: &&Arc<Network>| peer.segments.contains(&network.id) || network.publishes;
    let mut networks: Vec<_> =
        model.networks.values().filter(shared).filter_map(numbered).collect();
    networks.sort_unstable();
    let template = |macs| {
        let (source, destination) = (underlay.address, peer.spec.address);
        Template::new(&Ends { macs, source, destination, port: underlay.spec.vxlan_port })
    };
    let hops = ways.macs(peer.id).into_iter().filter_map(template).collect();
    let messages = Some(super::snooping::limit(networks.len()));
    let underlay_end = Arc::new(end(underlay, ways));
    let is_sealed = networks.iter().any(|network| network.sealed);
    let path = ways.mtu(peer.id);
    let is_tunnel = ways.sealing(peer.id).is_some_and(|sealing| sealing.iter().any(|sa| sa.tunnel));
    // In tunnel mode the IP header is there twice.
    let again = match underlay.address {
        _ if !is_tunnel || !is_sealed => 0,
        IpAddr::V4(_) => 20,
        IpAddr::V6(_) => 40,
    };
    let tunnel = pipelines::tables::tunnels::Tunnel {
        underlay: underlay_end,
        networks,
        hops,
        sealing: ways.sealing(peer.id).cloned(),
        clear_mtu: inner_mtu(underlay, path, false).filter(|_| is_sealed),
    };
    Some(Port {
        role: Role::Tunnel(Arc::new(tunnel)),
        generation: peer.generation,
        mtu: Mtu::new(inner_mtu(underlay, path, is_sealed)?.bytes().checked_sub(again)?)?,
        bars: Bars::PEER,
        storm: Some(Arc::new(RateLimiter::new(MAX_BUM_RATE))),
        messages,
        ..Port::default()
    })
}

/// What a packet of an overlay may have on its way to a peer: all that the device leaves of its
/// frames, or that is left of a path which was found to carry less.
fn inner_mtu(underlay: &Underlay, path: Option<u16>, sealed: bool) -> Option<Mtu> {
    let path = path.and_then(Mtu::new).map_or(underlay.mtu, |path| path.min(underlay.mtu));
    overlay_mtu(path, underlay.address.is_ipv6(), sealed)
}

pub(super) fn remove_peer(tables: &mut Tables, ways: &PeerPaths, peer: &Peer) {
    leave(tables, peer.id);
    ways.inbound(peer.id).for_each(|association| _ = tables.inbound.remove(association.spi));
    forget_address(tables, peer);
    *tables.ports.row_mut(peer.id.index()) = Port::default();
}

/// Another peer may have its addresses by now.
pub(super) fn forget_address(tables: &mut Tables, peer: &Peer) {
    for address in peer.spec.addresses().map(Address::from) {
        if tables.peers.find(address) == Some(peer.id) {
            tables.peers.remove(address);
        }
    }
    for alias in aliases(peer) {
        if tables.aliases.find(alias) == Some(peer.id) {
            tables.aliases.remove(alias);
        }
    }
}

fn aliases(peer: &Peer) -> impl Iterator<Item = Address> {
    [true, false].into_iter().map(|is_v4| alias(peer.spec.address.into(), is_v4))
}

/// Another network may have the number by now.
pub(super) fn forget_number(tables: &mut Tables, network: &Network) {
    if network.vni.is_some() && tables.vnis.find(network.vni) == Some(network.id) {
        tables.vnis.remove(network.vni);
    }
}

pub(super) fn add_remote(tables: &mut Tables, remote: &Remote) {
    if let Some(key) = Key::new(remote.segment, remote.mac) {
        tables.stations.insert(key, remote.peer);
    }
    add_neighbors(tables, &NeighborOwner::from(remote));
}

/// Its MAC and IP addresses may be those of others by now, which stay.
pub(super) fn remove_remote(tables: &mut Tables, model: &Model, remote: &Remote) {
    remove_neighbors(tables, &NeighborOwner::from(remote));
    let Some(key) = Key::new(remote.segment, remote.mac) else { return };
    match tables.stations.find(key) {
        Some(port) if port == remote.peer => {
            tables.stations.remove(key);
        }
        Some(port) => put_back_neighbors(tables, model, remote.station(), port),
        None => {}
    }
}

/// The neighbours of the endpoint that has a station's address by now, at this port: the one of its
/// link-local address, which is made from that, went with whoever had it before.
pub(super) fn put_back_neighbors(
    tables: &mut Tables,
    model: &Model,
    station: MacKey,
    port: PortId,
) {
    let endpoint = model.residents.get(&station).filter(|endpoint| endpoint.id == port);
    if let Some(endpoint) = endpoint {
        add_neighbors(tables, &NeighborOwner::of(endpoint));
    }
}

/// The MAC and IP addresses of a local or remote endpoint in one network.
pub(super) struct NeighborOwner {
    segment: SegmentId,
    mac: MacAddr,
    addresses: Vec<IpAddr>,
}

impl NeighborOwner {
    /// An endpoint of this host.
    pub(super) fn of(endpoint: &Endpoint) -> Self {
        let addresses = endpoint.addresses.iter().map(ipnet::IpNet::addr);
        Self::new(endpoint.segment, endpoint.mac, addresses)
    }

    fn new(segment: SegmentId, mac: MacAddr, addresses: impl Iterator<Item = IpAddr>) -> Self {
        let link_local: Ipv6Addr = ipv6::link_local(mac);
        Self { segment, mac, addresses: addresses.chain([link_local.into()]).collect() }
    }

    /// None for an endpoint of several networks.
    fn neighbors(&self) -> impl Iterator<Item = Neighbor> {
        let segment = self.segment;
        let addresses = self.addresses.iter().filter(move |_| segment != SegmentId::NONE);
        addresses.map(move |&address| Neighbor { segment, address: address.into() })
    }
}

impl From<&Remote> for NeighborOwner {
    fn from(remote: &Remote) -> Self {
        let addresses = remote.addresses.iter().map(ipnet::IpNet::addr);
        Self::new(remote.segment, remote.mac, addresses)
    }
}

pub(super) fn add_neighbors(tables: &mut Tables, resident: &NeighborOwner) {
    for neighbor in resident.neighbors() {
        tables.neighbors.insert(neighbor, resident.mac);
    }
}

/// What belongs to another station by now stays.
pub(super) fn remove_neighbors(tables: &mut Tables, resident: &NeighborOwner) {
    for neighbor in resident.neighbors() {
        if tables.neighbors.find(neighbor) == Some(resident.mac) {
            tables.neighbors.remove(neighbor);
        }
    }
}
