//! Derives the networks' devices and the targets of published ports from the model.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use config::service::Listener;
use config::{GatewayMode, Outside};
use hostnet::firewall::MappedPort;
use hostnet::{Forward, NetworkDevice, Networks, Publication};
use ipnet::IpNet;
use model::{BackendEligibility, Model, Network, Service};

use crate::compile::{dnat_target, slot};

/// Where the host's routes to subnets lead.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HostRoutes<'a> {
    /// The subnets with a route, and their networks' names.
    pub routed: &'a BTreeMap<IpNet, String>,
    /// The networks that stay on the shared link.
    pub shared: &'a BTreeSet<String>,
}

impl HostRoutes<'_> {
    /// Whether the host reaches a network by its host port, as far as it has routes to it.
    pub(crate) fn uses_host_port(self, model: &Model, network: &str) -> bool {
        model.host_port(network).is_some() && !self.shared.contains(network)
    }

    /// The gateway's address in each of a network's subnets that has a route.
    pub(crate) fn addresses(self, network: &config::Network) -> impl Iterator<Item = IpNet> {
        let routed = network
            .subnets
            .iter()
            .filter(move |one| self.routed.get(&one.prefix) == Some(&network.name));
        routed.filter_map(|one| IpNet::new(one.gateway?, one.prefix.prefix_len()).ok())
    }

    fn is_on_link(self, model: &Model, network: &config::Network, address: IpAddr) -> bool {
        self.uses_host_port(model, &network.name)
            && self.addresses(network).any(|own| own.contains(&address))
    }
}

/// The devices of the networks whose host port `is_served`, and the published ports.
pub(super) fn of(
    model: &Model,
    settings: &Outside,
    routes: HostRoutes<'_>,
    is_served: impl Fn(&model::Endpoint) -> bool,
) -> Networks {
    let device = |network: &Network| {
        let (spec, name) = (&network.spec, &*network.spec.name);
        model.host_port(name).filter(|port| is_served(port))?;
        let routing = model.routing(name).clone();
        let mut device =
            NetworkDevice::new(device_name(settings, spec), network.gateway_mac, spec, routing);
        let uses_host_port = routes.uses_host_port(model, name);
        device
            .addresses
            .extend(routes.addresses(spec).filter(|_| uses_host_port || spec.bridge().is_some()));
        device.is_on_link = uses_host_port && !device.addresses.is_empty();
        Some(device)
    };
    let mut networks = Networks::default();
    networks.prefix = settings.device_prefix();
    networks.devices = model.networks.values().filter_map(|network| device(network)).collect();
    networks.forwards = forwards(model, routes);
    networks
}

/// The name of the device that has a network's gateway address.
pub(super) fn device_name(settings: &Outside, network: &config::Network) -> String {
    network.bridge().map_or_else(|| settings.network_device(&network.name), str::to_owned)
}

/// The ports that this host publishes.
pub(super) fn forwards(model: &Model, routes: HostRoutes<'_>) -> Vec<Forward> {
    let mut forwards = Vec::new();
    for service in model.services.values().filter(|service| service.spec.is_published()) {
        let Some(network) = model.networks.get(&service.spec.network) else { continue };
        let versions =
            [true, false].into_iter().filter(|is_v4| has_version(network, service, *is_v4));
        for listener in &service.ports {
            let Some((published, ports)) = listener.published.zip(listener.published_ports())
            else {
                continue;
            };
            if published.is_local && !service.has_backend_here(model) {
                continue;
            }
            let placeholder = |is_v4| dnat_target(model, slot(published), is_v4);
            let targets = versions.clone().filter_map(placeholder).collect();
            let (protocol, address) = (listener.protocol, published.address);
            let mut forward =
                Forward::to_placeholders(Publication { protocol, ports, address, targets });
            for placeholder in std::mem::take(&mut forward.sockets) {
                let is_v4 = placeholder.is_ipv4();
                let own = target(model, network, (service, listener), is_v4);
                let own = own.filter(|to| routes.is_on_link(model, &network.spec, to.ip()));
                match (own, model.routing(&network.spec.name).mode(is_v4)) {
                    (Some(own), GatewayMode::Routed) => forward.routed.push(own),
                    _ => forward.sockets.push(own.unwrap_or(placeholder)),
                }
            }
            exclude_routed(&mut forward);
            forwards.push(forward);
        }
    }
    forwards
}

/// Keeps the host port closed in an IP version with routing. The proxy would lead its clients to the other version.
fn exclude_routed(forward: &mut Forward) {
    let address = &mut forward.publication.address;
    for is_v4 in forward.routed.iter().map(SocketAddr::is_ipv4) {
        match address {
            None if is_v4 => *address = Some(Ipv6Addr::UNSPECIFIED.into()),
            None => *address = Some(Ipv4Addr::UNSPECIFIED.into()),
            Some(own) if own.is_ipv4() == is_v4 => forward.sockets.clear(),
            Some(_) => {}
        }
    }
}

/// Where a published port leads in its network: to its container, or to the service's VIP.
fn target(
    model: &Model,
    network: &Network,
    (service, listener): (&Service, &Listener),
    is_v4: bool,
) -> Option<SocketAddr> {
    if let Some(vip) = service.vips.iter().find(|vip| vip.is_ipv4() == is_v4) {
        return Some(SocketAddr::new(*vip, listener.port));
    }
    // The gateway of an internal network passes only the replies that heddle's own conntrack knows.
    let is_plain =
        service.spec.is_container_port() && service.removed.is_empty() && !network.spec.internal;
    let (backend, _) =
        service.backends().find(|(_, share)| is_plain && *share == BackendEligibility::All)?;
    let (socket, resident) =
        model.backend(service.segment, &backend.place, (is_v4, listener.port))?;
    resident.endpoint.and(Some(socket)).filter(|_| backend.weight > 0)
}

/// The published ports whose number differs from their target's.
pub(super) fn mapped_ports(model: &Model) -> Vec<MappedPort> {
    let listeners = model.services.values().flat_map(|service| &service.ports);
    let mapped = |one: &Listener| Some((one.protocol, [one.published?.port?, one.port]));
    listeners.filter_map(mapped).filter(|(_, [host, target])| host != target).collect()
}

/// Whether a service's backends can have an address of this IP version.
fn has_version(network: &Network, service: &Service, is_v4: bool) -> bool {
    let may_have = |backend: &config::service::Backend| match backend.place {
        config::service::BackendTarget::Endpoint(_) => true,
        config::service::BackendTarget::Address(address, _) => address.is_ipv4() == is_v4,
    };
    let backends = &service.spec.backends;
    network.spec.subnets.iter().any(|subnet| subnet.is_v4() == is_v4)
        && (backends.is_empty() || backends.iter().any(may_have))
}
