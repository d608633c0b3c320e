//! Reads the ruleset: its generation, and the chains and rules of every table.

use std::collections::{BTreeMap, BTreeSet};

use netlink_packet_core::NLM_F_DUMP;

use super::super::netfilter::{ANY_FAMILY, Attributes, INET, Message, text};
use super::super::{Context, Error};
use super::table::HookSpec;
use super::{NFT_SUBSYS, Nftables};

const GET_CHAIN: u16 = NFT_SUBSYS << 8 | 4;
const GET_RULE: u16 = NFT_SUBSYS << 8 | 7;
const GET_SET: u16 = NFT_SUBSYS << 8 | 10;
const GET_ELEMENTS: u16 = NFT_SUBSYS << 8 | 13;
const GET_GENERATION: u16 = NFT_SUBSYS << 8 | 16;
const NFT_CHAIN_BINDING: u32 = 4;
const NFT_SET_ANONYMOUS: u32 = 1;
const RULESET_CONTEXT: Context<'static> =
    Context { operation: "list", device: "the nftables ruleset" };

/// Identifies a chain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChainId {
    /// The table's family (`NFPROTO_*`): 1 for `inet`, 2 for `ip`, 10 for `ip6`.
    pub family: u8,
    /// The table's name.
    pub table: String,
    /// The chain's name.
    pub name: String,
}

/// A chain of the ruleset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedChain {
    /// The chain's family, table and name.
    pub id: ChainId,
    /// For a base chain: the number of its [`Hook`](super::Hook), and its priority.
    pub hook: Option<(u32, i32)>,
    /// Whether it is a base chain with the policy `drop`.
    pub drops: bool,
}

/// A rule of the ruleset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedRule {
    /// The chain that contains the rule.
    pub chain: ChainId,
    /// The number that `nft --handle` shows.
    pub handle: u64,
    /// Its expressions, in order.
    pub expressions: Vec<Expression>,
}

/// One expression of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expression {
    /// The expression's type, such as `cmp` or `masq`.
    pub name: String,
    /// The expression's parameters, as encoded netlink [`Attributes`].
    pub data: Vec<u8>,
}

/// The chains and sets of one table, by name. Anonymous ones are left out: they are deleted with
/// their rule.
pub(super) struct Contents {
    /// A regular chain has no hook.
    pub(super) chains: BTreeMap<String, Option<HookSpec>>,
    pub(super) sets: BTreeSet<String>,
}

impl Nftables {
    /// A number that changes with every transaction.
    ///
    /// # Errors
    /// [`enum@Error`], for example if the kernel has no nftables.
    pub fn generation(&mut self) -> Result<u32, Error> {
        let response = self
            .netlink
            .query(RULESET_CONTEXT, Message::new(GET_GENERATION, ANY_FAMILY, vec![]))?;
        let generation = response.and_then(|response| Attributes(&response.attributes).number(1));
        generation.ok_or_else(|| RULESET_CONTEXT.decode_error("no generation"))
    }

    /// The chains of all tables.
    pub fn chains(&mut self) -> Result<Vec<ListedChain>, Error> {
        self.dump_objects(&Message::new(GET_CHAIN, ANY_FAMILY, vec![]), |family, chain| {
            Some(ListedChain {
                id: ChainId { family, table: chain.text(1)?, name: chain.text(3)? },
                hook: parse_hook_spec(chain).map(|spec| (spec.hook, spec.priority)),
                drops: chain.number(5) == Some(0),
            })
        })
    }

    /// The rules of one `inet` table, or of all tables; in order within each chain.
    pub fn rules(&mut self, table: Option<&str>) -> Result<Vec<ListedRule>, Error> {
        let (family, filter) = table.map_or((ANY_FAMILY, vec![]), |name| (INET, text(1, name)));
        let expressions_of = |rule: Attributes<'_>| -> Vec<Expression> {
            rule.nested(4).filter_map(|(_, bytes)| parse_expression(bytes)).collect()
        };
        self.dump_objects(&Message::new(GET_RULE, family, filter), |family, rule| {
            Some(ListedRule {
                chain: ChainId { family, table: rule.text(1)?, name: rule.text(2)? },
                handle: u64::from_be_bytes(rule.bytes(3)?.try_into().ok()?),
                expressions: expressions_of(rule),
            })
        })
    }

    /// Lists the elements of a set in the table of `chain`, each as encoded [`Attributes`]; `None`
    /// if there are more than `limit`. It closes the netlink socket, because the dump may be
    /// unfinished.
    pub fn set_elements(
        mut self,
        chain: &ChainId,
        set: &str,
        limit: usize,
    ) -> Result<Option<Vec<Vec<u8>>>, Error> {
        let filter = [text(1, &chain.table), text(2, set)].concat();
        let dump_request = self.netlink.encode(
            RULESET_CONTEXT,
            [(Message::new(GET_ELEMENTS, chain.family, filter), NLM_F_DUMP)],
        )?;
        let mut elements = Vec::new();
        self.netlink.send_and_receive(RULESET_CONTEXT, &dump_request, &mut |part: Message| {
            let element_list = Attributes(&part.attributes).nested(3);
            elements.extend(element_list.map(|(_, element)| element.to_vec()));
            elements.len() <= limit
        })?;
        Ok((elements.len() <= limit).then_some(elements))
    }

    /// Lists a table's chains and sets. A missing table has none.
    pub(super) fn contents(&mut self, family: u8, table: &str) -> Result<Contents, Error> {
        let is_in_table = |object: Attributes<'_>| object.text(1).is_some_and(|name| name == table);
        let chains = self.dump_objects(&Message::new(GET_CHAIN, family, vec![]), |_, chain| {
            let is_named = chain.number(10).unwrap_or(0) & NFT_CHAIN_BINDING == 0;
            let name = chain.text(3).filter(|_| is_named && is_in_table(chain))?;
            Some((name, parse_hook_spec(chain)))
        })?;
        let sets = self.dump_objects(&Message::new(GET_SET, family, vec![]), |_, set| {
            let is_named = set.number(3).unwrap_or(0) & NFT_SET_ANONYMOUS == 0;
            set.text(2).filter(|_| is_named && is_in_table(set))
        })?;
        Ok(Contents { chains: chains.into_iter().collect(), sets: sets.into_iter().collect() })
    }

    fn dump_objects<T>(
        &mut self,
        request: &Message,
        parse: impl Fn(u8, Attributes<'_>) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        let messages = self.netlink.dump(RULESET_CONTEXT, request)?;
        let parse = |item: &Message| parse(item.family(), Attributes(&item.attributes));
        Ok(messages.iter().filter_map(parse).collect())
    }
}

fn parse_hook_spec(chain: Attributes<'_>) -> Option<HookSpec> {
    let hook = chain.nested(4);
    let priority = hook.number(2)?.cast_signed();
    Some(HookSpec { kind: chain.text(7)?, hook: hook.number(1)?, priority })
}

fn parse_expression(bytes: &[u8]) -> Option<Expression> {
    let expression = Attributes(bytes);
    Some(Expression { name: expression.text(1)?, data: expression.nested(2).0.to_vec() })
}
