//! `show groups`: multicast group memberships from IGMP and MLD snooping.

use std::collections::HashMap;
use std::time::Duration;

use dataplane::ids::PortId;
use protocols::snooping::{ForwardReason, Row};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use switch::Switch;

use super::table::{Table, seconds_cell};

/// The body of `/v1/groups`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct View {
    /// The memberships, sorted by network and group.
    pub groups: Vec<Listener>,
    /// Number of entries beyond the limit.
    pub omitted: usize,
}

/// A multicast group and a port that receives it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Listener {
    /// The network's name.
    pub network: String,
    /// The group address; null means all groups.
    pub group: Option<String>,
    /// The port's name, or the peer's.
    pub port: String,
    /// Seconds until the entry expires unless it is refreshed.
    pub expires: Option<u64>,
    /// Why the port receives the group.
    pub why: Reason,
}

/// Why a port receives a multicast group.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// A listener on the port has joined the group.
    Member,
    /// A listener has left, and the port is being queried for others.
    Leaving,
    /// A multicast router is on the port.
    Router,
    /// The port's memberships are not known yet.
    NotYetKnown,
    /// The port has joined more groups than can be tracked.
    TooManyGroups,
}

impl View {
    /// Builds the view, with at most `limit` rows.
    pub fn of(switch: &Switch, limit: usize) -> Self {
        let networks = switch.inventory.objects().segments();
        let ports: HashMap<PortId, &str> = switch.inventory.objects().ports().collect();
        let rows = || switch.lans.snooper().rows();
        let now = Duration::from(switch.plane.now());
        let to_listener = |row: Row| Listener {
            network: networks.get(&row.segment).cloned().unwrap_or_default(),
            group: row.group.map(|group| group.to_string()),
            port: ports.get(&row.port).copied().unwrap_or("-").to_owned(),
            expires: row.until.map(|until| until.saturating_sub(now).as_secs()),
            why: match row.why {
                ForwardReason::Member => Reason::Member,
                ForwardReason::Leaving => Reason::Leaving,
                ForwardReason::Router => Reason::Router,
                ForwardReason::Unknown => Reason::NotYetKnown,
                ForwardReason::TooMany => Reason::TooManyGroups,
            },
        };
        let mut groups: Vec<_> = rows().take(limit).map(to_listener).collect();
        let omitted = rows().count() - groups.len();
        groups.sort();
        Self { groups, omitted }
    }

    /// Formats the view for the terminal.
    pub fn text(&self) -> String {
        self.table().to_string()
    }

    pub(super) fn table(&self) -> Table {
        Table::builder(&self.groups, "no listeners: no network uses multicast snooping")
            .left("network", |row| &row.network)
            .left("group", |row| row.group.as_deref().unwrap_or("all"))
            .left("port", |row| &row.port)
            .right("expires", |row| seconds_cell(row.expires))
            .left("reason", |row| match row.why {
                Reason::Member => "member",
                Reason::Leaving => "leaving",
                Reason::Router => "router",
                Reason::NotYetKnown => "not yet known",
                Reason::TooManyGroups => "too many groups",
            })
            .internal_if(|row| super::is_internal(&row.port))
            .build()
            .omitting(self.omitted)
    }
}
