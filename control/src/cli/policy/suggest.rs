//! `heddle policy suggest`: collects what a project's file and its engine say, and writes the
//! suggested rules. The doc comments of [`Options`] are the `--help` text.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use client::Client;
use dataplane::columns::escape_controls;
use diagnostics::connections::{self, Deployment, ExistingRules, SuggestError, Suggestion};
use switch::access::log::EndpointSummary;

use super::compose::{self, Project};
use super::enforced::{Endpoint, described_endpoints};
use super::project_files::{self, ProjectFiles};
use super::rules::Rules;
use crate::cli::{Failure, print};

/// With more removed rules, only their number is printed.
const MAX_LISTED_REMOVALS: usize = 10;
const SWARM_DRIVER: &str = "heddle:swarm";

#[derive(Debug, Args)]
pub(in crate::cli) struct Options {
    /// Make the rules only report what they would deny.
    #[arg(long)]
    audit: bool,
    /// Allow `@internet` for a service that has over 20 public addresses without a name.
    #[arg(long)]
    internet: bool,
    /// A Compose or stack file; repeat it for overrides. By default, Compose finds the files.
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    compose_files: Vec<PathBuf>,
    /// Put the rules at the end of the project's override file, or of this one. What is above them
    /// stays as it is.
    #[arg(long, value_name = "FILE", num_args = 0..=1, require_equals = true)]
    #[expect(clippy::option_option, reason = "clap's type for a flag with an optional value")]
    write: Option<Option<PathBuf>>,
}

/// `selected` is the value of `--project`.
pub(in crate::cli) fn run(
    client: &Client,
    endpoints: &[EndpointSummary],
    selected: Option<&str>,
    options: &Options,
) -> Result<(), Failure> {
    let path = options.write.clone().map(|it| it.unwrap_or_else(project_files::default_override));
    let (name, files) = read_project(endpoints, selected, options, path.as_deref())?;
    let mut deployment = Deployment { allows_internet: options.internet, ..Deployment::default() };
    let running = running_endpoints(client, &name)?;
    for (service, endpoint) in &running {
        add_rules(&mut deployment, service, endpoint.network(), &endpoint.own_rules)?;
    }
    add_engine_networks(&mut deployment, &name, endpoints)?;
    if let Some(files) = &files {
        add_removed_services(&mut deployment, files, endpoints);
        add_file(&mut deployment, &files.project)?;
        add_openings(&mut deployment, files, endpoints);
    } else {
        add_connected_networks(&mut deployment, &running);
    }
    let mut drivers = deployment.networks.values().filter_map(|network| network.driver.as_deref());
    deployment.is_stack =
        drivers.any(|driver| driver == SWARM_DRIVER) || compose::has_stack_tasks(&name);
    deployment.name = Some(name);
    if deployment.is_stack && path.is_some() {
        return Err(Failure::failed(
            "`docker stack deploy` does not merge rules from an override file; leave out --write, \
             and copy the rules into the stack file",
        ));
    }
    let suggestion =
        connections::suggest(endpoints, &deployment, options.audit).map_err(Failure::from_error)?;
    match path.zip(files) {
        Some((path, files)) => write(&path, &files, &suggestion)?,
        None => print(&suggestion.text)?,
    }
    report(&suggestion);
    Ok(())
}

/// The project's name, and its files if they can be read. With an empty log, as after a reboot, an
/// earlier suggestion can still be repaired.
fn read_project(
    endpoints: &[EndpointSummary],
    selected: Option<&str>,
    options: &Options,
    target: Option<&Path>,
) -> Result<(String, Option<ProjectFiles>), Failure> {
    let read = |name| ProjectFiles::read(&options.compose_files, target, name);
    let name = match connections::only_project(endpoints) {
        Ok(name) => name,
        Err(error @ SuggestError::NoProject) => {
            return match read(selected) {
                Ok(files) if files.override_file.has_suggestion() => {
                    Ok((files.project.name.clone(), Some(files)))
                }
                Err(cause) if target.is_some_and(project_files::has_suggestion) => Err(cause),
                _ => Err(Failure::from_error(error)),
            };
        }
        Err(error) => return Err(Failure::from_error(error)),
    };
    let files = read(Some(name)).and_then(|files| {
        let is_known = |service: &String| {
            files.project.services.contains_key(service) || files.pruned.services.contains(service)
        };
        if logged_services(endpoints).any(is_known) {
            Ok(files)
        } else {
            Err(Failure::failed(format!("the Compose file has no service of project {name}")))
        }
    });
    match files {
        Ok(files) => Ok((name.to_owned(), Some(files))),
        // Without the file, the rules that it has would be replaced.
        Err(error) if target.is_some() || !options.compose_files.is_empty() => Err(error),
        Err(error) => {
            note(&format!("warning: the project's file was not read: {error}"));
            Ok((name.to_owned(), None))
        }
    }
}

fn logged_services(endpoints: &[EndpointSummary]) -> impl Iterator<Item = &String> {
    let containers = endpoints.iter().map(|endpoint| &endpoint.at.container);
    containers.filter(|party| party.project.is_some()).filter_map(|party| party.service.as_ref())
}

/// Call it while the deployment has only the rules in force.
fn add_removed_services(
    deployment: &mut Deployment,
    files: &ProjectFiles,
    endpoints: &[EndpointSummary],
) {
    let running = deployment.rules.keys().map(|(service, _)| service);
    let known = running.chain(logged_services(endpoints)).chain(&files.pruned.services);
    let removed = known.filter(|service| !files.project.services.contains_key(*service));
    deployment.removed_services = removed.cloned().collect();
}

/// Notes the networks and services for which the suggested rules will not be in force.
fn add_openings(deployment: &mut Deployment, files: &ProjectFiles, endpoints: &[EndpointSummary]) {
    for declared in files.project.networks.values() {
        let is_observed = endpoints.iter().any(|endpoint| endpoint.at.network == declared.name);
        let network = deployment.networks.entry(declared.name.clone()).or_default();
        let of_engine = || Some(compose::inspect_network(&declared.name)?.driver);
        let default = || (!declared.external).then(|| "bridge".to_owned());
        let driver = || network.driver.clone().or_else(of_engine).or_else(default);
        let driver = (!is_observed).then(driver).flatten();
        network.foreign_driver = driver.filter(|driver| !driver.contains("heddle"));
    }
    let own_project = files.own_project.as_ref().unwrap_or(&files.project);
    for (name, service) in &own_project.services {
        let is_audited = service.networks.iter().any(|(key, entry)| {
            let network = own_project.networks.get(key).map(|network| &network.driver_opts);
            let mut options = entry.iter().map(|entry| &entry.driver_opts).chain(network);
            options.find_map(|options| Rules::of_options(options).acl_audit) == Some(true)
        });
        deployment.audited_services.extend(is_audited.then(|| name.clone()));
        deployment.network_modes.extend(service.network_mode.clone().map(|it| (name.clone(), it)));
    }
}

/// Without the file, the running containers tell which networks a service has.
fn add_connected_networks(deployment: &mut Deployment, running: &[(String, Endpoint)]) {
    for (service, endpoint) in running {
        let container = &endpoint.container;
        let networks = deployment.connected_networks.entry(service.clone()).or_default();
        networks.insert(endpoint.network().to_owned());
        let others = container.other_networks.keys();
        for name in others.filter(|name| !container.swarm_networks.contains(name)) {
            networks.insert(name.clone());
            let driver = &mut deployment.networks.entry(name.clone()).or_default().foreign_driver;
            *driver = driver.take().or_else(|| Some(compose::inspect_network(name)?.driver));
        }
    }
}

/// The project's endpoints, each with its service. A shell empties a file before the command's
/// output goes there, so only they have its rules then.
fn running_endpoints(client: &Client, project: &str) -> Result<Vec<(String, Endpoint)>, Failure> {
    let endpoints = match described_endpoints(client) {
        Ok(endpoints) => endpoints,
        // Exported totals need no daemon.
        Err(_) if !client.block_on(client.heddle().is_listening()) => Vec::new(),
        Err(error) => return Err(error),
    };
    let with_service = |endpoint: Endpoint| {
        let names = &endpoint.container.names;
        let service =
            names.service.clone().filter(|_| names.project.as_deref() == Some(project))?;
        Some((service, endpoint))
    };
    Ok(endpoints.into_iter().filter_map(with_service).collect())
}

fn add_engine_networks(
    deployment: &mut Deployment,
    project: &str,
    endpoints: &[EndpointSummary],
) -> Result<(), Failure> {
    let endpoints = endpoints.iter().filter(|endpoint| endpoint.at.container.project.is_some());
    for name in BTreeSet::from_iter(endpoints.map(|endpoint| &endpoint.at.network)) {
        let Some(found) = compose::inspect_network(name).filter(|found| found.belongs_to(project))
        else {
            continue;
        };
        let network = deployment.networks.entry(name.clone()).or_default();
        network.key = found.key().map(str::to_owned);
        network.existing = parse(&Rules::of_options(&found.options.unwrap_or_default()), name)?;
        network.driver = Some(found.driver);
    }
    Ok(())
}

/// What the file says replaces what is in force.
fn add_file(deployment: &mut Deployment, project: &Project) -> Result<(), Failure> {
    for (key, declared) in &project.networks {
        let network = deployment.networks.entry(declared.name.clone()).or_default();
        network.key = Some(key.clone());
        let driver = network.driver.take().or_else(|| declared.driver.clone());
        network.driver = driver.filter(|_| !declared.external);
        let rules = Rules::of_options(&declared.driver_opts);
        if rules.has_acl() {
            network.existing = parse(&rules, &declared.name)?;
        }
    }
    for (name, service) in &project.services {
        let mut networks = BTreeSet::new();
        for (key, entry) in &service.networks {
            let Some(network) = project.networks.get(key) else { continue };
            networks.insert(network.name.clone());
            if let Some(entry) = entry {
                add_rules(deployment, name, &network.name, &Rules::of_options(&entry.driver_opts))?;
            }
        }
        // A service with `network_mode` can have no rules.
        if !networks.is_empty() {
            deployment.services.get_or_insert_default().insert(name.clone(), networks);
        }
    }
    Ok(())
}

fn add_rules(
    deployment: &mut Deployment,
    service: &str,
    network: &str,
    rules: &Rules,
) -> Result<(), Failure> {
    if rules.has_acl() {
        let existing = parse(rules, service)?;
        deployment.rules.insert((service.to_owned(), network.to_owned()), existing);
    }
    Ok(())
}

fn parse(rules: &Rules, owner: &str) -> Result<ExistingRules, Failure> {
    let to_failure = |error| Failure::wrong(format!("a rule of {owner} is invalid: {error}"));
    let parsed = rules.parse().map_err(to_failure)?;
    Ok(ExistingRules {
        rules: parsed,
        text: rules.text().to_owned(),
        filters_dns: rules.dns_filter,
    })
}

fn write(path: &Path, files: &ProjectFiles, suggestion: &Suggestion) -> Result<(), Failure> {
    let file = &files.override_file;
    file.write(path, &suggestion.text).map_err(|error| Failure::of_file(path, error))?;
    let mut lines = vec![format!("wrote {}", path.display())];
    let moved = file.displaced_comments(&suggestion.text);
    lines.extend(moved.iter().map(|comment| format!("moved above the rules: {comment}")));
    for service in &files.pruned.services {
        lines.push(format!("{service}: removed, because the project no longer has it"));
    }
    for (service, network) in &files.pruned.attachments {
        lines.push(format!("{service}: removed from network {network}, which it has left"));
    }
    for removed in suggestion.removed_rules.chunk_by(|a, b| a.0 == b.0) {
        if removed.len() > MAX_LISTED_REMOVALS {
            lines.push(format!("{}: removed {} rules", removed[0].0, removed.len()));
        } else {
            lines.extend(removed.iter().map(|(owner, rule)| format!("{owner}: removed `{rule}`")));
        }
    }
    lines.extend(
        suggestion.added_rules.iter().map(|(name, rule)| format!("{name}: added `{rule}`")),
    );
    lines.iter().try_for_each(|line| print(escape_controls(line, &[])))
}

/// Says what each service still has open, and where `--internet` would help.
fn report(suggestion: &Suggestion) {
    for (service, openings) in &suggestion.openings {
        if openings.is_empty() {
            note(&format!("{service}: only what its rules name is open"));
        }
        for opening in openings {
            note(&format!("{service}: still open: {opening}"));
        }
    }
    for service in &suggestion.unseen_services {
        note(&format!("warning: service {service} was not observed, and gets no rules"));
    }
    for (service, count) in &suggestion.internet_offers {
        note(&format!(
            "warning: {service} has rules for {count} public addresses, and its next peer will be \
             denied; add --internet to allow `@internet` in their place"
        ));
    }
}

/// Standard output may be the file.
fn note(message: &str) {
    eprintln!("{}", escape_controls(message, &[]));
}
