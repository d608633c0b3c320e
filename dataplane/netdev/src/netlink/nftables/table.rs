//! The description of an nftables table, and the messages that create its contents.

use std::ops::RangeInclusive;

use super::super::netfilter::{Message, nested, text, u32_attr};
use super::{NFT_SUBSYS, Rule, Set};

pub(super) const NEW_CHAIN: u16 = NFT_SUBSYS << 8 | 3;
pub(super) const NEW_RULE: u16 = NFT_SUBSYS << 8 | 6;
pub(super) const NEW_SET: u16 = NFT_SUBSYS << 8 | 9;
const NEW_ELEMENTS: u16 = NFT_SUBSYS << 8 | 12;
const NF_ACCEPT: u32 = 1;
/// The maximum number of set elements per netlink message, since an attribute is limited to 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 512;

/// A table of the `inet` family, which sees IPv4 and IPv6.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Table {
    /// Its name.
    pub name: String,
    /// Named sets of port ranges, which may overlap.
    pub port_sets: Vec<(String, Vec<RangeInclusive<u16>>)>,
    /// Its base chains.
    pub chains: Vec<Chain>,
}

/// A base chain, with the policy `accept`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// Its name.
    pub name: &'static str,
    /// The chain type: filter or NAT.
    pub kind: ChainKind,
    /// The netfilter hook.
    pub hook: Hook,
    /// The chain's priority. Chains on the same hook run in ascending order of priority.
    pub priority: i32,
    /// Its rules, in order.
    pub rules: Vec<Rule>,
}

/// The properties of a base chain that cannot be changed once it exists.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HookSpec {
    pub(super) kind: String,
    pub(super) hook: u32,
    pub(super) priority: i32,
}

/// The type of a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainKind {
    /// A filter chain, which processes every packet. In the output hook it has the type `route`, so
    /// a changed mark changes the route.
    Filter,
    /// A NAT chain, which processes only the first packet of each connection.
    Nat,
}

/// A netfilter hook (`enum nf_inet_hooks`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// Received packets, before routing.
    Prerouting = 0,
    /// Packets for this host.
    Input = 1,
    /// Routed packets.
    Forward = 2,
    /// Locally generated packets.
    Output = 3,
    /// All packets that leave, after routing.
    Postrouting = 4,
}

impl Table {
    /// The number of rules in all chains.
    pub fn rule_count(&self) -> usize {
        self.chains.iter().map(|chain| chain.rules.len()).sum()
    }

    /// Its port sets, followed by `others`.
    pub(super) fn sets_with(&self, others: &[(String, Set)]) -> Vec<(String, Set)> {
        let ports = self.port_sets.iter();
        let ports = ports.map(|(name, ranges)| (name.clone(), Set::Ports(ranges.clone())));
        ports.chain(others.iter().cloned()).collect()
    }

    /// A message about this table, or about an object in it.
    pub(super) fn message(&self, family: u8, kind: u16, attributes: &[Vec<u8>]) -> Message {
        Message::new(kind, family, [text(1, &self.name), attributes.concat()].concat())
    }

    /// The messages that create `sets`, whose names get `suffix`.
    pub(super) fn set_messages(
        &self,
        family: u8,
        sets: &[(String, Set)],
        suffix: &str,
    ) -> Vec<Message> {
        let mut messages = Vec::new();
        for (id, (name, set)) in (1..).zip(sets) {
            let name = text(2, &format!("{name}{suffix}"));
            let attributes = [name.clone(), set.type_attributes(), u32_attr(10, id)];
            messages.push(self.message(family, NEW_SET, &attributes));
            for elements in set.encode_elements().chunks(ELEMENTS_PER_MESSAGE) {
                let attributes = [name.clone(), nested(3, elements)];
                messages.push(self.message(family, NEW_ELEMENTS, &attributes));
            }
        }
        messages
    }

    /// The messages that create the chains if they are missing, and append their rules.
    pub(super) fn chain_messages(&self, family: u8, set_suffix: &str) -> Vec<Message> {
        let mut messages = Vec::new();
        for chain in &self.chains {
            let HookSpec { kind, hook, priority } = chain.hook_spec();
            let hook = nested(4, &[u32_attr(1, hook), u32_attr(2, priority.cast_unsigned())]);
            let attributes = [text(3, chain.name), hook, u32_attr(5, NF_ACCEPT), text(7, &kind)];
            messages.push(self.message(family, NEW_CHAIN, &attributes));
            for rule in &chain.rules {
                let attributes = [text(2, chain.name), rule.encode(set_suffix)];
                messages.push(self.message(family, NEW_RULE, &attributes));
            }
        }
        messages
    }
}

impl Chain {
    pub(super) fn hook_spec(&self) -> HookSpec {
        let kind = match (self.kind, self.hook) {
            (ChainKind::Nat, _) => "nat",
            (ChainKind::Filter, Hook::Output) => "route",
            (ChainKind::Filter, _) => "filter",
        };
        HookSpec { kind: kind.to_owned(), hook: self.hook as u32, priority: self.priority }
    }
}
