//! IP addresses as table keys, and the peer, neighbour and VNI maps of the table snapshot.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use dataplane::ids::{MacAddr, PortId, SegmentId, Vni};
use dataplane::wire::checksum::Sum;

use crate::exact;

/// An IP address as two words in the machine's byte order; an IPv4 address is mapped (RFC 4291,
/// 2.5.5.2).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Address {
    high: u64,
    low: u64,
}

impl Address {
    /// The unspecified address, which no host has.
    pub const UNSPECIFIED: Self = Self { high: 0, low: 0 };

    /// The IPv4 address of these octets.
    #[inline(always)]
    pub const fn v4(octets: [u8; 4]) -> Self {
        Self { high: 0, low: 0xffff_0000_0000 | u32::from_be_bytes(octets) as u64 }
    }

    /// The IPv6 address of these octets.
    #[inline(always)]
    pub const fn v6(octets: [u8; 16]) -> Self {
        let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p] = octets;
        let (high, low) = ([a, b, c, d, e, f, g, h], [i, j, k, l, m, n, o, p]);
        Self { high: u64::from_be_bytes(high), low: u64::from_be_bytes(low) }
    }

    /// The octets of an IPv4 address.
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "an IPv4 address has 32 bits")]
    pub const fn to_v4(self) -> [u8; 4] {
        (self.low as u32).to_be_bytes()
    }

    /// The octets of an IPv6 address.
    #[inline(always)]
    pub const fn to_v6(self) -> [u8; 16] {
        let [high, low] = self.to_words();
        ((high as u128) << 64 | low as u128).to_be_bytes()
    }

    /// The address as two words, the upper one first.
    #[inline(always)]
    pub const fn to_words(self) -> [u64; 2] {
        [self.high, self.low]
    }

    /// The inverse of [`Address::to_words`].
    #[inline(always)]
    pub const fn from_words([high, low]: [u64; 2]) -> Self {
        Self { high, low }
    }

    /// Its part in an internet checksum. What an IPv4 address has in front of it counts as nothing there: all ones.
    #[inline(always)]
    pub const fn sum(self) -> Sum {
        Sum::quad(self.high).combine(Sum::quad(self.low))
    }

    /// Whether it is an IPv4 address.
    #[inline(always)]
    pub const fn is_v4(self) -> bool {
        self.high == 0 && self.low >> 32 == 0xffff
    }

    #[inline(always)]
    const fn mix(self, seed: u64) -> u64 {
        (self.high.wrapping_mul(seed) ^ self.low).wrapping_mul(seed)
    }
}

impl From<IpAddr> for Address {
    fn from(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => Self::v4(address.octets()),
            IpAddr::V6(address) => Self::v6(address.octets()),
        }
    }
}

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
        Self::mix(self, seed)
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
    /// The address in it.
    pub address: Address,
}

impl exact::Key for Neighbor {
    const VACANT: Self = Self { segment: SegmentId::NONE, address: Address::UNSPECIFIED };

    #[inline(always)]
    fn mix(self, seed: u64) -> u64 {
        let segment = u64::from(self.segment.0) << 32;
        Address { high: self.address.high ^ segment, ..self.address }.mix(seed)
    }
}

impl exact::Value for MacAddr {
    const VACANT: Self = Self([0; 6]);
}

/// The segment of each VXLAN network; `None` is nobody's.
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

/// Whether this is an address that a host has before it has one: a probe's or a DHCP client's.
#[inline(always)]
pub fn is_unspecified(address: Address) -> bool {
    address == Address::UNSPECIFIED || address == Address::v4(Ipv4Addr::UNSPECIFIED.octets())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn addresses_come_back() {
        for text in ["192.0.2.11", "2001:db8::1", "fe80::42:aff:fe00:941", "255.255.255.255"] {
            let address: IpAddr = text.parse().unwrap();
            assert_eq!(IpAddr::from(Address::from(address)), address);
        }
        assert!(is_unspecified("::".parse::<IpAddr>().unwrap().into()));
        assert!(is_unspecified("0.0.0.0".parse::<IpAddr>().unwrap().into()));
        assert!(!is_unspecified("10.0.0.0".parse::<IpAddr>().unwrap().into()));
    }

    fn neighbor(segment: u16, host: u32, v6: bool) -> Neighbor {
        let v4 = Ipv4Addr::from(0x0a00_0000 + host);
        let v6_address = Ipv6Addr::from(0xfd00_0009_u128 << 96 | u128::from(host) << 64 | 1);
        let address = if v6 { v6_address.into() } else { IpAddr::V4(v4) };
        Neighbor { segment: SegmentId(segment), address: address.into() }
    }

    proptest! {
        #[test]
        fn neighbors_agree_with_a_map(
            steps in prop::collection::vec(
                (1u16..4, 0u32..257, any::<bool>(), any::<bool>(), 0u64..9), 0..1000)
        ) {
            let mut neighbors = Neighbors::new(0x1234_5678_9abc_def1);
            let mut model = HashMap::new();
            for (segment, host, v6, insert, mac) in steps {
                let (key, mac) = (neighbor(segment, host, v6), MacAddr::from_u64(mac));
                if insert {
                    neighbors.insert(key, mac);
                    model.insert(key, mac);
                } else {
                    prop_assert_eq!(neighbors.remove(key), model.remove(&key));
                }
            }
            prop_assert_eq!(neighbors.len(), model.len());
            let all: HashMap<_, _> = neighbors.iter().collect();
            prop_assert_eq!(all, model);
        }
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
    fn networks_are_found_by_their_identifier() {
        let mut vnis = Vnis::new(0x9e37_79b9_7f4a_7c15);
        for number in 0..2000u16 {
            vnis.insert(Vni::new(4096 + u32::from(number)), SegmentId(number + 1));
        }
        assert_eq!(vnis.find(Vni::new(4096 + 67)), Some(SegmentId(68)));
        assert_eq!(vnis.find(Vni::new(67)), None);
    }
}
