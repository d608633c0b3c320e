//! `show rules`: the access rules (ACLs) of endpoints and networks, with hit counts.

use model::check::unknown_names;
use serde::{Deserialize, Serialize};
use switch::Switch;

use super::table::Table;

/// The body of `/v1/rules`.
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
        let (model, tables) = (switch.inventory.model(), switch.plane.tables());
        let endpoint_acls = model.endpoints.values().filter_map(|endpoint| {
            let compiled = tables.port(endpoint.id).policy.as_ref()?.rules.as_deref()?;
            let spec = &endpoint.spec;
            Some((endpoint.segment, &spec.network, Some(&spec.name), spec.acl.as_ref()?, compiled))
        });
        let network_acls = model.networks.values().filter_map(|network| {
            let compiled_acl = tables.rules.row(network.id.index())?.as_deref()?;
            Some((network.id, &network.spec.name, None, network.spec.acl.as_ref()?, compiled_acl))
        });
        let mut view = Self { rules: Vec::new(), omitted: 0 };
        for (segment, network, endpoint, acl, compiled) in endpoint_acls.chain(network_acls) {
            let rows_left = limit - view.rules.len();
            view.omitted += acl.len().saturating_sub(rows_left);
            let rows = (1..).zip(acl.iter().zip(compiled.iter())).take(rows_left);
            view.rules.extend(rows.map(|(number, (rule, (_, hits)))| Row {
                network: network.clone(),
                endpoint: endpoint.cloned(),
                number,
                rule: rule.to_string(),
                hits,
                unknown_names:
                    unknown_names(model, segment, rule).into_iter().map(str::to_owned).collect(),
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
