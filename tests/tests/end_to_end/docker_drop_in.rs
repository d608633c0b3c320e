//! Commands that work with Docker's own drivers, on a host that `heddle setup` has configured.

use std::env;

use tests::prelude::*;

use super::tutorial::FAKE_SYSTEMD;

const BRIDGE_OPTION: &str = "-o com.docker.network.bridge";

/// A Docker host, and a client that routes 172.16.0.0/12 to it.
struct Hosts(Testbed<Lan<2>>);

impl Hosts {
    fn start(engine_config: &Value) -> Self {
        let hosts = Self(Testbed::lan());
        hosts.run(FAKE_SYSTEMD);
        hosts.run(&format!(
            "mkdir /etc/docker && echo '{engine_config}' >/etc/docker/daemon.json && heddle setup"
        ));
        // Engine 28 panics at its next start if it is stopped while it enables a managed plugin.
        hosts.run(
            "sed -i /^swarm_setup/d /etc/heddle/heddle.toml && systemctl restart heddle.service",
        );
        hosts.host().start_docker();
        hosts.client().run("ip route add 172.16.0.0/12 via 192.0.2.11");
        hosts
    }

    fn host(&self) -> &Machine {
        &self.0.hosts[0]
    }

    fn client(&self) -> &Machine {
        &self.0.hosts[1]
    }

    fn run(&self, line: &str) -> String {
        self.host().run(line)
    }

    fn create_network(&self, name: &str, flags: &str) {
        self.run(&format!("docker network create -d heddle {flags} {name}"));
    }

    /// Starts a container, and returns its namespace.
    fn run_container(&self, name: &str, flags: &str) -> Netns {
        self.run(&format!("docker run -d --name {name} --hostname {name} {flags} web"));
        let pid = self.run(&format!("docker inspect -f '{{{{.State.Pid}}}}' {name}"));
        Netns::open(self.host().path_via_proc(&format!("/proc/{pid}/ns/net"))).unwrap()
    }

    fn client_netns(&self) -> Netns {
        Netns::open(self.client().path_via_proc("/proc/1/ns/net")).unwrap()
    }

    #[track_caller]
    fn assert_served(&self, address: &str, container: &str) {
        assert_eq!(
            self.client().retry(&format!("curl -sf -m 3 {address}")),
            format!("{container} 192.0.2.12")
        );
    }

    fn wait_until_blocked(&self, address: &str) {
        self.client().retry(&format!("! curl -sf -m 0.5 {address}"));
    }

    fn restart_engine(&self) {
        self.host().kill_and_wait("dockerd", "TERM");
        self.host().start_docker();
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.host().remove_containers();
    }
}

#[test]
fn with_docker_ports_the_engine_lists_the_ports_and_rules_are_refused() {
    let hosts =
        Hosts::start(&json!({ "default-network-opts": { "heddle": { "docker_ports": "true" } } }));
    hosts.run(
        "cd /tmp && echo 'services: { web: { image: web, hostname: web, ports: [80] }, db: { image: web } }' >compose.yaml &&
         echo 'networks: { default: { driver: heddle, driver_opts: { name: app } } }' >/etc/heddle/compose.yaml",
    );
    let compose = |arguments| {
        hosts.run(&format!("cd /tmp && COMPOSE_FILE=compose.yaml:/etc/heddle/compose.yaml docker-compose {arguments}"))
    };
    compose("up -d");
    let port = compose("port web 80 | head -1 | cut -d: -f2");
    hosts.assert_served(&format!("192.0.2.11:{port}"), "web");
    assert_contains(&hosts.run("docker ps"), &format!(":{port}->80/tcp"));
    assert_contains(&compose("exec -T db wget -qO- web"), "web ");
    assert!(
        !compose("exec -T db ip link").contains("eth1"),
        "a container without ports stays on heddle alone"
    );
    for command in [
        "docker network create -d heddle -o masquerade=false other",
        "heddle network update app --acl 'deny any'",
        "heddle endpoint update $(heddle network inspect app | grep -om1 'docker-[0-9a-f]*') --acl 'deny any'",
    ] {
        assert_contains(&hosts.host().error_of(command), "bypass heddle");
    }
}

#[test]
#[ignore = "needs Testcontainers"]
fn testcontainers_finds_a_containers_port() {
    let python = format!("{}/bin/python", env::var("HEDDLE_TESTCONTAINERS").unwrap());
    let script = "
from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import HttpWaitStrategy
from urllib.request import urlopen
with Network(docker_network_kw={'driver': 'heddle', 'options': {'docker_ports': 'true'}}) as network:
    container = DockerContainer('web', hostname='tested').with_network(network).with_exposed_ports(80)
    with container.waiting_for(HttpWaitStrategy(80)):
        print(urlopen(f'http://{container.get_container_host_ip()}:{container.get_exposed_port(80)}').read())";
    let hosts = Hosts::start(&json!({}));
    let settings = "TESTCONTAINERS_RYUK_DISABLED=true TESTCONTAINERS_CONNECTION_MODE=docker_host TC_HOST=127.0.0.1";
    assert_contains(&hosts.run(&format!("{settings} {python} -c \"{script}\"")), "tested ");
}

#[test]
fn ports_are_published_through_two_gateways_and_follow_them_after_a_live_restore() {
    let hosts = Hosts::start(&json!({ "live-restore": true }));
    hosts.run("ip address add fd00:2::11/64 dev eth0 nodad");
    hosts.client().run("ip address add fd00:2::12/64 dev eth0 nodad");
    hosts.create_network("four", "");
    hosts.create_network("other", "");
    hosts.create_network("six", "--ipv4=false --ipv6");
    serve(&hosts.run_container("web", "--network four --network six -p 8080:90"), 90, 0);
    // The proxy would hide the client's address.
    let assert_is_direct = || {
        for (host, client) in [("192.0.2.11", "192.0.2.12"), ("fd00:2::11", "fd00:2::12")] {
            let mut stream = wait_for_server(&hosts.client_netns(), (host, 8080));
            assert_eq!(read_banner(&mut stream).1.to_string(), client);
        }
    };
    assert_is_direct();
    for network in ["four", "six"] {
        hosts.run(&format!(
            "docker network disconnect {network} web && docker network connect {network} web"
        ));
        assert_is_direct();
    }
    hosts.run_container("restored", "--network four --network other -p 8081:80");
    hosts.restart_engine();
    assert_is_direct();
    hosts.run("docker network disconnect four restored");
    hosts.assert_served("192.0.2.11:8081", "restored");
}

#[test]
fn published_ports_are_open_in_a_second_routed_network_and_with_direct_routing() {
    let hosts = Hosts::start(&json!({ "allow-direct-routing": true }));
    hosts.create_network("app", "--subnet 172.19.0.0/24 -o name=app");
    hosts.create_network(
        "open",
        &format!("--subnet 172.20.0.0/24 {BRIDGE_OPTION}.gateway_mode_ipv4=routed"),
    );
    hosts.run_container(
        "web",
        "--restart always --network name=app,gw-priority=1 --network open -p 8080:80",
    );
    for address in ["172.19.0.2", "172.20.0.2"] {
        hosts.assert_served(address, "web");
        hosts.wait_until_blocked(&format!("{address}:81"));
    }
    hosts.run("rm /etc/docker/daemon.json");
    hosts.restart_engine();
    hosts.assert_served("192.0.2.11:8080", "web");
    hosts.wait_until_blocked("172.19.0.2");

    hosts.run("heddle network update app --accept-mark 0x2/0x3");
    hosts.run("iptables -t mangle -A PREROUTING -p tcp --dport 81 -j MARK --set-mark 0xe");
    hosts.assert_served("172.19.0.2:81", "web");
    hosts.wait_until_blocked("172.19.0.2");
}

#[test]
fn networks_and_options_of_dockers_own_drivers_work() {
    let hosts = Hosts::start(&json!({}));
    hosts.create_network(
        "pair",
        &format!("--internal --subnet 172.21.0.0/31 {BRIDGE_OPTION}.gateway_mode_ipv4=isolated"),
    );
    hosts.create_network("near", "--subnet 172.22.0.0/24 --ipv6 --subnet fe80::/64 -o name=near -o com.docker.network.advertise_addr_nmsgs=0 -o org.example.team=blue");
    hosts.run("heddle service create front --network near --port 80");
    let left = hosts.run_container("left", "--network name=near,driver-opt=team=blue");
    hosts.run_container("right", "--network near --network pair");
    hosts.run("docker network connect pair left");
    left.sh("ping -c1 -w5 172.21.0.0 && ping -c1 -w5 fe80::3%eth0");

    for (name, prefix) in [("left", "10.80.0"), ("right", "10.80.1")] {
        hosts.client().run(&format!("ip address add {prefix}.1/24 dev eth0"));
        hosts.create_network(name, &format!("-o parent=eth0 --subnet {prefix}.0/24"));
        hosts.run(&format!(
            "docker network disconnect near {name} && docker network connect {name} {name}"
        ));
        hosts.assert_served(&format!("--interface 192.0.2.12 {prefix}.2"), name);
    }
    let error = hosts
        .host()
        .error_of("docker network create -d heddle -o parent=eth0 -o macvlan_mode=private third");
    assert_contains(&error, "share their settings");
    hosts.run("docker rm -f left && docker network rm left");
    hosts.assert_served("--interface 192.0.2.12 10.80.1.2", "right");
    assert!(!hosts.run("heddle show networks").contains("10.80.0."));
    hosts.run("docker rm -f right && docker network rm right");
    assert!(!hosts.run("heddle show networks").contains("eth0"));
}

/// The kernel need not have SCTP sockets, so both ends of the handshake's first half are raw
/// sockets.
#[test]
fn an_sctp_port_is_published() {
    const PRELUDE: &str = "
import socket
from scapy.layers.sctp import SCTP, SCTPChunkInit, SCTPChunkInitAck
raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, 132)";
    const SERVER: &str = "
raw.settimeout(60)
packet, client = raw.recvfrom(999)
init = SCTP(packet[20:])
raw.sendto(bytes(SCTP(sport=init.dport, dport=init.sport, tag=67) / SCTPChunkInitAck(init_tag=68)), client)
print(client[0], init.dport)";
    const CLIENT: &str = "
import select
for port in range(5000, 5300):
    raw.sendto(bytes(SCTP(sport=port, dport=3868, tag=0) / SCTPChunkInit(init_tag=67)), ('192.0.2.11', 0))
    while select.select([raw], [], [], 0.2)[0]:
        packet, server = raw.recvfrom(999)
        if SCTPChunkInitAck in SCTP(packet[20:]):
            print(server[0], SCTP(packet[20:]).sport)
            raise SystemExit";
    let hosts = Hosts::start(&json!({}));
    hosts.create_network("core", "");
    let ends = [
        (hosts.run_container("server", "--network core -p 3868:38412/sctp"), SERVER),
        (hosts.client_netns(), CLIENT),
    ];
    let outputs = concurrently(ends, |(netns, script)| {
        netns.stdout(Command::new("/usr/bin/python3").args(["-c", &[PRELUDE, script].concat()]))
    });
    assert_eq!(outputs, ["192.0.2.12 38412\n", "192.0.2.11 3868\n"]);
}

#[test]
fn only_an_unconditional_last_drop_counts_as_the_policy_and_only_with_the_setting() {
    let hosts = Hosts::start(&json!({}));
    hosts.create_network("app", "");
    hosts.run_container("web", "--network app -p 8080:80 -p 8081:81");
    hosts.run("iptables -A FORWARD -p tcp --dport 81 -j DROP && iptables -A FORWARD -j REJECT");
    for _ in 0..2 {
        hosts.host().retry("iptables -S FORWARD | tail -2 | head -1 | grep heddle:");
        hosts.wait_until_blocked("192.0.2.11:8081");
        hosts.assert_served("192.0.2.11:8080", "web");
        hosts.run("sed -i 's/^last_drop_is_policy/#&/' /etc/heddle/heddle.toml && heddle reload");
        hosts.wait_until_blocked("192.0.2.11:8080");
        assert_contains(&hosts.run("heddle doctor || true"), "last_drop_is_policy = true");
        hosts.run("sed -i 's/^#last_drop/last_drop/' /etc/heddle/heddle.toml && heddle reload");
    }
}

#[test]
fn allow_rules_are_in_place_before_the_policy_becomes_drop() {
    let hosts = Hosts::start(&json!({}));
    hosts.run("iptables -P FORWARD ACCEPT");
    hosts.create_network("app", "-o com.docker.network.bridge.name=brapp");
    hosts.host().retry("iptables -S FORWARD | grep 'brapp.*heddle:'");
    hosts.run("sed -i 's/^last_drop_is_policy/#&/' /etc/heddle/heddle.toml && heddle reload");
    hosts.host().retry("! iptables -S FORWARD | grep heddle:");
}

#[test]
fn heddle_starts_no_engine_through_its_socket_and_removes_endpoints_that_the_engine_lacks() {
    let hosts = Hosts::start(&json!({}));
    hosts.create_network("app", "-o name=app");
    hosts.run("pkill -x heddle && while pidof heddle; do sleep 0.05; done");
    hosts.host().spawn("heddle", "env HEDDLE_LOG=info,plugins::docker::engine=debug heddle run");
    hosts.host().retry("heddle show ports");
    hosts.host().kill_and_wait("dockerd", "TERM");
    hosts.host().spawn(
        "dockerd",
        "systemd-socket-activate -E PATH -l /run/docker.sock dockerd --storage-driver=vfs -H fd://",
    );
    // A new process tries the socket at once, and knows of no engine's exit.
    hosts.host().retry("test -S /run/docker.sock");
    hosts.run("heddle upgrade && heddle endpoint create docker-0123456789ab --network app --kind handover --device hd0123456789ab");
    let attempts = || hosts.run("grep -c 'would start the engine' /var/log/heddle || true");
    let before = attempts();
    wait_within("heddle needs the engine", CONVERGENCE_TIMEOUT, || attempts() != before);
    hosts.run("! pidof dockerd");
    hosts.run("docker version");
    hosts.host().retry("! heddle endpoint inspect docker-0123456789ab");
    hosts.run_container("web", "--network app");
    hosts.host().retry("heddle show ports | grep ^web");
}
