//! Keeps the subnets that a Docker swarm chose out of the host's main routing table, unless
//! `host.route_swarm_subnets` is set.

use std::net::{IpAddr, SocketAddr};

use config::{Firewall, GatewayMode, NetworkConfig, OUTSIDE};
use hostnet::{Forward, HostSetup};
use ipnet::IpNet;
use model::objects::Model;

use super::HostNetwork;

impl HostNetwork {
    /// Whether the host routes only replies and clients of published ports to a subnet of a
    /// network.
    pub fn is_policy_routed(&self, model: &Model, network: &str, prefix: IpNet) -> bool {
        prefix.addr().is_ipv4()
            && model.networks.get(network).is_some_and(|network| self.uses_marks(&network.spec))
            && model.host_port(network).is_some()
            && self.has_route(network, prefix)
    }

    pub(super) fn set_policy_routing(&self, model: &Model, setup: &mut HostSetup) {
        let link_ips = model.endpoints.get(OUTSIDE).into_iter().flat_map(|port| &port.addresses);
        let host_ip = link_ips.map(IpNet::addr).find(IpAddr::is_ipv4);
        for device in &mut setup.devices {
            let has_ipv4 = device.addresses.iter().any(|address| address.addr().is_ipv4());
            if device.is_on_link && has_ipv4 && self.uses_marks(&device.network) {
                device.policy_routed = host_ip;
            }
        }
    }

    /// Replaces the targets that the proxy's own connections cannot reach by their placeholders on
    /// the shared link.
    pub(super) fn for_proxy(&self, model: &Model, forwards: Vec<Forward>) -> Vec<Forward> {
        let mut forwards =
            Vec::from_iter(forwards.into_iter().filter_map(|it| self.at_own_address(it)));
        let routed = self.host.route_choice().routed.iter();
        let subnets: Vec<_> =
            routed.filter(|(prefix, name)| self.is_policy_routed(model, name, **prefix)).collect();
        for Forward { publication, sockets, is_reserved_by_engine, .. } in &mut forwards {
            // Without nftables the proxy needs the port itself, and Podman is set to leave it free.
            *is_reserved_by_engine &= self.settings.firewall != Firewall::Off;
            let Some(placeholder) = publication.targets.iter().find(|ip| ip.is_ipv4()) else {
                continue;
            };
            for socket in sockets {
                if subnets.iter().any(|(prefix, _)| prefix.contains(&socket.ip())) {
                    *socket = SocketAddr::new(*placeholder, *publication.ports.start());
                }
            }
        }
        forwards
    }

    /// Packets are marked by heddle's nftables rules, so without those a subnet needs the main
    /// table. So does one that external hosts reach at its own addresses.
    fn uses_marks(&self, network: &NetworkConfig) -> bool {
        network.swarm_subnet
            && network.gateway_mode == GatewayMode::Nat
            && !self.routes_swarm_subnets
            && self.settings.firewall != Firewall::Off
    }
}
