//! External backends, in each mode and for each way to attach a network to a LAN.

use perf::lab::balanced_lan::VIP;

use super::*;

#[derive(Clone, Copy, PartialEq)]
enum Attachment {
    Parent,
    LanPort,
    NamedBridge,
}

impl Attachment {
    /// The number of the address at which the machines reach heddle.
    fn own_number(self) -> u8 {
        if self == Self::NamedBridge { VIP } else { GATEWAY }
    }

    fn start(self, testbed: &Testbed<()>, lan: &BalancedLan, objects: &str) -> Balancer {
        let keys = match self {
            Self::Parent => PARENT,
            Self::LanPort => LAN_PORT,
            Self::NamedBridge => "bridge = \"brnet\"",
        };
        let number = (self == Self::Parent).then_some(21);
        let host = lan.add_host(testbed.lab(), "lb", number).unwrap();
        let tables = balanced_lan::network_toml(GATEWAY, keys) + objects;
        let balancer = Balancer::start(testbed, host, &tables);
        if self == Self::NamedBridge {
            balancer.host.exec("ip link set eth0 master brnet");
        }
        balancer
    }
}

test_cases! {
    masquerading_on_a_parent: assert_balances(Attachment::Parent, Mode::Masquerade),
    gateway_on_a_parent: assert_balances(Attachment::Parent, Mode::Gateway),
    direct_routing_on_a_parent: assert_balances(Attachment::Parent, Mode::Direct),
    masquerading_on_a_lan_port: assert_balances(Attachment::LanPort, Mode::Masquerade),
    gateway_on_a_lan_port: assert_balances(Attachment::LanPort, Mode::Gateway),
    direct_routing_on_a_lan_port: assert_balances(Attachment::LanPort, Mode::Direct),
    masquerading_on_a_named_bridge: assert_balances(Attachment::NamedBridge, Mode::Masquerade),
    gateway_on_a_named_bridge: assert_balances(Attachment::NamedBridge, Mode::Gateway),
    kernel_masquerades_on_a_parent: assert_kernel_opens_connections(Attachment::Parent, Mode::Masquerade),
    kernel_translates_on_a_lan_port: assert_kernel_opens_connections(Attachment::LanPort, Mode::Gateway),
    kernel_routes_directly_on_a_parent: assert_kernel_opens_connections(Attachment::Parent, Mode::Direct),
    far_machine_and_container_on_a_parent: assert_mixes_backends(Attachment::Parent),
    far_machine_and_container_on_a_lan_port: assert_mixes_backends(Attachment::LanPort),
    far_machine_and_container_on_a_named_bridge: assert_mixes_backends(Attachment::NamedBridge),
}

/// Service flows take over new TCP connections and UDP exchanges, which then outlast an upgrade and,
/// on a parent, a crash.
fn assert_kernel_opens_connections(attachment: Attachment, mode: Mode) {
    const EXCHANGES: u64 = 100;
    let (testbed, lan) = lan();
    mode.prepare(&lan, GATEWAY);
    let mut balancer =
        attachment.start(&testbed, &lan, &service(machine_addresses([0, 1]), mode.keys()));
    // The card completes the checksums, so that their receivers verify them.
    balancer.host.exec("ethtool -K eth0 tx off");
    balancer.wait_for_ready(4);
    let own = Site::Lan.addresses(GATEWAY);
    let near = if mode == Mode::Direct { Site::Lan.addresses(50) } else { own };
    let far = if mode == Mode::Masquerade { own } else { Site::FarClient.addresses(7) };
    (0..4096).for_each(|_| _ = exchange_datagram(&lan.far, vips()[0], 67));
    let mut streams = Vec::new();
    for vip in vips() {
        for (client, source) in [(&lan.near, near), (&lan.far, far)] {
            wait_until(&format!("{} needs no worker for {vip}", client.name()), || {
                let before = balancer.client.handled_packets();
                let exchange =
                    |_| [tcp_banner(client, (vip, TCP_PORT)), udp_banner(client, (vip, UDP_PORT))];
                let seen = BTreeSet::from_iter((0..EXCHANGES).flat_map(exchange));
                assert_eq!(seen, greetings(&[0, 1], source, vip));
                // A worker opens a connection whose SNAT port is taken.
                balancer.client.handled_packets() - before < EXCHANGES
            });
            streams.push(open(client, (vip, TCP_PORT)));
        }
    }
    streams.iter().for_each(|stream| send_verified(stream, stream, 100_003));
    if attachment == Attachment::Parent {
        balancer.kill();
        assert_connected(&mut streams);
        balancer.launch(&testbed);
        balancer.wait_for_ready(4);
    }
    balancer.upgrade(&testbed);
    assert_connected(&mut streams);
}

/// TCP, UDP, fragments and the ICMP errors of both ends pass, for clients on the LAN and behind its
/// router.
fn assert_balances(attachment: Attachment, mode: Mode) {
    let (testbed, lan) = lan();
    mode.prepare(&lan, attachment.own_number());
    let keys = format!("{}\n{FAST_CHECK}", mode.keys());
    let balancer = attachment.start(&testbed, &lan, &service(machine_addresses([0, 1]), &keys));
    balancer.wait_for_ready(4);
    let own = Site::Lan.addresses(attachment.own_number());
    // A near client's replies would bypass the gateway, so it is masqueraded.
    let near = if mode == Mode::Direct { Site::Lan.addresses(50) } else { own };
    let far = if mode == Mode::Masquerade { own } else { Site::FarClient.addresses(7) };
    for vip in vips() {
        for (client, source) in [(&lan.near, near), (&lan.far, far)] {
            assert_eq!(survey(client, vip, 2), greetings(&[0, 1], source, vip));
            exchange_datagram(client, vip, 4001);
            assert!(gets_port_unreachable(client, vip), "{} to {vip}", client.name());
            let refusal = connect(client, (vip, 67)).unwrap_err();
            assert_eq!(refusal.kind(), ErrorKind::ConnectionRefused);
        }
    }
    narrow_far_path(&lan);
    for vip in vips() {
        let stream = open(&lan.far, (vip, TCP_PORT));
        send_verified(&stream, &stream, 100_003);
    }
    assert_contains(&balancer.client.run("status"), "Nothing needs attention");
    let checks = balancer.client.rows("services")[0]["backends"][0]["health"].clone();
    assert_ne!(checks["is_up"], false);
}

/// A machine behind the router shares a service with a container, and each fails its own check.
fn assert_mixes_backends(attachment: Attachment) {
    let (testbed, lan) = lan();
    let far_machine = Site::FarMachine.addresses(8);
    serve_machine(&lan.far_machine, 8, &far_machine);
    let container = testbed.add_namespace("web-1");
    let [v4, v6] = Site::Lan.addresses(30);
    let port = format!(
        "[[port]]\nname = \"web-1\"\nnetwork = \"lan\"\nkind = \"veth\"\nnetns = \"{}\"\n\
         address = [\"{v4}\", \"{v6}\"]\n",
        container.netns_name()
    );
    let backends = [far_machine, [v4, v6]].concat();
    let balancer = attachment.start(
        &testbed,
        &lan,
        &(port + &service(backends, &format!("masquerade = true\n{FAST_CHECK}"))),
    );
    serve_machine(&container, 30, &[v4, v6]);
    let checks = || {
        let rows = balancer.client.rows("services").into_iter();
        let backends = rows.flat_map(|mut row| row["backends"].take().as_array().unwrap().clone());
        BTreeSet::from_iter(backends.map(|backend| backend["health"]["last"].to_string()))
    };
    let answered = BTreeSet::from([json!("answered").to_string()]);
    wait_for_eq("the results of the checks", &answered, checks);
    balancer.wait_for_ready(4);
    let own = Site::Lan.addresses(attachment.own_number());
    let clients = [(&lan.near, Site::Lan.addresses(50)), (&lan.far, Site::FarClient.addresses(7))];
    for vip in vips() {
        for (client, source) in clients {
            let expected = &greetings(&[8], own, vip) | &greetings(&[30], source, vip);
            assert_eq!(survey(client, vip, 2), expected);
        }
        let seen = survey(&container, vip, 2);
        assert_eq!(Vec::from_iter(seen.iter().map(|greeting| greeting.0)), [8, 30]);
    }
    silence(&lan.far_machine);
    balancer.wait_for_ready(2);
    for vip in vips() {
        assert_eq!(survey(&lan.far, vip, 1), greetings(&[30], clients[1].1, vip));
    }
}

#[test]
fn machines_are_added_drained_and_reset_as_endpoints_are() {
    let (testbed, lan) = lan();
    Mode::Masquerade.prepare(&lan, GATEWAY);
    let [vip, _] = vips();
    let balancer = Attachment::Parent.start(&testbed, &lan, "");
    balancer.client.run(&format!(
        "service create web --network lan --vip {vip} --port 80 --port 81/udp --masquerade true \
         --drain 1h --health tcp,interval=1s,rise=1 --backend 192.0.2.11 --backend 192.0.2.12"
    ));
    balancer.wait_for_ready(2);
    let servers = |count| Vec::from_iter(survey(&lan.far, vip, count).iter().map(|seen| seen.0));
    let [mut drained, mut crashed] = [0, 1].map(|server| connect_to(&lan.far, vip, server));
    balancer.client.run("service update web --backend-add 192.0.2.13");
    balancer.wait_for_ready(3);
    assert_eq!(servers(3), [0, 1, 2]);
    balancer.client.run("service drain web 192.0.2.11");
    assert_eq!(servers(2), [1, 2]);
    round_trip(&mut drained);
    silence(&lan.machines[1]);
    assert_eq!(crashed.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(servers(1), [2]);
    round_trip(&mut drained);
}

#[test]
fn connections_outlive_upgrades_crashes_and_new_mac_addresses() {
    let (testbed, lan) = lan();
    Mode::Masquerade.prepare(&lan, GATEWAY);
    let objects = service(machine_addresses([0]), Mode::Masquerade.keys());
    let mut balancer = Attachment::LanPort.start(&testbed, &lan, &objects);
    balancer.wait_for_ready(2);
    let mut streams = vips().map(|vip| open(&lan.far, (vip, TCP_PORT)));
    balancer.upgrade(&testbed);
    streams.iter_mut().for_each(round_trip);
    balancer.kill();
    balancer.launch(&testbed);
    streams.iter_mut().for_each(round_trip);
    for (host, device, mac) in [(&lan.machines[0], "eth0", 1), (&lan.router, "lan", 2)] {
        host.set_sysctl(&format!("ipv4/conf/{device}/arp_notify"), "1");
        host.set_sysctl(&format!("ipv6/conf/{device}/ndisc_notify"), "1");
        host.exec(&format!("ip link set dev {device} address 02:67:00:00:00:0{mac}"));
        streams.iter_mut().for_each(round_trip);
    }
}

#[test]
fn the_host_and_its_published_port_reach_a_machine() {
    let (testbed, lan) = lan();
    Mode::Gateway.prepare(&lan, GATEWAY);
    let keys = "ports = [\"8080:80\", \"81/udp\"]\nhealth = { check = \"udp\" }";
    let objects = balanced_lan::service_toml(machine_addresses([0]), keys);
    let balancer = Attachment::LanPort.start(&testbed, &lan, &objects);
    let outside = testbed.add_namespace("outside");
    add_port_veth(&balancer.host, "outside", &outside, &[ip("10.67.0.2")]);
    add_addresses(&balancer.host, &host_veth_name("outside"), &[ip("10.67.0.1")]);
    balancer.wait_for_ready(2);
    assert_eq!(tcp_banner(&outside, ("10.67.0.1", 8080)), (0, ip("10.67.0.2")));
    for vip in vips() {
        assert_eq!(exchange_datagram(&balancer.host, vip, 4001).0, 0);
    }
    let last_check = || balancer.client.rows("services")[0]["backends"][0]["health"]["last"].take();
    wait_for_eq("the UDP check", &json!("answered"), last_check);
}

#[test]
fn status_names_a_backend_that_does_not_answer_or_has_no_route() {
    let (testbed, lan) = lan();
    let host = lan.add_host(testbed.lab(), "lb", Some(21)).unwrap();
    let network = balanced_lan::network_toml(GATEWAY, PARENT).replace("router =", "printer =");
    let balancer = Balancer::start(&testbed, host, &network);
    for (name, backend) in [("absent", "192.0.2.67"), ("far", "203.0.113.8")] {
        let command = format!("service create {name} --network lan --port 80 --backend {backend}");
        balancer.client.run(&command);
    }
    balancer.wait_for_problem("192.0.2.67 does not answer ARP");
    assert_contains(&balancer.problems(), "has no `router`");
}

#[test]
fn a_switch_with_mld_snooping_learns_the_groups_of_the_vip_and_the_gateway() {
    let (testbed, lan) = lan();
    let _balancer = Attachment::LanPort.start(&testbed, &lan, &service(Vec::new(), ""));
    let groups = [VIP, GATEWAY].map(|number| format!("port lb grp ff02::1:ff00:{number:x}"));
    let has = |group: &String| lan.router.exec("bridge mdb show").contains(&format!("{group} "));
    wait_until("the unsolicited reports", || groups.iter().all(has));

    // The next unsolicited reports are a minute away.
    for group in &groups {
        lan.router.exec(&format!("bridge mdb del dev lan {group}"));
    }
    lan.router.exec(
        "ip link set lan type bridge mcast_query_interval 100 mcast_startup_query_interval 100 \
         mcast_querier 1",
    );
    wait_until("the answers to a query", || groups.iter().all(has));
}
