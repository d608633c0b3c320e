//! Exact-match hash tables for the table snapshot, stored in copy-on-write pages.

use std::fmt;
use std::hint::select_unpredictable;

use dataplane::cpu::prefetch;

use crate::tables::pages::Pages;

/// The key type of a [`Map`].
pub trait Key: Copy + Eq + fmt::Debug {
    /// The key of a free slot. No entry may use it.
    const VACANT: Self;

    /// Hashes the key with a random odd `seed`, so that the upper bits depend on the whole key.
    fn mix(self, seed: u64) -> u64;

    /// A cheap pre-check for long keys: always true for equal keys, and rarely true for different
    /// ones.
    #[inline(always)]
    fn resembles(self, other: Self) -> bool {
        self == other
    }
}

/// The value type of a [`Map`].
pub trait Value: Copy + fmt::Debug {
    /// The value of a free slot.
    const VACANT: Self;
}

/// A hash table in copy-on-write pages, with `WAYS` slots per bucket. Full buckets overflow into
/// the next one and count their overflows, so nearly every lookup reads one bucket. The table
/// doubles at a load of 75 %. With 1,000 entries, doubling at 30 % gains nothing with warm caches,
/// and costs up to 23 % with cold ones.
#[derive(Debug, Clone)]
pub struct Map<K, V, const WAYS: usize> {
    buckets: Pages<Bucket<K, V, WAYS>>,
    /// The base-2 logarithm of the number of buckets; at least 1.
    bucket_bits: u32,
    seed: u64,
    len: usize,
}

/// A hash bucket: the entries that hash to it, and overflow from earlier buckets. Occupied slots
/// come first.
#[derive(Debug, Clone, Copy)]
#[repr(C, align(64))]
struct Bucket<K, V, const WAYS: usize> {
    keys: [K; WAYS],
    values: [V; WAYS],
    /// The number of entries that have overflowed past this bucket. It saturates at 255, and then
    /// stays there.
    overflow_count: u8,
}

impl<K: Key, V: Value, const WAYS: usize> Default for Bucket<K, V, WAYS> {
    fn default() -> Self {
        Self { keys: [K::VACANT; WAYS], values: [V::VACANT; WAYS], overflow_count: 0 }
    }
}

impl<K: Key, V: Value, const WAYS: usize> Bucket<K, V, WAYS> {
    /// The slot that holds `key`. `K::VACANT` finds the first free slot.
    fn find_slot(&self, key: K) -> Option<usize> {
        self.keys.iter().position(|&other| other == key)
    }

    /// The first slot whose key resembles `key`. Branch-free, since the result cannot be predicted.
    /// A bit mask of the matches is 3 to 5 % slower for VXLAN with 1,000 remotes.
    #[inline(always)]
    fn candidate_slot(&self, key: K) -> Option<usize> {
        let pick_match =
            |found, way: usize| select_unpredictable(self.keys[way].resembles(key), way, found);
        Some((0..WAYS).rev().fold(WAYS, pick_match)).filter(|&way| way < WAYS)
    }

    /// Removes an entry, and moves the last one into its slot.
    fn swap_remove(&mut self, slot: usize) -> V {
        let last = self.find_slot(K::VACANT).unwrap_or(WAYS) - 1;
        let value = self.values[slot];
        (self.keys[slot], self.values[slot]) = (self.keys[last], self.values[last]);
        self.keys[last] = K::VACANT;
        self.values[last] = V::VACANT;
        value
    }

    fn entries(&self) -> impl Iterator<Item = (K, V)> {
        self.keys.into_iter().zip(self.values).take_while(|&(key, _)| key != K::VACANT)
    }
}

impl<K: Key, V: Value, const WAYS: usize> Map<K, V, WAYS> {
    /// The size of a bucket, in bytes.
    pub const BUCKET: usize = size_of::<Bucket<K, V, WAYS>>();

    /// Creates an empty table. The seed must be random, so that an attacker cannot choose keys that
    /// share a bucket. It must also use all 64 bits, in tests too: keys are multiplied by it, so a
    /// small seed makes insertion quadratic.
    pub fn new(seed: u64) -> Self {
        Self { buckets: Pages::default(), bucket_bits: 1, seed: seed | 1, len: 0 }
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the table has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The base-2 logarithm of the number of buckets.
    pub fn bits(&self) -> u32 {
        self.bucket_bits
    }

    /// Prefetches the bucket of `key`.
    #[inline(always)]
    pub fn prefetch(&self, key: K) {
        if !self.is_empty()
            && let Some(bucket) = self.buckets.row(self.home_bucket(key))
        {
            prefetch(bucket);
        }
    }

    /// Looks up `key`, which must not be [`Key::VACANT`].
    #[inline(always)]
    pub fn find(&self, key: K) -> Option<V> {
        if self.is_empty() {
            return None;
        }
        let bucket = self.buckets.row(self.home_bucket(key))?;
        match bucket.candidate_slot(key) {
            Some(slot) if bucket.keys[slot] == key => Some(bucket.values[slot]),
            None if bucket.overflow_count == 0 => None,
            _ => self.find_overflowed(key),
        }
    }

    #[cold]
    #[inline(never)]
    fn find_overflowed(&self, key: K) -> Option<V> {
        let (index, slot) = self.locate(key)?;
        Some(self.buckets.row(index)?.values[slot])
    }

    /// Inserts an entry, or replaces its value.
    pub fn insert(&mut self, key: K, value: V) {
        if let Some((index, slot)) = self.locate(key) {
            self.buckets.row_mut(index).values[slot] = value;
            return;
        }
        if (self.len + 1) * 4 > (WAYS << self.bucket_bits) * 3 {
            self.grow();
        }
        self.insert_new(key, value);
    }

    /// Removes an entry, and returns its value.
    pub fn remove(&mut self, key: K) -> Option<V> {
        let (index, slot) = self.locate(key)?;
        let mut skipped_index = self.home_bucket(key);
        while skipped_index != index {
            let bucket = self.buckets.row_mut(skipped_index);
            bucket.overflow_count -= u8::from(bucket.overflow_count < u8::MAX);
            skipped_index = self.next_bucket(skipped_index);
        }
        self.len -= 1;
        Some(self.buckets.row_mut(index).swap_remove(slot))
    }

    /// All entries, in no order.
    pub fn iter(&self) -> impl Iterator<Item = (K, V)> {
        self.buckets.iter().flat_map(Bucket::entries)
    }

    /// The entries that `other` lacks, or has with another value. Shared pages are not read.
    pub(crate) fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (K, V)>
    where
        V: PartialEq,
    {
        let entries =
            self.buckets.unshared(&other.buckets).flat_map(|(_, bucket)| bucket.entries());
        entries.filter(|(key, value)| other.find(*key) != Some(*value))
    }

    fn locate(&self, key: K) -> Option<(usize, usize)> {
        let mut index = self.home_bucket(key);
        // Visit each bucket at most once, even if all have overflowed.
        for _ in 0..1usize << self.bucket_bits {
            let bucket = self.buckets.row(index)?;
            if let Some(slot) = bucket.find_slot(key) {
                return Some((index, slot));
            }
            if bucket.overflow_count == 0 {
                return None;
            }
            index = self.next_bucket(index);
        }
        None
    }

    fn insert_new(&mut self, key: K, value: V) {
        let mut index = self.home_bucket(key);
        loop {
            let bucket = self.buckets.row_mut(index);
            if let Some(slot) = bucket.find_slot(K::VACANT) {
                bucket.keys[slot] = key;
                bucket.values[slot] = value;
                self.len += 1;
                return;
            }
            bucket.overflow_count = bucket.overflow_count.saturating_add(1);
            index = self.next_bucket(index);
        }
    }

    fn grow(&mut self) {
        let mut new_table = Self { bucket_bits: self.bucket_bits + 1, ..Self::new(self.seed) };
        self.iter().for_each(|(key, value)| new_table.insert_new(key, value));
        *self = new_table;
    }

    fn next_bucket(&self, index: usize) -> usize {
        (index + 1) & ((1 << self.bucket_bits) - 1)
    }

    /// The index of a key's first bucket, from the upper bits of its hash, which multiplication
    /// mixes best.
    #[inline(always)]
    fn home_bucket(&self, key: K) -> usize {
        #[expect(clippy::cast_possible_truncation, reason = "at most `bits` bits are left")]
        let bucket = (key.mix(self.seed) >> (64 - self.bucket_bits)) as usize;
        bucket
    }
}
