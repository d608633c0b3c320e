//! This host's state as a Docker swarm node: which swarm node runs on each cluster member, and the
//! networks whose addresses the swarm assigns.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use cluster::raft::view::View;
use cluster::state::catalog::SwarmObject;
use cluster::{HostId, Liveness, Role};
use config::{Fingerprint, Seed};
use schemars::JsonSchema;
use serde::Serialize;

use super::state::ClusterState;
use crate::reconcile::LocalState;
use model::objects::Model;

#[derive(Default)]
pub(super) struct SwarmNode {
    /// The cluster networks in which, according to the Docker plugin, the swarm assigns the
    /// addresses.
    swarm_networks: BTreeSet<String>,
    /// The cluster addresses that the swarm's managers have reported. They are tried like those of
    /// `cluster.join`.
    pub(super) manager_seeds: Vec<Seed>,
}

impl SwarmNode {
    pub(super) fn retain_networks(&mut self, view: &View) {
        self.swarm_networks
            .retain(|name| view.networks.iter().any(|network| network.name == *name));
    }
}

/// A member of the cluster, and its node.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct SwarmMember {
    /// The member's host ID.
    host: HostId,
    /// The member's name.
    name: String,
    /// The member's role.
    role: Role,
    /// Whether it is a Raft voter.
    votes: bool,
    /// The fingerprint of the member's certificate.
    fingerprint: Fingerprint,
    /// Whether it is this host.
    own: bool,
    /// Whether the member answers gossip probes.
    alive: bool,
    /// The member's cluster and underlay addresses.
    addresses: Vec<IpAddr>,
    /// The member's swarm node; null if no manager has found one.
    node: Option<SwarmObject>,
}

impl ClusterState {
    pub(crate) fn set_swarm_managers(&mut self, addresses: Vec<SocketAddr>) {
        self.swarm.manager_seeds = addresses.into_iter().map(Seed::Address).collect();
    }

    pub(crate) fn note_swarm_network(&mut self, model: &Model, name: String) {
        if self.shared.cluster_network(model, &name).is_some() {
            self.swarm.swarm_networks.insert(name);
        }
    }

    pub(super) fn swarm_members(&self, local: &LocalState) -> Vec<SwarmMember> {
        let members = self.shared.view.members.iter().map(|(&host, member)| {
            let is_local = member.fingerprint == local.fingerprint();
            SwarmMember {
                host,
                name: member.name.clone(),
                role: member.role,
                votes: self.shared.view.deciding.contains(&host),
                fingerprint: member.fingerprint,
                own: is_local,
                alive: is_local || matches!(self.hosts.liveness(host), Some((Liveness::Alive, _))),
                addresses: member.underlay.iter().copied().chain([member.address.ip()]).collect(),
                node: self.shared.catalog.swarm_nodes.get(&host).cloned(),
            }
        });
        members.collect()
    }

    pub(super) fn is_swarm_node(&self, local: &LocalState) -> bool {
        self.swarm_members(local).iter().any(|member| member.own && member.node.is_some())
    }

    /// Whether Docker swarm assigned an endpoint's addresses, in which case the cluster must not
    /// allocate them. Two sources are checked: the catalog may not have a new task's service yet,
    /// and the plugin's reports are lost at a restart.
    pub(super) fn is_addressed_by_swarm(&self, endpoint: &config::PortConfig) -> bool {
        endpoint.device.is_an_engines()
            && !endpoint.takes_more()
            && self.has_swarm_addresses(&endpoint.network)
    }

    pub(super) fn has_swarm_addresses(&self, network: &str) -> bool {
        let mut services = self.shared.catalog.services_in(network);
        self.swarm.swarm_networks.contains(network)
            || services.any(|service| service.swarm.is_some())
    }
}
