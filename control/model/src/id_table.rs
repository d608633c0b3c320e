//! The ID assignments passed to the new process in a hot restart. Objects must keep their IDs,
//! because tables in shared memory refer to them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use pipelines::tables::trunk::Tagging;
use serde::{Deserialize, Serialize};

/// Maps each [`Owner`], formatted as a string, to its ID.
pub(crate) type Owners = BTreeMap<String, u16>;

/// All allocated IDs and their owners.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct IdTable {
    pub(crate) segments: IdPoolState,
    pub(crate) ports: IdPoolState,
    pub(crate) generations: BTreeMap<u16, u16>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct IdPoolState {
    /// The lowest ID that has never been allocated; `None` if all have been.
    #[serde(rename = "fresh")]
    pub(crate) next_unused: Option<u16>,
    pub(crate) free: BTreeSet<u16>,
    pub(crate) owners: Owners,
}

/// The object that an ID is assigned to.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Owner<'a> {
    /// The segment of a network that has no parent.
    Network(&'a str),
    /// The gateway's port in a network.
    Gateway(&'a str),
    Endpoint(&'a str),
    Uplink(&'a str),
    /// The segment with this tagging on a parent.
    Vlan(&'a str, Tagging),
    Underlay(&'a str),
    Peer(&'a str),
}

impl fmt::Display for Owner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(name) => write!(f, "network {name}"),
            Self::Gateway(network) => write!(f, "gateway {network}"),
            Self::Endpoint(name) => write!(f, "endpoint {name}"),
            Self::Uplink(device) => write!(f, "uplink {device}"),
            Self::Vlan(device, Tagging::Tagged(vid)) => write!(f, "vlan {vid} {device}"),
            Self::Vlan(device, Tagging::Native(_)) => write!(f, "untagged {device}"),
            Self::Underlay(device) => write!(f, "underlay {device}"),
            Self::Peer(name) => write!(f, "peer {name}"),
        }
    }
}

impl<'a> Owner<'a> {
    /// The owner of the segment ID of a network without an uplink. A network with a Linux bridge
    /// uses `Owner::Vlan`, which is its owner in the handoff of a hot restart.
    pub(crate) fn of_network_segment(network: &'a config::NetworkConfig) -> Self {
        let bridge_owner = |bridge| Self::Vlan(bridge, Tagging::Native(None));
        network.bridge().map_or(Self::Network(&network.name), bridge_owner)
    }
}
