//! Shapes: the type and range of a configuration key's value, as far as JSON Schema can express
//! them.

use std::fmt;

use serde_json::{Value, json};

use super::Schema;

/// The type and range of a key's value.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    Boolean,
    /// An inclusive range.
    Integer(u64, u64),
    Keywords(&'static [&'static str]),
    Text {
        /// The format's name for documentation, with an indefinite article, as in "a duration".
        title: &'static str,
        example: &'static str,
        /// An ECMA-262 pattern that matches all valid strings, and some invalid ones.
        pattern: &'static str,
    },
    OneOrList(&'static Shape),
    List(&'static Shape),
    AnyOf(&'static [Shape]),
    Table(&'static Schema),
    Tables(&'static Schema),
    /// A table with arbitrary keys.
    Map(&'static Shape),
}

impl Shape {
    pub(crate) const fn text(
        title: &'static str,
        example: &'static str,
        pattern: &'static str,
    ) -> Self {
        Self::Text { title, example, pattern }
    }

    /// The schema of the nested table, or of each table in the list.
    pub(crate) fn table_schema(self) -> Option<&'static Schema> {
        match self {
            Self::Table(schema) | Self::Tables(schema) => Some(schema),
            Self::AnyOf(shapes) => shapes.iter().find_map(|shape| shape.table_schema()),
            _ => None,
        }
    }

    pub(super) fn to_json(self) -> Value {
        match self {
            Self::Boolean => json!({ "type": "boolean" }),
            Self::Integer(min, max) => json!({ "type": "integer", "minimum": min, "maximum": max }),
            Self::Keywords(keywords) => json!({ "enum": keywords }),
            Self::Text { example, pattern, .. } => {
                json!({ "type": "string", "pattern": pattern, "examples": [example] })
            }
            Self::OneOrList(item) => {
                json!({ "anyOf": [item.to_json(), Self::List(item).to_json()] })
            }
            Self::List(item) => json!({ "type": "array", "items": item.to_json() }),
            Self::AnyOf(shapes) => {
                json!({ "anyOf": shapes.iter().map(|shape| shape.to_json()).collect::<Vec<_>>() })
            }
            Self::Table(schema) => schema.to_json(),
            Self::Tables(schema @ Schema { short_form: Some(short), .. }) => {
                json!({ "type": "array", "items": { "anyOf": [schema.to_json(), short.to_json()] } })
            }
            Self::Tables(schema) => json!({ "type": "array", "items": schema.to_json() }),
            Self::Map(item) => json!({ "type": "object", "additionalProperties": item.to_json() }),
        }
    }
}

/// The description of the accepted values in the man page.
impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Boolean => f.write_str("true or false"),
            Self::Integer(min, max) => write!(f, "an integer from {min} to {max}"),
            Self::Keywords(keywords) => {
                let quoted: Vec<String> = keywords.iter().map(|word| format!("{word:?}")).collect();
                f.write_str(&quoted.join(", "))
            }
            Self::Text { title, example, .. } => write!(f, "{title}, such as {example:?}"),
            Self::OneOrList(item) => write!(f, "{item}, or a list of these"),
            Self::List(item) => write!(f, "a list, each {item}"),
            Self::AnyOf(shapes) => {
                let shapes: Vec<String> = shapes.iter().map(ToString::to_string).collect();
                f.write_str(&shapes.join(", or "))
            }
            Self::Table(_) => f.write_str("a table"),
            Self::Tables(Schema { short_form: Some(short), .. }) => {
                write!(f, "a list, each a table, or {short}")
            }
            Self::Tables(_) => f.write_str("a list of tables"),
            Self::Map(item) => write!(f, "a table whose values are each {item}"),
        }
    }
}
