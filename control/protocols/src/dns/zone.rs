//! The DNS name index: maps names to endpoints and services in each network, and addresses back to
//! names. The DNS thread updates it incrementally from model changes.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use config::service::{BackendTarget, Mode};
use dataplane::ids::{PortId, SegmentId};
use ipnet::IpNet;
use model::{BackendEligibility, Change, Endpoint, Model, Network, Remote, Service};

/// Begins the name for all backends of a service, whatever its own name stands for.
const TASKS: &str = "tasks.";

/// The names of all networks. It takes changes in time that does not grow with what there is.
#[derive(Default)]
pub struct Zones {
    model: Model,
    zones: HashMap<SegmentId, Zone>,
    /// The network of each port of heddle's own host stack.
    hosts: HashMap<PortId, SegmentId>,
}

/// The names of one network.
#[derive(Default)]
struct Zone {
    network: Option<Arc<Network>>,
    /// In lower case.
    names: HashMap<String, Vec<NameOwner>>,
    /// The services at virtual IP addresses.
    vips: HashMap<IpAddr, Arc<Service>>,
}

/// The object that a name belongs to.
#[derive(Debug, Clone)]
enum NameOwner {
    Service(Arc<Service>),
    Endpoint(Arc<Endpoint>),
    Remote(Arc<Remote>),
}

/// The result of a name lookup.
pub struct NameMatch<'z> {
    model: &'z Model,
    holders: &'z [NameOwner],
    /// Whether it stands for the backends of a service.
    is_tasks: bool,
}

/// One target of a service: the contents of an SRV record (RFC 2782).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SrvTarget {
    /// The name of its host; `None` is the service itself.
    pub target: Option<String>,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// Its port.
    pub port: u16,
    /// Its share beside others.
    pub weight: u16,
}

impl Zones {
    /// The names of all that a model has.
    pub fn of(model: &Model) -> Self {
        let networks = model.networks.values().cloned().map(Change::NetworkAdded);
        let services = model.services.values().cloned().map(Change::ServiceAdded);
        let endpoints = model.endpoints.values().cloned().map(Change::EndpointAdded);
        let remotes = model.remotes.values().cloned().map(Change::RemoteAdded);
        let all = networks.chain(services).chain(endpoints).chain(remotes);
        let mut zones = Self::default();
        zones.follow(all, model.clone());
        zones
    }

    /// Takes up what has changed, and what there is since then.
    pub fn follow(&mut self, changes: impl IntoIterator<Item = Change>, model: Model) {
        for change in changes {
            self.take(change);
        }
        self.model = model;
    }

    /// The network in which heddle's host stack has this port.
    pub fn segment(&self, host: PortId) -> Option<SegmentId> {
        self.hosts.get(&host).copied()
    }

    /// The model that the names are from.
    pub(super) fn model(&self) -> &Model {
        &self.model
    }

    /// The network of a segment.
    pub fn network(&self, segment: SegmentId) -> Option<&Arc<Network>> {
        self.zones.get(&segment)?.network.as_ref()
    }

    /// What a name in lower case stands for in these networks: in the first that knows it, or in the one that it
    /// names behind a dot.
    pub fn find(&self, scope: &[SegmentId], name: &str) -> Option<NameMatch<'_>> {
        let zones = || scope.iter().filter_map(|segment| self.zones.get(segment));
        let found = zones().find_map(|zone| zone.find(name)).or_else(|| {
            zones().find_map(|zone| {
                let network = &zone.network.as_ref()?.spec.name;
                let (own, last) = name.split_at_checked(name.len().checked_sub(network.len())?)?;
                let own = own.strip_suffix('.').filter(|_| last.eq_ignore_ascii_case(network))?;
                zone.find(own)
            })
        });
        found.map(|(holders, is_tasks)| NameMatch { model: &self.model, holders, is_tasks })
    }

    /// Who has an address in these networks: its name, a dot, and the network's.
    pub fn called(&self, scope: &[SegmentId], address: IpAddr) -> Option<String> {
        scope.iter().find_map(|segment| {
            let zone = self.zones.get(segment)?;
            let service = zone.vips.get(&address).map(|service| &*service.spec.name);
            let name = service.or_else(|| resident(&self.model, *segment, address))?;
            Some(format!("{name}.{}", zone.network.as_ref()?.spec.name))
        })
    }

    /// Whether nobody but heddle can know who has an address: it belongs to one of these networks, and that is not
    /// plugged into another.
    pub fn owns(&self, scope: &[SegmentId], address: IpAddr) -> bool {
        let networks = scope.iter().filter_map(|segment| self.network(*segment));
        let mut own = networks.filter(|network| network.spec.parent.is_none());
        own.any(|network| network.spec.subnet_of(address).is_some())
    }

    /// Whom to ask for what these networks don't know: `None` if nobody, and then, within, `None` for the host's
    /// own upstreams. Of several networks the first counts that has a way out.
    pub fn upstreams(&self, scope: &[SegmentId]) -> Option<Option<Arc<[SocketAddr]>>> {
        let networks = scope.iter().filter_map(|segment| self.network(*segment));
        let open = networks.filter(|network| !network.spec.internal);
        let mut upstreams = open.map(|network| network.spec.dns.upstreams.clone());
        upstreams.find(|given| given.as_ref().is_none_or(|given| !given.is_empty()))
    }

    /// Everything that is known, in one order.
    #[cfg(any(test, feature = "testing"))]
    pub fn print(&self) -> Vec<String> {
        let hosts = self.hosts.iter().map(|host| format!("{host:?}"));
        let mut all: Vec<String> = hosts.collect();
        for (segment, Zone { network, names, vips }) in &self.zones {
            all.push(format!("{segment:?} {network:?}"));
            all.extend(vips.iter().map(|vip| format!("{segment:?} {vip:?}")));
            for (name, holders) in names {
                let mut holders: Vec<_> = holders.iter().map(|h| format!("{h:?}")).collect();
                holders.sort_unstable();
                all.push(format!("{segment:?} {name} {holders:?}"));
            }
        }
        all.sort_unstable();
        all
    }

    fn take(&mut self, change: Change) {
        match change {
            // The VLANs of a trunk have endpoints that nobody names.
            Change::NetworkAdded(network) | Change::NetworkChanged { new: network, .. }
                if network.trunk.is_none() =>
            {
                self.hosts.insert(network.host, network.id);
                self.zones.entry(network.id).or_default().network = Some(Arc::clone(&network));
            }
            Change::NetworkRemoved(network) => {
                self.hosts.remove(&network.host);
                if let Some(zone) = self.zones.get_mut(&network.id) {
                    zone.network = None;
                }
                self.tidy(network.id);
            }
            _ if change.is_of_host_port() => {}
            Change::EndpointAdded(endpoint) => self.add(NameOwner::Endpoint(endpoint)),
            Change::EndpointRemoved(endpoint) => self.remove(&NameOwner::Endpoint(endpoint)),
            Change::EndpointChanged { old, new } => {
                self.remove(&NameOwner::Endpoint(old));
                self.add(NameOwner::Endpoint(new));
            }
            Change::RemoteAdded(remote) => self.add(NameOwner::Remote(remote)),
            Change::RemoteRemoved(remote) => self.remove(&NameOwner::Remote(remote)),
            Change::RemoteChanged { old, new } => {
                self.remove(&NameOwner::Remote(old));
                self.add(NameOwner::Remote(new));
            }
            Change::ServiceAdded(service) => self.add(NameOwner::Service(service)),
            Change::ServiceRemoved(service) => self.remove(&NameOwner::Service(service)),
            Change::ServiceChanged { old, new } => {
                self.remove(&NameOwner::Service(old));
                self.add(NameOwner::Service(new));
            }
            _ => {}
        }
    }

    fn add(&mut self, holder: NameOwner) {
        if holder.segment() == SegmentId::NONE {
            return;
        }
        let zone = self.zones.entry(holder.segment()).or_default();
        if let NameOwner::Service(service) = &holder {
            zone.vips.extend(service.vips.iter().map(|vip| (*vip, Arc::clone(service))));
        }
        for name in holder.names() {
            let holders = zone.names.entry(name).or_default();
            if !holders.iter().any(|other| other.is(&holder)) {
                holders.push(holder.clone());
            }
        }
    }

    fn remove(&mut self, holder: &NameOwner) {
        let Some(zone) = self.zones.get_mut(&holder.segment()) else { return };
        if let NameOwner::Service(service) = holder {
            // One may be another service's by now.
            for vip in &service.vips {
                if zone.vips.get(vip).is_some_and(|other| other.spec.name == service.spec.name) {
                    zone.vips.remove(vip);
                }
            }
        }
        for name in holder.names() {
            let Some(holders) = zone.names.get_mut(&name) else { continue };
            holders.retain(|other| !other.is(holder));
            if holders.is_empty() {
                zone.names.remove(&name);
            }
        }
        self.tidy(holder.segment());
    }

    /// Forgets a network of which nothing is left.
    fn tidy(&mut self, segment: SegmentId) {
        let is_over = |zone: &Zone| zone.network.is_none() && zone.names.is_empty();
        if self.zones.get(&segment).is_some_and(is_over) {
            self.zones.remove(&segment);
        }
    }
}

impl Zone {
    /// Who has a name, and whether it stands for backends.
    fn find(&self, name: &str) -> Option<(&[NameOwner], bool)> {
        if let Some(holders) = self.names.get(name) {
            return Some((holders, false));
        }
        let holders = self.names.get(name.strip_prefix(TASKS)?)?;
        holders.iter().any(|holder| holder.service().is_some()).then_some((holders, true))
    }
}

impl NameMatch<'_> {
    /// The addresses that it stands for. A service's name is its own, whoever else has it.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let mut addresses: Vec<IpAddr> = match self.service() {
            Some(service) if self.is_virtual(service) => service.vips.clone(),
            Some(service) => {
                backends(self.model, service, 0).flat_map(|server| server.addresses).collect()
            }
            None => self.holders.iter().flat_map(NameOwner::addresses).map(IpNet::addr).collect(),
        };
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Where what listens to a port of a service is to be had.
    pub fn servers(&self, port: u16, protocol: u8) -> Vec<SrvTarget> {
        let Some(service) = self.service() else { return Vec::new() };
        let mut listeners = service.spec.ports.iter().filter(|own| own.protocol == protocol);
        let Some(listener) = listeners.find(|own| own.ports().contains(&port)) else {
            return Vec::new();
        };
        if self.is_virtual(service) {
            let addresses = service.vips.clone();
            return vec![SrvTarget { target: None, addresses, port, weight: 0 }];
        }
        // A backend's own port is the first of the range.
        let offset = port - listener.port;
        let named = backends(self.model, service, listener.port).filter(|one| one.target.is_some());
        named.map(|one| SrvTarget { port: one.port.saturating_add(offset), ..one }).collect()
    }

    fn service(&self) -> Option<&Service> {
        self.holders.iter().find_map(NameOwner::service)
    }

    fn is_virtual(&self, service: &Service) -> bool {
        service.spec.mode == Mode::Vip && !self.is_tasks
    }
}

/// The names of a model, each with its network and the addresses that its holder gives it: names that several have
/// are there several times.
pub fn list(model: &Model) -> impl Iterator<Item = (String, String, Vec<IpAddr>)> {
    let services = model.services.values().cloned().map(NameOwner::Service);
    let endpoints = model.members().cloned().map(NameOwner::Endpoint);
    let remotes = model.remotes.values().cloned().map(NameOwner::Remote);
    let named = services.chain(endpoints).chain(remotes);
    named.filter(|holder| holder.segment() != SegmentId::NONE).flat_map(move |holder| {
        let holders = std::slice::from_ref(&holder);
        let addresses = NameMatch { model, holders, is_tasks: false }.addresses();
        let network = holder.network().to_owned();
        holder.names().into_iter().map(move |name| (network.clone(), name, addresses.clone()))
    })
}

/// The backends of a service that take new connections.
fn backends<'m>(
    model: &'m Model,
    service: &'m Service,
    port: u16,
) -> impl Iterator<Item = SrvTarget> {
    let all = model.weighted_backends(service);
    let serving = all.filter(|(_, share, weight)| *share == BackendEligibility::All && *weight > 0);
    serving.filter_map(move |(backend, _, weight)| {
        let at = |v4| Some(model.backend(service.segment, &backend.place, (v4, port))?.0);
        let at: Vec<SocketAddr> = [true, false].into_iter().filter_map(at).collect();
        let first = at.first()?;
        let target = resident(model, service.segment, first.ip()).map(str::to_owned);
        let addresses = at.iter().map(SocketAddr::ip).collect();
        Some(SrvTarget { target, addresses, port: first.port(), weight })
    })
}

/// The name of the endpoint with an address, here or on another host.
fn resident(model: &Model, segment: SegmentId, address: IpAddr) -> Option<&str> {
    let resident = model.resident(segment, &BackendTarget::Address(address, None))?;
    match resident.endpoint {
        Some(endpoint) => Some(&endpoint.spec.name),
        None => model.remotes.get(&(segment, resident.mac))?.spec.name.as_deref(),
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

    /// In lower case.
    fn names(&self) -> Vec<String> {
        let (name, aliases): (_, &[String]) = match self {
            Self::Service(service) => (Some(&service.spec.name), &[]),
            Self::Endpoint(endpoint) => (Some(&endpoint.spec.name), &endpoint.spec.aliases),
            Self::Remote(remote) => (remote.spec.name.as_ref(), &remote.spec.aliases),
        };
        name.into_iter().chain(aliases).map(|name| name.to_ascii_lowercase()).collect()
    }

    fn addresses(&self) -> &[IpNet] {
        match self {
            Self::Service(_) => &[],
            Self::Endpoint(endpoint) => &endpoint.addresses,
            Self::Remote(remote) => &remote.addresses,
        }
    }

    /// Whether it is the same one, whatever has changed of it.
    fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Service(a), Self::Service(b)) => a.spec.name == b.spec.name,
            (Self::Endpoint(a), Self::Endpoint(b)) => a.spec.name == b.spec.name,
            (Self::Remote(a), Self::Remote(b)) => a.station() == b.station(),
            _ => false,
        }
    }
}
