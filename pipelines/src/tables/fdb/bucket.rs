//! An FDB bucket: one cache line of four slots, and the encoding of their words.

use dataplane::ids::PortId;
use dataplane::shm::Line;
use dataplane::sync::{AtomicU64, Ordering};
use dataplane::time::Tick;

use super::{Entry, Key, PortGeneration, Row};

/// Slots per bucket (cache line), which stores all keys first and then the values. Fewer under
/// loom, so that buckets fill and slots are reused within few steps.
pub(super) const WAYS: usize = if cfg!(loom) { 2 } else { 4 };

/// The key word of a slot that was never used.
pub(super) const EMPTY: u64 = 0;
/// The key word of a reusable slot in a bucket that was once full, so that lookups must also try
/// the secondary bucket. Like [`RETIRED`], it cannot equal a valid [`Key`].
pub(super) const FREED: u64 = 1;
/// The key word of a removed entry whose slot cannot be reused until its RCU grace period is over.
pub(super) const RETIRED: u64 = 2;

/// A slot's value: the port (16 bits), its generation (16), and the time last seen (32). Zero marks
/// a deleted (dead) entry; no live value is zero, since generations never are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Value(u64);

impl Value {
    pub(super) const DELETED: Self = Self(0);

    #[inline(always)]
    pub(super) fn new(entry: Entry, seen: Tick) -> Self {
        let generation = u64::from(entry.generation.number());
        Self(u64::from(entry.port.0) << 48 | generation << 32 | u64::from(seen.0))
    }

    #[inline(always)]
    pub(super) fn is_alive(self) -> bool {
        self != Self::DELETED
    }

    #[inline(always)]
    pub(super) fn port(self) -> PortId {
        PortId(self.bits_at(48))
    }

    /// The port and its generation; `None` if the value is dead.
    #[inline(always)]
    pub(super) fn entry(self) -> Option<Entry> {
        let generation = PortGeneration::new(self.bits_at(32))?;
        Some(Entry { port: self.port(), generation })
    }

    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "the tick is the lower half")]
    pub(super) fn last_seen(self) -> Tick {
        Tick(self.0 as u32)
    }

    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "a field has 16 bits")]
    fn bits_at(self, shift: u32) -> u16 {
        (self.0 >> shift) as u16
    }
}

#[derive(Clone, Copy)]
pub(super) struct Slot<'a> {
    key: &'a AtomicU64,
    value: &'a AtomicU64,
}

impl<'a> Slot<'a> {
    #[inline(always)]
    pub(super) fn at(line: &'a Line, way: usize) -> Self {
        Self { key: &line.0[way % WAYS], value: &line.0[WAYS + way % WAYS] }
    }

    /// Loads the value. Relaxed ordering is enough, since the key was loaded with acquire ordering
    /// before.
    #[inline(always)]
    pub(super) fn value(self) -> Value {
        Value(self.value.load(Ordering::Relaxed))
    }

    pub(super) fn compare_swap(self, old_value: Value, next: Value) -> bool {
        let success = Ordering::AcqRel;
        let failure = Ordering::Relaxed;
        self.value.compare_exchange(old_value.0, next.0, success, failure).is_ok()
    }

    /// Fills a free slot, or revives a dead one with the same key. The bucket must be locked.
    pub(super) fn fill(self, key: Key, value: Value) {
        // Store the value first, so that a reader that finds the key also finds its value.
        self.value.store(value.0, Ordering::Relaxed);
        self.key.store(key.0, Ordering::Release);
    }

    /// The slot's key; `None` if the slot is free or retired.
    pub(super) fn key(self) -> Option<Key> {
        let word = self.key.load(Ordering::Acquire);
        (word > RETIRED).then_some(Key(word))
    }

    pub(super) fn to_row(self) -> Option<Row> {
        let key = self.key()?;
        let value = self.value();
        Some(Row { key, entry: value.entry()?, seen: value.last_seen() })
    }

    /// Removes the key of a deleted entry. The bucket must be locked, so that no worker learns the
    /// key into this slot again.
    pub(super) fn retire(self) {
        self.key.store(RETIRED, Ordering::Release);
    }

    /// Makes the slot reusable; `word` is [`EMPTY`] or [`FREED`].
    pub(super) fn mark_free(self, word: u64) {
        self.key.store(word, Ordering::Release);
    }
}

pub(super) fn slots(line: &Line) -> impl Iterator<Item = Slot<'_>> {
    (0..WAYS).map(|way| Slot::at(line, way))
}

/// Finds the slot with `key`. The first slot is tested separately, which saves 16 instructions for
/// four of five keys at typical load (but not in a full table). The other slots are compared
/// without branches.
#[inline(always)]
pub(super) fn find(line: &Line, key: Key) -> Option<Slot<'_>> {
    if line.0[0].load(Ordering::Acquire) == key.0 {
        return Some(Slot::at(line, 0));
    }
    let mut match_mask = 0u32;
    for (way, stored) in line.0[..WAYS].iter().enumerate().skip(1) {
        match_mask |= u32::from(stored.load(Ordering::Acquire) == key.0) << way;
    }
    (match_mask != 0).then(|| Slot::at(line, match_mask.trailing_zeros() as usize))
}

/// Whether the bucket has ever been full, so that keys that hash to it may have overflowed to their
/// secondary buckets.
#[inline(always)]
pub(super) fn was_ever_full(line: &Line) -> bool {
    line.0[..WAYS].iter().all(|key| key.load(Ordering::Relaxed) != EMPTY)
}

/// A free slot in the bucket. Previously used slots are preferred, because a bucket without
/// never-used slots makes lookups slower.
pub(super) fn free_slot(line: &Line) -> Option<Slot<'_>> {
    let find_key_word = |word| slots(line).find(|slot| slot.key.load(Ordering::Acquire) == word);
    find_key_word(FREED).or_else(|| find_key_word(EMPTY))
}
