//! The topology of these tests: a host with containers, and a neighbour called `outside`.
//!
//! ```text
//! a, b (web) ───────┐
//! c (other) ────────┼─ host ─ wan ─ outside
//! d (db, internal) ─┘
//! ```
//!
//! Every namespace runs a server at [`PORT`]. The neighbour's default routes lead to the host, so
//! only the host's rules keep it from the containers.

use ipnet::IpNet;

use super::server::Servers;
use super::*;

/// An IPv4 and an IPv6 address of one device.
pub(super) type Addresses = [IpAddr; 2];

/// The data path that connects the containers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Driver {
    Bridges,
    Heddle,
}

/// The namespaces of one test. Methods take them by name, and panic if they fail.
pub(super) struct HostSetup {
    pub(super) testbed: Testbed,
    pub(super) servers: Servers,
    driver: Driver,
    /// The namespaces that are not in the testbed's plan.
    extra_namespaces: BTreeMap<String, Container>,
    /// The description and the outcome of each probe so far.
    outcomes: Vec<(String, String)>,
    service_count: usize,
}

/// TCP and UDP ports of the host that are forwarded to a container.
pub(super) struct PublishedPorts {
    pub(super) backend: &'static str,
    /// The host address to publish on. `None` means all IPv4 and IPv6 addresses.
    pub(super) address: Option<IpAddr>,
    pub(super) ports: RangeInclusive<u16>,
    /// The container's port for the first of `ports`.
    pub(super) target: u16,
}

/// Runs a scenario on Linux bridges, on heddle's workers and with flow offload, and compares the
/// outcomes of its probes.
pub(super) fn compare_with_bridges(scenario: fn(&mut HostSetup)) {
    compare_plan_with_bridges(&plan(""), scenario);
}

pub(super) fn compare_plan_with_bridges(plan: &Plan, scenario: fn(&mut HostSetup)) {
    use Driver::{Bridges, Heddle};
    let variants = [(Bridges, Kind::Tap), (Heddle, Kind::Tap), (Heddle, Kind::VethPacket)];
    let [kernel, workers, offloaded] = variants.map(|(driver, kind)| {
        let mut setup =
            HostSetup { driver, ..HostSetup::prepare(plan.clone().with_all_ports_as(kind)) };
        setup.launch();
        scenario(&mut setup);
        setup.outcomes
    });
    assert!(!kernel.is_empty());
    assert_eq!(kernel, workers);
    assert_eq!(kernel, offloaded);
}

/// The networks and ports of the diagram in this module's documentation.
pub(super) fn plan(web: &str) -> Plan {
    let plan = Plan::new().network("web", web).port("a", "").port("b", "");
    plan.network("other", "").port("c", "").network("db", "internal = true").port("d", "")
}

/// The IPv4 and IPv6 addresses with the host part `member` in a network. The gateway is 1, and the
/// first container 2.
pub(super) fn address(network: u8, member: u8) -> Addresses {
    Plan::addresses_of(network, member)
}

pub(super) fn gateway(network: u8) -> Addresses {
    address(network, 1)
}

/// The IPv4 and IPv6 addresses with the host part `member` on one of the host's external links. The
/// host itself is 1.
pub(super) const fn link_ips(link: u8, member: u8) -> Addresses {
    let ipv6 = Ipv6Addr::new(0x2001, 0xdb8, link as u16, 0, 0, 0, 0, member as u16);
    [IpAddr::V4(Ipv4Addr::new(198, 18, link, member)), IpAddr::V6(ipv6)]
}

impl HostSetup {
    /// Creates the topology, and starts heddle with the networks of `plan`.
    pub(super) fn start(plan: Plan) -> Self {
        let mut setup = Self::prepare(plan);
        setup.launch();
        setup
    }

    /// Creates the namespaces and the link between the host and `outside`, without starting heddle.
    /// IP forwarding is off everywhere.
    pub(super) fn prepare(plan: Plan) -> Self {
        let mut setup = Self {
            testbed: Testbed::prepare(plan),
            servers: Servers::default(),
            driver: Driver::Heddle,
            extra_namespaces: BTreeMap::new(),
            outcomes: Vec::new(),
            service_count: 0,
        };
        setup.testbed.plan().ports().chain(["host"]).for_each(|name| setup.init_namespace(name));
        setup.add_namespace("outside");
        setup.add_veth("wan", "outside", DEVICE);
        setup.add_addresses("host", "wan", HOST);
        setup.add_addresses("outside", DEVICE, OUTSIDE);
        setup.add_default_routes("host", OUTSIDE);
        setup.add_default_routes("outside", HOST);
        setup
    }

    pub(super) fn launch(&mut self) {
        match self.driver {
            Driver::Bridges => bridges::set_up_bridges(self),
            Driver::Heddle => self.testbed.launch_and_wait(),
        }
    }

    /// Runs the probes, and panics with a list of those whose outcome differs from the expected
    /// one.
    #[track_caller]
    pub(super) fn check(&mut self, probes: &[Probe]) {
        let mut faults = Vec::new();
        for probe::Report { description, expected, outcome } in probe::run_probes(self, probes) {
            if outcome != expected {
                faults.push(format!("{description}: expected `{expected}`, got `{outcome}`"));
            }
            self.outcomes.push((description, outcome));
        }
        faults.extend(self.servers.misdelivered());
        assert!(
            faults.is_empty(),
            "{:?}:\n{}\n{}",
            self.driver,
            faults.join("\n"),
            self.diagnostics()
        );
    }

    /// Opens connections for [`echo::round_trip`] over both IP versions. Each row has the client,
    /// the server and the server's addresses.
    pub(super) fn open_streams(&self, rows: &[(&str, &str, Addresses)]) -> Vec<TcpStream> {
        let mut streams = Vec::new();
        for (client, server, addresses) in rows {
            echo::serve(self.netns(server), ECHO_PORT, 0);
            streams.extend(addresses.map(|ip| echo::open(self.netns(client), (ip, ECHO_PORT))));
        }
        streams
    }

    pub(super) fn publish(&mut self, backend: &'static str, address: Option<IpAddr>, port: u16) {
        self.publish_ports(&PublishedPorts { backend, address, ports: port..=port, target: PORT });
    }

    /// Publishes TCP and UDP ports with a backend that has only the IPv4 address of container `a`.
    pub(super) fn publish_ipv4_backend(&self, target: Value, published: Value) {
        let ports = tcp_and_udp(target, published);
        let backends = [json!({ "address": address(1, 2)[0] })];
        let service =
            json!({ "name": "four", "network": "web", "ports": ports, "backends": backends });
        self.testbed.create("services", &service).unwrap();
    }

    pub(super) fn publish_ports(&mut self, published_ports: &PublishedPorts) {
        match self.driver {
            Driver::Bridges => bridges::add_dnat(self, published_ports),
            Driver::Heddle => {
                self.service_count += 1;
                let service =
                    published_ports.to_service(&format!("service-{}", self.service_count));
                self.testbed.create("services", &service).unwrap();
            }
        }
    }

    /// Creates a network of heddle with one endpoint, whose namespace is called `container`.
    pub(super) fn add_network(&mut self, name: &str, container: &str, addresses: &[IpAddr]) {
        let subnets = addresses.iter().map(|address| with_prefix(*address).trunc().to_string());
        let subnets: Vec<String> = subnets.collect();
        let network = json!({ "name": name, "driver": "bridge", "subnets": subnets });
        self.testbed.create("networks", &network).unwrap();
        self.add_endpoint(name, container, addresses);
    }

    /// Creates an endpoint and its namespace. It may take an address that is in quarantine.
    pub(super) fn add_endpoint(&mut self, network: &str, container: &str, addresses: &[IpAddr]) {
        self.add_namespace(container);
        let endpoint = json!({
            "network": network, "name": container, "kind": "tap", "device": DEVICE, "reuse": true,
            "netns": self.container(container).netns_name(), "address": addresses,
        });
        self.testbed.create("endpoints", &endpoint).unwrap();
        self.container(container)
            .wait_until_running(DEVICE, TIMEOUT, self.testbed.cancel())
            .unwrap();
    }

    /// Creates a namespace with a server and no device.
    pub(super) fn add_namespace(&mut self, name: &str) {
        self.extra_namespaces.insert(name.to_owned(), self.testbed.add_namespace(name));
        self.init_namespace(name);
    }

    pub(super) fn add_veth(&self, device: &str, namespace: &str, peer: &str) {
        let netns = self.container(namespace).netns_name();
        self.run("host", &format!("ip link add {device} type veth peer name {peer} netns {netns}"));
    }

    /// Sets a device up with these addresses and a link-local one. None of them is tentative.
    pub(super) fn add_addresses(&self, namespace: &str, device: &str, addresses: Addresses) {
        let [ipv4, ipv6] = addresses.map(with_prefix);
        let last_octet = addresses[0].to_string().rsplit('.').next().unwrap().to_owned();
        let script = format!(
            "ip link set {device} addrgenmode none; ip link set {device} up
             ip address add {ipv4} dev {device}
             ip address add {ipv6} dev {device} nodad
             ip address add fe80::{last_octet}/64 dev {device} nodad"
        );
        self.run(namespace, &script);
        self.netns(namespace).wait_for_nodad_addresses();
    }

    pub(super) fn add_default_routes(&self, namespace: &str, [ipv4, ipv6]: Addresses) {
        let script =
            format!("ip route replace default via {ipv4}; ip route replace ::/0 via {ipv6}");
        self.run(namespace, &script);
    }

    pub(super) fn set_forwarding(&self, namespace: &str, is_on: bool) {
        let value = u8::from(is_on);
        let script = format!("for file in {FORWARDING_FILES}; do echo {value} >$file; done");
        self.run(namespace, &script);
    }

    pub(super) fn gateway_device(&self, network: u8) -> String {
        let line = self.run("host", &format!("ip -brief address show to {}", gateway(network)[0]));
        line.split(' ').next().unwrap().to_owned()
    }

    /// Whether the host forwards IPv4 and IPv6.
    pub(super) fn forwarding_flags(&self) -> Vec<bool> {
        let values = self.run("host", &format!("cat {FORWARDING_FILES}"));
        values.lines().map(|value| value == "1").collect()
    }

    pub(super) fn nft(&self, rules: &str) {
        self.netns("host").nft(rules);
    }

    /// Returns the output of a shell script, and panics if one of its commands fails.
    #[track_caller]
    pub(super) fn run(&self, namespace: &str, script: &str) -> String {
        self.netns(namespace).sh(script)
    }

    pub(super) fn netns(&self, name: &str) -> &Netns {
        self.container(name).netns()
    }

    pub(super) fn container(&self, name: &str) -> &Container {
        match self.extra_namespaces.get(name) {
            Some(container) => container,
            None if name == "host" => self.testbed.host(),
            None => self.testbed.container(name),
        }
    }

    /// Starts a namespace's server, and disables IP forwarding and reverse path filtering, which a
    /// new namespace can inherit.
    fn init_namespace(&self, name: &str) {
        self.set_forwarding(name, false);
        self.run(name, "for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$file; done");
        self.servers.start(self.netns(name), PORT, name);
    }

    /// The host's configuration and the end of heddle's log, for a failure message.
    fn diagnostics(&self) -> String {
        let log = self.testbed.directory().join("host.log").display().to_string();
        let script = "ip -brief address; ip route; ip -6 route; nft list ruleset | head -n 150";
        self.run("host", &format!("set +e; {script}; tail -n 30 '{log}'; true"))
    }
}

impl PublishedPorts {
    /// The API's JSON for a service in the network `web` that publishes these ports.
    fn to_service(&self, name: &str) -> Value {
        let (first, last) = (*self.ports.start(), *self.ports.end());
        let target = match last - first {
            0 => json!(self.target),
            span => json!(format!("{}-{}", self.target, self.target + span)),
        };
        let published = match self.address {
            None if first == last => json!(first),
            None => json!(format!("{first}-{last}")),
            Some(address) => {
                assert_eq!(first, last, "these tests publish no range at one address");
                json!(SocketAddr::new(address, first))
            }
        };
        let mut ports = tcp_and_udp(target, published);
        if self.address.is_some() {
            ports.iter_mut().for_each(|port| port["mode"] = json!("host"));
        }
        let backends = [json!({ "endpoint": self.backend })];
        json!({ "name": name, "network": "web", "ports": ports, "backends": backends })
    }
}

fn with_prefix(address: IpAddr) -> IpNet {
    IpNet::new_assert(address, if address.is_ipv4() { 24 } else { 64 })
}

/// The port of every namespace's server.
pub(super) const PORT: u16 = 7000;

/// The host's addresses on the link `wan`.
pub(super) const HOST: Addresses = link_ips(1, 1);
pub(super) const OUTSIDE: Addresses = link_ips(1, 2);
pub(super) const LOOPBACK: Addresses =
    [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

const FORWARDING_FILES: &str =
    "/proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding";
