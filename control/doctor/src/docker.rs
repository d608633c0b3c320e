//! Checks heddle's plugins in the local Docker Engine, and that all nodes of its swarm are members
//! of heddle's cluster.

use std::path::Path;

use client::AsyncClient;
use cluster::Health;
use hyper::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::{Check, Node, PROBE_TIMEOUT};

/// The managed plugin that `host.swarm_setup` installs.
const SWARM_PLUGIN: &str = "heddle:swarm";

/// How far the daemon is with installing Docker's plugin.
#[derive(
    Debug, Clone, Default, PartialEq, Eq, serde::Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum PluginSetup {
    /// The first attempt has not ended.
    Running,
    /// The last attempt's error. The daemon tries again.
    Failed(String),
    /// The daemon has seen it enabled.
    #[default]
    Done,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Plugin {
    name: String,
    enabled: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Info {
    #[serde(default)]
    server_version: String,
    swarm: Swarm,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Swarm {
    local_node_state: String,
    /// Whether the node is a swarm manager.
    #[serde(default)]
    control_available: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SwarmNode {
    description: Description,
    status: NodeStatus,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Description {
    hostname: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NodeStatus {
    state: String,
    addr: String,
}

pub(crate) async fn describe(socket: &Path) -> Option<String> {
    let Ok(Info { server_version, swarm }) = get_json(&AsyncClient::at(socket), "/info").await
    else {
        return socket.exists().then(|| "Docker, which is down or closed to this user".to_owned());
    };
    let role = match (&*swarm.local_node_state, swarm.control_available) {
        ("active", true) => ", swarm manager",
        ("active", false) => ", swarm worker",
        _ => "",
    };
    Some(format!("Docker {server_version}{role}"))
}

pub(crate) async fn check(node: &Node, health: &Health, setup: &PluginSetup) -> Vec<Check> {
    let mut checks: Vec<_> = node.docker.as_deref().map(check_local_driver).into_iter().collect();
    let Some(socket) = &node.swarm else { return checks };
    let docker_api = AsyncClient::at(socket);
    let (plugins, info) =
        tokio::join!(get_json(&docker_api, "/plugins"), get_json(&docker_api, "/info"));
    let (plugins, Info { swarm, .. }): (Vec<Plugin>, _) = match (plugins, info) {
        (Ok(plugins), Ok(info)) => (plugins, info),
        (Err(reason), _) | (_, Err(reason)) => {
            checks.push(Check::new("docker", socket.display()).skip(reason));
            return checks;
        }
    };
    checks.extend(node.swarm_setup.then(|| check_managed_plugin(&plugins, setup)));
    if swarm.local_node_state == "active" {
        checks.push(check_local_enrolment(node, health));
        if swarm.control_available && !health.members.is_empty() {
            checks.push(match get_json::<Vec<SwarmNode>>(&docker_api, "/nodes").await {
                Ok(nodes) => check_swarm_enrolment(&nodes, health),
                Err(reason) => Check::new("swarm", "nodes").skip(reason),
            });
        }
    }
    checks
}

fn check_local_driver(socket: &Path) -> Check {
    let check = Check::new("plugin", "heddle");
    match socket.try_exists() {
        Ok(true) => check.ok(format!("{} exists", socket.display())),
        Ok(false) => check.fail(
            format!("{} is missing, so Docker does not find the driver", socket.display()),
            "systemctl restart heddle",
        ),
        Err(error) => check.skip(format!("{}: {error}", socket.display())),
    }
}

fn check_managed_plugin(plugins: &[Plugin], setup: &PluginSetup) -> Check {
    let check = Check::new("plugin", SWARM_PLUGIN);
    match (plugins.iter().find(|plugin| plugin.name == SWARM_PLUGIN), setup) {
        (Some(Plugin { enabled: true, .. }), _) => check.ok("enabled"),
        (_, PluginSetup::Running) => {
            check.skip("heddle is installing it, which takes a few seconds")
        }
        (_, PluginSetup::Failed(error)) => check.fail(
            format!("cannot be installed: {error}"),
            "remove that cause; heddle keeps trying",
        ),
        (Some(_), _) => {
            check.fail("disabled in Docker", format!("docker plugin enable {SWARM_PLUGIN}"))
        }
        (None, _) => check.fail(
            "missing in Docker, so swarm tasks cannot use heddle's networks",
            "systemctl restart heddle, which installs it",
        ),
    }
}

fn check_local_enrolment(node: &Node, health: &Health) -> Check {
    let check = Check::new("swarm", "this node");
    if !health.members.is_empty() {
        return check.ok("enrolled in the cluster");
    }
    // Without `swarm_setup` this is only a warning, because a single-node swarm works without a
    // cluster.
    check.problem(
        node.swarm_setup,
        "in a swarm, but not enrolled in heddle's cluster, so its tasks cannot reach other nodes",
        "see `journalctl -u heddle` for the reason, or run `heddle cluster join`",
    )
}

fn check_swarm_enrolment(nodes: &[SwarmNode], health: &Health) -> Check {
    let is_member = |node: &&SwarmNode| {
        health.members.iter().any(|member| {
            member.name == node.description.hostname
                || node.status.addr.parse() == Ok(member.address.ip())
        })
    };
    let non_members = nodes.iter().filter(|node| node.status.state == "ready" && !is_member(node));
    let non_members: Vec<_> = non_members.map(|node| &*node.description.hostname).collect();
    let check = Check::new("swarm", "nodes");
    if non_members.is_empty() {
        return check.ok("all that are ready are enrolled");
    }
    check.fail(
        format!("not enrolled in heddle's cluster: {}", non_members.join(", ")),
        "run `heddle doctor` there",
    )
}

pub(crate) async fn get_json<T: DeserializeOwned>(
    engine: &AsyncClient,
    path: &str,
) -> Result<T, String> {
    if !engine.is_listening().await {
        return Err("Docker is not running, or this user may not use its socket".to_owned());
    }
    match timeout(PROBE_TIMEOUT, engine.call(Method::GET, path, None)).await {
        Ok(Ok(body)) => serde_json::from_value(body)
            .map_err(|error| format!("unexpected response of Docker to GET {path}: {error}")),
        Ok(Err(_)) => Err(format!("Docker has refused GET {path}")),
        Err(_) => Err(format!("Docker did not respond within {PROBE_TIMEOUT:?}")),
    }
}
