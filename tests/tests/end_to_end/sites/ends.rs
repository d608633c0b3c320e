//! Links whose two ends differ, and what `status` says about sites.

use tests::prelude::*;

use super::internet::{Internet, Line, SERVER};

pub(super) const OFFICE: usize = 1;

pub(super) fn start() -> Internet {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
    internet.start_star();
    internet.wait_for_link(OFFICE, SERVER);
    internet
}

/// What `status` reports about peers and their keys.
pub(super) fn link_problems(internet: &Internet, site: usize) -> String {
    let status = internet.sites[site].client.show("status");
    let problems = status["problems"].as_array().unwrap().iter();
    let problems = problems.filter(|it| it["check"] == "peer" || it["check"] == "keys");
    problems.map(Value::to_string).collect()
}

#[track_caller]
pub(super) fn wait_until_agreed(internet: &Internet) {
    wait_within("no site has a problem", CONVERGENCE_TIMEOUT, || {
        (0..internet.sites.len()).all(|site| link_problems(internet, site).is_empty())
    });
}

fn state(internet: &Internet, site: usize, peer: &str) -> Value {
    let status = internet.sites[site].client.show("status");
    let mut sites = status["sites"].as_array().unwrap().iter();
    sites.find(|row| row["name"] == peer).unwrap()["state"].clone()
}

#[test]
fn different_vxlan_ports_do_not_matter_inside_esp() {
    let over_ipv6 = Line { server_address: 2, ..Line::PUBLIC };
    for (line, is_routed) in [(Line::NAT, true), (over_ipv6, false)] {
        let mut internet = Internet::build(&[Line::PUBLIC, line], is_routed);
        let file = internet.star_config(SERVER);
        internet.start(SERVER, &file.replace("[underlay]\n", "[underlay]\nvxlan_port = 4790\n"));
        internet.start(OFFICE, &internet.star_config(OFFICE));
        internet.check_tcp(OFFICE, SERVER);
        internet.check_tcp(SERVER, OFFICE);
        wait_until_agreed(&internet);
        internet.sites.iter().for_each(|site| site.client.assert_no_drops(&["not_tunneled"]));
        internet.assert_no_cleartext();
    }
}

/// Only the office can start a key exchange, so the server's changes take another way.
#[test]
fn both_ends_name_a_subnet_that_only_one_lists() {
    let mut internet = start();
    wait_until_agreed(&internet);
    let (lan, lans) = ("\"192.168.2.0/24\"", "\"192.168.2.0/24\", \"172.16.7.0/24\"");
    let with_subnet = |site| internet.star_config(site).replace(lan, lans);
    internet.reload(OFFICE, &with_subnet(OFFICE));
    internet.wait_for_problem(OFFICE, "this host offers 172.16.7.0/24, but site-1 does not route");
    internet.wait_for_problem(SERVER, "site-2 offers 172.16.7.0/24, but this host does not route");
    internet.reload(SERVER, &with_subnet(SERVER));
    wait_until_agreed(&internet);
    internet.reload(OFFICE, &internet.star_config(OFFICE));
    internet.wait_for_problem(OFFICE, "site-1 routes 172.16.7.0/24 to this host, which does not");
    let unserved = "this host routes 172.16.7.0/24 to site-2, which does not";
    internet.wait_for_problem(SERVER, unserved);
    internet.upgrade(SERVER);
    assert_contains(&link_problems(&internet, SERVER), unserved);
}

#[test]
fn both_ends_name_a_different_vni() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
    internet.start(SERVER, &internet.star_config(SERVER));
    internet.start(OFFICE, &internet.star_config(OFFICE).replace("vni = 5000", "vni = 5001"));
    internet.wait_for_problem(SERVER, "only site-2 shares a network with VNI 5001");
    internet.wait_for_problem(OFFICE, "only site-1 shares a network with VNI 5000");
}

#[test]
fn both_ends_name_a_changed_fingerprint() {
    for (changed, other) in [(OFFICE, SERVER), (SERVER, OFFICE)] {
        let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
        fs::remove_file(internet.sites[changed].directory.join("state/identity.pem")).unwrap();
        internet.start_star();
        let keys = internet.sites[changed].client.show("keys");
        internet.wait_for_problem(other, keys["fingerprint"].as_str().unwrap());
        internet.wait_for_problem(changed, "fingerprint");
        assert_ne!(state(&internet, OFFICE, "site-1"), "up");
    }
}

/// The hub floods while one of its offices has never connected.
#[test]
fn status_lists_the_sites_and_a_healthy_link_counts_no_drops() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT, Line::NAT], true);
    internet.start(OFFICE, &internet.star_config(OFFICE));
    assert_eq!(state(&internet, OFFICE, "site-1"), "no_keys");
    internet.start(SERVER, &internet.star_config(SERVER));
    wait_within("the link is up", CONVERGENCE_TIMEOUT, || {
        state(&internet, OFFICE, "site-1") == "up" && state(&internet, SERVER, "site-2") == "up"
    });
    assert_eq!(state(&internet, SERVER, "site-3"), "waiting");
    let text = internet.sites[SERVER].client.run("status");
    let mut rows = text.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    assert!(rows.any(|row| row.starts_with(&["site-2", "up", "198.18.2.2"])), "{text}");
    for (from, to) in [(SERVER, OFFICE), (OFFICE, SERVER)] {
        let host = &internet.sites[from].host;
        let socket = host.bind_udp("[::]:0");
        let group = "ff02::1".parse().unwrap();
        let index = host.link("sites").unwrap().index;
        socket.send_to(b"flood", std::net::SocketAddrV6::new(group, 9, 0, index)).unwrap();
        internet.check_tcp(from, to);
    }
    for site in [SERVER, OFFICE] {
        let mut drops = internet.sites[site].client.drop_counts();
        drops.retain(|_, count| *count > 0);
        assert!(drops.is_empty(), "site {site}: {drops:?}");
    }
    internet.sites[OFFICE].heddle = None;
    wait_within("the office is down", CONVERGENCE_TIMEOUT, || {
        !internet.can_connect(SERVER, OFFICE) && state(&internet, SERVER, "site-2") == "down"
    });
}
