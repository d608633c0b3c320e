//! Reads the host's addresses and on-link prefixes, from which the zones follow.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};
use netdev::netlink::{Error, Netlink};

use crate::adjacency::HostAddresses;
use crate::underlay_choice::is_routable;

/// The length of a LAN's prefix (RFC 4291, 2.5.1).
const LAN_PREFIX_LEN: u8 = 64;

pub(super) fn read() -> Result<HostAddresses, Error> {
    let mut netlink = Netlink::open()?;
    let mut own = Vec::new();
    let mut on_link = BTreeSet::new();
    let mut checked_lans = HashMap::new();
    for (_, (address, prefix_len)) in netlink.all_addresses()? {
        // Each veth on the host has a link-local address, which no endpoint reaches.
        if !is_routable(address) {
            continue;
        }
        own.push(address);
        let IpAddr::V6(address) = address else { continue };
        let lan = Ipv6Net::new_assert(address, LAN_PREFIX_LEN).trunc();
        // DHCPv6 assigns single addresses, and leaves their prefix to router advertisements.
        if prefix_len > LAN_PREFIX_LEN
            && *checked_lans.entry(lan).or_insert_with(|| is_lan_on_link(&mut netlink, address))
        {
            on_link.insert(lan.into());
        } else {
            on_link.extend(IpNet::new(address.into(), prefix_len).map(|prefix| prefix.trunc()));
        }
    }
    Ok(HostAddresses { own, on_link: on_link.into_iter().collect() })
}

/// Whether the host reaches the other half of an address's /64 without a router. The main table can
/// be too large to list. If the lookup fails, the answer is the one that allows less.
fn is_lan_on_link(netlink: &mut Netlink, address: Ipv6Addr) -> bool {
    let neighbor = Ipv6Addr::from_bits(address.to_bits() ^ (1 << 63));
    let Ok(route) = netlink.route(neighbor.into(), None) else { return true };
    route.is_ok_and(|route| route.hops.iter().all(|hop| hop.gateway.is_none()))
}
