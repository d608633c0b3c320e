//! Utilization of pools, VNIs, published ports and subnets, for the API and the metrics.

use config::service::protocol_name;
use dataplane::wire::protocol::{SCTP, TCP, UDP};
use serde::{Deserialize, Serialize};

use super::{Allocations, DYNAMIC_PORTS, FIRST_VNI, LAST_VNI, Pool, port_key, prefix_range};

/// The utilization of one cluster-wide resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Usage {
    /// The resource: a pool with its subnets' prefix length, VXLAN identifiers, published ports, or
    /// a network's subnet.
    pub of: String,
    /// How many are allocated or were recently released.
    pub taken: u64,
    /// The total number.
    pub all: u64,
}

impl Allocations {
    /// The utilization of the pools, the VNIs, the dynamic ports and each network's subnets.
    pub fn usage(&self) -> Vec<Usage> {
        let pool_usage = self.settings.pools.iter().map(|pool| {
            let in_pool = self.subnets().filter(|subnet| pool.base.contains(&subnet.prefix));
            let Pool { base, length } = pool;
            let subnet_bits = u32::from(length.saturating_sub(base.prefix_len()));
            let capacity = 1_u64.checked_shl(subnet_bits).unwrap_or(u64::MAX);
            usage(format!("subnets /{length} of {base}"), in_pool.count() as u128, capacity.into())
        });
        let subnet_usage = self.networks.iter().flat_map(|(name, network)| {
            network.subnets.iter().map(move |subnet| {
                let (first, last) = prefix_range(&subnet.prefix);
                let resource = format!("addresses of `{name}` in {}", subnet.prefix);
                let capacity = (last - first).saturating_add(1);
                usage(resource, subnet.blocks.taken((first, last)), capacity)
            })
        });
        let used_vnis = self.vnis.taken((FIRST_VNI, LAST_VNI));
        let vni_usage = usage("VXLAN identifiers".to_owned(), used_vnis, LAST_VNI - FIRST_VNI + 1);
        let port_usage = [TCP, UDP, SCTP].map(|protocol| {
            let (low, high) = DYNAMIC_PORTS;
            let first = port_key(protocol, low);
            let last = port_key(protocol, high);
            let resource =
                format!("published {} ports from {low} to {high}", protocol_name(protocol));
            usage(resource, self.ports.taken((first, last)), last - first + 1)
        });
        pool_usage.chain([vni_usage]).chain(port_usage).chain(subnet_usage).collect()
    }
}

fn usage(resource: String, used: u128, capacity: u128) -> Usage {
    let [taken, all] = [used, capacity].map(|count| u64::try_from(count).unwrap_or(u64::MAX));
    Usage { of: resource, taken, all }
}
