//! Foreign filter rules, in one form for nftables and legacy iptables.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use netdev::netlink::nftables::Hook;

use super::names::is_plain_name;
use super::packet::{CT_ESTABLISHED, Field, Packet, Version, XT_DNAT};
use super::stage::Stage;

/// A snapshot of the foreign tables that filter received or forwarded packets.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ruleset {
    pub(super) tables: Vec<Table>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Table {
    /// The iptables back end that holds the table; `None` for a native nftables table.
    pub backend: Option<Backend>,
    /// The table's IP version; `None` for the `inet` family.
    pub version: Option<Version>,
    pub name: String,
    pub chains: BTreeMap<String, Chain>,
}

/// Where iptables stores its rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Backend {
    Nft,
    Legacy,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Chain {
    /// The [`Hook`] of a base chain.
    pub hook: Option<u32>,
    /// A base chain's priority in its netfilter hook.
    pub priority: i32,
    /// Whether the base chain's default policy is `drop`.
    pub policy_drops: bool,
    pub rules: Vec<Rule>,
}

/// A firewall rule. A rule with a verdict map is expanded into one `Rule` per map element, all with
/// the same `number`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Rule {
    /// The line number in iptables, or the handle in a native table.
    pub number: u64,
    pub conditions: Vec<Condition>,
    pub action: Action,
    /// The text of the iptables `comment` match.
    pub comment: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) enum Action {
    #[default]
    Continue,
    Accept,
    /// Drop or reject.
    Drop,
    /// A NAT statement. It ends the chain with an accept verdict.
    Translate,
    Return,
    Jump(String),
    Goto(String),
    /// Any verdict is possible, as with a queue to user space.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Condition {
    /// Matches if the field, ANDed with `mask`, lies in one of `ranges` (in none if `negated`).
    /// Values are compared bytewise, up to the length of the range's bounds. Bytes beyond the end
    /// of `mask` are not masked.
    Test { field: Field, mask: Vec<u8>, ranges: Vec<RangeInclusive<Vec<u8>>>, negated: bool },
    /// The result is the same for all evaluated packets.
    Constant(bool),
    /// The match is not implemented, or depends on state such as a rate limit.
    Unknown,
}

/// The iptables chain that holds heddle's allow rules.
pub(super) const FORWARD: &str = "FORWARD";

impl Ruleset {
    /// A copy of the ruleset with the allow rules that heddle adds for `device` under
    /// `firewall = "auto"`.
    pub(super) fn with_allow_rules(&self, device: &str) -> Self {
        let mut ruleset = self.clone();
        ruleset.add_allow_rules(device);
        ruleset
    }

    pub(super) fn add_allow_rules(&mut self, device: &str) {
        if !is_plain_name(device) {
            return;
        }
        // Build the rules `Allow::From` and `Allow::To` as they would be decoded from the kernel.
        let accept_rule =
            |conditions| Rule { conditions, action: Action::Accept, ..Rule::default() };
        let egress = accept_rule(vec![Condition::device_is(Field::InputName, device)]);
        let state_match = Condition::any_bit(Field::XtState, CT_ESTABLISHED | XT_DNAT);
        let ingress =
            accept_rule(vec![Condition::device_is(Field::OutputName, device), state_match]);
        let zone_hooks = [Hook::Input, Hook::Forward].map(|hook| Some(hook as u32));
        for table in &mut self.tables {
            let joins_zone = table.is_firewalld() && !table.has_zone(device);
            let has_forward = table.iptables_forward().is_some();
            for (name, chain) in &mut table.chains {
                if joins_zone && zone_hooks.contains(&chain.hook) {
                    chain.rules.insert(0, egress.clone());
                }
                if has_forward && name == FORWARD && chain.policy_drops {
                    chain.rules.extend([egress.clone(), ingress.clone()]);
                }
            }
        }
    }

    /// The sorted names of Docker's bridges, taken from the output devices in Docker's forwarding
    /// chains.
    pub(super) fn docker_bridges(&self) -> Vec<String> {
        let mut rules: Vec<&Rule> = Vec::new();
        for table in &self.tables {
            let is_docker_chain = |name: &str| match table.backend {
                Some(_) => {
                    table.name == "filter" && name.starts_with("DOCKER") && name != "DOCKER-USER"
                }
                None => table.name == "docker-bridges",
            };
            let chains = table.chains.iter().filter(|(name, _)| is_docker_chain(name));
            rules.extend(chains.flat_map(|(_, chain)| &chain.rules));
        }
        let conditions = rules.into_iter().flat_map(|rule| &rule.conditions);
        let outputs = conditions.filter(|condition| condition.tests_field(Field::OutputName));
        let parse_name =
            |bytes| Some(String::from_utf8_lossy(bytes).split_once('\0')?.0.to_owned());
        let names: BTreeSet<_> = outputs.flat_map(device_names).filter_map(parse_name).collect();
        names.into_iter().collect()
    }
}

impl Table {
    /// The chain `FORWARD`, if this is the `filter` table of iptables.
    pub(super) fn iptables_forward(&self) -> Option<&Chain> {
        let chain = self.chains.get(FORWARD)?;
        let is_hooked = chain.hook == Some(Hook::Forward as u32);
        (self.backend.is_some() && self.name == "filter" && is_hooked).then_some(chain)
    }

    /// Whether firewalld manages this table, with either of its back ends.
    pub(super) fn is_firewalld(&self) -> bool {
        match self.backend {
            None => self.name == "firewalld",
            Some(_) => self.chains.contains_key("INPUT_ZONES"),
        }
    }

    /// Whether firewalld has assigned a zone to `device`, judging by the rules in its zone dispatch
    /// chains.
    pub(super) fn has_zone(&self, device: &str) -> bool {
        let stage = Stage::new(&Packet::from_device(device), Hook::Input, 0, false);
        self.zone_bindings().any(|condition| condition.is_satisfied(&stage) == Some(true))
    }

    /// Like [`Self::has_zone`], but a wildcard does not count.
    pub(super) fn has_zone_by_name(&self, device: &str) -> bool {
        let name = format!("{device}\0");
        self.zone_bindings().flat_map(device_names).any(|bound| bound.starts_with(name.as_bytes()))
    }

    fn zone_bindings(&self) -> impl Iterator<Item = &Condition> {
        let is_dispatch =
            |name: &str| name.ends_with("INPUT_ZONES") || name.ends_with("INPUT_POLICIES");
        let dispatch_chains = self.chains.iter().filter(move |(name, _)| is_dispatch(name));
        let rules = dispatch_chains.flat_map(|(_, chain)| &chain.rules);
        let conditions = rules.flat_map(|rule| &rule.conditions);
        conditions.filter(|condition| condition.tests_field(Field::InputName))
    }
}

impl Backend {
    /// The program that edits this back end's rules.
    pub(super) const fn program(self, version: Version) -> &'static str {
        match self {
            Self::Nft => version.select("iptables-nft", "ip6tables-nft"),
            Self::Legacy => version.select("iptables-legacy", "ip6tables-legacy"),
        }
    }
}

impl Condition {
    pub(super) fn in_ranges(field: Field, ranges: Vec<RangeInclusive<Vec<u8>>>) -> Self {
        Self::Test { field, mask: Vec::new(), ranges, negated: false }
    }

    pub(super) fn masked(field: Field, mask: Vec<u8>, value: Vec<u8>) -> Self {
        Self::Test { field, mask, ranges: vec![value.clone()..=value], negated: false }
    }

    pub(super) fn equals(field: Field, value: Vec<u8>) -> Self {
        Self::masked(field, Vec::new(), value)
    }

    pub(super) fn any_bit(field: Field, bits: u32) -> Self {
        Self::masked(field, bits.to_ne_bytes().into(), vec![0; 4]).negated_if(true)
    }

    /// A condition that `field` equals a device name. As in iptables, a trailing `+` matches any
    /// suffix.
    pub(super) fn device_is(field: Field, name: &str) -> Self {
        let prefix = name.strip_suffix('+').map_or_else(|| format!("{name}\0"), str::to_owned);
        Self::equals(field, prefix.into_bytes())
    }

    /// A condition that the port number at `offset` in the transport header is in one of `ranges`.
    pub(super) fn port_in(offset: usize, ranges: impl IntoIterator<Item = (u16, u16)>) -> Self {
        let to_bytes = |port: u16| port.to_be_bytes().to_vec();
        let ranges = ranges.into_iter().map(|(first, last)| to_bytes(first)..=to_bytes(last));
        Self::in_ranges(Field::Transport(offset, 2), ranges.collect())
    }

    pub(super) fn tests_field(&self, expected_field: Field) -> bool {
        matches!(self, Self::Test { field, .. } if *field == expected_field)
    }

    pub(super) fn negated_if(mut self, negate: bool) -> Self {
        if let Self::Test { negated: flag, .. } | Self::Constant(flag) = &mut self {
            *flag ^= negate;
        }
        self
    }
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
