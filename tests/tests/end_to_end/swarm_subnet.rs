//! A subnet that a swarm chose, whose addresses the site's machines have too. The tests need no
//! engine: they mark the network themselves.

use tests::prelude::*;

const HOST: &str = "192.0.2.11";
/// Machines of the site with the addresses of the network's gateway, of its endpoint, of nothing in
/// it, and outside its subnet.
const SITE: [&str; 4] = ["10.0.1.1", "10.0.1.5", "10.0.1.200", "198.51.100.7"];

const NETWORK_TOML: &str = r#"
[[network]]
name = "web"
driver = "overlay"
subnets = ["10.0.1.0/24"]
swarm_subnet = true
"#;

/// Starts a web server on port 80 whose page has `name` and the client's address.
fn server_script(name: &str) -> String {
    format!(
        r##"sh -ec 'mkdir -p /tmp/{name}/cgi-bin; cd /tmp/{name}/cgi-bin
        printf "#!/bin/sh\necho\necho {name} \$REMOTE_ADDR\n" > index.cgi; chmod +x index.cgi
        busybox httpd -p 0.0.0.0:80 -h /tmp/{name}'"##
    )
}

/// Fetches a page from the host itself, or from one of its namespaces.
fn curl(netns: &str, arguments: &str) -> String {
    let enter = if netns.is_empty() { String::new() } else { format!("ip netns exec {netns}") };
    format!("{enter} curl -fsSg --max-time 3 {arguments}")
}

#[test]
fn the_host_keeps_its_routes_to_the_site_and_still_serves_the_network() {
    let testbed = Testbed::<Lan<2>>::lan();
    let [host, site] = &testbed.hosts;
    for address in SITE {
        site.run(&format!("ip address add {address}/32 dev lo"));
    }
    host.run("ip route replace default via 192.0.2.12 && sysctl -w net.ipv4.conf.all.rp_filter=1");
    host.run(&format!("heddle setup && cat >> /etc/heddle/heddle.toml <<'END'{NETWORK_TOML}END"));
    // Docker sets this policy.
    host.run("iptables --policy FORWARD DROP");
    host.start_heddle();
    host.run("ip netns add task && heddle endpoint create task --network web --netns task --address 10.0.1.5");
    host.run(
        "heddle service create front --network web --vip 10.0.1.2 --port 8080:80 --backend task",
    );
    host.run(&format!("ip netns exec task {}", server_script("task")));
    host.run(&server_script("host"));
    site.run(&server_script("site"));

    let check_network = || {
        assert_eq!(host.retry(&curl("task", "198.51.100.7")), format!("site {HOST}"));
        for address in [HOST, "10.0.1.1"] {
            assert_eq!(host.run(&curl("task", address)), "host 10.0.1.5");
            assert_contains(&host.run(&curl("task", &format!("{address}:8080"))), "task 10.0.1.");
        }
        // The proxy serves ::1.
        for address in [HOST, "127.0.0.1", "[::1]"] {
            assert_contains(&host.run(&curl("", &format!("{address}:8080"))), "task ");
        }
        let from_outside = curl("", &format!("--interface 198.51.100.7 {HOST}:8080"));
        assert_eq!(site.run(&from_outside), "task 198.51.100.7");
    };
    let check_site = || {
        for address in SITE {
            assert_eq!(host.retry(&curl("", address)), format!("site {HOST}"));
            let fetch = |port| site.run(&curl("", &format!("--interface {address} {HOST}:{port}")));
            assert_eq!(fetch(80), format!("host {address}"));
            assert_contains(&fetch(8080), "task ");
        }
    };
    check_network();
    check_site();
    assert_contains(&host.run("heddle doctor --all || true"), "route_swarm_subnets = true");
    host.run("(heddle doctor --all || true) | grep '^ok *firewall 10.0.1.0/24'");
    assert_contains(&host.run("heddle explain tcp task 10.0.1.1:80"), "it is for the host");

    host.run("nft 'table ip site { chain f { type filter hook forward priority 0; ip saddr 10.0.1.5 drop; }; }'");
    assert_contains(&host.error_of(&curl("task", "198.51.100.7")), "timed out");
    host.run("nft delete table ip site");

    // As wg-quick does, another program routes everything by a rule that precedes all others. It
    // also removes heddle's rule.
    host.run("ip route add default via 192.0.2.12 table 67 && ip rule add priority 900 not to 192.0.2.0/24 table 67");
    host.run("ip rule add priority 800 table main suppress_prefixlength 0");
    host.retry(
        "ip rule | grep '^799:.*fwmark 0x1000/0x1000' && ip rule | grep -c fwmark | grep -x 1",
    );
    host.run("ip rule delete priority 799");
    host.retry("ip rule | grep fwmark");
    check_network();

    let set_routing = |value: &str| {
        host.run(&format!(
            "sed -i '/^route_swarm_subnets/d; s/^swarm_setup.*/&\\n{value}/' /etc/heddle/heddle.toml && heddle reload"
        ));
    };
    set_routing("route_swarm_subnets = true");
    assert_eq!(host.retry(&curl("", "10.0.1.5")), "task 10.0.1.1");
    assert_eq!(
        host.run("ip rule | grep fwmark; ip address show br-hd-web | grep 169.254 || true"),
        ""
    );
    assert_contains(&host.run("heddle doctor || true"), "route_swarm_subnets = false");
    check_network();
    set_routing("");
    check_site();
    check_network();
}
