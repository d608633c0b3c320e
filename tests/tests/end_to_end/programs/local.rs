//! The topology of the paths with one host.
//!
//! ```text
//! client ───┐
//!           ├─ host ─ lan
//! a, b, c ──┘
//! ```
//!
//! `lan` has no route to the containers, so it exchanges packets with them only through NAT.

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

use perf::lab::host::Container;
use perf::lab::process;
use tests::{DEVICE, Family, Kind, NIC, PATIENCE, Plan, World, assign, near_end, plug};

use super::program::Program;
use super::topology::{Driver, Path, Route};

/// The source of the host's connections to a port published at 127.0.0.1: on a bridge, and on heddle.
pub(super) const HOST_ALIASES: [IpAddr; 2] = [GATEWAY, IpAddr::V4(Ipv4Addr::new(169, 254, 104, 2))];

const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 200, 1, 1));
const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 200, 1, 100));
const HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 1, 1));
const LAN: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 1, 2));

pub(super) struct LocalHost {
    pub(super) world: World,
    lan: Container,
    backends: &'static [&'static str],
}

impl LocalHost {
    pub(super) fn start(path: Path, driver: Driver) -> Self {
        let backends: &[&str] = if path == Path::BalancedVip { &["a", "b", "c"] } else { &["a"] };
        let plan = Plan::new().host(driver.settings()).network("web", "").port("client", "");
        let plan = backends.iter().fold(plan, |plan, name| plan.port(name, ""));
        let world = World::prepare(plan.all_of(Kind::VethPacket));
        let lan = world.lab().container("lan").unwrap();
        world.connect(&lan, DEVICE, 1500);
        assign(world.host(), NIC, &[HOST]);
        assign(&lan, DEVICE, &[LAN]);
        let mut host = Self { world, lan, backends };
        if driver == Driver::Kernel {
            host.create_bridge();
            host.add_dnat(path);
        } else {
            host.world.launch();
            host.world.wait_until_running();
            host.create_service(path);
        }
        host
    }

    pub(super) fn route(&self, path: Path) -> Route {
        let backend = |name: &&str| (self.world.container(name), self.address(name));
        let backends: Vec<_> = self.backends.iter().map(backend).collect();
        let client = self.world.container("client");
        match path {
            Path::Vip | Path::BalancedVip => Route::new(client, VIP, &backends),
            Path::PublishedFromHost => {
                Route::new(self.world.host(), Ipv4Addr::LOCALHOST.into(), &backends)
            }
            Path::PublishedFromLan => Route::new(&self.lan, HOST, &backends),
            Path::Egress => Route::new(client, LAN, &[(&self.lan, LAN)]),
            _ => Route::new(client, self.address("a"), &backends),
        }
    }

    fn create_service(&self, path: Path) {
        let is_published = match path {
            Path::Vip | Path::BalancedVip => false,
            Path::PublishedFromHost | Path::PublishedFromLan => true,
            _ => return,
        };
        let mut command = self.world.command(&["service", "create", "programs", "--network=web"]);
        command.arg(format!("--vip={VIP}"));
        command.args(self.backends.iter().map(|name| format!("--backend={name}")));
        for (protocol, port) in listeners() {
            let published = if is_published { format!("{port}:") } else { String::new() };
            command.arg(format!("--port={published}{port}/{protocol}"));
        }
        process::run(&mut command).unwrap();
    }

    /// Connects the containers as Docker Engine does.
    fn create_bridge(&self) {
        let host = self.world.host();
        let script = format!(
            "ip link add net1 up type bridge
             ip address add {GATEWAY}/24 dev net1
             cd /proc/sys/net
             echo 1 | tee ipv4/ip_forward ipv4/conf/net1/route_localnet
             [ ! -d bridge ] || echo 0 >bridge/bridge-nf-call-iptables"
        );
        shell(host, &script);
        nft(host, include_str!("../host/bridges.nft"));
        for name in self.world.plan().ports() {
            let container = self.world.container(name);
            plug(host, name, container, &[self.address(name)]);
            host.wait_until_running(&near_end(name), PATIENCE, self.world.cancel()).unwrap();
            shell(host, &format!("ip link set {} master net1", near_end(name)));
            shell(container, &format!("ip route add default via {GATEWAY}"));
        }
    }

    /// The kernel's equivalent of [`Self::create_service`].
    fn add_dnat(&self, path: Path) {
        let ports: Vec<_> =
            listeners().map(|(protocol, port)| format!("{protocol} . {port}")).collect();
        let entry = |(index, name): (usize, &&str)| format!("{index} : {}", self.address(name));
        let backends: Vec<_> = self.backends.iter().enumerate().map(entry).collect();
        let (ports, count, backends) = (ports.join(", "), backends.len(), backends.join(", "));
        let dnat = format!(
            "meta l4proto . th dport {{ {ports} }} dnat ip to numgen inc mod {count} map {{ {backends} }}"
        );
        match path {
            // In the client's namespace, so that backends see the client's address.
            Path::Vip | Path::BalancedVip => {
                let rules = format!(
                    "add table inet vip
                     add chain inet vip output {{ type nat hook output priority -100; }}
                     add rule inet vip output ip daddr {VIP} {dnat}"
                );
                nft(self.world.container("client"), &rules);
            }
            Path::PublishedFromHost | Path::PublishedFromLan => {
                nft(self.world.host(), &format!("add rule inet engine published {dnat}"));
            }
            _ => {}
        }
    }

    fn address(&self, container: &str) -> IpAddr {
        self.world.plan().address(container, Family::V4)
    }
}

/// The protocols and ports of all programs.
fn listeners() -> impl Iterator<Item = (&'static str, u16)> {
    let ranges = Program::ALL.into_iter().map(Program::listeners);
    ranges.flat_map(|(protocol, ports)| ports.map(move |port| (protocol, port)))
}

fn nft(container: &Container, rules: &str) {
    shell(container, &format!("nft -f - <<'END'\n{rules}\nEND"));
}

fn shell(container: &Container, script: &str) {
    let run = || process::run(Command::new("sh").args(["-ec", script]));
    container.netns().run(run).unwrap().unwrap();
}
