//! Tests with real rules, each in a network namespace of its own. They need root.

use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use dataplane::wire::protocol;
use netdev::netlink::nftables::Nftables;
use netdev::netns;

use super::watcher::Reconciler;
use super::*;

mod hooks;

const BACKENDS: [&str; 2] = ["nft", "legacy"];
const SUBNETS: [&str; 2] = ["10.0.9.0/24", "fd00:9::/64"];
const ALLOW_RULES: [&str; 2] = [
    "-A FORWARD -i out -m comment --comment \"heddle:out\" -j ACCEPT",
    "-A FORWARD -o out -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -m comment --comment \"heddle:out\" -j ACCEPT",
];
const NFT_DROP_POLICY: &str = "nft 'add table ip own
    add chain ip own through { type filter hook forward priority 0; policy drop; }'";

/// Runs a test in a new network namespace that has the devices `out` (heddle's TAP) and `uplink`.
fn in_test_netns(test: impl FnOnce(&Path) + Send) {
    let state = tempfile::tempdir().unwrap();
    let setup_and_test = || {
        sh("ip link add out up type veth peer name uplink; ip link set uplink up; ip link set lo up
            ip address add 192.0.2.1/24 dev uplink; ip address add 2001:db8::1/64 dev uplink nodad
            ip route add default dev uplink; ip -6 route add default dev uplink");
        test(state.path());
    };
    netns::isolated(setup_and_test).unwrap();
}

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn access(subnets: &[&str], adds_rules: bool) -> Access {
    let subnets = subnets.iter().map(|subnet| subnet.parse().unwrap()).collect();
    Access { device: "out".to_owned(), subnets, traffic: vec![Traffic::Egress], adds_rules }
}

fn report() -> Report {
    inspect("out", &access(&SUBNETS, true).subnets).unwrap()
}

fn outcome_code(outcome: &Outcome) -> char {
    match outcome {
        Outcome::Passes => 'p',
        Outcome::Blocked(_) => 'b',
        Outcome::Unknown(_) => '?',
    }
}

#[track_caller]
fn blocker_of(outcome: Outcome) -> Blocker {
    let Outcome::Blocked(blocker) = outcome else { panic!("{outcome:?}") };
    blocker
}

/// The outcome for connections from a subnet behind a device to the Internet.
fn egress_outcome(device: &str, subnet: &str) -> Outcome {
    inspect(device, &[subnet.parse().unwrap()]).unwrap().forwarding.swap_remove(0).now
}

/// The outcomes for egress, replies and published ports, for IPv4 and then IPv6.
fn outcomes() -> String {
    report().forwarding.iter().map(|entry| outcome_code(&entry.now)).collect()
}

fn forward_rules(program: &str) -> Vec<String> {
    sh(&format!("{program} -w -S FORWARD")).lines().skip(1).map(str::to_owned).collect()
}

/// Polls a reconciler repeatedly, advancing simulated time so that each poll does its work.
fn reconcile(reconciler: &mut Reconciler, now: &mut Instant) {
    for _ in 0..2 {
        *now += Duration::from_secs(60);
        reconciler.poll(*now);
    }
}

#[test]
fn nothing_is_created_on_a_host_without_a_firewall() {
    netdev::require_root!();
    in_test_netns(|state| {
        reconcile(&mut Reconciler::new(access(&SUBNETS, true), Some(state)), &mut Instant::now());
        assert_eq!((report().firewalls, outcomes().as_str()), (vec![], "pppppp"));
        let tables = "nft list tables; cat /proc/net/ip_tables_names /proc/net/ip6_tables_names";
        assert_eq!(sh(tables), "");
    });
}

#[test]
fn allow_rules_exist_only_with_a_drop_policy_and_stay_last_in_the_chain() {
    netdev::require_root!();
    for backend in BACKENDS {
        in_test_netns(|state| {
            let (v4, v6) = (&format!("iptables-{backend}"), &format!("ip6tables-{backend}"));
            let mut reconciler = Reconciler::new(access(&SUBNETS[..1], true), Some(state));
            let now = &mut Instant::now();
            sh(&format!("{v4} -w -P FORWARD DROP; {v6} -w -P FORWARD DROP"));
            assert_eq!(outcomes(), "bbbbbb");
            assert!(report().forwarding.iter().all(|row| row.with_allow_rules == Outcome::Passes));
            reconcile(&mut reconciler, now);
            assert_eq!(outcomes(), "pppbbb", "IPv6 is not in use");
            reconciler = reconciler.with_access(access(&SUBNETS, true));
            let foreign_rule = "-A FORWARD -d 10.1.0.0/16 -i out -j DROP";
            for (change, expected) in [
                ("-F FORWARD", &ALLOW_RULES[..]),
                (ALLOW_RULES[1], &ALLOW_RULES[..]),
                (foreign_rule, &[foreign_rule, ALLOW_RULES[0], ALLOW_RULES[1]]),
                ("-P FORWARD ACCEPT", &[foreign_rule]),
                ("-P FORWARD DROP", &[foreign_rule, ALLOW_RULES[0], ALLOW_RULES[1]]),
            ] {
                sh(&format!("{v4} -w {change}"));
                reconcile(&mut reconciler, now);
                assert_eq!(forward_rules(v4), expected, "{backend}: {change}");
            }
            assert_eq!(forward_rules(v6), ALLOW_RULES);
            // Simulate a restart with `firewall = "own"`, which must remove the allow rules.
            reconcile(&mut Reconciler::new(access(&SUBNETS, false), Some(state)), now);
            assert_eq!([v4, v6].map(|program| forward_rules(program)), [&[foreign_rule][..], &[]]);
        });
    }
}

#[test]
fn dockers_isolation_chain_has_a_rule_only_before_engine_28() {
    netdev::require_root!();
    for backend in BACKENDS {
        in_test_netns(|state| {
            let iptables = format!("iptables-{backend}");
            let rule_count =
                || sh(&format!("{iptables} -S DOCKER-ISOLATION-STAGE-1")).matches("-i out").count();
            sh(&format!(
                "{iptables} -P FORWARD DROP; for n in 1 2; do {iptables} -N DOCKER-ISOLATION-STAGE-$n; done"
            ));
            let mut reconciler = Reconciler::new(access(&SUBNETS, true), Some(state));
            let mut now = Instant::now();
            for (change, expected) in
                [("-S", 1), ("-N DOCKER-FORWARD", 0), ("-X DOCKER-FORWARD", 1)]
            {
                sh(&format!("{iptables} {change}"));
                reconcile(&mut reconciler, &mut now);
                assert_eq!(rule_count(), expected, "{backend} {change}");
            }
            Watcher::new(state).clear("out");
            assert_eq!(rule_count(), 0);
        });
    }
}

#[test]
fn two_instances_do_not_keep_reordering_their_allow_rules() {
    netdev::require_root!();
    in_test_netns(|state| {
        sh("iptables-nft -P FORWARD DROP");
        let other_access = Access { device: "other".to_owned(), ..access(&SUBNETS, true) };
        let mut reconcilers = [access(&SUBNETS, true), other_access]
            .map(|access| Reconciler::new(access, Some(state)));
        let now = &mut Instant::now();
        let [first, second] = [(); 2].map(|()| {
            reconcilers.iter_mut().for_each(|reconciler| reconcile(reconciler, now));
            Nftables::open().unwrap().generation().unwrap()
        });
        assert_eq!((first, forward_rules("iptables-nft").len()), (second, 4));
        Watcher::new(state).clear("other");
        assert_eq!(forward_rules("iptables-nft"), ALLOW_RULES);
    });
}

#[test]
fn iptables_rules_are_evaluated_alike_with_both_back_ends() {
    netdev::require_root!();
    let cases = [
        ("-j REJECT --reject-with icmp-host-prohibited", "bbb"),
        ("-i ou+ -j DROP", "bpp"),
        ("-i ou -j DROP", "ppp"),
        ("! -o out -s 10.0.8.0/23 -j DROP", "bpp"),
        ("-i out ! -s 10.0.0.0/8 -j DROP", "ppp"),
        ("-p udp -j DROP", "ppp"),
        ("-p tcp --dport 400:500 -j DROP", "bp?"),
        ("-p tcp ! --syn -j DROP", "pbp"),
        ("-p tcp -m multiport ! --dports 22,440:450 -j DROP", "pb?"),
        ("-m conntrack --ctstate DNAT,INVALID -j DROP", "ppb"),
        ("-m state ! --state NEW -j DROP", "pbp"),
        ("-m addrtype --dst-type LOCAL -j DROP", "ppp"),
        ("-i out -m limit --limit 1/s -j DROP", "?pp"),
        ("-m mark --mark 7 -j LOG", "ppp"),
    ];
    for backend in BACKENDS {
        in_test_netns(|_| {
            let iptables = format!("iptables-{backend} -w");
            sh(&format!("{iptables} -N DOCKER-USER; {iptables} -A FORWARD -j DOCKER-USER"));
            sh(&format!("{iptables} -A DOCKER-USER -i lo -j RETURN; {iptables} -A DOCKER-USER"));
            for (rule, expected) in cases {
                sh(&format!("{iptables} -R DOCKER-USER 2 {rule}"));
                assert_eq!(outcomes(), format!("{expected}ppp"), "{backend}: {rule}");
            }
            sh(&format!("{iptables} -R DOCKER-USER 2 -j DROP"));
            let report = report();
            assert_eq!(report.firewalls[0], Kind::Docker);
            let name = format!("rule 2 of chain DOCKER-USER in iptables-{backend} table filter");
            assert_eq!(blocker_of(report.forwarding[0].with_allow_rules.clone()).to_string(), name);
        });
    }
}

#[test]
fn native_nftables_rules_are_evaluated() {
    netdev::require_root!();
    let cases = [
        ("policy drop;", "bbbbbb"),
        ("policy drop; ct state { established, related } accept; ct status dnat accept", "bppbpp"),
        ("policy drop; ct state vmap { established : accept, invalid : drop }", "bpbbpb"),
        ("iifname vmap { lo : accept, out : jump deny }", "bppbpp"),
        ("iif out goto empty; reject", "pbbpbb"),
        ("iif out jump empty; reject", "bbbbbb"),
        ("ip saddr { 10.0.8.0/24, 10.0.10.0/24 } drop", "pppppp"),
        ("ip6 saddr != { ::/96, fd00:9::/64, ff00::/8 } drop", "ppppbb"),
        ("iifname out tcp dport { 1-442, 444-65535 } drop", "pppppp"),
        ("iifname out tcp dport { 22, 443-65535 } drop", "bppbpp"),
        ("meta nfproto ipv4 tcp dport < 443 drop; tcp sport > 443 accept; drop", "pb?pbp"),
        ("iifname out meta mark 7 drop", "?pp?pp"),
        ("policy drop; iifname . oifname { out . uplink } accept", "??????"),
        ("meta mark 7 drop; log; counter; drop", "bbbbbb"),
    ];
    in_test_netns(|_| {
        for (rules, expected) in cases {
            sh(&format!(
                "nft -f - <<END\nflush ruleset\ntable inet own {{ chain empty {{ }}; chain deny {{ drop; }}
                 chain through {{ type filter hook forward priority 0; {rules}\n}}\n}}\nEND"
            ));
            assert_eq!(outcomes(), expected, "{rules}");
        }
    });
}

#[test]
fn suggested_firewall_commands_unblock_the_traffic() {
    netdev::require_root!();
    let nft_script = "nft add table inet own; for hook in forward input; do
        nft add chain inet own $hook \"{ type filter hook $hook priority 0; policy drop; }\"; done";
    let iptables = "for chain in FORWARD INPUT; do iptables-nft -P $chain DROP; done";
    for firewall in [nft_script, iptables] {
        in_test_netns(|_| {
            sh(firewall);
            let inbound =
                |report: &Report| report.inbound(Version::V4, None, protocol::UDP, Some(4789));
            let first_report = report();
            let outcomes_before =
                first_report.forwarding[..3].iter().map(|entry| entry.now.clone());
            for outcome in outcomes_before.chain([inbound(&first_report)]) {
                sh(&blocker_of(outcome).fix);
            }
            assert_eq!((outcomes().as_str(), inbound(&report())), ("pppppp", Outcome::Passes));
        });
    }
}

#[test]
fn no_suggested_fix_overrides_an_administrators_drop_rule() {
    netdev::require_root!();
    let nft = format!("{NFT_DROP_POLICY}; nft add rule ip own through ip saddr 10.0.8.0/24 drop");
    let iptables = "iptables-nft -P FORWARD DROP; iptables-nft -A FORWARD -s 10.0.8.0/24 -j DROP";
    for firewall in [nft.as_str(), iptables] {
        in_test_netns(|_| {
            sh(firewall);
            sh(&blocker_of(egress_outcome("out", SUBNETS[0])).fix);
            assert_eq!(egress_outcome("out", SUBNETS[0]), Outcome::Passes);
            assert_eq!(blocker_of(egress_outcome("out", "10.0.8.0/24")).command(), None);
        });
    }
}

#[test]
fn heddle_tables_are_not_reported_as_blocking() {
    netdev::require_root!();
    in_test_netns(|_| {
        sh("nft 'add table inet out-guard
            add chain inet out-guard forward { type filter hook forward priority 0; policy drop; }'");
        assert_eq!(outcomes(), "pppppp");
    });
}

/// Sends real datagrams through rules that match ports and addresses, and compares their fate with
/// the prediction.
#[test]
fn predicted_input_verdicts_match_those_of_the_kernel() {
    netdev::require_root!();
    in_test_netns(|_| {
        sh("iptables-nft -A INPUT -p udp -m multiport --dports 7001,7003:7004 -j DROP
            iptables-legacy -w -A INPUT -d 127.0.0.0/8 -p udp --dport 7006 -j DROP
            nft 'add table inet own; add chain inet own in { type filter hook input priority 5; }
            add rule inet own in udp dport { 7008-7009, 7011 } drop'");
        let client = UdpSocket::bind("127.0.0.1:6000").unwrap();
        let localhost = client.local_addr().unwrap().ip();
        let servers: Vec<_> =
            (7000..7013).map(|port| UdpSocket::bind((localhost, port)).unwrap()).collect();
        for server in &servers {
            client.send_to(b"x", server.local_addr().unwrap()).unwrap();
        }
        // No rule blocks the last port, so the arrival of its datagram shows that the kernel has
        // processed all earlier ones.
        servers[12].set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        servers[12].peek(&mut [0]).unwrap();
        for (server, port) in servers.iter().zip(7000..) {
            server.set_nonblocking(true).unwrap();
            let (protocol, ports) = (protocol::UDP, Some((6000, port)));
            let flow =
                Flow { source: localhost, destination: localhost, protocol, ports, is_new: true };
            let Onward::Local(outcome) = flow.onward("lo").unwrap() else { panic!() };
            let expected = if server.recv(&mut [0]).is_ok() { 'p' } else { 'b' };
            assert_eq!(outcome_code(&outcome), expected, "{port}");
        }
    });
}

#[test]
fn disabled_forwarding_and_missing_route_are_reported() {
    netdev::require_root!();
    in_test_netns(|_| {
        let (source, destination) = ([10, 0, 9, 2].into(), [198, 51, 100, 1].into());
        let flow =
            Flow { source, destination, protocol: protocol::ICMP, ports: None, is_new: true };
        sh("echo 0 >/proc/sys/net/ipv4/ip_forward");
        std::assert_matches!(flow.onward("out").unwrap(), Onward::NotForwarding(_));
        sh("echo 1 >/proc/sys/net/ipv4/ip_forward; iptables-nft -A FORWARD -o out -j DROP");
        let Onward::Forwarded { device, request, reply } = flow.onward("out").unwrap() else {
            panic!()
        };
        assert_eq!(
            (device.as_str(), outcome_code(&request), outcome_code(&reply)),
            ("uplink", 'p', 'b')
        );
        sh("ip route del default");
        assert_eq!(flow.onward("out").unwrap(), Onward::NoRoute);
    });
}

#[test]
fn allow_rules_survive_dropping_the_watcher_but_not_closing_it() {
    netdev::require_root!();
    in_test_netns(|state| {
        sh("iptables-nft -P FORWARD DROP");
        let mut watcher = Watcher::new(state);
        watcher.allow(Some(access(&SUBNETS, true)));
        drop(watcher);
        let deadline = Instant::now() + Duration::from_secs(30);
        while forward_rules("iptables-nft") != ALLOW_RULES {
            assert!(Instant::now() < deadline, "the rules are not added");
        }
        let mut watcher = Watcher::new(state);
        watcher.allow(Some(access(&SUBNETS, true)));
        watcher.close();
        assert_eq!(forward_rules("iptables-nft"), [""; 0]);
    });
}

/// Device names that a shell, iptables or nft would read as a wildcard, an option or syntax.
const UNUSUAL_NAMES: [&str; 7] = ["e+", "a;b", "a$(id)", "a'b", "!", "-j", "a`id`"];

#[test]
fn device_name_with_special_characters_gets_no_allow_rules() {
    netdev::require_root!();
    in_test_netns(|state| {
        sh("iptables-nft -P FORWARD DROP");
        for name in UNUSUAL_NAMES {
            let access = Access { device: name.to_owned(), ..access(&SUBNETS, true) };
            let report = inspect(name, &access.subnets).unwrap();
            reconcile(&mut Reconciler::new(access, Some(state)), &mut Instant::now());
            assert_eq!(forward_rules("iptables-nft"), [""; 0], "{name}");
            assert_eq!(outcome_code(&report.forwarding[0].with_allow_rules), 'b', "{name}");
            assert!(unusable_name(name).is_some());
        }
    });
}

#[test]
fn suggested_commands_quote_names_and_allow_no_other_device() {
    netdev::require_root!();
    let egress = |name| egress_outcome(name, SUBNETS[0]);
    for firewall in [NFT_DROP_POLICY, "iptables-nft -P FORWARD DROP"] {
        in_test_netns(|_| {
            sh(firewall);
            for name in UNUSUAL_NAMES {
                let blocker = blocker_of(egress(name));
                sh(&blocker.fix);
                assert_eq!(egress(name), Outcome::Passes, "{}", blocker.fix);
            }
            assert_eq!(outcome_code(&egress("eth0")), 'b');
        });
    }
}
