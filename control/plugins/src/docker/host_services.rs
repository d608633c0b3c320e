//! Swarm services that are owned by the first host that creates them, instead of by the cluster.
//! This mode is used outside a cluster, and while any member does not support version 2 of the
//! cluster protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use client::AsyncClient;
use client::objects::BackendSpec;

use super::services::{Failures, SyncError};
use super::state::{Entry, StateFile};
use super::swarm_api::{Definition, Services, SwarmService};
use super::translate::{LABEL_KEYS, SWARM_KEYS};
use crate::Error;

/// The time allowed for a changed service to reach the other hosts.
const PROPAGATION_DELAY: Duration = Duration::from_millis(300);
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Manages the heddle services that this host has created for swarm services.
pub(super) struct HostServices {
    client: AsyncClient,
    /// The persistent list of the services that this host has created.
    state: StateFile,
    /// The owned services, as last applied.
    applied: BTreeMap<String, SwarmService>,
    applied_since_resync: BTreeSet<String>,
    last_resync: Instant,
}

impl HostServices {
    pub(super) fn open(api: &Path, state: &Path) -> Result<Self, Error> {
        let (applied, applied_since_resync) = Default::default();
        let state = StateFile::open(state)?;
        let last_resync = Instant::now();
        Ok(Self { client: AsyncClient::at(api), state, applied, applied_since_resync, last_resync })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.network_names().is_empty()
    }

    pub(super) fn definitions(&self) -> Vec<Definition> {
        self.applied.values().map(SwarmService::to_definition).collect()
    }

    pub(super) async fn reconcile(&mut self, desired: &Services) -> Failures {
        if self.last_resync.elapsed() > RESYNC_INTERVAL {
            // Apply all services again periodically, because a user may have changed or removed
            // one.
            self.applied_since_resync.clear();
            self.last_resync = Instant::now();
        }
        let mut failures = self.delete_obsolete(|name| !desired.contains_key(name)).await;
        self.announce_backends(desired).await;
        for (name, service) in desired {
            let Some(service) = service else { continue };
            let is_applied =
                self.applied_since_resync.contains(name) && self.applied.get(name) == Some(service);
            if !is_applied && let Err(error) = self.apply(name, service.clone()).await {
                failures.insert(name.clone(), error.to_string());
            }
        }
        failures
    }

    /// Deletes this host's services for which `is_obsolete` is true. A service that the cluster now
    /// owns is only forgotten.
    pub(super) async fn delete_obsolete(&mut self, is_obsolete: impl Fn(&str) -> bool) -> Failures {
        let mut failures = Failures::new();
        for (name, _) in self.state.entries_with_prefix("") {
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
        self.forget_service(name)
    }

    /// Adds new backends in the draining state first, and waits for that to reach all hosts.
    /// Otherwise a backend's host could receive connections from other hosts before it knows the
    /// backend, and refuse them.
    async fn announce_backends(&mut self, desired: &Services) {
        let mut has_announced = false;
        for (name, service) in desired {
            let old_and_new = self.applied.get(name).zip(service.as_ref());
            if let Some(staged) =
                old_and_new.and_then(|(old, new)| with_new_backends_draining(old, new))
            {
                has_announced |= self.apply(name, staged).await.is_ok();
            }
        }
        if has_announced {
            tokio::time::sleep(PROPAGATION_DELAY).await;
        }
    }

    /// Removes a service from this host's records, without deleting it in the daemon.
    fn forget_service(&mut self, name: &str) -> Result<(), SyncError> {
        self.applied.remove(name);
        self.applied_since_resync.remove(name);
        Ok(self.state.write(name, None)?)
    }

    async fn apply(&mut self, name: &str, service: SwarmService) -> Result<(), SyncError> {
        let spec = &service.spec;
        let is_owned_here = self.state.find(name).is_some();
        match self.client.service(name).await? {
            // The swarm watcher on another manager has created the service.
            Some(existing) if existing.is_from_cluster() => return self.forget_service(name),
            Some(_) if !is_owned_here => return Err(SyncError::NameConflict),
            Some(_) => {
                let owned_keys = [&SWARM_KEYS[..], &LABEL_KEYS].concat();
                self.client.update_service(spec, &owned_keys).await?;
            }
            None => {
                // Write the state file before creating the service, so that a crash leaves no
                // service without an owner.
                self.state.write(name, Some(Entry::owned(&spec.network)))?;
                if let Err(error) = self.client.create_service(spec).await {
                    self.state.write(name, None)?;
                    return Err(error.into());
                }
            }
        }
        self.applied.insert(name.to_owned(), service);
        self.applied_since_resync.insert(name.to_owned());
        Ok(())
    }
}

/// A copy of `new` in which the backends that are not in `old` are draining; `None` if no backend
/// was added.
fn with_new_backends_draining(old: &SwarmService, new: &SwarmService) -> Option<SwarmService> {
    let drain_if_new = |backend: &BackendSpec| match backend {
        BackendSpec::Address { address, .. } if !old.spec.backends.contains(backend) => {
            BackendSpec::Address { address: *address, state: "draining" }
        }
        backend => backend.clone(),
    };
    let mut staged = new.clone();
    staged.spec.backends = new.spec.backends.iter().map(drain_if_new).collect();
    (staged != *new).then_some(staged)
}
