//! Warnings about cards, and about networks that have a LAN port.

use config::service::BackendTarget;
use config::{Configuration, Subnet};

use super::{Warning, host, links};
use crate::objects::{Endpoint, Model, Network};

/// The warnings about a file's cards, links and VIPs. `model` is the file's plan.
pub fn file_warnings(file: &Configuration, model: &Model) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for endpoint in model.members().filter(|endpoint| model.is_card(endpoint)) {
        warnings.extend(missing_lan_key(model, endpoint));
        warnings.extend(address_without_mac(endpoint));
    }
    for network in model.networks.values().filter(|network| model.has_lan_port(&network.spec.name))
    {
        for subnet in &network.spec.subnets {
            warnings.extend(missing_range(model, network, subnet));
        }
        warnings.extend(lan_backends(model, network));
    }
    warnings.extend(host::warnings(model));
    warnings.extend(links::link_warnings(model, &file.sas));
    warnings.extend(links::default_warnings(model));
    warnings
}

fn missing_lan_key(model: &Model, card: &Endpoint) -> Option<Warning> {
    let config::PortConfig { name, network, device, lan, .. } = &*card.spec;
    let mut mirrors = model.endpoints.values().filter_map(|other| other.spec.mirror.as_ref());
    if *lan || mirrors.any(|mirror| mirror.port == *name) {
        return None;
    }
    let spec = &model.networks.get(network)?.spec;
    let learns = model.has_lan_port(network) || spec.learning;
    let problem = if model.has_anti_spoof(card) {
        let device = device.name()?;
        format!("frames from {device} are dropped as spoofed, unless they are from {}", card.mac)
    } else if spec.overlay.is_some() && !learns && !model.peers.is_empty() {
        "frames from the LANs of its peers are dropped as spoofed".to_owned()
    } else {
        return None;
    };
    let fix =
        "if a LAN is behind it, add `lan = true` to the port; for a single machine, add its `mac`";
    Some(Warning::new("port", name, problem, fix))
}

fn address_without_mac(card: &Endpoint) -> Option<Warning> {
    let address = card.spec.addresses.first().filter(|_| card.spec.mac.is_none())?;
    let problem = format!(
        "{address} stands for a host on its LAN, whose MAC address is unknown; \
         the card does not get it"
    );
    let fix = "remove `address`, or add that host's `mac`";
    Some(Warning::new("port", &card.spec.name, problem, fix))
}

fn missing_range(model: &Model, network: &Network, subnet: &Subnet) -> Option<Warning> {
    let name = &network.spec.name;
    let of_endpoints = model.endpoints_of(name).flat_map(|endpoint| {
        let addresses = endpoint.addresses.iter().map(|net| net.addr());
        addresses.filter(|ip| endpoint.spec.addresses.iter().all(|explicit| explicit.ip != *ip))
    });
    let services = model.services_of(network.id).filter(|service| service.spec.is_allocated());
    let mut automatic = of_endpoints.chain(services.flat_map(|service| service.vips.clone()));
    let address =
        automatic.find(|ip| subnet.range == subnet.prefix && subnet.prefix.contains(ip))?;
    let problem = format!("heddle allocates {address}, which a host on the LAN may have");
    let fix = format!(
        "add `ip_range = \"PREFIX\"` with a part of {} that the LAN does not use",
        subnet.prefix
    );
    Some(Warning::new("network", name, problem, fix))
}

fn lan_backends(model: &Model, network: &Network) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for service in model.services_of(network.id) {
        if let Some((problem, fix)) = model.unserved_vip(service) {
            warnings.push(Warning::new("service", &service.spec.name, problem, fix));
        }
        for backend in &service.spec.backends {
            if let BackendTarget::Endpoint(name) = &backend.target
                && model.is_lan_port(name)
                && model.endpoints.get(name).is_some_and(|port| port.addresses.is_empty())
            {
                let problem = format!("its backend `{name}` is a LAN port, which has no address");
                let fix = "list the addresses of the servers";
                warnings.push(Warning::new("service", &service.spec.name, problem, fix));
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests;
