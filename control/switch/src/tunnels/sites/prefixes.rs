//! Which destinations belong to other sites. The longest prefix decides, so a peer's summary may
//! cover this site.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use model::RoutedLink;
use model::objects::Model;
use netdev::netlink::{Error, Netlink};

/// Link-local, multicast and broadcast addresses, which DHCP and neighbour discovery need.
const NEVER_ROUTED: [IpNet; 5] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::BROADCAST), 32),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
];

/// The peers' subnets and link addresses. A peer's subnets count even without a link, so that
/// they stay closed if the link's port or network is left out.
pub(super) fn remote(model: &Model) -> impl Iterator<Item = IpNet> {
    let subnets = model.peers.values().flat_map(|peer| &peer.spec.subnets).copied();
    let peers = model.routed_links().iter().flat_map(|link| &link.peers);
    subnets.chain(peers.flat_map(|peer| &peer.addresses).copied().map(IpNet::from))
}

/// The prefixes that are routed into a link.
pub(super) fn of_link(link: &RoutedLink) -> impl Iterator<Item = IpNet> {
    link.peers.iter().flat_map(|peer| peer.routes()).map(|(prefix, _)| prefix)
}

/// The subnets that the links' ports list as this site's.
pub(super) fn own(model: &Model) -> impl Iterator<Item = IpNet> {
    model.routed_links().iter().flat_map(RoutedLink::own_subnets)
}

/// The host's addresses, with their prefix lengths.
pub(super) fn host_addresses(netlink: &mut Netlink) -> Result<Vec<IpNet>, Error> {
    let addresses = netlink.all_addresses()?.into_iter();
    Ok(addresses.filter_map(|(_, (address, length))| IpNet::new(address, length).ok()).collect())
}

/// The subnets in which the host has an address, except those of the links. They belong to this
/// site, whether a port lists them or not.
pub(super) fn attached(model: &Model, addresses: &[IpNet]) -> BTreeSet<IpNet> {
    let of_links = || model.routed_links().iter().flat_map(|link| &link.port.addresses);
    let subnets = addresses.iter().map(IpNet::trunc);
    subnets.filter(|subnet| of_links().all(|address| address.trunc() != *subnet)).collect()
}

/// The destinations that may leave only through a link.
pub(super) fn guarded(model: &Model, attached: &BTreeSet<IpNet>) -> Vec<IpNet> {
    let own = Vec::from_iter(own(model));
    let holes = Vec::from_iter(own.iter().chain(attached).chain(&NEVER_ROUTED).copied());
    let subnets = remote(model).filter(|subnet| !own.contains(subnet));
    IpNet::aggregate(&subnets.flat_map(|subnet| without(subnet, &holes)).collect())
}

pub(super) fn halves(subnet: IpNet) -> impl Iterator<Item = IpNet> {
    subnet.subnets(subnet.prefix_len() + 1).into_iter().flatten()
}

/// The fewest prefixes that cover `subnet` except for the smaller `holes`.
pub(super) fn without(subnet: IpNet, holes: &[IpNet]) -> Vec<IpNet> {
    if !holes.iter().any(|hole| *hole != subnet && subnet.contains(hole)) {
        return vec![subnet];
    }
    let rest = halves(subnet).filter(|half| !holes.contains(half));
    rest.flat_map(|half| without(half, holes)).collect()
}

/// Whether one of `prefixes` has an address of `subnet`.
pub(super) fn overlap(prefixes: &[IpNet], subnet: IpNet) -> bool {
    prefixes.iter().any(|prefix| prefix.contains(&subnet) || subnet.contains(prefix))
}
