//! The control thread's metadata for each slot of the kernel flow table, with which a sweep skips
//! idle flows without reading them.
//!
//! Only the sweeper frees slots, so a slot's metadata stays valid until the sweeper itself frees
//! it.

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::flows::{DeviceId, Entry, SLOTS, Table};

use super::devices::Devices;
use super::learned::LearnedMacs;
use super::neighbors::{self, NeighborUsers};
use super::scope::{Dependencies, KEY_HASHES, Scope, dependencies};
use crate::tables::Tables;

/// Per-slot metadata of offloaded flows. The vectors are lazily zeroed, so only the slots in use
/// take memory.
pub(super) struct Index {
    table: Arc<Table>,
    is_recorded: Vec<bool>,
    dependencies: Vec<Dependencies>,
    /// For each hashed key, how often it is among the dependencies of the recorded flows.
    key_counts: Vec<u32>,
    uses_learned_mac: Vec<bool>,
    /// When each flow expires unless it sees a packet, in nanoseconds of `CLOCK_MONOTONIC`.
    deadlines: Vec<u64>,
    slot_counts: BTreeMap<DeviceId, usize>,
    neighbors: NeighborUsers,
}

impl Index {
    pub(super) fn new(table: Arc<Table>) -> Self {
        Self {
            table,
            is_recorded: vec![false; SLOTS],
            dependencies: vec![Dependencies::default(); SLOTS],
            key_counts: vec![0; KEY_HASHES],
            uses_learned_mac: vec![false; SLOTS],
            deadlines: vec![0; SLOTS],
            slot_counts: BTreeMap::new(),
            neighbors: NeighborUsers::new(),
        }
    }

    pub(super) fn is_recorded(&self, entry: Entry<'_>) -> bool {
        self.is_recorded[entry.index()]
    }

    /// Records a new flow, or updates the table keys that a known flow depends on after a
    /// configuration change.
    pub(super) fn record(&mut self, entry: Entry<'_>, tables: &Tables, devices: &Devices) {
        let slot = entry.index();
        let decision = entry.decision();
        if std::mem::replace(&mut self.is_recorded[slot], true) {
            self.count_keys(slot, -1);
        } else {
            *self.slot_counts.entry(decision.matched.device).or_default() += 1;
        }
        self.dependencies[slot] = dependencies(tables, devices, &decision);
        self.count_keys(slot, 1);
        self.uses_learned_mac[slot] = !LearnedMacs::of(tables, devices, &decision).is_empty();
        self.deadlines[slot] = 0;
        let needed = neighbors::needed_by(tables, devices, &decision);
        self.neighbors.record(self.table.neighbors(), slot, &needed);
    }

    pub(super) fn free_slot(&mut self, entry: Entry<'_>) {
        let device = entry.decision().matched.device;
        if let Some(count @ 2..) = self.slot_counts.remove(&device) {
            self.slot_counts.insert(device, count - 1);
        }
        if std::mem::take(&mut self.is_recorded[entry.index()]) {
            self.count_keys(entry.index(), -1);
        }
        self.neighbors.release(entry.index());
        entry.free();
    }

    /// Removes the neighbour entries that no flow needs. Call it when all flows are recorded.
    pub(super) fn remove_unused_neighbors(&mut self) {
        self.neighbors.remove_unused(self.table.neighbors());
    }

    fn count_keys(&mut self, slot: usize, change: i32) {
        for hash in self.dependencies[slot].as_flattened() {
            let count = &mut self.key_counts[usize::from(*hash)];
            *count = count.wrapping_add_signed(change);
        }
    }

    /// Whether a table change can affect any recorded flow. If not, their dependencies need not be
    /// read.
    pub(super) fn has_flows_in(&self, scope: &Scope) -> bool {
        scope.includes_any(|hash| self.key_counts[hash] > 0)
    }

    /// Whether a table change can affect a recorded flow.
    pub(super) fn is_in_scope(&self, scope: &Scope, entry: Entry<'_>) -> bool {
        scope.includes(&self.dependencies[entry.index()])
    }

    pub(super) fn uses_learned_mac(&self, entry: Entry<'_>) -> bool {
        self.uses_learned_mac[entry.index()]
    }

    pub(super) fn deadline_ns(&self, entry: Entry<'_>) -> u64 {
        self.deadlines[entry.index()]
    }

    pub(super) fn set_deadline(&mut self, entry: Entry<'_>, deadline_ns: u64) {
        self.deadlines[entry.index()] = deadline_ns;
    }

    pub(super) fn slot_counts(&self) -> &BTreeMap<DeviceId, usize> {
        &self.slot_counts
    }
}
