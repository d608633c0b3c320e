//! heddle enables IP forwarding for its own traffic only, and restores the host's settings.
//!
//! The host has a second link to `inner`, whose default routes lead to the host as those of `outside` do.

use tests::{DEVICE, End, Family, PATIENCE, Plan, eventually};

use super::bridges;
use super::probe::Source::Address;
use super::probe::{Probe, probe};
use super::site::{Addresses, HOST, OUTSIDE, PORT, Site, address, on_link};

#[test]
fn the_host_does_not_become_a_router_and_detaching_restores_it() {
    let mut site = prepare(Plan::pair(""));
    site.run("host", &format!("echo 1 >{ACCEPT_RA}"));
    let before = configuration(&site);
    site.launch();
    site.publish("a", None, 8080);
    let published = probe("outside", HOST, 8080).reaches("a", Address(OUTSIDE));
    let [inward, outward] = transit().map(Probe::is_blocked);
    let direct = probe("outside", address(1, 2), PORT).is_blocked();
    let running = [egress(), published, inward, outward, direct];
    site.check(&running);
    assert_eq!(site.forwarding(), [true, true]);
    assert_eq!(site.run("host", &format!("cat {ACCEPT_RA}")), "2\n");

    site.nft("flush ruleset");
    eventually("the tables are restored", PATIENCE, || {
        (has_table(&site, TABLE) && has_table(&site, GUARD)).then_some(())
    });
    site.check(&running);

    site.world.end(End::Killed);
    site.check(&[inward, outward]);

    // The next process finds forwarding enabled, and has to know that it was not before.
    site.launch();
    site.check(&running);
    detach(&mut site);
    assert_eq!(configuration(&site), before);
}

#[test]
fn a_bridge_of_another_program_works_beside_heddle_and_after_it() {
    let mut site = prepare(Plan::pair(""));
    site.launch();
    site.check(&[egress()]);
    site.add_namespace("guest");
    bridges::add(&site, "foreign", 9, &["guest"]);
    site.nft(FOREIGN_NAT);
    let [inward, outward] = transit().map(Probe::is_blocked);
    let guest = probe("guest", OUTSIDE, PORT).reaches("outside", Address(HOST));
    site.check(&[egress(), guest, inward, outward]);

    detach(&mut site);
    assert_eq!(site.forwarding(), [true, true]);
    assert!(has_table(&site, GUARD) && has_table(&site, "foreign") && !has_table(&site, TABLE));
    site.check(&[guest, inward, outward]);
}

#[test]
fn forward_other_lets_the_host_route() {
    let mut site = prepare(Plan::pair("").host("[outside]\nforward_other = true"));
    site.launch();
    check_router(&mut site);
    detach(&mut site);
    assert_eq!(site.forwarding(), [false, false]);
}

#[test]
fn a_host_that_was_a_router_stays_one() {
    let mut site = prepare(Plan::pair(""));
    site.set_forwarding("host", true);
    site.launch();
    check_router(&mut site);
    detach(&mut site);
    assert_eq!(site.forwarding(), [true, true]);
    site.check(&transit());
}

#[test]
fn ipv6_forwarding_is_enabled_only_for_a_network_with_ipv6() {
    let mut site = Site::start(Plan::new());
    site.add_network("web", "a", &address(1, 2)[..1]);
    site.publish("a", None, 8080);
    site.check(&[egress().over(Family::V4)]);
    assert_eq!(site.forwarding(), [true, false]);

    site.add_network("both", "b", &address(2, 2));
    site.check(&[probe("b", OUTSIDE, PORT).reaches("outside", Address(HOST))]);
    assert_eq!(site.forwarding(), [true, true]);
}

/// A site whose host reaches both of its neighbours. heddle is not started.
fn prepare(plan: Plan) -> Site {
    let mut site = Site::prepare(plan);
    site.add_namespace("inner");
    site.add_veth("lan", "inner", DEVICE);
    site.assign("host", "lan", on_link(2, 1));
    site.assign("inner", DEVICE, INNER);
    site.add_default_routes("inner", on_link(2, 1));
    site.check(&[
        probe("host", OUTSIDE, PORT).reaches("outside", Address(HOST)),
        probe("host", INNER, PORT).reaches("inner", Address(on_link(2, 1))),
    ]);
    site
}

/// The host routes between its links without NAT, but not into heddle's networks.
fn check_router(site: &mut Site) {
    let [inward, outward] = transit();
    site.check(&[egress(), inward, outward, probe("outside", address(1, 2), PORT).is_blocked()]);
    assert!(has_table(site, TABLE) && !has_table(site, GUARD));
}

fn egress() -> Probe {
    probe("a", OUTSIDE, PORT).reaches("outside", Address(HOST))
}

/// Traffic between the two neighbours, as a router forwards it.
fn transit() -> [Probe; 2] {
    [
        probe("outside", INNER, PORT).reaches("inner", Address(OUTSIDE)),
        probe("inner", OUTSIDE, PORT).reaches("outside", Address(INNER)),
    ]
}

/// Runs `heddle stop --detach`, and waits until the process has ended.
fn detach(site: &mut Site) {
    site.world.call(&["stop", "--detach"]).unwrap();
    eventually("heddle ends", PATIENCE, || site.world.switch().check().err());
}

fn has_table(site: &Site, name: &str) -> bool {
    site.run("host", "nft list tables").lines().any(|line| line == format!("table inet {name}"))
}

/// Everything on the host that heddle changes. The flag `linkdown` follows the carrier with a delay.
fn configuration(site: &Site) -> Vec<String> {
    let script = "cd /proc/sys/net
        grep . ipv4/ip_forward ipv4/conf/*/forwarding ipv4/conf/*/route_localnet
        grep . ipv6/conf/*/forwarding ipv6/conf/*/accept_ra
        nft list ruleset
        ip -oneline address
        ip rule; ip -6 rule
        ip route show table all | sed 's/ linkdown//' | sort";
    site.run("host", script).lines().map(str::to_owned).collect()
}

const INNER: Addresses = on_link(2, 2);

const TABLE: &str = "heddle-out";
const GUARD: &str = "heddle-out-guard";
const ACCEPT_RA: &str = "/proc/sys/net/ipv6/conf/wan/accept_ra";

/// What a container engine adds for its bridge. It relies on forwarding being enabled already.
const FOREIGN_NAT: &str = r#"table inet foreign {
    chain postrouting {
        type nat hook postrouting priority srcnat
        ip saddr 10.200.9.0/24 oifname != "foreign" masquerade
        ip6 saddr fd00:200:9::/64 oifname != "foreign" masquerade
    }
}"#;
