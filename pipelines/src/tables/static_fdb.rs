//! The static FDB of the table snapshot: the port of each configured endpoint's MAC address.

use dataplane::ids::PortId;

use crate::tables::exact;
use crate::tables::fdb::Key;

/// The port of each configured MAC address, in buckets of one cache line.
pub type StaticFdb = exact::Map<Key, PortId, 6>;

const _: () = assert!(StaticFdb::BUCKET == 64);

impl exact::Key for Key {
    const VACANT: Self = Self::NONE;

    /// Multiplication mixes only towards the upper bits, so the upper half is folded down first.
    #[inline(always)]
    fn mix(self, seed: u64) -> u64 {
        (self.word() ^ self.word() >> 32).wrapping_mul(seed)
    }
}

impl exact::Value for PortId {
    const VACANT: Self = Self(0);
}
