//! Offline access to a Raft log for disaster recovery: replays it into the replicated state, and
//! writes the log of a new epoch.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use openraft::BasicNode;
use serde_json::value::to_raw_value;

use super::log_store::{Error, LogStore, Snapshot};
use super::state_machine::StateMachine;
use super::types::{LeaderId, LogId, Membership, SnapshotMeta};
use super::view::{Revision, View};
use crate::HostId;
use crate::state::State;

/// Replays a Raft log into its state. Entries not known to be committed are included, because the
/// lost managers may have committed them.
pub(crate) fn replay(log: &LogStore) -> Result<State, Error> {
    let machine = StateMachine::new(log.clone())?;
    let last_applied = log.snapshot().and_then(|snapshot| snapshot.meta.last_log_id);
    machine.apply_entries(log.entries_after(last_applied));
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
        LogId::new(LeaderId { term: epoch.0.into(), node_id: host }, epoch.first_log_index());
    let nodes = BTreeMap::from([(host, BasicNode::new(address))]);
    let meta = SnapshotMeta {
        last_log_id: Some(first_id),
        last_membership: Membership::new(Some(first_id), nodes.into()),
    };
    log.keep(Rc::new(Snapshot { meta, state: to_raw_value(state)? }))?;
    log.set_log_start(first_id)?;
    let mut view = View::default();
    view.take(StateMachine::new(log.clone())?.next(host, Revision::default()).await);
    Ok(view)
}
