//! Reads the tables of legacy iptables from the output of `iptables-legacy-save`.

use std::collections::BTreeMap;
use std::fs;

use dataplane::wire::protocol;
use ipnet::IpNet;
use netdev::netlink::address::octets;
use netdev::netlink::nftables::Hook;

use super::super::packet::{self, Field, Version};
use super::super::program::{Program, ProgramError};
use super::super::ruleset::{Action, Backend, Chain, Condition, FORWARD, Rule, Table};
use super::xtables;

/// Reads the legacy tables that can drop packets.
pub(in super::super) fn filter_tables() -> Result<Vec<Table>, ProgramError> {
    read_tables(&TABLES[1..])
}

/// Reads the tables among `candidates` that exist. Listing an absent one would create it and load
/// its module.
pub(super) fn read_tables(candidates: &[(&str, i32)]) -> Result<Vec<Table>, ProgramError> {
    let mut tables = Vec::new();
    for version in [Version::V4, Version::V6] {
        let names_path =
            format!("/proc/thread-self/net/{}_tables_names", version.select("ip", "ip6"));
        let table_names = fs::read_to_string(names_path).unwrap_or_default();
        for &table in
            candidates.iter().filter(|(name, _)| table_names.lines().any(|line| line == *name))
        {
            // Unlike `iptables -S`, `iptables-save` does not take the xtables lock, so it cannot
            // make another program's update fail.
            let save_program = Program::iptables(Backend::Legacy, version, "-save")?;
            tables.push(parse_table(&save_program.run(&["-t", table.0])?, version, table));
        }
    }
    Ok(tables)
}

/// The iptables tables with the priority of their chains. The first, `nat`, cannot drop packets.
pub(super) const TABLES: [(&str, i32); 5] =
    [("nat", 100), ("filter", 0), ("raw", -300), ("mangle", -150), ("security", 50)];

fn parse_table(text: &str, version: Version, (table, priority): (&str, i32)) -> Table {
    let mut chains = BTreeMap::new();
    for line in text.lines() {
        match split_words(line).as_slice() {
            [name, policy, ..] if name.starts_with(':') => {
                let hook = match &name[1..] {
                    "PREROUTING" => Some(Hook::Prerouting as u32),
                    "POSTROUTING" => Some(Hook::Postrouting as u32),
                    "INPUT" => Some(Hook::Input as u32),
                    FORWARD => Some(Hook::Forward as u32),
                    _ => None,
                };
                let chain =
                    Chain { hook, priority, policy_drops: policy == "DROP", rules: Vec::new() };
                chains.insert(name[1..].to_owned(), chain);
            }
            [command, name, options @ ..] if command == "-A" => {
                let rule = parse_rule(options, version, &chains);
                if let Some(Chain { rules, .. }) = chains.get_mut(name) {
                    rules.push(Rule { number: rules.len() as u64 + 1, ..rule });
                }
            }
            _ => {}
        }
    }
    let name = table.to_owned();
    Table { backend: Some(Backend::Legacy), version: Some(version), name, chains }
}

/// Splits a line at spaces outside double quotes.
fn split_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut is_quoted = false;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => is_quoted = !is_quoted,
            '\\' => word.extend(characters.next()),
            ' ' if !is_quoted => words.push(std::mem::take(&mut word)),
            other => word.push(other),
        }
    }
    words.push(word);
    words
}

fn parse_rule(options: &[String], version: Version, chains: &BTreeMap<String, Chain>) -> Rule {
    let mut rule = Rule::default();
    let mut words = options.iter().map(String::as_str).peekable();
    while let Some(word) = words.next() {
        let negated = word == "!";
        let option = if negated { words.next().unwrap_or_default() } else { word };
        let is_value = |word: &&str| option == "--comment" || !word.starts_with(['-', '!']);
        let value = words.next_if(is_value).unwrap_or_default();
        match option {
            // The options after `-j` belong to the target, so they are ignored.
            "-j" => return Rule { action: target_action(value, chains), ..rule },
            "-g" => return Rule { action: Action::Goto(value.to_owned()), ..rule },
            "--comment" => rule.comment = Some(value.to_owned()),
            "--tcp-flags" => {
                let [mask, set] = [value, words.next().unwrap_or_default()].map(tcp_flags);
                let field = Field::Transport(packet::TCP_FLAGS_OFFSET, 1);
                rule.conditions
                    .push(Condition::masked(field, vec![mask], vec![set]).negated_if(negated));
            }
            // The reverse path filter passes: evaluated packets are assumed to arrive on the device
            // that routes to their source.
            "-m" if value == "rpfilter" => {
                let is_inverted = options.iter().any(|option| option == "--invert");
                rule.conditions.push(Condition::Constant(!is_inverted));
            }
            "--invert" | "--loose" | "--validmark" | "--accept-local" => {}
            "-m" if DECODED_MATCHES.contains(&value) => {}
            _ => {
                let condition =
                    parse_condition(option, value, version).unwrap_or(Condition::Unknown);
                rule.conditions.push(condition.negated_if(negated));
            }
        }
    }
    rule
}

fn target_action(name: &str, chains: &BTreeMap<String, Chain>) -> Action {
    match name {
        "ACCEPT" => Action::Accept,
        "DROP" => Action::Drop,
        "RETURN" => Action::Return,
        _ if chains.contains_key(name) => Action::Jump(name.to_owned()),
        _ => xtables::target_action(name),
    }
}

fn parse_condition(option: &str, value: &str, version: Version) -> Option<Condition> {
    Some(match option {
        "-i" => Condition::device_is(Field::InputName, value),
        "-o" => Condition::device_is(Field::OutputName, value),
        "-s" => prefix_match(version.select(12, 8), value.parse().ok()?),
        "-d" => prefix_match(version.select(16, 24), value.parse().ok()?),
        "-p" => Condition::equals(Field::Protocol, vec![protocol_number(value)?]),
        "--sport" | "--sports" => Condition::port_in(0, port_ranges(value)?),
        "--dport" | "--dports" => Condition::port_in(2, port_ranges(value)?),
        "--state" | "--ctstate" => {
            Condition::any_bit(Field::XtState, value.split(',').map(state_bit).sum())
        }
        "--icmp-type" | "--icmpv6-type" => xtables::icmp_type_match(value.parse().ok()?),
        "--dst-type" => xtables::dst_type_match(value.split(',').map(route_type_bit).sum()),
        // Simulated packets are never fragments and have no IPv6 routing header, so these options
        // never match.
        "-f" => Condition::Constant(false),
        "-m" if value == "rt" => Condition::Constant(false),
        _ => return None,
    })
}

fn prefix_match(offset: usize, prefix: IpNet) -> Condition {
    let mask = octets(prefix.netmask());
    Condition::masked(Field::Network(offset, mask.len()), mask, octets(prefix.network()))
}

fn protocol_number(name: &str) -> Option<u8> {
    Some(match name {
        "icmp" => protocol::ICMP,
        "igmp" => protocol::IGMP,
        "tcp" => protocol::TCP,
        "udp" => protocol::UDP,
        "gre" => 47,
        "esp" => protocol::ESP,
        "ah" => 51,
        "ipv6-icmp" | "icmpv6" => protocol::ICMPV6,
        "sctp" => protocol::SCTP,
        number => number.parse().ok()?,
    })
}

/// Parses a list of ports and port ranges, such as `80,8000:8080`.
fn port_ranges(list: &str) -> Option<Vec<(u16, u16)>> {
    let parse_range = |range: &str| {
        let (first, last) = range.split_once(':').unwrap_or((range, range));
        first.parse().ok().zip(last.parse().ok())
    };
    list.split(',').map(parse_range).collect()
}

fn tcp_flags(list: &str) -> u8 {
    let flags = ["FIN", "SYN", "RST", "PSH", "ACK", "URG"].into_iter().enumerate();
    flags.filter(|(_, name)| list.contains(name)).map(|(bit, _)| 1 << bit).sum()
}

/// The bit for a conntrack state name; 0 for states that no simulated packet has.
fn state_bit(name: &str) -> u32 {
    match name {
        "NEW" => packet::CT_NEW,
        "ESTABLISHED" => packet::CT_ESTABLISHED,
        "SNAT" => packet::XT_SNAT,
        "DNAT" => packet::XT_DNAT,
        _ => 0,
    }
}

fn route_type_bit(name: &str) -> u16 {
    match name {
        "UNICAST" => 1 << packet::RTN_UNICAST,
        "LOCAL" => 1 << packet::RTN_LOCAL,
        _ => 0,
    }
}

/// The iptables match extensions that have no effect beyond their options, so that `-m NAME` itself
/// can be ignored.
const DECODED_MATCHES: [&str; 9] =
    ["addrtype", "comment", "conntrack", "icmp", "icmp6", "multiport", "state", "tcp", "udp"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iptables_comment_text_is_not_parsed_as_options() {
        let text =
            ":FORWARD DROP [0:0]\n-A FORWARD -m comment --comment \"-j \\\"DROP\\\"\" -j ACCEPT";
        let table = parse_table(text, Version::V4, ("filter", 0));
        let comment = Some("-j \"DROP\"".to_owned());
        let rule = Rule { number: 1, conditions: vec![], action: Action::Accept, comment };
        assert_eq!(table.iptables_forward().unwrap().rules, [rule]);
    }
}
