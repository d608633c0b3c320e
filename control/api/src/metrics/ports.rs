//! Port counters for the metrics: one series per port, or one per network if there are too many
//! ports.

use std::collections::{BTreeMap, HashSet};
use std::mem;
use std::sync::Arc;

use dataplane::counters::PortCounters;
use model::objects::Model;
use switch::plane::{CountersByWorker, Device, Port, PortOwner};

use super::snapshot::MAX_OBJECTS_PER_KIND;
use crate::show::counters::{Counts, port_counts_of, sum_counters};
use crate::show::ports::network_names;

#[derive(Debug, Default)]
pub(super) struct Row {
    /// The port's name; empty if the row is a network's total.
    pub(super) port: String,
    /// The port's network, or all networks of an uplink.
    pub(super) network: String,
    /// The number of ports in this row that forward frames: 0 or 1, unless the row is a network's
    /// total.
    pub(super) ports_up: usize,
    pub(super) counts: Counts,
}

/// The port counters summed by network. The sums are monotonic, because they retain the counts of
/// removed ports.
#[derive(Debug, Default)]
pub(super) struct NetworkTotals(BTreeMap<String, NetworkTotal>);

#[derive(Debug, Default)]
struct NetworkTotal {
    removed_ports: Arc<PortCounters>,
    /// The ports that existed at the last scrape.
    ports: Vec<CountersByWorker>,
    ports_up: usize,
}

/// Reads the counters of all ports. Once there have been more than `MAX_OBJECTS_PER_KIND` ports,
/// the counters are always summed by network, so that the set of series is stable.
pub(super) fn port_rows<'p>(
    sums: &mut Option<NetworkTotals>,
    model: &Model,
    ports: impl Iterator<Item = &'p Port> + Clone,
) -> Vec<Row> {
    if sums.is_none() && ports.clone().nth(MAX_OBJECTS_PER_KIND).is_none() {
        let port_row = |port: &Port| Row {
            port: port.label(model),
            network: network_names(port.owner(), model),
            ports_up: is_forwarding(port).into(),
            counts: port_counts(port),
        };
        return ports.map(port_row).collect();
    }
    let ports = ports.map(|port| {
        (network_names(port.owner(), model), is_forwarding(port), port.counters.clone())
    });
    sums.get_or_insert_default().update(ports)
}

/// A port's counters. The underlay always reports XDP counters, even without AF_XDP, because its
/// I/O backend can change.
fn port_counts(port: &Port) -> Counts {
    let mut counts = port_counts_of(port);
    if matches!(port.owner(), PortOwner::Underlay(_)) {
        counts.xdp.get_or_insert_default();
        counts.af_xdp.get_or_insert_default();
    }
    counts
}

impl NetworkTotals {
    fn update(
        &mut self,
        ports: impl Iterator<Item = (String, bool, CountersByWorker)>,
    ) -> Vec<Row> {
        let old_sums = self.0.values_mut().map(|sum| {
            sum.ports_up = 0;
            (Arc::clone(&sum.removed_ports), mem::take(&mut sum.ports))
        });
        let old_sums: Vec<_> = old_sums.collect();
        let mut live_counters = HashSet::new();
        for (network, is_served, counters) in ports {
            live_counters.extend(counters.first().map(Arc::as_ptr));
            let sum = self.0.entry(network).or_default();
            sum.ports_up += usize::from(is_served);
            sum.ports.push(counters);
        }
        let port_exists = |port: &CountersByWorker| {
            port.first().is_some_and(|first| live_counters.contains(&Arc::as_ptr(first)))
        };
        for (sum, ports) in old_sums {
            for port in ports.iter().filter(|port| !port_exists(port)) {
                port.iter().for_each(|counters| sum.absorb(counters));
            }
        }
        self.0.retain(|_, sum| !sum.ports.is_empty());
        let total_row = |(network, sum): (&String, &NetworkTotal)| {
            let all_counters = sum.ports.iter().flatten().chain([&sum.removed_ports]);
            let counts = sum_counters(&all_counters.cloned().collect::<Vec<_>>());
            let port = String::new();
            let network = network.clone();
            Row { port, network, ports_up: sum.ports_up, counts }
        };
        self.0.iter().map(total_row).collect()
    }
}

fn is_forwarding(port: &Port) -> bool {
    !matches!(port.device, Device::Waiting { .. })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_totals_retain_the_counts_of_removed_ports() {
        let port_counters = |packets: u64| {
            let counters: CountersByWorker = vec![Arc::default(), Arc::default()];
            counters.iter().for_each(|counters| counters.rx_packets.add(packets));
            counters
        };
        let (port1, port2, port3) = (port_counters(67), port_counters(257), port_counters(1));
        let mut sums = NetworkTotals::default();
        let mut scrape = |ports: &[(&str, &CountersByWorker)]| {
            let ports = ports.iter().map(|&(name, port)| (name.to_owned(), true, port.clone()));
            let rows = sums.update(ports);
            let summarize = |row: Row| (row.network, row.ports_up, row.counts.rx_packets);
            rows.into_iter().map(summarize).collect::<Vec<_>>()
        };
        let row =
            |network: &str, serving_ports, packets| (network.to_owned(), serving_ports, packets);
        assert_eq!(scrape(&[("a", &port1), ("b", &port2)]), [row("a", 1, 134), row("b", 1, 514)]);
        // Packets that a port receives between the last scrape and its removal still count towards
        // the total.
        port1[1].rx_packets.add(3);
        assert_eq!(scrape(&[("a", &port3), ("b", &port2)]), [row("a", 1, 139), row("b", 1, 514)]);
        assert_eq!(scrape(&[("a", &port3)]), [row("a", 1, 139)]);
    }
}
