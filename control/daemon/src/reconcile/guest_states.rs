//! Applies and stores what this host has observed of guests.

use base::state_files::{GUEST_MACS, GUESTS};
use dataplane::ids::MacAddr;
use model::{GuestMacs, GuestState};

use super::{ClusterHooks, LocalState, ObjectMap};
use crate::Error;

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
        GUESTS.store_or_log(&self.host.state, &self.guest_states);
    }

    /// Records the MAC addresses of the current model's guests for later plans.
    pub(super) fn store_guest_macs(&mut self) {
        let macs = GuestMacs::of(self.model());
        if macs != self.guest_macs {
            GUEST_MACS.store_or_log(&self.host.state, &macs);
            self.guest_macs = macs;
        }
    }
}
