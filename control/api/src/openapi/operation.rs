//! A builder for one OpenAPI operation, which describes one HTTP method on one path.

use serde_json::{Map, Value, json};

pub(super) const JSON_TYPE: &str = "application/json";

/// Error statuses of every operation: bad request, forbidden, timeout and body too large.
const COMMON_ERRORS: &[u16] = &[400, 403, 408, 413];

pub(super) struct Operation {
    pub(super) method: &'static str,
    pub(super) path: String,
    summary: String,
    query_params: Vec<Value>,
    body_schema: Option<Value>,
    success_status: u16,
    content_type: &'static str,
    response_schema: Value,
    /// The error statuses in addition to `COMMON_ERRORS`.
    error_statuses: &'static [u16],
}

impl Operation {
    /// An operation without a body, which responds with status 200 and an empty JSON object.
    pub(super) fn new(method: &'static str, path: &str, summary: &str) -> Self {
        Self {
            method,
            path: path.to_owned(),
            summary: summary.to_owned(),
            query_params: Vec::new(),
            body_schema: None,
            success_status: 200,
            content_type: JSON_TYPE,
            response_schema: json!({ "type": "object", "maxProperties": 0 }),
            error_statuses: &[],
        }
    }

    pub(super) fn query(mut self, name: &str, description: &str, schema: Value) -> Self {
        self.query_params.push(
            json!({ "name": name, "in": "query", "description": description, "schema": schema }),
        );
        self
    }

    pub(super) fn body(self, schema: Value) -> Self {
        Self { body_schema: Some(schema), ..self }
    }

    pub(super) fn returns(self, response_schema: Value) -> Self {
        Self { response_schema, ..self }
    }

    pub(super) fn streams(self, content_type: &'static str, response_schema: Value) -> Self {
        Self { content_type, response_schema, ..self }
    }

    pub(super) fn with_status(self, success_status: u16) -> Self {
        Self { success_status, ..self }
    }

    pub(super) fn errors(self, error_statuses: &'static [u16]) -> Self {
        Self { error_statuses, ..self }
    }

    pub(super) fn to_json(&self) -> Value {
        let content = json!({ self.content_type: { "schema": self.response_schema } });
        let success =
            (&self.success_status, json!({ "description": "Success.", "content": content }));
        let error_response = |status| (status, json!({ "$ref": "#/components/responses/Refused" }));
        let responses =
            COMMON_ERRORS.iter().chain(self.error_statuses).map(error_response).chain([success]);
        let responses: Map<_, _> =
            responses.map(|(status, response)| (status.to_string(), response)).collect();
        let mut json =
            json!({ "operationId": self.id(), "summary": self.summary, "responses": responses });
        let param_names =
            self.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let path_params = param_names.map(|name| {
            json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } })
        });
        let parameters: Vec<Value> = path_params.chain(self.query_params.iter().cloned()).collect();
        if !parameters.is_empty() {
            json["parameters"] = parameters.into();
        }
        if let Some(body) = &self.body_schema {
            json["requestBody"] = json!({ "content": { JSON_TYPE: { "schema": body } } });
        }
        json
    }

    /// The operation ID, such as `post_cluster_rotate_keys`.
    fn id(&self) -> String {
        let path = self.path.trim_start_matches("/v1/").replace(['/', '-'], "_");
        format!("{}_{}", self.method, path.replace(['{', '}'], ""))
    }
}
