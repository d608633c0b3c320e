//! Scenario `ports`: one network per kind of port, with TCP through heddle and through a Linux
//! bridge between the same namespaces, and small AF_XDP packets against a bare forwarder.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::bridge::{self, Member};
use super::checks::{Checks, FAMILY_NAMES, Sample};
use super::host::{Container, Lab};
use super::network::Kind::{Tap, VethByAfXdp, VethByPacketSockets};
use super::network::{self, DEVICE, Network};
use super::report::{self, Report, Row, Unit};
use super::switch::Switch;
use super::traffic::Pair;
use super::{Error, RunningScenario, query};
use crate::generator::{Run, SendBackend};
use crate::lab::peers::{AttachedTester, BareForwarder, Connection, Heddle, Subject, Testbed};
use crate::pipeline::measure;
use crate::spread::Spread;

const REPEATS: usize = 3;
const THROUGHPUT_TIME: Duration = Duration::from_millis(400);
const MTU: u32 = 1500;

/// The duration of one run with small packets, their size in bytes, and the frames per burst.
const SMALL_PACKET_TIME: Duration = Duration::from_millis(350);
const FRAME_SIZE: u16 = 64;
const BURST: u64 = 64;

const NETWORKS: [Network; 4] = [
    Network { name: "tap", number: 1, kinds: [Tap; 2] },
    Network { name: "af-packet", number: 2, kinds: [VethByPacketSockets; 2] },
    Network { name: "af-xdp", number: 3, kinds: [VethByAfXdp; 2] },
    Network { name: "tap-to-veth", number: 4, kinds: [Tap, VethByPacketSockets] },
];

/// The network that is measured in both families.
const DUAL_STACK_NETWORK: &str = "af-packet";

/// The device by which the same containers are attached to the Linux bridge.
const BRIDGE_DEVICE: &str = "eth1";

/// The addresses on the Linux bridge.
const BRIDGE: Network = Network { name: "bridge", number: 5, kinds: [Tap; 2] };

/// Builds the scenario and runs its checks.
///
/// # Errors
/// If it cannot be built, heddle exits, or the lab is cancelled. A failed check is only a row of the report.
pub fn run(lab: &Lab, heddle: &Path) -> Result<(Report, RunningScenario), Error> {
    let mut checks = Checks::new(lab);
    let af_xdp = compare_small_packets(lab, heddle, &mut checks)?;
    let host = lab.container("host")?;
    let containers = NETWORKS.iter().map(|network| lab.two_containers(network.name));
    let containers = containers.collect::<Result<Vec<_>, _>>()?;
    let networks: Vec<_> = NETWORKS.into_iter().zip(&containers).collect();
    let tables: String =
        networks.iter().map(|(network, members)| network.tables(*members)).collect();
    let mut switch =
        Switch::start(lab, &host, heddle, &(network::host_table(lab, &host, &[]) + &tables))?;
    lab.wait_until_running(DEVICE, containers.iter().flatten())?;
    let addresses: Vec<_> = (0..8).map(|member| BRIDGE.addresses(member)).collect();
    let members = Member::all(containers.iter().flatten(), BRIDGE_DEVICE, &addresses);
    bridge::connect(lab, "bridge", MTU, &members)?;
    let ports = query::topic(heddle, &network::api(lab, &host), "ports")?;
    let modes = networks.iter().map(|(network, members)| check_modes(&ports, network, members));
    checks.record(modes, [&mut switch])?;
    for ((network, containers), index) in networks.iter().zip(0..) {
        checks.record(check_tcp(&checks, network, containers, index)?, [&mut switch])?;
    }
    let running = RunningScenario::new(containers.iter().flatten(), vec![switch]);
    Ok((checks.finish("ports", report::BRIDGE), af_xdp.merge(running)))
}

/// Checks that `heddle show ports` reports the requested I/O mode for a network's ports.
fn check_modes(ports: &Value, network: &Network, containers: &[Container; 2]) -> Row {
    let modes = containers.each_ref().map(|port| query::mode(ports, "name", port.name()));
    let passed = modes.iter().zip(network.kinds).all(|(mode, kind)| mode.starts_with(kind.mode()));
    Row::plain(format!("{}: I/O mode", network.name), passed, query::describe_modes(&modes))
}

/// Checks the integrity of TCP in the network with this index, and compares its throughput with the bridge's.
fn check_tcp(
    checks: &Checks,
    network: &Network,
    containers: &[Container; 2],
    index: u8,
) -> Result<Vec<Row>, Error> {
    let [client, server] = containers.each_ref().map(Container::netns);
    let sides = |family: usize| {
        let addresses = [network.member_ips(1), BRIDGE.member_ips(2 * index + 1)];
        addresses.map(|addresses| Pair { client, server, address: addresses[family] })
    };
    let check = format!("{}: TCP v4 data intact, both directions", network.name);
    let mut rows = vec![checks.tcp_integrity(check, 3, &sides(0)[0])?];
    let families = if network.name == DUAL_STACK_NETWORK { 2 } else { 1 };
    for (family, name) in FAMILY_NAMES.iter().enumerate().take(families) {
        let label = format!("{}: TCP {name}", network.name);
        rows.extend(checks.throughput(&label, REPEATS, THROUGHPUT_TIME, sides(family))?);
    }
    Ok(rows)
}

/// Compares heddle's packet rate with a bare forwarder's, from AF_XDP to AF_XDP on identically configured veths.
/// Returns heddle and its containers, still running.
fn compare_small_packets(
    lab: &Lab,
    heddle: &Path,
    checks: &mut Checks,
) -> Result<RunningScenario, Error> {
    const CHECK: &str = "64 B packets, af_xdp to af_xdp, vs. a bare forwarder";
    checks.begin(CHECK);
    let [tester, core] = measure::default_cores()?;
    let heddle_testbed = Testbed::new(lab, heddle, "fast", core)?;
    let bare_testbed = Testbed::new(lab, heddle, "bare", core)?;
    let mut running = Heddle { kind: VethByAfXdp, pinned: true }.start(&heddle_testbed, "")?;
    let mut baseline = BareForwarder.connect(&bare_testbed)?;
    let mut forwarders = [
        ForwarderUnderTest::new(&heddle_testbed, &mut running)?,
        ForwarderUnderTest::new(&bare_testbed, &mut *baseline)?,
    ];
    let (repeats, unit) = (5, Unit::MegapacketsPerSecond);
    let row = measure::on_core(tester, || {
        checks.compare(CHECK, repeats, unit, &mut forwarders, |forwarder| forwarder.run(lab))
    })??;
    let row =
        if row.passed { annotate(row, forwarders.each_ref().map(|side| &*side.runs)) } else { row };
    forwarders.into_iter().try_for_each(|forwarder| forwarder.tester.close())?;
    checks.record([row], [&mut running.switch])?;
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
        let tester = testbed.wire(FRAME_SIZE, SendBackend::PacketSocket)?;
        Ok(Self { tester, connection, runs: Vec::new() })
    }

    /// Sends at the maximum rate.
    fn run(&mut self, lab: &Lab) -> Result<Sample, Error> {
        self.connection.rest(false)?;
        let mut trials = self.tester.trials(self.connection.worker(), BURST, lab.cancel());
        let run = self.runs.push_mut(trials.run(None, SMALL_PACKET_TIME));
        self.connection.rest(true)?;
        lab.cancel().check()?;
        Ok(Sample::of(run.received_per_second() / 1e6))
    }
}

/// Notes the offered load and any disturbance in a row, and fails the row if a run received nothing.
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
