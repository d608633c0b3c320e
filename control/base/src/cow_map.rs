//! A persistent (copy-on-write) ordered map. Cloning is O(1), and a change copies only the entries
//! near it.
//!
//! This lets a planned state coexist with the active one, and either can be dropped, however large
//! they are.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Index;
use std::sync::Arc;

const MAX_CHUNK_LEN: usize = 128;

type Chunk<K, V> = Arc<Vec<(K, V)>>;

/// An ordered map, stored as a list of non-empty chunks. A change copies one chunk and, if a clone
/// shares it, the list of chunks, which has about one pointer per hundred entries.
#[derive(Debug, Clone)]
pub struct Map<K, V> {
    chunks: Arc<Vec<Chunk<K, V>>>,
    len: usize,
}

impl<K, V> Default for Map<K, V> {
    fn default() -> Self {
        Self { chunks: Arc::default(), len: 0 }
    }
}

impl<K, V> Map<K, V> {
    /// Whether one map is a clone of the other, and neither has been modified since.
    pub fn is_copy_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.chunks, &other.chunks)
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// All entries, in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.chunks.iter().flat_map(|chunk| chunk.iter()).map(|(key, value)| (key, value))
    }

    /// All keys, in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// All values, in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// The value of `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let chunk = self.chunks.get(chunk_index(&self.chunks, key))?;
        let position = search(chunk, key).ok()?;
        Some(&chunk[position].1)
    }

    /// Whether the map has `key`.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// Iterates over the entries whose keys are at least `key`, in key order.
    pub fn from<'a, Q: Ord + ?Sized>(
        &'a self,
        key: &Q,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let start = chunk_index(&self.chunks, key);
        let chunks = self.chunks.get(start..).unwrap_or_default();
        let skip_count =
            chunks.first().map_or(0, |chunk| chunk.partition_point(|(k, _)| k.borrow() < key));
        let entries = chunks.iter().flat_map(|chunk| chunk.iter());
        entries.skip(skip_count).map(|(key, value)| (key, value))
    }

    /// The last entry whose key is at most `key`.
    pub fn last_up_to<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let chunk = self.chunks.get(chunk_index(&self.chunks, key))?;
        let position = chunk.partition_point(|(k, _)| k.borrow() <= key);
        let (key, value) = chunk.get(position.checked_sub(1)?)?;
        Some((key, value))
    }
}

impl<K: Ord, V: PartialEq> Map<K, V> {
    /// The keys whose values differ from those in `before`, in order, each with its old and new
    /// value. Shared chunks are skipped.
    pub fn changes<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
        let [mut old, mut new] =
            [before, self].map(|map| Cursor { chunks: &map.chunks, offset: 0 });
        let aligned_entries = std::iter::from_fn(move || {
            old.skip_shared(&mut new);
            let order = match (old.peek(), new.peek()) {
                (Some((old, _)), Some((new, _))) => old.cmp(new),
                (Some(_), None) => Ordering::Less,
                (None, _) => Ordering::Greater,
            };
            let old = order.is_le().then(|| old.next_entry()).flatten();
            let new = order.is_ge().then(|| new.next_entry()).flatten();
            let (key, _) = old.or(new)?;
            Some((key, old.map(|(_, value)| value), new.map(|(_, value)| value)))
        });
        aligned_entries.filter(|(_, old, new)| old != new)
    }
}

/// A position in a map: the remaining chunks, and an offset into the first.
struct Cursor<'a, K, V> {
    chunks: &'a [Chunk<K, V>],
    offset: usize,
}

impl<'a, K, V> Cursor<'a, K, V> {
    fn peek(&self) -> Option<&'a (K, V)> {
        self.chunks.first()?.get(self.offset)
    }

    fn next_entry(&mut self) -> Option<&'a (K, V)> {
        let entry = self.peek()?;
        self.offset += 1;
        if self.peek().is_none() {
            *self = Self { chunks: &self.chunks[1..], offset: 0 };
        }
        Some(entry)
    }

    /// Advances both cursors past the chunks that they share.
    fn skip_shared(&mut self, other: &mut Self) {
        if self.offset == 0 && other.offset == 0 {
            let chunk_pairs = self.chunks.iter().zip(other.chunks);
            let shared_len =
                chunk_pairs.take_while(|(chunk, other)| Arc::ptr_eq(chunk, other)).count();
            self.chunks = &self.chunks[shared_len..];
            other.chunks = &other.chunks[shared_len..];
        }
    }
}

impl<K: Ord + Clone, V: Clone> Map<K, V> {
    /// Inserts an entry, and returns the key's previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let index = chunk_index(&self.chunks, &key);
        let chunks = Arc::make_mut(&mut self.chunks);
        let Some(chunk) = chunks.get_mut(index) else {
            chunks.push(Arc::new(vec![(key, value)]));
            self.len += 1;
            return None;
        };
        let chunk = Arc::make_mut(chunk);
        match search(chunk, &key) {
            Ok(position) => return Some(std::mem::replace(&mut chunk[position].1, value)),
            Err(position) => chunk.insert(position, (key, value)),
        }
        self.len += 1;
        if chunk.len() > MAX_CHUNK_LEN {
            let upper_half = chunk.split_off(MAX_CHUNK_LEN / 2);
            chunks.insert(index + 1, Arc::new(upper_half));
        }
        None
    }

    /// Removes an entry, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let index = chunk_index(&self.chunks, key);
        let position = search(self.chunks.get(index)?, key).ok()?;
        let chunks = Arc::make_mut(&mut self.chunks);
        let (_, value) = Arc::make_mut(&mut chunks[index]).remove(position);
        self.len -= 1;
        if chunks[index].is_empty() {
            chunks.remove(index);
        } else {
            merge_with_next(chunks, index);
            if let Some(previous) = index.checked_sub(1) {
                merge_with_next(chunks, previous);
            }
        }
        Some(value)
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for Map<K, V> {
    /// If a key occurs more than once, its last value is kept.
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut entries: Vec<(K, V)> = entries.into_iter().collect();
        // The sort is stable and `dedup_by` keeps the first of equal keys, so reversing makes the
        // last value win.
        entries.reverse();
        entries.sort_by(|(a, _), (b, _)| a.cmp(b));
        entries.dedup_by(|(a, _), (b, _)| a == b);
        let len = entries.len();
        let chunks = entries.chunks(MAX_CHUNK_LEN / 4 * 3).map(|chunk| Arc::new(chunk.to_vec()));
        Self { chunks: Arc::new(chunks.collect()), len }
    }
}

impl<K: Borrow<Q>, V, Q: Ord + ?Sized> Index<&Q> for Map<K, V> {
    type Output = V;

    /// # Panics
    ///
    /// If the key is absent.
    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("no entry for this key")
    }
}

/// Two maps are equal if their entries are equal, regardless of how the entries are split into
/// chunks.
impl<K: PartialEq, V: PartialEq> PartialEq for Map<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for Map<K, V> {}

/// Merges a chunk with the next if they are at most half full together, which bounds the number of
/// chunks.
fn merge_with_next<K: Clone, V: Clone>(chunks: &mut Vec<Chunk<K, V>>, index: usize) {
    let Some([chunk, next]) = chunks.get(index..index + 2) else { return };
    if chunk.len() + next.len() <= MAX_CHUNK_LEN / 2 {
        let next_chunk = chunks.remove(index + 1);
        Arc::make_mut(&mut chunks[index]).extend(next_chunk.iter().cloned());
    }
}

/// The index of the chunk that contains `key`, or that it would be inserted into.
fn chunk_index<K: Borrow<Q>, V, Q: Ord + ?Sized>(chunks: &[Chunk<K, V>], key: &Q) -> usize {
    chunks.partition_point(|chunk| chunk[0].0.borrow() <= key).saturating_sub(1)
}

fn search<K: Borrow<Q>, V, Q: Ord + ?Sized>(chunk: &[(K, V)], key: &Q) -> Result<usize, usize> {
    chunk.binary_search_by(|(other, _)| other.borrow().cmp(key))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;
    use proptest::test_runner::TestCaseResult;

    use super::*;

    fn assert_same_entries(map: &Map<u16, u32>, model: &BTreeMap<u16, u32>) -> TestCaseResult {
        prop_assert!(map.iter().eq(model));
        prop_assert_eq!(map.len(), model.len());
        let lens = map.chunks.iter().map(|chunk| chunk.len()).collect::<Vec<_>>();
        prop_assert!(lens.iter().all(|len| (1..=MAX_CHUNK_LEN).contains(len)), "{:?}", lens);
        for key in [0, 1, 67, 257, 700, 1000, u16::MAX] {
            prop_assert_eq!(map.get(&key), model.get(&key));
            prop_assert!(map.from(&key).eq(model.range(key..)));
            prop_assert_eq!(map.last_up_to(&key), model.range(..=key).next_back());
        }
        Ok(())
    }

    proptest! {
        /// Compares the map with a `BTreeMap` under random edits, and checks that a clone is
        /// unaffected by later edits.
        #[test]
        fn map_behaves_like_a_btree_map(
            initial in prop::collection::vec((0u16..1024, any::<u32>()), 0..800),
            edits in prop::collection::vec((0u16..1024, prop::option::of(any::<u32>())), 0..800),
        ) {
            let mut map: Map<u16, u32> = initial.iter().copied().collect();
            let mut reference: BTreeMap<u16, u32> = initial.into_iter().collect();
            assert_same_entries(&map, &reference)?;
            let snapshot = (map.clone(), reference.clone());
            for (key, value) in edits {
                match value {
                    Some(value) => prop_assert_eq!(map.insert(key, value), reference.insert(key, value)),
                    None => prop_assert_eq!(map.remove(&key), reference.remove(&key)),
                }
            }
            assert_same_entries(&map, &reference)?;
            assert_same_entries(&snapshot.0, &snapshot.1)?;
            let keys: BTreeSet<_> = reference.keys().chain(snapshot.1.keys()).collect();
            let changes = keys.into_iter().map(|key| (key, snapshot.1.get(key), reference.get(key)));
            prop_assert!(map.changes(&snapshot.0).eq(changes.filter(|(_, old, new)| old != new)));
        }
    }

    #[test]
    fn diff_of_two_maps_skips_shared_chunks() {
        // NaN is not equal to itself, so `changes` reports every entry that it compares.
        let old: Map<u32, f32> = (0..100_003).map(|key| (2 * key, f32::NAN)).collect();
        let mut new = old.clone();
        (0..67).for_each(|key| _ = new.insert(2 * key + 1, 0.0));
        new.remove(&150_000);
        let compared_count = new.changes(&old).count();
        assert!((68..3 * MAX_CHUNK_LEN).contains(&compared_count), "{compared_count}");
    }

    #[test]
    fn insert_into_a_cloned_map_copies_only_one_chunk() {
        let old: Map<u32, u32> = (0..100_003).map(|key| (key, key)).collect();
        let mut new = old.clone();
        new.insert(67, 1);
        let chunk_pairs = old.chunks.iter().zip(new.chunks.iter());
        assert_eq!(chunk_pairs.filter(|(a, b)| !Arc::ptr_eq(a, b)).count(), 1);
        (0..100_003).filter(|key| key % 257 != 0).for_each(|key| _ = new.remove(&key));
        assert_eq!(new.len(), 390);
        assert!(new.chunks.len() < 20, "{} chunks are left", new.chunks.len());
    }
}
