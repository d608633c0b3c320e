//! The single-host topology of the tests with real programs.
//!
//! ```text
//! client ───┐
//!           ├─ host ─ lan
//! a, b, c ──┘
//! ```
//!
//! `lan` has no route to the containers, so it exchanges packets with them only through NAT.

use tests::prelude::*;

use super::program::Program;
use super::topology::{Driver, Path, Route};

/// The source address of the host's connections to a port published at 127.0.0.1: with a Linux
/// bridge, and with heddle.
pub(super) const HOST_SOURCE_ADDRESSES: [IpAddr; 2] =
    [GATEWAY, IpAddr::V4(Ipv4Addr::new(169, 254, 104, 2))];

const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 200, 1, 1));
const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 200, 1, 100));
const HOST_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 1, 1));
const LAN_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 1, 2));

pub(super) struct LocalHost {
    pub(super) testbed: Testbed,
    lan: Container,
    backends: &'static [&'static str],
}

impl LocalHost {
    pub(super) fn start(path: Path, driver: Driver) -> Self {
        let backends: &[&str] = if path == Path::BalancedVip { &["a", "b", "c"] } else { &["a"] };
        let plan = Plan::new().host(driver.settings()).network("web", "").port("client", "");
        let plan = backends.iter().fold(plan, |plan, name| plan.port(name, ""));
        let testbed = Testbed::prepare(plan.with_all_ports_as(Kind::VethPacket));
        let lan = testbed.add_lan(1500, &[LAN_IP]);
        add_addresses(testbed.host(), NIC, &[HOST_IP]);
        let mut host = Self { testbed, lan, backends };
        if driver == Driver::Kernel {
            host.create_bridge();
            host.add_dnat(path);
        } else {
            host.testbed.launch_and_wait();
            host.create_service(path);
        }
        host
    }

    pub(super) fn route(&self, path: Path) -> Route {
        let backend = |name: &&str| (self.testbed.container(name), self.address(name));
        let backends: Vec<_> = self.backends.iter().map(backend).collect();
        let client = self.testbed.container("client");
        match path {
            Path::Vip | Path::BalancedVip => Route::new(client, VIP, &backends),
            Path::PublishedFromHost => {
                Route::new(self.testbed.host(), Ipv4Addr::LOCALHOST.into(), &backends)
            }
            Path::PublishedFromLan => Route::new(&self.lan, HOST_IP, &backends),
            Path::Egress => Route::new(client, LAN_IP, &[(&self.lan, LAN_IP)]),
            _ => Route::new(client, self.address("a"), &backends),
        }
    }

    fn create_service(&self, path: Path) {
        let is_published = match path {
            Path::Vip | Path::BalancedVip => false,
            Path::PublishedFromHost | Path::PublishedFromLan => true,
            _ => return,
        };
        let mut command = self.testbed.command("service create programs --network=web");
        command.arg(format!("--vip={VIP}"));
        command.args(self.backends.iter().map(|name| format!("--backend={name}")));
        for (protocol, port) in listeners() {
            let host_port = if is_published { format!("{port}:") } else { String::new() };
            command.arg(format!("--port={host_port}{port}/{protocol}"));
        }
        stdout_of(&mut command);
    }

    /// Connects the containers as Docker Engine does.
    fn create_bridge(&self) {
        let host = self.testbed.host();
        let script = format!(
            "ip link add net1 up type bridge
             ip address add {GATEWAY}/24 dev net1
             cd /proc/sys/net
             echo 1 | tee ipv4/ip_forward ipv4/conf/net1/route_localnet
             [ ! -d bridge ] || echo 0 >bridge/bridge-nf-call-iptables"
        );
        host.sh(&script);
        host.nft(include_str!("../host/bridges.nft"));
        for name in self.testbed.plan().ports() {
            let container = self.testbed.container(name);
            add_port_veth(host, name, container, &[self.address(name)]);
            host.wait_until_running(&host_veth_name(name), TIMEOUT, self.testbed.cancel()).unwrap();
            host.sh(&format!("ip link set {} master net1", host_veth_name(name)));
            container.sh(&format!("ip route add default via {GATEWAY}"));
        }
    }

    /// Adds nftables DNAT rules that are equivalent to the service of [`Self::create_service`].
    fn add_dnat(&self, path: Path) {
        let ports: Vec<_> =
            listeners().map(|(protocol, port)| format!("{protocol} . {port}")).collect();
        let map_entry = |(index, name): (usize, &&str)| format!("{index} : {}", self.address(name));
        let backends: Vec<_> = self.backends.iter().enumerate().map(map_entry).collect();
        let (ports, count, backends) = (ports.join(", "), backends.len(), backends.join(", "));
        let dnat = format!(
            "meta l4proto . th dport {{ {ports} }} dnat ip to numgen inc mod {count} map {{ {backends} }}"
        );
        match path {
            // The DNAT rule goes into the client's namespace, so that backends see the client's
            // address.
            Path::Vip | Path::BalancedVip => {
                let rules = format!(
                    "add table inet vip
                     add chain inet vip output {{ type nat hook output priority -100; }}
                     add rule inet vip output ip daddr {VIP} {dnat}"
                );
                self.testbed.container("client").nft(&rules);
            }
            Path::PublishedFromHost | Path::PublishedFromLan => {
                self.testbed.host().nft(&format!("add rule inet engine published {dnat}"));
            }
            _ => {}
        }
    }

    fn address(&self, container: &str) -> IpAddr {
        self.testbed.address(container, V4)
    }
}

fn listeners() -> impl Iterator<Item = (&'static str, u16)> {
    let ranges = Program::ALL.into_iter().map(Program::listen_ports);
    ranges.flat_map(|(protocol, ports)| ports.map(move |port| (protocol, port)))
}
