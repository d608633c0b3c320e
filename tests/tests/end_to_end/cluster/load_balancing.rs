//! Services and published ports that span a cluster.

use super::*;

/// The records that the gateway's DNS server returns to a container.
fn lookup(testbed: &Testbed<Overlay>, container: usize, query: &str) -> BTreeSet<String> {
    resolve(testbed.container(container), "10.200.1.1", query)
}

#[test]
fn a_service_created_on_one_host_works_on_all_hosts() {
    // The third host is an external client.
    let plan = overlay_hosts(&[2, 2]).with_kernel_host(0);
    let mut testbed = Testbed::start(plan.clone());
    for host in [0, 1] {
        // Each host allocates from its own range.
        let range_toml = format!("ip_range = \"10.200.1.{}/26\"\n[[port]]\n", 64 * (host + 1));
        testbed.reconfigure(host, |text| {
            without_peers(&text).replacen("\n[[port]]\n", &range_toml, 1)
        });
    }
    form_cluster(&testbed);
    testbed.wait_for_ping([0, 2]);
    // The first container of each host is a client, and the second a backend.
    let (clients, replicas) = ([0, 2], [1, 3]);
    let [first, second] = replicas.map(|member| {
        let mut ports = testbed.on(usize::from(member == 3)).ports().into_iter();
        ports.find(|port| port.mac == plan.mac(member).to_string()).unwrap().name
    });
    replicas.into_iter().for_each(|member| serve(testbed.container(member), 80, member));
    testbed.on(0).run(&format!(
        "service create frontend --network web --port 8080:80 --backend {first} --backend {second} \
         --health tcp,interval=1s,timeout=1s,rise=1,fall=2"
    ));
    let vip = eventually("the name resolves on the other host", || {
        lookup(&testbed, 2, "frontend").pop_first()
    });
    assert_eq!(lookup(&testbed, 0, "frontend"), BTreeSet::from([vip.clone()]));
    let backend_ips = replicas.map(|member| plan.addresses(member)[0].to_string()).into();
    for client in clients {
        wait_until("both backends resolve", || {
            lookup(&testbed, client, "tasks.frontend") == backend_ips
        });
        assert_eq!(lookup(&testbed, client, "_80._tcp.frontend SRV").len(), 1);
        assert_eq!(backends_reached(testbed.container(client), (ip(&vip), 80)), replicas.into());
        bulk_echo(testbed.container(client), (&vip, 80));
    }
    let listing = testbed.on(1).run("service ls --all");
    assert!(listing.contains(" cluster ") && !listing.contains("host-1"), "{listing}");
    testbed.on(0).run("service update frontend --drain 47s");
    wait_until("the worker has the change", || {
        testbed.on(1).run("service inspect frontend").contains("\"47s\"")
    });

    let outside = testbed.host(2).netns();
    for host in [0, 1] {
        let published_addr = (plan.host_address(host), 8080);
        wait_for_server(outside, published_addr);
        assert_eq!(backends_reached(outside, published_addr), replicas.into(), "by host {host}");
    }

    // The second host's backend fails. That host detects it, and the first learns it from the
    // cluster.
    testbed.container(3).exec("ip link set eth0 down");
    let sees_backend_down = |host: usize| {
        let services = testbed.on(host).rows("services");
        let backends = services[0]["backends"].as_array().unwrap();
        backends.iter().any(|backend| backend["health"]["is_up"] == false)
    };
    wait_until("the backend's host marks it down", || sees_backend_down(1));
    wait_until("the other host marks the backend down", || sees_backend_down(0));
    for client in clients {
        assert_eq!(
            backends_reached(testbed.container(client), (ip(&vip), 80)),
            BTreeSet::from([1])
        );
    }

    testbed.on(0).run("service rm frontend");
    wait_until("the service is removed on both hosts", || {
        let is_gone = |host| testbed.on(host).rows("services").is_empty();
        let resolves_name = |client| !lookup(&testbed, client, "frontend").is_empty();
        is_gone(0) && is_gone(1) && !clients.into_iter().any(resolves_name)
    });
}

#[test]
fn a_published_service_is_reachable_through_every_host() {
    let plan = overlay_hosts(&[1, 1, 1]).with_kernel_host(0);
    let mut testbed = start_cluster(plan.clone(), without_objects);
    testbed.on(0).run("network create app --driver overlay");
    for host in [0, 1] {
        wait_for_network(&testbed, host, "app");
        add_endpoint(&testbed, host, "app");
        serve(testbed.container(host), 80, host);
    }
    let backend_flags = "--backend app-0 --backend app-1";
    let create = |name, port: &str| {
        format!("service create {name} --network app --port {port} {backend_flags}")
    };
    let service = testbed.on(0).run_json(&create("web", "auto:80"));
    let port = u16::try_from(service["ports"][0]["published"].as_u64().unwrap()).unwrap();
    // The third host has no endpoint in the network, and the client is external.
    let outside = testbed.host(3).reopen();
    let ingress_addr = (plan.host_address(2), port);
    let next_backend = || Some(read_banner(&mut connect(&outside, ingress_addr).ok()?).0);
    // The third host learns each backend separately, from the backend's host.
    for backend in [0, 1] {
        wait_until("the published port reaches the backend", || next_backend() == Some(backend));
    }
    let backends_seen: BTreeSet<_> = (0..20).filter_map(|_| next_backend()).collect();
    assert_eq!(backends_seen, BTreeSet::from([0, 1]));
    // A hot restart must keep the published port open, even on a host that learned the service only
    // through replication.
    let mut streams = [(); 7].map(|()| echo::open(&outside, ingress_addr));
    for _ in 0..2 {
        assert_eq!(testbed.upgrade(2)["anew"], json!([]));
        streams.iter_mut().for_each(round_trip);
        assert!(next_backend().is_some());
    }
    let error = testbed.on(1).error_of(&create("db", &format!("{port}:80")));
    assert_contains(&error, "published for the service `web`");

    // Publishes the range from which the managers would assign the next automatic ports, so that
    // they have to skip it.
    let (first, last) = (port + 1, port + 2000);
    testbed.on(0).run(&create("rtp", &format!("{first}-{last}:10001-12000")));
    [0, 1].into_iter().for_each(|host| serve(testbed.container(host), 12_000, 7));
    for host in 0..3 {
        let mut stream = wait_for_server(&outside, (plan.host_address(host), last));
        assert_eq!(read_banner(&mut stream).0, 7);
    }
    assert_contains(&testbed.on(1).error_of(&create("db", &format!("{}:80", first + 67))), "`rtp`");
    let service: Value = testbed.on(1).run_json(&create("db", "auto:80"));
    assert_eq!(service["ports"][0]["published"], last + 1);
}

/// The backends that serve a client's next 20 connections to a service.
fn backends_reached(client: &impl Namespace, service: (IpAddr, u16)) -> BTreeSet<usize> {
    (0..20).map(|_| tcp_banner(client, service).0).collect()
}
