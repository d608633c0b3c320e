//! Scenario `bridge`: two networks on one host with two containers each. The same traffic runs over
//! a Linux bridge, interleaved, as the baseline.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use super::bridge::{self, Member};
use super::checks::{Checks, FAMILIES, Sample, failed, streams_text};
use super::host::{Container, Lab};
use super::network::{self, DEVICE, Kind, Network};
use super::report::{BRIDGE, Report, Row, Unit};
use super::switch::Switch;
use super::traffic::tcp::{self, Bulk};
use super::traffic::{self, Pair, ping, udp};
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

/// The scenario's namespaces and its heddle process.
struct Topology {
    switch: Switch,
    web: [Container; 2],
    db: [Container; 2],
    bridged: [Container; 2],
}

/// Builds the scenario and runs its checks.
///
/// # Errors
/// If it cannot be built, heddle exits, or the lab is cancelled. A failed check is only a row of the report.
pub fn run(lab: &Lab, heddle: &Path) -> Result<(Report, RunningScenario), Error> {
    let checks = Checks::new(lab.cancel());
    let mut scenario = Bridge { topology: Topology::start(lab, heddle)?, checks };
    scenario.neighbours()?;
    scenario.tcp_integrity()?;
    scenario.performance()?;
    scenario.isolation()?;
    Ok((scenario.checks.finish("bridge", BRIDGE), scenario.topology.into_running()))
}

impl Topology {
    fn start(lab: &Lab, heddle: &Path) -> Result<Self, Error> {
        let host = lab.container("host")?;
        let [web, db, bridged] = ["web", "db", "bridged"].map(|name| lab.two_containers(name));
        let (web, db, bridged) = (web?, db?, bridged?);
        let configuration = network::configuration(lab, &host, &[], &[(WEB, &web), (DB, &db)]);
        let switch = Switch::start(lab, &host, heddle, &configuration)?;
        lab.wait_until_running(DEVICE, web.iter().chain(&db))?;
        let addresses = [0, 1].map(|member| WEB.addresses(member));
        bridge::connect(lab, "bridge", MTU, &Member::all(&bridged, DEVICE, &addresses))?;
        Ok(Self { switch, web, db, bridged })
    }

    fn into_running(self) -> RunningScenario {
        let containers = self.web.iter().chain(&self.db).chain(&self.bridged);
        RunningScenario::new(containers, vec![self.switch])
    }
}

struct Bridge {
    topology: Topology,
    checks: Checks,
}

impl Bridge {
    /// Pings a neighbour in each network and the gateway, which also exercises ARP and ND.
    fn neighbours(&mut self) -> Result<(), Error> {
        for (family, name) in FAMILIES.iter().enumerate() {
            let check = format!("ping {name} to a neighbour");
            self.ping(check, WEB.member_ips(1)[family], |t| &t.web[0], Some(|t| &t.bridged[0]))?;
            let check = format!("ping {name} to the gateway");
            self.ping(check, WEB.gateways()[family], |t| &t.web[0], None)?;
            let check = format!("ping {name} on the other network");
            self.ping(check, DB.member_ips(1)[family], |t| &t.db[0], None)?;
        }
        self.arp()
    }

    fn ping(
        &mut self,
        check: String,
        address: IpAddr,
        heddle: fn(&Topology) -> &Container,
        bridge: Option<fn(&Topology) -> &Container>,
    ) -> Result<(), Error> {
        let pair = |select: fn(&Topology) -> &Container| {
            let client = select(&self.topology).netns();
            Pair { client, server: client, address }
        };
        let row = self.checks.ping(check, 56, &pair(heddle), bridge.map(pair).as_ref())?;
        self.record(row)
    }

    /// Checks that ARP resolved the neighbour's address to its device's MAC address.
    fn arp(&mut self) -> Result<(), Error> {
        let [client, server] = &self.topology.web;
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
            let row = self.checks.tcp_integrity(check, 3, &pair(&self.topology.web, family))?;
            self.record(row)?;
        }
        Ok(())
    }

    /// Compares latency, connection rate and throughput with the bridge.
    fn performance(&mut self) -> Result<(), Error> {
        let cancel = self.checks.cancel.clone();
        self.compare("UDP round trip, p50", Unit::Microseconds, |pair| {
            let trips = udp::round_trips(pair, 64, ROUND_TRIP_TIME, &cancel)?;
            Ok(Sample { value: trips.p50_us, ..Sample::default() })
        })?;
        self.compare("TCP connections", Unit::PerSecond, |pair| {
            let connections = tcp::connections(pair, ROUND_TRIP_TIME, &cancel)?;
            Ok(Sample { value: connections.per_second(), ..Sample::default() })
        })?;
        for (family, name) in FAMILIES.iter().enumerate() {
            for streams in [1, 8] {
                let check = format!("TCP {name}, {}", streams_text(streams));
                let plan = Bulk::throughput(streams, THROUGHPUT_TIME);
                let row = self.checks.throughput(&check, REPEATS, &plan, self.sides(family))?;
                self.record(row)?;
            }
        }
        Ok(())
    }

    /// Checks that no traffic passes between the two networks.
    fn isolation(&mut self) -> Result<(), Error> {
        for (family, name) in FAMILIES.iter().enumerate() {
            let check = format!("web and db are isolated, {name}");
            self.checks.begin(&check);
            let (web, db) = (&self.topology.web[0], &self.topology.db[0]);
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

    fn compare(
        &mut self,
        check: &str,
        unit: Unit,
        measure: impl Fn(&Pair<'_>) -> Result<Sample, Error>,
    ) -> Result<(), Error> {
        let row =
            self.checks.compare(check, REPEATS, unit, &mut self.sides(0), |pair| measure(pair))?;
        self.record(row)
    }

    /// The client and server pairs through heddle and through the bridge.
    fn sides(&self, family: usize) -> [Pair<'_>; 2] {
        [&self.topology.web, &self.topology.bridged].map(|containers| pair(containers, family))
    }

    fn record(&mut self, row: Row) -> Result<(), Error> {
        self.checks.record(row, [&mut self.topology.switch])
    }
}

fn pair(containers: &[Container; 2], family: usize) -> Pair<'_> {
    let [client, server] = [containers[0].netns(), containers[1].netns()];
    Pair { client, server, address: WEB.member_ips(1)[family] }
}
