//! The DNS name index: maps names to endpoints and services in each network, and addresses back to
//! names. The DNS thread updates it incrementally from model changes.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use config::service::{BackendTarget, Mode};
use dataplane::ids::{PortId, SegmentId};
use ipnet::IpNet;
use model::objects::{Change, Endpoint, Model, Network, Service};
use model::{Avoidance, BackendEligibility, Remote};

/// The prefix of the name that resolves to all backends of a service, whatever its mode.
pub(super) const TASKS_PREFIX: &str = "tasks.";

/// The names of all networks. The cost of an update does not depend on the number of names.
#[derive(Default)]
pub struct Zones {
    model: Model,
    zones: HashMap<SegmentId, Zone>,
    segments_by_port: HashMap<PortId, SegmentId>,
}

#[derive(Default)]
struct Zone {
    network: Option<Arc<Network>>,
    /// The endpoints and services that have each name, keyed by the name in lower case.
    names: HashMap<String, Vec<NameOwner>>,
    vips: HashMap<IpAddr, std::collections::BTreeSet<String>>,
}

#[derive(Debug, Clone)]
enum NameOwner {
    Service(Arc<Service>),
    Endpoint(Arc<Endpoint>),
    Remote(Arc<Remote>),
}

/// The result of a name lookup.
pub struct NameMatch<'z> {
    model: &'z Model,
    owners: &'z [NameOwner],
    is_tasks_name: bool,
}

/// One target of a service: the contents of an SRV record (RFC 2782).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SrvTarget {
    /// The target's name; `None` for the service itself.
    pub target: Option<String>,
    /// The target's addresses.
    pub addresses: Vec<IpAddr>,
    /// The target's port.
    pub port: u16,
    /// The SRV weight.
    pub weight: u16,
}

impl Zones {
    /// Builds the index of a whole model.
    pub fn of(model: &Model) -> Self {
        let networks = model.networks.values().cloned().map(Change::NetworkAdded);
        let services = model.services.values().cloned().map(Change::ServiceAdded);
        let endpoints = model.endpoints.values().cloned().map(Change::EndpointAdded);
        let remotes = model.remotes.values().cloned().map(Change::RemoteAdded);
        let changes = networks.chain(services).chain(endpoints).chain(remotes);
        let mut zones = Self::default();
        zones.update(changes, model.clone());
        zones
    }

    /// Updates the name index with configuration changes. `model` is the state after the changes.
    pub fn update(&mut self, changes: impl IntoIterator<Item = Change>, model: Model) {
        for change in changes {
            self.apply(change);
        }
        self.model = model;
    }

    /// The segment of the network whose host stack port is `host`.
    pub fn segment(&self, host: PortId) -> Option<SegmentId> {
        self.segments_by_port.get(&host).copied()
    }

    pub(crate) fn model(&self) -> &Model {
        &self.model
    }

    /// The network of a segment.
    pub fn network_of(&self, segment: SegmentId) -> Option<&Arc<Network>> {
        self.zones.get(&segment)?.network.as_ref()
    }

    /// Looks up a lower-case name in the networks of `scope`, in order. A name of the form
    /// `NAME.NETWORK` selects one of them.
    pub fn find(&self, scope: &[SegmentId], name: &str) -> Option<NameMatch<'_>> {
        let zones = || scope.iter().filter_map(|segment| self.zones.get(segment));
        let entry = zones().find_map(|zone| zone.find(&self.model, name)).or_else(|| {
            zones().find_map(|zone| {
                let network = &zone.network.as_ref()?.spec.name;
                let (prefix, suffix) =
                    name.split_at_checked(name.len().checked_sub(network.len())?)?;
                let prefix =
                    prefix.strip_suffix('.').filter(|_| suffix.eq_ignore_ascii_case(network))?;
                zone.find(&self.model, prefix)
            })
        });
        entry.map(|(owners, is_tasks_name)| NameMatch { model: &self.model, owners, is_tasks_name })
    }

    /// The reverse lookup of an address in `scope`, as `name.network`.
    pub fn called(&self, scope: &[SegmentId], address: IpAddr) -> Option<String> {
        scope.iter().find_map(|segment| {
            let zone = self.zones.get(segment)?;
            let service_name = zone.vips.get(&address).and_then(|names| Some(&**names.first()?));
            let name = service_name.or_else(|| endpoint_name(&self.model, *segment, address))?;
            Some(format!("{name}.{}", zone.network.as_ref()?.spec.name))
        })
    }

    /// Whether heddle is authoritative for an address's reverse lookup: the address is in a network
    /// of `scope` that has no parent device, and so is not bridged to a physical LAN.
    pub fn owns(&self, scope: &[SegmentId], address: IpAddr) -> bool {
        let networks = scope.iter().filter_map(|segment| self.network_of(*segment));
        let mut parentless_networks = networks.filter(|network| network.spec.parent.is_none());
        parentless_networks.any(|network| network.spec.subnet_of(address).is_some())
    }

    /// The upstream resolvers of the first network in `scope` that is not internal and has any.
    /// `None` disables forwarding; `Some(None)` selects the host's resolvers.
    pub fn upstreams(&self, scope: &[SegmentId]) -> Option<Option<Arc<[SocketAddr]>>> {
        let networks = scope.iter().filter_map(|segment| self.network_of(*segment));
        let egress_networks = networks.filter(|network| !network.spec.internal);
        let mut upstreams = egress_networks.map(|network| network.spec.dns.upstreams.clone());
        upstreams.find(|addresses| addresses.as_ref().is_none_or(|addresses| !addresses.is_empty()))
    }

    /// The whole index as sorted lines of text.
    #[cfg(any(test, feature = "testing"))]
    pub fn dump_lines(&self) -> Vec<String> {
        let port_lines = self.segments_by_port.iter().map(|host| format!("{host:?}"));
        let mut lines: Vec<String> = port_lines.collect();
        for (segment, Zone { network, names, vips }) in &self.zones {
            lines.push(format!("{segment:?} {network:?}"));
            lines.extend(vips.iter().map(|vip| format!("{segment:?} {vip:?}")));
            for (name, owners) in names {
                let mut owners: Vec<_> = owners.iter().map(|owner| format!("{owner:?}")).collect();
                owners.sort_unstable();
                lines.push(format!("{segment:?} {name} {owners:?}"));
            }
        }
        lines.sort_unstable();
        lines
    }

    fn apply(&mut self, change: Change) {
        use NameOwner::{Endpoint, Remote, Service};
        let (old, new) = match change {
            // A trunk network has no zone: the hosts on its VLANs have no names.
            Change::NetworkAdded(network) | Change::NetworkChanged { new: network, .. }
                if network.trunk.is_none() =>
            {
                self.segments_by_port.insert(network.host, network.id);
                self.zones.entry(network.id).or_default().network = Some(Arc::clone(&network));
                return;
            }
            Change::NetworkRemoved(network) => {
                self.segments_by_port.remove(&network.host);
                self.zones.entry(network.id).or_default().network = None;
                return self.remove_if_empty(network.id);
            }
            _ if change.affects_host_port() => return,
            Change::EndpointAdded(new) => (None, Some(Endpoint(new))),
            Change::EndpointRemoved(old) => (Some(Endpoint(old)), None),
            Change::EndpointChanged { old, new } => (Some(Endpoint(old)), Some(Endpoint(new))),
            Change::RemoteAdded(new) => (None, Some(Remote(new))),
            Change::RemoteRemoved(old) => (Some(Remote(old)), None),
            Change::RemoteChanged { old, new } => (Some(Remote(old)), Some(Remote(new))),
            Change::ServiceAdded(new) => (None, Some(Service(new))),
            Change::ServiceRemoved(old) => (Some(Service(old)), None),
            Change::ServiceChanged { old, new } => (Some(Service(old)), Some(Service(new))),
            _ => return,
        };
        old.iter().for_each(|owner| self.remove(owner));
        new.into_iter().for_each(|owner| self.add(owner));
    }

    fn add(&mut self, owner: NameOwner) {
        if owner.segment() == SegmentId::NONE {
            return;
        }
        let zone = self.zones.entry(owner.segment()).or_default();
        if let NameOwner::Service(service) = &owner {
            for vip in &service.vips {
                zone.vips.entry(*vip).or_default().insert(service.spec.name.clone());
            }
        }
        for name in owner.names() {
            let owners = zone.names.entry(name).or_default();
            if !owners.iter().any(|existing| existing.is_same_object(&owner)) {
                owners.push(owner.clone());
            }
        }
    }

    fn remove(&mut self, owner: &NameOwner) {
        let Some(zone) = self.zones.get_mut(&owner.segment()) else { return };
        if let NameOwner::Service(service) = owner {
            for vip in &service.vips {
                let Some(names) = zone.vips.get_mut(vip) else { continue };
                names.remove(&service.spec.name);
                if names.is_empty() {
                    zone.vips.remove(vip);
                }
            }
        }
        for name in owner.names() {
            let Some(owners) = zone.names.get_mut(&name) else { continue };
            owners.retain(|existing| !existing.is_same_object(owner));
            if owners.is_empty() {
                zone.names.remove(&name);
            }
        }
        self.remove_if_empty(owner.segment());
    }

    fn remove_if_empty(&mut self, segment: SegmentId) {
        let is_empty = |zone: &Zone| zone.network.is_none() && zone.names.is_empty();
        if self.zones.get(&segment).is_some_and(is_empty) {
            self.zones.remove(&segment);
        }
    }
}

impl Zone {
    /// Looks up the endpoints and services with this name. Also returns whether the name has the
    /// `tasks.` prefix.
    fn find(&self, model: &Model, name: &str) -> Option<(&[NameOwner], bool)> {
        let owners = self.names.get(name);
        if let Some(owners) = owners.filter(|all| all.iter().any(|one| one.is_available(model))) {
            return Some((owners, false));
        }
        let owners = self.names.get(name.strip_prefix(TASKS_PREFIX)?)?;
        owners.iter().any(|owner| owner.service().is_some()).then_some((owners, true))
    }
}

impl NameMatch<'_> {
    /// The addresses that the name resolves to. A service takes precedence over endpoints with the
    /// same name.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let mut addresses: Vec<IpAddr> = match self.service() {
            Some(service) if self.resolves_to_vip(service) => service.vips.clone(),
            Some(service) => active_backends(self.model, service, 0)
                .flat_map(|server| server.addresses)
                .collect(),
            None => {
                let owners = self.owners.iter().filter(|owner| owner.is_available(self.model));
                owners.flat_map(NameOwner::addresses).map(IpNet::addr).collect()
            }
        };
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Whether it has a service or an endpoint that this host's Docker Engine does not know.
    pub(super) fn is_unknown_to_engine(&self) -> bool {
        self.owners.iter().any(|owner| match owner {
            NameOwner::Endpoint(endpoint) => !endpoint.spec.device.is_an_engines(),
            NameOwner::Remote(_) | NameOwner::Service(_) => true,
        })
    }

    /// The SRV targets for a port of a service.
    pub fn servers(&self, port: u16, protocol: u8) -> Vec<SrvTarget> {
        let Some(service) = self.service() else { return Vec::new() };
        let mut listeners = config::ServiceConfig::distinct_listeners(&service.spec.ports)
            .filter(|listener| listener.protocol == protocol);
        let Some(listener) = listeners.find(|listener| listener.ports().contains(&port)) else {
            return Vec::new();
        };
        if self.resolves_to_vip(service) {
            let addresses = service.vips.clone();
            return vec![SrvTarget { target: None, addresses, port, weight: 0 }];
        }
        // In a port range, the backend's configured port maps to the range's first port, so add the
        // offset.
        let port_offset = port - listener.port;
        let named_backends = active_backends(self.model, service, listener.port)
            .filter(|backend| backend.target.is_some());
        named_backends
            .map(|backend| SrvTarget { port: backend.port.saturating_add(port_offset), ..backend })
            .collect()
    }

    fn service(&self) -> Option<&Service> {
        self.owners.iter().find_map(NameOwner::service)
    }

    fn resolves_to_vip(&self, service: &Service) -> bool {
        service.spec.mode == Mode::Vip && !self.is_tasks_name
    }
}

/// Lists each name of a model with its network and addresses. A name with several owners appears
/// once for each.
pub fn list(model: &Model) -> impl Iterator<Item = (String, String, Vec<IpAddr>)> {
    let services = model.services.values().cloned().map(NameOwner::Service);
    let endpoints = model.members().cloned().map(NameOwner::Endpoint);
    let remotes = model.remotes.values().cloned().map(NameOwner::Remote);
    let remotes = remotes.filter(|remote| remote.is_available(model));
    let all_owners = services.chain(endpoints).chain(remotes);
    all_owners.filter(|owner| owner.segment() != SegmentId::NONE).flat_map(move |owner| {
        let owners = std::slice::from_ref(&owner);
        let addresses = NameMatch { model, owners, is_tasks_name: false }.addresses();
        let network = owner.network().to_owned();
        owner.names().into_iter().map(move |name| (network.clone(), name, addresses.clone()))
    })
}

fn active_backends<'m>(
    model: &'m Model,
    service: &'m Service,
    port: u16,
) -> impl Iterator<Item = SrvTarget> {
    let backends = model.weighted_backends(service);
    let active_backends = backends
        .filter(|(_, eligibility, weight)| *eligibility == BackendEligibility::All && *weight > 0);
    active_backends.filter_map(move |(backend, _, weight)| {
        let backend_socket = |v4| {
            let endpoint = model.backend(service.segment, &backend.target, (v4, port));
            let external = || Some(model.external_backend(service, &backend.target, (v4, port))?.0);
            endpoint.map(|(socket, _)| socket).or_else(external)
        };
        let sockets: Vec<SocketAddr> =
            [true, false].into_iter().filter_map(backend_socket).collect();
        let first_socket = sockets.first()?;
        let target = endpoint_name(model, service.segment, first_socket.ip()).map(str::to_owned);
        let addresses = sockets.iter().map(SocketAddr::ip).collect();
        Some(SrvTarget { target, addresses, port: first_socket.port(), weight })
    })
}

fn endpoint_name(model: &Model, segment: SegmentId, address: IpAddr) -> Option<&str> {
    let owner = model.address_owner(segment, &BackendTarget::Address(address, None))?;
    match owner.endpoint {
        Some(endpoint) => Some(&endpoint.spec.name),
        None => model.remotes.get(&(segment, owner.mac))?.spec.name.as_deref(),
    }
}

impl NameOwner {
    fn segment(&self) -> SegmentId {
        match self {
            Self::Service(service) => service.segment,
            Self::Endpoint(endpoint) => endpoint.segment,
            Self::Remote(remote) => remote.segment,
        }
    }

    fn network(&self) -> &str {
        match self {
            Self::Service(service) => &service.spec.network,
            Self::Endpoint(endpoint) => &endpoint.spec.network,
            Self::Remote(remote) => &remote.spec.network,
        }
    }

    fn service(&self) -> Option<&Service> {
        if let Self::Service(service) = self { Some(service) } else { None }
    }

    /// Whether it may get new connections. An endpoint of a dead host stays in the model only for
    /// those that exist.
    fn is_available(&self, model: &Model) -> bool {
        let Self::Remote(remote) = self else { return true };
        model.peer_avoidance(&remote.spec.peer) != Some(Avoidance::Always)
    }

    /// The name and aliases, in lower case.
    fn names(&self) -> Vec<String> {
        let (name, aliases): (_, &[String]) = match self {
            Self::Service(service) => (Some(&service.spec.name), &[]),
            Self::Endpoint(endpoint) => (Some(&endpoint.spec.name), &endpoint.spec.aliases),
            Self::Remote(remote) => (remote.spec.name.as_ref(), &remote.spec.aliases),
        };
        let aliases = aliases.iter().filter(|alias| !config::container::is_label(alias));
        name.into_iter().chain(aliases).map(|name| name.to_ascii_lowercase()).collect()
    }

    fn addresses(&self) -> &[IpNet] {
        match self {
            Self::Service(_) => &[],
            Self::Endpoint(endpoint) => &endpoint.addresses,
            Self::Remote(remote) => &remote.addresses,
        }
    }

    /// Whether both refer to the same endpoint or service, even if its configuration has changed.
    fn is_same_object(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Service(a), Self::Service(b)) => a.spec.name == b.spec.name,
            (Self::Endpoint(a), Self::Endpoint(b)) => a.spec.name == b.spec.name,
            (Self::Remote(a), Self::Remote(b)) => a.mac_key() == b.mac_key(),
            _ => false,
        }
    }
}
