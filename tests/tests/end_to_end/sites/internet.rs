//! A small internet with a server and its offices. Site N, from 1, has a router, a host and a machine.

use perf::lab::host::Lab;
use tests::host_section;
use tests::prelude::*;

pub(super) const SERVER: usize = 0;
/// The server's first, floating and IPv6 addresses.
pub(super) const SERVER_ADDRESSES: [&str; 3] = ["10.1.0.2", "203.0.113.9", "2001:db8:1::2"];
const SUMMARIES: [&str; 2] = ["192.168.0.0/16", "fd00::/16"];
const DEFAULT_ROUTES: [&str; 2] = ["0.0.0.0/0", "::/0"];
pub(super) const PORT: u16 = 80;
pub(super) const ECHO_PORT: u16 = 7;
const FORWARDING: &str = "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0";
/// Counts what is neither ESP, a key exchange nor the underlay's own ICMP.
const CLEARTEXT_RULES: &str = "table inet watch { counter clear {
    }
    chain packets { type filter hook prerouting priority 0;
    ip daddr { 192.168.0.0/16, 10.99.0.0/24 } counter name clear; ip6 daddr fd00::/8 counter name clear;
    ip frag-off & 0x1fff != 0 accept; exthdr frag exists accept; meta l4proto { icmp, icmpv6, igmp } accept;
    udp dport 4500 accept; udp sport 4500 accept; tcp dport 7947 accept; tcp sport 7947 accept; counter name clear; }; }";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Nat {
    None,
    KeepsPorts,
    RandomPorts,
    /// The host is behind the previous site's router.
    Shared,
}

/// How a site reaches the internet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Line {
    pub(super) nat: Nat,
    pub(super) mtu: u16,
    /// The one of [`SERVER_ADDRESSES`] that an office connects to.
    pub(super) server_address: usize,
}

impl Line {
    pub(super) const PUBLIC: Self = Self { nat: Nat::None, mtu: 1500, server_address: 0 };
    pub(super) const NAT: Self = Self { nat: Nat::KeepsPorts, ..Self::PUBLIC };
}

pub(super) struct Site {
    pub(super) heddle: Option<Switch>,
    pub(super) client: Client,
    pub(super) router: Container,
    pub(super) host: Container,
    pub(super) machine: Container,
    pub(super) line: Line,
    /// The IPv4 and the IPv6 address of the host's router.
    pub(super) gateways: [IpAddr; 2],
    /// The commands that add the host's own routes again.
    pub(super) restore_routes: String,
    pub(super) directory: PathBuf,
    /// What [`Internet::start`] runs.
    pub(super) program: PathBuf,
    /// The subnets that the site lists beside its LAN's, and the tables of their networks.
    pub(super) subnets: Vec<String>,
    pub(super) own_tables: String,
    /// Whether an office reaches the internet through its hubs, or a hub lets the offices out.
    pub(super) has_default_routes: bool,
    host_keys: String,
    fingerprint: String,
}

pub(super) struct Internet {
    pub(super) sites: Vec<Site>,
    pub(super) core: Container,
    pub(super) is_routed: bool,
    /// A site that is a hub of the same offices as the server.
    second_hub: Option<usize>,
    testbed: Testbed<()>,
}

pub(super) fn cable(first: &Container, device: &str, second: &Container, peer: &str) {
    first.netlink(|netlink| netlink.add_veth(device, peer, 1, Some(second.netns()))).unwrap();
    first.change_link(device, Netlink::set_up);
    second.change_link(peer, Netlink::set_up);
}

impl Internet {
    /// heddle is not started.
    pub(super) fn build(lines: &[Line], is_routed: bool) -> Self {
        let testbed = Testbed::empty();
        let core = testbed.add_namespace("core");
        core.sh(FORWARDING);
        core.nft(CLEARTEXT_RULES);
        let mut internet = Self { sites: Vec::new(), core, is_routed, second_hub: None, testbed };
        lines.iter().for_each(|line| internet.add_site(*line));
        internet.core.sh("ip route add 203.0.113.9 via 198.18.1.2");
        internet.sites[SERVER].router.sh("ip route add 203.0.113.9 via 10.1.0.2");
        internet.sites[SERVER].host.sh("ip address add 203.0.113.9/32 dev eth0");
        internet
    }

    pub(super) fn add_namespace(&self, name: &str) -> Container {
        self.testbed.add_namespace(name)
    }

    pub(super) fn lab(&self) -> &Lab {
        self.testbed.lab()
    }

    fn add_site(&mut self, line: Line) {
        let n = self.sites.len() + 1;
        let [router, host, machine] =
            ["r", "h", "m"].map(|kind| self.testbed.add_namespace(&format!("{kind}{n}")));
        router.sh(FORWARDING);
        [&host, &machine]
            .into_iter()
            .for_each(|it| it.set_sysctl("ipv6/conf/default/accept_dad", "0"));
        self.connect_router(&router, n, line);
        let is_shared = line.nat == Nat::Shared;
        let (lan, r, last) =
            if is_shared { (&self.sites[n - 2].router, n - 1, 3) } else { (&router, n, 2) };
        let join = |namespace: &Container| {
            cable(lan, namespace.name(), namespace, "eth0");
            lan.exec(&format!("ip link set {} master lan", namespace.name()));
        };
        join(&host);
        host.sh(&format!(
            "ip address add 10.{r}.0.{last}/24 dev eth0; ip route add default via 10.{r}.0.1"
        ));
        if self.is_routed {
            join(&machine);
            host.sh(&format!("ip address add 192.168.{n}.2/24 dev eth0; ip address add fd00:{n}::2/64 dev eth0 nodad"));
            machine.sh(&format!(
                "ip address add 192.168.{n}.3/24 dev eth0; ip address add fd00:{n}::3/64 dev eth0 nodad
                ip route add default via 192.168.{n}.2; ip route add default via fd00:{n}::2"
            ));
        } else {
            cable(&host, "eth1", &machine, "eth0");
            machine.sh(&format!("ip address add 192.168.0.{n}/24 dev eth0; ip address add fd00::{n}/64 dev eth0 nodad"));
        }
        // The kernel lists the newest IPv6 address first.
        host.sh(&format!("ip address add 2001:db8:{r}::{last}/64 dev eth0 nodad; ip route add default via 2001:db8:{r}::1"));
        serve(&machine, PORT, n - 1);
        serve_udp(machine.bind_udp(("::", ECHO_PORT)), |request, _| Some(request.to_vec()));
        let directory = self.testbed.directory().join(n.to_string());
        fs::create_dir(&directory).unwrap();
        let host_keys = host_section(&directory, &host.own_netns(), "64MiB");
        fs::write(directory.join("host.toml"), &host_keys).unwrap();
        let fingerprint = stdout_of(
            Command::new(heddle())
                .args(["fingerprint", "--config"])
                .arg(directory.join("host.toml")),
        );
        let (client, fingerprint) =
            (Client::new(directory.join("api.sock")), fingerprint.trim().to_owned());
        self.sites.push(Site {
            heddle: None,
            client,
            router,
            host,
            machine,
            line,
            gateways: [ip(&format!("10.{r}.0.1")), ip(&format!("2001:db8:{r}::1"))],
            restore_routes: self.route_commands(n, r),
            directory,
            program: heddle(),
            subnets: Vec::new(),
            own_tables: String::new(),
            has_default_routes: false,
            host_keys,
            fingerprint,
        });
    }

    /// The routes of site `n`'s host, which is behind the router of site `r`.
    fn route_commands(&self, n: usize, r: usize) -> String {
        let mut routes = vec![
            format!("10.{r}.0.0/24 dev eth0"),
            format!("2001:db8:{r}::/64 dev eth0 metric 256"),
            "fe80::/64 dev eth0 metric 256".to_owned(),
        ];
        if self.is_routed {
            routes.push(format!("192.168.{n}.0/24 dev eth0"));
            routes.push(format!("fd00:{n}::/64 dev eth0 metric 256"));
        }
        routes.extend([format!("default via 10.{r}.0.1"), format!("default via 2001:db8:{r}::1")]);
        routes
            .iter()
            .map(|route| format!("ip route replace {route}"))
            .collect::<Vec<_>>()
            .join("; ")
    }

    fn connect_router(&self, router: &Container, n: usize, Line { nat, mtu, .. }: Line) {
        cable(&self.core, &format!("w{n}"), router, "wan");
        self.core.sh(&format!(
            "ip link set w{n} mtu {mtu}; ip address add 198.18.{n}.1/24 dev w{n}; ip address add 2001:db8:f:{n}::1/64 dev w{n} nodad
            ip route add 2001:db8:{n}::/64 via 2001:db8:f:{n}::2"
        ));
        router.sh(&format!(
            "ip link set wan mtu {mtu}; ip address add 198.18.{n}.2/24 dev wan; ip address add 2001:db8:f:{n}::2/64 dev wan nodad
            ip route add default via 198.18.{n}.1; ip route add default via 2001:db8:f:{n}::1; ip link add lan up type bridge
            ip address add 10.{n}.0.1/24 dev lan; ip address add 2001:db8:{n}::1/64 dev lan nodad"
        ));
        if nat == Nat::None {
            self.core.sh(&format!("ip route add 10.{n}.0.0/24 via 198.18.{n}.2"));
            return;
        }
        let flags = if nat == Nat::RandomPorts { "fully-random" } else { "" };
        router.nft(&format!(
            "table inet nat {{ chain out {{ type nat hook postrouting priority 100; oifname wan meta nfproto ipv4 masquerade {flags}; }}
            chain through {{ type filter hook forward priority 0; iifname wan ct state new drop; }}
            chain own {{ type filter hook input priority 0; iifname wan ct state new drop; }}; }}"
        ));
    }

    /// No router sends an ICMP error, and no ping crosses the internet.
    pub(super) fn filter_icmp(&self) {
        let rules = "table inet quiet { chain errors { type filter hook output priority 0;
            icmp type destination-unreachable drop; icmpv6 type packet-too-big drop; }; }";
        self.sites.iter().map(|site| &site.router).chain([&self.core]).for_each(|it| it.nft(rules));
        self.core.drop_packets("forward", "meta l4proto { icmp, icmpv6 }");
    }

    /// Adds a public site that the star's offices list after the server. Returns its number.
    pub(super) fn add_second_hub(&mut self) -> usize {
        self.add_site(Line::PUBLIC);
        *self.second_hub.insert(self.sites.len() - 1)
    }

    pub(super) fn is_hub(&self, site: usize) -> bool {
        site == SERVER || self.second_hub == Some(site)
    }

    /// Whether a star joins two sites.
    pub(super) fn are_linked(&self, first: usize, second: usize) -> bool {
        first != second && !(self.is_hub(first) && self.is_hub(second))
    }

    /// The file of a star with the server as its hub.
    pub(super) fn star_config(&self, site: usize) -> String {
        let peers = (0..self.sites.len()).filter(|peer| self.is_hub(*peer) != self.is_hub(site));
        self.config(site, &Vec::from_iter(peers), self.is_hub(site))
    }

    /// Only an office's entry for a hub has an address.
    pub(super) fn config(&self, site: usize, peers: &[usize], is_hub: bool) -> String {
        let n = site + 1;
        let mut text = "[underlay]\n".to_owned();
        for &peer in peers {
            let (p, fingerprint) = (peer + 1, &self.sites[peer].fingerprint);
            text += &format!("[[peer]]\nname = \"site-{p}\"\nfingerprint = \"{fingerprint}\"\n");
            let address = match SERVER_ADDRESSES[self.sites[site].line.server_address] {
                address if peer == SERVER => address.to_owned(),
                // All peers of a host have one IP version.
                address if ip(address).is_ipv6() => format!("2001:db8:{p}::2"),
                _ => format!("10.{p}.0.2"),
            };
            if self.is_hub(peer) {
                text += &format!("address = \"{address}\"\n");
            }
            if self.is_routed {
                text += &format!("link_address = [\"10.99.0.{p}\", \"fd99::{p}\"]\n");
                text += &format!("subnets = {:?}\n", self.subnets_behind(peer, site));
            }
        }
        let names = Vec::from_iter(peers.iter().map(|peer| format!("site-{}", peer + 1)));
        text += &format!(
            "[[network]]\nname = \"link\"\ndriver = \"overlay\"\nvni = 5000\nencrypted = true\nfragment = {}\n\
             hub = {is_hub}\npeers = {names:?}\n[[port]]\nname = \"link\"\nnetwork = \"link\"\n",
            !self.is_routed
        );
        let mut subnets = self.own_subnets(site);
        if is_hub && self.sites[site].has_default_routes {
            subnets.extend(DEFAULT_ROUTES.map(str::to_owned));
        }
        text + &match self.is_routed {
            true => format!(
                "kind = \"host\"\ndevice = \"sites\"\naddress = [\"10.99.0.{n}/24\", \"fd99::{n}/64\"]\n\
                 subnets = {subnets:?}\n{}",
                self.sites[site].own_tables
            ),
            false => "kind = \"device\"\ndevice = \"eth1\"\nlan = true\n".to_owned(),
        }
    }

    fn own_subnets(&self, site: usize) -> Vec<String> {
        let lan = [format!("192.168.{}.0/24", site + 1), format!("fd00:{}::/64", site + 1)];
        [&lan[..], &self.sites[site].subnets].concat()
    }

    /// The `subnets` of a site's entry for a peer.
    fn subnets_behind(&self, peer: usize, site: usize) -> Vec<String> {
        if !self.is_hub(peer) {
            return self.own_subnets(peer);
        }
        let summaries =
            if self.sites[site].has_default_routes { DEFAULT_ROUTES } else { SUMMARIES };
        let relayed = summaries.into_iter().chain(["10.99.0.0/24", "fd99::/64"]).map(str::to_owned);
        // One hub does not lead to the other's LAN.
        relayed.chain(self.second_hub.into_iter().flat_map(|_| self.own_subnets(peer))).collect()
    }

    /// Starts a site's heddle, after it has killed a running one.
    pub(super) fn start(&mut self, site: usize, tables: &str) {
        let site = &mut self.sites[site];
        site.heddle = None;
        let file = site.host_keys.clone() + tables;
        site.heddle =
            Some(Switch::start(self.testbed.lab(), &site.host, &site.program, &file).unwrap());
    }

    pub(super) fn start_star(&mut self) {
        (0..self.sites.len()).for_each(|site| self.start(site, &self.star_config(site)));
    }

    pub(super) fn reload(&self, site: usize, tables: &str) {
        let site = &self.sites[site];
        site.heddle.as_ref().unwrap().configure(&(site.host_keys.clone() + tables)).unwrap();
        site.client.run("reload");
    }

    pub(super) fn upgrade(&mut self, site: usize) {
        let site = &mut self.sites[site];
        let pid = site.client.run_json("upgrade --json")["pid"].as_u64().unwrap();
        site.heddle.as_mut().unwrap().follow(self.testbed.lab(), pid.try_into().unwrap()).unwrap();
    }

    /// The IPv4 and the IPv6 address of a site's machine.
    pub(super) fn addresses(&self, site: usize) -> [IpAddr; 2] {
        let n = site + 1;
        match self.is_routed {
            true => [format!("192.168.{n}.3"), format!("fd00:{n}::3")],
            false => [format!("192.168.0.{n}"), format!("fd00::{n}")],
        }
        .map(|text| ip(&text))
    }

    pub(super) fn can_connect(&self, from: usize, to: usize) -> bool {
        self.sites[from]
            .machine
            .can_connect((self.addresses(to)[0], PORT), Duration::from_millis(500))
    }

    #[track_caller]
    pub(super) fn wait_for_link(&self, from: usize, to: usize) {
        wait_within(&format!("site {from} reaches site {to}"), CONVERGENCE_TIMEOUT, || {
            self.can_connect(from, to)
        });
    }

    /// Checks a stream in each IP version, and that the server sees the client's own address.
    pub(super) fn check_tcp(&self, from: usize, to: usize) {
        self.wait_for_link(from, to);
        for (client, server) in self.addresses(from).into_iter().zip(self.addresses(to)) {
            let mut stream = wait_for_server(&self.sites[from].machine, (server, PORT));
            stream.set_read_timeout(Some(CONVERGENCE_TIMEOUT)).unwrap();
            assert_eq!(read_banner(&mut stream), (to, client));
            send_verified(&stream, &stream, 256 << 10);
        }
    }

    /// Waits for the echo of a 1,500-byte packet in each IP version.
    pub(super) fn check_full_size_udp(&self, from: usize, to: usize) {
        for (server, len) in self.addresses(to).into_iter().zip([1472, 1452]) {
            let socket = self.sites[from]
                .machine
                .connect_udp((server, ECHO_PORT).into(), Duration::from_millis(200));
            wait_within(&format!("{server} echoes for site {from}"), CONVERGENCE_TIMEOUT, || {
                socket.send(&vec![7; len]).is_ok()
                    && socket.recv(&mut [0; 2000]).is_ok_and(|it| it == len)
            });
        }
    }

    pub(super) fn problems(&self, site: usize) -> String {
        self.sites[site].client.show("status")["problems"].to_string()
    }

    #[track_caller]
    pub(super) fn wait_for_problem(&self, site: usize, text: &str) {
        wait_within(text, CONVERGENCE_TIMEOUT, || self.problems(site).contains(text));
    }

    #[track_caller]
    pub(super) fn assert_no_cleartext(&self) {
        assert_contains(&self.core.exec("nft list counter inet watch clear"), "packets 0 ");
    }
}
