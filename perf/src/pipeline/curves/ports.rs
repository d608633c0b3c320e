//! Per-packet cost on a busy port against the number of idle ports.

use super::super::Error;
use super::super::measure::measure_repeatedly;
use super::super::workload::Network;
use super::busy::BusyWorker;
use super::{REPEATS, Repeats};
use crate::document::MIN_CPU_SHARE;

/// The worker's cost at one number of ports.
#[derive(Clone, PartialEq, Debug)]
pub struct Point {
    /// The number of ports, of which one is busy.
    pub ports: u16,
    /// CPU cycles of the whole worker per packet, including the generator and the sink.
    pub clocks: Repeats,
    /// The worker's share of its core.
    pub share: Repeats,
}

/// The curve's table name in reports.
pub(in crate::pipeline) const TITLE: &str = "idle ports";

pub(super) const HEADINGS: [&str; 3] = ["ports", "cycles", "CPU share"];

pub(in crate::pipeline) const DESCRIPTION: &str = "\
    CPU cycles per packet of a worker's whole loop, generator and sink included, 32 packets at a \
    time. One port is busy; the idle ones are eventfds that the worker polls.";

impl Point {
    pub(super) fn cells(&self) -> [String; 3] {
        let share = self.share.spread.median;
        let disturbed_suffix = if share >= MIN_CPU_SHARE { "" } else { " DISTURBED" };
        let share = format!("{share:.3}{disturbed_suffix}");
        [self.ports.to_string(), self.clocks.spread.to_string(), share]
    }
}

pub(super) const PORT_COUNTS: [u16; 6] = [2, 10, 30, 100, 300, 1000];

pub(super) fn measure_point(core: usize, ports: u16, packets: u64) -> Result<Point, Error> {
    let [clocks, share] = measure_repeatedly(REPEATS, || {
        let tables = Network::Endpoints(ports).tables();
        let cost = BusyWorker::start(core, tables, ports - 2, packets)?.finish()?;
        Ok([cost.cycles / packets as f64, cost.cpu_share])
    })?;
    Ok(Point { ports, clocks, share })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_forwards_from_one_busy_port_among_many_idle_ports() {
        let point = measure_point(0, 67, 257).unwrap();
        assert!(point.ports == 67 && point.clocks.spread.low > 0.0);
    }
}
