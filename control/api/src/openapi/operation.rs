//! A builder for one OpenAPI operation, which describes one HTTP method on one path.

use serde_json::{Value, json};

pub(super) const JSON_TYPE: &str = "application/json";

/// Error statuses of every operation: bad request, forbidden, timeout and body too large.
const COMMON_ERRORS: &[u16] = &[400, 403, 408, 413];

pub(super) struct Operation {
    pub(super) method: &'static str,
    pub(super) path: String,
    pub(super) json: Value,
}

impl Operation {
    /// An operation without a body, which responds with status 200 and an empty JSON object.
    pub(super) fn new(method: &'static str, path: &str, summary: &str) -> Self {
        let id = path.trim_start_matches("/v1/").replace(['/', '-'], "_").replace(['{', '}'], "");
        let json = json!({ "operationId": format!("{method}_{id}"), "summary": summary });
        let mut operation = Self { method, path: path.to_owned(), json };
        for name in path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}')) {
            let schema = json!({ "type": "string" });
            operation = operation.parameter(
                json!({ "name": name, "in": "path", "required": true, "schema": schema }),
            );
        }
        operation.errors(COMMON_ERRORS).returns(json!({ "type": "object", "maxProperties": 0 }))
    }

    pub(super) fn query(self, name: &str, help: &str, schema: Value) -> Self {
        self.parameter(
            json!({ "name": name, "in": "query", "description": help, "schema": schema }),
        )
    }

    fn parameter(mut self, parameter: Value) -> Self {
        match &mut self.json["parameters"] {
            Value::Array(parameters) => parameters.push(parameter),
            absent => *absent = json!([parameter]),
        }
        self
    }

    pub(super) fn body(mut self, schema: Value) -> Self {
        self.json["requestBody"] = json!({ "content": { JSON_TYPE: { "schema": schema } } });
        self
    }

    pub(super) fn returns(self, schema: Value) -> Self {
        self.responds("200", JSON_TYPE, schema)
    }

    /// Replaces the default response for success.
    pub(super) fn responds(mut self, status: &str, content_type: &str, schema: Value) -> Self {
        if let Value::Object(responses) = &mut self.json["responses"] {
            responses.remove("200");
        }
        let content = json!({ content_type: { "schema": schema } });
        self.json["responses"][status] = json!({ "description": "Success.", "content": content });
        self
    }

    pub(super) fn errors(mut self, statuses: &[u16]) -> Self {
        for status in statuses.iter().map(u16::to_string) {
            self.json["responses"][status] = json!({ "$ref": "#/components/responses/Refused" });
        }
        self
    }
}
