//! Packets for another site leave only through the link.

use tests::prelude::*;

use super::interference::{Conversations, Daemon, Interference};
use super::internet::{Internet, Line, SERVER, Site};

const OFFICE: usize = 1;
const SUMMARY: &str = "\"192.168.0.0/16\", \"fd00::/16\"";

/// `subnets` replaces the summaries in the office's entry for the server.
fn start_with(subnets: &str) -> (Internet, String) {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
    let file = internet.star_config(OFFICE).replace(SUMMARY, subnets);
    internet.sites[OFFICE].host.sh("ip route add 10.1.0.2 via 10.2.0.1");
    internet.start(SERVER, &internet.star_config(SERVER));
    internet.start(OFFICE, &file);
    internet.wait_for_link(OFFICE, SERVER);
    (internet, file)
}

fn underlay_device(site: &Site) -> String {
    let status = site.client.show("status");
    status["underlay"].as_str().unwrap_or_default().split(" on ").last().unwrap().to_owned()
}

/// Whether the kernel takes a datagram for `destination`.
fn can_send(namespace: &Container, destination: &str) -> bool {
    let destination: SocketAddr = destination.parse().unwrap();
    let socket = namespace.bind_udp(if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" });
    socket.send_to(b"confidential", destination).is_ok()
}

#[track_caller]
fn assert_cleaned_up(site: &Site) {
    let left = site.host.sh("ip route; ip -6 route; nft list tables");
    assert!(!left.contains("metric 40") && !left.contains("heddle-sites"), "{left}");
    for file in ["isolated-by-name", "unreachable-routes"] {
        assert!(!site.directory.join("state").join(file).exists(), "{file}");
    }
}

#[test]
fn a_default_route_into_the_link_leaves_the_underlay_on_the_uplink() {
    let (mut internet, file) = start_with(SUMMARY);
    let office = &internet.sites[OFFICE];
    office.host.sh(&office.route_all_into_link());
    office.client.run("reload");
    assert_eq!(underlay_device(office), "eth0");
    // A new process has no previous choice, and the uplink has no default route.
    internet.start(OFFICE, &file);
    let office = &internet.sites[OFFICE];
    assert_eq!(underlay_device(office), "eth0");
    internet.check_tcp(OFFICE, SERVER);
    assert_contains(&office.host.exec("ip route show default"), "dev sites");

    // The underlay follows a default route that the link's route hides.
    office.host.sh("ip link add eth2 up type veth peer name eth3; ip link set eth3 up
        ip address add 10.67.0.2/24 dev eth2; ip route add default via 10.67.0.1 metric 67");
    wait_for_eq("the underlay's device", &"eth2".to_owned(), || underlay_device(office));
    internet.assert_no_cleartext();
}

#[test]
fn two_halves_of_all_addresses_leave_only_the_tunnel_and_the_attached_subnets() {
    let (mut internet, file) = start_with("\"0.0.0.0/1\", \"128.0.0.0/1\", \"::/1\", \"8000::/1\"");
    // `status` names a subnet of which the peer offers no part.
    let offered = "\"fd00:1::/64\", \"2001:db8:77::/64\"";
    internet.reload(SERVER, &internet.star_config(SERVER).replace("\"fd00:1::/64\"", offered));
    let conversations = Conversations::open(&internet, OFFICE, SERVER);
    let check = |office: &Site| {
        conversations.send();
        for destination in ["198.18.2.1:7", "[2001:db8:f:2::1]:7"] {
            can_send(&office.host, destination);
        }
        // The route for the tunnel carries nothing else.
        assert!(!can_send(&office.host, "10.1.0.2:7"));
        office.gateways.into_iter().for_each(|router| office.host.wait_for_ping(router));
    };
    check(&internet.sites[OFFICE]);
    wait_for_eq("the problems", &"[]".to_owned(), || internet.problems(OFFICE));
    internet.sites[OFFICE].boot();
    check(&internet.sites[OFFICE]);
    internet.sites[OFFICE].host.sh("ip route add 10.1.0.2 via 10.2.0.1");
    internet.start(OFFICE, &file);
    conversations.wait_for_echoes();
    assert_eq!(underlay_device(&internet.sites[OFFICE]), "eth0");
    check(&internet.sites[OFFICE]);
    internet.assert_no_cleartext();
}

#[test]
fn the_filter_and_the_routes_each_suffice_after_a_boot() {
    let (mut internet, _) = start_with(SUMMARY);
    for interference in [Interference::FlushedRoutes, Interference::FlushedTables] {
        internet.interfere(OFFICE, Daemon::AfterBoot, interference);
    }
}

#[test]
fn the_routes_outlast_networkd_without_the_filter() {
    let (mut internet, _) = start_with(SUMMARY);
    let office = &mut internet.sites[OFFICE];
    office.heddle = None;
    office
        .host
        .sh("nft flush ruleset; ip route flush proto static; ip -6 route flush proto static");
    for destination in ["192.168.1.3:7", "[fd00:1::3]:7"] {
        assert!(!can_send(&office.host, destination));
    }
}

#[test]
fn status_names_a_route_that_the_filter_closes_and_local_networks_stay_open() {
    let (internet, file) = start_with(SUMMARY);
    let network =
        "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"192.168.67.0/24\"]\n";
    internet.reload(OFFICE, &(file + network));
    let Site { host, .. } = &internet.sites[OFFICE];
    host.sh("ip route add 192.168.1.0/25 via 10.2.0.1
        ip link add lan up type veth peer name wire; ip link set wire up
        ip address add 192.168.68.1/24 dev lan");
    assert!(!can_send(host, "192.168.1.3:7"));
    for destination in ["192.168.67.9:7", "192.168.68.9:7"] {
        wait_until(destination, || can_send(host, destination));
    }
    let problems = internet.problems(OFFICE);
    assert_contains(&problems, "another route to a peer's 192.168.1.0/25, through eth0");
    assert!(!problems.contains("192.168.6"), "{problems}");
    // An administrator can save the ruleset, and load it again.
    host.sh("nft list table inet $(nft list tables | grep -o 'heddle-sites.*') | nft --check -f -");
}

#[test]
fn a_linux_bridge_still_forwards_frames_for_a_peers_subnets() {
    let (mut internet, _) = start_with(SUMMARY);
    let guests = ["g1", "g2"].map(|name| internet.add_namespace(name));
    let host = &internet.sites[OFFICE].host;
    host.sh("ip link add guests up type bridge
        [ ! -d /proc/sys/net/bridge ] || sysctl -qw net.bridge.bridge-nf-call-iptables=1");
    for (last, guest) in (1..).zip(&guests) {
        super::internet::cable(host, guest.name(), guest, "eth0");
        host.exec(&format!("ip link set {} master guests", guest.name()));
        guest.exec(&format!("ip address add 192.168.67.{last}/24 dev eth0"));
    }
    guests[0].wait_for_ping(ip("192.168.67.2"));
    internet.sites[OFFICE].boot();
    guests[0].wait_for_ping(ip("192.168.67.2"));
}

#[test]
fn a_peers_subnets_stay_closed_without_a_link_until_the_peer_is_removed() {
    let (mut internet, file) = start_with(SUMMARY);
    let (without_port, _) = file.split_once("[[port]]").unwrap();
    internet.reload(OFFICE, without_port);
    assert!(!can_send(&internet.sites[OFFICE].host, "192.168.1.3:7"));
    internet.reload(OFFICE, "[underlay]\n");
    assert_cleaned_up(&internet.sites[OFFICE]);

    // The file loses its peer and its underlay while heddle is down.
    internet.reload(OFFICE, &file);
    internet.start(OFFICE, "");
    assert_cleaned_up(&internet.sites[OFFICE]);
}

#[test]
fn stop_with_detach_removes_the_filter_and_the_routes() {
    let (mut internet, _) = start_with(SUMMARY);
    internet.sites[OFFICE].heddle = None;
    for site in &internet.sites {
        assert!(site.tables().iter().any(|table| table.contains("heddle-sites")));
        let file = site.directory.join("host.toml");
        site.host.stdout(site.client.command("stop --detach --config").arg(file));
        assert_cleaned_up(site);
    }
}
