//! Reads the host's addresses and on-link prefixes, from which the zones follow.

use std::collections::BTreeSet;

use ipnet::IpNet;
use netdev::netlink::on_link::OnLinkRoutes;
use netdev::netlink::{Error, Netlink};

use crate::adjacency::HostAddresses;
use crate::underlay_choice::is_routable;

pub(super) fn read(routes: &OnLinkRoutes) -> Result<HostAddresses, Error> {
    let mut addresses = Netlink::open()?.all_addresses()?;
    // Each veth on the host has a link-local address, which no endpoint reaches.
    addresses.retain(|(_, (address, _))| is_routable(*address));
    let own = addresses.iter().map(|(_, (address, _))| *address).collect();
    let prefixes = addresses.iter().map(|(_, prefix)| prefix).chain(routes.prefixes());
    let prefixes = prefixes.filter(|(address, _)| address.is_ipv6());
    let on_link = BTreeSet::from_iter(
        prefixes.filter_map(|(address, length)| Some(IpNet::new(*address, *length).ok()?.trunc())),
    );
    Ok(HostAddresses { own, on_link: on_link.into_iter().collect() })
}
