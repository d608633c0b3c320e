//! The managers' replicated state and the Raft commands that change it. Every manager applies the
//! same commands in the same order; there is no I/O here.

mod creators;
pub mod gossip_keys;
pub mod members;
pub mod network_members;
pub mod permissions;
pub(crate) mod recovery;
pub mod seal;
pub mod version;
pub mod view;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base::secret_string::SecretString;
use serde::{Deserialize, Serialize};

use super::{HostId, Role};
use crate::ipam::allocator::{
    AllocError, AllocRequest, AllocResult, Allocations, Grant, NetworkDefinition,
};
pub use crate::ipam::catalog;
use catalog::{Catalog, CatalogChange, SwarmObject};
use gossip_keys::GossipKeyring;
use members::{Change, MemberTable, MembershipError};
use network_members::NetworkMembers;

const MAX_OPERATIONS_PER_REQUEST: usize = 64;
/// The `host` of a request that the leader makes itself. No member has this ID.
const LEADER_PSEUDO_ID: HostId = HostId(0);

/// An entry of the Raft log. `Display`, which openraft logs, leaves out the operation's secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("a command at {time:?}")]
pub struct Command {
    /// The leader's Unix time.
    pub time: Duration,
    /// The operation to apply.
    #[serde(rename = "wish")]
    pub operation: RaftOperation,
}

/// The payload of a Raft log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftOperation {
    /// Applies a host's allocation request.
    Serve(Request),
    /// Like [`Self::Serve`], for a worker: it changes only the networks and services that it has
    /// created in this way.
    ServeWorker(Request),
    /// Changes the membership or the cluster's settings.
    Change(Change),
    /// Takes the next step of the gossip key rotation, if one is due.
    #[serde(rename = "Turn")]
    RotateGossipKey {
        /// The secret of the new key, if this step adds one: 256 bits in hex.
        secret: SecretString,
        /// Whether a new key is requested ahead of schedule.
        #[serde(rename = "is_wished")]
        is_forced: bool,
    },
    /// A forced [`Self::RotateGossipKey`] under a new name, so that tests have a command which the previous
    /// version lacks.
    #[cfg(feature = "next")]
    Renew(SecretString),
}

/// A batch of a host's allocation operations. It is applied once, however often it is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The requesting host.
    pub host: HostId,
    /// The host's current session.
    pub session: Session,
    /// The request's sequence number within the session.
    pub serial: u64,
    /// The operations, in order.
    #[serde(rename = "asks")]
    pub requests: Vec<AllocRequest>,
}

/// Identifies one run of a host's allocation client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Higher than that of every earlier session.
    pub generation: u64,
    /// A random number that distinguishes this run from earlier ones, whose requests may still be
    /// in flight.
    pub start: u64,
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The command has no result.
    Nothing,
    /// The allocation request was applied.
    Done {
        /// The request's sequence number.
        serial: u64,
        /// The result of each operation.
        answers: Vec<Result<Grant, AllocError>>,
    },
    /// The request was ignored, because the host has a newer session or request.
    Late {
        /// The generation of the host's latest session.
        generation: u64,
    },
    /// The host that a membership change concerned, or why it was refused.
    Changed(Result<HostId, MembershipError>),
}

/// The managers' replicated state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    clock: Clock,
    #[serde(rename = "last")]
    last_replies: BTreeMap<HostId, LastReply>,
    /// The networks, address blocks and published ports.
    pub allocations: Allocations,
    /// The members, the CA and the join secrets.
    pub roster: MemberTable,
    /// Which hosts are in which networks.
    #[serde(default)]
    pub presence: NetworkMembers,
    #[serde(default, rename = "ring")]
    keyring: GossipKeyring,
    #[serde(default)]
    catalog: Catalog,
    revision: u64,
    /// The log index of the last change that all hosts are notified of.
    #[serde(default, rename = "told")]
    pub(crate) view_revision: u64,
}

/// A monotonic cluster time, derived from the leaders' timestamps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Clock {
    #[serde(rename = "heard")]
    last_timestamp: Duration,
    now: Duration,
}

/// A host's last request and its results, kept to answer retries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct LastReply {
    session: Session,
    serial: u64,
    answers: Vec<Result<Grant, AllocError>>,
}

impl Request {
    /// The request by which the leader associates a newly joined host with the Docker swarm node
    /// named in its join token.
    pub(crate) fn bind_swarm_node(host: HostId, node: SwarmObject) -> Self {
        let requests = vec![CatalogChange::BindNode { host, node }.into_request()];
        let session = Session { generation: 0, start: 0 };
        Self { host: LEADER_PSEUDO_ID, session, serial: 0, requests }
    }

    /// How many operations from the start of `ops` fit into one request. A request may hold only
    /// one [large](AllocRequest::is_long) operation.
    pub(crate) fn batch_length<'a>(ops: impl Iterator<Item = &'a AllocRequest>) -> usize {
        let mut large_ops = 0;
        let fits_batch = |op: &&AllocRequest| {
            large_ops += usize::from(op.is_long());
            large_ops <= 1
        };
        ops.take(MAX_OPERATIONS_PER_REQUEST).take_while(fits_batch).count()
    }

    /// Whether the request is within the limits for a log entry.
    pub(crate) fn is_bounded(&self) -> bool {
        Self::batch_length(self.requests.iter()) == self.requests.len()
            && self.requests.iter().all(AllocRequest::is_bounded)
    }
}

impl State {
    /// Applies a committed command.
    pub fn apply(&mut self, Command { time, operation }: Command) -> Reply {
        let now = self.clock.advance(time);
        self.roster.record_version(version::required_version(&operation));
        match operation {
            RaftOperation::Serve(request) => self.apply_request(request, Self::allocate),
            RaftOperation::ServeWorker(request) => {
                self.apply_request(request, Self::allocate_for_worker)
            }
            RaftOperation::Change(change) => Reply::Changed(self.apply_change(change)),
            #[cfg(feature = "next")]
            RaftOperation::Renew(secret) => self.apply(Command {
                time,
                operation: RaftOperation::RotateGossipKey { secret, is_forced: true },
            }),
            RaftOperation::RotateGossipKey { secret, is_forced } => {
                if is_forced {
                    self.keyring.request_rotation();
                }
                self.revision += u64::from(self.keyring.rotate(secret, now));
                Reply::Nothing
            }
        }
    }

    /// A counter of the changes to members and networks. All hosts are notified when it increases.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The network definitions and the catalog entries encoded as such, sorted by name.
    pub(crate) fn definitions(&self) -> Vec<NetworkDefinition> {
        let mut definitions: Vec<_> =
            self.catalog.encode_as_networks().chain(self.allocations.networks()).collect();
        definitions.sort_by(|a, b| a.name.cmp(&b.name));
        definitions
    }

    /// The members that are bound to a swarm node, with their addresses.
    pub(crate) fn members_on_node(&self, node: &SwarmObject) -> Vec<(HostId, SocketAddr)> {
        let members = members::addresses(self.roster.members());
        members.filter(|(host, _)| self.catalog.nodes.get(host) == Some(node)).collect()
    }

    /// The gossip keys.
    pub fn ring(&self) -> &GossipKeyring {
        &self.keyring
    }

    /// Whether a step of the gossip key rotation is due at the leader's `time`.
    pub(crate) fn is_key_rotation_due(&self, time: Duration) -> bool {
        let mut clock = self.clock;
        self.keyring.is_rotation_due(clock.advance(time))
    }

    fn apply_change(&mut self, change: Change) -> Result<HostId, MembershipError> {
        let host = self.roster.apply(change.clone())?;
        match change {
            Change::Dismiss(_) => self.release_host(host),
            Change::Configure(pools) => self.allocations.settings.pools = pools,
            _ => {}
        }
        self.revision += 1;
        Ok(host)
    }

    fn release_host(&mut self, host: HostId) {
        self.allocations.forget(host, self.clock.now);
        self.presence.forget(host);
        self.catalog.forget_host(host);
        self.last_replies.remove(&host);
        // The gossip keys are rotated, because the removed host knows them.
        self.keyring.request_rotation();
    }

    /// Applies each operation of a request with `allocate`, unless the request is a duplicate or
    /// stale.
    fn apply_request(
        &mut self,
        request: Request,
        allocate: fn(&mut Self, HostId, AllocRequest, &[IpAddr]) -> AllocResult,
    ) -> Reply {
        let Request { host, session, serial, requests } = request;
        if host == LEADER_PSEUDO_ID
            && let Some(AllocRequest::Catalog(binding @ CatalogChange::BindNode { .. })) =
                requests.first()
        {
            self.revision += 1;
            return Reply::Done {
                serial,
                answers: vec![self.change_catalog(host, binding.clone())],
            };
        }
        if let Some(last) = self.last_replies.get(&host) {
            let generation = last.session.generation;
            let is_new_request = if last.session == session {
                if last.serial == serial {
                    return Reply::Done { serial, answers: last.answers.clone() };
                }
                last.serial < serial
            } else {
                generation < session.generation
            };
            if !is_new_request {
                return Reply::Late { generation };
            }
        }
        // A request may arrive after its host's removal. It gets no grants, because nothing would
        // release them.
        if self.roster.was_dismissed(host) {
            return Reply::Done { serial, answers: vec![Err(AllocError::NotHeld); requests.len()] };
        }
        self.revision += u64::from(requests.iter().any(changes_view));
        let underlay: Vec<_> = self.roster.underlay().collect();
        let apply_op = |op| allocate(self, host, op, &underlay);
        let answers: Vec<_> = requests.into_iter().map(apply_op).collect();
        self.last_replies.insert(host, LastReply { session, serial, answers: answers.clone() });
        Reply::Done { serial, answers }
    }

    fn allocate(&mut self, host: HostId, op: AllocRequest, underlay: &[IpAddr]) -> AllocResult {
        match &op {
            AllocRequest::Catalog(change) => self.change_catalog(host, change.clone()),
            AllocRequest::Attend { networks } => {
                self.presence.attend(host, networks.clone());
                Ok(Grant::Done)
            }
            AllocRequest::RemoveNetwork { name } if self.catalog.has_services_in(name) => {
                Err(AllocError::InUse { network: name.clone(), hosts: vec![HostId::default()] })
            }
            AllocRequest::RemoveNetwork { name } => {
                let result = self.allocations.apply(host, op.clone(), underlay, self.clock.now);
                result.inspect(|_| self.catalog.forget_network(name))
            }
            _ => self.allocations.apply(host, op, underlay, self.clock.now),
        }
    }

    fn change_catalog(&mut self, caller: HostId, change: CatalogChange) -> AllocResult {
        let role_of = |host| self.roster.members().get(&host).map(|member| member.role);
        // Only managers may associate a member with a Docker swarm node, because that node's role
        // determines the member's role.
        if let CatalogChange::BindNode { host, .. } = change
            && (caller != LEADER_PSEUDO_ID && role_of(caller) != Some(Role::Manager)
                || role_of(host).is_none())
        {
            return Err(AllocError::NotHeld);
        }
        self.catalog.apply(caller, change, self.revision, &mut self.allocations, self.clock.now)?;
        Ok(Grant::Done)
    }
}

fn changes_view(op: &AllocRequest) -> bool {
    use AllocRequest::{Catalog, CreateNetwork, Publish, RemoveNetwork, Unpublish};
    match op {
        Catalog(CatalogChange::SplitBlocks(_) | CatalogChange::ReturnSpares { .. }) => false,
        Catalog(_)
        | CreateNetwork { .. }
        | RemoveNetwork { .. }
        | Publish { .. }
        | Unpublish { .. } => true,
        _ => false,
    }
}

impl Clock {
    /// Advances the cluster time by the time since the previous leader timestamp, and returns it. A
    /// leader with a wrong clock can make the cluster time jump forward once, but cannot stop it or
    /// set it back.
    fn advance(&mut self, time: Duration) -> Duration {
        self.now += time.saturating_sub(self.last_timestamp);
        self.last_timestamp = time;
        self.now
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, member};

    fn request((generation, start): (u64, u64), serial: u64) -> Command {
        let op = testing::publish(None, "web", "");
        let (host, session) = (HostId(1), Session { generation, start });
        let operation = RaftOperation::Serve(Request { host, session, serial, requests: vec![op] });
        Command { time: Duration::from_secs(7), operation }
    }

    #[test]
    fn removed_member_gets_no_new_allocations() {
        let mut state = State::default();
        for number in [1, 2] {
            state.apply_change(Change::Admit(member(number, Role::Manager))).unwrap();
        }
        state.apply_change(Change::Dismiss(HostId(1))).unwrap();
        let reply = state.apply(request((1, 1), 1));
        assert_eq!(reply, Reply::Done { serial: 1, answers: vec![Err(AllocError::NotHeld)] });
        assert!(state.allocations.publishing().is_empty());
    }

    #[test]
    fn duplicate_and_stale_allocation_requests_are_not_applied() {
        let mut state = State::default();
        let (session, rival_session, next_session) = ((1, 67), (1, 257), (2, 257));
        let reply = state.apply(request(session, 1));
        assert_eq!(state.apply(request(session, 1)), reply);
        let second_reply = state.apply(request(session, 2));
        assert_ne!(second_reply, reply);
        for late in [request(session, 1), request(rival_session, 2), request(rival_session, 3)] {
            assert_eq!(state.apply(late), Reply::Late { generation: 1 });
        }
        std::assert_matches!(state.apply(request(next_session, 1)), Reply::Done { serial: 1, .. });
        assert_eq!(state.apply(request(session, 3)), Reply::Late { generation: 2 });
        assert_eq!(state.allocations.held_by(HostId(1)).len(), 3);
    }

    #[test]
    fn cluster_time_keeps_advancing_after_a_clock_step() {
        let mut clock = Clock::default();
        let times =
            [100, 1_000_000, 110, 120].map(|s| clock.advance(Duration::from_secs(s)).as_secs());
        assert_eq!(times, [100, 1_000_000, 1_000_000, 1_000_010]);
    }

    #[test]
    fn gossip_keys_rotate_on_schedule_and_after_a_removal() {
        // Simulates a state that was stored by a version without gossip keys.
        let mut json = serde_json::to_value(State::default()).unwrap();
        json.as_object_mut().unwrap().remove("ring").unwrap();
        let mut state: State = serde_json::from_value(json).unwrap();
        let rotate = |state: &mut State, minutes: u64| {
            let time = Duration::from_secs(60 * minutes);
            let (old_revision, is_due) = (state.revision(), state.is_key_rotation_due(time));
            let operation = RaftOperation::RotateGossipKey {
                secret: SecretString::random::<32>(),
                is_forced: false,
            };
            assert_eq!(state.apply(Command { time, operation }), Reply::Nothing);
            assert_eq!(state.revision() > old_revision, is_due);
            is_due
        };
        assert_eq!([1, 2, 700].map(|minutes| rotate(&mut state, minutes)), [true, false, false]);
        for member in [member(1, Role::Manager), member(2, Role::Worker)] {
            state.apply_change(Change::Admit(member)).unwrap();
        }
        assert!(!rotate(&mut state, 701));
        state.apply_change(Change::Dismiss(HostId(2))).unwrap();
        assert!(rotate(&mut state, 702), "the removed host knows the keys");
    }
}
