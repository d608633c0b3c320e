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

const CHECK_NAME: &str = "64 B packets, af_xdp to af_xdp, vs. a bare forwarder";
const REPEATS: usize = 5;
const DURATION: Duration = Duration::from_millis(350);

/// The frame size in bytes, and the frames per burst.
const FRAME_SIZE: u16 = 64;
const BURST: u64 = 64;

/// Measures both forwarders alternately and records the row. Returns heddle and its containers, still running.
pub(super) fn compare(
    lab: &Lab,
    heddle: &Path,
    checks: &mut Checks,
) -> Result<RunningScenario, Error> {
    checks.begin(CHECK_NAME);
    let last_core = thread::available_parallelism().map_or(0, |count| count.get() - 1);
    let [tester, core] = measure::pair(last_core)?;
    let [heddle_testbed, bare_testbed] =
        ["fast", "bare"].map(|name| Testbed::new(lab, heddle, name, core));
    let (heddle_testbed, bare_testbed) = (heddle_testbed?, bare_testbed?);
    let mut running = Heddle { kind: Kind::VethByAfXdp, pinned: true }.start(&heddle_testbed)?;
    let mut baseline = BareForwarder.connect(&bare_testbed)?;
    let mut forwarders = [
        ForwarderUnderTest::new(&heddle_testbed, &mut running)?,
        ForwarderUnderTest::new(&bare_testbed, &mut *baseline)?,
    ];
    let unit = Unit::MegapacketsPerSecond;
    let row = measure::on_core(tester, || {
        checks.compare(CHECK_NAME, REPEATS, unit, &mut forwarders, |forwarder| forwarder.run(lab))
    })??;
    let row = annotate(row, forwarders.each_ref().map(|forwarder| &*forwarder.runs));
    for ForwarderUnderTest { tester, .. } in forwarders {
        tester.close()?;
    }
    checks.record(row, [&mut running.switch])?;
    Ok(RunningScenario::new(&heddle_testbed.containers, vec![running.switch]))
}

/// One of the two systems under test.
struct ForwarderUnderTest<'a> {
    tester: AttachedTester,
    connection: &'a mut dyn Connection,
    runs: Vec<Run>,
}

impl<'a> ForwarderUnderTest<'a> {
    fn new(testbed: &Testbed<'_>, connection: &'a mut dyn Connection) -> Result<Self, Error> {
        Ok(Self {
            tester: testbed.wire(FRAME_SIZE, SendBackend::PacketSocket)?,
            connection,
            runs: Vec::new(),
        })
    }

    /// Sends at the maximum rate.
    fn run(&mut self, lab: &Lab) -> Result<Sample, Error> {
        self.connection.rest(false)?;
        let run =
            self.tester.trials(self.connection.worker(), BURST, lab.cancel()).run(None, DURATION);
        self.connection.rest(true)?;
        lab.cancel().check()?;
        let value = run.received_per_second() / 1e6;
        self.runs.push(run);
        Ok(Sample::of(value))
    }
}

/// Adds the note to a row, and fails the row if a run received nothing.
fn annotate(row: Row, series: [&[Run]; 2]) -> Row {
    if !row.passed {
        return row;
    }
    let all_received = series.iter().copied().flatten().all(|run| run.arrivals.received > 0);
    Row { passed: all_received, note: describe_runs(series), ..row }
}

/// Describes the offered load and any disturbance.
fn describe_runs(series: [&[Run]; 2]) -> String {
    let offered_mpps = series.map(|runs| {
        let rates = runs.iter().map(|run| run.sent as f64 / run.seconds / 1e6);
        Spread::of(rates).map_or(0.0, |spread| spread.median)
    });
    let minimum = |of: fn(&Run) -> f64| series.map(|runs| runs.iter().map(of).fold(1.0, f64::min));
    let shares = minimum(|run| run.conditions.share);
    let is_generator_bound =
        series.iter().copied().flatten().any(|run| run.lost() * 50 < run.intended);
    let is_disturbed = series.iter().copied().flatten().any(|run| !run.conditions.undisturbed());
    format!(
        "offered {:.2} / {:.2} Mpps, CPU share {:.3} / {:.3}{}{}",
        offered_mpps[0],
        offered_mpps[1],
        shares[0],
        shares[1],
        if is_disturbed { ", DISTURBED" } else { "" },
        if is_generator_bound { ", limited by the generator" } else { "" },
    )
}
