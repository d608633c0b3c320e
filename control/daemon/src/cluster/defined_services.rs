//! Services that belong to the cluster: the catalog changes that create, update and remove them, and
//! their specifications on this host.
//!
//! A new service starts as one of the host that creates it, which validates it and reserves its
//! addresses and ports. The host then hands it over, and replaces its own copy in one step when the
//! definition arrives. Services from before protocol 2 are handed over in the same way.

use cluster::state::catalog::{CatalogChange, ServiceDefinition};
use config::service::Listener;
use model::store::Edit;
use model::{Origin, Stored};
use serde_json::Value;

use super::catalog::{CLUSTER_OWNER, DefinedService};
use super::ingress_ports::to_allocate;
use super::services::{key, settled};
use crate::merge_patch::merge;
use crate::{Daemon, Error, Kind, backends};

impl Daemon {
    /// The change that hands a service of this host over to the cluster. `None` if it stays here, as
    /// the published ports of a single container do.
    pub fn service_handover(&self, name: &str) -> Option<CatalogChange> {
        let service = self.switch.inventory.model().services.get(name)?;
        let is_local = |port: &Listener| port.published.is_some_and(|own| own.is_local);
        let is_for_cluster = service.origin == Origin::Api
            && self.has_catalog()
            && self.shared(&service.spec.network).is_some()
            && (service.ports.is_empty() || !service.ports.iter().all(is_local))
            && !self.cluster.catalog.services.contains_key(name);
        let body = self.stored.get(&(Kind::Service, name.to_owned())).filter(|_| is_for_cluster)?;
        let service = definition(&service.spec, body.body());
        Some(CatalogChange::PutService { service, expected: None })
    }

    /// The body of a service of the cluster after `patch`; `None` for any other service.
    ///
    /// # Errors
    ///
    /// [`Error::NoBackend`], [`Error::Invalid`], [`Error::Renamed`].
    pub fn patch_defined_service(&self, name: &str, patch: &Value) -> Result<Option<Value>, Error> {
        let Some(defined) = self.defined(name) else { return Ok(None) };
        let (mut body, mut patch, kind) = (defined.body(), patch.clone(), Kind::Service);
        backends::patch(&mut body, &mut patch)
            .map_err(|backend| Error::NoBackend { service: name.to_owned(), backend })?;
        merge(&mut body, patch);
        kind.check(&body)?;
        match body["name"].as_str().unwrap_or_default() {
            same if same == name => Ok(Some(body)),
            new => Err(Error::Renamed { kind, name: name.to_owned(), found: format!("`{new}`") }),
        }
    }

    /// The change that gives a service of the cluster a new body, if its revision is still `expected`.
    ///
    /// # Errors
    ///
    /// Why this host could not apply the result.
    pub fn service_update(
        &mut self,
        mut body: Value,
        expected: Option<u64>,
    ) -> Result<CatalogChange, Error> {
        self.enter(&body)?;
        self.address_service(&mut body)?;
        let spec = parse(&body)?;
        self.check_ports(&Stored::Service(body.clone()))?;
        let mut service = definition(&spec, &body);
        service.swarm = self.defined(&spec.name).and_then(|old| old.definition.swarm.clone());
        let owned = config::Service { host: Some(CLUSTER_OWNER.to_owned()), ..spec };
        self.check_plan(Kind::Service, &key(&owned.name), Stored::Service(owned.to_json()))?;
        Ok(CatalogChange::PutService { service, expected })
    }

    /// The change that removes a service of the cluster; `None` for any other service.
    pub fn service_removal(&self, name: &str) -> Option<CatalogChange> {
        let expected = self.defined(name)?.definition.revision;
        Some(CatalogChange::RemoveService { name: name.to_owned(), expected })
    }

    /// A service of the cluster, also in a network that this host has not joined.
    pub(crate) fn inspect_defined_service(&self, name: &str) -> Option<Value> {
        let spec = self.defined(name)?.spec.clone().ok()?;
        let mut json = spec.to_json();
        (json["origin"], json["vip"]) = ("cluster".into(), serde_json::json!(spec.vips));
        Some(json)
    }

    /// A service of the cluster, unless this host has its own of that name.
    pub(super) fn defined(&self, name: &str) -> Option<&DefinedService> {
        let here = self.switch.inventory.model().services.get(name);
        let is_hidden = here.is_some_and(|service| service.origin != Origin::Cluster);
        self.cluster.catalog.services.get(name).filter(|_| !is_hidden)
    }

    /// The cluster's services in this host's networks, with the backends that they have now.
    pub(super) fn defined_here(&self) -> Vec<(&String, Result<config::Service, String>)> {
        let (services, model) = (&self.cluster.catalog.services, self.switch.inventory.model());
        let has_swarm = services.values().any(|one| one.definition.swarm.is_some());
        let tasks = if has_swarm { self.announced_tasks() } else { Default::default() };
        let place = |DefinedService { definition, spec }: &DefinedService| {
            model.networks.get(&definition.network)?;
            let vni = self.shared(&definition.network)?.vni;
            Some(spec.clone().map(|mut spec| {
                if let Some(origin) = &definition.swarm {
                    spec.backends =
                        tasks.backends(vni, (&origin.id, definition.revision), spec.backends);
                }
                spec
            }))
        };
        services.iter().filter_map(|(name, one)| Some((name, place(one)?))).collect()
    }

    /// Replaces the services that this host has handed over by the cluster's. That takes one plan, so
    /// their connections continue.
    pub(super) fn complete_handovers(&mut self) {
        let services = &self.switch.inventory.model().services;
        let own = |name: &String| {
            services.get(name).filter(|one| one.origin == Origin::Api).and_then(|one| settled(one))
        };
        if !self.cluster.catalog.services.keys().any(|name| own(name).is_some()) {
            return;
        }
        let (mut stored, mut edits) = (self.stored.clone(), Vec::new());
        for (name, spec) in self.defined_here() {
            let is_own = |spec: &_| own(name).is_some_and(|own| is_same_service(&own, spec));
            let Some(spec) = spec.ok().filter(is_own) else { continue };
            stored.remove(&(Kind::Service, name.clone()));
            stored.insert((Kind::Service, key(name)), Stored::Service(spec.to_json()));
            edits.push(Edit::RemoveService(name.clone()));
        }
        if edits.is_empty() {
            return;
        }
        let objects = stored.values().cloned().collect();
        let planned = self.plan_around(&self.config, objects, |object| self.is_unplaced(object));
        let done = planned.and_then(|(plan, census, skipped)| {
            self.carry_out(plan, &edits)?;
            (self.census, self.skipped) = (census, skipped);
            Ok(())
        });
        match done {
            Ok(()) => self.keep_stored(stored),
            Err(error) => self.warn_once(format!("cannot hand services to the cluster: {error}")),
        }
    }
}

/// Whether two specifications of one name describe the same service to its clients.
pub(super) fn is_same_service(one: &config::Service, other: &config::Service) -> bool {
    one.network == other.network && one.vips == other.vips
}

pub(super) fn parse(body: &Value) -> Result<config::Service, Error> {
    let invalid = |problems| Error::Invalid { kind: Kind::Service, problems };
    config::Service::from_json(body.clone()).map_err(invalid)
}

pub(super) fn definition(spec: &config::Service, body: &Value) -> ServiceDefinition {
    let mut service = ServiceDefinition::default();
    (service.name, service.network) = (spec.name.clone(), spec.network.clone());
    service.ports = to_allocate(spec).filter_map(|(kind, port)| Some((kind, port?))).collect();
    service.body = body.to_string();
    service
}

#[cfg(test)]
mod tests;
