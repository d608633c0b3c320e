//! Applies and stores what this host has observed of guests.

use std::path::Path;

use dataplane::ids::MacAddr;
use model::{GuestState, GuestStates};

use super::{ClusterHooks, LocalState, ObjectMap};
use crate::Error;

/// The name has the number of the format.
const FILE_NAME: &str = "guests-1.json";

/// Reads the states of an earlier process. Without them, guests are where the configuration says
/// until they are observed again.
pub(super) fn load(state_dir: &Path) -> GuestStates {
    let Ok(bytes) = std::fs::read(state_dir.join(FILE_NAME)) else { return GuestStates::default() };
    serde_json::from_slice(&bytes)
        .inspect_err(|error| tracing::warn!(%error, "cannot read {FILE_NAME}"))
        .unwrap_or_default()
}

impl LocalState {
    pub(crate) fn guest_state(&self, network: &str, mac: MacAddr) -> GuestState {
        self.guest_states.get(network, mac)
    }

    /// Replaces a guest's state, and in the same plan the run-time objects. After an error, both
    /// are unchanged.
    pub(crate) fn set_guest_state(
        &mut self,
        cluster: &mut impl ClusterHooks,
        (network, mac): (&str, MacAddr),
        state: GuestState,
        objects: ObjectMap,
    ) -> Result<(), Error> {
        let old_states = self.guest_states.clone();
        self.guest_states.set(network, mac, state);
        let result = self.replace_objects(cluster, objects, &[]);
        match result {
            Ok(()) => self.has_unstored_guest_states = true,
            Err(_) => self.guest_states = old_states,
        }
        result
    }

    pub(super) fn forget_removed_guests(&mut self) {
        if self.guest_states.retain_known(self.switch.inventory.objects()) {
            self.has_unstored_guest_states = true;
            self.store_guest_states();
        }
    }

    pub(crate) fn store_guest_states(&mut self) {
        if !std::mem::take(&mut self.has_unstored_guest_states) {
            return;
        }
        let text = serde_json::to_string(&self.guest_states).unwrap_or_default();
        if let Err(error) = base::files::write_private(&*self.host.state, FILE_NAME, &text) {
            tracing::warn!(%error, "cannot write {FILE_NAME}");
        }
    }
}
