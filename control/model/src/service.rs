//! Planning for services: virtual IP addresses and backend status (draining, failing).
//!
//! Virtual IP addresses come from the same IPAM pools as endpoint addresses and last as long as the
//! service. Another host's service gets its addresses from that host, as remotes do. The start time
//! of a drain is stored until the drain ends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::cow_map::Map;
use config::service::{BackendTarget, Listener, State};
use dataplane::ids::SegmentId;
use ipnet::IpNet;

use super::inventory::Planner;
use super::{
    Change, Desired, Endpoint, Inventory, Model, Origin, Plan, PlanError, Remote, published,
};
use crate::ipam::{self, Ipam};

/// A service with its addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// Its network's segment.
    pub segment: SegmentId,
    /// Whom it belongs to.
    pub origin: Origin,
    /// What was asked for.
    pub spec: Arc<config::Service>,
    /// What it listens to, with the published ports that heddle has chosen.
    pub ports: Vec<Listener>,
    /// Its virtual IP addresses.
    pub vips: Vec<IpAddr>,
    /// How each of its backends stands, in the order in which it names them.
    pub standings: Vec<BackendStatus>,
}

/// A backend's run-time status: drain progress and health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BackendStatus {
    /// Since when it drains, if it does, since the Unix epoch.
    pub drains_since: Option<Duration>,
    /// Whether that has taken as long as it may.
    pub is_drained: bool,
    /// Whether it was found not to work.
    pub is_failing: bool,
}

/// Which connections a backend may serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendEligibility {
    /// Its own and new ones.
    All,
    /// Those that it has; new ones too if nobody else takes any.
    Old,
    /// None, unless nobody else takes any.
    Rest,
    /// None.
    Nothing,
}

/// Since when a backend drains, which must be stored before it counts; `None` if it does no more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainRecord {
    /// The service's name.
    pub service: String,
    /// The backend, as the service names it.
    pub backend: BackendTarget,
    /// Since the Unix epoch.
    pub since: Option<Duration>,
}

/// Since when backends drain, by service and backend.
pub(crate) type Drains = Map<(String, BackendTarget), Duration>;

impl Origin {
    /// Whom a service belongs to that the file does not name.
    pub(crate) fn of(service: &config::Service) -> Self {
        if service.host.is_some() { Self::Cluster } else { Self::Api }
    }
}

impl Service {
    /// Its backends, with which connections each has.
    pub fn backends(
        &self,
    ) -> impl Iterator<Item = (&config::service::Backend, BackendEligibility)> {
        let share = |(backend, standing): (&config::service::Backend, &BackendStatus)| match backend
            .state
        {
            _ if standing.is_failing => BackendEligibility::Nothing,
            State::Active => BackendEligibility::All,
            State::Draining if standing.is_drained => BackendEligibility::Rest,
            State::Draining => BackendEligibility::Old,
            State::Down => BackendEligibility::Nothing,
        };
        let all = self.spec.backends.iter().zip(&self.standings);
        all.map(move |one| (one.0, share(one)))
    }

    /// Whether one of its backends is on this host.
    pub fn has_backend_here(&self, model: &Model) -> bool {
        let mut places = self.spec.backends.iter().map(|backend| &backend.place);
        places.any(|place| {
            model.resident(self.segment, place).is_some_and(|resident| resident.endpoint.is_some())
        })
    }

    /// Its backends on this host that were found not to work.
    pub fn failing_here(&self, model: &Model) -> impl Iterator<Item = &BackendTarget> {
        let all = self.spec.backends.iter().zip(&self.standings);
        let failing = all.filter(|(_, standing)| standing.is_failing);
        failing.map(|(backend, _)| &backend.place).filter(|place| {
            model.resident(self.segment, place).is_some_and(|resident| resident.endpoint.is_some())
        })
    }

    /// How the backends of a service stand that takes the place of `old`, if there was one. `had` answers since
    /// when a backend drains that did before.
    pub fn standings(
        old: Option<&Self>,
        spec: &config::Service,
        had: impl Fn(&BackendTarget) -> Option<Duration>,
        now: Duration,
    ) -> Vec<BackendStatus> {
        // Time passes for all at once: see `Inventory::pass`.
        if let Some(old) = old.filter(|old| *old.spec == *spec) {
            return old.standings.clone();
        }
        let standing = |backend: &config::service::Backend| {
            let drains = backend.state == State::Draining;
            // The clock may have been set back.
            let since = drains.then(|| had(&backend.place).map_or(now, |since| since.min(now)));
            let before = old.filter(|_| spec.health.is_some()).and_then(|old| {
                let place = old.spec.backends.iter().position(|one| one.place == backend.place)?;
                old.standings.get(place)
            });
            let is_failing = before.is_some_and(|before| before.is_failing);
            BackendStatus { drains_since: since, is_drained: is_over(spec, since, now), is_failing }
        };
        spec.backends.iter().map(standing).collect()
    }
}

/// Whether what drains since then has done so for as long as it may.
fn is_over(spec: &config::Service, since: Option<Duration>, now: Duration) -> bool {
    since.is_some_and(|since| since.saturating_add(spec.drain.duration()) <= now)
}

/// Notes since when backends of a service drain, or that there is no such service. Answers what must be stored.
pub(crate) fn note(drains: &mut Drains, name: &str, service: Option<&Service>) -> Vec<DrainRecord> {
    let least = (name.to_owned(), BackendTarget::Endpoint(String::new()));
    let own = drains.from(&least).take_while(|((service, _), _)| service == name);
    let before: BTreeMap<BackendTarget, Duration> =
        own.map(|((_, place), since)| (place.clone(), *since)).collect();
    let now = service.into_iter().flat_map(|service| {
        let all = service.spec.backends.iter().zip(&service.standings);
        all.filter_map(|(backend, standing)| Some((&backend.place, standing.drains_since?)))
    });
    let now: BTreeMap<&BackendTarget, Duration> = now.collect();
    let gone = before.keys().filter(|place| !now.contains_key(place)).map(|place| (place, None));
    let new = now.iter().filter(|(place, since)| before.get(**place) != Some(since));
    let changes = gone.chain(new.map(|(place, since)| (*place, Some(*since))));
    let record = |(backend, since): (&BackendTarget, Option<Duration>)| {
        let key = (name.to_owned(), backend.clone());
        match since {
            Some(since) => drains.insert(key, since),
            None => drains.remove(&key),
        };
        DrainRecord { service: name.to_owned(), backend: backend.clone(), since }
    };
    changes.map(record).collect()
}

impl Inventory {
    /// Plans that backends which have drained for long enough let go of their connections; `None` if there are
    /// none. It takes time in proportion to how many drain.
    pub fn pass(&self, now: Duration) -> Option<Plan> {
        let draining = self.drains.keys().map(|(service, _)| service.clone()).collect();
        self.stand(&draining, |service, _, before| {
            let is_over = is_over(&service.spec, before.drains_since, now);
            BackendStatus { is_drained: before.is_drained || is_over, ..*before }
        })
    }

    /// Addresses that a service could have which asks for none: one of each subnet with a gateway.
    ///
    /// # Errors
    ///
    /// What can't be had.
    pub fn free_for(
        &self,
        service: &config::Service,
        now: Duration,
    ) -> Result<Vec<IpAddr>, PlanError> {
        let Some(network) = self.model.networks.get(&service.network) else {
            return Ok(Vec::new());
        };
        let given = allocate(&mut self.ipam.clone(), service, &network.spec, &[], now);
        let address = |given: Result<(IpNet, _), _>| given.map(|(net, _)| net.addr());
        let given: Result<_, _> = given.into_iter().map(address).collect();
        given.map_err(|source| PlanError::address(&owner(&service.name), source))
    }

    /// Plans that backends of these services work or fail as `is_failing` says, where it says anything; `None` if
    /// that changes nothing.
    pub fn judge(
        &self,
        services: &BTreeSet<String>,
        is_failing: impl Fn(&str, &BackendTarget) -> Option<bool>,
    ) -> Option<Plan> {
        self.stand(services, |service, backend, before| {
            let is_failing = is_failing(&service.spec.name, backend).unwrap_or(before.is_failing);
            BackendStatus { is_failing, ..*before }
        })
    }

    /// Plans that backends of these services stand otherwise from now on.
    fn stand(
        &self,
        services: &BTreeSet<String>,
        standing: impl Fn(&Service, &BackendTarget, &BackendStatus) -> BackendStatus,
    ) -> Option<Plan> {
        let mut changes = Vec::new();
        for old in services.iter().filter_map(|name| self.model.services.get(name)) {
            let all = old.spec.backends.iter().zip(&old.standings);
            let standings = all.map(|(backend, before)| standing(old, &backend.place, before));
            let new = Service { standings: standings.collect(), ..(**old).clone() };
            if new != **old {
                let (old, new) = (Arc::clone(old), Arc::new(new));
                changes.push(Change::ServiceChanged { old, new });
            }
        }
        if changes.is_empty() {
            return None;
        }
        let mut next = self.clone();
        for change in &changes {
            let Change::ServiceChanged { new, .. } = change else { continue };
            next.model.put_service(Arc::clone(new));
        }
        Some(Plan { next, changes, ..Plan::default() })
    }
}

impl Model {
    /// The services of a segment, by name.
    pub fn services_of(&self, segment: SegmentId) -> impl Iterator<Item = &Arc<Service>> {
        let from = self.listening.from(&(segment, String::new()));
        from.take_while(move |((other, _), _)| *other == segment).map(|(_, service)| service)
    }

    /// The services of which an endpoint or remote that changes is a backend, or was one. Some may come twice.
    pub fn backed_by(&self, change: &Change) -> Vec<&Arc<Service>> {
        let here = |one: &Endpoint| places(one.segment, Some(&one.spec.name), &one.addresses);
        let there = |one: &Remote| places(one.segment, one.spec.name.as_ref(), &one.addresses);
        let places = match change {
            Change::EndpointAdded(one) | Change::EndpointRemoved(one) => here(one),
            Change::EndpointChanged { old, new } => [here(old), here(new)].concat(),
            Change::RemoteAdded(one) | Change::RemoteRemoved(one) => there(one),
            Change::RemoteChanged { old, new } => [there(old), there(new)].concat(),
            _ => Vec::new(),
        };
        places.into_iter().flat_map(|(segment, place)| self.backed_at(segment, place)).collect()
    }

    /// The services that have an endpoint for a backend.
    pub fn backed_here(&self, endpoint: &Endpoint) -> impl Iterator<Item = &Arc<Service>> {
        let places = places(endpoint.segment, Some(&endpoint.spec.name), &endpoint.addresses);
        places.into_iter().flat_map(|(segment, place)| self.backed_at(segment, place))
    }

    fn backed_at(
        &self,
        segment: SegmentId,
        place: BackendTarget,
    ) -> impl Iterator<Item = &Arc<Service>> {
        let from = self.backings.from(&(segment, place.clone(), String::new()));
        let those = from.take_while(move |((own, at, _), ())| (*own, at) == (segment, &place));
        those.filter_map(|((.., service), ())| self.services.get(service))
    }

    /// Adds a service, or puts it in the place of the one of its name.
    pub fn put_service(&mut self, service: Arc<Service>) {
        let name = &service.spec.name;
        self.take_service(name);
        self.listening.insert((service.segment, name.clone()), Arc::clone(&service));
        backings(&service).for_each(|backing| _ = self.backings.insert(backing, ()));
        self.services.insert(name.clone(), service);
    }

    /// Takes a service out.
    pub(crate) fn take_service(&mut self, name: &str) -> Option<Arc<Service>> {
        let service = self.services.remove(name)?;
        self.listening.remove(&(service.segment, name.to_owned()));
        backings(&service).for_each(|backing| _ = self.backings.remove(&backing));
        Some(service)
    }
}

/// Where services find somebody.
fn places(
    segment: SegmentId,
    name: Option<&String>,
    nets: &[IpNet],
) -> Vec<(SegmentId, BackendTarget)> {
    let addresses = nets.iter().map(|net| BackendTarget::Address(net.addr(), None));
    addresses
        .chain(name.cloned().map(BackendTarget::Endpoint))
        .map(|place| (segment, place))
        .collect()
}

fn backings(service: &Service) -> impl Iterator<Item = (SegmentId, BackendTarget, String)> {
    service.spec.backends.iter().map(|backend| {
        let place = match &backend.place {
            BackendTarget::Address(address, _) => BackendTarget::Address(*address, None),
            named => named.clone(),
        };
        (service.segment, place, service.spec.name.clone())
    })
}

impl Planner<'_> {
    pub(crate) fn place_services(&mut self, desired: &Desired, now: Duration) {
        for (origin, spec) in &desired.services {
            let Some(network) = self.next.model.networks.get(&spec.network) else { continue };
            let nets = self.addresses.remove(&owner(&spec.name)).unwrap_or_default();
            let vips = match spec.host {
                Some(_) => spec.vips.clone(),
                None => in_order(spec, &network.spec, nets),
            };
            let had = |place: &BackendTarget| {
                self.next.drains.get(&(spec.name.clone(), place.clone())).copied()
            };
            let old = self.old.services.get(&spec.name).map(|old| &**old);
            let standings = Service::standings(old, spec, had, now);
            let ports = published::ports(spec, &self.next.published);
            let (segment, origin, spec) = (network.id, *origin, Arc::clone(spec));
            let service = Service { segment, origin, spec, ports, vips, standings };
            self.next.model.put_service(Arc::new(service));
        }
        let Inventory { model, drains, .. } = &mut self.next;
        let gone = drains.keys().map(|(service, _)| service.clone());
        let names: BTreeSet<String> = gone.chain(model.services.keys().cloned()).collect();
        for name in names {
            let service = model.services.get(&name).map(|service| &**service);
            self.drains.extend(note(drains, &name, service));
        }
    }
}

/// As leases call a service, which no endpoint is called.
pub(crate) fn owner(name: &str) -> String {
    format!("{OWNER}{name}")
}

/// The service that a lease's owner is, if it is one.
pub(crate) fn named(owner: &str) -> Option<&str> {
    owner.strip_prefix(OWNER)
}

const OWNER: &str = "service ";

/// Whether a service keeps an address that it has: one that it asks for, or if it asks for none, the first one
/// in a subnet with a gateway. The latter is added to `kept`.
pub(crate) fn keep(
    service: &config::Service,
    network: &config::Network,
    address: IpAddr,
    kept: &mut Vec<IpNet>,
) -> bool {
    if !service.is_allocated() {
        return service.host.is_none() && service.vips.contains(&address);
    }
    let subnet = network.subnet_of(address).filter(|subnet| {
        let has_one = kept.iter().any(|net| subnet.prefix.contains(net));
        let is_free = subnet.is_host(address) && network.reservation(address).is_none();
        !has_one && is_free && subnet.gateway.is_some_and(|gateway| gateway != address)
    });
    let net = subnet.map(|s| IpNet::new_assert(address, s.prefix.prefix_len()));
    kept.extend(net);
    net.is_some()
}

/// Gives a service that asks for no address one of each subnet with a gateway where it has `kept` none.
pub(crate) fn allocate(
    ipam: &mut Ipam,
    service: &config::Service,
    network: &config::Network,
    kept: &[IpNet],
    now: Duration,
) -> Vec<Result<(IpNet, ipam::Record), ipam::Error>> {
    let wanted = network.subnets.iter().filter(|subnet| {
        let has_one = kept.iter().any(|net| subnet.prefix.contains(net));
        service.is_allocated() && subnet.gateway.is_some() && !has_one
    });
    let owner = owner(&service.name);
    wanted.map(|subnet| ipam.allocate_in(&network.name, subnet.prefix, &owner, now)).collect()
}

/// As the service asks for them, or as its network has subnets.
pub(crate) fn in_order(
    service: &config::Service,
    network: &config::Network,
    mut nets: Vec<IpNet>,
) -> Vec<IpAddr> {
    let subnet = |net: &IpNet| network.subnets.iter().position(|s| s.prefix.contains(net));
    let asked = |net: &IpNet| service.vips.iter().position(|vip| *vip == net.addr());
    nets.sort_by_key(|net| (asked(net), subnet(net)));
    nets.iter().map(IpNet::addr).collect()
}

#[cfg(test)]
mod tests;
