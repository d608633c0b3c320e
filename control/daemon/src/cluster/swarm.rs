//! Mirrors the services of a Docker swarm in the cluster's catalog.
//!
//! The watcher next to every swarm manager submits all services. It reads [`SwarmStatus::revision`]
//! before it asks its engine, and a definition with a later revision is left alone. A slow watcher
//! therefore never undoes the change of a faster one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use cluster::state::catalog::{CatalogChange, ServiceDefinition, SwarmObject};
use config::ServiceConfig;
use config::service::{Listener, PortClaims, protocol_name};
use dataplane::wire::protocol::TCP;
use model::Origin;
use model::objects::Model;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::catalog::DefinedService;
use super::defined_services::{is_same_service, parse_service, to_definition};
use super::floating::SwarmPlan;
use super::state::{ClusterState, SharedState, node_info};
use super::swarm_node::SwarmMember;
use crate::reconcile::LocalState;
use crate::{Error, Kind};

/// The latest service revision, and the members with their swarm nodes.
#[derive(Debug, Serialize, JsonSchema)]
pub struct SwarmStatus {
    /// The latest revision of any service. Null outside a cluster, and while a member lacks
    /// protocol 2.
    pub revision: Option<u64>,
    /// The cluster's members.
    members: Vec<SwarmMember>,
    /// This host's current cluster address, which the managers may not have confirmed yet.
    address: Option<SocketAddr>,
    /// Whether this host holds a floating address.
    holds_floating_address: bool,
}

/// How the cluster currently defines the services of swarms.
#[derive(Debug, Serialize, JsonSchema)]
pub struct SwarmDefinitions {
    /// Always true: a published port may be listed in several networks, and a target for several
    /// published ports.
    shared_ports: bool,
    /// One entry for each service and network.
    services: Vec<SwarmDefinition>,
    /// The IDs of the nodes that are recorded as drained. Null outside a cluster.
    drained: Option<BTreeSet<String>>,
}

/// The definition of a swarm service in one network.
#[derive(Debug, Serialize, JsonSchema)]
struct SwarmDefinition {
    /// The service's name in heddle.
    name: String,
    /// The service's ID in the swarm.
    id: String,
    /// The network's name in heddle.
    network: String,
    /// The virtual IP addresses.
    vips: Vec<IpAddr>,
    /// The TCP ports of the hosts that are published through this network, in the order of the
    /// service's `ports`.
    published: Vec<u16>,
}

/// All services of a swarm on heddle's networks.
#[derive(Debug, Deserialize, JsonSchema)]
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
pub struct SwarmChanges {
    /// The changes, each with its service's name. Removals come first, because they free addresses
    /// and ports.
    pub changes: Vec<(String, CatalogChange)>,
    /// The services that cannot be defined.
    pub errors: BTreeMap<String, Error>,
    /// Why a published port of a service is left out, by the service's name. The rest of the
    /// service is defined.
    pub port_conflicts: BTreeMap<String, String>,
    /// Whether the services must be submitted again: a definition that differs is newer than the
    /// submission, or a change releases a port that another definition may need.
    pub is_stale: bool,
}

/// The definition that holds each published port at the managers. Of those that list a shared port,
/// only one can.
type PortHolders<'a> = BTreeMap<(u8, u16), &'a str>;

impl SharedState {
    pub(crate) fn swarm_changes(&self, model: &Model, submitted: &SwarmServices) -> SwarmChanges {
        let mut diff = SwarmChanges::default();
        for (name, old) in &self.catalog.services {
            if belongs_to(old, &submitted.swarm) && !submitted.services.contains_key(name) {
                let name = name.clone();
                let expected = old.definition.revision;
                let removal = CatalogChange::RemoveService { name: name.clone(), expected };
                diff.changes.push((name, removal));
            }
        }
        let foreign_ports = self.foreign_ports(model, submitted);
        let mut holders = self.port_holders(submitted);
        let mut releases_port = false;
        let mut floating_plan = SwarmPlan::new(self, model, submitted);
        for (name, service) in &submitted.services {
            let Some(SwarmService { id, spec: body }) = service else { continue };
            let checked = |spec: config::ServiceConfig| {
                self.check_protocol(spec.setting_of_protocol_6(), name).map(|()| spec)
            };
            let mut spec = match parse_service(body).and_then(checked) {
                Ok(spec) => spec,
                Err(error) => {
                    diff.errors.insert(name.clone(), error);
                    continue;
                }
            };
            let submitted_spec = spec.clone();
            let conflict = floating_plan.place(&mut spec, id);
            let conflict = withhold_taken_ports(&mut spec, &foreign_ports).or(conflict);
            diff.port_conflicts.extend(conflict.map(|conflict| (name.clone(), conflict)));
            let mut service = match spec == submitted_spec && spec.floating.addresses.is_empty() {
                true => to_definition(&spec, body),
                false => to_definition(&spec, &spec.to_json()),
            };
            service.swarm = Some(SwarmObject::new(submitted.swarm.clone(), id.clone()));
            service.ports.retain(|port| *holders.entry(*port).or_insert(name) == name);
            let old_service = self.catalog.services.get(name);
            let mut old_ports = old_service.into_iter().flat_map(|old| &old.definition.ports);
            releases_port |= old_ports.any(|port| !service.ports.contains(port));
            match self.swarm_change(model, service, spec) {
                Ok(change) => diff.changes.extend(change.map(|change| (name.clone(), change))),
                Err(error) => _ = diff.errors.insert(name.clone(), error),
            }
        }
        let unfiltered_len = diff.changes.len();
        let revision_of = |name: &str| self.catalog_revision(Kind::Service, name);
        diff.changes.retain(|(name, _)| revision_of(name) <= Some(submitted.revision));
        diff.is_stale = releases_port || diff.changes.len() < unfiltered_len;
        diff
    }

    /// The ports that services from outside the swarm publish on all hosts.
    fn foreign_ports(&self, model: &Model, submitted: &SwarmServices) -> PortClaims {
        let is_of_swarm = |name: &String| {
            let defined = self.catalog.services.get(name);
            submitted.services.contains_key(name)
                || defined.is_some_and(|defined| belongs_to(defined, &submitted.swarm))
        };
        let mut claims = PortClaims::default();
        for service in model.services.values().filter(|service| !is_of_swarm(&service.spec.name)) {
            for listener in service.ports.iter().filter(|listener| is_on_all_hosts(listener)) {
                claims.insert(*listener, &service.spec.name);
            }
        }
        claims
    }

    /// The ports that the submitted services hold now.
    fn port_holders(&self, submitted: &SwarmServices) -> PortHolders<'_> {
        let mut holders = PortHolders::new();
        for (name, defined) in &self.catalog.services {
            if submitted.services.contains_key(name) && belongs_to(defined, &submitted.swarm) {
                holders.extend(defined.definition.ports.iter().map(|port| (*port, name.as_str())));
            }
        }
        holders
    }

    /// The catalog change for one swarm service; `None` if the catalog's definition is up to date.
    fn swarm_change(
        &self,
        model: &Model,
        service: ServiceDefinition,
        spec: ServiceConfig,
    ) -> Result<Option<CatalogChange>, Error> {
        let old_service = self.catalog.services.get(&spec.name);
        let old_spec = old_service.and_then(|old| old.spec.as_ref().ok());
        let has_same_spec = old_spec.is_some_and(|old| old.clone().of_host(None) == spec);
        let has_same_origin_and_ports = old_service.is_some_and(|old| {
            old.definition.swarm == service.swarm && old.definition.ports == service.ports
        });
        if has_same_spec && has_same_origin_and_ports {
            return Ok(None);
        }
        let is_from_same_swarm = old_service
            .zip(service.swarm.as_ref())
            .is_some_and(|(old, origin)| belongs_to(old, &origin.swarm));
        if !is_from_same_swarm {
            // The same service may already exist with a single host as its owner, as it did before
            // cluster protocol version 2.
            let applied_service = model.services.get(&spec.name);
            let existing_spec = old_spec.or(applied_service.map(|service| &*service.spec));
            if existing_spec.is_some_and(|existing| !is_same_service(existing, &spec)) {
                let origin = applied_service.map_or(Origin::Cluster, |service| service.origin);
                return Err(Error::Exists { kind: Kind::Service, name: spec.name.clone(), origin });
            }
        }
        let expected = old_service.map(|old| old.definition.revision);
        Ok(Some(CatalogChange::PutService { service, expected }))
    }

    pub(crate) fn swarm_definitions(&self) -> SwarmDefinitions {
        let describe = |DefinedService { definition, spec }: &DefinedService| {
            let spec = spec.as_ref().ok()?;
            let listeners =
                spec.ports.iter().filter(|port| port.protocol == TCP && is_on_all_hosts(port));
            Some(SwarmDefinition {
                name: definition.name.clone(),
                id: definition.swarm.as_ref()?.id.clone(),
                network: definition.network.clone(),
                vips: spec.vips.clone(),
                published: listeners.filter_map(|listener| listener.published?.port).collect(),
            })
        };
        let floating = &self.catalog.floating;
        SwarmDefinitions {
            shared_ports: true,
            services: self.catalog.services.values().filter_map(describe).collect(),
            drained: (!self.view.members.is_empty()).then(|| floating.drained.clone()),
        }
    }
}

pub(super) fn belongs_to(service: &DefinedService, swarm: &str) -> bool {
    service.definition.swarm.as_ref().is_some_and(|origin| origin.swarm == swarm)
}

fn is_on_all_hosts(listener: &Listener) -> bool {
    listener.published.is_some_and(|published| !published.is_local)
}

/// Stops `service` from publishing the ports that are `taken`, and describes the first of them.
fn withhold_taken_ports(service: &mut config::ServiceConfig, taken: &PortClaims) -> Option<String> {
    let conflict = service.ports.iter().find_map(|listener| {
        let (port, owner) = taken.conflict(*listener)?;
        let protocol = protocol_name(listener.protocol);
        Some(format!("port {port}/{protocol} is already published by heddle's service `{owner}`"))
    })?;
    service.unpublish(|listener| taken.conflict(*listener).is_some());
    Some(conflict)
}

impl ClusterState {
    pub(crate) fn swarm_status(
        &self,
        local: &LocalState,
        holds_floating_address: bool,
    ) -> SwarmStatus {
        let revision = self.shared.is_in_cluster().then(|| self.shared.catalog.latest_revision());
        let address = node_info(local).map(|info| info.address);
        SwarmStatus {
            revision,
            members: self.swarm_members(local),
            address,
            holds_floating_address,
        }
    }
}

#[cfg(test)]
mod tests;
