//! The host state that heddle needs after a restart: `host.json` in the state directory. It is
//! valid only for the boot and network namespace in which it was written; otherwise all fields but
//! those of [`SharedLink`] are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use base::files::write_private;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::forwarding::SavedSysctls;

const FILE_NAME: &str = "host.json";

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
    #[serde(flatten)]
    pub shared: SharedLink,
}

/// The networks that use the shared link instead of their own devices.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SharedLink {
    #[serde(rename = "shared")]
    pub networks: BTreeSet<String>,
    /// Whether networks that are created later use it too.
    #[serde(rename = "shared_by_default")]
    pub takes_new_networks: bool,
}

impl SharedLink {
    /// The state of a release that has no other devices.
    pub(crate) fn with_all(networks: BTreeSet<String>) -> Self {
        Self { networks, takes_new_networks: true }
    }
}

impl Record {
    /// An empty record for this boot and network namespace.
    pub(crate) fn for_this_boot() -> Self {
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let netns = fs::read_link("/proc/thread-self/ns/net").unwrap_or_default();
        Self { scope: format!("{} {}", boot_id.trim(), netns.display()), ..Self::default() }
    }

    /// Returns `None` if there is no readable file.
    pub(crate) fn load(directory: &Path) -> Option<Self> {
        let stored = Self::parse(&fs::read(directory.join(FILE_NAME)).ok()?)?;
        let current = Self::for_this_boot();
        if stored.scope == current.scope {
            return Some(stored);
        }
        Some(Self { shared: stored.shared, ..current })
    }

    pub(crate) fn save(&self, directory: &Path) -> io::Result<()> {
        write_private(directory, FILE_NAME, &serde_json::to_string_pretty(self)?)
    }

    /// Release 713f164 wrote no key `shared`, and release 4d9e77fa wrote null until it had decided.
    fn parse(json: &[u8]) -> Option<Self> {
        let mut keys: serde_json::Map<_, _> = serde_json::from_slice(json).ok()?;
        keys.retain(|_, value| !value.is_null());
        let has_only_shared_link = !keys.contains_key("shared");
        let mut record: Self = serde_json::from_value(keys.into()).ok()?;
        if has_only_shared_link {
            record.shared = SharedLink::with_all(record.routed.values().cloned().collect());
        }
        Some(record)
    }
}
