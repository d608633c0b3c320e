//! Client for the daemon's `/v1/swarm`.

use std::collections::BTreeMap;

use client::objects::ServiceSpec;
use client::{AsyncClient, Error};
use hyper::Method;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// What the cluster has recorded about swarms.
#[derive(Debug, Deserialize)]
pub(super) struct Status {
    /// `None` if services belong to single hosts.
    pub(super) revision: Option<u64>,
}

/// A swarm service in one network.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct SwarmService {
    /// Its ID in the swarm.
    pub(super) id: String,
    pub(super) spec: ServiceSpec,
}

/// Services by their names in heddle. One that is `None` keeps its definition.
pub(super) type Services = BTreeMap<String, Option<SwarmService>>;

/// The result of [`submit_services`].
#[derive(Debug, Deserialize)]
pub(super) struct Submitted {
    pub(super) complete: bool,
    pub(super) errors: BTreeMap<String, String>,
}

/// An endpoint of a task on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Task {
    pub(super) endpoint: String,
    /// The ID of its service.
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

pub(super) async fn status(heddle: &AsyncClient) -> Result<Status, Error> {
    Ok(serde_json::from_value(heddle.call(Method::GET, "/v1/swarm", None).await?)?)
}

/// `revision` is that of the [`status`] before the services were read from the engine.
pub(super) async fn submit_services(
    heddle: &AsyncClient,
    (swarm, revision): (&str, u64),
    services: &Services,
) -> Result<Submitted, Error> {
    let body = json!({ "swarm": swarm, "revision": revision, "services": services });
    put(heddle, "services", &body).await
}

pub(super) async fn announce_tasks(heddle: &AsyncClient, tasks: &[Task]) -> Result<(), Error> {
    put::<Value>(heddle, "tasks", &json!({ "tasks": tasks })).await.map(drop)
}

async fn put<T: DeserializeOwned>(
    heddle: &AsyncClient,
    part: &str,
    body: &Value,
) -> Result<T, Error> {
    let path = format!("/v1/swarm/{part}");
    Ok(serde_json::from_value(heddle.call(Method::PUT, &path, Some(body)).await?)?)
}
