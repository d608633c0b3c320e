//! The cluster protocol version, which covers messages between hosts and the managers' log and
//! state.
//!
//! Two consecutive versions coexist during a rolling upgrade. A new field in a message needs no new
//! version: older hosts ignore it, and newer hosts have a default.
//!
//! Raft commands are stricter, because each manager computes the state itself and an older one
//! would store it without the new part. A new command, or the use of a new field in an existing
//! one, needs a new version. The managers log no such command until all hosts support it, and admit
//! no older host afterwards. The effect of an existing command never changes.
//!
//! | version | adds |
//! |---|---|
//! | 2 | the [catalog](super::catalog) |

use super::RaftOperation;
use super::catalog::{CATALOG_VERSION, CatalogChange};
use super::members::Change;
use crate::ipam::allocator::AllocRequest;

/// The version that this heddle speaks. The one before is understood.
pub const VERSION: u32 = if cfg!(feature = "next") { 3 } else { 2 };

/// The version since which [`Change::Found`] replaces the CA of an existing cluster.
pub(crate) const CA_ROTATION: u32 = 2;

/// Since which version there has been such a command. What is new gets a higher one than all before.
pub(crate) fn since(wish: &RaftOperation) -> u32 {
    match wish {
        RaftOperation::Serve(request) => request.asks.iter().map(since_ask).max().unwrap_or(1),
        RaftOperation::Change(change) => since_change(change),
        RaftOperation::Turn { .. } => 1,
        #[cfg(feature = "next")]
        RaftOperation::Renew(_) => 3,
    }
}

fn since_ask(ask: &AllocRequest) -> u32 {
    match ask {
        _ if CatalogChange::of(ask).is_some() => CATALOG_VERSION,
        AllocRequest::Review
        | AllocRequest::Attend { .. }
        | AllocRequest::CreateNetwork { .. }
        | AllocRequest::RemoveNetwork { .. }
        | AllocRequest::Lease { .. }
        | AllocRequest::Claim { .. }
        | AllocRequest::Return { .. }
        | AllocRequest::Publish { .. }
        | AllocRequest::Unpublish { .. } => 1,
    }
}

fn since_change(change: &Change) -> u32 {
    match change {
        // An empty cluster lacks no version, so this holds back only a CA rotation.
        Change::Found { .. } => CA_ROTATION,
        Change::Admit(_)
        | Change::Update { .. }
        | Change::Rotate { .. }
        | Change::Appoint { .. }
        | Change::Dismiss(_)
        | Change::Configure(_) => 1,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Serialize;
    use serde::de::DeserializeOwned;
    use serde_json::Value;

    use crate::ipam::allocator::Usage;
    use crate::ipam_client::grants::HeldGrants;
    use crate::node::credentials::NodeCredentials;
    use crate::node::rpc_handler::{Admission, JoinRequest};
    use crate::raft::log_store::Snapshot;
    use crate::raft::types::Entry;
    use crate::raft::view::{Revision, Update};
    use crate::records::replica::{SyncRequest, SyncResponse};
    use crate::state::members::Member;
    use crate::state::{Reply, Request, State};
    use crate::{HostId, Role};

    /// What version 1 sends and keeps, by what it is, some examples each.
    const FIRST: &str = include_str!("version/1.json");

    /// Whether there is everything in `new` that is in `old`.
    fn has(new: &Value, old: &Value) -> bool {
        match (new, old) {
            (Value::Object(new), Value::Object(old)) => {
                old.iter().all(|(key, old)| new.get(key).is_some_and(|new| has(new, old)))
            }
            (Value::Array(new), Value::Array(old)) => {
                new.len() == old.len() && new.iter().zip(old).all(|(new, old)| has(new, old))
            }
            _ => new == old,
        }
    }

    /// Reads what the older version writes, and writes what that one reads.
    fn keeps<T: Serialize + DeserializeOwned>(
        examples: &mut BTreeMap<String, Vec<Value>>,
        what: &str,
    ) {
        for old in examples.remove(what).unwrap_or_else(|| panic!("no {what}")) {
            let read: T = serde_json::from_str(&old.to_string())
                .unwrap_or_else(|error| panic!("{what}: {error} in {old}"));
            let new = serde_json::to_value(read).unwrap();
            assert!(has(&new, &old), "{what}: {old} has become {new}");
        }
    }

    #[test]
    fn hosts_of_two_versions_understand_each_other() {
        let mut all: BTreeMap<String, Vec<Value>> = serde_json::from_str(FIRST).unwrap();
        let all = &mut all;
        keeps::<JoinRequest>(all, "introduction");
        keeps::<Admission>(all, "admission");
        keeps::<Member>(all, "member");
        keeps::<Revision>(all, "revision");
        keeps::<Option<Update>>(all, "update");
        keeps::<Request>(all, "request");
        keeps::<Reply>(all, "reply");
        keeps::<Role>(all, "role");
        keeps::<HostId>(all, "host");
        keeps::<Vec<Usage>>(all, "usage");
        keeps::<SyncRequest>(all, "question");
        keeps::<Option<SyncResponse>>(all, "answer");
        keeps::<Entry>(all, "entry");
        keeps::<Snapshot>(all, "snapshot");
        keeps::<State>(all, "state");
        keeps::<NodeCredentials>(all, "card");
        keeps::<HeldGrants>(all, "held");
        assert!(all.is_empty(), "{:?}", all.keys());
    }
}
