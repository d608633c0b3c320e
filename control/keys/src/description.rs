//! What static peers tell each other about their link in a key exchange, and how the two ends differ.
//!
//! A description has only numbers and addresses, and only those of the networks that both hosts
//! share. A hub does not name the subnets that it relays: it answers which of the subnets that the
//! peer routes to it lead nowhere.

use std::collections::BTreeMap;
use std::net::IpAddr;

use config::Fingerprint;
use ipnet::IpNet;
use model::RoutedLink;
use model::objects::{Model, Peer};
use serde::{Deserialize, Serialize};

use crate::PeerId;

/// The most networks, subnets and addresses of a description. A larger link is not described.
const MAX_ITEMS: usize = 256;
/// The most differences that are reported for one peer.
const MAX_DIFFERENCES: usize = 16;

/// This host's side of its links.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Links {
    by_peer: BTreeMap<PeerId, Description>,
    /// By VNI, the destinations that this host accepts from a routed link: sorted and disjoint.
    served: BTreeMap<u32, Vec<IpNet>>,
}

/// One host's view of its link to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Description {
    /// The host's newest fingerprint. It differs from the one in use while its key is replaced.
    pub(crate) fingerprint: Fingerprint,
    vxlan_port: u16,
    networks: Vec<SharedNetwork>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct SharedNetwork {
    vni: u32,
    is_encrypted: bool,
    /// The host's port on a routed link.
    own: Site,
    /// The host's entry for its peer.
    peer: Site,
    /// The subnets that the peer routes to the host, and of which the host accepts no part.
    unserved: Vec<IpNet>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Site {
    addresses: Vec<IpAddr>,
    subnets: Vec<IpNet>,
}

/// One end of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// This host.
    Local,
    /// The peer.
    Remote,
}

/// How the configurations of a link's ends disagree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Difference {
    /// The peer replaces its key by the one with this fingerprint.
    Fingerprint(Fingerprint),
    /// The hosts share a cleartext network, and the peer has this other UDP port.
    VxlanPort(u16),
    /// Only this end shares the network with this VNI.
    Network(End, u32),
    /// Only this end encrypts the network with this VNI.
    Encryption(End, u32),
    /// This end has a `link_address` for the other, whose port lacks that address.
    LinkAddress(End, IpAddr),
    /// This end's port lists a subnet that the other's entry for it does not cover.
    Unrouted(End, IpNet),
    /// This end routes a subnet to the other, which accepts no part of it.
    Unserved(End, IpNet),
}

impl Links {
    /// Describes the links to `peers`. `fingerprint` is this host's newest.
    pub fn new<'m>(
        model: &'m Model,
        peers: impl Iterator<Item = &'m Peer>,
        fingerprint: Fingerprint,
    ) -> Self {
        let Some(underlay) = &model.underlay else { return Self::default() };
        let vxlan_port = underlay.spec.vxlan_port;
        let describe = |peer: &Peer| {
            let networks = model.networks.values().filter(|it| it.is_shared_with(peer, false));
            let networks = networks.filter_map(|network| {
                let (vni, is_encrypted) = (network.vni?.to_u32(), network.spec.is_encrypted());
                Some(SharedNetwork { vni, is_encrypted, ..SharedNetwork::default() })
            });
            (peer.into(), Description { fingerprint, vxlan_port, networks: networks.collect() })
        };
        let mut links = Self { by_peer: peers.map(describe).collect(), served: BTreeMap::new() };
        for link in model.routed_links() {
            links.add_routed_link(link);
        }
        links.by_peer.retain(|_, description| description.is_bounded());
        links
    }

    pub(crate) fn describes(&self, peer: PeerId) -> bool {
        self.by_peer.contains_key(&peer)
    }

    /// The description for a peer, with the answer to its own.
    pub(crate) fn describe(
        &self,
        peer: PeerId,
        theirs: Option<&Description>,
    ) -> Option<Description> {
        let mut description = self.by_peer.get(&peer)?.clone();
        for network in &mut description.networks {
            let Some(theirs) = theirs.and_then(|it| it.network(network.vni)) else { continue };
            let served = self.served.get(&network.vni).map_or(&[][..], Vec::as_slice);
            let routed = theirs.peer.subnets.iter().copied();
            network.unserved = routed.filter(|subnet| !overlaps(served, *subnet)).collect();
        }
        Some(description)
    }

    fn add_routed_link(&mut self, link: &RoutedLink) {
        let Some(vni) = link.network.vni.map(dataplane::ids::Vni::to_u32) else { return };
        let addresses = link.port.addresses.iter().map(IpNet::addr).collect();
        let own = Site { addresses, subnets: link.port.spec.subnets.clone() };
        let mut served = own.subnets.clone();
        served.extend(link.port.addresses.iter().map(IpNet::trunc));
        for peer in &link.peers {
            let subnets = if peer.addresses.is_empty() { &[][..] } else { &peer.peer.spec.subnets };
            if link.network.spec.hub {
                served.extend(subnets);
            }
            let description = self.by_peer.get_mut(&PeerId::from(&*peer.peer));
            let mut networks = description.into_iter().flat_map(|it| &mut it.networks);
            if let Some(network) = networks.find(|network| network.vni == vni) {
                network.own = own.clone();
                network.peer =
                    Site { addresses: peer.addresses.clone(), subnets: subnets.to_vec() };
            }
        }
        self.served.insert(vni, IpNet::aggregate(&served));
    }
}

impl Description {
    pub(crate) fn is_bounded(&self) -> bool {
        let count = |items: fn(&SharedNetwork) -> usize| self.networks.iter().map(items).sum();
        let counts: [usize; 2] =
            [count(|it| 1 + it.own.len() + it.peer.len()), count(|it| it.unserved.len())];
        counts.iter().all(|count| *count <= MAX_ITEMS)
    }

    /// Compares this host's description with its peer's, whose fingerprint this host has `pinned`.
    pub(crate) fn differences(&self, theirs: &Self, pinned: Fingerprint) -> Vec<Difference> {
        let mut differences = Vec::new();
        if theirs.fingerprint != pinned {
            differences.push(Difference::Fingerprint(theirs.fingerprint));
        }
        let mut shared = self.networks.iter().filter(|it| theirs.network(it.vni).is_some());
        if self.vxlan_port != theirs.vxlan_port && shared.any(|network| !network.is_encrypted) {
            differences.push(Difference::VxlanPort(theirs.vxlan_port));
        }
        for (end, one, other) in [(End::Local, self, theirs), (End::Remote, theirs, self)] {
            for network in &one.networks {
                match other.network(network.vni) {
                    Some(other) => differences.extend(network.excess(end, other)),
                    None => differences.push(Difference::Network(end, network.vni)),
                }
            }
        }
        differences.truncate(MAX_DIFFERENCES);
        differences
    }

    fn network(&self, vni: u32) -> Option<&SharedNetwork> {
        self.networks.iter().find(|network| network.vni == vni)
    }
}

impl SharedNetwork {
    /// What this end has, and the other lacks. An end need not use another's default route.
    fn excess(&self, end: End, other: &Self) -> Vec<Difference> {
        let mut excess = Vec::new();
        if self.is_encrypted && !other.is_encrypted {
            excess.push(Difference::Encryption(end, self.vni));
        }
        let addresses = self.peer.addresses.iter().filter(|it| !other.own.addresses.contains(it));
        excess.extend(addresses.map(|address| Difference::LinkAddress(end, *address)));
        let routed = IpNet::aggregate(&other.peer.subnets);
        let is_unrouted = |subnet: &&IpNet| {
            subnet.prefix_len() > 0 && !routed.iter().any(|it| it.contains(*subnet))
        };
        let unrouted = self.own.subnets.iter().filter(is_unrouted);
        excess.extend(unrouted.map(|subnet| Difference::Unrouted(end, *subnet)));
        let unserved = self.peer.subnets.iter().filter(|subnet| other.unserved.contains(subnet));
        excess.extend(unserved.map(|subnet| Difference::Unserved(end, *subnet)));
        excess
    }
}

impl Site {
    const fn len(&self) -> usize {
        self.addresses.len() + self.subnets.len()
    }
}

/// Whether `subnet` has an address in one of `prefixes`, which are sorted and disjoint.
fn overlaps(prefixes: &[IpNet], subnet: IpNet) -> bool {
    let index = prefixes.partition_point(|prefix| prefix.broadcast() < subnet.network());
    prefixes.get(index).is_some_and(|prefix| prefix.network() <= subnet.broadcast())
}

#[cfg(test)]
pub(crate) mod tests;
