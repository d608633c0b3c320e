//! The description of an nftables table, and the messages that create its contents.

use std::ops::RangeInclusive;

use super::super::netfilter::{Message, nested, text, u32_attr};
use super::{NFT_SUBSYS, Rule, Set};

pub(super) const NEW_CHAIN: u16 = NFT_SUBSYS << 8 | 3;
pub(super) const NEW_RULE: u16 = NFT_SUBSYS << 8 | 6;
const NEW_SET: u16 = NFT_SUBSYS << 8 | 9;
const NEW_ELEMENTS: u16 = NFT_SUBSYS << 8 | 12;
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

    pub(super) fn create_messages(&self, family: u8, sets: &[(String, Set)]) -> Vec<Message> {
        let message = |kind, attributes: &[Vec<u8>]| {
            Message::new(kind, family, [text(1, &self.name), attributes.concat()].concat())
        };
        let mut messages = Vec::new();
        let ports =
            self.port_sets.iter().map(|(name, ranges)| (name.clone(), Set::Ports(ranges.clone())));
        let ports: Vec<_> = ports.collect();
        for (id, (name, set)) in (1..).zip(ports.iter().chain(sets)) {
            messages
                .push(message(NEW_SET, &[text(2, name), set.type_attributes(), u32_attr(10, id)]));
            for elements in set.encode_elements().chunks(ELEMENTS_PER_MESSAGE) {
                messages.push(message(NEW_ELEMENTS, &[text(2, name), nested(3, elements)]));
            }
        }
        for Chain { name, kind, hook, priority, rules } in &self.chains {
            let kind = match (kind, hook) {
                (ChainKind::Nat, _) => "nat",
                (ChainKind::Filter, Hook::Output) => "route",
                (ChainKind::Filter, _) => "filter",
            };
            let hook =
                nested(4, &[u32_attr(1, *hook as u32), u32_attr(2, priority.cast_unsigned())]);
            messages.push(message(NEW_CHAIN, &[text(3, name), hook, text(7, kind)]));
            let rule_message = |rule: &Rule| message(NEW_RULE, &[text(2, name), rule.encode()]);
            messages.extend(rules.iter().map(rule_message));
        }
        messages
    }
}
