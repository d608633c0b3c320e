//! The records that each host publishes to the hosts that share a network with it: its endpoints,
//! its services, the backends that fail its health checks, and plugin data. The daemon produces and consumes
//! them; the cluster thread replicates them.
//!
//! A host signs one record set per network, so others can relay it but not modify it. A sync response
//! covers the replica up to a version, and the next one starts there. After an interruption or a quiet
//! period, two hosts compare the versions of their sets. In a network of up to 200 other hosts, a host
//! asks each for its own set; in a larger one it asks a few relays for all sets. The managers assign
//! membership epochs, so a relay cannot bring back what a host had before it left a network.
//!
//! Each stage from one host's model to another's tables holds the full state, not a queue of events
//! that could lose one. The state is in copy-on-write maps, whose comparison visits only what differs,
//! and a change rehashes one leaf of the signed set. The cost of a change is therefore independent of
//! the number of records, with three exceptions: a change of networks or members, a change of a service
//! while others are inactive, and a network's sorted service rows, which are copied whole.

pub(crate) mod relays;
pub(crate) mod replica;
pub(crate) mod signed_set;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use base::cow_map::Map;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::sync::{oneshot, watch};

/// The prefixes of record keys.
const DATA: &str = "data/";
const ENDPOINT: &str = "endpoint/";
const FAILING: &str = "failing/";

/// An endpoint in an overlay network, as published by its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRecord {
    /// The network's number on the wire.
    pub vni: u32,
    /// What the endpoint is called.
    pub name: String,
    /// What else it is called.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// Its addresses, each with its subnet's prefix length.
    pub addresses: Vec<IpNet>,
    /// Its station's address.
    pub mac: String,
}

/// A service in an overlay network, as its host has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The network's number on the wire.
    pub vni: u32,
    /// With the keys of `[[service]]`. Its `network` is what its host calls that.
    pub body: Value,
}

/// A backend that fails the publishing host's health checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingBackend {
    /// The number on the wire of its service's network.
    pub vni: u32,
    /// The service's name.
    pub service: String,
    /// The backend, as its service names it: an endpoint or an address.
    pub backend: String,
}

/// A record that an API client has put on its host.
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

/// One of a host's records, as it is sent. One of a kind that a version does not know is left out there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Item {
    /// One of its endpoints.
    Endpoint(EndpointRecord),
    /// A service that belongs to it.
    Service(Service),
    /// A backend that it has found not to work, whomever the service belongs to.
    Failing(FailingBackend),
    /// Plugin data.
    Data(DataRecord),
}

/// All records of a host, by their keys and networks. A copy is cheap, and so is finding out how it has changed since.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Records(Map<(String, u32), Arc<Item>>);

/// All records of another host in the networks that this host is in.
#[derive(Debug, Default)]
pub struct RemoteRecords {
    /// Its records.
    pub records: Records,
    /// Networks that it is in, and of which nothing is heard yet. What was known there before this start still counts.
    pub awaited: BTreeSet<u32>,
    /// Whether it has said more than anybody listens to.
    pub is_cut: bool,
    /// The host is asked for more when this is dropped: as soon as all of that counts here.
    pub hold: Option<oneshot::Sender<()>>,
}

/// This host's records, and the networks that it subscribes to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalRecords {
    /// Its records.
    pub records: Records,
    /// The numbers of its overlay networks on the wire.
    pub networks: BTreeSet<u32>,
}

impl Service {
    /// What it is called; nothing, if it says no name.
    pub fn name(&self) -> &str {
        self.body["name"].as_str().unwrap_or_default()
    }
}

impl Item {
    /// What the next record in its network takes the place of.
    pub(crate) fn key(&self) -> String {
        match self {
            Self::Endpoint(EndpointRecord { name, .. }) => format!("{ENDPOINT}{name}"),
            Self::Service(service) => format!("service/{}", service.name()),
            Self::Failing(FailingBackend { service, backend, .. }) => {
                format!("{FAILING}{service}/{backend}")
            }
            Self::Data(DataRecord { table, key, .. }) => format!("{DATA}{table}/{key}"),
        }
    }

    /// Its network's number on the wire.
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
    /// Has a record, in the place of the one that says the same thing otherwise.
    pub fn put(&mut self, item: Item) {
        self.0.insert((item.key(), item.vni()), Arc::new(item));
    }

    /// Does without that one.
    pub fn remove(&mut self, item: &Item) {
        self.0.remove(&(item.key(), item.vni()));
    }

    /// Has those of some networks that others have, too.
    pub fn keep(&mut self, others: &Self, networks: &BTreeSet<u32>) {
        let within = others.0.iter().take_while(|_| !networks.is_empty());
        for (key, item) in within.filter(|((_, vni), _)| networks.contains(vni)) {
            self.0.insert(key.clone(), Arc::clone(item));
        }
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All of them, by key.
    pub fn iter(&self) -> impl Iterator<Item = &Item> {
        self.0.values().map(Arc::as_ref)
    }

    /// The endpoints, by name.
    pub fn endpoints(&self) -> impl Iterator<Item = &EndpointRecord> {
        self.endpoints_from("")
    }

    /// Those of one name: one that moves may be heard of in two networks for a moment.
    pub fn endpoints_called(&self, name: &str) -> impl Iterator<Item = &EndpointRecord> {
        self.endpoints_from(name).take_while(move |record| record.name == name)
    }

    /// The backends that don't work, by service.
    pub fn failing(&self) -> impl Iterator<Item = &FailingBackend> {
        self.failing_from("")
    }

    /// Those of one service.
    pub fn failing_of(&self, service: &str) -> impl Iterator<Item = &FailingBackend> {
        self.failing_from(&format!("{service}/")).take_while(move |one| one.service == service)
    }

    /// The plugin data in the tables of one name, by key.
    pub fn data<'a>(&'a self, table: &'a str) -> impl Iterator<Item = &'a DataRecord> {
        self.0.from(&(format!("{DATA}{table}/"), 0)).map_while(move |(_, item)| match &**item {
            Item::Data(record) if record.table == table => Some(record),
            _ => None,
        })
    }

    /// The records that have come, changed or gone, as they are or were last, and whether they are still there.
    pub fn changes<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = (&'a Item, bool)> {
        self.0.changes(&before.0).filter_map(|(_, old, new)| Some((&**new.or(old)?, new.is_some())))
    }

    /// Takes up what is said under a key in a network, or that it is gone. A record that belongs elsewhere is left out, and
    /// one of a kind that this version does not know.
    pub(crate) fn read(&mut self, (key, vni): (&str, u32), text: Option<&RawValue>) {
        let item = text.and_then(|text| serde_json::from_str::<Item>(text.get()).ok());
        match item.filter(|item| item.vni() == vni && item.key() == key) {
            Some(item) => self.put(item),
            None => _ = self.0.remove(&(key.to_owned(), vni)),
        }
    }

    fn endpoints_from<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = &'a EndpointRecord> + use<'a> {
        self.0.from(&(format!("{ENDPOINT}{name}"), 0)).map_while(|(_, item)| match &**item {
            Item::Endpoint(record) => Some(record),
            _ => None,
        })
    }

    fn failing_from<'a>(
        &'a self,
        rest: &str,
    ) -> impl Iterator<Item = &'a FailingBackend> + use<'a> {
        self.0.from(&(format!("{FAILING}{rest}"), 0)).map_while(|(_, item)| match &**item {
            Item::Failing(failing) => Some(failing),
            _ => None,
        })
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

/// The latest local records, kept whether or not this host is in a cluster.
#[derive(Debug, Default)]
pub(crate) struct LocalRecordsWatch(watch::Sender<Option<Rc<LocalRecords>>>);

impl LocalRecordsWatch {
    /// Says this from now on.
    pub(crate) fn put(&self, own: LocalRecords) {
        self.0.send_replace(Some(Rc::new(own)));
    }

    /// What it is, whenever it is something else.
    pub(crate) fn follow(&self) -> watch::Receiver<Option<Rc<LocalRecords>>> {
        self.0.subscribe()
    }

    /// The host's own networks, as soon as it has said something, and they are others than these.
    pub(crate) async fn other_networks(&self, known: Option<&BTreeSet<u32>>) -> BTreeSet<u32> {
        let mut own = self.follow();
        loop {
            let networks = own.borrow_and_update().as_ref().map(|own| own.networks.clone());
            if let Some(networks) = networks.filter(|networks| Some(networks) != known) {
                return networks;
            }
            // The board is there for as long as somebody looks at it.
            let _ = own.changed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_another_version_says_besides_is_left_out() {
        let mut records = Records::default();
        let endpoint = |vni: u32, name: &str| {
            format!(
                r#"{{"endpoint":{{"vni":{vni},"name":"{name}","addresses":[],"mac":"","zone":"x"}}}}"#
            )
        };
        for (key, text) in [
            ("endpoint/a", endpoint(5000, "a")),
            ("endpoint/b", endpoint(5001, "b")),
            ("endpoint/c", endpoint(5000, "d")),
            ("zone/x", r#"{"zone":{"vni":5000}}"#.to_owned()),
            ("endpoint/e", "7".to_owned()),
        ] {
            records.read((key, 5000), Some(&RawValue::from_string(text).unwrap()));
        }
        assert!(records.iter().map(Item::key).eq(["endpoint/a"]));
    }
}
