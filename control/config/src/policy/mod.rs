//! The access policy of an endpoint or a network: the key `acl`, and the keys that say how its
//! rules apply.

mod domain;
pub(crate) mod rule;
mod statement;
mod subject;
#[cfg(test)]
mod tests;

use serde_json::Value;

use crate::document::report::{Kind, Problem};
use crate::document::values::{self, ValueError};
use crate::document::{Fields, Format, Key, keywords};
use crate::schema::shape::Shape;

pub use domain::Domain;
pub use rule::{AccessRule, BadRule, Direction, RuleError, protocol_word};
pub(crate) use statement::Statement;
pub use subject::{Selection, Subject, Zone};

/// The rules of one endpoint or network, with their settings. An endpoint takes a setting that is
/// `None` from its network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Policy {
    /// `acl`. The first rule that matches a flow decides.
    pub rules: Option<Vec<AccessRule>>,
    /// `acl_scope`.
    pub scope: Scope,
    /// `acl_audit`.
    pub is_audit: Option<bool>,
    /// `dns_filter`.
    pub filters_dns: Option<bool>,
}

/// What a list of rules was written for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// A plain name is that of a heddle endpoint, service or network.
    #[default]
    Endpoint,
    /// A plain name stands for `service:NAME`.
    Container,
    /// As `Container`, and the container's devices in the swarm's `ingress` and `docker_gwbridge`
    /// are closed.
    Task,
}

keywords!(Scope { "endpoint" => Endpoint, "container" => Container, "task" => Task });

/// The declarations of a policy's keys in `[[port]]` or `[[network]]`.
pub(crate) struct PolicyKeys {
    pub(crate) acl: Key<Vec<Statement>>,
    pub(crate) scope: Key<Scope>,
    pub(crate) audit: Key<bool>,
    pub(crate) dns_filter: Key<bool>,
    pub(crate) is_endpoint: bool,
}

impl Policy {
    pub(crate) fn read(fields: &mut Fields<'_>, keys: PolicyKeys) -> Self {
        let scope = fields.get(keys.scope);
        let rules =
            fields.has("acl").then(|| read_rules(fields, keys.acl, scope, keys.is_endpoint));
        Self {
            rules,
            scope,
            is_audit: fields.explicit(keys.audit),
            filters_dns: fields.explicit(keys.dns_filter),
        }
    }

    /// Whether it has neither rules nor settings.
    pub fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    /// Whether it has no settings, and its rules have only addresses and names of heddle's objects.
    pub fn is_basic(&self) -> bool {
        self.scope == Scope::Endpoint
            && self.is_audit.is_none()
            && self.filters_dns.is_none()
            && self.rules.iter().flatten().all(AccessRule::is_basic)
    }

    /// The sources and destinations of all rules.
    pub fn subjects(&self) -> impl Iterator<Item = &Subject> {
        self.rules.iter().flatten().flat_map(AccessRule::subjects)
    }

    /// The plain names in all rules.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.subjects().filter_map(|subject| match subject {
            Subject::Name(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// The containers that one of its subjects selects, if it is of that kind.
    pub fn selection(&self, subject: &Subject) -> Option<Selection> {
        match subject {
            Subject::Containers(selection) => Some(selection.clone()),
            Subject::Name(name) if self.scope != Scope::Endpoint => {
                Some(Selection::Service { project: None, name: name.clone() })
            }
            _ => None,
        }
    }
}

/// Whether the value of a key `acl` has a form that needs cluster protocol 4.
pub fn has_extended_syntax(acl: &Value) -> bool {
    match acl {
        Value::String(text) => statement::has_extended_syntax(text),
        Value::Array(entries) => entries.iter().any(has_extended_syntax),
        _ => false,
    }
}

fn read_rules(
    fields: &mut Fields<'_>,
    key: Key<Vec<Statement>>,
    scope: Scope,
    is_endpoint: bool,
) -> Vec<AccessRule> {
    let entries = Vec::from_iter(fields.list_with_paths(key));
    let counts = entries.iter().flat_map(|(_, entry)| entry).map(Statement::rule_count);
    let count = counts.fold(0, usize::saturating_add);
    fields.check_length("acl", count, MAX_RULES, " rules");
    if count > MAX_RULES {
        return Vec::new();
    }
    let mut rules = Vec::new();
    let mut first_problem = None;
    for (path, entry) in entries {
        for rule in entry.iter().flat_map(Statement::rules) {
            if first_problem.is_none()
                && let Some((expected, advice)) = conflict(&rule, scope, is_endpoint)
            {
                let found = rule.to_string();
                first_problem =
                    Some(Problem::new(Kind::Conflict, path.clone(), found, expected, advice));
            }
            rules.push(rule);
        }
    }
    if let Some(problem) = first_problem {
        fields.report(problem);
    }
    rules
}

/// What is expected in place of a rule that does not suit its list, and advice.
fn conflict(rule: &AccessRule, scope: Scope, is_endpoint: bool) -> Option<(&'static str, String)> {
    if is_endpoint && rule.from.is_some() && rule.to.is_some() {
        let expected = "`from` or `to`, since the endpoint itself is the other end";
        return Some((expected, "only a network's rules may have both".to_owned()));
    }
    let names_itself = match rule.direction {
        Some(Direction::In) => rule.to.is_some(),
        Some(Direction::Out) => rule.from.is_some(),
        None => false,
    };
    if is_endpoint && names_itself {
        let expected = "`in` with `from`, or `out` with `to`";
        return Some((expected, "the endpoint itself is the other end".to_owned()));
    }
    if scope == Scope::Endpoint {
        return None;
    }
    rule.subjects().find_map(|subject| match subject {
        Subject::Name(name) if name.contains('.') => Some((
            "an address, or a name without a dot",
            format!("write `domain:{name}` for a domain, or `service:{name}` for a service"),
        )),
        _ => None,
    })
}

const MAX_RULES: usize = 10_000;

/// One entry of `acl`.
pub(crate) const RULES: Format<Vec<Statement>> = Format::new(
    Shape::text(
        "an access rule",
        "deny tcp to any port 25",
        "^([\\s;]|#[^\\n]*\\n)*([Aa][Ll]{2}[Oo][Ww]|[Dd][Ee][Nn][Yy]|[Rr][Ee][Jj][Ee][Cc][Tt])([\\s;][\\s\\S]*)?$",
    ),
    |node| {
        let expected = "a rule such as \"deny tcp to any port 25\"";
        let text: String = values::parse(node, expected)?;
        Statement::parse_list(&text)
            .map_err(|error| ValueError::bad_value(expected, error.to_string()))
    },
);
