//! The host as a member of its networks, and the isolation of those networks.

use rustix::net::{AddressFamily, SocketType, ipproto};

use super::*;

#[test]
fn invalid_and_untracked_packets_from_outside_do_not_enter_a_network() {
    const FIN: u8 = 1;
    const SYN: u8 = 2;
    compare_with_bridges(|setup| {
        setup.nft(
            "table inet own { chain raw { type filter hook prerouting priority raw; \
             tcp dport 23 notrack; }; }",
        );
        let open_raw =
            || rustix::net::socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::TCP));
        let [outside, host, container] = ["outside", "host", "a"]
            .map(|name| UdpSocket::from(setup.netns(name).inside(open_raw)));
        let send = |from: &UdpSocket, port: u8, flags: u8| {
            let mut segment = [0; 20];
            (segment[1], segment[3], segment[12], segment[13]) = (99, port, 0x50, flags);
            from.send_to(&segment, (address(1, 2)[0], 0)).unwrap();
        };
        // This probe fills the ARP caches, so the host then forwards each packet before the
        // sender's system call returns.
        setup.check(&[probe("a", OUTSIDE, PORT).over(Udp).reaches("outside", Address(HOST))]);
        send(&outside, 22, FIN);
        send(&outside, 23, SYN);
        send(&host, 24, FIN);
        let mut packet = [0; 40];
        container.set_read_timeout(Some(TIMEOUT)).unwrap();
        container.recv(&mut packet).unwrap();
        assert_eq!(packet[23], 24, "the first segment is the host's");
    });
}

#[test]
fn the_host_is_a_member_of_each_network_and_networks_are_isolated() {
    compare_with_bridges(|setup| {
        let [a, b, c, d] = [address(1, 2), address(1, 3), address(2, 2), address(3, 2)];
        // heddle gives an internal network no default route, but a container can add one.
        setup.add_default_routes("d", gateway(3));
        setup.publish("a", None, 8080);
        setup.check(&[
            probe("host", a, PORT).reaches("a", Address(gateway(1))),
            probe("host", c, PORT).reaches("c", Address(gateway(2))),
            probe("host", d, PORT).reaches("d", Address(gateway(3))),
            probe("a", gateway(1), PORT).reaches("host", Address(a)),
            probe("c", gateway(2), PORT).reaches("host", Address(c)),
            probe("d", gateway(3), PORT).reaches("host", Address(d)),
            probe("a", b, PORT).reaches("b", Address(a)),
            egress("a"),
            published_probe(8080),
            probe("d", OUTSIDE, PORT).expect_blocked(),
            probe("d", gateway(3), 8080).expect_blocked(),
            probe("d", HOST, 8080).expect_blocked(),
            probe("d", a, PORT).expect_blocked(),
            probe("a", d, PORT).expect_blocked(),
            probe("a", c, PORT).expect_blocked(),
            probe("c", b, PORT).expect_blocked(),
            probe("outside", a, PORT).expect_blocked(),
            probe("outside", b, PORT).expect_blocked(),
            probe("outside", d, PORT).expect_blocked(),
        ]);
    });
}

/// This test does not compare with a Linux bridge, whose containers can reach every address of the
/// host.
#[test]
fn an_internal_network_reaches_the_host_only_at_its_gateway() {
    let mut setup = HostSetup::start(plan(""));
    setup.add_default_routes("d", gateway(3));
    setup.check(&[
        probe("d", gateway(3), PORT).reaches("host", Address(address(3, 2))),
        probe("a", HOST, PORT).over(Tcp).reaches("host", Address(address(1, 2))),
        probe("d", HOST, PORT).expect_blocked(),
        probe("d", gateway(1), PORT).expect_blocked(),
    ]);
}

#[test]
fn ipv6_clients_reach_an_ipv4_backend_by_proxy_except_from_internal_networks() {
    let mut setup = HostSetup::start(plan(""));
    setup.publish_ipv4_backend(json!(PORT), json!(8080));
    setup.check(&[
        probe("outside", HOST, 8080).with_family(V4).reaches("a", Address(OUTSIDE)),
        probe("outside", HOST, 8080).with_family(V6).reaches("a", Host),
        probe("c", gateway(2), 8080).reaches("a", Host),
        probe("d", gateway(3), 8080).expect_blocked(),
    ]);
}

#[test]
fn acls_apply_to_and_from_the_host() {
    let [ipv4, ipv6] = gateway(1);
    let protocol_acl =
        format!(r#"acl = ["allow tcp from any port {PORT}", "allow udp to any port {PORT}"]"#);
    let source_acl =
        format!(r#"acl = ["deny any from {ipv4}", "deny any from {ipv6}", "allow any"]"#);
    let plan = Plan::new().network("web", "").port("a", &protocol_acl).port("b", &source_acl);
    let [a, b] = [address(1, 2), address(1, 3)];
    HostSetup::start(plan).check(&[
        probe("host", a, PORT).over(Tcp).reaches("a", Address(gateway(1))),
        probe("host", a, PORT).over(Udp).expect_blocked(),
        probe("a", gateway(1), PORT).over(Udp).reaches("host", Address(a)),
        probe("a", gateway(1), PORT).over(Tcp).expect_blocked(),
        probe("a", b, PORT).over(Udp).reaches("b", Address(a)),
        probe("b", gateway(1), PORT).reaches("host", Address(b)),
        probe("host", b, PORT).expect_blocked(),
    ]);
}

#[test]
fn the_older_of_two_overlapping_networks_keeps_the_hosts_route() {
    let mut setup = HostSetup::start(Plan::pair(""));
    let a = address(1, 2);
    let probes = [probe("host", a, PORT).reaches("a", Address(gateway(1))), egress("a")];
    setup.check(&probes);
    let mut streams = setup.open_streams(&[("host", "a", a), ("a", "outside", OUTSIDE)]);

    // The new network's name sorts before `web`, and its container has the addresses of `a`.
    setup.add_network("newer", "twin", &a);
    setup.check(&[egress("twin")]);
    setup.check(&probes);
    streams.iter_mut().for_each(echo::round_trip);
    assert_contains(&host_route_status(&setup, "newer"), "web");
}

#[test]
fn a_network_does_not_replace_a_host_route_with_the_same_prefix() {
    let mut setup = HostSetup::prepare(Plan::new());
    let (addresses, routes) = (address(7, 2), ["10.200.7.0/24", "fd00:200:7::/64"]);
    for ((route, next_hop), address) in routes.iter().zip(OUTSIDE).zip(addresses) {
        setup.run("host", &format!("ip route add {route} via {next_hop}"));
        setup.run("outside", &format!("ip address add {address} dev lo"));
    }
    setup.launch();
    setup.add_network("web", "a", &addresses);
    setup.check(&[
        egress("a"),
        probe("host", addresses, PORT).over(Tcp).reaches("outside", Address(HOST)),
    ]);
    let route_status = host_route_status(&setup, "web");
    assert!(routes.iter().any(|route| route_status.contains(route)), "{route_status}");
}

#[test]
fn a_host_without_ipv6_runs_ipv4_networks() {
    let disable_script = "for scope in all default; do
        echo 1 >/proc/sys/net/ipv6/conf/$scope/disable_ipv6
    done";
    check_single_stack(V4, disable_script);
}

#[test]
fn a_host_without_ipv4_addresses_runs_ipv6_networks() {
    check_single_stack(V6, "ip -4 address flush dev wan; ip -4 address flush dev lo");
}

fn check_single_stack(family: Family, remove_other_family: &str) {
    let mut setup = HostSetup::prepare(Plan::new());
    setup.run("host", remove_other_family);
    setup.launch();
    setup.add_network("web", "a", &[Plan::address_of(1, 2, family)]);
    setup.publish("a", None, 8080);
    let probes = [&path_probes()[..], &[probe("host", LOOPBACK, 8080).reaches("a", Host)]].concat();
    setup.check(&Vec::from_iter(probes.iter().map(|probe| probe.with_family(family))));
}

/// The `host_route_status` texts of a network and of its subnets in `show networks`.
fn host_route_status(setup: &HostSetup, name: &str) -> String {
    let network = &setup.testbed.row("networks", "name", name).unwrap();
    let route_owners = network["subnets"].as_array().unwrap().iter().chain([network]);
    let statuses =
        route_owners.filter_map(|object| object.get("host_route").and_then(Value::as_str));
    statuses.collect::<Vec<_>>().join("; ")
}
