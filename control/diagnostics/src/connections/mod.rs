//! What is made of the connection log: its lines for a terminal, suggested rules, and a map.

mod map;
mod repeats;
mod suggest;
#[cfg(test)]
mod tests;

use std::fmt;

use dataplane::columns::escape_controls;
use serde::{Deserialize, Serialize};
use switch::access::log::{Connection, PartyKind, Relation, Verdict};

pub use map::page;
pub use repeats::Folder;
pub use suggest::{
    DeployedNetwork, Deployment, ExistingRules, HEADING, NOTE_PREFIX, SuggestError, Suggestion,
    comment_of, compose_override, only_project, suggest,
};

/// A line of `/v1/observe`.
#[derive(Debug, Clone, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(untagged)]
pub enum LogLine {
    /// An entry.
    Connection(Connection),
    /// A gap.
    Missed {
        /// The number of entries that are lost here, of all endpoints.
        missed: u64,
    },
}

impl LogLine {
    /// The heading of the lines that `Display` gives.
    pub fn heading() -> String {
        columns(["UTC", "VERDICT", "AT", "FROM", "TO", "PORT", "BYTES", "RULE"])
    }
}

impl fmt::Display for LogLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entry = match self {
            Self::Connection(entry) => entry,
            Self::Missed { missed } => return write!(f, "({missed} entries missed)"),
        };
        let Connection { relation, .. } = entry;
        let seconds = entry.time_ms / 1000;
        let from = match entry.source {
            Some(source)
                if relation.from.kind == PartyKind::Zone && relation.from.name != "@host" =>
            {
                source.ip().to_string()
            }
            _ => relation.from.name.clone(),
        };
        let bytes = match entry.request_bytes.saturating_add(entry.reply_bytes) {
            0 => "-".to_owned(),
            bytes if entry.is_open => format!("{}+", size_text(bytes)),
            bytes => size_text(bytes),
        };
        f.write_str(&columns([
            &format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60),
            &relation.verdict.to_string(),
            if relation.is_outgoing { "from" } else { "to" },
            &from,
            &relation.to.name,
            &port_text(relation),
            &bytes,
            &rule_text(relation),
        ]))
    }
}

fn columns([time, verdict, side, from, to, port, bytes, rule]: [&str; 8]) -> String {
    let line =
        format!("{time:8}  {verdict:10} {side:4}  {from:16}  {to:20}  {port:9} {bytes:>8}  {rule}");
    escape_controls(&line, &[]).to_string()
}

fn port_text(Relation { protocol, port, .. }: &Relation) -> String {
    port.map_or_else(|| protocol.clone(), |port| format!("{port}/{protocol}"))
}

/// The rule that has decided, and the rule that a denied connection needs.
fn rule_text(relation: &Relation) -> String {
    let reason = match (&relation.rule, relation.verdict) {
        (_, Verdict::Pending) => "a container is not identified",
        (Some(rule), _) => rule,
        (None, Verdict::Allowed) => "",
        (None, _) => "no rule allows it",
    };
    match (&relation.remedy, &relation.rule) {
        (None, _) => reason.to_owned(),
        (Some(remedy), None) => format!("{reason}; add {remedy}"),
        (Some(remedy), Some(_)) => format!("{reason}; put {remedy} first"),
    }
}

fn size_text(bytes: u64) -> String {
    let units = [(1_000_000_000, "GB"), (1_000_000, "MB"), (1_000, "kB")];
    match units.into_iter().find(|(size, _)| bytes >= *size) {
        Some((size, unit)) if bytes < 10 * size => {
            format!("{}.{} {unit}", bytes / size, bytes * 10 / size % 10)
        }
        Some((size, unit)) => format!("{} {unit}", bytes / size),
        None => format!("{bytes} B"),
    }
}
