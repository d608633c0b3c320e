//! Plugin data: small records that API clients keep in the tables of a network. Each belongs to the host
//! that it was put on, and the cluster replicates it to the other hosts in that network.

use std::collections::BTreeMap;

use base::cow_map::Map;
use model::store::{DataKey, Edit};
use thiserror::Error;
use tokio::sync::watch;

use crate::cluster::tasks::TASK_TABLE;
use crate::{Daemon, Error, Kind};

/// The limits for one host, in all its networks.
const MAX_RECORDS: usize = 4096;
const MAX_VALUE_BYTES: usize = 1024;
const MAX_NAME_BYTES: usize = 128;

/// The values of a table, by key and by the name of the owning host.
pub type Table = BTreeMap<(String, String), String>;

/// This host's records.
#[derive(Debug, Default)]
pub(crate) struct PluginData {
    pub(crate) own: Map<DataKey, String>,
    /// Signalled when any table may have changed.
    pub(crate) changed: watch::Sender<()>,
}

/// Why a request for plugin data is refused.
#[derive(Debug, Error)]
pub enum DataError {
    /// A table's name or a key is malformed.
    #[error("a table name or key has 1 to {MAX_NAME_BYTES} letters, digits, `_`, `.`, `:` or `-`")]
    Name,
    /// A value is too long.
    #[error("a value has at most {MAX_VALUE_BYTES} bytes")]
    TooLong,
    /// The host has as many records as it may.
    #[error("this host has {MAX_RECORDS} records, which is the limit: delete some")]
    Full,
    /// This host has no such record.
    #[error("this host has no record `{0}` in that table")]
    NoRecord(String),
    /// The network is unknown, or this host has not joined it.
    #[error("this host is not in a network `{0}`; an endpoint or a record joins a cluster network")]
    NoNetwork(String),
    /// The record cannot be stored.
    #[error(transparent)]
    Daemon(#[from] Error),
}

impl Daemon {
    /// Stores a record and publishes it, in place of this host's one with the same key.
    ///
    /// # Errors
    ///
    /// [`DataError`].
    pub fn put_record(&mut self, id: DataKey, value: String) -> Result<(), DataError> {
        check_name(&id.table)?;
        check_name(&id.key)?;
        if value.len() > MAX_VALUE_BYTES {
            return Err(DataError::TooLong);
        }
        let count = || self.data.own.keys().filter(|id| id.table != TASK_TABLE).count();
        if self.data.own.len() >= MAX_RECORDS
            && !self.data.own.contains_key(&id)
            && count() >= MAX_RECORDS
        {
            return Err(DataError::Full);
        }
        self.enter(&serde_json::json!({ "network": id.network }))?;
        self.check_network(&id.network)?;
        self.write(&[], vec![Edit::Data(id.clone(), Some(value.clone()))])?;
        self.data.own.insert(id, value);
        self.publish_records();
        Ok(())
    }

    /// Deletes one of this host's records.
    ///
    /// # Errors
    ///
    /// [`DataError`].
    pub fn delete_record(&mut self, id: &DataKey) -> Result<(), DataError> {
        if id.table == TASK_TABLE || !self.data.own.contains_key(id) {
            return Err(DataError::NoRecord(id.key.clone()));
        }
        self.write(&[], vec![Edit::Data(id.clone(), None)])?;
        self.data.own.remove(id);
        self.publish_records();
        Ok(())
    }

    /// A table, with the records of this host and of all live hosts in the network.
    ///
    /// # Errors
    ///
    /// [`DataError::Name`], [`DataError::NoNetwork`].
    pub fn table(&self, network: &str, table: &str) -> Result<Table, DataError> {
        check_name(table)?;
        self.check_network(network)?;
        let host = self.host_name().unwrap_or_default();
        let own = self.data.of(network).filter(|(id, _)| id.table == table);
        let own = own.map(|(id, value)| ((id.key.clone(), host.clone()), value.clone()));
        Ok(own.chain(self.records_of_others(network, table)).collect())
    }

    /// Is signalled when any table may have changed.
    pub fn watch_tables(&self) -> watch::Receiver<()> {
        self.data.changed.subscribe()
    }

    /// Deletes the records of networks that have been removed.
    pub(crate) fn prune_records(&mut self) {
        let is_kept = |name: &String| {
            self.switch.inventory.model().networks.contains_key(name)
                || self.skipped.iter().any(|skipped| is_network(skipped, name))
        };
        let gone: Vec<_> =
            self.data.own.keys().filter(|id| !is_kept(&id.network)).cloned().collect();
        gone.iter().for_each(|id| _ = self.data.own.remove(id));
        let edits: Vec<_> = gone.into_iter().map(|id| Edit::Data(id, None)).collect();
        if !edits.is_empty()
            && let Err(error) = self.write(&[], edits)
        {
            tracing::error!(%error, "cannot delete the plugin data of a removed network");
        }
        self.data.changed.send_replace(());
    }

    fn check_network(&self, name: &str) -> Result<(), DataError> {
        let is_here = self.switch.inventory.model().networks.contains_key(name);
        is_here.then_some(()).ok_or_else(|| DataError::NoNetwork(name.to_owned()))
    }

    fn publish_records(&mut self) {
        self.tell_cluster();
        self.data.changed.send_replace(());
    }
}

impl PluginData {
    /// This host's records in a network.
    pub(crate) fn of<'a>(
        &'a self,
        network: &'a str,
    ) -> impl Iterator<Item = (&'a DataKey, &'a String)> {
        let first = DataKey { network: network.to_owned(), ..DataKey::default() };
        self.own.from(&first).take_while(move |(id, _)| id.network == network)
    }
}

/// Whether it is a stored network of this name that waits for something.
fn is_network(skipped: &model::Skipped, name: &str) -> bool {
    matches!(skipped, model::Skipped::Unplaced { object, .. }
        if Kind::of(object) == Kind::Network && object.name() == name)
}

fn check_name(name: &str) -> Result<(), DataError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.:-".contains(&byte);
    let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed);
    is_valid.then_some(()).ok_or(DataError::Name)
}
