//! The hosts whose records have not arrived since this process started. Until then, an address or a
//! backend that is unknown here may exist there, so the pipeline drops the packets that it would
//! otherwise reject.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use cluster::HostId;
use cluster::raft::view::View;

use super::ClusterSync;
use super::hosts::GRACE_PERIOD;
use super::state::ClusterState;
use crate::kind::vni_of;
use crate::reconcile::LocalState;

#[derive(Debug, Default)]
pub(super) struct AwaitedRecords {
    /// For each host, the VNIs of the networks in which its records are missing.
    vnis_by_host: BTreeMap<HostId, BTreeSet<u32>>,
    /// When to stop waiting for hosts that neither answer nor are declared dead; `None` once
    /// nothing is awaited.
    deadline: Option<Instant>,
}

impl ClusterSync {
    /// Keeps DNS from denying names of the cluster's networks until
    /// [`await_records`](Self::await_records). Queries at 127.0.0.11 do not pass the workers, so
    /// they do not wait at the gate.
    pub(crate) fn hold_unknown_names(&self, local: &LocalState) {
        let vnis = self.state.shared.view.networks.iter().map(|network| network.vni);
        local.switch.plane.dns_server().set_incomplete_networks(vnis.collect());
    }

    /// Starts to await the records of all other members. Call it before any event of the cluster
    /// thread is applied.
    pub(crate) fn await_records(&mut self, local: &mut LocalState) {
        let model = local.model();
        let vnis: BTreeSet<_> =
            model.networks.keys().filter_map(|name| vni_of(model, name)).collect();
        let members = self.state.shared.view.members.iter();
        let others = members.filter(|(_, member)| member.fingerprint != local.fingerprint());
        let now = Instant::now();
        self.awaited = AwaitedRecords {
            vnis_by_host: others.map(|(host, _)| (*host, vnis.clone())).collect(),
            deadline: Some(now + GRACE_PERIOD),
        };
        // A host that the previous process knew to be dead is not awaited, so the switch must know
        // of it first.
        self.state.avoid_unreachable(local, now);
        self.awaited.update(local, &self.state, now);
    }
}

impl AwaitedRecords {
    /// Notes that a host's records have arrived, except in the networks with the VNIs in `missing`.
    pub(super) fn on_records(&mut self, host: HostId, missing: &BTreeSet<u32>) {
        if let Some(vnis) = self.vnis_by_host.get_mut(&host) {
            vnis.retain(|vni| missing.contains(vni));
        }
    }

    /// Stops waiting for hosts that are dead or have left, and tells the switch which networks
    /// still lack records.
    pub(super) fn update(&mut self, local: &mut LocalState, state: &ClusterState, now: Instant) {
        let Some(deadline) = self.deadline else { return };
        self.vnis_by_host.retain(|host, vnis| {
            vnis.retain(|vni| may_be_in_network(&state.shared.view, *host, *vni));
            !vnis.is_empty() && !state.hosts.is_dead(*host) && now < deadline
        });
        if self.vnis_by_host.is_empty() {
            self.deadline = None;
            local.switch.replace_host_rules();
        }
        let vnis = self.vnis_by_host.values().flatten().copied().collect();
        let result = local.switch.set_incomplete_networks(vnis);
        if let Err(error) = local.exit_on_error(result) {
            tracing::error!(%error, "cannot mark the networks that lack other hosts' records");
        }
    }
}

/// Whether a host may be in a network. Only a view from a manager can rule out a member, because
/// the stored one may be outdated.
fn may_be_in_network(view: &View, host: HostId, vni: u32) -> bool {
    let hosts = view.present.as_ref().and_then(|present| present.get(&vni));
    let is_listed = hosts.map_or(view.is_near(host), |hosts| hosts.contains(&host));
    view.members.contains_key(&host) && (is_listed || !view.is_whole)
}
