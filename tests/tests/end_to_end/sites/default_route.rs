//! An office reaches the internet through the server.

use tests::prelude::*;

use super::internet::{Internet, Line, SERVER, cable};

const OFFICE: usize = 1;
const DEFAULT_ROUTES: &str = "\"0.0.0.0/0\", \"::/0\"";
const WEB: [&str; 2] = ["198.51.100.2", "2001:db8:ee::2"];

/// Adds a web server to the internet. Only the server's line may carry cleartext from then on.
fn add_web_server(internet: &Internet) -> Container {
    let web = internet.add_namespace("web");
    cable(&internet.core, "web", &web, "eth0");
    internet.core.sh(
        "ip address add 198.51.100.1/24 dev web; ip address add 2001:db8:ee::1/64 dev web nodad
        nft insert rule inet watch packets iifname '{ w1, web }' accept
        nft insert rule inet watch packets iifname w2 ip daddr 198.51.100.2 counter name clear
        nft insert rule inet watch packets iifname w2 ip6 daddr 2001:db8:ee::2 counter name clear",
    );
    web.sh(
        "ip address add 198.51.100.2/24 dev eth0; ip address add 2001:db8:ee::2/64 dev eth0 nodad
        ip route add default via 198.51.100.1; ip route add default via 2001:db8:ee::1",
    );
    serve(&web, 80, 9);
    web
}

fn office_config(internet: &Internet) -> String {
    internet.star_config(OFFICE).replace("\"192.168.0.0/16\", \"fd00::/16\"", DEFAULT_ROUTES)
}

fn exit_config(internet: &Internet) -> String {
    let own = "\"192.168.1.0/24\"";
    internet.star_config(SERVER).replace(own, &format!("{own}, {DEFAULT_ROUTES}"))
}

#[test]
fn only_the_tunnel_and_the_lan_stay_outside() {
    for server_address in [0, 2] {
        let mut internet =
            Internet::build(&[Line::PUBLIC, Line { server_address, ..Line::NAT }], true);
        let _web = add_web_server(&internet);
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
        internet.start(SERVER, &internet.star_config(SERVER));
        internet.start(OFFICE, &office_config(&internet));
        internet.wait_for_link(OFFICE, SERVER);
        check_closed(&internet);
        internet.reload(SERVER, &exit_config(&internet));
        check_open(&internet);
        let problems = internet.problems(OFFICE);
        assert!(!problems.contains("route"), "{problems}");

        internet.sites[OFFICE].heddle = None;
        check_closed(&internet);
        internet.sites[OFFICE].host.sh("ip link delete sites");
        check_closed(&internet);
        internet.start(OFFICE, &office_config(&internet));
        check_open(&internet);
        internet.assert_no_cleartext();
        internet.reload(OFFICE, "");
        assert!(!internet.sites[OFFICE].host.sh("ip route; ip -6 route").contains("metric 40"));
    }
}

#[test]
fn an_exit_passes_only_forwarded_ports_and_the_tunnel_follows_a_new_router() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
    let web = add_web_server(&internet);
    internet.start(SERVER, &exit_config(&internet));
    internet.start(OFFICE, &office_config(&internet));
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

    office.router.sh("ip address add 10.2.0.254/24 dev lan");
    office.host.sh("ip route replace default via 10.2.0.254");
    wait_until("the tunnel's route follows", || {
        office.host.sh("ip route show 10.1.0.2").contains("via 10.2.0.254")
    });
    assert_eq!(greeting(), (OFFICE, ip(WEB[0])));
    internet.assert_no_cleartext();
}
