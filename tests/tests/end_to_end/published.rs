//! Published ports: an external client reaches backends on any host through each host's address, and the backends see
//! its address.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::process::Command;
use std::time::{Duration, Instant};

use netdev::netlink::Netlink;
use netdev::netns::Netns;
use netdev::xdp::{MOUNT_POINT, Pins, Program};
use perf::lab::overlay::{Encryption, HostKind, Plan, Settings};
use perf::lab::underlay::{DEVICE, Underlay};
use serde_json::Value;
use tests::echo::{bulk_echo, connect, read_greeting, serve, tcp_greeting, udp_greeting};
use tests::{
    Exit, Family, Namespace, Overlay, Paced, TIMEOUT, Testbed, eventually, overlay_hosts,
    wait_until,
};

use crate::egress_nat::{HTTP_PORT, exhaust_source_ports};

/// The published port and the backends' port.
const PORTS: [u16; 2] = [8080, 8000];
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

/// Two hosts with a backend each, and one without.
fn plan() -> Plan {
    let mut plan = overlay_hosts(&[1, 1]).host(HostKind::Kernel, 0);
    let [published, target] = PORTS;
    let backends =
        [0, 1].map(|member| format!("{{ address = \"{}\" }}", plan.addresses(member)[0]));
    let ports = ["tcp", "udp"].map(|protocol| {
        format!("{{ target = {target}, protocol = \"{protocol}\", published = {published} }}")
    });
    plan.settings.more = service("frontend", &ports, &backends)
        + &service(
            "host-mode",
            &[format!("{{ target = {target}, published = {HOST_MODE_PORT}, mode = \"host\" }}")],
            &backends[1..],
        );
    plan
}

fn service(name: &str, ports: &[String], backends: &[String]) -> String {
    let vip = format!("10.200.1.{}", 200 + name.len());
    let (ports, backends) = (ports.join(", "), backends.join(", "));
    format!(
        "\n[[service]]\nname = \"{name}\"\nnetwork = \"web\"\nvip = \"{vip}\"\n\
         ports = [{ports}]\nbackends = [{backends}]\n"
    )
}

/// Underlay settings for each ingress path: the kernel, the kernel with AF_XDP for tunnels only, and AF_XDP.
const PATHS: [&str; 3] = ["", "io = \"af_xdp\"\n", "io = \"af_xdp\"\ndirect_return = true\n"];

#[test]
fn a_published_port_answers_on_every_host_and_backends_see_the_client() {
    for path in PATHS {
        let mut plan = plan();
        plan.settings.underlay = path.to_owned();
        check_every_host(&plan);
    }
}

fn check_every_host(plan: &Plan) {
    let bed = Testbed::start(plan.clone());
    let client = bed.host(OUTSIDE_HOST).reopen();
    for member in [0, 1] {
        serve(bed.container(member).netns(), PORTS[1], member);
    }
    let client_address = plan.host_address(OUTSIDE_HOST);
    for host in [0, 1] {
        let ingress = plan.host_address(host).to_string();
        eventually("the published port responds", || connect(&client, (&ingress, PORTS[0])).ok());
        let mut backends = BTreeSet::new();
        for _ in 0..20 {
            let (member, source) = tcp_greeting(&client, (&ingress, PORTS[0]));
            assert_eq!(source, client_address, "the backend sees the client's address");
            backends.insert(member);
        }
        assert_eq!(backends.len(), 2, "by host {host}");

        let ingress = SocketAddr::new(plan.host_address(host), PORTS[0]);
        assert_eq!(udp_greeting(&client, ingress).1, client_address);
        bulk_echo(&client, (&ingress.ip().to_string(), PORTS[0]));
    }
    let ingresses = [0, 1].map(|host| plan.host_address(host).to_string());
    let error = connect(&client, (&ingresses[0], HOST_MODE_PORT)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "the host's kernel sends the reset");
    assert_eq!(tcp_greeting(&client, (&ingresses[1], HOST_MODE_PORT)), (1, client_address));
    let bind = |port| bed.host(1).netns().run(|| TcpListener::bind(("::", port)));
    for port in [PORTS[0], HOST_MODE_PORT] {
        assert_eq!(bind(port).unwrap().unwrap_err().kind(), ErrorKind::AddrInUse);
    }
}

/// With `direct_return`, the first published port switches the underlay from UDP sockets to AF_XDP, and removing the
/// last one switches it back. Overlay traffic continues meanwhile.
#[test]
fn switching_the_underlay_for_direct_return_loses_no_packet() {
    for encryption in [None, Some(Encryption::Agreed)] {
        let hosts = vec![HostKind::Heddle; 3];
        check_publishing_under_load(Plan {
            settings: direct_return(),
            encryption,
            hosts,
            ..plan()
        });
    }
}

/// Connects until both backends have served a connection. Each must see the client as `source`.
fn wait_for_both_backends(client: &Netns, server: (&str, u16), source: IpAddr) {
    let mut backends = BTreeSet::new();
    eventually("both backends respond", || {
        let (backend, client_ip) = read_greeting(&mut connect(client, server).ok()?);
        assert_eq!(client_ip, source);
        backends.insert(backend);
        (backends.len() == 2).then_some(())
    });
}

fn direct_return() -> Settings {
    Settings { underlay: "direct_return = true\n".to_owned(), ..Settings::default() }
}

fn check_publishing_under_load(plan: Plan) {
    let port = format!("{{ target = {}, published = {} }}", PORTS[1], PORTS[0]);
    let backend = format!("{{ address = \"{}\" }}", plan.addresses(0)[0]);
    let service = service("frontend", &[port], &[backend]);
    let mut bed = Testbed::start(plan.clone());
    let client = bed.host(OUTSIDE_HOST).reopen();
    serve(bed.container(0).netns(), PORTS[1], 0);
    let directions = [[0, 1], [1, 0]];
    if plan.encryption.is_some() {
        bed.wait_for_keys();
    }
    directions.iter().for_each(|ends| assert_eq!(bed.pings_lost(*ends, Family::V4, 56), 0));
    let mut interrupt = |what: &str, change: &mut dyn FnMut(&mut Testbed<Overlay>, usize)| {
        let started = Instant::now();
        let flows =
            directions.map(|[from, to]| Paced::start(&bed.pair(from, to, Family::V4), INTERVAL));
        (0..2).for_each(|host| change(&mut bed, host));
        for flow in flows.map(Paced::stop) {
            let (lost, gap) =
                (flow.lost().len(), flow.longest_gap(started, Instant::now()).unwrap());
            let (sent, encryption) = (flow.sent, plan.encryption);
            println!(
                "figure: {what}, {encryption:?}: {lost} of {sent} lost, the longest gap is {gap:?}"
            );
            let counters = || [0, 1].map(|host| bed.on(host).show("counters").to_string());
            assert!(lost == 0, "lost {:?}: {:#?}", flow.lost(), counters());
        }
    };
    interrupt("the first port", &mut |bed, host| {
        bed.reconfigure(host, |text| text + &service);
        let ingress = plan.host_address(host).to_string();
        eventually("the published port responds", || connect(&client, (&ingress, PORTS[0])).ok());
    });
    interrupt("the last port", &mut |bed, host| {
        bed.reconfigure(host, |text| text.replace(&service, ""));
        wait_until("the underlay uses UDP sockets", || {
            bed.on(host).show("ports").to_string().contains("\"udp (")
        });
    });
}

/// Another XDP program is attached to the device, as with other switches.
#[test]
fn published_ports_answer_while_direct_return_waits_for_af_xdp() {
    let plan = Plan { settings: direct_return(), ..plan() };
    let port = format!("{{ target = {}, published = {} }}", PORTS[1], PORTS[0]);
    let backend = format!("{{ address = \"{}\" }}", plan.addresses(0)[0]);
    let mut bed = Testbed::start(plan.clone());
    let open = |host: usize| bed.host(host).reopen();
    let [host, client] = [0, OUTSIDE_HOST].map(open);
    serve(bed.container(0).netns(), PORTS[1], 0);
    let pins = Pins::open(MOUNT_POINT, "another").unwrap();
    let attach = || {
        let index = Netlink::open().unwrap().link(DEVICE).unwrap().unwrap().index;
        let mut program = Program::load_with_rules(&pins, index).unwrap();
        program.attach(None).unwrap();
        program
    };
    let other_program = host.run(attach).unwrap();
    bed.reconfigure(0, |text| text + &service("frontend", &[port], &[backend]));
    let report = bed.on(0).show("ports").to_string();
    assert!(report.contains("direct return unavailable: "), "{report}");
    assert_eq!(bed.pings_lost([1, 0], Family::V4, 56), 0);
    let ingress = plan.host_address(0).to_string();
    let seen_source = || tcp_greeting(&client, (&ingress, PORTS[0])).1;
    assert_eq!(seen_source(), plan.host_address(OUTSIDE_HOST), "through the kernel");
    host.run(|| other_program.detach().unwrap()).unwrap();
    wait_until("AF_XDP is used", || {
        bed.on(0).show("ports").to_string().contains("required for direct return")
    });
    assert_eq!(seen_source(), plan.host_address(OUTSIDE_HOST));
    assert_eq!(bed.pings_lost([1, 0], Family::V4, 56), 0);
    pins.close().unwrap();
}

/// The second host's container, as a backend over the underlay's IP version.
fn backend_of(plan: &Plan) -> String {
    let address = plan.addresses(1)[usize::from(plan.underlay.family == Family::V6)];
    format!("{{ address = \"{address}\" }}")
}

/// Two hosts and a client, with one service whose backend is on the second host, and one without backends.
fn routed_service_plan(underlay: Underlay) -> Plan {
    let plan = Plan::new("", underlay).host(HostKind::Heddle, 1).host(HostKind::Heddle, 1);
    let mut plan = plan.host(HostKind::Kernel, 0);
    let ports = |published: u16| {
        ["tcp", "udp"].map(|protocol| {
            let target = PORTS[1];
            format!("{{ target = {target}, protocol = \"{protocol}\", published = {published} }}")
        })
    };
    plan.settings.more = service("frontend", &ports(PORTS[0]), &[backend_of(&plan)])
        + &service("nobody", &ports(HOST_MODE_PORT), &[]);
    plan
}

/// The address of each hop that `traceroute` finds with these options.
fn hops(client: &Netns, words: &[&str], ingress: IpAddr) -> Vec<String> {
    let mut command = Command::new("traceroute");
    command.args(["-n", "-q", "1", "-w", "3", "-m", "7"]).args(words).arg(ingress.to_string());
    let output = client.stdout(&mut command);
    let hop = |line: &str| line.split_whitespace().nth(1).map(str::to_owned);
    output.lines().skip(1).filter_map(hop).collect()
}

/// The path to a backend on the other host crosses the client's router and the host's.
#[test]
fn traceroute_ends_at_the_service() {
    let routers = [["192.0.2.129", "198.51.100.1"], ["2001:db8:0:2::1", "2001:db8:0:ffff::1"]];
    let cases =
        Family::BOTH.into_iter().zip(routers).flat_map(|case| PATHS.map(|path| (case, path)));
    for ((family, routers), path) in cases {
        let mut plan =
            routed_service_plan(Underlay { family, routed: true, ..Underlay::default() });
        plan.settings.underlay = path.to_owned();
        let bed = Testbed::start(plan.clone());
        let client = bed.host(OUTSIDE_HOST).reopen();
        serve(bed.container(1).netns(), PORTS[1], 1);
        let ingress = plan.host_address(0);
        let text = ingress.to_string();
        eventually("the server responds", || connect(&client, (&text, PORTS[0])).ok());
        let [published, unserved] = [PORTS[0], HOST_MODE_PORT].map(|port| port.to_string());
        for method in ["-T", "-U"] {
            for port in [&*published, &*unserved] {
                let hops = hops(&client, &[method, "-p", port], ingress);
                // The host's kernel forwards, as it does to a Linux bridge.
                let host = vec![&*text; if path.contains("direct_return") { 1 } else { 2 }];
                assert_eq!(hops, [&routers[..], &host].concat(), "{method} to port {port}, {path}");
            }
        }
    }
}

/// The errors that a client gets over TCP and over UDP.
fn connection_errors(client: &Netns, ingress: SocketAddr) -> [Option<ErrorKind>; 2] {
    let tcp = connect(client, (&ingress.ip().to_string(), ingress.port())).err();
    let socket = client.connect_udp(ingress, TIMEOUT / 5);
    socket.send(b"who?").unwrap();
    [tcp, socket.recv(&mut [0; 67]).err()].map(|error| error.map(|error| error.kind()))
}

/// Covers a service without backends, and one whose backend was removed without the ingress host's knowledge.
#[test]
fn a_published_port_without_backends_refuses_connections() {
    let refusals = [Some(ErrorKind::ConnectionRefused); 2];
    for family in Family::BOTH {
        let plan = routed_service_plan(Underlay { family, ..Underlay::default() });
        let backend = backend_of(&plan);
        let mut bed = Testbed::start(plan.clone());
        let client = bed.host(OUTSIDE_HOST).reopen();
        serve(bed.container(1).netns(), PORTS[1], 1);
        let [first, second] = [0, 1].map(|host| plan.host_address(host));
        for ingress in [first, second] {
            let text = ingress.to_string();
            eventually("the server responds", || connect(&client, (&text, PORTS[0])).ok());
            let connect_errors = connection_errors(&client, (ingress, HOST_MODE_PORT).into());
            assert_eq!(connect_errors, refusals, "by {ingress}");
        }
        // The first host still lists the backend, which serves connections until it has drained.
        bed.reconfigure(1, |text| text.replace(&format!("{backend}]"), "]\ndrain = \"1s\""));
        for ingress in [first, second] {
            wait_until("the backend's host refuses", || {
                connection_errors(&client, (ingress, PORTS[0]).into()) == refusals
            });
        }
        let counters = bed.on(1).show("counters");
        assert!(counters["balancing"]["without_backend"].as_u64() > Some(4), "{counters:#}");
    }
}

#[test]
fn host_programs_reach_the_hosts_published_ports() {
    let plan = plan();
    let bed = Testbed::start(plan.clone());
    for member in [0, 1] {
        serve(bed.container(member).netns(), PORTS[1], member);
    }
    for host in [0, 1] {
        bed.host(host).exec("ip link set lo up");
        let program = bed.host(host).netns();
        let client_address = plan.host_address(host);
        for ingress in [client_address, Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()] {
            let server = (&*ingress.to_string(), PORTS[0]);
            wait_for_both_backends(program, server, GATEWAY);
            bulk_echo(program, server);

            let ingress = SocketAddr::new(ingress, PORTS[0]);
            assert_eq!(udp_greeting(program, ingress).1, GATEWAY);
        }
    }
    // Publishing a port that another program has bound fails, and the error names the process.
    let _program = bed.host(0).listen(("0.0.0.0", EXTRA_PORT));
    let error =
        bed.on(0).error_of(&format!("service create late --network web --port {EXTRA_PORT}:80"));
    assert!(error.contains(&format!("(pid {})", std::process::id())), "{error}");
}

#[test]
fn a_published_port_answers_over_both_ip_versions() {
    let mut plan = plan();
    let backends =
        [0, 1].map(|member| format!("{{ address = \"{}\" }}", plan.addresses(member)[1]));
    let ports = [format!("{{ target = {}, published = {EXTRA_PORT} }}", PORTS[1])];
    plan.settings.more += &service("both", &ports, &backends);
    let mut bed = Testbed::start(plan.clone());
    let second = |host: usize| format!("2001:db8:67::{}", host + 1);
    for host in 0..=OUTSIDE_HOST {
        bed.host(host).exec(&format!("ip address add {}/64 dev underlay nodad", second(host)));
    }
    for host in [0, 1] {
        // Adds the IPv6 address to both the host's own entry and its peer's.
        let add_ipv6 = |text: String| {
            [0, 1].into_iter().fold(text, |text, host| {
                let (first, second) = (plan.host_address(host), second(host));
                let list = format!("address = [\"{first}\", \"{second}\"]");
                text.replace(&format!("address = \"{first}\""), &list)
            })
        };
        bed.reconfigure(host, add_ipv6);
        serve(bed.container(host).netns(), PORTS[1], host);
    }
    let client = bed.host(OUTSIDE_HOST).reopen();
    for host in [0, 1] {
        let ingress = second(host);
        let program = bed.host(host).netns();
        for (netns, client_address) in [(&client, second(OUTSIDE_HOST)), (program, ingress.clone())]
        {
            wait_for_both_backends(netns, (&ingress, EXTRA_PORT), client_address.parse().unwrap());
            bulk_echo(netns, (&ingress, EXTRA_PORT));
        }
        let first = plan.host_address(host).to_string();
        tcp_greeting(&client, (&first, PORTS[0]));
    }
}

/// The underlay is IPv4 only, and the ingress host gets its IPv6 address while heddle runs.
#[test]
fn an_ip_version_that_the_underlay_lacks_reaches_a_backend_on_another_host() {
    let mut plan = plan();
    let backend = format!("{{ address = \"{}\" }}", plan.addresses(1)[1]);
    let port = format!("{{ target = {}, published = {EXTRA_PORT} }}", PORTS[1]);
    plan.settings.more += &service("six", &[port], &[backend]);
    let bed = Testbed::start(plan);
    serve(bed.container(1).netns(), PORTS[1], 1);
    let [ingress, client_address] = ["2001:db8:67::1", "2001:db8:67::3"];
    for (host, address) in [(0, ingress), (OUTSIDE_HOST, client_address)] {
        bed.host(host).exec(&format!("ip address add {address}/64 dev underlay nodad"));
    }
    let client = bed.host(OUTSIDE_HOST).netns();
    let mut stream =
        eventually("the server responds", || connect(client, (ingress, EXTRA_PORT)).ok());
    assert_eq!(read_greeting(&mut stream), (1, client_address.parse().unwrap()));
    bulk_echo(client, (ingress, EXTRA_PORT));
}

#[test]
fn backends_without_a_default_route_answer_clients_outside() {
    let mut plan = plan();
    plan.settings.network = "internal = true\n".to_owned();
    let bed = Testbed::start(plan.clone());
    let client = bed.host(OUTSIDE_HOST).reopen();
    // It also works with strict reverse path filtering in the backends (RFC 3704, 2.2).

    for host in [0, 1] {
        serve(bed.container(host).netns(), PORTS[1], host);
        bed.container(host).set_sysctl("ipv4/conf/all/rp_filter", "1");
        bed.host(host).exec("ip link set lo up");
    }
    for host in [0, 1] {
        let ingress = &*plan.host_address(host).to_string();
        let program = bed.host(host).netns();
        for (netns, client_address) in
            [(&client, plan.host_address(OUTSIDE_HOST)), (program, GATEWAY)]
        {
            wait_for_both_backends(netns, (ingress, PORTS[0]), client_address);
        }
        // The backends still cannot open connections to the outside.
        let container = bed.container(host).netns();
        let error =
            connect(container, (&plan.host_address(OUTSIDE_HOST).to_string(), 9)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NetworkUnreachable);
    }
}

#[test]
fn an_automatically_assigned_port_survives_a_restart() {
    let mut plan = plan();
    let backends =
        [0, 1].map(|member| format!("{{ address = \"{}\" }}", plan.addresses(member)[0]));
    let port = format!("{{ target = {}, published = \"auto\", mode = \"host\" }}", PORTS[1]);
    plan.settings.more += &service("chosen", &[port], &backends);
    let mut bed = Testbed::start(plan.clone());
    let client = bed.host(OUTSIDE_HOST).reopen();
    serve(bed.container(0).netns(), PORTS[1], 0);
    let ingress = plan.host_address(0);
    let address = |bed: &Testbed<Overlay>| {
        let report = bed.on(0).show("services");
        let mut services = report["services"].as_array().unwrap().iter();
        let is_chosen = |row: &&Value| row["service"] == "chosen" && row["published"] == "host";
        let address =
            services.find(is_chosen).expect("the service is listed")["address"].as_str().unwrap();
        address.parse::<SocketAddr>().unwrap()
    };
    let before = address(&bed);
    assert!(before.ip() == ingress && (30_000..=32_767).contains(&before.port()), "{before}");
    let reach = || {
        let server = (&*ingress.to_string(), before.port());
        eventually("the published port responds", || connect(&client, server).ok())
    };
    assert_eq!(read_greeting(&mut reach()), (0, plan.host_address(OUTSIDE_HOST)));
    bed.restart(0, Exit::Killed);
    assert_eq!(address(&bed), before);
    assert_eq!(read_greeting(&mut reach()).0, 0);
}

/// The bytes that a host has received from its peer through the tunnel.
fn tunnel_rx_bytes(bed: &Testbed<Overlay>, host: usize) -> u64 {
    let counters = bed.on(host).show("counters");
    let peer = format!("host-{}", 2 - host);
    counters["ports"][&peer]["rx_bytes"].as_u64().unwrap_or_else(|| panic!("{counters:#}"))
}

/// With direct server return, the backend's host sends replies straight to the client.
#[test]
fn direct_return_replies_bypass_the_ingress_host() {
    let mut plan = routed_service_plan(Underlay { routed: true, ..Underlay::default() });
    plan.settings.underlay = "direct_return = true\n".to_owned();
    let bed = Testbed::start(plan.clone());
    let client = bed.host(OUTSIDE_HOST).reopen();
    serve(bed.container(1).netns(), PORTS[1], 1);
    let ingress = &*plan.host_address(0).to_string();
    let client_address = plan.host_address(OUTSIDE_HOST);
    eventually("replies bypass the ingress host", || {
        assert_eq!(
            read_greeting(&mut connect(&client, (ingress, PORTS[0])).ok()?),
            (1, client_address)
        );
        let before = tunnel_rx_bytes(&bed, 0);
        bulk_echo(&client, (ingress, PORTS[0]));
        (tunnel_rx_bytes(&bed, 0) - before < 1 << 20).then_some(())
    });
    let error = connect(&client, (ingress, HOST_MODE_PORT)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
}

/// The gateway's SNAT range is as large as a host's range of ephemeral ports.
#[test]
fn a_masquerading_service_handles_thousands_of_connections() {
    let mut plan = plan();
    plan.settings.network = "internal = true\n".to_owned();
    let port = format!("{{ target = {HTTP_PORT}, published = {HTTP_PORT} }}");
    let backend = format!("{{ address = \"{}\" }}", plan.addresses(0)[0]);
    plan.settings.more = service("frontend", &[port], &[backend]) + "masquerade = true\n";
    let bed = Testbed::start(plan.clone());
    let client = bed.host(OUTSIDE_HOST).netns();
    let addresses = ["10.200.1.1".parse().unwrap(), plan.host_address(0)];
    exhaust_source_ports(client, bed.container(0).netns(), addresses);
}

#[test]
fn backends_of_a_masquerading_service_see_the_gateway_address() {
    let mut plan = plan();
    plan.settings.network = "internal = true\n".to_owned();
    plan.settings.more = plan.settings.more.replace("\nports", "\nmasquerade = true\nports");
    let bed = Testbed::start(plan.clone());
    let client = bed.host(OUTSIDE_HOST).reopen();
    for host in [0, 1] {
        serve(bed.container(host).netns(), PORTS[1], host);
    }
    for host in [0, 1] {
        let ingress = &*plan.host_address(host).to_string();
        wait_for_both_backends(&client, (ingress, PORTS[0]), GATEWAY);
        bulk_echo(&client, (ingress, PORTS[0]));
        let counters = bed.on(host).show("counters");
        assert!(counters["balancing"]["masqueraded"].as_u64() > Some(0), "{counters:#}");
    }
}
