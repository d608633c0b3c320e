//! Counts the packets that workers handle on every path. The manual's table has the limits.

use perf::lab::overlay::Plan;
use perf::lab::underlay::DEVICE;
use tests::prelude::*;
use tests::raw::ip_builder;

use crate::access::service_flows::{CONNECTIONS_BEFORE_SERVICE_FLOWS, wait_for_service_flow};

const MANUAL: &str = include_str!("../../../docs/reference/offload.md");
const OUTSIDE_HOST: usize = 2;
/// The second addresses of the first host and of the outside one, for each IP version.
const ENTRY: [&str; 2] = ["198.51.100.1", "2001:db8:100::1"];
const OUTSIDE: [&str; 2] = ["198.51.100.2", "2001:db8:100::2"];
/// The connections and the round trips of one measurement.
const COUNT: u64 = 20;
/// The packets of a measurement that may be others, such as neighbour discovery.
const SLACK: u64 = COUNT / 2;
/// A path's first measurements include the packets that install its flows.
const MAX_ATTEMPTS: usize = 30;

/// The first container is the client. The second is a server on its host, and the third a server on
/// the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Local = 1,
    Remote = 2,
}

#[derive(Debug)]
struct Path {
    client: &'static str,
    destination: &'static str,
    place: Place,
    server: SocketAddr,
    /// The packets per new connection that the workers of both hosts may handle.
    limit: u64,
}

#[test]
fn no_path_costs_more_than_the_manual_says() {
    check_paths(false);
}

#[test]
fn no_path_with_rules_costs_more_than_the_manual_says() {
    check_paths(true);
}

#[test]
fn the_kernel_serves_many_outside_clients_and_one_over_its_limit_is_refused() {
    let testbed = start(plan().with_host("memory = \"64MiB\"\n"));
    let (entry, outside) = (testbed.on(0), testbed.host(OUTSIDE_HOST));
    let server = (ip(ENTRY[0]), published_port(Place::Remote));
    let connect = || drop(open(outside, server));
    start_service_flows(&testbed, outside, server.into());

    // Nothing has these sources, so their connections stay half open.
    let [own_mac, entry_mac] =
        [outside, testbed.host(0)].map(|host| host.link(DEVICE).unwrap().mac);
    let sender = Raw::open(outside, DEVICE);
    let send_syn = |source: Ipv4Addr, port| {
        let mut frame = Vec::new();
        let ip = ip_builder((own_mac, source.into()), (entry_mac, server.0));
        ip.tcp(port, server.1, 1, 2).syn().write(&mut frame, &[]).unwrap();
        sender.send(&frame, Offload::PLAIN);
    };
    testbed.host(0).exec(&format!("ip route add 198.18.0.0/15 via {}", OUTSIDE[0]));
    let (old_packets, old_flows) =
        (worker_packets(&testbed), entry.show("flows")["total"].as_u64());
    // In batches, because more and more packets follow one that waits for a worker.
    let arrived = || testbed.container(Place::Remote as usize).snmp_counter("Tcp", "InSegs");
    for batch in 0..20 {
        let expected = arrived() + 100;
        (0..100).for_each(|number| send_syn(Ipv4Addr::new(198, 18, batch, number), 50_000));
        wait_until("the backend has the SYNs", || arrived() >= expected);
    }
    assert!(worker_packets(&testbed) - old_packets < 200);
    assert!(entry.show("flows")["total"].as_u64() < old_flows.map(|flows| flows + 200));

    let mut ports = (1_024..=u16::MAX).cycle();
    wait_within("the client is refused", CONVERGENCE_TIMEOUT, || {
        ports.by_ref().take(500).for_each(|port| send_syn(Ipv4Addr::new(198, 19, 0, 1), port));
        entry.drops("client_limit") > 0
    });
    wait_for_service_flow(&entry, connect);
}

#[test]
fn a_host_without_endpoints_offloads_the_ports_that_it_relays() {
    let plan = overlay_hosts(&[0, 1]).with_kernel_host(0);
    let service = published_service(plan.addresses(0)[0], ECHO_PORT, 8080);
    let mut testbed = Testbed::start(plan.with_toml(&service));
    // No remote endpoint puts the relaying host into the network.
    testbed.reconfigure(1, |text| {
        text.replacen("[[network]]\n", "[[network]]\npeers = ['host-1']\n", 1)
    });
    serve(testbed.container(0), ECHO_PORT, 0);
    let (outside, server) = (testbed.host(OUTSIDE_HOST), (testbed.host_address(0), 8080));
    wait_for_server(outside, server);
    testbed.on(0).wait_until_offloaded(open(outside, server));
    bulk_echo(outside, server);
}

fn check_paths(has_rules: bool) {
    let rules = if has_rules { "acl = [\"allow any\"]\n" } else { "" };
    let testbed = start(plan().with_network(rules));
    let paths = paths(testbed.plan(), has_rules);
    let client_of = |path: &Path| match path.client {
        "container" => testbed.container(0),
        "host" => testbed.host(0),
        _ => testbed.host(OUTSIDE_HOST),
    };
    let open_on = |path: &Path| {
        let mut stream = client_of(path)
            .connect_tcp(path.server, TIMEOUT)
            .unwrap_or_else(|error| panic!("{path:?}: {error}"));
        read_banner(&mut stream);
        stream
    };
    // Every path is used before any is measured, since one can change the cost of another.
    for path in &paths {
        wait_for_server(client_of(path), (path.server.ip(), path.server.port()));
        udp_banner(client_of(path), path.server);
    }
    // These connections count towards service flows on both hosts.
    let busy = if has_rules { ("container", "VIP") } else { ("outside", "published port") };
    let is_busy =
        |path: &&Path| (path.client, path.destination) == busy && path.place == Place::Remote;
    let busy_path = paths.iter().find(is_busy).unwrap();
    start_service_flows(&testbed, client_of(busy_path), busy_path.server);

    let mut total = worker_packets(&testbed);
    let mut packets_of = |work: &mut dyn FnMut()| {
        (0..COUNT).for_each(|_| work());
        let before = std::mem::replace(&mut total, worker_packets(&testbed));
        total - before
    };
    // Each measurement ends with a sweep, which derives the service flows for the next.
    for path in &paths {
        let mut stream = open_on(path);
        let mut results = Vec::new();
        let is_within_limits = (0..MAX_ATTEMPTS).any(|_| {
            let connections = packets_of(&mut || drop(open_on(path)));
            let round_trips = packets_of(&mut || round_trip(&mut stream));
            results.push([connections, round_trips]);
            connections <= path.limit * COUNT + SLACK && round_trips <= SLACK
        });
        assert!(
            is_within_limits,
            "{path:?}, for {COUNT} connections and round trips: {results:?}\n{}",
            testbed.on(0).run("show flows")
        );
    }
}

/// Connects until the kernels of both hosts open the connections.
fn start_service_flows(testbed: &Testbed<Overlay>, client: &Container, server: SocketAddr) {
    let connect = |count| {
        let connect_once = |_| {
            TcpStream::connect_timeout(&server, TIMEOUT)
                .map(|mut stream| _ = read_banner(&mut stream))
        };
        client.inside(|| (0..count).try_for_each(connect_once));
    };
    connect(CONNECTIONS_BEFORE_SERVICE_FLOWS);
    wait_within("the kernels open connections", CONVERGENCE_TIMEOUT, || {
        let old_packets = worker_packets(testbed);
        connect(200);
        worker_packets(testbed) - old_packets < 50
    });
}

fn worker_packets(testbed: &Testbed<Overlay>) -> u64 {
    (0..2).map(|host| testbed.on(host).handled_packets()).sum()
}

/// The paths of the manual's table, over both IP versions.
fn paths(plan: &Plan, has_rules: bool) -> Vec<Path> {
    let lines = MANUAL.lines().skip_while(|line| !line.starts_with("| client | destination |"));
    let mut paths = Vec::new();
    for line in lines.skip(2).take_while(|line| line.starts_with('|')) {
        let cells = Vec::from_iter(line.trim_matches('|').split('|').map(str::trim));
        let [client, destination, ref limits @ ..] = cells[..] else { panic!("{line}") };
        let limits = &limits[2 * usize::from(has_rules)..];
        for (place, limit) in [Place::Local, Place::Remote].into_iter().zip(limits) {
            for family in Family::BOTH.into_iter().filter(|_| !limit.is_empty()) {
                let server = server_at(plan, destination, place, family);
                paths.push(Path {
                    client,
                    destination,
                    place,
                    server,
                    limit: limit.parse().unwrap(),
                });
            }
        }
    }
    assert_eq!(paths.len(), 34);
    paths
}

fn server_at(plan: &Plan, destination: &str, place: Place, family: Family) -> SocketAddr {
    let version = family as usize;
    SocketAddr::from(match destination {
        "address" => (plan.addresses(place as usize)[version], ECHO_PORT),
        "VIP" => (vips(place)[version], ECHO_PORT),
        "published port" => (ip(ENTRY[version]), published_port(place)),
        "ClusterIP" => (cluster_ips(place)[version], ECHO_PORT),
        "egress" => (ip(OUTSIDE[version]), ECHO_PORT),
        other => panic!("{other}"),
    })
}

fn vips(place: Place) -> [IpAddr; 2] {
    ["10.200.1.20", "fd00:200:1::20"].map(|prefix| ip(&format!("{prefix}{}", place as u8)))
}

fn cluster_ips(place: Place) -> [IpAddr; 2] {
    ["10.96.0.", "fd00:96::"].map(|prefix| ip(&format!("{prefix}{}", place as u8)))
}

fn published_port(place: Place) -> u16 {
    8000 + place as u16
}

/// Two hosts and an outside one. Each server is the only backend of a published service.
fn plan() -> Plan {
    let mut plan = overlay_hosts(&[2, 1]).with_kernel_host(0);
    for place in [Place::Local, Place::Remote] {
        let port = |protocol| json!({ "target": ECHO_PORT, "published": published_port(place), "protocol": protocol });
        let backends = plan.addresses(place as usize).map(|address| json!({ "address": address }));
        let keys = json!({ "vip": vips(place), "ports": [port("tcp"), port("udp")], "backends": backends });
        plan.settings.more += &service_toml(&format!("server-{}", place as u8), keys);
    }
    plan
}

fn start(plan: Plan) -> Testbed<Overlay> {
    let testbed = Testbed::start(plan);
    for (host, [v4, v6]) in [(0, ENTRY), (OUTSIDE_HOST, OUTSIDE)] {
        testbed.host(host).exec(&format!("ip address add {v4}/24 dev {DEVICE}"));
        testbed.host(host).sh(&format!(
            "sysctl -w net.ipv6.conf.{DEVICE}.disable_ipv6=0 && ip address add {v6}/64 dev {DEVICE} nodad"
        ));
        testbed.host(host).wait_for_nodad_addresses();
    }
    serve(testbed.host(OUTSIDE_HOST), ECHO_PORT, 0);
    for place in [Place::Local, Place::Remote] {
        serve(testbed.container(place as usize), ECHO_PORT, place as usize);
        let [v4, v6] = testbed.plan().addresses(place as usize);
        let [cluster_v4, cluster_v6] = cluster_ips(place);
        // As kube-proxy translates a ClusterIP.
        testbed.host(0).nft(&format!(
            "table inet proxy {{ chain prerouting {{
                type nat hook prerouting priority dstnat
                ip daddr {cluster_v4} dnat ip to {v4}
                ip6 daddr {cluster_v6} dnat ip6 to {v6}
            }}; }}"
        ));
    }
    testbed
}
