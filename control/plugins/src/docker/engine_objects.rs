//! Objects of the Docker Engine API, with the fields that heddle uses. Docker omits empty
//! lists and maps, or sends `null` for them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use client::objects::ClusterRole;
use serde::Deserialize;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Info {
    pub(super) swarm: SwarmInfo,
    pub(super) docker_root_dir: PathBuf,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct SwarmInfo {
    local_node_state: String,
    /// Whether the node is a swarm manager.
    control_available: Option<bool>,
    #[serde(rename = "NodeID")]
    pub(super) node: String,
    /// The address that the node advertises.
    pub(super) node_addr: String,
    pub(super) remote_managers: Option<Vec<Manager>>,
}

impl SwarmInfo {
    pub(super) fn state(&self) -> NodeState {
        match (&*self.local_node_state, self.control_available) {
            ("active", Some(true)) => NodeState::Manager,
            ("active", Some(false)) => NodeState::Worker,
            ("inactive", Some(false)) => NodeState::Inactive,
            _ => NodeState::Unknown,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeState {
    Inactive,
    Worker,
    Manager,
    /// The node's swarm state is pending, locked or in error.
    Unknown,
}

impl NodeState {
    /// Parses the `Swarm` header of the response to `/_ping`.
    pub(super) fn parse(text: &str) -> Self {
        match text {
            "inactive" => Self::Inactive,
            "active/worker" => Self::Worker,
            "active/manager" => Self::Manager,
            _ => Self::Unknown,
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Manager {
    #[serde(rename = "NodeID")]
    pub(super) id: String,
    pub(super) addr: String,
    pub(super) leader: bool,
}

impl Manager {
    pub(super) fn address(&self) -> Option<IpAddr> {
        Some(self.addr.parse::<SocketAddr>().ok()?.ip())
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Node {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) spec: NodeSpec,
    #[serde(default)]
    pub(super) description: NodeDescription,
    #[serde(default)]
    pub(super) status: Status,
    /// `None` unless the node is in the swarm's Raft group, reachable or not.
    pub(super) manager_status: Option<Manager>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct NodeDescription {
    pub(super) hostname: String,
}

/// The status of a node.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Status {
    pub(super) state: String,
    pub(super) addr: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NodeSpec {
    pub(super) role: ClusterRole,
    /// `active`, `pause` or `drain`.
    #[serde(default)]
    pub(super) availability: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct PluginState {
    pub(super) name: String,
    pub(super) enabled: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct SwarmConfig {
    pub(super) spec: Spec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Spec {
    pub(super) name: Option<String>,
    pub(super) labels: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Network {
    #[serde(alias = "ID")]
    pub(super) id: String,
    pub(super) name: String,
    pub(super) driver: String,
    pub(super) internal: bool,
    pub(super) options: Option<NetworkOptions>,
}

impl Network {
    /// The name of heddle's network; `None` if the network has another driver, or is not allocated
    /// yet.
    pub(super) fn heddle_name(&self) -> Option<&String> {
        self.options.as_ref()?.name.as_ref().filter(|_| self.driver != "overlay")
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkDetails {
    pub(super) name: String,
    #[serde(rename = "IPAM")]
    ipam: Ipam,
}

/// An inspected network.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkEndpoints {
    /// Also those that are in no container.
    pub(super) containers: BTreeMap<String, ContainerEndpoint>,
}

/// The flags of an inspected network.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct NetworkKind {
    pub(super) ingress: bool,
    pub(super) internal: bool,
}

impl NetworkDetails {
    pub(super) fn has_ip_ranges(&self) -> bool {
        let pools = self.ipam.pools.as_deref().unwrap_or_default();
        !pools.is_empty() && pools.iter().all(|pool| !pool.range.is_empty())
    }
}

#[derive(Debug, Deserialize)]
struct Ipam {
    #[serde(rename = "Config")]
    pools: Option<Vec<IpamPool>>,
}

#[derive(Debug, Deserialize)]
struct IpamPool {
    #[serde(rename = "IPRange", default)]
    range: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct NetworkOptions {
    /// The name of heddle's network, as returned by `AllocateNetwork`.
    pub(super) name: Option<String>,
    pub(super) acl: Option<String>,
    pub(super) host_route: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Swarm {
    #[serde(rename = "ID")]
    pub(super) id: String,
}

/// An entry of the list of containers.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Container {
    #[serde(default)]
    pub(super) id: String,
    pub(super) names: Vec<String>,
    pub(super) labels: Option<BTreeMap<String, String>>,
    #[serde(default)]
    pub(super) state: String,
    /// Such as `Up 2 seconds (healthy)`. No other field of the list has the health.
    #[serde(default)]
    pub(super) status: String,
    pub(super) network_settings: NetworkSettings,
}

/// Only the ID of an entry of that list.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerId {
    pub(super) id: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    pub(super) networks: BTreeMap<String, ContainerEndpoint>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ContainerEndpoint {
    #[serde(rename = "EndpointID")]
    pub(super) id: String,
    #[serde(rename = "NetworkID")]
    pub(super) network: String,
    /// The endpoint's DNS aliases. Docker reports them when a container is inspected, but not in
    /// the list of containers.
    pub(super) aliases: Option<Vec<String>>,
    pub(super) mac_address: String,
    #[serde(rename = "GlobalIPv6Address")]
    pub(super) ipv6_address: String,
    pub(super) driver_opts: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerDetails {
    /// The container's name, with a leading slash.
    pub(super) name: String,
    /// The image's ID.
    pub(super) image: String,
    /// Present if the engine's image store holds several platforms under one ID.
    pub(super) image_manifest_descriptor: Option<ManifestDescriptor>,
    pub(super) config: ContainerConfig,
    #[serde(default)]
    pub(super) host_config: HostConfig,
    pub(super) network_settings: NetworkSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct HostConfig {
    pub(super) dns: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct ManifestDescriptor {
    /// An OCI platform, which is only passed back to the engine.
    pub(super) platform: Option<serde_json::Value>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Image {
    pub(super) config: Option<ContainerConfig>,
}

/// The configuration of a container, or the defaults for it in an image.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerConfig {
    labels: Option<BTreeMap<String, String>>,
}

impl ContainerConfig {
    pub(super) fn labels(&self) -> &BTreeMap<String, String> {
        static NO_LABELS: BTreeMap<String, String> = BTreeMap::new();
        self.labels.as_ref().unwrap_or(&NO_LABELS)
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Event {
    pub(super) action: String,
    pub(super) actor: Actor,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Actor {
    #[serde(rename = "ID")]
    pub(super) id: String,
    #[serde(default)]
    pub(super) attributes: BTreeMap<String, String>,
}
