//! The rules for what a routed link's port lists: networks of this host, and the default route.
//!
//! A listed subnet opens a network only if it lies inside. A summary such as 10.0.0.0/8 would open
//! every network that an engine creates later.

use ipnet::IpNet;
use netdev::netlink::nftables::{Action, Key, Match, Rule};

use super::{DEVICE_SET, to_prefix};
use crate::{HostSetup, SiteLink};

/// Accepts the link's connections into the listed networks. The peers of an exit accept any source
/// from it, so only this site and DNAT may open connections to them.
pub(super) fn forward_rules(setup: &HostSetup) -> impl Iterator<Item = Rule> {
    let to_networks = listed_networks(setup).map(|(link, subnet)| {
        let conditions = [Match::Input(link.to_owned()), Match::Destination(to_prefix(subnet))];
        Rule::new(conditions, Action::Accept)
    });
    let from_internet = exits(setup).map(|SiteLink { device, is_v4, subnets, .. }| {
        let rule = Rule::new([Match::Output(device.clone()), Match::IsIpv4(*is_v4)], Action::Drop);
        let inputs = [device, &setup.device].map(|input| Match::Input(input.clone()));
        let sources = subnets.iter().map(|subnet| Match::Source(to_prefix(*subnet)));
        inputs.into_iter().chain(sources).fold(rule.unless_in(Key::Input, DEVICE_SET), Rule::unless)
    });
    to_networks.chain(from_internet)
}

/// Exempts the connections between sites from the SNAT of networks and of an exit.
pub(super) fn snat_exemptions(setup: &HostSetup) -> impl Iterator<Item = Rule> {
    let from_networks = listed_networks(setup)
        .map(|(link, subnet)| [Match::Output(link.to_owned()), Match::Source(to_prefix(subnet))]);
    let from_peers = exits(setup).flat_map(|SiteLink { device, subnets, .. }| {
        let listed = subnets.iter().map(|subnet| Match::Destination(to_prefix(*subnet)));
        listed.chain([Match::Output(device.clone())]).map(|to| [Match::Input(device.clone()), to])
    });
    from_networks.chain(from_peers).map(|conditions| Rule::new(conditions, Action::Accept))
}

pub(crate) fn exits(setup: &HostSetup) -> impl Iterator<Item = &SiteLink> {
    setup.site_links.iter().filter(|link| link.is_exit)
}

/// The listed subnets inside networks, each after the name of its link's device.
pub(crate) fn listed_networks(setup: &HostSetup) -> impl Iterator<Item = (&str, IpNet)> {
    let is_in_network = |listed: &&IpNet| {
        let of_devices = setup.on_link().flat_map(|device| device.addresses.iter().copied());
        let of_ports = setup.closed_ports.iter().flat_map(|port| port.subnets.iter().copied());
        let of_shared_link = setup.subnets.iter().map(|subnet| subnet.prefix);
        of_devices.chain(of_ports).chain(of_shared_link).any(|subnet| subnet.contains(*listed))
    };
    setup.site_links.iter().flat_map(move |link| {
        link.subnets.iter().filter(is_in_network).map(|subnet| (&*link.device, *subnet))
    })
}
