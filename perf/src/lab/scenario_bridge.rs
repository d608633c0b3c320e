//! Scenario `bridge`: two networks on one host with two containers each. The same traffic runs over
//! a Linux bridge, interleaved, as the baseline.

use std::path::Path;
use std::time::Duration;

use super::bridge::{self, Member};
use super::checks::{Checks, FAMILIES, Sample, failed};
use super::host::{Container, Lab};
use super::network::{self, DEVICE, Kind, Network};
use super::report::{BRIDGE, Report, Row, Unit};
use super::switch::Switch;
use super::traffic::{self, Pair, ping, tcp};
use super::{Error, RunningScenario};

/// Repeats of each measurement, for heddle and for the bridge.
const REPEATS: usize = 3;
const THROUGHPUT_TIME: Duration = Duration::from_millis(600);
const ROUND_TRIP_TIME: Duration = Duration::from_millis(200);
/// How long the isolation check waits for a connection that must fail.
const ISOLATION_TIME: Duration = Duration::from_millis(300);
const MTU: u32 = 1500;

const WEB: Network = Network { name: "web", number: 1, kinds: [Kind::VethByPacketSockets; 2] };
const DB: Network = Network { name: "db", number: 2, kinds: [Kind::VethByPacketSockets; 2] };

/// Builds the scenario and runs its checks.
///
/// # Errors
/// If it cannot be built, heddle exits, or the lab is cancelled. A failed check is only a row of the report.
pub fn run(lab: &Lab, heddle: &Path) -> Result<(Report, RunningScenario), Error> {
    let checks = Checks::new(lab);
    let host = lab.container("host")?;
    let [web, db, bridged] = ["web", "db", "bridged"].map(|name| lab.two_containers(name));
    let (web, db, bridged) = (web?, db?, bridged?);
    let configuration = network::configuration(lab, &host, &[], &[(WEB, &web), (DB, &db)]);
    let switch = Switch::start(lab, &host, heddle, &configuration)?;
    lab.wait_until_running(DEVICE, web.iter().chain(&db))?;
    let addresses = [0, 1].map(|member| WEB.addresses(member));
    bridge::connect(lab, "bridge", MTU, &Member::all(&bridged, DEVICE, &addresses))?;
    let mut scenario = Bridge { checks, switch, web, db, bridged };
    scenario.neighbours()?;
    scenario.tcp_integrity()?;
    scenario.performance()?;
    scenario.isolation()?;
    let Bridge { checks, switch, web, db, bridged } = scenario;
    let running = RunningScenario::new(web.iter().chain(&db).chain(&bridged), vec![switch]);
    Ok((checks.finish("bridge", BRIDGE), running))
}

struct Bridge {
    checks: Checks,
    switch: Switch,
    web: [Container; 2],
    db: [Container; 2],
    bridged: [Container; 2],
}

impl Bridge {
    /// Pings a neighbour in each network and the gateway, which also exercises ARP and ND.
    fn neighbours(&mut self) -> Result<(), Error> {
        for (family, name) in FAMILIES.iter().enumerate() {
            let [web, bridged] = self.sides(family);
            let gateway = Pair { address: WEB.gateways()[family], ..web };
            let db = Pair { address: DB.member_ips(1)[family], ..pair(&self.db, family) };
            let rows = [
                self.checks.ping(
                    format!("ping {name} to a neighbour"),
                    56,
                    &web,
                    Some(&bridged),
                )?,
                self.checks.ping(format!("ping {name} to the gateway"), 56, &gateway, None)?,
                self.checks.ping(format!("ping {name} on the other network"), 56, &db, None)?,
            ];
            rows.into_iter().try_for_each(|row| self.record(row))?;
        }
        self.arp()
    }

    /// Checks that ARP resolved the neighbour's address to its device's MAC address.
    fn arp(&mut self) -> Result<(), Error> {
        let [client, server] = &self.web;
        let device = server.netlink(|netlink| netlink.link(DEVICE))?;
        let device_mac = device.map_or(String::new(), |link| link.mac.to_string());
        let address = WEB.member_ips(1)[0];
        let resolved_mac = client.arp_entry(address)?.unwrap_or_else(|| "nothing".to_owned());
        let note = format!("{address} is at {resolved_mac}");
        self.record(Row::plain("ARP resolves the neighbour", resolved_mac == device_mac, note))
    }

    fn tcp_integrity(&mut self) -> Result<(), Error> {
        for (family, name) in FAMILIES.iter().enumerate() {
            let check = format!("TCP {name} data intact, both directions");
            let row = self.checks.tcp_integrity(check, 3, &pair(&self.web, family))?;
            self.record(row)?;
        }
        Ok(())
    }

    /// Compares latency, connection rate and throughput with the bridge.
    fn performance(&mut self) -> Result<(), Error> {
        let (checks, mut sides) = (&self.checks, self.sides(0));
        let mut rows =
            vec![checks.round_trips("UDP round trip, p50", REPEATS, ROUND_TRIP_TIME, sides)?];
        rows.push(checks.compare(
            "TCP connections",
            REPEATS,
            Unit::PerSecond,
            &mut sides,
            |pair| {
                Ok(Sample::of(
                    tcp::connections(pair, ROUND_TRIP_TIME, &checks.cancel)?.per_second(),
                ))
            },
        )?);
        for (family, name) in FAMILIES.iter().enumerate() {
            let label = format!("TCP {name}");
            rows.extend(checks.throughput(&label, REPEATS, THROUGHPUT_TIME, self.sides(family))?);
        }
        rows.into_iter().try_for_each(|row| self.record(row))
    }

    /// Checks that no traffic passes between the two networks.
    fn isolation(&mut self) -> Result<(), Error> {
        for (family, name) in FAMILIES.iter().enumerate() {
            let check = format!("web and db are isolated, {name}");
            self.checks.begin(&check);
            let (web, db) = (&self.web[0], &self.db[0]);
            let address = DB.member_ips(0)[family];
            let outbound = Pair { client: web.netns(), server: db.netns(), address };
            let address = WEB.member_ips(0)[family];
            let inbound = Pair { client: db.netns(), server: web.netns(), address };
            let connects = |pair: &Pair<'_>| -> Result<bool, traffic::Error> {
                let replies =
                    ping::ping(pair.client, pair.address, 1, 56, &self.checks.cancel)?.received;
                Ok(tcp::reaches(pair, ISOLATION_TIME)? || replies > 0)
            };
            let row = match connects(&outbound).and_then(|leaks| Ok((leaks, connects(&inbound)?))) {
                Ok((false, false)) => Row::plain(check, true, "no TCP connection, no ping reply"),
                Ok(_) => Row::plain(check, false, "a packet got through"),
                Err(error) => failed(check, error)?,
            };
            self.record(row)?;
        }
        Ok(())
    }

    /// The client and server pairs through heddle and through the bridge.
    fn sides(&self, family: usize) -> [Pair<'_>; 2] {
        [&self.web, &self.bridged].map(|containers| pair(containers, family))
    }

    fn record(&mut self, row: Row) -> Result<(), Error> {
        self.checks.record(row, [&mut self.switch])
    }
}

fn pair(containers: &[Container; 2], family: usize) -> Pair<'_> {
    let [client, server] = [containers[0].netns(), containers[1].netns()];
    Pair { client, server, address: WEB.member_ips(1)[family] }
}
