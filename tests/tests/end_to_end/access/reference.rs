//! The meaning of access rules as `docs/reference/policy.md` states it, without any of heddle's
//! code.

use std::fmt;

use tests::prelude::*;

/// An address of each class outside the network that the generated rules tell apart.
const OUTSIDE: [&str; 3] = ["192.168.0.1", "203.0.113.1", "198.51.100.1"];

#[derive(Clone, Debug)]
pub(super) struct Workload {
    pub(super) name: String,
    pub(super) project: &'static str,
    pub(super) service: &'static str,
    /// The value of its label `tier`.
    pub(super) tier: &'static str,
    pub(super) is_identified: bool,
    /// Its own, without those of its network.
    pub(super) rules: Vec<Rule>,
    /// The answers that it has got.
    pub(super) resolved: BTreeMap<&'static str, IpAddr>,
}

#[derive(Clone)]
pub(super) struct Rule {
    pub(super) allows: bool,
    /// `in` or `out`.
    pub(super) direction: Option<&'static str>,
    pub(super) protocol: &'static str,
    pub(super) from: Option<String>,
    pub(super) to: Option<String>,
    pub(super) port: Option<u16>,
}

/// One end of a connection, as a container sees it.
#[derive(Clone, Copy)]
pub(super) struct End<'w> {
    pub(super) address: IpAddr,
    /// The container that has the address, or that it leads to.
    pub(super) workload: Option<&'w Workload>,
    pub(super) is_own_host: bool,
}

/// A connection, as the container at one of its ends sees it.
pub(super) struct Attempt<'w> {
    pub(super) is_outgoing: bool,
    pub(super) protocol: &'static str,
    pub(super) from: End<'w>,
    pub(super) to: End<'w>,
    pub(super) port: u16,
}

impl Workload {
    pub(super) fn allows(&self, network_rules: &[Rule], attempt: &Attempt<'_>) -> bool {
        if self.rules.is_empty() && network_rules.is_empty() {
            return true;
        }
        let has_direction = |rule: &&Rule| {
            if attempt.is_outgoing { rule.from.is_none() } else { rule.to.is_none() }
        };
        let mut rules = self.rules.iter().filter(has_direction).chain(network_rules);
        rules.find(|rule| self.matches(rule, attempt)).is_some_and(|rule| rule.allows)
    }

    /// `addresses` are its own.
    pub(super) fn may_resolve(
        &self,
        network_rules: &[Rule],
        addresses: &[IpAddr],
        name: &str,
    ) -> bool {
        let is_for_internet = |rule: &Rule| rule.allows && rule.to.as_deref() == Some("@internet");
        let allows_internet = self.rules.iter().chain(network_rules).any(is_for_internet);
        let mut is_filtered = !self.has_way_out(network_rules, addresses);
        for rule in self.rules.iter().chain(network_rules) {
            let Some(domain) = rule.to.as_ref().and_then(|to| to.strip_prefix("domain:")) else {
                continue;
            };
            let denies_all = rule.protocol == "any" && !domain.contains('@');
            if covers(domain, name) && (rule.allows || denies_all) {
                return rule.allows;
            }
            is_filtered |= rule.allows && !allows_internet;
        }
        !is_filtered
    }

    /// Whether it has no rules, or one that allows an address outside.
    fn has_way_out(&self, network_rules: &[Rule], addresses: &[IpAddr]) -> bool {
        let is_source = |rule: &&Rule| {
            let own_end = |&address| End { address, workload: Some(self), is_own_host: false };
            let selects =
                |from| addresses.iter().any(|own| self.selects(from, own_end(own), rule.allows));
            rule.direction != Some("in") && rule.from.as_deref().is_none_or(selects)
        };
        let outgoing = self.rules.iter().filter(|rule| rule.from.is_none());
        let rules = Vec::from_iter(outgoing.chain(network_rules.iter().filter(is_source)));
        let is_allowed = |address| {
            let end = End { address: ip(address), workload: None, is_own_host: false };
            let decides = |rule: &&&Rule| {
                let selects =
                    |to: &str| !to.starts_with("domain:") && self.selects(to, end, rule.allows);
                (rule.allows || rule.protocol == "any") && rule.to.as_deref().is_none_or(selects)
            };
            rules.iter().find(decides).is_some_and(|rule| rule.allows)
        };
        self.rules.is_empty() && network_rules.is_empty() || OUTSIDE.into_iter().any(is_allowed)
    }

    fn matches(&self, rule: &Rule, attempt: &Attempt<'_>) -> bool {
        let is_selected = |subject: &Option<String>, end| {
            subject.as_ref().is_none_or(|subject| self.selects(subject, end, rule.allows))
        };
        ["any", attempt.protocol].contains(&rule.protocol)
            && rule.direction.is_none_or(|direction| (direction == "out") == attempt.is_outgoing)
            && rule.port.is_none_or(|port| port == attempt.port)
            && is_selected(&rule.from, attempt.from)
            && is_selected(&rule.to, attempt.to)
    }

    fn selects(&self, subject: &str, end: End<'_>, allows: bool) -> bool {
        let is_private = match end.address {
            IpAddr::V4(address) => address.is_private(),
            IpAddr::V6(address) => address.is_unique_local(),
        };
        if let Some(domain) = subject.strip_prefix("domain:") {
            let default_zone = if allows { "@internet" } else { "any" };
            let zone = domain.find('@').map_or(default_zone, |start| &domain[start..]);
            let is_resolved = self
                .resolved
                .iter()
                .any(|(name, address)| covers(domain, name) && *address == end.address);
            return is_resolved && self.selects(zone, end, allows);
        }
        match (subject, subject.parse::<ipnet::IpNet>()) {
            (_, Ok(prefix)) => prefix.contains(&end.address),
            ("any", _) => true,
            ("@host", _) => end.is_own_host,
            ("@private", _) => is_private,
            ("@internet", _) => !is_private && !end.is_own_host,
            _ => end.workload.is_some_and(|other| self.names(subject, other).unwrap_or(!allows)),
        }
    }

    /// `None` if that is not known yet.
    fn names(&self, subject: &str, other: &Self) -> Option<bool> {
        if !other.is_identified {
            return None;
        }
        match subject.split_once(':') {
            Some(("container", name)) => Some(name == other.name),
            Some(("label", label)) => Some(label == format!("tier={}", other.tier)),
            Some((_, service)) => Some(service == format!("{}/{}", other.project, other.service)),
            None => self
                .is_identified
                .then(|| (self.project, subject) == (other.project, other.service)),
        }
    }
}

fn covers(domain: &str, name: &str) -> bool {
    let pattern = domain.split('@').next().unwrap();
    let mut parents = name.match_indices('.').map(|(dot, _)| format!("*{}", &name[dot..]));
    pattern == name || parents.any(|parent| parent == pattern)
}

impl fmt::Debug for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.allows { "allow" } else { "deny" };
        write!(f, "{verdict} {} {}", self.direction.unwrap_or_default(), self.protocol)?;
        let port = self.port.map(|port| port.to_string());
        for (key, value) in [("from", &self.from), ("to", &self.to), ("port", &port)] {
            if let Some(value) = value {
                write!(f, " {key} {value}")?;
            }
        }
        Ok(())
    }
}
