//! The declaration of configuration keys: the [`keys!`] macro and the types that it builds on.

use super::Node;
use super::values::ValueError;
use crate::schema::shape::Shape;
use crate::schema::{KeySpec, Schema};

/// Declares the keys of one table. This is the only place that gives a key's name, type, range,
/// default and description.
///
/// ```text
/// keys! {
///     pub(crate) const HEALTH: "health";
///     struct HealthKeys for health: Health;
///
///     /// Time between checks.
///     interval: Interval = INTERVAL, default: "2s", json: health.interval.to_string();
/// }
/// ```
///
/// The doc comment is the description in the JSON schema, the man page and the manual. It is
/// followed by the name, the Rust type (of one element, for a list), the [`Format`], and these
/// optional clauses in this order:
///
/// | clause | meaning |
/// |---|---|
/// | `required: "text"` | the key must be present; the text is what the error says is expected |
/// | `default: JSON` | the value that is parsed if the key is absent or invalid |
/// | `json: expression` | the value in stored objects and API bodies; `None` omits the key |
/// | `restart: field` | a change of this field takes effect only after a restart |
/// | `internal: true` | only heddle sets the key, so the manual and the man page leave it out |
///
/// The result is the [`Schema`] `HEALTH`, a [`Key`] such as `HealthKeys::interval` for
/// [`Fields`](super::fields::Fields) to read, `HealthKeys::to_json` and
/// `HealthKeys::needing_restart`.
macro_rules! keys {
    (
        $(#[$attribute:meta])*
        $visibility:vis const $schema:ident: $title:literal $(, $option:ident: $argument:expr)*;
        struct $keys:ident for $object:ident: $object_type:ty;
        $(
            $(#[doc = $description:literal])+
            $name:ident: $type:ty = $format:expr
                $(, required: $expected:literal)?
                $(, default: $default:tt)?
                $(, json: $json:expr)?
                $(, restart: $field:expr)?
                $(, internal: $internal:literal)?;
        )+
    ) => {
        $(#[$attribute])*
        $visibility const $schema: $crate::schema::Schema =
            $crate::schema::Schema::new($title, &[$($keys::$name.spec),+]) $(.$option($argument))*;

        pub(crate) struct $keys;

        #[allow(non_upper_case_globals, reason = "a constant is spelled like its key")]
        impl $keys {
            $(pub(crate) const $name: $crate::document::key::Key<$type> = {
                let format: $crate::document::key::Format<$type> = $format;
                let description = concat!($($description),+);
                let spec = $crate::schema::KeySpec {
                    $(required_hint: Some($expected),)?
                    $(default: Some(|| serde_json::json!($default)),)?
                    $(is_internal: $internal,)?
                    needs_restart: !concat!($(stringify!($field))?).is_empty(),
                    ..$crate::schema::KeySpec::new(stringify!($name), format.shape, description)
                };
                $crate::document::key::Key { spec, parse: format.parse }
            };)+
        }

        #[allow(unused, reason = "most tables have no `restart` clause, and some no `json` clause")]
        impl $keys {
            pub(crate) fn to_json($object: &$object_type) -> serde_json::Value {
                let mut table = serde_json::Map::new();
                $($(table.insert(stringify!($name).to_owned(), serde_json::json!($json));)?)+
                table.retain(|_, value| !value.is_null());
                table.into()
            }

            /// The keys that differ between `old` and `new`, and take effect only after a restart.
            pub(crate) fn needing_restart(
                old: &$object_type,
                new: &$object_type,
            ) -> Vec<&'static str> {
                let mut changed = Vec::new();
                $($(
                    let [before, after] = [old, new].map(|$object| &$field);
                    changed.extend((before != after).then_some(stringify!($name)));
                )?)+
                changed
            }
        }
    };
}

/// The [`Format`] of an integer in an inclusive range, optionally converted by a newtype's
/// fallible constructor.
macro_rules! integer {
    ($min:expr, $max:expr) => {
        $crate::document::key::integer!($min, $max, Some)
    };
    ($min:expr, $max:expr, $new:expr) => {
        $crate::document::key::Format::new(
            $crate::schema::shape::Shape::Integer($min, $max),
            |node| $crate::document::values::parse_integer(node, $min..=$max, $new),
        )
    };
}

/// Builds the [`Format`] of a key that accepts one of several keywords, from `"keyword" => value`
/// pairs.
macro_rules! choice {
    ($($keyword:literal => $value:expr),+ $(,)?) => {
        $crate::document::key::Format::new(
            $crate::schema::shape::Shape::Keywords(&[$($keyword),+]),
            |node| $crate::document::values::parse_keyword(node, &[$(($keyword, $value)),+]),
        )
    };
}

/// Implements `FORMAT`, `keyword`, `Display` and `Serialize` for an enum, from
/// `"keyword" => Variant` pairs.
macro_rules! keywords {
    ($type:ident { $($keyword:literal => $variant:ident),+ $(,)? }) => {
        impl $type {
            pub(crate) const FORMAT: $crate::document::key::Format<Self> =
                $crate::document::key::choice!($($keyword => Self::$variant),+);

            pub(crate) const fn keyword(self) -> &'static str {
                match self {
                    $(Self::$variant => $keyword),+
                }
            }
        }

        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.keyword())
            }
        }

        $crate::document::key::serialize_with!($type, ToString::to_string);
    };
}

/// Implements `Serialize` for a type by calling a function that converts it to JSON.
macro_rules! serialize_with {
    ($type:ty, $to_json:path) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                $to_json(self).serialize(serializer)
            }
        }
    };
}

pub(crate) use {choice, integer, keys, keywords, serialize_with};

type Parser<T> = fn(&Node) -> Result<T, ValueError>;

/// A declared configuration key with its parser. `T` is the type of its value, or of one element if
/// it takes a list.
pub(crate) struct Key<T> {
    pub(crate) spec: KeySpec,
    pub(crate) parse: Parser<T>,
}

/// The format of a configuration value: its shape for the JSON schema, and a parser that validates
/// it fully.
pub(crate) struct Format<T> {
    pub(crate) shape: Shape,
    pub(crate) parse: Parser<T>,
}

/// A marker type for keys whose value is a nested table, which is parsed by its own reader instead
/// of a [`Format`].
pub(crate) struct Table;

impl<T> Key<T> {
    /// The declared default.
    ///
    /// # Panics
    ///
    /// If the declaration has no valid default. That does not depend on the input.
    pub(crate) fn default(&self) -> T {
        let value = self.default_node().and_then(|node| (self.parse)(&node).ok());
        value.unwrap_or_else(|| panic!("`{}` is declared without a valid default", self.spec.name))
    }

    /// `value`, unless it is the default. A new key uses this in its `json` clause, so that the
    /// previous release still reads the objects that do not use the key.
    pub(crate) fn unless_default(&self, value: T) -> Option<T>
    where
        T: PartialEq,
    {
        (value != self.default()).then_some(value)
    }

    pub(super) fn default_node(&self) -> Option<Node> {
        self.spec.default.map(|default| Node::from_json(default()))
    }
}

impl<T> Format<T> {
    pub(crate) const fn new(shape: Shape, parse: Parser<T>) -> Self {
        Self { shape, parse }
    }
}

/// The format of a key that accepts either one value or a list of values.
pub(crate) const fn list<T>(item: &'static Format<T>) -> Format<T> {
    Format::new(Shape::OneOrList(&item.shape), item.parse)
}

/// The format of a table with arbitrary keys, whose values have the format `item`.
pub(crate) const fn map<T>(item: &'static Format<T>) -> Format<T> {
    Format::new(Shape::Map(&item.shape), item.parse)
}

pub(crate) const fn table(schema: &'static Schema) -> Format<Table> {
    Format::new(Shape::Table(schema), |_| Ok(Table))
}

pub(crate) const fn tables(schema: &'static Schema) -> Format<Table> {
    Format::new(Shape::Tables(schema), |_| Ok(Table))
}
