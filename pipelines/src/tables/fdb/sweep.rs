//! FDB ageing, run by the control plane: removes expired and stale entries and recycles their
//! slots.

use dataplane::sync::Arc;

use super::bucket::{self, EMPTY, FREED, Slot, Value, WAYS};
use super::{Row, Table};
use crate::tables::locks::Locks;

/// FDB slots that were removed and await their grace period. Start one (`Publication::advance`)
/// after the sweep, and recycle the slots when it is over. Dropping this value leaks them.
#[must_use = "slots that are not recycled are lost to the table"]
#[derive(Debug, Default)]
pub struct Retired(Vec<u32>);

impl Retired {
    /// The number of slots.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no slots, so that no grace period is needed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Ages the FDB. A table has one sweeper.
pub struct Sweeper {
    table: Arc<Table>,
}

impl Sweeper {
    /// The sweeper of a table.
    pub fn new(table: Arc<Table>) -> Self {
        Self { table }
    }

    /// Removes the entries that `keep` rejects, and retires their slots and those of evicted
    /// entries. An entry that is refreshed concurrently stays.
    pub fn sweep(&mut self, mut keep: impl FnMut(&Row) -> bool) -> Retired {
        let mut retired = Retired::default();
        for index in self.table.usage().used_buckets() {
            for slot in bucket::slots(&self.table.lines[index]) {
                if let Some(row) = slot.to_row().filter(|row| !keep(row)) {
                    self.remove(slot, &row);
                }
            }
            self.retire_deleted(index, &mut retired);
        }
        retired
    }

    /// Frees the slots of an earlier sweep, whose grace period is over.
    pub fn recycle(&self, retired: Retired) {
        for slot in retired.0 {
            let bucket = slot as usize / WAYS;
            let way = slot as usize % WAYS;
            self.free_slot(bucket, way);
        }
    }

    /// The number of buckets in the table.
    pub fn buckets(&self) -> usize {
        self.table.lines.len()
    }

    /// Marks the entry `row` as deleted, unless it has been refreshed since it was read.
    fn remove(&self, slot: Slot<'_>, row: &Row) {
        self.table.mark_deleted(slot, Value::new(row.entry, row.seen));
    }

    /// Removes the keys of the deleted entries in a bucket, and queues their slots for
    /// reuse. If a worker is inserting there, the next sweep does it.
    fn retire_deleted(&self, index: usize, retired: &mut Retired) {
        let line = &self.table.lines[index];
        let is_dead = |slot: &Slot<'_>| slot.key().is_some() && !slot.value().is_alive();
        if !bucket::slots(line).any(|slot| is_dead(&slot)) {
            return;
        }
        let Some(_locked) = Locks(&self.table.locks).try_lock(index) else { return };
        for (way, slot) in bucket::slots(line).enumerate().filter(|(_, slot)| is_dead(slot)) {
            slot.retire();
            // The table's size is limited so that slots have numbers in 32 bits.
            retired.0.extend(u32::try_from(index * WAYS + way));
        }
    }

    /// Frees a slot. If the bucket has never been full, none of its keys is in a secondary bucket,
    /// so the slot can become [`EMPTY`] again. The lock keeps the bucket from filling meanwhile.
    fn free_slot(&self, bucket: usize, way: usize) {
        let line = &self.table.lines[bucket];
        let guard = Locks(&self.table.locks).try_lock(bucket);
        let was_never_full = guard.is_some() && !bucket::was_ever_full(line);
        Slot::at(line, way).mark_free(if was_never_full { EMPTY } else { FREED });
    }
}
