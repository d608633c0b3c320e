//! The manager role: runs Raft on the cluster thread and carries its RPCs. On the leader, it also
//! keeps voters and learners in step with member roles and rotates the gossip keys.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use base::secret_string::SecretString;
use openraft::error::{CheckIsLeaderError, ClientWriteError, Fatal, ForwardToLeader, RaftError};
use openraft::{BasicNode, ChangeMembers, Raft, RaftMetrics, RaftNetworkFactory, Snapshot};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};

use super::log_store::{self, LogStore};
use super::state_machine::StateMachine;
use super::transport::{APPEND, PRE_VOTE, SNAPSHOT, SnapshotMessage, VOTE};
use super::types::{RaftTypes, config};
use crate::rpc::transport::RpcError;
use crate::state::members::Change;
use crate::state::version::since;
use crate::state::{Command, RaftOperation, Reply};
use crate::{HostId, Role};

/// The journal's name in the state directory.
pub(crate) const FILE_NAME: &str = "managers.redb";
/// Log entries between Raft snapshots.
pub(crate) const SNAPSHOT_INTERVAL: u64 = 8_192;
/// How long to wait for a quorum.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// How many entries a learner may lag behind when it is promoted to voter.
const MAX_LEARNER_LAG: u64 = 64;
/// How often it is looked after who decides.
const TICK: Duration = Duration::from_secs(1);

/// Why a host can't be a manager.
#[derive(Debug, Error)]
pub enum Error {
    /// Its journal can't be read or written.
    #[error(transparent)]
    Journal(#[from] log_store::Error),
    /// It has failed.
    #[error("Raft has failed on this manager: {0}")]
    Failed(#[from] Box<Fatal<HostId>>),
    /// Nobody knows what it had agreed to.
    #[error(
        "the Raft log {} is missing: remove this host with `heddle cluster rm` on another manager, \
         then join it again",
        .0.display()
    )]
    Lost(PathBuf),
    /// It was one before, in another cluster.
    #[error("cannot initialize Raft; this host may have been a manager before: {0}")]
    Used(String),
}

/// This host as a manager. Copies are the same one.
#[derive(Clone)]
pub(crate) struct Manager {
    pub(super) own: HostId,
    pub(crate) raft: Raft<RaftTypes>,
    machine: StateMachine,
    started: Instant,
}

impl Manager {
    /// Opens the journal in the state directory.
    /// Without a journal only a new manager begins: others count on what one has kept who `decides`.
    pub(crate) fn open_log(directory: &Path, decides: bool) -> Result<LogStore, Error> {
        let path = directory.join(FILE_NAME);
        if decides && !path.exists() {
            return Err(Error::Lost(path));
        }
        Ok(LogStore::open(&path)?)
    }

    /// Goes on where a journal ends, which has a snapshot after so many entries.
    pub(crate) async fn start(
        own: HostId,
        journal: LogStore,
        wires: impl RaftNetworkFactory<RaftTypes>,
        entries: u64,
    ) -> Result<Self, Error> {
        let machine = StateMachine::new(journal.clone())?;
        let is_sole_voter = journal.is_sole_voter(own);
        journal.resign(own)?;
        let raft = Raft::new(own, Arc::new(config(entries)), wires, journal, machine.clone()).await;
        let raft = raft.map_err(Box::new)?;
        if is_sole_voter {
            raft.trigger().elect().await.map_err(Box::new)?;
        }
        Ok(Self { own, raft, machine, started: Instant::now() })
    }

    /// Forgets what a manager must not forget as long as it is one.
    pub(crate) fn forget(directory: &Path) {
        match std::fs::remove_file(directory.join(FILE_NAME)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::error!(%error, "cannot delete the Raft log");
            }
            _ => {}
        }
    }

    /// Begins as the only manager, with a first change.
    pub(crate) async fn begin(&self, address: SocketAddr, first: Change) -> Result<(), Error> {
        let all = BTreeMap::from([(self.own, BasicNode::new(address))]);
        let begun = self.raft.initialize(all).await;
        begun.map_err(|error| Error::Used(error.to_string()))?;
        let leads = |metrics: &RaftMetrics<_, _>| metrics.current_leader == Some(self.own);
        let led =
            self.raft.wait(Some(COMMIT_TIMEOUT)).metrics(leads, "this manager is the leader").await;
        led.map_err(|error| Error::Used(error.to_string()))?;
        match self.command(RaftOperation::Change(first)).await {
            Ok(Reply::Changed(Ok(_))) => Ok(()),
            answer => Err(Error::Used(format!("{answer:?}"))),
        }
    }

    /// What the managers have agreed on, as far as this one knows.
    pub(crate) fn machine(&self) -> &StateMachine {
        &self.machine
    }

    /// Knows all that was agreed on, if this one leads.
    pub(crate) async fn catch_up(&self) -> Result<(), RpcError> {
        match timeout(COMMIT_TIMEOUT, self.raft.ensure_linearizable()).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(to)))) => {
                Err(RpcError::Elsewhere(address(to)))
            }
            _ => Err(RpcError::Elsewhere(None)),
        }
    }

    /// Has the managers agree on something, if all hosts understand it.
    pub(crate) async fn command(&self, wish: RaftOperation) -> Result<Reply, RpcError> {
        let lacks = || self.machine.state().roster.lacks(since(&wish)).cloned();
        if lacks().is_some() {
            self.catch_up().await?;
        }
        if let Some(old) = lacks() {
            let sentence = format!(
                "`{}` runs an older heddle, which does not support this operation: upgrade it \
                 first",
                old.name
            );
            return Err(RpcError::Refused(sentence));
        }
        let command = Command { time: since_epoch(), wish };
        match timeout(COMMIT_TIMEOUT, self.raft.client_write(command)).await {
            Err(_) => Err(RpcError::Elsewhere(None)),
            Ok(Ok(done)) => Ok(done.data),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => {
                Err(RpcError::Elsewhere(address(to)))
            }
            // This one has failed, and others may do it.
            Ok(Err(_)) => Err(RpcError::Elsewhere(None)),
        }
    }

    /// Why this manager does nothing any more, if that is so.
    pub(crate) fn failure(&self) -> Option<Fatal<HostId>> {
        let metrics = self.raft.metrics();
        let is_gone = metrics.has_changed().is_err();
        let failure = metrics.borrow().running_state.clone().err();
        failure.or_else(|| is_gone.then_some(Fatal::Panicked))
    }

    /// Whenever this one leads, has those decide who are managers by now. It never ends.
    pub(crate) async fn tend(self) {
        loop {
            self.follow_roles().await;
            self.next_tick().await;
        }
    }

    /// Whenever this one leads, goes on with the keys by which hosts seal datagrams. It never ends.
    pub(crate) async fn turn_keys(self) {
        loop {
            let leads = self.raft.metrics().borrow().current_leader == Some(self.own);
            if leads && self.machine.state().is_turn_due(since_epoch()) {
                // Without a majority, it is tried again.
                let _ = self.turn(false).await;
            }
            self.next_tick().await;
        }
    }

    /// Waits for the next periodic check. A follower with a snapshot has nothing to check, so it sleeps until
    /// it becomes the leader.
    async fn next_tick(&self) {
        if self.machine.is_kept() {
            let mut metrics = self.raft.server_metrics();
            // An error means that Raft has stopped.
            let _ = metrics.wait_for(|it| it.current_leader == Some(self.own)).await;
        }
        sleep(self.until_next(TICK)).await;
    }

    /// The time until the next multiple of `period`, so that periodic tasks share their wake-ups.
    pub(super) fn until_next(&self, period: Duration) -> Duration {
        let phase = self.started.elapsed().as_nanos() % period.as_nanos();
        period.saturating_sub(Duration::from_nanos(u64::try_from(phase).unwrap_or_default()))
    }

    /// Goes on with them if it is time, or wished.
    pub(crate) async fn turn(&self, is_wished: bool) -> Result<Reply, RpcError> {
        let secret = SecretString::random::<32>();
        #[cfg(feature = "next")]
        if is_wished {
            return self.command(RaftOperation::Renew(secret)).await;
        }
        self.command(RaftOperation::Turn { secret, is_wished }).await
    }

    async fn follow_roles(&self) {
        if !self.machine.is_kept() && self.machine.state().roster.authority().is_some() {
            // Managers whose certificates have all run out need the authority before they can talk.
            let _ = self.raft.trigger().snapshot().await;
        }
        if self.raft.metrics().borrow().current_leader != Some(self.own) {
            return;
        }
        let metrics = self.raft.metrics().borrow().clone();
        let wanted: BTreeMap<_, _> = {
            let state = self.machine.state();
            if state.roster.members().is_empty() {
                return;
            }
            let managers =
                state.roster.members().iter().filter(|(_, one)| one.role == Role::Manager);
            managers.map(|(host, member)| (*host, BasicNode::new(member.address))).collect()
        };
        let membership = metrics.membership_config.membership();
        if membership.get_node(&self.own).is_none() {
            // It has taken itself out, and only seems to lead until Raft's next tick.
            return;
        }
        let deciding: BTreeSet<_> = membership.voter_ids().collect();
        let unheard = wanted.iter().find(|(host, node)| membership.get_node(host) != Some(*node));
        if let Some((host, node)) = unheard {
            // A new one only listens at first. One that is elsewhere by now goes on with what it does.
            self.regroup(ChangeMembers::SetNodes([(*host, node.clone())].into())).await;
            return;
        }
        // Whoever decides has to know what was agreed on: without that, nothing would be any more.
        let last = metrics.last_log_index.unwrap_or_default();
        let known = |host: &HostId| Some((*metrics.replication.as_ref()?.get(host)?)?.index);
        let is_ready =
            |host: &HostId| known(host).is_some_and(|known| known + MAX_LEARNER_LAG >= last);
        let hosts = wanted.keys().filter(|&host| deciding.contains(host) || is_ready(host));
        let hosts = match &membership.get_joint_config()[..] {
            // A change that was begun is ended first: on the way to another one, this host might be out halfway.
            [_, next] => next.clone(),
            _ => hosts.copied().collect(),
        };
        if !hosts.is_empty() && *membership.get_joint_config() != [hosts.clone()] {
            self.regroup(ChangeMembers::ReplaceAllVoters(hosts)).await;
            return;
        }
        let gone = membership.nodes().map(|(host, _)| *host);
        let gone = gone.filter(|host| !wanted.contains_key(host) && !deciding.contains(host));
        let gone: BTreeSet<_> = gone.collect();
        if !gone.is_empty() {
            self.regroup(ChangeMembers::RemoveNodes(gone)).await;
        }
    }

    /// Changes who decides, and who listens. One that decides no more is out of both.
    async fn regroup(&self, change: ChangeMembers<HostId, BasicNode>) {
        let changed = timeout(COMMIT_TIMEOUT, self.raft.change_membership(change, false)).await;
        if !matches!(changed, Ok(Ok(_))) {
            tracing::warn!("Raft membership change failed; retrying");
        }
    }

    /// Whether the others still need a host as a manager.
    pub(crate) fn counts_on(&self, host: HostId) -> bool {
        self.machine.view().keeping.contains(&host)
    }

    /// Hears another manager. `None` if it says nothing that managers say.
    pub(crate) async fn hear(&self, path: &str, body: &[u8]) -> Option<Result<Vec<u8>, RpcError>> {
        Some(match path {
            APPEND => {
                self.answer(body, async |entries| self.raft.append_entries(entries).await).await
            }
            VOTE => self.answer(body, async |vote| self.raft.vote(vote).await).await,
            PRE_VOTE => {
                let answer = async |poll| Ok::<_, Infallible>(self.would_vote(poll).await);
                self.answer(body, answer).await
            }
            SNAPSHOT => {
                let install = async |SnapshotMessage { vote, meta, state }| {
                    let snapshot = Box::new(state.get().as_bytes().to_vec());
                    self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await
                };
                self.answer(body, install).await
            }
            _ => return None,
        })
    }

    async fn answer<A: DeserializeOwned, T: Serialize, E: std::error::Error>(
        &self,
        body: &[u8],
        work: impl AsyncFnOnce(A) -> Result<T, E>,
    ) -> Result<Vec<u8>, RpcError> {
        let done = work(serde_json::from_slice(body)?).await;
        let done = done.map_err(|error| RpcError::Refused(error.to_string()))?;
        Ok(serde_json::to_vec(&done)?)
    }
}

/// Where somebody is who leads.
fn address(to: ForwardToLeader<HostId, BasicNode>) -> Option<SocketAddr> {
    to.leader_node.and_then(|node| node.addr.parse().ok())
}
