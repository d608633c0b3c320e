//! Routed sites, small paths and idle links.

use tests::prelude::*;

use super::internet::{Internet, Line, Nat, SERVER, Site};

fn start(lines: &[Line]) -> Internet {
    let mut internet = Internet::build(lines, true);
    internet.start_star();
    (1..lines.len()).for_each(|office| internet.wait_for_link(office, SERVER));
    internet
}

#[test]
fn the_link_reaches_only_listed_subnets_and_hosts_reach_all_sites() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT, Line::NAT], true);
    let [server, office, _] = &internet.sites[..] else { unreachable!() };
    server.host.set_sysctl("ipv4/ip_forward", "1");
    server.host.sh("ip address add 192.168.7.2/24 dev eth0");
    server.machine.sh("ip address add 192.168.7.3/24 dev eth0");
    office.host.sh("iptables -P FORWARD DROP");
    internet.start_star();
    internet.check_tcp(1, 2);
    let [server, office, other] = &internet.sites[..] else { unreachable!() };
    for address in [
        "192.168.1.3",
        "192.168.3.2",
        "192.168.3.3",
        "10.99.0.1",
        "10.99.0.3",
        "fd00:3::3",
        "fd99::3",
    ] {
        office.host.wait_for_ping(ip(address));
    }
    for address in ["192.168.7.2", "192.168.7.3"] {
        assert!(!office.machine.can_connect((ip(address), 80), Duration::from_millis(300)));
    }
    server.client.wait_for_drops("unlisted_destination", 2);
    // heddle has enabled forwarding there, and only for the link.
    other.router.sh("ip route add 192.168.3.0/24 via 10.3.0.2");
    assert!(!other.machine.can_ping(ip("10.3.0.1")));

    // The office claims the other office's link address.
    let drops = server.client.drops("unlisted_source");
    office.host.sh("ip address add 10.99.0.3/32 dev lo; busybox arping -U -c 1 -s 10.99.0.3 -I sites 10.99.0.77 || true");
    wait_until("the server drops the ARP packet", || {
        server.client.drops("unlisted_source") > drops
    });
    internet.check_tcp(2, SERVER);
    internet.assert_no_cleartext();
    assert_eq!(internet.problems(2), "[]");
}

#[test]
fn a_summary_covers_the_links_subnet_and_leaves_a_subnet_behind_the_sites_router() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT, Line::NAT], true);
    internet.start_star();
    for site in [SERVER, 1] {
        let file = internet.star_config(site).replace("10.99.0.0/24", "10.96.0.0/12");
        internet.reload(
            site,
            &file.replace("\"192.168.2.0/24\"", "\"192.168.2.0/24\", \"192.168.20.0/24\""),
        );
    }
    let [server, office, _] = &internet.sites[..] else { unreachable!() };
    office
        .router
        .sh("ip address add 192.168.20.1/32 dev lo; ip route add 192.168.0.0/16 via 10.2.0.2");
    office.host.wait_for_ping(ip("10.99.0.3"));
    server.machine.wait_for_ping(ip("192.168.20.1"));
}

#[test]
fn status_asks_for_no_port_that_a_working_link_does_not_need() {
    let internet = start(&[Line::PUBLIC, Line::NAT]);
    let accept = "iptables -A INPUT -j ACCEPT";
    for site in &internet.sites {
        site.host
            .sh(&format!("{accept} -m conntrack --ctstate ESTABLISHED; iptables -P INPUT DROP"));
    }
    // The client reads the firewall, so it has to run on the host.
    let status = |site: &Site| {
        let (heddle, socket) = (heddle(), site.client.socket().display());
        site.host.sh(&format!("{} --api {socket} status || true", heddle.display()))
    };
    assert_contains(&status(&internet.sites[SERVER]), "4500");
    internet.sites[SERVER]
        .host
        .sh(&format!("{accept} -p udp --dport 4500; {accept} -p tcp --dport 7947"));
    internet.check_tcp(1, SERVER);
    internet
        .sites
        .iter()
        .for_each(|site| assert_contains(&status(site), "Nothing needs attention"));
}

#[test]
fn the_peers_subnets_are_unreachable_while_heddle_is_down() {
    let mut internet = start(&[Line::PUBLIC, Line::NAT]);
    internet.sites[1].heddle = None;
    let host = &internet.sites[1].host;
    for command in ["true", "ip link delete sites"] {
        host.sh(command);
        for address in internet.addresses(SERVER) {
            assert!(!host.can_connect((address, 80), Duration::from_millis(300)));
        }
        assert!(!internet.can_connect(1, SERVER));
    }
    internet.assert_no_cleartext();
    let file = internet.star_config(1);
    internet.start(1, &file.replace("\"192.168.0.0/16\"", "\"192.168.1.0/24\""));
    internet.check_tcp(1, SERVER);
    let routes = |internet: &Internet| internet.sites[1].host.sh("ip route; ip -6 route");
    assert!(!routes(&internet).contains("192.168.0.0/16"));

    // A reload would refuse the host's own LAN.
    internet.start(1, &file.replace("\"192.168.0.0/16\"", "\"10.2.0.0/24\", \"10.1.0.0/24\""));
    assert_contains_all(
        &internet.problems(1),
        &["another route to a peer's 10.2.0.0/24", "the tunnel's own packets"],
    );
    internet.reload(1, "");
    assert!(!routes(&internet).contains("metric 40"), "{}", routes(&internet));
}

#[test]
fn each_peer_behind_one_nat_has_its_own_path_mtu_without_icmp() {
    for is_routed in [true, false] {
        let pppoe = Line { mtu: 1492, ..Line::NAT };
        let mut internet =
            Internet::build(&[Line::PUBLIC, pppoe, Line { nat: Nat::Shared, ..pppoe }], is_routed);
        internet.sites[1].router.sh("ip route add 10.2.0.3 dev lan mtu 1400");
        internet.filter_icmp();
        internet.start_star();
        for (office, mtu) in [(1, 1492), (2, 1400)] {
            internet.check_tcp(SERVER, office);
            wait_for_eq("the path MTU", &json!(mtu), || {
                internet.sites[SERVER].client.rows("peers")[office - 1]["path"]["mtu"].clone()
            });
        }
    }
}

#[test]
fn an_idle_link_gets_no_probes_and_finds_a_smaller_path_with_its_next_traffic() {
    let internet = start(&[Line::PUBLIC, Line::NAT]);
    internet.filter_icmp();
    let path = |site: usize| internet.sites[site].client.rows("peers")[0]["path"].clone();
    // A confirmation would be due every 1.5 s.
    wait_within("the probes end", CONVERGENCE_TIMEOUT, || {
        [SERVER, 1].into_iter().all(|site| path(site)["confirmed_ms"].as_u64() > Some(4000))
    });
    internet.core.sh("ip link set w2 mtu 1420");
    internet.sites[1].router.sh("ip link set wan mtu 1420");
    internet.check_tcp(1, SERVER);
    wait_for_eq("the path MTU", &json!(1420), || path(1)["mtu"].clone());
}
