//! Sets of IP addresses.

use std::net::IpAddr;

use crate::packet::address::{Address, network_and_mask, to_bits};

/// A set of addresses as sorted ranges that neither touch nor overlap. IPv4 addresses are mapped
/// (RFC 4291, 2.5.5.2).
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Ranges(pub(super) Vec<(u128, u128)>);

const V4_MAPPED_RANGE: (u128, u128) = (0xffff_0000_0000, 0xffff_ffff_ffff);

impl Ranges {
    /// The union of prefixes, each given as an address and a length.
    pub fn new(prefixes: impl IntoIterator<Item = (IpAddr, u8)>) -> Self {
        let mut ranges: Vec<(u128, u128)> = Vec::new();
        for item in prefixes {
            let (first, mask) = network_and_mask(item);
            let last = first | !mask;
            if item.0.is_ipv6() && first < V4_MAPPED_RANGE.0 && last > V4_MAPPED_RANGE.1 {
                // A short IPv6 prefix must not match IPv4 addresses.
                ranges.extend([(first, V4_MAPPED_RANGE.0 - 1), (V4_MAPPED_RANGE.1 + 1, last)]);
            } else {
                ranges.push((first, last));
            }
        }
        ranges.sort_unstable();
        ranges.dedup_by(|(first, last), (_, previous_last)| {
            let is_adjacent = *first <= previous_last.saturating_add(1);
            if is_adjacent {
                *previous_last = (*previous_last).max(*last);
            }
            is_adjacent
        });
        Self(ranges)
    }

    /// Whether the set contains an address.
    pub fn contains(&self, address: Address) -> bool {
        let address_bits = to_bits(address);
        let index = self.0.partition_point(|(_, last)| *last < address_bits);
        self.0.get(index).is_some_and(|(first, _)| *first <= address_bits)
    }

    /// The set of these single addresses.
    pub fn of_addresses(addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        Self::new(addresses.into_iter().map(|ip| (ip, if ip.is_ipv4() { 32 } else { 128 })))
    }

    /// The addresses that are not in `other`.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let mut ranges = Vec::new();
        for &(first, last) in &self.0 {
            let mut next = Some(first);
            let holes = &other.0[other.0.partition_point(|hole| hole.1 < first)..];
            for hole in holes.iter().take_while(|hole| hole.0 <= last) {
                if let Some(start) = next.filter(|start| *start < hole.0) {
                    ranges.push((start, hole.0 - 1));
                }
                next = hole.1.checked_add(1);
            }
            if let Some(start) = next.filter(|start| *start <= last) {
                ranges.push((start, last));
            }
        }
        Self(ranges)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_difference_has_the_addresses_of_only_the_first_set(first: Vec<u8>, second: Vec<u8>) {
            let address = |host: &u8| IpAddr::from([10, 0, 0, *host]);
            let [a, b] = [&first, &second].map(|hosts| Ranges::of_addresses(hosts.iter().map(address)));
            let difference = a.without(&b);
            for host in 0..=u8::MAX {
                let is_expected = first.contains(&host) && !second.contains(&host);
                prop_assert_eq!(difference.contains(address(&host).into()), is_expected);
            }
        }
    }
}
