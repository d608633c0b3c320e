//! What heddle's own [rules](crate::ruleset) do to a new connection that the host forwards, for
//! `heddle explain`. An end-to-end test compares that with real packets.

use std::net::{IpAddr, SocketAddr};

use config::{Firewall, GatewayMode};

use crate::firewall::Flow;
use crate::ruleset::{exits, listed_networks};
use crate::{Forward, HostSetup, NetworkDevice, SiteLink};

impl HostSetup {
    /// Whether they drop a packet from the device `input` that is not translated.
    pub fn is_closed_to(&self, input: &str, flow: &Flow) -> bool {
        let address = flow.destination;
        let closed_ports = self.closed_ports.iter().flat_map(|port| &port.subnets);
        let mut subnets = closed_ports.chain(self.subnets.iter().map(|subnet| &subnet.prefix));
        let is_closed = match self.device_of(address) {
            _ if self.lists(input, address) => false,
            Some(device) if device.name == input => device.is_isolated && !device.is_bridge,
            Some(device) => self.is_internal(input) || !self.admits(device, input, flow),
            None => self.is_internal(input) || subnets.any(|subnet| subnet.contains(&address)),
        };
        self.firewall != Firewall::Off && flow.is_new && is_closed
    }

    /// Whether they keep the internet's new connection from the link `output`, whose exit this is.
    pub fn closes_link_to(&self, [input, output]: [&str; 2], flow: &Flow) -> bool {
        let is_own =
            [output, &self.device].contains(&input) || self.on_link().any(|it| it.name == input);
        flow.is_new && !is_own && self.is_internet_for(output, flow.source)
    }

    /// Whether they forward nothing from this device to another.
    pub fn is_internal(&self, input: &str) -> bool {
        self.on_link().any(|device| device.name == input && device.is_internal)
            || self.closed_ports.iter().any(|port| port.device == input && port.is_internal)
    }

    /// The source that `target` sees of a published port's client behind one of heddle's devices.
    pub fn source_after_dnat(&self, input: &str, client: IpAddr, target: IpAddr) -> IpAddr {
        let from = self.on_link().find(|device| device.name == input);
        if from.is_none() && input != self.device {
            return client;
        }
        let Some(to) = self.device_of(target) else {
            return self.transit(target.is_ipv4()).map_or(client, |transit| transit.client);
        };
        let is_identified =
            to.name == input && to.identifies_clients && !to.is_bridge && client != target;
        let gateway = to.addresses.iter().find(|gateway| gateway.contains(&target));
        gateway.filter(|_| !is_identified).map_or(client, ipnet::IpNet::addr)
    }

    /// The source of a packet between two of heddle's devices that is routed to `destination`. `own`
    /// is the address of the output device.
    pub fn source_after_routing(
        &self,
        [input, output]: [&str; 2],
        source: IpAddr,
        destination: IpAddr,
        own: Option<IpAddr>,
    ) -> IpAddr {
        let is_v4 = source.is_ipv4();
        let is_to_network = self.device_of(destination).is_some();
        let from = self.on_link().find(|device| device.name == input && device.contains(source));
        let translated = match from.map(|device| &device.network) {
            _ if self.firewall == Firewall::Off || self.lists(output, source) => None,
            Some(network) if !network.translates(is_v4) => None,
            Some(network) if !is_to_network => network.snat_address(is_v4).or(own),
            Some(network) => own.filter(|_| network.mode(is_v4) == GatewayMode::Unfiltered),
            None if input != output && self.is_internet_for(input, destination) => own,
            None => own.filter(|_| input == self.device && !is_to_network),
        };
        translated.unwrap_or(source)
    }

    /// Whether `device` is a routed link that lists this address of a network.
    fn lists(&self, device: &str, address: IpAddr) -> bool {
        listed_networks(self).any(|(link, subnet)| link == device && subnet.contains(&address))
    }

    /// Whether this host is the exit of the link `device`, and does not list an address.
    fn is_internet_for(&self, device: &str, address: IpAddr) -> bool {
        let is_unlisted = |link: &SiteLink| !link.subnets.iter().any(|it| it.contains(&address));
        let mut links =
            exits(self).filter(|link| link.device == device && link.is_v4 == address.is_ipv4());
        self.firewall != Firewall::Off && links.any(is_unlisted)
    }

    fn admits(&self, device: &NetworkDevice, input: &str, flow: &Flow) -> bool {
        let is_direct = device.network.direct_inputs().any(|it| it.is_none_or(|it| it == input));
        let is_target = |forward: &Forward| {
            let is_loopback = forward.publication.address.is_some_and(|it| it.is_loopback());
            let direct = forward.dnat_sockets().filter(|_| is_direct && !is_loopback);
            direct.chain(forward.routed.iter().copied()).any(|first| forward.serves(first, flow))
        };
        match device.network.mode(flow.destination.is_ipv4()) {
            GatewayMode::NatUnprotected | GatewayMode::Unfiltered => true,
            GatewayMode::Routed if flow.is_icmp() => true,
            _ => self.forwards.iter().any(is_target),
        }
    }
}

impl Forward {
    /// Whether a packet is for the range of targets that begins at `first`.
    fn serves(&self, first: SocketAddr, flow: &Flow) -> bool {
        let offset = flow.ports.and_then(|(_, port)| port.checked_sub(first.port()));
        (self.publication.protocol, first.ip()) == (flow.protocol, flow.destination)
            && offset.is_some_and(|offset| usize::from(offset) < self.publication.ports.len())
    }
}
