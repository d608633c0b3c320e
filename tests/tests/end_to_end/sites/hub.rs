//! A hub between bridged sites.

use tests::prelude::*;

use super::internet::{Internet, Line, Nat, SERVER};

const RULES: &str = "acl = [\"deny tcp from 192.168.0.0/16 to any port 81\", \"allow any\"]\n";

#[test]
fn a_hub_relays_only_with_its_key_and_applies_its_rules() {
    for is_routed in [false, true] {
        let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT, Line::NAT], is_routed);
        internet.start_star();
        internet.reload(SERVER, &internet.config(SERVER, &[1, 2], false));
        [1, 2].into_iter().for_each(|office| internet.wait_for_link(office, SERVER));
        assert!(!internet.can_connect(1, 2));
        let with_rules =
            internet.star_config(SERVER).replace("hub = true\n", &format!("hub = true\n{RULES}"));
        let [client, server] = [1, 2].map(|site| &internet.sites[site].machine);
        serve(server, 81, 2);
        let is_open =
            || client.can_connect((internet.addresses(2)[0], 81), Duration::from_millis(500));
        internet.reload(SERVER, &with_rules);
        internet.check_tcp(1, 2);
        assert!(
            !is_open() && internet.sites[SERVER].client.drops("denied") > 0,
            "routed: {is_routed}"
        );
        internet
            .reload(SERVER, &with_rules.replace("hub = true\n", "hub = true\nacl_audit = true\n"));
        wait_until("an audit denies nothing", is_open);
    }
}

#[test]
fn a_hub_without_a_lan_relays_multicast_and_loses_nothing_in_an_upgrade() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT, Line::NAT], false);
    internet.start_star();
    let file = internet.star_config(SERVER);
    internet.reload(SERVER, file.split_once("[[port]]").unwrap().0);
    internet.check_tcp(1, 2);
    let group = Ipv4Addr::new(239, 1, 2, 3);
    let receiver = internet.sites[2].machine.udp_receiver("0.0.0.0:5000", TIMEOUT);
    receiver.join_multicast_v4(&group, &Ipv4Addr::new(192, 168, 0, 3)).unwrap();
    let sender = internet.sites[1].machine.bind_udp("192.168.0.2:0");
    let is_done = std::sync::atomic::AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                sender.send_to(b"?", (group, 5000)).unwrap();
                receiver.recv(&mut [0; 9]).unwrap();
                thread::sleep(Duration::from_millis(2));
            }
        });
        internet.upgrade(SERVER);
        internet.check_tcp(2, 1);
        is_done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn floods_reach_two_peers_to_which_a_nat_has_given_one_port() {
    let shared = Line { nat: Nat::Shared, server_address: 1, ..Line::NAT };
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT, shared], false);
    internet.start_star();
    [1, 2].into_iter().for_each(|office| internet.wait_for_link(office, SERVER));
    let receivers =
        [1, 2].map(|office| internet.sites[office].machine.udp_receiver("0.0.0.0:5000", TIMEOUT));
    let sender = internet.sites[SERVER].machine.bind_udp("0.0.0.0:0");
    sender.set_broadcast(true).unwrap();
    sender.send_to(b"?", "192.168.0.255:5000").unwrap();
    assert_eq!(receivers.map(|receiver| receiver.recv(&mut [0; 9]).unwrap()), [1, 1]);
}

#[test]
fn the_rules_of_the_guide_keep_dhcp_in_its_lan() {
    let page = include_str!("../../../../docs/guide/links.md");
    let rules = page.lines().find(|line| line.starts_with("acl = [\"deny udp")).unwrap();
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], false);
    internet.start_star();
    internet.reload(1, &internet.star_config(1).replace("vni =", &format!("{rules}\nvni =")));
    internet.wait_for_link(1, SERVER);
    for (from, to, port) in [(1, SERVER, 67), (SERVER, 1, 67), (SERVER, 1, 68)] {
        let receivers = [port, 69]
            .map(|port| internet.sites[to].machine.udp_receiver(("0.0.0.0", port), TIMEOUT));
        let sender = internet.sites[from].machine.bind_udp("0.0.0.0:0");
        sender.set_broadcast(true).unwrap();
        for port in [port, 69] {
            sender.send_to(b"?", ("192.168.0.255", port)).unwrap();
        }
        receivers[1].recv(&mut [0; 9]).unwrap();
        receivers[0].set_nonblocking(true).unwrap();
        assert!(receivers[0].recv(&mut [0; 9]).is_err(), "port {port} from site {from}");
    }
}

#[test]
fn no_frame_circles_between_three_hubs_and_status_names_them() {
    let mut internet = Internet::build(&[Line::PUBLIC; 3], false);
    let config = |internet: &Internet, site: usize, is_hub| {
        let peers = Vec::from_iter((0..3).filter(|peer| *peer != site));
        let file = internet.config(site, &peers, is_hub);
        (2..=3).fold(file, |file, n| {
            file.replace(
                &format!("name = \"site-{n}\"\n"),
                &format!("name = \"site-{n}\"\naddress = \"10.{n}.0.2\"\n"),
            )
        })
    };
    let receiver =
        internet.sites[2].machine.udp_receiver("0.0.0.0:5000", Duration::from_millis(300));
    let sender = internet.sites[0].machine.bind_udp("0.0.0.0:0");
    sender.set_broadcast(true).unwrap();
    (0..3).for_each(|site| internet.start(site, &config(&internet, site, true)));
    for site in 0..3 {
        internet.wait_for_link(site, (site + 1) % 3);
        internet.wait_for_problem(site, "several hubs");
    }
    sender.send_to(b"?", "192.168.0.255:5000").unwrap();
    receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
    receiver.recv(&mut [0; 9]).unwrap();
    receiver.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    assert!(receiver.recv(&mut [0; 9]).is_err(), "a second copy");
    internet.reload(2, &config(&internet, 2, false));
    internet.wait_for_problem(2, "several hubs");
    internet.reload(1, &config(&internet, 1, false));
    wait_until("one hub is left", || (0..3).all(|site| !internet.problems(site).contains("hubs")));
}
