//! The static FDB of the table snapshot: the port of each configured endpoint's MAC address.

use dataplane::ids::PortId;

use crate::tables::exact;
use crate::tables::fdb::Key;

/// The port of each configured MAC address, in buckets of one cache line.
pub type StaticFdb = exact::Map<Key, PortId, 6>;

const _: () = assert!(StaticFdb::BUCKET == 64);

impl exact::Key for Key {
    const VACANT: Self = Self::NOBODY;

    /// Multiplication by an odd constant mixes upwards.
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

    fn key(segment: u16, station: u64) -> Key {
        Key::new(SegmentId(segment), MacAddr::from_u64(0x0242_0a00_0000 + station)).unwrap()
    }

    proptest! {
        #[test]
        fn agrees_with_a_map(
            steps in prop::collection::vec((1u16..4, 0u64..257, any::<bool>(), 0u16..9), 0..1000)
        ) {
            let mut stations = StaticFdb::new(0x1234_5678_9abc_def1);
            let mut model = HashMap::new();
            for (segment, station, insert, port) in steps {
                let key = key(segment, station);
                if insert {
                    stations.insert(key, PortId(port));
                    model.insert(key, PortId(port));
                } else {
                    prop_assert_eq!(stations.remove(key), model.remove(&key));
                }
            }
            prop_assert_eq!(stations.len(), model.len());
            prop_assert_eq!(stations.iter().count(), model.len());
            for segment in 1..4 {
                for station in 0..257 {
                    let key = key(segment, station);
                    prop_assert_eq!(stations.find(key), model.get(&key).copied());
                }
            }
        }
    }

    #[test]
    fn a_hundred_thousand_stations_stay_compact() {
        let mut stations = StaticFdb::new(0x9e37_79b9_7f4a_7c15);
        (0..100_000).for_each(|station| stations.insert(key(7, station), PortId(3)));
        assert_eq!(stations.len(), 100_000);
        assert_eq!(stations.bits(), 15, "21 bytes each");
        let mut changed = stations.clone();
        changed.insert(key(7, 100_001), PortId(4));
        assert_eq!(stations.find(key(7, 100_001)), None);
        assert_eq!(changed.find(key(7, 100_001)), Some(PortId(4)));
    }
}
