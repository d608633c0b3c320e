//! Tells the first start after a reboot from a restart of the daemon, and discards the stored
//! states that ended with the last boot.

use std::fs;
use std::path::Path;

use base::files::write_private;
use base::state_files::{HEALTH, KEEPALIVED_INSTANCES, KEEPALIVED_MASTERS};

/// The file in the state directory that has the boot ID of the last start.
pub(crate) const BOOT_FILE: &str = "boot_id";

/// Whether the last start was in another boot.
pub(crate) fn has_changed(directory: &Path) -> bool {
    current_id().zip(recorded_id(directory)).is_some_and(|(current, last)| current != last)
}

/// Discards keepalived's states, since another host has become the master, and the results of
/// health checks, since the backends may have lost power too.
pub(crate) fn discard_states(directory: &Path) {
    let results = [
        (KEEPALIVED_MASTERS.name, KEEPALIVED_MASTERS.remove(directory)),
        (KEEPALIVED_INSTANCES.name, KEEPALIVED_INSTANCES.remove(directory)),
        (HEALTH.name, HEALTH.remove(directory)),
    ];
    for (name, result) in results {
        if let Err(error) = result {
            tracing::warn!(%error, "cannot remove {name} of the last boot");
        }
    }
}

/// Records the current boot. Call it after the last one's remains are gone, so that a start which
/// fails before that is repeated as the first.
pub(crate) fn record(directory: &Path) {
    if let Some(id) = current_id().filter(|id| recorded_id(directory).as_ref() != Some(id))
        && let Err(error) = write_private(directory, BOOT_FILE, &id)
    {
        tracing::warn!(%error, "cannot write {BOOT_FILE}");
    }
}

fn current_id() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

fn recorded_id(directory: &Path) -> Option<String> {
    fs::read_to_string(directory.join(BOOT_FILE)).ok()
}
