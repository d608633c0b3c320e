//! The checks of `heddle doctor` for a host's disk, Docker Engine and cluster.

use super::clocks::shift_clock;
use super::page::MANUAL_PAGE;
use super::*;

/// Waits for a line of the report with this status and name that contains `text`.
fn wait_for_check(host: &Machine, status: &str, name: &str, text: &str) {
    host.retry(&format!(
        "{{ heddle doctor --all; true; }} | grep '^{status} *{name} ' | grep -F '{text}'"
    ));
}

#[test]
fn doctor_reports_quorum_clock_certificate_and_disk_problems() {
    let testbed = start_hosts::<2>();
    let [a, b] = &testbed.hosts;
    a.run("heddle cluster init");
    b.run(&join_command(a, "worker"));
    let checks = ["disk", "quorum", "nat", "clock", "certificate"].join("|");
    assert_eq!(
        b.run(&format!("{{ heddle doctor --all; true; }} | grep -cE '^ok +({checks}) '")),
        "5"
    );
    a.run("heddle cluster promote host-b");
    wait_for_check(a, "warning", "quorum voters", "too few voters: with 2");
    a.run("heddle cluster demote host-b");
    wait_for_voters(b, &["host-a"]);

    shift_clock(&[b], "+70d");
    wait_for_check(b, "warning", "clock this host", "ahead of that of host-a");
    wait_for_check(b, "warning", "certificate this host", "expires in 19 days");
    a.kill_and_wait("heddle", "KILL");
    wait_for_check(b, "FAILED", "quorum voters", "0 of 1 voters are reachable");
    shift_clock(&[b], "+100d");
    wait_for_check(b, "FAILED", "certificate this host", "expired 10 days ago");

    a.run(&format!("mount -t tmpfs -o size=2m full {STATE_DIRECTORY} && ! cat /dev/zero > {STATE_DIRECTORY}/ballast"));
    wait_for_check(a, "FAILED", &format!("disk {STATE_DIRECTORY}"), "the disk is full");
}

#[test]
fn init_and_join_say_what_they_did_and_passed_checks_are_only_counted() {
    let testbed = start_hosts::<2>();
    let [a, b] = &testbed.hosts;
    // Standard output stays empty, for scripts that go on to print the token.
    assert_eq!(a.run("heddle cluster init 2> /tmp/said"), "");
    let expected = ["host-a created a cluster", "`heddle cluster join TOKEN 192.0.2.11:7950`"];
    assert_contains_all(&a.run("cat /tmp/said"), &expected);
    let said = b.run(&format!("{} 2>&1", join_command(a, "worker")));
    assert_eq!(said, "host-b joined the cluster as a worker. The cluster has 2 hosts.");

    let passed = |report: &str| report.lines().filter(|line| line.starts_with("ok ")).count();
    let [short, all] = ["", "--all"].map(|flag| b.run(&format!("heddle doctor {flag}; true")));
    assert!(passed(&short) == 0 && short.ends_with("; --all lists every check"), "{short}");
    assert!(passed(&all) > 5 && all.contains(&format!("\n{} ok, ", passed(&all))), "{all}");
}

#[test]
fn a_host_behind_nat_is_reported_until_it_advertises_its_public_address() {
    let testbed = start_hosts::<2>();
    let [a, b] = &testbed.hosts;
    // NAT makes the second host appear to the first as 198.51.100.12.
    a.run("ip route add 198.51.100.12 via 192.0.2.12");
    b.run(
        "nft 'table nat { \
         chain in { type nat hook prerouting priority -100; ip daddr 198.51.100.12 dnat to 192.0.2.12; }; \
         chain out { type nat hook postrouting priority 100; oif eth0 snat to 198.51.100.12; }; }'",
    );
    a.run("heddle cluster init");
    b.run(&join_command(a, "worker"));
    let line = MANUAL_PAGE.lines().find(|line| line.starts_with("advertise")).unwrap();
    wait_for_check(b, "FAILED", "nat this host", line);
    // Appending the line adds it to `[underlay]`, which is the last table of the file.
    b.run(&format!("echo '{line}' >> /etc/heddle/heddle.toml && heddle reload"));
    wait_for_check(b, "ok", "nat this host", "advertises 198.51.100.12");
    a.retry("heddle cluster status | grep 'alive.* 198.51.100.12'");

    a.run("heddle network create web --driver overlay --subnet 10.0.9.0/24");
    add_web_server(a, "web-0", "web");
    add_web_server(b, "web-1", "web");
    a.run("heddle service create frontend --network web --port 8080:80 --backend web-0 --backend web-1");
    [a, b].iter().for_each(|host| wait_for_backends(host, 2));
}

#[test]
fn status_names_a_member_behind_nat_on_both_hosts_until_its_ports_are_forwarded() {
    let testbed = start_hosts::<2>();
    let [a, b] = &testbed.hosts;
    a.run("ip route add 198.51.100.12 via 192.0.2.12");
    b.run(
        "nft 'table nat { chain in { type nat hook prerouting priority -100; }; \
         chain out { type nat hook postrouting priority 100; oif eth0 snat to 198.51.100.12; }; }' && \
         echo 'advertise = \"198.51.100.12\"' >> /etc/heddle/heddle.toml && heddle reload",
    );
    a.run("heddle cluster init");
    b.run(&join_command(a, "worker"));
    let report = "{ heddle status; true; } | grep -A1 'host-b.*behind NAT'";
    for host in [a, b] {
        host.retry(&format!("{report} | grep 'UDP ports .*4500'"));
    }
    b.run("nft add rule nat in ip daddr 198.51.100.12 dnat to 192.0.2.12");
    [a, b].iter().for_each(|host| _ = host.retry(&format!("! {report}")));
}

#[test]
#[ignore = "it starts two Docker Engines"]
fn a_missing_plugin_and_an_unenrolled_swarm_node_are_reported() {
    let testbed = start_hosts::<2>();
    let [a, b] = &testbed.hosts;
    testbed.hosts.iter().for_each(Machine::start_docker);
    wait_for_check(b, "ok", "plugin heddle:swarm", "enabled");
    a.run(
        "nft 'table f { chain in { type filter hook input priority 0; tcp dport 7951 drop; }; }'",
    );
    a.run("docker swarm init");
    let token = a.run("docker swarm join-token -q worker");
    b.run(&format!("docker swarm join --token {token} 192.0.2.11"));
    wait_for_check(a, "FAILED", "swarm nodes", "cluster: host-b");
    wait_for_check(b, "FAILED", "swarm this node", "not enrolled");
    a.run("nft delete table f");
    wait_for_check(b, "ok", "swarm this node", "enrolled");
    wait_for_check(a, "ok", "swarm nodes", "enrolled");

    b.run("docker plugin rm --force heddle:swarm");
    wait_for_check(b, "FAILED", "plugin heddle:swarm", "missing in Docker");
    b.run("rm /run/docker/plugins/heddle.sock");
    wait_for_check(b, "FAILED", "plugin heddle", "is missing");
    testbed.hosts.iter().for_each(Machine::remove_containers);
}
