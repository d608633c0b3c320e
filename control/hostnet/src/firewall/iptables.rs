//! heddle's two allow rules in the iptables chain `FORWARD`.
//!
//! They exist only while the chain's policy is `DROP`, and are kept at its end, so they override
//! the policy but no rule of the administrator.

use super::packet::{Field, Version};
use super::program::{Program, ProgramError};
use super::ruleset::{Backend, Chain, FORWARD, Rule, Table};

/// Adds, moves or removes the rules of `device` in one table. Returns whether that was necessary.
pub(super) fn reconcile(
    table: &Table,
    device: &str,
    versions: &[Version],
) -> Result<bool, ProgramError> {
    let (Some(chain), Some(backend), Some(version)) =
        (table.iptables_forward(), table.iptables, table.version)
    else {
        return Ok(false);
    };
    let edits = plan(chain, device, chain.drops && versions.contains(&version));
    for (edit, direction) in &edits {
        apply(*edit, &direction.specification(device), backend, version)?;
    }
    Ok(!edits.is_empty())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    FromDevice,
    ToDevice,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Edit {
    /// Appends a rule of which the chain has no copy.
    Add,
    /// Appends a second copy. The first is deleted afterwards, so that no packet is dropped.
    Copy,
    /// Deletes the first copy.
    Delete,
}

fn plan(chain: &Chain, device: &str, is_needed: bool) -> Vec<(Edit, Direction)> {
    let comment = format!("{COMMENT_PREFIX}{device}");
    // Rules of another heddle may follow; otherwise the two would move their rules forever.
    let is_of_heddle =
        |rule: &&Rule| rule.comment.as_ref().is_some_and(|text| text.starts_with(COMMENT_PREFIX));
    let mut edits = Vec::new();
    for direction in [Direction::FromDevice, Direction::ToDevice] {
        let is_copy = |rule: &Rule| {
            rule.comment.as_ref() == Some(&comment) && Direction::of(rule) == direction
        };
        let copies = chain.rules.iter().filter(|rule| is_copy(rule)).count();
        let is_last = chain.rules.iter().rev().take_while(is_of_heddle).any(is_copy);
        if is_needed && !is_last {
            edits.push((if copies == 0 { Edit::Add } else { Edit::Copy }, direction));
        }
        let surplus = copies - usize::from(is_needed && is_last);
        edits.extend(std::iter::repeat_n((Edit::Delete, direction), surplus));
    }
    edits
}

fn apply(edit: Edit, rule: &str, backend: Backend, version: Version) -> Result<(), ProgramError> {
    let program = Program::iptables(backend, version, "")?;
    // Device names contain no spaces.
    let arguments = |command| -> Vec<&str> {
        ["-w", LOCK_WAIT_SECONDS, command, FORWARD].into_iter().chain(rule.split(' ')).collect()
    };
    // After `nft -f` of a saved ruleset, a comment may be in a form that only iptables reads. With
    // iptables 1.8.9 it is lost instead: neither recognises that rule, and a new one is added.
    if edit == Edit::Add && program.run(&arguments("-C")).is_ok() {
        return Ok(());
    }
    let (command, change) = if edit == Edit::Delete { ("-D", "removed") } else { ("-A", "added") };
    let arguments = arguments(command);
    program.run(&arguments)?;
    tracing::info!(command = program.command_line(&arguments), "firewall: allow rule {change}");
    Ok(())
}

impl Direction {
    fn of(rule: &Rule) -> Self {
        let tests_input = rule.conditions.iter().any(|one| one.tests(Field::InputName));
        if tests_input { Self::FromDevice } else { Self::ToDevice }
    }

    fn specification(self, device: &str) -> String {
        let conditions = match self {
            Self::FromDevice => format!("-i {device}"),
            Self::ToDevice => {
                format!("-o {device} -m conntrack --ctstate RELATED,ESTABLISHED,DNAT")
            }
        };
        format!("{conditions} -m comment --comment {COMMENT_PREFIX}{device} -j ACCEPT")
    }
}

/// The comment of an allow rule is this and the device's name.
const COMMENT_PREFIX: &str = "heddle:";
/// How long the legacy back end waits for the xtables lock.
const LOCK_WAIT_SECONDS: &str = "5";
