//! Mirrors the services of a Docker swarm in the cluster's catalog.
//!
//! The watcher next to every swarm manager submits all services. It reads [`SwarmStatus::revision`]
//! before it asks its engine, and a definition with a later revision is left alone. A slow watcher
//! therefore never undoes the change of a faster one.

use std::collections::BTreeMap;

use cluster::state::catalog::{CatalogChange, SwarmObject};
use model::{Model, Origin};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::defined_services::{is_same_service, parse_service, to_definition};
use super::state::{ClusterState, SharedState};
use super::swarm_node::SwarmMember;
use crate::reconcile::LocalState;
use crate::{Error, Kind};

/// The latest service revision, and the members with their swarm nodes.
#[derive(Debug, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct SwarmStatus {
    /// The latest revision of any service. Null outside a cluster, and while a member lacks protocol 2.
    pub revision: Option<u64>,
    /// The cluster's members.
    members: Vec<SwarmMember>,
}

/// All services of a swarm on heddle's networks.
#[derive(Debug, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SwarmServices {
    /// The swarm's ID.
    pub(super) swarm: String,
    /// The `revision` of `/v1/swarm` before the services were read from the engine.
    pub(super) revision: u64,
    /// By the name in heddle. A service that is null keeps its definition.
    pub(super) services: BTreeMap<String, Option<SwarmService>>,
}

/// A swarm service in one network.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct SwarmService {
    /// The service's ID in the swarm.
    pub(super) id: String,
    /// The keys of `[[service]]`.
    pub(super) spec: Value,
}

/// The catalog changes and errors that result from a submission of a swarm's services.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct SwarmChanges {
    /// The changes, each with its service's name. Removals come first, because they free addresses and ports.
    pub changes: Vec<(String, CatalogChange)>,
    /// The services that cannot be defined.
    pub errors: BTreeMap<String, Error>,
    /// Whether a definition that differs is newer than the submission.
    pub is_stale: bool,
}

impl SharedState {
    pub(crate) fn swarm_changes(&self, model: &Model, submitted: &SwarmServices) -> SwarmChanges {
        let mut diff = SwarmChanges::default();
        for (name, old) in &self.catalog.services {
            let swarm_object = old.definition.swarm.as_ref();
            if swarm_object.is_some_and(|origin| origin.swarm == submitted.swarm)
                && !submitted.services.contains_key(name)
            {
                let (name, expected) = (name.clone(), old.definition.revision);
                let removal = CatalogChange::RemoveService { name: name.clone(), expected };
                diff.changes.push((name, removal));
            }
        }
        for (name, service) in &submitted.services {
            let Some(SwarmService { id, spec }) = service else { continue };
            let swarm_object = SwarmObject::new(submitted.swarm.clone(), id.clone());
            match self.swarm_change(model, swarm_object, spec) {
                Ok(change) => diff.changes.extend(change.map(|change| (name.clone(), change))),
                Err(error) => _ = diff.errors.insert(name.clone(), error),
            }
        }
        let unfiltered_len = diff.changes.len();
        let revision_of = |name: &str| self.catalog_revision(Kind::Service, name);
        diff.changes.retain(|(name, _)| revision_of(name) <= Some(submitted.revision));
        diff.is_stale = diff.changes.len() < unfiltered_len;
        diff
    }

    /// The catalog change for one swarm service; `None` if the catalog's definition is up to date.
    fn swarm_change(
        &self,
        model: &Model,
        origin: SwarmObject,
        body: &Value,
    ) -> Result<Option<CatalogChange>, Error> {
        let spec = parse_service(body)?;
        let old_service = self.catalog.services.get(&spec.name);
        let old_origin = old_service.and_then(|old| old.definition.swarm.as_ref());
        let old_spec = old_service.and_then(|old| old.spec.as_ref().ok());
        let is_unchanged =
            |old: &config::Service| config::Service { host: None, ..old.clone() } == spec;
        if old_origin == Some(&origin) && old_spec.is_some_and(is_unchanged) {
            return Ok(None);
        }
        if old_origin.is_none_or(|old| old.swarm != origin.swarm) {
            // The same service may already exist with a single host as its owner, as it did before cluster protocol version 2.
            let applied_service = model.services.get(&spec.name);
            let existing_spec = old_spec.or(applied_service.map(|service| &*service.spec));
            if existing_spec.is_some_and(|existing| !is_same_service(existing, &spec)) {
                let origin = applied_service.map_or(Origin::Cluster, |service| service.origin);
                return Err(Error::Exists { kind: Kind::Service, name: spec.name, origin });
            }
        }
        let mut service = to_definition(&spec, body);
        service.swarm = Some(origin);
        let expected = old_service.map(|old| old.definition.revision);
        Ok(Some(CatalogChange::PutService { service, expected }))
    }
}

impl ClusterState {
    pub(crate) fn swarm_status(&self, local: &LocalState) -> SwarmStatus {
        let revision = self.shared.has_catalog().then(|| self.shared.catalog.latest_revision());
        SwarmStatus { revision, members: self.swarm_members(local) }
    }
}
