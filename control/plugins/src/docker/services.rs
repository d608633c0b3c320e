//! The swarm watcher: keeps a heddle service for each labelled swarm service, because Docker provides no
//! load balancer for VIPs and published ports on a plug-in's network.
//!
//! Docker sends no events for tasks, so the watcher polls the local swarm manager. It runs next to every
//! manager, and the first host to create a service owns it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use client::AsyncClient;
use client::objects::ServiceSpec;
use serde_json::json;

use super::engine::{Engine, EngineError};
use super::engine_objects::Service;
use super::error::WriteError;
use super::labels::{self, Desired, LABEL_KEYS, PORT_LABEL, SWARM_KEYS, SpecError};
use super::state::{Entry, StateFile};
use crate::Error;

/// The name under which errors are logged that concern no single service.
const ALL: &str = "the swarm's services";
/// The polling interval: at least this, and at least `POLL_BACKOFF` times the duration of a poll.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_BACKOFF: u32 = 10;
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
}

/// Synchronizes heddle's services with the labelled services of a swarm.
pub struct Watcher {
    engine: Engine,
    heddle: AsyncClient,
    /// The services created by this host.
    state: StateFile,
    /// Their specifications as last applied.
    applied: BTreeMap<String, ServiceSpec>,
    /// The time of the last full resync.
    resynced: Instant,
    /// The errors that have been logged, by service name.
    reported: BTreeSet<(String, String)>,
}

impl Watcher {
    /// Creates a watcher for the Docker socket `engine` and the daemon at `api`, and loads the
    /// state file from the directory `state`.
    pub fn open(engine: &Path, api: &Path, state: &Path) -> Result<Self, Error> {
        let (applied, reported) = Default::default();
        let (state, resynced) = (StateFile::open(state)?, Instant::now());
        let (engine, heddle) = (Engine::at(engine), AsyncClient::at(api));
        Ok(Self { engine, heddle, state, applied, resynced, reported })
    }

    /// Polls Docker until the future is dropped.
    pub async fn watch(mut self) {
        loop {
            let begun = Instant::now();
            let polled = self.poll().await;
            let pause = POLL_INTERVAL.max(begun.elapsed() * POLL_BACKOFF);
            let done = match polled {
                Ok(desired) => self.reconcile(desired).await,
                Err(error) => Err(error),
            };
            self.report(ALL, done);
            tokio::time::sleep(pause).await;
        }
    }

    /// Fetches the desired services from Docker.
    async fn poll(&self) -> Result<Desired, SyncError> {
        let services = self.engine.list("/services", &json!({ "label": [PORT_LABEL] })).await;
        let services: Vec<Service> = match services {
            Err(error) if self.engine.is_not_manager().await => {
                tracing::debug!(%error, "this node is not a swarm manager");
                Vec::new()
            }
            services => services?,
        };
        if services.is_empty() {
            return Ok(Desired::new());
        }
        let networks = self.engine.list("/networks", &json!({ "scope": ["swarm"] })).await?;
        let ids: Vec<_> = services.iter().map(|service| &service.id).collect();
        let tasks = self.engine.list("/tasks", &json!({ "service": ids })).await?;
        Ok(labels::desired(&services, &networks, &tasks))
    }

    /// Creates, updates and deletes services to match `desired`.
    async fn reconcile(&mut self, desired: Desired) -> Result<(), SyncError> {
        if self.resynced.elapsed() > RESYNC_INTERVAL {
            // A user may have changed or removed a service.
            self.applied.clear();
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
        for (name, spec) in desired {
            let done = match spec {
                Ok(spec) if self.applied.get(&name) == Some(&spec) => Ok(()),
                Ok(spec) => self.apply(&name, spec).await,
                Err(error) => Err(error.into()),
            };
            self.report(&name, done);
        }
        removed
    }

    /// Gives up ownership of a service.
    fn forget(&mut self, name: &str) -> Result<(), SyncError> {
        self.applied.remove(name);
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
