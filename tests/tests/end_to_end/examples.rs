//! Runs the files of `examples` with the commands of the README and of their guide pages. Veths
//! have the names of the cards.

use tests::prelude::*;

use crate::tutorial::run_blocks;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

const README: &str = "README.md";
const TWO_CARDS_PAGE: &str = "docs/guide/two-cards.md";
const LINK_PAGE: &str = "docs/guide/encrypted-link.md";
const MEASURING_PAGE: &str = "docs/guide/measuring.md";
const BALANCER_PAGE: &str = "docs/guide/balancer.md";
const ROUTED_PAGE: &str = "docs/guide/sites.md";
const SITE_PAGE: &str = "docs/guide/site-link.md";
const VIP_PAGE: &str = "docs/guide/vip.md";
const VM_HOST_PAGE: &str = "docs/guide/vm-host.md";

#[test]
fn the_pages_show_the_example_files() {
    for (page, example) in [
        (README, "two-cards"),
        (TWO_CARDS_PAGE, "two-cards"),
        (LINK_PAGE, "link-a"),
        (ROUTED_PAGE, "routed-server"),
        (ROUTED_PAGE, "routed-office"),
        (SITE_PAGE, "site-server"),
        (SITE_PAGE, "site-office"),
        (VIP_PAGE, "vip"),
        (BALANCER_PAGE, "balancer"),
        (VM_HOST_PAGE, "vm-host"),
    ] {
        let file = read(&format!("examples/{example}.toml"));
        assert_contains(&read(page), &format!("```toml\n{file}```"));
    }
    assert_contains(&read(BALANCER_PAGE), &read("examples/keepalived.conf"));
}

/// What the pages put before their blocks that are no whole files.
const FRAGMENT_CONTEXTS: [&str; 5] = [
    "[[network]]\nname = 'lan'\ndriver = 'bridge'\nparent = 'eth0'\nsubnets = ['192.0.2.0/24']\ngateway = '192.0.2.2'\n",
    "[[network]]\nname = 'vlan10'\ndriver = 'vlan'\nparent = 'eth0'\nvlan = 10\n",
    "[host]\nworkers = [0]\n[underlay]\n[[peer]]\nname = 'host-b'\naddress = '192.0.2.12'\n",
    "[[network]]\nname = 'n'\ndriver = 'bridge'\n",
    "[[network]]\nname = 'n'\ndriver = 'bridge'\nsubnets = ['10.0.9.0/24']\n[[service]]\nname = 's'\nnetwork = 'n'\nports = ['53/udp']\n",
];

#[test]
fn every_example_and_toml_block_passes_check_without_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("heddle.toml");
    for (name, digits) in [("a-to-b.sa", "67"), ("b-to-a.sa", "76")] {
        base::files::write_private(directory.path(), name, &digits.repeat(20)).unwrap();
    }
    let key_files = format!("key_file  = \"{}", directory.path().display());
    let find = ["README.md", "docs", "examples", "-name", "*.md", "-o", "-name", "*.toml"];
    let paths = stdout_of(Command::new("find").args(find).current_dir(ROOT));
    let mut count = 0;
    for (path, text) in paths.lines().map(|path| (path, read(path))) {
        let blocks = text.split("```toml\n").skip(1).map(|rest| rest.split("```").next().unwrap());
        for block in blocks.chain(path.ends_with(".toml").then_some(&*text)) {
            let block = block.replace(&"0".repeat(64), &"6".repeat(64));
            let block = block.replace("key_file  = \"/etc/heddle", &key_files);
            let check = |context: &str| {
                fs::write(&file, format!("{context}{block}")).unwrap();
                let output =
                    Command::new(heddle()).args(["check", "--config"]).arg(&file).output().unwrap();
                output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
            };
            let summary = [""].into_iter().chain(FRAGMENT_CONTEXTS).find_map(check);
            let summary =
                summary.unwrap_or_else(|| panic!("{path} has an invalid block:\n{block}"));
            assert!(
                !summary.contains("warning") && !summary.contains("note:"),
                "{path}: {summary}"
            );
            count += 1;
        }
    }
    assert!(count > 20, "{count}");
}

#[test]
fn the_generator_measures_the_switch_of_the_readme() {
    let testbed = Testbed::<Lan<2>>::lan();
    testbed.add_cable([(0, "eth1"), (1, "eth1")]);
    testbed.add_cable([(0, "eth2"), (1, "eth2")]);
    assert_eq!(run_page(&testbed.hosts, &read(README)), [2]);
    assert_healthy(&testbed.hosts[0], "examples/two-cards.toml");
}

#[test]
fn tcp_passes_between_two_cards() {
    let testbed = Testbed::<Lan<3>>::lan();
    testbed.add_cable([(0, "eth1"), (1, "eth1")]);
    testbed.add_cable([(0, "eth2"), (2, "eth1")]);
    let page = read(TWO_CARDS_PAGE);
    let (with_cards, _) = page.split_once("\n## Measure it").unwrap();
    assert_eq!(run_page(&testbed.hosts, with_cards), [8, 1, 1]);
}

#[test]
fn the_generator_measures_the_switch_without_cards() {
    let testbed = Testbed::<Lan<1>>::lan();
    let page = read(TWO_CARDS_PAGE);
    let (_, without_cards) = page.split_once("\n## Measure it").unwrap();
    assert_eq!(run_page(&testbed.hosts, without_cards), [6]);
}

#[test]
fn the_generator_measures_the_switch_and_the_router_of_its_guide() {
    let testbed = Testbed::<Lan<1>>::lan();
    assert_eq!(run_page(&testbed.hosts, &read(MEASURING_PAGE)), [5, 1, 6, 2, 1, 1]);
}

#[test]
fn tcp_passes_the_link_between_two_lans_encrypted() {
    let testbed = Testbed::<Lan<4>>::lan();
    testbed.add_cable([(0, "eth1"), (2, "eth1")]);
    testbed.add_cable([(1, "eth1"), (3, "eth1")]);
    let [host_a, host_b, ..] = &testbed.hosts;
    let page = read(LINK_PAGE)
        .replace("FINGERPRINT_A", &host_a.run("heddle fingerprint"))
        .replace("FINGERPRINT_B", &host_b.run("heddle fingerprint"));
    assert_eq!(run_page(&testbed.hosts, &page), [6, 5, 3]);
    for host in [host_a, host_b] {
        assert_healthy(host, "link.toml");
    }
    // The SAs have carried the page's whole file.
    let report: Value = host_a.run("heddle show sas --json").parse().unwrap();
    let bytes = report["sas"].as_array().unwrap().iter().map(|sa| sa["bytes"].as_u64().unwrap());
    assert!(bytes.sum::<u64>() > 588_895, "{report}");
}

#[test]
fn two_routed_offices_reach_each_other_through_the_server() {
    let testbed = Testbed::<Lan<4>>::lan();
    let [server, north, south, desktop] = &testbed.hosts;
    let mut page = read(ROUTED_PAGE);
    for (host, letter) in [(server, "A"), (north, "B"), (south, "C")] {
        page = page.replace(&format!("FINGERPRINT_{letter}"), &host.run("heddle fingerprint"));
        host.run("rm -f /etc/hosts && echo 192.0.2.11 server.example.com > /etc/hosts");
    }
    for (host, address) in [(north, "1.2"), (south, "2.2"), (desktop, "2.3")] {
        host.run(&format!("ip address add 192.168.{address}/24 dev eth0"));
    }
    assert_eq!(run_page(&testbed.hosts, &page), [9, 3, 2]);
    for (host, other) in [(server, "10.99.0.2"), (north, "10.99.0.1"), (south, "10.99.0.1")] {
        wait_until_drops_end(host, || host.run(&format!("busybox ping -c 1 {other}")));
        assert_healthy(host, "site.toml");
    }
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
    let page = read(SITE_PAGE)
        .replace("FINGERPRINT_A", &server.run("heddle fingerprint"))
        .replace("FINGERPRINT_B", &office.run("heddle fingerprint"));
    let (start, traffic) = page.split_once("\n## Use it").unwrap();
    assert_eq!(run_page(&testbed.hosts, start), [6]);
    office.retry("heddle status | grep 'server.example.com. does not resolve'");
    resolve_to("192.0.2.11");
    assert_eq!(run_page(&testbed.hosts, traffic), [3, 2]);
    for host in [server, office] {
        wait_until_drops_end(host, || desktop.run("busybox ping -c 1 -s 1472 198.51.100.13"));
        assert_healthy(host, "site.toml");
        assert!(!host.run("heddle show drops").contains("mtu_exceeded"));
    }

    server.run("ip address flush dev eth0 && ip address add 192.0.2.21/24 dev eth0");
    resolve_to("192.0.2.21");
    desktop.retry("busybox ping -c 1 -W 1 -s 1472 198.51.100.13");
}

#[test]
fn clients_on_a_lan_reach_the_healthy_backends_of_a_vip() {
    let testbed = Testbed::<Lan<2>>::lan();
    testbed.add_cable([(0, "eth1"), (1, "eth1")]);
    let page = read(VIP_PAGE);
    let (start, failure) = page.split_once("\n## Lose a server").unwrap();
    assert_eq!(run_page(&testbed.hosts, start), [5, 2]);
    assert_healthy(&testbed.hosts[0], "examples/vip.toml");
    assert_eq!(run_page(&testbed.hosts, failure), [4]);
}

#[test]
fn two_machines_are_balanced_with_snat_and_by_direct_routing() {
    let testbed = Testbed::<Lan<5>>::lan();
    let balancer = &testbed.hosts[0];
    let page = read(BALANCER_PAGE);
    let (with_snat, rest) = page.split_once("\n## Keep the client's address").unwrap();
    let (direct, stop) = rest.split_once("\n## Stop it").unwrap();
    let explain = "heddle explain tcp 192.0.2.15 192.0.2.100:80";
    assert_eq!(run_page(&testbed.hosts, with_snat), [2, 2, 1, 1]);
    assert_contains(&balancer.run(explain), "nat      192.0.2.2:");
    assert_eq!(run_page(&testbed.hosts, direct), [4]);
    assert!(!balancer.run(explain).contains("nat      "));
    assert_healthy(balancer, "balancer.toml");
    assert_eq!(run_page(&testbed.hosts, stop), [3]);
}

/// `host-b`, `host-c` and `host-d` stand in for the guests `desktop`, `web` and `firewall`.
#[test]
fn host_of_virtual_machines_reaches_a_guest_through_its_firewall_and_keeps_its_login() {
    let testbed = Testbed::<Lan<4>>::lan();
    let [host, desktop, web, firewall] = &testbed.hosts;
    let page = read(VM_HOST_PAGE);
    let (start, traffic) = page.split_once("\n## Use it").unwrap();
    assert_eq!(run_page(&testbed.hosts, start), [3]);

    [desktop, web, firewall].into_iter().for_each(|guest| _ = guest.run("ip link del eth0"));
    let vlans = [(0, "eth0"), (20, "eth0.20"), (30, "eth0.30")];
    let _guests =
        [("desktop", 1, 1), ("web", 2, 1), ("firewall", 3, 3)].map(|(name, at, count)| {
            let devices = vlans.map(|(vlan, device)| (vlan, (testbed.netns(at), device)));
            let tagger =
                Tagger::start((testbed.netns(0), &format!("hdv-{name}")), &devices[..count]);
            let arguments = host.run(&format!("heddle guest show {name} --format qemu"));
            let (_, mac) = arguments.split_once("mac=").unwrap();
            testbed.hosts[at].run(&format!("ip link set eth0 address {}", &mac[..17]));
            tagger
        });
    firewall.run(
        "ip address add 192.0.2.254/24 dev eth0 && ip address add 198.51.100.1/24 dev eth0.20 && \
         ip address add 203.0.113.1/24 dev eth0.30 && echo 1 > /proc/sys/net/ipv4/ip_forward && \
         dnsmasq --conf-file=/dev/null --port=0 --leasefile-ro --no-ping \
         --dhcp-range=198.51.100.100,198.51.100.199 --dhcp-range=203.0.113.100,203.0.113.199",
    );
    web.run(
        "ip address add 198.51.100.2/24 dev eth0 && ip route add default via 198.51.100.1 && \
         echo hello from web > /tmp/index.html && busybox httpd -h /tmp",
    );
    assert_eq!(run_page(&testbed.hosts, traffic), [3, 3]);
    assert_healthy(host, "examples/vm-host.toml");
    testbed.router.wait_for_ping(ip("192.0.2.254"));

    host.run("kill -KILL $(pidof heddle)");
    wait_until("the guests are cut off", || !testbed.router.can_ping(ip("192.0.2.254")));
    testbed.router.exec("ip neighbour flush all");
    assert!(testbed.router.can_ping(ip("192.0.2.11")));
}

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(path)).expect(path)
}

/// Runs a page's commands in a directory that has `examples`. Returns the number of commands in
/// each block.
fn run_page(hosts: &[Machine], page: &str) -> Vec<usize> {
    for host in hosts {
        let mut copy = Command::new("cp");
        copy.arg("-r").arg(Path::new(ROOT).join("examples")).arg(host.path_via_proc("/tmp"));
        stdout_of(&mut copy);
    }
    let lines = page.lines().map(|line| match line.split_once("# ") {
        Some((prompt, command)) if prompt.starts_with("host-") => {
            // A reader waits for the daemon's log line before the next command.
            let wait = " >> /var/log/heddle 2>&1 & until heddle show ports; do sleep 0.1; done";
            let command =
                command.strip_suffix(" &").map_or(command.into(), |run| [run, wait].concat());
            format!("{prompt}# cd /tmp; {command}\n")
        }
        _ => format!("{line}\n"),
    });
    run_blocks(hosts, &String::from_iter(lines))
}

/// Frames are dropped until a link is up. `status` reports the drops until two frames have passed.
fn wait_until_drops_end(host: &Machine, ping: impl Fn() -> String) {
    wait_until("the drops are no longer reported", || {
        ping();
        String::from_utf8_lossy(&host.try_run("heddle status").stdout).contains("Nothing needs")
    });
}

/// Asserts that neither `check` nor `status` warns of anything. `file` is relative to the directory
/// of [`run_page`].
fn assert_healthy(host: &Machine, file: &str) {
    let summary = host.run(&format!("heddle check --config /tmp/{file} 2>&1"));
    assert!(!summary.contains("warning"), "{summary}");
    assert_contains(&host.run("heddle status"), "Nothing needs attention");
}
