//! `show cluster`: cluster members, their roles and liveness, and convergence times.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cluster::{HostId, Liveness, Role};
use config::Fingerprint;
use daemon::Daemon;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::table::Table;

/// The body of `/v1/cluster`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct View {
    /// This host's ID; null if it is not in a cluster.
    pub host: Option<HostId>,
    /// All members, sorted by ID.
    pub members: Vec<Member>,
    /// Gossip datagrams rejected because they failed authentication or were malformed.
    pub refused: u64,
    /// How quickly new endpoints on other hosts become reachable.
    #[serde(default)]
    pub convergence: Convergence,
}

/// A cluster member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// The host ID, which is never reused.
    pub host: HostId,
    /// The host's name.
    pub name: String,
    /// The host's role.
    pub role: Role,
    /// Whether the host is a Raft voter. A newly promoted manager is not one yet.
    pub decides: bool,
    /// Whether the host was the Raft leader at the last committed change.
    pub leads: bool,
    /// The host's liveness, as seen from this host.
    pub state: Liveness,
    /// Seconds in that state; null for this host.
    pub state_for: Option<u64>,
    /// The host's address for cluster traffic.
    pub address: SocketAddr,
    /// The host's underlay addresses.
    pub underlay: Vec<IpAddr>,
    /// The host's certificate fingerprint.
    pub fingerprint: Fingerprint,
    /// The host's cluster protocol version.
    pub version: u32,
}

/// Time from an endpoint's creation on another host until the first packet from this host reaches
/// it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Convergence {
    /// Number of samples: the most recent new endpoints, at most 256.
    pub changes: usize,
    /// The median, in microseconds.
    pub median_us: u64,
    /// The maximum, in microseconds.
    pub slowest_us: u64,
    /// New endpoints that were not reached within ten seconds although their hosts were alive.
    #[serde(default)]
    pub unreached: u64,
}

impl Convergence {
    fn from_delays(delays: impl Iterator<Item = Duration>, unreached: u64) -> Self {
        let mut delays_us: Vec<_> =
            delays.map(|delay| u64::try_from(delay.as_micros()).unwrap_or(u64::MAX)).collect();
        delays_us.sort_unstable();
        let delay_at = |index: usize| delays_us.get(index).copied().unwrap_or_default();
        let changes = delays_us.len();
        let median_us = delay_at(changes / 2);
        let slowest_us = delay_at(changes.saturating_sub(1));
        Self { changes, median_us, slowest_us, unreached }
    }
}

impl View {
    /// Builds the view from the last state received from the managers.
    pub fn of(daemon: &Daemon) -> Self {
        let cluster = daemon.cluster_view();
        let local_fingerprint = daemon.fingerprint();
        let members = cluster.members.iter().map(|(&host, member)| {
            let (state, state_for) = match daemon.liveness(host) {
                _ if member.fingerprint == local_fingerprint => (Liveness::Alive, None),
                Some((liveness, since)) => (liveness, Some(since.elapsed().as_secs())),
                None => (Liveness::Suspect, None),
            };
            Member {
                host,
                name: member.name.clone(),
                role: member.role,
                decides: cluster.deciding.contains(&host),
                leads: cluster.leader == Some(host),
                state,
                state_for,
                address: member.address,
                underlay: member.underlay.clone(),
                fingerprint: member.fingerprint,
                version: member.version,
            }
        });
        let members: Vec<_> = members.collect();
        let local_member = members.iter().find(|member| member.fingerprint == local_fingerprint);
        let host = local_member.map(|member| member.host);
        let convergence = Convergence::from_delays(
            daemon.convergence_times(),
            daemon.unreachable_endpoint_count(),
        );
        Self { host, members, refused: daemon.rejected_gossip_count(), convergence }
    }

    /// Formats the view for the terminal.
    pub fn table(&self) -> Table {
        let is_dead = |member: &Member| member.state == Liveness::Dead;
        let voters = self.members.iter().filter(|member| member.decides);
        let (dead, live): (Vec<_>, Vec<_>) = voters.partition(|member| is_dead(member));
        let has_quorum = live.len() > dead.len();
        let role_cell = |member: &Member| match (member.role, member.decides, member.leads) {
            (Role::Worker, false, _) => "worker",
            (Role::Worker, true, _) => "worker (demoting)",
            (Role::Manager, false, _) => "manager (promoting)",
            (Role::Manager, true, _) if !has_quorum && !is_dead(member) => "manager, no quorum",
            (Role::Manager, true, false) => "manager",
            (Role::Manager, true, true) => "manager, leader",
        };
        let local_marker = |host| if self.host == Some(host) { " (this host)" } else { "" };
        let age_suffix = |time: Option<u64>| time.map_or(String::new(), |time| format!(" {time}s"));
        Table::builder(&self.members, "this host is not in a cluster")
            .left("id", |member| member.host)
            .left("host", |member| format!("{}{}", member.name, local_marker(member.host)))
            .left("role", role_cell)
            .left("state", |member| {
                format!("{}{}", member.state.name(), age_suffix(member.state_for))
            })
            .left("address", |member| member.address)
            .left("fingerprint", |member| member.fingerprint)
            .details(&["fingerprint"])
            .build()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn convergence_summary_reports_median_and_maximum_delay() {
        let convergence =
            Convergence::from_delays([3, 1, 2].map(Duration::from_millis).into_iter(), 0);
        assert_eq!((convergence.median_us, convergence.slowest_us), (2_000, 3_000));
    }
}
