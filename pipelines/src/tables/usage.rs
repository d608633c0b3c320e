//! A bitmap of the groups of a shared table's buckets that have ever had an entry. Scans skip the
//! others, whose pages therefore take no memory.
//!
//! A bit is set before its first entry is written, and is never cleared.

use dataplane::shm::{Line, SharedLines};
use dataplane::sync::{AtomicU64, Ordering};

const WORD_BITS: usize = 64;
const LINE_BITS: usize = 8 * WORD_BITS;

#[derive(Clone, Copy)]
pub(super) struct UsageMap<'t> {
    bits: &'t [Line],
    buckets: usize,
}

impl<'t> UsageMap<'t> {
    /// The map in the header of `lines`, which hold this many buckets.
    #[inline(always)]
    pub(super) fn of(lines: &'t SharedLines, buckets: usize) -> Self {
        Self { bits: lines.usage_map(), buckets }
    }

    #[inline(always)]
    pub(super) fn mark(self, bucket: usize) {
        let group = bucket >> self.group_shift();
        let word = self.word(group / WORD_BITS);
        let bit = 1 << (group % WORD_BITS);
        if word.load(Ordering::Relaxed) & bit == 0 {
            word.fetch_or(bit, Ordering::Relaxed);
        }
    }

    pub(super) fn used_buckets(self) -> impl Iterator<Item = usize> {
        let shift = self.group_shift();
        let word_indices = 0..self.buckets.div_ceil(WORD_BITS << shift);
        let used_groups = word_indices.flat_map(move |index| {
            let bits = self.word(index).load(Ordering::Relaxed);
            let bit_len = (u64::BITS - bits.leading_zeros()) as usize;
            (0..bit_len)
                .filter(move |bit| bits >> bit & 1 != 0)
                .map(move |bit| index * WORD_BITS + bit)
        });
        used_groups.flat_map(move |group| group << shift..((group + 1) << shift).min(self.buckets))
    }

    /// The base-2 logarithm of the number of buckets that share one bit.
    #[inline(always)]
    pub(super) fn group_shift(self) -> u32 {
        let buckets_per_bit = self.buckets >> (self.bits.len() * LINE_BITS).ilog2();
        usize::BITS - buckets_per_bit.leading_zeros()
    }

    #[inline(always)]
    fn word(self, index: usize) -> &'t AtomicU64 {
        &self.bits[index / 8].0[index % 8]
    }
}
