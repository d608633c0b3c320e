//! The encoding is checked against `nft`, which decodes it independently.

use std::process::Command;

use super::*;
use crate::testing::host_with_veth;

fn sample_table() -> Table {
    let prefix = |address: &str, length| (address.parse().unwrap(), length);
    let dnat_matches =
        [Match::Protocol(6), Match::DestinationPortIn("ports".into()), Match::ToLocal];
    let prerouting_rules = vec![
        Rule::new([Match::Source(prefix("fe80::1", 10))], Action::Accept),
        Rule::new(dnat_matches, Action::Dnat([169, 254, 1, 1].into()))
            .unless(Match::Destination(prefix("127.0.0.0", 8))),
    ];
    let forward_rules = vec![
        Rule::new([Match::State(state::ESTABLISHED | state::RELATED)], Action::Accept),
        Rule::new([Match::InputKind("bridge")], Action::Drop).unless(Match::Status(status::DNAT)),
    ];
    let high_ports =
        [Match::Input("out".into()), Match::Protocol(17), Match::SourcePorts(1024..=2047)];
    let postrouting_rules = vec![Rule::new(high_ports, Action::Masquerade(Some(1024..=2047)))];
    let chain = |name, kind, hook, rules| Chain { name, kind, hook, priority: -7, rules };
    // 1,500 port ranges, so that the set needs several netlink messages.
    let odd_ports = (0..1500).map(|step| 2 * step + 1..=2 * step + 1).collect();
    Table {
        name: "own".to_owned(),
        port_sets: vec![
            ("ports".to_owned(), vec![65_000..=65_535, 80..=80, 81..=90, 85..=86]),
            ("many".to_owned(), odd_ports),
        ],
        chains: vec![
            chain("pre", ChainKind::Nat, Hook::Prerouting, prerouting_rules),
            chain("through", ChainKind::Filter, Hook::Forward, forward_rules),
            chain("post", ChainKind::Nat, Hook::Postrouting, postrouting_rules),
        ],
    }
}

#[test]
fn nftables_table_can_be_replaced_listed_and_removed() {
    crate::require_root!();
    let (namespace, _) = host_with_veth();
    namespace.run(|| {
        let mut nftables = Nftables::open().unwrap();
        let generation = nftables.generation().unwrap();
        for _ in 0..2 {
            nftables.replace(&sample_table()).unwrap();
        }
        assert_ne!(nftables.generation().unwrap(), generation);
        let listing = Command::new("nft").args(["list", "ruleset"]).output().unwrap();
        let listing = String::from_utf8(listing.stdout).unwrap();
        let ruleset = listing.split_whitespace().collect::<Vec<_>>().join(" ");
        for line in [
            "elements = { 80-90, 65000-65535 }",
            "2997, 2999 }",
            "ip6 saddr fe80::/10 accept",
            "tcp dport @ports fib daddr type local ip daddr != 127.0.0.0/8 dnat ip to 169.254.1.1",
            "ct state established,related accept",
            "meta iifkind \"bridge\" ct status ! dnat counter packets 0 bytes 0 drop",
            "iifname \"out\" udp sport 1024-2047 masquerade to :1024-2047",
        ] {
            assert!(ruleset.contains(line), "{line}\n{listing}");
        }
        let hooks: Vec<_> = nftables.chains().unwrap().iter().map(|chain| chain.hook).collect();
        assert_eq!(hooks, [0, 2, 4].map(|hook| Some((hook, -7))));
        let rules = nftables.rules(Some("own")).unwrap();
        assert_eq!(rules.len(), sample_table().rule_count());
        assert_eq!(rules[4].expressions.last().unwrap().name, "masq");
        // If the kernel rejects a table, the ruleset is unchanged and the netlink connection stays
        // usable.
        let mut bad_table = sample_table();
        bad_table.port_sets.clear();
        assert!(nftables.replace(&bad_table).is_err());
        assert_eq!(nftables.rules(None).unwrap(), rules);
        for _ in 0..2 {
            nftables.remove("own").unwrap();
        }
        assert_eq!(nftables.rules(Some("own")).unwrap(), []);
    });
}
