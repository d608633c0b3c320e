//! Scenario `ports`: one network per kind of port, with TCP through heddle and through a Linux
//! bridge between the same namespaces, and small AF_XDP packets against a bare forwarder.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::bridge::{self, Member};
use super::checks::{Checks, FAMILIES, streams_text};
use super::host::{Container, Lab};
use super::network::Kind::{Tap, VethByAfXdp, VethByPacketSockets};
use super::network::{self, DEVICE, Kind, Network};
use super::report::{self, Report, Row};
use super::switch::Switch;
use super::traffic::Pair;
use super::traffic::tcp::Bulk;
use super::{Error, RunningScenario, forwarding, query};

const REPEATS: usize = 3;
const THROUGHPUT_TIME: Duration = Duration::from_millis(400);
const MTU: u32 = 1500;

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
    let mut checks = Checks::new(lab.cancel());
    let af_xdp = forwarding::compare(lab, heddle, &mut checks)?;
    let topology = Topology::start(lab, heddle)?;
    let mut scenario = Ports { topology, checks };
    scenario.modes(heddle)?;
    for (index, network) in NETWORKS.iter().enumerate() {
        scenario.tcp_integrity(index, network)?;
        scenario.measure_throughput(index, network)?;
    }
    let Ports { topology, checks } = scenario;
    Ok((checks.finish("ports", report::BRIDGE), af_xdp.merge(topology.into_running())))
}

/// The scenario's namespaces and its heddle process.
struct Topology {
    switch: Switch,
    api: PathBuf,
    containers: Vec<[Container; 2]>,
}

impl Topology {
    fn start(lab: &Lab, heddle: &Path) -> Result<Self, Error> {
        let host = lab.container("host")?;
        let containers = NETWORKS.iter().map(|network| lab.two_containers(network.name));
        let containers = containers.collect::<Result<Vec<_>, _>>()?;
        let networks: Vec<_> = NETWORKS.into_iter().zip(&containers).collect();
        let configuration = network::configuration(lab, &host, &[], &networks);
        let switch = Switch::start(lab, &host, heddle, &configuration)?;
        lab.wait_until_running(DEVICE, containers.iter().flatten())?;
        let addresses: Vec<_> = (0..8).map(|member| BRIDGE.addresses(member)).collect();
        let members = Member::all(containers.iter().flatten(), BRIDGE_DEVICE, &addresses);
        bridge::connect(lab, "bridge", MTU, &members)?;
        Ok(Self { switch, api: network::api(lab, &host), containers })
    }

    /// A network's two containers as a pair through heddle, and as a pair through the bridge.
    fn sides(&self, index: usize, family: usize) -> [Pair<'_>; 2] {
        let [client, server] = self.containers[index].each_ref().map(Container::netns);
        let member = u8::try_from(2 * index + 1).unwrap_or(u8::MAX);
        [NETWORKS[index].member_ips(1), BRIDGE.member_ips(member)].map(|addresses| Pair {
            client,
            server,
            address: addresses[family],
        })
    }

    fn into_running(self) -> RunningScenario {
        RunningScenario::new(self.containers.iter().flatten(), vec![self.switch])
    }
}

struct Ports {
    topology: Topology,
    checks: Checks,
}

impl Ports {
    /// Checks that `heddle show ports` reports the requested I/O mode for every port.
    fn modes(&mut self, heddle: &Path) -> Result<(), Error> {
        let report = query::topic(heddle, &self.topology.api, "ports")?;
        for (network, containers) in NETWORKS.iter().zip(&self.topology.containers) {
            let [first_mode, second_mode] =
                containers.each_ref().map(|port| query::mode(&report, "name", port.name()));
            let has_mode = |kind: Kind, mode: &str| mode.starts_with(kind.mode());
            let passed =
                has_mode(network.kinds[0], &first_mode) && has_mode(network.kinds[1], &second_mode);
            let note = if first_mode == second_mode {
                first_mode
            } else {
                format!("{first_mode}; {second_mode}")
            };
            let row = Row::plain(format!("{}: I/O mode", network.name), passed, note);
            self.checks.record(row, [&mut self.topology.switch])?;
        }
        Ok(())
    }

    fn tcp_integrity(&mut self, index: usize, network: &Network) -> Result<(), Error> {
        let check = format!("{}: TCP v4 data intact, both directions", network.name);
        let [heddle, _] = self.topology.sides(index, 0);
        let row = self.checks.tcp_integrity(check, 3, &heddle)?;
        self.checks.record(row, [&mut self.topology.switch])
    }

    fn measure_throughput(&mut self, index: usize, network: &Network) -> Result<(), Error> {
        let families = if network.name == DUAL_STACK_NETWORK { 2 } else { 1 };
        for (family, name) in FAMILIES.iter().enumerate().take(families) {
            for streams in [1, 8] {
                let check = format!("{}: TCP {name}, {}", network.name, streams_text(streams));
                let plan = Bulk::throughput(streams, THROUGHPUT_TIME);
                let sides = self.topology.sides(index, family);
                let row = self.checks.throughput(&check, REPEATS, &plan, sides)?;
                self.checks.record(row, [&mut self.topology.switch])?;
            }
        }
        Ok(())
    }
}
