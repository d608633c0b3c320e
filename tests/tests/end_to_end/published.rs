//! Published ports: an external client reaches backends on any host through each host's address,
//! and the backends see its address.

use netdev::xdp::{MOUNT_POINT, Pins, Program};
use perf::lab::overlay::Plan;
use perf::lab::underlay::DEVICE;
use tests::prelude::*;

use crate::egress_nat::{HTTP_PORT, exhaust_source_ports};

const PORT: u16 = 8080;
const TARGET_PORT: u16 = 8000;
/// A port that only the second host publishes, with one backend.
const HOST_MODE_PORT: u16 = 9090;
/// A port that the default plan does not publish.
const EXTRA_PORT: u16 = 9091;
/// The index of the host that is only a client.
const OUTSIDE_HOST: usize = 2;
/// The source address that backends see for a host's own programs.
const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 200, 1, 1));
/// The interval between datagrams of the background flows.
const INTERVAL: Duration = Duration::from_micros(200);

/// Plans two hosts with a backend each, an external client, and the services `frontend` and
/// `host-mode`.
fn plan() -> Plan {
    let backends = [0, 1].map(|member| backend_json(member, V4));
    let host_mode = json!({ "target": TARGET_PORT, "published": HOST_MODE_PORT, "mode": "host" });
    let frontend = service("frontend", &tcp_and_udp(TARGET_PORT, PORT), &backends);
    hosts_plan().with_toml(&(frontend + &service("host-mode", &[host_mode], &backends[1..])))
}

/// The hosts of [`plan`], without services.
fn hosts_plan() -> Plan {
    overlay_hosts(&[1, 1]).with_kernel_host(0)
}

fn service(name: &str, ports: &[Value], backends: &[Value]) -> String {
    let vip = format!("10.200.1.{}", 200 + name.len());
    service_toml(name, json!({ "vip": vip, "ports": ports, "backends": backends }))
}

/// The JSON of a service backend: a container's address of the given IP version.
fn backend_json(member: usize, family: Family) -> Value {
    json!({ "address": hosts_plan().addresses(member)[family as usize] })
}

/// A service with a TCP port and the first container as its backend.
fn single_backend_service(target: u16, published: u16) -> String {
    published_service(hosts_plan().addresses(0)[0], target, published)
}

/// Starts the hosts, and a server in both containers. Also returns the external client.
fn start(plan: Plan) -> (Testbed<Overlay>, Netns) {
    let testbed = Testbed::start(plan);
    [0, 1].into_iter().for_each(|member| serve(testbed.container(member), TARGET_PORT, member));
    let client = testbed.host(OUTSIDE_HOST).reopen();
    (testbed, client)
}

const DIRECT_RETURN: &str = "direct_return = true\n";
const INTERNAL_LINE: &str = "internal = true\n";

/// Underlay settings for the three ingress paths of a published port: the kernel, the kernel with
/// an AF_XDP underlay, and AF_XDP directly.
const INGRESS_SETTINGS: [&str; 3] =
    ["", "io = \"af_xdp\"\n", "io = \"af_xdp\"\ndirect_return = true\n"];

#[test]
fn a_published_port_answers_on_every_host_and_backends_see_the_client() {
    INGRESS_SETTINGS.into_iter().for_each(check_every_host);
}

fn check_every_host(underlay: &str) {
    let (testbed, client) = start(plan().with_underlay(underlay));
    let client_address = testbed.host_address(OUTSIDE_HOST);
    for host in [0, 1] {
        let ingress = (testbed.host_address(host), PORT);
        wait_for_server(&client, ingress);
        let greetings: BTreeSet<_> = (0..20).map(|_| tcp_banner(&client, ingress)).collect();
        assert_eq!(greetings, [(0, client_address), (1, client_address)].into(), "by host {host}");
        assert_eq!(udp_banner(&client, ingress).1, client_address);
        bulk_echo(&client, ingress);
    }
    let error = connect(&client, (testbed.host_address(0), HOST_MODE_PORT)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "the host's kernel sends the reset");
    assert_eq!(tcp_banner(&client, (testbed.host_address(1), HOST_MODE_PORT)), (1, client_address));
    let bind = |port| testbed.host(1).netns().run(|| TcpListener::bind(("::", port)));
    for port in [PORT, HOST_MODE_PORT] {
        assert_eq!(bind(port).unwrap().unwrap_err().kind(), ErrorKind::AddrInUse);
    }
}

/// With `direct_return`, the first published port switches the underlay from UDP sockets to AF_XDP,
/// and removing the last one switches it back. Overlay traffic continues meanwhile.
#[test]
fn switching_the_underlay_to_af_xdp_and_back_for_direct_return_loses_no_packet() {
    for encryption in [None, Some(Encryption::Agreed)] {
        let plan = overlay_hosts(&[1, 1, 0]).with_underlay(DIRECT_RETURN);
        check_publishing_under_load(Plan { encryption, ..plan });
    }
}

/// Connects until both backends have served a connection. Each must see the client as `source`.
fn wait_for_both_backends(client: &Netns, server: (IpAddr, u16), source: IpAddr) {
    let mut backends = BTreeSet::new();
    eventually("both backends respond", || {
        let (backend, client_ip) = read_banner(&mut connect(client, server).ok()?);
        assert_eq!(client_ip, source);
        backends.insert(backend);
        (backends.len() == 2).then_some(())
    });
}

fn check_publishing_under_load(plan: Plan) {
    let (service, encryption) = (single_backend_service(TARGET_PORT, PORT), plan.encryption);
    let (mut testbed, client) = start(plan);
    if encryption.is_some() {
        testbed.wait_for_keys();
    }
    testbed.wait_for_ping([0, 1]);
    for (tables, io) in [(&*service, "\"af_xdp"), ("", "\"udp (")] {
        let flows = testbed.paced_both_ways(INTERVAL);
        for host in [0, 1] {
            flows.iter().for_each(Paced::wait_for_arrival);
            testbed.reconfigure(host, |text| text + tables);
            testbed.on(host).wait_for_text("ports", io);
            if !tables.is_empty() {
                wait_for_server(&client, (testbed.host_address(host), PORT));
            }
        }
        for flow in flows.map(Paced::stop) {
            let (lost, counters) =
                (flow.lost(), [0, 1].map(|host| testbed.on(host).show("counters")));
            assert!(lost.is_empty(), "{io}, {encryption:?}: lost {lost:?}: {}", json!(counters));
        }
    }
}

/// A foreign XDP program, such as another virtual switch's, is attached to the underlay device, so
/// heddle cannot attach its own.
#[test]
fn published_ports_work_through_the_kernel_while_another_xdp_program_blocks_direct_return() {
    let (mut testbed, client) = start(hosts_plan().with_underlay(DIRECT_RETURN));
    let host = testbed.host(0).reopen();
    let pins = Pins::open(MOUNT_POINT, "another").unwrap();
    let index = host.link(DEVICE).unwrap().index;
    let mut other_program = host.inside(|| Program::load_with_rules(&pins, index));
    host.inside(|| other_program.attach(None));
    testbed.reconfigure(0, |text| text + &single_backend_service(TARGET_PORT, PORT));
    assert_contains(&testbed.on(0).show("ports").to_string(), "direct return unavailable: ");
    assert_eq!(testbed.pings_lost([1, 0], V4, 56), 0);
    let seen_source = || tcp_banner(&client, (testbed.host_address(0), PORT)).1;
    assert_eq!(seen_source(), testbed.host_address(OUTSIDE_HOST), "through the kernel");
    host.inside(|| other_program.detach());
    testbed.on(0).wait_for_text("ports", "required for direct return");
    assert_eq!(seen_source(), testbed.host_address(OUTSIDE_HOST));
    assert_eq!(testbed.pings_lost([1, 0], V4, 56), 0);
    pins.close().unwrap();
}

/// Two hosts and a client, with one service whose backend is on the second host, and one without
/// backends.
fn remote_backend_plan(family: Family) -> Plan {
    let frontend = service("frontend", &tcp_and_udp(TARGET_PORT, PORT), &[backend_json(1, family)]);
    let empty_service = service("nobody", &tcp_and_udp(TARGET_PORT, HOST_MODE_PORT), &[]);
    hosts_plan().with_toml(&frontend).with_toml(&empty_service).with_family(family)
}

fn traceroute_hops(client: &Netns, options: &[&str], ingress: IpAddr) -> Vec<String> {
    let mut command = Command::new("traceroute");
    command.args(["-n", "-q", "1", "-w", "3", "-m", "7"]).args(options).arg(ingress.to_string());
    let output = client.stdout(&mut command);
    let parse_hop = |line: &str| line.split_whitespace().nth(1).map(str::to_owned);
    output.lines().skip(1).filter_map(parse_hop).collect()
}

/// The path to a backend on the other host crosses the client's router and the host's.
#[test]
fn traceroute_ends_at_the_service() {
    let routers = [["192.0.2.129", "198.51.100.1"], ["2001:db8:0:2::1", "2001:db8:0:ffff::1"]];
    let families = Family::BOTH.into_iter().zip(routers);
    let cases = families.flat_map(|case| INGRESS_SETTINGS.map(|path| (case, path)));
    for ((family, routers), path) in cases {
        let (testbed, client) = start(remote_backend_plan(family).routed().with_underlay(path));
        let (ingress, text) = (testbed.host_address(0), testbed.host_address(0).to_string());
        wait_for_server(&client, (ingress, PORT));
        let [published, without_backends] = [PORT, HOST_MODE_PORT].map(|port| port.to_string());
        for method in ["-T", "-U"] {
            for port in [&*published, &*without_backends] {
                let hops = traceroute_hops(&client, &[method, "-p", port], ingress);
                // Without `direct_return`, the host's kernel routes the packet and decrements its
                // TTL, so the host's address appears as two hops.
                let host = vec![&*text; if path.contains("direct_return") { 1 } else { 2 }];
                assert_eq!(hops, [&routers[..], &host].concat(), "{method} to port {port}, {path}");
            }
        }
    }
}

/// The errors that a client gets over TCP and over UDP.
fn connection_errors(client: &Netns, ingress: SocketAddr) -> [Option<ErrorKind>; 2] {
    let tcp = connect(client, (ingress.ip(), ingress.port())).err();
    let socket = client.connect_udp(ingress, TIMEOUT / 5);
    socket.send(b"who?").unwrap();
    [tcp, socket.recv(&mut [0; 67]).err()].map(|error| error.map(|error| error.kind()))
}

/// Covers a service without backends, and one whose backend was removed without the ingress host's
/// knowledge.
#[test]
fn a_published_port_without_backends_refuses_connections() {
    let both_refused = [Some(ErrorKind::ConnectionRefused); 2];
    for family in Family::BOTH {
        let (mut testbed, client) = start(remote_backend_plan(family));
        let [first, second] = [0, 1].map(|host| testbed.host_address(host));
        for ingress in [first, second] {
            wait_for_server(&client, (ingress, PORT));
            let connect_errors = connection_errors(&client, (ingress, HOST_MODE_PORT).into());
            assert_eq!(connect_errors, both_refused, "by {ingress}");
        }
        // Removes the backend on the second host only. The first host still lists it, and it serves
        // connections until it has drained.
        let toml_with = |backends| service("frontend", &tcp_and_udp(TARGET_PORT, PORT), backends);
        let backends = [backend_json(1, family)];
        testbed.reconfigure(1, |text| {
            text.replace(&toml_with(&backends), &(toml_with(&[]) + "drain = \"1s\"\n"))
        });
        for ingress in [first, second] {
            wait_until("the backend's host refuses", || {
                connection_errors(&client, (ingress, PORT).into()) == both_refused
            });
        }
        let counters = testbed.on(1).show("counters");
        assert!(counters["balancing"]["without_backend"].as_u64() > Some(4), "{counters:#}");
    }
}

#[test]
fn host_programs_reach_the_hosts_published_ports() {
    let (testbed, _) = start(plan());
    for host in [0, 1] {
        testbed.host(host).exec("ip link set lo up");
        let host_netns = testbed.host(host).netns();
        let client_address = testbed.host_address(host);
        for ingress in [client_address, Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()] {
            wait_for_both_backends(host_netns, (ingress, PORT), GATEWAY);
            bulk_echo(host_netns, (ingress, PORT));
            assert_eq!(udp_banner(host_netns, (ingress, PORT)).1, GATEWAY);
        }
    }
    // Publishing a port that another program has bound fails, and the error names the process.
    let _program = testbed.host(0).listen(("0.0.0.0", EXTRA_PORT));
    let error = testbed
        .on(0)
        .error_of(&format!("service create late --network web --port {EXTRA_PORT}:80"));
    assert!(error.contains(&format!("(pid {})", std::process::id())), "{error}");
}

#[test]
fn a_published_port_answers_over_both_ip_versions() {
    let backends = [0, 1].map(|member| backend_json(member, V6));
    let ports = [json!({ "target": TARGET_PORT, "published": EXTRA_PORT })];
    let plan = plan().with_toml(&service("both", &ports, &backends));
    let (mut testbed, client) = start(plan.clone());
    let ipv6_of = |host: usize| ip(&format!("2001:db8:67::{}", host + 1));
    for host in 0..=OUTSIDE_HOST {
        testbed.host(host).exec(&format!("ip address add {}/64 dev underlay nodad", ipv6_of(host)));
    }
    // Adds the IPv6 address to both the host's own entry and its peer's.
    let add_ipv6 = |text: String, host| {
        let (ipv4, ipv6) = (plan.host_address(host), ipv6_of(host));
        text.replace(
            &format!("address = \"{ipv4}\""),
            &format!("address = [\"{ipv4}\", \"{ipv6}\"]"),
        )
    };
    testbed.reconfigure_all(|text| (0..2).fold(text.to_owned(), add_ipv6));
    for host in [0, 1] {
        let ingress = (ipv6_of(host), EXTRA_PORT);
        let clients = [(&client, ipv6_of(OUTSIDE_HOST)), (testbed.host(host).netns(), ingress.0)];
        for (netns, source) in clients {
            wait_for_both_backends(netns, ingress, source);
            bulk_echo(netns, ingress);
        }
        tcp_banner(&client, (testbed.host_address(host), PORT));
    }
}

/// The underlay is IPv4 only, and the ingress host gets its IPv6 address while heddle runs.
#[test]
fn an_ipv6_client_reaches_a_remote_backend_over_an_ipv4_underlay() {
    let ports = [json!({ "target": TARGET_PORT, "published": EXTRA_PORT })];
    let (testbed, client) =
        start(plan().with_toml(&service("six", &ports, &[backend_json(1, V6)])));
    let [ingress, client_address] = ["2001:db8:67::1", "2001:db8:67::3"];
    for (host, address) in [(0, ingress), (OUTSIDE_HOST, client_address)] {
        testbed.host(host).exec(&format!("ip address add {address}/64 dev underlay nodad"));
    }
    let mut stream = wait_for_server(&client, (ingress, EXTRA_PORT));
    assert_eq!(read_banner(&mut stream), (1, client_address.parse().unwrap()));
    bulk_echo(&client, (ingress, EXTRA_PORT));
}

#[test]
fn backends_without_a_default_route_answer_clients_outside() {
    let (testbed, client) = start(plan().with_network(INTERNAL_LINE));
    // Published ports must also work with strict reverse path filtering in the backends (RFC 3704,
    // 2.2).
    for host in [0, 1] {
        testbed.container(host).set_sysctl("ipv4/conf/all/rp_filter", "1");
        testbed.host(host).exec("ip link set lo up");
    }
    for host in [0, 1] {
        let (ingress, outside) =
            ((testbed.host_address(host), PORT), testbed.host_address(OUTSIDE_HOST));
        wait_for_both_backends(&client, ingress, outside);
        wait_for_both_backends(testbed.host(host).netns(), ingress, GATEWAY);
        // The backends still cannot open connections to the outside.
        let error = connect(testbed.container(host), (outside, 9)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NetworkUnreachable);
    }
}

#[test]
fn an_automatically_assigned_port_survives_a_restart() {
    let backends = [0, 1].map(|member| backend_json(member, V4));
    let port = json!({ "target": TARGET_PORT, "published": "auto", "mode": "host" });
    let (mut testbed, client) = start(plan().with_toml(&service("chosen", &[port], &backends)));
    let ingress = testbed.host_address(0);
    let auto_address = |testbed: &Testbed<Overlay>| {
        let is_auto_port = |row: &Value| row["service"] == "chosen" && row["published"] == "host";
        let row = testbed.on(0).rows("services").into_iter().find(is_auto_port).unwrap();
        row["address"].as_str().unwrap().parse::<SocketAddr>().unwrap()
    };
    let before = auto_address(&testbed);
    assert!(before.ip() == ingress && (30_000..=32_767).contains(&before.port()), "{before}");
    let connect_to_port = || wait_for_server(&client, (ingress, before.port()));
    assert_eq!(read_banner(&mut connect_to_port()), (0, testbed.host_address(OUTSIDE_HOST)));
    testbed.restart(0, Exit::Killed);
    assert_eq!(auto_address(&testbed), before);
    assert_eq!(read_banner(&mut connect_to_port()).0, 0);
}

fn tunnel_rx_bytes(testbed: &Testbed<Overlay>, host: usize) -> u64 {
    let counters = testbed.on(host).show("counters");
    let peer = format!("host-{}", 2 - host);
    counters["ports"][&peer]["rx_bytes"].as_u64().unwrap_or_else(|| panic!("{counters:#}"))
}

/// With direct server return, the backend's host sends replies straight to the client.
#[test]
fn direct_return_replies_bypass_the_ingress_host() {
    let (testbed, client) = start(remote_backend_plan(V4).routed().with_underlay(DIRECT_RETURN));
    let [ingress, client_address] = [0, OUTSIDE_HOST].map(|host| testbed.host_address(host));
    eventually("replies bypass the ingress host", || {
        let greeting = read_banner(&mut connect(&client, (ingress, PORT)).ok()?);
        assert_eq!(greeting, (1, client_address));
        let old_bytes = tunnel_rx_bytes(&testbed, 0);
        bulk_echo(&client, (ingress, PORT));
        (tunnel_rx_bytes(&testbed, 0) - old_bytes < 1 << 20).then_some(())
    });
    let error = connect(&client, (ingress, HOST_MODE_PORT)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
}

/// 20,000 connections must succeed, because the gateway's SNAT port range is as large as a host's
/// ephemeral range.
#[test]
fn a_masquerading_service_handles_thousands_of_connections() {
    let service = single_backend_service(HTTP_PORT, HTTP_PORT) + "masquerade = true\n";
    let (testbed, client) = start(hosts_plan().with_network(INTERNAL_LINE).with_toml(&service));
    exhaust_source_ports(&client, testbed.container(0).netns(), [GATEWAY, testbed.host_address(0)]);
}

#[test]
fn backends_of_a_masquerading_service_see_the_gateway_address() {
    let mut plan = plan().with_network(INTERNAL_LINE);
    plan.settings.more = plan.settings.more.replace("\nports", "\nmasquerade = true\nports");
    let (testbed, client) = start(plan);
    for host in [0, 1] {
        let ingress = testbed.host_address(host);
        wait_for_both_backends(&client, (ingress, PORT), GATEWAY);
        bulk_echo(&client, (ingress, PORT));
        let counters = testbed.on(host).show("counters");
        assert!(counters["balancing"]["masqueraded"].as_u64() > Some(0), "{counters:#}");
    }
}
