//! The state that the old process passes to the new one in a hot restart, as JSON. File descriptors
//! and key material are sent separately.
//!
//! A field missing from [`HandoffState`] itself takes its value as at a normal start. A new field in a
//! nested type needs `#[serde(default)]`, or the new version refuses the state of older ones. To change
//! the meaning of a field, rename it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use base::descriptors::FdIndex;
use cluster::HostId;
use cluster::raft::view::View;
use cluster::records::{DataRecord, EndpointRecord, FailingBackend, Item, Records, Service};
use config::Host;
use config::units::Size;
use keys::KeyMaterial;
use model::IdTable;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use switch::plane::PlaneHandoff;
use switch::sa::handoff::HandoffSa;
use zeroize::Zeroizing;

/// State received from the old process. The default is empty, as at a cold start.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HandoffState {
    /// Settings that last as long as heddle runs, whichever process that is.
    pub(crate) settings: Option<FixedSettings>,
    /// The numbers of all objects.
    pub(crate) register: Option<IdTable>,
    /// Tables and queues.
    pub(crate) plane: Option<PlaneHandoff>,
    /// The API's socket.
    pub(crate) api: Option<FdIndex>,
    /// That of Docker Engine, and the path that is removed with it.
    pub(crate) docker: Option<(PathBuf, FdIndex)>,
    /// Which keys there are, and until when.
    pub(crate) keys: keys::Saved,
    /// What is made of them.
    pub(crate) associations: Vec<HandoffSa>,
    /// What paths were found to carry, by the peer's port.
    pub(crate) mtus: BTreeMap<u16, u16>,
    /// Backends that don't work, with their services.
    pub(crate) failing: BTreeSet<(String, String)>,
    /// What managers of the cluster have said, as far as it was followed, without the keys by which its hosts seal datagrams.
    pub(crate) known: Option<View>,
    /// What other hosts of the cluster have said.
    pub(crate) said: Vec<HandoffRecords>,
    /// Those of their services that are in force, with the keys of `[[service]]`.
    pub(crate) services: Vec<Value>,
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
    /// What the records have come to: bodies with the keys of `[[remote]]`, by where they are stored.
    #[serde(default)]
    pub(crate) remotes: BTreeMap<String, Value>,
    /// Whether it is dead, so that none of that counts.
    #[serde(default)]
    pub(crate) is_dead: bool,
}

/// The service records of that host.
#[derive(Debug, Default, Serialize, Deserialize)]
struct HandoffServices {
    own: Vec<Service>,
    failing: Vec<FailingBackend>,
}

impl HandoffRecords {
    /// That a host has said this, and nothing has come of it.
    pub(crate) fn new(host: HostId, all: &Records) -> Self {
        let (records, services, data, remotes, is_dead) = Default::default();
        let mut said = Self { host, records, services, data, remotes, is_dead };
        for item in all.iter().cloned() {
            match item {
                Item::Endpoint(record) => said.records.push(record),
                Item::Service(service) => said.services.own.push(service),
                Item::Failing(failing) => said.services.failing.push(failing),
                Item::Data(record) => said.data.push(record),
            }
        }
        said
    }

    /// All that it has said.
    pub(crate) fn records(&self) -> Records {
        let endpoints = self.records.iter().cloned().map(Item::Endpoint);
        let own = self.services.own.iter().cloned().map(Item::Service);
        endpoints
            .chain(own)
            .chain(self.data.iter().cloned().map(Item::Data))
            .chain(self.services.failing.iter().cloned().map(Item::Failing))
            .collect()
    }
}

impl FixedSettings {
    /// Those of the running heddle.
    pub(crate) fn of(host: &Host) -> Self {
        let Host { state, api, memory, netns, .. } = host.clone();
        Self { state, api, memory: memory.0, netns }
    }

    /// Has the next one keep them.
    pub(crate) fn keep(self, host: &mut Host) {
        let Self { state, api, memory, netns } = self;
        let memory = Size(memory);
        *host = Host { state, api, memory, netns, ..host.clone() };
    }
}

impl HandoffState {
    /// The secrets, one after the other.
    pub(crate) fn secrets(&self) -> Zeroizing<Vec<u8>> {
        let all = || self.associations.iter().filter_map(|one| one.material.as_ref());
        // Room for all at once, so that none is left behind in a smaller place.
        let mut bytes = Vec::with_capacity(all().map(|material| material.bytes().len()).sum());
        all().for_each(|material| bytes.extend_from_slice(material.bytes()));
        Zeroizing::new(bytes)
    }

    /// Takes them up again.
    pub(crate) fn unlock(&mut self, mut secrets: &[u8]) {
        for association in &mut self.associations {
            let length = KeyMaterial::length(association.cipher);
            let Some((own, rest)) = secrets.split_at_checked(length) else { return };
            association.material = KeyMaterial::of(association.cipher, own);
            secrets = rest;
        }
    }
}
