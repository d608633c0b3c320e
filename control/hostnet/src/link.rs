//! Configures the shared link, the TAP between heddle and the host's kernel: sets its
//! IP addresses and routes, and removes any others.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::IpAddr;

use ipnet::IpNet;
use netdev::netlink::address::Prefix;
use netdev::netlink::{Error, Netlink};

use crate::HostSetup;
use crate::ruleset::to_prefix;

/// Sets the device up, because the kernel refuses its routes otherwise. Returns its index.
pub(crate) fn restore_link(netlink: &mut Netlink, setup: &HostSetup) -> Result<Option<u32>, Error> {
    let Some(link) = netlink.link(&setup.device)? else { return Ok(None) };
    if !link.up {
        netlink.set_up(link.index)?;
    }
    Ok(Some(link.index))
}

/// Applies the addresses and routes of one IP version. `applied_routes` holds those of the last
/// successful call, which saves a dump of the main table.
pub(crate) fn configure_ip(
    netlink: &mut Netlink,
    index: u32,
    setup: &HostSetup,
    is_v4: bool,
    applied_routes: &mut Option<BTreeSet<Prefix>>,
) -> Result<(), Error> {
    let is_managed = |(address, _): &Prefix| match address {
        IpAddr::V4(_) => is_v4,
        IpAddr::V6(address) => !is_v4 && !address.is_unicast_link_local(),
    };
    let (addresses, routes) = desired_state(setup, is_v4);
    let existing: BTreeSet<_> = netlink.addresses(index)?.into_iter().filter(is_managed).collect();
    for address in existing.difference(&addresses) {
        netlink.remove_address(index, *address)?;
    }
    for address in addresses.difference(&existing) {
        netlink.add_address(index, *address)?;
    }
    let old_routes = match applied_routes.take() {
        Some(routes) => routes,
        None => {
            let routes =
                netlink.routes_through(index)?.into_iter().filter(|route| route.has_gateway);
            routes.map(|route| route.prefix).filter(is_managed).collect()
        }
    };
    for prefix in old_routes.iter().filter(|prefix| !routes.contains_key(prefix)) {
        netlink.remove_route(*prefix, index)?;
    }
    let Some(transit) = setup.transit(is_v4) else {
        *applied_routes = Some(BTreeSet::new());
        return Ok(());
    };
    // A permanent neighbour entry keeps offloaded flows working while heddle is down and cannot
    // answer ARP.
    netlink.set_neighbor(index, transit.heddle, setup.heddle_mac)?;
    // Old routes are added too: another program may have removed one, and the kernel deletes a
    // route with its source address.
    let results = routes.iter().map(|(to, source)| {
        match netlink.add_route_from(*to, (transit.heddle, index), *source) {
            Err(error) if old_routes.contains(to) && is_duplicate(&error) => Ok(()),
            result => result,
        }
    });
    // A refused route does not stop the others.
    results.fold(Ok(()), Result::and)?;
    *applied_routes = Some(routes.into_keys().collect());
    Ok(())
}

fn is_duplicate(error: &Error) -> bool {
    matches!(error, Error::Refused { source, .. } if source.kind() == ErrorKind::AlreadyExists)
}

/// The link's desired addresses, and its routes with their source addresses.
fn desired_state(setup: &HostSetup, is_v4: bool) -> (BTreeSet<Prefix>, BTreeMap<Prefix, IpAddr>) {
    let Some(transit) = setup.transit(is_v4) else { return Default::default() };
    let subnets = || setup.subnets.iter().filter(|subnet| subnet.gateway.is_ipv4() == is_v4);
    let gateways = subnets().map(|subnet| to_prefix(subnet.gateway.into()));
    let placeholder_ips =
        setup.placeholders().into_iter().filter(|target| target.is_ipv4() == is_v4);
    let targets = placeholder_ips.map(|target| (to_prefix(target.into()), transit.host.addr()));
    let routes = subnets().flat_map(|subnet| {
        let destinations = match setup.bridged.iter().find(|other| other.prefix == subnet.prefix) {
            Some(bridged) => bridged.endpoints.iter().copied().map(IpNet::from).collect(),
            None => vec![subnet.prefix],
        };
        destinations.into_iter().map(move |to| (to_prefix(to), subnet.gateway))
    });
    (gateways.chain([to_prefix(transit.host)]).collect(), routes.chain(targets).collect())
}
