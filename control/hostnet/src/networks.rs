//! The desired state of the networks' own devices, and the targets of published ports behind them.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use config::{Firewall, NetworkConfig};
use dataplane::ids::MacAddr;
use ipnet::IpNet;

use crate::{HostSetup, Publication};

/// The host's interface in a network: the network's TAP, or the Linux bridge that has this TAP as a
/// port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkDevice {
    /// The device's name.
    pub name: String,
    /// The gateway's MAC address.
    pub mac: MacAddr,
    /// The gateway's address in each subnet that the host has a route to.
    pub addresses: Vec<IpNet>,
    /// Whether the host reaches the network's endpoints through this device. Otherwise it uses the
    /// shared link, or has no route.
    pub is_on_link: bool,
    /// Set if the host routes only marked packets to the device's IPv4 subnets. The device then has
    /// this address of the host instead of the IPv4 `addresses`, which external hosts may have too.
    pub policy_routed: Option<IpAddr>,
    /// Whether the device is a Linux bridge.
    pub(crate) is_bridge: bool,
    /// Whether endpoints may reach only the host itself.
    pub is_internal: bool,
    /// Whether traffic between its endpoints is blocked.
    pub(crate) is_isolated: bool,
    /// Whether its endpoints keep their addresses as clients of its published ports, because access
    /// rules identify them by those.
    pub identifies_clients: bool,
    /// Whether it leads to more than containers: a LAN, guests or the LANs of peers.
    pub has_machines: bool,
    /// The network's keys.
    pub network: Arc<NetworkConfig>,
}

/// A range of published ports, and the addresses to which the kernel forwards connections to them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forward {
    /// The published ports, with the placeholder DNAT addresses that are routed to heddle's shared
    /// link.
    pub publication: Publication,
    /// The DNAT target of the range's first port, for each IP version that uses DNAT.
    pub sockets: Vec<SocketAddr>,
    /// For each IP version without DNAT: the address and port that external hosts reach directly,
    /// by routing.
    pub routed: Vec<SocketAddr>,
    /// Further DNAT targets in other networks, for some of the clients. A client goes to the first
    /// whose limit is above the low byte of its source port, or else to `sockets`.
    pub alternatives: Vec<(u8, SocketAddr)>,
    /// Whether the publication's address is a floating one.
    pub is_floating: bool,
    /// For ports that are published on a floating address alone: their first mesh port.
    pub mesh_port: Option<u16>,
    /// If `sockets` leads a floating address to the proxy: the proxy's own targets.
    pub proxied_to: Vec<SocketAddr>,
    /// Whether a container engine binds the ports itself, so that heddle must not.
    pub is_reserved_by_engine: bool,
}

impl NetworkDevice {
    /// Describes the host device of `network`, initially without IP addresses.
    pub fn of(name: String, mac: MacAddr, network: &Arc<NetworkConfig>) -> Self {
        Self {
            name,
            mac,
            addresses: Vec::new(),
            is_on_link: false,
            policy_routed: None,
            is_bridge: network.bridge().is_some(),
            is_internal: network.internal || network.is_on_lan(),
            is_isolated: network.isolated,
            identifies_clients: false,
            has_machines: false,
            network: Arc::clone(network),
        }
    }

    pub(crate) fn subnets(&self, is_v4: bool) -> impl Iterator<Item = IpNet> {
        let subnets = self.addresses.iter().map(IpNet::trunc);
        subnets.filter(move |subnet| subnet.addr().is_ipv4() == is_v4)
    }

    /// The gateway's addresses in the subnets to which only marked packets are routed.
    pub(crate) fn marked_gateways(&self) -> impl Iterator<Item = IpNet> {
        let addresses = self.addresses.iter().copied().filter(|address| address.addr().is_ipv4());
        addresses.filter(|_| self.policy_routed.is_some())
    }

    /// The gateway's addresses that the device has.
    pub(crate) fn assigned_gateways(&self) -> impl Iterator<Item = IpNet> {
        let addresses = self.addresses.iter().copied();
        addresses.filter(|address| address.addr().is_ipv6() || self.policy_routed.is_none())
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|subnet| subnet.contains(&address))
    }
}

impl HostSetup {
    /// The per-network devices through which the host reaches endpoints directly, rather than
    /// through the shared link.
    pub(crate) fn on_link(&self) -> impl Iterator<Item = &NetworkDevice> {
        self.devices.iter().filter(|device| device.is_on_link)
    }

    /// The on-link device whose subnet contains `address`.
    pub fn device_of(&self, address: IpAddr) -> Option<&NetworkDevice> {
        self.on_link().find(|device| device.contains(address))
    }

    /// The gateway's addresses in all subnets to which only marked packets are routed.
    pub(crate) fn marked_gateways(&self) -> impl Iterator<Item = IpNet> {
        self.on_link().flat_map(NetworkDevice::marked_gateways)
    }

    /// The DNAT target of a new connection to a local address.
    pub fn target(&self, protocol: u8, to: SocketAddr) -> Option<SocketAddr> {
        self.forward(protocol, to)?.dnat_target(to)
    }

    /// The source and the target of the proxy's connection for a `client` of a local address.
    /// `None` if the proxy does not serve it.
    pub fn proxy_connection(
        &self,
        protocol: u8,
        client: IpAddr,
        to: SocketAddr,
    ) -> Option<(IpAddr, SocketAddr)> {
        let forward @ Forward { publication, .. } =
            self.forward(protocol, to).filter(|forward| self.is_proxied(forward, client, to))?;
        let sockets = if forward.is_floating { &forward.proxied_to } else { &forward.sockets };
        let prefers_v4 = publication.address.is_some_and(|address| address.is_ipv4());
        let target = *sockets.iter().min_by_key(|socket| socket.is_ipv4() != prefers_v4)?;
        let mut gateways = self.on_link().flat_map(NetworkDevice::assigned_gateways);
        if let Some(gateway) = gateways.find(|gateway| gateway.contains(&target.ip())) {
            return Some((gateway.addr(), forward.at_offset(target, to)?));
        }
        let placeholder = publication.targets.iter().find(|ip| ip.is_ipv4() == target.is_ipv4())?;
        let port =
            if forward.is_floating { forward.at_offset(target, to)?.port() } else { to.port() };
        Some((self.transit(target.is_ipv4())?.client, SocketAddr::new(*placeholder, port)))
    }

    /// Whether the rules let a client pass to the proxy's socket.
    fn is_proxied(&self, forward: &Forward, client: IpAddr, to: SocketAddr) -> bool {
        let device = self.device_of(client);
        let is_internal = device.is_some_and(|device| device.is_internal)
            || self.subnets.iter().any(|net| net.is_internal && net.prefix.contains(&client));
        let is_hairpin = device.is_some_and(|device| {
            device.is_bridge && forward.sockets.iter().any(|target| device.contains(target.ip()))
        });
        let skips_dnat = !forward.has_dnat(to.is_ipv4())
            || !forward.proxied_to.is_empty()
            || to.ip() == Ipv6Addr::LOCALHOST
            || matches!(client, IpAddr::V6(client) if client.is_unicast_link_local())
            || is_hairpin;
        to.ip().is_loopback() == client.is_loopback()
            && (self.firewall == Firewall::Off || skips_dnat && !is_internal)
    }

    /// The published port that matches a local address and port.
    pub(crate) fn forward(&self, protocol: u8, to: SocketAddr) -> Option<&Forward> {
        let mut forwards =
            self.forwards.iter().filter(|it| it.is_floating == self.is_floating(to.ip()));
        let forward = forwards.find(|forward| forward.publication.contains(protocol, to));
        forward.filter(|_| !self.is_dnat_exempt(protocol, to))
    }
}

impl Forward {
    /// Creates a mapping that DNATs the published ports to their placeholder addresses, which are
    /// routed to the shared link.
    pub fn to_placeholders(publication: Publication) -> Self {
        let port = *publication.ports.start();
        let sockets = publication.targets.iter().map(|to| SocketAddr::new(*to, port)).collect();
        Self {
            publication,
            sockets,
            routed: Vec::new(),
            alternatives: Vec::new(),
            is_floating: false,
            mesh_port: None,
            proxied_to: Vec::new(),
            is_reserved_by_engine: false,
        }
    }

    /// The DNAT targets whose IP version matches an address at which the ports are published, since
    /// NAT cannot change the IP version.
    pub(crate) fn dnat_sockets(&self) -> impl Iterator<Item = SocketAddr> {
        let address = self.publication.address;
        let sockets = self.sockets.iter().copied();
        sockets.filter(move |to| address.is_none_or(|ip| ip.is_ipv4() == to.is_ipv4()))
    }

    /// [`Self::dnat_sockets`], after the alternatives for their IP versions with their limits.
    pub(crate) fn dnat_choices(&self) -> impl Iterator<Item = (Option<u8>, SocketAddr)> {
        let alternatives = self.alternatives.iter().filter(|(_, to)| self.has_dnat(to.is_ipv4()));
        let alternatives = alternatives.map(|&(limit, to)| (Some(limit), to));
        alternatives.chain(self.dnat_sockets().map(|to| (None, to)))
    }

    /// Whether the ports are DNATed for IPv4 (if `is_v4`) or IPv6.
    pub fn has_dnat(&self, is_v4: bool) -> bool {
        self.dnat_sockets().any(|to| to.is_ipv4() == is_v4)
    }

    /// The DNAT target for a connection to `to`, whose port is one of the published ports.
    pub(crate) fn dnat_target(&self, to: SocketAddr) -> Option<SocketAddr> {
        let target = self.dnat_sockets().find(|socket| socket.is_ipv4() == to.is_ipv4())?;
        self.at_offset(target, to)
    }

    /// Whether the kernel DNATs some clients of `to` to `target`.
    pub(crate) fn may_choose(&self, to: SocketAddr, target: SocketAddr) -> bool {
        self.dnat_choices().any(|(_, first)| self.at_offset(first, to) == Some(target))
    }

    /// The port of a target range that corresponds to the published port `to`.
    fn at_offset(&self, target: SocketAddr, to: SocketAddr) -> Option<SocketAddr> {
        let port_offset = to.port().checked_sub(*self.publication.ports.start())?;
        Some(SocketAddr::new(target.ip(), target.port().checked_add(port_offset)?))
    }
}
