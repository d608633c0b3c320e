//! `heddle explain` agrees with real connections, between every kind of source and destination of a
//! hub and two offices: containers, a guest, an overlay, a LAN, hosts, machines, a service and a
//! floating address. A seed chooses the networks' modes, the access rules and the link's subnets.

use std::fmt::Write;

use perf::lab::guests::StandIn;
use tests::prelude::*;

use super::internet::{Internet, Line, SERVER, cable};

const PORT: u16 = 80;
const FLOATING_PORT: u16 = 443;
/// The endpoints, each with its site and the number of its network. The first is the backend of a
/// service, and the last is a guest. Networks 1 to 3 are bridges.
const ENDPOINTS: [(&str, usize, u8); 9] = [
    ("a", SERVER, 1),
    ("b", SERVER, 1),
    ("c", SERVER, 2),
    ("d", SERVER, 2),
    ("e", SERVER, 3),
    ("near", SERVER, OVERLAY),
    ("far", OFFICE, OVERLAY),
    ("on-lan", SERVER, LAN),
    ("vm", SERVER, 2),
];
const GUEST: usize = ENDPOINTS.len() - 1;
const GUEST_MAC: MacAddr = MacAddr([0x52, 0x54, 0, 0, 0, 0x67]);
const OFFICE: usize = 1;
/// The network that the hub shares with that office, and the one on its second card.
const OVERLAY: u8 = 4;
const LAN: u8 = 5;
const FLOATING: [&str; 2] = ["10.1.0.50", "2001:db8:1::50"];
/// How long a connection has to fail if `explain` says so. A slow one cannot fail the test.
const REFUSAL_TIME: Duration = Duration::from_millis(400);

/// A client or a server.
#[derive(Clone, Copy)]
struct Node<'a> {
    netns: &'a Container,
    site: usize,
    kind: NodeKind,
    addresses: [IpAddr; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeKind {
    Endpoint,
    /// An endpoint or a machine in the network [`LAN`], which has no router.
    OnLan,
    Host,
    Machine,
    /// The hub's router, which stands for the internet.
    External,
}

/// A socket at a site. `owner` is the kind of node that has it, unless heddle translates it.
#[derive(Debug, Clone, Copy)]
struct Target {
    site: usize,
    owner: Option<NodeKind>,
    sockets: [SocketAddr; 2],
}

struct World {
    internet: Internet,
    /// Those of [`ENDPOINTS`].
    containers: Vec<Container>,
    guest: StandIn,
    lan_machine: Container,
    floating_backend: Container,
}

/// The settings that differ between rounds.
#[derive(Debug, Clone)]
struct Settings {
    networks: [&'static str; 3],
    rules: [&'static str; ENDPOINTS.len()],
    /// The networks that the hub's port lists.
    hub_subnets: Vec<u8>,
    /// The networks that the offices' entry for the hub lists.
    office_subnets: Vec<u8>,
}

#[test]
fn explain_agrees_with_real_connections() {
    let world = World::start();
    world.add_floating_service();
    let (nodes, targets) = (world.nodes(), world.targets());
    let pairs = nodes.iter().flat_map(|node| targets.iter().map(move |target| (node, target)));
    let pairs = Vec::from_iter(pairs.filter(|(node, target)| passes_heddle(node, target)));
    let first_seed: u64 = env_number("HEDDLE_SEED", 67);
    let (mut passed, mut refused) = (0, 0);
    for seed in first_seed..first_seed + env_number("HEDDLE_LAYOUTS", short_or_full(2, 12)) {
        let random = &mut Random::new(seed);
        let settings = Settings::generate(random);
        println!("seed {seed}: {settings:?}");
        world.load(&settings);
        let flows = pairs.iter().map(|&(node, target)| (node, target, random.below(2)));
        let mut flows = Vec::from_iter(flows);
        flows.retain(|_| random.below(short_or_full(6, 1)) == 0);
        let flows = flows.into_iter().filter_map(|(node, target, version)| {
            let server = target.sockets[version];
            let (passes, text) = world.explain(node.site, node.source_for(server)?, server);
            Some((node, server, passes, text))
        });
        let results = concurrently(Vec::from_iter(flows), |(node, server, passes, text)| {
            let timeout = if passes { TIMEOUT } else { REFUSAL_TIME };
            let agrees = is_greeted(node.netns, server, timeout) == passes;
            (passes, (!agrees).then(|| format!("{} to {server}:\n{text}", node.netns.name())))
        });
        let disagreements = Vec::from_iter(results.iter().filter_map(|it| it.1.as_deref()));
        assert!(disagreements.is_empty(), "seed {seed}:\n{}", disagreements.join("\n\n"));
        passed += results.iter().filter(|(passes, _)| *passes).count();
        refused += results.iter().filter(|(passes, _)| !passes).count();
    }
    println!("figure: {passed} connections passed and {refused} failed, as explained");
    assert!(passed > 0 && refused > 0);
}

#[test]
fn explain_and_status_name_what_keeps_an_office_from_a_container() {
    let world = World::start();
    let [hub, office, _] = &world.internet.sites[..] else { unreachable!() };
    let server = SocketAddr::new(address(1, 2)[0], PORT);
    let working = Settings::open();
    let mut with_rule = working.clone();
    with_rule.rules[0] = "allow any from 192.168.3.0/24";
    let unlisted_at_hub = Settings { hub_subnets: vec![2], ..working.clone() };
    let unlisted_at_office = Settings { office_subnets: vec![2], ..working.clone() };
    for (settings, site, remedy) in [
        (with_rule, hub, "from 192.168.2.3 port 80` to the `acl` of the server"),
        (unlisted_at_office, office, "add its subnet to `subnets` of the peer"),
        (unlisted_at_hub, hub, "Add the subnet to `subnets` of the port"),
    ] {
        world.load(&settings);
        assert!(!is_greeted(&office.machine, server, REFUSAL_TIME));
        let text = site.client.run(&format!("explain tcp 192.168.2.3 {server}"));
        assert_contains(text.split_once("result: not delivered\n").expect(&text).1, remedy);
    }
    // The link carries other traffic, so it does not drop nearly everything.
    world.internet.check_tcp(1, SERVER);
    wait_until("the hub reports the dropped packets", || {
        !is_greeted(&office.machine, server, REFUSAL_TIME)
            && world.internet.problems(SERVER).contains("of the port of kind `host`")
    });
    world.load(&working);
    assert!(is_greeted(&office.machine, server, TIMEOUT));
    for flow in ["192.168.2.3 a:80", "192.168.2.3 10.71.1.2:80 --from site-2"] {
        assert_contains(
            &hub.client.run(&format!("explain tcp {flow}")),
            "result: forwarded to a\n",
        );
    }
}

impl World {
    fn start() -> Self {
        let mut internet = Internet::build(&[Line::PUBLIC, Line::PUBLIC, Line::NAT], true);
        internet.start_star();
        let containers = ENDPOINTS[..GUEST].iter().map(|(name, ..)| internet.add_namespace(name));
        let containers = Vec::from_iter(containers);
        let guest = StandIn::create(internet.lab(), "vm", GUEST_MAC).unwrap();
        let [lan_machine, floating_backend] = ["lan", "f"].map(|name| internet.add_namespace(name));
        let hub = &internet.sites[SERVER];
        hub.router
            .sh("ip route add 10.71.0.0/16 via 10.1.0.2; ip route add fd71::/16 via 2001:db8:1::2
            ip route add 192.168.1.2 via 10.1.0.2; ip route add fd00:1::2 via 2001:db8:1::2");
        cable(&hub.host, "eth1", &lan_machine, DEVICE);
        add_addresses(&lan_machine, DEVICE, &address(LAN, 99));
        let hosts = internet.sites.iter().map(|site| &site.host);
        let others = [&hub.router, &guest, &lan_machine, &floating_backend];
        for server in containers.iter().chain(hosts).chain(others) {
            serve(server, PORT, 0);
        }
        (1..3).for_each(|office| internet.wait_for_link(office, SERVER));
        let mut world = Self { internet, containers, guest, lan_machine, floating_backend };
        world.load(&Settings::open());
        world.boot_guest();
        world
    }

    fn boot_guest(&mut self) {
        self.guest.attach(&self.internet.sites[SERVER].host, 1).unwrap();
        add_addresses(&self.guest, DEVICE, &endpoint_address(GUEST));
        for gateway in address(ENDPOINTS[GUEST].2, 1) {
            self.guest.exec(&format!("ip route replace default via {gateway}"));
            self.guest.wait_for_ping(gateway);
        }
    }

    /// Its network lacks IPv6, so the proxy serves that address.
    fn add_floating_service(&self) {
        let hub = &self.internet.sites[SERVER].client;
        let [v4, v6] = FLOATING;
        hub.run("cluster init");
        hub.run(&format!("cluster settings --floating {v4}/32 {v6}/128"));
        hub.run("network create app --driver overlay --subnet 10.72.0.0/24");
        let netns = self.floating_backend.netns_name();
        hub.run(&format!("endpoint create f --network app --netns {netns}"));
        hub.run(&format!(
            "service create shop --network app --backend f --floating {v4},{v6} \
             --port {v4}:{FLOATING_PORT}:{PORT} --port [{v6}]:{FLOATING_PORT}:{PORT}"
        ));
        for address in FLOATING {
            let server = SocketAddr::new(ip(address), FLOATING_PORT);
            wait_within("the floating address answers", CONVERGENCE_TIMEOUT, || {
                is_greeted(&self.internet.sites[SERVER].router, server, REFUSAL_TIME)
            });
        }
    }

    fn load(&self, settings: &Settings) {
        let with_subnets = |site, first: &str, networks: &[u8]| {
            let subnets = networks.iter().flat_map(|network| subnets(*network));
            let list = String::from_iter(subnets.map(|subnet| format!("\"{subnet}\", ")));
            let first = format!("\"{first}\"");
            self.internet.star_config(site).replace(&first, &(list + &first))
        };
        let hub = with_subnets(SERVER, "192.168.1.0/24", &settings.hub_subnets);
        self.internet.reload(SERVER, &(hub + &self.hub_tables(settings)));
        for office in 1..3 {
            let file = with_subnets(office, "192.168.0.0/16", &settings.office_subnets);
            self.internet.reload(office, &(file + &self.endpoint_tables(office, settings)));
        }
        for container in &self.containers {
            wait_until("the container has its addresses", || {
                container.link(DEVICE).is_some() && container.global_addresses(DEVICE).len() == 2
            });
        }
    }

    /// A site's endpoints, and its part of the overlay.
    fn endpoint_tables(&self, site: usize, settings: &Settings) -> String {
        let mut text = String::new();
        for (index, (name, home, network)) in ENDPOINTS.into_iter().enumerate() {
            let addresses = endpoint_address(index).map(|address| address.to_string());
            let keys =
                format!("name = \"{name}\"\nnetwork = \"n{network}\"\naddress = {addresses:?}");
            if home == site {
                let device = match self.containers.get(index) {
                    Some(it) => format!("kind = \"veth\"\nnetns = \"{}\"", it.netns_name()),
                    None => format!("kind = \"guest\"\nmac = \"{GUEST_MAC}\""),
                };
                let rules = Some(settings.rules[index]).filter(|rules| !rules.is_empty());
                let acl = rules.map(|rules| format!("acl = \"{rules}\"")).unwrap_or_default();
                writeln!(text, "[[port]]\n{keys}\n{device}\n{acl}").unwrap();
            } else if network == OVERLAY && site <= OFFICE {
                writeln!(text, "[[remote]]\n{keys}\npeer = \"site-{}\"", home + 1).unwrap();
                text += &network_table(OVERLAY, "overlay", "vni = 6000\nencrypted = true");
            }
        }
        text
    }

    fn hub_tables(&self, settings: &Settings) -> String {
        let mut text = self.endpoint_tables(SERVER, settings);
        for (number, keys) in (1..).zip(settings.networks).chain([(LAN, "parent = \"eth1\"")]) {
            text += &network_table(number, "bridge", keys);
        }
        let vips = address(1, 200).map(|address| address.to_string());
        let port = format!("{{ target = {PORT}, published = {PUBLISHED_PORT} }}");
        let table = format!("name = \"front\"\nnetwork = \"n1\"\nvip = {vips:?}");
        format!(
            "{text}[[service]]\n{table}\nports = [{port}]\nbackends = [{{ endpoint = \"a\" }}]\n"
        )
    }

    fn nodes(&self) -> Vec<Node<'_>> {
        let node = |netns, site, kind, addresses| Node { netns, site, kind, addresses };
        let endpoints = self.containers.iter().chain([&*self.guest]).zip(ENDPOINTS).enumerate();
        let mut nodes = Vec::from_iter(endpoints.map(|(index, (netns, (_, site, network)))| {
            let kind = if network == LAN { NodeKind::OnLan } else { NodeKind::Endpoint };
            node(netns, site, kind, endpoint_address(index))
        }));
        nodes.push(node(&self.lan_machine, SERVER, NodeKind::OnLan, address(LAN, 99)));
        for (index, site) in self.internet.sites.iter().enumerate().take(2) {
            let on_link = [format!("10.99.0.{}", index + 1), format!("fd99::{}", index + 1)];
            nodes.push(node(&site.host, index, NodeKind::Host, on_link.map(|it| ip(&it))));
        }
        for (index, site) in self.internet.sites.iter().enumerate() {
            nodes.push(node(
                &site.machine,
                index,
                NodeKind::Machine,
                self.internet.addresses(index),
            ));
        }
        let hub = &self.internet.sites[SERVER];
        nodes.push(node(&hub.router, SERVER, NodeKind::External, hub.gateways));
        nodes
    }

    fn targets(&self) -> Vec<Target> {
        let at = |addresses: [IpAddr; 2], port| addresses.map(|it| SocketAddr::new(it, port));
        let own = self.nodes().into_iter().map(|node| Target {
            site: node.site,
            owner: Some(node.kind),
            sockets: at(node.addresses, PORT),
        });
        let translated = [
            at(address(1, 200), PORT),
            at(["192.168.1.2", "fd00:1::2"].map(ip), PUBLISHED_PORT),
            at(["10.1.0.2", "2001:db8:1::2"].map(ip), PUBLISHED_PORT),
            at(FLOATING.map(ip), FLOATING_PORT),
            at(FLOATING.map(ip), PORT),
        ];
        own.chain(translated.map(|sockets| Target { site: SERVER, owner: None, sockets })).collect()
    }

    /// Asks each host on a packet's path. Returns whether it arrives, and the explanations.
    fn explain(&self, mut site: usize, mut source: IpAddr, server: SocketAddr) -> (bool, String) {
        let (mut from, mut text) = (None, String::new());
        loop {
            let flow = json!({ "protocol": "tcp", "source": source, "destination": server });
            let body = json!({ "from": from, "packet": { "flow": flow } }).to_string();
            let answer = self.internet.sites[site].client.request("POST", "/v1/explain", &body);
            let answer = answer.unwrap_or_else(|error| panic!("{body}: {error}"));
            writeln!(text, "site-{}: {}", site + 1, answer["text"].as_str().unwrap()).unwrap();
            let port = answer["to"][0].as_str().unwrap_or_default();
            // A routed network's port is not published, and no program on the host has it.
            let is_for_host = port == "link" || port.starts_with("_host.");
            // No route leads from an office's uplink to another site.
            let takes_uplink = site != SERVER && text.contains("the packet takes no link");
            if server.port() == PUBLISHED_PORT && is_for_host || takes_uplink {
                return (false, text);
            }
            let peer = port.strip_prefix("site-");
            let Some(peer) = peer.filter(|_| answer["passes"] == true) else {
                return (answer["passes"] == true, text);
            };
            from = Some(format!("site-{}", site + 1));
            (site, source) = (peer.parse::<usize>().unwrap() - 1, last_source(&answer));
        }
    }
}

impl Settings {
    /// Every site reaches every container.
    fn open() -> Self {
        let (networks, rules) = ([UNPROTECTED; 3], [""; ENDPOINTS.len()]);
        Self { networks, rules, hub_subnets: vec![1, 2, 3], office_subnets: vec![1, 2, 3] }
    }

    fn generate(random: &mut Random) -> Self {
        let modes = [
            "",
            UNPROTECTED,
            UNPROTECTED,
            "gateway_mode = \"routed\"\ngateway_mode6 = \"routed\"",
            "gateway_mode = \"unfiltered\"\ngateway_mode6 = \"unfiltered\"",
            "gateway_mode = \"nat-unprotected\"\nmasquerade = false",
            "direct_routing = true",
            "trusted_devices = [\"sites\"]",
        ];
        let others = ["isolated = true\ngateway_mode = \"nat-unprotected\"", "internal = true"];
        let all_modes = [&modes[..], &others].concat();
        let networks =
            [random.choose(&modes), random.choose(&all_modes), random.choose(&all_modes)];
        let rules = [
            "",
            "",
            "",
            "allow any from 192.168.2.0/24; allow any from fd00:2::/64; allow any to any",
            "allow any from @host; allow any to @host",
            "deny any to 192.168.0.0/16; deny any from 10.71.0.0/16; allow any",
        ];
        let rules = ENDPOINTS.map(|_| random.choose(&rules));
        let mut listed = || Vec::from_iter((1..=3).filter(|_| random.below(4) > 0));
        Self { networks, rules, hub_subnets: listed(), office_subnets: listed() }
    }
}

const UNPROTECTED: &str = "gateway_mode = \"nat-unprotected\"\ngateway_mode6 = \"nat-unprotected\"";

impl Node<'_> {
    /// The address from which it connects; `None` if a host has no route, or takes its uplink.
    fn source_for(&self, server: SocketAddr) -> Option<IpAddr> {
        if self.kind != NodeKind::Host {
            return Some(self.addresses[usize::from(server.is_ipv6())]);
        }
        let socket = self.netns.bind_udp((config::service::unspecified(server.is_ipv4()), 0));
        socket.connect(server).ok()?;
        let source = socket.local_addr().unwrap().ip();
        let is_on_uplink = ["10.2.0.2", "2001:db8:2::2"].map(ip).contains(&source);
        (!is_on_uplink).then_some(source)
    }
}

/// Whether a heddle on the way has a say in the connection.
fn passes_heddle(node: &Node<'_>, target: &Target) -> bool {
    let is_own = node.addresses[0] == target.sockets[0].ip();
    let is_public = target.sockets[0].ip().to_string().starts_with("10.1.0.");
    match (node.kind, target.owner) {
        _ if is_own => false,
        (NodeKind::OnLan, owner) => owner == Some(NodeKind::OnLan),
        (_, Some(NodeKind::OnLan)) => false,
        // An office reaches the hub's public addresses through the internet.
        _ if node.site != SERVER && is_public => false,
        (NodeKind::External, Some(owner)) => owner == NodeKind::Endpoint,
        (NodeKind::Endpoint, _) | (_, None | Some(NodeKind::Endpoint)) => true,
        _ => node.site != target.site,
    }
}

/// The source address of the last frame that has entered the pipeline.
fn last_source(explanation: &Value) -> IpAddr {
    let steps = explanation["steps"].as_array().unwrap();
    let frame = steps.iter().rev().find_map(|step| step["frame"].as_str()).unwrap();
    frame.split(' ').find_map(|word| word.parse().ok()).expect(frame)
}

/// The proxy accepts a connection before the rules decide, so only the server's line counts.
fn is_greeted(client: &Container, server: SocketAddr, timeout: Duration) -> bool {
    let stream = client.connect_tcp(server, timeout);
    stream.and_then(|stream| stream.peek(&mut [0])).is_ok_and(|length| length > 0)
}

fn subnets(network: u8) -> [String; 2] {
    [format!("10.71.{network}.0/24"), format!("fd71:{network}::/64")]
}

fn address(network: u8, host: usize) -> [IpAddr; 2] {
    [format!("10.71.{network}.{host}"), format!("fd71:{network}::{host}")].map(|text| ip(&text))
}

fn endpoint_address(index: usize) -> [IpAddr; 2] {
    address(ENDPOINTS[index].2, 2 + index)
}

fn network_table(number: u8, driver: &str, keys: &str) -> String {
    let subnets = subnets(number);
    format!(
        "[[network]]\nname = \"n{number}\"\ndriver = \"{driver}\"\nsubnets = {subnets:?}\n{keys}\n"
    )
}
