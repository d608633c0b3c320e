//! The swarm watcher: keeps a heddle service for each swarm service on its networks, because Docker
//! provides no load balancer for VIPs and published ports on a plugin's network.
//!
//! Docker sends no events for the desired state of tasks, so the watcher polls a local swarm
//! manager, more often while a service changes. Every manager's watcher submits the services to the
//! cluster, which owns them. On every node, the watcher also announces the local [`tasks`].

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use client::AsyncClient;
use client::objects::ClusterRole;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::aliases::Describer;
use super::drained_nodes;
use super::engine::{Engine, EngineError};
use super::engine_objects::{Network, NodeState, Swarm};
use super::error::WriteError;
use super::host_services::HostServices;
use super::pacing::Pacing;
use super::problems::Problems;
use super::remembered_rules::RememberedRules;
use super::swarm_api::{self, Services, Status};
use super::swarm_networks::SwarmNetworks;
use super::swarm_objects::Service;
use super::tasks;
use super::translate::{Context, SwarmObjects, Translation, translate};
use crate::Error;

/// The subject of problems that do not belong to one service.
const ALL_SERVICES: &str = "all services";
/// The interval at which unchanged services are submitted again: a user may have changed one.
const RESUBMIT_INTERVAL: Duration = Duration::from_secs(10);
/// The time allowed for heddle's cluster to promote a host after its node has become a swarm
/// manager.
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
    networks: SwarmNetworks,
    last_submission: Option<Submission>,
    /// The time since which this node has been a swarm manager without being promoted to manager of
    /// heddle's cluster.
    unpromoted_since: Option<Instant>,
    /// The problems of single services, as of the last successful poll.
    service_problems: Problems,
    /// The problems that the log and the daemon have.
    reported_problems: Problems,
    remembered_rules: Option<RememberedRules>,
}

/// The last list of swarm services that was submitted to heddle's cluster and fully processed, with
/// its errors and time.
struct Submission {
    services: Services,
    failures: Failures,
    sent_at: Instant,
}

struct SwarmSnapshot {
    state: NodeState,
    /// The revision of the cluster's service list before the poll; `None` if services are owned by
    /// single hosts instead of the cluster.
    revision: Option<u64>,
    /// The swarm's ID, which is empty unless the node is a manager.
    swarm: String,
    translation: Translation,
    networks: Vec<Network>,
    is_updating: bool,
    /// Whether the node is a swarm manager but only a worker in heddle's cluster. It may belong to
    /// the stale side of a swarm that was split by `--force-new-cluster`.
    awaits_promotion: bool,
}

impl Watcher {
    /// Creates a watcher for the Docker socket `engine` and the daemon at `api`, and loads the
    /// state file from the directory `state`.
    pub fn open(engine: &Path, api: &Path, state: &Path) -> Result<Self, Error> {
        let engine = Engine::new(engine);
        let client = AsyncClient::at(api);
        Ok(Self {
            networks: SwarmNetworks::new(engine.clone(), client.clone()),
            engine,
            client,
            host_services: HostServices::open(api, state)?,
            last_submission: None,
            unpromoted_since: None,
            service_problems: Problems::default(),
            reported_problems: Problems::default(),
            remembered_rules: None,
        })
    }

    /// Remembers the access rules of containers in the swarm's networks, in the state directory of
    /// the managed plugin.
    pub fn with_plugin_state(self, state: &Path) -> Result<Self, Error> {
        Ok(Self { remembered_rules: Some(RememberedRules::open_shared(state)?), ..self })
    }

    /// Keeps heddle's services and backends in sync with the swarm, until the future is dropped.
    pub async fn watch(mut self) {
        let tasks = tasks::report_tasks(self.engine.clone(), self.client.clone());
        let service_changed = Notify::new();
        let events = notify_of_service_events(self.engine.clone(), &service_changed);
        let engine = self.engine.clone();
        let client = self.client.clone();
        let remembered_rules = self.remembered_rules.take();
        let describe = async move || {
            Describer::of_swarm(&engine, &client, remembered_rules.as_ref()).run().await
        };
        let descriptions =
            tasks::retry_event_stream("read the names of the swarm's containers", describe);
        let engine = self.engine.clone();
        let client = self.client.clone();
        let check_rules = async move || super::unenforced_rules::follow(&engine, &client).await;
        let rules = tasks::retry_event_stream("check the rules of containers", check_rules);
        let drains = drained_nodes::follow(self.engine.clone(), self.client.clone());
        tokio::join!(
            self.sync_services(&service_changed),
            tasks,
            events,
            descriptions,
            rules,
            drains
        );
    }

    async fn sync_services(mut self, service_changed: &Notify) {
        let mut pacing = Pacing::default();
        // The swarm changes a service's tasks just after the event, so the poll that it causes may
        // be too early.
        let mut follows_event = false;
        let mut is_updating = false;
        loop {
            let started = Instant::now();
            let poll_result = timeout(pacing.timeout(), self.poll()).await;
            let poll_result = poll_result.unwrap_or(Err(SyncError::Timeout));
            pacing.record_poll(started.elapsed(), poll_result.is_ok());
            is_updating = poll_result.as_ref().map_or(is_updating, |snapshot| snapshot.is_updating);
            let result = match poll_result {
                Ok(snapshot) => self.reconcile(snapshot).await,
                // An unreachable Docker Engine is no error while there are no services: it may be
                // installed or started later.
                Err(SyncError::Engine(EngineError::Unreachable { .. }))
                    if self.host_services.is_empty() && self.last_submission.is_none() =>
                {
                    Ok(Problems::default())
                }
                Err(error) => Err(error),
            };
            self.report(result).await;
            sleep(pacing.short_interval()).await;
            let mut remaining = pacing.interval() - pacing.short_interval();
            if follows_event || is_updating {
                remaining = Duration::ZERO;
            }
            follows_event = timeout(remaining, service_changed.notified()).await.is_ok();
        }
    }

    async fn poll(&self) -> Result<SwarmSnapshot, SyncError> {
        let state = self.engine.node_state().await?;
        let status = swarm_api::status(&self.client).await?;
        // Query only swarm managers: on any other node, Docker Engine would log an error for each
        // of these requests.
        let (swarm, translation, objects) = match state {
            NodeState::Manager => {
                let swarm = self.engine.get_json::<Swarm>("/swarm").await?.id;
                let context = self.context(&status, &swarm).await?;
                let objects = self.fetch_objects().await?;
                (swarm, translate(&objects, &context), objects)
            }
            _ => Default::default(),
        };
        let this_host =
            status.local_member().filter(|this_host| this_host.node_in(&swarm).is_some());
        let awaits_promotion =
            this_host.is_some_and(|this_host| this_host.role == ClusterRole::Worker);
        Ok(SwarmSnapshot {
            state,
            revision: status.revision,
            swarm,
            translation,
            is_updating: objects.services.iter().any(Service::is_updating),
            networks: objects.networks,
            awaits_promotion,
        })
    }

    async fn context(&self, status: &Status, swarm: &str) -> Result<Context, SyncError> {
        if status.revision.is_none() {
            let definitions = self.host_services.definitions();
            return Ok(Context { definitions, ..Context::default() });
        }
        let definitions = swarm_api::definitions(&self.client).await?;
        if let Some(recorded) = &definitions.drained {
            drained_nodes::report(&self.engine, &self.client, recorded).await?;
        }
        // A member is bound to its node only by `swarm_setup`, which implies that it follows the
        // engine's events.
        let nodes = status.members.iter().filter_map(|member| member.node_in(swarm));
        Ok(Context {
            announcing_nodes: nodes.map(str::to_owned).collect(),
            has_shared_ports: true,
            definitions: definitions.services,
        })
    }

    /// Lists the swarm's objects, with one request to the swarm's leader for each kind. A filter by
    /// service would add one per service.
    async fn fetch_objects(&self) -> Result<SwarmObjects, SyncError> {
        let services = self.engine.list("/services", &json!({})).await?;
        let networks = self.engine.list("/networks", &json!({ "scope": ["swarm"] })).await?;
        let mut objects = SwarmObjects { services, networks, tasks: Vec::new() };
        if !objects.services.is_empty() && objects.has_heddle_network() {
            objects.tasks = self.engine.list("/tasks", &json!({})).await?;
        }
        Ok(objects)
    }

    async fn reconcile(&mut self, snapshot: SwarmSnapshot) -> Result<Problems, SyncError> {
        self.unpromoted_since =
            self.unpromoted_since.or(Some(Instant::now())).filter(|_| snapshot.awaits_promotion);
        match self.unpromoted_since {
            Some(since) if since.elapsed() > PROMOTION_TIMEOUT => {
                return Err(SyncError::NotPromoted);
            }
            Some(_) => return Ok(Problems::default()),
            None => {}
        }
        if snapshot.state == NodeState::Manager {
            self.networks.reconcile(&snapshot.swarm, &snapshot.networks).await;
        }
        let Translation { services, swarm_names, mut problems } = snapshot.translation;
        let mut failures = Failures::new();
        match (snapshot.state, snapshot.revision) {
            (NodeState::Manager, Some(revision)) => {
                failures.extend(
                    self.host_services.delete_obsolete(|name| !services.contains_key(name)).await,
                );
                failures.extend(self.submit(&snapshot.swarm, revision, services).await?);
            }
            // A demoted manager does not delete the services that it owns: another manager
            // transfers them to the cluster.
            (NodeState::Unknown, _) | (NodeState::Worker, Some(_)) => {}
            _ => failures.extend(self.host_services.reconcile(&services).await),
        }
        for (name, cause) in &failures {
            let fix =
                "change the service, or remove what conflicts with it: see `heddle service ls`";
            problems.add_service(swarm_names.get(name).unwrap_or(name), cause, fix);
        }
        Ok(problems)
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
        let failures = result.errors;
        let sent_at = Instant::now();
        self.last_submission =
            result.complete.then(|| Submission { services, failures: failures.clone(), sent_at });
        Ok(failures)
    }

    /// Logs each distinct problem once, and gives the daemon the current ones.
    async fn report(&mut self, result: Result<Problems, SyncError>) {
        let problems = match result {
            Ok(problems) => {
                self.service_problems = problems.clone();
                problems
            }
            Err(error) => {
                let mut problems = self.service_problems.clone();
                let fix =
                    "check Docker with `docker node ls`, and heddle with `heddle cluster status`";
                problems.add(ALL_SERVICES, &format!("not kept up to date: {error}"), fix);
                problems
            }
        };
        if problems == self.reported_problems {
            return;
        }
        problems.log_new(&self.reported_problems);
        if let Err(error) = swarm_api::put_swarm(&self.client, "problems", &json!(problems)).await {
            tracing::debug!(%error, "cannot report the swarm's problems");
        }
        self.reported_problems = problems;
    }
}

async fn notify_of_service_events(engine: Engine, service_changed: &Notify) {
    let follow = async || {
        let mut events = engine.events(&json!({ "type": ["service", "node"] })).await?;
        while events.next_batch().await?.is_some() {
            service_changed.notify_one();
        }
        Ok(())
    };
    tasks::retry_event_stream("follow the swarm's services", follow).await;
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
