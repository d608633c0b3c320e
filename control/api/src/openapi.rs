//! Generates the API's OpenAPI document. Schemas come from the Rust types and, for objects, from
//! the configuration's tables. A test makes every call and validates its response against the
//! document.

#[cfg(test)]
mod tests;

use cluster::ipam::allocator::Usage;
use cluster::{Backup, Recovered, Rotated};
use config::{Problem, Schema};
use daemon::hot_restart::Report;
use daemon::{Kind, Reloaded, SwarmServices, SwarmStatus};
use diagnostics::explain::{Explanation, Question};
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::cluster::{Appoint, Dismiss, Join, Leave, Pools, Token};
use super::cluster_maintenance::Recover;
use super::records::{Event, Put, Records};
use super::route::Stop;
use super::secrets::Secrets;
use super::swarm::{Address, Binding, Submitted, SwarmNetwork, Tasks};
use super::upgrade::Upgrade;
use crate::show::{self, Topic};

/// One method of one path.
struct Call {
    method: &'static str,
    path: String,
    summary: String,
    query: Vec<(&'static str, &'static str, Value)>,
    body: Option<Value>,
    /// The status and content type of a good answer, and its schema.
    answer: (u16, &'static str, Value),
    /// The statuses by which it is refused, beside those that every call has.
    refusals: &'static [u16],
}

const JSON: &str = "application/json";

const KINDS: [Kind; 5] = [Kind::Network, Kind::Endpoint, Kind::Peer, Kind::Remote, Kind::Service];

/// Error statuses of every call: bad request, forbidden, timeout and body too large.
const COMMON_ERRORS: &[u16] = &[400, 403, 408, 413];

/// The document, in version 3.1 of OpenAPI.
pub fn document() -> Value {
    let mut paths = Map::new();
    for call in calls() {
        paths.entry(&*call.path).or_insert_with(|| json!({}))[call.method] = call.to_json();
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
            "schemas": schemas(),
            "responses": { "Refused": {
                "description": "The request failed.",
                "content": { JSON: { "schema": { "$ref": "#/components/schemas/Refusal" } } },
            } },
        },
    })
}

fn calls() -> Vec<Call> {
    let topics = Topic::ALL.into_iter().map(shown);
    let objects = KINDS.into_iter().flat_map(of_kind);
    let others = [of_records(), of_cluster(), of_swarm(), of_process(), of_packets()];
    topics.chain(objects).chain(others.into_iter().flatten()).collect()
}

impl Call {
    /// One that answers with 200 and JSON.
    fn new(
        method: &'static str,
        path: impl Into<String>,
        summary: impl Into<String>,
        answer: Value,
    ) -> Self {
        Self {
            method,
            path: path.into(),
            summary: summary.into(),
            query: Vec::new(),
            body: None,
            answer: (200, JSON, answer),
            refusals: &[],
        }
    }

    fn to_json(&self) -> Value {
        let (status, kind, answer) = &self.answer;
        let mut responses = Map::new();
        let content = json!({ *kind: { "schema": answer } });
        responses
            .insert(status.to_string(), json!({ "description": "Success.", "content": content }));
        for status in COMMON_ERRORS.iter().chain(self.refusals) {
            let refused = json!({ "$ref": "#/components/responses/Refused" });
            responses.insert(status.to_string(), refused);
        }
        let mut json = json!({ "summary": self.summary, "responses": responses });
        json["operationId"] = self.identifier().into();
        let names =
            self.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let named = names.map(|name| {
            json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } })
        });
        let query = self.query.iter().map(|(name, meaning, schema)| {
            json!({ "name": name, "in": "query", "description": meaning, "schema": schema })
        });
        let parameters: Vec<Value> = named.chain(query).collect();
        if !parameters.is_empty() {
            json["parameters"] = parameters.into();
        }
        if let Some(body) = &self.body {
            json["requestBody"] = json!({ "content": { JSON: { "schema": body } } });
        }
        json
    }

    /// Such as `post_cluster_rotate_keys`.
    fn identifier(&self) -> String {
        let path = self.path.trim_start_matches("/v1/").replace(['/', '-'], "_");
        format!("{}_{}", self.method, path.replace(['{', '}'], ""))
    }
}

/// What answers have in common with others, by name.
fn schemas() -> Map<String, Value> {
    let topics = Topic::ALL.map(|topic| (type_name(topic.name()), view(topic)));
    let kinds = KINDS.map(|kind| (type_name(&kind.to_string()), in_force(table(kind).1)));
    topics.into_iter().chain(kinds).chain([("Refusal".to_owned(), refusal())]).collect()
}

/// What a topic shows.
fn view(topic: Topic) -> Value {
    match topic {
        Topic::Ports => schema::<show::ports::View>(),
        Topic::Networks => schema::<show::networks::View>(),
        Topic::Fdb => schema::<show::fdb::View>(),
        Topic::Neighbors => schema::<show::neighbors::View>(),
        Topic::Groups => schema::<show::groups::View>(),
        Topic::Rules => schema::<show::rules::View>(),
        Topic::Peers => schema::<show::peers::View>(),
        Topic::Sas => schema::<show::sas::View>(),
        Topic::Keys => schema::<show::keys::View>(),
        Topic::Cluster => schema::<show::cluster::View>(),
        Topic::Services => schema::<show::services::View>(),
        Topic::Connections => schema::<show::connections::View>(),
        Topic::Duplicates => schema::<show::duplicates::View>(),
        Topic::Flows => schema::<show::flows::View>(),
        Topic::Dns => schema::<show::dns::View>(),
        Topic::Drops => schema::<show::drops::View>(),
        Topic::Counters => schema::<show::counters::View>(),
        Topic::Workers => schema::<show::workers::View>(),
    }
}

fn shown(topic: Topic) -> Call {
    let name = topic.name();
    let summary = format!("Get the data of `heddle show {name}`.");
    let mut call = Call::new("get", format!("/v1/{name}"), summary, named(name));
    if matches!(
        topic,
        Topic::Fdb
            | Topic::Neighbors
            | Topic::Groups
            | Topic::Rules
            | Topic::Connections
            | Topic::Dns
            | Topic::Flows
    ) {
        call.query = vec![("limit", "Maximum number of rows. Default: 10000.", number(0))];
    }
    if topic == Topic::Workers {
        call.refusals = &[500];
    }
    call
}

/// Where objects of a kind are, and what they are made of.
fn table(kind: Kind) -> (&'static str, &'static Schema) {
    match kind {
        Kind::Network => ("networks", &config::NETWORK),
        Kind::Endpoint => ("endpoints", &config::PORT),
        Kind::Peer => ("peers", &config::PEER),
        Kind::Remote => ("remotes", &config::REMOTE),
        Kind::Service => ("services", &config::SERVICE),
    }
}

/// How objects of a kind are made, looked at, changed and removed.
fn of_kind(kind: Kind) -> Vec<Call> {
    let (path, table) = table(kind);
    let (all, one) = (format!("/v1/{path}"), format!("/v1/{path}/{{name}}"));
    let answer = named(&kind.to_string());
    let mut made = table.to_json();
    if kind == Kind::Remote {
        // By which it is found again.
        made["required"].as_array_mut().into_iter().for_each(|needed| needed.push("name".into()));
    }
    let mut calls = vec![
        Call {
            body: Some(made),
            answer: (201, JSON, answer.clone()),
            refusals: &[409, 422, 500, 503],
            ..Call::new("post", &*all, format!("Create a persistent {kind}."), Value::Null)
        },
        Call {
            refusals: &[404],
            ..Call::new("get", &*one, format!("Get one {kind}, with defaults."), answer.clone())
        },
        Call {
            body: Some(patch(kind, table)),
            refusals: &[404, 409, 422, 500, 503],
            ..Call::new("patch", &*one, format!("Update one {kind} (RFC 7396)."), answer)
        },
        Call {
            refusals: &[404, 409, 500, 503],
            ..Call::new("delete", &*one, format!("Remove one {kind}."), nothing())
        },
    ];
    // Others are listed under a topic of the same name.
    let listed = match kind {
        Kind::Endpoint => Some(Topic::Ports),
        Kind::Remote => Some(Topic::Neighbors),
        _ => None,
    };
    calls.extend(listed.map(|topic| Call { path: all, ..shown(topic) }));
    calls
}

fn of_records() -> Vec<Call> {
    let table = "/v1/networks/{name}/records/{table}";
    let record = format!("{table}/{{key}}");
    let watch = "Stream the records and then their changes, one event per line.";
    let listed = json!({ "anyOf": [schema::<Records>(), schema::<Event>()] });
    vec![
        Call {
            query: vec![("watch", watch, json!({ "type": "boolean" }))],
            refusals: &[404, 409, 422],
            ..Call::new("get", table, "List a table of plugin data, from all live hosts.", listed)
        },
        Call {
            body: Some(taken::<Put>()),
            refusals: &[404, 409, 422, 500],
            ..Call::new("put", &*record, "Put a record that this host owns.", nothing())
        },
        Call {
            refusals: &[404, 500],
            ..Call::new("delete", &*record, "Delete a record that this host owns.", nothing())
        },
    ]
}

fn of_cluster() -> Vec<Call> {
    let order = |action: &str, summary: &str, body: Option<Value>| Call {
        body,
        refusals: &[404, 409, 500],
        ..Call::new("post", format!("/v1/cluster/{action}"), summary, nothing())
    };
    let token = object("token", json!({ "type": "string" }));
    let usage = object("usage", schema::<Vec<Usage>>());
    vec![
        order("init", "Create a cluster with this host as its first manager.", None),
        order("join", "Join a cluster with a token.", Some(taken::<Join>())),
        order("leave", "Leave the cluster.", Some(taken::<Leave>())),
        Call {
            answer: (200, JSON, token),
            ..order("token", "Get or rotate a role's join token.", Some(taken::<Token>()))
        },
        order("appoint", "Promote or demote a host.", Some(taken::<Appoint>())),
        order("dismiss", "Remove a host that is permanently gone.", Some(taken::<Dismiss>())),
        order("rotate-keys", "Rotate the gossip encryption keys.", None),
        Call {
            answer: (200, JSON, schema::<Backup>()),
            ..order("backup", "Get the managers' replicated state, with the CA's key.", None)
        },
        Call {
            answer: (200, JSON, schema::<Recovered>()),
            ..order(
                "recover",
                "Become the only manager after a lost quorum.",
                Some(taken::<Recover>()),
            )
        },
        Call {
            method: "get",
            answer: (200, JSON, schema::<doctor::Node>()),
            ..order("health", "Examine this host's membership, for `heddle doctor`.", None)
        },
        Call {
            answer: (200, JSON, schema::<Rotated>()),
            ..order("rotate-ca", "Replace the cluster's CA and its join tokens.", None)
        },
        order("pools", "Set the subnet pools for new networks.", Some(taken::<Pools>())),
        Call {
            method: "get",
            answer: (200, JSON, usage),
            ..order("pools", "Get the usage of the cluster's pools.", None)
        },
    ]
}

fn of_swarm() -> Vec<Call> {
    let put = |part: &str, summary: &str, body: Value, answer: Value| Call {
        body: Some(body),
        refusals: &[409, 500, 503],
        ..Call::new("put", format!("/v1/swarm/{part}"), summary, answer)
    };
    let status = "Get what the cluster has recorded about Docker swarms.";
    let services = "Make the cluster's services match those of a swarm.";
    vec![
        Call::new("get", "/v1/swarm", status, schema::<SwarmStatus>()),
        put("services", services, taken::<SwarmServices>(), schema::<Submitted>()),
        put("tasks", "Replace the swarm tasks of this host.", taken::<Tasks>(), nothing()),
        put(
            "network",
            "Report a network whose addresses the swarm assigns.",
            taken::<SwarmNetwork>(),
            nothing(),
        ),
        put("nodes", "Record a member's swarm node. Requires root.", taken::<Binding>(), nothing()),
        put("address", "Set the address that the swarm advertises.", taken::<Address>(), nothing()),
    ]
}

fn of_process() -> Vec<Call> {
    let detach = object("detach", json!({ "type": "boolean" }));
    vec![
        Call {
            refusals: &[409, 422, 500],
            ..Call::new(
                "post",
                "/v1/reload",
                "Reload the configuration file.",
                schema::<Reloaded>(),
            )
        },
        Call {
            body: Some(taken::<Stop>()),
            answer: (202, JSON, detach),
            ..Call::new(
                "post",
                "/v1/stop",
                "Stop the daemon; with `detach`, also remove its devices.",
                Value::Null,
            )
        },
        Call {
            body: Some(taken::<Upgrade>()),
            refusals: &[409],
            ..Call::new(
                "post",
                "/v1/upgrade",
                "Replace the daemon with a new process without packet loss. Requires root.",
                schema::<Report>(),
            )
        },
        Call::new(
            "get",
            "/v1/secrets",
            "Get the keys of all security associations. Requires root.",
            schema::<Secrets>(),
        ),
        Call {
            refusals: &[500],
            ..Call::new(
                "get",
                "/v1/doctor",
                "Get what heddle needs from its host.",
                schema::<crate::DoctorInput>(),
            )
        },
        Call::new(
            "post",
            "/v1/doctor",
            "Probe the VXLAN and ESP paths to all peers.",
            schema::<crate::ProbedPaths>(),
        ),
    ]
}

/// What goes on for as long as the client listens.
fn of_packets() -> Vec<Call> {
    let text = || json!({ "type": "string" });
    let filter = || ("filter", "Conditions that must all match, as for `heddle trace`.", text());
    let count = || ("count", "Stop after this many packets.", number(0));
    let line = json!({
        "type": "object",
        "description": "One packet per line.",
        "properties": {
            "worker": number(0),
            "steps": { "type": "array", "items": object("step", text()) },
            "text": text(),
        },
        "required": ["worker", "steps", "text"],
    });
    vec![
        Call {
            body: Some(taken::<Question>()),
            refusals: &[422, 500],
            ..Call::new(
                "post",
                "/v1/explain",
                "Simulate a packet without sending it.",
                schema::<Explanation>(),
            )
        },
        Call {
            query: vec![filter(), count()],
            answer: (200, "application/x-ndjson", line),
            refusals: &[409, 500],
            ..Call::new("get", "/v1/trace", "Trace packets. One client at a time.", Value::Null)
        },
        Call {
            query: vec![
                ("port", "A port's name, or `all`.", text()),
                filter(),
                count(),
                ("snaplen", "Maximum bytes per frame.", number(0)),
                ("buffer", "Capture buffer size per worker, in bytes.", number(0)),
            ],
            answer: (200, "application/x-pcapng", json!({})),
            refusals: &[409, 500],
            ..Call::new("get", "/v1/capture", "Capture frames. One client at a time.", Value::Null)
        },
        Call {
            refusals: &[404],
            ..Call::new("delete", "/v1/capture", "End the running capture cleanly.", nothing())
        },
    ]
}

/// What [`schemas`] has for a topic or kind.
fn named(word: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{}", type_name(word)) })
}

/// A word as types are called.
fn type_name(word: &str) -> String {
    let (first, rest) = word.split_at(1);
    first.to_uppercase() + rest
}

/// What heddle says: every key is there.
fn schema<T: JsonSchema>() -> Value {
    described::<T>(SchemaSettings::draft2020_12().for_serialize())
}

/// What heddle takes.
fn taken<T: JsonSchema>() -> Value {
    described::<T>(SchemaSettings::draft2020_12())
}

fn described<T: JsonSchema>(settings: SchemaSettings) -> Value {
    let settings = settings.with(|settings| {
        settings.meta_schema = None;
        settings.inline_subschemas = true;
    });
    let mut schema = settings.into_generator().into_root_schema_for::<T>();
    // The name of a type of ours.
    schema.remove("title");
    schema.to_value()
}

/// An object as it is shown: with all that it has, and whom it belongs to.
fn in_force(table: &Schema) -> Value {
    let mut json = table.to_json();
    json["properties"]["origin"] = json!({
        "enum": ["file", "api", "cluster"],
        "description": "Where it is defined: the configuration file, the API, or the cluster.",
    });
    json["required"] = json!(["origin"]);
    json["additionalProperties"] = true.into();
    json
}

/// Some keys of a table, of which `null` gives one its default again.
fn patch(kind: Kind, table: &Schema) -> Value {
    let mut json = table.to_json();
    json["required"] = json!([]);
    for value in json["properties"].as_object_mut().into_iter().flat_map(Map::values_mut) {
        *value = json!({ "anyOf": [value.take(), { "type": "null" }] });
    }
    if kind == Kind::Service {
        let changes =
            json!({ "type": "object", "description": "The backends to change, by name." });
        let all = json["properties"]["backends"]["anyOf"].as_array_mut();
        all.into_iter().for_each(|all| all.push(changes.clone()));
    }
    json
}

fn refusal() -> Value {
    json!({
        "type": "object",
        "properties": {
            "error": { "type": "string", "description": "The error message." },
            "problems": schema::<Vec<Problem>>(),
        },
        "required": ["error", "problems"],
    })
}

fn object(key: &str, value: Value) -> Value {
    json!({ "type": "object", "properties": { key: value }, "required": [key] })
}

fn nothing() -> Value {
    json!({ "type": "object", "maxProperties": 0 })
}

fn number(least: u64) -> Value {
    json!({ "type": "integer", "minimum": least })
}
