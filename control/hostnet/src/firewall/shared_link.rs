//! Foreign rules that were written for the shared link, `heddle-out`. Releases 147231e and 713f164
//! pass all networks through it, and translate published ports to placeholder addresses. Such a
//! rule stops matching when a network gets a device of its own.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netdev::netlink::address::octets;
use netdev::netlink::nftables::Hook;

use super::Error;
use super::blocker::{Blocker, Outcome};
use super::firewalld::Zone;
use super::iptables::is_heddle_rule;
use super::packet::{Connection, Device, Field, Original, Packet, Version};
use super::read;
use super::ruleset::{Action, Chain, Condition, Rule, Ruleset, Table};

/// A foreign rule that depends on the shared link. `Display` names it, and says what to write
/// instead.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharedLinkRule {
    /// The rule, its chain and its table.
    rule_label: String,
    match_text: String,
    advice: String,
}

/// A published port that the kernel translates to another number: its protocol, and its number
/// before and after.
pub type MappedPort = (u8, [u16; 2]);

/// Only this many mapped ports are evaluated, so that thousands of ports do not delay a start.
const MAX_EVALUATED_PORTS: usize = 256;

/// The address ranges that only the device `heddle-out` uses: the placeholder DNAT targets and its
/// default subnets. Each is given by its first address and its prefix length in bytes.
const SHARED_LINK_RANGES: [(IpAddr, usize); 4] = [
    (IpAddr::V4(Ipv4Addr::new(240, 0, 0, 0)), 1),
    (IpAddr::V4(Ipv4Addr::new(169, 254, 104, 0)), 3),
    (IpAddr::V6(Ipv6Addr::new(0xfd68, 0x6564, 0x646c, 0x66, 0, 0, 0, 0)), 8),
    (IpAddr::V6(Ipv6Addr::new(0xfd68, 0x6564, 0x646c, 0x65, 0, 0, 0, 0)), 8),
];

/// Finds other programs' rules that match `device` in a chain that has no rule for the per-network
/// devices, whose names start with `prefix`. Also finds rules that block the host port of an entry
/// of `ports` but not its DNAT target port.
pub fn shared_link_rules(
    device: &str,
    prefix: &str,
    ports: &[MappedPort],
) -> Result<Vec<SharedLinkRule>, Error> {
    let mut rules = read::all_tables(device)?.shared_link_rules(device, prefix);
    if !ports.is_empty() {
        let ruleset = Ruleset::load(device)?.with_allow_rules(device);
        let check_port = |port| {
            [Version::V4, Version::V6]
                .map(|version| ruleset.rule_blocking_host_port(device, version, port))
        };
        rules
            .extend(ports.iter().take(MAX_EVALUATED_PORTS).copied().flat_map(check_port).flatten());
    }
    rules.sort();
    rules.dedup();
    Ok(rules)
}

impl SharedLinkRule {
    /// Describes the rule and what it matches, for a warning.
    pub fn description(&self) -> String {
        format!("{} matches {}", self.rule_label, self.match_text)
    }

    /// How to rewrite the rule.
    pub fn advice(&self) -> &str {
        &self.advice
    }
}

impl fmt::Display for SharedLinkRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.description(), self.advice)
    }
}

impl Ruleset {
    pub(super) fn shared_link_rules(&self, device: &str, prefix: &str) -> Vec<SharedLinkRule> {
        let mut rules = Vec::new();
        for table in &self.tables {
            if table.is_firewalld() {
                rules.extend(shared_link_zone(table, device, prefix));
                continue;
            }
            for (name, chain) in &table.chains {
                rules.extend(link_rules_in_chain(table, name, chain, device, prefix));
            }
        }
        rules
    }

    fn rule_blocking_host_port(
        &self,
        device: &str,
        version: Version,
        (protocol, [host, target]): MappedPort,
    ) -> Option<SharedLinkRule> {
        let blocker_of = |port| {
            let packet = Packet {
                version,
                input: Device::towards(version.internet_address()).unwrap_or_default(),
                output: Some(Device::named(device)),
                protocol,
                destination_port: Some(port),
                connection: Connection::Dnat,
                original: Original::Probably(None),
                ..Packet::from_device(device)
            };
            match self.evaluate_at(&[Hook::Forward, Hook::Postrouting], &packet) {
                Outcome::Passes => None,
                Outcome::Blocked(blocker) | Outcome::Unknown(blocker) => Some(blocker),
            }
        };
        let rule = blocker_of(host).filter(|rule| Some(rule) != blocker_of(target).as_ref())?;
        Some(SharedLinkRule {
            rule_label: rule.to_string(),
            match_text: format!("the published port {host}, which is now {target} after DNAT"),
            advice: format!("match port {target}, or the original port (`--ctorigdstport {host}`)"),
        })
    }
}

fn link_rules_in_chain(
    table: &Table,
    name: &str,
    chain: &Chain,
    device: &str,
    prefix: &str,
) -> Vec<SharedLinkRule> {
    let rules = || chain.rules.iter().filter(|rule| !is_heddle_rule(rule));
    let is_network_device = |name: &[u8]| name.starts_with(prefix.as_bytes());
    if rules().flat_map(|rule| &rule.conditions).flat_map(device_names).any(is_network_device) {
        return Vec::new();
    }
    let device_name = format!("{device}\0").into_bytes();
    let is_shared_link = |name: &[u8]| {
        let name = name.split_inclusive(|byte| *byte == 0).next().unwrap_or_default();
        !name.is_empty() && device_name.starts_with(name) && !prefix.as_bytes().starts_with(name)
    };
    let index = Device::named(device).index.to_ne_bytes();
    let describe = |condition: &Condition| {
        if device_names(condition).any(is_shared_link) || has_index(condition, index) {
            let advice =
                format!("add the same rule for the networks' devices, `{prefix}+` or `{prefix}*`");
            return Some((format!("the device {device}"), advice));
        }
        let advice = "match the containers' own addresses, or the services' VIPs".to_owned();
        matched_link_range(condition)
            .map(|address| (format!("addresses from {address} on"), advice))
    };
    let link_rules = rules().filter_map(|rule| {
        let (match_text, advice) = rule.conditions.iter().find_map(describe)?;
        let rule_label = Blocker::new(table, name, Some(rule.number)).to_string();
        Some(SharedLinkRule { rule_label, match_text, advice })
    });
    link_rules.collect()
}

/// Reports a firewalld zone that the administrator has assigned to `device`, unless the per-network
/// devices have a zone too.
fn shared_link_zone(table: &Table, device: &str, prefix: &str) -> Option<SharedLinkRule> {
    let is_heddles = |chain: &str| {
        [Zone::Trusted, Zone::Own].iter().any(|zone| chain.ends_with(&format!("_{}", zone.name())))
    };
    let is_own_binding = |rule: &Rule| {
        let mut names = rule.conditions.iter().flat_map(device_names);
        matches!(&rule.action, Action::Jump(to) | Action::Goto(to) if is_heddles(to))
            && names.any(|name| name.starts_with(device.as_bytes()))
    };
    let mut rules = table.chains.values().flat_map(|chain| &chain.rules);
    let is_restricted = table.has_zone(device) && !rules.any(is_own_binding);
    (is_restricted && !table.has_zone(&format!("{prefix}0"))).then(|| SharedLinkRule {
        rule_label: "a zone of firewalld".to_owned(),
        match_text: format!("the device {device}"),
        advice: format!("add the interface `{prefix}+` to that zone"),
    })
}

/// The device names that a condition compares against. A name without a NUL terminator is a prefix
/// match.
pub(super) fn device_names(condition: &Condition) -> impl Iterator<Item = &[u8]> {
    let ranges = match condition {
        Condition::Test { field: Field::InputName | Field::OutputName, ranges, .. } => &ranges[..],
        _ => &[],
    };
    ranges.iter().map(|range| range.start().as_slice())
}

fn has_index(condition: &Condition, index: [u8; 4]) -> bool {
    matches!(condition, Condition::Test { field: Field::InputIndex | Field::OutputIndex, ranges, .. }
        if index != [0; 4] && ranges.iter().any(|range| *range.start() == index))
}

/// The entry of [`SHARED_LINK_RANGES`] with which a condition compares the destination address, if
/// any. Matches on sets or on the source are ignored, because bogon filters list 240.0.0.0/4 that
/// way.
fn matched_link_range(condition: &Condition) -> Option<IpAddr> {
    let Condition::Test { field: Field::Network(offset, _), ranges, .. } = condition else {
        return None;
    };
    let [range] = &ranges[..] else { return None };
    let is_matched = |(address, length): &(IpAddr, usize)| {
        *offset == Version::of(*address).select(16, 24)
            && range.start().starts_with(&octets(*address)[..*length])
    };
    SHARED_LINK_RANGES.into_iter().find(is_matched).map(|(address, _)| address)
}
