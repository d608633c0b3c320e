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
use std::sync::Arc;

use config::service::BackendTarget;
use model::BackendStatus;
use model::objects::{Model, Plan, Service};
use tokio::sync::Notify;

use crate::SwitchError;
use crate::part::{Context, Part, Pass, Phase, Step, Transition};
use backends::{BackendHealth, LocalCheck};
use conntrack_usage::ConntrackUsage;
pub use conntrack_usage::recount_backends;
pub use health::Health;
pub use readiness::Readiness;
pub use removal::AbortedConnections;
pub(crate) use stored_health::StoredHealth;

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

/// The health and the connections of backends.
#[derive(Default)]
pub struct Services {
    /// The reports of the cluster's members.
    pub(crate) cluster_failures: RemoteFailures,
    pub(crate) peer_checks: peer_checks::PeerChecks,
    pub(crate) health: BackendHealth,
    pub(crate) stored: StoredHealth,
    usage: ConntrackUsage,
}

impl Services {
    /// The result of this host's check of a backend with the port that it checks, or else the failure
    /// that the backend's own host reports. Hosts report failures only, so this is `None` for a
    /// healthy remote backend. `listener` is the first port of one listener.
    pub fn health_at(
        &self,
        model: &Model,
        service: &Service,
        backend: &BackendTarget,
        status: BackendStatus,
        listener: Option<u16>,
    ) -> Option<(Health, Option<u16>)> {
        let checks = self.health.checks(&service.spec.name, backend);
        let own_check = checks.iter().find(|check| check.listener == listener);
        // A listener without a check of its own serves while any other does.
        let is_up = |check: &&LocalCheck| check.latest.as_ref().is_some_and(|it| it.result.is_up);
        let Some(check) = own_check.or_else(|| checks.iter().find(is_up)).or(checks.first()) else {
            let host = model.host(service.segment, backend);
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

    /// Injects a check result, as the host stack would.
    #[cfg(any(test, feature = "testing"))]
    pub fn inject_result(
        &self,
        service: &str,
        backend: &BackendTarget,
        finding: protocols::health::CheckResult,
    ) {
        self.health.results.tell(service, backend, finding);
    }

    /// A signal that is notified when new health check results are waiting for
    /// [`Switch::apply_health_checks`](crate::Switch::apply_health_checks).
    pub fn health_signal(&self) -> Arc<Notify> {
        self.health.results.news()
    }

    /// Sets the next hops that do not answer, for whose backends no backup and no client waits.
    pub(crate) fn set_silent_hops(
        &mut self,
        hops: BTreeSet<(String, IpAddr)>,
        context: &Context<'_>,
    ) -> Option<Plan> {
        if self.health.silent_hops == hops {
            return None;
        }
        self.health.silent_hops = hops;
        let services = context.model().services.values();
        let waiting = services.filter(|it| it.spec.has_backups() || it.awaits_backends);
        let names = waiting.map(|service| service.spec.name.clone());
        self.health.plan_statuses(&names.collect(), context.inventory)
    }

    /// Each service with a static peer whose backends count as up, because it reports no results.
    pub fn unchecked_backends(&self) -> BTreeSet<(&str, &str)> {
        self.peer_checks.unchecked()
    }

    pub(crate) fn plan_remote_failures(&mut self, context: &Context<'_>) -> Option<Plan> {
        let services =
            Some(self.merge_remote_failures(context)).filter(|names| !names.is_empty())?;
        self.health.update_checks(&services, context.inventory, context.plane)
    }

    /// Combines the reports of the cluster and of static peers. Returns the services that may differ.
    fn merge_remote_failures(&mut self, context: &Context<'_>) -> BTreeSet<String> {
        let mut failures = self.peer_checks.failures(context.paths);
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
            services.extend(self.merge_remote_failures(context));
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
