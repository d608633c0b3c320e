//! The host state that heddle needs after a restart: `host.json` in the state directory. It is valid only for the boot and network
//! namespace in which it was written; otherwise all fields but `shared` are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use base::files::write_private;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::forwarding::SavedSysctls;
use crate::migration::PendingMigration;

const FILE_NAME: &str = "host.json";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// The boot ID and the network namespace.
    scope: String,
    /// The device name from which the nftables table that restricts forwarding takes its name, if that table is installed.
    pub guarded: Option<String>,
    /// The previous values of the sysctls that heddle changed.
    pub previous: SavedSysctls,
    /// The subnets with a route, and their networks.
    pub routed: BTreeMap<IpNet, String>,
    /// The networks that keep using the shared link instead of their own devices, even after a
    /// reboot. `None` in a file written by an earlier release.
    pub shared: Option<BTreeSet<String>>,
}

impl Record {
    pub(crate) fn load(directory: &Path) -> (Self, PendingMigration) {
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let netns = fs::read_link("/proc/thread-self/ns/net").unwrap_or_default();
        let scope = format!("{} {}", boot_id.trim(), netns.display());
        let json = fs::read(directory.join(FILE_NAME)).ok();
        let record = json.and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
        let has_no_record = record.is_none();
        let record = record.unwrap_or(Self { shared: Some(BTreeSet::new()), ..Self::default() });
        let networks =
            record.routed.values().filter(|_| record.shared.is_none()).cloned().collect();
        let is_from_previous_boot = !has_no_record && record.scope != scope;
        let migration = PendingMigration { networks, is_from_previous_boot, has_no_record };
        if record.scope == scope {
            return (record, migration);
        }
        (Self { scope, shared: record.shared, ..Self::default() }, migration)
    }

    pub(crate) fn save(&self, directory: &Path) -> io::Result<()> {
        write_private(directory, FILE_NAME, &serde_json::to_string_pretty(self)?)
    }
}
