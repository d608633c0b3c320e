//! The JSON schemas of request and response bodies.

use config::{Problem, Schema};
use daemon::Kind;
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use crate::route::KINDS;
use crate::show::{self, Topic};

/// The schemas that several operations share, by name.
pub(super) fn components() -> Map<String, Value> {
    let topics = Topic::ALL.map(|topic| (capitalise(topic.name()), view_schema(topic)));
    let kinds = KINDS.map(|kind| (capitalise(&kind.to_string()), object_schema(kind.schema())));
    topics.into_iter().chain(kinds).chain([("Refusal".to_owned(), error_body())]).collect()
}

/// A reference to the component of a topic or a kind of object.
pub(super) fn component(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{}", capitalise(name)) })
}

/// The schema of a response body, in which keys with defaults are always present.
pub(super) fn response<T: JsonSchema>() -> Value {
    generate::<T>(SchemaSettings::draft2020_12().for_serialize())
}

pub(super) fn request<T: JsonSchema>() -> Value {
    generate::<T>(SchemaSettings::draft2020_12())
}

pub(super) fn object(key: &str, value: Value) -> Value {
    json!({ "type": "object", "properties": { key: value }, "required": [key] })
}

pub(super) fn unsigned() -> Value {
    json!({ "type": "integer", "minimum": 0 })
}

/// A merge patch of an object: every key is optional, and `null` restores its default.
pub(super) fn patch(kind: Kind) -> Value {
    let mut json = kind.schema().to_json();
    json["required"] = json!([]);
    for value in json["properties"].as_object_mut().into_iter().flat_map(Map::values_mut) {
        *value = json!({ "anyOf": [value.take(), { "type": "null" }] });
    }
    if kind == Kind::Service {
        let changes =
            json!({ "type": "object", "description": "The backends to change, by name." });
        let variants = json["properties"]["backends"]["anyOf"].as_array_mut();
        variants.into_iter().for_each(|variants| variants.push(changes.clone()));
    }
    json
}

fn error_body() -> Value {
    json!({
        "type": "object",
        "properties": {
            "error": { "type": "string", "description": "The error message." },
            "problems": response::<Vec<Problem>>(),
        },
        "required": ["error", "problems"],
    })
}

/// An object in a response: its keys and its origin.
fn object_schema(table: &Schema) -> Value {
    let mut json = table.to_json();
    json["properties"]["origin"] = json!({
        "enum": ["file", "api", "cluster"],
        "description": "Where it is defined: the configuration file, the API, or the cluster.",
    });
    json["required"] = json!(["origin"]);
    json["additionalProperties"] = true.into();
    json
}

fn view_schema(topic: Topic) -> Value {
    match topic {
        Topic::Ports => response::<show::ports::View>(),
        Topic::Networks => response::<show::networks::View>(),
        Topic::Fdb => response::<show::fdb::View>(),
        Topic::Neighbors => response::<show::neighbors::View>(),
        Topic::Groups => response::<show::groups::View>(),
        Topic::Rules => response::<show::rules::View>(),
        Topic::Peers => response::<show::peers::View>(),
        Topic::Sas => response::<show::sas::View>(),
        Topic::Keys => response::<show::keys::View>(),
        Topic::Cluster => response::<show::cluster::View>(),
        Topic::Services => response::<show::services::View>(),
        Topic::Connections => response::<show::connections::View>(),
        Topic::Duplicates => response::<show::duplicates::View>(),
        Topic::Flows => response::<show::flows::View>(),
        Topic::Dns => response::<show::dns::View>(),
        Topic::Drops => response::<show::drops::View>(),
        Topic::Counters => response::<show::counters::View>(),
        Topic::Workers => response::<show::workers::View>(),
    }
}

fn generate<T: JsonSchema>(settings: SchemaSettings) -> Value {
    let settings = settings.with(|settings| {
        settings.meta_schema = None;
        settings.inline_subschemas = true;
    });
    let mut schema = settings.into_generator().into_root_schema_for::<T>();
    // The title is the Rust type's name, which is not part of the API.
    schema.remove("title");
    schema.to_value()
}

fn capitalise(word: &str) -> String {
    let (first, rest) = word.split_at(1);
    first.to_uppercase() + rest
}
