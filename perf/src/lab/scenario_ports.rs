//! Scenario `ports`: one network per kind of port, with TCP through heddle and through a Linux
//! bridge between the same namespaces, and small AF_XDP packets against a bare forwarder.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::bridge::{self, Member};
use super::checks::{Checks, FAMILY_NAMES};
use super::host::{Container, Lab};
use super::network::Kind::{Tap, VethByAfXdp, VethByPacketSockets};
use super::network::{self, DEVICE, Network};
use super::report::{self, Report, Row};
use super::switch::Switch;
use super::traffic::Pair;
use super::{Result, RunningScenario, query, small_packets};

const REPEATS: usize = 3;
const THROUGHPUT_TIME: Duration = Duration::from_millis(400);
const MTU: u32 = 1500;

const NETWORKS: [Network; 4] = [
    Network { name: "tap", subnet_id: 1, kinds: [Tap; 2] },
    Network { name: "af-packet", subnet_id: 2, kinds: [VethByPacketSockets; 2] },
    Network { name: "af-xdp", subnet_id: 3, kinds: [VethByAfXdp; 2] },
    Network { name: "tap-to-veth", subnet_id: 4, kinds: [Tap, VethByPacketSockets] },
];

/// The only network whose throughput is measured over both IPv4 and IPv6.
const DUAL_STACK_NETWORK: &str = "af-packet";

/// The device by which the same containers are attached to the Linux bridge.
const BRIDGE_DEVICE: &str = "eth1";

/// The network that provides the containers' addresses on the baseline Linux bridge.
const BRIDGE_NETWORK: Network = Network { name: "bridge", subnet_id: 5, kinds: [Tap; 2] };

/// Builds the scenario and runs its checks. It fails as [`super::run`] does; a failed check is only
/// a row of the report.
pub fn run(lab: &Lab, heddle: &Path) -> Result<(Report, RunningScenario)> {
    let mut checks = Checks::new(lab);
    let small_packet_run = small_packets::compare(lab, heddle, &mut checks)?;
    let host = lab.container("host")?;
    let containers = NETWORKS.iter().map(|network| lab.two_containers(network.name));
    let containers = containers.collect::<Result<Vec<_>, _>>()?;
    let networks: Vec<_> = NETWORKS.into_iter().zip(&containers).collect();
    let toml: String =
        networks.iter().map(|(network, members)| network.to_toml(*members)).collect();
    let mut switch =
        Switch::start(lab, &host, heddle, &(network::host_toml(lab, &host, &[]) + &toml))?;
    lab.wait_until_running(DEVICE, containers.iter().flatten())?;
    let addresses: Vec<_> = (0..8).map(|member| BRIDGE_NETWORK.addresses(member)).collect();
    let members = Member::list(containers.iter().flatten(), BRIDGE_DEVICE, &addresses);
    bridge::connect(lab, "bridge", MTU, &members)?;
    let report = query::show_json(heddle, &network::api(lab, &host), "ports")?;
    let mode_rows =
        networks.iter().map(|(network, members)| check_modes(&report, network, members));
    checks.record(mode_rows, [&mut switch])?;
    for ((network, containers), index) in networks.iter().zip(0..) {
        checks.record(check_tcp(&checks, network, containers, index)?, [&mut switch])?;
    }
    let running = RunningScenario::new(containers.iter().flatten(), vec![switch]);
    Ok((checks.finish("ports", report::BRIDGE), small_packet_run.merge(running)))
}

/// Checks that `heddle show ports` reports the requested I/O mode for a network's ports.
fn check_modes(ports: &Value, network: &Network, containers: &[Container; 2]) -> Row {
    let modes = containers.each_ref().map(|port| query::port_mode(ports, "name", port.name()));
    let passed =
        modes.iter().zip(network.kinds).all(|(mode, kind)| mode.starts_with(kind.io_mode()));
    Row::plain(format!("{}: I/O mode", network.name), passed, query::describe_modes(&modes))
}

/// Checks the integrity of TCP in the network with this index, and compares its throughput with the
/// bridge's.
fn check_tcp(
    checks: &Checks,
    network: &Network,
    containers: &[Container; 2],
    index: u8,
) -> Result<Vec<Row>> {
    let [client, server] = containers.each_ref().map(Container::netns);
    let both_pairs = |family: usize| {
        let addresses = [network.member_ips(1), BRIDGE_NETWORK.member_ips(2 * index + 1)];
        addresses.map(|addresses| Pair { client, server, address: addresses[family] })
    };
    let check = format!("{}: TCP v4 data intact, both directions", network.name);
    let mut rows = vec![checks.check_tcp_data(check, 3, &both_pairs(0)[0])?];
    let family_count = if network.name == DUAL_STACK_NETWORK { 2 } else { 1 };
    for (family, name) in FAMILY_NAMES.iter().enumerate().take(family_count) {
        let label = format!("{}: TCP {name}", network.name);
        rows.extend(checks.compare_tcp(&label, REPEATS, THROUGHPUT_TIME, both_pairs(family))?);
    }
    Ok(rows)
}
