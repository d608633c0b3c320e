//! heddle's policy in firewalld, which lets the subnets that a site lists into its routed link.
//!
//! A zone forwards only what arrives from its devices, and the site's machines are behind a card in
//! another zone. The policy has no permanent rule, so it admits nothing without heddle.

use std::collections::BTreeSet;
use std::path::Path;

use ipnet::IpNet;

use super::Error;
use super::firewalld_zone::{change_object, create_permanent, query};
use super::ruleset::Table;

const NAME: &str = "heddle-sites";
const DEFINITION: &str = r#"<?xml version="1.0" encoding="utf-8"?>
<policy target="CONTINUE">
  <short>heddle-sites</short>
  <description>The machines of this site reach linked sites. heddle adds a rule for each listed subnet at run time.</description>
  <ingress-zone name="ANY"/>
  <egress-zone name="heddle"/>
</policy>
"#;

/// What heddle remembers of its policy.
#[derive(Debug, Default)]
pub(super) struct SitePolicy {
    /// firewalld's tables when the rules were last compared.
    compared_tables: Vec<Table>,
    /// The rules that this process has wanted at that time.
    rules: BTreeSet<String>,
    /// Whether this process has reloaded firewalld. A policy that does not load must not cause a loop.
    has_reloaded: bool,
}

impl SitePolicy {
    /// Gives the policy a rule for each of these subnets, and creates the policy if that is missing.
    /// Returns whether anything had to change.
    pub(super) fn reconcile(
        &mut self,
        tables: &[&Table],
        subnets: impl Iterator<Item = IpNet>,
        state: Option<&Path>,
    ) -> Result<bool, Error> {
        let desired = BTreeSet::from_iter(subnets.map(rule_for));
        let is_compared = self.compared_tables.iter().eq(tables.iter().copied());
        if tables.is_empty() || desired == self.rules && (is_compared || desired.is_empty()) {
            return Ok(false);
        }
        let policy = format!("--policy={NAME}");
        let current = query(&[&policy, "--list-rich-rules"])?;
        if let Some(state) = state.filter(|_| current.is_none() && !self.has_reloaded) {
            self.has_reloaded = true;
            create_permanent(("policy", NAME), DEFINITION, state)?;
        }
        let current = BTreeSet::from_iter(current.unwrap_or_default().lines().map(str::to_owned));
        let outdated = &(&self.rules - &desired) & &current;
        let missing = &desired - &current;
        change_object(&policy, "--remove-rich-rule", &outdated)?;
        change_object(&policy, "--add-rich-rule", &missing)?;
        self.rules = desired;
        self.compared_tables = tables.iter().copied().cloned().collect();
        Ok(!outdated.is_empty() || !missing.is_empty())
    }
}

/// In the form in which `firewall-cmd` lists it.
fn rule_for(subnet: IpNet) -> String {
    let family = if subnet.addr().is_ipv4() { "ipv4" } else { "ipv6" };
    format!(r#"rule family="{family}" source address="{subnet}" accept"#)
}
