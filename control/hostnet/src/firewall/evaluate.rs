//! Evaluates a ruleset for a packet. If it is unknown whether a rule matches, both possibilities
//! are followed.

use std::collections::HashMap;

use netdev::netlink::nftables::Hook;

use super::blocker::{Blocker, Outcome};
use super::packet::{Connection, Packet};
use super::ruleset::{Action, Chain, Condition, Rule, Ruleset, Table};
use super::stage::Stage;

impl Ruleset {
    /// Evaluates other programs' chains in all netfilter hooks on the packet's path.
    pub fn evaluate(&self, packet: &Packet) -> Outcome {
        let hooks: &[Hook] = match packet.output {
            Some(_) => &[Hook::Prerouting, Hook::Forward, Hook::Postrouting],
            None => &[Hook::Prerouting, Hook::Input],
        };
        self.evaluate_at(hooks, packet)
    }

    /// Evaluates other programs' chains in the given netfilter hooks.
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
        let stage_for = |assume_probable| Stage::new(packet, hook, chain.priority, assume_probable);
        let outcome_at = |stage: &Stage| {
            let mut evaluation =
                Evaluation { table: self, packet, stage, verdict_cache: HashMap::new() };
            evaluation.eval_base_chain(name, chain.policy_drops)
        };
        let certain_stage = stage_for(false);
        // Reply packets skip NAT chains. The rule listing lacks the chain's type, so infer it from
        // the priority and the actions.
        let may_be_skipped = packet.connection == Connection::Reply
            && (certain_stage.has_nat_priority()
                || chain.rules.iter().any(|rule| rule.action == Action::Translate));
        match outcome_at(&certain_stage) {
            Outcome::Blocked(blocker) if may_be_skipped => Outcome::Unknown(blocker),
            // Retry with the most likely pre-NAT destination, which excludes rules for other
            // addresses, such as Docker's in `raw`.
            Outcome::Unknown(_)
                if matches!(hook, Hook::Prerouting)
                    && outcome_at(&stage_for(true)) == Outcome::Passes =>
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
    verdict_cache: HashMap<&'a str, Verdicts<'a>>,
}

/// The possible verdicts of a chain for a packet.
#[derive(Debug, Clone, Copy, Default)]
struct Verdicts<'a> {
    may_accept: bool,
    may_return: bool,
    /// The chain and number of the last rule that can drop the packet. The number is `None` for a
    /// chain's policy.
    drop_rule: Option<(&'a str, Option<u64>)>,
}

impl<'a> Evaluation<'a> {
    fn eval_base_chain(&mut self, name: &'a str, policy_drops: bool) -> Outcome {
        let mut verdicts = self.eval_chain(name);
        if verdicts.may_return && policy_drops {
            verdicts.drop_rule = Some((name, None));
        }
        let Some((chain, rule)) = verdicts.drop_rule else { return Outcome::Passes };
        let blocker =
            Blocker::new(self.table, chain, rule).with_fix(self.table, self.packet, self.stage);
        let may_pass = verdicts.may_accept || (verdicts.may_return && !policy_drops);
        if may_pass { Outcome::Unknown(blocker) } else { Outcome::Blocked(blocker) }
    }

    fn eval_chain(&mut self, name: &'a str) -> Verdicts<'a> {
        if let Some(verdicts) = self.verdict_cache.get(name) {
            return *verdicts;
        }
        // Insert a placeholder to stop recursion: the kernel rejects jump loops, but a listing that
        // raced with a change can contain one.
        self.verdict_cache.insert(name, Verdicts { may_return: true, ..Verdicts::default() });
        let verdicts = self.eval_rules(name);
        self.verdict_cache.insert(name, verdicts);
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
            verdicts.may_accept |= rule_verdicts.may_accept;
            verdicts.may_return |= rule_verdicts.may_return;
            verdicts.drop_rule = rule_verdicts.drop_rule.or(verdicts.drop_rule);
            if matches == Some(true) && !continues {
                return verdicts;
            }
        }
        Verdicts { may_return: true, ..verdicts }
    }

    /// The verdicts of a rule that matches, and whether the packet can also reach the next rule.
    fn eval_action(&mut self, chain: &'a str, rule: &'a Rule) -> (Verdicts<'a>, bool) {
        let no_verdict = Verdicts::default();
        let drop_rule = Some((chain, Some(rule.number)));
        match &rule.action {
            Action::Continue => (no_verdict, true),
            Action::Accept | Action::Translate => {
                (Verdicts { may_accept: true, ..no_verdict }, false)
            }
            Action::Drop => (Verdicts { drop_rule, ..no_verdict }, false),
            Action::Return => (Verdicts { may_return: true, ..no_verdict }, false),
            Action::Unknown => (Verdicts { may_accept: true, drop_rule, ..no_verdict }, true),
            Action::Goto(target) => (self.eval_chain(target), false),
            Action::Jump(target) => {
                let verdicts = self.eval_chain(target);
                (Verdicts { may_return: false, ..verdicts }, verdicts.may_return)
            }
        }
    }
}

impl Rule {
    /// Whether all conditions hold; `None` if that is unknown.
    fn matches(&self, stage: &Stage) -> Option<bool> {
        let mut all_match = Some(true);
        for condition in &self.conditions {
            match condition.is_satisfied(stage) {
                Some(false) => return Some(false),
                Some(true) => {}
                None => all_match = None,
            }
        }
        all_match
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
                for (byte, mask) in value.iter_mut().zip(mask) {
                    *byte &= mask;
                }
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
