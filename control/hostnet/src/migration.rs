//! Decides which networks keep using the single TAP `heddle-out` (the shared link) after an upgrade from release
//! 147231e or 713f164, so that the administrator's firewall rules for that device keep protecting them.

use std::collections::BTreeSet;

use config::{Firewall, Outside};

use crate::firewall::{MappedPort, shared_link_rules};

/// The networks created by an earlier release, for which no decision to migrate to per-network devices is stored yet.
#[derive(Debug, Default)]
pub(crate) struct PendingMigration {
    pub networks: BTreeSet<String>,
    /// Whether the earlier release last ran before the current boot. The administrator's firewall rules may not be loaded yet.
    pub is_from_previous_boot: bool,
    /// Whether there is no `host.json`, as after release 147231e.
    pub has_no_record: bool,
}

/// Returns whether `networks` must keep using the shared link instead of their own devices, and logs why. Always true if `needs_reload`.
pub(crate) fn keeps_shared_link(
    networks: &BTreeSet<String>,
    outside: &Outside,
    ports: &[MappedPort],
    needs_reload: bool,
) -> bool {
    if networks.is_empty() {
        return false;
    }
    let device = outside.device_name();
    let has_rules = match shared_link_rules(&device, &outside.device_prefix(), ports) {
        Ok(rules) => {
            rules.iter().for_each(|rule| tracing::warn!("firewall: {rule}"));
            !rules.is_empty()
        }
        Err(error) => {
            tracing::warn!(%error, "firewall: cannot look for rules that name {device}");
            true
        }
    };
    let names = Vec::from_iter(networks.iter().map(String::as_str)).join(", ");
    if has_rules || needs_reload {
        tracing::warn!(
            networks = names,
            "these networks stay on {device}, where rules by container address or port do not match published ports; \
             once your firewall rules cover the devices {}*, run `heddle reload`",
            outside.device_prefix()
        );
    } else {
        tracing::info!(
            networks = names,
            "these networks move from {device} to devices of their own"
        );
    }
    has_rules || needs_reload
}

impl PendingMigration {
    /// Whether the migration must wait for `heddle reload`, because the current firewall rules cannot show that it is safe. That includes
    /// `firewall = "off"`, where the shared link isolates networks without needing any rule.
    pub(crate) fn needs_reload(&self, outside: &Outside) -> bool {
        self.is_from_previous_boot || outside.firewall == Firewall::Off
    }
}
