//! An endpoint's policy together with its network's.

use std::net::IpAddr;
use std::sync::Arc;

use config::policy::{AccessRule, Direction, Domain, Policy, Scope, Subject, Zone};

/// All rules and settings that apply to one endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EffectivePolicy {
    /// The endpoint's own, which comes first.
    pub endpoint: Option<Arc<Policy>>,
    /// Its network's.
    pub network: Option<Arc<Policy>>,
}

impl EffectivePolicy {
    /// Whether flows need a rule that allows them.
    pub fn has_rules(&self) -> bool {
        self.parts().any(|policy| policy.rules.is_some())
    }

    /// Whether both parts are [basic](Policy::is_basic).
    pub fn is_basic(&self) -> bool {
        self.parts().all(Policy::is_basic)
    }

    /// Whether verdicts are only logged.
    pub fn is_audit(&self) -> bool {
        self.parts().find_map(|policy| policy.is_audit).unwrap_or(false)
    }

    /// Whether the container's devices in the swarm's own networks are closed.
    pub fn closes_swarm_networks(&self) -> bool {
        self.has_rules()
            && !self.is_audit()
            && self.parts().any(|policy| policy.scope == Scope::Task)
    }

    /// Whether a rule selects containers.
    pub fn selects_containers(&self) -> bool {
        self.parts()
            .any(|policy| policy.subjects().any(|subject| policy.selection(subject).is_some()))
    }

    /// The rules, in the order of evaluation.
    pub fn rules(&self) -> impl Iterator<Item = &AccessRule> {
        self.parts().flat_map(|policy| policy.rules.iter().flatten())
    }

    /// The domain of each rule that has one.
    pub fn domains(&self) -> impl Iterator<Item = (&Domain, &AccessRule)> {
        self.rules().filter_map(|rule| match &rule.to {
            Some(Subject::Domain(domain, _)) => Some((domain, rule)),
            _ => None,
        })
    }

    /// The key `dns_filter`, if the endpoint or its network sets it.
    pub fn dns_filter_setting(&self) -> Option<bool> {
        self.parts().find_map(|policy| policy.filters_dns)
    }

    /// Whether DNS forwards only the names that a rule allows.
    pub fn filters_dns(&self) -> bool {
        self.dns_filter_setting().unwrap_or_else(|| self.allows_domain() && !self.allows_internet())
    }

    /// Whether a rule allows a domain.
    pub fn allows_domain(&self) -> bool {
        self.domains().any(|(_, rule)| rule.allows)
    }

    /// Whether a rule allows `@internet`, which is of no use without names.
    pub fn allows_internet(&self) -> bool {
        self.rules().any(|rule| rule.allows && rule.to == Some(Subject::Zone(Zone::Internet)))
    }

    /// Whether it can be enforced only if heddle resolves the endpoint's external names itself.
    pub fn enforces_dns(&self) -> bool {
        !self.is_audit() && (self.filters_dns() || self.domains().next().is_some())
    }

    /// The rule that decides whether a name is forwarded: the first that allows something to it, or
    /// denies everything.
    pub fn rule_for_name(&self, name: &str) -> Option<&AccessRule> {
        let denies_all = |rule: &AccessRule| {
            rule.protocol.is_none() && matches!(rule.to, Some(Subject::Domain(_, None)))
        };
        let mut rules =
            self.domains().filter(|(domain, _)| domain.matches(name)).map(|(_, rule)| rule);
        rules.find(|rule| rule.allows || denies_all(rule))
    }

    /// Whether the first rule for DNS over an IP protocol, with a server's own address, denies it.
    pub fn denies_name_server(&self, server: IpAddr, protocol: u8) -> bool {
        let names_server = |rule: &&AccessRule| {
            rule.to == Some(Subject::Prefix(server.into()))
                && rule.direction != Some(Direction::In)
                && rule.protocol.is_none_or(|number| number == protocol)
                && rule.ports.as_ref().is_none_or(|ports| ports.contains(&53))
        };
        self.rules().find(names_server).is_some_and(|rule| !rule.allows)
    }

    fn parts(&self) -> impl Iterator<Item = &Policy> {
        self.endpoint.as_deref().into_iter().chain(self.network.as_deref())
    }
}
