//! `show rules`: the access rules (ACLs) of endpoints and networks, with hit counts.

use std::fmt;

use model::check::{PolicyOwner, unmatched_subjects};
use serde::{Deserialize, Serialize};
use switch::Switch;
use switch::access::Gap;

use super::table::Table;

/// The body of `/v1/rules`.
#[derive(Debug, Serialize, Deserialize, schemars::JsonSchema)]
pub(crate) struct Listing {
    #[serde(flatten)]
    view: View,
    /// What the rules of containers do not confine.
    #[serde(default)]
    gaps: Vec<Gap>,
}

impl Listing {
    pub(crate) fn of(switch: &Switch, limit: usize) -> Self {
        Self { view: View::of(switch, limit), gaps: switch.confinement_gaps() }
    }

    pub(super) fn text(&self) -> String {
        let warnings = self.gaps.iter().map(|Gap { container, problem, fix, .. }| {
            super::wrap(&format!("warning: {container}: {problem}; {fix}"))
        });
        self.view.text() + &String::from_iter(warnings)
    }
}

/// The rules of `/v1/rules`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    /// Endpoint rules, by endpoint name and in rule order, followed by network rules.
    pub rules: Vec<Row>,
    /// Number of rules beyond the limit.
    pub omitted: usize,
    /// The endpoints and networks that have `acl = []`, which allows nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub empty_lists: Vec<EmptyList>,
}

/// The owner of an `acl` without rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct EmptyList {
    /// The network's name.
    pub network: String,
    /// The endpoint's name; null for the network's own list.
    pub endpoint: Option<String>,
}

/// One rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Row {
    /// The network's name.
    pub network: String,
    /// The endpoint's name; null for a network rule.
    pub endpoint: Option<String>,
    /// The rule's position in its list, from 1.
    pub number: usize,
    /// The rule's text.
    pub rule: String,
    /// Flows for which this rule was the first match. A deny rule counts every packet.
    pub hits: u64,
    /// Names in the rule that no object has, so that it matches nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown_names: Vec<String>,
    /// The stricter rule that is enforced in the place of an invalid one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enforced_as: Option<String>,
}

impl Row {
    /// The rule's text, with a remark if it is invalid or matches nothing.
    pub fn annotated(&self) -> String {
        if let Some(enforced) = &self.enforced_as {
            return format!("{} (invalid; enforced as `{enforced}`)", self.rule);
        }
        match self.unknown_names.join("` or `") {
            names if names.is_empty() => self.rule.clone(),
            names => format!("{} (nothing is named `{names}`)", self.rule),
        }
    }
}

impl View {
    /// Builds the view, with at most `limit` rows.
    pub fn of(switch: &Switch, limit: usize) -> Self {
        let model = switch.inventory.objects();
        let tables = switch.plane.tables();
        let endpoint_acls = model.members().filter_map(|endpoint| {
            let compiled = tables.port(endpoint.id).policy.as_ref()?.rules.as_deref()?;
            let network = model.networks.get(&endpoint.spec.network)?;
            Some((network, Some(&**endpoint), &endpoint.spec.policy, compiled))
        });
        let network_acls = model.networks.values().filter_map(|network| {
            let compiled = tables.rules.row(network.id.index())?.as_deref()?;
            Some((network, None, &network.spec.policy, compiled))
        });
        let mut view = Self { rules: Vec::new(), omitted: 0, empty_lists: Vec::new() };
        for (network, endpoint, policy, compiled) in endpoint_acls.chain(network_acls) {
            let Some(acl) = &policy.rules else { continue };
            let network_name = || network.spec.name.clone();
            let endpoint_name = || endpoint.map(|endpoint| endpoint.spec.name.clone());
            if acl.is_empty() {
                let list = EmptyList { network: network_name(), endpoint: endpoint_name() };
                view.empty_lists.push(list);
            }
            let owner = PolicyOwner::of(network, endpoint);
            let rows_left = limit - view.rules.len();
            view.omitted += acl.len().saturating_sub(rows_left);
            let rows = (1..).zip(acl.iter().zip(compiled.iter())).take(rows_left);
            view.rules.extend(rows.map(|(number, (rule, (_, hits)))| Row {
                network: network_name(),
                endpoint: endpoint_name(),
                number,
                rule: rule.to_string(),
                hits,
                unknown_names: unmatched_subjects(model, network.id, endpoint, policy, rule),
                enforced_as:
                    model.rule_flaw(owner, policy, rule).map(|flawed| flawed.fallback.to_string()),
            }));
        }
        view
    }

    /// Formats the view for the terminal.
    pub fn text(&self) -> String {
        let empty_lists = self.empty_lists.iter().map(|list| super::wrap(&list.to_string()));
        let empty_lists = String::from_iter(empty_lists);
        if self.rules.is_empty() && self.omitted == 0 && !empty_lists.is_empty() {
            return empty_lists;
        }
        let table = Table::builder(&self.rules, "no access rules: everything is allowed")
            .left("network", |row| &row.network)
            .left("port", |row| row.endpoint.as_deref().unwrap_or("all"))
            .right("number", |row| row.number)
            .left("rule", Row::annotated)
            .right("hits", |row| row.hits)
            .build();
        table.text(self.omitted) + &empty_lists
    }
}

impl fmt::Display for EmptyList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name, others) = match &self.endpoint {
            Some(endpoint) => ("port", endpoint, "its network"),
            None => ("network", &self.network, "a port"),
        };
        write!(f, "{kind} {name} has an empty `acl`: all is denied that no rule of {others} allows")
    }
}
