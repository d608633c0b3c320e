//! A tree of values with source positions, built from TOML or JSON.
//!
//! The configuration file and API request bodies become the same tree, so one reader validates
//! both. Only nodes from the file have positions.

pub(crate) mod fields;
pub(crate) mod key;
pub(crate) mod report;
pub(crate) mod values;

use std::fmt;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

pub(crate) use self::fields::Fields;
pub(crate) use self::key::{
    Format, Key, Table, choice, integer, keys, keywords, list, map, serialize_with, table, tables,
};

/// The byte range of a key or value in the source; empty for JSON input.
pub(crate) type Span = Range<usize>;

#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) span: Span,
    pub(crate) value: Value,
}

/// An entry of a table. Entries are kept in source order.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) key_span: Span,
    pub(crate) node: Node,
}

#[derive(Debug, Clone)]
pub(crate) enum Value {
    Text(String),
    /// The integer (`None` if it overflows 64 bits) and its source text.
    Integer(Option<i64>, String),
    Boolean(bool),
    /// A value of a type that no configuration key accepts: the type's name ("float", "datetime",
    /// "null") and the source text.
    Other(&'static str, String),
    List(Vec<Node>),
    Table(Vec<Entry>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Segment {
    Key(String),
    Index(usize),
}

/// The path from the document's root to a value, such as `network[1].subnets[0]`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Path(Vec<Segment>);

impl Path {
    /// The path of this table's entry `key`.
    pub fn key(&self, key: &str) -> Self {
        Self(vec![Segment::Key(key.to_owned())]).under(self)
    }

    /// The path of this list's element `index`.
    pub fn index(&self, index: usize) -> Self {
        Self(vec![Segment::Index(index)]).under(self)
    }

    /// Prefixes this path with `root`.
    pub fn under(self, root: &Self) -> Self {
        Self(root.0.iter().cloned().chain(self.0).collect())
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, segment) in self.0.iter().enumerate() {
            match segment {
                Segment::Key(key) if position == 0 => f.write_str(&format_key(key))?,
                Segment::Key(key) => write!(f, ".{}", format_key(key))?,
                Segment::Index(index) => write!(f, "[{index}]")?,
            }
        }
        Ok(())
    }
}

/// Formats a key as in TOML: quoted unless it is a bare key. Long keys are truncated.
fn format_key(key: &str) -> String {
    let is_bare = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let excerpt: String = key.chars().take(60).collect();
    if !key.is_empty() && key.chars().all(is_bare) { excerpt } else { format!("{excerpt:?}") }
}

impl Node {
    pub(crate) fn from_toml(root: Spanned<DeTable<'_>>) -> Self {
        let span = root.span();
        Self { span, value: toml_table(root.into_inner()) }
    }

    pub(crate) fn from_json(json: serde_json::Value) -> Self {
        use serde_json::Value as Json;
        let to_entry = |(key, value)| Entry { key, key_span: 0..0, node: Self::from_json(value) };
        let value = match json {
            Json::Null => Value::Other("null", "null".to_owned()),
            Json::Bool(value) => Value::Boolean(value),
            Json::Number(number) if number.is_f64() => Value::Other("float", number.to_string()),
            Json::Number(number) => Value::Integer(number.as_i64(), number.to_string()),
            Json::String(text) => Value::Text(text),
            Json::Array(items) => Value::List(items.into_iter().map(Self::from_json).collect()),
            Json::Object(members) => Value::Table(members.into_iter().map(to_entry).collect()),
        };
        Self { span: 0..0, value }
    }

    pub(crate) fn to_json(&self) -> serde_json::Value {
        match &self.value {
            Value::Integer(Some(number), _) => (*number).into(),
            Value::Text(text) | Value::Integer(None, text) | Value::Other(_, text) => {
                text.as_str().into()
            }
            Value::Boolean(value) => (*value).into(),
            Value::List(items) => items.iter().map(Self::to_json).collect(),
            Value::Table(entries) => {
                entries.iter().map(|entry| (&*entry.key, entry.node.to_json())).collect()
            }
        }
    }

    pub(crate) fn as_str(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        self.child(&Segment::Key(key.to_owned())).map(|(node, _)| node)
    }

    /// The value's type for error messages, with an indefinite article, as in "an integer".
    pub(crate) fn type_name(&self) -> &'static str {
        match self.value {
            Value::Text(_) => "a string",
            Value::Integer(..) => "an integer",
            Value::Boolean(_) => "a boolean",
            Value::Other(kind, _) => kind,
            Value::List(_) => "a list",
            Value::Table(_) => "a table",
        }
    }

    /// The value as shown in error messages, truncated to 80 characters.
    pub(crate) fn excerpt(&self) -> String {
        match &self.value {
            Value::Text(text) => format!("{:?}", text.chars().take(80).collect::<String>()),
            Value::Integer(_, text) => text.chars().take(80).collect(),
            Value::Other(kind, text) if kind == text => text.clone(),
            Value::Other(kind, text) => format!("{kind} {text}").chars().take(80).collect(),
            Value::Boolean(value) => value.to_string(),
            Value::List(items) => format!("a list of {}", items.len()),
            Value::Table(_) => "a table".to_owned(),
        }
    }

    /// The span of the value at `path`, or of its key if `at_key`. If the path does not exist, the
    /// span of its closest ancestor that does.
    pub(crate) fn locate(&self, path: &Path, at_key: bool) -> Span {
        let mut parent = self;
        let mut span = self.span.clone();
        for segment in &path.0 {
            let Some((node, key_span)) = parent.child(segment) else { break };
            span = if at_key { key_span } else { node.span.clone() };
            parent = node;
        }
        span
    }

    fn child(&self, segment: &Segment) -> Option<(&Self, Span)> {
        match (segment, &self.value) {
            (Segment::Key(key), Value::Table(entries)) => {
                let entry = entries.iter().find(|entry| entry.key == *key)?;
                Some((&entry.node, entry.key_span.clone()))
            }
            (Segment::Index(index), Value::List(items)) => {
                let node = items.get(*index)?;
                Some((node, node.span.clone()))
            }
            _ => None,
        }
    }
}

fn toml_table(table: DeTable<'_>) -> Value {
    let to_entry = |(key, value): (Spanned<std::borrow::Cow<'_, str>>, Spanned<DeValue<'_>>)| {
        Entry { key_span: key.span(), key: key.into_inner().into_owned(), node: toml_node(value) }
    };
    let mut entries: Vec<Entry> = table.into_iter().map(to_entry).collect();
    entries.sort_by_key(|entry| entry.key_span.start);
    Value::Table(entries)
}

fn toml_node(value: Spanned<DeValue<'_>>) -> Node {
    let span = value.span();
    let value = match value.into_inner() {
        DeValue::String(text) => Value::Text(text.into_owned()),
        DeValue::Integer(number) => {
            let value = i64::from_str_radix(number.as_str(), number.radix()).ok();
            Value::Integer(value, number.to_string())
        }
        DeValue::Boolean(value) => Value::Boolean(value),
        DeValue::Float(number) => Value::Other("float", number.to_string()),
        DeValue::Datetime(time) => Value::Other("datetime", time.to_string()),
        DeValue::Array(items) => Value::List(items.into_iter().map(toml_node).collect()),
        DeValue::Table(members) => toml_table(members),
    };
    Node { span, value }
}
