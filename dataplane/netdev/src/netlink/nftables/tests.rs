//! The encoding is checked against `nft`, which decodes it independently.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::process::Command;
use std::thread;

use super::*;
use crate::testing::{TempNetns, host_with_veth};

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

fn nft(commands: &str) -> String {
    let output = Command::new("nft").args(commands.split(' ')).output().unwrap();
    assert!(output.status.success(), "nft {commands}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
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
        assert_eq!(nftables.generation().unwrap(), generation + nftables.commits());
        let listing = nft("list ruleset");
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

#[test]
fn a_rejected_table_leaves_nothing_behind() {
    crate::require_root!();
    TempNetns::create().run(|| {
        let mut nftables = Nftables::open().unwrap();
        let mut bad_table = sample_table();
        // Rules need this set. The other set is created before the kernel rejects them.
        bad_table.port_sets.remove(0);
        // The errors for this many rules overflow the socket's receive buffer.
        bad_table.chains[0].rules = vec![bad_table.chains[0].rules[1].clone(); 2000];
        let error = nftables.replace(&bad_table).unwrap_err();
        assert!(error.has_errno(Errno::NOENT), "{error}");
        assert_eq!(nft("list ruleset"), "");
        nftables.replace(&sample_table()).unwrap();
        let listing = nft("--handle list ruleset");
        assert!(nftables.replace(&bad_table).is_err());
        assert_eq!(nft("--handle list ruleset"), listing);
    });
}

#[test]
fn a_replacement_undoes_other_programs_changes() {
    crate::require_root!();
    TempNetns::create().run(|| {
        let mut nftables = Nftables::open().unwrap();
        // The order of the chains depends on when each was created.
        let lines = || {
            let mut lines = Vec::from_iter(nft("list ruleset").lines().map(str::to_owned));
            lines.sort();
            lines
        };
        nftables.replace(&sample_table()).unwrap();
        let expected = lines();
        for change in [
            "flush table inet own",
            "add table inet own { flags dormant; }",
            "add element inet own ports { 443 }",
            "add chain inet own through { policy drop; }",
            "add chain inet own extra { type filter hook input priority 0; policy drop; }",
            "add rule inet own through udp dport { 1, 3 } jump { counter; }",
            "add chain inet own target; \
             add map inet own verdicts { type mark : verdict; elements = { 1 : jump target }; }",
            "flush chain inet own pre; delete chain inet own pre; \
             add chain inet own pre { type filter hook prerouting priority 5; }",
            // What an interrupted replacement leaves.
            "add set inet own ports-new { type mark; }; add rule inet own pre meta mark @ports-new",
        ] {
            nft(change);
            assert_ne!(lines(), expected, "{change}");
            nftables.replace(&sample_table()).unwrap();
            assert_eq!(lines(), expected, "{change}");
        }
    });
}

#[test]
fn no_packet_passes_a_drop_rule_while_its_table_is_replaced() {
    const REPLACEMENTS: usize = 100;
    crate::require_root!();
    let namespace = TempNetns::create();
    namespace.ip("link set lo up");
    namespace.run(|| {
        let server = UdpSocket::bind("127.0.0.1:7002").unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        let conditions = [Match::Protocol(17), Match::DestinationPortIn("ports".into())];
        let mut table = sample_table();
        table.port_sets[0].1 = Vec::from_iter(Some(7000..=7005));
        table.chains = vec![Chain {
            name: "input",
            kind: ChainKind::Filter,
            hook: Hook::Input,
            priority: 0,
            rules: vec![Rule::new(conditions, Action::Drop)],
        }];
        let mut nftables = Nftables::open().unwrap();
        nftables.replace(&table).unwrap();
        thread::scope(|scope| {
            let writer =
                scope.spawn(|| (0..REPLACEMENTS).try_for_each(|_| nftables.replace(&table)));
            while !writer.is_finished() {
                client.send_to(b"early", "127.0.0.1:7002").unwrap();
            }
            writer.join().unwrap().unwrap();
        });
        server.set_nonblocking(true).unwrap();
        let received = server.recv(&mut [0; 8]);
        assert_eq!(received.map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
        // Only the rule has stopped them.
        nftables.remove("own").unwrap();
        client.send_to(b"late", "127.0.0.1:7002").unwrap();
        crate::testing::wait_until("a datagram arrives", || server.recv(&mut [0; 8]).is_ok());
    });
}
