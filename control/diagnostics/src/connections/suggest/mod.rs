//! Derives the smallest rules that allow what a project has done, as a Compose override file.

mod acl_text;
mod internet;
mod needs;
mod openings;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};

use config::policy::{AccessRule, Selection, Subject};
use switch::access::log::{EndpointSummary, Party, Relation, Verdict};
use thiserror::Error;

use needs::Needs;

pub use acl_text::comment_of;
pub use yaml::{HEADING, NOTE_PREFIX};

/// Why there are no rules to suggest.
#[derive(Debug, PartialEq, Eq, Error)]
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

/// What a project's file and its engine say of it.
#[derive(Debug, Default)]
pub struct Deployment {
    /// The names of each service's networks; `None` without a file.
    pub services: Option<BTreeMap<String, BTreeSet<String>>>,
    /// By the engine's name.
    pub networks: BTreeMap<String, DeployedNetwork>,
    /// The rules that exist, by service and by the engine's name for the network.
    pub rules: BTreeMap<(String, String), ExistingRules>,
    /// Whether `docker stack deploy` reads the file, which merges files unlike Compose.
    pub is_stack: bool,
    /// The project's name, for a log that has none of its containers.
    pub name: Option<String>,
    /// Without a file: the networks of each service's running containers.
    pub connected_networks: BTreeMap<String, BTreeSet<String>>,
    /// The `network_mode` of each service that has one.
    pub network_modes: BTreeMap<String, String>,
    /// The services that the file no longer has. The rules that name them are dropped.
    pub removed_services: BTreeSet<String>,
    /// The services that the project's own files put under an audit.
    pub audited_services: BTreeSet<String>,
    /// Whether `@internet` may replace many public addresses.
    pub allows_internet: bool,
}

/// A network that a project uses.
#[derive(Debug, Default)]
pub struct DeployedNetwork {
    /// Its key in the file.
    pub key: Option<String>,
    /// Its driver, if the project creates it.
    pub driver: Option<String>,
    /// Its driver, if that is known and is not heddle's.
    pub foreign_driver: Option<String>,
    /// Its own rules.
    pub existing: ExistingRules,
}

/// The rules of a network, or of a service in one.
#[derive(Debug, Default, Clone)]
pub struct ExistingRules {
    /// `acl`.
    pub rules: Vec<AccessRule>,
    /// `acl` as a file has it. Its comments and short forms are kept.
    pub text: String,
    /// `dns_filter`.
    pub filters_dns: Option<bool>,
}

/// A Compose override file.
#[derive(Debug)]
pub struct Suggestion {
    /// Its YAML.
    pub text: String,
    /// The file's services that were not observed, and have no rules.
    pub unseen_services: Vec<String>,
    /// The rules that it adds to services that had rules before, each with its service.
    pub added_rules: Vec<(String, AccessRule)>,
    /// The rules that it drops, each with its service or network.
    pub removed_rules: Vec<(String, AccessRule)>,
    /// For each service, what its rules leave open beyond single destinations and clients.
    pub openings: BTreeMap<String, Vec<String>>,
    /// The services for which [`Deployment::allows_internet`] would shorten the rules, each with
    /// the number of its addresses.
    pub internet_offers: Vec<(String, usize)>,
}

/// By service and network.
type Services<'s> = BTreeMap<&'s str, BTreeMap<&'s str, Needs>>;

/// The override file for the one project of `endpoints`. Denied connections stay denied.
pub fn compose_override(
    endpoints: &[EndpointSummary],
    is_audit: bool,
) -> Result<String, SuggestError> {
    suggest(endpoints, &Deployment::default(), is_audit).map(|suggestion| suggestion.text)
}

/// Like [`compose_override`], and adds to the rules of a deployment.
pub fn suggest(
    endpoints: &[EndpointSummary],
    deployment: &Deployment,
    is_audit: bool,
) -> Result<Suggestion, SuggestError> {
    let project = match (only_project(endpoints), &deployment.name) {
        (Err(SuggestError::NoProject), Some(name)) => name,
        (project, _) => project?,
    };
    let mut services = Services::new();
    for ((service, network), existing) in &deployment.rules {
        services.entry(service).or_default().insert(network, Needs::new(existing.clone()));
    }
    add_connections(&mut services, project, endpoints);
    if let Some(declared) = &deployment.services {
        // An entry for any other would add a service or a network to the file.
        services.retain(|service, networks| {
            let names = declared.get(*service);
            networks.retain(|network, _| names.is_some_and(|names| names.contains(*network)));
            !networks.is_empty()
        });
    }
    let is_obsolete = |rule: &AccessRule| deployment.names_removed_service(project, rule);
    let mut removed_rules = Vec::new();
    let mut internet_offers = Vec::new();
    for (&service, networks) in &mut services {
        for needs in networks.values_mut() {
            let mut removed = needs.remove_rules(is_obsolete);
            match needs.many_public_addresses() {
                Some(_) if deployment.allows_internet => removed.extend(needs.allow_internet()),
                Some(count) => internet_offers.push((service.to_owned(), count)),
                None => {}
            }
            removed_rules.extend(removed.into_iter().map(|rule| (service.to_owned(), rule)));
        }
        needs::complete_dns(networks, deployment);
    }
    for (name, network) in deployment.networks.iter().filter(|(_, it)| it.driver.is_some()) {
        let removed = network.existing.rules.iter().filter(|rule| is_obsolete(rule));
        removed_rules.extend(removed.map(|rule| (format!("network {name}"), rule.clone())));
    }
    let openings = openings::find(&services, deployment, is_audit);
    let declared = deployment.services.iter().flat_map(BTreeMap::keys);
    let unseen_services =
        Vec::from_iter(declared.filter(|name| !services.contains_key(name.as_str())).cloned());
    let file = yaml::File {
        project,
        services: &services,
        deployment,
        unseen_services: &unseen_services,
        openings: &openings,
        is_audit,
    };
    let (text, added_rules) = (file.to_string(), added_rules(&services));
    Ok(Suggestion { text, unseen_services, added_rules, removed_rules, openings, internet_offers })
}

impl Deployment {
    fn names_removed_service(&self, project: &str, rule: &AccessRule) -> bool {
        rule.subjects().any(|subject| match subject {
            Subject::Name(name) => self.removed_services.contains(name),
            Subject::Containers(Selection::Service { project: other, name }) => {
                other.as_ref().is_none_or(|other| other == project)
                    && self.removed_services.contains(name)
            }
            _ => false,
        })
    }

    /// Whether each of the file's services in a network gets rules there.
    fn has_all_services(&self, services: &Services<'_>, network: &str) -> bool {
        let has_rules = |service: &str| {
            services.get(service).is_some_and(|networks| networks.contains_key(network))
        };
        self.services.as_ref().is_some_and(|declared| {
            declared.iter().all(|(name, networks)| !networks.contains(network) || has_rules(name))
        })
    }
}

fn added_rules(services: &Services<'_>) -> Vec<(String, AccessRule)> {
    let mut added = Vec::new();
    for (service, networks) in services {
        let with_rules = networks.values().filter(|needs| needs.has_existing_rules());
        let rules = with_rules.flat_map(Needs::new_rules);
        added.extend(rules.map(|rule| ((*service).to_owned(), rule)));
    }
    added
}

/// The name of the one project that `endpoints` have.
pub fn only_project(endpoints: &[EndpointSummary]) -> Result<&str, SuggestError> {
    let names = BTreeSet::from_iter(
        endpoints.iter().filter_map(|endpoint| endpoint.at.container.project.as_deref()),
    );
    if names.len() > 1 {
        return Err(SuggestError::SeveralProjects(names.into_iter().map(str::to_owned).collect()));
    }
    names.first().copied().ok_or(SuggestError::NoProject)
}

fn add_connections<'s>(
    services: &mut Services<'s>,
    project: &str,
    endpoints: &'s [EndpointSummary],
) {
    let with_service = || {
        endpoints
            .iter()
            .filter_map(|endpoint| Some((service_in(project, &endpoint.at.container)?, endpoint)))
    };
    for (service, endpoint) in with_service() {
        let needs = services.entry(service).or_default().entry(&endpoint.at.network).or_default();
        if endpoint.missed > 0 {
            needs.notes.insert("the log has missed some of its traffic".to_owned());
        }
        for relation in passed(endpoint) {
            needs.add_own(project, relation);
        }
    }
    // The responder has not seen the initiator if that came through a published port, or its host
    // was not observed.
    for (_, endpoint) in with_service() {
        for relation in passed(endpoint)
            .filter(|relation| relation.is_outgoing && !was_denied(endpoints, relation))
        {
            let networks =
                service_in(project, &relation.to).and_then(|service| services.get_mut(service));
            if let Some(needs) =
                networks.and_then(|networks| networks.get_mut(&*endpoint.at.network))
            {
                needs.add(project, relation, false);
            }
        }
    }
}

fn service_in<'p>(project: &str, party: &'p Party) -> Option<&'p str> {
    party.service.as_deref().filter(|_| party.project.as_deref() == Some(project))
}

fn passed(endpoint: &EndpointSummary) -> impl Iterator<Item = &Relation> {
    let relations = endpoint.rows.iter().map(|row| &*row.relation);
    relations.filter(|relation| matches!(relation.verdict, Verdict::Allowed | Verdict::WouldDeny))
}

/// Whether the responder's rules have denied what the initiator's have allowed.
fn was_denied(endpoints: &[EndpointSummary], sent: &Relation) -> bool {
    endpoints.iter().flat_map(|endpoint| &endpoint.rows).map(|row| &row.relation).any(|other| {
        other.verdict == Verdict::Denied
            && (&other.from, &other.to.service, other.port)
                == (&sent.from, &sent.to.service, sent.port)
    })
}
