//! The state that the old process passes to the new one in a hot restart, as JSON. File descriptors
//! and key material are sent separately.
//!
//! A field missing from [`HandoffState`] itself takes its value as at a normal start. A new field
//! in a nested type needs `#[serde(default)]`, or the new version refuses the state of older ones.
//! To change the meaning of a field, rename it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use base::descriptors::FdIndex;
use cluster::HostId;
use cluster::raft::view::View;
use cluster::records::{DataRecord, EndpointRecord, FailingBackend, Item, Records, Service};
use config::HostConfig;
use config::units::Size;
use keys::KeyMaterial;
use model::{IdTable, ResolvedNames};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use switch::nat_traversal::NegotiatedPath;
use switch::plane::PlaneHandoff;
use switch::sa::handoff::HandoffSa;
use zeroize::Zeroizing;

/// State received from the old process. The default is empty, as at a cold start.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HandoffState {
    /// False from 0.6.0, whose defaults depended on its file.
    #[serde(default)]
    pub(crate) has_one_set_of_defaults: bool,
    /// Settings that only a full restart changes.
    pub(crate) settings: Option<FixedSettings>,
    /// The port and segment IDs of all objects.
    #[serde(rename = "register")]
    pub(crate) ids: Option<IdTable>,
    /// The data plane's tables and queues.
    pub(crate) plane: Option<PlaneHandoff>,
    /// The API's listening socket.
    pub(crate) api: Option<FdIndex>,
    /// The path and listening socket of the Docker plugin.
    pub(crate) docker: Option<(PathBuf, FdIndex)>,
    /// The key exchange's SAs and their lifetimes.
    pub(crate) keys: keys::Saved,
    /// The SAs that are installed in the data plane.
    pub(crate) associations: Vec<HandoffSa>,
    /// Discovered path MTUs, by the peer's port ID.
    pub(crate) mtus: BTreeMap<u16, u16>,
    /// Negotiated paths with their NAT mappings, by the peer's port ID.
    pub(crate) paths: BTreeMap<u16, NegotiatedPath>,
    /// The peers' liveness, by port ID.
    pub(crate) liveness: BTreeMap<u16, switch::liveness::Liveness>,
    pub(crate) resolved_names: ResolvedNames,
    /// The service and backend names of failed health checks.
    pub(crate) failing: BTreeSet<(String, String)>,
    /// The cluster view that was last applied, without the gossip keys.
    #[serde(rename = "known")]
    pub(crate) view: Option<View>,
    #[serde(rename = "said")]
    pub(crate) remote_records: Vec<HandoffRecords>,
    /// The applied remote services, with the keys of `[[service]]`.
    pub(crate) services: Vec<Value>,
    /// Always true since version 0.3.0: the old process sends a commit message, and then waits until
    /// the new process has adopted the offloaded flows.
    pub(crate) sends_commit: bool,
    /// Always true since version 0.4.0: the old process keeps the gossip port until that message.
    pub(crate) keeps_gossip: bool,
}

/// Settings of `[host]` that a hot restart preserves: new values need a full restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FixedSettings {
    state: PathBuf,
    api: PathBuf,
    memory: u64,
    netns: String,
}

/// The records received from one other host of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct HandoffRecords {
    pub(crate) host: HostId,
    records: Vec<EndpointRecord>,
    services: HandoffServices,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    data: Vec<DataRecord>,
    /// The applied remotes, with the keys of `[[remote]]`, by storage key.
    #[serde(default)]
    pub(crate) remotes: BTreeMap<String, Value>,
    /// Whether the host is dead, so that its records do not apply.
    #[serde(default)]
    pub(crate) is_dead: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct HandoffServices {
    own: Vec<Service>,
    failing: Vec<FailingBackend>,
}

impl HandoffRecords {
    pub(crate) fn new<'i>(
        host: HostId,
        items: impl Iterator<Item = &'i Item>,
        remotes: BTreeMap<String, Value>,
        is_dead: bool,
    ) -> Self {
        let (records, services, data) = Default::default();
        let mut exported = Self { host, records, services, data, remotes, is_dead };
        for item in items.cloned() {
            match item {
                Item::Endpoint(record) => exported.records.push(record),
                Item::Service(service) => exported.services.own.push(service),
                Item::Failing(failing) => exported.services.failing.push(failing),
                Item::Data(record) => exported.data.push(record),
            }
        }
        exported
    }

    pub(crate) fn to_records(&self) -> Records {
        let endpoints = self.records.iter().cloned().map(Item::Endpoint);
        let services = self.services.own.iter().cloned().map(Item::Service);
        let data = self.data.iter().cloned().map(Item::Data);
        let failing = self.services.failing.iter().cloned().map(Item::Failing);
        endpoints.chain(services).chain(data).chain(failing).collect()
    }
}

impl FixedSettings {
    pub(crate) fn from_host(host: &HostConfig) -> Self {
        let HostConfig { state, api, memory, netns, .. } = host.clone();
        Self { state, api, memory: memory.0, netns }
    }

    /// Overwrites the new process's `[host]` settings with the values inherited from the old
    /// process.
    pub(crate) fn apply_to(self, host: &mut HostConfig) {
        host.state = self.state;
        host.api = self.api;
        host.memory = Size(self.memory);
        host.netns = self.netns;
    }
}

impl HandoffState {
    /// The concatenated key material of all SAs.
    pub(crate) fn key_material(&self) -> Zeroizing<Vec<u8>> {
        let key_materials = || self.associations.iter().filter_map(|sa| sa.material.as_ref());
        // Allocate once: a reallocation would leave an unwiped copy of the keys.
        let mut bytes =
            Vec::with_capacity(key_materials().map(|material| material.bytes().len()).sum());
        for material in key_materials() {
            bytes.extend_from_slice(material.bytes());
        }
        Zeroizing::new(bytes)
    }

    /// Distributes the output of [`key_material`](Self::key_material) to the SAs.
    pub(crate) fn set_key_material(&mut self, mut secrets: &[u8]) {
        for association in &mut self.associations {
            let length = KeyMaterial::length(association.cipher);
            let Some((material, rest)) = secrets.split_at_checked(length) else { return };
            association.material = KeyMaterial::of(association.cipher, material);
            secrets = rest;
        }
    }
}
