//! The host state that heddle needs after a restart. It is valid only for the boot and network
//! namespace in which it was written.

use std::collections::BTreeMap;
use std::fs;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::forwarding::SavedSysctls;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// The boot ID and the network namespace.
    scope: String,
    /// The device name from which the nftables table that restricts forwarding takes its name, if
    /// that table is installed.
    pub guarded: Option<String>,
    /// The previous values of the sysctls that heddle changed.
    pub previous: SavedSysctls,
    /// The subnets with a route, and their networks.
    pub routed: BTreeMap<IpNet, String>,
}

impl Record {
    /// The stored record if it is of this boot and network namespace, or else an empty one.
    pub(crate) fn for_this_boot(stored: Option<Self>) -> Self {
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let netns = fs::read_link("/proc/thread-self/ns/net").unwrap_or_default();
        let scope = format!("{} {}", boot_id.trim(), netns.display());
        stored.filter(|stored| stored.scope == scope).unwrap_or(Self { scope, ..Self::default() })
    }
}
