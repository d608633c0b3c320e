//! This host's stored plugin data records.

use std::collections::BTreeMap;

use base::cow_map::Map;
use model::Skipped;
use model::store::{DataKey, Edit};
use tokio::sync::watch;

use super::LocalState;
use crate::{Error, Kind};

/// The plugin data table for swarm task announcements, keyed by endpoint name. Its name is invalid
/// in the API, which hides it.
pub(crate) const TASK_TABLE: &str = "@tasks";

/// The values of a table, by key and by the name of the owning host.
pub type Table = BTreeMap<(String, String), String>;

#[derive(Debug, Default)]
pub(crate) struct PluginData {
    pub(crate) records: Map<DataKey, String>,
    /// Signalled when any table may have changed.
    pub(crate) change_signal: watch::Sender<()>,
}

impl PluginData {
    pub(crate) fn in_network<'a>(
        &'a self,
        network: &'a str,
    ) -> impl Iterator<Item = (&'a DataKey, &'a String)> {
        let start_key = DataKey { network: network.to_owned(), ..DataKey::default() };
        self.records.from(&start_key).take_while(move |(id, _)| id.network == network)
    }

    pub(crate) fn notify_watchers(&self) {
        self.change_signal.send_replace(());
    }
}

impl LocalState {
    pub(crate) fn plugin_data(&self) -> &PluginData {
        &self.plugin_data
    }

    /// Stores records. A value of `None` deletes one.
    pub(crate) fn edit_records(
        &mut self,
        changes: Vec<(DataKey, Option<String>)>,
    ) -> Result<(), Error> {
        let edits = changes.iter().cloned().map(|(id, value)| Edit::Data(id, value));
        self.write_store(&[], edits.collect())?;
        for (id, value) in changes {
            match value {
                Some(value) => _ = self.plugin_data.records.insert(id, value),
                None => _ = self.plugin_data.records.remove(&id),
            }
        }
        Ok(())
    }

    /// Deletes the records of networks that have been removed.
    pub(super) fn prune_records(&mut self) {
        let network_exists = |name: &String| {
            self.model().networks.contains_key(name)
                || self.skipped_objects.iter().any(|skipped| is_skipped_network(skipped, name))
        };
        let ids = self.plugin_data.records.keys();
        let orphaned_keys: Vec<_> =
            ids.filter(|id| !network_exists(&id.network)).cloned().collect();
        for id in &orphaned_keys {
            self.plugin_data.records.remove(id);
        }
        let edits: Vec<_> = orphaned_keys.into_iter().map(|id| Edit::Data(id, None)).collect();
        if !edits.is_empty()
            && let Err(error) = self.write_store(&[], edits)
        {
            tracing::error!(%error, "cannot delete the plugin data of a removed network");
        }
        self.plugin_data.notify_watchers();
    }
}

fn is_skipped_network(skipped: &Skipped, name: &str) -> bool {
    matches!(skipped, Skipped::Unallocated { object, .. }
        if Kind::of_object(object) == Kind::Network && object.name() == name)
}
