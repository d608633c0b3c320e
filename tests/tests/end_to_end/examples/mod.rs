//! Runs the files of `examples` with the commands of the README and of their guide pages. Veths
//! have the names of the cards.

mod balancer;
mod company;
mod links;

use tests::prelude::*;

use crate::tutorial::{HOST_LETTERS, blocks, run_blocks, section, set_up};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

const README: &str = "README.md";
const SWITCH_PAGE: &str = "docs/guide/switch.md";
const LINKS_PAGE: &str = "docs/guide/links.md";
const BALANCER_PAGE: &str = "docs/guide/balancer.md";
const MEASURING_PAGE: &str = "docs/guide/measuring.md";

/// The file that `heddle setup` writes, and to which the pages append.
const CONFIG: &str = "/etc/heddle/heddle.toml";

#[test]
fn the_pages_show_the_example_files() {
    for (page, example) in [
        (README, "two-cards"),
        (SWITCH_PAGE, "two-cards"),
        (SWITCH_PAGE, "vm-host"),
        (LINKS_PAGE, "routed-server"),
        (LINKS_PAGE, "routed-office"),
        (LINKS_PAGE, "site-server"),
        (BALANCER_PAGE, "balancer"),
        (BALANCER_PAGE, "gateway-pair"),
    ] {
        let file = read(&format!("examples/{example}.toml"));
        assert_contains(&read(page), &format!("```toml\n{file}```"));
    }
    assert_contains(&read(BALANCER_PAGE), &read("examples/keepalived.conf"));
}

#[test]
fn every_example_fits_at_the_end_of_the_file_of_setup() {
    let testbed = Testbed::<Lan<1>>::lan();
    let [host] = &testbed.hosts;
    set_up(host);
    copy_examples(host);
    let summaries = host.run(&format!(
        "for file in /tmp/examples/*.toml; do
             sed 's/sha256:0*/sha256:{}/' {CONFIG} $file > /tmp/joined.toml
             heddle check --config /tmp/joined.toml 2>&1 && echo passed $file || exit
         done",
        "6".repeat(64)
    ));
    assert!(summaries.matches("passed /tmp").count() > 10, "{summaries}");
    assert!(!summaries.contains("warning"), "{summaries}");
}

/// What the pages put before their blocks that are no whole files.
const FRAGMENT_CONTEXTS: [&str; 6] = [
    "[underlay]\n",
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
        for block in blocks(&text, "toml").chain(path.ends_with(".toml").then_some(&*text)) {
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
    assert_healthy(&testbed.hosts[0], "/tmp/examples/two-cards.toml");
}

#[test]
fn tcp_passes_between_two_cards() {
    let testbed = Testbed::<Lan<3>>::lan();
    testbed.add_cable([(0, "eth1"), (1, "eth1")]);
    testbed.add_cable([(0, "eth2"), (2, "eth1")]);
    set_up(&testbed.hosts[0]);
    assert_eq!(run_section(&testbed.hosts, SWITCH_PAGE, "Two cards"), [6]);
    assert_healthy(&testbed.hosts[0], CONFIG);
}

#[test]
fn the_generator_measures_the_switch_and_the_router_of_its_guide() {
    let testbed = Testbed::<Lan<1>>::lan();
    let page = read(MEASURING_PAGE);
    let (with_veths, _) = page.split_once("\n## heddle on real cards").unwrap();
    assert_eq!(run_page(&testbed.hosts, with_veths), [5, 1, 6, 2, 1, 1]);
}

/// `host-b` stands in for the guest, and the LAN's router for the provider's.
#[test]
fn a_guest_keeps_its_routed_public_address_in_both_directions() {
    const HEADING: &str = "With routed public addresses";
    let testbed = Testbed::<Lan<2>>::lan();
    let (router, guest, client) = (&testbed.router, ip("203.0.113.10"), ip("192.0.2.1"));
    set_up(&testbed.hosts[0]);
    router.sh("ip route add 203.0.113.8/29 via 192.0.2.11; ip address add 9.9.9.9/32 dev lo");
    let page = read(SWITCH_PAGE);
    let (creation, rules) = section(&page, HEADING).split_once("\nThe guest gets").unwrap();
    assert_eq!(run_page(&testbed.hosts, creation), [2]);
    let _guest = start_guest(&testbed, "www", 0, 1);
    [80, 22].into_iter().for_each(|port| serve(testbed.netns(1), port, 1));
    serve(router, 80, 9);
    assert_eq!(read_banner(&mut wait_for_server(router, (guest, 22))), (1, client));

    assert_eq!(run_page(&testbed.hosts, rules), [1]);
    assert_eq!(read_banner(&mut wait_for_server(router, (guest, 80))), (1, client));
    assert!(!router.can_connect((guest, 22), Duration::from_millis(300)));
    assert_eq!(
        read_banner(&mut wait_for_server(testbed.netns(1), (ip("9.9.9.9"), 80))),
        (9, guest)
    );
}

/// `host-b`, `host-c` and `host-d` stand in for the guests `desktop`, `web` and `firewall`.
#[test]
fn host_of_virtual_machines_reaches_a_guest_through_its_firewall_and_keeps_its_login() {
    let testbed = Testbed::<Lan<4>>::lan();
    let [host, _, web, firewall] = &testbed.hosts;
    set_up(host);
    assert_eq!(run_section(&testbed.hosts, SWITCH_PAGE, "A host with VLANs"), [3]);

    let vlans = [(0, "eth0"), (20, "eth0.20"), (30, "eth0.30")];
    let _guests =
        [("desktop", 1, 1), ("web", 2, 1), ("firewall", 3, 3)].map(|(name, at, count)| {
            let devices = vlans.map(|(vlan, device)| (vlan, (testbed.netns(at), device)));
            replace_card(&testbed.hosts[at], host, name);
            Tagger::start((testbed.netns(0), &format!("hdv-{name}")), &devices[..count])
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
    assert_eq!(run_section(&testbed.hosts, SWITCH_PAGE, "Use the VLANs"), [5]);
    assert_healthy(host, CONFIG);
    testbed.router.wait_for_ping(ip("192.0.2.254"));

    host.run("kill -KILL $(pidof heddle)");
    wait_until("the guests are cut off", || !testbed.router.can_ping(ip("192.0.2.254")));
    testbed.router.exec("ip neighbour flush all");
    assert!(testbed.router.can_ping(ip("192.0.2.11")));
}

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(path)).expect(path)
}

fn run_section(hosts: &[Machine], page: &str, heading: &str) -> Vec<usize> {
    run_page(hosts, section(&read(page), heading))
}

/// Runs a page's commands in a directory that has `examples`. Returns the number of commands in
/// each block.
fn run_page(hosts: &[Machine], page: &str) -> Vec<usize> {
    hosts.iter().for_each(copy_examples);
    let page = with_fingerprints(hosts, page);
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

fn copy_examples(host: &Machine) {
    let mut copy = Command::new("cp");
    copy.arg("-r").arg(Path::new(ROOT).join("examples")).arg(host.path_via_proc("/tmp"));
    stdout_of(&mut copy);
}

/// Puts in the fingerprint of `host-a` for `FINGERPRINT_A`, and so on.
fn with_fingerprints(hosts: &[Machine], text: &str) -> String {
    let placeholders = HOST_LETTERS.chars().map(|it| format!("FINGERPRINT_{}", it.to_uppercase()));
    let used = placeholders.zip(hosts).filter(|(placeholder, _)| text.contains(placeholder));
    used.fold(text.to_owned(), |text, (placeholder, host)| {
        text.replace(&placeholder, &host.run("heddle fingerprint"))
    })
}

/// Makes the machine `guest` stand in for a guest of the machine `host`, with the lease that it gets.
fn start_guest<const N: usize>(
    testbed: &Testbed<Lan<N>>,
    name: &str,
    host: usize,
    guest: usize,
) -> Tagger {
    const APPLY_LEASE: &str = r#"#!/bin/sh
        [ "$1" = bound ] || exit 0
        ip link set eth0 mtu ${mtu:-1500}
        ip address replace $ip/$mask dev eth0 && ip route replace default via $router"#;
    let machine = &testbed.hosts[guest];
    replace_card(machine, &testbed.hosts[host], name);
    let tap = (testbed.netns(host), &*format!("hdv-{name}"));
    let tagger = Tagger::start(tap, &[(0, (testbed.netns(guest), "eth0"))]);
    fs::write(machine.path_via_proc("/usr/local/bin/lease"), APPLY_LEASE).unwrap();
    machine.run("chmod +x /usr/local/bin/lease");
    machine.retry("busybox udhcpc -fnq -t 1 -T 1 -O mtu -s /usr/local/bin/lease");
    tagger
}

/// Makes `eth0` a TAP that has a guest's MAC address before its first frame, which heddle would
/// otherwise report as spoofed.
fn replace_card(machine: &Machine, host: &Machine, guest: &str) {
    let arguments = host.run(&format!("heddle guest show {guest} --format qemu"));
    let (_, mac) = arguments.split_once("mac=").unwrap();
    machine.run(&format!(
        "ip link del eth0 && ip tuntap add eth0 mode tap && ip link set eth0 address {}",
        &mac[..17]
    ));
}

/// Frames are dropped until a link is up. `status` reports the drops until two frames have passed.
fn wait_until_drops_end(host: &Machine, ping: impl Fn() -> String) {
    wait_until("the drops are no longer reported", || {
        ping();
        String::from_utf8_lossy(&host.try_run("heddle status").stdout).contains("Nothing needs")
    });
}

/// Asserts that neither `check` nor `status` warns of anything.
fn assert_healthy(host: &Machine, file: &str) {
    let summary = host.run(&format!("heddle check --config {file} 2>&1"));
    assert!(!summary.contains("warning"), "{summary}");
    assert_contains(&host.run("heddle status"), "Nothing needs attention");
}
