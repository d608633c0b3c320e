//! `show cluster`: cluster members, their roles and liveness, and convergence times.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cluster::{HostId, Liveness, Role};
use config::Fingerprint;
use daemon::Daemon;
use serde::{Deserialize, Serialize};

use super::table::Table;

/// The body of `/v1/cluster`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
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
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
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
    fn of(delays: impl Iterator<Item = Duration>, unreached: u64) -> Self {
        let mut delays_us: Vec<_> =
            delays.map(|delay| u64::try_from(delay.as_micros()).unwrap_or(u64::MAX)).collect();
        delays_us.sort_unstable();
        let delay_at = |index: usize| delays_us.get(index).copied().unwrap_or_default();
        let changes = delays_us.len();
        Self {
            changes,
            median_us: delay_at(changes / 2),
            slowest_us: delay_at(changes.saturating_sub(1)),
            unreached,
        }
    }
}

impl View {
    /// Builds the view from the last state received from the managers.
    pub fn of(daemon: &Daemon) -> Self {
        let (cluster, local_fingerprint) = (daemon.known_of_cluster(), daemon.fingerprint());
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
        let host = members
            .iter()
            .find(|member| member.fingerprint == local_fingerprint)
            .map(|member| member.host);
        let convergence =
            Convergence::of(daemon.delays_of_cluster(), daemon.unreached_in_cluster());
        Self { host, members, refused: daemon.refused_by_cluster(), convergence }
    }

    /// Formats the view for the terminal.
    pub fn table(&self) -> Table {
        let is_dead = |member: &Member| member.state == Liveness::Dead;
        let voters = self.members.iter().filter(|member| member.decides);
        let (dead, live): (Vec<_>, Vec<_>) = voters.partition(|member| is_dead(member));
        let has_quorum = live.len() > dead.len();
        let role = |member: &Member| match (member.role, member.decides, member.leads) {
            (Role::Worker, false, _) => "worker",
            (Role::Worker, true, _) => "worker (demoting)",
            (Role::Manager, false, _) => "manager (promoting)",
            (Role::Manager, true, _) if !has_quorum && !is_dead(member) => "manager, no quorum",
            (Role::Manager, true, false) => "manager",
            (Role::Manager, true, true) => "manager, leader",
        };
        let marker = |host| if self.host == Some(host) { " (this host)" } else { "" };
        let since = |time: Option<u64>| time.map_or(String::new(), |time| format!(" {time}s"));
        Table::of(&self.members, "this host is not in a cluster")
            .left("host", |member| member.host)
            .left("name", |member| format!("{}{}", member.name, marker(member.host)))
            .left("role", role)
            .left("state", |member| format!("{}{}", member.state.name(), since(member.state_for)))
            .left("address", |member| member.address)
            .left("fingerprint", |member| member.fingerprint)
            .build()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_and_their_roles_are_shown() {
        let member = |number: u8, role, decides| Member {
            host: HostId(number.into()),
            name: format!("host-{number}"),
            role,
            decides,
            leads: number == 1,
            state: if number == 3 { Liveness::Dead } else { Liveness::Alive },
            state_for: (number != 2).then_some(67),
            address: SocketAddr::from(([192, 0, 2, number], 7946)),
            underlay: vec![IpAddr::from([192, 0, 2, number])],
            fingerprint: Fingerprint([number; 32]),
            version: 1,
        };
        let members = vec![
            member(1, Role::Manager, true),
            member(2, Role::Manager, false),
            member(3, Role::Worker, false),
        ];
        let convergence = Convergence::of([3, 1, 2].map(Duration::from_millis).into_iter(), 0);
        assert_eq!((convergence.median_us, convergence.slowest_us), (2_000, 3_000));
        let view = View { host: Some(HostId(2)), members, refused: 0, convergence };
        let text = view.table().to_string();
        let lines: Vec<_> =
            text.lines().map(|line| line.split("  sha256").next().unwrap()).collect();
        let expected = [
            "HOST  NAME                ROLE                 STATE      ADDRESS         FINGERPRINT",
            "1     host-1              manager, leader      alive 67s  192.0.2.1:7946",
            "2     host-2 (this host)  manager (promoting)  alive      192.0.2.2:7946",
            "3     host-3              worker               dead 67s   192.0.2.3:7946",
        ];
        assert_eq!(lines, expected);
        let mut partitioned = view.clone();
        partitioned.members[1].decides = true;
        partitioned.members[1].state = Liveness::Dead;
        let text = partitioned.table().to_string();
        assert!(text.contains("manager, no quorum  alive") && !text.contains("leader"), "{text}");
        let json = serde_json::to_value(&view).unwrap();
        assert_eq!(serde_json::from_value::<View>(json).unwrap(), view);
        assert_eq!(View::default().table().to_string(), "this host is not in a cluster\n");
    }
}
