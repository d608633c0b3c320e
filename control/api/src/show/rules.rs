//! `show rules`: the access rules (ACLs) of endpoints and networks, with hit counts.

use model::check::unmatched_subjects;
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
}

impl Row {
    /// The rule's text, with a remark if it matches nothing.
    pub fn annotated(&self) -> String {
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
        let endpoint_acls = model.endpoints.values().filter_map(|endpoint| {
            let compiled = tables.port(endpoint.id).policy.as_ref()?.rules.as_deref()?;
            let spec = &endpoint.spec;
            Some((
                endpoint.segment,
                &spec.network,
                Some(&**endpoint),
                model.endpoint_policy(&spec.name)?,
                compiled,
            ))
        });
        let network_acls = model.networks.values().filter_map(|network| {
            let compiled_acl = tables.rules.row(network.id.index())?.as_deref()?;
            Some((
                network.id,
                &network.spec.name,
                None,
                model.network_policy(&network.spec.name)?,
                compiled_acl,
            ))
        });
        let mut view = Self { rules: Vec::new(), omitted: 0 };
        for (segment, network, endpoint, policy, compiled) in endpoint_acls.chain(network_acls) {
            let acl = policy.rules.as_deref().unwrap_or_default();
            let rows_left = limit - view.rules.len();
            view.omitted += acl.len().saturating_sub(rows_left);
            let rows = (1..).zip(acl.iter().zip(compiled.iter())).take(rows_left);
            view.rules.extend(rows.map(|(number, (rule, (_, hits)))| Row {
                network: network.clone(),
                endpoint: endpoint.map(|endpoint| endpoint.spec.name.clone()),
                number,
                rule: rule.to_string(),
                hits,
                unknown_names: unmatched_subjects(model, segment, endpoint, policy, rule),
            }));
        }
        view
    }

    /// Formats the view for the terminal.
    pub fn text(&self) -> String {
        Table::builder(&self.rules, "no access rules: everything is allowed")
            .left("network", |row| &row.network)
            .left("endpoint", |row| row.endpoint.as_deref().unwrap_or("all"))
            .right("number", |row| row.number)
            .left("rule", Row::annotated)
            .right("hits", |row| row.hits)
            .build()
            .text(self.omitted)
    }
}
