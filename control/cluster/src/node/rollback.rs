//! Detects a manager's Raft log that was restored from an older copy.
//!
//! The revision of a view is the index of a committed entry, and a leader has all committed
//! entries. A member whose revision is beyond the leader's log therefore proves a rollback. The
//! leader repairs a rolled-back follower by itself.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::status::MemberRpc;
use crate::HostId;
use crate::raft::manager::Manager;
use crate::rpc::RpcError;

/// How long after its start a manager believes a member whose view is newer than the Raft log, and
/// so assumes a rollback. Without this limit, a faulty worker could stop one leader after another.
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
    pub(crate) async fn check(&self, manager: &Manager, revision: u64) -> Result<(), RpcError> {
        let log_is_behind = || revision > manager.machine.log.last_index();
        if !log_is_behind() {
            return Ok(());
        }
        manager.ensure_linearizable().await?;
        let in_window =
            self.window_start.get().is_some_and(|time| time.elapsed() < DETECTION_WINDOW);
        if log_is_behind() && in_window {
            self.lost_revision.set(Some(revision));
        }
        Err(RpcError::Elsewhere(None))
    }
}

/// The highest view revision among a sample of members. A sole voter checks it for a rollback
/// before starting, since it would commit at once.
pub(crate) async fn newest_revision(
    member_rpc: &MemberRpc,
    members: impl IntoIterator<Item = (HostId, SocketAddr)>,
) -> u64 {
    let member_rpc = MemberRpc { timeout: REVISION_QUERY_TIMEOUT, ..member_rpc.clone() };
    let statuses = member_rpc.statuses(members.into_iter().take(MAX_QUERIED_MEMBERS)).await;
    statuses.values().map(|status| status.revision).max().unwrap_or_default()
}
