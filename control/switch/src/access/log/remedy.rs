//! The rule that would allow a denied connection or lookup, and the subjects that name its ends.

use std::fmt;
use std::net::IpAddr;

use config::policy::{AccessRule, Domain, Subject, Zone};
use model::access::EffectivePolicy;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::record::{Party, PartyKind, Relation};

/// The names that engines put into a container's `/etc/hosts` for the host.
const HOST_NAMES: [&str; 3] =
    ["host.docker.internal", "gateway.docker.internal", "host.containers.internal"];
/// The domains that are reserved or commonly used for a LAN.
const LAN_DOMAINS: [&str; 7] =
    [".lan", ".local", ".localdomain", ".internal", ".home", ".home.arpa", ".corp"];
const REVERSE_DOMAINS: [&str; 2] = [".in-addr.arpa", ".ip6.arpa"];

/// What would allow a connection or a lookup.
#[derive(
    Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub struct Remedy {
    /// A rule for the endpoint that has denied it. It goes ahead of the rule that has decided.
    pub rule: String,
    /// Whether the rule would turn the DNS filter on, unless `dns_filter` is set to false.
    pub enables_dns_filter: bool,
}

impl Remedy {
    /// The rule for connections to a name. A denied name is not resolved, so only its domain tells
    /// whether it is on the LAN.
    pub fn for_lookup(name: &str) -> Option<Self> {
        let is_on_lan = !name.contains('.') || LAN_DOMAINS.iter().any(|end| name.ends_with(end));
        let text = match REVERSE_DOMAINS.iter().find(|domain| name.ends_with(*domain)) {
            _ if !Domain::is_name(name) => return None,
            _ if Self::is_host_name(name) => format!("allow tcp to {}", Zone::Host),
            Some(domain) => format!("allow udp to domain:*{domain} port 53"),
            None if is_on_lan => format!("allow tcp to domain:{name}{}", Zone::Private),
            None => format!("allow tcp to domain:{name}"),
        };
        Some(Self::of(&text.parse().ok()?))
    }

    /// Whether engines define a name for the host, outside DNS.
    pub fn is_host_name(name: &str) -> bool {
        HOST_NAMES.contains(&name)
    }

    /// `address` is that of the other end, and `decider` the rule that has denied the connection.
    pub(super) fn for_connection(
        relation: &Relation,
        (address, is_of_site): (IpAddr, bool),
        policy: &EffectivePolicy,
        decider: Option<&AccessRule>,
    ) -> Option<Self> {
        let (own, other, direction) = match relation {
            Relation { is_outgoing: true, from, to, .. } => (from, to, "to"),
            Relation { from, to, .. } => (to, from, "from"),
        };
        let rule_for = |subject: String| {
            let text = format!("allow {} {direction} {subject}", relation.protocol);
            let mut rule: AccessRule = text.parse().ok()?;
            rule.ports = relation.port.filter(|port| *port > 0).map(|port| port..=port);
            Some(rule)
        };
        // If such a rule has not matched, the answer was unverified or the container unknown.
        let is_new = |rule: &AccessRule| {
            let mut earlier = policy.rules().take_while(|other| Some(*other) != decider);
            !earlier.any(|other| other.covers_text(rule) && other.to == rule.to)
        };
        let subject = other.subjects(own.project.as_deref(), &relation.domains).into_iter().next();
        // The zone of a linked site's machine would admit every other site too.
        let subject = subject.filter(|_| !is_of_site || other.kind != PartyKind::Zone);
        let rule = subject.and_then(rule_for).filter(is_new);
        Some(Self::of(&rule.or_else(|| rule_for(address.to_string()))?).within(policy))
    }

    /// Notes the rule's effect on a policy.
    pub(super) fn within(self, policy: &EffectivePolicy) -> Self {
        let is_unset =
            policy.endpoint.iter().chain(&policy.network).all(|p| p.filters_dns.is_none());
        let enables_dns_filter = self.enables_dns_filter
            && is_unset
            && !policy.filters_dns()
            && !policy.allows_internet();
        Self { enables_dns_filter, ..self }
    }

    fn of(rule: &AccessRule) -> Self {
        let enables_dns_filter = matches!(rule.to, Some(Subject::Domain(..)));
        Self { rule: rule.to_string(), enables_dns_filter }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let setting = if self.enables_dns_filter { " with `dns_filter: false`" } else { "" };
        write!(f, "`{}`{setting}", self.rule)
    }
}

impl Party {
    /// The subjects that name it in the rules of a container of `project`: one for each of its
    /// `domains`, or else at most one.
    pub fn subjects(&self, project: Option<&str>, domains: &[String]) -> Vec<String> {
        let subject = match (self.kind, &self.service) {
            (_, Some(service)) if project.is_some() && self.project.as_deref() == project => {
                let is_plain =
                    !service.contains('.') && matches!(service.parse(), Ok(Subject::Name(_)));
                if is_plain { service.clone() } else { format!("service:{service}") }
            }
            (_, Some(service)) => {
                format!("service:{}/{service}", self.project.as_deref().unwrap_or_default())
            }
            (PartyKind::Container, _) => format!("container:{}", self.name),
            (PartyKind::Domain, _) => {
                let zone = self.zone.as_deref().filter(|_| !self.is_public()).unwrap_or_default();
                let names = domains.iter().filter(|name| Domain::is_name(name));
                return names.map(|name| format!("domain:{name}{zone}")).collect();
            }
            (PartyKind::Zone | PartyKind::Address | PartyKind::NameServer, _) => self.name.clone(),
            (PartyKind::Unidentified | PartyKind::Service, _) => return Vec::new(),
        };
        vec![subject]
    }

    /// Whether it is in `@internet`.
    pub fn is_public(&self) -> bool {
        self.zone.as_deref() == Some("@internet")
    }
}

#[cfg(test)]
mod tests {
    use config::policy::Policy;
    use serde_json::{Value, json};

    use super::*;

    /// The remedy for a connection to port 445 that matches none of these rules.
    fn remedy(to: Value, acl: &str) -> String {
        let relation = json!({
            "is_outgoing": true, "from": { "kind": "container", "name": "a", "project": "shop" },
            "domains": [to["name"]], "to": to, "protocol": "tcp", "port": 445, "verdict": "denied",
        });
        let policy = EffectivePolicy {
            endpoint: Some(Policy::of_endpoint(json!({ "acl": acl })).into()),
            ..EffectivePolicy::default()
        };
        let relation = &serde_json::from_value(relation).unwrap();
        Remedy::for_connection(relation, ([10, 0, 0, 9].into(), false), &policy, None)
            .unwrap()
            .to_string()
    }

    #[test]
    fn a_connection_gets_the_rule_that_names_its_destination() {
        let nas = || json!({ "kind": "domain", "name": "nas.lan", "zone": "@private" });
        let db = |project| json!({ "kind": "container", "name": "c", "project": project, "service": "db" });
        for (to, acl, subject) in [
            (nas(), "allow tcp to domain:nas.lan", "domain:nas.lan@private"),
            (nas(), "allow tcp to domain:nas.lan@private port 80", "domain:nas.lan@private"),
            (nas(), "allow tcp to domain:nas.lan@private", "10.0.0.9"),
            (json!({ "kind": "zone", "name": "@host" }), "deny udp", "@host"),
            (json!({ "kind": "unidentified", "name": "docker-0" }), "deny udp", "10.0.0.9"),
            (db("shop"), "deny udp", "db"),
            (db("blog"), "deny udp", "service:blog/db"),
        ] {
            assert_eq!(remedy(to, acl), format!("`allow tcp to {subject} port 445`"));
        }
        assert!(remedy(nas(), "allow any to 203.0.113.7").ends_with("` with `dns_filter: false`"));
        assert!(!remedy(nas(), "allow any to @internet").contains("dns_filter"));
    }

    #[test]
    fn a_lookup_gets_a_rule_by_its_domain() {
        for (name, rule) in [
            ("example.org", Some("allow tcp to domain:example.org")),
            ("nas.home.arpa", Some("allow tcp to domain:nas.home.arpa@private")),
            ("host.docker.internal", Some("allow tcp to @host")),
            ("9.0.0.10.in-addr.arpa", Some("allow udp to domain:*.in-addr.arpa port 53")),
            ("a\\059allow\\032any.org", None),
        ] {
            assert_eq!(Remedy::for_lookup(name).map(|remedy| remedy.rule).as_deref(), rule);
        }
    }
}
