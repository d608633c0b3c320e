//! The kernel's routes to the subnets of routed sites.
//!
//! Each subnet also has a route of type `unreachable` with the next metric. It outlasts the process
//! and the link's device, so the subnet's packets never take the default route in clear.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base::hash::fnv1a;
use ipnet::IpNet;
use model::objects::Model;
use model::{LinkPeer, RoutedLink};
use netdev::netlink::metric_route::MetricRoute;
use netdev::netlink::{Error, Netlink};

use super::bypass::{self, Bypass};
use super::filter::shared_link;
use super::prefixes::{self, halves, without};
use crate::adjacency::PeerPaths;

/// Above the metrics of network managers, so that a route of the host's own LAN wins.
const FIRST_METRIC: u32 = 40_000;
/// A routing daemon can add any number of routes.
const MAX_REPORTED_ROUTES: usize = 16;

/// The metric of the routes into the links. Each instance on a host has its own pair of metrics.
pub(super) fn metric_of(instance: &str) -> u32 {
    FIRST_METRIC + 2 * u32::from(fnv1a(instance.bytes()).to_le_bytes()[0])
}

/// The destinations of the `unreachable` routes. `addresses` are the host's.
pub(super) fn unreachable_prefixes(model: &Model, addresses: &[IpNet]) -> BTreeSet<IpNet> {
    let holes = behind_routers(model, addresses);
    prefixes::remote(model).flat_map(|subnet| parts_of(subnet, &holes)).collect()
}

/// The commands for `ip -batch` that add the `unreachable` routes.
pub(super) fn boot_commands(unreachable: &BTreeSet<IpNet>, metric: u32) -> String {
    let metric = metric + 1;
    let command = |to| format!("route replace unreachable {to} metric {metric} proto kernel\n");
    unreachable.iter().map(command).collect()
}

/// Adds the missing routes, and then removes all others that have this instance's metrics.
pub(super) fn apply(
    netlink: &mut Netlink,
    (model, paths): (&Model, &PeerPaths),
    addresses: &[IpNet],
    unreachable: &BTreeSet<IpNet>,
    metric: u32,
) -> Result<(), Error> {
    let present = BTreeSet::from_iter(netlink.metric_routes(&[metric, metric + 1])?);
    let prefix = |part: IpNet| (part.addr(), part.prefix_len());
    let mut desired = BTreeMap::new();
    for &part in unreachable {
        desired.insert((metric + 1, part), MetricRoute::unreachable(prefix(part), metric + 1));
    }
    let holes = behind_routers(model, addresses);
    for link in model.routed_links() {
        let Some(device) = netlink.link(link.device())?.filter(|device| device.up) else {
            continue;
        };
        // A later route replaces an earlier one.
        let peers = paths.by_preference(link).into_iter().rev();
        let mut routes = Vec::from_iter(peers.flat_map(LinkPeer::routes));
        routes.sort_by_key(|(subnet, _)| subnet.prefix_len());
        for (subnet, hop) in routes {
            let parts = parts_of(subnet, &holes).into_iter();
            for part in parts.flat_map(|part| over_connected_route(link, part)) {
                let source = source_for(link, part, addresses);
                let route = MetricRoute::via(prefix(part), metric, (hop, device.index), source);
                desired.insert((metric, part), route);
            }
        }
    }
    let bypass = Bypass::read(netlink, model)?;
    for (peer, hop) in bypass.tunnel_hops(model, paths) {
        desired.insert(
            (metric, peer.into()),
            MetricRoute::via(prefix(peer.into()), metric, hop, None),
        );
    }
    let mut result = netlink.set_port_routes(metric, &bypass::DATAGRAMS, &bypass.datagram_routes());
    for route in desired.values().rev().filter(|route| !present.contains(route)) {
        let mut added = netlink.set_metric_route(*route);
        // An IPv6 source is refused during duplicate address detection.
        if let Some(hop) = route.via.filter(|_| added.is_err() && route.source.is_some()) {
            added = netlink.set_metric_route(MetricRoute::via(route.prefix, metric, hop, None));
        }
        result = result.and(added);
    }
    for route in present {
        let subnet = IpNet::new(route.prefix.0, route.prefix.1);
        if subnet.is_ok_and(|subnet| !desired.contains_key(&(route.metric, subnet))) {
            result = result.and(netlink.remove_metric_route(route));
        }
    }
    result
}

/// The destinations of a subnet's routes. A default route becomes two halves, which take precedence
/// over the host's own.
fn parts_of(subnet: IpNet, holes: &[IpNet]) -> Vec<IpNet> {
    let parts = without(subnet, holes);
    if subnet.prefix_len() == 0 && parts == [subnet] { halves(subnet).collect() } else { parts }
}

/// This site's subnets that no connected route covers. A peer's summary would take these from the
/// default route.
fn behind_routers(model: &Model, addresses: &[IpNet]) -> Vec<IpNet> {
    let is_behind_router = |own: &IpNet| !addresses.iter().any(|connected| connected.contains(own));
    prefixes::own(model).filter(is_behind_router).collect()
}

/// The host's address in its own site, to which the other sites have a route already. Without one,
/// and inside the link's subnet, the kernel takes the link address.
fn source_for(link: &RoutedLink, subnet: IpNet, addresses: &[IpNet]) -> Option<IpAddr> {
    let is_on_link = link.port.addresses.iter().any(|own| own.contains(&subnet));
    let own = link.own_subnets();
    let own = own.filter(|own| !is_on_link && own.addr().is_ipv4() == subnet.addr().is_ipv4());
    own.flat_map(|own| addresses.iter().map(IpNet::addr).find(|address| own.contains(address)))
        .next()
}

/// The link's own subnet is routed as two halves, which take precedence over its connected route.
fn over_connected_route(link: &RoutedLink, subnet: IpNet) -> impl Iterator<Item = IpNet> {
    let connected = link.port.addresses.iter().map(IpNet::trunc).find(|own| subnet.contains(own));
    let whole = (connected != Some(subnet)).then_some(subnet);
    whole.into_iter().chain(connected.into_iter().flat_map(halves))
}

/// Whether the kernel routes `address` into the link.
pub(crate) fn is_routed_into(link: &RoutedLink, address: IpAddr) -> Option<bool> {
    let mut netlink = Netlink::open().ok()?;
    let device = netlink.link(link.device()).ok()??.index;
    Some(netlink.route(address, None).ok()?.ok()?.hops.iter().any(|hop| hop.device == device))
}

/// The host's routes that would take packets for a link's peers through other devices, with the
/// names of those. A route to a peer's own address is left out, since the tunnel needs it.
pub(crate) fn other_routes(
    model: &Model,
    paths: &PeerPaths,
    link: &RoutedLink,
) -> Option<BTreeMap<IpNet, String>> {
    let mut netlink = Netlink::open().ok()?;
    let addresses = prefixes::host_addresses(&mut netlink).ok()?;
    let guarded = prefixes::guarded(model, &prefixes::attached(model, &addresses));
    let subnets = Vec::from_iter(link.peers.iter().flat_map(|it| &it.peer.spec.subnets));
    let peers = model.peers.values().filter_map(|peer| paths.address(peer));
    let peers = BTreeSet::from_iter(peers.map(IpNet::from));
    let diverts = |to: &IpNet| {
        let is_inside = subnets.iter().any(|subnet| subnet.contains(to));
        let is_guarded = is_inside && !peers.contains(to) && prefixes::overlap(&guarded, *to);
        to.prefix_len() > 0 && (subnets.contains(&to) || is_guarded)
    };
    let links = model.routed_links().iter().map(RoutedLink::device);
    let own_devices = links.chain(shared_link(model)).chain(["lo"]);
    let own_devices = Vec::from_iter(own_devices.filter_map(|name| netlink.index_of(name)));
    let routes = netlink.main_routes().ok()?.into_iter().filter_map(|(route, _)| {
        let device = route.device.filter(|index| !own_devices.contains(index))?;
        Some((IpNet::new(route.prefix.0, route.prefix.1).ok().filter(diverts)?, device))
    });
    let with_name = |(to, index)| Some((to, netlink.link_at(index).ok()??.name));
    Some(routes.take(MAX_REPORTED_ROUTES).filter_map(with_name).collect())
}
