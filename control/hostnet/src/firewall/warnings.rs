//! Logs the foreign rules that block heddle's traffic, once each.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use super::access::Access;
use super::blocker::Outcome;
use super::report::{Traffic, sample_packets};
use super::ruleset::Ruleset;
use crate::HostSetup;

/// The log messages for the foreign firewall rules that currently block heddle's traffic.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    last_messages: BTreeMap<String, String>,
    logged_messages: BTreeMap<String, String>,
}

impl Warnings {
    /// Whether the result of the last evaluation has been logged.
    pub(super) fn is_log_current(&self) -> bool {
        self.last_messages == self.logged_messages
    }

    /// Evaluates the rules and logs those that block. A result must occur twice in a row to be
    /// logged, because firewalls briefly block all traffic while they reload.
    pub(super) fn update(&mut self, ruleset: &Ruleset, access: &Access, setup: &HostSetup) {
        let messages_by_rule = messages(ruleset, access, setup);
        if messages_by_rule == self.last_messages {
            for (rule, message) in &messages_by_rule {
                if self.logged_messages.get(rule) != Some(message) {
                    tracing::warn!("firewall: {rule} {message}");
                }
            }
            let logged_rules = self.logged_messages.keys();
            for rule in logged_rules.filter(|rule| !messages_by_rule.contains_key(*rule)) {
                tracing::info!("firewall: {rule} no longer blocks or misses heddle's traffic");
            }
            self.logged_messages.clone_from(&messages_by_rule);
        }
        self.last_messages = messages_by_rule;
    }
}

#[derive(Default)]
struct BlockedTraffic {
    devices: BTreeSet<String>,
    traffic: BTreeSet<Traffic>,
    fixes: BTreeSet<String>,
    needs_allow_rules: bool,
}

/// Maximum number of network devices for which the rules are evaluated; they serve as a sample of
/// all devices.
const MAX_SAMPLED_DEVICES: usize = 32;

fn messages(ruleset: &Ruleset, access: &Access, setup: &HostSetup) -> BTreeMap<String, String> {
    if ruleset.tables.is_empty() {
        return BTreeMap::new();
    }
    let sampled_devices =
        setup.on_link().filter(|device| !device.is_internal).take(MAX_SAMPLED_DEVICES);
    let mut devices: Vec<_> = sampled_devices
        .map(|device| (&device.name, device.addresses.iter().map(IpNet::trunc).collect()))
        .collect();
    // If networks have their own devices, skip the pseudo-subnet that consists of heddle's SNAT
    // address on the shared link.
    let should_sample =
        |subnet: &IpNet| devices.is_empty() || subnet.prefix_len() < subnet.max_prefix_len();
    devices.push((
        &access.device,
        access.subnets.iter().copied().filter(should_sample).collect::<Vec<_>>(),
    ));
    let mut blocked_by_rule = BTreeMap::<String, BlockedTraffic>::new();
    for (device, subnets) in devices {
        let auto_rules = (!access.adds_rules).then(|| ruleset.with_allow_rules(device));
        let samples = sample_packets(device, &subnets).into_iter();
        for (_, traffic, packet) in samples.filter(|(_, kind, _)| access.traffic.contains(kind)) {
            let Outcome::Blocked(blocker) = ruleset.evaluate(&packet) else { continue };
            let blocked_traffic = blocked_by_rule.entry(blocker.to_string()).or_default();
            blocked_traffic.devices.insert(device.clone());
            blocked_traffic.traffic.insert(traffic);
            blocked_traffic.fixes.extend(blocker.command().map(|command| format!("`{command}`")));
            let with_allow_rules = auto_rules.as_ref().map(|rules| rules.evaluate(&packet));
            blocked_traffic.needs_allow_rules |= with_allow_rules == Some(Outcome::Passes);
        }
    }
    blocked_by_rule.into_iter().map(|(rule, blocked)| (rule, blocked.message())).collect()
}

impl BlockedTraffic {
    fn message(self) -> String {
        let device_list = Vec::from_iter(self.devices).join(", ");
        let traffic: Vec<_> = self.traffic.iter().map(Traffic::to_string).collect();
        let fixes = Vec::from_iter(self.fixes).join(" and ");
        let advice = match fixes.is_empty() {
            true => "if that is not intended, change that rule".to_owned(),
            false => format!("to allow it, run {fixes}"),
        };
        let auto_hint =
            if self.needs_allow_rules { ", or set `firewall = \"auto\"` in [outside]" } else { "" };
        format!("blocks traffic of {device_list} ({}); {advice}{auto_hint}", traffic.join(", "))
    }
}
