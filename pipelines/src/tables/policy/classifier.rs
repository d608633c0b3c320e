//! Finds the first rule that matches a flow without scanning the list.
//!
//! Each of four dimensions (direction and protocol, source, destination, port) has a table of the
//! ranges between rule boundaries. Each range has a bit for each rule that matches in it. The first
//! bit set in all four ranges of a flow is its rule (Lakshman and Stiliadis, *High-speed
//! policy-based packet forwarding using efficient multi-dimensional range matching*, 1998).
//! Adjacent ranges differ in few bits, so bits are stored in chunks that ranges share; a chunk is
//! skipped if it is empty in any dimension.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

use super::{Direction, Flow, Ranges, Rule};
use crate::packet::address::to_bits;

pub(super) struct Classifier {
    pub(super) rules: Vec<Rule>,
    pub(super) rules_hash: u64,
    pub(super) hits: Box<[AtomicU64]>,
    /// Bitmaps of [`CHUNK_RULES`] rules each. The first one is empty.
    chunks: Vec<Chunk>,
    protocols: Dimension,
    sources: Dimension,
    destinations: Dimension,
    ports: Dimension,
}

/// Rules per chunk: one cache line of bits.
const CHUNK_RULES: usize = 512;
type Chunk = [u64; CHUNK_RULES / 64];

/// The lookup table for one match field: the start of each value range, and the indices of that
/// range's rule bitmaps.
#[derive(Debug, Default)]
struct Dimension {
    range_starts: Vec<u128>,
    chunk_indices: Vec<u32>,
}

/// The protocol number of non-IP frames, above all real ones.
const NON_IP: u128 = 256;
/// Added to the protocol number for [`Direction::Received`].
const INBOUND_OFFSET: u128 = 512;

impl Classifier {
    /// Compiles rules, which are matched in this order.
    pub(super) fn new(rules: Vec<Rule>) -> Self {
        let mut hasher = DefaultHasher::new();
        rules.hash(&mut hasher);
        let mut builder = DimensionBuilder::new(rules.len());
        let full_range = || vec![(0, u128::MAX)];
        let address_ranges =
            |ranges: &Option<Ranges>| ranges.as_ref().map_or_else(full_range, |set| set.0.clone());
        let port_ranges = |rule: &Rule| match &rule.ports {
            Some(ports) => vec![((*ports.start()).into(), (*ports.end()).into())],
            None => full_range(),
        };
        Self {
            protocols: builder.build(rules.iter().map(protocol_ranges)),
            sources: builder.build(rules.iter().map(|rule| address_ranges(&rule.from))),
            destinations: builder.build(rules.iter().map(|rule| address_ranges(&rule.to))),
            ports: builder.build(rules.iter().map(port_ranges)),
            chunks: builder.chunks,
            rules_hash: hasher.finish() >> 16,
            hits: rules.iter().map(|_| AtomicU64::new(0)).collect(),
            rules,
        }
    }

    /// Copies the hit counts from `previous`, if its rules differ from these only in their
    /// addresses.
    pub(super) fn count_on(&self, previous: &Self) {
        let without_addresses = |rule: &Rule| {
            let has_addresses = [&rule.from, &rule.to].map(Option::is_some);
            (rule.allows, rule.direction, rule.protocol, rule.ports.clone(), has_addresses)
        };
        if self.rules.iter().map(without_addresses).eq(previous.rules.iter().map(without_addresses))
        {
            for (count, previous) in self.hits.iter().zip(&previous.hits) {
                count.store(previous.load(Ordering::Relaxed), Ordering::Relaxed);
            }
        }
    }

    /// The index of the first rule that matches a flow, and that `accepts` confirms.
    pub(super) fn first_match(
        &self,
        flow: &Flow,
        mut accepts: impl FnMut(usize) -> bool,
    ) -> Option<usize> {
        let direction_offset =
            if flow.direction == Direction::Received { INBOUND_OFFSET } else { 0 };
        let chunk_lists = [
            self.protocols
                .chunks_for(flow.protocol.map_or(NON_IP, u128::from) + direction_offset)?,
            self.sources.chunks_for(to_bits(flow.source))?,
            self.destinations.chunks_for(to_bits(flow.destination.address))?,
            self.ports.chunks_for(flow.destination.port.into())?,
        ];
        (0..chunk_lists[0].len()).find_map(|chunk_index| {
            let [a, b, c, d] = chunk_lists.map(|row| row[chunk_index]);
            if a == 0 || b == 0 || c == 0 || d == 0 {
                return None;
            }
            let [a, b, c, d] = [a, b, c, d].map(|chunk| &self.chunks[chunk as usize]);
            for word in 0..a.len() {
                let mut bits = a[word] & b[word] & c[word] & d[word];
                while bits != 0 {
                    let index =
                        chunk_index * CHUNK_RULES + word * 64 + bits.trailing_zeros() as usize;
                    if accepts(index) {
                        return Some(index);
                    }
                    bits &= bits - 1;
                }
            }
            None
        })
    }
}

impl Dimension {
    /// The indices of the rule bitmaps for the range that contains `value`.
    fn chunks_for(&self, value: u128) -> Option<&[u32]> {
        let range = self.range_starts.partition_point(|start| *start <= value).checked_sub(1)?;
        let chunks_per_row = self.chunk_indices.len() / self.range_starts.len();
        self.chunk_indices.get(range * chunks_per_row..(range + 1) * chunks_per_row)
    }
}

/// The ranges of direction and protocol that a rule matches. A rule with addresses or ports matches
/// only IP.
fn protocol_ranges(rule: &Rule) -> Vec<(u128, u128)> {
    let needs_ip = rule.from.is_some() || rule.to.is_some() || rule.ports.is_some();
    let (first, last) = match rule.protocol {
        Some(protocol) => (protocol.into(), protocol.into()),
        None if needs_ip => (0, NON_IP - 1),
        None => (0, NON_IP),
    };
    let sent = (first, last);
    let received = (first + INBOUND_OFFSET, last + INBOUND_OFFSET);
    match rule.direction {
        None => vec![sent, received],
        Some(Direction::Sent) => vec![sent],
        Some(Direction::Received) => vec![received],
    }
}

struct DimensionBuilder {
    chunks: Vec<Chunk>,
    chunk_indices: HashMap<Chunk, u32>,
    /// The number of bitmap chunks that hold one bit per rule.
    chunks_per_row: usize,
}

impl DimensionBuilder {
    fn new(rules: usize) -> Self {
        let empty = Chunk::default();
        let chunks_per_row = rules.div_ceil(CHUNK_RULES);
        Self { chunks: vec![empty], chunk_indices: [(empty, 0)].into(), chunks_per_row }
    }

    /// Builds one dimension from each rule's ranges, which must neither touch nor overlap.
    fn build(&mut self, rules: impl Iterator<Item = Vec<(u128, u128)>>) -> Dimension {
        let mut boundaries = Vec::new();
        for (rule, ranges) in rules.enumerate() {
            let bounds =
                ranges.into_iter().flat_map(|(first, last)| [Some(first), last.checked_add(1)]);
            boundaries.extend(bounds.flatten().map(|edge| (edge, rule)));
        }
        boundaries.sort_unstable();
        let mut bits = vec![Chunk::default(); self.chunks_per_row];
        let mut row = vec![0; self.chunks_per_row];
        let mut table = Dimension { range_starts: vec![0], chunk_indices: Vec::new() };
        for edges in boundaries.chunk_by(|item, next| item.0 == next.0) {
            let start = edges[0].0;
            if start > 0 {
                table.chunk_indices.extend_from_slice(&row);
                table.range_starts.push(start);
            }
            // Each range boundary toggles its rule's bit.
            for (_, rule) in edges {
                bits[rule / CHUNK_RULES][rule % CHUNK_RULES / 64] ^= 1 << (rule % 64);
            }
            let mut changed_chunks: Vec<_> =
                edges.iter().map(|(_, rule)| rule / CHUNK_RULES).collect();
            changed_chunks.dedup();
            changed_chunks.into_iter().for_each(|index| row[index] = self.chunk_index(bits[index]));
        }
        table.chunk_indices.extend_from_slice(&row);
        table
    }

    fn chunk_index(&mut self, chunk: Chunk) -> u32 {
        *self.chunk_indices.entry(chunk).or_insert_with(|| {
            self.chunks.push(chunk);
            // The conversion cannot fail: there are at most four bitmaps per address or port range
            // of a rule.
            u32::try_from(self.chunks.len() - 1).unwrap_or(0)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use ipnet::IpNet;
    use proptest::prelude::*;

    use std::net::IpAddr;

    use dataplane::wire::protocol;

    use super::*;
    use crate::packet::address::{Address, Socket};
    use crate::packet::rewrite::Ends;
    use crate::tables::policy::Rules;

    /// Generates addresses from a small set, so that rules overlap.
    fn address() -> impl Strategy<Value = IpAddr> {
        prop_oneof![
            (0u8..4, 0u8..4).prop_map(|(a, b)| Ipv4Addr::new(10, 0, a, b).into()),
            (0u16..4, 0u16..4).prop_map(|(a, b)| Ipv6Addr::new(0xfd00, a, 0, 0, 0, 0, 0, b).into()),
        ]
    }

    fn prefix_list() -> impl Strategy<Value = Option<Vec<(IpAddr, u8)>>> {
        let length = prop_oneof![Just(0u8), Just(22), Just(24), Just(31), Just(32)];
        let prefix = (address(), length).prop_map(|(address, length)| {
            (address, if address.is_ipv4() { length } else { length * 4 })
        });
        prop::option::of(prop::collection::vec(prefix, 0..3))
    }

    type TestRule = (Rule, [Option<Vec<(IpAddr, u8)>>; 2]);

    fn rule() -> impl Strategy<Value = TestRule> {
        let direction = prop::option::of(direction());
        let ports = prop::option::of((0u16..6, 0u16..6).prop_map(|(a, b)| a.min(b)..=a.max(b)));
        let fields = (any::<bool>(), direction, prop::option::of(0u8..3), ports);
        (fields, [prefix_list(), prefix_list()]).prop_map(
            |((allows, direction, protocol, ports), prefixes)| {
                let [from, to] = prefixes.clone().map(|prefixes| prefixes.map(Ranges::new));
                (Rule { allows, direction, protocol, from, to, ports }, prefixes)
            },
        )
    }

    fn direction() -> impl Strategy<Value = Direction> {
        prop_oneof![Just(Direction::Sent), Just(Direction::Received)]
    }

    fn flow() -> impl Strategy<Value = Flow> {
        let ip = (direction(), 0u8..3, address(), address(), 0u16..6);
        let ip = ip.prop_map(|(direction, protocol, source, address, port)| {
            let destination = Socket { address: address.into(), port };
            Flow { direction, protocol: Some(protocol), source: source.into(), destination }
        });
        prop_oneof![9 => ip, 1 => direction().prop_map(Flow::foreign)]
    }

    fn rule_matches((rule, [from, to]): &TestRule, flow: &Flow) -> bool {
        let contains = |prefixes: &Option<Vec<(IpAddr, u8)>>, address: Address| {
            let has_address =
                |&(ip, length): &_| IpNet::new_assert(ip, length).contains(&IpAddr::from(address));
            prefixes.as_ref().is_none_or(|prefixes| prefixes.iter().any(has_address))
        };
        let needs_ip = rule.from.is_some() || rule.to.is_some() || rule.ports.is_some();
        rule.direction.is_none_or(|direction| direction == flow.direction)
            && rule.protocol.is_none_or(|protocol| Some(protocol) == flow.protocol)
            && (flow.protocol.is_some() || !needs_ip)
            && contains(from, flow.source)
            && contains(to, flow.destination.address)
            && rule.ports.as_ref().is_none_or(|ports| ports.contains(&flow.destination.port))
    }

    proptest! {
        #[test]
        fn compiled_acl_agrees_with_a_linear_scan(
            test_rules in prop::collection::vec(rule(), 0..67),
            flows in prop::collection::vec(flow(), 67),
            unmatched_count in prop_oneof![Just(0usize), Just(509), Just(1_030)],
        ) {
            // Prepend rules that never match, so that the real rules lie beyond the first bitmap
            // chunk.
            let unmatched = Rule {
                allows: false, direction: None, protocol: Some(67), from: None, to: None, ports: None,
            };
            let rules = (0..unmatched_count).map(|_| unmatched.clone());
            let rules = Rules::new(rules.chain(test_rules.iter().map(|(rule, _)| rule.clone())).collect());
            for flow in flows {
                let first_match = test_rules.iter().position(|test_rule| rule_matches(test_rule, &flow));
                let first_match = first_match.map(|first| first + unmatched_count);
                prop_assert_eq!(rules.judge(&flow).map(|(index, _)| index as usize), first_match, "{:?}", flow);
            }
        }
    }

    #[test]
    fn ten_thousand_rules_take_little_memory() {
        let rules = (0..10_000u32).map(|number| Rule {
            allows: number % 2 == 0,
            direction: None,
            protocol: Some(protocol::TCP),
            from: None,
            to: Some(Ranges::new([(Ipv4Addr::from_bits(0x0a00_0000 + 2 * number).into(), 32)])),
            ports: Some(80..=443),
        });
        let rules = Rules::new(rules.collect());
        let destination = Socket { address: Address::v4([10, 0, 19, 136]), port: 80 };
        let ends = Ends { source: destination, destination };
        let flow = Flow::new(Direction::Sent, protocol::TCP, &ends);
        assert_eq!(rules.judge(&flow), Some((2_500, true)));
        assert_eq!(rules.iter().nth(2_500).unwrap().1, 1);
        let rules = Classifier::new(rules.iter().map(|(rule, _)| rule.clone()).collect());
        let dimensions = [&rules.protocols, &rules.sources, &rules.destinations, &rules.ports];
        let sizes = dimensions.map(|dim| 16 * dim.range_starts.len() + 4 * dim.chunk_indices.len());
        let bytes = sizes.iter().sum::<usize>() + rules.chunks.len() * size_of::<Chunk>();
        assert!(bytes < 4 << 20, "{bytes} bytes");
    }
}
