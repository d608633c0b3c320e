//! Services, and the status of their backends (draining, failing).

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::cow_map::Map;
use config::service::{BackendTarget, Listener, State};
use dataplane::ids::SegmentId;

use super::{Model, Origin};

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
pub(crate) fn is_over(spec: &config::Service, since: Option<Duration>, now: Duration) -> bool {
    since.is_some_and(|since| since.saturating_add(spec.drain.duration()) <= now)
}
