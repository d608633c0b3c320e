//! The host's TAP in a network must behave like the host's interface on a Linux bridge.

use super::*;

#[test]
fn the_host_reaches_a_floating_ip_after_it_moves_and_routes_through_a_container() {
    compare_plan_with_bridges(&plan("anti_spoof = false"), |setup| {
        let (floating @ [ipv4, ipv6], routed_ips) = (address(1, 100), link_ips(7, 1));
        for owner in ["a", "b"] {
            let script = format!(
                "echo 1 >/proc/sys/net/ipv6/conf/{DEVICE}/ndisc_notify
                 ip address add {ipv4}/24 dev {DEVICE}; ip address add {ipv6}/64 dev {DEVICE}
                 busybox arping -U -c 1 -I {DEVICE} {ipv4} || true"
            );
            setup.run(owner, &script);
            let owner_probe = probe("host", floating, PORT).over(Tcp);
            setup.check(&[owner_probe.reaches(owner, Address(gateway(1)))]);
            setup.run(owner, &format!("ip address del {ipv4}/24 dev {DEVICE}"));
            setup.run(owner, &format!("ip address del {ipv6}/64 dev {DEVICE}"));
        }
        for (destination, router) in routed_ips.into_iter().zip(address(1, 2)) {
            setup.run("a", &format!("ip address add {destination} dev lo"));
            setup.run("host", &format!("ip route add {destination} via {router}"));
        }
        setup.check(&[probe("host", routed_ips, PORT).over(Tcp).reaches("a", Address(gateway(1)))]);
    });
}

#[test]
fn multicast_passes_between_the_host_and_a_container() {
    const GROUPS: Addresses = [
        IpAddr::V4(Ipv4Addr::new(224, 0, 0, 251)),
        IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb)),
    ];
    compare_with_bridges(|setup| {
        setup.check(&[probe("host", address(1, 2), PORT).reaches("a", Address(gateway(1)))]);
        for group in GROUPS {
            let host = join_group(setup, "host", (&setup.gateway_device(1), gateway(1)), group);
            let container = join_group(setup, "a", (DEVICE, address(1, 2)), group);
            for ((from, to), (receiver, _)) in [(&host, &container), (&container, &host)] {
                eventually(&format!("a datagram to {group} arrives"), || {
                    from.send_to(b"?", to).unwrap();
                    receiver.recv(&mut [0]).ok()
                });
            }
        }
    });
}

/// Joins an mDNS group with multicast loopback disabled. Returns the socket and the group's socket
/// address.
fn join_group(
    setup: &HostSetup,
    namespace: &str,
    (device, [local_ip, _]): (&str, Addresses),
    group: IpAddr,
) -> (UdpSocket, SocketAddr) {
    let netns = setup.netns(namespace);
    let (index, mut address) = (netns.link(device).unwrap().index, SocketAddr::new(group, 5353));
    if let SocketAddr::V6(address) = &mut address {
        address.set_scope_id(index);
    }
    let socket = netns.udp_receiver(address, TIMEOUT / 50);
    match (group, local_ip) {
        (IpAddr::V4(group), IpAddr::V4(local_ip)) => {
            socket.join_multicast_v4(&group, &local_ip).unwrap();
            socket.set_multicast_loop_v4(false).unwrap();
            rustix::net::sockopt::set_ip_multicast_if(&socket, &local_ip).unwrap();
        }
        (IpAddr::V6(group), _) => {
            socket.join_multicast_v6(&group, index).unwrap();
            socket.set_multicast_loop_v6(false).unwrap();
        }
        _ => unreachable!("the first address is IPv4"),
    }
    (socket, address)
}

/// Mimics VPN routing: OpenVPN adds two /1 routes, and wg-quick adds a routing table and a rule
/// that suppresses only the default route.
#[test]
fn container_routes_take_precedence_over_the_broader_routes_of_a_vpn() {
    let mut setup = HostSetup::prepare(Plan::pair(""));
    let [ipv4, ipv6] = OUTSIDE;
    let script = format!(
        "for wide in 0.0.0.0/1 128.0.0.0/1 10.0.0.0/8; do ip route add $wide via {ipv4}; done
         for wide in ::/1 8000::/1 fd00::/8; do ip route add $wide via {ipv6}; done
         ip route add default via {ipv4} table 67; ip route add default via {ipv6} table 67
         for version in -4 -6; do
             ip $version rule add not fwmark 67 table 67
             ip $version rule add table main suppress_prefixlength 0
         done"
    );
    setup.run("host", &script);
    setup.launch();
    setup.publish("a", None, 8080);
    setup.check(&path_probes());
}
