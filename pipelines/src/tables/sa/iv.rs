//! The initialisation vectors (IVs) of outbound SAs. The sender chooses them freely, but must never
//! use one twice with a key (RFC 4106, 3.1).
//!
//! | key | IV | after the restore of a memory snapshot |
//! |---|---|---|
//! | negotiated | an [`IvPrefix`], then the low 32 bits of the packet count | a batch repeats IVs with a chance of 2⁻³² |
//! | static | an [`IvCounter`] | IVs repeat until the control thread reserves others |
//!
//! A negotiated key is replaced before [`MAX_RANDOM_IVS`] packets. Beyond those, its IV is the
//! packet count alone, as all IVs of version 0.6.0 are. No prefix is that low, so a hot restart
//! from or to that version repeats none.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use dataplane::counters::Counter;

/// How many packets of a negotiated key have a random IV.
pub const MAX_RANDOM_IVS: u64 = 1 << 32;

/// The lowest IV with a prefix, and so the most packets of a negotiated key. Version 0.6.0 ends a
/// key at 2⁴¹.
const FIRST_RANDOM_IV: u64 = 1 << 42;

/// The random upper half of IVs. It must not be older than the packets that use it: a snapshot
/// would have the prefix, and each restore would use it for other packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IvPrefix(u64);

impl IvPrefix {
    /// Draws a prefix from the processor or the kernel.
    pub fn fresh() -> Self {
        Self::new(dataplane::entropy::fresh_u32())
    }

    /// The prefix for these random bits.
    pub fn new(random: u32) -> Self {
        Self((u64::from(random) << 32).max(FIRST_RANDOM_IV))
    }

    /// The IV of the packet that follows `count` others; `None` if the key has no more.
    #[inline(always)]
    pub(super) fn iv(self, count: u64) -> Option<u64> {
        match count {
            ..MAX_RANDOM_IVS => Some(self.0 | count),
            MAX_RANDOM_IVS..FIRST_RANDOM_IV => Some(count),
            _ => None,
        }
    }
}

/// Consecutive IVs, from ranges that the control thread reserves while the SA's worker counts.
#[derive(Debug)]
pub struct IvCounter {
    used: Counter,
    /// The next IV, less `used`.
    offset: AtomicU64,
    /// The value of `used` at the end of the range.
    limit: AtomicU64,
}

impl IvCounter {
    /// Counts up from `first`, without a limit.
    pub(super) fn new(first: u64) -> Self {
        Self { used: Counter::default(), offset: first.into(), limit: u64::MAX.into() }
    }

    /// Continues with `range`. While a worker may be encrypting, the range must lie above the
    /// previous one, and must not be shorter.
    pub fn continue_with(&self, range: Range<u64>) {
        let used = self.used.read();
        self.offset.store(range.start.wrapping_sub(used), Relaxed);
        // The limit comes last: with the old offset, it would admit IVs beyond the old range.
        self.limit.store(used.saturating_add(range.end.saturating_sub(range.start)), Release);
    }

    /// How many IVs are left in the range.
    pub fn remaining(&self) -> u64 {
        self.limit.load(Relaxed).saturating_sub(self.used.read())
    }

    /// Takes the next IV. Only the SA's worker may call this.
    #[inline(always)]
    pub(super) fn take(&self) -> Option<u64> {
        let used = self.used.read();
        if used >= self.limit.load(Acquire) {
            return None;
        }
        self.used.add(1);
        Some(self.offset.load(Relaxed).wrapping_add(used))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn count() -> impl Strategy<Value = u64> {
        let near = |number: u64| number - 67..number + 67;
        prop_oneof![0..67_u64, near(MAX_RANDOM_IVS), near(1 << 41), near(FIRST_RANDOM_IV)]
    }

    fn random_bits() -> impl Strategy<Value = u32> {
        prop_oneof![0..3_u32, 1022..1027_u32, any::<u32>()]
    }

    proptest! {
        /// The IV of version 0.6.0 is the packet count.
        #[test]
        fn packets_of_a_key_have_different_ivs_in_this_version_and_in_0_6_0(
            counts in [count(), count()],
            random in [random_bits(), random_bits()],
        ) {
            prop_assume!(counts[0] != counts[1]);
            let [iv, other] = [0, 1].map(|index| IvPrefix::new(random[index]).iv(counts[index]));
            prop_assert_eq!(iv.is_some(), counts[0] < FIRST_RANDOM_IV);
            prop_assert!(iv.is_none() || iv != other);
            prop_assert!(iv != Some(counts[1]) || counts[1] >= FIRST_RANDOM_IV);
        }
    }

    #[test]
    fn counter_uses_only_its_ranges() {
        let counter = IvCounter::new(5);
        assert_eq!(counter.take(), Some(5));
        counter.continue_with(67..69);
        assert_eq!([(); 3].map(|()| counter.take()), [Some(67), Some(68), None]);
        counter.continue_with(257..260);
        assert_eq!((counter.take(), counter.remaining()), (Some(257), 2));
    }
}
