//! Keeps the peers in step with the members of the cluster and their liveness.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use cluster::raft::view::View;
use cluster::state::members::Member;
use cluster::{HostId, Liveness};
use config::Fingerprint;
use model::{Origin, Stored};
use serde_json::Value;

use super::unreachable::Silence;
use crate::{Daemon, Error, Kind};

impl Daemon {
    /// Has the hosts of the cluster for peers. What was there by the same name, and not by the configuration file,
    /// becomes what the cluster says.
    pub(super) fn follow_members(&mut self, view: View) {
        let wanted = peers(&view, self.fingerprint());
        let is_near = |host: &HostId| view.members.contains_key(host) && view.is_near(*host);
        let far: Vec<_> = self.cluster.said.extract_if(.., |host, _| !is_near(host)).collect();
        self.cluster.services.retain(is_near);
        self.cluster.liveness.retain(|host, _| view.members.contains_key(host));
        self.cluster.unreachable.retain(|host, _| is_near(host));
        self.cluster.suspected.retain(|host, _| view.members.contains_key(host));
        self.cluster
            .swarm_networks
            .retain(|name| view.networks.iter().any(|one| one.name == *name));
        let has_left_swarm = view.members.is_empty() && self.is_swarm_node();
        self.cluster.catalog.follow(&view);
        // What is on a peer that is called otherwise now goes with it, and comes again.
        let known = std::mem::replace(&mut self.cluster.known, view);
        self.forget_networks(&known, has_left_swarm);
        self.cluster.are_own_others = true;
        let is_renamed = |(host, before): &(&HostId, &Member)| {
            self.cluster.known.members.get(host).is_some_and(|now| now.name != before.name)
        };
        let renamed: Vec<_> = known.members.iter().filter(is_renamed).map(|(h, _)| *h).collect();
        let moved: Vec<_> =
            renamed.iter().filter_map(|host| self.cluster.said.remove_entry(host)).collect();
        // What is on a peer goes before it.
        let gone = far.iter().chain(&moved).flat_map(|(host, _)| self.endpoints_of(*host));
        self.follow_endpoints(gone.collect());
        self.lose_peers(&wanted);
        self.cluster.said.extend(moved);
        self.heed_anew(renamed);
        self.gain_peers(wanted);
        self.tell_cluster();
    }

    /// Does without peers that are not wanted any more.
    fn lose_peers(&mut self, wanted: &BTreeMap<String, Value>) {
        let gone = self.cluster.peers.keys().filter(|&name| !wanted.contains_key(name));
        for name in gone.cloned().collect::<Vec<String>>() {
            match self.go_on(Kind::Peer, &name, None) {
                Ok(()) => {
                    tracing::info!(
                        name,
                        "peer removed: the host left the cluster or shares no network with this one"
                    );
                    self.cluster.peers.remove(&name);
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot remove the peer of a former cluster host")
                }
            }
        }
    }

    /// Has hosts for peers, but for those that the configuration file names.
    fn gain_peers(&mut self, wanted: BTreeMap<String, Value>) {
        let missing = std::mem::take(&mut self.cluster.missing);
        let mut gained: BTreeSet<_> = missing.keys().cloned().collect();
        for (name, body) in wanted {
            let there = self.stored.get(&(Kind::Peer, name.clone())).map(Stored::body);
            if there == Some(&body) && self.cluster.peers.get(&name) == Some(&body) {
                continue;
            }
            let model = self.switch.inventory.model();
            if Kind::Peer.origin(model, &name) == Some(Origin::File) {
                continue;
            }
            match self.go_on(Kind::Peer, &name, Some(Stored::Peer(body.clone()))) {
                Ok(()) => {
                    tracing::info!(name, "cluster host added as a peer");
                    gained.insert(name.clone());
                    self.cluster.peers.insert(name, body);
                }
                Err(error) => {
                    if missing.get(&name) != Some(&body) {
                        tracing::error!(name, %error, "cannot add a cluster host as a peer yet");
                    }
                    gained.remove(&name);
                    self.cluster.missing.insert(name.clone(), body);
                    if matches!(error, Error::Clash { .. }) {
                        self.lose_former(&name);
                    }
                }
            }
        }
        let members = self.cluster.known.members.iter();
        let gained = members.filter(|(_, member)| gained.contains(&member.name));
        self.heed_anew(gained.map(|(host, _)| *host).collect());
    }

    /// Does without what a host was before it moved: another one may be there by now.
    fn lose_former(&mut self, name: &str) {
        if self.cluster.peers.contains_key(name) {
            let hosts = self.cluster.known.members.iter().filter(|(_, member)| member.name == name);
            self.follow_endpoints(hosts.flat_map(|(host, _)| self.endpoints_of(*host)).collect());
            if self.go_on(Kind::Peer, name, None).is_ok() {
                self.cluster.peers.remove(name);
            }
        }
    }

    /// Takes up whether a host answers. What a dead one has said is kept until it is back.
    pub(super) fn follow_liveness(&mut self, host: HostId, liveness: Liveness) {
        let Some(Member { name, address, .. }) = self.cluster.known.members.get(&host) else {
            return;
        };
        let was_dead = self.is_dead(host);
        // That is what everybody is to a detector that has just begun.
        if was_dead && liveness == Liveness::Suspect {
            return;
        }
        let now = Instant::now();
        match (self.cluster.liveness.insert(host, (liveness, now)), liveness) {
            (Some((Liveness::Alive, _)), Liveness::Suspect) => {
                self.cluster.suspected.insert(host, now);
            }
            (_, Liveness::Suspect) => {}
            _ => _ = self.cluster.suspected.remove(&host),
        }
        match liveness {
            Liveness::Dead => {
                tracing::warn!(name, %address, "cluster host is dead: no response to UDP probes");
                if !was_dead {
                    self.begin_grace(host, Silence::Dead);
                }
            }
            _ if was_dead => {
                tracing::info!(name, "cluster host is alive again");
                self.end_grace(host, Silence::Dead);
            }
            _ => return,
        }
        self.heed_anew(vec![host]);
        // Its tasks and its health checks no longer apply, or apply again.
        self.cluster.services.unsettle();
    }

    /// Whether another host is dead, as far as this one knows.
    pub(super) fn is_dead(&self, host: HostId) -> bool {
        matches!(self.liveness(host), Some((Liveness::Dead, _)))
    }
}

/// Those who share a network with this host, as the API takes peers.
pub(super) fn peers(view: &View, own: Fingerprint) -> BTreeMap<String, Value> {
    let others = view.members.iter().filter(|(host, _)| view.is_near(**host));
    let others = others.map(|(_, member)| member).filter(|member| member.fingerprint != own);
    others.map(|member| (member.name.clone(), member.as_peer())).collect()
}
