//! The grace period of a host that has just been declared dead, or that has not been heard since this
//! host started from its cache. The cluster's services avoid their backends on such a host but keep
//! them, so established connections survive a short fault.
//!
//! Services that belong to a host cannot do that, so their backends are removed at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cluster::HostId;
use cluster::records::{EndpointRecord, Item};
use config::service::{Backend, BackendTarget, State};
use dataplane::ids::SegmentId;

use super::catalog::is_defined;
use crate::Daemon;

pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(15);

/// Why a host is in its grace period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Silence {
    Dead,
    /// Its records come from the cache.
    Unconfirmed,
}

impl Daemon {
    pub(super) fn is_unreachable(&self, host: HostId) -> bool {
        self.cluster.unreachable.contains_key(&host)
    }

    pub(super) fn begin_grace(&mut self, host: HostId, silence: Silence) {
        self.cluster.unreachable.entry(host).or_insert((silence, Instant::now()));
        self.cluster.services.unsettle();
    }

    /// Ends a host's grace period, if that has this cause.
    pub(super) fn end_grace(&mut self, host: HostId, silence: Silence) {
        if self.cluster.unreachable.get(&host).is_some_and(|(cause, _)| *cause == silence) {
            self.cluster.unreachable.remove(&host);
            self.cluster.services.unsettle();
            self.heed_anew(vec![host]);
        }
    }

    /// Ends the grace periods that are over. Of cached records, only the services remain.
    pub(super) fn expire_grace(&mut self, now: Instant) {
        let is_over = |since: &Instant| now.saturating_duration_since(*since) >= GRACE_PERIOD;
        let over = self.cluster.unreachable.iter().filter(|(_, (_, since))| is_over(since));
        for (host, silence) in over.map(|(host, (why, _))| (*host, *why)).collect::<Vec<_>>() {
            self.end_grace(host, silence);
            if silence == Silence::Unconfirmed {
                let cached = self.cluster.said.get(&host).into_iter().flat_map(|all| all.iter());
                let services = cached.filter(|item| matches!(item, Item::Service(_))).cloned();
                self.hear(host, services.collect(), &BTreeSet::new());
            }
        }
    }

    /// Whether an endpoint of another host is to be a remote, as far as the host's liveness decides.
    pub(super) fn is_reachable(&self, host: HostId, endpoint: &EndpointRecord) -> bool {
        if !self.is_unreachable(host) {
            return !self.is_dead(host);
        }
        let is_it = |target: &BackendTarget| match target {
            BackendTarget::Endpoint(name) => *name == endpoint.name,
            BackendTarget::Address(ip, _) => endpoint.addresses.iter().any(|net| net.addr() == *ip),
        };
        let (model, network) = (self.switch.inventory.model(), self.numbered(endpoint.vni));
        let services = network.into_iter().flat_map(|network| model.services_of(network.id));
        let mut backed = services.filter(|service| service.targets().any(is_it)).peekable();
        (backed.peek().is_some() || !self.is_dead(host)) && backed.all(|one| is_defined(&one.spec))
    }

    /// Backends on a dead host get no new connections. Those from the cache get some only if no
    /// other backend can.
    pub(super) fn avoid_unreachable(&self, segment: SegmentId, backends: &mut [Backend]) {
        let (model, members) = (self.switch.inventory.model(), &self.cluster.known.members);
        let hosts = self.cluster.unreachable.keys();
        let hosts: BTreeMap<&str, HostId> =
            hosts.filter_map(|host| Some((&*members.get(host)?.name, *host))).collect();
        for backend in backends {
            match model.host(segment, &backend.place).and_then(|name| hosts.get(name)) {
                Some(host) if self.is_dead(*host) => backend.weight = 0,
                Some(_) if backend.state == State::Active => backend.state = State::Draining,
                _ => {}
            }
        }
    }
}
