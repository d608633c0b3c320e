//! Cost of one change against the number of endpoints: building the new tables, and publishing them
//! to a busy worker.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dataplane::ids::PortId;
use pipelines::tables::{Port, Tables};

use super::super::Error;
use super::super::measure::measure_repeatedly;
use super::super::workload::{Network, SEGMENT, insert_mac};
use super::busy::BusyWorker;
use super::{REPEATS, Repeats};

/// The cost of adding one endpoint to tables of one size.
#[derive(Clone, PartialEq, Debug)]
pub struct Point {
    /// The number of configured endpoints.
    pub endpoints: u32,
    /// Microseconds to build the new tables.
    pub change_us: Repeats,
    /// Microseconds from publication until the worker uses the new tables.
    pub in_force_us: Repeats,
}

/// The curve's table name in reports.
pub(in crate::pipeline) const TITLE: &str = "changes";

pub(super) const HEADINGS: [&str; 3] = ["endpoints", "build µs", "publish µs"];

pub(in crate::pipeline) const DESCRIPTION: &str = "\
    Adding one endpoint: building its port, MAC and flood list entries, then publishing until a \
    busy worker uses the new tables. Beyond 50,000 endpoints, MACs share ports.";

impl Point {
    pub(super) fn cells(&self) -> [String; 3] {
        let Self { endpoints, change_us, in_force_us } = self;
        [endpoints.to_string(), change_us.spread.to_string(), in_force_us.spread.to_string()]
    }
}

pub(super) const ENDPOINT_COUNTS: [u32; 4] = [100, 1000, 10_000, 100_000];
const MAX_PORTS: u16 = 50_000;
/// A worker that has not picked up new tables within this time is stuck.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn measure_point(core: usize, endpoints: u32) -> Result<Point, Error> {
    let worker = BusyWorker::start(core, build_tables(endpoints), 0, u64::MAX)?;
    let mut last_endpoint = endpoints;
    let mut add_endpoint = || {
        last_endpoint += 1;
        let current_tables = worker.publication.current();
        let started = Instant::now();
        let tables = Arc::new(with_endpoint_added(&current_tables, last_endpoint));
        (started.elapsed(), tables)
    };
    let [change_us] = measure_repeatedly(REPEATS, || Ok([add_endpoint().0.as_secs_f64() * 1e6]))?;
    let [in_force_us] = measure_repeatedly(REPEATS, || {
        let (_, tables) = add_endpoint();
        let started = Instant::now();
        let generation = worker.publication.publish(tables);
        while !worker.publication.quiesced(generation) {
            if started.elapsed() > PUBLISH_TIMEOUT {
                return Err(Error::ThreadEnded);
            }
            std::thread::yield_now();
        }
        Ok([started.elapsed().as_secs_f64() * 1e6])
    })?;
    Ok(Point { endpoints, change_us, in_force_us })
}

fn build_tables(endpoints: u32) -> Tables {
    let ports = u16::try_from(endpoints).unwrap_or(u16::MAX).min(MAX_PORTS);
    let mut tables = Network::Endpoints(ports).tables();
    for endpoint in u32::from(ports)..endpoints {
        let port = PortId(u16::try_from(endpoint % u32::from(ports)).unwrap_or(0));
        insert_mac(&mut tables, endpoint, port);
    }
    tables
}

fn with_endpoint_added(tables: &Tables, endpoint: u32) -> Tables {
    let mut tables = tables.clone();
    let port = PortId(u16::try_from(endpoint).unwrap_or(u16::MAX).min(MAX_PORTS + 67));
    *tables.ports.row_mut(port.index()) = Port::default();
    insert_mac(&mut tables, endpoint, port);
    let segment = tables.segments.row_mut(SEGMENT.index());
    let members = Arc::make_mut(&mut segment.members);
    if let Err(index) = members.binary_search(&port) {
        members.insert(index, port);
    }
    tables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adding_an_endpoint_leaves_the_old_tables_unchanged() {
        let old_tables = build_tables(257);
        let new_tables = with_endpoint_added(&old_tables, 300);
        assert_eq!((old_tables.static_macs.len(), new_tables.static_macs.len()), (257, 258));
        let member_count = |tables: &Tables| tables.segment(SEGMENT).unwrap().members.len();
        assert_eq!((member_count(&old_tables), member_count(&new_tables)), (257, 258));
    }

    #[test]
    fn busy_worker_picks_up_published_tables() {
        let point = measure_point(0, 67).unwrap();
        assert!(point.change_us.spread.low > 0.0 && point.in_force_us.spread.low > 0.0);
    }
}
