//! A timer queue with at most one deadline per key.

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct Deadlines<K, T = Duration> {
    by_time: BTreeSet<(T, K)>,
    by_key: HashMap<K, T>,
}

impl<K, T> Default for Deadlines<K, T> {
    fn default() -> Self {
        Self { by_time: BTreeSet::new(), by_key: HashMap::new() }
    }
}

impl<K: Copy + Ord + Hash, T: Copy + Ord> Deadlines<K, T> {
    /// Sets or replaces a deadline; `None` cancels it.
    pub(crate) fn set(&mut self, key: K, due: Option<T>) {
        if let Some(old_due) = self.by_key.remove(&key) {
            self.by_time.remove(&(old_due, key));
        }
        self.by_key.extend(due.map(|due| (key, due)));
        self.by_time.extend(due.map(|due| (due, key)));
    }

    /// All deadlines, the earliest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (T, K)> {
        self.by_time.iter().copied()
    }

    pub(crate) fn earliest(&self) -> Option<T> {
        self.iter().next().map(|(due, _)| due)
    }

    /// Removes the earliest deadline, if it has passed.
    pub(crate) fn pop_expired(&mut self, now: T) -> Option<K> {
        let (_, key) = self.iter().next().filter(|(due, _)| *due <= now)?;
        self.set(key, None);
        Some(key)
    }
}
