//! How the hosts are connected to each other and to the site.
//!
//! ```text
//! site ── router ─┬─ eth0  host-N    the public LAN, with the default route; or a link with 1:1 NAT
//!                 ├─ eth1            a private LAN
//!                 └─ vpn0            a TUN device, carried in UDP over eth0
//! ```
//!
//! The public LAN and the site always have IPv4, because Docker's routing mesh has no IPv6. The
//! swarm uses either version.

use tests::prelude::*;

/// The address of the site's server. It also has all of 10.0.0.0/16, from which a swarm takes its
/// first subnets.
pub(super) const SITE_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
/// Matches the VXLAN of Docker and of heddle, and ESP in UDP.
const TUNNEL_PORTS: &str = "udp dport { 4789, 4790, 4500 }";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Topology {
    OneCard,
    /// `--data-path-addr` names the private card.
    TwoCards,
    Vpn,
    Nat,
}

#[derive(Debug, Clone)]
pub(super) struct Layout {
    topology: Topology,
    family: Family,
    /// Each host's role in the swarm.
    pub(super) roles: Vec<&'static str>,
    /// With two cards, whether the swarm's control traffic uses the private one too.
    advertises_private_card: bool,
    vpn_mtu: u32,
}

/// The namespaces of a layout, and the processes of its VPN.
pub(super) struct Wiring {
    pub(super) hosts: Vec<Container>,
    pub(super) site: Container,
    router: Container,
    _vpn: Vec<KillOnDrop>,
}

/// A link with an IPv4 and an IPv6 subnet. The router has the first address of each.
#[derive(Clone, Copy)]
enum Link {
    Public,
    Private,
    BehindNat(usize),
    Vpn(usize),
}

pub(super) fn host_name(host: usize) -> String {
    format!("host-{host}")
}

/// The IPv4 address at which the site reaches a host.
pub(super) fn public_address(host: usize) -> Ipv4Addr {
    Link::Public.host(host, V4).parse().unwrap()
}

impl Layout {
    pub(super) fn generate(topology: Topology, family: Family, random: &mut Random) -> Self {
        let further_roles: [&[&str]; 3] = [&["worker"], &["worker"; 2], &["manager"; 2]];
        let further_roles = short_or_full(&further_roles[..1], &further_roles[..]);
        Self {
            topology,
            family,
            roles: [&["manager"][..], random.choose(further_roles)].concat(),
            advertises_private_card: random.choose(&[false, true]),
            vpn_mtu: random.choose(&[1420, 1380]),
        }
    }

    pub(super) fn hosts(&self) -> std::ops::Range<usize> {
        0..self.roles.len()
    }

    /// The address flags of `docker swarm init` and `docker swarm join`.
    pub(super) fn swarm_flags(&self, host: usize) -> String {
        let listening = match self.topology {
            Topology::Nat => Link::BehindNat(host),
            _ => self.advertised_link(host),
        };
        let listening = SocketAddr::new(ip(&listening.host(host, self.family)), 2377);
        let flags = format!("--listen-addr {listening} --advertise-addr {}", self.advertised(host));
        match self.topology {
            Topology::TwoCards => {
                format!("{flags} --data-path-addr {}", Link::Private.host(host, self.family))
            }
            _ => flags,
        }
    }

    /// The address at which the other nodes reach a manager.
    pub(super) fn advertised(&self, host: usize) -> SocketAddr {
        SocketAddr::new(ip(&self.advertised_link(host).host(host, self.family)), 2377)
    }

    /// The hosts' device that has to carry all tunnel traffic.
    pub(super) fn data_path_device(&self) -> &'static str {
        match self.topology {
            Topology::OneCard | Topology::Nat => "eth0",
            Topology::TwoCards => "eth1",
            Topology::Vpn => "vpn0",
        }
    }

    pub(super) fn wire(&self, testbed: &Testbed<()>) -> Wiring {
        let router = testbed.add_namespace("router");
        let site = testbed.add_namespace("site");
        self.connect_site(&router, &site);
        let mut hosts = Vec::new();
        let mut vpn = Vec::new();
        for host in self.hosts() {
            let namespace = testbed.add_namespace(&host_name(host));
            namespace.set_sysctl("ipv6/conf/default/accept_dad", "0");
            self.connect_public_card(&router, &namespace, host);
            match self.topology {
                Topology::TwoCards => self.connect_private_card(&router, &namespace, host),
                Topology::Vpn => vpn.extend(self.connect_vpn(&router, &namespace, host)),
                Topology::Nat => self.add_nat(&router, host),
                Topology::OneCard => {}
            }
            hosts.push(namespace);
        }
        Wiring { hosts, site, router, _vpn: vpn }
    }

    fn advertised_link(&self, host: usize) -> Link {
        match self.topology {
            Topology::TwoCards if self.advertises_private_card => Link::Private,
            Topology::Vpn => Link::Vpn(host),
            _ => Link::Public,
        }
    }

    /// The IP versions of the public card.
    fn public_families(&self) -> &'static [Family] {
        match (self.topology, self.family) {
            (Topology::Vpn, _) | (_, V4) => &[V4],
            (_, V6) => &[V4, V6],
        }
    }

    fn connect_site(&self, router: &Container, site: &Container) {
        router.set_sysctl("ipv4/ip_forward", "1");
        router.set_sysctl("ipv6/conf/all/forwarding", "1");
        router.set_sysctl("ipv6/conf/default/accept_dad", "0");
        router.sh(&format!(
            "ip link add site up type veth peer name eth0 netns {}
             ip address add 198.51.100.1/24 dev site
             ip link add public address 02:00:00:00:02:01 up type bridge
             ip link add private up type bridge",
            site.netns_name()
        ));
        site.sh(&format!(
            "ip link set eth0 up
             ip address add {SITE_ADDRESS}/24 dev eth0
             ip route add local 10.0.0.0/16 dev lo
             ip route add default via 198.51.100.1"
        ));
        router.exec(&format!("ip route add 10.0.0.0/16 via {SITE_ADDRESS}"));
        if self.topology != Topology::Nat {
            for family in self.public_families() {
                add_address(router, "public", &Link::Public.router(*family));
            }
        }
    }

    fn connect_public_card(&self, router: &Container, namespace: &Container, host: usize) {
        let port = add_card(router, namespace, "eth0");
        let link =
            if self.topology == Topology::Nat { Link::BehindNat(host) } else { Link::Public };
        for family in self.public_families() {
            add_address(namespace, "eth0", &link.host(host, *family));
            namespace.exec(&format!("ip route add default via {}", link.router(*family)));
            if self.topology == Topology::Nat {
                add_address(router, &port, &link.router(*family));
            }
        }
        if self.topology != Topology::Nat {
            router.exec(&format!("ip link set {port} master public"));
        }
    }

    fn connect_private_card(&self, router: &Container, namespace: &Container, host: usize) {
        let port = add_card(router, namespace, "eth1");
        router.exec(&format!("ip link set {port} master private"));
        add_address(namespace, "eth1", &Link::Private.host(host, self.family));
    }

    fn add_nat(&self, router: &Container, host: usize) {
        for family in self.public_families() {
            let table = if *family == V4 { "ip" } else { "ip6" };
            let public = Link::Public.host(host, *family);
            let own = Link::BehindNat(host).host(host, *family);
            router.nft(&format!(
                "table {table} nat {{
                    chain in {{ type nat hook prerouting priority -100; {table} daddr {public} dnat to {own}; }}
                    chain out {{ type nat hook postrouting priority 100; {table} saddr {own} snat to {public}; }}
                    chain pass {{ type filter hook forward priority 0; {table} daddr {own} ct status ! snat,dnat drop; }}
                }}"
            ));
        }
    }

    /// Connects a host to the router, which is the hub of the VPN.
    fn connect_vpn(
        &self,
        router: &Container,
        namespace: &Container,
        host: usize,
    ) -> [KillOnDrop; 2] {
        let port = format!("{}-vpn0", namespace.name());
        let udp_port = 51820 + host;
        let start = |end: &Container, device: &str, peer: String, address: String| {
            // A real-time process, like a kernel's VPN. Otherwise a busy machine delays packets for
            // seconds, and hosts appear dead.
            let mut socat = Command::new("chrt");
            socat.args(["--fifo", "1", "socat"]);
            socat.arg(format!("TUN,tun-name={device},iff-no-pi,iff-up"));
            // SO_RCVBUFFORCE, so that a relay that waits for the CPU loses no packets.
            socat.arg(format!(
                "UDP4-DATAGRAM:{peer}:{udp_port},bind=:{udp_port},setsockopt-int=1:33:8000000"
            ));
            let relay = KillOnDrop(end.spawn(&mut socat));
            eventually("socat creates its device", || end.link(device));
            end.exec(&format!("ip link set {device} up mtu {} txqueuelen 10000", self.vpn_mtu));
            add_address(end, device, &address);
            relay
        };
        let link = Link::Vpn(host);
        let relays = [
            start(router, &port, Link::Public.host(host, V4), link.router(self.family)),
            start(namespace, "vpn0", Link::Public.router(V4), link.host(host, self.family)),
        ];
        for other in self.hosts().filter(|other| *other != host) {
            let other = Link::Vpn(other).host(other, self.family);
            namespace.exec(&format!("ip route add {other} dev vpn0"));
        }
        count_tunnel_packets(router, &port, "vpn0");
        relays
    }
}

impl Wiring {
    /// The number of VXLAN and ESP packets that the hosts have sent, by the name of their device.
    /// The router counts them, because XDP and tc programs can bypass a host's own netfilter.
    pub(super) fn tunnel_packets(&self) -> BTreeMap<String, u64> {
        let listing = self.router.exec("nft --json list counters table netdev tunnels");
        let listing: Value = serde_json::from_str(&listing).unwrap();
        let count = |object: &Value| {
            let counter = object.get("counter")?;
            Some((counter["name"].as_str()?.to_owned(), counter["packets"].as_u64()?))
        };
        listing["nftables"].as_array().unwrap().iter().filter_map(count).collect()
    }
}

impl Link {
    fn router(self, family: Family) -> String {
        self.address(1, family)
    }

    fn host(self, host: usize, family: Family) -> String {
        self.address(11 + host, family)
    }

    fn address(self, number: usize, family: Family) -> String {
        let prefix = match self {
            Self::Public => "192.0.2".to_owned(),
            Self::Private => "203.0.113".to_owned(),
            Self::BehindNat(host) => format!("100.64.{host}"),
            Self::Vpn(host) => format!("100.65.{host}"),
        };
        match family {
            V4 => format!("{prefix}.{number}"),
            V6 => format!("fd00:{}::{number}", prefix.replace('.', ":")),
        }
    }
}

/// Adds a device to a host, and returns the name of its peer on the router.
fn add_card(router: &Container, host: &Container, device: &str) -> String {
    let port = format!("{}-{device}", host.name());
    let peer = format!("{device} netns {}", host.netns_name());
    router.exec(&format!("ip link add {port} up type veth peer name {peer}"));
    host.exec(&format!("ip link set {device} up"));
    count_tunnel_packets(router, &port, device);
    port
}

fn add_address(namespace: &Container, device: &str, address: &str) {
    let length = if ip(address).is_ipv4() { 24 } else { 64 };
    namespace.exec(&format!("ip address add {address}/{length} dev {device}"));
}

fn count_tunnel_packets(router: &Container, port: &str, counter: &str) {
    router.nft(&format!(
        "table netdev tunnels {{
            counter {counter} {{ }}
            chain {port} {{
                type filter hook ingress device \"{port}\" priority 0
                {TUNNEL_PORTS} counter name {counter}
                meta l4proto esp counter name {counter}
            }}
        }}"
    ));
}
