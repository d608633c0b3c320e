//! Descriptions of configuration tables and keys, independent of their Rust types. Error messages,
//! the JSON schema, `heddle.toml(5)` and the manual's key tables are generated from them.

pub(crate) mod changes;
pub(crate) mod shape;
mod suggest;
mod table_text;

use serde_json::{Map, Value, json};

use self::shape::Shape;
pub(crate) use self::suggest::closest_match;

/// The schema of a configuration table: the keys that it accepts.
#[derive(Debug)]
pub struct Schema {
    /// The table's name in messages.
    pub(crate) title: &'static str,
    pub(crate) keys: &'static [KeySpec],
    /// Keys reserved for a later version, which this version rejects as not supported.
    pub(crate) reserved_keys: &'static [&'static str],
    /// The shape of a scalar that may replace this table in a list, such as `80` for a service
    /// port.
    pub(crate) short_form: Option<Shape>,
}

/// A configuration key's name, shape, description and default, independent of its Rust type.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeySpec {
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    /// The key's description: whole sentences, with Markdown links to pages of the manual.
    pub(crate) doc_markdown: &'static str,
    /// If the key is required, the text that the missing-key error shows after "expected".
    pub(crate) required_hint: Option<&'static str>,
    /// The default value; `None` if there is none, or if it is computed from other keys.
    pub(crate) default: Option<fn() -> Value>,
    /// Whether a change of this key takes effect only after a restart, and not on a reload.
    pub(crate) needs_restart: bool,
    /// Whether only heddle sets this key. It is parsed and in the JSON schema like any other.
    pub(crate) is_internal: bool,
}

impl Schema {
    pub(crate) const fn new(title: &'static str, keys: &'static [KeySpec]) -> Self {
        Self { title, keys, reserved_keys: &[], short_form: None }
    }

    pub(crate) const fn with_reserved(self, reserved_keys: &'static [&'static str]) -> Self {
        Self { reserved_keys, ..self }
    }

    pub(crate) const fn with_short_form(self, shape: Shape) -> Self {
        Self { short_form: Some(shape), ..self }
    }

    /// Whether this version knows the key.
    pub fn has(&self, key: &str) -> bool {
        self.names().any(|name| name == key)
    }

    /// The names of the table's keys.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.keys.iter().map(|key| key.name)
    }

    /// The keys that the manual and the man page describe.
    pub(crate) fn documented_keys(&self) -> impl Iterator<Item = &'static KeySpec> {
        self.keys.iter().filter(|key| !key.is_internal)
    }

    pub(crate) fn comma_separated_names(&self) -> String {
        self.names().collect::<Vec<_>>().join(", ")
    }

    /// Removes unknown keys from a table or a list of tables, and from the tables nested in them.
    pub(crate) fn remove_unknown_keys(&self, json: &mut Value) {
        match json {
            Value::Object(table) => table.retain(|name, value| {
                let key = self.keys.iter().find(|key| key.name == name);
                if let Some(nested) = key.and_then(|key| key.shape.table_schema()) {
                    nested.remove_unknown_keys(value);
                }
                key.is_some()
            }),
            Value::Array(list) => list.iter_mut().for_each(|table| self.remove_unknown_keys(table)),
            _ => {}
        }
    }

    /// The known key that `key` is probably a misspelling of.
    pub fn nearest(&self, key: &str) -> Option<&'static str> {
        closest_match(key, self.names().chain(self.reserved_keys.iter().copied()))
    }

    /// The table as a JSON schema (2020-12, and draft 7 as well).
    pub fn to_json(&self) -> Value {
        let properties = self.keys.iter().map(|key| (key.name.to_owned(), key.to_json()));
        let required =
            self.keys.iter().filter(|key| key.required_hint.is_some()).map(|key| key.name);
        json!({
            "type": "object",
            "properties": properties.collect::<Map<_, _>>(),
            "required": required.collect::<Vec<_>>(),
            "additionalProperties": false,
        })
    }
}

impl KeySpec {
    pub(crate) const fn new(name: &'static str, shape: Shape, markdown: &'static str) -> Self {
        Self {
            name,
            shape,
            doc_markdown: markdown.trim_ascii(),
            required_hint: None,
            default: None,
            needs_restart: false,
            is_internal: false,
        }
    }

    /// The description, with each link replaced by its text.
    pub(crate) fn description(&self) -> String {
        let mut text = self.doc_markdown.to_owned();
        while let Some((before, target)) = text.split_once("](")
            && let Some((before, label)) = before.rsplit_once('[')
            && let Some((_, after)) = target.split_once(')')
        {
            text = [before, label, after].concat();
        }
        text
    }

    fn to_json(self) -> Value {
        let mut json = self.shape.to_json();
        json["description"] = self.description().into();
        if let Some(default) = self.default {
            json["default"] = default();
        }
        json
    }
}
