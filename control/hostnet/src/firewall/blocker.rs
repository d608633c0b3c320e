//! The result of an evaluation: the rule that blocks a packet, and what to do about it.

use std::fmt;

use dataplane::wire::protocol;
use netdev::netlink::nftables::Hook;

use super::names::{iptables_device, nft_device_match, nft_quote, shell_word};
use super::packet::{Connection, Original, Packet, Version};
use super::ruleset::Table;
use super::stage::Stage;

/// The verdict of other programs' firewall rules for a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// No rule drops the packet.
    Passes,
    /// The packet is dropped or rejected.
    Blocked(Blocker),
    /// This rule may drop the packet, depending on a match that cannot be evaluated.
    Unknown(Blocker),
}

/// A rule or policy that drops or rejects a packet. `Display` names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Blocker {
    /// The table, such as `nftables table inet filter` or `iptables-nft table filter`.
    pub table: String,
    /// The chain's name.
    pub(crate) chain: String,
    /// The rule, such as `rule 2` or `the rule with handle 7`; `None` for the chain's policy.
    pub rule: Option<String>,
    /// A command that allows the packet until the firewall is reloaded. It never overrides an
    /// administrator's rule, and is empty if only a change of that rule can allow the packet.
    pub fix: String,
}

impl Blocker {
    /// The suggested command that allows the packet; `None` if [`Blocker::fix`] is empty.
    pub fn command(&self) -> Option<&str> {
        Some(self.fix.as_str()).filter(|fix| !fix.is_empty())
    }

    /// A blocker that names a rule, or a chain's policy, and has no suggested command yet.
    pub(super) fn new(table: &Table, chain: &str, rule: Option<u64>) -> Self {
        let version = table.version.unwrap_or(Version::V4);
        let (kind, rule_label) = match table.backend {
            Some(backend) => (format!("{} table", backend.program(version)), "rule"),
            None => (format!("nftables table {}", nft_family(table)), "the rule with handle"),
        };
        let table = format!("{kind} {}", table.name);
        let chain = chain.to_owned();
        let rule = rule.map(|number| format!("{rule_label} {number}"));
        Self { table, chain, rule, fix: String::new() }
    }

    pub(super) fn with_fix(self, table: &Table, packet: &Packet, stage: &Stage) -> Self {
        let uses_zones = table.is_firewalld()
            && matches!(stage.hook, Hook::Input | Hook::Forward)
            && packet.connection == Connection::New;
        let fix = match uses_zones {
            true => firewalld_fix(table, &self.chain, packet),
            // Suggest appending an accept rule only if the chain's policy drops the packet: it
            // cannot override an earlier rule.
            false => self.rule.is_none().then(|| append_command(table, &self.chain, packet, stage)),
        };
        Self { fix: fix.unwrap_or_default(), ..self }
    }
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rule = self.rule.as_deref().unwrap_or("the drop policy");
        write!(f, "{rule} of chain {} in {}", self.chain, self.table)
    }
}

fn append_command(table: &Table, chain: &str, packet: &Packet, stage: &Stage) -> String {
    let name = &table.name;
    let Some(backend) = table.backend else {
        let family = nft_family(table);
        let name = nft_quote(name);
        let chain = nft_quote(chain);
        return format!("nft add rule {family} {name} {chain} {} accept", nft_match(packet, stage));
    };
    let program = backend.program(packet.version);
    let matches = iptables_match(packet, stage);
    let table_flag =
        if name == "filter" { String::new() } else { format!(" -t {}", shell_word(name)) };
    format!("{program}{table_flag} -A {} {matches} -j ACCEPT", shell_word(chain))
}

fn nft_family(table: &Table) -> &'static str {
    table.version.map_or("inet", |version| version.select("ip", "ip6"))
}

/// The packets that a suggested rule accepts.
enum RuleScope {
    /// All packets from the input device.
    Input,
    /// Packets to the host with the same protocol and server port.
    Service,
    /// Reply packets and DNATed connections that leave by the output device.
    Output,
    /// Reply packets, in the prerouting hook.
    Replies,
    /// Before routing: packets from the input device for the host's addresses, by protocol and
    /// port.
    LocalDestination,
}

fn rule_scope(packet: &Packet, stage: &Stage) -> RuleScope {
    let is_prerouting = matches!(stage.hook, Hook::Prerouting);
    match (&packet.output, packet.connection) {
        (None, _) if packet.subnet.is_some() => RuleScope::Input,
        (Some(_), Connection::New) => RuleScope::Input,
        (None, _) if !is_prerouting => RuleScope::Service,
        _ if !is_prerouting => RuleScope::Output,
        (_, Connection::Reply) if stage.is_tracked() => RuleScope::Replies,
        (Some(_), _) if packet.original == Original::Same => RuleScope::Input,
        _ => RuleScope::LocalDestination,
    }
}

fn iptables_match(packet: &Packet, stage: &Stage) -> String {
    let input = format!("-i {}", iptables_device(&packet.input.name));
    let output = iptables_device(&packet.output.clone().unwrap_or_default().name);
    let port_match = match service_port(packet) {
        Some((protocol, side, port)) => format!("-p {protocol} --{side} {port}"),
        None => format!("-p {}", packet.protocol),
    };
    match rule_scope(packet, stage) {
        // iptables refuses `-i` in `POSTROUTING`.
        RuleScope::Input if matches!(stage.hook, Hook::Postrouting) => {
            let source = packet.subnet.or(packet.source.map(Into::into));
            source.map_or(input, |source| format!("-s {source}"))
        }
        RuleScope::Input => input,
        RuleScope::Service => port_match,
        RuleScope::Output => format!("-o {output} -m conntrack --ctstate RELATED,ESTABLISHED,DNAT"),
        RuleScope::Replies => format!("{input} -m conntrack --ctstate RELATED,ESTABLISHED"),
        RuleScope::LocalDestination if stage.is_after_dnat(packet) => {
            format!("{input} -m conntrack --ctstate DNAT")
        }
        RuleScope::LocalDestination => format!("{input} {port_match} -m addrtype --dst-type LOCAL"),
    }
}

fn nft_match(packet: &Packet, stage: &Stage) -> String {
    let input = nft_device_match("iif", &packet.input);
    let output = nft_device_match("oif", &packet.output.clone().unwrap_or_default());
    let port_match = match service_port(packet) {
        Some((protocol, side, port)) => format!("{protocol} {side} {port}"),
        None => format!("meta l4proto {}", packet.protocol),
    };
    match rule_scope(packet, stage) {
        RuleScope::Input => input,
        RuleScope::Service => port_match,
        RuleScope::Output if packet.connection == Connection::Dnat => {
            format!("{output} ct status dnat")
        }
        RuleScope::Output => format!("{output} ct state established,related"),
        RuleScope::Replies => format!("{input} ct state established,related"),
        RuleScope::LocalDestination if stage.is_after_dnat(packet) => {
            format!("{input} ct status dnat")
        }
        RuleScope::LocalDestination => format!("{input} {port_match} fib daddr type local"),
    }
}

/// The `firewall-cmd` command that allows the packet. `None` if the administrator has blocked it by
/// a rich rule, or has chosen the device's zone.
fn firewalld_fix(table: &Table, chain: &str, packet: &Packet) -> Option<String> {
    if ["_pre", "_deny", "_post"].iter().any(|suffix| chain.ends_with(suffix)) {
        return None;
    }
    let is_for_host = packet.output.is_none() && packet.subnet.is_none();
    Some(match (is_for_host, service_port(packet)) {
        (true, Some((protocol, _, port))) => format!("firewall-cmd --add-port={port}/{protocol}"),
        (true, None) => format!("firewall-cmd --add-protocol={}", packet.protocol),
        _ if table.has_zone(&packet.input.name) => return None,
        _ => {
            let device = shell_word(&packet.input.name);
            format!("firewall-cmd --zone=trusted --change-interface={device}")
        }
    })
}

/// The packet's protocol name, which port field holds the server's port, and that port's number;
/// `None` if it has no such port.
fn service_port(packet: &Packet) -> Option<(&'static str, &'static str, u16)> {
    let protocol_name = match packet.protocol {
        protocol::TCP => "tcp",
        protocol::UDP => "udp",
        protocol::SCTP => "sctp",
        _ => return None,
    };
    Some(match (&packet.output, packet.connection) {
        (Some(_), Connection::Reply) => (protocol_name, "sport", packet.source_port?),
        _ => (protocol_name, "dport", packet.destination_port?),
    })
}
