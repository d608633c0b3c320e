//! Detects a manager's Raft log that was restored from an older copy.
//!
//! The revision of a view is the index of a committed entry, and a leader has all committed
//! entries. A member whose revision is beyond the leader's log therefore proves a rollback. The
//! leader repairs a rolled-back follower by itself.
//!
//! A member could report any revision, so the manager fetches the member's view and checks its
//! [seal](crate::state::seal).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::status::MemberRpc;
use crate::HostId;
use crate::raft::log_store::{self, LogStore};
use crate::raft::manager::Manager;
use crate::raft::restart;
use crate::rpc::RpcError;
use crate::state::members::MemberTable;
use crate::state::seal::SealKey;

/// How long after its start a manager believes a member whose view is newer than the Raft log, and
/// so assumes a rollback. Without this limit, a faulty worker could stop one leader after another
/// while views have no seals.
const DETECTION_WINDOW: Duration = Duration::from_secs(600);
/// A sole Raft voter asks up to this many members for their view revisions before it starts. The
/// next constant is the timeout.
const MAX_QUERIED_MEMBERS: usize = 32;
const REVISION_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) const ROLLBACK_MESSAGE: &str = "this manager's Raft log is older than what members know, so \
    its state directory was rolled back: run `heddle cluster recover`";

/// Detects a rolled-back Raft log by comparing it with the view revisions that members send in
/// their polls.
#[derive(Default)]
pub(crate) struct RollbackDetector {
    window_start: Cell<Option<Instant>>,
    pub(super) lost_revision: Cell<Option<u64>>,
}

impl RollbackDetector {
    pub(crate) fn start_window(&self) {
        self.window_start.set(Some(Instant::now()));
        self.lost_revision.set(None);
    }

    /// Redirects a member to another manager if the member's view revision is beyond the end of
    /// this manager's Raft log.
    pub(crate) async fn check(
        &self,
        manager: &Manager,
        member_rpc: &MemberRpc,
        claim: RevisionClaim,
    ) -> Result<(), RpcError> {
        let is_beyond_log = |revision| revision > manager.machine.log.last_index();
        if !is_beyond_log(claim.revision) {
            return Ok(());
        }
        manager.ensure_linearizable().await?;
        let in_window =
            self.window_start.get().is_some_and(|time| time.elapsed() < DETECTION_WINDOW);
        let key = required_key(&manager.machine.state().roster);
        if in_window && let Some(revision) = claim.verify(member_rpc, key.as_ref()).await {
            // The fetched view may be from a leader that was elected meanwhile.
            manager.ensure_linearizable().await?;
            if is_beyond_log(revision) {
                self.lost_revision.set(Some(revision));
            }
        }
        Err(RpcError::Elsewhere(None))
    }
}

/// The view revision that a member reports.
pub(crate) struct RevisionClaim {
    pub(crate) host: HostId,
    pub(crate) address: SocketAddr,
    pub(crate) revision: u64,
}

impl RevisionClaim {
    /// The revision of the member's view, if that has a seal of `key`. Without a key, the claim is
    /// believed.
    async fn verify(&self, member_rpc: &MemberRpc, key: Option<&SealKey>) -> Option<u64> {
        let Some(key) = key else { return Some(self.revision) };
        let view = member_rpc.view(self.host, self.address).await.ok()?;
        key.issuer_of(&view).map(|_| view.revision)
    }
}

/// A view revision beyond the end of `log` that one of a sample of members has. A sole voter checks
/// this before starting, since it would commit at once.
pub(crate) async fn find_lost_revision(
    log: &LogStore,
    member_rpc: &MemberRpc,
    members: BTreeMap<HostId, SocketAddr>,
) -> Result<Option<u64>, log_store::Error> {
    let sample = members.iter().take(MAX_QUERIED_MEMBERS).map(|(host, address)| (*host, *address));
    let quick_rpc = MemberRpc { timeout: REVISION_QUERY_TIMEOUT, ..member_rpc.clone() };
    let mut statuses = quick_rpc.statuses(sample).await;
    statuses.retain(|_, status| status.revision > log.last_index());
    if statuses.is_empty() {
        return Ok(None);
    }
    let key = required_key(&restart::replay(log)?.roster);
    for (host, status) in statuses {
        let claim = RevisionClaim { host, address: members[&host], revision: status.revision };
        let revision = claim.verify(member_rpc, key.as_ref()).await;
        if revision > Some(log.last_index()) {
            return Ok(revision);
        }
    }
    Ok(None)
}

/// The key with which all later views are sealed; `None` while a manager seals none.
fn required_key(roster: &MemberTable) -> Option<SealKey> {
    roster.seal_key().filter(|_| roster.has_sealed_views())
}
