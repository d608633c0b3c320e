//! A view of the host's routes into networks, shared by the table compiler and the code that
//! configures the host's kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use model::objects::Model;

/// The subnets that the host has routes to, and the device that each route uses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HostRoutes<'a> {
    /// The subnets with a route, and their networks' names.
    pub routed: &'a BTreeMap<IpNet, String>,
    /// The networks that the host routes through the shared link instead of their own devices.
    pub shared: &'a BTreeSet<String>,
}

impl HostRoutes<'_> {
    pub(crate) fn uses_host_port(self, model: &Model, network: &str) -> bool {
        model.host_port(network).is_some() && !self.shared.contains(network)
    }

    pub(crate) fn gateway_ips(
        self,
        network: &config::NetworkConfig,
    ) -> impl Iterator<Item = IpNet> {
        let is_routed = move |prefix| self.routed.get(prefix) == Some(&network.name);
        let subnets = network.subnets.iter().filter(move |subnet| is_routed(&subnet.prefix));
        subnets.filter_map(|subnet| IpNet::new(subnet.gateway?, subnet.prefix.prefix_len()).ok())
    }

    pub(crate) fn is_on_link(
        self,
        model: &Model,
        network: &config::NetworkConfig,
        ip: IpAddr,
    ) -> bool {
        self.uses_host_port(model, &network.name)
            && self.gateway_ips(network).any(|gateway| gateway.contains(&ip))
    }
}
