//! The peer, neighbour and VNI maps of the table snapshot.

use std::net::{IpAddr, Ipv6Addr};

use dataplane::ids::{MacAddr, PortId, SegmentId, Vni};

use crate::packet::address::Address;
use crate::tables::exact;

impl From<Address> for IpAddr {
    fn from(Address { high, low }: Address) -> Self {
        let address = Ipv6Addr::from_bits(u128::from(high) << 64 | u128::from(low));
        address.to_ipv4_mapped().map_or(Self::V6(address), Self::V4)
    }
}

/// The tunnel port of each peer, by the address that its packets come from.
pub type Peers = exact::Map<Address, PortId, 7>;

const _: () = assert!(Peers::BUCKET == 128);

impl exact::Key for Address {
    const VACANT: Self = Self::UNSPECIFIED;

    #[inline(always)]
    fn mix(self, seed: u64) -> u64 {
        Self::seeded_hash(self, seed)
    }
}

/// The MAC address of each configured IP address.
pub type Neighbors = exact::Map<Neighbor, MacAddr, 4>;

const _: () = assert!(Neighbors::BUCKET == 128);

/// An IP address in a segment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Neighbor {
    /// The segment.
    pub segment: SegmentId,
    /// The IP address.
    pub address: Address,
}

impl exact::Key for Neighbor {
    const VACANT: Self = Self { segment: SegmentId::NONE, address: Address::UNSPECIFIED };

    #[inline(always)]
    fn mix(self, seed: u64) -> u64 {
        let segment = u64::from(self.segment.0) << 32;
        let [high, low] = self.address.to_words();
        Address::from_words([high ^ segment, low]).seeded_hash(seed)
    }

    #[inline(always)]
    fn resembles(self, other: Self) -> bool {
        self.address.low == other.address.low
    }
}

impl exact::Value for MacAddr {
    const VACANT: Self = Self([0; 6]);
}

/// The segment of each VNI. `None` marks a free slot.
pub type Vnis = exact::Map<Option<Vni>, SegmentId, 6>;

const _: () = assert!(Vnis::BUCKET == 64);

impl exact::Key for Option<Vni> {
    const VACANT: Self = None;

    #[inline(always)]
    fn mix(self, seed: u64) -> u64 {
        self.map_or(0, |vni| u64::from(vni.to_u32()) + 1).wrapping_mul(seed)
    }
}

impl exact::Value for SegmentId {
    const VACANT: Self = Self::NONE;
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;
    use crate::tables::fdb::Key;
    use crate::tables::static_fdb::StaticFdb;

    fn mac_key(segment: u16, host: u32) -> Key {
        Key::new(SegmentId(segment), MacAddr::from_u64(0x0242_0a00_0000 + u64::from(host))).unwrap()
    }

    fn neighbor(segment: u16, host: u32, v6: bool) -> Neighbor {
        let v4 = Ipv4Addr::from(0x0a00_0000 + host);
        let v6_address = Ipv6Addr::from(0xfd00_0009_u128 << 96 | u128::from(host) << 64 | 1);
        let address = if v6 { v6_address.into() } else { IpAddr::V4(v4) };
        Neighbor { segment: SegmentId(segment), address: address.into() }
    }

    /// Inserts the entries that have a value, removes the others, and compares the result with a
    /// hash map.
    fn check_against_hash_map<K, V, const WAYS: usize>(
        mut table: exact::Map<K, V, WAYS>,
        steps: Vec<(K, Option<V>)>,
    ) where
        K: exact::Key + std::hash::Hash,
        V: exact::Value + PartialEq,
    {
        let mut model = HashMap::new();
        for &(key, value) in &steps {
            if let Some(value) = value {
                table.insert(key, value);
                model.insert(key, value);
            } else {
                assert_eq!(table.remove(key), model.remove(&key));
            }
        }
        steps.iter().for_each(|(key, _)| assert_eq!(table.find(*key), model.get(key).copied()));
        assert_eq!([table.len(), table.iter().count()], [model.len(); 2]);
        assert_eq!(table.iter().collect::<HashMap<_, _>>(), model);
    }

    proptest! {
        #[test]
        fn neighbor_table_and_static_fdb_agree_with_hash_maps(
            steps in prop::collection::vec((1u16..4, 0u32..257, any::<bool>(), prop::option::of(0u16..9)), 0..1000)
        ) {
            let to_entries = |(segment, host, v6, value): (u16, u32, bool, Option<u16>)| {
                let mac = value.map(|value| MacAddr::from_u64(value.into()));
                ((neighbor(segment, host, v6), mac), (mac_key(segment, host), value.map(PortId)))
            };
            // Start by removing every possible key, so that keys which are never inserted are
            // checked too.
            let all_keys = (1..4).flat_map(|segment| (0..257).map(move |host| (segment, host, false, None)));
            let (neighbors, macs) = all_keys.chain(steps).map(to_entries).unzip();
            check_against_hash_map(Neighbors::new(0x1234_5678_9abc_def1), neighbors);
            check_against_hash_map(StaticFdb::new(0x1234_5678_9abc_def1), macs);
        }
    }

    #[test]
    fn static_fdb_stays_compact_with_a_hundred_thousand_macs() {
        let mut fdb = StaticFdb::new(0x9e37_79b9_7f4a_7c15);
        (0..100_000).for_each(|host| fdb.insert(mac_key(7, host), PortId(3)));
        assert_eq!((fdb.len(), fdb.bits()), (100_000, 15), "21 bytes each");
        let (mut copy, new_key) = (fdb.clone(), mac_key(7, 100_001));
        copy.insert(new_key, PortId(4));
        assert_eq!([fdb.find(new_key), copy.find(new_key)], [None, Some(PortId(4))]);
    }

    #[test]
    fn a_hundred_thousand_neighbors_of_both_families_stay_compact() {
        let mut neighbors = Neighbors::new(0x9e37_79b9_7f4a_7c15);
        for host in 0..100_000 {
            neighbors.insert(neighbor(7, host, false), MacAddr::from_u64(host.into()));
            neighbors.insert(neighbor(7, host, true), MacAddr::from_u64(host.into()));
        }
        assert_eq!(neighbors.len(), 200_000);
        assert_eq!(neighbors.bits(), 17, "84 bytes each");
        assert_eq!(neighbors.find(neighbor(8, 1, true)), None);
    }

    #[test]
    fn segments_are_found_by_vni() {
        let mut vnis = Vnis::new(0x9e37_79b9_7f4a_7c15);
        for number in 0..2000u16 {
            vnis.insert(Vni::new(4096 + u32::from(number)), SegmentId(number + 1));
        }
        assert_eq!(vnis.find(Vni::new(4096 + 67)), Some(SegmentId(68)));
        assert_eq!(vnis.find(Vni::new(67)), None);
    }
}
