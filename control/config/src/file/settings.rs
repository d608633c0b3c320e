//! Compares the tables of two files that are no objects of the model.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{CLUSTER, Configuration, ENCRYPTION, HOST, OUTSIDE_TABLE, SA, Sa, UNDERLAY};
use crate::document::Node;
use crate::schema::changes::TableChange;

/// A table of settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingsTable {
    /// `[host]`.
    Host,
    /// `[underlay]`.
    Underlay,
    /// `[outside]`.
    Outside,
    /// `[encryption]`.
    Encryption,
    /// `[cluster]`.
    Cluster,
    /// The `[[sa]]` with this [label](Sa::label).
    Sa(String),
}

impl Configuration {
    /// The settings that differ in `new`. Another spelling of the same table is no difference.
    pub fn changed_settings(&self, new: &Self) -> Vec<(SettingsTable, TableChange)> {
        let tables = [
            (SettingsTable::Host, "host", &HOST, self.host == new.host),
            (SettingsTable::Underlay, "underlay", &UNDERLAY, self.underlay == new.underlay),
            (SettingsTable::Outside, "outside", &OUTSIDE_TABLE, self.outside == new.outside),
            (
                SettingsTable::Encryption,
                "encryption",
                &ENCRYPTION,
                self.encryption == new.encryption,
            ),
            (SettingsTable::Cluster, "cluster", &CLUSTER, self.cluster == new.cluster),
        ];
        let tables = tables.into_iter().filter(|(.., is_equal)| !is_equal);
        let changes = tables.map(|(table, key, schema, _)| {
            // Only `[underlay]` is optional. The others have their defaults.
            let defaults = (table != SettingsTable::Underlay).then(|| json!({}));
            let [old, new] =
                [self, new].map(|file| file.written_keys.settings.get(key).or(defaults.as_ref()));
            (table, schema.compare(old, new))
        });
        changes.chain(self.changed_sas(new)).collect()
    }

    fn changed_sas(&self, new: &Self) -> Vec<(SettingsTable, TableChange)> {
        let [old, new] = [self, new].map(|file| {
            let written = file.written_keys.settings["sa"].as_array().into_iter().flatten();
            BTreeMap::from_iter(file.sas.iter().zip(written).map(|it| (it.0.label(), it)))
        });
        let labels = BTreeSet::from_iter(old.keys().chain(new.keys()));
        let changes = labels.into_iter().filter_map(|label| {
            let [old, new] = [&old, &new].map(|sas| sas.get(label).copied().unzip());
            (old.0 != new.0).then(|| (SettingsTable::Sa(label.clone()), SA.compare(old.1, new.1)))
        });
        changes.collect()
    }
}

impl Sa {
    /// The peer, the direction and the SPI, which identify it.
    pub fn label(&self) -> String {
        format!("{} {} {}", self.peer, self.direction, self.spi)
    }
}

pub(super) fn written_in(root: &Node) -> Value {
    let keys = ["host", "underlay", "outside", "encryption", "cluster", "sa"].into_iter();
    keys.filter_map(|key| Some((key, root.get(key)?.to_json()))).collect()
}
