//! The part of the switch that follows the backends of services: their health, and their
//! connections.

mod backends;
mod checks;
mod conntrack_usage;
mod health;
mod peer_checks;
mod readiness;
mod removal;
mod stored_health;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use config::service::BackendTarget;
use model::BackendStatus;
use model::objects::{Plan, Service};
use protocols::guest::Event;
use protocols::guest::notice::Notice;
use protocols::health::CheckResult;
use tokio::sync::Notify;

use crate::part::{Context, Part, Pass, Phase, Step, Transition};
use crate::{Switch, SwitchError};
use backends::{BackendHealth, LocalCheck};
use conntrack_usage::ConntrackUsage;
pub use conntrack_usage::recount_backends;
pub use health::Health;
pub use readiness::Readiness;
pub use removal::AbortedConnections;
use stored_health::StoredHealth;

/// A service's backend, as a whole or at one listener.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendPort {
    /// The service's name.
    pub service: String,
    /// The backend.
    pub backend: BackendTarget,
    /// The first port of the listener; `None` for all.
    pub port: Option<u16>,
}

/// What fails its check on other hosts, by the peer's name.
pub type RemoteFailures = BTreeMap<String, BTreeSet<BackendPort>>;

#[derive(Default)]
pub(crate) struct Services {
    /// The reports of the cluster's members.
    cluster_failures: RemoteFailures,
    peer_checks: peer_checks::PeerChecks,
    health: BackendHealth,
    stored: StoredHealth,
    usage: ConntrackUsage,
}

impl Switch {
    /// The result of this host's check of a backend, or else the failure that the backend's own
    /// host reports. Hosts report failures only, so this is `None` for a healthy remote backend.
    pub fn health_of(
        &self,
        service: &Service,
        backend: &BackendTarget,
        status: BackendStatus,
    ) -> Option<Health> {
        self.health_at(service, backend, status, None).map(|(health, _)| health)
    }

    /// Like [`Self::health_of`] for the listener that begins at a port, and with the backend's port
    /// that this host checks.
    pub fn health_at(
        &self,
        service: &Service,
        backend: &BackendTarget,
        status: BackendStatus,
        listener: Option<u16>,
    ) -> Option<(Health, Option<u16>)> {
        let checks = self.services.health.checks(&service.spec.name, backend);
        let own_check = checks.iter().find(|check| check.listener == listener);
        // A listener without a check of its own serves while any other does.
        let is_up = |check: &&LocalCheck| check.latest.as_ref().is_some_and(|it| it.result.is_up);
        let Some(check) = own_check.or_else(|| checks.iter().find(is_up)).or(checks.first()) else {
            let host = self.inventory.objects().host(service.segment, backend);
            let host = host.filter(|_| {
                listener.map_or(status.is_failing, |port| service.fails_at(backend, &status, port))
            })?;
            return Some((Health { is_up: false, last: format!("reported by {host}") }, None));
        };
        let health = match &check.latest {
            Some(report) => Health { is_up: report.result.is_up, last: report.outcome() },
            None if status.is_failing => Health { is_up: false, last: "no result yet".to_owned() },
            None => return None,
        };
        Some((health, Some(check.port)))
    }

    /// The latest result of this host's first check of a backend.
    pub fn check_result(&self, service: &str, backend: &BackendTarget) -> Option<&CheckResult> {
        Some(&self.services.health.checks(service, backend).first()?.latest.as_ref()?.result)
    }

    /// Injects a check result, as the host stack would.
    #[cfg(any(test, feature = "testing"))]
    pub fn inject_result(&self, service: &str, backend: &BackendTarget, finding: CheckResult) {
        self.services.health.results.tell(service, backend, finding);
    }

    /// A signal that is notified when new health check results are waiting for
    /// [`Switch::apply_health_checks`].
    pub fn health_signal(&self) -> Arc<Notify> {
        self.services.health.results.news()
    }

    /// Processes new health check results, and marks backends up or down. Returns whether any
    /// backend's status changed.
    pub fn apply_health_checks(&mut self) -> Result<bool, SwitchError> {
        let plan = self.services.health.take_results(&self.inventory);
        let has_changed = plan.is_some();
        self.apply_plan_if_any(plan)?;
        self.services.stored.store(self.inventory.objects());
        Ok(has_changed)
    }

    /// Sets the next hops that do not answer, for whose backends no backup and no client waits.
    pub(crate) fn set_silent_hops(
        &mut self,
        hops: BTreeSet<(String, IpAddr)>,
    ) -> Result<(), SwitchError> {
        if self.services.health.silent_hops == hops {
            return Ok(());
        }
        self.services.health.silent_hops = hops;
        let services = self.inventory.objects().services.values();
        let waiting = services.filter(|it| it.spec.has_backups() || it.awaits_backends);
        let names = waiting.map(|service| service.spec.name.clone());
        let plan = self.services.health.plan_statuses(&names.collect(), &self.inventory);
        self.apply_plan_if_any(plan)
    }

    /// The failing backends, as pairs of service and backend names.
    pub fn failing(&self) -> BTreeSet<(String, String)> {
        let services = self.inventory.objects().services.values();
        let failures = services.flat_map(|service| {
            let backends = service.spec.backends.iter().zip(&service.backend_statuses);
            let failures = backends.filter(|(_, status)| status.is_failing);
            failures.map(|(backend, _)| (service.spec.name.clone(), backend.target.to_string()))
        });
        failures.collect()
    }

    /// Loads what an earlier process knew about the health of backends, or takes `failing` from it
    /// in a hot restart. That applies from [`Switch::restore_lan_state`] until
    /// [`Switch::restore_failing_backends`].
    pub fn inherit_health(&mut self, state_dir: &Path, failing: &BTreeSet<(String, String)>) {
        let failing = self.plane.is_taking_over().then(|| failing.clone());
        self.services.stored = StoredHealth::load(state_dir, failing);
    }

    /// Takes the backends that were failing before a hot restart out of service, until a health
    /// check succeeds.
    pub fn restore_failing_backends(
        &mut self,
        failing: &BTreeSet<(String, String)>,
    ) -> Result<(), SwitchError> {
        self.services.stored.inherited = None;
        self.inventory.set_inherited_health(None);
        let services = failing.iter().map(|(service, _)| service.clone()).collect();
        let is_failing = |service: &str, backend: &BackendTarget| {
            failing.contains(&(service.to_owned(), backend.to_string())).then_some(true)
        };
        let plan = self.inventory.plan_health(&services, is_failing);
        self.apply_plan_if_any(plan)
    }

    /// Stores the failures that each member of the cluster reports. A report applies only to the
    /// backends on that member.
    pub fn set_remote_failures(&mut self, failures: RemoteFailures) -> Result<(), SwitchError> {
        self.services.cluster_failures = failures;
        self.apply_remote_failures()
    }

    /// Handles a static peer's query for the results of health checks, or its reply.
    pub fn receive_health_notice(
        &mut self,
        event: &Event,
        notice: &Notice,
    ) -> Result<(), SwitchError> {
        let (parts, context) = self.split();
        if let Some(key) = context.peer_of(event) {
            parts.services.peer_checks.receive(key, notice, &context);
        }
        self.apply_remote_failures()
    }

    /// Each service with a static peer whose backends count as up, because it reports no results.
    pub fn unchecked_backends(&self) -> BTreeSet<(&str, &str)> {
        self.services.peer_checks.unchecked()
    }

    fn apply_remote_failures(&mut self) -> Result<(), SwitchError> {
        let (parts, context) = self.split();
        let plan = parts.services.plan_remote_failures(&context);
        self.apply_plan_if_any(plan)
    }
}

impl Part for Services {
    fn follow(
        &mut self,
        phase: Phase,
        plan: &mut Transition,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        if phase != Phase::Release {
            return Ok(());
        }
        let mut services = backends::affected_services(&plan.changes, &plan.next);
        if plan.changes.iter().any(|change| change.concerns_remote() || change.concerns_service()) {
            self.peer_checks.follow(context);
            services.extend(self.merge_remote_failures());
        }
        if !services.is_empty() {
            plan.follow_up = self.health.update_checks(&services, context.inventory, context.plane);
        }
        Ok(())
    }

    fn reconcile(
        &mut self,
        step: Step,
        pass: &mut Pass,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        if step != Step::Maintain {
            return Ok(());
        }
        let model = context.model();
        context.plane.maintain_connections(!model.services.is_empty())?;
        self.peer_checks.maintain(context);
        self.usage.recount(context.plane, model);
        self.usage.prolong_affinities(context.plane, model);
        self.usage.enforce_quotas(context.plane, context.ports)?;
        pass.follow_up = self.plan_remote_failures(context);
        Ok(())
    }
}

impl Services {
    fn plan_remote_failures(&mut self, context: &Context<'_>) -> Option<Plan> {
        let services = Some(self.merge_remote_failures()).filter(|names| !names.is_empty())?;
        self.health.update_checks(&services, context.inventory, context.plane)
    }

    /// Combines the reports of the cluster and of static peers. Returns the services that may differ.
    fn merge_remote_failures(&mut self) -> BTreeSet<String> {
        let mut failures = self.peer_checks.failures();
        failures.extend(self.cluster_failures.clone());
        if self.health.remote_failures == failures {
            return BTreeSet::new();
        }
        let mut services = self.health.services_with_remote_failures();
        self.health.remote_failures = failures;
        services.extend(self.health.services_with_remote_failures());
        services
    }

    pub(crate) fn inherited_health(&self) -> Option<Arc<model::InheritedHealth>> {
        self.stored.inherited.clone()
    }
}
