//! Objects of the Docker Engine API, with the fields that the swarm watcher uses. Docker omits empty
//! lists and maps, or sends `null` for them.

use std::collections::BTreeMap;

use serde::Deserialize;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Info {
    pub(super) swarm: SwarmInfo,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct SwarmInfo {
    pub(super) local_node_state: String,
    /// Whether the node is a swarm manager.
    pub(super) control_available: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Service {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) spec: Spec,
    pub(super) endpoint: Endpoint,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Spec {
    pub(super) name: Option<String>,
    pub(super) labels: Option<BTreeMap<String, String>>,
    pub(super) task_template: TaskTemplate,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct TaskTemplate {
    pub(super) networks: Option<Vec<NetworkTarget>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct NetworkTarget {
    #[serde(rename = "Target")]
    pub(super) id: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Endpoint {
    #[serde(rename = "VirtualIPs")]
    pub(super) vips: Option<Vec<VirtualIp>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct VirtualIp {
    #[serde(rename = "NetworkID")]
    pub(super) network: String,
    pub(super) addr: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Network {
    #[serde(alias = "ID")]
    pub(super) id: String,
    pub(super) options: Option<NetworkOptions>,
}

#[derive(Debug, Deserialize)]
pub(super) struct NetworkOptions {
    /// The name of heddle's network, as returned by `AllocateNetwork`.
    pub(super) name: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Task {
    #[serde(rename = "ServiceID")]
    pub(super) service: String,
    pub(super) desired_state: String,
    pub(super) status: TaskStatus,
    pub(super) networks_attachments: Option<Vec<Attachment>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct TaskStatus {
    pub(super) state: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Attachment {
    pub(super) network: Network,
    pub(super) addresses: Option<Vec<String>>,
}
