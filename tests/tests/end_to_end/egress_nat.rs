//! Egress NAT, and routing between the subnets of one network.

use perf::lab::host::Lab;
use perf::lab::traffic::http::{Clients, Server};
use tests::prelude::*;

/// The addresses on the link between the host and the outside host, which has no route to any
/// container network.
const HOST_IPS: [&str; 2] = ["192.0.2.1", "2001:db8:67::1"];
const OUTSIDE_IPS: [&str; 2] = ["192.0.2.2", "2001:db8:67::2"];
const PORT: u16 = 6767;

/// Starts heddle, and an echo server on the outside host.
fn start(plan: Plan) -> (Testbed, Container) {
    let mut testbed = Testbed::prepare(plan);
    let remote = testbed.add_lan(1500, &OUTSIDE_IPS.map(ip));
    add_addresses(testbed.host(), NIC, &HOST_IPS.map(ip));
    testbed.launch_and_wait();
    echo::serve(remote.netns(), PORT, 67);
    (testbed, remote)
}

fn create_bridge(testbed: &Testbed, name: &str, subnets: &[&str]) {
    testbed
        .create("networks", &json!({ "name": name, "driver": "bridge", "subnets": subnets }))
        .unwrap();
}

#[test]
fn egress_traffic_is_masqueraded_to_the_host_address() {
    let (testbed, remote) = start(Plan::pair(""));
    create_bridge(&testbed, "twin", &["10.200.1.0/24", "fd00:200:1::/64"]);
    let duplicate_ips = Plan::addresses_of(1, 2);
    let same_address_container =
        testbed.add_endpoint("twin", "t", json!({ "kind": "tap", "address": duplicate_ips }));
    for (host_ip, address) in HOST_IPS.into_iter().zip(OUTSIDE_IPS) {
        for container in [testbed.container("a"), testbed.container("b"), &same_address_container] {
            // IPv6 addresses on the path are tentative at first.
            container.wait_for_ping(ip(address));
            // Echo requests of this size are fragmented.
            container.assert_pings(ip(address), 4_000);
            let mut stream = connect(container, (address, PORT)).unwrap();
            assert_eq!(read_banner(&mut stream), (67, ip(host_ip)));
            send_verified(&stream, &stream, 1 << 20);
            assert_eq!(echo::udp_banner(container, (ip(address), PORT)), (67, ip(host_ip)));
        }
        let pair =
            Pair { client: testbed.netns("a"), server: remote.netns(), address: ip(address) };
        transfer(&pair, 2, 16 << 20, Direction::ClientSends);
    }
    // The outside host cannot open a flow to a container.
    assert!(remote.ping(duplicate_ips[0], 1, 56).lost() > 0);
}

pub(crate) const HTTP_PORT: u16 = 8067;

/// Opens connections to one server until all source ports have been reused. The server closes
/// first, so each connection stays in TIME_WAIT there for a minute. The server must see the client
/// address `source`.
pub(crate) fn exhaust_source_ports(client: &Netns, remote: &Netns, [source, address]: [IpAddr; 2]) {
    let server = Server::start(remote, HTTP_PORT, "there").unwrap();
    wait_for_server(client, (address, HTTP_PORT));
    let clients = Clients::start(client, source, (address, HTTP_PORT).into(), 2).unwrap();
    // The timeout applies per 1,000 connections, so it detects a stall without requiring a high
    // overall rate.
    for sent in (1_000..=20_000).step_by(1_000) {
        let outcome = within("more connections are made", TIMEOUT * 3, || {
            Some(clients.outcome()).filter(|outcome| outcome.sent() > sent || outcome.failed > 0)
        });
        assert_eq!((outcome.failed, outcome.mistaken), (0, 0), "of {}", outcome.sent());
    }
    drop((clients, server));
}

#[test]
fn connections_to_one_server_succeed_when_snat_ports_are_reused() {
    let (testbed, remote) = start(Plan::pair(""));
    for (host_ip, address) in HOST_IPS.into_iter().zip(OUTSIDE_IPS) {
        testbed.container("a").wait_for_ping(ip(address));
        exhaust_source_ports(testbed.netns("a"), remote.netns(), [ip(host_ip), ip(address)]);
    }
}

#[test]
fn internal_networks_have_no_egress() {
    let plan = Plan::new().network("web", "").port("a", "").network("db", "internal = true");
    let (testbed, _remote) = start(plan.port("d", ""));
    testbed.container("a").wait_for_ping(ip(OUTSIDE_IPS[0]));
    // Endpoints of an internal network have no default route. Even if they add one, the gateway
    // must drop their outbound packets.
    for (family, address) in Family::BOTH.into_iter().zip(OUTSIDE_IPS) {
        let gateway = testbed.plan().gateway(2, family);
        testbed
            .netns("d")
            .change_link(DEVICE, |link, index| link.add_default_route(gateway, index));
        assert!(testbed.netns("d").ping(ip(address), 1, 56).lost() > 0);
    }
}

#[test]
fn the_egress_device_is_removed_with_the_last_network() {
    let (mut testbed, _remote) = start(Plan::pair(""));
    testbed.container("a").wait_for_ping(ip(OUTSIDE_IPS[0]));
    // The `server` layout has further ones, which are not in the file.
    for port in testbed.ports().iter().filter(|port| port.name.starts_with("idle-")) {
        testbed.remove("endpoints", &port.name).unwrap();
    }
    _ = testbed.remove("networks", "idle");
    let has_egress_device = |testbed: &Testbed| testbed.host().link("heddle-out").is_some();
    assert!(has_egress_device(&testbed));
    testbed.reload(Plan::new());
    wait_until("the egress device is removed", || !has_egress_device(&testbed));
}

#[test]
fn subnets_of_one_network_reach_each_other() {
    let (testbed, _remote) = start(Plan::pair(""));
    let subnets = ["10.201.1.0/24", "10.201.2.0/24", "fd00:201:1::/64", "fd00:201:2::/64"];
    create_bridge(&testbed, "wide", &subnets);
    let ips = [["10.201.1.67", "fd00:201:1::67"], ["10.201.2.67", "fd00:201:2::67"]];
    let add_tap =
        |name, ips| testbed.add_endpoint("wide", name, json!({ "kind": "tap", "address": ips }));
    let (client, server) = (add_tap("one", ips[0]), add_tap("two", ips[1]));
    echo::serve(server.netns(), PORT, 2);
    for (source, address) in ips[0].into_iter().zip(ips[1]) {
        client.wait_for_ping(ip(address));
        let greeting = tcp_banner(&client, (address, PORT));
        assert_eq!(greeting, (2, ip(source)), "the server sees the client's address");
        assert_eq!(echo::udp_banner(&client, (ip(address), PORT)), (2, ip(source)));
    }
}

/// A container in two networks keeps the default route of the first, and uses the second when the
/// first link is down.
#[test]
fn a_second_network_does_not_replace_the_default_route() {
    let (testbed, _remote) = start(Plan::pair(""));
    create_bridge(&testbed, "second", &["10.201.1.0/24"]);
    let container = testbed.container("a");
    let next_hop = || {
        let route = container.netlink(|netlink| netlink.route(ip(OUTSIDE_IPS[0]), None)).unwrap();
        route.unwrap().hops[0].gateway
    };
    let old_next_hop = next_hop();
    assert_eq!(old_next_hop, Some(testbed.plan().gateway(1, V4)));
    let body = json!({
        "network": "second", "name": "other", "kind": "tap", "netns": container.netns_name(),
        "device": "eth1", "address": ["10.201.1.67"],
    });
    testbed.create("endpoints", &body).unwrap();
    container.wait_until_running("eth1", TIMEOUT, testbed.cancel()).unwrap();
    assert_eq!(next_hop(), old_next_hop);
    testbed.update("networks", "second", &json!({ "mtu": 1400 })).unwrap();
    assert_eq!(next_hop(), old_next_hop);
    container.change_link(DEVICE, Netlink::set_down);
    assert_eq!(next_hop(), Some(ip("10.201.1.1")));
    container.wait_for_ping(ip(OUTSIDE_IPS[0]));
}

/// heddle's nftables table for masquerading, or an empty string if there is none.
fn nat_table(testbed: &Testbed) -> String {
    testbed.host().sh("nft --stateless list table inet heddle-out || true")
}

/// Two heddles share a network namespace and the name of the egress device. The second waits until
/// the first has detached.
#[test]
fn only_one_heddle_owns_the_egress_device_and_nat_table() {
    let (testbed, _remote) = start(Plan::pair(""));
    testbed.container("a").wait_for_ping(ip(OUTSIDE_IPS[0]));
    let old_table = nat_table(&testbed);
    assert_contains(&old_table, "snat ip to 169.254.104.2");
    let lab = Lab::new(Cancel::new()).unwrap();
    let (directory, netns) = (lab.directory().display(), lab.container("own").unwrap().own_netns());
    let config = format!(
        "[host]\nname = \"other\"\nmemory = \"64MiB\"\nstate = \"{directory}/state\"\n\
         api = \"{directory}/api.sock\"\nnetns = \"{netns}\"\n\
         [outside]\nsubnets = [\"169.254.105.0/30\"]\n\
         [[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.201.1.0/24\"]\n",
    );
    let start_second = || Switch::start(&lab, testbed.host(), &heddle(), &config).unwrap();
    let api = Client::new(lab.directory().join("api.sock"));
    for _ in 0..2 {
        // After a restart, the second heddle must not mistake the first one's egress device for its
        // own.
        let second_switch = start_second();
        assert_eq!(nat_table(&testbed), old_table);
        drop(second_switch);
    }
    let _second = start_second();
    api.run("stop --detach");
    assert_eq!(nat_table(&testbed), old_table);
    testbed.container("b").wait_for_ping(ip(OUTSIDE_IPS[0]));
    let _second = start_second();
    testbed.run("stop --detach");
    let snat = "snat ip to 169.254.105.2";
    wait_until("the second heddle takes over the table", || nat_table(&testbed).contains(snat));
    api.run("stop --detach");
    assert_eq!(nat_table(&testbed), "");
}
