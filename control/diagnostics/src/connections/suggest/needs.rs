//! The rules that one service needs in one network.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use config::policy::{AccessRule, Domain, Subject};
use switch::access::log::{Party, PartyKind, Relation, Verdict};

use super::yaml::quoted;
use super::{Deployment, ExistingRules, service_in};

/// The number of names below one domain from which a comment offers the wildcard.
const MIN_WILDCARD_NAMES: usize = 3;
const REVERSE_DOMAINS: [&str; 2] = [".in-addr.arpa", ".ip6.arpa"];

#[derive(Default)]
pub(super) struct Needs {
    existing: ExistingRules,
    /// The ports by whether the service initiates, by the other end, and by protocol.
    flows: BTreeMap<(bool, String, String), BTreeSet<u16>>,
    /// The external names that it has resolved.
    lookups: BTreeSet<String>,
    /// Whether it connects to an address whose name, if it has one, was not seen.
    has_unnamed_address: bool,
    /// The value to write for `dns_filter`.
    pub(super) filters_dns: Option<bool>,
    pub(super) notes: BTreeSet<String>,
}

/// Decides whether a service gets a DNS filter, and lets all names that it has resolved pass that.
/// A rule in any of its networks allows a name.
pub(super) fn complete_dns(networks: &mut BTreeMap<&str, Needs>, deployment: &Deployment) {
    let rules = Vec::from_iter(networks.values().flat_map(Needs::rules));
    let domains = Vec::from_iter(rules.iter().filter_map(allowed_domain));
    let has_rules = networks.values().any(Needs::has_existing_rules);
    let has_filter = if has_rules {
        networks.iter().any(|(name, needs)| {
            let network = deployment.networks.get(*name);
            let inherits_filter = needs.existing.filters_dns.is_none()
                && network.is_some_and(|network| network.existing.has_filter());
            inherits_filter || needs.existing.has_filter()
        })
    } else {
        !domains.is_empty() || networks.values().all(|needs| !needs.has_unnamed_address)
    };
    let mut names = BTreeSet::from_iter(networks.values().flat_map(|needs| needs.lookups.clone()));
    names.retain(|name| has_filter && !domains.iter().any(|domain| domain.matches(name)));
    let is_implied = has_filter != (domains.is_empty() && names.is_empty());
    for needs in networks.values_mut() {
        needs.filters_dns = needs.existing.filters_dns.or((!is_implied).then_some(has_filter));
        needs.add_lookup_rules(std::mem::take(&mut names));
    }
}

impl ExistingRules {
    fn has_filter(&self) -> bool {
        self.filters_dns
            .unwrap_or_else(|| self.rules.iter().any(|rule| allowed_domain(rule).is_some()))
    }
}

fn allowed_domain(rule: &AccessRule) -> Option<&Domain> {
    match &rule.to {
        Some(Subject::Domain(domain, _)) if rule.allows => Some(domain),
        _ => None,
    }
}

impl Needs {
    pub(super) fn new(existing: ExistingRules) -> Self {
        Self { existing, ..Self::default() }
    }

    /// Adds what the service's own endpoint has logged.
    pub(super) fn add_own(&mut self, project: &str, relation: &Relation) {
        let is_deciding = |rule: &AccessRule| relation.rule == Some(rule.to_string());
        if relation.is_lookup() {
            self.lookups
                .extend(relation.domains.iter().filter(|name| Domain::is_name(name)).cloned());
        } else if relation.verdict != Verdict::Allowed
            || !self.existing.rules.iter().any(is_deciding)
        {
            self.add(project, relation, relation.is_outgoing);
        }
    }

    pub(super) fn add(&mut self, project: &str, relation: &Relation, is_outgoing: bool) {
        let other = if is_outgoing { &relation.to } else { &relation.from };
        for subject in self.subjects(project, other, &relation.domains) {
            self.flows
                .entry((is_outgoing, subject, relation.protocol.clone()))
                .or_default()
                .extend(relation.port);
        }
        self.has_unnamed_address |=
            is_outgoing && matches!(other.kind, PartyKind::Address | PartyKind::Zone);
    }

    fn subjects(&mut self, project: &str, party: &Party, domains: &[String]) -> Vec<String> {
        let subject = match (party.kind, &party.service) {
            (_, Some(service)) if service_in(project, party).is_some() => {
                let is_plain =
                    !service.contains('.') && matches!(service.parse(), Ok(Subject::Name(_)));
                if is_plain { service.clone() } else { format!("service:{service}") }
            }
            (_, Some(service)) => {
                format!("service:{}/{service}", party.project.as_deref().unwrap_or_default())
            }
            (PartyKind::Container, _) => format!("container:{}", party.name),
            (PartyKind::Domain, _) if domains.iter().any(|name| Domain::is_name(name)) => {
                let zone =
                    party.zone.as_deref().filter(|zone| *zone != "@internet").unwrap_or_default();
                return domains
                    .iter()
                    .filter(|name| Domain::is_name(name))
                    .map(|name| format!("domain:{name}{zone}"))
                    .collect();
            }
            (PartyKind::Zone, _) => party.name.clone(),
            (PartyKind::Address, _) => {
                self.notes.insert(format!(
                    "if {} has a name, restart the service while observing",
                    quoted(&party.name)
                ));
                party.name.clone()
            }
            // Lookups through the engine's resolver are not logged, so this was a direct query.
            (PartyKind::NameServer, _) => {
                self.notes.insert(format!(
                    "it asks {} directly, past the DNS filter",
                    quoted(&party.name)
                ));
                party.name.clone()
            }
            _ => {
                self.notes
                    .insert(format!("left out: {}, which no rule can name", quoted(&party.name)));
                return Vec::new();
            }
        };
        vec![subject]
    }

    /// Any rule for a domain lets it resolve. These allow no connection other than to port 53.
    fn add_lookup_rules(&mut self, names: BTreeSet<String>) {
        for name in names {
            let reverse = REVERSE_DOMAINS.iter().find(|domain| name.ends_with(*domain));
            let name = reverse.map_or(name, |domain| format!("*{domain}"));
            self.notes.insert(
                "a rule for a domain's port 53 is for a name that it only looks up".to_owned(),
            );
            self.flows
                .entry((true, format!("domain:{name}"), "udp".to_owned()))
                .or_default()
                .insert(53);
        }
    }

    /// The existing rules, with the new ones before their final denial.
    pub(super) fn rules(&self) -> Vec<AccessRule> {
        let mut rules = self.existing.rules.clone();
        let end = rules.iter().position(AccessRule::is_unconditional).unwrap_or(rules.len());
        rules.splice(end..end, self.new_rules());
        rules
    }

    pub(super) fn has_existing_rules(&self) -> bool {
        !self.existing.rules.is_empty()
    }

    /// The rules for what the existing ones do not allow.
    pub(super) fn new_rules(&self) -> Vec<AccessRule> {
        let mut rules = self.observed_rules();
        rules.retain(|new| !self.existing.rules.iter().any(|old| covers(old, new)));
        rules
    }

    /// The wildcards that could each replace several names of its rules.
    pub(super) fn wildcards(&self) -> Vec<String> {
        let rules = self.rules();
        let names =
            BTreeSet::from_iter(rules.iter().filter_map(allowed_domain).map(Domain::to_string));
        let mut counts = BTreeMap::<&str, usize>::new();
        for name in names.iter().filter(|name| !name.starts_with('*')) {
            let parents = name.match_indices('.').map(|(index, _)| &name[index + 1..]);
            for parent in parents.filter(|parent| parent.contains('.')) {
                *counts.entry(parent).or_default() += 1;
            }
        }
        counts.retain(|_, count| *count >= MIN_WILDCARD_NAMES);
        // Of the domains that have the same names, the longest is offered.
        let is_longest = |(parent, count): &(&&str, &usize)| {
            let suffix = format!(".{parent}");
            !counts
                .iter()
                .any(|(other, other_count)| other_count == *count && other.ends_with(&suffix))
        };
        counts.iter().filter(is_longest).map(|(parent, _)| format!("domain:*.{parent}")).collect()
    }

    /// Each rule is parsed and printed again, so that no name becomes syntax.
    fn observed_rules(&self) -> Vec<AccessRule> {
        let mut rules = Vec::new();
        for ((is_outgoing, subject, protocol), ports) in &self.flows {
            let direction = if *is_outgoing { "to" } else { "from" };
            let Ok(mut rule) =
                format!("allow {protocol} {direction} {subject}").parse::<AccessRule>()
            else {
                continue;
            };
            if ports.is_empty() {
                rules.push(rule.clone());
            }
            for range in ranges(ports) {
                rule.ports = Some(range);
                rules.push(rule.clone());
            }
        }
        rules
    }
}

fn ranges(ports: &BTreeSet<u16>) -> Vec<RangeInclusive<u16>> {
    let ports = Vec::from_iter(ports.range(1..).copied());
    ports.chunk_by(|port, next| next - port == 1).map(|run| run[0]..=run[run.len() - 1]).collect()
}

/// Whether an existing rule allows all that a new one does, judging by their text.
fn covers(old: &AccessRule, new: &AccessRule) -> bool {
    let has_ports = old.ports.as_ref().is_none_or(|old| {
        new.ports.as_ref().is_some_and(|new| old.contains(new.start()) && old.contains(new.end()))
    });
    let has_subject = |old: &Option<Subject>, new: &Option<Subject>| {
        old == new || old.as_ref().is_none_or(|old| *old == Subject::Any)
    };
    old.allows
        && has_ports
        && old.protocol.is_none_or(|protocol| new.protocol == Some(protocol))
        && old
            .effective_direction(true)
            .is_none_or(|own| new.effective_direction(true) == Some(own))
        && has_subject(&old.from, &new.from)
        && has_subject(&old.to, &new.to)
}
