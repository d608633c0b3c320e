//! The catalog: the part of the replicated state that protocol 2 added. It holds the definitions of
//! services, the swarm node of each member, and the revisions of updated networks. Protocol 3 added
//! the cluster's settings and shortages of addresses, protocol 5 the settings of floating addresses,
//! and protocol 6 the workers that have created networks and services.
//!
//! A view lists each [`CatalogEntry`] among its networks, so that the entry reaches hosts
//! incrementally, and is stored with their view. Its name starts with `/`, as no network's does:
//! `/service/NAME`, `/node/HOST`, `/network/NAME`, `/settings`, `/shortage/NAME`, `/floating` or
//! `/creator/NAME`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use config::{Problem, is_name};
use serde::{Deserialize, Serialize};

use crate::HostId;
use crate::floating::{AddressRange, FloatingSettings};
use crate::ipam::allocator::{AllocError, AllocRequest, Allocations, NetworkDefinition, Shortage};

/// The protocol version that all members need before the catalog can be changed.
pub const CATALOG_VERSION: u32 = 2;
/// The protocol version that all members need before the cluster's settings can be changed.
pub const SETTINGS_VERSION: u32 = 3;
/// The protocol version since which hosts return their spare addresses in a [`Shortage`].
pub const SHORTAGE_VERSION: u32 = 3;
/// The protocol version that all members need before the cluster can have floating addresses.
pub const FLOATING_VERSION: u32 = 5;

/// The cluster's settings.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
pub struct ClusterSettings {
    /// Whether only managers may create, change and remove networks, services and ports that all
    /// hosts publish.
    pub managers_only: bool,
}

/// A service that belongs to the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceDefinition {
    /// The service's name.
    pub name: String,
    /// The name of the service's network.
    pub network: String,
    /// The service's version for optimistic concurrency. The managers set it higher than that of
    /// every earlier catalog change.
    pub revision: u64,
    /// The IP protocol and port number of each port that the service publishes on all hosts.
    pub ports: Vec<(u8, u16)>,
    /// The Docker swarm service that this service is derived from, if any.
    pub swarm: Option<SwarmObject>,
    /// The service's configuration, as JSON with the keys of `[[service]]`. The state machine does
    /// not parse it, so all versions store the same.
    pub body: String,
    /// The worker that has created the service, and may change it. The managers set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<HostId>,
}

/// A service or node of a Docker swarm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct SwarmObject {
    /// The swarm's ID.
    pub swarm: String,
    /// The object's ID.
    pub id: String,
}

/// A change of the catalog. If the object's revision is not the `expected` one, the managers refuse
/// it with [`AllocError::NotHeld`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogChange {
    /// Creates or replaces a service. It takes over the ports that a host holds for the same name.
    PutService {
        /// The new definition.
        service: ServiceDefinition,
        /// The revision that the existing service must have; `None` if the service must not exist
        /// yet.
        expected: Option<u64>,
    },
    /// Removes a service.
    RemoveService {
        /// The name of the service to remove.
        name: String,
        /// The revision that the service must have.
        expected: u64,
    },
    /// Replaces a network's settings.
    UpdateNetwork {
        /// The name of the network to update.
        name: String,
        /// The network's new settings, in the format of [`NetworkDefinition::settings`].
        settings: String,
        /// The revision that the network must have; `None` if it was never updated.
        expected: Option<u64>,
    },
    /// Associates a cluster member with its Docker swarm node. Only managers may request this.
    BindNode {
        /// The cluster member's ID.
        host: HostId,
        /// The Docker swarm node that runs on the member.
        node: SwarmObject,
    },
    /// Replaces the cluster's settings. Only managers may request this.
    Configure(ClusterSettings),
    /// Asks all hosts to return their spare addresses. It is refused if none can have any.
    AnnounceShortage(Shortage),
    /// Splits the caller's address blocks into single addresses, which it keeps.
    SplitBlocks(Shortage),
    /// Releases unused single addresses of the caller, for immediate use.
    ReturnSpares {
        /// The network's name.
        network: String,
        /// The addresses.
        addresses: Vec<IpAddr>,
    },
    /// Replaces the ranges of floating addresses. Only managers may request this.
    SetFloatingRanges(Vec<AddressRange>),
    /// Replaces the IDs of the drained swarm nodes. Only managers may request this.
    SetDrainedNodes(BTreeSet<String>),
}

/// An object of the catalog, as hosts receive it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogEntry {
    /// The definition of a cluster-wide service.
    Service(ServiceDefinition),
    /// A cluster member and the Docker swarm node that runs on it.
    Node(HostId, SwarmObject),
    /// The name and revision of a network that has been updated.
    Network(String, u64),
    /// The cluster's settings, if they are not the defaults.
    Settings(ClusterSettings),
    /// The latest shortage of a network, and the revision at which it was announced.
    Shortage(Shortage, u64),
    /// The settings of floating addresses, if there are any.
    Floating(FloatingSettings),
    /// The name of a network, and the worker that has created it and may change it.
    Creator(String, HostId),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Catalog {
    pub(crate) services: BTreeMap<String, ServiceDefinition>,
    pub(crate) nodes: BTreeMap<HostId, SwarmObject>,
    /// The revision of each network that has been updated.
    pub(crate) networks: BTreeMap<String, u64>,
    #[serde(default)]
    settings: ClusterSettings,
    /// By the network's name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    shortages: BTreeMap<String, (Shortage, u64)>,
    #[serde(default, skip_serializing_if = "FloatingSettings::is_empty")]
    floating: FloatingSettings,
    /// By the network's name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) network_creators: BTreeMap<String, HostId>,
}

impl ServiceDefinition {
    /// Parses the service's configuration.
    pub fn parse(&self) -> Result<config::ServiceConfig, Vec<Problem>> {
        config::ServiceConfig::from_other(serde_json::from_str(&self.body).unwrap_or_default())
    }
}

impl SwarmObject {
    /// Identifies the service or node with this `id` in the Docker swarm whose ID is `swarm`.
    pub fn new(swarm: String, id: String) -> Self {
        Self { swarm, id }
    }

    pub(crate) fn is_within_limits(&self) -> bool {
        self.swarm.len().max(self.id.len()) <= MAX_ID_BYTES
    }
}

impl CatalogChange {
    /// This change as a request for the managers.
    pub fn into_request(self) -> AllocRequest {
        AllocRequest::Catalog(self)
    }

    /// The protocol version that introduced this change.
    pub(crate) fn min_version(&self) -> u32 {
        match self {
            Self::PutService { .. }
            | Self::RemoveService { .. }
            | Self::UpdateNetwork { .. }
            | Self::BindNode { .. } => CATALOG_VERSION,
            Self::Configure(_) => SETTINGS_VERSION,
            Self::SetFloatingRanges(_) | Self::SetDrainedNodes(_) => FLOATING_VERSION,
            Self::AnnounceShortage(_) | Self::SplitBlocks(_) | Self::ReturnSpares { .. } => {
                SHORTAGE_VERSION
            }
        }
    }

    /// The revision that the changed object must have.
    pub(crate) fn expected_revision(&self) -> Option<u64> {
        match self {
            Self::PutService { expected, .. } | Self::UpdateNetwork { expected, .. } => *expected,
            Self::RemoveService { expected, .. } => Some(*expected),
            Self::BindNode { .. }
            | Self::Configure(_)
            | Self::SetFloatingRanges(_)
            | Self::SetDrainedNodes(_)
            | Self::AnnounceShortage(_)
            | Self::SplitBlocks(_)
            | Self::ReturnSpares { .. } => None,
        }
    }

    pub(crate) fn is_within_limits(&self) -> bool {
        match self {
            _ if to_json(self).len() > MAX_CHANGE_BYTES => false,
            Self::PutService {
                service: ServiceDefinition { name, network, swarm, .. }, ..
            } => {
                is_name(name) && is_name(network) && swarm.iter().all(SwarmObject::is_within_limits)
            }
            Self::RemoveService { name, .. } | Self::UpdateNetwork { name, .. } => is_name(name),
            Self::Configure(_) => true,
            Self::SetFloatingRanges(ranges) => ranges.len() <= FloatingSettings::MAX_RANGES,
            Self::SetDrainedNodes(nodes) => nodes.iter().all(|id| id.len() <= MAX_ID_BYTES),
            Self::AnnounceShortage(shortage) | Self::SplitBlocks(shortage) => {
                is_name(&shortage.network)
            }
            Self::ReturnSpares { network, addresses } => {
                is_name(network) && addresses.len() <= Shortage::MAX_RETURNED
            }
            Self::BindNode { node, .. } => node.is_within_limits(),
        }
    }
}

impl CatalogEntry {
    /// Whether `definition` is an encoded catalog entry instead of a real network. The `networks`
    /// of a cluster view hold both.
    pub fn is_in(definition: &NetworkDefinition) -> bool {
        definition.name.starts_with('/')
    }

    /// Decodes the catalog entry that `definition` encodes; `None` for a real network, or for an
    /// entry from a newer version.
    pub fn of(definition: &NetworkDefinition) -> Option<Self> {
        Self::is_in(definition).then(|| serde_json::from_str(&definition.settings).ok()).flatten()
    }

    /// Encodes this entry as a network definition, so that it can be sent in the `networks` of a
    /// cluster view.
    pub fn to_pseudo_network(&self) -> NetworkDefinition {
        let name = match self {
            Self::Service(service) => format!("{SERVICE_PREFIX}{}", service.name),
            Self::Node(host, _) => format!("/node/{host}"),
            Self::Network(name, _) => format!("/network/{name}"),
            Self::Settings(_) => SETTINGS_NAME.to_owned(),
            Self::Floating(_) => "/floating".to_owned(),
            Self::Shortage(shortage, _) => format!("/shortage/{}", shortage.network),
            Self::Creator(network, _) => format!("{CREATOR_PREFIX}{network}"),
        };
        NetworkDefinition { name, vni: 0, subnets: Vec::new(), settings: to_json(self) }
    }
}

impl Catalog {
    /// Applies a change, and sets the changed object's revision to `revision`. An error changes
    /// nothing. An object that another host changes loses its creator, so that no worker undoes a
    /// manager's change.
    pub(crate) fn apply(
        &mut self,
        caller: HostId,
        change: CatalogChange,
        revision: u64,
        allocations: &mut Allocations,
        now: Duration,
    ) -> Result<(), AllocError> {
        match change {
            CatalogChange::PutService { service, expected } => {
                let old_service = self.services.get(&service.name);
                check_revision(old_service.map(|old| old.revision), expected)?;
                self.check_size_limit(&service)?;
                allocations.move_service_ports(old_service, Some(&service), now)?;
                let creator =
                    old_service.and_then(|old| old.creator).filter(|host| *host == caller);
                let service = ServiceDefinition { revision, creator, ..service };
                self.services.insert(service.name.clone(), service);
            }
            CatalogChange::RemoveService { name, expected } => {
                let old_service = self.services.get(&name);
                check_revision(old_service.map(|old| old.revision), Some(expected))?;
                allocations.move_service_ports(old_service, None, now)?;
                self.services.remove(&name);
            }
            CatalogChange::UpdateNetwork { name, settings, expected } => {
                check_revision(self.networks.get(&name).copied(), expected)?;
                allocations.update_network(&name, settings)?;
                if self.network_creators.get(&name) != Some(&caller) {
                    self.network_creators.remove(&name);
                }
                self.networks.insert(name, revision);
            }
            CatalogChange::BindNode { host, node } => _ = self.nodes.insert(host, node),
            CatalogChange::Configure(settings) => self.settings = settings,
            CatalogChange::SetFloatingRanges(ranges) => self.floating.ranges = ranges,
            CatalogChange::SetDrainedNodes(nodes) => self.floating.drained = nodes,
            CatalogChange::AnnounceShortage(shortage) => {
                allocations.check_has_spares(&shortage)?;
                self.shortages.insert(shortage.network.clone(), (shortage, revision));
            }
            CatalogChange::SplitBlocks(shortage) => allocations.split_blocks(&shortage, caller)?,
            CatalogChange::ReturnSpares { network, addresses } => {
                allocations.return_spares(&network, &addresses, caller, now);
            }
        }
        Ok(())
    }

    /// Replaces all entries in a recovery, and gives the services their ports, overriding any other
    /// holder. Returns the highest revision.
    pub(crate) fn restore(
        &mut self,
        entries: impl Iterator<Item = CatalogEntry>,
        allocations: &mut Allocations,
        now: Duration,
    ) -> u64 {
        let old_services = std::mem::take(self).services;
        for entry in entries {
            match entry {
                CatalogEntry::Service(spec) => _ = self.services.insert(spec.name.clone(), spec),
                CatalogEntry::Node(host, node) => _ = self.nodes.insert(host, node),
                CatalogEntry::Network(name, number) => _ = self.networks.insert(name, number),
                CatalogEntry::Settings(settings) => self.settings = settings,
                CatalogEntry::Floating(floating) => self.floating = floating,
                CatalogEntry::Creator(name, host) => _ = self.network_creators.insert(name, host),
                CatalogEntry::Shortage(..) => {}
            }
        }
        // Errors are ignored: releasing ports cannot fail, and the managers had already granted
        // these ports without conflict.
        for service in old_services.values().chain(self.services.values()) {
            let _ = allocations.move_service_ports(Some(service), None, now);
        }
        for service in self.services.values() {
            let _ = allocations.move_service_ports(None, Some(service), now);
        }
        let revisions = self.services.values().map(|service| service.revision);
        revisions.chain(self.networks.values().copied()).max().unwrap_or_default()
    }

    pub(crate) fn encode_as_networks(&self) -> impl Iterator<Item = NetworkDefinition> {
        let services = self.services.values().cloned().map(CatalogEntry::Service);
        let nodes = self.nodes.iter().map(|(host, node)| CatalogEntry::Node(*host, node.clone()));
        let networks = self.networks.iter();
        let networks = networks.map(|(name, number)| CatalogEntry::Network(name.clone(), *number));
        let has_settings = self.settings != ClusterSettings::default();
        let settings = has_settings.then_some(CatalogEntry::Settings(self.settings));
        let shortages = self.shortages.values().cloned();
        let shortages =
            shortages.map(|(shortage, revision)| CatalogEntry::Shortage(shortage, revision));
        let floating =
            Some(self.floating.clone()).filter(|it| !it.is_empty()).map(CatalogEntry::Floating);
        let entries =
            services.chain(nodes).chain(networks).chain(settings).chain(shortages).chain(floating);
        let creators = self.network_creators.iter();
        let creators = creators.map(|(name, host)| CatalogEntry::Creator(name.clone(), *host));
        entries.chain(creators).map(|entry| entry.to_pseudo_network())
    }

    pub(crate) fn forget_network(&mut self, name: &str) {
        self.networks.remove(name);
        self.shortages.remove(name);
        self.network_creators.remove(name);
    }

    /// A removed host's services keep their `creator`, so that they still yield to the managers'.
    /// No host gets its ID again.
    pub(crate) fn forget_host(&mut self, host: HostId) {
        self.nodes.remove(&host);
        self.network_creators.retain(|_, creator| *creator != host);
    }

    pub(crate) fn has_services_in(&self, network: &str) -> bool {
        self.services.values().any(|service| service.network == network)
    }

    fn check_size_limit(&self, new: &ServiceDefinition) -> Result<(), AllocError> {
        let services = self.services.values().filter(|other| other.name != new.name);
        let total_bytes: usize = services.chain([new]).map(encoded_bytes).sum();
        if total_bytes <= MAX_TOTAL_BYTES { Ok(()) } else { Err(AllocError::TooMuch) }
    }
}

fn check_revision(actual: Option<u64>, expected: Option<u64>) -> Result<(), AllocError> {
    if actual == expected { Ok(()) } else { Err(AllocError::NotHeld) }
}

/// An upper bound on a service's encoded size in a cluster view, where its strings are JSON-escaped
/// twice.
pub(super) fn encoded_bytes(service: &ServiceDefinition) -> usize {
    let escaped_len = |byte| match byte {
        b'"' | b'\\' => 4,
        ..b' ' => 7,
        _ => 1,
    };
    let ids = service.swarm.iter().flat_map(|object| [&object.swarm, &object.id]);
    let text_bytes: usize =
        ids.chain([&service.body]).flat_map(|text| text.bytes()).map(escaped_len).sum();
    ENTRY_OVERHEAD_BYTES + text_bytes + service.ports.len() * "[255,65535],".len()
}

fn to_json(value: &impl Serialize) -> String {
    // Serialization fails only for maps with non-string keys, and these types have none.
    serde_json::to_string(value).unwrap_or_default()
}

pub(crate) const SERVICE_PREFIX: &str = "/service/";
pub(crate) const CREATOR_PREFIX: &str = "/creator/";
pub(crate) const SETTINGS_NAME: &str = "/settings";
/// The size limit of one encoded change. It fits a service with the maximum number of backends.
pub(crate) const MAX_CHANGE_BYTES: usize = 256 << 10;
/// The total size limit of all service definitions, chosen so that a full cluster view fits into
/// one RPC response.
pub(super) const MAX_TOTAL_BYTES: usize = 12 << 20;
/// The estimated size of a catalog entry's names, JSON keys and numbers, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 512;
const MAX_ID_BYTES: usize = 64;

#[cfg(test)]
mod tests;
