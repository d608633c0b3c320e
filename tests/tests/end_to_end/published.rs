//! Published ports: a client from outside reaches backends on any host by each host's address, and they see him.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use dataplane::device::netlink::Netlink;
use dataplane::device::netns::Netns;
use dataplane::device::xdp::{MOUNT_POINT, Pins, Program};
use perf::lab::overlay::{Encryption, HostKind, Plan, Settings};
use perf::lab::underlay::{DEVICE, Family, Underlay};
use serde_json::Value;
use tests::greeter::{carry, connect, greeted, read, serve};
use tests::{End, PATIENCE, Paced, Sites, eventually};

use crate::egress_nat::{OFTEN, ask_often};

/// Where clients ask, and where backends listen.
const PORTS: [u16; 2] = [8080, 8000];
/// What only the second host has, with the one backend.
const LOCAL: u16 = 9090;
/// What nobody has published.
const OTHER: u16 = 9091;
/// The host that is only a client.
const OUTSIDE: usize = 2;
/// The source that backends see of a host's own programs.
const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 200, 1, 1));
/// From one datagram between hosts to the next.
const PACE: Duration = Duration::from_micros(200);

/// Two hosts with a backend each, and one without.
fn plan() -> Plan {
    let plan =
        Plan::new("", Underlay::default()).host(HostKind::Heddle, 1).host(HostKind::Heddle, 1);
    let mut plan = plan.host(HostKind::Kernel, 0);
    let [published, target] = PORTS;
    let backends =
        [0, 1].map(|member| format!("{{ address = \"{}\" }}", plan.addresses(member)[0]));
    let ports = ["tcp", "udp"].map(|protocol| {
        format!("{{ target = {target}, protocol = \"{protocol}\", published = {published} }}")
    });
    plan.settings.more = service("frontend", &ports, &backends)
        + &service(
            "backstage",
            &[format!("{{ target = {target}, published = {LOCAL}, mode = \"host\" }}")],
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

/// How clients reach the workers: through the kernel, also beside AF_XDP, and by AF_XDP.
const PATHS: [&str; 3] = ["", "io = \"af_xdp\"\n", "io = \"af_xdp\"\ndirect_return = true\n"];

#[test]
fn a_published_port_answers_on_every_host_and_backends_see_the_client() {
    for path in PATHS {
        let mut plan = plan();
        plan.settings.underlay = path.to_owned();
        answers_on_every_host(&plan);
    }
}

fn answers_on_every_host(plan: &Plan) {
    let sites = Sites::start(plan.clone());
    let client = Netns::open(sites.topology().host(OUTSIDE).netns().path()).unwrap();
    for member in [0, 1] {
        serve(sites.container(member).netns(), PORTS[1], member);
    }
    let own = plan.host_address(OUTSIDE);
    for host in [0, 1] {
        let entry = plan.host_address(host).to_string();
        eventually("the port answers", PATIENCE, || connect(&client, (&entry, PORTS[0])).ok());
        let mut served = BTreeSet::new();
        for _ in 0..20 {
            let (member, seen) = greeted(&mut connect(&client, (&entry, PORTS[0])).unwrap());
            assert_eq!(seen, own, "the backend sees who asks");
            served.insert(member);
        }
        assert_eq!(served.len(), 2, "by host {host}");
        let socket = client.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        let entry = SocketAddr::new(plan.host_address(host), PORTS[0]);
        socket.send_to(b"who?", entry).unwrap();
        let mut answer = [0; 67];
        let (length, from) = socket.recv_from(&mut answer).unwrap();
        assert_eq!((from, read(&answer[..length]).1), (entry, own));
        carry(&client, (&entry.ip().to_string(), PORTS[0]));
    }
    let entries = [0, 1].map(|host| plan.host_address(host).to_string());
    let refused = connect(&client, (&entries[0], LOCAL)).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "its kernel answers");
    assert_eq!(greeted(&mut connect(&client, (&entries[1], LOCAL)).unwrap()), (1, own));
    let bind = |port| sites.topology().host(1).netns().run(|| TcpListener::bind(("::", port)));
    for port in [PORTS[0], LOCAL] {
        assert_eq!(bind(port).unwrap().unwrap_err().kind(), ErrorKind::AddrInUse);
    }
}

/// With `direct_return` and the first published port, AF_XDP takes the place of UDP sockets between hosts, and gives it back after the last one. What
/// they say to each other goes on.
#[test]
fn the_first_published_port_and_the_last_cost_no_packet() {
    for encryption in [None, Some(Encryption::Agreed)] {
        let hosts = vec![HostKind::Heddle; 3];
        publish_between(Plan { settings: direct_return(), encryption, hosts, ..plan() });
    }
}

fn direct_return() -> Settings {
    Settings { underlay: "direct_return = true\n".to_owned(), ..Settings::default() }
}

fn publish_between(plan: Plan) {
    let port = format!("{{ target = {}, published = {} }}", PORTS[1], PORTS[0]);
    let backend = format!("{{ address = \"{}\" }}", plan.addresses(0)[0]);
    let service = service("frontend", &[port], &[backend]);
    let mut sites = Sites::start(plan.clone());
    let client = Netns::open(sites.topology().host(OUTSIDE).netns().path()).unwrap();
    serve(sites.container(0).netns(), PORTS[1], 0);
    let ways = [[0, 1], [1, 0]];
    if plan.encryption.is_some() {
        sites.wait_for_keys();
    }
    ways.iter().for_each(|ends| assert_eq!(sites.lost(*ends, Family::V4, 56), 0));
    let mut interrupt = |what: &str, change: &mut dyn FnMut(&mut Sites, usize)| {
        let began = Instant::now();
        let flows =
            ways.map(|[from, to]| Paced::start(&sites.topology().pair(from, to, Family::V4), PACE));
        (0..2).for_each(|host| change(&mut sites, host));
        for flow in flows.map(Paced::stop) {
            let (lost, gap) = (flow.lost().len(), flow.longest_gap(began, Instant::now()).unwrap());
            let (sent, how) = (flow.sent, plan.encryption);
            println!("figure: {what}, {how:?}: {lost} of {sent} lost, the longest gap is {gap:?}");
            let counters = || [0, 1].map(|host| sites.show(host, "counters").to_string());
            assert!(lost == 0, "lost {:?}: {:#?}", flow.lost(), counters());
        }
    };
    interrupt("the first port", &mut |sites, host| {
        sites.reconfigure(host, |text| text + &service);
        let entry = plan.host_address(host).to_string();
        eventually("the port answers", PATIENCE, || connect(&client, (&entry, PORTS[0])).ok());
    });
    interrupt("the last port", &mut |sites, host| {
        sites.reconfigure(host, |text| text.replace(&service, ""));
        eventually("the underlay uses UDP sockets", PATIENCE, || {
            sites.show(host, "ports").to_string().contains("\"udp (").then_some(())
        });
    });
}

/// Another program has the device for XDP, as those of other switches do.
#[test]
fn published_ports_answer_while_direct_return_waits_for_af_xdp() {
    let plan = Plan { settings: direct_return(), ..plan() };
    let port = format!("{{ target = {}, published = {} }}", PORTS[1], PORTS[0]);
    let backend = format!("{{ address = \"{}\" }}", plan.addresses(0)[0]);
    let mut sites = Sites::start(plan.clone());
    let open = |host: usize| Netns::open(sites.topology().host(host).netns().path()).unwrap();
    let [host, client] = [0, OUTSIDE].map(open);
    serve(sites.container(0).netns(), PORTS[1], 0);
    let pins = Pins::open(MOUNT_POINT, "another").unwrap();
    let attach = || {
        let index = Netlink::open().unwrap().link(DEVICE).unwrap().unwrap().index;
        let mut program = Program::load_with_rules(&pins, index).unwrap();
        program.attach(None).unwrap();
        program
    };
    let other = host.run(attach).unwrap();
    sites.reconfigure(0, |text| text + &service("frontend", &[port], &[backend]));
    let shown = sites.show(0, "ports").to_string();
    assert!(shown.contains("direct return unavailable: "), "{shown}");
    assert_eq!(sites.lost([1, 0], Family::V4, 56), 0);
    let entry = plan.host_address(0).to_string();
    let seen = || greeted(&mut connect(&client, (&entry, PORTS[0])).unwrap()).1;
    assert_eq!(seen(), plan.host_address(OUTSIDE), "through the kernel");
    host.run(|| other.detach().unwrap()).unwrap();
    eventually("AF_XDP is used", PATIENCE, || {
        sites.show(0, "ports").to_string().contains("required for direct return").then_some(())
    });
    assert_eq!(seen(), plan.host_address(OUTSIDE));
    assert_eq!(sites.lost([1, 0], Family::V4, 56), 0);
    pins.close().unwrap();
}

/// The second host's container, as a backend over the underlay's IP version.
fn backend_of(plan: &Plan) -> String {
    let at = plan.addresses(1)[usize::from(plan.underlay.family == Family::V6)];
    format!("{{ address = \"{at}\" }}")
}

/// Two hosts and a client, with a service that the second host's container serves, and one that nobody serves.
fn outside_of(underlay: Underlay) -> Plan {
    let plan = Plan::new("", underlay).host(HostKind::Heddle, 1).host(HostKind::Heddle, 1);
    let mut plan = plan.host(HostKind::Kernel, 0);
    let ports = |published: u16| {
        ["tcp", "udp"].map(|protocol| {
            let target = PORTS[1];
            format!("{{ target = {target}, protocol = \"{protocol}\", published = {published} }}")
        })
    };
    plan.settings.more = service("frontend", &ports(PORTS[0]), &[backend_of(&plan)])
        + &service("nobody", &ports(LOCAL), &[]);
    plan
}

/// Who answers at each hop, by `traceroute` with these words.
fn hops(client: &Netns, words: &[&str], entry: IpAddr) -> Vec<String> {
    let mut command = Command::new("traceroute");
    command.args(["-n", "-q", "1", "-w", "3", "-m", "7"]).args(words).arg(entry.to_string());
    let output = client.run(|| command.output()).unwrap().expect("traceroute is installed");
    let said = String::from_utf8(output.stdout).unwrap();
    let hop = |line: &str| line.split_whitespace().nth(1).map(str::to_owned);
    said.lines().skip(1).filter_map(hop).collect()
}

/// The client's own router and that of the host are on the way to a backend on the other host.
#[test]
fn traceroute_ends_at_the_service() {
    let routers = [["192.0.2.129", "198.51.100.1"], ["2001:db8:0:2::1", "2001:db8:0:ffff::1"]];
    let cases = Family::BOTH.into_iter().zip(routers).flat_map(|one| PATHS.map(|path| (one, path)));
    for ((family, routers), path) in cases {
        let mut plan = outside_of(Underlay { family, routed: true, ..Underlay::default() });
        plan.settings.underlay = path.to_owned();
        let sites = Sites::start(plan.clone());
        let client = Netns::open(sites.topology().host(OUTSIDE).netns().path()).unwrap();
        serve(sites.container(1).netns(), PORTS[1], 1);
        let entry = plan.host_address(0);
        let text = entry.to_string();
        eventually("it answers", PATIENCE, || connect(&client, (&text, PORTS[0])).ok());
        let [published, nobody] = [PORTS[0], LOCAL].map(|port| port.to_string());
        for by in ["-T", "-U"] {
            for port in [&*published, &*nobody] {
                let hops = hops(&client, &[by, "-p", port], entry);
                // The host's kernel forwards, as it does to a Linux bridge.
                let host = vec![&*text; if path.contains("direct_return") { 1 } else { 2 }];
                assert_eq!(hops, [&routers[..], &host].concat(), "{by} to port {port}, {path}");
            }
        }
    }
}

/// What a client hears who asks by TCP, and by UDP.
fn refusals(client: &Netns, entry: SocketAddr) -> [Option<ErrorKind>; 2] {
    let tcp = connect(client, (&entry.ip().to_string(), entry.port())).err();
    let any = if entry.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = client.run(|| UdpSocket::bind(any)).unwrap().unwrap();
    socket.set_read_timeout(Some(PATIENCE / 5)).unwrap();
    socket.connect(entry).unwrap();
    socket.send(b"who?").unwrap();
    [tcp, socket.recv(&mut [0; 67]).err()].map(|error| error.map(|error| error.kind()))
}

/// A service without a backend, and one whose backend is gone, of which the host that the client comes to has not heard.
#[test]
fn who_finds_no_backend_is_refused_at_once() {
    let refused = [Some(ErrorKind::ConnectionRefused); 2];
    for family in Family::BOTH {
        let plan = outside_of(Underlay { family, ..Underlay::default() });
        let backend = backend_of(&plan);
        let mut sites = Sites::start(plan.clone());
        let client = Netns::open(sites.topology().host(OUTSIDE).netns().path()).unwrap();
        serve(sites.container(1).netns(), PORTS[1], 1);
        let [first, second] = [0, 1].map(|host| plan.host_address(host));
        for entry in [first, second] {
            let text = entry.to_string();
            eventually("it answers", PATIENCE, || connect(&client, (&text, PORTS[0])).ok());
            assert_eq!(refusals(&client, (entry, LOCAL).into()), refused, "by {entry}");
        }
        // The other host still names the backend, and is served until that has drained.
        sites.reconfigure(1, |text| text.replace(&format!("{backend}]"), "]\ndrain = \"1s\""));
        for entry in [first, second] {
            eventually("the backend's host refuses", PATIENCE, || {
                (refusals(&client, (entry, PORTS[0]).into()) == refused).then_some(())
            });
        }
        let counters = sites.show(1, "counters");
        assert!(counters["balancing"]["without_backend"].as_u64() > Some(4), "{counters:#}");
    }
}

#[test]
fn programs_of_a_host_reach_what_it_has_published() {
    let plan = plan();
    let sites = Sites::start(plan.clone());
    for member in [0, 1] {
        serve(sites.container(member).netns(), PORTS[1], member);
    }
    for host in [0, 1] {
        sites.run(host, "ip link set lo up");
        let program = sites.topology().host(host).netns();
        let own = plan.host_address(host);
        for entry in [own, Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()] {
            let server = (&*entry.to_string(), PORTS[0]);
            let mut served = BTreeSet::new();
            eventually("both backends answer", PATIENCE, || {
                let (member, seen) = greeted(&mut connect(program, server).ok()?);
                assert_eq!(seen, GATEWAY);
                served.insert(member);
                (served.len() == 2).then_some(())
            });
            carry(program, server);
            let bound = || UdpSocket::bind((if entry.is_ipv4() { "0.0.0.0" } else { "::" }, 0));
            let socket = program.run(bound).unwrap().unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
            let entry = SocketAddr::new(entry, PORTS[0]);
            socket.send_to(b"who?", entry).unwrap();
            let mut answer = [0; 67];
            let (length, from) = socket.recv_from(&mut answer).unwrap();
            assert_eq!((from, read(&answer[..length]).1), (entry, GATEWAY));
        }
    }
    // A program that was there first.
    let bind = || TcpListener::bind(("0.0.0.0", OTHER));
    let _program = sites.topology().host(0).netns().run(bind).unwrap().unwrap();
    let port = format!("{OTHER}:80");
    let words = ["service", "create", "late", "--network", "web", "--port", &port];
    let refused = sites.command(0, &words).output().unwrap();
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(said.contains(&format!("(pid {})", std::process::id())), "{said}");
}

#[test]
fn a_published_port_answers_over_both_ip_versions() {
    let mut plan = plan();
    let backends =
        [0, 1].map(|member| format!("{{ address = \"{}\" }}", plan.addresses(member)[1]));
    let ports = [format!("{{ target = {}, published = {OTHER} }}", PORTS[1])];
    plan.settings.more += &service("both", &ports, &backends);
    let mut sites = Sites::start(plan.clone());
    let second = |host: usize| format!("2001:db8:67::{}", host + 1);
    for host in 0..=OUTSIDE {
        sites.run(host, &format!("ip address add {}/64 dev underlay nodad", second(host)));
    }
    for host in [0, 1] {
        // Its own, and the other one's.
        let both = |text: String| {
            [0, 1].into_iter().fold(text, |text, host| {
                let (first, second) = (plan.host_address(host), second(host));
                let list = format!("address = [\"{first}\", \"{second}\"]");
                text.replace(&format!("address = \"{first}\""), &list)
            })
        };
        sites.reconfigure(host, both);
        serve(sites.container(host).netns(), PORTS[1], host);
    }
    let client = Netns::open(sites.topology().host(OUTSIDE).netns().path()).unwrap();
    for host in [0, 1] {
        let entry = second(host);
        let program = sites.topology().host(host).netns();
        for (netns, own) in [(&client, second(OUTSIDE)), (program, entry.clone())] {
            let mut served = BTreeSet::new();
            eventually("both backends answer", PATIENCE, || {
                let (member, seen) = greeted(&mut connect(netns, (&entry, OTHER)).ok()?);
                assert_eq!(seen.to_string(), own, "the backend sees who asks");
                served.insert(member);
                (served.len() == 2).then_some(())
            });
            carry(netns, (&entry, OTHER));
        }
        let first = plan.host_address(host).to_string();
        greeted(&mut connect(&client, (&first, PORTS[0])).unwrap());
    }
}

/// The hosts know each other by IPv4 alone, and the entry gets its IPv6 address while heddle runs.
#[test]
fn an_ip_version_that_the_underlay_lacks_reaches_a_backend_on_another_host() {
    let mut plan = plan();
    let backend = format!("{{ address = \"{}\" }}", plan.addresses(1)[1]);
    let port = format!("{{ target = {}, published = {OTHER} }}", PORTS[1]);
    plan.settings.more += &service("six", &[port], &[backend]);
    let sites = Sites::start(plan);
    serve(sites.container(1).netns(), PORTS[1], 1);
    let [entry, own] = ["2001:db8:67::1", "2001:db8:67::3"];
    for (host, address) in [(0, entry), (OUTSIDE, own)] {
        sites.run(host, &format!("ip address add {address}/64 dev underlay nodad"));
    }
    let client = sites.topology().host(OUTSIDE).netns();
    let mut stream = eventually("it answers", PATIENCE, || connect(client, (entry, OTHER)).ok());
    assert_eq!(greeted(&mut stream), (1, own.parse().unwrap()));
    carry(client, (entry, OTHER));
}

#[test]
fn backends_without_a_default_route_answer_clients_outside() {
    let mut plan = plan();
    plan.settings.network = "internal = true\n".to_owned();
    let sites = Sites::start(plan.clone());
    let client = Netns::open(sites.topology().host(OUTSIDE).netns().path()).unwrap();
    // Where they are strict, too (RFC 3704, 2.2).
    let strict = || std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1").unwrap();
    for host in [0, 1] {
        serve(sites.container(host).netns(), PORTS[1], host);
        sites.container(host).netns().run(strict).unwrap();
        sites.run(host, "ip link set lo up");
    }
    for host in [0, 1] {
        let entry = &*plan.host_address(host).to_string();
        let program = sites.topology().host(host).netns();
        for (netns, own) in [(&client, plan.host_address(OUTSIDE)), (program, GATEWAY)] {
            let mut served = BTreeSet::new();
            eventually("both backends answer", PATIENCE, || {
                let (member, seen) = greeted(&mut connect(netns, (entry, PORTS[0])).ok()?);
                assert_eq!(seen, own);
                served.insert(member);
                (served.len() == 2).then_some(())
            });
        }
        // They still don't get out by themselves.
        let container = sites.container(host).netns();
        let refused = connect(container, (&plan.host_address(OUTSIDE).to_string(), 9)).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::NetworkUnreachable);
    }
}

#[test]
fn a_port_that_heddle_chooses_stays_the_same() {
    let mut plan = plan();
    let backends =
        [0, 1].map(|member| format!("{{ address = \"{}\" }}", plan.addresses(member)[0]));
    let port = format!("{{ target = {}, published = \"auto\", mode = \"host\" }}", PORTS[1]);
    plan.settings.more += &service("chosen", &[port], &backends);
    let mut sites = Sites::start(plan.clone());
    let client = Netns::open(sites.topology().host(OUTSIDE).netns().path()).unwrap();
    serve(sites.container(0).netns(), PORTS[1], 0);
    let entry = plan.host_address(0);
    let address = |sites: &Sites| {
        let shown = sites.show(0, "services");
        let mut services = shown["services"].as_array().unwrap().iter();
        let chosen = |one: &&Value| one["service"] == "chosen" && one["published"] == "host";
        let address = services.find(chosen).expect("it is shown")["address"].as_str().unwrap();
        address.parse::<SocketAddr>().unwrap()
    };
    let before = address(&sites);
    assert!(before.ip() == entry && (30_000..=32_767).contains(&before.port()), "{before}");
    let reach = || {
        let server = (&*entry.to_string(), before.port());
        eventually("the port answers", PATIENCE, || connect(&client, server).ok())
    };
    assert_eq!(greeted(&mut reach()), (0, plan.host_address(OUTSIDE)));
    sites.end(0, End::Killed);
    sites.launch(0);
    assert_eq!(address(&sites), before);
    assert_eq!(greeted(&mut reach()).0, 0);
}

/// Bytes that a host has had from its peer, by the tunnel between them.
fn from_peer(sites: &Sites, host: usize) -> u64 {
    let counters = sites.show(host, "counters");
    let peer = format!("host-{}", 2 - host);
    counters["ports"][&peer]["rx_bytes"].as_u64().unwrap_or_else(|| panic!("{counters:#}"))
}

/// Direct server return: the host that a client comes to has nothing to do with the answers.
#[test]
fn a_backends_host_may_answer_by_itself() {
    let mut plan = outside_of(Underlay { routed: true, ..Underlay::default() });
    plan.settings.underlay = "direct_return = true\n".to_owned();
    let sites = Sites::start(plan.clone());
    let client = Netns::open(sites.topology().host(OUTSIDE).netns().path()).unwrap();
    serve(sites.container(1).netns(), PORTS[1], 1);
    let entry = &*plan.host_address(0).to_string();
    let own = plan.host_address(OUTSIDE);
    eventually("answers take the short way", PATIENCE, || {
        assert_eq!(greeted(&mut connect(&client, (entry, PORTS[0])).ok()?), (1, own));
        let before = from_peer(&sites, 0);
        carry(&client, (entry, PORTS[0]));
        (from_peer(&sites, 0) - before < 1 << 20).then_some(())
    });
    let refused = connect(&client, (entry, LOCAL)).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
}

/// The gateway has as many ports there as a host has for its own connections.
#[test]
fn clients_whom_a_backend_takes_for_the_gateway_ask_thousands_of_times() {
    let mut plan = plan();
    plan.settings.network = "internal = true\n".to_owned();
    let port = format!("{{ target = {OFTEN}, published = {OFTEN} }}");
    let backend = format!("{{ address = \"{}\" }}", plan.addresses(0)[0]);
    plan.settings.more = service("frontend", &[port], &[backend]) + "masquerade = true\n";
    let sites = Sites::start(plan.clone());
    let client = sites.topology().host(OUTSIDE).netns();
    let addresses = ["10.200.1.1".parse().unwrap(), plan.host_address(0)];
    ask_often(client, sites.container(0).netns(), addresses);
}

#[test]
fn backends_of_a_service_may_see_the_gateway_alone() {
    let mut plan = plan();
    plan.settings.network = "internal = true\n".to_owned();
    plan.settings.more = plan.settings.more.replace("\nports", "\nmasquerade = true\nports");
    let sites = Sites::start(plan.clone());
    let client = Netns::open(sites.topology().host(OUTSIDE).netns().path()).unwrap();
    for host in [0, 1] {
        serve(sites.container(host).netns(), PORTS[1], host);
    }
    for host in [0, 1] {
        let entry = &*plan.host_address(host).to_string();
        let mut served = BTreeSet::new();
        eventually("both backends answer", PATIENCE, || {
            let (member, seen) = greeted(&mut connect(&client, (entry, PORTS[0])).ok()?);
            assert_eq!(seen.to_string(), "10.200.1.1");
            served.insert(member);
            (served.len() == 2).then_some(())
        });
        carry(&client, (entry, PORTS[0]));
        let counters = sites.show(host, "counters");
        assert!(counters["balancing"]["masqueraded"].as_u64() > Some(0), "{counters:#}");
    }
}
