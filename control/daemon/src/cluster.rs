//! Cluster synchronisation, on the control thread: other hosts become peers, and their endpoints
//! become remotes. Their services are handled in `services`.
//!
//! Both are treated like objects created at run time. Peers are persisted at once, and remotes
//! with a delay, in `record_cache`.
//!
//! Only changed records are processed. All records of a host are reprocessed when it dies or
//! returns, and all records when this host's networks change.
//!
//! Events that arrive together make one table update, which recompiles only the services whose
//! backends they affect. A dead host's records are kept, and take effect again when it returns.

mod address_reuse;
pub(crate) mod allocations;
mod awaited;
pub(crate) mod catalog;
mod convergence;
mod data_paths;
mod defined_services;
mod endpoints;
mod floating;
mod handoff;
mod host_ports;
mod hosts;
mod identities;
pub(crate) mod ingress_ports;
mod local_records;
mod members;
pub(crate) mod moves;
mod network_updates;
mod networks;
mod permissions;
mod quarantines;
pub(crate) mod readiness;
mod record_cache;
mod replaced;
mod services;
mod shortages;
pub(crate) mod state;
pub(crate) mod swarm;
mod swarm_ipv6;
mod swarm_node;
pub(crate) mod tasks;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Instant;

use cluster::raft::view::View;
use cluster::records::{Item, Records, RemoteRecords};
use cluster::state::members::Member;
use cluster::{ClusterEvent, HostId, Liveness, Thread};
use config::{Configuration, HostConfig};
use keys::Identity;
use serde_json::Value;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::Error;
use crate::reconcile::records::TASK_TABLE;
use crate::reconcile::{ClusterHooks, LocalState, ObjectMap};
use allocations::AllocationRequests;
use awaited::AwaitedRecords;
use endpoints::{Topology, cluster_remotes};
use hosts::GraceReason;
use local_records::PublishedRecords;
use members::peer_specs;
use quarantines::Quarantines;
use record_cache::RecordCache;
use services::RemoteServices;
use state::{ClusterState, SharedState, WarnOnce};

/// Keeps the [`LocalState`] in step with the cluster, by dispatching each cluster event to the
/// components that it affects.
pub(crate) struct ClusterSync {
    pub(crate) state: ClusterState,
    /// The receiver of cluster events; `None` once the event loop has taken it.
    pub(crate) events: Option<UnboundedReceiver<ClusterEvent>>,
    pub(crate) quarantines: Quarantines,
    topology: Topology,
    services: RemoteServices,
    allocations: AllocationRequests,
    record_cache: RecordCache,
    awaited: AwaitedRecords,
    /// Whether the labels in another host's rules have changed since this host published its
    /// records.
    has_new_labels: bool,
    /// When each idle cluster network lost its last local endpoint or service.
    idle_networks: BTreeMap<String, Instant>,
}

impl ClusterSync {
    /// Starts the cluster thread. Until the managers send a cluster view, it uses the view
    /// `inherited` in a hot restart, or else the stored one. With `defers_gossip`, the old process
    /// still has the gossip port.
    pub(crate) fn start(
        identity: Identity,
        host: &HostConfig,
        inherited: Option<View>,
        defers_gossip: bool,
    ) -> Result<Self, Error> {
        let fingerprint = identity.fingerprint();
        let start = if defers_gossip { Thread::start_without_gossip } else { Thread::start };
        let (thread, events, stored) = start(identity, host.state.clone())?;
        let view = stored.map(|stored| inherited.unwrap_or(stored)).unwrap_or_default();
        let topology =
            Topology { applied_peers: peer_specs(&view, fingerprint), ..Topology::default() };
        let state = ClusterState::new(thread, view);
        let events = Some(events);
        Ok(Self {
            state,
            events,
            quarantines: Quarantines::default(),
            topology,
            services: RemoteServices::default(),
            allocations: AllocationRequests::default(),
            record_cache: RecordCache::default(),
            awaited: AwaitedRecords::default(),
            has_new_labels: false,
            idle_networks: BTreeMap::new(),
        })
    }

    pub(crate) fn shared(&self) -> &SharedState {
        &self.state.shared
    }

    /// Whether a peer was created for a cluster member.
    pub(crate) fn owns_peer(&self, name: &str) -> bool {
        let mut members = self.state.shared.view.members.values();
        self.topology.applied_peers.contains_key(name) && members.any(|member| member.name == name)
    }

    /// The descriptions of the remote endpoints and services that come from the cluster, in the
    /// format of [`Error::InUse`].
    pub(crate) fn object_labels(&self, local: &LocalState) -> HashSet<String> {
        let describe = |(_, body): (_, &Value)| {
            Some(format!("`{}` on `{}`", body["name"].as_str()?, body["peer"].as_str()?))
        };
        cluster_remotes(local).filter_map(describe).chain(self.services.service_labels()).collect()
    }

    /// Whether another host, even a dead one, has an endpoint with this name.
    pub(crate) fn has_endpoint_record(&self, name: &str) -> bool {
        self.state.hosts.records.values().any(|it| it.endpoints_called(name).next().is_some())
    }

    pub(crate) fn ignored_services(&self) -> impl Iterator<Item = (&str, &str)> {
        self.services.exclusions().iter().map(|(service, cause)| (&**service, &**cause))
    }

    /// The run-time objects to keep when the configuration file is reloaded as `config`.
    pub(crate) fn objects_to_keep(&self, local: &LocalState, config: &Configuration) -> ObjectMap {
        self.services.objects_to_keep(local, &self.state, config)
    }

    /// Must be called after a start or a reload has replaced the run-time objects.
    pub(crate) fn on_objects_replaced(&mut self, local: &LocalState) {
        self.services.rebuild_applied(local.objects());
    }

    pub(crate) fn next_service_removal(&self) -> Option<Instant> {
        self.services.reset_deadlines.values().min().copied()
    }

    pub(crate) fn apply_events(
        &mut self,
        local: &mut LocalState,
        events: impl IntoIterator<Item = ClusterEvent>,
    ) {
        let mut flow_guards = Vec::new();
        let mut has_new_view = false;
        for event in events {
            if matches!(event, ClusterEvent::Cluster(_) | ClusterEvent::Said(..)) {
                self.record_cache.is_outdated = true;
            }
            match event {
                ClusterEvent::Cluster(view) => {
                    self.apply_view(local, view);
                    self.state.should_retry_rejected = true;
                    has_new_view = true;
                }
                ClusterEvent::Said(host, RemoteRecords { records, awaited, is_cut, hold }) => {
                    if is_cut {
                        self.state.warnings.warn(format!(
                            "the records of cluster host {host} exceed the size limit: some are \
                             ignored"
                        ));
                    }
                    if awaited.is_empty() || !records.is_empty() {
                        self.end_grace(local, host, GraceReason::Unconfirmed);
                    }
                    self.store_records(host, records, &awaited);
                    self.awaited.on_records(host, &awaited);
                    flow_guards.push(hold);
                }
                ClusterEvent::Liveness(host, liveness) => {
                    self.apply_liveness(local, host, liveness)
                }
                ClusterEvent::Refused(count) => self.state.rejected_datagrams = count,
            }
        }
        if has_new_view {
            self.reconcile_allocations(local);
        }
        self.apply_records(local);
        local.plugin_data().notify_watchers();
        // Dropping the flow-control guards lets the cluster thread request more records from these
        // hosts.
        drop(flow_guards);
    }

    pub(crate) fn tick(&mut self, local: &mut LocalState) {
        let now = Instant::now();
        self.probe_data_paths(local);
        self.expire_grace(local, now);
        self.reconcile_allocations(local);
        self.apply_records(local);
        if self.state.published.as_ref().is_some_and(PublishedRecords::has_pending_withdrawals) {
            self.state.publish_records(local);
        }
        self.update_record_cache(local, now);
    }

    /// Reapplies the view and all remote records, after a start or a reload.
    pub(crate) fn resync(&mut self, local: &mut LocalState) {
        self.apply_view(local, self.state.shared.view.clone());
        self.state.networks_changed = true;
        self.apply_records(local);
    }

    fn apply_view(&mut self, local: &mut LocalState, view: View) {
        let state = &mut self.state;
        let shares_network = |host: &HostId| view.members.contains_key(host) && view.is_near(*host);
        let departed_records = state.hosts.records.extract_if(.., |host, _| !shares_network(host));
        let departed_hosts = departed_records.map(|(host, _)| host).collect();
        self.services.retain_hosts(shares_network);
        state.hosts.retain_members(&view);
        state.swarm.retain_networks(&view);
        let has_left_swarm = view.members.is_empty() && state.is_swarm_node(local);
        let old_shortages = state.shared.catalog.shortages.clone();
        state.shared.catalog.update(&view);
        self.allocations.shortages.add_announced(&old_shortages, &state.shared.catalog.shortages);
        let old_view = std::mem::replace(&mut state.shared.view, view);
        state.warnings = WarnOnce::default();
        state.local_model_changed = true;
        self.leave_deleted_networks(local, &old_view, has_left_swarm);
        self.mark_member_peers(local);
        self.topology.apply_members(local, &mut self.state, &old_view, departed_hosts);
        self.state.publish_records(local);
    }

    /// Tells the switch which peers are members of the cluster.
    pub(crate) fn mark_member_peers(&self, local: &mut LocalState) {
        let names = self.state.shared.view.members.values().map(|member| member.name.clone());
        let result = local.switch.set_cluster_peers(names.collect());
        if let Err(error) = local.exit_on_error(result) {
            tracing::error!(%error, "cannot update the cluster's peers");
        }
    }

    /// Applies a change of liveness. A dead host's records are kept until it returns.
    fn apply_liveness(&mut self, local: &LocalState, host: HostId, liveness: Liveness) {
        let Some(Member { name, address, .. }) = self.state.shared.view.members.get(&host) else {
            return;
        };
        let was_dead = self.state.hosts.is_dead(host);
        // A newly started failure detector reports every host as suspect, so that report does not
        // revive a host that is known to be dead.
        if was_dead && liveness == Liveness::Suspect {
            return;
        }
        self.state.hosts.set_liveness(host, liveness);
        match liveness {
            Liveness::Dead => {
                tracing::warn!(name, %address, "cluster host is dead: no response to UDP probes");
                if !was_dead {
                    self.state.hosts.begin_grace(host, GraceReason::Dead);
                    self.state.hosts.data_paths.watch(host);
                    self.state.should_retry_rejected = true;
                }
            }
            _ if was_dead => {
                tracing::info!(name, "cluster host is alive again");
                self.end_grace(local, host, GraceReason::Dead);
            }
            _ => return,
        }
        self.topology.requeue_endpoints(local, &self.state, [host]);
        // A host's swarm tasks and health check results apply only while it is alive, so recompute
        // all remote services.
        self.services.force_resolve();
    }

    /// Probes the data paths of unreachable hosts, and removes the endpoints of those that do not
    /// answer.
    fn probe_data_paths(&mut self, local: &mut LocalState) {
        let ClusterState { hosts, shared, .. } = &mut self.state;
        let given_up = hosts.data_paths.end_round(&local.switch, &shared.view);
        local.switch.send_to_peers(hosts.data_paths.probes(&local.switch, &shared.view));
        if !given_up.is_empty() {
            self.topology.requeue_endpoints(local, &self.state, given_up);
            self.services.force_resolve();
        }
    }

    /// Ends the grace period in which an unreachable host's backends are kept, if the period began
    /// for `reason`.
    fn end_grace(&mut self, local: &LocalState, host: HostId, reason: GraceReason) {
        if self.state.hosts.end_grace(host, reason) {
            self.services.force_resolve();
            self.topology.requeue_endpoints(local, &self.state, [host]);
        }
    }

    /// Ends the expired grace periods of unreachable hosts. Of a host whose records came from the
    /// cache file, only the services remain.
    fn expire_grace(&mut self, local: &LocalState, now: Instant) {
        for (host, reason) in self.state.hosts.expired_grace_periods(now) {
            self.end_grace(local, host, reason);
            if reason == GraceReason::Unconfirmed {
                let cached_items =
                    self.state.hosts.records.get(&host).into_iter().flat_map(Records::iter);
                let services =
                    cached_items.filter(|item| matches!(item, Item::Service(_))).cloned();
                self.store_records(host, services.collect(), &BTreeSet::new());
            }
        }
    }

    /// Stores a host's records and queues the changed ones. The old records are kept for the VNIs
    /// in `awaited`, whose networks are not synchronised yet.
    fn store_records(&mut self, host: HostId, mut records: Records, awaited: &BTreeSet<u32>) {
        let Self { state, topology, services, has_new_labels, .. } = self;
        let old_records = state.hosts.records.remove(&host).unwrap_or_default();
        records.keep(&old_records, awaited);
        state.hosts.records.extend((!records.is_empty()).then(|| (host, records.clone())));
        let mut health_changed = false;
        for (item, is_present) in records.changes(&old_records) {
            match item {
                Item::Endpoint(record) => {
                    topology.pending_endpoints.insert((host, record.name.clone()));
                    if old_records.endpoints_called(&record.name).next().is_none() {
                        state.probes.start_probe(host, record);
                    }
                }
                Item::Service(service) => services.on_record(host, service, is_present),
                Item::Failing(_) => health_changed = true,
                Item::Data(record) if record.table == TASK_TABLE => services.force_resolve(),
                Item::Data(record) if record.table == identities::IDENTITY_TABLE => {
                    topology.pending_endpoints.insert((host, record.key.clone()));
                }
                Item::Data(record) => *has_new_labels |= record.table == identities::LABEL_TABLE,
            }
        }
        if health_changed {
            services.set_failing_backends(host, records.failing());
        }
    }

    /// Applies the pending remote records, and retries previously rejected records if their
    /// conflict may have been resolved.
    fn apply_records(&mut self, local: &mut LocalState) {
        let Self { state, topology, services, .. } = self;
        state.avoid_unreachable(local, Instant::now());
        if std::mem::take(&mut state.networks_changed) {
            topology.requeue_endpoints(local, state, state.hosts.records.keys().copied());
            services.force_resolve();
        }
        self.apply_pending(local);
        if std::mem::take(&mut self.state.should_retry_rejected) {
            if !self.topology.rejected_peers.is_empty() {
                self.apply_view(local, self.state.shared.view.clone());
            }
            let rejected_keys = self.topology.rejected_endpoints.keys().cloned();
            self.topology.pending_endpoints.extend(rejected_keys);
            self.services.retry_excluded();
            self.apply_pending(local);
        }
        self.awaited.update(local, &self.state, Instant::now());
        if std::mem::take(&mut self.has_new_labels) {
            self.state.publish_records(local);
        }
    }

    fn apply_pending(&mut self, local: &mut LocalState) {
        let pending_keys = std::mem::take(&mut self.topology.pending_endpoints);
        self.topology.apply_endpoints(local, &mut self.state, pending_keys);
        self.services.apply(local, &mut self.state);
    }

    /// Reconciles this host's cluster networks and allocations, if the local model or the cluster
    /// view may have changed.
    fn reconcile_allocations(&mut self, local: &mut LocalState) {
        let model_changed = std::mem::take(&mut self.state.local_model_changed);
        self.state.assign_address_blocks(&mut local.switch.inventory);
        if self.state.shared.view.members.is_empty() {
            return;
        }
        self.leave_idle_networks(local);
        let has_replies = self.allocations.poll_replies(local, &mut self.state);
        if model_changed || has_replies || self.allocations.is_retry_due(&self.state) {
            self.state.apply_assigned_vnis(local);
            self.state.apply_network_updates(local);
            self.join_ingress_networks(local);
            self.allocations.send_requests(local, &mut self.state);
        }
    }
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
