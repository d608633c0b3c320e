//! Carries port counters across a hot restart, so that an upgrade resets none of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::counters::{Counter, PortCounters};
use dataplane::ids::PortId;
use pipelines::drops::explanations;

use super::{Plane, Ports};

/// Counter values by port and counter name. Zero values are omitted.
pub(crate) type SavedCounters = BTreeMap<u16, BTreeMap<String, u64>>;

pub(crate) fn save(plane: &Plane, ports: &Ports) -> SavedCounters {
    let ports = ports.iter().map(|(id, port)| (id, &port.counters));
    let all_ports = ports.chain(plane.gateways.iter()).chain(plane.tunnels.iter());
    all_ports.map(|(port, by_worker)| (port.0, sum_by_name(by_worker))).collect()
}

/// Adds saved values to the ports' counters, as if an additional worker had counted them.
pub(crate) fn restore(plane: &mut Plane, ports: &mut Ports, saved: &SavedCounters) {
    for (port, counts) in saved {
        let port = PortId(*port);
        let tunnel_counters = plane.tunnels.get_mut(&port);
        let port_counters = ports.ports.get_mut(&port).map(|port| &mut port.counters);
        if let Some(by_worker) = port_counters.or(plane.gateways.get_mut(&port)).or(tunnel_counters)
        {
            by_worker.push(restore_counters(counts));
        }
    }
}

fn sum_by_name(by_worker: &[Arc<PortCounters>]) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    for (name, counter) in by_worker.iter().flat_map(|counters| named_counters(counters)) {
        if counter.read() > 0 {
            *sums.entry(name.to_owned()).or_default() += counter.read();
        }
    }
    sums
}

fn restore_counters(counts: &BTreeMap<String, u64>) -> Arc<PortCounters> {
    let counters = Arc::<PortCounters>::default();
    for (name, counter) in named_counters(&counters) {
        counter.set(counts.get(name).copied().unwrap_or(0));
    }
    counters
}

/// Each counter with its name, which is the same in all versions.
fn named_counters(counters: &PortCounters) -> impl Iterator<Item = (&'static str, &Counter)> {
    let PortCounters {
        rx_packets, rx_bytes, tx_packets, tx_bytes, copies, segments, punted, ..
    } = counters;
    let traffic = [
        ("rx packets", rx_packets),
        ("rx bytes", rx_bytes),
        ("tx packets", tx_packets),
        ("tx bytes", tx_bytes),
        ("copies", copies),
        ("segments", segments),
        ("punted", punted),
    ];
    let drops = explanations().map(|drop| (drop.symbol, counters.drops.of(drop.reason)));
    traffic.into_iter().chain(drops)
}

#[cfg(test)]
mod tests {
    use dataplane::drops::NO_MEMORY;

    use super::*;

    #[test]
    fn saved_counters_are_summed_over_workers_and_restored() {
        let workers: Vec<Arc<PortCounters>> = (0..3).map(|_| Arc::default()).collect();
        for counters in &workers {
            counters.rx_packets.add(67);
            counters.drops.of(NO_MEMORY).add(1);
        }
        let counts = sum_by_name(&workers);
        assert_eq!(counts.len(), 2, "{counts:?}");
        let new_counters = restore_counters(&counts);
        assert_eq!((new_counters.rx_packets.read(), new_counters.drops.total()), (201, 3));
    }
}
