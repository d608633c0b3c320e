//! A swarm's services and tasks as the Docker Engine API lists them, with the fields that heddle
//! uses. [`translate`](super::translate) accounts for the others.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use serde::Deserialize;

use super::engine_objects::Network;

/// Docker's grace period for a container that sets none.
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Service {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) spec: ServiceSpec,
    pub(super) endpoint: Endpoint,
    update_status: Option<UpdateStatus>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct UpdateStatus {
    state: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ServiceSpec {
    pub(super) name: Option<String>,
    pub(super) labels: Option<BTreeMap<String, String>>,
    pub(super) task_template: TaskSpec,
    /// The networks as clients of API versions before 1.44 may give them.
    networks: Option<Vec<NetworkTarget>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct TaskSpec {
    networks: Option<Vec<NetworkTarget>>,
    container_spec: ContainerSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerSpec {
    #[serde(rename = "StopGracePeriod")]
    grace_period_ns: Option<i64>,
    #[serde(rename = "Labels")]
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
struct NetworkTarget {
    #[serde(rename = "Target")]
    id: Option<String>,
    #[serde(rename = "DriverOpts")]
    options: Option<BTreeMap<String, String>>,
}

/// What the swarm has allocated for a service.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Endpoint {
    #[serde(rename = "VirtualIPs")]
    vips: Option<Vec<VirtualIp>>,
    #[serde(rename = "Ports")]
    pub(super) ports: Option<Vec<PortConfig>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct PortConfig {
    pub(super) protocol: String,
    pub(super) publish_mode: String,
    pub(super) target_port: u16,
    pub(super) published_port: u16,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct VirtualIp {
    #[serde(rename = "NetworkID")]
    network: String,
    addr: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Task {
    #[serde(rename = "ServiceID")]
    pub(super) service: String,
    #[serde(rename = "NodeID")]
    pub(super) node: String,
    /// The replica's number; zero in a global service.
    pub(super) slot: u64,
    pub(super) version: Version,
    pub(super) spec: TaskSpec,
    pub(super) desired_state: String,
    pub(super) status: TaskStatus,
    networks_attachments: Option<Vec<Attachment>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Version {
    /// The position of the object's last change in the swarm's log.
    pub(super) index: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct TaskStatus {
    pub(super) state: String,
    pub(super) err: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Attachment {
    network: Network,
    addresses: Option<Vec<String>>,
}

impl Service {
    /// Whether an update or a rollback is replacing its tasks.
    pub(super) fn is_updating(&self) -> bool {
        let state = self.update_status.as_ref().map(|status| &*status.state);
        matches!(state, Some("updating" | "rollback_started"))
    }

    /// The IDs of the networks that new tasks get.
    pub(super) fn network_ids(&self) -> impl Iterator<Item = &str> {
        self.network_targets().filter_map(|target| target.id.as_deref())
    }

    /// Whether it has the option `acl` in the network with this ID.
    pub(super) fn has_rules_in(&self, network: &str) -> bool {
        let targets = self.network_targets().filter(|target| target.id.as_deref() == Some(network));
        targets.flat_map(|target| &target.options).any(|options| options.contains_key("acl"))
    }

    fn network_targets(&self) -> impl Iterator<Item = &NetworkTarget> {
        let current = self.spec.task_template.networks.as_ref().filter(|list| !list.is_empty());
        current.or(self.spec.networks.as_ref()).into_iter().flatten()
    }

    /// The service's virtual IP addresses, each with its network's ID.
    pub(super) fn vips(&self) -> impl Iterator<Item = (&str, IpAddr)> {
        let vips = self.endpoint.vips.iter().flatten();
        vips.filter_map(|vip| Some((&*vip.network, parse_address(&vip.addr)?)))
    }
}

impl TaskSpec {
    pub(super) fn container_labels(&self) -> Option<&BTreeMap<String, String>> {
        self.container_spec.labels.as_ref()
    }

    /// The time from the stop signal to SIGKILL. A negative value means that the engine waits for
    /// ever.
    pub(super) fn grace_period(&self) -> Duration {
        match self.container_spec.grace_period_ns.map(u64::try_from) {
            None => DEFAULT_GRACE_PERIOD,
            Some(Ok(nanoseconds)) => Duration::from_nanos(nanoseconds),
            Some(Err(_)) => Duration::MAX,
        }
    }
}

impl Task {
    /// The task's address in each of its networks, with the network's ID.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (&str, IpAddr)> {
        self.networks_attachments.iter().flatten().filter_map(|attachment| {
            let mut addresses = attachment.addresses.iter().flatten();
            Some((&*attachment.network.id, addresses.find_map(|text| parse_address(text))?))
        })
    }

    pub(super) fn is_running(&self) -> bool {
        self.status.state == "running"
    }

    /// Whether the swarm has not decided to stop the task.
    pub(super) fn is_wanted(&self) -> bool {
        // `complete` is the desired state of a job's tasks.
        matches!(&*self.desired_state, "ready" | "running" | "complete")
    }

    /// Whether the task runs, or will run.
    pub(super) fn is_live(&self) -> bool {
        let ended = ["complete", "shutdown", "failed", "rejected", "remove", "orphaned"];
        self.is_running() || self.is_wanted() && !ended.contains(&&*self.status.state)
    }
}

fn parse_address(text: &str) -> Option<IpAddr> {
    Some(text.parse::<IpNet>().ok()?.addr())
}
