//! What leaves by the host's own default route while a peer has one too: the tunnels, DHCP, and the
//! lookups of the peers' names.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use model::objects::Model;
use netdev::netlink::port_route::{DeviceRoute, UdpPorts};
use netdev::netlink::{Error, Netlink};
use protocols::dns::LOOKUP_PORTS;

use crate::adjacency::PeerPaths;

/// The renewals of a DHCP client (RFC 2131, 4.1), and heddle's own lookups.
pub(super) const DATAGRAMS: [UdpPorts; 2] = [
    UdpPorts { source: 68..=68, destination: 67 },
    UdpPorts { source: LOOKUP_PORTS, destination: 53 },
];
/// A routing daemon can add any number of routes.
const MAX_COPIED_ROUTES: usize = 256;

/// The host's own routes in the IP versions for which a peer has the default route.
pub(super) struct Bypass(Vec<(IpNet, DeviceRoute)>);

impl Bypass {
    pub(super) fn read(netlink: &mut Netlink, model: &Model) -> Result<Self, Error> {
        let defaults = Vec::from_iter(model.default_routes_of_peers());
        if defaults.is_empty() {
            return Ok(Self(Vec::new()));
        }
        let devices = model.routed_links().iter().map(|link| link.device()).chain(["lo"]);
        let own_devices = Vec::from_iter(devices.filter_map(|name| netlink.index_of(name)));
        let routes = DeviceRoute::of_main_table(netlink)?.into_iter().filter_map(|route| {
            let to = IpNet::new(route.prefix.0, route.prefix.1).ok()?;
            let is_taken = defaults.iter().any(|default| default.contains(&to));
            (is_taken && !own_devices.contains(&route.device)).then_some((to, route))
        });
        Ok(Self(routes.collect()))
    }

    /// The addresses of the peers that the host would reach by its own default route, each with the
    /// next hop and the device of that route.
    pub(super) fn tunnel_hops(
        &self,
        model: &Model,
        paths: &PeerPaths,
    ) -> BTreeMap<IpAddr, (IpAddr, u32)> {
        let next_hop = |peer: IpAddr| {
            let matches = self.0.iter().filter(|(to, _)| to.contains(&peer) && *to != peer.into());
            let (to, route) = matches.min_by_key(|(to, _)| Reverse(to.prefix_len()))?;
            (to.prefix_len() == 0).then_some((peer, (route.gateway.unwrap_or(peer), route.device)))
        };
        let peers =
            model.peers.values().flat_map(|peer| peer.addresses().chain(paths.address(peer)));
        peers.filter(|peer| !peer.is_unspecified()).filter_map(next_hop).collect()
    }

    /// The routes of [`DATAGRAMS`]: the best default route, and the connected ones.
    pub(super) fn datagram_routes(&self) -> BTreeSet<DeviceRoute> {
        let is_needed = |(to, route): &&(IpNet, DeviceRoute)| {
            let is_link_local = matches!(to.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local());
            to.prefix_len() == 0 || route.gateway.is_none() && !is_link_local
        };
        let mut best = BTreeMap::new();
        for (to, route) in self.0.iter().filter(is_needed).take(MAX_COPIED_ROUTES) {
            best.entry(to).or_insert(*route);
        }
        best.into_values().collect()
    }
}
