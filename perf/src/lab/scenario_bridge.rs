//! Scenario `bridge`: two networks on one host with two containers each. The same traffic runs over
//! a Linux bridge, interleaved, as the baseline.

use std::path::Path;
use std::time::Duration;

use super::bridge::{self, Member};
use super::checks::{Checks, FAMILY_NAMES, Sample, failed_row};
use super::host::{Container, Lab};
use super::network::{self, DEVICE, Kind, Network};
use super::report::{BRIDGE, Report, Row, Unit};
use super::switch::Switch;
use super::traffic::{self, Pair, ping, tcp};
use super::{Result, RunningScenario};

const REPEATS: usize = 3;
const THROUGHPUT_TIME: Duration = Duration::from_millis(600);
const ROUND_TRIP_TIME: Duration = Duration::from_millis(200);
/// How long the isolation check waits for a connection that must fail.
const ISOLATION_TIMEOUT: Duration = Duration::from_millis(300);
const MTU: u32 = 1500;

const WEB: Network = Network { name: "web", subnet_id: 1, kinds: [Kind::VethByPacketSockets; 2] };
const DB: Network = Network { name: "db", subnet_id: 2, kinds: [Kind::VethByPacketSockets; 2] };

/// Builds the scenario and runs its checks. It fails as [`super::run`] does; a failed check is only
/// a row of the report.
pub fn run(lab: &Lab, heddle: &Path) -> Result<(Report, RunningScenario)> {
    let checks = Checks::new(lab);
    let host = lab.container("host")?;
    let (web, db) = (lab.two_containers("web")?, lab.two_containers("db")?);
    let baseline_pair = lab.two_containers("bridged")?;
    let configuration = network::host_toml(lab, &host, &[]) + &WEB.to_toml(&web) + &DB.to_toml(&db);
    let mut switch = Switch::start(lab, &host, heddle, &configuration)?;
    lab.wait_until_running(DEVICE, web.iter().chain(&db))?;
    let addresses = [0, 1].map(|member| WEB.addresses(member));
    bridge::connect(lab, "bridge", MTU, &Member::list(&baseline_pair, DEVICE, &addresses))?;
    let mut scenario = BridgeScenario { checks, web, db, baseline_pair };
    let steps = [
        BridgeScenario::check_pings,
        BridgeScenario::check_tcp_data,
        BridgeScenario::compare_speed,
        BridgeScenario::check_isolation,
    ];
    for step in steps {
        let rows = step(&scenario);
        // Check first whether heddle has exited, since that would be the root cause of any error in
        // the step.
        switch.check()?;
        scenario.checks.record(rows?, [&mut switch])?;
    }
    let BridgeScenario { checks, web, db, baseline_pair } = scenario;
    let running = RunningScenario::new(web.iter().chain(&db).chain(&baseline_pair), vec![switch]);
    Ok((checks.finish("bridge", BRIDGE), running))
}

struct BridgeScenario {
    checks: Checks,
    web: [Container; 2],
    db: [Container; 2],
    baseline_pair: [Container; 2],
}

impl BridgeScenario {
    /// Pings a neighbour in each network and the gateway, which also exercises ARP and ND.
    fn check_pings(&self) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (family, name) in FAMILY_NAMES.iter().enumerate() {
            let [web, on_bridge] = self.both_pairs(family);
            let gateway = Pair { address: WEB.gateways()[family], ..web };
            let db = Pair { address: DB.member_ips(1)[family], ..pair(&self.db, family) };
            for (target, pair, baseline) in [
                ("to a neighbour", web, Some(&on_bridge)),
                ("to the gateway", gateway, None),
                ("on the other network", db, None),
            ] {
                let check = format!("ping {name} {target}");
                rows.push(self.checks.ping(check, 56, &pair, baseline)?);
            }
        }
        rows.push(self.check_arp()?);
        Ok(rows)
    }

    /// Checks that ARP resolved the neighbour's address to its device's MAC address.
    fn check_arp(&self) -> Result<Row> {
        let [client, server] = &self.web;
        let device = server.netlink(|netlink| netlink.link(DEVICE))?;
        let device_mac = device.map_or(String::new(), |link| link.mac.to_string());
        let address = WEB.member_ips(1)[0];
        let resolved_mac = client.arp_lookup(address)?.unwrap_or_else(|| "nothing".to_owned());
        let note = format!("{address} is at {resolved_mac}");
        Ok(Row::plain("ARP resolves the neighbour", resolved_mac == device_mac, note))
    }

    fn check_tcp_data(&self) -> Result<Vec<Row>> {
        let check_family = |(family, name)| {
            let check = format!("TCP {name} data intact, both directions");
            self.checks.check_tcp_data(check, 3, &pair(&self.web, family))
        };
        FAMILY_NAMES.iter().enumerate().map(check_family).collect()
    }

    fn compare_speed(&self) -> Result<Vec<Row>> {
        let (checks, mut sides) = (&self.checks, self.both_pairs(0));
        let connection_rate = |pair: &mut Pair<'_>| {
            Ok(Sample::from_value(
                tcp::connections(pair, ROUND_TRIP_TIME, &checks.cancel)?.per_second(),
            ))
        };
        let (check, unit) = ("TCP connections", Unit::PerSecond);
        let mut rows = vec![
            checks.compare_rtt("UDP round trip, p50", REPEATS, ROUND_TRIP_TIME, sides)?,
            checks.compare(check, REPEATS, unit, &mut sides, connection_rate)?,
        ];
        for (family, name) in FAMILY_NAMES.iter().enumerate() {
            let label = format!("TCP {name}");
            rows.extend(checks.compare_tcp(
                &label,
                REPEATS,
                THROUGHPUT_TIME,
                self.both_pairs(family),
            )?);
        }
        Ok(rows)
    }

    fn check_isolation(&self) -> Result<Vec<Row>> {
        let can_connect = |client: &Container, server: &Container, address| {
            let pair = Pair { client: client.netns(), server: server.netns(), address };
            let replies = ping::ping(pair.client, address, 1, 56, &self.checks.cancel)?.received;
            Ok::<_, traffic::Error>(tcp::reaches(&pair, ISOLATION_TIMEOUT)? || replies > 0)
        };
        let check_family = |(family, name): (usize, _)| {
            let check = format!("web and db are isolated, {name}");
            self.checks.show_progress(&check);
            let (web, db) = (&self.web[0], &self.db[0]);
            let web_to_db = can_connect(web, db, DB.member_ips(0)[family]);
            let db_to_web = || can_connect(db, web, WEB.member_ips(0)[family]);
            match web_to_db.and_then(|leaks| Ok(leaks | db_to_web()?)) {
                Ok(false) => Ok(Row::plain(check, true, "no TCP connection, no ping reply")),
                Ok(true) => Ok(Row::plain(check, false, "a packet got through")),
                Err(error) => failed_row(check, error),
            }
        };
        FAMILY_NAMES.iter().enumerate().map(check_family).collect()
    }

    /// The client and server pairs through heddle and through the bridge.
    fn both_pairs(&self, family: usize) -> [Pair<'_>; 2] {
        [&self.web, &self.baseline_pair].map(|containers| pair(containers, family))
    }
}

fn pair(containers: &[Container; 2], family: usize) -> Pair<'_> {
    let [client, server] = [containers[0].netns(), containers[1].netns()];
    Pair { client, server, address: WEB.member_ips(1)[family] }
}
