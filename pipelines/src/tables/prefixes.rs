//! Longest-prefix match (RFC 1812, 5.2.4.3), mainly for the next hops of external destinations.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use dataplane::ids::MacAddr;

use crate::packet::address::{self, Address};

/// The next hop's MAC address for external destinations; `None` where the host's kernel routes.
pub type NextHops = Prefixes<Option<MacAddr>>;

/// A longest-prefix-match table for IPv6 and IPv4.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prefixes<T>([Vec<LengthGroup<T>>; 2]);

/// The sorted prefixes of one length. Longer lengths come first.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LengthGroup<T> {
    mask: u128,
    values: Vec<(u128, T)>,
}

impl<T: Copy> Prefixes<T> {
    /// Builds the table from prefixes, each an address and a length in bits. For a repeated prefix,
    /// the last value wins.
    pub fn new(values: impl IntoIterator<Item = ((IpAddr, u8), T)>) -> Self {
        let key = |prefix: (IpAddr, u8)| {
            let (network, mask) = address::network_and_mask(prefix);
            (prefix.0.is_ipv4(), Reverse(mask), network)
        };
        let sorted: BTreeMap<_, _> =
            values.into_iter().map(|(prefix, value)| (key(prefix), value)).collect();
        let mut by_version = [Vec::<LengthGroup<T>>::new(), Vec::new()];
        for ((is_v4, Reverse(mask), network), value) in sorted {
            let length_groups = &mut by_version[usize::from(is_v4)];
            match length_groups.last_mut().filter(|length| length.mask == mask) {
                Some(length) => length.values.push((network, value)),
                None => length_groups.push(LengthGroup { mask, values: vec![(network, value)] }),
            }
        }
        Self(by_version)
    }

    /// The value of the longest prefix that contains `address`.
    #[inline]
    pub fn find(&self, address: Address) -> Option<T> {
        let bits = address::to_bits(address);
        let match_in_group = |LengthGroup { mask, values }: &LengthGroup<T>| {
            let index = values.binary_search_by_key(&(bits & mask), |(network, _)| *network);
            index.ok().map(|index| values[index].1)
        };
        self.0[usize::from(address.is_v4())].iter().find_map(match_in_group)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use ipnet::IpNet;
    use proptest::prelude::*;

    use super::*;

    /// Generates addresses that differ in few bits, so that prefixes nest.
    fn address() -> impl Strategy<Value = IpAddr> {
        (any::<bool>(), 0_u8..8, 0_u8..8).prop_map(|(is_v4, first, last)| match is_v4 {
            true => Ipv4Addr::new(first << 5, 0, 0, last).into(),
            false => Ipv6Addr::from_bits(u128::from(first) << 125 | u128::from(last)).into(),
        })
    }

    fn prefix() -> impl Strategy<Value = (IpAddr, u8)> {
        (address(), 0_usize..6).prop_map(|(address, length)| {
            let max_length = if address.is_ipv4() { 32 } else { 128 };
            (address, [0, 1, 2, 3, max_length - 1, max_length][length])
        })
    }

    proptest! {
        #[test]
        fn longest_prefix_wins(
            prefixes in prop::collection::vec(prefix(), 0..20), address in address()
        ) {
            let contains = |(_, (network, length)): &(usize, &(IpAddr, u8))| {
                IpNet::new_assert(*network, *length).contains(&address)
            };
            let matching = prefixes.iter().enumerate().filter(contains);
            let longest = matching.max_by_key(|(_, (_, length))| *length).map(|(number, _)| number);
            let numbered = (0..).zip(&prefixes).map(|(number, prefix)| (*prefix, number));
            prop_assert_eq!(Prefixes::new(numbered).find(address.into()), longest);
        }
    }
}
