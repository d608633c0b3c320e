//! Services, and the status of their backends (draining, failing).

use std::collections::BTreeMap;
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
    /// Backends that it no longer names and that still drain, each with the start of that, in order.
    pub removed: Vec<(BackendTarget, Duration)>,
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

    /// Its backends, including the removed ones that drain.
    pub fn targets(&self) -> impl Iterator<Item = &BackendTarget> {
        let named = self.spec.backends.iter().map(|backend| &backend.place);
        named.chain(self.removed.iter().map(|(target, _)| target))
    }

    /// The value of [`Service::removed`] for a service that replaces `old`, or that starts with these `drains`.
    pub(crate) fn removed(
        old: Option<&Self>,
        spec: &config::Service,
        drains: &Drains,
        now: Duration,
    ) -> Vec<(BackendTarget, Duration)> {
        // As in `standings`.
        if let Some(old) = old.filter(|old| *old.spec == *spec) {
            return old.removed.clone();
        }
        let mut removed: BTreeMap<_, _> = drains_of(drains, &spec.name).collect();
        for (backend, share) in old.into_iter().flat_map(Self::backends) {
            match share {
                BackendEligibility::All => _ = removed.insert(&backend.place, now),
                BackendEligibility::Nothing => _ = removed.remove(&backend.place),
                BackendEligibility::Old | BackendEligibility::Rest => {}
            }
        }
        spec.backends.iter().for_each(|backend| _ = removed.remove(&backend.place));
        // The clock may have been set back.
        let removed = removed.into_iter().map(|(target, since)| (target.clone(), since.min(now)));
        let is_same_network = old.is_none_or(|old| old.spec.network == spec.network);
        removed.filter(|(_, since)| is_same_network && !is_over(spec, Some(*since), now)).collect()
    }

    /// Whether one of its backends is on this host.
    pub fn has_backend_here(&self, model: &Model) -> bool {
        self.targets().any(|place| {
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
            // One that was removed starts anew. The clock may have been set back.
            let was_named =
                |old: &Self| old.spec.backends.iter().any(|one| one.place == backend.place);
            let had = drains.then(|| had(&backend.place).filter(|_| old.is_none_or(was_named)));
            let since = had.map(|had| had.map_or(now, |since| since.min(now)));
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

/// The backends of one service that drain, and since when.
pub(crate) fn drains_of<'d>(
    drains: &'d Drains,
    service: &'d str,
) -> impl Iterator<Item = (&'d BackendTarget, Duration)> {
    let least = (service.to_owned(), BackendTarget::Endpoint(String::new()));
    let own = drains.from(&least).take_while(move |((name, _), _)| name == service);
    own.map(|((_, target), since)| (target, *since))
}

/// Whether what drains since then has done so for as long as it may.
pub(crate) fn is_over(spec: &config::Service, since: Option<Duration>, now: Duration) -> bool {
    since.is_some_and(|since| since.saturating_add(spec.drain.duration()) <= now)
}
