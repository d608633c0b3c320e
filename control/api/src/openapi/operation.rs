//! A builder for one OpenAPI operation: a method of a path.

use serde_json::{Map, Value, json};

pub(super) const JSON: &str = "application/json";

/// Error statuses of every operation: bad request, forbidden, timeout and body too large.
const COMMON_ERRORS: &[u16] = &[400, 403, 408, 413];

pub(super) struct Operation {
    pub(super) method: &'static str,
    pub(super) path: String,
    summary: String,
    query: Vec<Value>,
    body: Option<Value>,
    success_status: u16,
    content_type: &'static str,
    response: Value,
    /// The error statuses in addition to `COMMON_ERRORS`.
    errors: &'static [u16],
}

impl Operation {
    /// An operation without a body, which responds with status 200 and an empty JSON object.
    pub(super) fn new(method: &'static str, path: &str, summary: &str) -> Self {
        Self {
            method,
            path: path.to_owned(),
            summary: summary.to_owned(),
            query: Vec::new(),
            body: None,
            success_status: 200,
            content_type: JSON,
            response: json!({ "type": "object", "maxProperties": 0 }),
            errors: &[],
        }
    }

    pub(super) fn query(mut self, name: &str, description: &str, schema: Value) -> Self {
        self.query.push(
            json!({ "name": name, "in": "query", "description": description, "schema": schema }),
        );
        self
    }

    pub(super) fn body(self, schema: Value) -> Self {
        Self { body: Some(schema), ..self }
    }

    pub(super) fn returns(self, response: Value) -> Self {
        Self { response, ..self }
    }

    pub(super) fn streams(self, content_type: &'static str, response: Value) -> Self {
        Self { content_type, response, ..self }
    }

    pub(super) fn status(self, success_status: u16) -> Self {
        Self { success_status, ..self }
    }

    pub(super) fn errors(self, errors: &'static [u16]) -> Self {
        Self { errors, ..self }
    }

    pub(super) fn to_json(&self) -> Value {
        let content = json!({ self.content_type: { "schema": self.response } });
        let success =
            (&self.success_status, json!({ "description": "Success.", "content": content }));
        let error = |status| (status, json!({ "$ref": "#/components/responses/Refused" }));
        let responses = COMMON_ERRORS.iter().chain(self.errors).map(error).chain([success]);
        let responses: Map<_, _> =
            responses.map(|(status, response)| (status.to_string(), response)).collect();
        let mut json =
            json!({ "operationId": self.id(), "summary": self.summary, "responses": responses });
        let names =
            self.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let in_path = names.map(|name| {
            json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } })
        });
        let parameters: Vec<Value> = in_path.chain(self.query.iter().cloned()).collect();
        if !parameters.is_empty() {
            json["parameters"] = parameters.into();
        }
        if let Some(body) = &self.body {
            json["requestBody"] = json!({ "content": { JSON: { "schema": body } } });
        }
        json
    }

    /// The operation ID, such as `post_cluster_rotate_keys`.
    fn id(&self) -> String {
        let path = self.path.trim_start_matches("/v1/").replace(['/', '-'], "_");
        format!("{}_{}", self.method, path.replace(['{', '}'], ""))
    }
}
