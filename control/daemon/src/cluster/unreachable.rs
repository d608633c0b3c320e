//! Hosts that this one cannot reach. Services avoid their backends but keep them, so established
//! connections survive a short fault.
//!
//! A host that has just been declared dead, or that has not been heard since this host started from
//! its cache, is kept for a grace period. One that stays suspect is kept for as long as that lasts.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cluster::HostId;
use cluster::records::{EndpointRecord, Item};
use config::service::BackendTarget;
use model::Avoidance;

use super::Cluster;
use crate::Daemon;

pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(15);
/// A host is avoided when it has been suspect for this long. Most suspicions are refuted sooner.
pub(super) const SUSPICION_DELAY: Duration = Duration::from_secs(1);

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
        !self.is_dead(host) || services.flat_map(|service| service.targets()).any(is_it)
    }

    /// Backends on a dead host get no new connections. Those on a suspect host, and those from the
    /// cache, get some only if no other backend can.
    pub(super) fn avoid_unreachable(&mut self, now: Instant) {
        let Cluster { suspected, unreachable, known, .. } = &self.cluster;
        let is_lasting = |since: Instant| now.saturating_duration_since(since) >= SUSPICION_DELAY;
        let suspected = suspected.iter().filter(|(_, since)| is_lasting(**since));
        // A dead host's remotes outlast its grace period by one plan.
        let dead = known.members.keys().filter(|host| self.is_dead(**host));
        let hosts = suspected.map(|(host, _)| host).chain(unreachable.keys()).chain(dead);
        let peers = hosts.filter_map(|host| {
            let when = if self.is_dead(*host) { Avoidance::Always } else { Avoidance::IfPossible };
            Some((known.members.get(host)?.name.clone(), when))
        });
        let Some(plan) = self.switch.inventory.avoid(peers.collect()) else { return };
        let done = self.switch.carry_out(plan);
        if let Err(error) = self.followed(done) {
            tracing::error!(%error, "cannot avoid the backends of unreachable hosts");
        }
    }
}
