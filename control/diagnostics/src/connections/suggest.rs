//! Derives the smallest rules that allow what a project has done, as a Compose override file.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};
use std::ops::RangeInclusive;

use config::container::is_engine_name;
use config::policy::{AccessRule, Domain, Subject};
use switch::access::log::{EndpointSummary, Party, PartyKind, Relation, Verdict};
use thiserror::Error;

/// Why there are no rules to suggest.
#[derive(Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum SuggestError {
    /// No container of a project has been logged.
    #[error(
        "no container of a Compose project or a stack has been observed; run `heddle observe --project NAME` while you use it"
    )]
    NoProject,
    /// The names of the logged projects.
    #[error("several projects have been observed: {}; choose one with --project", .0.join(", "))]
    SeveralProjects(Vec<String>),
}

/// What one service needs in one network.
#[derive(Default)]
struct Needs {
    /// The ports by whether the service initiates, by the other end, and by protocol.
    flows: BTreeMap<(bool, String, String), BTreeSet<u16>>,
    has_domain: bool,
    /// Whether it connects to an address whose name, if it has one, was not seen.
    has_unnamed_address: bool,
    notes: BTreeSet<String>,
}

/// By service and network.
type Project<'s> = BTreeMap<&'s str, BTreeMap<&'s str, Needs>>;

/// The override file for the one project of `endpoints`. Denied connections stay denied.
pub fn compose_override(
    endpoints: &[EndpointSummary],
    is_audit: bool,
) -> Result<String, SuggestError> {
    let names = BTreeSet::from_iter(
        endpoints.iter().filter_map(|endpoint| endpoint.at.container.project.clone()),
    );
    if names.len() > 1 {
        return Err(SuggestError::SeveralProjects(names.into_iter().collect()));
    }
    let name = names.first().ok_or(SuggestError::NoProject)?;
    let mut project = Project::new();
    let with_service = || {
        endpoints
            .iter()
            .filter_map(|endpoint| Some((service_in(name, &endpoint.at.container)?, endpoint)))
    };
    for (service, endpoint) in with_service() {
        let needs = project.entry(service).or_default().entry(&endpoint.at.network).or_default();
        if endpoint.missed > 0 {
            needs.notes.insert("the log has missed some of its traffic".to_owned());
        }
        for relation in passed(endpoint) {
            needs.add(name, relation, relation.is_outgoing);
        }
    }
    // The responder has not seen the initiator if that came through a published port, or its host
    // was not observed.
    for (_, endpoint) in with_service() {
        for relation in passed(endpoint)
            .filter(|relation| relation.is_outgoing && !was_denied(endpoints, relation))
        {
            let networks =
                service_in(name, &relation.to).and_then(|service| project.get_mut(service));
            if let Some(needs) =
                networks.and_then(|networks| networks.get_mut(&*endpoint.at.network))
            {
                needs.add(name, relation, false);
            }
        }
    }
    let mut text = String::new();
    // Writing to a string cannot fail.
    _ = write_file(&mut text, name, &project, is_audit);
    Ok(text)
}

fn service_in<'p>(project: &str, party: &'p Party) -> Option<&'p str> {
    party.service.as_deref().filter(|_| party.project.as_deref() == Some(project))
}

fn passed(endpoint: &EndpointSummary) -> impl Iterator<Item = &Relation> {
    let relations = endpoint.rows.iter().map(|row| &*row.relation);
    relations.filter(|relation| {
        matches!(relation.verdict, Verdict::Allowed | Verdict::WouldDeny)
            && relation.protocol != "dns"
    })
}

/// Whether the responder's rules have denied what the initiator's have allowed.
fn was_denied(endpoints: &[EndpointSummary], sent: &Relation) -> bool {
    endpoints.iter().flat_map(|endpoint| &endpoint.rows).map(|row| &row.relation).any(|other| {
        other.verdict == Verdict::Denied
            && (&other.from, &other.to.service, other.port)
                == (&sent.from, &sent.to.service, sent.port)
    })
}

impl Needs {
    fn add(&mut self, project: &str, relation: &Relation, is_outgoing: bool) {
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
                self.has_domain = true;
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
            // With a DNS filter, heddle asks that server on the container's behalf.
            (PartyKind::NameServer, _) => return Vec::new(),
            _ => {
                self.notes
                    .insert(format!("left out: {}, which no rule can name", quoted(&party.name)));
                return Vec::new();
            }
        };
        vec![subject]
    }

    /// Each rule is parsed and printed again, so that no name becomes syntax.
    fn rules(&self) -> Vec<AccessRule> {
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

fn write_file(text: &mut String, name: &str, project: &Project<'_>, is_audit: bool) -> fmt::Result {
    writeln!(
        text,
        "# Access rules for what heddle has seen project {} do. All else is denied.\nservices:",
        quoted(name)
    )?;
    for (service, networks) in project {
        writeln!(text, "  {}:\n    networks:", key(service))?;
        let has_domain = networks.values().any(|needs| needs.has_domain);
        let needs_filter = !has_domain && networks.values().all(|needs| !needs.has_unnamed_address);
        for (network, needs) in networks {
            match network.strip_prefix(name).and_then(|rest| rest.strip_prefix('_')) {
                Some(own_name) => writeln!(text, "      {}:", key(own_name))?,
                None => writeln!(
                    text,
                    "      {}: # replace this if your file has another key for the network",
                    key(network)
                )?,
            }
            writeln!(text, "        driver_opts:")?;
            for note in &needs.notes {
                writeln!(text, "          # {note}")?;
            }
            let rules = needs.rules();
            writeln!(text, "          acl: {}", if rules.is_empty() { "deny any" } else { "|" })?;
            for rule in rules {
                writeln!(text, "            {rule}")?;
            }
            if needs_filter {
                writeln!(text, "          dns_filter: \"true\"")?;
            }
            if is_audit {
                writeln!(text, "          acl_audit: \"true\"")?;
            }
        }
    }
    Ok(())
}

/// A YAML key that is read as this string.
fn key(name: &str) -> String {
    let is_keyword = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"]
        .iter()
        .any(|word| word.eq_ignore_ascii_case(name));
    let is_plain = is_engine_name(name)
        && name.starts_with(|first: char| first.is_ascii_alphabetic())
        && !is_keyword;
    if is_plain { name.to_owned() } else { quoted(name) }
}

/// A YAML string of printable ASCII characters.
fn quoted(text: &str) -> String {
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        ' '..='~' => c.to_string(),
        _ => format!("\\U{:08x}", u32::from(c)),
    };
    format!("\"{}\"", String::from_iter(text.chars().map(escape)))
}
