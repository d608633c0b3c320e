//! The flows of a generated stream: their addresses and ports, and the order in which they send.

use std::net::IpAddr;

use dataplane::ids::MacAddr;

use crate::pipeline::traffic::Random;
#[doc(hidden)]
pub use crate::released::generator::flows::*;

/// Consecutive hosts: host `i` has the first host's MAC and IP address plus `i`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AddressRange {
    /// The first one's station address.
    pub mac: MacAddr,
    /// The first one's address.
    pub address: IpAddr,
    /// How many there are, at least one.
    pub count: u32,
    /// Whether all of them are behind the first one's station address, as behind a router.
    pub routed: bool,
}

impl AddressRange {
    /// A single one.
    pub const fn one(mac: MacAddr, address: IpAddr) -> Self {
        Self { mac, address, count: 1, routed: false }
    }

    /// The station address of one of them.
    #[inline(always)]
    pub(super) fn mac(&self, number: u32) -> MacAddr {
        if self.routed || number == 0 {
            return self.mac;
        }
        MacAddr::from_u64(self.mac.to_u64().wrapping_add(number.into()) & 0xffff_ffff_ffff)
    }
}

/// In which order flows send.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub enum Order {
    /// One after the other.
    #[default]
    RoundRobin,
    /// Each as likely as the others.
    Uniform,
    /// The k-th of them in proportion to k to the power of minus this: few send most.
    Zipf(f64),
}

/// Flows between two groups of stations.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Flows {
    /// Who sends.
    pub sources: AddressRange,
    /// Who is sent to.
    pub destinations: AddressRange,
    /// The port that all of them are for.
    pub port: u16,
    /// How many flows there are, at least one. They differ in stations and in source ports.
    pub count: u32,
    /// Who sends next.
    pub order: Order,
    /// Packets of a TCP connection, its SYN and FIN among them; then the flow goes on with a new one, from
    /// another port. None: one that is established goes on for ever.
    pub connection: Option<u32>,
}

/// The lowest source port, and how many there are from there on.
const PORTS: (u16, u32) = (1024, 64_512);

/// The addresses and source port of one packet.
#[derive(Clone, Copy, Debug)]
pub(super) struct FlowAddresses {
    /// Source and destination.
    pub(super) macs: [MacAddr; 2],
    /// How far both addresses are behind the first ones.
    pub(super) hosts: [u32; 2],
    pub(super) source_port: u16,
}

impl Flows {
    /// The ends of a flow in its `connection`-th connection. Flows of one source have different ports, as
    /// long as there are some.
    #[inline(always)]
    pub(super) fn ends(&self, flow: u32, connection: u32) -> FlowAddresses {
        let (source, of_source) = (flow % self.sources.count, flow / self.sources.count);
        let destination = flow.wrapping_add(of_source) % self.destinations.count;
        let each = self.count.div_ceil(self.sources.count);
        let port = of_source.wrapping_add(connection.wrapping_mul(each)) % PORTS.1;
        #[expect(clippy::cast_possible_truncation, reason = "below 64,512")]
        let source_port = PORTS.0 + port as u16;
        let macs = [self.sources.mac(source), self.destinations.mac(destination)];
        FlowAddresses { macs, hosts: [source, destination], source_port }
    }
}

/// Random choices that are precomputed and then cycled, so that every distribution has the same
/// cost per packet.
#[derive(Clone, Debug)]
pub(super) struct Samples {
    drawn: Vec<u32>,
    next: usize,
}

/// Minimum number of precomputed choices.
const MIN_SAMPLES: usize = 1 << 16;

impl Samples {
    /// Of `count` flows. Each is drawn some eight times on average before the draws repeat, but for those
    /// beyond two million.
    pub(super) fn of_flows(count: u32, order: Order, random: &mut Random) -> Self {
        let length = (8 * count as usize).clamp(MIN_SAMPLES, 1 << 24);
        let drawn = match order {
            Order::RoundRobin => (0..count).collect(),
            Order::Uniform => (0..length).map(|_| random.below(count)).collect(),
            Order::Zipf(exponent) => {
                let weights = (1..=count).map(|rank| f64::from(rank).powf(-exponent));
                weighted(weights, length, random)
            }
        };
        Self { drawn, next: 0 }
    }

    /// Of things with such weights, which are not all zero.
    pub(super) fn weighted(weights: impl Iterator<Item = f64>, random: &mut Random) -> Self {
        Self { drawn: weighted(weights, MIN_SAMPLES, random), next: 0 }
    }

    #[inline(always)]
    pub(super) fn next(&mut self) -> u32 {
        let draw = self.drawn[self.next];
        self.next += 1;
        if self.next == self.drawn.len() {
            self.next = 0;
        }
        draw
    }

    /// All draws, each as often as it comes.
    pub(super) fn all(&self) -> &[u32] {
        &self.drawn
    }
}

/// Finds each draw in the sums of the weights.
fn weighted(weights: impl Iterator<Item = f64>, length: usize, random: &mut Random) -> Vec<u32> {
    let sums: Vec<f64> = weights
        .scan(0.0, |sum, weight| {
            *sum += weight;
            Some(*sum)
        })
        .collect();
    let (total, last) = (sums.last().copied().unwrap_or(0.0), sums.len().saturating_sub(1));
    let draw = |_| {
        let at = f64::from(random.below(u32::MAX)) / f64::from(u32::MAX) * total;
        u32::try_from(sums.partition_point(|sum| *sum <= at).min(last)).unwrap_or(u32::MAX)
    };
    (0..length).map(draw).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::net::Ipv4Addr;

    use super::*;

    fn stations(count: u32) -> AddressRange {
        let address = Ipv4Addr::new(10, 0, 0, 1).into();
        AddressRange { count, ..AddressRange::one(MacAddr([2, 0, 0, 0, 0, 255]), address) }
    }

    fn flows(count: u32) -> Flows {
        let (sources, destinations) = (stations(67), stations(10));
        let order = Order::RoundRobin;
        Flows { sources, destinations, port: 9, count, order, connection: None }
    }

    #[test]
    fn flows_differ_and_reach_everybody() {
        let flows = flows(10_007);
        let all: Vec<FlowAddresses> = (0..flows.count).map(|flow| flows.ends(flow, 0)).collect();
        let distinct: HashSet<_> = all.iter().map(|ends| (ends.hosts, ends.source_port)).collect();
        assert_eq!(distinct.len(), 10_007);
        let reached: HashSet<_> = all.iter().map(|ends| ends.hosts[1]).collect();
        assert_eq!(reached.len(), 10);
        let macs: HashSet<_> = all.iter().map(|ends| ends.macs[0]).collect();
        assert_eq!(macs.len(), 67);
        assert!(macs.contains(&MacAddr([2, 0, 0, 0, 1, 0])), "carries go on to the next octet");
    }

    #[test]
    fn a_new_connection_has_a_port_that_no_flow_of_the_source_has() {
        let flows = flows(1009);
        let ports = |connection| {
            let of_one = (0..flows.count).step_by(67);
            of_one.map(|flow| flows.ends(flow, connection).source_port).collect::<HashSet<_>>()
        };
        assert!(ports(0).is_disjoint(&ports(1)));
    }

    #[test]
    fn few_flows_send_most_by_zipf_and_all_alike_by_chance() {
        let share_of_first_ten = |order| {
            let draws = Samples::of_flows(1009, order, &mut Random(67));
            let first = draws.all().iter().filter(|flow| **flow < 10).count();
            first as f64 / draws.all().len() as f64
        };
        assert!((0.005..0.015).contains(&share_of_first_ten(Order::Uniform)));
        // The sum of 1/k up to 10 by that up to 1009: 2.93 / 7.49.
        assert!((0.37..0.41).contains(&share_of_first_ten(Order::Zipf(1.0))));
        let mut draws = Samples::of_flows(3, Order::RoundRobin, &mut Random(67));
        assert_eq!([0; 7].map(|_| draws.next()), [0, 1, 2, 0, 1, 2, 0]);
    }
}
