//! Cost curves: how cost grows with idle ports, learned MACs and VTEPs, and what one change to
//! large tables costs.

mod busy;
pub mod changes;
pub mod macs;
pub mod ports;
pub mod vteps;

use std::fmt;
use std::time::Instant;

use dataplane::columns;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::traffic::Random;
use super::{Error, measure};
use crate::document::MIN_CPU_SHARE;
use crate::spread::Repeats;

/// The results of all cost curves.
#[derive(Clone, PartialEq, Debug)]
pub struct Curves {
    /// The cost per packet against the number of idle ports.
    pub ports: Vec<ports::Point>,
    /// The cost of FDB operations against the number of learned MAC addresses.
    pub macs: Vec<macs::Point>,
    /// The cost of adding one endpoint against the number of endpoints.
    pub changes: Vec<changes::Point>,
    /// The cost of lookups and changes against the number of VTEPs.
    pub vteps: Vec<vteps::Point>,
}

const REPEATS: usize = 5;
/// The number of packets, and of table lookups, in one repeat of a measurement.
const PACKET_COUNT: u64 = 1 << 19;
const LOOKUP_COUNT: u32 = 1 << 17;

/// Measures all points, which takes a few seconds. Workers are pinned to the first core, and the
/// calling thread, which publishes changes, to the second.
pub fn draw([core, publisher_core]: [usize; 2]) -> Result<Curves, Error> {
    raise_descriptor_limit()?;
    measure::pin(publisher_core)?;
    let ports =
        ports::PORT_COUNTS.iter().map(|&size| ports::measure_point(core, size, PACKET_COUNT));
    let macs = macs::MAC_COUNTS.iter().map(|&size| macs::measure_point(size, LOOKUP_COUNT));
    let changes = changes::ENDPOINT_COUNTS.iter().map(|&size| changes::measure_point(core, size));
    let vteps = vteps::VTEP_COUNTS.iter().map(|&size| vteps::measure_point(size, LOOKUP_COUNT));
    Ok(Curves {
        ports: ports.collect::<Result<_, _>>()?,
        macs: macs.collect::<Result<_, _>>()?,
        changes: changes.collect::<Result<_, _>>()?,
        vteps: vteps.collect::<Result<_, _>>()?,
    })
}

impl Curves {
    /// Whether the measured worker thread had its core to itself.
    pub fn undisturbed(&self) -> bool {
        self.ports.iter().all(|point| point.share.spread.median >= MIN_CPU_SHARE)
    }
}

/// Raises the descriptor limit, because a thousand ports exceed the usual soft limit.
fn raise_descriptor_limit() -> Result<(), Error> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .map_err(|error| Error::System { call: "setrlimit", source: error.into() })
}

/// The mean time of `count` calls of `operation` on a random endpoint below `size`, in nanoseconds.
fn time_per_endpoint(size: u32, count: u32, operation: impl Fn(u32)) -> Result<Repeats, Error> {
    let [times] = measure::measure_repeatedly(REPEATS, || {
        let (mut random, started) = (Random(0x5851_f42d_4c95_7f2d), Instant::now());
        for _ in 0..count {
            operation(random.below(size));
        }
        Ok([started.elapsed().as_secs_f64() * 1e9 / f64::from(count)])
    })?;
    Ok(times)
}

impl fmt::Display for Curves {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        columns::write_compact(f, ports::HEADINGS, self.ports.iter().map(ports::Point::cells))?;
        writeln!(f, "{}\n", ports::DESCRIPTION)?;
        columns::write_compact(f, macs::HEADINGS, self.macs.iter().map(macs::Point::cells))?;
        writeln!(f, "{}\n", macs::DESCRIPTION)?;
        let changes = self.changes.iter().map(changes::Point::cells);
        columns::write_compact(f, changes::HEADINGS, changes)?;
        writeln!(f, "{}\n", changes::DESCRIPTION)?;
        columns::write_compact(f, vteps::HEADINGS, self.vteps.iter().map(vteps::Point::cells))?;
        writeln!(f, "{}", vteps::DESCRIPTION)
    }
}
