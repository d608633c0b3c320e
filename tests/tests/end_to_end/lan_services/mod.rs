//! Services on a LAN: machines as backends, their checks, floods, VIPs that move between hosts or
//! are routed, and address conflicts.

mod backends;
mod checks;
mod conflicts;
mod failover;
mod floods;
mod layouts;
mod maintenance;
mod routed;
mod upgrades;

use perf::lab::balanced_lan::{self, BalancedLan, Site};
use tests::balancing::*;
use tests::prelude::*;

const GATEWAY: u8 = 2;
const PARENT: &str = "parent = \"eth0\"";
const LAN_PORT: &str = "[[port]]\nname = \"card\"\nnetwork = \"lan\"\nkind = \"device\"\ndevice = \"eth0\"\nlan = true";
const HOSTS: &str = "failover_hosts = [\"lb-a\", \"lb-b\"]";
const FAST_CHECK: &str =
    "health = { check = \"tcp\", interval = \"1s\", timeout = \"1s\", rise = 1, fall = 3 }";

/// A host with heddle on the LAN.
struct Balancer {
    host: Container,
    switch: Option<Switch>,
    client: Client,
    toml: String,
}

impl Balancer {
    fn start(testbed: &Testbed<()>, host: Container, tables: &str) -> Self {
        Self::start_with(testbed, host, format!("memory = \"128MiB\"\n{tables}"))
    }

    /// Starts a balancer with one card, which is its network's parent. `objects` continue that
    /// network's table.
    fn on_parent(testbed: &Testbed<()>, lan: &BalancedLan, objects: &str) -> Self {
        let host = lan.add_host(testbed.lab(), "lb", Some(21)).unwrap();
        Self::start(testbed, host, &(balanced_lan::network_toml(GATEWAY, PARENT) + objects))
    }

    /// `toml` continues the `[host]` table.
    fn start_with(testbed: &Testbed<()>, host: Container, toml: String) -> Self {
        let client = Client::new(balanced_lan::api_socket(testbed.lab(), &host));
        let mut balancer = Self { host, switch: None, client, toml };
        balancer.launch(testbed);
        balancer
    }

    fn launch(&mut self, testbed: &Testbed<()>) {
        let switch = balanced_lan::start_heddle(testbed.lab(), &self.host, &heddle(), &self.toml);
        self.switch = Some(switch.unwrap());
    }

    fn kill(&mut self) {
        self.switch.take().unwrap().kill().unwrap();
    }

    fn upgrade(&mut self, testbed: &Testbed<()>) {
        self.upgrade_to(testbed, &heddle().display().to_string());
    }

    fn upgrade_to(&mut self, testbed: &Testbed<()>, binary: &str) {
        let report = self.client.run_json(&["upgrade", "--json", "--binary", binary]);
        let pid = report["pid"].as_u64().unwrap();
        self.switch.as_mut().unwrap().follow(testbed.lab(), pid.try_into().unwrap()).unwrap();
    }

    /// The first service in `heddle status`.
    fn service(&self) -> Value {
        self.client.show("status")["services"][0].take()
    }

    /// The value of the first series in the metrics whose line has all of these parts.
    #[track_caller]
    fn metric(&self, parts: &[&str]) -> u64 {
        let page = eventually("metrics", || crate::metrics::scrape(self.host.netns()));
        let is_wanted = |line: &&str| parts.iter().all(|part| line.contains(part));
        let line = page.lines().filter(|line| !line.starts_with('#')).find(is_wanted);
        line.expect(parts[0]).rsplit(' ').next().unwrap().parse().unwrap()
    }

    /// The problems in `heddle status`, as JSON text.
    fn problems(&self) -> String {
        self.client.show("status")["problems"].to_string()
    }

    #[track_caller]
    fn wait_for_problem(&self, text: &str) {
        wait_until(&format!("`status` says: {text}"), || self.problems().contains(text));
    }

    #[track_caller]
    fn wait_for_ready(&self, count: usize) {
        wait_for_eq("the ready backends", &json!(count), || self.service()["ready"].take());
    }
}

fn lan() -> (Testbed<()>, BalancedLan) {
    let testbed = Testbed::empty();
    let lan = BalancedLan::build(testbed.lab()).unwrap();
    (testbed, lan)
}

/// The greetings of these servers, which see the address of `source` in the IP version of `vip`.
fn greetings(servers: &[usize], source: [IpAddr; 2], vip: IpAddr) -> BTreeSet<Greeting> {
    servers.iter().map(|server| (*server, source[usize::from(vip.is_ipv6())])).collect()
}

/// The service `web` at the VIPs, with the ports of the machines' servers.
fn service(backends: Vec<IpAddr>, keys: &str) -> String {
    balanced_lan::service_toml(backends, &format!("{PORTS_TOML}\n{keys}"))
}

/// A masquerading service at the IPv4 VIP.
fn masquerading(name: &str, keys: &str) -> String {
    let [vip, _] = vips();
    format!(
        "[[service]]\nname = \"{name}\"\nnetwork = \"lan\"\nvip = \"{vip}\"\nmasquerade = true\n{keys}\n"
    )
}

/// The servers that get 24 new connections to a port of the IPv4 VIP; `None` for a refusal.
fn servers_at(client: &Container, port: u16) -> Vec<Option<usize>> {
    let server = |_| Some(try_greeting(client, (vips()[0], port))?.0);
    Vec::from_iter(BTreeSet::from_iter((0..24).map(server)))
}

/// Why a connection to port 80 of a VIP fails before its first retransmission.
#[track_caller]
fn failure_at(client: &Container, vip: IpAddr) -> ErrorKind {
    client.connect_tcp((vip, 80), Duration::from_millis(200)).unwrap_err().kind()
}

#[track_caller]
fn wait_for_servers(client: &Container, port: u16, servers: &[usize]) {
    let expected = Vec::from_iter(servers.iter().copied().map(Some));
    wait_for_eq(&format!("the servers of port {port}"), &expected, || servers_at(client, port));
}

#[track_caller]
fn assert_connected(streams: &mut [TcpStream]) {
    for stream in streams {
        round_trip(stream);
    }
}
