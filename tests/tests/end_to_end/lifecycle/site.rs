//! The hosts and containers. Events hit `host`, at 192.0.2.11. In a cluster, `peer` is at
//! 192.0.2.12. Both are on a bridge in the namespace `outside`, which is their router at 192.0.2.1.

use std::fmt::Write as _;

use api::show::flows;
use tests::prelude::*;

use super::daemon::Daemon;

/// The port of the echo servers that firewall rules and ACLs block.
pub(super) const BLOCKED_PORT: u16 = 7002;
/// The host port that leads to [`BLOCKED_PORT`].
pub(super) const PUBLISHED_BLOCKED_PORT: u16 = 8082;

/// The virtual IP of the service that has the host's published ports.
pub(super) const LOCAL_VIP: &str = "10.9.1.200";
/// Workers open this many connections before the kernel may.
const CONNECTIONS_BEFORE_SERVICE_FLOWS: usize = 4096;

/// The first three bytes of the addresses in the unencrypted overlay.
pub(super) const CLEAR_PREFIX: [u8; 3] = [10, 9, 3];
/// The first three bytes of the addresses in the encrypted overlay.
pub(super) const SECRET_PREFIX: [u8; 3] = [10, 9, 4];

/// The name, network and addresses of each endpoint in the host's configuration file.
const LOCAL_ENDPOINTS: [(&str, &str, &[&str]); 6] = [
    ("client", "web", &["10.9.1.10", "fd00:9:1::10"]),
    ("server", "web", &["10.9.1.11", "fd00:9:1::11"]),
    ("guarded", "web", &["10.9.1.12"]),
    ("backend-1", "web", &["10.9.1.13"]),
    ("backend-2", "web", &["10.9.1.14"]),
    ("neighbour", "other", &["10.9.2.10"]),
];

/// The name, network and address of each endpoint in an overlay. Those named `peer-…` are on the
/// peer.
const OVERLAY_ENDPOINTS: [(&str, &str, &str); 6] = [
    ("clear", "clear-net", "10.9.3.100"),
    ("backend", "clear-net", "10.9.3.101"),
    ("secret", "secret-net", "10.9.4.100"),
    ("peer-clear", "clear-net", "10.9.3.150"),
    ("peer-backend", "clear-net", "10.9.3.151"),
    ("peer-secret", "secret-net", "10.9.4.150"),
];

/// The network, virtual IP and only backend of each service in an overlay.
const OVERLAY_SERVICES: [(&str, &str, &str); 3] = [
    ("clear-net", "10.9.3.201", "backend"),
    ("clear-net", "10.9.3.202", "peer-backend"),
    ("secret-net", "10.9.4.202", "peer-secret"),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Layout {
    Alone,
    Cluster,
    /// A cluster whose other host is upgraded to the binary under test before the first event.
    UpgradedPeer,
}

/// The host's role in a cluster. The peer has the other one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    Manager,
    Worker,
}

/// What events change in the host's configuration file.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Settings {
    pub(super) has_one_worker: bool,
    /// One more network, and one more service.
    pub(super) has_extras: bool,
    has_acl: bool,
}

pub(super) struct Site {
    // Fields are dropped in this order.
    pub(super) host: Daemon,
    peer: Option<Daemon>,
    pub(super) layout: Layout,
    pub(super) settings: Settings,
    pub(super) namespaces: BTreeMap<&'static str, Container>,
    testbed: Testbed<()>,
}

impl Site {
    pub(super) fn start(layout: Layout, role: Role, binary: &Path) -> Self {
        let testbed = Testbed::empty();
        let daemon = |name| Daemon::new(testbed.directory(), name, binary);
        let mut site = Self {
            host: daemon("host"),
            peer: (layout != Layout::Alone).then(|| daemon("peer")),
            layout,
            settings: Settings::default(),
            namespaces: BTreeMap::new(),
            testbed,
        };
        site.add_namespaces();
        site.close_forward_chain();
        site.start_host();
        if site.peer.is_some() {
            site.start_peer(role);
        }
        site
    }

    /// Adds the firewall rules and ACLs that close the routes to [`BLOCKED_PORT`].
    pub(super) fn block(&mut self) {
        let rule = |key, port| format!("{key} . th dport {{ \"br-hd-web\" . {port} }} drop");
        let from_containers = rule("iifname", BLOCKED_PORT);
        let published = rule("oifname", BLOCKED_PORT);
        self.namespaces["host"].nft(&format!(
            "table inet administrator {{
                chain forward {{ type filter hook forward priority 0; {from_containers}; {published}; }}
                chain input {{ type filter hook input priority 0; {from_containers}; }}
            }}"
        ));
        self.settings.has_acl = true;
        self.reload();
        if self.peer.is_some() {
            let rules = acl("peer-clear");
            let mut arguments = vec!["endpoint", "update", "backend"];
            arguments.extend(rules.iter().flat_map(|rule| ["--acl", rule]));
            self.host.run(&arguments);
        }
    }

    /// Connects to the local service and through an ACL, until the kernel has a service flow for
    /// each. The servers must be listening.
    pub(super) fn start_service_flows(&self) {
        for server in [LOCAL_VIP, "10.9.1.12"] {
            self.start_service_flow(SocketAddr::new(ip(server), ECHO_PORT));
        }
    }

    fn start_service_flow(&self, service: SocketAddr) {
        let is_service_flow = |flow: &flows::Flow| {
            flow.matched[0].port.is_none() && flow.matched[1].address == service.ip()
        };
        let connect = |count| {
            let connect_once = |_| TcpStream::connect_timeout(&service, TIMEOUT).map(drop);
            self.namespaces["client"].inside(|| (0..count).try_for_each(connect_once));
        };
        connect(CONNECTIONS_BEFORE_SERVICE_FLOWS);
        wait_within("the kernel has a service flow", CONVERGENCE_TIMEOUT, || {
            connect(67);
            let view: flows::View = self.host.client.show_as("flows?limit=65536");
            view.flows.iter().any(is_service_flow)
        });
    }

    /// Applies the current settings.
    pub(super) fn reload(&mut self) {
        self.write_configuration("");
        self.host.switch().reload_and_wait().unwrap();
    }

    /// Writes the host's configuration file with the current settings, followed by `tables`.
    pub(super) fn write_configuration(&mut self, tables: &str) {
        let configuration = self.configuration() + tables;
        self.host.switch().configure(&configuration).unwrap();
    }

    /// Starts the binary under test on the host, and waits until it reports that it is ready.
    pub(super) fn launch(&mut self) {
        self.host.set_current();
        self.start_host();
    }

    /// Follows the host's daemon to its new process. `report` is the output of
    /// [`Daemon::upgrade_command`].
    pub(super) fn follow_upgrade(&mut self, report: &str) {
        self.host.follow_upgrade(&self.testbed, report);
    }

    /// Empties the neighbour caches of all containers.
    pub(super) fn flush_neighbours(&self) {
        let local = LOCAL_ENDPOINTS.iter().map(|(name, ..)| name);
        let names = local.chain(OVERLAY_ENDPOINTS.iter().map(|(name, ..)| name));
        names.filter_map(|name| self.namespaces.get(name)).for_each(daemon_down::flush_neighbors);
    }

    pub(super) fn log_path(&self) -> PathBuf {
        self.testbed.directory().join("host.log")
    }

    /// The logs of all hosts.
    pub(super) fn logs(&self) -> String {
        let hosts = ["host", "peer"].into_iter().filter_map(|name| self.namespaces.get(name));
        let log = |host: &Container| format!("--- {}\n{}", host.name(), self.testbed.log_of(host));
        hosts.map(log).collect()
    }

    /// The drop counters of all hosts, which name the cause of a lost packet.
    pub(super) fn drops(&self) -> String {
        let of = |daemon: &Daemon| {
            Vec::from_iter(daemon.client.drop_counts().into_iter().filter(|(_, count)| *count > 0))
        };
        format!(
            "drops of the host: {:?}, of the peer: {:?}",
            of(&self.host),
            self.peer.as_ref().map(of)
        )
    }

    fn add_namespaces(&mut self) {
        let mut names = vec!["outside", "host"];
        names.extend(LOCAL_ENDPOINTS.map(|(name, ..)| name));
        if self.peer.is_some() {
            names.push("peer");
            names.extend(OVERLAY_ENDPOINTS.map(|(name, ..)| name));
        }
        self.namespaces.extend(names.iter().map(|name| (*name, self.testbed.add_namespace(name))));
        let outside = &self.namespaces["outside"];
        outside.sh("ip link add lan up type bridge; ip address add 192.0.2.1/24 dev lan");
        for (name, address) in [("host", "192.0.2.11"), ("peer", "192.0.2.12")] {
            let Some(host) = self.namespaces.get(name) else { continue };
            let netns = host.netns_name();
            outside.exec(&format!(
                "ip link add to-{name} up master lan type veth peer name eth0 netns {netns}"
            ));
            // A wire carries complete checksums, whereas a veth passes partial ones on.
            outside.exec(&format!("ethtool --offload to-{name} tx off"));
            host.sh(&format!(
                "ip link set eth0 up; ip address add {address}/24 dev eth0; \
                 ip route add default via 192.0.2.1"
            ));
        }
    }

    /// Sets the policy that Docker and ufw set, so that forwarding depends on heddle's allow rules.
    fn close_forward_chain(&self) {
        let host = &self.namespaces["host"];
        host.exec("iptables -P FORWARD DROP");
    }

    fn start_host(&mut self) {
        let configuration = self.configuration();
        self.host.start(&self.testbed, &self.namespaces["host"], &configuration);
    }

    fn start_peer(&mut self, role: Role) {
        let mut peer = self.peer.take().expect("a cluster");
        peer.start(&self.testbed, &self.namespaces["peer"], &self.host_tables("peer", ""));
        let (manager, address, worker) = match role {
            Role::Manager => (&self.host, "192.0.2.11", &peer),
            Role::Worker => (&peer, "192.0.2.12", &self.host),
        };
        manager.run("cluster init");
        worker.run(&format!("cluster join {} {address}", manager.run("cluster token")));
        manager.run("network create clear-net --driver overlay --subnet 10.9.3.0/24");
        manager.run("network create secret-net --driver overlay --subnet 10.9.4.0/24 --encrypted");
        self.create_overlay_objects(&peer);
        if self.layout == Layout::UpgradedPeer {
            let report = stdout_of(&mut peer.upgrade_command());
            peer.follow_upgrade(&self.testbed, &report);
        }
        self.peer = Some(peer);
    }

    fn create_overlay_objects(&self, peer: &Daemon) {
        let host_of =
            |endpoint: &str| if endpoint.starts_with("peer-") { peer } else { &self.host };
        for (name, network, address) in OVERLAY_ENDPOINTS {
            let netns = self.namespaces[name].netns_name();
            host_of(name).run(&format!(
                "endpoint create {name} --network {network} --kind veth --netns {netns} --address {address}"
            ));
        }
        for (network, vip, backend) in OVERLAY_SERVICES {
            host_of(backend).run(&format!(
                "service create to-{backend} --network {network} --vip {vip} --backend {backend} \
                 --port {ECHO_PORT} --port {ECHO_PORT}/udp"
            ));
        }
    }

    fn configuration(&self) -> String {
        let Settings { has_one_worker, has_extras, has_acl } = self.settings;
        let workers = if has_one_worker { "workers = [0]" } else { "workers = [0, 1]" };
        let mut toml = self.host_tables("host", workers);
        toml += &network_toml("web", &["10.9.1.0/24", "fd00:9:1::/64"]);
        toml += &network_toml("other", &["10.9.2.0/24"]);
        for (name, network, addresses) in LOCAL_ENDPOINTS {
            let netns = self.namespaces[name].netns_name();
            let _ = writeln!(
                toml,
                "[[port]]\nname = {name:?}\nnetwork = {network:?}\nkind = \"veth\"\n\
                 netns = {netns:?}\naddress = {addresses:?}"
            );
            if has_acl && name == "guarded" {
                let _ = writeln!(toml, "acl = {:?}", acl("client"));
            }
        }
        if has_extras {
            toml += &network_toml("extra", &["10.9.5.0/24"]);
            toml +=
                &service_toml("extra", json!({ "vip": "10.9.1.201", "ports": [{ "target": 80 }] }));
        }
        toml + &local_service_toml()
    }

    fn host_tables(&self, name: &str, settings: &str) -> String {
        let path = self.testbed.directory().join(name);
        format!(
            "[host]\nname = {name:?}\nmemory = \"128MiB\"\nnetns = {netns:?}\n\
             state = \"{path}.state\"\napi = \"{path}.api\"\n{settings}\n[underlay]\ndevice = \"eth0\"\n",
            netns = self.namespaces[name].own_netns(),
            path = path.display(),
        )
    }
}

fn network_toml(name: &str, subnets: &[&str]) -> String {
    format!("[[network]]\nname = {name:?}\ndriver = \"bridge\"\nsubnets = {subnets:?}\n")
}

fn local_service_toml() -> String {
    let open = tcp_and_udp(ECHO_PORT, PUBLISHED_PORT);
    let blocked = tcp_and_udp(BLOCKED_PORT, PUBLISHED_BLOCKED_PORT);
    let ports = [open, blocked].concat();
    let backends = ["backend-1", "backend-2"].map(|name| json!({ "endpoint": name }));
    service_toml("front", json!({ "vip": LOCAL_VIP, "ports": ports, "backends": backends }))
}

/// An ACL that keeps one endpoint from [`BLOCKED_PORT`]. It would let everything pass if that name
/// were unknown.
fn acl(client: &str) -> [String; 4] {
    let deny = |protocol| format!("deny {protocol} from {client} port {BLOCKED_PORT}");
    // Otherwise a reply that is under way when the ACL is added would open the flow from the other
    // side.
    let deny_outgoing = format!("deny udp to {client}");
    [deny("tcp"), deny("udp"), deny_outgoing, "allow any".to_owned()]
}
