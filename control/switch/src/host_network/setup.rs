//! Derives from the model the host configuration for the shared link, heddle's TAP to the host's
//! kernel.

use config::{GatewayMode, OUTSIDE, Outside, PortDevice};
use hostnet::routes::Candidate;
use hostnet::{BridgedSubnet, ClosedPort, Forward, HostSetup, RoutedSubnet, SiteLink, Transit};
use ipnet::IpNet;
use model::objects::Model;

use crate::compile::dnat_target;
use crate::host_routes::HostRoutes;

/// Builds the host setup, except for the parts that depend on local programs' sockets and on
/// AF_XDP; `None` if none is needed.
pub(super) fn from_model(
    model: &Model,
    settings: &Outside,
    routes: HostRoutes<'_>,
    forwards: Vec<Forward>,
) -> Option<HostSetup> {
    let link = model.networks.get(OUTSIDE)?;
    let port = model.endpoints.get(OUTSIDE)?;
    let PortDevice::Tap { name, .. } = &port.spec.device else { return None };
    let to_subnet = |(prefix, network): (&IpNet, &String)| {
        let network = &model.networks.get(network)?.spec;
        let gateway = network.subnets.iter().find(|subnet| subnet.prefix == *prefix)?.gateway?;
        Some(RoutedSubnet {
            prefix: *prefix,
            gateway,
            is_internal: network.internal || network.is_on_lan(),
        })
    };
    let link_routes =
        || routes.routed.iter().filter(|(_, network)| model.host_port(network).is_none());
    let subnets: Vec<_> = link_routes().filter_map(to_subnet).collect();
    let to_transit = |host: &IpNet| {
        let is_v4 = host.addr().is_ipv4();
        let has_gateway = |network: &config::NetworkConfig| {
            network.subnets.iter().any(|subnet| subnet.is_v4() == is_v4 && subnet.gateway.is_some())
        };
        let mut networks = model.networks.values().map(|network| &network.spec);
        let has_egress = model.has_egress()
            && networks.any(|network| network.has_egress() && has_gateway(network));
        let dnat_ips =
            forwards.iter().flat_map(|forward| forward.publication.targets.iter().copied());
        let mut reachable_ips = subnets.iter().map(|subnet| subnet.gateway).chain(dnat_ips);
        let mut underlay = model.underlay.iter().flat_map(|underlay| underlay.addresses());
        let address =
            underlay.find(|address| address.is_ipv4() == is_v4 && !address.is_unspecified());
        let heddle_ip = link.spec.subnet_of(host.addr())?.gateway?;
        let client = address.unwrap_or(host.addr());
        let transit = Transit { host: *host, heddle: heddle_ip, client, has_egress };
        (has_egress || reachable_ips.any(|address| address.is_ipv4() == is_v4)).then_some(transit)
    };
    let mut setup = HostSetup {
        device: name.clone(),
        prefix: settings.device_prefix(),
        heddle_mac: link.gateway_mac,
        transits: port.addresses.iter().filter_map(to_transit).collect(),
        subnets,
        bridged: link_routes()
            .filter_map(|(prefix, name)| bridged_subnet(model, *prefix, name))
            .collect(),
        forwards,
        firewall: settings.firewall,
        forward_other: settings.forward_other,
        closed_ports: closed_ports(model),
        ..HostSetup::default()
    };
    for link in model.routed_links() {
        let versions = [true, false].into_iter().filter(|is_v4| link.forwards(*is_v4));
        setup.site_links.extend(versions.map(|is_v4| SiteLink {
            device: link.device().to_owned(),
            is_v4,
            subnets: link.own_subnets().filter(|it| it.addr().is_ipv4() == is_v4).collect(),
            is_exit: link.is_exit(is_v4),
        }));
    }
    Some(setup)
}

/// The host's ports in networks with a gateway. A port on a LAN is left open, as the host's uplink.
fn closed_ports(model: &Model) -> Vec<ClosedPort> {
    let networks = model.networks.values().filter(|network| {
        network.spec.includes_host()
            && !model.has_host_at_gateway(network)
            && (network.spec.internal || !model.has_lan(network))
    });
    let ports = networks.flat_map(|network| {
        model.endpoints_of(&network.spec.name).filter(|port| port.spec.is_host()).map(|port| {
            ClosedPort {
                device: port.spec.device.name().unwrap_or_default().to_owned(),
                subnets: network.spec.subnets.iter().map(|subnet| subnet.prefix).collect(),
                is_internal: network.spec.internal,
            }
        })
    });
    ports.collect()
}

fn bridged_subnet(model: &Model, prefix: IpNet, network: &str) -> Option<BridgedSubnet> {
    let bridge = model.networks.get(network)?.spec.bridge()?.to_owned();
    let addresses = model.endpoints_of(network).flat_map(|endpoint| &endpoint.addresses);
    let endpoints = addresses.map(IpNet::addr).filter(|address| prefix.contains(address)).collect();
    Some(BridgedSubnet { prefix, bridge, endpoints })
}

/// The subnets of the networks that the host is a member of.
pub(super) fn candidates(model: &Model) -> Vec<Candidate> {
    let mut candidates = Vec::new();
    let networks = model.networks.values();
    for network in
        networks.filter(|network| model.has_host_at_gateway(network) && !network.is_closed)
    {
        let spec = &network.spec;
        for subnet in &spec.subnets {
            if spec.mode(subnet.is_v4()) != GatewayMode::Isolated
                && model.held_gateway(network, subnet).is_some()
                && dnat_target(model, 0, subnet.is_v4()).is_some()
            {
                candidates.push(Candidate { network: spec.name.clone(), prefix: subnet.prefix });
            }
        }
    }
    candidates
}

/// The protocols and numbers of the ports with `mode = "swarm"`.
pub(super) fn swarm_ports(model: &Model) -> impl Iterator<Item = (u8, u16)> {
    let listeners = model.services.values().flat_map(|service| &service.ports);
    listeners
        .filter(|listener| listener.published.is_some_and(|published| published.is_swarm))
        .flat_map(|listener| {
            listener.published_ports().into_iter().flatten().map(|port| (listener.protocol, port))
        })
}
