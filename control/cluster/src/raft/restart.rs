//! Offline access to a Raft log for disaster recovery: replays it into the replicated state, and
//! writes the log of a new epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;

use openraft::storage::RaftStateMachine;
use openraft::{BasicNode, CommittedLeaderId, Membership, SnapshotMeta, StoredMembership};
use serde_json::value::to_raw_value;

use super::log_store::{Error, LogStore, Snapshot};
use super::state_machine::StateMachine;
use super::types::LogId;
use super::view::{Revision, View};
use crate::HostId;
use crate::state::State;

/// Replays a Raft log into its state. Entries not known to be committed are included, because the
/// lost managers may have committed them.
pub(crate) async fn replay(log: &LogStore) -> Result<State, Error> {
    let mut machine = StateMachine::new(log.clone())?;
    let last_applied = log.snapshot().and_then(|snapshot| snapshot.meta.last_log_id);
    // The result is ignored, because applying entries does no I/O and cannot fail.
    let _ = machine.apply(log.entries_after(last_applied)).await;
    Ok(machine.state().clone())
}

/// Initializes an empty Raft log with the recovered state, and with `host` as the only voter.
/// Returns that host's cluster view.
pub(crate) async fn init_recovered_log(
    log: &LogStore,
    state: &State,
    host: HostId,
    address: SocketAddr,
) -> Result<View, Error> {
    let epoch = state.roster.epoch;
    let first_id =
        LogId::new(CommittedLeaderId::new(epoch.0.into(), host), epoch.first_log_index());
    let nodes = BTreeMap::from([(host, BasicNode::new(address))]);
    let voters = Membership::new(vec![BTreeSet::from([host])], nodes);
    let meta = SnapshotMeta {
        last_log_id: Some(first_id),
        last_membership: StoredMembership::new(Some(first_id), voters),
        snapshot_id: first_id.to_string(),
    };
    log.keep(Rc::new(Snapshot { meta, state: to_raw_value(state)? }))?;
    log.set_log_start(first_id)?;
    let mut view = View::default();
    view.take(StateMachine::new(log.clone())?.next(host, Revision::default()).await);
    Ok(view)
}
