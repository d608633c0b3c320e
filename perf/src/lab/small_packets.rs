//! The small-packet check of scenario `ports`.

use std::path::Path;
use std::time::Duration;

use super::checks::{Checks, Sample};
use super::host::Lab;
use super::network::Kind::VethByAfXdp;
use super::report::{Row, Unit};
use super::{Result, RunningScenario};
use crate::generator::{Run, SendBackend};
use crate::lab::peers::{AttachedTester, BareForwarder, Connection, Heddle, Subject, Testbed};
use crate::pipeline::measure;
use crate::spread::Spread;

/// The duration of one run with small packets, their size in bytes, and the frames per burst.
const SMALL_PACKET_TIME: Duration = Duration::from_millis(350);
const FRAME_SIZE: u16 = 64;
const BURST_FRAMES: u64 = 64;

/// Compares heddle's packet rate with a bare forwarder's, from AF_XDP to AF_XDP on identically
/// configured veths. Returns heddle and its containers, still running.
pub(super) fn compare(lab: &Lab, heddle: &Path, checks: &mut Checks) -> Result<RunningScenario> {
    const CHECK_NAME: &str = "64 B packets, af_xdp to af_xdp, vs. a bare forwarder";
    checks.show_progress(CHECK_NAME);
    let [tester, core] = measure::default_cores()?;
    let heddle_testbed = Testbed::new(lab, heddle, "fast", core)?;
    let bare_testbed = Testbed::new(lab, heddle, "bare", core)?;
    let mut instance = Heddle { kind: VethByAfXdp, pinned: true }.start(&heddle_testbed, "")?;
    let mut baseline = BareForwarder.connect(&bare_testbed)?;
    let mut forwarders = [
        ForwarderUnderTest::new(&heddle_testbed, &mut instance)?,
        ForwarderUnderTest::new(&bare_testbed, &mut *baseline)?,
    ];
    let (repeats, unit) = (5, Unit::MegapacketsPerSecond);
    let row = measure::on_core(tester, || {
        checks.compare(CHECK_NAME, repeats, unit, &mut forwarders, |forwarder| forwarder.run(lab))
    })??;
    let row =
        if row.passed { annotate(row, forwarders.each_ref().map(|side| &*side.runs)) } else { row };
    forwarders.into_iter().try_for_each(|forwarder| forwarder.tester.close())?;
    checks.record([row], [&mut instance.switch])?;
    Ok(RunningScenario::new(&heddle_testbed.containers, vec![instance.switch]))
}

/// heddle or the bare AF_XDP forwarder, with an attached packet generator and its results.
struct ForwarderUnderTest<'a> {
    tester: AttachedTester,
    connection: &'a mut dyn Connection,
    runs: Vec<Run>,
}

impl<'a> ForwarderUnderTest<'a> {
    fn new(testbed: &Testbed<'_>, connection: &'a mut dyn Connection) -> Result<Self> {
        let tester = testbed.wire(FRAME_SIZE, SendBackend::PacketSocket)?;
        Ok(Self { tester, connection, runs: Vec::new() })
    }

    fn run(&mut self, lab: &Lab) -> Result<Sample> {
        self.connection.rest(false)?;
        let mut trials = self.tester.trials(self.connection.worker(), BURST_FRAMES, lab.cancel());
        let run = self.runs.push_mut(trials.run(None, SMALL_PACKET_TIME));
        self.connection.rest(true)?;
        lab.cancel().check()?;
        Ok(Sample::from_value(run.received_per_second() / 1e6))
    }
}

/// Notes the offered load and any disturbance in a row, and fails the row if a run received
/// nothing.
fn annotate(row: Row, series: [&[Run]; 2]) -> Row {
    let [heddle_mpps, baseline_mpps] = series.map(|runs| {
        let rates = runs.iter().map(|run| run.sent as f64 / run.seconds / 1e6);
        Spread::of(rates).map_or(0.0, |spread| spread.median)
    });
    let [heddle_share, baseline_share] =
        series.map(|runs| runs.iter().map(|run| run.conditions.share).fold(1.0, f64::min));
    let any_run = |condition: fn(&Run) -> bool| series.into_iter().flatten().any(condition);
    let is_generator_bound = any_run(|run| run.lost() * 50 < run.intended);
    let note = format!(
        "offered {heddle_mpps:.2} / {baseline_mpps:.2} Mpps, \
         CPU share {heddle_share:.3} / {baseline_share:.3}{}{}",
        if any_run(|run| !run.conditions.undisturbed()) { ", DISTURBED" } else { "" },
        if is_generator_bound { ", limited by the generator" } else { "" },
    );
    Row { passed: !any_run(|run| run.arrivals.received == 0), note, ..row }
}
