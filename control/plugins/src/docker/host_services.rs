//! Swarm services that belong to a host: the first one to create a service owns it. This applies
//! outside a cluster, and while a member lacks protocol 2.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use client::AsyncClient;
use client::objects::{BackendSpec, ServiceSpec};

use super::labels::{LABEL_KEYS, SWARM_KEYS};
use super::services::{Failures, SyncError};
use super::state::{Entry, StateFile};
use super::swarm_api::{Services, SwarmService};
use crate::Error;

/// The time allowed for a changed service to reach the other hosts.
const PROPAGATION_DELAY: Duration = Duration::from_millis(300);
/// The interval at which unchanged services are applied again.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// The swarm services that this host owns.
pub(super) struct HostServices {
    client: AsyncClient,
    /// The services that this host has created.
    state: StateFile,
    /// The specifications of the owned services, as last applied.
    applied: BTreeMap<String, ServiceSpec>,
    /// The services that have been applied since the last full resync.
    verified: BTreeSet<String>,
    last_resync: Instant,
}

impl HostServices {
    /// Loads the state file from the directory `state`.
    pub(super) fn open(api: &Path, state: &Path) -> Result<Self, Error> {
        let (applied, verified) = Default::default();
        let (state, last_resync) = (StateFile::open(state)?, Instant::now());
        Ok(Self { client: AsyncClient::at(api), state, applied, verified, last_resync })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.names().is_empty()
    }

    /// Creates, updates and deletes services to match `desired`.
    pub(super) async fn reconcile(&mut self, desired: &Services) -> Failures {
        if self.last_resync.elapsed() > RESYNC_INTERVAL {
            // A user may have changed or removed a service.
            self.verified.clear();
            self.last_resync = Instant::now();
        }
        let mut failures = self.release(|name| !desired.contains_key(name)).await;
        self.announce_backends(desired).await;
        for (name, service) in desired {
            let Some(SwarmService { spec, .. }) = service else { continue };
            let is_applied = self.verified.contains(name) && self.applied.get(name) == Some(spec);
            if !is_applied && let Err(error) = self.apply(name, spec.clone()).await {
                failures.insert(name.clone(), error.to_string());
            }
        }
        failures
    }

    /// Deletes the services that are obsolete, unless the cluster has taken them over.
    pub(super) async fn release(&mut self, is_obsolete: impl Fn(&str) -> bool) -> Failures {
        let mut failures = Failures::new();
        for (name, _) in self.state.with_prefix("") {
            if is_obsolete(&name)
                && let Err(error) = self.delete(&name).await
            {
                failures.insert(name, error.to_string());
            }
        }
        failures
    }

    async fn delete(&mut self, name: &str) -> Result<(), SyncError> {
        if self.client.service(name).await?.is_some_and(|service| !service.is_from_cluster()) {
            self.client.delete_service(name).await?;
        }
        self.forget(name)
    }

    /// Adds new backends as draining ones first. A backend's host refuses the clients that another host
    /// sends before it knows the backend.
    async fn announce_backends(&mut self, desired: &Services) {
        let mut has_announced = false;
        for (name, service) in desired {
            let old_and_new = self.applied.get(name).zip(service.as_ref());
            if let Some(staged) = old_and_new.and_then(|(old, new)| staged(old, &new.spec)) {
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
        let is_owned_here = self.state.find(name).is_some();
        match self.client.service(name).await? {
            // The watcher next to another manager created it.
            Some(existing) if existing.is_from_cluster() => return self.forget(name),
            Some(_) if !is_owned_here => return Err(SyncError::NameConflict),
            Some(_) => {
                let keys = [&SWARM_KEYS[..], &LABEL_KEYS].concat();
                self.client.update_service(&spec, &keys).await?;
            }
            None => {
                // Written first, so that a crash leaves no service without an owner.
                self.state.write(name, Some(Entry::owned(&spec.network)))?;
                if let Err(error) = self.client.create_service(&spec).await {
                    self.state.write(name, None)?;
                    return Err(error.into());
                }
            }
        }
        self.applied.insert(name.to_owned(), spec);
        self.verified.insert(name.to_owned());
        Ok(())
    }
}

/// `new`, with the backends that `old` lacks draining; `None` if there are none.
fn staged(old: &ServiceSpec, new: &ServiceSpec) -> Option<ServiceSpec> {
    let stage = |backend: &BackendSpec| match backend {
        BackendSpec::Address { address, .. } if !old.backends.contains(backend) => {
            BackendSpec::Address { address: *address, state: "draining" }
        }
        backend => backend.clone(),
    };
    let backends: Vec<_> = new.backends.iter().map(stage).collect();
    (backends != new.backends).then(|| ServiceSpec { backends, ..new.clone() })
}
