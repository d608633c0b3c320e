//! The rules that one service needs in one network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use config::policy::{AccessRule, Domain, Subject, Zone};
use switch::access::is_public;
use switch::access::log::{Party, PartyKind, Relation, Verdict};

use super::yaml::quoted;
use super::{Deployment, ExistingRules, internet};

/// The number of names below one domain from which a comment offers the wildcard.
const MIN_WILDCARD_NAMES: usize = 3;
/// With more unnamed addresses, they share one comment.
const MAX_ADDRESS_NOTES: usize = 3;
const REVERSE_DOMAINS: [&str; 2] = [".in-addr.arpa", ".ip6.arpa"];

#[derive(Default)]
pub(super) struct Needs {
    pub(super) existing: ExistingRules,
    /// Whether `existing` had rules before any were removed.
    had_rules: bool,
    /// The ports by whether the service initiates, by the other end, and by protocol.
    flows: BTreeMap<(bool, String, String), BTreeSet<u16>>,
    /// For each external destination in `flows`, whether it is in `@internet`.
    is_public: BTreeMap<String, bool>,
    /// The new rules for `@internet`.
    internet_rules: Vec<AccessRule>,
    /// The external names that it has resolved.
    lookups: BTreeSet<String>,
    /// Whether it has a lookup that is denied without a rule for that name.
    has_filtered_lookup: bool,
    /// Whether it connects to an address whose name, if it has one, was not seen.
    has_unnamed_address: bool,
    /// The name servers that it has asked directly.
    name_servers: BTreeSet<String>,
    /// Whether it will have a DNS filter.
    pub(super) has_filter: bool,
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
    let has_internet = rules.iter().any(|rule| rule.allows && is_for_internet(rule));
    let has_filter = if has_rules {
        networks.iter().any(|(name, needs)| {
            let network = deployment.networks.get(*name);
            let inherits_filter = needs.existing.filters_dns.is_none()
                && network.is_some_and(|network| network.existing.has_filter());
            inherits_filter || needs.existing.has_filter() || needs.has_filtered_lookup
        })
    } else {
        let is_named = networks.values().all(|needs| !needs.has_unnamed_address);
        !has_internet && (!domains.is_empty() || is_named)
    };
    // Rules without an outside destination forward no name, unless `dns_filter` is false.
    let loses_lookups = !has_filter
        && networks.values().any(|needs| !needs.lookups.is_empty())
        && !rules.iter().any(may_lead_outside);
    let mut names = BTreeSet::from_iter(networks.values().flat_map(|needs| needs.lookups.clone()));
    names.retain(|name| has_filter && !domains.iter().any(|domain| domain.matches(name)));
    let has_filter_by_default = !(has_internet || domains.is_empty() && names.is_empty());
    let is_implied = has_filter == has_filter_by_default && !loses_lookups;
    for needs in networks.values_mut() {
        needs.has_filter = has_filter;
        needs.filters_dns = needs.existing.filters_dns.or((!is_implied).then_some(has_filter));
        needs.add_lookup_rules(std::mem::take(&mut names));
    }
}

impl ExistingRules {
    pub(super) fn has_filter(&self) -> bool {
        self.filters_dns.unwrap_or_else(|| {
            self.rules.iter().any(|rule| allowed_domain(rule).is_some())
                && !self.rules.iter().any(|rule| rule.allows && is_for_internet(rule))
        })
    }
}

fn is_for_internet(rule: &AccessRule) -> bool {
    rule.to == Some(Subject::Zone(Zone::Internet))
}

fn may_lead_outside(rule: &AccessRule) -> bool {
    let is_inside = matches!(
        rule.to,
        Some(Subject::Name(_) | Subject::Containers(_) | Subject::Zone(Zone::Host))
    );
    rule.allows && rule.from.is_none() && !is_inside
}

fn allowed_domain(rule: &AccessRule) -> Option<&Domain> {
    match &rule.to {
        Some(Subject::Domain(domain, _)) if rule.allows => Some(domain),
        _ => None,
    }
}

impl Needs {
    pub(super) fn new(existing: ExistingRules) -> Self {
        Self { had_rules: !existing.rules.is_empty(), existing, ..Self::default() }
    }

    /// Adds what the service's own endpoint has logged.
    pub(super) fn add_own(&mut self, project: &str, relation: &Relation) {
        let is_deciding = |rule: &AccessRule| relation.rule == Some(rule.to_string());
        if relation.is_lookup() {
            self.has_filtered_lookup |=
                relation.verdict != Verdict::Allowed && relation.rule.is_none();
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
        let subjects = other.subjects(Some(project), &relation.domains);
        self.note_party(other, subjects.is_empty());
        for subject in subjects {
            if is_outgoing && other.zone.is_some() {
                self.is_public.insert(subject.clone(), other.is_public());
            }
            self.flows
                .entry((is_outgoing, subject, relation.protocol.clone()))
                .or_default()
                .extend(relation.port);
        }
        self.has_unnamed_address |=
            is_outgoing && matches!(other.kind, PartyKind::Address | PartyKind::Zone);
    }

    fn note_party(&mut self, party: &Party, is_left_out: bool) {
        let name = quoted(&party.name);
        if is_left_out {
            self.notes.insert(format!("left out: {name}, which no rule can name"));
        } else if party.kind == PartyKind::NameServer {
            // Lookups through the engine's resolver are not logged, so this was a direct query.
            self.name_servers.insert(party.name.clone());
            self.notes.insert(format!("it asks {name} directly, past the DNS filter"));
        }
    }

    /// The comments for its rules.
    pub(super) fn notes(&self) -> Vec<String> {
        let rules = self.new_rules();
        let mut addresses = BTreeSet::from_iter(rules.iter().filter_map(internet::single_address));
        addresses.retain(|address| !self.name_servers.contains(&address.to_string()));
        let advice = "restart the service while observing";
        let mut notes = Vec::from_iter(self.notes.iter().cloned());
        if addresses.len() > MAX_ADDRESS_NOTES {
            notes.push(format!("if its {} new addresses have names, {advice}", addresses.len()));
        } else {
            notes.extend(
                addresses.iter().map(|address| format!("if {address} has a name, {advice}")),
            );
        }
        if self.has_filter && !self.internet_rules.is_empty() {
            notes.push(
                "only the names in its rules resolve, unless `dns_filter` is false".to_owned(),
            );
        }
        if let Some(count) = self.many_public_addresses() {
            notes.push(format!(
                "with --internet, `@internet` replaces its {count} public addresses"
            ));
        }
        notes
    }

    /// Drops the existing and the new rules for which `is_obsolete` holds. Returns the former.
    pub(super) fn remove_rules(
        &mut self,
        is_obsolete: impl Fn(&AccessRule) -> bool,
    ) -> Vec<AccessRule> {
        self.flows.retain(|flow, _| rule_of(flow).is_none_or(|rule| !is_obsolete(&rule)));
        self.existing.rules.extract_if(.., |rule| is_obsolete(rule)).collect()
    }

    /// The number of its public addresses, if `@internet` should replace them.
    pub(super) fn many_public_addresses(&self) -> Option<usize> {
        let rules = self.public_address_rules();
        let addresses = BTreeSet::from_iter(rules.iter().filter_map(internet::single_address));
        Some(addresses.len()).filter(|count| *count > internet::MAX_ADDRESSES)
    }

    /// Replaces the rules for public addresses. Returns the existing ones among them.
    pub(super) fn allow_internet(&mut self) -> Vec<AccessRule> {
        let replaced = self.public_address_rules();
        self.internet_rules = internet::merge(replaced.iter());
        let replaceable = self.replaceable_range();
        self.existing.rules.extract_if(replaceable, |rule| replaced.contains(rule)).collect()
    }

    fn public_address_rules(&self) -> Vec<AccessRule> {
        let is_public_peer = |address: IpAddr| {
            let text = address.to_string();
            !self.name_servers.contains(&text)
                && self.is_public.get(&text).copied().unwrap_or_else(|| is_public(address))
        };
        let mut rules = self.existing.rules[self.replaceable_range()].to_vec();
        rules.extend(self.new_rules());
        rules.retain(|rule| internet::single_address(rule).is_some_and(is_public_peer));
        rules
    }

    /// The existing rules that keep their effect in the place of the new ones: no denial follows
    /// them before that place.
    fn replaceable_range(&self) -> std::ops::Range<usize> {
        let end = self.insertion_point();
        let last_denial = self.existing.rules[..end].iter().rposition(|rule| !rule.allows);
        last_denial.map_or(0, |index| index + 1)..end
    }

    fn insertion_point(&self) -> usize {
        let rules = &self.existing.rules;
        rules.iter().position(AccessRule::is_unconditional).unwrap_or(rules.len())
    }

    /// Any rule for a domain lets it resolve. These allow no connection other than to port 53.
    fn add_lookup_rules(&mut self, names: BTreeSet<String>) {
        for name in names {
            // A rule for `@internet` does not let the name resolve.
            self.is_public.remove(&format!("domain:{name}"));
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
        let end = self.insertion_point();
        rules.splice(end..end, self.new_rules());
        rules
    }

    /// Its rules as they are written: without any, it has `deny any`.
    pub(super) fn effective_rules(&self) -> Vec<AccessRule> {
        let rules = self.rules();
        if rules.is_empty() { Vec::from_iter("deny any".parse()) } else { rules }
    }

    pub(super) const fn has_existing_rules(&self) -> bool {
        self.had_rules
    }

    /// The rules for what the existing ones do not allow.
    pub(super) fn new_rules(&self) -> Vec<AccessRule> {
        let wider = Vec::from_iter(
            self.existing.rules.iter().chain(&self.internet_rules).filter(|it| is_for_internet(it)),
        );
        let is_in_internet = |rule: &AccessRule| {
            let subject = rule.to.as_ref().map(ToString::to_string);
            subject.is_some_and(|subject| self.is_public.get(&subject) == Some(&true))
                && wider.iter().any(|wide| wide.covers_text(&internet::widened(rule)))
        };
        let mut rules = self.observed_rules();
        rules.retain(|rule| !is_in_internet(rule));
        rules.extend(self.internet_rules.iter().cloned());
        rules.retain(|new| !self.existing.rules.iter().any(|old| old.covers_text(new)));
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

    fn observed_rules(&self) -> Vec<AccessRule> {
        let mut rules = Vec::new();
        for (flow, ports) in &self.flows {
            let Some(mut rule) = rule_of(flow) else { continue };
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

/// The rule for a key of [`Needs::flows`]. It is parsed, so that no name becomes syntax.
fn rule_of((is_outgoing, subject, protocol): &(bool, String, String)) -> Option<AccessRule> {
    let direction = if *is_outgoing { "to" } else { "from" };
    format!("allow {protocol} {direction} {subject}").parse().ok()
}

fn ranges(ports: &BTreeSet<u16>) -> Vec<RangeInclusive<u16>> {
    let ports = Vec::from_iter(ports.range(1..).copied());
    ports.chunk_by(|port, next| next - port == 1).map(|run| run[0]..=run[run.len() - 1]).collect()
}
