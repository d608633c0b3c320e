//! Services that belong to the cluster: the catalog changes that create, update and remove them,
//! and their specifications on this host.
//!
//! A new service starts as one of the host that creates it, which validates it and reserves its
//! addresses and ports. The host then hands it over, and replaces its own copy in one step when the
//! definition arrives. Services from before protocol 2 are handed over in the same way.

use cluster::state::catalog::{CatalogChange, ServiceDefinition};
use config::ServiceConfig;
use model::objects::Model;
use model::store::Edit;
use model::{Origin, Stored};
use serde_json::Value;

use super::ClusterSync;
use super::catalog::{CLUSTER_OWNER, DefinedService};
use super::ingress_ports::to_allocate;
use super::permissions::has_only_host_ports;
use super::services::{RemoteServices, resolved_spec, storage_key};
use super::state::{ClusterState, SharedState};
use crate::reconcile::LocalState;
use crate::{Error, Kind};

impl SharedState {
    pub(crate) fn service_handover(&self, local: &LocalState, name: &str) -> Option<CatalogChange> {
        let service = local.model().services.get(name)?;
        let is_for_cluster = service.origin == Origin::Api
            && self.cluster_network(local.model(), &service.spec.network).is_some()
            && !has_only_host_ports(&service.spec)
            && !self.catalog.services.contains_key(name);
        let body = local.object(Kind::Service, name).filter(|_| is_for_cluster)?;
        let service = to_definition(&service.spec, body.body());
        Some(CatalogChange::PutService { service, expected: None })
    }

    pub(crate) fn patch_defined_service(
        &self,
        model: &Model,
        name: &str,
        patch: &Value,
    ) -> Result<Option<Value>, Error> {
        let Some(defined) = self.catalog_service(model, name) else { return Ok(None) };
        let mut body = defined.body();
        Kind::Service.apply_patch(&mut body, patch.clone()).map(|()| Some(body))
    }

    /// Refuses new states for the backends of a swarm's service, which its watcher would undo.
    pub(crate) fn refuse_states_of_tasks(
        &self,
        model: &Model,
        name: &str,
        patch: &Value,
    ) -> Result<(), Error> {
        let swarm = self.catalog_service(model, name).and_then(|it| it.definition.swarm.as_ref());
        match swarm.and(crate::backends::states_of(patch)) {
            Some(states) if !states.is_empty() => Err(Error::OwnedBySwarm(name.to_owned())),
            _ => Ok(()),
        }
    }

    /// The body of a cluster-owned service.
    pub(crate) fn defined_body(&self, model: &Model, name: &str) -> Option<Value> {
        self.catalog_service(model, name).map(DefinedService::body)
    }

    pub(crate) fn service_removal(&self, model: &Model, name: &str) -> Option<CatalogChange> {
        let expected = self.catalog_service(model, name)?.definition.revision;
        Some(CatalogChange::RemoveService { name: name.to_owned(), expected })
    }

    /// Returns a cluster-owned service as JSON, even if this host has not joined its network.
    pub(crate) fn inspect_defined_service(&self, model: &Model, name: &str) -> Option<Value> {
        let spec = self.catalog_service(model, name)?.spec.clone().ok()?;
        let mut json = spec.to_json();
        (json["origin"], json["vip"]) = ("cluster".into(), serde_json::json!(spec.vips));
        Some(json)
    }

    /// Looks up a cluster-owned service; `None` if a local service with the same name shadows it.
    pub(super) fn catalog_service(&self, model: &Model, name: &str) -> Option<&DefinedService> {
        let applied_service = model.services.get(name);
        let is_shadowed = applied_service.is_some_and(|service| service.origin != Origin::Cluster);
        self.catalog.services.get(name).filter(|_| !is_shadowed)
    }
}

impl ClusterSync {
    pub(crate) fn service_update(
        &mut self,
        local: &mut LocalState,
        mut body: Value,
        expected: Option<u64>,
    ) -> Result<CatalogChange, Error> {
        self.join_network(local, &body)?;
        self.state.shared.allocate_vip(local, &mut body)?;
        let spec = parse_service(&body)?;
        crate::port_conflicts::check_ports(local.model(), &Stored::Service(body.clone()))?;
        let mut service = to_definition(&spec, &body);
        let old_service = self.state.shared.catalog_service(local.model(), &spec.name);
        service.swarm = old_service.and_then(|old| old.definition.swarm.clone());
        let cluster_spec = spec.of_host(Some(CLUSTER_OWNER));
        let object = Stored::Service(cluster_spec.to_json());
        local.check_plan(&self.state, Kind::Service, &storage_key(&cluster_spec.name), object)?;
        Ok(CatalogChange::PutService { service, expected })
    }
}

impl ClusterState {
    /// The cluster's services in this host's networks, with their current backends. Those of a
    /// swarm come first, so they win every conflict.
    pub(super) fn joined_services(
        &self,
        local: &LocalState,
    ) -> Vec<(&String, Result<ServiceConfig, String>)> {
        let services = &self.shared.catalog.services;
        let model = local.model();
        let has_swarm = services.values().any(|service| service.definition.swarm.is_some());
        let tasks = if has_swarm { self.hosts.announced_tasks(local) } else { Default::default() };
        let with_backends = |DefinedService { definition, spec }: &DefinedService| {
            model.networks.get(&definition.network)?;
            let vni = self.shared.cluster_network(local.model(), &definition.network)?.vni;
            Some(spec.clone().map(|mut spec| {
                if let Some(origin) = &definition.swarm {
                    let defined = std::mem::take(&mut spec.backends);
                    spec.backends = tasks.backends(vni, &origin.id, definition.revision, defined);
                }
                spec
            }))
        };
        let mut services: Vec<_> = services.iter().collect();
        services.sort_by_key(|(_, service)| service.definition.swarm.is_none());
        let resolved =
            services.into_iter().map(|(name, service)| Some((name, with_backends(service)?)));
        resolved.flatten().collect()
    }
}

impl RemoteServices {
    /// Replaces each local service that was transferred to the cluster by its cluster-owned
    /// definition. The replacement is atomic, so connections continue.
    pub(super) fn complete_handovers(&mut self, local: &mut LocalState, state: &mut ClusterState) {
        let services = &local.model().services;
        let local_spec = |name: &String| {
            resolved_spec(services.get(name).filter(|service| service.origin == Origin::Api)?)
        };
        if !state.shared.catalog.services.keys().any(|name| local_spec(name).is_some()) {
            return;
        }
        let mut stored = local.objects().clone();
        let mut edits = Vec::new();
        for (name, spec) in state.joined_services(local) {
            let Some((spec, own_spec)) = spec.ok().zip(local_spec(name)) else { continue };
            if !is_same_service(&own_spec, &spec) {
                continue;
            }
            stored.remove(&(Kind::Service, name.clone()));
            stored.insert((Kind::Service, storage_key(name)), Stored::Service(spec.to_json()));
            edits.push(Edit::RemoveService(name.clone()));
        }
        if edits.is_empty() {
            return;
        }
        match local.replace_objects(state, stored, &edits) {
            Ok(()) => self.rebuild_applied(local.objects()),
            Err(error) => {
                state.warnings.warn(format!("cannot hand services to the cluster: {error}"))
            }
        }
    }
}

/// Whether two specifications of one service look the same to its clients.
pub(super) fn is_same_service(
    first: &config::ServiceConfig,
    second: &config::ServiceConfig,
) -> bool {
    first.network == second.network && first.vips == second.vips
}

pub(super) fn parse_service(body: &Value) -> Result<ServiceConfig, Error> {
    let invalid_error = |problems| Error::Invalid { kind: Kind::Service, problems };
    ServiceConfig::from_json(body.clone()).map_err(invalid_error)
}

pub(super) fn to_definition(spec: &config::ServiceConfig, body: &Value) -> ServiceDefinition {
    ServiceDefinition {
        name: spec.name.clone(),
        network: spec.network.clone(),
        ports: to_allocate(spec).filter_map(|(kind, port)| Some((kind, port?))).collect(),
        body: body.to_string(),
        ..ServiceDefinition::default()
    }
}

#[cfg(test)]
mod tests;
