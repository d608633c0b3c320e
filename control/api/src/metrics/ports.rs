//! Port counters for the metrics: per port, or summed by network above the series limit.

use std::collections::{BTreeMap, HashSet};
use std::mem;
use std::sync::Arc;

use dataplane::counters::PortCounters;
use model::Model;
use switch::plane::{CountersByWorker, Device, Owner, Port};

use super::snapshot::MAX_OBJECTS_PER_KIND;
use crate::show::counters::{Counts, counts, of_port};
use crate::show::ports::networks;

/// A port, or all of a network.
#[derive(Debug, Default)]
pub(super) struct Row {
    /// The port's name; empty for all of the network.
    pub(super) port: String,
    /// Its network's name, or those of all that are plugged into it.
    pub(super) network: String,
    /// How many of them are served.
    pub(super) served: usize,
    /// What they have counted.
    pub(super) counts: Counts,
}

/// By network, what ports have counted. It never falls: what those had that are gone stays in it.
#[derive(Debug, Default)]
pub(super) struct Sums(BTreeMap<String, Sum>);

#[derive(Debug, Default)]
struct Sum {
    gone: Arc<PortCounters>,
    /// Those that there were when they were last looked at.
    ports: Vec<CountersByWorker>,
    served: usize,
}

/// Reads all ports. Once there were too many, they stay summed, so that series don't come and go.
pub(super) fn read<'p>(
    sums: &mut Option<Sums>,
    model: &Model,
    ports: impl Iterator<Item = &'p Port> + Clone,
) -> Vec<Row> {
    if sums.is_none() && ports.clone().nth(MAX_OBJECTS_PER_KIND).is_none() {
        let row = |port: &Port| Row {
            port: port.label(model),
            network: networks(&port.owner, model),
            served: is_served(port).into(),
            counts: series(port),
        };
        return ports.map(row).collect();
    }
    let ports =
        ports.map(|port| (networks(&port.owner, model), is_served(port), port.counters.clone()));
    sums.get_or_insert_default().follow(ports)
}

/// The underlay has the XDP series in every I/O mode, since it changes its mode at run time.
fn series(port: &Port) -> Counts {
    let mut counts = of_port(port);
    if matches!(port.owner, Owner::Underlay(_)) {
        counts.xdp.get_or_insert_default();
        counts.af_xdp.get_or_insert_default();
    }
    counts
}

impl Sums {
    fn follow(
        &mut self,
        ports: impl Iterator<Item = (String, bool, CountersByWorker)>,
    ) -> Vec<Row> {
        let before = self.0.values_mut().map(|sum| {
            sum.served = 0;
            (Arc::clone(&sum.gone), mem::take(&mut sum.ports))
        });
        let before: Vec<_> = before.collect();
        let mut there = HashSet::new();
        for (network, is_served, counters) in ports {
            there.extend(counters.first().map(Arc::as_ptr));
            let sum = self.0.entry(network).or_default();
            sum.served += usize::from(is_served);
            sum.ports.push(counters);
        }
        let is_there = |port: &CountersByWorker| {
            port.first().is_some_and(|first| there.contains(&Arc::as_ptr(first)))
        };
        for (sum, ports) in before {
            for port in ports.iter().filter(|port| !is_there(port)) {
                port.iter().for_each(|counters| sum.absorb(counters));
            }
        }
        self.0.retain(|_, sum| !sum.ports.is_empty());
        self.0.iter().map(|(network, sum)| sum.row(network)).collect()
    }
}

impl Sum {
    fn row(&self, network: &str) -> Row {
        let all = self.ports.iter().flatten().chain([&self.gone]).cloned().collect::<Vec<_>>();
        let (port, network) = (String::new(), network.to_owned());
        Row { port, network, served: self.served, counts: counts(&all) }
    }
}

fn is_served(port: &Port) -> bool {
    !matches!(port.device, Device::Waiting { .. })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_keep_what_ports_had_that_are_gone() {
        let port = |packets: u64| {
            let counters: CountersByWorker = vec![Arc::default(), Arc::default()];
            counters.iter().for_each(|counters| counters.rx_packets.add(packets));
            counters
        };
        let (one, other, third) = (port(67), port(257), port(1));
        let mut sums = Sums::default();
        let mut follow = |ports: &[(&str, &CountersByWorker)]| {
            let ports = ports.iter().map(|&(name, port)| (name.to_owned(), true, port.clone()));
            let rows = sums.follow(ports);
            let row = |row: Row| (row.network, row.served, row.counts.rx_packets);
            rows.into_iter().map(row).collect::<Vec<_>>()
        };
        let row = |network: &str, served, packets| (network.to_owned(), served, packets);
        assert_eq!(follow(&[("a", &one), ("b", &other)]), [row("a", 1, 134), row("b", 1, 514)]);
        // What was counted after the last look is not lost either.
        one[1].rx_packets.add(3);
        assert_eq!(follow(&[("a", &third), ("b", &other)]), [row("a", 1, 139), row("b", 1, 514)]);
        assert_eq!(follow(&[("a", &third)]), [row("a", 1, 139)]);
    }
}
