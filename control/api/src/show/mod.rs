//! The topics of `heddle show`. Each has a view that the daemon builds on the control thread and
//! returns as an API response, and that the command line formats as a table.
//!
//! JSON keys are stable; later versions only add keys. Counters are summed over all workers since
//! the port came up, and are read while the workers run.

pub mod cluster;
pub mod connections;
pub mod counters;
pub(crate) mod descriptions;
pub mod dns;
pub mod drops;
pub mod duplicates;
pub mod fdb;
pub mod flows;
pub mod groups;
pub mod keys;
pub mod neighbors;
pub mod networks;
pub mod peers;
pub mod ports;
pub mod rules;
pub mod sas;
pub mod services;
mod table;
#[cfg(test)]
mod tests;
pub mod workers;

use std::fmt;

use serde_json::from_value;

pub use table::{Align, Table};

/// A topic of `heddle show`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    /// Endpoints' ports.
    Ports,
    /// Networks.
    Networks,
    /// MAC addresses and their ports.
    Fdb,
    /// IP-to-MAC bindings in overlay networks.
    Neighbors,
    /// Multicast group memberships.
    Groups,
    /// Access rules.
    Rules,
    /// Other hosts.
    Peers,
    /// Security associations with other hosts.
    Sas,
    /// This host's fingerprint, and the state of key negotiation with each peer.
    Keys,
    /// Cluster members.
    Cluster,
    /// Services and their backends.
    Services,
    /// The conntrack table.
    Connections,
    /// MAC addresses that were seen on two ports.
    Duplicates,
    /// DNS names and query counters.
    Dns,
    /// Drop counts by reason.
    Drops,
    /// All counters.
    Counters,
    /// The load of the worker threads.
    Workers,
    /// Flows that the kernel forwards.
    Flows,
}

impl Topic {
    /// Every topic.
    pub const ALL: [Self; 18] = [
        Self::Ports,
        Self::Networks,
        Self::Fdb,
        Self::Neighbors,
        Self::Groups,
        Self::Rules,
        Self::Peers,
        Self::Sas,
        Self::Keys,
        Self::Cluster,
        Self::Services,
        Self::Connections,
        Self::Duplicates,
        Self::Dns,
        Self::Drops,
        Self::Counters,
        Self::Workers,
        Self::Flows,
    ];

    /// Its name, on the command line and in the API's paths.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ports => "ports",
            Self::Networks => "networks",
            Self::Fdb => "fdb",
            Self::Neighbors => "neighbors",
            Self::Groups => "groups",
            Self::Rules => "rules",
            Self::Peers => "peers",
            Self::Sas => "sas",
            Self::Keys => "keys",
            Self::Cluster => "cluster",
            Self::Services => "services",
            Self::Connections => "connections",
            Self::Duplicates => "duplicates",
            Self::Dns => "dns",
            Self::Drops => "drops",
            Self::Counters => "counters",
            Self::Workers => "workers",
            Self::Flows => "flows",
        }
    }

    /// The topic of this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|topic| topic.name() == name)
    }

    /// Formats the topic's API response for the terminal.
    ///
    /// # Errors
    ///
    /// If the body does not match the topic, as when client and daemon versions differ.
    pub fn shown(self, body: serde_json::Value) -> Result<Shown, serde_json::Error> {
        use Shown::{Counts, Text};
        Ok(match self {
            Self::Ports => Counts(from_value::<ports::View>(body)?.sorted().table()),
            Self::Networks => Text(from_value::<networks::View>(body)?.table().to_string()),
            Self::Fdb => Text(from_value::<fdb::View>(body)?.text()),
            Self::Neighbors => Text(from_value::<neighbors::View>(body)?.text()),
            Self::Groups => Text(from_value::<groups::View>(body)?.text()),
            Self::Rules => Text(from_value::<rules::View>(body)?.text()),
            Self::Peers => Counts(from_value::<peers::View>(body)?.table()),
            Self::Sas => Counts(from_value::<sas::View>(body)?.table()),
            Self::Keys => Text(from_value::<keys::View>(body)?.text()),
            Self::Cluster => Text(from_value::<cluster::View>(body)?.table().to_string()),
            Self::Services => Text(from_value::<services::View>(body)?.table().to_string()),
            Self::Connections => Text(from_value::<connections::View>(body)?.text()),
            Self::Duplicates => Text(from_value::<duplicates::View>(body)?.text()),
            Self::Dns => Text(from_value::<dns::View>(body)?.text()),
            Self::Drops => Counts(from_value::<drops::View>(body)?.table()),
            Self::Counters => Counts(from_value::<counters::View>(body)?.table()),
            Self::Workers => Counts(from_value::<workers::View>(body)?.table()),
            Self::Flows => Text(from_value::<flows::View>(body)?.text()),
        })
    }
}

/// A topic formatted for the terminal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Shown {
    /// A table with counters, for which `--watch` shows rates.
    Counts(Table),
    /// Plain text.
    Text(String),
}

impl fmt::Display for Shown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Counts(table) => table.fmt(f),
            Self::Text(text) => text.fmt(f),
        }
    }
}
