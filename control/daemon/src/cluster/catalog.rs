//! This host's decoded copy of the catalog: the cluster-wide services, swarm node bindings and
//! network revisions that the managers replicate.

use std::collections::{BTreeMap, BTreeSet};

use base::join_errors;
use cluster::HostId;
use cluster::floating::FloatingSettings;
use cluster::ipam::allocator::{NetworkDefinition, Shortage};
use cluster::raft::view::View;
use cluster::state::catalog::{CatalogEntry, ClusterSettings, ServiceDefinition, SwarmObject};
use config::ServiceConfig;
use serde_json::Value;

use super::state::SharedState;
use crate::Kind;

/// The `host` value of a service that is owned by the cluster instead of one host. No real host can
/// have this name.
pub const CLUSTER_OWNER: &str = "*";

#[derive(Debug, Default)]
pub(super) struct Catalog {
    pub(super) services: BTreeMap<String, DefinedService>,
    pub(super) swarm_nodes: BTreeMap<HostId, SwarmObject>,
    pub(super) network_revisions: BTreeMap<String, u64>,
    /// The names of the networks that belong to workers.
    pub(super) workers_networks: BTreeSet<String>,
    pub(super) settings: ClusterSettings,
    pub(super) floating: FloatingSettings,
    /// Each with the revision of its latest announcement.
    pub(super) shortages: BTreeMap<Shortage, u64>,
    raw_entries: Vec<NetworkDefinition>,
}

#[derive(Debug)]
pub(super) struct DefinedService {
    pub(super) definition: ServiceDefinition,
    /// The parsed service, with [`CLUSTER_OWNER`] as its host, or the parse error.
    pub(super) spec: Result<ServiceConfig, String>,
}

impl Catalog {
    /// Updates the catalog from a new cluster view. Only the services that have changed are parsed
    /// again.
    pub(super) fn update(&mut self, view: &View) {
        let raw_entries = || view.networks.iter().filter(|network| CatalogEntry::is_in(network));
        if raw_entries().eq(&self.raw_entries) {
            return;
        }
        let mut old_services = std::mem::take(self).services;
        self.raw_entries = raw_entries().cloned().collect();
        for entry in raw_entries().filter_map(CatalogEntry::of) {
            match entry {
                CatalogEntry::Service(new) => {
                    let unchanged_service =
                        old_services.remove(&new.name).filter(|old| old.definition == new);
                    let service = unchanged_service.unwrap_or_else(|| DefinedService::parse(new));
                    self.services.insert(service.definition.name.clone(), service);
                }
                CatalogEntry::Node(host, node) => _ = self.swarm_nodes.insert(host, node),
                CatalogEntry::Network(name, revision) => {
                    _ = self.network_revisions.insert(name, revision)
                }
                CatalogEntry::Creator(name, _) => _ = self.workers_networks.insert(name),
                CatalogEntry::Settings(settings) => self.settings = settings,
                CatalogEntry::Floating(floating) => self.floating = floating,
                CatalogEntry::Shortage(shortage, revision) => {
                    _ = self.shortages.insert(shortage, revision)
                }
            }
        }
    }

    pub(super) fn services_in(&self, network: &str) -> impl Iterator<Item = &ServiceDefinition> {
        let definitions = self.services.values().map(|service| &service.definition);
        definitions.filter(move |service| service.network == network)
    }

    /// The latest revision of any service.
    pub(super) fn latest_revision(&self) -> u64 {
        self.services.values().map(|service| service.definition.revision).max().unwrap_or_default()
    }
}

impl DefinedService {
    fn parse(definition: ServiceDefinition) -> Self {
        let spec =
            ServiceConfig::from_other(serde_json::from_str(&definition.body).unwrap_or_default());
        let spec = spec.map_err(|problems| join_errors(&problems)).map(|mut spec| {
            spec.name.clone_from(&definition.name);
            spec.network.clone_from(&definition.network);
            spec.of_host(Some(CLUSTER_OWNER))
        });
        Self { definition, spec }
    }

    /// The service's definition as JSON, with the `[[service]]` keys that its creator supplied.
    pub(super) fn body(&self) -> Value {
        serde_json::from_str(&self.definition.body).unwrap_or_default()
    }
}

impl SharedState {
    pub(crate) fn is_in_cluster(&self) -> bool {
        !self.view.members.is_empty()
    }

    /// Whether this host is in a cluster whose members all have at least this [protocol
    /// version](cluster::state::version). The result can become false again: a new cluster admits
    /// older workers until it logs a command that they lack.
    pub(crate) fn has_protocol(&self, version: u32) -> bool {
        let members = &self.view.members;
        !members.is_empty() && members.values().all(|member| member.version >= version)
    }

    pub(crate) fn catalog_revision(&self, kind: Kind, name: &str) -> Option<u64> {
        let catalog = &self.catalog;
        match kind {
            Kind::Service => catalog.services.get(name).map(|service| service.definition.revision),
            Kind::Network => catalog.network_revisions.get(name).copied(),
            Kind::Endpoint | Kind::Peer | Kind::Remote => None,
        }
    }
}

/// Whether a service belongs to the cluster, and not to one host.
pub(super) fn is_cluster_owned(service: &config::ServiceConfig) -> bool {
    service.host.as_deref() == Some(CLUSTER_OWNER)
}
