//! Keeps the peers in step with the members of the cluster and their liveness.

use std::collections::{BTreeMap, BTreeSet};

use cluster::raft::view::View;
use cluster::state::members::Member;
use cluster::{HostId, Liveness};
use config::Fingerprint;
use model::{Origin, Stored};
use serde_json::Value;

use super::ClusterSync;
use super::unreachable::GraceReason;
use crate::reconcile::{ClusterHooks, LocalState};
use crate::{Error, Kind};

impl ClusterSync {
    /// Applies a new view, in which members become peers. They replace peers of the same name,
    /// except those of the configuration file.
    pub(super) fn apply_view(&mut self, local: &mut LocalState, view: View) {
        let peers = peer_specs(&view, local.fingerprint());
        let is_near = |host: &HostId| view.members.contains_key(host) && view.is_near(*host);
        let departed: Vec<_> =
            self.remote_records.extract_if(.., |host, _| !is_near(host)).collect();
        self.services.retain_hosts(is_near);
        self.reachability.retain_members(&view);
        self.tunnels.invalidate();
        self.swarm.retain_networks(&view);
        let has_left_swarm = view.members.is_empty() && self.is_swarm_node(local);
        self.shared.catalog.update(&view);
        // The remotes of a renamed peer are removed with it, and then added again.
        let old_view = std::mem::replace(&mut self.shared.view, view);
        self.leave_deleted_networks(local, &old_view, has_left_swarm);
        self.local_model_changed = true;
        let is_renamed = |(host, old): &(&HostId, &Member)| {
            self.shared.view.members.get(host).is_some_and(|member| member.name != old.name)
        };
        let renamed: Vec<_> = old_view.members.iter().filter(is_renamed).map(|(h, _)| *h).collect();
        let renamed_records: Vec<_> =
            renamed.iter().filter_map(|host| self.remote_records.remove_entry(host)).collect();
        // Remotes must be removed before their peer.
        let stale_endpoints = departed
            .iter()
            .chain(&renamed_records)
            .flat_map(|(host, _)| self.endpoints_of(local, *host));
        self.apply_endpoints(local, stale_endpoints.collect());
        self.remove_peers(local, &peers);
        self.remote_records.extend(renamed_records);
        self.requeue_endpoints(local, renamed);
        self.add_peers(local, peers);
        self.publish_records(local);
    }

    fn remove_peers(&mut self, local: &mut LocalState, peers: &BTreeMap<String, Value>) {
        let departed = self.applied_peers.keys().filter(|&name| !peers.contains_key(name));
        for name in departed.cloned().collect::<Vec<String>>() {
            match local.set_object(self, Kind::Peer, &name, None) {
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
    fn add_peers(&mut self, local: &mut LocalState, peers: BTreeMap<String, Value>) {
        let rejected = std::mem::take(&mut self.rejected_peers);
        let mut added: BTreeSet<_> = rejected.keys().cloned().collect();
        for (name, body) in peers {
            let stored_body = local.objects().get(&(Kind::Peer, name.clone())).map(Stored::body);
            if stored_body == Some(&body) && self.applied_peers.get(&name) == Some(&body) {
                continue;
            }
            let model = local.model();
            if Kind::Peer.origin(model, &name) == Some(Origin::File) {
                continue;
            }
            match local.set_object(self, Kind::Peer, &name, Some(Stored::Peer(body.clone()))) {
                Ok(()) => {
                    tracing::info!(name, "cluster host added as a peer");
                    added.insert(name.clone());
                    self.applied_peers.insert(name, body);
                }
                Err(error) => {
                    if rejected.get(&name) != Some(&body) {
                        tracing::error!(name, %error, "cannot add a cluster host as a peer yet");
                    }
                    added.remove(&name);
                    self.rejected_peers.insert(name.clone(), body);
                    if matches!(error, Error::Clash { .. }) {
                        self.remove_outdated_peer(local, &name);
                    }
                }
            }
        }
        let members = self.shared.view.members.iter();
        let added = members.filter(|(_, member)| added.contains(&member.name));
        self.requeue_endpoints(local, added.map(|(host, _)| *host).collect());
    }

    /// Removes the old peer of a host whose address has changed: another host may have it now.
    fn remove_outdated_peer(&mut self, local: &mut LocalState, name: &str) {
        if self.applied_peers.contains_key(name) {
            let hosts = self.shared.view.members.iter().filter(|(_, member)| member.name == name);
            self.apply_endpoints(
                local,
                hosts.flat_map(|(host, _)| self.endpoints_of(local, *host)).collect(),
            );
            if local.set_object(self, Kind::Peer, name, None).is_ok() {
                self.applied_peers.remove(name);
            }
        }
    }

    /// Applies a change of liveness. A dead host's records are kept until it returns.
    pub(super) fn apply_liveness(&mut self, local: &LocalState, host: HostId, liveness: Liveness) {
        let Some(Member { name, address, .. }) = self.shared.view.members.get(&host) else {
            return;
        };
        let was_dead = self.reachability.is_dead(host);
        // A failure detector that has just started reports every host as suspect.
        if was_dead && liveness == Liveness::Suspect {
            return;
        }
        self.reachability.set_liveness(host, liveness);
        match liveness {
            Liveness::Dead => {
                tracing::warn!(name, %address, "cluster host is dead: no response to UDP probes");
                if !was_dead {
                    self.begin_grace(host, GraceReason::Dead);
                }
            }
            _ if was_dead => {
                tracing::info!(name, "cluster host is alive again");
                self.end_grace(local, host, GraceReason::Dead);
            }
            _ => return,
        }
        self.requeue_endpoints(local, vec![host]);
        self.tunnels.invalidate();
        // The host's tasks and health checks no longer apply, or apply again.
        self.services.invalidate();
    }
}

/// The API bodies of the peers for all members that share a network with this host.
pub(super) fn peer_specs(view: &View, local_fingerprint: Fingerprint) -> BTreeMap<String, Value> {
    let members = view.members.iter().filter(|(host, _)| view.is_near(**host));
    let members =
        members.map(|(_, member)| member).filter(|member| member.fingerprint != local_fingerprint);
    members.map(|member| (member.name.clone(), member.as_peer())).collect()
}
