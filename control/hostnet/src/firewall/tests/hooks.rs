//! Tests of rules in the prerouting and postrouting hooks, of per-device forwarding sysctls, and of
//! traffic to the gateway address.

use super::*;

#[test]
fn iptables_rules_before_and_after_routing_are_evaluated() {
    netdev::require_root!();
    let cases = [
        ("raw", "PREROUTING -i out -j DROP", "bpp"),
        ("raw", "PREROUTING -i uplink -j DROP", "pbb"),
        ("raw", "PREROUTING -m conntrack --ctstate NEW -j DROP", "???"),
        ("raw", "PREROUTING -d 192.0.2.1 -j DROP", "p??"),
        ("raw", "PREROUTING -d 10.0.9.0/24 -j DROP", "ppp"),
        ("raw", "PREROUTING -d 172.17.0.2 ! -i docker0 -j DROP", "ppp"),
        ("raw", "PREROUTING -m rpfilter --validmark --invert -j DROP", "ppp"),
        ("mangle", "PREROUTING -m conntrack --ctstate INVALID,DNAT -j DROP", "ppp"),
        ("mangle", "PREROUTING -j DROP", "bbb"),
        ("mangle", "POSTROUTING -s 10.0.9.0/24 -j DROP", "bpp"),
        ("mangle", "POSTROUTING -o out -j DROP", "pbb"),
    ];
    for backend in BACKENDS {
        in_test_netns(|_| {
            for (table, rule, expected) in cases {
                let iptables = format!("iptables-{backend} -w -t {table}");
                sh(&format!("{iptables} -A {rule}"));
                assert_eq!(outcomes(), format!("{expected}ppp"), "{backend}: {rule}");
                sh(&format!("{iptables} -F"));
            }
        });
    }
}

#[test]
fn chain_priority_decides_whether_rules_see_translated_addresses() {
    netdev::require_root!();
    let cases = [
        ("prerouting priority 10", "fib saddr . mark . iif oif missing drop", "pppppp"),
        ("prerouting priority -300", "fib saddr . iif oif 0 drop", "pppppp"),
        ("prerouting priority -300", "drop", "bbbbbb"),
        ("prerouting priority 0", "drop", "bbbbbb"),
        ("prerouting priority 0", "oifname out drop", "pppppp"),
        ("prerouting priority 0", "ip daddr 10.0.9.0/24 drop", "pbbppp"),
        ("postrouting priority 0", "ip saddr 10.0.9.0/24 drop", "bppppp"),
        ("postrouting priority 200", "oif uplink ip saddr 10.0.9.0/24 drop", "?ppppp"),
    ];
    in_test_netns(|_| {
        for (hook, rule, expected) in cases {
            sh(&format!(
                "nft 'flush ruleset; add table inet own
                 add chain inet own edge {{ type filter hook {hook}; }}; add rule inet own edge {rule}'"
            ));
            assert_eq!(outcomes(), expected, "{hook}: {rule}");
        }
    });
}

#[test]
fn suggested_commands_override_policies_before_and_after_routing() {
    netdev::require_root!();
    let iptables = BACKENDS.into_iter().flat_map(|backend| {
        ["raw -P PREROUTING", "mangle -P PREROUTING", "mangle -P POSTROUTING"]
            .map(|chain| format!("iptables-{backend} -w -t {chain} DROP"))
    });
    let hooks = ["prerouting priority -300", "prerouting priority 0", "postrouting priority 0"];
    let nft_scripts = hooks.map(|hook| {
        format!(
            "nft 'table inet own {{ chain edge {{ type filter hook {hook}; policy drop; }}; }}'"
        )
    });
    for firewall in iptables.chain(nft_scripts) {
        in_test_netns(|_| {
            sh(&firewall);
            assert!(outcomes().contains('b'), "{firewall}");
            for entry in report().forwarding {
                if let Outcome::Blocked(blocker) = entry.now {
                    sh(&blocker.fix);
                }
            }
            assert!(!outcomes().contains('b'), "{firewall}");
        });
    }
}

#[test]
fn disabled_forwarding_on_the_uplink_is_reported() {
    netdev::require_root!();
    in_test_netns(|_| {
        let (endpoint, remote) = ([10, 0, 9, 2].into(), [198, 51, 100, 1].into());
        let (protocol, ports) = (protocol::TCP, Some((6000, 80)));
        let egress = Flow { source: endpoint, destination: remote, protocol, ports, is_new: true };
        let client = Flow { source: remote, destination: endpoint, ..egress };
        let sysctl = "net/ipv4/conf/uplink/forwarding";
        sh("echo 0 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv4/ip_forward");
        assert_eq!(disabled_ipv4_forwarding(Some("out")), None);
        sh(&format!("echo 0 >/proc/sys/{sysctl}"));
        let expected = Onward::NotForwarding(sysctl.to_owned());
        assert_eq!(egress.onward("out").unwrap(), expected);
        assert_eq!(client.inbound("out", [192, 0, 2, 1].into()).unwrap(), Some(expected));
        assert_eq!(disabled_ipv4_forwarding(Some("out")).as_deref(), Some(sysctl));
    });
}

#[test]
fn rule_that_drops_replies_from_a_published_port_is_reported() {
    netdev::require_root!();
    in_test_netns(|_| {
        let (source, destination) = ([198, 51, 100, 1].into(), [240, 0, 0, 1].into());
        let (protocol, ports) = (protocol::TCP, Some((6000, 80)));
        let client = Flow { source, destination, protocol, ports, is_new: true };
        let outcome_codes = || match client.inbound("out", [192, 0, 2, 1].into()).unwrap() {
            Some(Onward::Forwarded { request, reply, .. }) => {
                [outcome_code(&request), outcome_code(&reply)]
            }
            other => panic!("{other:?}"),
        };
        sh("echo 1 >/proc/sys/net/ipv4/ip_forward; iptables-nft -P FORWARD DROP
            iptables-nft -A FORWARD -m conntrack --ctstate DNAT -j ACCEPT");
        assert_eq!(outcome_codes(), ['p', 'p']);
        sh("iptables-nft -t raw -A PREROUTING -i out -j DROP");
        assert_eq!(outcome_codes(), ['p', 'b']);
    });
}

#[test]
fn input_drop_policy_blocks_the_gateway_address() {
    netdev::require_root!();
    in_test_netns(|_| {
        let outcome = || report().to_gateway("out", SUBNETS[0].parse().unwrap(), true);
        sh("iptables-nft -P INPUT DROP; iptables-nft -A INPUT -p tcp --dport 443 -j ACCEPT");
        let blocker = blocker_of(outcome());
        assert_eq!(blocker.fix, "iptables-nft -A INPUT -i out -j ACCEPT");
        sh(&blocker.fix);
        assert_eq!(outcome(), Outcome::Passes);
    });
}
