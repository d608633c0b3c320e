//! Service backend health: chooses the local backends to check, and takes backends out of service
//! or back in according to local results and peers' reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use config::service::{BackendTarget, State};
use config::{Check, Health};
use dataplane::ids::PortId;
use dataplane::wire::protocol;
use model::{Change, Model, Service};
use protocols::health::{CheckResult, CheckResults, Target};
use protocols::host_stack::HealthWatch;
use tokio::sync::Notify;

use super::{Switch, SwitchError};

/// The known health of service backends.
#[derive(Debug, Default)]
pub(crate) struct BackendHealth {
    /// What comes of questions.
    findings: CheckResults,
    /// The latest of each backend, by service and backend.
    latest: BTreeMap<(String, BackendTarget), CheckResult>,
    /// What other hosts have found not to work there, by peer: services and their backends.
    elsewhere: BTreeMap<String, BTreeSet<(String, BackendTarget)>>,
    /// The host stack's port in the networks where backends of services are asked.
    watched: BTreeMap<String, PortId>,
}

impl Switch {
    /// What came last of asking a service's backend.
    pub fn finding(&self, service: &str, backend: &BackendTarget) -> Option<&CheckResult> {
        self.examined.latest.get(&(service.to_owned(), backend.clone()))
    }

    /// Says what came of asking a backend, as the host stack does.
    #[cfg(any(test, feature = "testing"))]
    pub fn tell(&self, service: &str, backend: &BackendTarget, finding: CheckResult) {
        self.examined.findings.tell(service, backend, finding);
    }

    /// What is notified when [`Switch::examine`] has something to do.
    pub fn findings(&self) -> Arc<Notify> {
        self.examined.findings.news()
    }

    /// Takes backends out of the tables that don't work, and those in that do again. Answers whether there were any.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn examine(&mut self) -> Result<bool, SwitchError> {
        let news = self.examined.findings.take();
        let model = self.inventory.model();
        let is_asked = |(name, backend): &(String, BackendTarget)| {
            let service = model.services.get(name);
            service.is_some_and(|one| targets(model, one).iter().any(|t| t.0.backend == *backend))
        };
        let news: BTreeMap<_, _> = news.into_iter().filter(|(key, _)| is_asked(key)).collect();
        for ((service, backend), CheckResult { is_up, ailment }) in &news {
            let was_up = self.finding(service, backend).is_none_or(|before| before.is_up);
            match ailment {
                Some(why) if was_up && !is_up => {
                    tracing::warn!(service, %backend, %why, "a backend is down");
                }
                None if !was_up && *is_up => tracing::info!(service, %backend, "a backend is up"),
                _ => {}
            }
        }
        let is_failing = |service: &str, backend: &BackendTarget| {
            news.get(&(service.to_owned(), backend.clone())).map(|finding| !finding.is_up)
        };
        let services = news.keys().map(|(service, _)| service.clone()).collect();
        let plan = self.inventory.judge(&services, is_failing);
        self.examined.latest.extend(news);
        let are_others = plan.is_some();
        plan.map_or(Ok(()), |plan| self.carry_out(plan)).map(|()| are_others)
    }

    /// The backends that don't work, with their services.
    pub fn failing(&self) -> BTreeSet<(String, String)> {
        let services = self.inventory.model().services.values();
        let failing = services.flat_map(|service| {
            let all = service.spec.backends.iter().zip(&service.standings);
            let failing = all.filter(|(_, standing)| standing.is_failing);
            failing.map(|(backend, _)| (service.spec.name.clone(), backend.place.to_string()))
        });
        failing.collect()
    }

    /// Goes on without backends that the heddle before this one has found not to work, until they do.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn keep_out(&mut self, failing: &BTreeSet<(String, String)>) -> Result<(), SwitchError> {
        let services = failing.iter().map(|(service, _)| service.clone()).collect();
        let is_failing = |service: &str, backend: &BackendTarget| {
            failing.contains(&(service.to_owned(), backend.to_string())).then_some(true)
        };
        let plan = self.inventory.judge(&services, is_failing);
        plan.map_or(Ok(()), |plan| self.carry_out(plan))
    }

    /// Takes up which backends don't work on other hosts, by peer: each one is heard of its own.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn hear_of_failing(
        &mut self,
        failing: BTreeMap<String, BTreeSet<(String, BackendTarget)>>,
    ) -> Result<(), SwitchError> {
        if self.examined.elsewhere == failing {
            return Ok(());
        }
        let before = self.examined.services_elsewhere();
        self.examined.elsewhere = failing;
        self.attend_backends(
            &before.into_iter().chain(self.examined.services_elsewhere()).collect(),
        )
    }

    /// Whether the host of a backend, which is another one, says that it does not work.
    fn fails_elsewhere(&self, service: &str, backend: &BackendTarget) -> bool {
        let model = self.inventory.model();
        let asking = model.services.get(service).filter(|service| service.spec.health.is_some());
        let host = asking.and_then(|service| model.host(service.segment, backend));
        let failing = host.and_then(|host| self.examined.elsewhere.get(host));
        failing.is_some_and(|failing| failing.contains(&(service.to_owned(), backend.clone())))
    }

    /// Has those backends asked that there are after changes, which concern these services.
    pub(crate) fn attend_backends(
        &mut self,
        services: &BTreeSet<String>,
    ) -> Result<(), SwitchError> {
        let mut asked: BTreeMap<&String, BTreeSet<BackendTarget>> = BTreeMap::new();
        for name in services {
            let model = self.inventory.model();
            let service = model.services.get(name).filter(|service| service.spec.health.is_some());
            let port =
                service.and_then(|service| Some(model.networks.get(&service.spec.network)?.host));
            let targets = service.map_or(Vec::new(), |service| targets(model, service));
            let places = targets.iter().map(|(target, _)| target.backend.clone());
            asked.insert(name, places.collect());
            let before = self.examined.watched.get(name).copied();
            if let Some(before) = before.filter(|before| Some(*before) != port) {
                self.plane.watch(before, self.watch(name, Vec::new()));
                self.examined.watched.remove(name);
            }
            if let Some(port) = port {
                self.plane.watch(port, self.watch(name, targets));
                self.examined.watched.insert(name.clone(), port);
            }
        }
        let is_asked = |service: &String, backend: &BackendTarget| {
            asked.get(service).is_none_or(|asked| asked.contains(backend))
        };
        self.examined.latest.retain(|(service, backend), _| is_asked(service, backend));
        // Those of which nothing is heard any more count as up.
        let is_failing = |service: &str, backend: &BackendTarget| {
            let is_asked = is_asked(&service.to_owned(), backend);
            (!is_asked).then(|| self.fails_elsewhere(service, backend))
        };
        let plan = self.inventory.judge(services, is_failing);
        plan.map_or(Ok(()), |plan| self.carry_out(plan))
    }

    fn watch(&self, service: &str, targets: Vec<(Target, bool)>) -> HealthWatch {
        HealthWatch {
            service: service.to_owned(),
            targets,
            findings: self.examined.findings.clone(),
        }
    }
}

impl BackendHealth {
    /// The services that have failing backends on other hosts.
    pub(crate) fn services_elsewhere(&self) -> BTreeSet<String> {
        self.elsewhere.values().flatten().map(|(service, _)| service.clone()).collect()
    }
}

/// The services whose backends may be others after a change, or elsewhere.
pub(crate) fn concerned(changes: &[Change], model: &Model) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let (mut networks, mut backed) = (BTreeSet::new(), Vec::new());
    for change in changes {
        match change {
            Change::ServiceAdded(service)
            | Change::ServiceRemoved(service)
            | Change::ServiceChanged { new: service, .. } => {
                names.insert(service.spec.name.clone());
            }
            Change::EndpointAdded(_)
            | Change::EndpointRemoved(_)
            | Change::EndpointChanged { .. } => {
                backed.extend(model.backed_by(change));
            }
            Change::NetworkAdded(network) | Change::NetworkChanged { new: network, .. } => {
                networks.insert(&network.spec.name);
            }
            _ => {}
        }
    }
    let networks = networks.into_iter().filter_map(|name| model.networks.get(name));
    let on_them = networks.flat_map(|network| model.services_of(network.id));
    let asking = on_them.chain(backed).filter(|service| service.spec.health.is_some());
    names.extend(asking.map(|service| service.spec.name.clone()));
    names
}

/// The backends of a service that this host asks, each with whether it counts as up so far.
fn targets(model: &Model, service: &Service) -> Vec<(Target, bool)> {
    let Some(rule) = &service.spec.health else { return Vec::new() };
    let all = service.spec.backends.iter().zip(&service.standings);
    let serving = all.filter(|(backend, _)| backend.state != State::Down);
    let asked = serving.filter_map(|(backend, standing)| {
        Some((target(model, service, rule, &backend.place)?, !standing.is_failing))
    });
    asked.collect()
}

/// Where a backend is asked; `None` if it isn't on this host, or there is no gateway beside it that could ask.
fn target(
    model: &Model,
    service: &Service,
    rule: &Health,
    backend: &BackendTarget,
) -> Option<Target> {
    let protocol = if rule.check == Check::Udp { protocol::UDP } else { protocol::TCP };
    let ports = &service.spec.ports;
    let listener = ports.iter().find(|port| port.protocol == protocol).or_else(|| ports.first());
    let port = listener.map(|listener| listener.port).or(rule.port)?;
    let network = model.networks.get(&service.spec.network)?;
    let mut at = [true, false].into_iter().filter_map(|v4| {
        let (mut at, resident) = model.backend(service.segment, backend, (v4, port))?;
        network.spec.subnet_of(at.ip())?.gateway?;
        rule.port.inspect(|port| at.set_port(*port));
        resident.endpoint.map(|endpoint| (at, endpoint.mac))
    });
    let (at, mac) = at.next()?;
    Some(Target { backend: backend.clone(), at, mac, rule: rule.clone() })
}
