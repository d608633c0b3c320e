//! Plugin data: small key-value records that API clients store in named tables of a network. A
//! record belongs to the host on which it was stored, and the cluster replicates it to the other
//! hosts in that network.

use model::store::DataKey;
use thiserror::Error;

use crate::reconcile::records::TASK_TABLE;
pub use crate::reconcile::records::Table;
use crate::reconcile::{ClusterHooks, LocalState};
use crate::{Daemon, Error};

/// The limits on one host's plugin data: the number of records in all its networks together, and
/// the size of each value and name.
const MAX_RECORDS: usize = 4096;
const MAX_VALUE_BYTES: usize = 1024;
const MAX_NAME_BYTES: usize = 128;

/// Why a request for plugin data is refused.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum DataError {
    #[error("a table name or key has 1 to {MAX_NAME_BYTES} letters, digits, `_`, `.`, `:` or `-`")]
    Name,
    #[error("a value has at most {MAX_VALUE_BYTES} bytes")]
    TooLong,
    #[error("this host has {MAX_RECORDS} records, which is the limit: delete some")]
    Full,
    #[error("this host has no record `{0}` in that table")]
    NoRecord(String),
    #[error("this host is not in a network `{0}`; an endpoint or a record joins a cluster network")]
    NoNetwork(String),
    #[error(transparent)]
    Daemon(#[from] Error),
}

impl Daemon {
    /// Stores a plugin data record and publishes it to the cluster. It replaces this host's record
    /// with the same key.
    pub fn put_record(&mut self, id: DataKey, value: String) -> Result<(), DataError> {
        check_name(&id.table)?;
        check_name(&id.key)?;
        if value.len() > MAX_VALUE_BYTES {
            return Err(DataError::TooLong);
        }
        let records = &self.local.plugin_data().records;
        let count = || records.keys().filter(|id| id.table != TASK_TABLE).count();
        if records.len() >= MAX_RECORDS && !records.contains_key(&id) && count() >= MAX_RECORDS {
            return Err(DataError::Full);
        }
        let object = serde_json::json!({ "network": id.network });
        self.cluster.join_network(&mut self.local, &object)?;
        check_network(&self.local, &id.network)?;
        self.set_record(id, Some(value))
    }

    /// Deletes one of this host's records.
    pub fn delete_record(&mut self, id: &DataKey) -> Result<(), DataError> {
        if id.table == TASK_TABLE || !self.local.plugin_data().records.contains_key(id) {
            return Err(DataError::NoRecord(id.key.clone()));
        }
        self.set_record(id.clone(), None)
    }

    /// The contents of a plugin data table: the records of this host and of all live hosts in the
    /// network.
    pub fn table(&self, network: &str, table: &str) -> Result<Table, DataError> {
        check_name(table)?;
        check_network(&self.local, network)?;
        let host = self.local.host_name().unwrap_or_default();
        let local =
            self.local.plugin_data().in_network(network).filter(|(id, _)| id.table == table);
        let local = local.map(|(id, value)| ((id.key.clone(), host.clone()), value.clone()));
        let remote = self.cluster.state.remote_plugin_data(self.local.model(), network, table);
        Ok(local.chain(remote).collect())
    }

    fn set_record(&mut self, id: DataKey, value: Option<String>) -> Result<(), DataError> {
        self.local.edit_records(vec![(id, value)])?;
        self.cluster.state.publish_records(&self.local);
        self.local.plugin_data().notify_watchers();
        Ok(())
    }
}

fn check_network(local: &LocalState, name: &str) -> Result<(), DataError> {
    let is_joined = local.model().networks.contains_key(name);
    is_joined.then_some(()).ok_or_else(|| DataError::NoNetwork(name.to_owned()))
}

fn check_name(name: &str) -> Result<(), DataError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.:-".contains(&byte);
    let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed);
    is_valid.then_some(()).ok_or(DataError::Name)
}
