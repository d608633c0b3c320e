//! Try-locks for tables in shared memory: one bit per bucket, kept in process memory.

use dataplane::sync::{AtomicU64, Ordering};

/// A lock bit per bucket.
pub(crate) struct Locks(Box<[AtomicU64]>);

impl Locks {
    pub(crate) fn new(buckets: usize) -> Self {
        Self((0..buckets.div_ceil(64)).map(|_| AtomicU64::new(0)).collect())
    }

    /// Locks a bucket, unless somebody else has it.
    pub(crate) fn try_one(&self, bucket: usize) -> Option<Locked<'_>> {
        let word = &self.0[bucket / 64];
        let bit = 1 << (bucket % 64);
        (word.fetch_or(bit, Ordering::Acquire) & bit == 0).then(|| Locked { word, bit })
    }

    /// Locks two buckets, which may be the same.
    pub(crate) fn try_both(&self, first: usize, second: usize) -> Option<[Option<Locked<'_>>; 2]> {
        let one = self.try_one(first)?;
        if first == second {
            return Some([Some(one), None]);
        }
        Some([Some(one), Some(self.try_one(second)?)])
    }
}

/// A bucket's lock, given back when dropped.
pub(crate) struct Locked<'a> {
    word: &'a AtomicU64,
    bit: u64,
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        self.word.fetch_and(!self.bit, Ordering::Release);
    }
}
