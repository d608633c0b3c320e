//! Compares two versions of a table key by key.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Schema;
use super::shape::Shape;
use crate::units::Interval;

/// How two versions of a table differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableChange {
    /// Whether the old version exists.
    pub existed: bool,
    /// Whether the new version exists.
    pub exists: bool,
    /// The keys that differ. Without one of the versions, those of the other that are no defaults.
    pub keys: Vec<KeyChange>,
}

/// One key with its old and its new value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct KeyChange {
    /// The key. That of a nested table has a dot, as in `limits.rate`.
    pub key: String,
    /// The value before the change; null if there is none.
    pub old: Option<Value>,
    /// The value after the change; null if there is none.
    pub new: Option<Value>,
}

impl Schema {
    /// Compares two versions of a table as JSON. An absent key has its default.
    pub fn compare(&self, old: Option<&Value>, new: Option<&Value>) -> TableChange {
        let tables = [old, new].into_iter().flatten().filter_map(Value::as_object);
        let names = BTreeSet::from_iter(tables.flat_map(serde_json::Map::keys));
        let keys = names.into_iter().flat_map(|name| self.compare_key(name, [old, new]));
        TableChange { existed: old.is_some(), exists: new.is_some(), keys: keys.collect() }
    }

    fn compare_key(&self, name: &str, tables: [Option<&Value>; 2]) -> Vec<KeyChange> {
        let spec = self.keys.iter().find(|spec| spec.name == name);
        let [old, new] = tables.map(|table| table?.get(name));
        let has_both_tables = tables.iter().all(Option::is_some);
        if let Some(Shape::Table(nested)) = spec.map(|spec| spec.shape)
            && (old.is_some() && new.is_some() || !has_both_tables)
        {
            let keys = nested.compare(old, new).keys.into_iter();
            return keys.map(|it| KeyChange { key: format!("{name}.{}", it.key), ..it }).collect();
        }
        let default = spec.and_then(|spec| spec.default).map(|default| default());
        let [old, new] = [old, new].map(|value| value.or(default.as_ref()));
        if is_same(old, new) {
            return Vec::new();
        }
        let [old, new] = [tables[0].and(old).cloned(), tables[1].and(new).cloned()];
        vec![KeyChange { key: name.to_owned(), old, new }]
    }
}

fn is_same(old: Option<&Value>, new: Option<&Value>) -> bool {
    let is_empty = |value: &&Value| value.is_null() || value.as_array().is_some_and(Vec::is_empty);
    let [old, new] = [old, new].map(|value| value.filter(|value| !is_empty(value)));
    let duration = |value: Option<&Value>| value?.as_str()?.parse::<Interval>().ok();
    old == new || duration(old).is_some_and(|old| Some(old) == duration(new))
}
