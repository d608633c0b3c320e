//! Creates, updates and removes peers to match the members of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use cluster::HostId;
use cluster::raft::view::View;
use cluster::state::members::Member;
use config::Fingerprint;
use model::{Origin, Stored};
use serde_json::Value;

use super::endpoints::{Topology, endpoint_keys};
use super::state::ClusterState;
use crate::reconcile::LocalState;
use crate::{Error, Kind};

impl Topology {
    /// Creates a peer for each member of a new cluster view. It replaces any peer of the same name,
    /// unless the configuration file defines that peer.
    pub(super) fn apply_members(
        &mut self,
        local: &mut LocalState,
        state: &mut ClusterState,
        old_view: &View,
        departed: Vec<HostId>,
    ) {
        let peers = peer_specs(&state.shared.view, local.fingerprint());
        // Renaming a host recreates its peer, so its remote endpoints must be removed and added
        // again.
        let is_renamed = |(host, old): &(&HostId, &Member)| {
            state.shared.view.members.get(host).is_some_and(|member| member.name != old.name)
        };
        let renamed: Vec<_> = old_view.members.iter().filter(is_renamed).map(|(h, _)| *h).collect();
        let renamed_records: Vec<_> =
            renamed.iter().filter_map(|host| state.hosts.records.remove_entry(host)).collect();
        // Remotes must be removed before their peer.
        let stale_hosts = departed.into_iter().chain(renamed_records.iter().map(|(host, _)| *host));
        let stale_endpoints = endpoint_keys(local, state, stale_hosts);
        self.apply_endpoints(local, state, stale_endpoints);
        self.remove_peers(local, state, &peers);
        state.hosts.records.extend(renamed_records);
        self.requeue_endpoints(local, state, renamed);
        self.add_peers(local, state, peers);
    }

    fn remove_peers(
        &mut self,
        local: &mut LocalState,
        state: &mut ClusterState,
        peers: &BTreeMap<String, Value>,
    ) {
        let departed_peers = self.applied_peers.keys().filter(|&name| !peers.contains_key(name));
        for name in departed_peers.cloned().collect::<Vec<String>>() {
            match local.set_object(state, Kind::Peer, &name, None) {
                Ok(()) => {
                    tracing::info!(
                        name,
                        "peer removed: the host left the cluster or shares no network with this one"
                    );
                    self.applied_peers.remove(&name);
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot remove the peer of a former cluster host")
                }
            }
        }
    }

    /// Adds or updates the members' peers, except those that the configuration file defines.
    fn add_peers(
        &mut self,
        local: &mut LocalState,
        state: &mut ClusterState,
        peers: BTreeMap<String, Value>,
    ) {
        let old_rejections = std::mem::take(&mut self.rejected_peers);
        let mut added_peers: BTreeSet<_> = old_rejections.keys().cloned().collect();
        for (name, body) in peers {
            let stored_body = local.object(Kind::Peer, &name).map(Stored::body);
            if stored_body == Some(&body) && self.applied_peers.get(&name) == Some(&body) {
                continue;
            }
            if Kind::Peer.origin(local.model(), &name) == Some(Origin::File) {
                continue;
            }
            match local.set_object(state, Kind::Peer, &name, Some(Stored::Peer(body.clone()))) {
                Ok(()) => {
                    tracing::info!(name, "cluster host added as a peer");
                    added_peers.insert(name.clone());
                    self.applied_peers.insert(name, body);
                }
                Err(error) => {
                    if old_rejections.get(&name) != Some(&body) {
                        tracing::error!(name, %error, "cannot add a cluster host as a peer yet");
                    }
                    added_peers.remove(&name);
                    self.rejected_peers.insert(name.clone(), body);
                    if matches!(error, Error::Clash { .. }) {
                        self.remove_outdated_peer(local, state, &name);
                    }
                }
            }
        }
        let members = state.shared.view.members.iter();
        let added_peers = members.filter(|(_, member)| added_peers.contains(&member.name));
        self.requeue_endpoints(local, state, added_peers.map(|(host, _)| *host));
    }

    /// Removes the outdated peer object of a host whose address has changed, because another host
    /// may now use the old address.
    fn remove_outdated_peer(
        &mut self,
        local: &mut LocalState,
        state: &mut ClusterState,
        name: &str,
    ) {
        if self.applied_peers.contains_key(name) {
            let hosts = state.shared.view.members.iter().filter(|(_, member)| member.name == name);
            let stale_endpoints = endpoint_keys(local, state, hosts.map(|(host, _)| *host));
            self.apply_endpoints(local, state, stale_endpoints);
            if local.set_object(state, Kind::Peer, name, None).is_ok() {
                self.applied_peers.remove(name);
            }
        }
    }
}

/// The API bodies of the peers for all members that share a network with this host.
pub(super) fn peer_specs(view: &View, local_fingerprint: Fingerprint) -> BTreeMap<String, Value> {
    let members = view.members.iter().filter(|(host, _)| view.is_near(**host));
    let members = members.filter(|(_, member)| member.fingerprint != local_fingerprint);
    members.map(|(_, member)| (member.name.clone(), member.as_peer())).collect()
}
