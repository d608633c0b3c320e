//! Exports and imports the cluster's state at a hot restart.

use std::collections::BTreeSet;

use cluster::{ClusterEvent, Liveness, Thread};
use keys::Identity;
use model::Stored;
use serde_json::Value;

use super::ClusterSync;
use super::convergence::ConvergenceProbes;
use super::endpoints::remotes_of;
use super::services::storage_key;
use crate::handoff::HandoffRecords;
use crate::reconcile::LocalState;
use crate::{Error, Kind};

impl ClusterSync {
    /// Starts a new cluster thread after a failed hot restart.
    pub(crate) fn restart_thread(
        &mut self,
        local: &mut LocalState,
        identity: Identity,
    ) -> Result<(), Error> {
        let (thread, events, stored) =
            Thread::start_without_gossip(identity, local.host().state.clone())?;
        self.state.thread = thread;
        self.events = Some(events);
        self.state.published = None;
        // Dropping the previous handle has ended its gossip.
        self.state.thread.start_gossip();
        self.state.local_model_changed = true;
        self.state.probes = ConvergenceProbes::default();
        // Keep the current view, unless this host was removed from the cluster meanwhile. The
        // managers resend any newer view.
        let view = stored.map(|_| self.state.shared.view.clone());
        self.apply_events(local, [ClusterEvent::Cluster(view.unwrap_or_default())]);
        self.state.report_node_info(local);
        Ok(())
    }

    /// Returns other hosts' records, and the bodies of the remote services that are applied.
    pub(crate) fn export_records(&self, local: &LocalState) -> (Vec<HandoffRecords>, Vec<Value>) {
        let hosts = self.state.hosts.records.iter().map(|(&host, records)| {
            let is_dead = self.state.hosts.is_dead(host);
            HandoffRecords::new(host, records.iter(), remotes_of(local, host), is_dead)
        });
        (hosts.collect(), self.services.applied_bodies())
    }

    /// Imports other hosts' records from the old process, with the remote endpoints and services
    /// derived from them, before the initial configuration is applied.
    pub(crate) fn import_records(
        &mut self,
        local: &mut LocalState,
        hosts: Vec<HandoffRecords>,
        services: Vec<Value>,
    ) {
        let mut objects = local.objects().clone();
        for imported in hosts {
            self.store_records(imported.host, imported.to_records(), &BTreeSet::new());
            if imported.is_dead {
                self.state.hosts.set_liveness(imported.host, Liveness::Dead);
            }
            let is_unreachable = imported.is_dead || self.state.hosts.is_in_grace(imported.host);
            if is_unreachable && !imported.remotes.is_empty() {
                self.state.hosts.data_paths.watch(imported.host);
            }
            for (key, body) in imported.remotes {
                objects.insert((Kind::Remote, key), Stored::Remote(body));
            }
        }
        for service in services.into_iter().map(Stored::Service) {
            objects.insert((Kind::Service, storage_key(service.name())), service);
        }
        // Imported endpoints are not new, so they are not probed.
        self.state.probes = ConvergenceProbes::default();
        self.services.rebuild_applied(&objects);
        local.preload_objects(objects);
    }
}
