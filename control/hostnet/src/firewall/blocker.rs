//! The result of an evaluation: the rule that blocks a packet, and the command that allows it.

use std::fmt;

use dataplane::wire::protocol;

use super::packet::{Connection, Packet};
use super::ruleset::Table;

/// What foreign rules do with a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// No rule drops it.
    Passes,
    /// It is dropped or rejected.
    Blocked(Blocker),
    /// This rule drops it or not, depending on a match that cannot be evaluated.
    Unknown(Blocker),
}

/// A rule or policy that drops or rejects a packet. `Display` names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Blocker {
    /// The table, such as `nftables table inet filter` or `iptables-nft table filter`.
    pub table: String,
    /// The chain's name.
    pub chain: String,
    /// The rule, such as `rule 2` or `the rule with handle 7`; `None` for the chain's policy.
    pub rule: Option<String>,
    /// A command that allows the packet until the firewall is reloaded.
    pub fix: String,
}

impl Blocker {
    pub(super) fn new(table: &Table, chain: &str, rule: Option<u64>, packet: &Packet) -> Self {
        let (name, rule, fix) = if let Some(backend) = table.iptables {
            let (program, name) = (backend.program(packet.version), &table.name);
            let option = if name == "filter" { String::new() } else { format!(" -t {name}") };
            (
                format!("{program} table {name}"),
                rule.map(|number| format!("rule {number}")),
                format!("{program}{option} -I {chain} {} -j ACCEPT", iptables_match(packet)),
            )
        } else {
            let family = table.version.map_or("inet", |version| version.select("ip", "ip6"));
            let name = format!("{family} {}", table.name);
            (
                format!("nftables table {name}"),
                rule.map(|handle| format!("the rule with handle {handle}")),
                format!("nft insert rule {name} {chain} {} accept", nft_match(packet)),
            )
        };
        let is_zoned = table.is_firewalld() && packet.connection == Connection::New;
        let fix = if is_zoned { firewalld_fix(packet) } else { fix };
        Self { table: name, chain: chain.to_owned(), rule, fix }
    }
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rule = self.rule.as_deref().unwrap_or("the drop policy");
        write!(f, "{rule} of chain {} in {}", self.chain, self.table)
    }
}

fn iptables_match(packet: &Packet) -> String {
    match (&packet.output, packet.connection, service(packet)) {
        (None, _, Some((protocol, port))) => format!("-p {protocol} --dport {port}"),
        (None, ..) => format!("-p {}", packet.protocol),
        (_, Connection::New, _) => format!("-i {}", packet.input.name),
        (Some(output), ..) => {
            format!("-o {} -m conntrack --ctstate RELATED,ESTABLISHED,DNAT", output.name)
        }
    }
}

fn nft_match(packet: &Packet) -> String {
    match (&packet.output, packet.connection, service(packet)) {
        (None, _, Some((protocol, port))) => format!("{protocol} dport {port}"),
        (None, ..) => format!("meta l4proto {}", packet.protocol),
        (_, Connection::New, _) => format!("iifname {}", packet.input.name),
        (Some(output), Connection::Dnat, _) => format!("oifname {} ct status dnat", output.name),
        (Some(output), Connection::Reply, _) => {
            format!("oifname {} ct state established,related", output.name)
        }
    }
}

fn firewalld_fix(packet: &Packet) -> String {
    match (&packet.output, service(packet)) {
        (None, Some((protocol, port))) => format!("firewall-cmd --add-port={port}/{protocol}"),
        (None, None) => format!("firewall-cmd --add-protocol={}", packet.protocol),
        _ => format!("firewall-cmd --zone=trusted --change-interface={}", packet.input.name),
    }
}

/// The name of the packet's protocol and its destination port, if it has one.
fn service(packet: &Packet) -> Option<(&'static str, u16)> {
    let name = match packet.protocol {
        protocol::TCP => "tcp",
        protocol::UDP => "udp",
        protocol::SCTP => "sctp",
        _ => return None,
    };
    Some((name, packet.destination_port?))
}
