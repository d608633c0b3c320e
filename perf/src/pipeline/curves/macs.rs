//! Cost of the learned FDB against its size: memory, and the time to look up, refresh and sweep.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;

use dataplane::ids::PortId;
use dataplane::time::Tick;
use pipelines::tables::fdb::{self, Entry, Key, PortGeneration, Sweeper, Table};

use super::super::Error;
use super::super::measure::measure_repeatedly;
use super::super::workload::{SEGMENT, empty_fdb, learn, mac};
use super::{REPEATS, Repeats, time_per_endpoint};

/// The cost of an FDB that is filled to its nominal size.
#[derive(Clone, PartialEq, Debug)]
pub struct Point {
    /// The number of MAC addresses that the FDB was sized for.
    pub size: u32,
    /// The number of MAC addresses that were actually learned.
    pub macs: usize,
    /// Bytes of table memory per address.
    pub bytes_each: f64,
    /// Nanoseconds to find a random address, without a prefetch.
    pub lookup_ns: Repeats,
    /// Nanoseconds to relearn a random address whose entry is current.
    pub learn_ns: Repeats,
    /// Milliseconds to sweep the whole table when no entry has expired.
    pub sweep_ms: Repeats,
}

/// The curve's table name in reports.
pub(in crate::pipeline) const TITLE: &str = "learned addresses";

pub(super) const HEADINGS: [&str; 5] = ["MACs", "bytes each", "lookup ns", "learn ns", "sweep ms"];

pub(in crate::pipeline) const DESCRIPTION: &str = "\
    A learned FDB of the size recommended for its addresses. Random addresses, looked up one at a \
    time without the pipeline's prefetch.";

impl Point {
    pub(super) fn cells(&self) -> [String; 5] {
        [
            self.macs.to_string(),
            format!("{:.1}", self.bytes_each),
            self.lookup_ns.spread.to_string(),
            self.learn_ns.spread.to_string(),
            format!("{:.2}", self.sweep_ms.spread.median),
        ]
    }
}

pub(super) const MAC_COUNTS: [u32; 4] = [1000, 10_000, 100_000, 1_000_000];

pub(super) fn measure_point(size: u32, lookups: u32) -> Result<Point, Error> {
    let line_count = fdb::lines_for(size);
    let table = Arc::new(empty_fdb(line_count)?);
    learn(&table, size);
    let mac_count = table.len();
    let lookup_ns = time_per_endpoint(size, lookups, |endpoint| {
        black_box(Key::new(SEGMENT, mac(endpoint)).map(|key| is_learned(&table, key)));
    })?;
    let learn_ns = time_per_endpoint(size, lookups, |endpoint| {
        black_box(Key::new(SEGMENT, mac(endpoint)).map(|key| relearn(&table, endpoint, key)));
    })?;
    let [sweep_ms] = measure_repeatedly(REPEATS, || Ok([time_sweep(&table)]))?;
    let bytes_each = (line_count * 64) as f64 / mac_count.max(1) as f64;
    Ok(Point { size, macs: mac_count, bytes_each, lookup_ns, learn_ns, sweep_ms })
}

fn is_learned(table: &Table, key: Key) -> bool {
    table.lookup(key, Tick(0), 300).is_some()
}

fn relearn(table: &Table, endpoint: u32, key: Key) -> bool {
    let port = if endpoint.is_multiple_of(2) { PortId(0) } else { PortId(1) };
    let entry = Entry { port, generation: PortGeneration::FIRST };
    table.learn(key, entry, Tick(0), u32::MAX) == fdb::Learned::Known
}

fn time_sweep(table: &Arc<Table>) -> f64 {
    let mut sweeper = Sweeper::new(Arc::clone(table));
    let started = Instant::now();
    let expired_entries = sweeper.sweep(|row| row.seen.age(Tick(1)) <= 300);
    let seconds = started.elapsed().as_secs_f64();
    sweeper.recycle(expired_entries);
    seconds * 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fdb_benchmark_reports_memory_per_mac_within_the_limit() {
        let point = measure_point(257, 67).unwrap();
        assert!(point.macs > 250 && point.bytes_each < 64.0, "{point:?}");
        assert!(point.lookup_ns.spread.low > 0.0 && point.sweep_ms.spread.low > 0.0);
    }
}
