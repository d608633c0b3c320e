//! Decodes nftables rules, including those of iptables-nft. Attribute numbers are those of
//! `linux/netfilter/nf_tables.h`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use netdev::netlink::Error;
use netdev::netlink::nftables::{Attributes, Hook, ListedChain, ListedRule, Nftables};

use super::super::packet::{Field, Version};
use super::super::ruleset::{Action, Backend, Chain, Condition, Rule, Table};
use super::{sets, xtables};

/// The tables with a chain for received or forwarded packets, except heddle's own.
pub(in super::super) fn tables(nftables: &mut Nftables, device: &str) -> Result<Vec<Table>, Error> {
    let hooks = [Hook::Prerouting, Hook::Input, Hook::Forward, Hook::Postrouting]
        .map(|hook| Some(hook as u32));
    tables_matching(nftables, device, |table| {
        // Skip the `nat` table of iptables, because it cannot drop packets.
        let is_nat = table.backend.is_some() && table.name == "nat";
        !is_nat && table.chains.values().any(|chain| hooks.contains(&chain.hook))
    })
}

/// Reads other programs' tables, keeping those for which `filter` returns true. `filter` sees a
/// table's name and chains, but no rules.
pub(super) fn tables_matching(
    nftables: &mut Nftables,
    device: &str,
    filter: impl Fn(&Table) -> bool,
) -> Result<Vec<Table>, Error> {
    let own_names = [config::nft_identifier(device), crate::ruleset::guard_name(device)];
    let mut tables = BTreeMap::new();
    for ListedChain { id, hook, drops: policy_drops } in nftables.chains()? {
        let version = match id.family {
            // The filter of routed sites drops only what must not leave in clear.
            1 if id.table.starts_with("heddle-sites-") => continue,
            1 if !own_names.contains(&id.table) => None,
            2 => Some(Version::V4),
            10 => Some(Version::V6),
            _ => continue,
        };
        let table = tables.entry((id.family, id.table.clone())).or_insert_with(|| Table {
            backend: None,
            version,
            name: id.table,
            chains: BTreeMap::new(),
        });
        if version.is_some() && hook.is_some() && is_iptables_chain(&table.name, &id.name) {
            table.backend = Some(Backend::Nft);
        }
        let priority = hook.map_or(0, |(_, priority)| priority);
        let hook = hook.map(|(hook, _)| hook);
        table.chains.insert(id.name, Chain { hook, priority, policy_drops, rules: Vec::new() });
    }
    tables.retain(|_, table| filter(table));
    if tables.is_empty() {
        return Ok(Vec::new());
    }
    for entry in nftables.rules(None)? {
        let id = &entry.chain;
        let Some(table) = tables.get_mut(&(id.family, id.table.clone())) else { continue };
        let Some(chain) = table.chains.get_mut(&id.name) else { continue };
        let line_number = chain.rules.last().map_or(1, |rule| rule.number + 1);
        chain
            .rules
            .extend(decode_rule(&entry, table.backend.map_or(entry.handle, |_| line_number)));
    }
    Ok(tables.into_values().collect())
}

fn is_iptables_chain(table: &str, base_chain: &str) -> bool {
    ["filter", "nat", "mangle", "raw", "security"].contains(&table)
        && IPTABLES_CHAINS.contains(&base_chain)
}

const IPTABLES_CHAINS: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];

/// The nftables register that a rule wrote last, and the field in it. A comparison of any other
/// register, as in a concatenation, has an unknown result.
struct LoadedRegister {
    register: u32,
    field: Field,
    mask: Vec<u8>,
}

fn decode_rule(entry: &ListedRule, number: u64) -> Vec<Rule> {
    let mut rule = Rule { number, ..Rule::default() };
    let mut loaded: Option<LoadedRegister> = None;
    for expression in &entry.expressions {
        let attrs = Attributes(&expression.data);
        match expression.name.as_str() {
            name @ ("meta" | "ct" | "payload" | "fib") => {
                let to_register =
                    |(register, field)| LoadedRegister { register, field, mask: Vec::new() };
                loaded = attrs.number(1).zip(loaded_field(name, attrs)).map(to_register);
            }
            "bitwise" => loaded = loaded.and_then(|loaded| apply_bitwise(loaded, attrs)),
            "cmp" => rule.conditions.push(condition(&loaded, attrs.number(1), decode_cmp(attrs))),
            "range" => {
                rule.conditions.push(condition(&loaded, attrs.number(1), decode_range(attrs)))
            }
            "lookup" => {
                let elements =
                    attrs.text(1).and_then(|set| sets::read_elements(&entry.chain, &set));
                if attrs.number(3) == Some(VERDICT_REGISTER) {
                    return expand_verdict_map(rule, &loaded, attrs.number(2), elements);
                }
                let keys = elements
                    .map(|elements| elements.into_iter().map(|element| element.keys).collect());
                let negated = attrs.number(5).is_some_and(|flags| flags & 1 != 0);
                rule.conditions.push(condition(&loaded, attrs.number(2), keys.zip(Some(negated))));
            }
            "immediate" if attrs.number(1) == Some(VERDICT_REGISTER) => {
                rule.action = decode_verdict(attrs.nested(2));
            }
            "reject" => rule.action = Action::Drop,
            "nat" | "masq" | "redir" => rule.action = Action::Translate,
            "queue" | "synproxy" => rule.action = Action::Unknown,
            "match" => xtables::add_match(&mut rule, attrs),
            "target" => rule.action = xtables::target_action(&attrs.text(1).unwrap_or_default()),
            "counter" | "log" | "flow_offload" | "last" => {}
            "immediate" | "byteorder" | "exthdr" | "rt" => loaded = None,
            _ => {
                loaded = None;
                rule.conditions.push(Condition::Unknown);
            }
        }
    }
    vec![rule]
}

fn loaded_field(expression: &str, attrs: Attributes<'_>) -> Option<Field> {
    let usize_attr = |kind| usize::try_from(attrs.number(kind)?).ok();
    Some(match (expression, attrs.number(2)?) {
        ("meta", 1) => Field::EtherType,
        ("meta", 4) => Field::InputIndex,
        ("meta", 5) => Field::OutputIndex,
        ("meta", 6) => Field::InputName,
        ("meta", 7) => Field::OutputName,
        ("meta", 15) => Field::Family,
        ("meta", 16) => Field::Protocol,
        ("ct", 0) => Field::State,
        ("ct", 2) => Field::Status,
        ("payload", 1) => Field::Network(usize_attr(3)?, usize_attr(4)?),
        ("payload", 2) => Field::Transport(usize_attr(3)?, usize_attr(4)?),
        // The expression `fib daddr type`, which loads the destination's route type.
        ("fib", 3) if attrs.number(3) == Some(2) => Field::DestinationType,
        // The reverse path check `fib saddr oif`, with the flags `NFTA_FIB_F_SADDR` and
        // `NFTA_FIB_F_PRESENT`.
        ("fib", 1) if attrs.number(3)? & 0x21 == 0x21 => Field::HasReversePath,
        ("fib", 1) if attrs.number(3)? & 0x01 != 0 => Field::ReverseIndex,
        _ => return None,
    })
}

/// Applies the AND mask of a `bitwise` expression to the loaded field. Shifts and XOR are not
/// supported.
fn apply_bitwise(loaded: LoadedRegister, attrs: Attributes<'_>) -> Option<LoadedRegister> {
    let is_simple_mask = attrs.number(1) == Some(loaded.register)
        && loaded.mask.is_empty()
        && data_value(attrs, 5)?.iter().all(|byte| *byte == 0);
    let register = attrs.number(2)?;
    let mask = data_value(attrs, 4)?;
    is_simple_mask.then_some(LoadedRegister { register, mask, ..loaded })
}

/// The value ranges that a comparison accepts, and whether the comparison is negated.
type ValueRanges = (Vec<RangeInclusive<Vec<u8>>>, bool);

fn condition(
    loaded: &Option<LoadedRegister>,
    register: Option<u32>,
    values: Option<ValueRanges>,
) -> Condition {
    match (loaded, values) {
        (Some(loaded), Some((ranges, negated))) if register == Some(loaded.register) => {
            Condition::Test { field: loaded.field, mask: loaded.mask.clone(), ranges, negated }
        }
        _ => Condition::Unknown,
    }
}

fn decode_cmp(attrs: Attributes<'_>) -> Option<ValueRanges> {
    let value = data_value(attrs, 3)?;
    let lowest = vec![0; value.len()];
    let highest = vec![u8::MAX; value.len()];
    // `enum nft_cmp_ops`: ==, !=, <, <=, >, >=.
    Some(match attrs.number(2)? {
        operator @ (0 | 1) => (vec![value.clone()..=value], operator == 1),
        operator @ (2 | 5) => (vec![value..=highest], operator == 2),
        operator @ (3 | 4) => (vec![lowest..=value], operator == 4),
        _ => return None,
    })
}

fn decode_range(attrs: Attributes<'_>) -> Option<ValueRanges> {
    Some((vec![data_value(attrs, 3)?..=data_value(attrs, 4)?], attrs.number(2)? == 1))
}

fn expand_verdict_map(
    rule: Rule,
    loaded: &Option<LoadedRegister>,
    register: Option<u32>,
    elements: Option<Vec<sets::Element>>,
) -> Vec<Rule> {
    let Some(elements) = elements else { return vec![Rule { action: Action::Unknown, ..rule }] };
    let element_rule = |sets::Element { keys, data }| {
        let mut rule = Rule { action: decode_verdict(Attributes(&data)), ..rule.clone() };
        rule.conditions.push(condition(loaded, register, Some((vec![keys], false))));
        rule
    };
    elements.into_iter().map(element_rule).collect()
}

/// Decodes `NFTA_DATA_VERDICT`; the codes are `NF_DROP`, `NF_ACCEPT` and `enum nft_verdicts`.
fn decode_verdict(attrs: Attributes<'_>) -> Action {
    let verdict = attrs.nested(2);
    match (verdict.number(1).map(u32::cast_signed), verdict.text(2)) {
        (Some(0), _) => Action::Drop,
        (Some(1), _) => Action::Accept,
        (Some(-1 | -2), _) => Action::Continue,
        (Some(-3), Some(chain)) => Action::Jump(chain),
        (Some(-4), Some(chain)) => Action::Goto(chain),
        (Some(-5), _) => Action::Return,
        _ => Action::Unknown,
    }
}

/// Decodes the `NFTA_DATA_VALUE` inside an attribute.
fn data_value(attrs: Attributes<'_>, kind: u16) -> Option<Vec<u8>> {
    attrs.nested(kind).bytes(1).map(<[u8]>::to_vec)
}

/// `NFT_REG_VERDICT`.
const VERDICT_REGISTER: u32 = 0;
