//! An office reaches the internet through the server.

use tests::prelude::*;

use super::features::{WEB, add_web_server};
use super::internet::{Internet, Line, SERVER};
use crate::access::internet::Internet as NameServer;

const OFFICE: usize = 1;

/// The office has the default routes, and the server lets it out. heddle is not started.
fn build(office_line: Line) -> (Internet, Container) {
    let mut internet = Internet::build(&[Line::PUBLIC, office_line], true);
    internet.sites.iter_mut().for_each(|site| site.has_default_routes = true);
    let web = add_web_server(&internet);
    (internet, web)
}

#[test]
fn only_the_tunnel_and_the_lan_stay_outside() {
    for server_address in [0, 2] {
        let (mut internet, _web) = build(Line { server_address, ..Line::NAT });
        let check_closed = |internet: &Internet| {
            let office = &internet.sites[OFFICE];
            for (client, web) in [&office.host, &office.machine].into_iter().zip(WEB) {
                assert!(!client.can_connect((ip(web), 80), Duration::from_millis(200)));
            }
            office.host.wait_for_ping(office.gateways[0]);
        };
        let check_open = |internet: &Internet| {
            internet.check_tcp(OFFICE, SERVER);
            let office = &internet.sites[OFFICE];
            for (web, exit) in WEB.into_iter().zip(["10.1.0.2", "2001:db8:1::2"]) {
                for client in [&office.host, &office.machine] {
                    let mut stream = wait_for_server(client, (ip(web), 80));
                    assert_eq!(read_banner(&mut stream), (9, ip(exit)));
                    send_verified(&stream, &stream, 64 << 10);
                }
            }
        };
        internet.sites[SERVER].has_default_routes = false;
        internet.start_star();
        internet.wait_for_link(OFFICE, SERVER);
        check_closed(&internet);
        internet.sites[SERVER].has_default_routes = true;
        internet.reload(SERVER, &internet.star_config(SERVER));
        check_open(&internet);
        let problems = internet.problems(OFFICE);
        assert!(!problems.contains("route"), "{problems}");

        internet.sites[OFFICE].heddle = None;
        check_closed(&internet);
        internet.sites[OFFICE].host.sh("ip link delete sites");
        check_closed(&internet);
        internet.start(OFFICE, &internet.star_config(OFFICE));
        check_open(&internet);
        internet.assert_no_cleartext();
        internet.reload(OFFICE, "");
        let left = internet.sites[OFFICE].host.sh("ip route; ip -6 route; ip rule; ip -6 rule");
        assert!(!left.contains("metric 40") && !left.contains("udp"), "{left}");
    }
}

#[test]
fn an_exit_passes_only_forwarded_ports_and_the_tunnel_follows_a_new_router() {
    let (mut internet, web) = build(Line::NAT);
    internet.start_star();
    internet.check_tcp(SERVER, OFFICE);
    let [server, office] = &internet.sites[..] else { unreachable!() };
    server.host.nft(
        "table ip forwarded { chain ports { type nat hook prerouting priority dstnat;
         tcp dport 8080 dnat to 192.168.2.3:80; }; }",
    );
    let greeting = || read_banner(&mut wait_for_server(&web, (ip("10.1.0.2"), 8080)));
    assert_eq!(greeting(), (OFFICE, ip(WEB[0])));
    server.router.sh("ip route add 192.168.2.0/24 via 10.1.0.2");
    assert!(!server.router.can_connect((ip("192.168.2.3"), 80), Duration::from_millis(300)));
    let explain = |client| server.client.run(&format!("explain tcp {client} 192.168.2.3:80"));
    assert_contains(&explain("10.1.0.1"), "from the internet into the link");
    assert_contains(&explain("192.168.1.3"), "result: forwarded to site-2");

    office.router.sh("ip address add 10.2.0.254/24 dev lan");
    office.host.sh("ip route replace default via 10.2.0.254");
    wait_until("the tunnel's route follows", || {
        office.host.sh("ip route show 10.1.0.2").contains("via 10.2.0.254")
    });
    assert_eq!(greeting(), (OFFICE, ip(WEB[0])));
    internet.assert_no_cleartext();
}

#[test]
fn dhcp_renewals_and_the_lookup_of_the_exit_stay_outside() {
    let (mut internet, web) = build(Line::NAT);
    // The name server's `example.org` is the exit.
    internet.core.sh("ip route add 203.0.113.1 via 198.18.1.2
        nft insert rule inet watch packets udp sport . udp dport '{ 512-1023 . 53, 68 . 67 }' accept");
    internet.sites[SERVER].router.sh("ip route add 203.0.113.1 via 10.1.0.2");
    internet.sites[SERVER].host.sh("ip address add 203.0.113.1/32 dev eth0");
    NameServer::default().serve_dns(&web, ip(WEB[0]));
    serve_udp(web.bind_udp((WEB[0], 67)), |_, client| Some(client.ip().to_string().into_bytes()));
    let office = &mut internet.sites[OFFICE];
    let resolv_conf = office.directory.join("resolv.conf");
    fs::write(&resolv_conf, format!("nameserver {}\n", WEB[0])).unwrap();
    let commands = format!(
        "mount --bind {} /etc/resolv.conf; exec {} \"$@\"",
        resolv_conf.display(),
        heddle().display()
    );
    office.program = write_script(
        &office.directory.join("heddle"),
        &format!("exec unshare --mount sh -ec '{commands}' - \"$@\""),
    );
    internet.start(SERVER, &internet.star_config(SERVER));
    internet.start(OFFICE, &internet.star_config(OFFICE).replace("10.1.0.2", "example.org"));
    internet.check_tcp(OFFICE, SERVER);

    let seen_source = |port| {
        let socket = internet.sites[OFFICE].host.udp_receiver(("0.0.0.0", port), TIMEOUT);
        socket.send_to(b"?", (WEB[0], 67)).unwrap();
        let mut reply = [0; 64];
        let len = socket.recv(&mut reply).unwrap();
        String::from_utf8_lossy(&reply[..len]).into_owned()
    };
    assert_eq!([68, 69].map(seen_source), ["198.18.2.2", "10.1.0.2"]);
    internet.assert_no_cleartext();
}
