//! Distinguishes the cluster's objects from local ones, and selects those that a full plan keeps.

use std::collections::HashSet;

use config::Config;
use serde_json::Value;

use super::ClusterSync;
use super::endpoints::cluster_remotes;
use crate::reconcile::{LocalState, ObjectMap};

impl ClusterSync {
    /// Whether a peer was created for a cluster member.
    pub(crate) fn owns_peer(&self, name: &str) -> bool {
        let mut members = self.state.shared.view.members.values();
        self.topology.applied_peers.contains_key(name) && members.any(|member| member.name == name)
    }

    /// The cluster's remotes and services, as an "in use" error would list them.
    pub(crate) fn object_labels(&self, local: &LocalState) -> HashSet<String> {
        let label = |(_, body): (_, &Value)| {
            Some(format!("`{}` on `{}`", body["name"].as_str()?, body["peer"].as_str()?))
        };
        cluster_remotes(local).filter_map(label).chain(self.services.labels()).collect()
    }

    /// The run-time objects to plan with a reloaded file.
    pub(crate) fn objects_for(&self, local: &LocalState, config: &Config) -> ObjectMap {
        self.services.objects_for(local, &self.state, config)
    }

    /// Must be called after a start or a reload has replaced the run-time objects.
    pub(crate) fn on_objects_replaced(&mut self, local: &LocalState) {
        self.services.reload_applied(local.objects());
    }
}
