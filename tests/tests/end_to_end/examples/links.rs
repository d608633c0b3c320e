//! Runs the commands and the changes of `docs/guide/links.md`.

use super::*;

const SERVER: usize = 0;
/// A machine in the first office's LAN.
const DESKTOP: usize = 3;
/// An address of the hosts' router, which stands in for the internet.
const INTERNET: &str = "203.0.113.1";

const FIREWALLD: Firewall = Firewall {
    program: "firewall-cmd",
    start: "mkdir -p /run/dbus && dbus-daemon --system && \
            setsid --fork firewalld --nofork --nopid < /dev/null > /var/log/firewall 2>&1 && \
            until firewall-cmd --state; do sleep 0.3; done",
};
const UFW: Firewall =
    Firewall { program: "ufw", start: ": > /etc/ufw/sysctl.conf && ufw --force enable" };

/// A firewall with its default rules.
#[derive(Clone, Copy)]
struct Firewall {
    program: &'static str,
    start: &'static str,
}

impl Firewall {
    /// Runs the page's command that opens a port.
    fn run_command_of(self, host: &Machine, port: &str) {
        let page = read(LINKS_PAGE);
        let line = page.lines().find(|line| line.starts_with(self.program) && line.contains(port));
        host.run(line.unwrap());
    }
}

#[test]
fn two_routed_offices_reach_each_other_through_either_hub() {
    let testbed = route_two_lans::<5>(None);
    let [server, north, south, desktop, spare] = &testbed.hosts;
    concurrently(&[south, spare], |host| set_up(host));
    south.run("ip address add 192.168.2.2/24 dev eth0");
    assert_eq!(run_variant(&testbed.hosts, "More offices"), [2]);
    desktop.retry("busybox ping -c 1 -W 1 192.168.2.2");
    for (host, other) in [(server, "10.99.0.2"), (north, "10.99.0.1"), (south, "10.99.0.1")] {
        wait_until_drops_end(host, || host.run(&format!("busybox ping -c 1 {other}")));
        assert_healthy(host, CONFIG);
    }

    let page = read(LINKS_PAGE);
    let rules = blocks(section(&page, "More offices"), "toml").next().unwrap();
    apply_diff(
        server,
        "host-a",
        &format!("@@ host-a @@\n-hub       = true\n+hub = true\n+{rules}"),
    );
    south.retry("! busybox ping -c 1 -W 1 192.168.1.2");
    desktop.retry("busybox ping -c 1 -W 1 192.168.2.2");

    let tables = server.run(&format!("sed -n '/^\\[\\[peer/,$p' {CONFIG}"));
    let tables = tables.replace("10.99.0.1/", "10.99.0.254/");
    let tables = tables.replace("subnets = [\"192.168.0.0/24\"]", "");
    spare.run(&format!("cat >> {CONFIG} <<'END' && heddle reload\n{tables}\nEND"));
    assert_eq!(run_variant(&testbed.hosts, "A second hub"), [0; 0]);
    server.run("heddle stop");
    desktop.retry("busybox ping -c 1 -W 1 192.168.2.2");
}

#[test]
fn an_office_reaches_a_listed_guest_and_vip_and_replaces_its_key() {
    let testbed = route_two_lans::<5>(None);
    let [server, office, ..] = &testbed.hosts;
    server.run(
        "heddle network create vms --subnet 10.0.9.0/24 && \
         heddle guest create vm1 --network vms --address 10.0.9.2 && \
         heddle service create web --network vms --vip 10.0.9.100 --port 80 --backend vm1",
    );
    let _guest = start_guest(&testbed, "vm1", SERVER, 4);
    serve(testbed.netns(4), 80, 4);
    run_variant(&testbed.hosts, "Reach containers");
    testbed.hosts[DESKTOP].run("ip route add 10.0.9.0/24 via 192.168.1.2");
    let assert_reached = |address| {
        let mut stream = wait_for_server(testbed.netns(DESKTOP), (ip(address), 80));
        assert_eq!(read_banner(&mut stream), (4, ip("192.168.1.3")));
    };
    ["10.0.9.2", "10.0.9.100"].into_iter().for_each(assert_reached);

    let previous = office.run("heddle fingerprint");
    assert_eq!(run_variant(&testbed.hosts, "Replace a key"), [1]);
    let new = office.run("heddle fingerprint");
    assert_ne!(new, previous);
    server.run(&format!("sed -i 's/{previous}/{new}/' {CONFIG} && heddle reload"));
    office.retry("heddle status | grep 'Nothing needs attention'");
    assert_reached("10.0.9.2");
}

#[test]
fn a_lan_without_routes_is_reached_through_masquerading() {
    let testbed = route_two_lans::<4>(None);
    testbed.hosts[DESKTOP].run("ip route flush via 192.168.1.2");
    let page = read(LINKS_PAGE);
    testbed.hosts[1].run(blocks(section(&page, "Route two LANs"), "sh").next().unwrap());
    serve(testbed.netns(DESKTOP), 80, DESKTOP);
    let mut stream = wait_for_server(testbed.netns(SERVER), (ip("192.168.1.3"), 80));
    assert_eq!(read_banner(&mut stream), (DESKTOP, ip("192.168.1.2")));
}

#[test]
fn an_office_has_its_internet_and_a_forwarded_port_through_the_server() {
    check_forwarded_port_and_internet(&route_two_lans(None));
}

test_cases! {
    firewalld_passes_the_link_with_the_guides_commands: check_firewall(FIREWALLD),
    ufw_passes_the_link_with_the_guides_commands: check_firewall(UFW),
}

fn check_firewall(firewall: Firewall) {
    let testbed = route_two_lans(Some(firewall));
    let (desktop, server) = (testbed.netns(DESKTOP), (ip("192.168.0.2"), 5432));
    serve(testbed.netns(SERVER), server.1, SERVER);
    let is_open = |client: &Netns, to| client.can_connect(to, Duration::from_millis(300));
    assert!(!is_open(desktop, server));
    firewall.run_command_of(&testbed.hosts[SERVER], "5432");
    wait_within("the port opens", CONVERGENCE_TIMEOUT, || is_open(desktop, server));
    assert!(!is_open(testbed.router.netns(), (ip("192.0.2.11"), server.1)));
    check_forwarded_port_and_internet(&testbed);
}

fn check_forwarded_port_and_internet(testbed: &Testbed<Lan<4>>) {
    let (router, desktop) = (&testbed.router, testbed.netns(DESKTOP));
    router.sh(&format!("ip address add {INTERNET}/32 dev lo"));
    router.sh(&format!("ip route add 192.0.2.11 dev lan src {INTERNET}"));
    serve(router, 80, 9);
    serve(desktop, 80, DESKTOP);
    let forwarded = || read_banner(&mut wait_for_server(router, (ip("192.0.2.11"), 8080)));
    assert_eq!(run_variant(&testbed.hosts, "Forward a port"), [1, 1]);
    assert_eq!(forwarded(), (DESKTOP, ip("10.99.0.1")));

    testbed.hosts[SERVER].run("nft delete chain ip forwarded out");
    run_variant(&testbed.hosts, "The internet through");
    testbed.hosts[DESKTOP].run("ip route replace default via 192.168.1.2");
    let mut stream = wait_for_server(desktop, (ip(INTERNET), 80));
    assert_eq!(read_banner(&mut stream), (9, ip("192.0.2.11")));
    assert_eq!(forwarded(), (DESKTOP, ip(INTERNET)));
    for host in &testbed.hosts[..2] {
        host.retry("heddle status > /var/log/status; grep 'Nothing needs' /var/log/status");
    }
}

#[test]
fn tcp_passes_the_link_between_two_lans_encrypted() {
    let testbed = Testbed::<Lan<4>>::lan();
    testbed.add_cable([(0, "eth1"), (2, "eth1")]);
    testbed.add_cable([(1, "eth1"), (3, "eth1")]);
    let [host_a, host_b, host_c, host_d] = &testbed.hosts;
    concurrently(&testbed.hosts[..2], set_up);
    assert_eq!(run_section(&testbed.hosts, LINKS_PAGE, "Without fragments"), [2]);
    host_c.run("ip address add 198.51.100.13/24 dev eth1 && seq 100000 > /tmp/index.html");
    host_c.run("busybox httpd -h /tmp");
    host_d.run("ip address add 198.51.100.14/24 dev eth1");
    host_d.retry("curl -s -m 5 198.51.100.13 | grep -x 100000");
    for host in [host_a, host_b] {
        wait_until_drops_end(host, || host_d.run("busybox ping -c 1 198.51.100.13"));
        assert_healthy(host, CONFIG);
    }
    // The SAs have carried the whole file.
    let report: Value = host_a.run("heddle show sas --json").parse().unwrap();
    let bytes = report["sas"].as_array().unwrap().iter().map(|sa| sa["bytes"].as_u64().unwrap());
    assert!(bytes.sum::<u64>() > 588_895, "{report}");
}

/// The server's name resolves only after the start, and later to another address.
#[test]
fn full_size_packets_pass_the_link_to_an_office_behind_nat() {
    let testbed = Testbed::<Lan<4>>::lan();
    testbed.add_cable([(0, "eth1"), (2, "eth1")]);
    testbed.add_cable([(1, "eth1"), (3, "eth1")]);
    let [server, office, _, desktop] = &testbed.hosts;
    testbed.router.sh("ip address add 10.0.0.1/24 dev lan");
    for (name, value) in
        [("ip_forward", "1"), ("conf/all/send_redirects", "0"), ("conf/lan/send_redirects", "0")]
    {
        testbed.router.set_sysctl(&format!("ipv4/{name}"), value);
    }
    testbed.router.nft(
        "table ip nat { chain sources { type nat hook postrouting priority 100; \
         ip saddr 10.0.0.0/24 ip daddr 192.0.2.0/24 masquerade random; }; }",
    );
    office.run(
        "ip address flush dev eth0 && ip address add 10.0.0.2/24 dev eth0 && \
         ip route add default via 10.0.0.1 && rm -f /etc/resolv.conf /etc/hosts && \
         echo nameserver 10.0.0.1 > /etc/resolv.conf",
    );
    let resolve_to = |address: &str| {
        office
            .run(&format!("printf '%s server.example.com\\n' 2001:db8::11 {address} > /etc/hosts"))
    };
    concurrently(&testbed.hosts[..2], set_up);
    let page = read(LINKS_PAGE);
    let (start, traffic) = section(&page, "Bridge two LANs").split_once("\nFull-size").unwrap();
    assert_eq!(run_page(&testbed.hosts, start), [2]);
    office.retry("heddle status | grep 'server.example.com. does not resolve'");
    resolve_to("192.0.2.11");
    assert_eq!(run_page(&testbed.hosts, traffic), [3]);
    for host in [server, office] {
        wait_until_drops_end(host, || desktop.run("busybox ping -c 1 -s 1472 198.51.100.13"));
        assert_healthy(host, CONFIG);
        assert!(!host.run("heddle show drops").contains("mtu_exceeded"));
    }

    server.run("ip address flush dev eth0 && ip address add 192.0.2.21/24 dev eth0");
    resolve_to("192.0.2.21");
    desktop.retry("busybox ping -c 1 -W 1 -s 1472 198.51.100.13");
}

/// Builds the page's usual case, from which its variants start.
fn route_two_lans<const N: usize>(firewall: Option<Firewall>) -> Testbed<Lan<N>> {
    let testbed = Testbed::<Lan<N>>::lan();
    let names = "192.0.2.11 server.example.com\\n192.0.2.15 spare.example.com\\n";
    for host in &testbed.hosts {
        host.run(&format!("rm -f /etc/hosts && printf '{names}' > /etc/hosts"));
    }
    for (host, address) in [(SERVER, "0.2"), (1, "1.2"), (DESKTOP, "1.3")] {
        testbed.hosts[host].run(&format!("ip address add 192.168.{address}/24 dev eth0"));
    }
    if let Some(firewall) = firewall {
        concurrently(&testbed.hosts[..2], |host| host.run(firewall.start));
        firewall.run_command_of(&testbed.hosts[SERVER], "7947");
    }
    concurrently(&testbed.hosts[..2], set_up);
    assert_eq!(run_section(&testbed.hosts, LINKS_PAGE, "Route two LANs"), [4, 3]);
    testbed
}

/// Runs a section's commands, and then makes its changes. Returns the number of commands in each
/// block.
fn run_variant(hosts: &[Machine], heading: &str) -> Vec<usize> {
    let counts = run_section(hosts, LINKS_PAGE, heading);
    let variant = with_fingerprints(hosts, section(&read(LINKS_PAGE), heading));
    for diff in blocks(&variant, "diff") {
        for (host, letter) in hosts.iter().zip(HOST_LETTERS.chars()) {
            apply_diff(host, &format!("host-{letter}"), diff);
        }
    }
    counts
}

/// Applies the hunks whose header names the host, and reloads. A hunk that removes nothing is
/// appended.
fn apply_diff(host: &Machine, name: &str, diff: &str) {
    let hunks = diff.split("@@ ").filter_map(|hunk| hunk.split_once(" @@\n"));
    let hunks = Vec::from_iter(hunks.filter(|(header, _)| header.contains(name)));
    if hunks.is_empty() {
        return;
    }
    let mut file = host.run(&format!("cat {CONFIG}")) + "\n";
    for (_, lines) in hunks {
        let [old, new] = ['-', '+'].map(|sign| {
            String::from_iter(lines.split_inclusive('\n').filter_map(|it| it.strip_prefix(sign)))
        });
        assert_contains(&file, &old);
        file = if old.is_empty() { file + &new } else { file.replacen(&old, &new, 1) };
    }
    fs::write(host.path_via_proc(CONFIG), file).unwrap();
    host.run("heddle reload");
}
