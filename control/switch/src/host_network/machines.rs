//! Finds the networks that lead to other machines than containers. Other firewalls must not open
//! the host's ports to those.

use std::collections::BTreeSet;

use config::PortDevice;
use config::container::has_generated_name;
use hostnet::HostSetup;
use model::Origin;
use model::objects::{Change, Endpoint, Model, Network};

use crate::host_routes::HostRoutes;

/// Marks the devices by which such networks reach the host.
pub(super) fn mark(setup: &mut HostSetup, model: &Model, routes: HostRoutes<'_>) {
    let machines = model.members().filter(|endpoint| is_machine(model, endpoint));
    let mut names = BTreeSet::from_iter(machines.map(|endpoint| &endpoint.spec.network));
    let with_lans = model.networks.values().filter(|network| reaches_lan(model, network));
    names.extend(with_lans.map(|network| &network.spec.name));
    for device in &mut setup.devices {
        device.has_machines = names.contains(&device.network.name);
    }
    let mut networks = names.into_iter().filter_map(|name| Some(&model.networks.get(name)?.spec));
    setup.shared_link_has_machines = networks.any(|network| {
        let mut gateways = network.subnets.iter().filter_map(|subnet| subnet.gateway);
        network.includes_host()
            && gateways.any(|gateway| !routes.is_on_link(model, network, gateway))
    });
}

/// Whether a change of an endpoint or a service can alter the result of [`mark`].
pub(super) fn is_affected(change: &Change, model: &Model) -> bool {
    match change {
        Change::EndpointAdded(port) | Change::EndpointRemoved(port) => is_machine(model, port),
        Change::EndpointChanged { old, new } => is_machine(model, old) || is_machine(model, new),
        Change::ServiceAdded(service)
        | Change::ServiceRemoved(service)
        | Change::ServiceChanged { new: service, .. } => has_bridge(model, &service.spec.network),
        _ => false,
    }
}

/// Whether a network has a LAN, or a link to the LANs of its peers. A named bridge that only a
/// container engine uses is like the engine's own, and does not count.
fn reaches_lan(model: &Model, network: &Network) -> bool {
    let spec = &network.spec;
    model.bridges_lans(network)
        || spec.is_on_lan()
        || spec.learning
        || spec.host_member
        || spec.bridge().is_some()
            && (network.origin == Origin::File || model.paths_in(network).next().is_some())
}

/// Whether an endpoint is a guest, a device of the host, or on a named bridge without an engine.
fn is_machine(model: &Model, endpoint: &Endpoint) -> bool {
    let spec = &endpoint.spec;
    matches!(spec.device, PortDevice::Existing { netns: None, .. } | PortDevice::VhostUser(_))
        || has_bridge(model, &spec.network) && !has_generated_name(&spec.name)
}

fn has_bridge(model: &Model, network: &str) -> bool {
    model.networks.get(network).is_some_and(|network| network.spec.bridge().is_some())
}
