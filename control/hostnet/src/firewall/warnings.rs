//! Logs the foreign rules that block heddle's traffic, once each.

use std::collections::{BTreeMap, BTreeSet};

use super::access::Access;
use super::blocker::Outcome;
use super::report::{Traffic, probes};
use super::ruleset::Ruleset;

/// The blocking rules that are known, each with its message.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    seen: BTreeMap<String, String>,
    logged: BTreeMap<String, String>,
}

impl Warnings {
    /// Whether the log has the result of the last evaluation.
    pub(super) fn is_settled(&self) -> bool {
        self.seen == self.logged
    }

    /// Evaluates the rules. A result is logged when it is seen for the second time, because
    /// firewalls block all traffic for a moment while they reload.
    pub(super) fn update(&mut self, ruleset: &Ruleset, access: &Access) {
        let found = messages(ruleset, access);
        if found == self.seen {
            for (rule, message) in &found {
                if self.logged.get(rule) != Some(message) {
                    tracing::warn!("firewall: {rule} {message}");
                }
            }
            for rule in self.logged.keys().filter(|rule| !found.contains_key(*rule)) {
                tracing::info!("firewall: {rule} no longer blocks traffic of {}", access.device);
            }
            self.logged.clone_from(&found);
        }
        self.seen = found;
    }
}

#[derive(Default)]
struct Blocked {
    traffic: BTreeSet<Traffic>,
    fixes: BTreeSet<String>,
    needs_allow_rules: bool,
}

fn messages(ruleset: &Ruleset, access: &Access) -> BTreeMap<String, String> {
    if ruleset.tables.is_empty() {
        return BTreeMap::new();
    }
    let allowed = (!access.adds_rules).then(|| ruleset.with_allow_rules(&access.device));
    let mut rules = BTreeMap::<String, Blocked>::new();
    for (_, traffic, packet) in probes(&access.device, &access.subnets) {
        if !access.traffic.contains(&traffic) {
            continue;
        }
        let Outcome::Blocked(blocker) = ruleset.evaluate(&packet) else { continue };
        let blocked = rules.entry(blocker.to_string()).or_default();
        blocked.traffic.insert(traffic);
        blocked.fixes.extend(blocker.command().map(|command| format!("`{command}`")));
        blocked.needs_allow_rules |=
            allowed.as_ref().is_some_and(|allowed| allowed.evaluate(&packet) == Outcome::Passes);
    }
    rules.into_iter().map(|(rule, blocked)| (rule, blocked.message(&access.device))).collect()
}

impl Blocked {
    fn message(self, device: &str) -> String {
        let traffic: Vec<_> = self.traffic.iter().map(Traffic::to_string).collect();
        let fixes = Vec::from_iter(self.fixes).join(" and ");
        let advice = match fixes.is_empty() {
            true => "if that is not intended, change that rule".to_owned(),
            false => format!("to allow it, run {fixes}"),
        };
        let setting =
            if self.needs_allow_rules { ", or set `firewall = \"auto\"` in [outside]" } else { "" };
        format!("blocks traffic of {device} ({}); {advice}{setting}", traffic.join(", "))
    }
}
