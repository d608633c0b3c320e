//! The swarm watcher: keeps a heddle service for each swarm service on its networks, because Docker provides no
//! load balancer for VIPs and published ports on a plug-in's network.
//!
//! Docker sends no events for the desired state of tasks, so the watcher polls a local swarm manager.
//! Every manager's watcher submits the services to the cluster, which owns them. On every node, the
//! watcher also announces the local [`tasks`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use client::AsyncClient;
use client::objects::ClusterRole;
use serde_json::json;
use tokio::time::timeout;

use super::engine::{Engine, EngineError};
use super::engine_objects::{Network, NodeState, Service, Swarm};
use super::error::WriteError;
use super::host_services::HostServices;
use super::labels::{self, DesiredSpecs};
use super::pacing::Pacing;
use super::swarm_api::{self, Services};
use super::tasks;
use crate::Error;

/// The name under which errors are logged that do not belong to one service.
const GENERAL_ERROR_KEY: &str = "the swarm's services";
/// The interval at which unchanged services are submitted again: a user may have changed one.
const RESUBMIT_INTERVAL: Duration = Duration::from_secs(10);
/// The time allowed for heddle's cluster to promote a host after its node has become a swarm manager.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The error message of each service that could not be synchronized, by service name.
pub(super) type Failures = BTreeMap<String, String>;

#[derive(Debug, thiserror::Error)]
pub(super) enum SyncError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    State(#[from] WriteError),
    #[error("a different service with this name already exists in heddle")]
    NameConflict,
    #[error("Docker did not respond in time; retrying")]
    Timeout,
    #[error(
        "this swarm manager is a worker of heddle's cluster, so its services are ignored. After \
         `docker swarm init --force-new-cluster` on another node, leave the swarm and join it again"
    )]
    NotPromoted,
}

/// Synchronizes heddle's services with the services of a swarm.
pub struct Watcher {
    engine: Engine,
    client: AsyncClient,
    host_services: HostServices,
    last_submission: Option<Submission>,
    /// The time since which this node has been a swarm manager without being promoted to manager of heddle's cluster.
    unpromoted_since: Option<Instant>,
    logged_failures: Failures,
}

/// The last list of swarm services that was submitted to heddle's cluster and fully processed, with its errors and time.
struct Submission {
    services: Services,
    failures: Failures,
    sent_at: Instant,
}

struct SwarmSnapshot {
    state: NodeState,
    /// The revision of the cluster's service list before the poll; `None` if services are owned by single hosts instead of the cluster.
    revision: Option<u64>,
    /// The swarm's ID, which is empty unless the node is a manager.
    swarm: String,
    desired: DesiredSpecs,
    /// Whether the node is a swarm manager but only a worker in heddle's cluster. It may belong to the stale
    /// side of a swarm that was split by `--force-new-cluster`.
    awaits_promotion: bool,
}

impl Watcher {
    /// Creates a watcher for the Docker socket `engine` and the daemon at `api`, and loads the
    /// state file from the directory `state`.
    pub fn open(engine: &Path, api: &Path, state: &Path) -> Result<Self, Error> {
        let (engine, client) = (Engine::new(engine), AsyncClient::at(api));
        Ok(Self {
            engine,
            client,
            host_services: HostServices::open(api, state)?,
            last_submission: None,
            unpromoted_since: None,
            logged_failures: Failures::new(),
        })
    }

    /// Keeps heddle's services and backends in sync with the swarm, until the future is dropped.
    pub async fn watch(self) {
        let tasks = tasks::report_tasks(self.engine.clone(), self.client.clone());
        tokio::join!(self.sync_services(), tasks);
    }

    async fn sync_services(mut self) {
        let mut pacing = Pacing::default();
        loop {
            let started = Instant::now();
            let poll_result = timeout(pacing.timeout(), self.poll()).await;
            let poll_result = poll_result.unwrap_or(Err(SyncError::Timeout));
            pacing.record_poll(started.elapsed(), poll_result.is_ok());
            let result = match poll_result {
                Ok(snapshot) => self.reconcile(snapshot).await,
                // An unreachable Docker Engine is no error while there are no services: it may be installed or started later.
                Err(SyncError::Engine(EngineError::Unreachable { .. }))
                    if self.host_services.is_empty() && self.last_submission.is_none() =>
                {
                    Ok(Failures::new())
                }
                Err(error) => Err(error),
            };
            self.log_failures(result);
            tokio::time::sleep(pacing.interval()).await;
        }
    }

    async fn poll(&self) -> Result<SwarmSnapshot, SyncError> {
        let state = self.engine.node_state().await?;
        let status = swarm_api::status(&self.client).await?;
        // Query only swarm managers: on any other node, Docker Engine would log an error for each of these requests.
        let (swarm, desired) = match state {
            NodeState::Manager => {
                (self.engine.get_json::<Swarm>("/swarm").await?.id, self.fetch_services().await?)
            }
            _ => Default::default(),
        };
        let this_host =
            status.local_member().filter(|this_host| this_host.node_in(&swarm).is_some());
        let awaits_promotion =
            this_host.is_some_and(|this_host| this_host.role == ClusterRole::Worker);
        Ok(SwarmSnapshot { state, revision: status.revision, swarm, desired, awaits_promotion })
    }

    async fn fetch_services(&self) -> Result<DesiredSpecs, SyncError> {
        let services: Vec<Service> = self.engine.list("/services", &json!({})).await?;
        if services.is_empty() {
            return Ok(DesiredSpecs::new());
        }
        let networks: Vec<Network> =
            self.engine.list("/networks", &json!({ "scope": ["swarm"] })).await?;
        let heddle_networks = networks.iter().filter(|net| labels::heddle_name(net).is_some());
        let heddle_networks: BTreeSet<_> = heddle_networks.map(|network| &network.id).collect();
        let uses_heddle = |service: &&Service| {
            let mut attachments = service.spec.task_template.networks.iter().flatten();
            attachments
                .any(|target| target.id.as_ref().is_some_and(|id| heddle_networks.contains(id)))
        };
        let service_ids: Vec<_> =
            services.iter().filter(uses_heddle).map(|service| &service.id).collect();
        let tasks = match service_ids.is_empty() {
            true => Vec::new(),
            false => self.engine.list("/tasks", &json!({ "service": service_ids })).await?,
        };
        Ok(labels::desired(&services, &networks, &tasks))
    }

    async fn reconcile(&mut self, snapshot: SwarmSnapshot) -> Result<Failures, SyncError> {
        let (mut services, mut failures) = (Services::new(), Failures::new());
        self.unpromoted_since =
            self.unpromoted_since.or(Some(Instant::now())).filter(|_| snapshot.awaits_promotion);
        match self.unpromoted_since {
            Some(since) if since.elapsed() > PROMOTION_TIMEOUT => {
                return Err(SyncError::NotPromoted);
            }
            Some(_) => return Ok(failures),
            None => {}
        }
        for (name, service) in snapshot.desired {
            failures.extend(service.as_ref().err().map(|error| (name.clone(), error.to_string())));
            services.insert(name, service.ok());
        }
        match (snapshot.state, snapshot.revision) {
            (NodeState::Manager, Some(revision)) => {
                failures.extend(
                    self.host_services.delete_obsolete(|name| !services.contains_key(name)).await,
                );
                failures.extend(self.submit(&snapshot.swarm, revision, services).await?);
            }
            // A demoted manager does not delete the services that it owns: another manager transfers them to the cluster.
            (NodeState::Unknown, _) | (NodeState::Worker, Some(_)) => {}
            _ => failures.extend(self.host_services.reconcile(&services).await),
        }
        Ok(failures)
    }

    async fn submit(
        &mut self,
        swarm: &str,
        revision: u64,
        services: Services,
    ) -> Result<Failures, SyncError> {
        let is_recent = |submission: &&Submission| submission.sent_at.elapsed() < RESUBMIT_INTERVAL;
        if let Some(submission) = self.last_submission.as_ref().filter(is_recent)
            && submission.services == services
        {
            return Ok(submission.failures.clone());
        }
        self.last_submission = None;
        let result = swarm_api::submit_services(&self.client, swarm, revision, &services).await?;
        let (failures, sent_at) = (result.errors, Instant::now());
        self.last_submission =
            result.complete.then(|| Submission { services, failures: failures.clone(), sent_at });
        Ok(failures)
    }

    /// Logs each distinct error of a service once, until the service is in sync again.
    fn log_failures(&mut self, result: Result<Failures, SyncError>) {
        let failures = result.unwrap_or_else(|error| {
            let mut failures = self.logged_failures.clone();
            failures.insert(GENERAL_ERROR_KEY.to_owned(), error.to_string());
            failures
        });
        for (name, error) in &failures {
            if self.logged_failures.get(name) != Some(error) {
                tracing::warn!(name, %error, "cannot synchronize swarm service");
            }
        }
        self.logged_failures = failures;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn watcher_polls_again_after_docker_engine_fails_to_respond() {
        let directory = tempfile::tempdir().unwrap();
        let [engine, api] = ["docker.sock", "heddle.sock"].map(|name| directory.path().join(name));
        let listener = UnixListener::bind(&engine).unwrap();
        let watcher = Watcher::open(&engine, &api, directory.path()).unwrap();
        let accept_two_pings = async {
            let mut open_streams = Vec::new();
            let mut pings = 0;
            while pings < 2 {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request_prefix = [0; 10];
                stream.read_exact(&mut request_prefix).await.unwrap();
                pings += usize::from(request_prefix == *b"GET /_ping");
                open_streams.push(stream);
            }
        };
        tokio::select! {
            () = watcher.watch() => panic!("the watcher ended"),
            result = timeout(Duration::from_secs(25), accept_two_pings) => result.unwrap(),
        }
    }
}
