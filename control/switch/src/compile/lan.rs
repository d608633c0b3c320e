//! Compiles what a network's services need for its LAN.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::MacAddr;
use model::ExternalPath;
use model::objects::{Model, Network, Service};
use pipelines::packet::address::Address;
use pipelines::tables::routes::Subnet;
use pipelines::tables::services::{ExternalBackend, Lan};

use super::backends::{Selection, backends};

/// `None` if the network's only hosts are its endpoints.
pub(super) fn compile(model: &Model, network: &Network) -> Option<Lan> {
    if !model.can_have_lan(network) {
        return None;
    }
    let services = || model.services_of(network.id);
    let mut backends = Vec::new();
    let mut standby_vips = Vec::from_iter(starting_vips(model, network).map(Address::from));
    for service in services() {
        let other_network = service.spec.backend_network.as_ref();
        let other_segment = other_network.and_then(|name| Some(model.networks.get(name)?.id));
        // The host's kernel routes its replies. Only a LAN port of the same network sees them all.
        let host_bypasses = other_network.is_some() || network.spec.parent.is_some();
        backends.extend(model.external_paths(service).filter_map(|path| {
            let bypasses = host_bypasses && path.resolved?.is_own_host;
            Some(resolved_backend(&path)?.in_segment(other_segment).with_snat(bypasses))
        }));
        let held_vips: HashSet<_> = model.held_vips(service).collect();
        let vips = service.vips.iter().filter(|vip| !held_vips.contains(vip));
        standby_vips.extend(vips.map(|vip| Address::from(*vip)));
    }
    let next_hops = model.paths_in(network).map(|path| path.next_hop.into()).collect();
    let foreign_backends = model.foreign_services_of(&network.spec.name).flat_map(|service| {
        model.external_paths(service).map(|path| (path.address.into(), service.segment))
    });
    let bridge_mac = network.spec.bridge().map(|_| network.vip_mac());
    let lan = Lan::new(backends, next_hops, standby_vips, bridge_mac);
    Some(with_handovers(lan.with_foreign_backends(foreign_backends.collect()), model, network))
}

fn with_handovers(lan: Lan, model: &Model, network: &Network) -> Lan {
    let (mut finishing_vips, mut secondaries) = (Vec::new(), Vec::new());
    let name = &network.spec.name;
    // On a named bridge, only the holder of a VIP has an address from which to reach machines.
    let can_finish = |service: &&Arc<Service>| {
        network.spec.bridge().is_none()
            || service.targets().all(|target| model.external_path(service, target).is_none())
    };
    for (service, handover) in &model.lan_state().handovers {
        let Some(service) = model.services.get(service).filter(can_finish) else { continue };
        let vips = service.vips.iter().copied().filter(|_| service.spec.network == *name);
        finishing_vips.extend(vips.clone().filter(|_| handover.is_finishing).map(Address::from));
        let paths = model.external_paths(service);
        let backends = paths.filter(|_| service.spec.network_of_backends() == name);
        if let Some(mac) = handover.secondary.get(name).copied().map(MacAddr::from_u64) {
            let addresses = vips.chain(backends.map(|path| path.address));
            secondaries.extend(addresses.map(|address| (address.into(), mac)));
        }
    }
    lan.with_handovers(finishing_vips, secondaries)
}

/// The VIPs that have no backend at any port, and may get one in a moment. Their packets are
/// dropped as on a standby, because a client retransmits after a drop and gives up after a
/// rejection.
fn starting_vips(model: &Model, network: &Network) -> impl Iterator<Item = IpAddr> {
    let services = || model.services_of(network.id);
    let awaiting = services().filter(|service| service.awaits_backends);
    let mut vips = BTreeSet::from_iter(awaiting.flat_map(|service| service.vips.iter().copied()));
    for service in services() {
        for vip in &service.vips {
            if vips.contains(vip) && has_backend(model, service, vip.is_ipv4()) {
                vips.remove(vip);
            }
        }
    }
    vips.into_iter()
}

fn has_backend(model: &Model, service: &Service, is_v4: bool) -> bool {
    let selection = Selection { is_v4, has_remote: true, has_external: true };
    service.ports.iter().any(|port| !backends(model, service, port, selection).0.is_empty())
}

fn resolved_backend(path: &ExternalPath<'_>) -> Option<ExternalBackend> {
    let prefix = path.subnet.prefix;
    let subnet = Subnet::new((prefix.network(), prefix.prefix_len()), path.subnet.gateway);
    Some(ExternalBackend::new(path.address.into(), path.mac()?, subnet))
}
