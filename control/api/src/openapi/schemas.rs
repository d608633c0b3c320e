//! The JSON schemas of request and response bodies.

use config::{Problem, Schema};
use daemon::Kind;
use schemars::generate::{Contract, SchemaSettings};
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

use crate::route::KINDS;
use crate::show::Topic;

/// The schemas that several operations share, by name.
pub(super) fn shared_schemas() -> Map<String, Value> {
    let view_schema = |topic: Topic| to_json(topic.schema(generator(Contract::Serialize)));
    let topics = Topic::ALL.map(|topic| (capitalise(topic.name()), view_schema(topic)));
    let objects = KINDS.map(|kind| (capitalise(&kind.to_string()), object_schema(kind.schema())));
    topics.into_iter().chain(objects).chain([("Refusal".to_owned(), error_schema())]).collect()
}

/// A `$ref` to the shared schema of a `show` topic or of a kind of object.
pub(super) fn schema_ref(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{}", capitalise(name)) })
}

/// The schema of a response body, in which keys with defaults are always present.
pub(super) fn response<T: JsonSchema>() -> Value {
    to_json(generator(Contract::Serialize).into_root_schema_for::<T>())
}

pub(super) fn request<T: JsonSchema>() -> Value {
    to_json(generator(Contract::Deserialize).into_root_schema_for::<T>())
}

pub(super) fn object_with_key(key: &str, value: Value) -> Value {
    json!({ "type": "object", "properties": { key: value }, "required": [key] })
}

pub(super) fn uint_schema() -> Value {
    json!({ "type": "integer", "minimum": 0 })
}

/// The schema of a JSON merge patch for a kind of object: every key is optional, and `null`
/// restores its default.
pub(super) fn patch_schema(kind: Kind) -> Value {
    let mut json = kind.schema().to_json();
    json["required"] = json!([]);
    for value in json["properties"].as_object_mut().into_iter().flat_map(Map::values_mut) {
        *value = json!({ "anyOf": [value.take(), { "type": "null" }] });
    }
    if kind == Kind::Service {
        let changes_schema =
            json!({ "type": "object", "description": "The backends to change, by name." });
        let variants = json["properties"]["backends"]["anyOf"].as_array_mut();
        variants.into_iter().for_each(|variants| variants.push(changes_schema.clone()));
    }
    json
}

fn error_schema() -> Value {
    json!({
        "type": "object",
        "properties": {
            "error": { "type": "string", "description": "The error message." },
            "problems": response::<Vec<Problem>>(),
        },
        "required": ["error", "problems"],
    })
}

/// The schema of an object in a response: its configuration keys and its origin.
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

fn generator(contract: Contract) -> SchemaGenerator {
    let mut settings = SchemaSettings::draft2020_12();
    settings.contract = contract;
    settings.meta_schema = None;
    settings.inline_subschemas = true;
    settings.into_generator()
}

fn to_json(mut schema: schemars::Schema) -> Value {
    // The title is the Rust type's name, which is not part of the API.
    schema.remove("title");
    schema.to_value()
}

fn capitalise(word: &str) -> String {
    let (first, rest) = word.split_at(1);
    first.to_uppercase() + rest
}
