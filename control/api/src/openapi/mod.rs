//! Generates the API's OpenAPI document. Schemas come from the Rust types and, for objects, from
//! the configuration's tables. A test makes every call and validates its response against the
//! document.

mod operation;
mod routes;
mod schemas;
#[cfg(test)]
mod tests;

use serde_json::{Map, Value, json};

use self::operation::JSON_TYPE;

/// Generates the OpenAPI 3.1 document.
pub fn document() -> Value {
    let mut paths = Map::new();
    for operation in routes::all_operations() {
        paths.entry(&*operation.path).or_insert_with(|| json!({}))[operation.method] =
            operation.to_json();
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "heddle",
            "version": "1",
            "summary": "Inspect and control a running heddle daemon.",
            "description": "HTTP/1.1 on the Unix socket set by `api` in [host], one request \
                per connection. Response keys are stable; later versions only add keys.",
            "license": { "name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0" },
        },
        "servers": [{ "url": "http://heddle", "description": "The host name is ignored." }],
        "paths": paths,
        "components": {
            "schemas": schemas::shared_schemas(),
            "responses": { "Refused": {
                "description": "The request failed.",
                "content": { JSON_TYPE: { "schema": { "$ref": "#/components/schemas/Refusal" } } },
            } },
        },
    })
}
