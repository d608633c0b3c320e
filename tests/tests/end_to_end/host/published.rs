//! Published ports on a single host, without an underlay.

use std::os::unix::net::UnixDatagram;

use super::*;

#[test]
fn a_published_port_is_reachable_on_every_host_address_and_from_local_clients() {
    compare_with_bridges(|setup| {
        setup.publish("a", None, 8080);
        setup.check(&[
            published_probe(8080),
            probe("host", HOST, 8080).reaches("a", Host),
            probe("host", gateway(1), 8080).reaches("a", Host),
            probe("host", LOOPBACK, 8080).with_family(V4).reaches("a", Host),
            // The clients are the backend itself, a container of the same network, and a container
            // of another network.
            probe("a", HOST, 8080).reaches("a", Host),
            probe("b", HOST, 8080).reaches("a", Host),
            probe("b", gateway(1), 8080).reaches("a", Host),
            probe("c", HOST, 8080).reaches("a", Host),
            // A connection to the same port number on another machine must not be DNATed.
            probe("host", OUTSIDE, 8080).expect_blocked(),
            probe("b", OUTSIDE, 8080).expect_blocked(),
        ]);

        add_second_addresses(setup);
        let _relay = add_devices(setup);
        let device_probes = [2, 3, 4, 5].map(|link| {
            probe("outside", link_ips(link, 1), 8080).reaches("a", Address(link_ips(link, 2)))
        });
        setup.check(&[probe("outside", SECOND_ADDRESSES, 8080).reaches("a", Address(OUTSIDE))]);
        setup.check(&device_probes);
    });
}

#[test]
fn a_port_is_published_only_on_the_requested_addresses() {
    compare_with_bridges(|setup| {
        add_second_addresses(setup);
        setup.publish("a", Some(Ipv4Addr::UNSPECIFIED.into()), 8004);
        setup.publish("a", Some(Ipv6Addr::UNSPECIFIED.into()), 8006);
        setup.publish("a", Some(LOOPBACK[0]), 8127);
        for (first, second) in HOST.into_iter().zip(SECOND_ADDRESSES) {
            setup.publish("a", Some(second), 8001);
            setup.publish("a", Some(first), 8002);
            setup.publish("b", Some(second), 8002);
        }
        let from_outside = |to, port| probe("outside", to, port).reaches("a", Address(OUTSIDE));
        let from_host = |to, port| probe("host", to, port).reaches("a", Host);
        setup.check(&[
            from_outside(HOST, 8004).with_family(V4),
            from_host(LOOPBACK, 8004).with_family(V4),
            from_outside(HOST, 8004).with_family(V6).expect_blocked(),
            from_host(LOOPBACK, 8004).with_family(V6).expect_blocked(),
            from_outside(HOST, 8006).with_family(V6),
            from_outside(HOST, 8006).with_family(V4).expect_blocked(),
            from_host(LOOPBACK, 8006).with_family(V4).expect_blocked(),
            from_host(LOOPBACK, 8127).with_family(V4),
            from_host(LOOPBACK, 8127).with_family(V6).expect_blocked(),
            from_host(HOST, 8127).expect_blocked(),
            from_outside(HOST, 8127).expect_blocked(),
            probe("b", gateway(1), 8127).expect_blocked(),
            from_outside(SECOND_ADDRESSES, 8001),
            from_host(SECOND_ADDRESSES, 8001),
            from_outside(HOST, 8001).expect_blocked(),
            from_host(LOOPBACK, 8001).expect_blocked(),
            from_outside(HOST, 8002),
            from_outside(SECOND_ADDRESSES, 8002).reaches("b", Address(OUTSIDE)),
        ]);

        // Makes the external host route 127.0.0.1 to heddle's host, to test that loopback ports are
        // not exposed.
        let script = format!(
            "ip -4 address flush dev lo
             echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
             ip route get 127.0.0.1 | grep 'via {}'",
            HOST[0]
        );
        setup.run("outside", &script);
        setup.check(&[
            from_outside(HOST, 8004).with_family(V4),
            from_outside(LOOPBACK, 8127).with_family(V4).expect_blocked(),
            // An external packet for the loopback address does not reach the host's own server
            // either.
            from_outside(LOOPBACK, PORT).with_family(V4).expect_blocked(),
        ]);
    });
}

#[test]
fn publishing_works_for_port_65535_a_range_and_a_port_with_stale_conntrack_entries() {
    compare_with_bridges(|setup| {
        setup.publish("a", None, 65_535);
        setup.check(&[published_probe(65_535)]);
        let range =
            PublishedPorts { backend: "a", address: None, ports: 20_000..=20_066, target: 10_000 };
        setup.publish_ports(&range);
        check_range(setup, &range);

        // Datagrams sent before the port is published create conntrack entries without NAT, which
        // later datagrams would keep alive.
        let early_probe = probe("outside", HOST, 5060).over(Udp).source_port(5060);
        setup.check(&[early_probe.expect_blocked()]);
        setup.publish("b", None, 5060);
        setup.check(&[early_probe.reaches("b", Address(OUTSIDE))]);
    });
}

/// The kernel cannot translate `::1`, so Docker also needs a proxy for it.
#[test]
fn a_published_port_is_reachable_at_the_ipv6_loopback_address() {
    let mut setup = HostSetup::start(Plan::pair(""));
    setup.publish("a", None, 8080);
    setup.publish("b", Some(LOOPBACK[1]), 8081);
    setup.check(&[
        probe("host", LOOPBACK, 8080).reaches("a", Host),
        probe("host", LOOPBACK, 8081).with_family(V6).reaches("b", Host),
        probe("host", LOOPBACK, 8081).with_family(V4).expect_blocked(),
        probe("outside", HOST, 8081).expect_blocked(),
    ]);
}

/// For a long port range, the userspace proxy uses one socket per protocol instead of one per port.
#[test]
fn the_userspace_proxy_serves_a_large_published_port_range() {
    let mut setup = HostSetup::start(Plan::pair(""));
    // This flow gets a conntrack entry before the DNAT rules of the published ports exist.
    let early_probe = probe("outside", HOST, 29_999).over(Udp).with_family(V6).source_port(5060);
    setup.check(&[early_probe]);
    setup.publish_ipv4_backend(json!("10000-19999"), json!("20000-29999"));
    let range = PublishedPorts { backend: "b", address: None, ports: 1000..=1999, target: 1000 };
    setup.publish_ports(&range);
    setup.servers.start(setup.netns("b"), 1067, "b");
    for (name, offset) in [("first", 0), ("second", 1), ("last", 9999)] {
        setup.servers.start(setup.netns("a"), 10_000 + offset, name);
        // Each probe uses the same source port.
        let outside_probe = probe("outside", HOST, 20_000 + offset).source_port(5060);
        setup.check(&[
            outside_probe.with_family(V4).reaches(name, Address(OUTSIDE)),
            outside_probe.with_family(V6).reaches(name, Host),
            probe("host", LOOPBACK, 20_000 + offset).reaches(name, Host),
        ]);
    }
    setup.check(&[
        probe("host", LOOPBACK, 1067).reaches("b", Host),
        probe("outside", HOST, 1067).reaches("b", Address(OUTSIDE)),
        probe("outside", HOST, 30_000).expect_blocked(),
    ]);
    // The ruleset must be reloadable from its text form, because administrators save it that way.
    setup.run("host", "nft list ruleset | unshare --net nft -f -");
}

/// If the userspace proxy replied first, the flow would keep a conntrack entry without NAT for its
/// whole lifetime.
#[test]
fn the_backend_sees_the_real_address_of_a_udp_client_that_sends_during_publishing() {
    let mut setup = HostSetup::start(Plan::pair(""));
    let client = setup.netns("outside").udp_receiver((OUTSIDE[0], 0), Duration::from_millis(1));
    let deadline = Instant::now() + TIMEOUT;
    let first_reply = thread::spawn(move || {
        while Instant::now() < deadline {
            client.send_to(server::tftp_request(0).as_bytes(), (HOST[0], 5060)).unwrap();
            if let Ok((reply, _)) = server::receive(&client, false) {
                return reply;
            }
        }
        panic!("no reply");
    });
    setup.publish("a", None, 5060);
    let reply = first_reply.join().unwrap();
    assert_eq!(server::parse_reply(&reply).map(|(_, source, _)| source), Some(OUTSIDE[0]));
}

#[test]
fn removing_a_udp_port_causes_no_send_error_and_leaks_no_packet() {
    let mut setup = HostSetup::start(Plan::pair(""));
    // Counts leaked UDP packets: those that leave by `wan` for any destination other than the
    // external host.
    setup.nft(&format!(
        "table inet watch {{
            chain postrouting {{
                type filter hook postrouting priority 200
                oifname wan meta nfproto ipv4 meta l4proto udp ip daddr != {} counter
            }}
        }}",
        OUTSIDE[0]
    ));
    for round in 1..=3 {
        setup.publish("a", None, 5060);
        let inbound = probe("outside", HOST, 5060).over(Udp);
        setup.check(&[inbound.with_family(V4).reaches("a", Address(OUTSIDE))]);
        let paths = [("host", LOOPBACK), ("host", HOST), ("outside", HOST), ("b", HOST)];
        let senders = paths.map(|(client, to)| {
            let socket = setup.netns(client).bind_udp("0.0.0.0:0");
            Repeater::start(move || {
                socket.send_to(server::tftp_request(0).as_bytes(), (to[0], 5060)).unwrap();
                thread::sleep(Duration::from_millis(1));
            })
        });
        thread::sleep(Duration::from_millis(100));
        setup.testbed.remove("services", &format!("service-{round}")).unwrap();
        thread::sleep(Duration::from_millis(400));
        senders.into_iter().for_each(|sender| drop(sender.stop()));
        setup.check(&[inbound.expect_blocked()]);
    }
    assert_contains(&setup.run("host", "nft list table inet watch"), "counter packets 0 ");
}

/// A datagram that missed the DNAT rule would reach the proxy, which no forward chain filters.
#[test]
fn a_forward_rule_blocks_a_port_while_other_ports_are_published() {
    let mut setup = HostSetup::start(Plan::pair(""));
    setup.publish("a", None, 5060);
    setup.nft(
        "table inet site {
            chain forward { type filter hook forward priority 0; iifname wan counter drop; }
            chain input { type filter hook input priority 10; udp dport 5060 counter; }
        }",
    );
    // A dropped datagram leaves no conntrack entry, so each one passes the NAT rules.
    let socket = setup.netns("outside").bind_udp("0.0.0.0:0");
    let sender = Repeater::start(move || {
        socket.send_to(server::tftp_request(0).as_bytes(), (HOST[0], 5060)).unwrap();
    });
    for port in 6000..6020 {
        setup.publish("b", None, port);
    }
    drop(sender.stop());
    assert!(!setup.run("host", "nft list chain inet site forward").contains("counter packets 0 "));
    assert_contains(&setup.run("host", "nft list chain inet site input"), "counter packets 0 ");
}

#[test]
fn ten_thousand_ports_take_few_descriptors_and_little_memory() {
    let mut setup = HostSetup::start(Plan::pair(""));
    // Publishes one port first, so that the baseline measurement includes the one-time cost of
    // publishing.
    setup.publish("b", None, 8080);
    setup.check(&[probe("outside", HOST, 8080).reaches("b", Address(OUTSIDE))]);
    let fds_and_memory = |setup: &mut HostSetup| {
        let memory = Memory::of(setup.testbed.switch().pid());
        let descriptors: usize = Resources::of(&mut setup.testbed, &[]).descriptors.values().sum();
        (descriptors, memory.anon_bytes + memory.shared_bytes)
    };
    let old_usage = fds_and_memory(&mut setup);
    let range =
        PublishedPorts { backend: "a", address: None, ports: 10_000..=19_999, target: 10_000 };
    setup.publish_ports(&range);
    check_range(&mut setup, &range);
    let new_usage = fds_and_memory(&mut setup);
    let (descriptors, bytes) =
        (new_usage.0.saturating_sub(old_usage.0), new_usage.1.saturating_sub(old_usage.1));
    println!("figure: 10,000 TCP and UDP ports take {descriptors} descriptors and {bytes} bytes");
    assert!(descriptors < 20, "{descriptors} more descriptors");
    assert!(bytes < 50_000_000, "{bytes} more bytes of resident memory");
}

/// Checks the first and last port of a range, and the ports just outside it, on which the container
/// also listens.
fn check_range(setup: &mut HostSetup, range: &PublishedPorts) {
    let (first, last) = (*range.ports.start(), *range.ports.end());
    let edge_ports = [("before", first - 1), ("first", first), ("last", last), ("after", last + 1)];
    let probes = edge_ports.map(|(name, port)| {
        setup.servers.start(setup.netns(range.backend), range.target + port - first, name);
        let probe = probe("outside", HOST, port);
        if range.ports.contains(&port) { probe.reaches(name, Address(OUTSIDE)) } else { probe }
    });
    setup.check(&probes);
}

fn add_second_addresses(setup: &HostSetup) {
    let [ipv4, ipv6] = SECOND_ADDRESSES;
    let script =
        format!("ip address add {ipv4}/24 dev wan; ip address add {ipv6}/64 dev wan nodad");
    setup.run("host", &script);
    setup.netns("host").wait_for_nodad_addresses();
}

/// Adds four links (numbers 2 to 5) between the host and the external host. The host's ends are a
/// veth, a bridge, a macvlan and a TUN.
fn add_devices(setup: &HostSetup) -> [KillOnDrop; 2] {
    for (device, link) in [("second", 2), ("member", 3), ("lower", 4)] {
        setup.add_veth(device, "outside", &format!("link{link}"));
    }
    let script = "ip link add lan type bridge mcast_snooping 0; ip link set member master lan up
         ip link add virtual link lower type macvlan
         echo 1 >/proc/sys/net/ipv4/conf/lower/arp_ignore; ip link set lower up";
    setup.run("host", script);
    let relay = start_relay(setup, "tunnel", "link5");
    for (device, link) in [("second", 2), ("lan", 3), ("virtual", 4), ("tunnel", 5)] {
        setup.add_addresses("host", device, link_ips(link, 1));
        setup.add_addresses("outside", &format!("link{link}"), link_ips(link, 2));
    }
    relay
}

/// Starts two socat processes that relay packets between a TUN device on the host and one on the
/// external host. socat exits if it writes to a device that is down, so each creates its device
/// already up and in its final namespace.
fn start_relay(setup: &HostSetup, host_device: &str, peer_device: &str) -> [KillOnDrop; 2] {
    let (host_end, peer_end) = UnixDatagram::pair().unwrap();
    let tunnel_ends = [("host", host_device, host_end), ("outside", peer_device, peer_end)];
    tunnel_ends.map(|(namespace, device, socket)| {
        let tun = format!("TUN,tun-name={device},iff-no-pi,iff-up");
        let mut command = Command::new("socat");
        command.args([&tun, "FD:0"]).stdin(OwnedFd::from(socket));
        let child = setup.netns(namespace).spawn(&mut command);
        setup.testbed.lab().record(Identity::of(child.id()).unwrap()).unwrap();
        let device_is_up = || setup.netns(namespace).link(device).is_some_and(|link| link.up);
        wait_until("socat creates its device", device_is_up);
        KillOnDrop(child)
    })
}

/// More addresses of the host on `wan`.
const SECOND_ADDRESSES: Addresses = link_ips(1, 11);
