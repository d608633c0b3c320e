//! FDB lookups.

use dataplane::cpu::prefetch;
use dataplane::shm::Line;
use dataplane::time::Tick;

use super::bucket::{self, Slot, Value};
use super::{Entry, Key};

/// A copy of the [`Table`](super::Table) fields that lookups need. A loop can keep the copy in
/// registers, whereas it would have to reload the table's fields after each acquire load.
#[derive(Clone, Copy)]
pub(crate) struct View<'t> {
    pub(super) lines: &'t [Line],
    pub(super) seed: [u64; 2],
}

impl<'t> View<'t> {
    #[inline(always)]
    pub(crate) fn prefetch(self, key: Key) {
        prefetch(self.lines.as_ptr().wrapping_add(self.primary_index(self.hash(key))));
    }

    #[inline(always)]
    pub(crate) fn lookup(self, key: Key, now: Tick, ageing: u32) -> Option<Entry> {
        let value = self.find(key)?.value();
        if value.last_seen().age(now) > ageing { None } else { value.entry() }
    }

    #[inline(always)]
    pub(crate) fn is_up_to_date(self, key: Key, entry: Entry, now: Tick) -> bool {
        self.find(key).is_some_and(|slot| slot.value() == Value::new(entry, now))
    }

    #[inline(always)]
    pub(super) fn find(self, key: Key) -> Option<Slot<'t>> {
        let hash = self.hash(key);
        let primary = &self.lines[self.primary_index(hash)];
        match bucket::find(primary, key) {
            None if bucket::was_ever_full(primary) => {
                bucket::find(&self.lines[self.secondary_index(hash)], key)
            }
            found => found,
        }
    }

    /// Hashes a key by folded multiplication with a secret odd number. Both halves of the result
    /// depend on all bits of the key.
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "the halves of the product are folded")]
    pub(super) fn hash(self, key: Key) -> u64 {
        let product = u128::from(key.0 ^ self.seed[0]) * u128::from(self.seed[1]);
        product as u64 ^ (product >> 64) as u64
    }

    #[inline(always)]
    pub(super) fn primary_index(self, hash: u64) -> usize {
        self.line_index(hash >> 32)
    }

    #[inline(always)]
    pub(super) fn secondary_index(self, hash: u64) -> usize {
        self.line_index(hash & 0xffff_ffff)
    }

    /// Maps 32 hash bits evenly to a bucket index. There are at most 2^28 buckets.
    #[inline(always)]
    fn line_index(self, bits: u64) -> usize {
        ((bits * self.lines.len() as u64) >> 32) as usize
    }
}
