//! Try-locks for tables in shared memory: one bit per bucket, kept in process memory.

use dataplane::sync::{AtomicU64, Ordering};

pub(crate) struct Locks(Box<[AtomicU64]>);

impl Locks {
    pub(crate) fn new(buckets: usize) -> Self {
        Self((0..buckets.div_ceil(64)).map(|_| AtomicU64::new(0)).collect())
    }

    pub(crate) fn try_one(&self, bucket: usize) -> Option<Locked<'_>> {
        let word = &self.0[bucket / 64];
        let bit = 1 << (bucket % 64);
        (word.fetch_or(bit, Ordering::Acquire) & bit == 0).then(|| Locked { word, bit })
    }

    /// Locks two buckets, which may be the same.
    pub(crate) fn try_both(&self, first: usize, second: usize) -> Option<[Option<Locked<'_>>; 2]> {
        let first_guard = self.try_one(first)?;
        if first == second {
            return Some([Some(first_guard), None]);
        }
        Some([Some(first_guard), Some(self.try_one(second)?)])
    }
}

pub(crate) struct Locked<'a> {
    word: &'a AtomicU64,
    bit: u64,
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        self.word.fetch_and(!self.bit, Ordering::Release);
    }
}
