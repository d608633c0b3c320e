//! `show rules`: the access rules (ACLs) of endpoints and networks, with hit counts.

use dataplane::ids::SegmentId;
use model::Model;
use model::check::unknown_names;
use pipelines::tables::policy::Rules;
use serde::{Deserialize, Serialize};
use switch::Switch;

use super::table::{Align, Table};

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
    /// At most `limit` rows, as they are now.
    pub fn of(switch: &Switch, limit: usize) -> Self {
        let (model, tables) = (switch.inventory.model(), switch.plane.tables());
        let mut view = Self { rules: Vec::new(), omitted: 0 };
        for endpoint in model.endpoints.values() {
            let policy = tables.port(endpoint.id).policy.as_ref();
            let rules = policy.and_then(|policy| policy.rules.as_deref());
            let owner = (&*endpoint.spec.network, Some(&*endpoint.spec.name));
            view.add(
                (model, endpoint.segment),
                owner,
                endpoint.spec.acl.as_deref().zip(rules),
                limit,
            );
        }
        for network in model.networks.values() {
            let rules = tables.rules.row(network.id.index()).and_then(Option::as_deref);
            let owner = (&*network.spec.name, None);
            view.add((model, network.id), owner, network.spec.acl.as_deref().zip(rules), limit);
        }
        view
    }

    fn add(
        &mut self,
        (model, segment): (&Model, SegmentId),
        (network, endpoint): (&str, Option<&str>),
        rules: Option<(&[config::Rule], &Rules)>,
        limit: usize,
    ) {
        let Some((written, rules)) = rules else { return };
        let room = limit - self.rules.len();
        self.omitted += written.len().saturating_sub(room);
        let rows = (1..).zip(written.iter().zip(rules.iter())).take(room);
        self.rules.extend(rows.map(|(number, (rule, (_, hits)))| Row {
            network: network.to_owned(),
            endpoint: endpoint.map(str::to_owned),
            number,
            rule: rule.to_string(),
            hits,
            unknown_names:
                unknown_names(model, segment, rule).into_iter().map(str::to_owned).collect(),
        }));
    }

    /// The same for people.
    pub fn text(&self) -> String {
        let columns = [
            ("network", Align::Left),
            ("endpoint", Align::Left),
            ("number", Align::Right),
            ("rule", Align::Left),
            ("hits", Align::Right),
        ];
        let mut table = Table::new(&columns, "no access rules: everything is allowed");
        for row in &self.rules {
            table.row([
                row.network.clone(),
                row.endpoint.clone().unwrap_or_else(|| "all".to_owned()),
                row.number.to_string(),
                row.annotated(),
                row.hits.to_string(),
            ]);
        }
        table.text(self.omitted)
    }
}
