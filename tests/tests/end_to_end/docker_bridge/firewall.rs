//! Randomly generated firewall rule sets must allow the same connections with heddle's driver as
//! with Docker's bridge driver.

use std::mem::discriminant;

use tests::prelude::*;

use super::hosts::Client::{Container, Host, Outside};
use super::hosts::{
    Addresses, CONTAINER_IPS, DriverComparison, Flow, GATEWAY, HOST_IPS, OUTSIDE_IPS, PORTS,
    PUBLISHED_PORTS, SUBNET, flows,
};

/// A placeholder in firewall rules for the network's device, whose name differs between hosts.
const DEVICE_MARKER: &str = "DEVICE";
const PRIVATE_RANGES: Addresses = ["172.16.0.0/12", "fc00::/7"];

test_cases! {
    firewall_rules_allow_the_same_connections: compare_rule_sets(""),
    #[ignore = "tests/run docker-slow"]
    firewall_rules_allow_the_same_connections_with_a_named_bridge:
        compare_rule_sets("--opt com.docker.network.bridge.name=br-named"),
}

fn compare_rule_sets(options: &str) {
    let (seed, count) = (env_number("HEDDLE_SEED", 67), 24 * env_number("HEDDLE_MUTATIONS", 1_u64));
    let mut comparison = DriverComparison::start();
    comparison.create_networks(options);
    comparison.hosts.iter().for_each(super::hosts::Host::serve_at_gateway);
    let devices: Vec<_> = comparison.hosts.iter().map(super::hosts::Host::gateway_device).collect();
    let flows = all_flows();
    comparison.wait_for_flows(&flows);
    assert!(comparison.offloaded_flow_count(1) > 0 && comparison.offloaded_flow_count(2) == 0);

    let (mut random, mut blocked_count) = (Random::new(seed), 0);
    for round in 0..count {
        let rules: Vec<_> = (0..=random.below(6)).map(|_| Rule::generate(&mut random)).collect();
        let script = match round % 2 {
            0 => iptables_script(&rules),
            _ => nftables_script(&rules, random.choose(&[-10, 0, 10])),
        };
        for (host, device) in comparison.hosts.iter().zip(&devices) {
            host.sh(&format!("{FLUSH_SCRIPT}\n{}", script.replace(DEVICE_MARKER, device)));
        }
        let outcomes =
            comparison.compare(&flows, &format!("seed {seed}, round {round}:\n{script}"));
        blocked_count += outcomes.iter().filter(|outcome| outcome.is_none()).count();
    }
    let attempts = flows.len() * usize::try_from(count).unwrap();
    println!("figure: {count} rule sets block the same {blocked_count} of {attempts} connections");
    assert!((attempts / 20..attempts * 19 / 20).contains(&blocked_count));
}

/// All flows between the containers and the outside or the host.
fn all_flows() -> Vec<Flow> {
    let flows_of_container = |number: usize| {
        let port = PORTS[number];
        [
            flows(Outside, HOST_IPS, PUBLISHED_PORTS[number]),
            flows(Host, CONTAINER_IPS[number], port),
            flows(Container(number), OUTSIDE_IPS, port),
            flows(Container(number), [GATEWAY, HOST_IPS][number], port),
        ]
    };
    [0, 1].map(flows_of_container).concat().concat()
}

const FLUSH_SCRIPT: &str = "nft 'add table inet site; delete table inet site'
for program in iptables ip6tables; do
    for chain in DOCKER-USER INPUT OUTPUT; do $program -w -F $chain; done
done";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Hook {
    Forward,
    Input,
    Output,
}

/// A firewall rule for TCP or UDP in both IP versions. Rules for other protocols are avoided, as
/// they could block neighbour discovery.
struct Rule {
    hook: Hook,
    protocol: &'static str,
    /// The rule's match conditions, each with a flag that negates it.
    conditions: Vec<(bool, Condition)>,
    verdict: &'static str,
}

#[derive(Clone, Copy)]
enum Condition {
    Source(Addresses),
    Destination(Addresses),
    SourcePort(u16),
    DestinationPort(u16),
    Input(&'static str),
    Output(&'static str),
    State(&'static str),
    IsDnat,
    OriginalDestination(Addresses),
    OriginalPort(u16),
}

impl Rule {
    fn generate(random: &mut Random) -> Self {
        let hook = random.choose(&[Hook::Forward, Hook::Forward, Hook::Input, Hook::Output]);
        let mut conditions: Vec<(bool, Condition)> = Vec::new();
        for _ in 0..=random.below(2) {
            let condition = Condition::generate(random);
            let is_repeated = |(_, old): &(_, _)| discriminant(old) == discriminant(&condition);
            let is_inapplicable = matches!(
                (hook, condition),
                (Hook::Input, Condition::Output(_)) | (Hook::Output, Condition::Input(_))
            );
            if !is_inapplicable && !conditions.iter().any(is_repeated) {
                conditions.push((random.below(5) == 0, condition));
            }
        }
        let (protocol, verdict) =
            (random.choose(&["tcp", "udp"]), random.choose(&["drop", "drop", "reject", "accept"]));
        Self { hook, protocol, conditions, verdict }
    }
}

impl Condition {
    fn generate(random: &mut Random) -> Self {
        let [first, second] = CONTAINER_IPS;
        let address =
            random.choose(&[first, second, SUBNET, PRIVATE_RANGES, GATEWAY, HOST_IPS, OUTSIDE_IPS]);
        let port = random.choose(&[PORTS, PUBLISHED_PORTS].concat());
        let device = random.choose(&[DEVICE_MARKER, DEVICE_MARKER, "br-+", "wan"]);
        let state = random.choose(&["new", "established", "related,established", "invalid"]);
        random.choose(&[
            Self::Source(address),
            Self::Destination(address),
            Self::SourcePort(port),
            Self::DestinationPort(port),
            Self::Input(device),
            Self::Output(device),
            Self::State(state),
            Self::IsDnat,
            Self::OriginalDestination(address),
            Self::OriginalPort(port),
        ])
    }

    fn iptables_match(self, is_negated: bool, version: usize) -> String {
        let negation = if is_negated { "!" } else { "" };
        match self {
            Self::Source(address) => format!("{negation} -s {}", address[version]),
            Self::Destination(address) => format!("{negation} -d {}", address[version]),
            Self::SourcePort(port) => format!("{negation} --sport {port}"),
            Self::DestinationPort(port) => format!("{negation} --dport {port}"),
            Self::Input(device) => format!("{negation} -i {device}"),
            Self::Output(device) => format!("{negation} -o {device}"),
            Self::State(state) => format!("-m conntrack {negation} --ctstate {state}"),
            Self::IsDnat => format!("-m conntrack {negation} --ctstate DNAT"),
            Self::OriginalDestination(address) => {
                format!("-m conntrack {negation} --ctorigdst {}", address[version])
            }
            Self::OriginalPort(port) => format!("-m conntrack {negation} --ctorigdstport {port}"),
        }
    }

    fn nftables_match(self, is_negated: bool, version: usize) -> String {
        let (negation, ip) = (if is_negated { "!=" } else { "" }, ["ip", "ip6"][version]);
        let mask_operator = if is_negated { "==" } else { "!=" };
        match self {
            Self::Source(address) => format!("{ip} saddr {negation} {}", address[version]),
            Self::Destination(address) => format!("{ip} daddr {negation} {}", address[version]),
            Self::SourcePort(port) => format!("th sport {negation} {port}"),
            Self::DestinationPort(port) => format!("th dport {negation} {port}"),
            Self::Input(device) => format!("iifname {negation} \"{}\"", device.replace('+', "*")),
            Self::Output(device) => format!("oifname {negation} \"{}\"", device.replace('+', "*")),
            Self::State(state) => format!("ct state {negation} {{ {state} }}"),
            Self::IsDnat => format!("ct status & dnat {mask_operator} 0"),
            Self::OriginalDestination(address) => {
                format!("ct original {ip} daddr {negation} {}", address[version])
            }
            Self::OriginalPort(port) => format!("ct original proto-dst {negation} {port}"),
        }
    }
}

/// A script that appends the rules to the chains that Docker leaves to the administrator.
fn iptables_script(rules: &[Rule]) -> String {
    let mut script = String::new();
    for (version, program) in ["iptables", "ip6tables"].into_iter().enumerate() {
        for Rule { hook, protocol, conditions, verdict } in rules {
            let chain = ["DOCKER-USER", "INPUT", "OUTPUT"][*hook as usize];
            let conditions = conditions
                .iter()
                .map(|(is_negated, condition)| condition.iptables_match(*is_negated, version));
            let (conditions, target) =
                (Vec::from_iter(conditions).join(" "), verdict.to_uppercase());
            script += &format!("{program} -w -A {chain} -p {protocol} {conditions} -j {target}\n");
        }
    }
    script
}

/// A script that loads the rules into a separate nftables table.
fn nftables_script(rules: &[Rule], priority: i32) -> String {
    const HOOKS: [&str; 3] = ["forward", "input", "output"];
    let mut script = "nft -f - <<'END'\nadd table inet site\n".to_owned();
    for hook in HOOKS {
        let chain_spec = format!("type filter hook {hook} priority {priority};");
        script += &format!("add chain inet site {hook} {{ {chain_spec} }}\n");
    }
    for (version, family) in ["ipv4", "ipv6"].into_iter().enumerate() {
        for Rule { hook, protocol, conditions, verdict } in rules {
            let conditions = conditions
                .iter()
                .map(|(is_negated, condition)| condition.nftables_match(*is_negated, version));
            let (chain, conditions) = (HOOKS[*hook as usize], Vec::from_iter(conditions).join(" "));
            let meta_match = format!("meta nfproto {family} meta l4proto {protocol}");
            script += &format!("add rule inet site {chain} {meta_match} {conditions} {verdict}\n");
        }
    }
    script + "END\n"
}
