//! Names that are patterns, options or syntax to other programs.

use super::*;

const NAMES: [&str; 7] = ["e+", "a;b", "a$(id)", "a'b", "!", "-j", "a`id`"];

#[test]
fn an_unusual_device_name_gets_no_allow_rules() {
    on_host(|state| {
        sh("iptables-nft -P FORWARD DROP");
        for name in NAMES {
            let access = Access { device: name.to_owned(), ..access(&SUBNETS, true) };
            let report = inspect(name, &access.subnets).unwrap();
            settle(&mut Reconciler::new(access, Some(state)), &mut Instant::now());
            assert_eq!(forward_rules("iptables-nft"), [""; 0], "{name}");
            assert_eq!(letter(&report.forwarding[0].with_allow_rules), 'b', "{name}");
            assert!(unusable_name(name).is_some());
        }
    });
}

#[test]
fn suggested_commands_quote_names_and_allow_no_other_device() {
    let nft_script = "nft 'add table ip own
        add chain ip own through { type filter hook forward priority 0; policy drop; }'";
    let iptables = "iptables-nft -P FORWARD DROP";
    let egress = |name| egress(name, SUBNETS[0]);
    for firewall in [nft_script, iptables] {
        on_host(|_| {
            sh(firewall);
            for name in NAMES {
                let Outcome::Blocked(blocker) = egress(name) else { panic!("{name}") };
                sh(&blocker.fix);
                assert_eq!(egress(name), Outcome::Passes, "{}", blocker.fix);
            }
            assert_eq!(letter(&egress("eth0")), 'b');
        });
    }
}
