//! Planning for services: virtual IP addresses and backend status (draining, failing).
//!
//! Virtual IP addresses come from the same IPAM pools as endpoint addresses and last as long as the
//! service. Another host's service gets its addresses from that host, as remotes do. The start time
//! of a drain is stored until the drain ends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use config::service::BackendTarget;
use ipnet::IpNet;

use super::planner::Planner;
use super::published;
use crate::ipam::{self, Ipam};
use crate::service::{DrainRecord, Drains, Service, drains_of, is_over};
use crate::{Change, Desired, Inventory, Plan, PlanError};

/// Notes since when backends of a service drain, or that there is no such service. Answers what must be stored.
pub(crate) fn note(drains: &mut Drains, name: &str, service: Option<&Service>) -> Vec<DrainRecord> {
    let before: BTreeMap<BackendTarget, Duration> =
        drains_of(drains, name).map(|(place, since)| (place.clone(), since)).collect();
    let now = service.into_iter().flat_map(|service| {
        let all = service.spec.backends.iter().zip(&service.standings);
        all.filter_map(|(backend, standing)| Some((&backend.place, standing.drains_since?)))
            .chain(service.removed.iter().map(|(place, since)| (place, *since)))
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
        self.stand(&draining, |service| {
            for status in &mut service.standings {
                status.is_drained |= is_over(&service.spec, status.drains_since, now);
            }
            service.removed.retain(|(_, since)| !is_over(&service.spec, Some(*since), now));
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
        self.stand(services, |service| {
            for (backend, status) in service.spec.backends.iter().zip(&mut service.standings) {
                let verdict = is_failing(&service.spec.name, &backend.place);
                status.is_failing = verdict.unwrap_or(status.is_failing);
            }
        })
    }

    /// Plans that backends of these services stand otherwise from now on.
    fn stand(&self, services: &BTreeSet<String>, change: impl Fn(&mut Service)) -> Option<Plan> {
        let mut changes = Vec::new();
        for old in services.iter().filter_map(|name| self.model.services.get(name)) {
            let mut new = (**old).clone();
            change(&mut new);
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
            let removed = Service::removed(old, spec, &self.next.drains, now);
            let ports = published::ports(spec, &self.next.published);
            let (segment, origin, spec) = (network.id, *origin, Arc::clone(spec));
            let service = Service { segment, origin, spec, ports, vips, standings, removed };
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
