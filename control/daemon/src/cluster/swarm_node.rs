//! This host as a node of a swarm: the swarm's nodes among the members, the address that the swarm
//! advertises, and the addresses that it assigns.

use std::net::IpAddr;
use std::path::Path;
use std::{fs, io};

use base::files::write_private;
use cluster::state::catalog::SwarmObject;
use cluster::{HostId, Liveness, Role};
use config::Fingerprint;
use schemars::JsonSchema;
use serde::Serialize;

use crate::Daemon;

/// The file in the state directory that has the advertised address.
const ADDRESS_FILE: &str = "swarm-address";

/// A member of the cluster, and its node.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct SwarmMember {
    /// Its ID in the cluster.
    host: HostId,
    /// Its name.
    name: String,
    /// Its role.
    role: Role,
    /// Whether it is a Raft voter.
    votes: bool,
    /// That of its certificate.
    fingerprint: Fingerprint,
    /// Whether it is this host.
    own: bool,
    /// Whether it answers probes.
    alive: bool,
    /// Its addresses for the cluster and on the underlay.
    addresses: Vec<IpAddr>,
    /// Null if no manager has found it in a swarm.
    node: Option<SwarmObject>,
}

impl Daemon {
    /// Sets the address behind NAT that the swarm advertises for this host. It is the default of
    /// `underlay.advertise`.
    ///
    /// # Errors
    ///
    /// If it cannot be stored or applied.
    pub fn set_swarm_address(&mut self, address: Option<IpAddr>) -> io::Result<()> {
        if address != self.cluster.swarm_address {
            match address {
                Some(address) => {
                    write_private(&self.host.state, ADDRESS_FILE, &address.to_string())?
                }
                None => fs::remove_file(self.host.state.join(ADDRESS_FILE))?,
            }
            self.cluster.swarm_address = address;
            self.plan_again().map_err(|error| io::Error::other(error.to_string()))?;
        }
        Ok(())
    }

    /// Notes that a swarm assigns a network's addresses. Only a network of the cluster is affected.
    pub fn note_swarm_network(&mut self, name: String) {
        if self.shared(&name).is_some() {
            self.cluster.swarm_networks.insert(name);
        }
    }

    pub(crate) fn swarm_address(&self) -> Option<IpAddr> {
        self.cluster.swarm_address.filter(|_| self.host.swarm_setup)
    }

    pub(super) fn swarm_members(&self) -> Vec<SwarmMember> {
        let members = self.cluster.known.members.iter().map(|(&host, member)| {
            let own = member.fingerprint == self.fingerprint();
            SwarmMember {
                host,
                name: member.name.clone(),
                role: member.role,
                votes: self.cluster.known.deciding.contains(&host),
                fingerprint: member.fingerprint,
                own,
                alive: own || matches!(self.liveness(host), Some((Liveness::Alive, _))),
                addresses: member.underlay.iter().copied().chain([member.address.ip()]).collect(),
                node: self.cluster.catalog.nodes.get(&host).cloned(),
            }
        });
        members.collect()
    }

    pub(super) fn is_swarm_node(&self) -> bool {
        self.swarm_members().iter().any(|member| member.own && member.node.is_some())
    }

    /// Whether a swarm has assigned an endpoint's addresses, so that the cluster does not allocate them.
    /// A task may start before its service is in the catalog, and a restart forgets the plug-in's reports.
    pub(super) fn is_addressed_by_swarm(&self, endpoint: &config::Port) -> bool {
        let mut services = self.cluster.catalog.services_in(&endpoint.network);
        endpoint.device.is_an_engines()
            && !endpoint.takes_more()
            && (self.cluster.swarm_networks.contains(&endpoint.network)
                || services.any(|one| one.swarm.is_some()))
    }
}

/// The stored address. The node set-up reports it again, so an unreadable file is ignored.
pub(crate) fn load_address(state: &Path) -> Option<IpAddr> {
    fs::read_to_string(state.join(ADDRESS_FILE)).ok()?.parse().ok()
}
