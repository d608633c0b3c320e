//! The OpenAPI description of every API route.

use cluster::ipam::allocator::Usage;
use cluster::{Backup, Recovered, Rotated};
use daemon::hot_restart::Report;
use daemon::{Kind, Reloaded, SwarmServices, SwarmStatus};
use diagnostics::explain::{Explanation, Question};
use serde_json::{Value, json};

use super::operation::Operation;
use super::schemas::{object_with_key, patch_schema, request, response, schema_ref, uint_schema};
use crate::cluster::{HostRemoval, Join, Leave, Pools, Recover, RoleChange, SettingsChange, Token};
use crate::doctor::{DoctorInput, ProbedPaths};
use crate::records::{Event, Put, Records};
use crate::response::NDJSON_TYPE;
use crate::route::{Drain, KINDS, Stop, segment_and_topic};
use crate::secrets::Secrets;
use crate::show::Topic;
use crate::swarm::{
    Address, Binding, DataPath, Managers, Problems, SubmitResult, SwarmNetwork, Tasks,
};
use crate::upgrade::Upgrade;

pub(super) fn all_operations() -> impl Iterator<Item = Operation> {
    let topics =
        Topic::ALL.into_iter().map(|topic| show_route(topic, &format!("/v1/{}", topic.name())));
    let route_groups = [
        records_routes(),
        cluster_routes(),
        swarm_routes(),
        process_routes(),
        diagnostics_routes(),
        observe_routes(),
    ];
    topics
        .chain(KINDS.into_iter().flat_map(object_routes))
        .chain(route_groups.into_iter().flatten())
}

fn show_route(topic: Topic, path: &str) -> Operation {
    let summary = format!("Get the data of `heddle show {}`.", topic.name());
    let names_help = "Replace generated names: `containers` those of endpoints, and `user` also those of networks.";
    let operation = Operation::new("get", path, &summary)
        .query("names", names_help, json!({ "enum": ["containers", "user"] }))
        .returns(schema_ref(topic.name()));
    match topic {
        Topic::Fdb
        | Topic::Neighbors
        | Topic::Groups
        | Topic::Rules
        | Topic::Connections
        | Topic::Dns
        | Topic::Flows => {
            operation.query("limit", "Maximum number of rows. Default: 10000.", uint_schema())
        }
        Topic::Workers => operation.errors(&[500]),
        _ => operation,
    }
}

fn object_routes(kind: Kind) -> Vec<Operation> {
    let (segment, topic) = segment_and_topic(kind);
    let list_path = format!("/v1/{segment}");
    let item_path = format!("/v1/{segment}/{{name}}");
    let object_schema = || schema_ref(&kind.to_string());
    let mut create_schema = kind.schema().to_json();
    // The API addresses a remote endpoint by name, so its schema must require `name`.
    if let (Kind::Remote, Some(required)) = (kind, create_schema["required"].as_array_mut()) {
        required.push("name".into());
    }
    let mut operations = vec![
        Operation::new("post", &list_path, &format!("Create a persistent {kind}."))
            .body(create_schema)
            .with_status(201)
            .returns(object_schema())
            .errors(&[409, 422, 500, 503]),
        Operation::new("get", &item_path, &format!("Get one {kind}, with defaults."))
            .returns(object_schema())
            .errors(&[404]),
        Operation::new("patch", &item_path, &format!("Update one {kind} (RFC 7396)."))
            .body(patch_schema(kind))
            .returns(object_schema())
            .errors(&[404, 409, 422, 500, 503]),
        Operation::new("delete", &item_path, &format!("Remove one {kind}."))
            .errors(&[404, 409, 500, 503]),
    ];
    // Add a list route only if no `show` topic already serves that path.
    if topic.name() != segment {
        operations.push(show_route(topic, &list_path));
    }
    operations
}

fn records_routes() -> Vec<Operation> {
    let table_path = "/v1/networks/{name}/records/{table}";
    let record_path = &format!("{table_path}/{{key}}");
    let watch_summary = "Stream the records and then their changes, one event per line.";
    vec![
        Operation::new("get", table_path, "List a table of plugin data, from all live hosts.")
            .query("watch", watch_summary, json!({ "type": "boolean" }))
            .returns(json!({ "anyOf": [response::<Records>(), response::<Event>()] }))
            .errors(&[404, 409, 422]),
        Operation::new("put", record_path, "Put a record that this host owns.")
            .body(request::<Put>())
            .errors(&[404, 409, 422, 500]),
        Operation::new("delete", record_path, "Delete a record that this host owns.")
            .errors(&[404, 500]),
    ]
}

fn cluster_routes() -> Vec<Operation> {
    let cluster_route = |method, action: &str, summary: &str| {
        Operation::new(method, &format!("/v1/cluster/{action}"), summary).errors(&[404, 409, 500])
    };
    let post = |action, summary| cluster_route("post", action, summary);
    vec![
        post("init", "Create a cluster with this host as its first manager."),
        post("join", "Join a cluster with a token.").body(request::<Join>()),
        post("leave", "Leave the cluster.").body(request::<Leave>()),
        post("token", "Get or rotate a role's join token.")
            .body(request::<Token>())
            .returns(object_with_key("token", json!({ "type": "string" }))),
        post("appoint", "Promote or demote a host.").body(request::<RoleChange>()),
        post("dismiss", "Remove a host that is permanently gone.").body(request::<HostRemoval>()),
        post("rotate-keys", "Rotate the gossip encryption keys."),
        post("backup", "Get the managers' replicated state, with the CA's key.")
            .returns(response::<Backup>()),
        post("recover", "Become the only manager after a lost quorum.")
            .body(request::<Recover>())
            .returns(response::<Recovered>()),
        post("rotate-ca", "Replace the cluster's CA and its join tokens.")
            .returns(response::<Rotated>()),
        post("pools", "Set the subnet pools for new networks.").body(request::<Pools>()),
        cluster_route("get", "pools", "Get the usage of the cluster's pools.")
            .returns(object_with_key("usage", response::<Vec<Usage>>())),
        post("settings", "Change the cluster's settings.")
            .body(request::<SettingsChange>())
            .errors(&[404, 409, 500, 503]),
        cluster_route("get", "settings", "Get the cluster's settings.")
            .returns(response::<crate::cluster::Settings>()),
        cluster_route("get", "health", "Examine this host's membership, for `heddle doctor`.")
            .returns(response::<doctor::Node>()),
    ]
}

fn swarm_routes() -> Vec<Operation> {
    let put = |resource: &str, summary: &str| {
        Operation::new("put", &format!("/v1/swarm/{resource}"), summary).errors(&[409, 500, 503])
    };
    let status_summary = "Get what the cluster has recorded about Docker swarms.";
    vec![
        Operation::new("get", "/v1/swarm", status_summary).returns(response::<SwarmStatus>()),
        Operation::new(
            "get",
            "/v1/swarm/services",
            "Get how the cluster defines swarms' services.",
        )
        .returns(response::<daemon::SwarmDefinitions>()),
        put("problems", "Replace what `heddle doctor` reports about the swarm.")
            .body(request::<Problems>()),
        put("services", "Make the cluster's services match those of a swarm.")
            .body(request::<SwarmServices>())
            .returns(response::<SubmitResult>()),
        put("plugin", "Report an attempt to install the plugin.")
            .body(request::<crate::swarm::PluginResult>()),
        put("tasks", "Replace the swarm tasks of this host.").body(request::<Tasks>()),
        put("network", "Report a network whose addresses the swarm assigns.")
            .body(request::<SwarmNetwork>()),
        put("nodes", "Record a member's swarm node. Requires root.").body(request::<Binding>()),
        put("drained", "Replace the swarm nodes whose hosts are drained.")
            .body(request::<crate::swarm::Drained>()),
        put("leaving", "Give up this host's floating addresses, or allow them again.")
            .body(request::<crate::swarm::Leaving>()),
        put("address", "Set the address that the swarm advertises.").body(request::<Address>()),
        put("data-path", "Set the swarm's data path, which the underlay follows.")
            .body(request::<DataPath>()),
        put("managers", "Set further addresses at which to look for the cluster's managers.")
            .body(request::<Managers>()),
    ]
}

fn process_routes() -> Vec<Operation> {
    let stop_summary = "Stop the daemon; with `detach`, also remove its devices.";
    let upgrade_summary =
        "Replace the daemon with a new process without packet loss. Requires root.";
    let secrets_summary = "Get the keys of all security associations. Requires root.";
    let check_summary = "Check that a new endpoint would get its addresses in a network.";
    vec![
        Operation::new("post", "/v1/networks/{name}/check-addresses", check_summary)
            .errors(&[404, 409, 503]),
        Operation::new("post", "/v1/reload", "Reload the configuration file.")
            .returns(response::<Reloaded>())
            .errors(&[400, 409, 422, 500]),
        Operation::new("get", "/v1/reload/preview", "Get what a reload would change.")
            .returns(response::<Reloaded>())
            .errors(&[409, 422, 500]),
        Operation::new(
            "post",
            "/v1/reload/trial",
            "Reload, and roll back unless confirmed in time.",
        )
        .body(request::<crate::reload::Trial>())
        .returns(response::<Reloaded>())
        .errors(&[409, 422, 500]),
        Operation::new("post", "/v1/reload/confirm", "Keep the reload that awaits a confirmation.")
            .errors(&[409, 500]),
        Operation::new(
            "get",
            "/v1/drain",
            "Get what this host serves of the addresses that can move.",
        )
        .returns(response::<daemon::DrainProgress>()),
        Operation::new("put", "/v1/drain", "Take this host out of service, or return it.")
            .body(request::<Drain>())
            .returns(response::<daemon::DrainProgress>())
            .errors(&[500]),
        Operation::new("post", "/v1/stop", stop_summary)
            .body(request::<Stop>())
            .with_status(202)
            .returns(object_with_key("detach", json!({ "type": "boolean" }))),
        Operation::new("post", "/v1/upgrade", upgrade_summary)
            .body(request::<Upgrade>())
            .returns(response::<Report>())
            .errors(&[409]),
        Operation::new("get", "/v1/export", "Get the running configuration as a file.")
            .returns(response::<daemon::Export>()),
        Operation::new("get", "/v1/service-names", "List the names of the services.")
            .returns(response::<Vec<String>>()),
        Operation::new("get", "/v1/status", "Get a summary of this host.")
            .returns(response::<crate::status::Status>()),
        Operation::new("get", "/v1/names", "Get the users' names for endpoints and networks.")
            .returns(response::<diagnostics::containers::Labels>()),
        Operation::new("put", "/v1/names", "Replace Docker's names for networks.")
            .body(request::<crate::names::NetworkNames>()),
        Operation::new("put", "/v1/unenforced-rules", "Report rules that have not reached heddle.")
            .body(request::<crate::unenforced_rules::UnenforcedRules>()),
        Operation::new("get", "/v1/secrets", secrets_summary).returns(response::<Secrets>()),
        Operation::new("get", "/v1/doctor", "Get what heddle needs from its host.")
            .returns(response::<DoctorInput>())
            .errors(&[500]),
        Operation::new("post", "/v1/doctor", "Probe the VXLAN and ESP paths to all peers.")
            .returns(response::<ProbedPaths>()),
    ]
}

fn text() -> Value {
    json!({ "type": "string" })
}

fn observe_routes() -> Vec<Operation> {
    let with_filter = |path, summary| {
        Operation::new("get", path, summary)
            .query("project", "A Compose project or a stack.", text())
            .query("name", "A container, a service or an endpoint.", text())
            .query(
                "network",
                "A network's name in its container engine, or else in heddle.",
                text(),
            )
    };
    vec![
        with_filter("/v1/observe", "Get recent connections, and follow new ones.")
            .query("port", "The responder's port.", uint_schema())
            .query("denied", "Leave out what is allowed.", json!({ "type": "boolean" }))
            .query(
                "seconds",
                "How long to follow. Default: until the client leaves.",
                uint_schema(),
            )
            .streams(NDJSON_TYPE, response::<diagnostics::connections::LogLine>()),
        with_filter("/v1/observe/summary", "Get the totals of the logged connections.")
            .query("since", "Leave out what is older than this many seconds.", uint_schema())
            .returns(response::<switch::access::log::Summary>()),
    ]
}

fn diagnostics_routes() -> Vec<Operation> {
    let with_filter = |operation: Operation| {
        operation
            .query("filter", "Conditions that must all match, as for `heddle trace`.", text())
            .query("count", "Stop after this many packets.", uint_schema())
            .errors(&[409, 500])
    };
    let trace_schema = json!({
        "type": "object",
        "description": "One packet per line.",
        "properties": {
            "worker": uint_schema(),
            "steps": { "type": "array", "items": object_with_key("step", text()) },
            "text": text(),
        },
        "required": ["worker", "steps", "text"],
    });
    let capture = Operation::new("get", "/v1/capture", "Capture frames. One client at a time.");
    vec![
        Operation::new("post", "/v1/explain", "Simulate a packet without sending it.")
            .body(request::<Question>())
            .returns(response::<Explanation>())
            .errors(&[422, 500]),
        with_filter(Operation::new("get", "/v1/trace", "Trace packets. One client at a time."))
            .streams(NDJSON_TYPE, trace_schema),
        with_filter(capture.query("port", "A port's name, or `all`.", text()))
            .query("snaplen", "Maximum bytes per frame.", uint_schema())
            .query("buffer", "Capture buffer size per worker, in bytes.", uint_schema())
            .streams("application/x-pcapng", json!({})),
        Operation::new("delete", "/v1/capture", "End the running capture cleanly.").errors(&[404]),
    ]
}
