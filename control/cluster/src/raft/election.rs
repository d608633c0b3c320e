//! Heartbeats and the start of elections.
//!
//! openraft's own timers add its leader lease to the election timeout, and tie the heartbeat
//! interval to the timeout of a disk write, so they are not used. A follower that gets no heartbeat
//! first sends the other voters a pre-vote (D. Ongaro, Consensus: bridging theory and practice,
//! 2014, 9.6). It starts an election if a majority agrees and the leader does not object, so a slow
//! or isolated follower disrupts nothing.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use openraft::rt::WatchReceiver;
use openraft::{BasicNode, Instant as _, ServerState};
use rand::RngExt;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::manager::Manager;
use super::transport::{PRE_VOTE_PATH, RaftLink};
use super::types::{LEADER_LEASE, LogId, RPC_TIMEOUT, Random, VOTE_TIMEOUT};
use crate::HostId;

/// The leader's heartbeat interval. It is long, because heartbeats are most of an idle leader's
/// extra CPU time.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The range of the random delay before a pre-vote, counted from the end of the leader's lease or
/// from the previous pre-vote.
const PRE_VOTE_DELAY: Range<Duration> = Duration::from_millis(50)..Duration::from_millis(400);
const LEADER_VETO_TIMEOUT: Duration = Duration::from_millis(300);
/// After this long without a heartbeat, a follower starts an election without a pre-vote, so that
/// pre-votes that keep failing cannot leave the cluster without a leader.
const FORCED_ELECTION_TIMEOUT: Range<Duration> = Duration::from_secs(9)..Duration::from_secs(12);

/// A Raft pre-vote request: asks whether the receiver would vote for the sender. The response is a
/// boolean, or null if its Raft has failed.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct PreVote {
    last_log: Option<LogId>,
}

struct Leadership {
    is_leader: bool,
    leader: Option<HostId>,
    /// The time since the leader's last heartbeat, or since this manager last voted.
    heartbeat_age: Duration,
}

impl Manager {
    /// Sends heartbeats as the leader, and starts elections as a follower, until Raft fails.
    pub(crate) async fn run_timers<L: RaftLink>(self, connect: impl Fn(HostId, &BasicNode) -> L) {
        let mut election_timeout = Random.random_range(FORCED_ELECTION_TIMEOUT);
        while let Some(Leadership { is_leader, leader, heartbeat_age }) = self.leadership().await {
            let sleep_time = if is_leader {
                self.send_heartbeats().await;
                Duration::ZERO
            } else if heartbeat_age <= LEADER_LEASE {
                // While there is no leader the sleep is capped, so that this manager sends its
                // first heartbeat in time if it is elected.
                let lease_left = LEADER_LEASE - heartbeat_age + Random.random_range(PRE_VOTE_DELAY);
                if leader.is_some() { lease_left } else { lease_left.min(RPC_TIMEOUT) }
            } else {
                let may_elect =
                    heartbeat_age > election_timeout || self.pre_vote(leader, &connect).await;
                // A heartbeat may have arrived during the pre-vote.
                let is_still_idle = |current: Leadership| current.heartbeat_age >= heartbeat_age;
                if may_elect && self.leadership().await.is_some_and(is_still_idle) {
                    let _ = self.raft.trigger().elect(false).await;
                    election_timeout = Random.random_range(FORCED_ELECTION_TIMEOUT);
                }
                Random.random_range(PRE_VOTE_DELAY)
            };
            sleep(sleep_time).await;
        }
    }

    /// Sends heartbeats until this manager is no longer the leader. It reads openraft's metrics,
    /// which is cheaper than querying its state.
    async fn send_heartbeats(&self) {
        while self.raft.trigger().heartbeat().await.is_ok() {
            sleep(self.time_to_next_tick(HEARTBEAT_INTERVAL)).await;
            if !self.raft.server_metrics().borrow_watched().state.is_leader() {
                return;
            }
        }
    }

    /// Whether this manager would vote for `candidate`. `None` if Raft has failed here, so that a
    /// failed leader cannot veto an election.
    pub(crate) async fn would_vote(&self, candidate: PreVote) -> Option<bool> {
        let Leadership { is_leader, heartbeat_age, .. } = self.leadership().await?;
        Some(!is_leader && heartbeat_age > LEADER_LEASE && candidate.last_log >= self.last_log_id())
    }

    /// Runs a Raft pre-vote. Returns true if this manager is a voter, a majority would vote for it,
    /// and `leader` does not vote no.
    async fn pre_vote<L: RaftLink>(
        &self,
        leader: Option<HostId>,
        connect: impl Fn(HostId, &BasicNode) -> L,
    ) -> bool {
        let membership =
            self.raft.metrics().borrow_watched().membership_config.membership().clone();
        if !membership.voter_ids().any(|voter| voter == self.host_id) {
            return false;
        }
        let started = Instant::now();
        let mut responses = JoinSet::new();
        for voter in membership.voter_ids().filter(|voter| *voter != self.host_id) {
            let Some(node) = membership.get_node(&voter) else { continue };
            let mut link = connect(voter, node);
            let request = PreVote { last_log: self.last_log_id() };
            responses.spawn_local(async move {
                // A refusal counts as a no.
                let response = link.call(PRE_VOTE_PATH, &request).await;
                (voter, response.unwrap_or_else(|error| (!error.is_transient()).then_some(false)))
            });
        }
        let mut supporters = BTreeSet::from([self.host_id]);
        loop {
            let mut voter_sets = membership.get_joint_config().iter();
            let is_majority =
                voter_sets.all(|group| 2 * group.intersection(&supporters).count() > group.len());
            let deadline = started + if is_majority { LEADER_VETO_TIMEOUT } else { VOTE_TIMEOUT };
            match timeout_at(deadline, responses.join_next()).await {
                Ok(Some(Ok((voter, Some(true))))) => _ = supporters.insert(voter),
                Ok(Some(Ok((voter, Some(false))))) if Some(voter) == leader => return false,
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return is_majority,
            }
        }
    }

    async fn leadership(&self) -> Option<Leadership> {
        let leadership = self.raft.with_raft_state(|state| {
            let vote = state.vote_ref();
            Leadership {
                is_leader: state.server_state == ServerState::Leader,
                leader: vote.is_committed().then_some(vote.leader_id.node_id),
                heartbeat_age: state.vote_last_modified().map_or(Duration::ZERO, |at| at.elapsed()),
            }
        });
        leadership.await.ok()
    }

    fn last_log_id(&self) -> Option<LogId> {
        self.raft.data_metrics().borrow_watched().last_log
    }
}
