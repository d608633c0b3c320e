//! Exact-match hash tables for the table snapshot, stored in copy-on-write pages.

use std::fmt;
use std::hint::select_unpredictable;

use dataplane::cpu::prefetch;

use crate::tables::pages::Pages;

/// What a [`Map`] is looked up by.
pub trait Key: Copy + Eq + fmt::Debug {
    /// The key of a free place, which nothing has.
    const VACANT: Self;

    /// The key mixed with a random odd number, so that the upper bits depend on all of it.
    fn mix(self, seed: u64) -> u64;

    /// A cheaper test than equality for long keys: true for equal ones, and seldom for others.
    #[inline(always)]
    fn resembles(self, other: Self) -> bool {
        self == other
    }
}

/// What a [`Map`] leads to.
pub trait Value: Copy + fmt::Debug {
    /// The value of a free place.
    const VACANT: Self;
}

/// A hash table over shared pages: small changes copy small parts. A bucket of `WAYS` places is a
/// row, filled from the front. What has no room in its bucket goes into the next one that has, and
/// those that it passes count it, so that nearly every search ends in the first bucket. The table
/// doubles when three quarters are taken.
#[derive(Debug, Clone)]
pub struct Map<K, V, const WAYS: usize> {
    buckets: Pages<Bucket<K, V, WAYS>>,
    /// There are two to this power of them, at least two.
    bits: u32,
    seed: u64,
    len: usize,
}

/// Keys whose hashes agree in their upper bits, or that have spilled over from buckets before. No
/// free place is followed by a taken one.
#[derive(Debug, Clone, Copy)]
#[repr(C, align(64))]
struct Bucket<K, V, const WAYS: usize> {
    keys: [K; WAYS],
    values: [V; WAYS],
    /// How many entries found no room here and in buckets before, and went on; 255 means that or
    /// more, and stays.
    spilled: u8,
}

impl<K: Key, V: Value, const WAYS: usize> Default for Bucket<K, V, WAYS> {
    fn default() -> Self {
        Self { keys: [K::VACANT; WAYS], values: [V::VACANT; WAYS], spilled: 0 }
    }
}

impl<K: Key, V: Value, const WAYS: usize> Bucket<K, V, WAYS> {
    /// The place of `key`, be it the vacant one for the first free place.
    fn place(&self, key: K) -> Option<usize> {
        self.keys.iter().position(|&other| other == key)
    }

    /// The first place whose key resembles `key`. Without branches, since it cannot be predicted.
    #[inline(always)]
    fn candidate(&self, key: K) -> Option<usize> {
        let select =
            |found, way: usize| select_unpredictable(self.keys[way].resembles(key), way, found);
        Some((0..WAYS).rev().fold(WAYS, select)).filter(|&way| way < WAYS)
    }

    /// Takes an entry out; the last one comes in its place.
    fn take(&mut self, place: usize) -> V {
        let last = self.place(K::VACANT).unwrap_or(WAYS) - 1;
        let value = self.values[place];
        (self.keys[place], self.values[place]) = (self.keys[last], self.values[last]);
        (self.keys[last], self.values[last]) = (K::VACANT, V::VACANT);
        value
    }

    fn entries(&self) -> impl Iterator<Item = (K, V)> {
        self.keys.into_iter().zip(self.values).take_while(|&(key, _)| key != K::VACANT)
    }
}

impl<K: Key, V: Value, const WAYS: usize> Map<K, V, WAYS> {
    /// Bytes of a bucket.
    pub const BUCKET: usize = size_of::<Bucket<K, V, WAYS>>();

    /// An empty table. The seed is to be random: whoever may name keys must not be able to choose
    /// ones that share a bucket.
    /// It must also use all 64 bits, in tests too. Keys are multiplied by it, so a small seed makes
    /// insertion quadratic.
    pub fn new(seed: u64) -> Self {
        Self { buckets: Pages::default(), bits: 1, seed: seed | 1, len: 0 }
    }

    /// How many entries there are.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// How many buckets there are: two to this power.
    pub fn bits(&self) -> u32 {
        self.bits
    }

    /// Brings the bucket of `key` into the cache.
    #[inline(always)]
    pub fn prefetch(&self, key: K) {
        if !self.is_empty()
            && let Some(bucket) = self.buckets.row(self.bucket(key))
        {
            prefetch(bucket);
        }
    }

    /// What `key`, which is not the vacant one, leads to.
    #[inline(always)]
    pub fn find(&self, key: K) -> Option<V> {
        if self.is_empty() {
            return None;
        }
        let bucket = self.buckets.row(self.bucket(key))?;
        match bucket.candidate(key) {
            Some(place) if bucket.keys[place] == key => Some(bucket.values[place]),
            None if bucket.spilled == 0 => None,
            _ => self.find_further(key),
        }
    }

    #[cold]
    #[inline(never)]
    fn find_further(&self, key: K) -> Option<V> {
        let (index, place) = self.locate(key)?;
        Some(self.buckets.row(index)?.values[place])
    }

    /// Adds an entry, or changes what its key leads to.
    pub fn insert(&mut self, key: K, value: V) {
        if let Some((index, place)) = self.locate(key) {
            self.buckets.row_mut(index).values[place] = value;
            return;
        }
        if (self.len + 1) * 4 > (WAYS << self.bits) * 3 {
            self.grow();
        }
        self.put(key, value);
    }

    /// Removes an entry; answers what its key led to.
    pub fn remove(&mut self, key: K) -> Option<V> {
        let (index, place) = self.locate(key)?;
        let mut passed = self.bucket(key);
        while passed != index {
            let bucket = self.buckets.row_mut(passed);
            bucket.spilled -= u8::from(bucket.spilled < u8::MAX);
            passed = self.next(passed);
        }
        self.len -= 1;
        Some(self.buckets.row_mut(index).take(place))
    }

    /// All entries, in no order.
    pub fn iter(&self) -> impl Iterator<Item = (K, V)> {
        self.buckets.iter().flat_map(Bucket::entries)
    }

    /// Where the entry of `key` is: bucket and place.
    fn locate(&self, key: K) -> Option<(usize, usize)> {
        let mut index = self.bucket(key);
        // No further than once around, should every bucket have spilled.
        for _ in 0..1usize << self.bits {
            let bucket = self.buckets.row(index)?;
            if let Some(place) = bucket.place(key) {
                return Some((index, place));
            }
            if bucket.spilled == 0 {
                return None;
            }
            index = self.next(index);
        }
        None
    }

    /// Puts an entry that is not there into the first bucket with room for it.
    fn put(&mut self, key: K, value: V) {
        let mut index = self.bucket(key);
        loop {
            let bucket = self.buckets.row_mut(index);
            if let Some(place) = bucket.place(K::VACANT) {
                (bucket.keys[place], bucket.values[place]) = (key, value);
                self.len += 1;
                return;
            }
            bucket.spilled = bucket.spilled.saturating_add(1);
            index = self.next(index);
        }
    }

    fn grow(&mut self) {
        let mut larger = Self { bits: self.bits + 1, ..Self::new(self.seed) };
        self.iter().for_each(|(key, value)| larger.put(key, value));
        *self = larger;
    }

    fn next(&self, index: usize) -> usize {
        (index + 1) & ((1 << self.bits) - 1)
    }

    /// Mixing goes upwards, so the bucket is in the upper bits.
    #[inline(always)]
    fn bucket(&self, key: K) -> usize {
        #[expect(clippy::cast_possible_truncation, reason = "at most `bits` bits are left")]
        let bucket = (key.mix(self.seed) >> (64 - self.bits)) as usize;
        bucket
    }
}
