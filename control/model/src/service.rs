//! Services, and the status of their backends (draining, failing).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::cow_map::Map;
use config::service::{Backend, BackendTarget, Listener, State};
use dataplane::ids::SegmentId;
use pipelines::tables::services::Traffic;

use super::Origin;
use crate::objects::Model;

/// A service with its addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The layer 2 segment of the service's network.
    pub segment: SegmentId,
    /// Where the service is defined.
    pub origin: Origin,
    /// The configuration, with the backends that its aliases and selectors select.
    pub spec: Arc<config::ServiceConfig>,
    /// The listeners, with allocated published ports filled in.
    pub ports: Vec<Listener>,
    /// Its virtual IP addresses.
    pub vips: Vec<IpAddr>,
    /// The status of each backend, in the configured order.
    pub backend_statuses: Vec<BackendStatus>,
    /// The removed backends that are still draining, each with its drain's start time, sorted.
    pub removed: Vec<(BackendTarget, Duration)>,
    /// The backends and first ports of the listeners that fail a check of their own.
    pub failing_ports: BTreeSet<(BackendTarget, u16)>,
    /// Whether a backend on a LAN is still without its first check result or its next hop.
    pub awaits_backends: bool,
    /// The counters of the backends, if the network can have a LAN.
    pub traffic: BackendTraffic,
}

/// The counters of a service's backends.
#[derive(Debug, Clone, Default)]
pub struct BackendTraffic(BTreeMap<BackendTarget, Arc<Traffic>>);

impl BackendTraffic {
    /// The counters of a backend.
    pub fn of(&self, backend: &BackendTarget) -> Option<&Arc<Traffic>> {
        self.0.get(backend)
    }

    /// The counters for `backends`, which go on from these.
    pub(crate) fn continued_for<'b>(
        &self,
        backends: impl Iterator<Item = &'b BackendTarget>,
    ) -> Self {
        Self(backends.map(|it| (it.clone(), self.of(it).cloned().unwrap_or_default())).collect())
    }
}

/// The counts are no part of a service's definition.
impl PartialEq for BackendTraffic {
    fn eq(&self, other: &Self) -> bool {
        self.0.keys().eq(other.0.keys())
    }
}

impl Eq for BackendTraffic {}

/// What an earlier process knew about the health of backends, by service and backend. It applies to
/// the first plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InheritedHealth {
    /// Only these had passed their checks.
    Passing(BTreeSet<(String, String)>),
    /// All but these were up until a hot restart.
    Failing(BTreeSet<(String, String)>),
}

/// A backend's run-time status: drain progress and health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BackendStatus {
    /// When the backend started to drain, as time since the Unix epoch; `None` if it is not
    /// draining.
    pub drains_since: Option<Duration>,
    /// Whether the drain has timed out.
    pub is_drained: bool,
    /// Whether it fails its health check.
    pub is_failing: bool,
}

/// Which connections a backend may serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendEligibility {
    /// The backend serves existing and new connections.
    All,
    /// The backend serves existing connections, and gets new ones only if no other backend accepts
    /// any.
    Old,
    /// The backend's drain has timed out. It serves no connections, unless no other backend accepts
    /// any.
    Rest,
    /// The backend serves no connections.
    Nothing,
}

/// The start or end of a backend's drain, which must be stored before it takes effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainRecord {
    /// The service's name.
    pub service: String,
    /// The backend, as the service lists it.
    pub backend: BackendTarget,
    /// The start time since the Unix epoch; `None` ends the drain.
    pub since: Option<Duration>,
}

/// The start times of drains, by service and backend.
pub(crate) type Drains = Map<(String, BackendTarget), Duration>;

impl Origin {
    /// The origin of a service that was created at run time: the API, or another cluster host.
    pub(crate) fn of_service(service: &config::ServiceConfig) -> Self {
        if service.host.is_some() { Self::Cluster } else { Self::Api }
    }
}

impl BackendStatus {
    pub(crate) fn eligibility(&self, backend: &Backend) -> BackendEligibility {
        match backend.state {
            _ if self.is_failing => BackendEligibility::Nothing,
            State::Active => BackendEligibility::All,
            State::Draining if self.is_drained => BackendEligibility::Rest,
            State::Draining => BackendEligibility::Old,
            State::Down => BackendEligibility::Nothing,
        }
    }
}

impl Service {
    /// The backends, each with the connections that it may serve.
    pub fn backends(&self) -> impl Iterator<Item = (&Backend, BackendEligibility)> {
        let statuses = self.spec.backends.iter().zip(&self.backend_statuses);
        statuses.map(|(backend, status)| (backend, status.eligibility(backend)))
    }

    /// Whether a backend fails its check for the listener that begins at `port`.
    pub fn fails_at(&self, backend: &BackendTarget, status: &BackendStatus, port: u16) -> bool {
        status.is_failing
            || !self.failing_ports.is_empty()
                && self.failing_ports.contains(&(backend.clone(), port))
    }

    /// The service's backends, including removed ones that are still draining.
    pub fn targets(&self) -> impl Iterator<Item = &BackendTarget> {
        let configured_targets = self.spec.backends.iter().map(|backend| &backend.target);
        configured_targets.chain(self.removed.iter().map(|(target, _)| target))
    }

    /// The backends that `spec` no longer lists but that are still draining. They come from the
    /// service's previous version `old`, or after a restart from the stored `drains`.
    pub(crate) fn removed_backends(
        old: Option<&Self>,
        spec: &config::ServiceConfig,
        drains: &Drains,
        now: Duration,
    ) -> Vec<(BackendTarget, Duration)> {
        // An unchanged service keeps its draining backends. Their timeouts are handled by the
        // periodic `Inventory::plan_expired_drains`.
        if let Some(old) = old.filter(|old| *old.spec == *spec) {
            return old.removed.clone();
        }
        let mut removed: BTreeMap<_, _> = service_drains(drains, &spec.name).collect();
        for (backend, eligibility) in old.into_iter().flat_map(Self::backends) {
            match eligibility {
                BackendEligibility::All => _ = removed.insert(&backend.target, now),
                BackendEligibility::Nothing => _ = removed.remove(&backend.target),
                BackendEligibility::Old | BackendEligibility::Rest => {}
            }
        }
        for backend in &spec.backends {
            removed.remove(&backend.target);
        }
        // A start time in the future is clamped to now, because the clock may have been set back.
        let removed = removed.into_iter().map(|(target, since)| (target.clone(), since.min(now)));
        let is_same_network = old.is_none_or(|old| old.spec.network == spec.network);
        removed
            .filter(|(_, since)| is_same_network && !has_timed_out(spec, Some(*since), now))
            .collect()
    }

    /// Whether any of the service's backends is on this host.
    pub fn has_backend_here(&self, model: &Model) -> bool {
        self.targets().any(|target| self.is_local(model, target))
    }

    /// The local backends that fail their health checks: as a whole, or else at each of some ports.
    pub fn failing_here(
        &self,
        model: &Model,
    ) -> impl Iterator<Item = (&BackendTarget, Option<u16>)> {
        let statuses = self.spec.backends.iter().zip(&self.backend_statuses);
        let failing = statuses.filter(|(_, status)| status.is_failing);
        let whole = BTreeSet::from_iter(failing.map(|(backend, _)| &backend.target));
        let ports = self.failing_ports.iter().filter(|(target, _)| !whole.contains(target));
        let ports = Vec::from_iter(ports.map(|(target, port)| (target, Some(*port))));
        let failures = whole.into_iter().map(|target| (target, None)).chain(ports);
        failures.filter(|(target, _)| self.is_local(model, target))
    }

    /// Whether a backend is an endpoint of this host.
    pub fn is_local(&self, model: &Model, target: &BackendTarget) -> bool {
        model.address_owner(self.segment, target).is_some_and(|owner| owner.endpoint.is_some())
            || model.external_path(self, target).is_some_and(|path| path.is_ok())
    }

    /// Computes the backend statuses for `spec`, carrying over those of the service's `old`
    /// version. `drain_start` returns the stored start time of a backend's drain.
    pub fn backend_statuses(
        old: Option<&Self>,
        spec: &config::ServiceConfig,
        drain_start: impl Fn(&BackendTarget) -> Option<Duration>,
        now: Duration,
    ) -> Vec<BackendStatus> {
        // An unchanged service keeps its statuses. Drain timeouts are handled by the periodic
        // `Inventory::plan_expired_drains`.
        if let Some(old) = old.filter(|old| *old.spec == *spec) {
            return old.backend_statuses.clone();
        }
        let backend_status = |backend: &Backend| {
            let position =
                |old: &Self| old.spec.backends.iter().position(|b| b.target == backend.target);
            let old_status = old.and_then(|old| old.backend_statuses.get(position(old)?));
            // A backend that is added again starts a new drain. A start time in the future is
            // clamped, because the clock may have been set back.
            let drains_since = (backend.state == State::Draining).then(|| {
                let recorded_start =
                    drain_start(&backend.target).filter(|_| old.is_none() || old_status.is_some());
                recorded_start.map_or(now, |since| since.min(now))
            });
            let is_failing = spec.health.is_some() && old_status.is_some_and(|old| old.is_failing);
            let is_drained = has_timed_out(spec, drains_since, now);
            BackendStatus { drains_since, is_drained, is_failing }
        };
        spec.backends.iter().map(backend_status).collect()
    }
}

/// The draining backends of one service, with their start times.
pub(crate) fn service_drains<'d>(
    drains: &'d Drains,
    service: &'d str,
) -> impl Iterator<Item = (&'d BackendTarget, Duration)> {
    let first_key = (service.to_owned(), BackendTarget::Endpoint(String::new()));
    let entries = drains.from(&first_key).take_while(move |((name, _), _)| name == service);
    entries.map(|((_, target), since)| (target, *since))
}

pub(crate) fn has_timed_out(
    spec: &config::ServiceConfig,
    since: Option<Duration>,
    now: Duration,
) -> bool {
    since.is_some_and(|since| since.saturating_add(spec.drain.duration()) <= now)
}
