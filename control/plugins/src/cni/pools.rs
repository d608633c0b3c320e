//! Chooses a container's addresses where the daemon's choice does not fit: from a range that is no
//! prefix, from each of several subnets, or from some subnets of a [shared
//! network](crate::segment).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use client::AsyncClient;
use client::objects::{Keys, Network};
use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use serde::Deserialize;

use super::attachments::Attachments;
use super::error::{Code, Result};
use crate::network::list;

/// The part of a subnet from which a container gets one address.
#[derive(Debug)]
pub(super) struct Pool {
    pub(super) subnet: IpNet,
    pub(super) first: IpAddr,
    pub(super) last: IpAddr,
    pub(super) excluded: Vec<IpAddr>,
}

impl Pool {
    /// The pools of a network's keys `subnets`, `ip_range` and `reserved`.
    pub(super) fn of_keys(keys: &Keys) -> Vec<Self> {
        let ranges: Vec<IpNet> = list(keys, "ip_range");
        let reserved = keys
            .get("reserved")
            .and_then(|reserved| BTreeMap::<String, IpAddr>::deserialize(reserved).ok());
        let excluded: Vec<_> = reserved.unwrap_or_default().into_values().collect();
        let to_pool = |subnet: IpNet| {
            let range = ranges.iter().find(|range| subnet.contains(*range)).unwrap_or(&subnet);
            Self {
                subnet,
                first: range.network(),
                last: range.broadcast(),
                excluded: excluded.clone(),
            }
        };
        list(keys, "subnets").into_iter().map(to_pool).collect()
    }

    fn first_free(&self, used: &BTreeSet<IpAddr>) -> Option<IpAddr> {
        let first = self.first.max(self.subnet.network());
        let last = self.last.min(self.subnet.broadcast());
        let mut range: IpAddrRange = match (first, last) {
            (IpAddr::V4(first), IpAddr::V4(last)) => Ipv4AddrRange::new(first, last).into(),
            (IpAddr::V6(first), IpAddr::V6(last)) => Ipv6AddrRange::new(first, last).into(),
            _ => return None,
        };
        let subnet = config::Subnet::shared(self.subnet);
        range.find(|address| {
            subnet.is_host(*address) && !used.contains(address) && !self.excluded.contains(address)
        })
    }
}

/// Returns `fixed`, and a free address of each pool whose subnet has none of those. Hold the
/// [lock](Attachments::lock) until they are in use.
pub(super) fn choose(
    client: &Attachments,
    network: &Network,
    pools: &[Pool],
    fixed: &[IpAddr],
) -> Result<Vec<IpAddr>> {
    let ports = client.call(AsyncClient::ports)?;
    let ports = ports.iter().filter(|port| port.network == network.name);
    let mut used: BTreeSet<_> = ports.flat_map(|port| &port.addresses).map(IpNet::addr).collect();
    used.extend(network.gateways());
    used.extend(network.reserved.values());
    let mut addresses = fixed.to_vec();
    for pool in
        pools.iter().filter(|pool| !fixed.iter().any(|address| pool.subnet.contains(address)))
    {
        let exhausted = || {
            Code::Heddle.error(format!("no address is left from {} to {}", pool.first, pool.last))
        };
        addresses.push(pool.first_free(&used).ok_or_else(exhausted)?);
    }
    Ok(addresses)
}
