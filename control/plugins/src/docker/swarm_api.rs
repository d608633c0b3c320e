//! Client for the daemon's `/v1/swarm` API, and for the `/v1/cluster` requests that keep the
//! membership in line with a swarm.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use client::objects::{ClusterRole, ServiceSpec};
use client::{AsyncClient, Error};
use config::Fingerprint;
use dataplane::wire::protocol::TCP;
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

type Result<T> = std::result::Result<T, Error>;

/// The response of `GET /v1/swarm`.
#[derive(Debug, Deserialize)]
pub(super) struct Status {
    /// The revision of the cluster's service list; `None` if services are owned by single hosts
    /// instead of the cluster.
    pub(super) revision: Option<u64>,
    pub(super) members: Vec<Member>,
    /// This host's current cluster address, which the managers may not have confirmed yet.
    pub(super) address: Option<SocketAddr>,
    #[serde(default)]
    pub(super) holds_floating_address: bool,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(super) struct Member {
    pub(super) host: u64,
    pub(super) name: String,
    pub(super) role: ClusterRole,
    #[serde(default)]
    pub(super) votes: bool,
    pub(super) fingerprint: Option<Fingerprint>,
    /// Whether the member is this host.
    pub(super) own: bool,
    pub(super) alive: bool,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) node: Option<SwarmObject>,
}

/// The IDs of a swarm and of one of its objects.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct SwarmObject {
    pub(super) swarm: String,
    pub(super) id: String,
}

impl Status {
    /// The cluster member that is this host; `None` outside a cluster.
    pub(super) fn local_member(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.own)
    }
}

impl Member {
    pub(super) fn node_in(&self, swarm: &str) -> Option<&str> {
        self.node.as_ref().filter(|node| node.swarm == swarm).map(|node| &*node.id)
    }
}

/// A swarm service in one network.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct SwarmService {
    pub(super) id: String,
    pub(super) spec: ServiceSpec,
}

/// Swarm services by their names in heddle. `None` leaves the service's current definition
/// unchanged.
pub(super) type Services = BTreeMap<String, Option<SwarmService>>;

/// The response of `GET /v1/swarm/services`.
#[derive(Debug, Deserialize)]
pub(super) struct Definitions {
    pub(super) services: Vec<Definition>,
    /// The nodes that are recorded as drained; `None` without floating addresses.
    pub(super) drained: Option<BTreeSet<String>>,
}

/// How a swarm service is currently defined in one network.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Definition {
    /// The service's name in heddle.
    pub(super) name: String,
    /// The service's ID in the swarm.
    pub(super) id: String,
    pub(super) network: String,
    pub(super) vips: Vec<IpAddr>,
    /// The TCP ports of the hosts that are published through the network.
    pub(super) published: Vec<u16>,
}

impl SwarmService {
    /// The definition that results from this service.
    pub(super) fn to_definition(&self) -> Definition {
        let ports = config::ServiceConfig::from_json(json!(self.spec)).map(|service| service.ports);
        let published = ports.into_iter().flatten().filter(|listener| listener.protocol == TCP);
        let published = published.filter_map(|listener| listener.published);
        Definition {
            name: self.spec.name.clone(),
            id: self.id.clone(),
            network: self.spec.network.clone(),
            vips: self.spec.vip.clone(),
            published: published.filter_map(|published| published.port).collect(),
        }
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct SubmitReply {
    pub(super) complete: bool,
    pub(super) errors: BTreeMap<String, String>,
}

/// An endpoint of a task on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Task {
    pub(super) endpoint: String,
    /// The ID of the task's service.
    pub(super) service: String,
    pub(super) state: TaskState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum TaskState {
    Starting,
    Ready,
    Stopping,
}

pub(super) async fn status(client: &AsyncClient) -> Result<Status> {
    Ok(serde_json::from_value(client.call(Method::GET, "/v1/swarm", None).await?)?)
}

pub(super) async fn definitions(client: &AsyncClient) -> Result<Definitions> {
    Ok(serde_json::from_value(client.call(Method::GET, "/v1/swarm/services", None).await?)?)
}

/// Submits a swarm's services to the cluster. `revision` must come from a [`status`] call made
/// before the services were read from Docker.
pub(super) async fn submit_services(
    client: &AsyncClient,
    swarm: &str,
    revision: u64,
    services: &Services,
) -> Result<SubmitReply> {
    let body = json!({ "swarm": swarm, "revision": revision, "services": services });
    Ok(serde_json::from_value(client.call(Method::PUT, "/v1/swarm/services", Some(&body)).await?)?)
}

pub(super) async fn set_leaving(client: &AsyncClient, is_leaving: bool) -> Result<()> {
    put_swarm(client, "leaving", &json!({ "leaving": is_leaving })).await
}

pub(super) async fn set_address(client: &AsyncClient, address: Option<IpAddr>) -> Result<()> {
    put_swarm(client, "address", &json!({ "address": address })).await
}

/// Where the swarm sends the overlay traffic for this host. The default is that of a host outside a
/// swarm.
#[derive(Debug, Default, Serialize)]
pub(super) struct DataPath {
    pub(super) address: Option<IpAddr>,
    /// The local address of the swarm node, which receives that traffic behind NAT.
    pub(super) bound: Option<IpAddr>,
}

pub(super) async fn set_data_path(client: &AsyncClient, data_path: &DataPath) -> Result<()> {
    put_swarm(client, "data-path", &json!(data_path)).await
}

/// Gives the daemon further addresses at which to look for the cluster's managers.
pub(super) async fn set_managers(client: &AsyncClient, addresses: &[SocketAddr]) -> Result<()> {
    put_swarm(client, "managers", &json!({ "addresses": addresses })).await
}

/// Requests a join token that ties the host that uses it to the swarm node `node`.
pub(super) async fn node_token(
    client: &AsyncClient,
    role: ClusterRole,
    node: &SwarmObject,
) -> Result<String> {
    let body = json!({ "role": role, "node": node });
    let mut reply = client.call(Method::POST, "/v1/cluster/token", Some(&body)).await?;
    Ok(serde_json::from_value(reply["token"].take())?)
}

pub(super) async fn post_cluster(client: &AsyncClient, action: &str, body: &Value) -> Result<()> {
    client.call(Method::POST, &format!("/v1/cluster/{action}"), Some(body)).await.map(drop)
}

pub(super) async fn put_swarm(client: &AsyncClient, part: &str, body: &Value) -> Result<()> {
    client.call(Method::PUT, &format!("/v1/swarm/{part}"), Some(body)).await.map(drop)
}
