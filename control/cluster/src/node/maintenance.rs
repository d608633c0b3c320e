//! The public types of backup, recovery and CA rotation.

use config::Fingerprint;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::error;
use crate::raft::log_store;
use crate::state::State;
use crate::state::members::MembershipError;
use crate::state::version::VERSION;

const BACKUP_FORMAT: u32 = 1;

/// The managers' replicated state as a whole. It contains the CA's key and the join tokens.
#[derive(Clone, Serialize, Deserialize, schemars::JsonSchema, derive_more::Debug)]
#[debug("Backup(..)")]
pub struct Backup {
    /// The number of the backup's format.
    format: u32,
    /// The cluster protocol version of the manager that wrote it.
    version: u32,
    /// The state, in a form that is private to heddle.
    state: String,
}

/// The result of a recovery.
#[derive(Debug, Clone, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Recovered {
    /// The new epoch.
    pub epoch: u32,
    /// The names of the members that did not answer.
    pub unreachable: Vec<String>,
}

/// The result of a CA rotation.
#[derive(Debug, Clone, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Rotated {
    /// The fingerprint of the new CA's certificate.
    pub authority: Fingerprint,
    /// The names of the members that still trust the old CA. They follow when they reach a manager.
    pub pending: Vec<String>,
}

/// Why a backup, a recovery or a CA rotation has failed.
#[derive(Debug, Error)]
pub enum MaintenanceError {
    /// An error that any admin command can have, such as unreachable managers.
    #[error(transparent)]
    Cluster(#[from] error::Error),
    /// The Raft log cannot be read or written.
    #[error("the Raft log: {0}")]
    Log(#[from] log_store::Error),
    /// Recovery is refused, because the leader with this name still has a quorum.
    #[error("the cluster needs no recovery: `{0}` is its leader and has a quorum")]
    HasQuorum(String),
    /// This host has no Raft log to recover from, and no backup was given.
    #[error("this host has no Raft log: recover on a manager, or from a backup with `--from FILE`")]
    NoLog,
    /// The backup is from a newer version, so restoring it could lose data.
    #[error("the backup was written by a newer heddle: upgrade this host first")]
    Newer,
    /// The backup's state cannot be parsed.
    #[error("the backup is damaged: {0}")]
    Damaged(String),
    /// The state to recover has a different CA from the cluster, so the members would reject the
    /// recovered manager.
    #[error(
        "the state to recover has another CA than the cluster: it belongs to another cluster, or \
         is older than the last `heddle cluster rotate-ca`"
    )]
    OtherAuthority,
    /// This host's name, address or version conflicts with the other members.
    #[error(transparent)]
    Conflict(#[from] MembershipError),
}

impl Backup {
    pub(crate) fn from_state(state: &State) -> Result<Self, serde_json::Error> {
        // The state is embedded as a string, because it contains 128-bit numbers, which most JSON
        // parsers would round.
        Ok(Self { format: BACKUP_FORMAT, version: VERSION, state: serde_json::to_string(state)? })
    }

    pub(crate) fn parse_state(&self) -> Result<State, MaintenanceError> {
        if self.format > BACKUP_FORMAT || self.version > VERSION {
            return Err(MaintenanceError::Newer);
        }
        serde_json::from_str(&self.state).map_err(|e| MaintenanceError::Damaged(e.to_string()))
    }
}
