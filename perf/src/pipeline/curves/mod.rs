//! Cost curves: how cost grows with idle ports, learned MACs and VTEPs, and what one change to
//! large tables costs.

mod busy;
pub mod changes;
pub mod macs;
pub mod ports;
pub mod vteps;

use std::fmt;

use dataplane::columns;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{Error, measure};
use crate::document::MIN_CPU_SHARE;
use crate::spread::Repeats;

/// The results of all cost curves.
#[derive(Clone, PartialEq, Debug)]
pub struct Curves {
    /// The worker's loop with one busy port among many.
    pub ports: Vec<ports::Point>,
    /// The learned FDB, filled to its nominal size.
    pub macs: Vec<macs::Point>,
    /// One change to tables with many endpoints.
    pub changes: Vec<changes::Point>,
    /// Tables with many VTEPs.
    pub vteps: Vec<vteps::Point>,
}

const REPEATS: usize = 5;

/// Measures all points, which takes a few seconds. Workers are pinned to the first core, and the calling
/// thread, which publishes changes, to the second.
pub fn draw([core, other]: [usize; 2]) -> Result<Curves, Error> {
    raise_descriptor_limit()?;
    measure::pin(other)?;
    Ok(Curves {
        ports: ports::measure(core)?,
        macs: macs::measure()?,
        changes: changes::measure(core)?,
        vteps: vteps::measure()?,
    })
}

impl Curves {
    /// Whether the busy worker had its core.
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

/// Runs a measurement [`REPEATS`] times.
fn repeated(mut measure: impl FnMut() -> Result<f64, Error>) -> Result<Repeats, Error> {
    let values = (0..REPEATS).map(|_| measure()).collect::<Result<Vec<_>, _>>()?;
    Repeats::of(values).ok_or(Error::NoRepeats)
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
