//! Routed links: overlays through whose port of kind `host` the kernel routes between sites.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::wire::ipv6;
use ipnet::IpNet;
use pipelines::tables::policy::{Site, Sites};

use crate::objects::{Endpoint, Model, Network, Peer};

/// One routed link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutedLink {
    /// The link's network.
    pub network: Arc<Network>,
    /// The host's port.
    pub port: Arc<Endpoint>,
    /// All peers of the network, in the order of its `peers`.
    pub peers: Vec<LinkPeer>,
    /// The addresses that each peer may use and reach.
    pub sites: Sites,
}

/// A peer in the network of a routed link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkPeer {
    /// The peer.
    pub peer: Arc<Peer>,
    /// Its link addresses that are in the subnets of the host's port. Without any, nothing passes.
    pub addresses: Vec<IpAddr>,
    /// The MAC address of its port, which follows from its link addresses.
    pub mac: MacAddr,
    /// Whether another peer lists one of its subnets. The first one that is alive gets the packets.
    pub has_alternative: bool,
}

impl RoutedLink {
    /// The link's segment.
    pub fn segment(&self) -> SegmentId {
        self.network.id
    }

    /// The name of the host's device.
    pub fn device(&self) -> &str {
        self.port.spec.device.name().unwrap_or_default()
    }

    /// The subnets that the port lists, except a default route.
    pub fn own_subnets(&self) -> impl Iterator<Item = IpNet> + Clone {
        self.port.spec.subnets.iter().copied().filter(|subnet| subnet.prefix_len() > 0)
    }

    /// Whether the port lists the default route of an IP version, and so lets the peers out.
    pub fn is_exit(&self, is_v4: bool) -> bool {
        let mut subnets = self.port.spec.subnets.iter();
        subnets.any(|subnet| subnet.prefix_len() == 0 && subnet.addr().is_ipv4() == is_v4)
    }

    /// Whether the kernel has to forward packets of an IP version.
    pub fn forwards(&self, is_v4: bool) -> bool {
        let relayed =
            self.peers.iter().flat_map(LinkPeer::routes).filter(|_| self.network.spec.hub);
        let mut subnets = self.port.spec.subnets.iter().copied().chain(relayed.map(|it| it.0));
        subnets.any(|subnet| subnet.addr().is_ipv4() == is_v4)
    }

    /// The peer whose site has an address. The longest prefix decides.
    pub fn peer_with(&self, address: IpAddr) -> Option<&LinkPeer> {
        let (length, peer) = self.longest_route(address)?;
        self.longest_own_prefix(address).is_none_or(|own| own < length).then_some(peer)
    }

    /// Whether the peers may reach an address as one of this site's.
    pub fn is_own(&self, address: IpAddr) -> bool {
        self.longest_own_prefix(address).is_some() && self.peer_with(address).is_none()
    }

    /// The host's address on the link, in the IP version of `destination`.
    pub fn source_for(&self, destination: IpAddr) -> Option<IpAddr> {
        self.port.addresses.iter().map(IpNet::addr).find(|it| it.is_ipv4() == destination.is_ipv4())
    }

    fn longest_route(&self, address: IpAddr) -> Option<(u8, &LinkPeer)> {
        // Of equal prefixes, the first peer's counts.
        let routes =
            self.peers.iter().rev().flat_map(|peer| peer.routes().map(move |it| (it.0, peer)));
        let matches = routes.filter(|(prefix, _)| prefix.contains(&address));
        matches.map(|(prefix, peer)| (prefix.prefix_len(), peer)).max_by_key(|(length, _)| *length)
    }

    fn longest_own_prefix(&self, address: IpAddr) -> Option<u8> {
        let addresses = self.port.addresses.iter().map(|own| IpNet::from(own.addr()));
        let prefixes = self.port.spec.subnets.iter().copied().chain(addresses);
        prefixes.filter(|prefix| prefix.contains(&address)).map(|it| it.prefix_len()).max()
    }

    fn of(model: &Model, port: &Arc<Endpoint>) -> Option<Self> {
        let network = model.networks.get(&port.spec.network).filter(|it| it.vni.is_some())?;
        let peers = || model.peers.values().filter(|peer| peer.segments.contains(&network.id));
        let mut owner_counts = HashMap::<_, usize>::new();
        for subnet in peers().flat_map(|peer| &peer.spec.subnets) {
            *owner_counts.entry(subnet).or_default() += 1;
        }
        let to_link_peer = |peer: &Arc<Peer>| {
            let all = || peer.spec.link_addresses.iter().copied();
            let is_on_link = |ip: &IpAddr| {
                port.addresses.iter().any(|own| own.contains(ip) && own.addr() != *ip)
            };
            LinkPeer {
                peer: Arc::clone(peer),
                addresses: all().filter(is_on_link).collect(),
                mac: network.spec.default_mac(all, &peer.spec.name),
                has_alternative: peer.spec.subnets.iter().any(|subnet| owner_counts[subnet] > 1),
            }
        };
        let mut peers = Vec::from_iter(peers().map(to_link_peer));
        let places = HashMap::<_, _>::from_iter(network.spec.peers.iter().zip(0_usize..));
        peers.sort_by_key(|it| places.get(&it.peer.spec.name).copied().unwrap_or(usize::MAX));
        let is_routed =
            !port.spec.subnets.is_empty() || peers.iter().any(|it| !it.addresses.is_empty());
        let sites = is_routed.then(|| sites_of(network, port, &peers))?;
        Some(Self { network: Arc::clone(network), port: Arc::clone(port), peers, sites })
    }
}

fn sites_of(network: &Network, port: &Endpoint, peers: &[LinkPeer]) -> Sites {
    let link_local = |mac: MacAddr| IpNet::from(IpAddr::from(ipv6::link_local(mac)));
    let of_peers = peers.iter().filter(|peer| !peer.addresses.is_empty()).flat_map(|peer| {
        let prefixes = peer.routes().map(|(prefix, _)| prefix).chain([link_local(peer.mac)]);
        prefixes.map(|prefix| (prefix, Site::Peer(peer.peer.id)))
    });
    let addresses = port.addresses.iter().map(|own| IpNet::from(own.addr()));
    let own = port.spec.subnets.iter().copied().chain(addresses).chain([link_local(port.mac)]);
    let prefixes = of_peers.chain(own.map(|prefix| (prefix, Site::Own)));
    let prefixes = prefixes.map(|(prefix, site)| ((prefix.network(), prefix.prefix_len()), site));
    Sites::new(network.id, network.spec.hub, prefixes)
}

impl LinkPeer {
    /// The prefixes that are routed to the peer, each with its next hop.
    pub fn routes(&self) -> impl Iterator<Item = (IpNet, IpAddr)> {
        let subnets = self.peer.spec.subnets.iter().filter_map(|subnet| {
            let hop = self.addresses.iter().find(|ip| ip.is_ipv4() == subnet.addr().is_ipv4())?;
            Some((*subnet, *hop))
        });
        subnets.chain(self.addresses.iter().map(|&address| (address.into(), address)))
    }
}

impl Model {
    /// The routed links. Only a full plan changes them.
    pub fn routed_links(&self) -> &[RoutedLink] {
        &self.routed_links
    }

    /// Reorders the peers of each link, for a simulation of the routes that are in use.
    pub fn reorder_link_peers(&mut self, order: impl Fn(&RoutedLink) -> Vec<&LinkPeer>) {
        for link in Arc::make_mut(&mut self.routed_links) {
            link.peers = order(link).into_iter().cloned().collect();
        }
    }

    /// The default routes among the peers' subnets.
    pub fn default_routes_of_peers(&self) -> impl Iterator<Item = IpNet> {
        let subnets = self.peers.values().flat_map(|peer| &peer.spec.subnets);
        subnets.copied().filter(|subnet| subnet.prefix_len() == 0)
    }

    /// Whether a link's port lists an address of a network's subnets, or one of its VIPs.
    pub fn is_listed(&self, network: &Network) -> bool {
        self.routed_links.iter().flat_map(RoutedLink::own_subnets).any(|listed| {
            let mut subnets = network.spec.subnets.iter().map(|subnet| subnet.prefix);
            let mut vips = self.services_of(network.id).flat_map(|service| &service.vips);
            subnets.any(|subnet| subnet.contains(&listed) || listed.contains(&subnet))
                || vips.any(|vip| listed.contains(vip))
        })
    }

    /// Finds the routed links, after the peers and the ports are planned.
    pub(crate) fn index_routed_links(&mut self) {
        let ports = self.members().filter(|endpoint| endpoint.spec.is_host());
        let mut links = Vec::<RoutedLink>::new();
        for link in ports.filter_map(|port| RoutedLink::of(self, port)) {
            if links.iter().all(|other| other.segment() != link.segment()) {
                links.push(link);
            }
        }
        for link in &links {
            self.mark_routed(&link.network.spec.name);
        }
        self.routed_links = Arc::new(links);
    }
}
