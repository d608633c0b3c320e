//! A seqlock: words that one thread writes, and that others read together without waiting.
//!
//! The writer makes the sequence number odd, stores the words, and makes it even again. A reader
//! accepts what it has read between two loads of the same even number. The loom test of
//! [`duplicates`](super::duplicates) checks the ordering.

use dataplane::sync::{AtomicU64, Ordering, fence};

#[derive(Debug)]
pub(super) struct Seqlock<const N: usize> {
    sequence: AtomicU64,
    words: [AtomicU64; N],
}

impl<const N: usize> Default for Seqlock<N> {
    fn default() -> Self {
        Self { sequence: AtomicU64::new(0), words: std::array::from_fn(|_| AtomicU64::new(0)) }
    }
}

impl<const N: usize> Seqlock<N> {
    /// Replaces the words. Only one thread may call this.
    pub(super) fn write(&self, values: [u64; N]) {
        let sequence = self.sequence.load(Ordering::Relaxed);
        self.sequence.store(sequence.wrapping_add(1), Ordering::Relaxed);
        fence(Ordering::Release);
        for (word, value) in self.words.iter().zip(values) {
            word.store(value, Ordering::Relaxed);
        }
        self.sequence.store(sequence.wrapping_add(2), Ordering::Release);
    }

    /// The words; `None` while they are being written.
    pub(super) fn read(&self) -> Option<[u64; N]> {
        let sequence = self.sequence.load(Ordering::Acquire);
        let values = self.words.each_ref().map(|word| word.load(Ordering::Relaxed));
        fence(Ordering::Acquire);
        let is_intact =
            sequence.is_multiple_of(2) && self.sequence.load(Ordering::Relaxed) == sequence;
        is_intact.then_some(values)
    }
}
