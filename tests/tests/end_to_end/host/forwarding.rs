//! heddle enables IP forwarding for its own traffic only, and restores the host's settings.
//!
//! The host has a second link to `inner`, whose default routes lead to the host as those of
//! `outside` do.

use rustix::net::{AddressFamily, SocketType, ipproto, socket};

use super::*;

#[test]
fn the_host_forwards_no_transit_traffic_and_detaching_restores_its_settings() {
    let mut setup = prepare_router(Plan::pair(""));
    setup.run("host", &format!("echo 1 >{ACCEPT_RA}"));
    let old_config = host_settings(&setup);
    setup.launch();
    setup.publish("a", None, 8080);
    let [inward, outward] = transit_probes().map(Probe::expect_blocked);
    let direct_probe = probe("outside", address(1, 2), PORT).expect_blocked();
    let probes = [egress("a"), published_probe(8080), inward, outward, direct_probe];
    setup.check(&probes);
    assert_eq!(setup.forwarding_flags(), [true, true]);
    assert_eq!(setup.run("host", &format!("cat {ACCEPT_RA}")), "2\n");

    setup.nft("flush ruleset");
    wait_until("the tables are restored", || {
        has_tables(&setup, [NAT_TABLE, GUARD_TABLE]) == [true; 2]
    });
    setup.check(&probes);

    setup.testbed.stop(Exit::Killed);
    setup.check(&[inward, outward]);

    // The next process finds forwarding enabled, and must still restore the original setting.
    setup.launch();
    setup.check(&probes);
    detach(&mut setup);
    assert_eq!(host_settings(&setup), old_config);
}

#[test]
fn a_foreign_bridge_has_egress_while_heddle_runs_and_after_it_detaches() {
    let mut setup = prepare_router(Plan::pair(""));
    setup.launch();
    setup.check(&[egress("a")]);
    setup.add_namespace("guest");
    bridges::create_bridge(&setup, "foreign", 9, &["guest"]);
    setup.nft(FOREIGN_NAT);
    let [inward, outward] = transit_probes().map(Probe::expect_blocked);
    let guest_probe = egress("guest");
    setup.check(&[egress("a"), guest_probe, inward, outward]);

    detach(&mut setup);
    assert_eq!(setup.forwarding_flags(), [true, true]);
    assert_eq!(has_tables(&setup, [GUARD_TABLE, "foreign", NAT_TABLE]), [true, true, false]);
    setup.check(&[guest_probe, inward, outward]);
}

#[test]
fn packets_without_nat_are_bridged_within_a_foreign_bridge_but_not_routed_to_another() {
    let mut setup = prepare_router(Plan::pair(""));
    setup.launch();
    setup.check(&[egress("a")]);
    let guests = ["sender", "neighbor", "stranger"];
    guests.iter().for_each(|guest| setup.add_namespace(guest));
    bridges::create_bridge(&setup, "first", 8, &guests[..2]);
    bridges::create_bridge(&setup, "second", 9, &guests[2..]);
    let [sender, neighbor, stranger] = guests.map(|guest| {
        let open_raw = || socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::ICMP));
        UdpSocket::from(setup.netns(guest).run(open_raw).unwrap().unwrap())
    });
    // For conntrack, an echo reply without a request is invalid.
    let (reply, request) = ([0, 0, 0xff, 0xff, 0, 0, 0, 0], [8, 0, 0xf7, 0xff, 0, 0, 0, 0]);
    let reaches = |message: [u8; 8], receiver: &UdpSocket, [to, _]: Addresses| {
        sender.send_to(&message, (to, 0)).unwrap();
        receiver.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        receiver.recv(&mut [0; 64]).is_ok()
    };
    wait_until("the bridge forwards", || reaches(reply, &neighbor, address(8, 3)));
    setup.check(&[
        probe("stranger", gateway(9), PORT).reaches("host", Address(address(9, 2))),
        probe("sender", OUTSIDE, PORT).expect_blocked(),
    ]);
    assert!(!reaches(reply, &stranger, address(9, 2)));
    // With `br_netfilter`, the bridged echo request creates a conntrack entry, which the routed
    // request then matches.
    for next_hop in [address(8, 3), gateway(8)] {
        setup.run("sender", &format!("ip route replace default via {}", next_hop[0]));
        assert!(!reaches(request, &stranger, address(9, 2)), "via {}", next_hop[0]);
    }
    setup.nft(&setup.run("host", "echo flush ruleset; nft list ruleset"));
}

#[test]
fn the_forward_other_setting_lets_the_host_route_unrelated_traffic() {
    let mut setup = prepare_router(Plan::pair("").host("[outside]\nforward_other = true"));
    setup.launch();
    check_router(&mut setup);
    detach(&mut setup);
    assert_eq!(setup.forwarding_flags(), [false, false]);
}

#[test]
fn a_host_that_already_routes_keeps_routing() {
    let mut setup = prepare_router(Plan::pair(""));
    setup.set_forwarding("host", true);
    setup.launch();
    check_router(&mut setup);
    detach(&mut setup);
    assert_eq!(setup.forwarding_flags(), [true, true]);
    setup.check(&transit_probes());
}

#[test]
fn ipv6_forwarding_is_enabled_only_for_a_network_with_ipv6() {
    let mut setup = HostSetup::start(Plan::new());
    setup.add_network("web", "a", &address(1, 2)[..1]);
    setup.publish("a", None, 8080);
    setup.check(&[egress("a").with_family(V4)]);
    assert_eq!(setup.forwarding_flags(), [true, false]);

    setup.add_network("both", "b", &address(2, 2));
    setup.check(&[egress("b")]);
    assert_eq!(setup.forwarding_flags(), [true, true]);
}

/// Creates a host with links to two external machines, between which it could route. heddle is not
/// started.
fn prepare_router(plan: Plan) -> HostSetup {
    let mut setup = HostSetup::prepare(plan);
    setup.add_namespace("inner");
    setup.add_veth("lan", "inner", DEVICE);
    setup.add_addresses("host", "lan", link_ips(2, 1));
    setup.add_addresses("inner", DEVICE, INNER_IPS);
    setup.add_default_routes("inner", link_ips(2, 1));
    setup.check(&[
        probe("host", OUTSIDE, PORT).reaches("outside", Address(HOST)),
        probe("host", INNER_IPS, PORT).reaches("inner", Address(link_ips(2, 1))),
    ]);
    setup
}

/// The host routes between its links without NAT, but not into heddle's networks.
fn check_router(setup: &mut HostSetup) {
    let [inward, outward] = transit_probes();
    let direct_probe = probe("outside", address(1, 2), PORT).expect_blocked();
    setup.check(&[egress("a"), inward, outward, direct_probe]);
    assert_eq!(has_tables(setup, [NAT_TABLE, GUARD_TABLE]), [true, false]);
}

/// Probes in both directions between `outside` and `inner`, which succeed only if the host routes
/// between its links.
fn transit_probes() -> [Probe; 2] {
    [
        probe("outside", INNER_IPS, PORT).reaches("inner", Address(OUTSIDE)),
        probe("inner", OUTSIDE, PORT).reaches("outside", Address(INNER_IPS)),
    ]
}

/// Runs `heddle stop --detach`, and waits until the process has ended.
fn detach(setup: &mut HostSetup) {
    setup.testbed.run("stop --detach");
    eventually("heddle exits", || setup.testbed.switch().check().err());
}

fn has_tables<const N: usize>(setup: &HostSetup, names: [&str; N]) -> [bool; N] {
    let tables = setup.run("host", "nft list tables");
    names.map(|name| tables.contains(&format!("table inet {name}\n")))
}

/// A snapshot of all host settings that heddle changes. It omits the route flag `linkdown`, which
/// lags behind the carrier.
fn host_settings(setup: &HostSetup) -> Vec<String> {
    let script = "cd /proc/sys/net
        grep . ipv4/ip_forward ipv4/conf/*/forwarding ipv4/conf/*/route_localnet
        grep . ipv6/conf/*/forwarding ipv6/conf/*/accept_ra
        nft list ruleset
        ip -oneline address
        ip rule; ip -6 rule
        ip route show table all | sed 's/ linkdown//' | sort";
    setup.run("host", script).lines().map(str::to_owned).collect()
}

const INNER_IPS: Addresses = link_ips(2, 2);

const NAT_TABLE: &str = "heddle-out";
const GUARD_TABLE: &str = "heddle-out-guard";
const ACCEPT_RA: &str = "/proc/sys/net/ipv6/conf/wan/accept_ra";

/// The NAT rules that a container engine adds for its bridge. They rely on forwarding being enabled
/// already.
const FOREIGN_NAT: &str = r#"table inet foreign {
    chain postrouting {
        type nat hook postrouting priority srcnat
        ip saddr 10.200.9.0/24 oifname != "foreign" masquerade
        ip6 saddr fd00:200:9::/64 oifname != "foreign" masquerade
    }
}"#;
