//! The small-packet check of scenario `ports`: AF_XDP to AF_XDP through heddle's pipeline and
//! through a bare forwarder, on identically configured veths.

use std::path::Path;
use std::thread;
use std::time::Duration;

use super::checks::{Checks, Sample};
use super::host::Lab;
use super::network::Kind;
use super::report::{Row, Unit};
use super::{Error, RunningScenario};
use crate::generator::{Run, SendBackend};
use crate::lab::peers::{AttachedTester, BareForwarder, Connection, Heddle, Subject, Testbed};
use crate::pipeline::measure;
use crate::spread::Spread;

const CHECK: &str = "64 B packets, af_xdp to af_xdp, vs. a bare forwarder";
const REPEATS: usize = 5;
const TIME: Duration = Duration::from_millis(350);

/// Bytes of a frame, and how many are sent at a time.
const SIZE: u16 = 64;
const BURST: u64 = 64;

/// Measures both by turns, and notes the row. What is answered is left running.
///
/// # Errors
/// If it can't be built, heddle ends, or the lab is cancelled.
pub(super) fn compare(
    lab: &Lab,
    heddle: &Path,
    checks: &mut Checks,
) -> Result<RunningScenario, Error> {
    checks.begin(CHECK);
    let last = thread::available_parallelism().map_or(0, |count| count.get() - 1);
    let [tester, core] = measure::pair(last)?;
    let [fast, bare] = ["fast", "bare"].map(|name| Testbed::new(lab, heddle, name, core));
    let (fast, bare) = (fast?, bare?);
    let mut ours = Heddle { kind: Kind::VethByAfXdp, pinned: true }.start(&fast)?;
    let mut theirs = BareForwarder.connect(&bare)?;
    let mut both =
        [ForwarderUnderTest::new(&fast, &mut ours)?, ForwarderUnderTest::new(&bare, &mut *theirs)?];
    let unit = Unit::MegapacketsPerSecond;
    let row = measure::on_core(tester, || {
        checks.compare(CHECK, REPEATS, unit, &mut both, |contender| contender.run(lab))
    })??;
    let row = judged(row, both.each_ref().map(|contender| &*contender.runs));
    for ForwarderUnderTest { wire, .. } in both {
        wire.close()?;
    }
    checks.note(row, [&mut ours.switch])?;
    Ok(RunningScenario::new(&fast.containers, vec![ours.switch]))
}

/// One of the two systems under test.
struct ForwarderUnderTest<'a> {
    wire: AttachedTester,
    connection: &'a mut dyn Connection,
    runs: Vec<Run>,
}

impl<'a> ForwarderUnderTest<'a> {
    fn new(site: &Testbed<'_>, connection: &'a mut dyn Connection) -> Result<Self, Error> {
        Ok(Self { wire: site.wire(SIZE, SendBackend::PacketSocket)?, connection, runs: Vec::new() })
    }

    /// As many packets as go.
    fn run(&mut self, lab: &Lab) -> Result<Sample, Error> {
        self.connection.rest(false)?;
        let run = self.wire.trials(self.connection.worker(), BURST, lab.cancel()).run(None, TIME);
        self.connection.rest(true)?;
        lab.cancel().check()?;
        let value = run.received_per_second() / 1e6;
        self.runs.push(run);
        Ok(Sample { value, ..Sample::default() })
    }
}

/// The row with what is to be known beside the figures.
fn judged(row: Row, both: [&[Run]; 2]) -> Row {
    if !row.passed {
        return row;
    }
    let arrived = both.iter().copied().flatten().all(|run| run.arrivals.received > 0);
    Row { passed: arrived, note: note(both), ..row }
}

/// What the generator offered, and who was disturbed.
fn note(both: [&[Run]; 2]) -> String {
    let offered = both.map(|runs| {
        let rates = runs.iter().map(|run| run.sent as f64 / run.seconds / 1e6);
        Spread::of(rates).map_or(0.0, |spread| spread.median)
    });
    let least = |of: fn(&Run) -> f64| both.map(|runs| runs.iter().map(of).fold(1.0, f64::min));
    let shares = least(|run| run.conditions.share);
    let kept_up = both.iter().copied().flatten().any(|run| run.lost() * 50 < run.intended);
    let disturbed = both.iter().copied().flatten().any(|run| !run.conditions.undisturbed());
    format!(
        "offered {:.2} / {:.2} Mpps, CPU share {:.3} / {:.3}{}{}",
        offered[0],
        offered[1],
        shares[0],
        shares[1],
        if disturbed { ", DISTURBED" } else { "" },
        if kept_up { ", limited by the generator" } else { "" },
    )
}
