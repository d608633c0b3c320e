//! The records that each host publishes to the hosts that share a network with it: its endpoints,
//! its services, the backends that fail its health checks, and plugin data. The daemon produces and
//! consumes them; the cluster thread replicates them.
//!
//! A host signs one record set per network, so others can relay it but not modify it. A sync
//! response covers the replica up to a version, and the next one starts there. After an
//! interruption or a quiet period, two hosts compare the versions of their sets. In a network of up
//! to 200 other hosts, a host asks each for its own set; in a larger one it asks a few relays for
//! all sets. The managers assign membership epochs, so a relay cannot bring back what a host had
//! before it left a network.
//!
//! Each stage from one host's model to another's tables holds the full state, not a queue of events
//! that could lose one. The state is in copy-on-write maps, whose comparison visits only what
//! differs, and a change rehashes one leaf of the signed set. The cost of a change is therefore
//! independent of the number of records, with three exceptions: a change of networks or members, a
//! change of a service while others are inactive, and a network's sorted service rows, which are
//! copied whole.

pub(crate) mod relays;
pub(crate) mod replica;
pub(crate) mod signed_set;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use base::cow_map::Map;
use config::service::BackendTarget;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::sync::{oneshot, watch};

const DATA_PREFIX: &str = "data/";
const ENDPOINT_PREFIX: &str = "endpoint/";
const FAILING_PREFIX: &str = "failing/";

/// An endpoint in an overlay network, as published by its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRecord {
    /// The network's VNI.
    pub vni: u32,
    /// The endpoint's name.
    pub name: String,
    /// The endpoint's additional DNS names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The endpoint's IP addresses, each with its subnet's prefix length.
    pub addresses: Vec<IpNet>,
    /// The endpoint's MAC address.
    pub mac: String,
}

/// A service in an overlay network, as published by the host that owns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The network's VNI.
    pub vni: u32,
    /// The service's configuration, with the keys of `[[service]]`. Its `network` is the owning
    /// host's name for the network.
    pub body: Value,
}

/// A backend that fails the publishing host's health checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingBackend {
    /// The VNI of the service's network.
    pub vni: u32,
    /// The service's name.
    pub service: String,
    /// The backend, as its service names it: an endpoint or an address. With `#` and a port after
    /// it, only that listener fails. Protocol 5 takes that for the name of no backend.
    pub backend: String,
}

impl FailingBackend {
    /// The record of a backend that fails as a whole, or at the listener that begins at `port`.
    pub fn new(vni: u32, service: &str, backend: &BackendTarget, port: Option<u16>) -> Self {
        let backend = port.map_or_else(|| backend.to_string(), |port| format!("{backend}#{port}"));
        Self { vni, service: service.to_owned(), backend }
    }

    /// The backend and the port.
    pub fn target(&self) -> (BackendTarget, Option<u16>) {
        let split =
            self.backend.split_once('#').and_then(|(name, port)| Some((name, port.parse().ok()?)));
        (
            BackendTarget::named(split.map_or(&self.backend, |(name, _)| name)),
            split.map(|(_, port)| port),
        )
    }
}

/// A key-value record of plugin data that an API client has stored on a host, for replication to
/// the network's other hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataRecord {
    /// The network's VNI.
    pub vni: u32,
    /// The table's name.
    pub table: String,
    /// The key in the table.
    pub key: String,
    /// The value in Base64, so that its size in a record set does not depend on its characters.
    pub value: String,
}

/// A record in its wire format. A host ignores kinds that its version does not know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Item {
    /// A local endpoint.
    Endpoint(EndpointRecord),
    /// A service that the host owns.
    Service(Service),
    /// A backend of any service that fails the host's health checks.
    Failing(FailingBackend),
    /// Plugin data.
    Data(DataRecord),
}

/// All records of a host, by key and VNI. Cloning is cheap, and so is comparing with an earlier
/// clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Records(Map<(String, u32), Arc<Item>>);

/// All records of another host in the networks that this host is in.
#[derive(Debug, Default)]
pub struct RemoteRecords {
    /// The remote host's endpoints, services, failing backends and plugin data.
    pub records: Records,
    /// The VNIs of shared networks for which the remote host's records have not arrived yet.
    /// Records cached from before a restart stay valid there.
    pub awaited: BTreeSet<u32>,
    /// Whether some of the remote host's records were dropped for exceeding the size limit.
    pub is_cut: bool,
    /// Provides backpressure: sync with the remote host pauses until the receiver has applied the
    /// records and dropped this sender.
    pub hold: Option<oneshot::Sender<()>>,
}

/// This host's records, and the networks that it subscribes to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalRecords {
    /// This host's endpoints, services, failing backends and plugin data.
    pub records: Records,
    /// The VNIs of this host's overlay networks.
    pub networks: BTreeSet<u32>,
}

impl Service {
    /// The service's name, or an empty string if the body has none.
    pub fn name(&self) -> &str {
        self.body["name"].as_str().unwrap_or_default()
    }
}

impl Item {
    /// The key, which is unique among a host's records in one network.
    pub(crate) fn key(&self) -> String {
        match self {
            Self::Endpoint(EndpointRecord { name, .. }) => format!("{ENDPOINT_PREFIX}{name}"),
            Self::Service(service) => format!("service/{}", service.name()),
            Self::Failing(FailingBackend { service, backend, .. }) => {
                format!("{FAILING_PREFIX}{service}/{backend}")
            }
            Self::Data(DataRecord { table, key, .. }) => format!("{DATA_PREFIX}{table}/{key}"),
        }
    }

    pub(crate) fn vni(&self) -> u32 {
        match self {
            Self::Endpoint(EndpointRecord { vni, .. })
            | Self::Service(Service { vni, .. })
            | Self::Data(DataRecord { vni, .. })
            | Self::Failing(FailingBackend { vni, .. }) => *vni,
        }
    }
}

impl Records {
    /// Inserts a record, or replaces the one with the same key.
    pub fn put(&mut self, item: Item) {
        self.0.insert((item.key(), item.vni()), Arc::new(item));
    }

    /// Removes the record that has the same key and VNI as `item`.
    pub fn remove(&mut self, item: &Item) {
        self.0.remove(&(item.key(), item.vni()));
    }

    /// Copies into this collection those records of `others` whose VNI is in `networks`.
    pub fn keep(&mut self, others: &Self, networks: &BTreeSet<u32>) {
        let entries = others.0.iter().take_while(|_| !networks.is_empty());
        for (key, item) in entries.filter(|((_, vni), _)| networks.contains(vni)) {
            self.0.insert(key.clone(), Arc::clone(item));
        }
    }

    /// Whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All records, by key.
    pub fn iter(&self) -> impl Iterator<Item = &Item> {
        self.0.values().map(Arc::as_ref)
    }

    /// The endpoints, by name.
    pub fn endpoints(&self) -> impl Iterator<Item = &EndpointRecord> {
        self.endpoints_from("")
    }

    /// The endpoint records with this name. An endpoint that moves between networks may briefly
    /// have a record in both.
    pub fn endpoints_called(&self, name: &str) -> impl Iterator<Item = &EndpointRecord> {
        self.endpoints_from(name).take_while(move |record| record.name == name)
    }

    /// The failing backends, by service.
    pub fn failing(&self) -> impl Iterator<Item = &FailingBackend> {
        self.failing_from_key("")
    }

    /// The failing backends of one service.
    pub fn failing_of(&self, service: &str) -> impl Iterator<Item = &FailingBackend> {
        self.failing_from_key(&format!("{service}/"))
            .take_while(move |backend| backend.service == service)
    }

    /// The plugin data records in the tables named `table`, in key order.
    pub fn data<'a>(&'a self, table: &'a str) -> impl Iterator<Item = &'a DataRecord> {
        self.iter_from(format!("{DATA_PREFIX}{table}/")).map_while(move |item| match item {
            Item::Data(record) if record.table == table => Some(record),
            _ => None,
        })
    }

    /// One plugin data record.
    pub fn data_record(&self, vni: u32, table: &str, key: &str) -> Option<&DataRecord> {
        match &**self.0.get(&(format!("{DATA_PREFIX}{table}/{key}"), vni))? {
            Item::Data(record) => Some(record),
            _ => None,
        }
    }

    /// The records that differ from `before`, each with `true` if it was added or changed, and
    /// `false` if it was removed.
    pub fn changes<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = (&'a Item, bool)> {
        self.0.changes(&before.0).filter_map(|(_, old, new)| Some((&**new.or(old)?, new.is_some())))
    }

    /// Stores the JSON record `text` under `key` and `vni`. If `text` is `None`, invalid or for
    /// another key or VNI, the entry is removed.
    pub(crate) fn apply_encoded(&mut self, key: &str, vni: u32, text: Option<&RawValue>) {
        let item = text.and_then(|text| serde_json::from_str::<Item>(text.get()).ok());
        match item.filter(|item| item.vni() == vni && item.key() == key) {
            Some(item) => self.put(item),
            None => _ = self.0.remove(&(key.to_owned(), vni)),
        }
    }

    fn iter_from(&self, key: String) -> impl Iterator<Item = &Item> {
        self.0.from(&(key, 0)).map(|(_, item)| &**item)
    }

    fn endpoints_from(&self, name: &str) -> impl Iterator<Item = &EndpointRecord> + use<'_> {
        let items = self.iter_from(format!("{ENDPOINT_PREFIX}{name}"));
        items.map_while(|item| if let Item::Endpoint(record) = item { Some(record) } else { None })
    }

    fn failing_from_key(&self, prefix: &str) -> impl Iterator<Item = &FailingBackend> + use<'_> {
        let items = self.iter_from(format!("{FAILING_PREFIX}{prefix}"));
        items.map_while(|item| if let Item::Failing(failing) = item { Some(failing) } else { None })
    }
}

impl FromIterator<Item> for Records {
    fn from_iter<I: IntoIterator<Item = Item>>(items: I) -> Self {
        Self(items.into_iter().map(|item| ((item.key(), item.vni()), Arc::new(item))).collect())
    }
}

impl FromIterator<EndpointRecord> for Records {
    fn from_iter<I: IntoIterator<Item = EndpointRecord>>(endpoints: I) -> Self {
        endpoints.into_iter().map(Item::Endpoint).collect()
    }
}

/// A watch channel with this host's latest records. It exists even while the host is in no cluster.
#[derive(Debug, Default)]
pub(crate) struct LocalRecordsWatch(watch::Sender<Option<Rc<LocalRecords>>>);

impl LocalRecordsWatch {
    pub(crate) fn publish(&self, records: LocalRecords) {
        self.0.send_replace(Some(Rc::new(records)));
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Rc<LocalRecords>>> {
        self.0.subscribe()
    }

    /// Waits until this host has published a set of networks that differs from `known`, and returns
    /// it.
    pub(crate) async fn changed_networks(&self, known: Option<&BTreeSet<u32>>) -> BTreeSet<u32> {
        let mut updates = self.subscribe();
        let is_changed = |local: &Option<Rc<LocalRecords>>| {
            local.as_ref().is_some_and(|local| Some(&local.networks) != known)
        };
        let records = updates.wait_for(is_changed).await.expect("`self` holds the sender");
        records.as_ref().map(|local| local.networks.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_decoding_ignores_unknown_fields_and_drops_invalid_records() {
        let mut records = Records::default();
        let endpoint_json = |vni: u32, name: &str| {
            let fields = format!(r#""vni":{vni},"name":"{name}","addresses":[],"mac":"""#);
            format!(r#"{{"endpoint":{{{fields},"zone":"x"}}}}"#)
        };
        for (key, text) in [
            ("endpoint/a", endpoint_json(5000, "a")),
            ("endpoint/b", endpoint_json(5001, "b")),
            ("endpoint/c", endpoint_json(5000, "d")),
            ("zone/x", r#"{"zone":{"vni":5000}}"#.to_owned()),
            ("endpoint/e", "7".to_owned()),
        ] {
            records.apply_encoded(key, 5000, Some(&RawValue::from_string(text).unwrap()));
        }
        assert!(records.iter().map(Item::key).eq(["endpoint/a"]));
    }
}
