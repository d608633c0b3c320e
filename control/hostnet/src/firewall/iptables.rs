//! heddle's allow rules in the iptables chain `FORWARD`.
//!
//! They exist only while the chain's policy is `DROP`, and are kept at its end, so they override
//! the policy but no rule of the administrator. With `host.last_drop_is_policy`, the chain ends
//! before an unconditional last `DROP` or `REJECT`, and beside Docker the rules exist with any
//! policy.

use super::packet::{Field, Version};
use super::program::{Program, ProgramError};
use super::ruleset::{Action, Backend, Chain, FORWARD, Rule, Table, device_names};

/// One of heddle's allow rules, with the device name that it matches. A trailing `+` in the name is
/// a wildcard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Allow {
    /// Accepts all packets that arrive from the device.
    From(String),
    /// Accepts replies and connections to published ports that leave through the device.
    To(String),
    /// Accepts everything to the device. heddle's own nftables table then filters it by the
    /// networks' gateway modes.
    AllTo(String),
    /// Accepts frames bridged between the ports of this Linux bridge, which pass through iptables
    /// if `br_netfilter` is loaded.
    Within(String),
}

/// Adds, moves or removes this heddle instance's allow rules in one iptables table. `device`, the
/// instance's TAP to the host, identifies them. Returns whether anything had to change.
pub(super) fn reconcile(
    table: &Table,
    device: &str,
    last_drop_is_policy: bool,
    desired: impl Fn(Version) -> Vec<Allow>,
) -> Result<bool, ProgramError> {
    let (Some(chain), Some(backend), Some(version)) =
        (table.iptables_forward(), table.backend, table.version)
    else {
        return Ok(false);
    };
    let drop_index = last_drop(chain).filter(|_| last_drop_is_policy);
    let (rules, unreachable_rules) = chain.rules.split_at(drop_index.unwrap_or(chain.rules.len()));
    // Docker's own rules are permanent, so its users expect a change of the policy to lose no
    // packet.
    let is_permanent = last_drop_is_policy && chain.rules.iter().any(is_jump_to_docker);
    let needs_rules = chain.policy_drops || drop_index.is_some() || is_permanent;
    let mut edits = plan_edits(unreachable_rules, device, Vec::new());
    // Those go in a pass of their own, since `iptables -D` removes the first occurrence and shifts
    // the positions.
    if edits.is_empty() {
        edits = plan_edits(rules, device, if needs_rules { desired(version) } else { Vec::new() });
    }
    let position = drop_index.map(|index| chain.rules[index].number.to_string());
    for (edit, rule) in &edits {
        apply(*edit, &rule.rule_spec(device), position.as_deref(), backend, version)?;
    }
    Ok(!edits.is_empty())
}

/// The index of the last rule that is not heddle's, if it drops or rejects without a condition.
pub(super) fn last_drop(chain: &Chain) -> Option<usize> {
    let index = chain.rules.iter().rposition(|rule| !is_heddle_rule(rule))?;
    let rule = &chain.rules[index];
    (rule.action == Action::Drop && rule.conditions.is_empty()).then_some(index)
}

fn is_jump_to_docker(rule: &Rule) -> bool {
    matches!(&rule.action, Action::Jump(chain) if chain == "DOCKER-USER")
}

/// The comment of the rules of the heddle instance whose TAP is `device`.
pub(super) fn comment_for(device: &str) -> String {
    format!("{COMMENT_PREFIX}{device}")
}

/// Whether the rule is an allow rule of any heddle instance.
pub(super) fn is_heddle_rule(rule: &Rule) -> bool {
    rule.comment.as_ref().is_some_and(|text| text.starts_with(COMMENT_PREFIX))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Edit {
    /// Appends a rule that is missing from the chain.
    Add,
    /// Appends a duplicate of the rule. The original is deleted afterwards, so that no packet is
    /// dropped during the move.
    Copy,
    /// Deletes the first occurrence of the rule.
    Delete,
}

fn plan_edits(rules: &[Rule], device: &str, desired: Vec<Allow>) -> Vec<(Edit, Allow)> {
    let comment = comment_for(device);
    let as_own_rule =
        |rule: &Rule| Allow::from_rule(rule).filter(|_| rule.comment.as_ref() == Some(&comment));
    let mut surplus_rules: Vec<_> = rules.iter().filter_map(as_own_rule).collect();
    // Allow another heddle instance's rules to follow this instance's. Otherwise both would keep
    // moving their rules to the end.
    let trailing_rules = rules.iter().rev().take_while(|rule| is_heddle_rule(rule));
    let (tail, mut edits): (Vec<_>, _) =
        (trailing_rules.filter_map(as_own_rule).collect(), Vec::new());
    for rule in desired {
        match surplus_rules.iter().position(|other| *other == rule) {
            Some(index) if tail.contains(&rule) => _ = surplus_rules.remove(index),
            Some(_) => edits.push((Edit::Copy, rule)),
            None => edits.push((Edit::Add, rule)),
        }
    }
    edits.extend(surplus_rules.into_iter().map(|rule| (Edit::Delete, rule)));
    edits
}

/// A new rule is inserted at `position`, or else appended.
fn apply(
    edit: Edit,
    rule: &str,
    position: Option<&str>,
    backend: Backend,
    version: Version,
) -> Result<(), ProgramError> {
    let program = Program::iptables(backend, version, "")?;
    // Splitting the rule at spaces is safe, because device names contain none.
    let args_for = |command| -> Vec<&str> {
        let position = position.filter(|_| command == "-I");
        ["-w", LOCK_WAIT_SECONDS, command, FORWARD]
            .into_iter()
            .chain(position)
            .chain(rule.split(' '))
            .collect()
    };
    // After `nft -f` has restored a saved ruleset, a rule's comment may be in a form that only
    // iptables can read. With iptables 1.8.9 the comment is lost instead: neither heddle nor
    // iptables recognises the rule, so a new one is added.
    if edit == Edit::Add && program.run(&args_for("-C")).is_ok() {
        return Ok(());
    }
    let (command, change) = match (edit, position) {
        (Edit::Delete, _) => ("-D", "removed"),
        (_, Some(_)) => ("-I", "added"),
        (_, None) => ("-A", "added"),
    };
    let arguments = args_for(command);
    program.run(&arguments)?;
    tracing::info!(command = program.command_line(&arguments), "firewall: allow rule {change}");
    Ok(())
}

impl Allow {
    /// The device, if it accepts all packets from one.
    pub(super) fn into_source(self) -> Option<String> {
        match self {
            Self::From(device) => Some(device),
            _ => None,
        }
    }

    pub(super) fn from_rule(rule: &Rule) -> Option<Self> {
        let device_name = |field| {
            let condition =
                rule.conditions.iter().find(|condition| condition.tests_field(field))?;
            let pattern = String::from_utf8_lossy(device_names(condition).next()?);
            let name = pattern.split_once('\0').map(|(name, _)| name.to_owned());
            Some(name.unwrap_or_else(|| format!("{pattern}+")))
        };
        Some(match (device_name(Field::InputName), device_name(Field::OutputName)) {
            (Some(name), None) => Self::From(name),
            (Some(name), Some(_)) => Self::Within(name),
            (None, name) if rule.conditions.len() == 1 => Self::AllTo(name?),
            (None, name) => Self::To(name?),
        })
    }

    fn rule_spec(&self, device: &str) -> String {
        let conditions = match self {
            Self::From(name) => format!("-i {name}"),
            Self::To(name) => format!("-o {name} -m conntrack --ctstate RELATED,ESTABLISHED,DNAT"),
            Self::AllTo(name) => format!("-o {name}"),
            Self::Within(name) => format!("-i {name} -o {name}"),
        };
        format!("{conditions} -m comment --comment {COMMENT_PREFIX}{device} -j ACCEPT")
    }
}

/// An allow rule's comment is this prefix followed by the device's name.
const COMMENT_PREFIX: &str = "heddle:";
/// How long the legacy back end waits for the xtables lock.
pub(super) const LOCK_WAIT_SECONDS: &str = "5";
