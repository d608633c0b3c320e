//! Where ports, clients and backends can be, how connections are spread, and how they are counted.

use super::*;

#[test]
fn services_share_a_vip_each_with_its_own_backends_and_ports() {
    let (testbed, lan) = lan();
    serve(&lan.machines[0], 30_080, 0);
    serve(&lan.machines[1], 30_443, 1);
    let objects = masquerading("http", "ports = [80]\nbackends = [\"192.0.2.11:30080\"]");
    let balancer = Balancer::on_parent(&testbed, &lan, &objects);
    let create = |port| {
        format!(
            "service create https --network lan --vip 192.0.2.100 --port {port} --masquerade true \
             --backend 192.0.2.12:30443"
        )
    };
    assert_contains(&balancer.client.error_of(&create(80)), "not used by service `http`");
    balancer.client.run(&create(443));
    wait_for_servers(&lan.near, 80, &[0]);
    wait_for_servers(&lan.near, 443, &[1]);
    let mut stream = open(&lan.near, (vips()[0], 80));
    balancer.client.run("service rm https");
    assert!((0..24).all(|_| connect(&lan.near, (vips()[0], 443)).is_err()));
    lan.near.exec("ip neighbour flush dev eth0");
    round_trip(&mut stream);
}

#[test]
fn round_robin_honours_weights_and_affinity_holds_across_ports() {
    let (testbed, lan) = lan();
    Mode::Masquerade.prepare(&lan, GATEWAY);
    (0..2).for_each(|number| serve(&lan.machines[number], 21, number));
    let keys = "balance = \"round_robin\"\n\
                backends = [{ address = \"192.0.2.11\", weight = 3 }, \"192.0.2.12\"]";
    let sticky = "affinity = \"client_ip\"\nports = [21, \"81/udp\"]";
    let objects = masquerading("web", &format!("ports = [80]\n{keys}"))
        + &masquerading("ftp", &format!("{sticky}\n{keys}"));
    let _balancer = Balancer::on_parent(&testbed, &lan, &objects);
    wait_for_servers(&lan.near, 80, &[0, 1]);
    let [vip, _] = vips();
    let of_second: usize = (0..40).map(|_| tcp_banner(&lan.near, (vip, 80)).0).sum();
    assert_eq!(of_second, 10);
    let clients = [&lan.near, &lan.far, &lan.far_machine, &lan.router];
    let servers = clients.map(|client| tcp_banner(client, (vip, 21)).0);
    assert_eq!(servers.iter().sum::<usize>(), 1);
    for (client, server) in clients.into_iter().zip(servers).rev() {
        assert_eq!(exchange_datagram(client, vip, 67).0, server);
    }
}

#[test]
fn affinity_lasts_as_long_as_a_connection() {
    let (testbed, lan) = lan();
    Mode::Masquerade.prepare(&lan, GATEWAY);
    let keys = "ports = [80]\nbalance = \"round_robin\"\naffinity = \"client_ip 4s\"\n\
                backends = [\"192.0.2.11\", \"192.0.2.12\"]";
    let balancer = Balancer::on_parent(&testbed, &lan, &masquerading("ftp", keys));
    balancer.wait_for_ready(2);
    let [vip, _] = vips();
    let mut control = wait_for_server(&lan.near, (vip, 80));
    let (server, _) = read_banner(&mut control);
    thread::sleep(Duration::from_secs(7));
    assert_eq!(tcp_banner(&lan.near, (vip, 80)).0, server);
}

test_cases! {
    own_host_with_masquerading: assert_own_host_serves(Mode::Masquerade),
    own_host_without_a_key: assert_own_host_serves(Mode::Gateway),
    own_host_with_direct_routing: assert_own_host_serves(Mode::Direct),
}

/// The balancer's host is a backend and a client.
fn assert_own_host_serves(mode: Mode) {
    let (testbed, lan) = lan();
    mode.prepare(&lan, GATEWAY);
    let own = Site::Lan.addresses(21);
    let keys = format!("{}\n{FAST_CHECK}", mode.keys());
    let objects = service([own.to_vec(), machine_addresses([0])].concat(), &keys);
    let balancer = Balancer::on_parent(&testbed, &lan, &format!("host_member = true\n{objects}"));
    let mut addresses = own.to_vec();
    let mut clients = vec![&lan.near, &lan.far, &balancer.host];
    if mode == Mode::Direct {
        balanced_lan::hold_vips(&balancer.host).unwrap();
        addresses.extend(vips());
        // Its kernel now has the VIPs.
        clients.pop();
    }
    serve_machine(&balancer.host, 21, &addresses);
    balancer.wait_for_ready(4);
    for vip in vips() {
        for client in &clients {
            let servers =
                || BTreeSet::from_iter((0..24).map(|_| tcp_banner(*client, (vip, TCP_PORT)).0));
            wait_for_eq("the servers", &BTreeSet::from([0, 21]), servers);
            assert_eq!(survey(*client, vip, 2).len(), 2);
            let stream = connect_to(*client, vip, 21);
            send_verified(&stream, &stream, 300_007);
        }
    }
}

test_cases! {
    second_card_with_masquerading: assert_reaches_second_card(Mode::Masquerade),
    second_card_as_the_gateway: assert_reaches_second_card(Mode::Gateway),
    second_card_with_direct_routing: assert_reaches_second_card(Mode::Direct),
}

fn assert_reaches_second_card(mode: Mode) {
    let (testbed, lan) = lan();
    let host = lan.add_host(testbed.lab(), "lb", Some(21)).unwrap();
    let inner = testbed.add_namespace("inner");
    let [gateways, addresses] =
        [1, 13].map(|it| [format!("10.0.1.{it}"), format!("fd00:1::{it}")].map(|it| ip(&it)));
    host.exec(&format!(
        "ip link add eth1 up type veth peer name eth0 netns {}",
        inner.netns_name()
    ));
    inner.sh("ip link set lo up; ip link set eth0 up
         ip address add 10.0.1.13/24 dev eth0; ip address add fd00:1::13/64 dev eth0 nodad");
    let mut served = addresses.to_vec();
    match mode {
        Mode::Masquerade => {}
        Mode::Gateway => {
            for gateway in gateways {
                inner.exec(&format!("ip route add default via {gateway}"));
            }
        }
        // The replies take a link of their own to the router.
        Mode::Direct => {
            let name = inner.netns_name();
            lan.router.exec(&format!(
                "ip link add inner up master lan type veth peer name eth1 netns {name}"
            ));
            inner.sh("ip link set eth1 up; ip route add default via 192.0.2.1 dev eth1 onlink
                 ip route add default via 2001:db8:1::1 dev eth1 onlink
                 ip address add 192.0.2.67/32 dev eth1; ip address add 2001:db8:1::67/64 dev eth1 nodad");
            balanced_lan::hold_vips(&inner).unwrap();
            served.extend(vips());
        }
    }
    serve_machine(&inner, 13, &served);
    let back = "[[network]]\nname = \"back\"\ndriver = \"bridge\"\nparent = \"eth1\"\n\
                subnets = [\"10.0.1.0/24\", \"fd00:1::/64\"]\n";
    let keys = format!("backend_network = \"back\"\n{}\n{FAST_CHECK}", mode.keys());
    let gateway_keys = format!("gateway = \"{}\"\ngateway6 = \"{}\"\n", gateways[0], gateways[1]);
    let tables = balanced_lan::network_toml(GATEWAY, PARENT)
        + back
        + &gateway_keys
        + &service(addresses.to_vec(), &keys);
    let mut balancer = Balancer::start(&testbed, host, &tables);
    balancer.wait_for_ready(2);
    let clients = [(&lan.near, Site::Lan.addresses(50)), (&lan.far, Site::FarClient.addresses(7))];
    for vip in vips() {
        for (client, own) in clients {
            let source = if mode == Mode::Masquerade { gateways } else { own };
            assert_eq!(survey(client, vip, 1), greetings(&[13], source, vip));
            exchange_datagram(client, vip, 4001);
            assert!(gets_port_unreachable(client, vip), "{} to {vip}", client.name());
        }
    }
    lan.router.exec("ip route add 10.0.1.0/24 via 192.0.2.2");
    assert!(!lan.far.can_connect((addresses[0], TCP_PORT), Duration::from_millis(300)));
    narrow_far_path(&lan);
    let mut streams = vips().map(|vip| open(&lan.far, (vip, TCP_PORT)));
    for stream in &streams {
        send_verified(stream, stream, 100_003);
    }
    balancer.upgrade(&testbed);
    assert_connected(&mut streams);
    assert_contains(&balancer.client.run("status"), "Nothing needs attention");
}

test_cases! {
    masqueraded_connections_are_offloaded_and_counted: assert_offloads_and_counts(Mode::Masquerade),
    routed_connections_are_offloaded_and_counted: assert_offloads_and_counts(Mode::Gateway),
    direct_connections_are_offloaded_and_counted: assert_offloads_and_counts(Mode::Direct),
}

fn assert_offloads_and_counts(mode: Mode) {
    const BYTES: u64 = 1_000_003;
    let (testbed, lan) = lan();
    mode.prepare(&lan, GATEWAY);
    let keys = format!("{}\n{FAST_CHECK}", mode.keys());
    let balancer = Balancer::on_parent(&testbed, &lan, &service(machine_addresses([0]), &keys));
    balancer.wait_for_ready(2);
    let mut streams =
        vips().map(|vip| balancer.client.wait_until_offloaded(open(&lan.far, (vip, TCP_PORT))));
    for (stream, backend) in streams.iter().zip(machine_addresses([0])) {
        send_verified(stream, stream, usize::try_from(BYTES).unwrap());
        let label = format!("\"{backend}\"");
        let total = |name| balancer.metric(&[&format!("service_backend_{name}_total"), &label]);
        let is_counted = |name| (BYTES..2 * BYTES).contains(&total(name));
        wait_until("the requests are counted", || is_counted("request_bytes"));
        wait_until("the replies are counted", || mode == Mode::Direct || is_counted("reply_bytes"));
        assert_eq!(total("accepted"), 1);
    }
    lan.machines[0].drop_packets("input", "tcp flags syn");
    balancer.wait_for_ready(0);
    for stream in &mut streams {
        let exchange = stream.write_all(b"?").and_then(|()| stream.read(&mut [0]));
        assert_eq!(exchange.unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}

#[test]
fn a_backend_of_the_file_stays_drained_through_a_reload_and_a_restart() {
    let (testbed, lan) = lan();
    Mode::Masquerade.prepare(&lan, GATEWAY);
    let keys = "ports = [80]\ndrain = \"1h\"\nbackends = [\"192.0.2.11\", \"192.0.2.12\"]";
    let mut balancer = Balancer::on_parent(&testbed, &lan, &masquerading("web", keys));
    balancer.wait_for_ready(2);
    let mut stream = connect_to(&lan.far, vips()[0], 0);
    balancer.client.run("service drain web 192.0.2.11");
    balancer.client.run("reload");
    assert_eq!(servers_at(&lan.far, 80), [Some(1)]);
    balancer.kill();
    balancer.launch(&testbed);
    assert_eq!(servers_at(&lan.far, 80), [Some(1)]);
    round_trip(&mut stream);
    balancer.client.run("service activate web 192.0.2.11");
    wait_for_servers(&lan.far, 80, &[0, 1]);
}

#[test]
fn a_client_is_refused_only_once_the_backends_are_known_to_be_down() {
    let (testbed, lan) = lan();
    Mode::Masquerade.prepare(&lan, GATEWAY);
    let checked_port = lan.machines[0].listen(("::", 8008));
    let health = r#"{ check = "http", port = 8008, interval = "30s", timeout = "30s" }"#;
    let keys = format!("ports = [80]\nbackends = [\"192.0.2.11\"]\nhealth = {health}");
    let balancer = Balancer::on_parent(&testbed, &lan, &masquerading("web", &keys));
    thread::scope(|scope| {
        let (mut check, _) = checked_port.accept().unwrap();
        let client =
            scope.spawn(|| read_banner(&mut connect(&lan.far, (vips()[0], 80)).unwrap()).0);
        balancer.client.wait_for_drops("vip_standby", 1);
        check.write_all(b"HTTP/1.1 200 X\r\nContent-Length: 0\r\n\r\n").unwrap();
        assert_eq!(client.join().unwrap(), 0);
    });
    // No machine has this address.
    balancer
        .client
        .run("service create none --network lan --vip 192.0.2.101 --port 80 --backend 192.0.2.67");
    wait_until("a client is refused", || {
        failure_at(&lan.far, ip("192.0.2.101")) == ErrorKind::ConnectionRefused
    });
}

#[test]
fn status_names_a_vip_that_no_backend_can_serve() {
    let (testbed, lan) = lan();
    let balancer = Balancer::on_parent(&testbed, &lan, &service(vec![ip("192.0.2.11")], ""));
    balancer.wait_for_problem("2001:db8:1::64 serves nobody");
}
