//! Finds DNS servers that other programs on this host run at a network's gateway address.
//!
//! heddle intercepts port 53 at a gateway, so it must forward the queries that a Linux bridge would
//! have delivered to such a server. The servers are found in the kernel's list of UDP sockets.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use base::host_listeners::udp_listeners;
use base::privileges::PrivilegedHelper;
use config::NetworkConfig;
use dataplane::wire::protocol;
use model::objects::Model;

use super::DNS_PORT;

/// Another program's DNS server on this host, which listens at a gateway address.
#[derive(Debug, Clone, Copy)]
pub(super) struct HostServer {
    address: SocketAddr,
    /// Whether the server is bound to `0.0.0.0` or `::` instead of the gateway's address.
    is_wildcard: bool,
}

/// The name servers that run on this host, cached for up to [`REFRESH_INTERVAL`].
#[derive(Debug, Default)]
pub(super) struct HostServers {
    /// The addresses at which other programs have bound UDP port 53.
    bound_addresses: Vec<IpAddr>,
    /// Whether each gateway address is assigned to this host, cached since the last refresh.
    local_gateways: HashMap<IpAddr, bool>,
    pub(super) next_refresh: Duration,
}

impl HostServer {
    /// The upstreams for queries to this server's gateway address. The server comes first. If it is
    /// bound to a wildcard address, it may not serve this network or IP version, so the `system`
    /// resolvers follow.
    pub(super) fn upstreams(self, system: &[SocketAddr]) -> Arc<[SocketAddr]> {
        let fallbacks = system.iter().filter(|ip| self.is_wildcard && **ip != self.address);
        std::iter::once(self.address).chain(fallbacks.copied()).collect()
    }
}

impl HostServers {
    /// Finds another program's DNS server at one of the network's gateway addresses. An exact bind
    /// is preferred to a wildcard bind, and then the gateway in the client's subnet to other
    /// gateways.
    pub(super) fn find(
        &mut self,
        network: &NetworkConfig,
        client: IpAddr,
        model: &Model,
        helper: &PrivilegedHelper,
        now: Duration,
    ) -> Option<HostServer> {
        if now >= self.next_refresh {
            self.next_refresh = now.saturating_add(REFRESH_INTERVAL);
            self.refresh(model, helper);
        }
        let servers = network.subnets.iter().filter_map(|subnet| {
            Some((self.server_at(subnet.gateway?, helper)?, subnet.prefix.contains(&client)))
        });
        let best_server = servers
            .min_by_key(|(server, is_client_subnet)| (server.is_wildcard, !is_client_subnet));
        best_server.map(|(server, _)| server)
    }

    fn refresh(&mut self, model: &Model, helper: &PrivilegedHelper) {
        let Ok(listeners) = helper.ask(udp_listeners) else { return };
        let sockets = listeners.iter().map(|listener| listener.address);
        let addresses =
            sockets.filter(|socket| socket.port() == DNS_PORT).map(|socket| socket.ip());
        self.bound_addresses =
            addresses.filter(|address| !is_published_port(model, *address)).collect();
        self.local_gateways.clear();
    }

    fn server_at(&mut self, gateway: IpAddr, helper: &PrivilegedHelper) -> Option<HostServer> {
        let is_wildcard_for_gateway =
            |ip: &IpAddr| ip.is_unspecified() && (ip.is_ipv6() || gateway.is_ipv4());
        let is_wildcard = !self.bound_addresses.contains(&gateway);
        if is_wildcard && !self.bound_addresses.iter().any(is_wildcard_for_gateway) {
            return None;
        }
        let address = SocketAddr::new(gateway, DNS_PORT);
        let check_local = || helper.ask(move || is_local(address)).unwrap_or(false);
        let is_local = *self.local_gateways.entry(gateway).or_insert_with(check_local);
        is_local.then_some(HostServer { address, is_wildcard })
    }
}

/// Whether port 53 at `address` is one of heddle's own published ports. Forwarding to it could
/// loop, because its backend may use the gateway as its upstream.
fn is_published_port(model: &Model, address: IpAddr) -> bool {
    model.services.values().flat_map(|service| &service.ports).any(|port| {
        let ip = port.published.and_then(|published| published.address);
        port.protocol == protocol::UDP
            && port.published_ports().is_some_and(|ports| ports.contains(&DNS_PORT))
            && ip.map_or(address.is_unspecified(), |ip| ip == address)
    })
}

/// Whether the server's address is assigned to this host, which is so if the kernel selects it as
/// the source address; no packet is sent. A query to any other address would go to another machine,
/// or loop back to heddle through a `parent` device.
fn is_local(server: SocketAddr) -> bool {
    let source_addr = UdpSocket::bind(super::upstream::wildcard_address(server))
        .and_then(|socket| socket.connect(server).and_then(|()| socket.local_addr()));
    source_addr.is_ok_and(|source| source.ip() == server.ip())
}

/// The minimum interval between reads of the kernel's socket list. The list is read only when a
/// query must be forwarded.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
