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

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use dataplane::ids::{MacAddr, SegmentId};
    use proptest::prelude::*;

    use super::*;

    fn key(segment: u16, host: u64) -> Key {
        Key::new(SegmentId(segment), MacAddr::from_u64(0x0242_0a00_0000 + host)).unwrap()
    }

    proptest! {
        #[test]
        fn static_fdb_agrees_with_a_hash_map(
            steps in prop::collection::vec((1u16..4, 0u64..257, any::<bool>(), 0u16..9), 0..1000)
        ) {
            let mut fdb = StaticFdb::new(0x1234_5678_9abc_def1);
            let mut model = HashMap::new();
            for (segment, host, insert, port) in steps {
                let key = key(segment, host);
                if insert {
                    fdb.insert(key, PortId(port));
                    model.insert(key, PortId(port));
                } else {
                    prop_assert_eq!(fdb.remove(key), model.remove(&key));
                }
            }
            prop_assert_eq!(fdb.len(), model.len());
            prop_assert_eq!(fdb.iter().count(), model.len());
            for segment in 1..4 {
                for host in 0..257 {
                    let key = key(segment, host);
                    prop_assert_eq!(fdb.find(key), model.get(&key).copied());
                }
            }
        }
    }

    #[test]
    fn a_hundred_thousand_macs_stay_compact() {
        let mut fdb = StaticFdb::new(0x9e37_79b9_7f4a_7c15);
        (0..100_000).for_each(|host| fdb.insert(key(7, host), PortId(3)));
        assert_eq!(fdb.len(), 100_000);
        assert_eq!(fdb.bits(), 15, "21 bytes each");
        let mut changed = fdb.clone();
        changed.insert(key(7, 100_001), PortId(4));
        assert_eq!(fdb.find(key(7, 100_001)), None);
        assert_eq!(changed.find(key(7, 100_001)), Some(PortId(4)));
    }
}
