//! What `heddle explain` knows of the host's kernel: its addresses, its routes into heddle, and
//! the proxy for published ports.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use config::OUTSIDE;
use config::service::BackendTarget;
use dataplane::ids::PortId;
use dataplane::wire::esp;
use hostnet::{HostSetup, firewall};
use model::objects::{Endpoint, Model, Network};
use model::{LinkPeer, RoutedLink, Underlay};
use pipelines::nat::published::RELAY_MAC;
use pipelines::packet::proxy_option::{ClientNetwork, ProxyOption};

use super::hop::{Input, Outlet, Transit};
use super::ingress::{IngressFrame, build_packet, has_lan};
use super::packet::{build_frame, with_proxy_option};
use super::request::{Flow, Protocol};

/// The devices, routes and NAT rules that heddle has configured in the host's kernel.
pub(super) struct HostKernel<'a> {
    pub(super) model: &'a Model,
    pub(super) setup: &'a HostSetup,
    /// The floating addresses that this host does not hold, each with the host that does.
    pub(super) other_holders: &'a BTreeMap<IpAddr, Option<String>>,
    /// Whether the state comes from a running daemon rather than a file, so that this host's
    /// addresses and firewall can be consulted.
    pub(super) is_live: bool,
}

impl<'a> HostKernel<'a> {
    /// The frame that the proxy sends for an endpoint's packet that heddle has passed to the
    /// kernel. Without a running daemon, only the gateways are known as the host's addresses.
    pub(super) fn proxy_frame_for_endpoint(
        &self,
        flow: &Flow,
        port: PortId,
        sockets @ [client, service]: [SocketAddr; 2],
    ) -> Option<IngressFrame> {
        let is_known = self.is_live || self.is_gateway(service.ip());
        let is_link_local = matches!(client.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local());
        let option = match self.network_of(port).filter(|_| !is_link_local) {
            Some(network) => Some(ProxyOption::of_endpoint(client, network)),
            None => ProxyOption::new(client, service.ip()),
        };
        self.build_proxy_frame(flow, sockets, option, true).filter(|_| is_known)
    }

    fn network_of(&self, port: PortId) -> Option<ClientNetwork> {
        let endpoint = self.model.endpoints.values().find(|endpoint| endpoint.id == port)?;
        let network = self.model.networks.get(&endpoint.spec.network)?;
        Some(ClientNetwork::new(network.id, network.vni))
    }

    /// The frame that the proxy sends for a client; `None` if it does not serve that one.
    pub(super) fn build_proxy_frame(
        &self,
        flow: &Flow,
        [client, service]: [SocketAddr; 2],
        option: Option<ProxyOption>,
        is_syn: bool,
    ) -> Option<IngressFrame> {
        let protocol = flow.protocol.number(service.ip());
        let (source, to) = self.setup.proxy_connection(protocol, client.ip(), service)?;
        if client.is_ipv4() != service.is_ipv4() || !self.may_publish_at(service.ip()) {
            return None;
        }
        let Outlet { port, macs, device } = self.network_outlet(to.ip())?;
        let sockets = [SocketAddr::new(source, client.port()), to];
        let mut packet = build_packet(flow, sockets, is_syn).ok()?;
        let mut subject = "the host".to_owned();
        if let Some(option) = option {
            packet = with_proxy_option(packet, option)?;
            subject = client.ip().to_string();
        }
        let note = format!(
            "the proxy accepts {service} and connects to {to} on {device}; \
             rules see {subject} as the client"
        );
        let frame = build_frame(macs, None, &packet);
        let client = option.map(|_| client.ip());
        Some(IngressFrame {
            client,
            note: Some(note),
            ..IngressFrame::new(port, frame, Some(sockets))
        })
    }

    /// How the host's kernel reaches an address in one of heddle's networks.
    pub(super) fn network_outlet(&self, address: IpAddr) -> Option<Outlet<'a>> {
        let model = self.model;
        let Some(device) = self.setup.device_of(address) else {
            let is_routed_via_outside_tap =
                self.setup.subnets.iter().any(|entry| entry.prefix.contains(&address))
                    || self.setup.publications().any(|entry| entry.targets.contains(&address));
            let (network, port) = model.networks.get(OUTSIDE).zip(model.endpoints.get(OUTSIDE))?;
            let macs = [port.mac, network.gateway_mac];
            return is_routed_via_outside_tap.then_some(Outlet {
                port: port.id,
                macs,
                device: &self.setup.device,
            });
        };
        let mut ports = model.endpoints.values().filter(|port| port.is_host_port());
        let port = ports.find(|port| host_device_name(model, port) == Some(&device.name))?;
        let owner = model.address_owner(port.segment, &BackendTarget::Address(address, None));
        let macs = [port.mac, owner.map_or(RELAY_MAC, |neighbor| neighbor.mac)];
        Some(Outlet { port: port.id, macs, device: &device.name })
    }

    /// The peer whose site has an address. A subnet to which the host is attached is its own, even
    /// if a peer's summary covers it.
    pub(super) fn linked_peer(&self, address: IpAddr) -> Option<(&'a RoutedLink, &'a LinkPeer)> {
        let mut links = self.model.routed_links().iter();
        let (link, peer) = links.find_map(|link| Some((link, link.peer_with(address)?)))?;
        let is_attached = self.network_with(address).is_some_and(|it| it.id != link.segment());
        let route = self.is_live.then(|| firewall::Device::towards(address)).flatten();
        (!is_attached && route.is_none_or(|it| it.name == link.device())).then_some((link, peer))
    }

    /// The name of the device that leads to an address, which is empty if that is unknown. `None`
    /// for the host's own addresses.
    pub(super) fn device_towards(&self, address: IpAddr) -> Option<String> {
        let is_own = self.is_gateway(address)
            || self.is_link_address(address)
            || self.underlay_at(address).is_some()
            || self.is_live && firewall::is_local(address).unwrap_or_default();
        let device = || self.is_live.then(|| firewall::Device::towards(address)).flatten();
        (!is_own).then(|| device().unwrap_or_default().name)
    }

    /// Whether an address is that of an endpoint, other than the host's port on a routed link.
    pub(super) fn is_endpoint(&self, address: IpAddr) -> bool {
        let target = BackendTarget::Address(address, None);
        let mut networks = self.model.networks.values();
        networks.any(|network| self.model.address_owner(network.id, &target).is_some())
            && !self.is_link_address(address)
    }

    pub(super) fn is_floating(&self, address: IpAddr) -> bool {
        self.setup.is_floating(address) || self.other_holders.contains_key(&address)
    }

    pub(super) fn is_gateway(&self, address: IpAddr) -> bool {
        self.gateway_for(address) == Some(address)
    }

    /// Whether an address is in a network that a card attaches to a LAN.
    pub(super) fn is_on_lan(&self, address: IpAddr) -> bool {
        self.network_with(address).is_some_and(|network| has_lan(self.model, network))
    }

    /// Whether a device is the host's in one of heddle's networks.
    pub(super) fn is_own_device(&self, name: &str) -> bool {
        self.setup.device == name || self.setup.devices.iter().any(|device| device.name == name)
    }

    pub(super) fn gateway_for(&self, address: IpAddr) -> Option<IpAddr> {
        self.network_with(address)?.spec.subnet_of(address)?.gateway
    }

    pub(super) fn network_with(&self, address: IpAddr) -> Option<&'a Network> {
        let mut networks = self.model.networks.values().map(|network| &**network);
        networks.find(|network| network.spec.subnet_of(address).is_some())
    }

    pub(super) fn is_link_address(&self, address: IpAddr) -> bool {
        let mut addresses = self.model.routed_links().iter().flat_map(|link| &link.port.addresses);
        addresses.any(|own| own.addr() == address)
    }

    /// The address to which the kernel DNATs a published port. Without a running daemon, any
    /// address may be the host's for an external client, but only a gateway for an endpoint.
    pub(super) fn dnat_target(&self, transit: &Transit<'_>) -> Option<SocketAddr> {
        let [_, to] = transit.sockets;
        let protocol = transit.flow.protocol.number(to.ip());
        let is_known =
            self.is_live || !matches!(transit.input, Input::Heddle(_)) || self.is_gateway(to.ip());
        let target = self.setup.target(protocol, to);
        target.filter(|_| is_known && self.may_publish_at(to.ip()) && !to.ip().is_loopback())
    }

    /// Whether heddle receives an external packet on the underlay, before netfilter sees it.
    pub(super) fn is_for_underlay(&self, flow: &Flow, to: SocketAddr) -> bool {
        let Some(underlay) = self.underlay_at(to.ip()) else { return false };
        let protocol = flow.protocol.number(to.ip());
        let tunnel_ports = [underlay.spec.vxlan_port, esp::UDP_PORT];
        let mut xdp_ports = self.setup.bypassed.iter().filter(|_| underlay.address == to.ip());
        flow.protocol == Protocol::Udp && tunnel_ports.contains(&to.port())
            || xdp_ports.any(|(number, ports)| *number == protocol && ports.contains(&to.port()))
    }

    fn underlay_at(&self, address: IpAddr) -> Option<&'a Underlay> {
        self.model.underlay.as_deref().filter(|it| it.addresses().any(|own| own == address))
    }

    /// Whether the host's published ports may answer at an address.
    fn may_publish_at(&self, address: IpAddr) -> bool {
        // A request lacks the device of a link-local address.
        matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
            || !self.is_live
            || self.setup.is_floating(address)
            || self.device_towards(address).is_none()
    }
}

/// The headers of a connection's first packet.
pub(super) fn firewall_flow(flow: &Flow, [client, to]: [SocketAddr; 2]) -> firewall::Flow {
    let ports = (flow.protocol != Protocol::Icmp).then_some((client.port(), to.port()));
    let protocol = flow.protocol.number(to.ip());
    firewall::Flow { source: client.ip(), destination: to.ip(), protocol, ports, is_new: true }
}

/// The name of the host's device for a TAP port: the network's Linux bridge if it has one,
/// otherwise the TAP itself.
pub(super) fn host_device_name<'m>(model: &'m Model, port: &'m Endpoint) -> Option<&'m str> {
    let config::PortDevice::Tap { name, .. } = &port.spec.device else { return None };
    Some(model.networks.get(&port.spec.network)?.spec.bridge().unwrap_or(name))
}
