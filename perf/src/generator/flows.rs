//! The flows of a generated stream: their addresses and ports, and the order in which they send.

use std::net::IpAddr;

use dataplane::ids::MacAddr;

use crate::pipeline::traffic::Random;

/// Consecutive hosts: host `i` has the first host's MAC and IP address plus `i`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AddressRange {
    /// The first host's MAC address.
    pub mac: MacAddr,
    /// The first host's IP address.
    pub address: IpAddr,
    /// The number of hosts, at least one.
    pub count: u32,
    /// Whether all hosts share the first one's MAC address, as behind a router.
    pub routed: bool,
}

impl AddressRange {
    /// A range of one host.
    pub const fn one(mac: MacAddr, address: IpAddr) -> Self {
        Self { mac, address, count: 1, routed: false }
    }

    #[inline(always)]
    pub(super) fn mac(&self, number: u32) -> MacAddr {
        if self.routed || number == 0 {
            return self.mac;
        }
        MacAddr::from_u64(self.mac.to_u64().wrapping_add(number.into()) & 0xffff_ffff_ffff)
    }

    /// The number of distinct MAC addresses.
    pub(super) fn mac_count(&self) -> u32 {
        if self.routed { 1 } else { self.count }
    }

    pub(super) fn has_mac(&self, mac: MacAddr) -> bool {
        mac.to_u64().wrapping_sub(self.mac.to_u64()) < self.mac_count().into()
    }

    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.offset_of(address).is_some()
    }

    /// The number of the host that has an address.
    pub(super) fn offset_of(&self, address: IpAddr) -> Option<u32> {
        let offset = match (self.address, address) {
            (IpAddr::V4(first), IpAddr::V4(other)) => {
                other.to_bits().wrapping_sub(first.to_bits()).into()
            }
            (IpAddr::V6(first), IpAddr::V6(other)) => other.to_bits().wrapping_sub(first.to_bits()),
            _ => return None,
        };
        u32::try_from(offset).ok().filter(|offset| *offset < self.count)
    }

    /// Whether the two ranges have a MAC address in common.
    pub fn shares_mac_with(&self, other: &Self) -> bool {
        self.has_mac(other.mac) || other.has_mac(self.mac)
    }
}

/// The order in which flows send.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub enum Order {
    /// Flows send in round-robin order.
    #[default]
    RoundRobin,
    /// Each packet's flow is chosen uniformly at random.
    Uniform,
    /// A Zipf distribution with this exponent: flow k sends in proportion to k^-exponent.
    Zipf(f64),
}

/// Flows between two ranges of hosts.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Flows {
    /// The sending hosts.
    pub sources: AddressRange,
    /// The receiving hosts.
    pub destinations: AddressRange,
    /// The destination port of all flows.
    pub port: u16,
    /// The number of flows, at least one. They differ in addresses and source ports.
    pub count: u32,
    /// The order in which flows send.
    pub order: Order,
    /// Packets per TCP connection, including SYN and FIN. The flow then opens a new connection from
    /// another port. `None` for one endless established connection.
    pub connection: Option<u32>,
}

/// The lowest source port, and the number of source ports.
const SOURCE_PORT_SPAN: (u16, u32) = (1024, 64_512);

#[derive(Clone, Copy, Debug)]
pub(super) struct FlowAddresses {
    pub(super) macs: [MacAddr; 2],
    /// The offsets of the source and destination from the first address of their ranges.
    pub(super) host_offsets: [u32; 2],
    pub(super) source_port: u16,
}

impl Flows {
    /// The most flows that certainly differ in their addresses or source ports.
    pub fn max_distinct(&self) -> u64 {
        u64::from(self.sources.count) * u64::from(SOURCE_PORT_SPAN.1)
    }

    /// The addresses and source port of `flow` for its connection number `connection`. Flows
    /// between two hosts get distinct ports, until the ports run out.
    #[inline(always)]
    pub(super) fn addresses_of(&self, flow: u32, connection: u32) -> FlowAddresses {
        let (source, index_in_source) = (flow % self.sources.count, flow / self.sources.count);
        // Consecutive flows pass through the larger range. After each pass, the smaller range is
        // shifted by one, so that all pairs of hosts occur.
        let (source, destination) = if self.sources.count >= self.destinations.count {
            (source, (source + index_in_source) % self.destinations.count)
        } else {
            let (destination, pass) =
                (flow % self.destinations.count, flow / self.destinations.count);
            ((destination + pass) % self.sources.count, destination)
        };
        let flows_per_source = self.count.div_ceil(self.sources.count);
        let port_offset = index_in_source.wrapping_add(connection.wrapping_mul(flows_per_source))
            % SOURCE_PORT_SPAN.1;
        #[expect(clippy::cast_possible_truncation, reason = "below 64,512")]
        let source_port = SOURCE_PORT_SPAN.0 + port_offset as u16;
        let macs = [self.sources.mac(source), self.destinations.mac(destination)];
        FlowAddresses { macs, host_offsets: [source, destination], source_port }
    }
}

/// Random choices that are precomputed and then cycled, so that every distribution has the same
/// cost per packet.
#[derive(Clone, Debug)]
pub(super) struct Samples {
    pub(super) values: Vec<u32>,
    next: usize,
}

const MIN_SAMPLES: usize = 1 << 16;

impl Samples {
    /// Precomputes the order in which `count` flows send. Each flow occurs about eight times per
    /// cycle, or less often above two million flows.
    pub(super) fn for_flows(count: u32, order: Order, random: &mut Random) -> Self {
        let length = (8 * count as usize).clamp(MIN_SAMPLES, 1 << 24);
        let values = match order {
            Order::RoundRobin => (0..count).collect(),
            Order::Uniform => shuffled(count, length, random),
            Order::Zipf(exponent) => {
                let weights = (1..=count).map(|rank| f64::from(rank).powf(-exponent));
                weighted(weights, length, random)
            }
        };
        Self { values, next: 0 }
    }

    /// Precomputes random indices, drawn in proportion to `weights`, which must not all be zero.
    pub(super) fn weighted(weights: impl Iterator<Item = f64>, random: &mut Random) -> Self {
        Self { values: weighted(weights, MIN_SAMPLES, random), next: 0 }
    }

    /// The samples that leave `remainder` when they are divided by `divisor`.
    pub(super) fn with_remainder(&self, remainder: u32, divisor: u32) -> Self {
        let values = self.values.iter().copied().filter(|value| value % divisor == remainder);
        Self { values: values.collect(), next: 0 }
    }

    #[inline(always)]
    pub(super) fn next(&mut self) -> u32 {
        let sample = self.values[self.next];
        self.next += 1;
        if self.next == self.values.len() {
            self.next = 0;
        }
        sample
    }
}

/// About `length` numbers in random order, in which all below `count` are equally frequent.
fn shuffled(count: u32, length: usize, random: &mut Random) -> Vec<u32> {
    let mut values: Vec<_> =
        (0..count).cycle().take(length.next_multiple_of(count as usize)).collect();
    for last in (1..u32::try_from(values.len()).unwrap_or(u32::MAX)).rev() {
        values.swap(last as usize, random.below(last + 1) as usize);
    }
    values
}

/// Draws indices by binary search in the cumulative weights.
fn weighted(weights: impl Iterator<Item = f64>, length: usize, random: &mut Random) -> Vec<u32> {
    let mut total = 0.0;
    let cumulative_weights = Vec::from_iter(weights.map(|weight| {
        total += weight;
        total
    }));
    let last_index = cumulative_weights.len().saturating_sub(1);
    let draw_index = |_| {
        let threshold = f64::from(random.below(u32::MAX)) / f64::from(u32::MAX) * total;
        u32::try_from(cumulative_weights.partition_point(|sum| *sum <= threshold).min(last_index))
            .unwrap_or(u32::MAX)
    };
    (0..length).map(draw_index).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::net::Ipv4Addr;

    use super::*;

    fn host_range(count: u32) -> AddressRange {
        let address = Ipv4Addr::new(10, 0, 0, 1).into();
        AddressRange { count, ..AddressRange::one(MacAddr([2, 0, 0, 0, 0, 255]), address) }
    }

    fn flows(count: u32) -> Flows {
        let (sources, destinations) = (host_range(67), host_range(10));
        let order = Order::RoundRobin;
        Flows { sources, destinations, port: 9, count, order, connection: None }
    }

    #[test]
    fn flows_are_distinct_and_cover_all_hosts() {
        let flows = flows(10_007);
        let tuples: Vec<FlowAddresses> =
            (0..flows.count).map(|flow| flows.addresses_of(flow, 0)).collect();
        let distinct_tuples: HashSet<_> = tuples
            .iter()
            .map(|addresses| (addresses.host_offsets, addresses.source_port))
            .collect();
        assert_eq!(distinct_tuples.len(), 10_007);
        let destinations: HashSet<_> =
            tuples.iter().map(|addresses| addresses.host_offsets[1]).collect();
        assert_eq!(destinations.len(), 10);
        let macs: HashSet<_> = tuples.iter().map(|addresses| addresses.macs[0]).collect();
        assert_eq!(macs.len(), 67);
        assert!(macs.contains(&MacAddr([2, 0, 0, 0, 1, 0])), "carries go on to the next octet");
    }

    #[test]
    fn flows_cover_both_ranges_exactly_and_then_all_pairs() {
        for (sources, destinations) in [(1, 100), (100, 1), (4, 4), (6, 4), (3, 67), (2, 8)] {
            let ranges = Flows {
                sources: host_range(sources),
                destinations: host_range(destinations),
                ..flows(1)
            };
            let pairs = |count| -> HashSet<_> {
                let flows = Flows { count, ..ranges };
                (0..count).map(|flow| flows.addresses_of(flow, 0).host_offsets).collect()
            };
            for (side, count) in [sources, destinations].into_iter().enumerate() {
                let hosts = pairs(sources.max(destinations)).into_iter().map(|pair| pair[side]);
                assert_eq!(hosts.collect::<HashSet<_>>(), (0..count).collect());
            }
            assert_eq!(pairs(sources * destinations).len(), (sources * destinations) as usize);
        }
    }

    #[test]
    fn uniform_order_includes_every_flow() {
        let samples = Samples::for_flows(100_003, Order::Uniform, &mut Random(67));
        assert_eq!(HashSet::<u32>::from_iter(samples.values).len(), 100_003);
    }

    #[test]
    fn new_connection_gets_an_unused_source_port() {
        let flows = flows(1009);
        let ports_of = |connection| {
            let port_of = |flow| flows.addresses_of(flow, connection).source_port;
            (0..flows.count).step_by(67).map(port_of).collect::<HashSet<_>>()
        };
        assert!(ports_of(0).is_disjoint(&ports_of(1)));
    }

    #[test]
    fn samples_follow_the_uniform_zipf_and_round_robin_orders() {
        let share_of_first_ten = |order| {
            let samples = Samples::for_flows(1009, order, &mut Random(67));
            let count = samples.values.iter().filter(|flow| **flow < 10).count();
            count as f64 / samples.values.len() as f64
        };
        assert!((0.005..0.015).contains(&share_of_first_ten(Order::Uniform)));
        // The ratio of the harmonic numbers H(10) / H(1009) is 2.93 / 7.49.
        assert!((0.37..0.41).contains(&share_of_first_ten(Order::Zipf(1.0))));
        let mut samples = Samples::for_flows(3, Order::RoundRobin, &mut Random(67));
        assert_eq!([0; 7].map(|_| samples.next()), [0, 1, 2, 0, 1, 2, 0]);
    }
}
