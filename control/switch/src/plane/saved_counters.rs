//! Carries port counters across a hot restart, so that an upgrade resets none of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::counters::{Counter, PortCounters};
use dataplane::ids::PortId;
use pipelines::drops::explanations;

use super::{Plane, Ports};

/// Counter values by port and counter name. Zero values are omitted.
pub(crate) type SavedCounters = BTreeMap<u16, BTreeMap<String, u64>>;

impl Plane {
    /// What all ports have counted so far, those of gateways and peers too.
    pub(crate) fn counted(&self, ports: &Ports) -> SavedCounters {
        let ports = ports.iter().map(|(port, one)| (port, &one.counters));
        let all = ports.chain(&self.gateways).chain(&self.tunnels);
        all.map(|(port, by_worker)| (port.0, sums(by_worker))).collect()
    }

    /// Counts on from there: as if one worker more had counted.
    pub(crate) fn count_on(&mut self, ports: &mut Ports, counted: &SavedCounters) {
        for (port, counts) in counted {
            let port = PortId(*port);
            let tunnels = self.tunnels.get_mut(&port);
            let found = ports.counters(port).or(self.gateways.get_mut(&port)).or(tunnels);
            if let Some(by_worker) = found {
                by_worker.push(restored(counts));
            }
        }
    }
}

fn sums(by_worker: &[Arc<PortCounters>]) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    for (name, counter) in by_worker.iter().flat_map(|counters| named(counters)) {
        if counter.read() > 0 {
            *sums.entry(name.to_owned()).or_default() += counter.read();
        }
    }
    sums
}

fn restored(counts: &BTreeMap<String, u64>) -> Arc<PortCounters> {
    let counters = Arc::<PortCounters>::default();
    for (name, counter) in named(&counters) {
        counter.set(counts.get(name).copied().unwrap_or(0));
    }
    counters
}

/// Each counter with its name, which is the same in all versions.
fn named(counters: &PortCounters) -> impl Iterator<Item = (&'static str, &Counter)> {
    let PortCounters {
        rx_packets, rx_bytes, tx_packets, tx_bytes, copies, segments, punted, ..
    } = counters;
    let own = [
        ("rx packets", rx_packets),
        ("rx bytes", rx_bytes),
        ("tx packets", tx_packets),
        ("tx bytes", tx_bytes),
        ("copies", copies),
        ("segments", segments),
        ("punted", punted),
    ];
    let drops = explanations().map(|one| (one.symbol, counters.drops.of(one.reason)));
    own.into_iter().chain(drops)
}

#[cfg(test)]
mod tests {
    use dataplane::drops::NO_MEMORY;

    use super::*;

    #[test]
    fn what_workers_have_counted_is_counted_on() {
        let workers: Vec<Arc<PortCounters>> = (0..3).map(|_| Arc::default()).collect();
        for counters in &workers {
            counters.rx_packets.add(67);
            counters.drops.of(NO_MEMORY).add(1);
        }
        let counts = sums(&workers);
        assert_eq!(counts.len(), 2, "{counts:?}");
        let restored = restored(&counts);
        assert_eq!((restored.rx_packets.read(), restored.drops.total()), (201, 3));
    }
}
