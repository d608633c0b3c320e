//! Derives the networks' devices and the targets of published ports from the model.

use std::net::{IpAddr, SocketAddr};

use config::service::Listener;
use config::{GatewayMode, Outside};
use hostnet::{Forward, NetworkDevice, Publication};
use model::BackendEligibility;
use model::objects::{Model, Network, Service};

use crate::compile::{address_slot, dnat_target};
use crate::host_routes::HostRoutes;
use crate::shared_ports::SharedPorts;

/// The networks' devices on the host. Networks whose TAP fails `is_served` get no device.
pub(super) fn devices(
    model: &Model,
    settings: &Outside,
    routes: HostRoutes<'_>,
    is_served: impl Fn(&model::objects::Endpoint) -> bool,
) -> Vec<NetworkDevice> {
    let device_of = |network: &Network| {
        let spec = &network.spec;
        let name = &*network.spec.name;
        model.host_port(name).filter(|port| is_served(port))?;
        let mut device = NetworkDevice::of(device_name(settings, spec), network.gateway_mac, spec);
        device.addresses.extend(routes.gateway_ips(spec));
        device.is_on_link = !device.addresses.is_empty();
        device.identifies_clients = model.identifies_clients(network.id);
        Some(device)
    };
    model.networks.values().filter_map(|network| device_of(network)).collect()
}

pub(super) fn device_name(settings: &Outside, network: &config::NetworkConfig) -> String {
    network.bridge().map_or_else(|| settings.host_tap_name(&network.name), str::to_owned)
}

pub(super) fn port_forwards(model: &Model, routes: HostRoutes<'_>) -> Vec<Forward> {
    let shared_ports = SharedPorts::of(model);
    let mut forwards = Vec::new();
    for service in model.services.values().filter(|service| service.spec.is_published()) {
        let network = model.networks.get(&service.spec.network);
        let Some(network) = network.filter(|network| !network.is_closed) else { continue };
        let ip_versions = [true, false].into_iter().filter(|&is_v4| {
            network.spec.subnets.iter().any(|subnet| subnet.is_v4() == is_v4)
                && may_have_backends(&service.spec, is_v4)
        });
        for listener in &service.ports {
            let Some((published, ports)) = listener.published.zip(listener.published_ports())
            else {
                continue;
            };
            if published.is_local && !service.has_backend_here(model) {
                continue;
            }
            if shared_ports.is_secondary(service, listener) {
                continue;
            }
            let placeholder = |is_v4| dnat_target(model, address_slot(published), is_v4);
            let targets = ip_versions.clone().filter_map(placeholder).collect();
            let protocol = listener.protocol;
            let address = published.address;
            let mut forward =
                Forward::to_placeholders(Publication { protocol, ports, address, targets });
            forward.is_reserved_by_engine = service.spec.is_podmans();
            for placeholder in std::mem::take(&mut forward.sockets) {
                let is_v4 = placeholder.is_ipv4();
                let socket = dnat_socket(model, network, service, listener, is_v4);
                let socket =
                    socket.filter(|target| routes.is_on_link(model, &network.spec, target.ip()));
                match (socket, network.spec.mode(is_v4)) {
                    (Some(socket), GatewayMode::Routed) => forward.routed.push(socket),
                    // heddle cannot translate SCTP's ports behind the shared link.
                    (None, _) if protocol == dataplane::wire::protocol::SCTP => {}
                    _ => forward.sockets.push(socket.unwrap_or(placeholder)),
                }
            }
            for (limit, other) in shared_ports.shares(listener) {
                let sockets = on_link_vips(model, routes, other, listener.port);
                forward.alternatives.extend(sockets.map(|socket| (limit, socket)));
            }
            exclude_routed(&mut forward);
            forwards.extend(super::floating::at_each_address(service, *listener, forward));
        }
    }
    forwards
}

/// The VIPs of a service that the kernel can DNAT to, each with `port`.
fn on_link_vips(
    model: &Model,
    routes: HostRoutes<'_>,
    service: &Service,
    port: u16,
) -> impl Iterator<Item = SocketAddr> {
    let network = model.networks.get(&service.spec.network);
    let is_on_link =
        move |vip: &IpAddr| network.is_some_and(|net| routes.is_on_link(model, &net.spec, *vip));
    model.held_vips(service).filter(is_on_link).map(move |vip| SocketAddr::new(vip, port))
}

/// Unpublishes a port in an IP version whose gateway mode is `routed`. Otherwise the userland proxy
/// would relay that version's clients to a backend of the other version.
fn exclude_routed(forward: &mut Forward) {
    let address = &mut forward.publication.address;
    for is_v4 in forward.routed.iter().map(SocketAddr::is_ipv4) {
        match address {
            None => *address = Some(config::service::unspecified(!is_v4)),
            Some(bound) if bound.is_ipv4() == is_v4 => forward.sockets.clear(),
            Some(_) => {}
        }
    }
}

/// The DNAT target of a published port in its network: its container, or the service's VIP.
fn dnat_socket(
    model: &Model,
    network: &Network,
    service: &Service,
    listener: &Listener,
    is_v4: bool,
) -> Option<SocketAddr> {
    if let Some(vip) = model.held_vips(service).find(|vip| vip.is_ipv4() == is_v4) {
        return Some(SocketAddr::new(vip, listener.port));
    }
    // In an internal network, DNAT must target the VIP, because the gateway passes only replies
    // that are in heddle's own conntrack.
    let allows_direct_dnat =
        service.spec.is_container_port() && service.removed.is_empty() && !network.spec.internal;
    let (backend, _) = service
        .backends()
        .find(|(_, eligibility)| allows_direct_dnat && *eligibility == BackendEligibility::All)?;
    let (socket, owner) =
        model.backend(service.segment, &backend.target, (is_v4, listener.port))?;
    owner.endpoint.and(Some(socket)).filter(|_| backend.weight > 0)
}

/// Whether a service's backends can have an address of this IP version.
pub fn may_have_backends(service: &config::ServiceConfig, is_v4: bool) -> bool {
    let may_have_version = |backend: &config::service::Backend| match backend.target {
        config::service::BackendTarget::Endpoint(_) => true,
        config::service::BackendTarget::Address(address, _) => address.is_ipv4() == is_v4,
    };
    service.backends.is_empty() || service.backends.iter().any(may_have_version)
}
