//! Finds the access rules that are valid, and do not do what they seem to say.

use std::net::IpAddr;

use config::policy::{AccessRule, Direction, Policy, Subject};
use model::access::EffectivePolicy;
use model::check::{PolicyOwner, unmatched_subjects};
use model::objects::{Endpoint, Model, Network};
use pipelines::tables::policy::Ranges;
use protocols::dns::RESOLVER_ADDRESS;

use crate::compile::policy::zones::{Zones, ranges_of};

/// Only so many rules of a list are compared with each other, which takes quadratic time.
const MAX_COMPARED_RULES: usize = 200;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mistake {
    pub(super) problem: String,
    pub(super) fix: String,
}

/// The rules of one endpoint, or of a network.
pub(super) struct RuleList<'a> {
    pub(super) model: &'a Model,
    pub(super) zones: &'a Zones,
    pub(super) network: &'a Network,
    pub(super) endpoint: Option<&'a Endpoint>,
    pub(super) policy: &'a Policy,
}

impl RuleList<'_> {
    pub(super) fn mistakes(&self) -> Vec<Mistake> {
        let rules = self.policy.rules.as_deref().unwrap_or_default();
        let owner = PolicyOwner::of(self.network, self.endpoint);
        let mut mistakes = Vec::new();
        for (index, rule) in rules.iter().enumerate() {
            // A flaw is reported with the invalid objects.
            if self.model.rule_flaw(owner, self.policy, rule).is_some() {
                continue;
            }
            mistakes.extend(self.misspelt_class(rule));
            if index < MAX_COMPARED_RULES {
                mistakes.extend(self.shadowed(rule, &rules[..index]));
            }
        }
        mistakes
    }

    fn misspelt_class(&self, rule: &AccessRule) -> Option<Mistake> {
        let (name, meant) = rule.subjects().find_map(|subject| {
            subject.resembled_class().map(|meant| (subject.to_string(), meant))
        })?;
        let unknown =
            unmatched_subjects(self.model, self.network.id, self.endpoint, self.policy, rule);
        unknown.contains(&name).then(|| Mistake {
            problem: format!("`{rule}` matches nothing, because nothing is named `{name}`"),
            fix: format!("write `{meant}`"),
        })
    }

    fn shadowed(&self, rule: &AccessRule, earlier: &[AccessRule]) -> Option<Mistake> {
        let mut allows = earlier.iter().filter(|other| other.allows && !rule.allows);
        let wider = allows.find(|other| self.covers(other, rule))?;
        Some(Mistake {
            problem: format!("`{rule}` denies nothing, because `{wider}` comes first"),
            fix: "move it before that rule".to_owned(),
        })
    }

    /// Whether `wide` matches every flow that `narrow` matches.
    fn covers(&self, wide: &AccessRule, narrow: &AccessRule) -> bool {
        let has_ports = match (&wide.ports, &narrow.ports) {
            (Some(wide), Some(narrow)) => {
                wide.contains(narrow.start()) && wide.contains(narrow.end())
            }
            (wide, _) => wide.is_none(),
        };
        let direction = |rule: &AccessRule| rule.effective_direction(self.endpoint.is_some());
        has_ports
            && (wide.protocol.is_none() || wide.protocol == narrow.protocol)
            && (direction(wide).is_none() || direction(wide) == direction(narrow))
            && self.covers_subject(wide.from.as_ref(), narrow.from.as_ref())
            && self.covers_subject(wide.to.as_ref(), narrow.to.as_ref())
    }

    fn covers_subject(&self, wide: Option<&Subject>, narrow: Option<&Subject>) -> bool {
        match (wide.unwrap_or(&Subject::Any), narrow.unwrap_or(&Subject::Any)) {
            (Subject::Domain(wide, _), Subject::Domain(narrow, None)) => {
                wide.matches(&narrow.to_string())
            }
            // The DNS filter applies a denied domain whatever rules for addresses come first.
            (_, Subject::Domain(..)) => false,
            (wide, narrow) if *wide == Subject::Any || wide == narrow => true,
            (wide, narrow) => {
                let addresses = self.addresses(wide).zip(self.addresses(narrow));
                addresses.is_some_and(|(wide, narrow)| includes(&wide, &narrow))
            }
        }
    }

    /// The addresses of a subject that names no object.
    fn addresses(&self, subject: &Subject) -> Option<Ranges> {
        match subject {
            Subject::Any => Some(Zones::everything()),
            Subject::Prefix(prefix) => Some(ranges_of([*prefix])),
            Subject::Zone(zone) => Some(self.zones.destinations(*zone, true)),
            _ => None,
        }
    }
}

/// A rule that allows a domain, of a container with a name server on its own loopback device.
pub(super) fn untrusted_name_server(
    policy: &EffectivePolicy,
    servers: &[IpAddr],
) -> Option<Mistake> {
    let server = servers.iter().find(|ip| ip.is_loopback() && *ip != RESOLVER_ADDRESS.ip())?;
    let (_, rule) = policy.domains().find(|(_, rule)| rule.allows)?;
    Some(Mistake {
        problem: format!(
            "`{rule}` admits no address from the name server {server}, which is inside the container"
        ),
        fix: "run that server in another container, or remove it from `dns`".to_owned(),
    })
}

/// A rule for external destinations, of a task that has no default route.
pub(super) fn unroutable_rule(policy: &EffectivePolicy) -> Option<Mistake> {
    let is_external = |rule: &&AccessRule| {
        rule.allows
            && rule.from.is_none()
            && rule.direction != Some(Direction::In)
            && matches!(rule.to, None | Some(Subject::Any | Subject::Domain(..) | Subject::Zone(_)))
    };
    let rule = policy.rules().find(is_external)?;
    Some(Mistake {
        problem: format!(
            "it has no default route for `{rule}`, because rules close `docker_gwbridge`"
        ),
        fix: "add the service to a network of heddle that is not internal".to_owned(),
    })
}

fn includes(wide: &Ranges, narrow: &Ranges) -> bool {
    narrow.without(wide) == Ranges::default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adjacency::HostAddresses;
    use crate::compile::tests::WEB;

    /// The mistakes of the network `web` and of its port `a`, beside a port named `host`.
    fn mistakes(network_keys: &str, port_keys: &str) -> Vec<String> {
        let port = |name| format!("[[port]]\nnetwork = 'web'\nname = '{name}'\nkind = 'memory'\n");
        let text = format!("{WEB}{network_keys}\n{}{port_keys}\n{}", port("a"), port("host"));
        let file = config::Configuration::parse(&text, "test").unwrap();
        let model = &model::check::check_file(&file, "test".as_ref()).unwrap().model;
        let zones = &Zones::new(model, &HostAddresses::default());
        let network = &model.networks["web"];
        let endpoint = &*model.endpoints["a"];
        let policy = model.effective_policy(endpoint);
        let mut mistakes = Vec::new();
        for (endpoint, policy) in [(None, &policy.network), (Some(endpoint), &policy.endpoint)] {
            if let Some(policy) = policy {
                mistakes.extend(RuleList { model, zones, network, endpoint, policy }.mistakes());
            }
        }
        mistakes.iter().map(|Mistake { problem, fix }| format!("{problem}; {fix}")).collect()
    }

    fn of_port(acl: &str) -> Vec<String> {
        mistakes("", &format!("acl = '{acl}'"))
    }

    #[test]
    fn a_zone_without_its_sign_is_reported_unless_an_object_has_that_name() {
        assert_eq!(
            of_port("allow any to private; allow any to host; allow any to later"),
            [
                "`allow any to private` matches nothing, because nothing is named `private`; write `@private`"
            ]
        );
    }

    #[test]
    fn a_deny_is_reported_only_behind_an_allow_that_covers_it() {
        for (acl, is_shadowed) in [
            ("allow any; deny tcp to any port 25", true),
            ("allow any to @internet; deny tcp to 8.8.8.8", true),
            ("allow tcp to 10.0.0.0/8 port 1-99; deny tcp to 10.1.0.0/16 port 22", true),
            ("allow any to domain:*.a.org; deny any to domain:b.a.org", true),
            ("allow out any; deny any to host", true),
            ("deny tcp to any port 25; allow any", false),
            ("allow any to any; deny any", false),
            ("allow any from any; deny any to host", false),
            ("allow tcp to any; deny any to 8.8.8.8", false),
            ("allow tcp to any port 80; deny tcp to any port 80-81", false),
            ("allow any to @internet; deny any to 10.0.0.1", false),
            ("allow any; deny any to domain:a.org", false),
        ] {
            assert_eq!(of_port(acl).len(), usize::from(is_shadowed), "{acl}");
        }
    }
}
