//! Keeps heddle's networks out of the bridges of Docker Engine before version 28.
//!
//! Such an engine separates only its own bridges, and accepts packets from any other device. So
//! heddle adds a rule for its devices to the engine's isolation chain, as the engine does for a
//! bridge. `DOCKER-USER` precedes that chain, and can make exceptions.

use super::iptables::{self, Allow};
use super::packet::Version;
use super::program::{Program, ProgramError};
use super::ruleset::Table;

const SOURCES_CHAIN: &str = "DOCKER-ISOLATION-STAGE-1";
/// Drops the packets to each of the engine's bridges.
const DESTINATIONS_CHAIN: &str = "DOCKER-ISOLATION-STAGE-2";
/// An engine that has this chain drops direct connections from all other devices itself.
const CHAIN_OF_ENGINE_28: &str = "DOCKER-FORWARD";

/// Adds or removes the rules of the heddle instance whose TAP is `device`, for the devices that its
/// `allow_rules` accept packets from. Returns whether anything had to change.
pub(super) fn reconcile(
    table: &Table,
    device: &str,
    allow_rules: impl Fn(Version) -> Vec<Allow>,
) -> Result<bool, ProgramError> {
    let chain = table.iptables_forward().and(table.chains.get(SOURCES_CHAIN));
    let (Some(chain), Some(backend), Some(version)) = (chain, table.backend, table.version) else {
        return Ok(false);
    };
    let is_needed = table.chains.contains_key(DESTINATIONS_CHAIN)
        && !table.chains.contains_key(CHAIN_OF_ENGINE_28);
    let desired = if is_needed { sources(allow_rules(version)) } else { Vec::new() };
    let comment = iptables::comment_for(device);
    let own_rules = chain.rules.iter().filter(|rule| rule.comment.as_ref() == Some(&comment));
    let present = sources(own_rules.filter_map(Allow::from_rule));
    let additions = desired.iter().filter(|name| !present.contains(name)).map(|name| ("-I", name));
    let removals = present.iter().filter(|name| !desired.contains(name)).map(|name| ("-D", name));
    let edits = Vec::from_iter(additions.chain(removals));
    for (command, name) in &edits {
        let rule = format!(
            "-w {} {command} {SOURCES_CHAIN} -i {name} -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT \
             -m comment --comment {comment} -j {DESTINATIONS_CHAIN}",
            iptables::LOCK_WAIT_SECONDS
        );
        let arguments = Vec::from_iter(rule.split(' '));
        let program = Program::iptables(backend, version, "")?;
        program.run(&arguments)?;
        tracing::info!(
            command = program.command_line(&arguments),
            "firewall: isolation rule changed"
        );
    }
    Ok(!edits.is_empty())
}

fn sources(rules: impl IntoIterator<Item = Allow>) -> Vec<String> {
    rules.into_iter().filter_map(Allow::into_source).collect()
}
