//! The health of service backends: starts the local checks, and marks backends up or down from
//! their results and from the failures that peers report.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use config::service::{Backend, BackendTarget, State};
use dataplane::ids::PortId;
use model::objects::{Change, Model, Plan, Service};
use model::{BackendStatus, Inventory};
use protocols::health::{CheckReport, CheckResults, CheckSpec, InitialState, ServiceChecks};

use super::checks::checks_of;
use super::{BackendPort, RemoteFailures};
use crate::plane::Plane;

#[derive(Debug, Default)]
pub(crate) struct BackendHealth {
    /// Receives health check results from the host stack's thread.
    pub(super) results: CheckResults,
    /// By the service's name.
    services: BTreeMap<String, CheckedService>,
    pub(super) remote_failures: RemoteFailures,
    /// The services that are about to be removed. Their backends stay out of service whatever the
    /// checks report.
    pub(crate) closed: BTreeSet<String>,
    /// The next hops that have left several solicitations unanswered, each after its network.
    pub(super) silent_hops: BTreeSet<(String, IpAddr)>,
}

#[derive(Debug)]
struct CheckedService {
    /// The host stack port from which the checks are sent.
    port: PortId,
    backends: BackendChecks,
}

type BackendChecks = BTreeMap<BackendTarget, Vec<LocalCheck>>;

/// One of this host's checks of a backend.
#[derive(Debug)]
pub(super) struct LocalCheck {
    /// The first port of the listener that it applies to; `None` for all.
    pub(super) listener: Option<u16>,
    /// The backend's port that is checked.
    pub(super) port: u16,
    pub(super) latest: Option<CheckReport>,
}

impl BackendHealth {
    pub(crate) fn services_with_remote_failures(&self) -> BTreeSet<String> {
        self.remote_failures.values().flatten().map(|failure| failure.service.clone()).collect()
    }

    /// Starts and stops the checks of `services` after a change. Returns a plan if that changes the
    /// status of a backend.
    pub(crate) fn update_checks(
        &mut self,
        services: &BTreeSet<String>,
        inventory: &Inventory,
        plane: &Plane,
    ) -> Option<Plan> {
        let model = inventory.objects();
        for name in services {
            let service = model.services.get(name).filter(|service| service.spec.health.is_some());
            let network = service.and_then(|it| model.networks.get(it.spec.network_of_backends()));
            let port = network.map(|network| network.host);
            let set_checks = |port, checks| {
                let results = self.results.clone();
                plane.set_service_checks(
                    port,
                    ServiceChecks { service: name.clone(), checks, results },
                );
            };
            let old = self.services.remove(name);
            if let Some(old) = old.as_ref().filter(|old| Some(old.port) != port) {
                set_checks(old.port, Vec::new());
            }
            if let Some((service, port)) = service.zip(port) {
                let (backends, checks) =
                    plan_checks(model, service, old.as_ref(), plane.is_taking_over());
                set_checks(port, checks);
                self.services.insert(name.clone(), CheckedService { port, backends });
            }
        }
        self.plan_statuses(services, inventory)
    }

    /// This host's checks of a backend.
    pub(super) fn checks(&self, service: &str, backend: &BackendTarget) -> &[LocalCheck] {
        let checks = self.services.get(service).and_then(|service| service.backends.get(backend));
        checks.map_or(&[], Vec::as_slice)
    }

    /// Whether the health of a backend is known.
    pub(super) fn has_result(&self, model: &Model, service: &Service, backend: &Backend) -> bool {
        // A state that `rise` or `fall` has yet to correct is no result.
        let is_settled = |it: &CheckReport| it.result.is_up == it.result.ailment.is_none();
        self.has_reports(model, service, backend, is_settled)
    }

    /// Whether a service on a LAN has a backend of which nothing is known yet.
    fn awaits_backends(&self, model: &Model, service: &Service) -> bool {
        let is_unknown = |backend| !self.has_reports(model, service, backend, |_| true);
        // On a named bridge, the answers to solicitations and checks go to the VIP.
        (model.networks.get(&service.spec.network))
            .is_some_and(|network| model.has_lan(network) && network.spec.bridge().is_none())
            && service.spec.backends.iter().any(is_unknown)
    }

    /// Whether a backend cannot be reached, or else each of its checks has a report that `counts`.
    fn has_reports(
        &self,
        model: &Model,
        service: &Service,
        backend: &Backend,
        counts: impl Fn(&CheckReport) -> bool,
    ) -> bool {
        let network = service.spec.network_of_backends();
        match model.external_path(service, &backend.target) {
            _ if backend.state == State::Down => true,
            Some(Err(cause)) => !model.awaits_own_address(service, &cause),
            Some(Ok(path)) if path.resolved.is_none() => {
                self.silent_hops.contains(&(network.to_owned(), path.next_hop))
            }
            _ => (self.checks(&service.spec.name, &backend.target).iter())
                .all(|check| check.latest.as_ref().is_some_and(&counts)),
        }
    }

    /// Records and logs new check results. Returns a plan if they change the status of a backend.
    pub(crate) fn take_results(&mut self, inventory: &Inventory) -> Option<Plan> {
        let mut services = BTreeSet::new();
        for ((service, backend, listener), report) in self.results.take_reports() {
            let checks =
                self.services.get_mut(&service).and_then(|it| it.backends.get_mut(&backend));
            let Some(check) = checks.into_iter().flatten().find(|it| it.listener == listener)
            else {
                continue;
            };
            let port = check.port;
            match (check.latest.as_ref().is_none_or(|old| old.result.is_up), report.result.is_up) {
                (true, false) if report.result.ailment.is_some() => {
                    tracing::warn!(service, %backend, port, why = %report.outcome(), "a backend is down");
                }
                (false, true) => tracing::info!(service, %backend, port, "a backend is up"),
                _ => {}
            }
            check.latest = Some(report);
            services.insert(service);
        }
        self.plan_statuses(&services, inventory)
    }

    pub(super) fn plan_statuses(
        &self,
        services: &BTreeSet<String>,
        inventory: &Inventory,
    ) -> Option<Plan> {
        let model = inventory.objects();
        inventory.plan_port_health(
            services,
            |service, backend, status| self.failures(model, service, backend, status),
            |service| self.awaits_backends(model, service),
        )
    }

    /// Whether a backend fails as a whole, and the listeners at which it does; `None` if its status
    /// stays.
    fn failures(
        &self,
        model: &Model,
        service: &Service,
        backend: &BackendTarget,
        status: &BackendStatus,
    ) -> Option<(bool, Vec<u16>)> {
        let name = &service.spec.name;
        let checks = self.checks(name, backend);
        let awaits_result =
            |other: &Backend| !other.is_backup && !self.has_result(model, service, other);
        if self.closed.contains(name) {
            return None;
        } else if status.is_failing
            && service.spec.backend(backend).is_some_and(|backend| backend.is_backup)
            && service.spec.backends.iter().any(awaits_result)
        {
            // A backend that has not been checked yet has not failed.
            return None;
        } else if checks.is_empty() {
            return self.failures_without_check(model, service, backend);
        }
        let fails = |check: &&LocalCheck| match (&check.latest, check.listener) {
            (Some(report), _) => !report.result.is_up,
            (None, Some(port)) => service.fails_at(backend, status, port),
            (None, None) => status.is_failing,
        };
        let ports = checks.iter().filter(fails).filter_map(|check| check.listener).collect();
        Some((checks.iter().all(|check| fails(&check)), ports))
    }

    /// A backend that this host does not check is up, unless its own host reports a failure or it
    /// has to pass a check first.
    fn failures_without_check(
        &self,
        model: &Model,
        service: &Service,
        backend: &BackendTarget,
    ) -> Option<(bool, Vec<u16>)> {
        let spec = &service.spec;
        if spec.health.is_none() || spec.backend(backend).is_some_and(|backend| !backend.is_checked)
        {
            return Some((false, Vec::new()));
        } else if let Some(host) = model.host(service.segment, backend) {
            let fails = |port| {
                let subject =
                    BackendPort { service: spec.name.clone(), backend: backend.clone(), port };
                self.remote_failures.get(host).is_some_and(|failures| failures.contains(&subject))
            };
            let ports = spec.ports_checked_alone().into_iter().filter(|port| fails(Some(*port)));
            return Some((fails(None), ports.collect()));
        }
        let subnets = &model.networks.get(spec.network_of_backends())?.spec.subnets;
        if subnets.iter().all(|subnet| subnet.gateway.is_none()) {
            return Some((false, Vec::new()));
        }
        // The checks of any other backend begin once heddle has its own address and the backend's.
        let is_down = spec.backend(backend).is_some_and(|backend| backend.state == State::Down);
        let is_missing = model.external_path(service, backend).is_none()
            && model.address_owner(service.segment, backend).is_none();
        (is_down || is_missing).then_some((true, Vec::new()))
    }
}

/// The checks of a service, as this module and the host stack keep them. Results go on from `old`.
fn plan_checks(
    model: &Model,
    service: &Service,
    old: Option<&CheckedService>,
    is_hot_restart: bool,
) -> (BackendChecks, Vec<(CheckSpec, InitialState)>) {
    let mut backends = BTreeMap::<_, Vec<_>>::new();
    let mut checks = Vec::new();
    for (backend, status) in service.spec.backends.iter().zip(&service.backend_statuses) {
        let target = &backend.target;
        for spec in checks_of(model, service, backend) {
            let listener = spec.listener;
            let old_checks = old.and_then(|old| old.backends.get(target));
            let old_check = old_checks.into_iter().flatten().find(|it| it.listener == listener);
            let latest = old_check.and_then(|check| check.latest.clone());
            let fails =
                listener.map_or(status.is_failing, |it| service.fails_at(target, status, it));
            // A hot restart hands over the state of a backend, but not those of its ports.
            let is_provisional = latest.is_none() && (listener.is_some() || !is_hot_restart);
            let check = LocalCheck { listener, port: spec.target.at.port(), latest };
            backends.entry(target.clone()).or_default().push(check);
            checks.push((spec, InitialState { is_up: !fails, is_provisional }));
        }
    }
    (backends, checks)
}

/// The services whose backends may have changed or moved.
pub(crate) fn affected_services(changes: &[Change], model: &Model) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut networks = BTreeSet::new();
    let mut backend_services = Vec::new();
    for change in changes {
        match change {
            Change::ServiceAdded(service)
            | Change::ServiceRemoved(service)
            | Change::ServiceChanged { new: service, .. } => {
                names.insert(service.spec.name.clone());
            }
            Change::NetworkAdded(network) | Change::NetworkChanged { new: network, .. } => {
                networks.insert(&network.spec.name);
            }
            _ => backend_services.extend(model.backed_by(change)),
        }
    }
    let networks = networks.into_iter().filter_map(|name| model.networks.get(name));
    let network_services = networks.flat_map(|network| {
        model.services_of(network.id).chain(model.foreign_services_of(&network.spec.name))
    });
    let checked_services =
        network_services.chain(backend_services).filter(|service| service.spec.health.is_some());
    names.extend(checked_services.map(|service| service.spec.name.clone()));
    names
}
