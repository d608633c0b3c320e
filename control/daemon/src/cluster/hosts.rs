//! The records and the liveness of other hosts. Services avoid the backends of an unreachable host
//! but keep them, so established connections survive a short fault.
//!
//! A host that has just been declared dead, or that has sent no records since this host started
//! from its cache, is kept for a grace period. One that stays suspect is kept for as long as that
//! lasts, and so is one whose [data path](super::data_paths) answers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster::raft::view::View;
use cluster::records::{EndpointRecord, Records};
use cluster::{HostId, Liveness};
use config::service::BackendTarget;
use model::Avoidance;
use model::objects::Model;

use super::data_paths::DataPaths;
use crate::kind::network_with_vni;

pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(15);
/// A drained host has a record in this table for each of its networks.
pub(super) const DRAIN_TABLE: &str = "@drained";
/// Load balancing avoids a host's backends once the host has been suspect for this long. Most
/// suspicions are refuted sooner.
pub(super) const SUSPICION_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GraceReason {
    Dead,
    /// The host's records were loaded from the cache file, and it has sent none since this host
    /// started.
    Unconfirmed,
}

/// The state of the other cluster members: their records, and their liveness and grace periods,
/// each with its start time.
#[derive(Debug, Default)]
pub(crate) struct RemoteHosts {
    pub(super) records: BTreeMap<HostId, Records>,
    pub(super) data_paths: DataPaths,
    liveness: BTreeMap<HostId, (Liveness, Instant)>,
    grace_periods: BTreeMap<HostId, (GraceReason, Instant)>,
    /// When each host changed from alive to suspect. A host never seen alive is omitted, because a
    /// firewall may block just its gossip.
    suspect_since: BTreeMap<HostId, Instant>,
}

impl RemoteHosts {
    pub(crate) fn liveness(&self, host: HostId) -> Option<(Liveness, Instant)> {
        self.liveness.get(&host).copied()
    }

    pub(super) fn is_dead(&self, host: HostId) -> bool {
        matches!(self.liveness(host), Some((Liveness::Dead, _)))
    }

    /// Whether a host is dead, but its kernel may still forward offloaded flows.
    pub(super) fn is_silent(&self, host: HostId) -> bool {
        self.is_dead(host) && self.data_paths.contains(host)
    }

    pub(super) fn is_in_grace(&self, host: HostId) -> bool {
        self.grace_periods.contains_key(&host)
    }

    pub(super) fn set_liveness(&mut self, host: HostId, liveness: Liveness) {
        let now = Instant::now();
        match (self.liveness.insert(host, (liveness, now)), liveness) {
            (Some((Liveness::Alive, _)), Liveness::Suspect) => {
                _ = self.suspect_since.insert(host, now)
            }
            (_, Liveness::Suspect) => {}
            _ => _ = self.suspect_since.remove(&host),
        }
        if liveness == Liveness::Alive {
            self.data_paths.forget(host);
        }
    }

    pub(super) fn retain_members(&mut self, view: &View) {
        self.liveness.retain(|host, _| view.members.contains_key(host));
        self.suspect_since.retain(|host, _| view.members.contains_key(host));
        self.grace_periods.retain(|host, _| view.members.contains_key(host) && view.is_near(*host));
    }

    pub(super) fn begin_grace(&mut self, host: HostId, reason: GraceReason) {
        self.grace_periods.entry(host).or_insert((reason, Instant::now()));
    }

    /// Ends a host's grace period if it began for `reason`. Returns whether it did.
    pub(super) fn end_grace(&mut self, host: HostId, reason: GraceReason) -> bool {
        let has_reason = self.grace_periods.get(&host).is_some_and(|(cause, _)| *cause == reason);
        if has_reason && !self.is_dead(host) {
            self.data_paths.forget(host);
        }
        has_reason && self.grace_periods.remove(&host).is_some()
    }

    pub(super) fn expired_grace_periods(&self, now: Instant) -> Vec<(HostId, GraceReason)> {
        let periods = self.grace_periods.iter();
        let expired =
            periods.filter(|(_, (_, since))| now.saturating_duration_since(*since) >= GRACE_PERIOD);
        // A silent host cannot confirm its records.
        let is_needed = |(host, reason): &(HostId, GraceReason)| {
            *reason == GraceReason::Unconfirmed && self.data_paths.contains(*host)
        };
        let expired = expired.map(|(host, (reason, _))| (*host, *reason));
        expired.filter(|period| !is_needed(period)).collect()
    }

    /// Whether another host's endpoint is added to the local model. A silent host keeps those in
    /// cleartext networks, where flows are offloaded. Other endpoints of a dead host are kept only
    /// if they are service backends, and only during the host's grace period.
    pub(super) fn should_import(
        &self,
        model: &Model,
        host: HostId,
        endpoint: &EndpointRecord,
    ) -> bool {
        let network = || network_with_vni(model, endpoint.vni);
        if self.data_paths.is_replaced(host, &endpoint.name) {
            return false;
        }
        if self.is_silent(host) && network().is_some_and(|network| !network.spec.is_encrypted()) {
            return true;
        }
        if !self.is_in_grace(host) {
            return !self.is_dead(host);
        }
        let targets_endpoint = |target: &BackendTarget| match target {
            BackendTarget::Endpoint(name) => *name == endpoint.name,
            BackendTarget::Address(ip, _) => endpoint.addresses.iter().any(|net| net.addr() == *ip),
        };
        let services = network().into_iter().flat_map(|network| model.services_of(network.id));
        !self.is_dead(host) || services.flat_map(|service| service.targets()).any(targets_endpoint)
    }

    /// The hosts whose backends load balancing avoids. Backends on a dead host get no new
    /// connections. Backends on a suspect or drained host, or known only from the cache file, get
    /// them only as a last resort.
    pub(super) fn hosts_to_avoid(&self, now: Instant) -> impl Iterator<Item = (HostId, Avoidance)> {
        let is_past_delay = move |since| now.saturating_duration_since(since) >= SUSPICION_DELAY;
        let suspect_hosts =
            self.suspect_since.iter().filter(move |(_, since)| is_past_delay(**since));
        // Include dead hosts: their endpoints stay in the model until the first update after the
        // grace period.
        let dead_hosts = self.liveness.keys().filter(|host| self.is_dead(**host));
        let hosts =
            suspect_hosts.map(|(host, _)| host).chain(self.grace_periods.keys()).chain(dead_hosts);
        let drained = self.records.iter().filter(|(_, it)| it.data(DRAIN_TABLE).next().is_some());
        hosts.chain(drained.map(|(host, _)| host)).map(|&host| {
            (host, if self.is_dead(host) { Avoidance::Always } else { Avoidance::IfPossible })
        })
    }
}
