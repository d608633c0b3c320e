//! A view of the host's routes into networks, shared by the table compiler and the code that
//! configures the host's kernel.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use model::objects::Model;

/// The subnets that the host has routes to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HostRoutes<'a> {
    /// The subnets with a route, and their networks' names.
    pub routed: &'a BTreeMap<IpNet, String>,
}

impl HostRoutes<'_> {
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
        model.host_port(&network.name).is_some()
            && self.gateway_ips(network).any(|gateway| gateway.contains(&ip))
    }
}
