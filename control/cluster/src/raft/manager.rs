//! The manager role: runs Raft on the cluster thread and carries its RPCs. On the leader, it also
//! keeps voters and learners in step with member roles and rotates the gossip keys.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use base::secret_string::SecretString;
use futures_util::FutureExt;
use openraft::errors::{
    ClientWriteError, Fatal, ForwardToLeader, LinearizableReadError, RaftError,
};
use openraft::rt::WatchReceiver;
use openraft::{BasicNode, ChangeMembers, ConfigError, RaftMetrics, ReadPolicy};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};

use super::log_store::{self, LogStore};
use super::snapshot_transfer::{CHUNK_PATH, Reassembly, SNAPSHOT_PATH, SnapshotMessage};
use super::state_machine::{Raft, StateMachine};
use super::transport::{
    APPEND_PATH, AppendResponse, PRE_VOTE_PATH, RaftLink, RaftTransport, VOTE_PATH,
};
use super::types::{RaftTypes, config};
use crate::HostId;
use crate::rpc::{Response, RpcError};
use crate::state::members::{Change, Member};
use crate::state::version::required_version;
use crate::state::{Command, RaftOperation, Reply};

pub(crate) const FILE_NAME: &str = "managers.redb";
pub(crate) const SNAPSHOT_INTERVAL: u64 = 8_192;
/// A log of this size is replaced by a snapshot, however few entries it has. An eighth is retained
/// for lagging followers.
pub(super) const MAX_LOG_BYTES: usize = 8 << 20;
/// A leader with a log of this size accepts no commands. Without a quorum, its entries cannot be
/// replaced by a snapshot.
const MAX_BACKLOG_BYTES: usize = 4 * MAX_LOG_BYTES;
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// How many entries a learner may lag behind when it is promoted to voter.
const MAX_LEARNER_LAG: u64 = 64;
/// The interval between checks of the voters and of the gossip keys.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// Why Raft cannot run on this host.
#[derive(Debug, Error)]
pub enum Error {
    /// The log store cannot be read or written.
    #[error(transparent)]
    Journal(#[from] log_store::Error),
    /// Raft has stopped with a fatal error.
    #[error("Raft has failed on this manager: {0}")]
    Failed(#[from] Box<Fatal<RaftTypes>>),
    /// openraft refuses [`config`].
    #[error("the Raft configuration is invalid: {0}")]
    Config(Box<ConfigError>),
    /// The log of a voter is missing.
    #[error(
        "the Raft log {} is missing: remove this host with `heddle cluster rm` on another manager, \
         then join it again",
        .0.display()
    )]
    Lost(PathBuf),
    /// A new Raft group cannot be initialized, usually because the log is not empty.
    #[error("cannot initialize Raft; this host may have been a manager before: {0}")]
    Used(String),
}

/// This host's Raft node. Clones share it.
#[derive(Clone)]
pub(crate) struct Manager {
    pub(super) host_id: HostId,
    pub(crate) raft: Raft,
    pub(crate) machine: StateMachine,
    incoming_snapshot: Reassembly,
    started: Instant,
}

impl Manager {
    /// Starts Raft on a log, with a snapshot every `interval` entries.
    pub(crate) async fn start<L: RaftLink>(
        host_id: HostId,
        log: LogStore,
        connect: impl Fn(HostId, &BasicNode) -> L + 'static,
        interval: u64,
    ) -> Result<Self, Error> {
        let machine = StateMachine::new(log.clone())?;
        let is_sole_voter = log.is_sole_voter(host_id);
        log.reset_leader_vote(host_id)?;
        let config = Arc::new(config(interval));
        let transport = RaftTransport(connect);
        let raft = Raft::new(host_id, config, transport, log, machine.clone()).await;
        let raft = raft.map_err(|error| match error {
            RaftError::Fatal(fatal) => Error::Failed(Box::new(fatal)),
            RaftError::APIError(error) => Error::Config(Box::new(error)),
        })?;
        if is_sole_voter {
            raft.trigger().elect(false).await.map_err(Box::new)?;
        }
        let incoming_snapshot = Reassembly::default();
        Ok(Self { host_id, raft, machine, incoming_snapshot, started: Instant::now() })
    }

    /// Deletes the Raft log. This host must not be a manager.
    pub(crate) fn delete_log(directory: &Path) {
        if let Err(error) = std::fs::remove_file(directory.join(FILE_NAME))
            && error.kind() != ErrorKind::NotFound
        {
            tracing::error!(%error, "cannot delete the Raft log");
        }
    }

    /// Initializes a Raft group with this host as its only voter, and commits a first change.
    pub(crate) async fn initialize(&self, address: SocketAddr, first: Change) -> Result<(), Error> {
        let nodes = BTreeMap::from([(self.host_id, BasicNode::new(address))]);
        let result = self.raft.initialize(nodes).await;
        result.map_err(|error| Error::Used(error.to_string()))?;
        let is_leader = |metrics: &RaftMetrics<_>| metrics.current_leader == Some(self.host_id);
        let wait = self.raft.wait(Some(COMMIT_TIMEOUT));
        let election = wait.metrics(is_leader, "this manager is the leader").await;
        election.map_err(|error| Error::Used(error.to_string()))?;
        match self.propose(RaftOperation::Change(first)).await {
            Ok(Reply::Changed(Ok(_))) => Ok(()),
            reply => Err(Error::Used(format!("{reply:?}"))),
        }
    }

    /// Confirms leadership and waits until all committed entries are applied, for a linearizable
    /// read.
    pub(crate) async fn ensure_linearizable(&self) -> Result<(), RpcError> {
        match timeout(COMMIT_TIMEOUT, self.raft.ensure_linearizable(ReadPolicy::ReadIndex)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to)))) => {
                Err(RpcError::Elsewhere(leader_address(to)))
            }
            _ => Err(RpcError::Elsewhere(None)),
        }
    }

    /// Ensures that this manager is the leader, and has applied the entries of all earlier leaders.
    /// Unlike [`Self::ensure_linearizable`], it usually asks no other manager, so it suits a read
    /// that is followed by a proposal.
    pub(crate) async fn ensure_caught_up(&self) -> Result<(), RpcError> {
        let RaftMetrics { state, last_applied, current_term, .. } =
            *self.raft.metrics().borrow_watched();
        if state.is_leader() && last_applied.is_some_and(|last| last.leader_id.term == current_term)
        {
            return Ok(());
        }
        self.ensure_linearizable().await
    }

    /// Commits an operation through Raft. It is refused if any member's protocol version is too old
    /// for it.
    pub(crate) async fn propose(&self, operation: RaftOperation) -> Result<Reply, RpcError> {
        let outdated_member =
            || self.machine.state().roster.lacks(required_version(&operation)).cloned();
        if outdated_member().is_some() {
            self.ensure_linearizable().await?;
        }
        if let Some(old) = outdated_member() {
            let name = old.name;
            return Err(RpcError::Refused(format!(
                "`{name}` runs an older heddle, which does not support this operation: upgrade it \
                 first"
            )));
        }
        if self.machine.log.bytes() > MAX_BACKLOG_BYTES {
            let leader = self.raft.metrics().borrow_watched().current_leader;
            if leader == Some(self.host_id) {
                return Err(RpcError::Elsewhere(None));
            }
        }
        let command = Command { time: since_epoch(), operation };
        match timeout(COMMIT_TIMEOUT, self.raft.client_write(command)).await {
            Ok(Ok(response)) => Ok(response.data),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => {
                Err(RpcError::Elsewhere(leader_address(to)))
            }
            // There is no quorum, or Raft has failed here and another manager may succeed.
            _ => Err(RpcError::Elsewhere(None)),
        }
    }

    pub(crate) fn fatal_error(&self) -> Option<Fatal<RaftTypes>> {
        let mut metrics = self.raft.metrics();
        let failure = metrics.borrow_and_update().running_state.clone().err();
        let has_stopped = metrics.changed().now_or_never().is_some_and(|result| result.is_err());
        failure.or_else(|| has_stopped.then_some(Fatal::Panicked))
    }

    /// On the leader, keeps the Raft voters equal to the managers. It never returns.
    pub(crate) async fn reconcile_voters(self) {
        let mut views = self.machine.counters.subscribe();
        let mut role = self.raft.server_metrics();
        loop {
            let has_snapshot = self.machine.is_kept();
            if !has_snapshot && self.machine.state().roster.authority().is_some() {
                // An early snapshot makes the CA available right after a restart, so that this
                // manager can renew its own expired certificate.
                let _ = self.raft.trigger().snapshot().await;
            }
            let is_membership_final = self.advance_membership().await;
            // openraft's periodic tick is enabled only during membership changes: a leader that has
            // removed itself needs it to step down.
            self.raft.runtime_config().tick(!is_membership_final);
            if is_membership_final && has_snapshot {
                // Waits for a change of the cluster view or the Raft role. Errors are ignored: they
                // only mean that Raft has stopped.
                tokio::select! {
                    biased;
                    _ = views.changed() => {}
                    _ = role.changed() => {}
                }
            }
            sleep(self.time_to_next_tick(RECONCILE_INTERVAL)).await;
        }
    }

    /// Compacts the log whenever it exceeds [`MAX_LOG_BYTES`]. It never returns.
    pub(crate) async fn limit_log_size(self) {
        loop {
            self.machine.log.wait_until_larger_than(MAX_LOG_BYTES).await;
            self.compact_log(MAX_LOG_BYTES / 8).await;
            sleep(RECONCILE_INTERVAL).await;
        }
    }

    /// Takes a snapshot, and purges the entries in it except for the log's last `retained_bytes`.
    /// Errors are ignored: Raft has then stopped, or the caller finds the log unchanged.
    pub(super) async fn compact_log(&self, retained_bytes: usize) {
        let applied = self.raft.metrics().borrow_watched().last_applied;
        let is_covered = move |metrics: &RaftMetrics<RaftTypes>| metrics.snapshot >= applied;
        if !is_covered(&self.raft.metrics().borrow_watched()) {
            let _ = self.raft.trigger().snapshot().await;
            let _ = self.raft.wait(Some(COMMIT_TIMEOUT)).metrics(is_covered, "a snapshot").await;
        }
        if let Some(index) = self.machine.log.last_index_before_tail(retained_bytes) {
            let _ = self.raft.trigger().purge_log(index).await;
        }
    }

    /// On the leader, rotates the gossip keys when that is due, until Raft stops.
    pub(crate) async fn rotate_gossip_keys_when_due(self) {
        let mut metrics = self.raft.server_metrics();
        while metrics.wait_until(|role| role.current_leader == Some(self.host_id)).await.is_ok() {
            if self.machine.state().is_key_rotation_due(since_epoch()) {
                // An error, such as a lost quorum, is ignored, because the next iteration retries.
                let _ = self.rotate_gossip_keys(false).await;
            }
            sleep(self.time_to_next_tick(RECONCILE_INTERVAL)).await;
        }
    }

    /// The time until the next multiple of `period`, so that periodic tasks share their wake-ups.
    pub(super) fn time_to_next_tick(&self, period: Duration) -> Duration {
        let offset_ns = self.started.elapsed().as_nanos() % period.as_nanos();
        period.saturating_sub(Duration::from_nanos(u64::try_from(offset_ns).unwrap_or_default()))
    }

    /// Commits the next step of the gossip key rotation. `force` requests a new key ahead of
    /// schedule.
    pub(crate) async fn rotate_gossip_keys(&self, force: bool) -> Result<Reply, RpcError> {
        let secret = SecretString::random::<32>();
        #[cfg(feature = "next")]
        if force {
            return self.propose(RaftOperation::Renew(secret)).await;
        }
        self.propose(RaftOperation::RotateGossipKey { secret, is_forced: force }).await
    }

    /// Makes the next pending change to the Raft voters and learners. Returns whether this manager
    /// has no change left to make.
    async fn advance_membership(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        if metrics.current_leader != Some(self.host_id) {
            return !metrics.state.is_leader();
        }
        let state = || self.machine.state();
        let membership = metrics.membership_config.membership();
        // A leader that is no longer in the Raft membership only has to wait until it steps down,
        // at openraft's next tick.
        if state().roster.members().is_empty() || membership.get_node(&self.host_id).is_none() {
            return false;
        }
        let to_raft_node =
            |(host, member): (&HostId, &Member)| (*host, BasicNode::new(member.address));
        let desired: BTreeMap<_, _> = state().roster.managers().map(to_raft_node).collect();
        let voters: BTreeSet<_> = membership.voter_ids().collect();
        let stale_node =
            desired.iter().find(|(host, node)| membership.get_node(host) != Some(*node));
        if let Some((host, node)) = stale_node {
            // `SetNodes` adds a new manager as a learner, or updates the address of an existing
            // voter or learner.
            self.change_membership(ChangeMembers::SetNodes([(*host, node.clone())].into())).await;
            return false;
        }
        // Only a learner that has caught up becomes a voter, or commits could stall.
        let last_index = metrics.last_log_index.unwrap_or_default();
        let matched_index =
            |host: &HostId| Some((*metrics.replication.as_ref()?.get(host)?)?.index);
        let is_caught_up = |host: &HostId| {
            matched_index(host).is_some_and(|index| index + MAX_LEARNER_LAG >= last_index)
        };
        let new_voters = desired.keys().filter(|&host| voters.contains(host) || is_caught_up(host));
        let new_voters = match &membership.get_joint_config()[..] {
            // A pending joint-consensus change is completed first, because starting another could
            // remove this leader midway.
            [_, next] => next.clone(),
            _ => new_voters.copied().collect(),
        };
        if !new_voters.is_empty() && *membership.get_joint_config() != [new_voters.clone()] {
            self.change_membership(ChangeMembers::ReplaceAllVoters(new_voters)).await;
            return false;
        }
        let removed = membership.nodes().map(|(host, _)| *host);
        let removed = removed.filter(|host| !desired.contains_key(host) && !voters.contains(host));
        let removed: BTreeSet<_> = removed.collect();
        if !removed.is_empty() {
            self.change_membership(ChangeMembers::RemoveNodes(removed)).await;
            return false;
        }
        desired.keys().eq(&voters)
    }

    /// Changes the voters or learners. A removed voter does not become a learner.
    async fn change_membership(&self, change: ChangeMembers<HostId, BasicNode>) {
        let result = timeout(COMMIT_TIMEOUT, self.raft.change_membership(change, false)).await;
        if !matches!(result, Ok(Ok(_))) {
            tracing::warn!("Raft membership change failed; retrying");
        }
    }

    pub(crate) fn is_raft_member(&self, host: HostId) -> bool {
        self.machine.view().keeping.contains(&host)
    }

    /// Handles a Raft RPC from another manager. `None` if the path is not one of Raft's.
    pub(crate) async fn handle_rpc(&self, path: &str, body: &[u8]) -> Option<Response> {
        let raft = &self.raft;
        Some(match path {
            APPEND_PATH => {
                dispatch(body, async |entries| {
                    raft.append_entries(entries).await.map(AppendResponse::from)
                })
                .await
            }
            VOTE_PATH => dispatch(body, async |vote| raft.vote(vote).await).await,
            PRE_VOTE_PATH => {
                let pre_vote = async |request| Ok::<_, !>(self.would_vote(request).await);
                dispatch(body, pre_vote).await
            }
            SNAPSHOT_PATH => {
                dispatch(body, async |message: SnapshotMessage| message.install(raft).await).await
            }
            CHUNK_PATH => {
                dispatch(body, async |chunk| self.incoming_snapshot.receive(raft, chunk).await)
                    .await
            }
            _ => return None,
        })
    }
}

async fn dispatch<A: DeserializeOwned, T: Serialize, E: std::error::Error>(
    body: &[u8],
    work: impl AsyncFnOnce(A) -> Result<T, E>,
) -> Response {
    let response = work(serde_json::from_slice(body)?).await;
    Ok(serde_json::to_vec(&response.map_err(RpcError::refused)?)?)
}

fn leader_address(to: ForwardToLeader<RaftTypes>) -> Option<SocketAddr> {
    to.leader_node.and_then(|node| node.addr.parse().ok())
}
