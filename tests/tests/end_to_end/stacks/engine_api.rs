//! The parts of Docker Engine's API that describe a running stack. A request costs far less CPU
//! time than the `docker` command.

use ipnet::Ipv4Net;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tests::prelude::*;

use super::stack::{Protocol, PublishMode};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Network {
    pub(super) id: String,
    pub(super) name: String,
    #[serde(rename = "IPAM")]
    pub(super) ipam: Ipam,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Ipam {
    pub(super) config: Option<Vec<IpamConfig>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct IpamConfig {
    pub(super) subnet: Ipv4Net,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Service {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) spec: ServiceSpec,
    pub(super) endpoint: Endpoint,
    pub(super) update_status: Option<UpdateStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ServiceSpec {
    pub(super) name: String,
    pub(super) task_template: TaskSpec,
}

/// The parts of a task's specification that steps change.
#[derive(Deserialize, PartialEq, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct TaskSpec {
    networks: Vec<NetworkAttachment>,
    force_update: u64,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "PascalCase")]
struct NetworkAttachment {
    target: String,
    aliases: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct UpdateStatus {
    pub(super) state: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Endpoint {
    pub(super) ports: Vec<EndpointPort>,
    #[serde(rename = "VirtualIPs")]
    pub(super) virtual_ips: Vec<VirtualIp>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EndpointPort {
    pub(super) protocol: Protocol,
    pub(super) target_port: u16,
    pub(super) published_port: Option<u16>,
    pub(super) publish_mode: PublishMode,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct VirtualIp {
    #[serde(rename = "NetworkID")]
    pub(super) network_id: String,
    pub(super) addr: Option<Ipv4Net>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Task {
    #[serde(rename = "ServiceID", default)]
    pub(super) service_id: String,
    /// `None` in a global service.
    pub(super) slot: Option<u64>,
    pub(super) spec: TaskSpec,
    pub(super) desired_state: String,
    pub(super) status: TaskStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TaskStatus {
    pub(super) state: String,
    pub(super) err: Option<String>,
    pub(super) container_status: Option<ContainerStatus>,
}

#[derive(Deserialize)]
pub(super) struct ContainerStatus {
    #[serde(rename = "ContainerID")]
    pub(super) id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerSummary {
    pub(super) id: String,
    pub(super) ports: Option<Vec<ContainerPort>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerPort {
    #[serde(rename = "Type")]
    pub(super) protocol: Protocol,
    pub(super) private_port: u16,
    pub(super) public_port: Option<u16>,
    #[serde(rename = "IP")]
    pub(super) address: Option<IpAddr>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ContainerDetails {
    /// With a leading slash.
    pub(super) name: String,
    pub(super) network_settings: NetworkSettings,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    pub(super) sandbox_key: String,
    pub(super) networks: BTreeMap<String, EndpointSettings>,
}

#[derive(Deserialize)]
pub(super) struct EndpointSettings {
    /// Empty while the container stops.
    #[serde(rename = "IPAddress")]
    pub(super) address: String,
}

/// Fetches an object. Fails if the engine does not have it.
pub(super) fn fetch<T: DeserializeOwned>(machine: &Machine, route: &str) -> Result<T, String> {
    let mut stream = UnixStream::connect(machine.path_via_proc("/run/docker.sock")).unwrap();
    stream.set_read_timeout(Some(CONVERGENCE_TIMEOUT)).unwrap();
    // HTTP/1.0 has no chunked encoding.
    write!(stream, "GET {route} HTTP/1.0\r\n\r\n").unwrap();
    let response = io::read_to_string(stream).expect(route);
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.0 200") => {
            Ok(serde_json::from_str(body).expect(body))
        }
        _ => Err(format!("GET {route}: {response}")),
    }
}
