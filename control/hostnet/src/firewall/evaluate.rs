//! Three-valued evaluation of a ruleset: a rule that may or may not match is followed both ways.

use std::collections::HashMap;

use netdev::netlink::nftables::Hook;

use super::blocker::{Blocker, Outcome};
use super::packet::{Connection, Packet};
use super::ruleset::{Action, Chain, Condition, Rule, Ruleset, Table};
use super::stage::Stage;

impl Ruleset {
    /// The verdict of the foreign chains in all hooks on the packet's path.
    pub fn evaluate(&self, packet: &Packet) -> Outcome {
        let hooks: &[Hook] = match packet.output {
            Some(_) => &[Hook::Prerouting, Hook::Forward, Hook::Postrouting],
            None => &[Hook::Prerouting, Hook::Input],
        };
        self.evaluate_at(hooks, packet)
    }

    /// The verdict of the foreign chains in `hooks`.
    pub(super) fn evaluate_at(&self, hooks: &[Hook], packet: &Packet) -> Outcome {
        let table_applies =
            |table: &&Table| table.version.is_none_or(|version| version == packet.version);
        let mut outcome = Outcome::Passes;
        for &hook in hooks {
            for table in self.tables.iter().filter(table_applies) {
                let chains =
                    table.chains.iter().filter(|(_, chain)| chain.hook == Some(hook as u32));
                for (name, chain) in chains {
                    match table.evaluate(name, chain, hook, packet) {
                        blocked @ Outcome::Blocked(_) => return blocked,
                        unknown @ Outcome::Unknown(_) => outcome = unknown,
                        Outcome::Passes => {}
                    }
                }
            }
        }
        outcome
    }
}

impl Table {
    fn evaluate(&self, name: &str, chain: &Chain, hook: Hook, packet: &Packet) -> Outcome {
        let stage = |assume_probable| Stage::new(packet, hook, chain.priority, assume_probable);
        let run = |stage: &Stage| {
            let mut evaluation = Evaluation { table: self, packet, stage, visited: HashMap::new() };
            evaluation.eval_base_chain(name, chain.drops)
        };
        let certain_stage = stage(false);
        // Reply packets skip NAT chains. The rule listing lacks the chain's type, so infer it from the priority and the actions.
        let may_be_skipped = packet.connection == Connection::Reply
            && (certain_stage.has_nat_priority()
                || chain.rules.iter().any(|rule| rule.action == Action::Translate));
        match run(&certain_stage) {
            Outcome::Blocked(blocker) if may_be_skipped => Outcome::Unknown(blocker),
            // Retry with the packet's probable destination: rules for other addresses, such as Docker's in `raw`, then do not match.
            Outcome::Unknown(_)
                if matches!(hook, Hook::Prerouting) && run(&stage(true)) == Outcome::Passes =>
            {
                Outcome::Passes
            }
            outcome => outcome,
        }
    }
}

struct Evaluation<'a> {
    table: &'a Table,
    packet: &'a Packet,
    stage: &'a Stage,
    /// Caches each chain's verdicts, so that evaluation time is linear in the number of rules.
    visited: HashMap<&'a str, Verdicts<'a>>,
}

/// The possible verdicts of a chain for a packet.
#[derive(Debug, Clone, Copy, Default)]
struct Verdicts<'a> {
    accepts: bool,
    may_return: bool,
    /// The chain and number of the last rule that can drop the packet. The number is `None` for a chain's policy.
    drops: Option<(&'a str, Option<u64>)>,
}

impl<'a> Evaluation<'a> {
    fn eval_base_chain(&mut self, name: &'a str, policy_drops: bool) -> Outcome {
        let mut verdicts = self.chain(name);
        if verdicts.may_return && policy_drops {
            verdicts.drops = Some((name, None));
        }
        let Some((chain, rule)) = verdicts.drops else { return Outcome::Passes };
        let blocker =
            Blocker::at(self.table, chain, rule).with_fix(self.table, self.packet, self.stage);
        let may_pass = verdicts.accepts || (verdicts.may_return && !policy_drops);
        if may_pass { Outcome::Unknown(blocker) } else { Outcome::Blocked(blocker) }
    }

    fn chain(&mut self, name: &'a str) -> Verdicts<'a> {
        if let Some(verdicts) = self.visited.get(name) {
            return *verdicts;
        }
        // Insert a placeholder to stop recursion: the kernel rejects jump loops, but a listing that raced with a change can contain one.
        self.visited.insert(name, Verdicts { may_return: true, ..Verdicts::default() });
        let verdicts = self.eval_rules(name);
        self.visited.insert(name, verdicts);
        verdicts
    }

    fn eval_rules(&mut self, name: &'a str) -> Verdicts<'a> {
        let mut verdicts = Verdicts::default();
        for rule in self.table.chains.get(name).into_iter().flat_map(|chain| &chain.rules) {
            let matches = rule.matches(self.stage);
            if matches == Some(false) {
                continue;
            }
            let (rule_verdicts, continues) = self.eval_action(name, rule);
            verdicts.accepts |= rule_verdicts.accepts;
            verdicts.may_return |= rule_verdicts.may_return;
            verdicts.drops = rule_verdicts.drops.or(verdicts.drops);
            if matches == Some(true) && !continues {
                return verdicts;
            }
        }
        Verdicts { may_return: true, ..verdicts }
    }

    /// The verdicts of a rule that matches, and whether the packet can also reach the next rule.
    fn eval_action(&mut self, chain: &'a str, rule: &'a Rule) -> (Verdicts<'a>, bool) {
        let (no_verdict, drops) = (Verdicts::default(), Some((chain, Some(rule.number))));
        match &rule.action {
            Action::Continue => (no_verdict, true),
            Action::Accept | Action::Translate => (Verdicts { accepts: true, ..no_verdict }, false),
            Action::Drop => (Verdicts { drops, ..no_verdict }, false),
            Action::Return => (Verdicts { may_return: true, ..no_verdict }, false),
            Action::Unknown => (Verdicts { accepts: true, drops, ..no_verdict }, true),
            Action::Goto(target) => (self.chain(target), false),
            Action::Jump(target) => {
                let verdicts = self.chain(target);
                (Verdicts { may_return: false, ..verdicts }, verdicts.may_return)
            }
        }
    }
}

impl Rule {
    /// Whether all conditions hold; `None` if that is unknown.
    fn matches(&self, stage: &Stage) -> Option<bool> {
        let mut result = Some(true);
        for condition in &self.conditions {
            match condition.is_satisfied(stage) {
                Some(false) => return Some(false),
                Some(true) => {}
                None => result = None,
            }
        }
        result
    }
}

impl Condition {
    /// Whether the packet at `stage` meets the condition; `None` if that is unknown.
    pub(super) fn is_satisfied(&self, stage: &Stage) -> Option<bool> {
        match self {
            Self::Constant(result) => Some(*result),
            Self::Unknown => None,
            Self::Test { field, mask, ranges, negated } => {
                let mut value = stage.load(*field)?;
                value.iter_mut().zip(mask).for_each(|(byte, mask)| *byte &= mask);
                for range in ranges {
                    let value = value.get(..range.start().len())?;
                    if (range.start().as_slice()..=range.end().as_slice()).contains(&value) {
                        return Some(!negated);
                    }
                }
                Some(*negated)
            }
        }
    }
}
