//! Rules, the log and `explain` for the clients of the proxy for published ports.

use dataplane::wire::ipv6::link_local;
use netdev::sockopt::set_ipv4_options;
use pipelines::packet::proxy_option::{HOP_LIMIT, ProxyOption};
use switch::access::log::Verdict::{self, Allowed, Denied, WouldDeny};
use tests::prelude::*;

use super::log::parse_entries;

/// The addresses of the host and of an external client, which are public ones.
const HOST: [&str; 2] = ["203.0.113.1", "2001:db8:7::1"];
const CLIENT: [&str; 2] = ["203.0.113.2", "2001:db8:7::2"];

const ONLY_HOST: &str = "acl = \"allow any from @host\"";
const ONLY_INTERNET: &str = "acl = \"allow any from @internet\"";

/// A TCP connection and a UDP flow to the published port.
struct Flows {
    stream: TcpStream,
    socket: UdpSocket,
}

impl Flows {
    fn open(client: &Container, server: SocketAddr) -> Self {
        let stream = client.connect_tcp(server, TIMEOUT).unwrap();
        let socket = client.connect_udp(server, TIMEOUT);
        socket.send(b"?").unwrap();
        Self { stream, socket }
    }

    /// Waits until the log has both with the client's own address and port.
    #[track_caller]
    fn assert_logged(&self, heddle: &Client, verdict: Verdict, name: &str) {
        wait_for_entry(heddle, "tcp", self.stream.local_addr().unwrap(), verdict, name);
        wait_for_entry(heddle, "udp", self.socket.local_addr().unwrap(), verdict, name);
    }

    #[track_caller]
    fn assert_answered(mut self) -> Self {
        read_banner(&mut self.stream);
        self.socket.recv(&mut [0; 67]).unwrap();
        self
    }

    #[track_caller]
    fn assert_denied(&self, heddle: &Client, name: &str) {
        self.assert_logged(heddle, Denied, name);
        self.stream.set_nonblocking(true).unwrap();
        self.socket.set_nonblocking(true).unwrap();
        self.stream.peek(&mut [0]).unwrap_err();
        self.socket.peek(&mut [0]).unwrap_err();
    }

    fn send(&mut self) {
        self.stream.write_all(b"?").unwrap();
        self.socket.send(b"?").unwrap();
    }

    /// Sends segmented and fragmented packets. Path MTU discovery may cost the first datagram.
    fn assert_carry_large_packets(&self) {
        send_verified(&self.stream, &self.stream, 1 << 20);
        self.socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        wait_until("a fragmented datagram is answered", || {
            self.socket.send(&[7; 4000]).unwrap();
            self.socket.recv(&mut [0; 67]).is_ok()
        });
    }
}

#[track_caller]
fn wait_for_entry(
    heddle: &Client,
    protocol: &str,
    source: SocketAddr,
    verdict: Verdict,
    name: &str,
) {
    let source = SocketAddr::new(source.ip(), source.port());
    wait_until(&format!("the log has {protocol} from {source} as {name}, {verdict:?}"), || {
        parse_entries(&heddle.run("observe --recent --json")).iter().any(|entry| {
            let relation = &entry.relation;
            (entry.source, &*relation.protocol, relation.verdict, &*relation.from.name)
                == (Some(source), protocol, verdict, name)
        })
    });
}

#[track_caller]
fn assert_explained(heddle: &Client, client: &str, server: SocketAddr, passes: bool) {
    for protocol in ["tcp", "udp"] {
        let explanation = heddle.run_json(&format!("explain --json {protocol} {client} {server}"));
        assert_contains(explanation["text"].as_str().unwrap(), "the proxy accepts");
        assert_eq!(explanation["passes"], passes, "{}", explanation["text"]);
    }
}

fn published(address: &str) -> SocketAddr {
    SocketAddr::new(ip(address), PUBLISHED_PORT)
}

/// A service whose only backend has one IP version, so that the proxy serves the other.
fn service(backend: IpAddr, mut keys: Value) -> String {
    keys["ports"] = json!(tcp_and_udp(ECHO_PORT, PUBLISHED_PORT));
    keys["backends"] = json!([{ "address": backend }]);
    service_toml("front", keys)
}

/// Connects an external client to a host.
fn connect_client(host: &Container, client: &Container) {
    let netns = client.netns_name();
    host.exec(&format!("ip link add wan type veth peer name {DEVICE} netns {netns}"));
    for (side, device, [ipv4, ipv6], id) in [(host, "wan", HOST, 1), (client, DEVICE, CLIENT, 2)] {
        side.sh(&format!(
            "ip link set {device} addrgenmode none; ip link set {device} up
             ip address add {ipv4}/24 dev {device}
             ip address add {ipv6}/64 dev {device} nodad
             ip address add fe80::{id}/64 dev {device} nodad"
        ));
        side.wait_for_nodad_addresses();
    }
}

/// A host whose endpoint `a` is a backend, and an external client.
fn start(plan: Plan) -> (Testbed, Container) {
    let testbed = Testbed::start(plan);
    let client = testbed.add_namespace("client");
    connect_client(testbed.host(), &client);
    serve(testbed.container("a"), ECHO_PORT, 0);
    (testbed, client)
}

fn plan(rules: &str, tables: &str) -> Plan {
    Plan::new().network("web", "").port("a", rules).port("b", "").extra_toml(tables)
}

/// The published port at a link-local address, as `client` reaches it.
fn on_link(client: &Container, address: Ipv6Addr) -> SocketAddr {
    let index = client.link(DEVICE).unwrap().index;
    SocketAddrV6::new(address, PUBLISHED_PORT, 0, index).into()
}

#[test]
fn rules_judge_a_client_of_an_ip_version_that_the_backend_lacks() {
    for (family, other, mode) in
        [(V4, 1, "dnsrr"), (V4, 1, "vip"), (V6, 0, "dnsrr"), (V6, 0, "vip")]
    {
        let service = service(Plan::address_of(1, 2, family), json!({ "mode": mode }));
        let (mut testbed, client) = start(plan(ONLY_HOST, &service));
        let server = published(HOST[other]);
        Flows::open(&client, server).assert_denied(&testbed, "@internet");
        assert_explained(&testbed, CLIENT[other], server, false);
        for address in [HOST[other], "::1"] {
            Flows::open(testbed.host(), published(address)).assert_answered();
            assert_explained(&testbed, address, published(address), true);
        }

        testbed.reload(plan(ONLY_INTERNET, &service));
        let mut flows = Flows::open(&client, server).assert_answered();
        flows.assert_logged(&testbed, Allowed, "@internet");
        flows.assert_carry_large_packets();
        assert_explained(&testbed, CLIENT[other], server, true);

        // Basic rules, which name only addresses, see the client too.
        let rules = format!("acl = \"deny any from {}; allow any\"", CLIENT[other]);
        testbed.reload(plan(&rules, &service));
        flows.send();
        flows.assert_logged(&testbed, Denied, "@internet");
    }
}

#[test]
fn a_connection_that_is_older_than_the_rules_has_its_client() {
    let backend = Plan::address_of(1, 2, V4);
    let service = service(backend, json!({})).replace(&ECHO_PORT.to_string(), "80");
    let (mut testbed, client) = start(plan("", &service));
    let listener = testbed.container("a").listen((backend, 80));
    let stream = client.connect_tcp(published(HOST[1]), TIMEOUT).unwrap();
    let (accepted, _) = listener.accept().unwrap();
    let source = stream.local_addr().unwrap();

    // Each time the server sends first, and its segments do not name the client.
    let audit = format!("{ONLY_HOST}\nacl_audit = true");
    testbed.reload(plan(&audit, &service));
    send_verified(&accepted, &stream, 67);
    wait_for_entry(&testbed, "tcp", source, WouldDeny, "@internet");
    testbed.reload(plan(ONLY_INTERNET, &service));
    send_verified(&accepted, &stream, 67);
    assert!(!testbed.run("observe --recent").contains("@host"));
}

#[test]
fn a_link_local_client_is_an_endpoint_only_on_its_link() {
    let service = service(Plan::address_of(1, 2, V4), json!({}));
    let (testbed, client) =
        start(plan("acl = \"allow any from b; allow any from @host\"", &service));
    let server = on_link(&client, "fe80::1".parse().unwrap());
    Flows::open(&client, server).assert_denied(&testbed, "@private");
    assert_explained(&testbed, "fe80::2", published("fe80::1"), false);

    let b = testbed.container("b");
    let address = link_local(testbed.link("b").unwrap().mac);
    // While that address is tentative, the kernel would choose the global one as the source.
    b.exec(&format!("ip -6 address flush dev {DEVICE} scope link"));
    b.exec(&format!("ip address add {address}/64 dev {DEVICE} nodad"));
    b.wait_for_nodad_addresses();
    let gateway = Plan::address_of(1, 1, V6);
    let device = testbed.host().exec(&format!("ip -brief address show to {gateway}"));
    let gateway_mac = testbed.host().link(device.split(' ').next().unwrap()).unwrap().mac;
    for server in [on_link(b, link_local(gateway_mac)), published(&gateway.to_string())] {
        let flows = Flows::open(b, server).assert_answered();
        flows.assert_logged(&testbed, Allowed, "b");
    }

    client.exec(&format!("ip address del fe80::2/64 dev {DEVICE}"));
    client.exec(&format!("ip address add {address}/64 dev {DEVICE} nodad"));
    client.wait_for_nodad_addresses();
    let flows = Flows::open(&client, server);
    let source = SocketAddr::new(ip("fe80::"), flows.stream.local_addr().unwrap().port());
    wait_for_entry(&testbed, "tcp", source, Denied, "@private");
}

#[test]
fn endpoints_on_a_named_bridge_keep_their_identity() {
    let service = service(Plan::address_of(1, 2, V4), json!({ "mode": "dnsrr" }));
    let plan = Plan::new().network("web", "bridge = \"brweb\"");
    let plan = plan.port("a", "acl = \"allow any from b; allow any from @host\"");
    let (testbed, _client) = start(plan.with_ports(&["b", "c"]).extra_toml(&service));
    let server = SocketAddr::new(Plan::address_of(1, 1, V4), PUBLISHED_PORT);
    let flows = Flows::open(testbed.container("b"), server).assert_answered();
    flows.assert_logged(&testbed, Allowed, "b");
    flows.assert_carry_large_packets();
    Flows::open(testbed.container("c"), server).assert_denied(&testbed, "c");
    assert_explained(&testbed, "b", server, true);
    assert_explained(&testbed, "c", server, false);
}

#[test]
fn an_endpoint_that_the_host_has_no_route_to_keeps_its_identity() {
    let service = service(Plan::address_of(1, 2, V4), json!({}));
    let rules = "acl = \"allow any from b; allow any from @host\"";
    let mut testbed = Testbed::prepare(plan(rules, &service).port("c", ""));
    connect_client(testbed.host(), &testbed.add_namespace("client"));
    testbed.host().exec("ip route add fd00:200:1::/64 dev wan");
    testbed.launch_and_wait();
    serve(testbed.container("a"), ECHO_PORT, 0);
    let server = published(HOST[1]);
    let flows = Flows::open(testbed.container("b"), server).assert_answered();
    flows.assert_logged(&testbed, Allowed, "b");
    Flows::open(testbed.container("c"), server).assert_denied(&testbed, "c");
    assert_explained(&testbed, "b", server, true);
    assert_explained(&testbed, "c", server, false);

    // An endpoint of another network has the address of `b`.
    let twin = testbed.add_namespace("twin");
    let address = Plan::address_of(1, 3, V6);
    let network = json!({ "name": "other", "driver": "bridge", "subnets": ["fd00:200:1::/64"] });
    testbed.create("networks", &network).unwrap();
    let endpoint = json!({ "network": "other", "name": "twin", "kind": "tap",
        "netns": twin.netns_name(), "address": address });
    testbed.create("endpoints", &endpoint).unwrap();
    twin.wait_until_running(DEVICE, TIMEOUT, testbed.cancel()).unwrap();
    let flows = Flows::open(&twin, server);
    for (protocol, source) in
        [("tcp", flows.stream.local_addr()), ("udp", flows.socket.local_addr())]
    {
        let source = SocketAddr::new(ip("::"), source.unwrap().port());
        wait_for_entry(&testbed, protocol, source, Denied, "@private");
    }
    assert_explained(&testbed, "twin", server, false);
}

#[test]
fn rules_judge_the_client_without_nftables_and_in_a_long_port_range() {
    let backend = Plan::address_of(1, 2, V4);
    let without_nftables = service(backend, json!({})) + "[outside]\nfirewall = \"off\"\n";
    let range = |last: u16| format!("{}-{last}", last - 256);
    let ports = tcp_and_udp(range(ECHO_PORT + 256), range(PUBLISHED_PORT));
    let ranged =
        service_toml("front", json!({ "ports": ports, "backends": [{ "address": backend }] }));
    for (tables, host) in [(without_nftables, HOST[0]), (ranged, HOST[1])] {
        let (mut testbed, client) = start(plan(ONLY_HOST, &tables));
        serve(testbed.container("a"), ECHO_PORT + 256, 0);
        Flows::open(&client, published(host)).assert_denied(&testbed, "@internet");
        testbed.reload(plan(ONLY_INTERNET, &tables));
        let flows = Flows::open(&client, published(host)).assert_answered();
        flows.assert_logged(&testbed, Allowed, "@internet");
    }
}

#[test]
fn rules_judge_the_client_of_another_hosts_proxy() {
    // Without a route to a swarm's subnet, the proxy connects through the shared link.
    for (host, network) in [("", ""), ("route_swarm_subnets = false\n", "swarm_subnet = true\n")] {
        let plan = overlay_hosts(&[1, 1]).with_host(host).with_network(network);
        let plan = if host.is_empty() { plan.encrypted() } else { plan };
        let service = service(plan.addresses(1)[0], json!({ "vip": VIP }));
        let mut testbed = Testbed::start(plan.with_toml(&service));
        testbed.wait_for_ping([0, 1]);
        let client = testbed.add_namespace("client");
        connect_client(testbed.host(0), &client);
        serve(testbed.container(1), ECHO_PORT, 0);
        let set_rules = |testbed: &mut Testbed<Overlay>, rules: &str| {
            testbed
                .reconfigure(1, |text| text.replace("[[port]]\n", &format!("[[port]]\n{rules}\n")));
        };
        let server = published(HOST[1]);
        set_rules(&mut testbed, "acl = \"allow any from @host; allow any from @private\"");
        Flows::open(&client, server).assert_denied(&testbed.on(1), "@internet");

        set_rules(&mut testbed, ONLY_INTERNET);
        let mut flows = Flows::open(&client, server).assert_answered();
        flows.assert_logged(&testbed.on(1), Allowed, "@internet");
        flows.assert_carry_large_packets();
        testbed.upgrade(1);
        round_trip(&mut flows.stream);
        testbed.restart(1, Exit::Killed);
        round_trip(&mut flows.stream);
        set_rules(&mut testbed, ONLY_HOST);
        flows.send();
        flows.assert_logged(&testbed.on(1), Denied, "@internet");
    }
}

/// Sends an IPv4 datagram with the proxy's option, which names the external client's IPv6 address.
fn send_as_proxy(sender: &Container, server: SocketAddr) {
    let option = ProxyOption::new(SocketAddr::new(ip(CLIENT[1]), 67), ip(HOST[1])).unwrap();
    let socket = sender.connect_udp(server, TIMEOUT);
    socket.set_ttl(HOP_LIMIT.into()).unwrap();
    set_ipv4_options(&socket, &option.to_ipv4_options()).unwrap();
    socket.send(b"?").unwrap();
}

#[test]
fn only_the_proxy_can_name_a_client() {
    let backend = Plan::address_of(1, 2, V4);
    let rules = format!("acl = \"allow any from {}; deny any from @host\"", CLIENT[1]);
    let plan = plan(&rules, &service(backend, json!({}))).network("other", "").port("c", "");
    let (testbed, client) = start(plan);
    let senders = [
        (&client, published(HOST[0])),
        (testbed.container("b"), SocketAddr::new(backend, ECHO_PORT)),
        (testbed.container("b"), published(HOST[0])),
        (testbed.container("c"), published(HOST[0])),
    ];
    for (count, (sender, server)) in (1..).zip(senders) {
        send_as_proxy(sender, server);
        testbed.wait_for_drops("denied", count);
    }
    Flows::open(&client, published(HOST[1])).assert_answered();
}

/// With direct server return, no kernel lowers the TTL of a client's packets.
#[test]
fn a_client_that_arrives_by_af_xdp_cannot_name_another() {
    let underlay = "[underlay]\ndevice = \"wan\"\nio = \"af_xdp\"\ndirect_return = true";
    let service = service(Plan::address_of(1, 2, V4), json!({}));
    let mut testbed = Testbed::prepare(plan(ONLY_INTERNET, &service).host(underlay));
    let client = testbed.add_namespace("client");
    connect_client(testbed.host(), &client);
    testbed.launch_and_wait();
    wait_until("the packet is dropped", || {
        send_as_proxy(&client, published(HOST[0]));
        testbed.drops("spoofed_ip") > 0
    });
}

/// Checks `policy suggest` on a host with Docker Engine and its IPv4 network `net`.
pub(super) fn check_suggestion(host: &Machine) {
    let (local, remote) = (HOST[1], CLIENT[1]);
    host.run(&format!(
        "ip netns add far && ip link add far up type veth peer name wan netns far &&
         ip address add {local}/64 dev far nodad && ip -n far link set wan up &&
         ip -n far address add {remote}/64 dev wan nodad"
    ));
    host.run(&format!(
        "docker run -d -l com.docker.compose.project=site -l com.docker.compose.service=front \
         -p {PUBLISHED_PORT}:80 --network 'name=net,driver-opt=acl=deny any,driver-opt=acl_audit=true' web"
    ));
    host.retry(&format!("ip netns exec far curl -fsSg --max-time 3 {}", published(local)));
    let rules = host.retry("heddle policy suggest --project site | grep 'allow tcp from'");
    assert!(rules.contains("from @internet port 80") && !rules.contains("@host"), "{rules}");
}

#[test]
fn upgrades_keep_the_connections_of_the_proxy() {
    let (mut testbed, client) = start(plan("", &service(Plan::address_of(1, 2, V4), json!({}))));
    let server = published(HOST[1]);
    let mut idle = Vec::from_iter((0..67).map(|_| Flows::open(&client, server).assert_answered()));
    let busy = Flows::open(&client, server).assert_answered().stream;
    let transfers = Repeater::start(move || send_verified(&busy, &busy, (256 << 10) + 67));
    let udp_sockets = |testbed: &Testbed| testbed.host().sh("ss -Hun | awk '{ print $3 }' | sort");
    let upstream_sockets = udp_sockets(&testbed);
    assert_eq!(upstream_sockets.lines().count(), idle.len() + 1, "{upstream_sockets}");
    for _ in 0..3 {
        testbed.upgrade(&[]).unwrap();
        idle.push(Flows::open(&client, server).assert_answered());
        for flows in &mut idle {
            round_trip(&mut flows.stream);
            request_banner(&flows.socket).unwrap();
        }
    }
    assert!(!transfers.stop().is_empty());
    // The backend still sees each UDP client at its port.
    let sockets = udp_sockets(&testbed);
    assert!(upstream_sockets.lines().all(|socket| sockets.contains(socket)), "{sockets}");
    assert_eq!(sockets.lines().count(), idle.len() + 1, "{sockets}");
}
