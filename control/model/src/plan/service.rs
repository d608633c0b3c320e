//! Planning for services: virtual IP addresses and backend status (draining, failing).
//!
//! Virtual IP addresses come from the same IPAM pools as endpoint addresses and last as long as the
//! service. Another host's service gets its addresses from that host, as remotes do. The start time
//! of a drain is stored until the drain ends.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use config::service::BackendTarget;
use ipnet::IpNet;

use super::leases::assignable_address;
use super::planner::{Planner, map_changes};
use super::published;
use crate::ipam::{self, Ipam};
use crate::objects::{Change, Plan, Service};
use crate::service::{DrainRecord, Drains, has_timed_out, service_drains};
use crate::{
    BackendStatus, BackendTraffic, Desired, InheritedHealth, Inventory, Origin, PlanError,
};

/// Updates a service's entries in `drains`, or removes them if `service` is `None`. Returns the
/// records to store.
pub(crate) fn update_drains(
    drains: &mut Drains,
    name: &str,
    service: Option<&Service>,
) -> Vec<DrainRecord> {
    let old_drains = service_drains(drains, name).map(|(target, since)| (target.clone(), since));
    let new_drains = service.into_iter().flat_map(|service| {
        let statuses = service.spec.backends.iter().zip(&service.backend_statuses);
        statuses
            .filter_map(|(backend, status)| Some((backend.target.clone(), status.drains_since?)))
            .chain(service.removed.clone())
    });
    let changes = map_changes(&old_drains.collect(), &new_drains.collect());
    let record_drain = |(backend, since): (BackendTarget, Option<Duration>)| {
        let key = (name.to_owned(), backend.clone());
        match since {
            Some(since) => drains.insert(key, since),
            None => drains.remove(&key),
        };
        DrainRecord { service: name.to_owned(), backend, since }
    };
    changes.into_iter().map(record_drain).collect()
}

impl Inventory {
    /// Plans the end of the drains that have timed out; `None` if there are none. The cost is
    /// proportional to the number of draining backends.
    pub fn plan_expired_drains(&self, now: Duration) -> Option<Plan> {
        let service_names = self.drains.keys().map(|(service, _)| service.clone()).collect();
        self.change_status(&service_names, |service| {
            for status in &mut service.backend_statuses {
                status.is_drained |= has_timed_out(&service.spec, status.drains_since, now);
            }
            service.removed.retain(|(_, since)| !has_timed_out(&service.spec, Some(*since), now));
        })
    }

    /// The VIPs that a service without explicit ones would get: one in each subnet with a gateway.
    ///
    /// # Errors
    ///
    /// [`PlanError::Vip`] if a subnet is exhausted.
    pub fn free_vips(
        &self,
        service: &config::ServiceConfig,
        now: Duration,
    ) -> Result<Vec<IpAddr>, PlanError> {
        let Some(network) = self.model.networks.get(&service.network) else {
            return Ok(Vec::new());
        };
        let results = allocate_vips(&mut self.ipam.clone(), service, &network.spec, &[], now);
        let to_address = |result: Result<(IpNet, _), _>| result.map(|(net, _)| net.addr());
        let results: Result<_, _> = results.into_iter().map(to_address).collect();
        results.map_err(|source| PlanError::from_ipam(&lease_owner(&service.name), source))
    }

    /// Plans an update of the backends' health in `services`, as `is_failing` reports it; `None` if
    /// nothing changes.
    pub fn plan_health(
        &self,
        services: &BTreeSet<String>,
        is_failing: impl Fn(&str, &BackendTarget) -> Option<bool>,
    ) -> Option<Plan> {
        self.change_status(services, |service| {
            for (backend, status) in service.spec.backends.iter().zip(&mut service.backend_statuses)
            {
                let now_failing = is_failing(&service.spec.name, &backend.target);
                status.is_failing = now_failing.unwrap_or(status.is_failing);
            }
        })
    }

    /// Like [`Self::plan_health`], for backends whose ports may have checks of their own. `health`
    /// returns whether a backend fails as a whole, and at which ports it does. `awaits_backends`
    /// returns [`Service::awaits_backends`].
    pub fn plan_port_health(
        &self,
        services: &BTreeSet<String>,
        health: impl Fn(&Service, &BackendTarget, &BackendStatus) -> Option<(bool, Vec<u16>)>,
        awaits_backends: impl Fn(&Service) -> bool,
    ) -> Option<Plan> {
        self.change_status(services, |service| {
            service.awaits_backends = awaits_backends(service);
            let spec = Arc::clone(&service.spec);
            for (index, backend) in spec.backends.iter().enumerate() {
                let target = &backend.target;
                let Some((is_failing, ports)) =
                    health(service, target, &service.backend_statuses[index])
                else {
                    continue;
                };
                service.backend_statuses[index].is_failing = is_failing;
                let old_ports = (target.clone(), 0)..=(target.clone(), u16::MAX);
                service.failing_ports.extract_if(old_ports, |_| true).for_each(drop);
                service.failing_ports.extend(ports.into_iter().map(|port| (target.clone(), port)));
            }
        })
    }

    /// Sets what the next plan knows about the health of new backends.
    pub fn set_inherited_health(&mut self, health: Option<Arc<InheritedHealth>>) {
        self.model.inherited_health = health;
    }

    /// Plans marking all backends of the named services as failing, and ending the drains of their
    /// removed backends; `None` if nothing changes.
    pub fn plan_failed_backends(&self, names: &BTreeSet<String>) -> Option<Plan> {
        self.change_status(names, |service| {
            for status in &mut service.backend_statuses {
                status.is_failing = true;
            }
            service.removed.clear();
        })
    }

    /// Plans the result of applying `change` to the backend statuses of these services; `None` if
    /// nothing changes.
    fn change_status(
        &self,
        services: &BTreeSet<String>,
        change: impl Fn(&mut Service),
    ) -> Option<Plan> {
        let mut next = None;
        let mut changes = Vec::new();
        for old in services.iter().filter_map(|name| self.model.services.get(name)) {
            let mut new = (**old).clone();
            change(&mut new);
            if new != **old {
                let old = Arc::clone(old);
                let new = Arc::new(new);
                next.get_or_insert_with(|| self.clone()).model.insert_service(Arc::clone(&new));
                changes.push(Change::ServiceChanged { old, new });
            }
        }
        Some(Plan { next: next?, changes, ..Plan::default() })
    }
}

impl Planner<'_> {
    pub(crate) fn plan_services(&mut self, desired: &Desired) {
        for (origin, spec) in &desired.services {
            self.plan_service(*origin, spec, self.old.services.get(&spec.name));
        }
        let Inventory { model, drains, .. } = &mut self.next;
        let draining_services = drains.keys().map(|(service, _)| service.clone());
        let names: BTreeSet<String> =
            draining_services.chain(model.services.keys().cloned()).collect();
        for name in names {
            let service = model.services.get(&name).map(|service| &**service);
            self.plan.drains.extend(update_drains(drains, &name, service));
        }
    }

    /// Adds a service to the model in place of `old`, with the VIPs that are leased for it.
    pub(super) fn plan_service(
        &mut self,
        origin: Origin,
        config: &Arc<config::ServiceConfig>,
        old: Option<&Arc<Service>>,
    ) -> Option<Arc<Service>> {
        let network = self.next.model.networks.get(&config.network)?;
        let spec = &self.next.model.with_selected_backends(network.id, config);
        let mut leased = self.leased_ips.remove(&lease_owner(&spec.name)).unwrap_or_default();
        let subnet_index =
            |net: &IpNet| network.spec.subnets.iter().position(|s| s.prefix.contains(net));
        leased.sort_by_key(subnet_index);
        let vips = match spec.is_allocated() && spec.host.is_none() {
            true => leased.iter().map(IpNet::addr).collect(),
            false => spec.vips.clone(),
        };
        let old = old.map(|old| &**old);
        let drains = &self.next.drains;
        let drain_start =
            |target: &BackendTarget| drains.get(&(spec.name.clone(), target.clone())).copied();
        let mut backend_statuses = Service::backend_statuses(old, spec, drain_start, self.now);
        if spec.health.is_some() {
            let known =
                old.iter().flat_map(|old| &old.spec.backends).map(|backend| &backend.target);
            let known = BTreeSet::from_iter(known);
            let backends = spec.backends.iter().zip(&mut backend_statuses);
            for (backend, status) in backends.filter(|(it, _)| !known.contains(&it.target)) {
                status.is_failing = self.starts_as_failing(&spec.name, &backend.target);
            }
        }
        let removed = Service::removed_backends(old, spec, drains, self.now);
        let mut failing_ports = old.map(|old| old.failing_ports.clone()).unwrap_or_default();
        let checked_ports = spec.ports_checked_alone();
        failing_ports.retain(|(target, port)| {
            checked_ports.contains(port) && spec.backend(target).is_some()
        });
        let targets = spec.backends.iter().map(|backend| &backend.target);
        let targets = targets.chain(removed.iter().map(|(target, _)| target));
        let traffic = match old {
            _ if !self.next.model.can_have_lan(network) => BackendTraffic::default(),
            Some(old) => old.traffic.continued_for(targets),
            None => BackendTraffic::default().continued_for(targets),
        };
        let service = Arc::new(Service {
            segment: network.id,
            origin,
            ports: published::resolved_listeners(spec, &self.next.published_ports),
            spec: Arc::clone(spec),
            vips,
            backend_statuses,
            removed,
            failing_ports,
            awaits_backends: old.is_some_and(|old| old.awaits_backends),
            traffic,
        });
        self.next.model.insert_service(Arc::clone(&service));
        Some(service)
    }

    /// Whether a new backend with a health check serves nobody until it has passed one.
    fn starts_as_failing(&self, service: &str, backend: &BackendTarget) -> bool {
        let model = &self.next.model;
        let key = || (service.to_owned(), backend.to_string());
        match model.inherited_health.as_deref() {
            Some(InheritedHealth::Failing(failing)) => failing.contains(&key()),
            Some(InheritedHealth::Passing(passing)) => !passing.contains(&key()),
            None => true,
        }
    }
}

/// The owner name under which a service's VIPs are leased in IPAM. It cannot collide with an
/// endpoint's name.
pub(crate) fn lease_owner(name: &str) -> String {
    format!("{OWNER_PREFIX}{name}")
}

pub(crate) fn service_of_owner(owner: &str) -> Option<&str> {
    owner.strip_prefix(OWNER_PREFIX)
}

const OWNER_PREFIX: &str = "service ";

/// Whether a service keeps a leased address. It keeps its explicit VIPs or, if there are none, the
/// first address in each subnet with a gateway, which is also added to `kept`.
pub(crate) fn keeps_vip(
    service: &config::ServiceConfig,
    network: &config::NetworkConfig,
    address: IpAddr,
    kept: &mut Vec<IpNet>,
) -> bool {
    if !service.is_allocated() {
        return service.host.is_none()
            && network.subnet_of(address).is_some()
            && service.vips.contains(&address);
    }
    let lacks_vip = network.subnet_of(address).is_some_and(|subnet| needs_vip(subnet, kept));
    let net = assignable_address(network, address).filter(|_| lacks_vip);
    kept.extend(net);
    net.is_some()
}

fn needs_vip(subnet: &config::Subnet, kept_vips: &[IpNet]) -> bool {
    subnet.gateway.is_some() && !kept_vips.iter().any(|net| subnet.prefix.contains(net))
}

/// Allocates an automatic VIP in each subnet that has a gateway and no address in `kept`.
pub(crate) fn allocate_vips(
    ipam: &mut Ipam,
    service: &config::ServiceConfig,
    network: &config::NetworkConfig,
    kept: &[IpNet],
    now: Duration,
) -> Vec<Result<(IpNet, ipam::Record), ipam::Error>> {
    let subnets =
        network.subnets.iter().filter(|net| service.is_allocated() && needs_vip(net, kept));
    let owner = lease_owner(&service.name);
    subnets.map(|subnet| ipam.allocate_last_in(&network.name, subnet.prefix, &owner, now)).collect()
}

#[cfg(test)]
mod tests;
