//! Distinguishes the cluster's objects from local ones, and selects those that a full plan keeps.

use std::collections::HashSet;

use config::Config;
use model::Stored;
use serde_json::Value;

use super::ClusterSync;
use super::endpoints::cluster_remotes;
use crate::Kind;
use crate::kind::is_cluster_key;
use crate::reconcile::{LocalState, ObjectMap};

impl ClusterSync {
    /// Whether a peer was created for a cluster member.
    pub(crate) fn owns_peer(&self, name: &str) -> bool {
        let mut members = self.shared.view.members.values();
        self.applied_peers.contains_key(name) && members.any(|member| member.name == name)
    }

    /// The cluster's remotes and services, as an "in use" error would list them.
    pub(crate) fn object_labels(&self, local: &LocalState) -> HashSet<String> {
        let label = |(_, body): (_, &Value)| {
            Some(format!("`{}` on `{}`", body["name"].as_str()?, body["peer"].as_str()?))
        };
        cluster_remotes(local).filter_map(label).chain(self.services.labels()).collect()
    }

    /// The run-time objects to plan with `config`: without the cluster's remotes in networks that
    /// will not exist, and without its services that would conflict.
    pub(crate) fn objects_for(&self, local: &LocalState, config: &Config) -> ObjectMap {
        let will_exist = |network: &str| {
            config.networks.iter().any(|other| other.name == network)
                || local.objects().contains_key(&(Kind::Network, network.to_owned()))
        };
        let is_kept = |((kind, key), object): &(&(Kind, String), &Stored)| {
            let network = object.body()["network"].as_str();
            !is_cluster_key(key) || (*kind != Kind::Service && network.is_some_and(will_exist))
        };
        let objects = local.objects().iter().filter(is_kept);
        self.with_services(
            local,
            config,
            objects.map(|(key, object)| (key.clone(), object.clone())).collect(),
        )
    }

    /// Must be called after a start or a reload has replaced the run-time objects.
    pub(crate) fn on_objects_replaced(&mut self, local: &LocalState) {
        self.services.reload_applied(local.objects());
    }
}
