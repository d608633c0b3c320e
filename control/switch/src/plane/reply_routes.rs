//! Source routes in the containers of an engine that are backends of a published service. A backend
//! sees its external client's address, so without them it would reply by its default route, which
//! may be another network's or missing. A client's address may also lie in the subnet of another of
//! the container's networks, so they override the routes to those too.
//!
//! The engine configures the device, so the routes can be added only once it has brought the device
//! up.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use model::objects::{Change, Endpoint, Model, Service};
use netdev::netlink::Netlink;
use netdev::netns::Netns;

use super::derive_spec::{device_alias, netns_path, source_routes};
use super::device::{DeviceError, open_netlink};

/// The endpoints that have or need source routes, by name.
#[derive(Default)]
pub(crate) struct ReplyRoutes {
    installed: BTreeMap<String, RoutedDevice>,
    pending: BTreeSet<String>,
}

/// A source address, and the address and prefix length of a subnet.
type Override = (IpAddr, (IpAddr, u8));

struct RoutedDevice {
    netns: PathBuf,
    index: u32,
}

impl ReplyRoutes {
    /// Notes the endpoints that have become backends, and removes the routes of those that are
    /// gone.
    pub(crate) fn follow(&mut self, changes: &[Change], model: &Model) {
        for change in changes {
            self.follow_other_endpoints(change);
            match change {
                Change::ServiceAdded(service) | Change::ServiceChanged { new: service, .. }
                    if needs_routes(model, service) =>
                {
                    let backends = service.targets();
                    backends
                        .filter_map(|target| model.address_owner(service.segment, target)?.endpoint)
                        .for_each(|endpoint| self.request(endpoint));
                }
                Change::EndpointAdded(endpoint) | Change::EndpointChanged { new: endpoint, .. }
                    if model.backed_here(endpoint).any(|service| needs_routes(model, service)) =>
                {
                    self.request(endpoint);
                }
                Change::EndpointRemoved(endpoint) => self.remove(&endpoint.spec.name),
                _ => {}
            }
        }
    }

    /// Adds the routes of the pending endpoints whose devices are up. `instance` is the prefix of
    /// their aliases.
    pub(crate) fn install(&mut self, instance: &str, model: &Model) {
        for name in std::mem::take(&mut self.pending) {
            let Some(endpoint) = model.endpoints.get(&name) else { continue };
            let Some(network) = model.networks.get(&endpoint.spec.network) else { continue };
            let Some(netns) = endpoint.engine_netns() else { continue };
            let alias = device_alias(instance, endpoint);
            let routes = source_routes(endpoint, network);
            let overrides = overrides(model, endpoint, &routes);
            match add_routes(netns_path(netns), &alias, &routes, &overrides) {
                Ok(Some(device)) => _ = self.installed.insert(name, device),
                Ok(None) => _ = self.pending.insert(name),
                Err(error) => tracing::warn!(endpoint = name, %error,
                    "cannot add a source route; published ports reach the container only through its default route"),
            }
        }
    }

    /// Requests the routes of a container again when it joins or leaves a network.
    fn follow_other_endpoints(&mut self, change: &Change) {
        let (Change::EndpointAdded(endpoint)
        | Change::EndpointChanged { new: endpoint, .. }
        | Change::EndpointRemoved(endpoint)) = change
        else {
            return;
        };
        let Some(netns) = endpoint.engine_netns().map(netns_path) else { return };
        let in_container = self.installed.iter().filter(|(_, device)| device.netns == netns);
        self.pending.extend(in_container.map(|(name, _)| name.clone()));
    }

    fn request(&mut self, endpoint: &Endpoint) {
        let name = &endpoint.spec.name;
        if endpoint.spec.device.is_an_engines() && !self.installed.contains_key(name) {
            self.pending.insert(name.clone());
        }
    }

    /// Removes an endpoint's rules from a container that keeps running, as after
    /// `docker network disconnect`.
    fn remove(&mut self, name: &str) {
        let Some(device) = self.installed.remove(name) else { return };
        let result = open_if_present(&device.netns).and_then(|netlink| match netlink {
            Some(mut netlink) => Ok(netlink.remove_source_routes(device.index)?),
            None => Ok(()),
        });
        if let Err(error) = result {
            tracing::debug!(endpoint = name, %error, "cannot remove a source route");
        }
    }
}

/// Docker publishes a container's own ports on the endpoint that has its default route, so those
/// need none. They are also open in each of its routed networks.
fn needs_routes(model: &Model, service: &Service) -> bool {
    let is_routed = model.networks.get(&service.spec.network).is_some_and(|network| {
        [network.spec.gateway_mode, network.spec.gateway_mode6]
            .contains(&config::GatewayMode::Routed)
    });
    service.spec.is_published() && (is_routed || !service.spec.is_container_port())
}

/// Pairs the source of each route with the subnets of the container's other networks.
fn overrides(model: &Model, endpoint: &Endpoint, routes: &[(IpAddr, IpAddr)]) -> Vec<Override> {
    let mut overrides = Vec::new();
    for subnet in model.in_other_networks(endpoint).flat_map(|other| &other.addresses) {
        let sources = routes.iter().map(|(source, _)| *source);
        let is_affected = |source: &IpAddr| {
            source.is_ipv4() == subnet.addr().is_ipv4() && !subnet.contains(source)
        };
        let destination = (subnet.network(), subnet.prefix_len());
        overrides.extend(sources.filter(is_affected).map(|source| (source, destination)));
    }
    overrides
}

/// Adds the routes; `None` if the device is not yet up in the namespace.
fn add_routes(
    netns: PathBuf,
    alias: &str,
    routes: &[(IpAddr, IpAddr)],
    overrides: &[Override],
) -> Result<Option<RoutedDevice>, DeviceError> {
    let Some(mut netlink) = open_if_present(&netns)? else { return Ok(None) };
    let mut links = netlink.links()?.into_iter();
    let Some(link) = links.find(|link| link.up && link.alias.as_deref() == Some(alias)) else {
        return Ok(None);
    };
    netlink.set_source_routes(link.index, routes)?;
    netlink.set_source_route_overrides(link.index, overrides)?;
    Ok(Some(RoutedDevice { netns, index: link.index }))
}

/// Opens an rtnetlink socket in a container's namespace; `None` if that does not exist.
fn open_if_present(netns: &Path) -> Result<Option<Netlink>, DeviceError> {
    match Netns::open(netns) {
        Err(error) if error.is_gone() => Ok(None),
        netns => open_netlink(&netns?).map(Some),
    }
}
