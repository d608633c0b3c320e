//! The swarm watcher: keeps a heddle service for each swarm service on its networks, because Docker provides no
//! load balancer for VIPs and published ports on a plug-in's network.
//!
//! Docker sends no events for tasks, so the watcher polls the local swarm manager. It runs next to every
//! manager, and the first host to create a service owns it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use client::AsyncClient;
use client::objects::{BackendSpec, ServiceSpec};
use serde_json::json;
use tokio::time::timeout;

use super::engine::{Engine, EngineError};
use super::engine_objects::{Network, NodeState, Service};
use super::error::WriteError;
use super::labels::{self, Desired, LABEL_KEYS, SWARM_KEYS, SpecError};
use super::pacing::Pacing;
use super::state::{Entry, StateFile};
use crate::Error;

/// The name under which errors are logged that concern no single service.
const ALL: &str = "the swarm's services";
/// The time allowed for a changed service to reach the other hosts.
const PROPAGATION_DELAY: Duration = Duration::from_millis(300);
/// The interval at which unchanged services are applied again.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Why a service is not in sync.
#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    State(#[from] WriteError),
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error("a different service with this name already exists in heddle")]
    NameConflict,
    #[error("Docker did not respond in time; retrying")]
    Timeout,
}

/// Synchronizes heddle's services with the services of a swarm.
pub struct Watcher {
    engine: Engine,
    heddle: AsyncClient,
    /// The services created by this host.
    state: StateFile,
    /// Their specifications as last applied.
    applied: BTreeMap<String, ServiceSpec>,
    /// Those that have been applied since the last full resync.
    verified: BTreeSet<String>,
    /// The time of the last full resync.
    resynced: Instant,
    /// The errors that have been logged, by service name.
    reported: BTreeSet<(String, String)>,
}

impl Watcher {
    /// Creates a watcher for the Docker socket `engine` and the daemon at `api`, and loads the
    /// state file from the directory `state`.
    pub fn open(engine: &Path, api: &Path, state: &Path) -> Result<Self, Error> {
        let (applied, verified, reported) = Default::default();
        let (state, resynced) = (StateFile::open(state)?, Instant::now());
        let (engine, heddle) = (Engine::at(engine), AsyncClient::at(api));
        Ok(Self { engine, heddle, state, applied, verified, resynced, reported })
    }

    /// Polls Docker until the future is dropped.
    pub async fn watch(mut self) {
        let mut pacing = Pacing::default();
        loop {
            let begun = Instant::now();
            let polled = timeout(pacing.timeout(), self.poll()).await;
            let polled = polled.unwrap_or(Err(SyncError::Timeout));
            pacing.record(begun.elapsed(), polled.is_ok());
            let done = match polled {
                Ok(Some(desired)) => self.reconcile(desired).await,
                Ok(None) => Ok(()),
                // Docker may be installed or started later.
                Err(SyncError::Engine(EngineError::Unreachable { .. }))
                    if self.state.names().is_empty() =>
                {
                    Ok(())
                }
                Err(error) => Err(error),
            };
            self.report(ALL, done);
            tokio::time::sleep(pacing.pause()).await;
        }
    }

    /// Fetches the desired services from Docker; `None` while the node's role is unknown.
    async fn poll(&self) -> Result<Option<Desired>, SyncError> {
        let services: Vec<Service> = match self.engine.node_state().await? {
            // The engine would log an error for every request.
            NodeState::Inactive | NodeState::Worker => Vec::new(),
            NodeState::Manager => self.engine.list("/services", &json!({})).await?,
            NodeState::Unknown => return Ok(None),
        };
        if services.is_empty() {
            return Ok(Some(Desired::new()));
        }
        let networks: Vec<Network> =
            self.engine.list("/networks", &json!({ "scope": ["swarm"] })).await?;
        let own: BTreeSet<_> = networks
            .iter()
            .filter(|one| labels::heddle_name(one).is_some())
            .map(|one| &one.id)
            .collect();
        let is_own = |service: &&Service| {
            let mut targets = service.spec.task_template.networks.iter().flatten();
            targets.any(|target| target.id.as_ref().is_some_and(|id| own.contains(id)))
        };
        let ids: Vec<_> = services.iter().filter(is_own).map(|service| &service.id).collect();
        let tasks = match ids.is_empty() {
            true => Vec::new(),
            false => self.engine.list("/tasks", &json!({ "service": ids })).await?,
        };
        Ok(Some(labels::desired(&services, &networks, &tasks)))
    }

    /// Creates, updates and deletes services to match `desired`.
    async fn reconcile(&mut self, desired: Desired) -> Result<(), SyncError> {
        if self.resynced.elapsed() > RESYNC_INTERVAL {
            // A user may have changed or removed a service.
            self.verified.clear();
            self.resynced = Instant::now();
        }
        let mut removed = Ok(());
        for (name, _) in self.state.with_prefix("") {
            if !desired.contains_key(&name) {
                let gone = self.heddle.delete_service(&name).await.map_err(SyncError::from);
                removed = gone.and_then(|()| self.forget(&name)).and(removed);
            }
        }
        self.reported.retain(|(name, _)| name == ALL || desired.contains_key(name));
        self.announce_backends(&desired).await;
        for (name, spec) in desired {
            let done = match spec {
                Ok(spec)
                    if self.verified.contains(&name) && self.applied.get(&name) == Some(&spec) =>
                {
                    Ok(())
                }
                Ok(spec) => self.apply(&name, spec).await,
                Err(error) => Err(error.into()),
            };
            self.report(&name, done);
        }
        removed
    }

    /// Adds new backends as draining ones first. A backend's host refuses the clients that another host
    /// sends before it knows the backend.
    async fn announce_backends(&mut self, desired: &Desired) {
        let mut has_announced = false;
        for (name, spec) in desired {
            let both = self.applied.get(name).zip(spec.as_ref().ok());
            if let Some(staged) = both.and_then(|(old, new)| staged(old, new)) {
                has_announced |= self.apply(name, staged).await.is_ok();
            }
        }
        if has_announced {
            tokio::time::sleep(PROPAGATION_DELAY).await;
        }
    }

    /// Gives up ownership of a service.
    fn forget(&mut self, name: &str) -> Result<(), SyncError> {
        self.applied.remove(name);
        self.verified.remove(name);
        Ok(self.state.write(name, None)?)
    }

    async fn apply(&mut self, name: &str, spec: ServiceSpec) -> Result<(), SyncError> {
        let is_own = self.state.find(name).is_some();
        match self.heddle.service(name).await? {
            // The watcher next to another manager created it.
            Some(existing) if existing.is_from_cluster() => return self.forget(name),
            Some(_) if !is_own => return Err(SyncError::NameConflict),
            Some(_) => {
                let keys = [&SWARM_KEYS[..], &LABEL_KEYS].concat();
                self.heddle.update_service(&spec, &keys).await?;
            }
            None => {
                // Written first, so that a crash leaves no service without an owner.
                let entry = Entry { name: spec.network.clone(), is_made: true, ..Entry::default() };
                self.state.write(name, Some(entry))?;
                if let Err(error) = self.heddle.create_service(&spec).await {
                    self.state.write(name, None)?;
                    return Err(error.into());
                }
            }
        }
        self.applied.insert(name.to_owned(), spec);
        self.verified.insert(name.to_owned());
        Ok(())
    }

    /// Logs each distinct error of a service once, until the service is in sync again.
    fn report(&mut self, name: &str, result: Result<(), SyncError>) {
        match result {
            Ok(()) => self.reported.retain(|(other, _)| other != name),
            Err(error) => {
                if self.reported.insert((name.to_owned(), error.to_string())) {
                    tracing::warn!(name, %error, "cannot synchronize swarm service");
                }
            }
        }
    }
}

/// `new`, with the backends that `old` lacks draining; `None` if there are none.
fn staged(old: &ServiceSpec, new: &ServiceSpec) -> Option<ServiceSpec> {
    let stage = |backend: &BackendSpec| match backend {
        BackendSpec::Address { address, .. } if !old.backends.contains(backend) => {
            BackendSpec::Address { address: *address, state: "draining" }
        }
        known => known.clone(),
    };
    let backends: Vec<_> = new.backends.iter().map(stage).collect();
    (backends != new.backends).then(|| ServiceSpec { backends, ..new.clone() })
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn polling_continues_after_a_request_without_a_response() {
        let directory = tempfile::tempdir().unwrap();
        let [engine, api] = ["docker.sock", "heddle.sock"].map(|name| directory.path().join(name));
        let listener = UnixListener::bind(&engine).unwrap();
        let watcher = Watcher::open(&engine, &api, directory.path()).unwrap();
        let two_requests = async {
            let _unanswered = listener.accept().await.unwrap();
            listener.accept().await.unwrap();
        };
        tokio::select! {
            () = watcher.watch() => panic!("the watcher ended"),
            polled = timeout(Duration::from_secs(25), two_requests) => polled.unwrap(),
        }
    }
}
