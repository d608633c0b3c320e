//! `show fdb`: the forwarding database, with configured and learned MAC addresses and their ports.

use std::collections::HashMap;

use dataplane::ids::{MacAddr, PortId, SegmentId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use switch::Switch;

use super::table::{Table, seconds_cell};

/// Default row limit.
pub const LIMIT: usize = 10_000;

/// The body of `/v1/fdb`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct View {
    /// The entries, sorted by network and MAC address.
    pub fdb: Vec<Station>,
    /// Number of entries beyond the limit.
    pub omitted: usize,
}

/// A forwarding database entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Station {
    /// The network's name.
    pub network: String,
    /// The MAC address.
    pub mac: String,
    /// The port's name.
    pub port: String,
    /// The entry's origin.
    pub kind: Kind,
    /// Seconds since the address was last seen; learned entries only.
    pub age: Option<u32>,
}

/// The origin of a forwarding database entry.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// An endpoint's own address.
    Configured,
    /// Learned from a frame received on the port.
    Learned,
}

impl View {
    /// Builds the view, with at most `limit` entries.
    pub fn of(switch: &Switch, limit: usize) -> Self {
        let mut fdb: Vec<Station> = configured_entries(switch).take(limit).collect();
        let mut learned = learned_entries(switch);
        fdb.extend(learned.by_ref().take(limit - fdb.len()));
        let omitted = configured_entries(switch).count().saturating_sub(limit) + learned.count();
        fdb.sort();
        Self { fdb, omitted }
    }

    /// Formats the view for the terminal.
    pub fn text(&self) -> String {
        self.table().to_string()
    }

    pub(super) fn table(&self) -> Table {
        let kind_text = |kind| if kind == Kind::Learned { "learned" } else { "configured" };
        Table::builder(&self.fdb, "no MAC addresses")
            .left("network", |entry| &entry.network)
            .left("mac", |entry| &entry.mac)
            .left("port", |entry| &entry.port)
            .left("kind", |entry| kind_text(entry.kind))
            .right("age", |entry| seconds_cell(entry.age))
            .internal_if(|entry| super::is_internal(&entry.port))
            .build()
            .omitting(self.omitted)
    }
}

/// The statically configured MAC entries. Trunk endpoints are left out, because their addresses are
/// learned. For a remote endpoint, the port shown is its peer host.
fn configured_entries(switch: &Switch) -> impl Iterator<Item = Station> + '_ {
    let model = switch.inventory.objects();
    let entry = |network: &str, mac: MacAddr, port: &str| Station {
        network: network.to_owned(),
        mac: mac.to_string(),
        port: port.to_owned(),
        kind: Kind::Configured,
        age: None,
    };
    let local_endpoints = model.members().filter(|endpoint| endpoint.segment != SegmentId::NONE);
    let local_entries =
        local_endpoints.map(move |local| entry(&local.spec.network, local.mac, &local.spec.name));
    let remotes = model.remotes.values();
    local_entries.chain(
        remotes.map(move |remote| entry(&remote.spec.network, remote.mac, &remote.spec.peer)),
    )
}

/// The learned MAC entries, except stale ones that were learned on a removed port whose ID has
/// since been reused.
fn learned_entries(switch: &Switch) -> impl Iterator<Item = Station> + '_ {
    let networks = switch.inventory.objects().segments();
    let ports: HashMap<PortId, &str> = switch.inventory.objects().ports().collect();
    let now = switch.plane.now().tick();
    let tables = switch.plane.tables();
    switch.plane.fdb().iter().filter_map(move |row| {
        let port = *ports.get(&row.entry.port)?;
        (tables.port(row.entry.port).generation == row.entry.generation).then(|| Station {
            network: networks.get(&row.key.segment()).map_or("-", String::as_str).to_owned(),
            mac: row.key.mac().to_string(),
            port: port.to_owned(),
            kind: Kind::Learned,
            age: Some(row.seen.age(now)),
        })
    })
}
