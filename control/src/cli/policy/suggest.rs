//! `heddle policy suggest`: collects what a project's file and its engine say, and writes the
//! suggested rules. The doc comments of [`Options`] are the `--help` text.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use client::Client;
use dataplane::columns::escape_controls;
use diagnostics::connections::{self, Deployment, ExistingRules};
use switch::access::log::EndpointSummary;

use super::compose::{self, Project};
use super::enforced::described_endpoints;
use super::override_file;
use super::rules::Rules;
use crate::cli::{Failure, print};

const SWARM_DRIVER: &str = "heddle:swarm";

#[derive(Debug, Args)]
pub(in crate::cli) struct Options {
    /// Make the rules only report what they would deny.
    #[arg(long)]
    audit: bool,
    /// A Compose or stack file; repeat it for overrides. By default, Compose finds the files.
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    compose_files: Vec<PathBuf>,
    /// Put the rules into the project's override file, or into this one, and keep its other content.
    #[arg(long, value_name = "FILE", num_args = 0..=1, require_equals = true)]
    #[expect(clippy::option_option, reason = "clap's type for a flag with an optional value")]
    write: Option<Option<PathBuf>>,
}

pub(in crate::cli) fn run(
    client: &Client,
    endpoints: &[EndpointSummary],
    options: &Options,
) -> Result<(), Failure> {
    let name = connections::only_project(endpoints).map_err(Failure::from_error)?;
    let path = options.write.clone().map(|path| path.unwrap_or_else(override_file::default_path));
    let mut deployment = Deployment::default();
    add_enforced_rules(&mut deployment, client, name)?;
    add_engine_networks(&mut deployment, name, endpoints)?;
    match resolve_files(options, path.as_deref(), name, endpoints) {
        Ok(project) => add_file(&mut deployment, &project)?,
        // Without the file, the rules that it has would be replaced.
        Err(error) if path.is_some() || !options.compose_files.is_empty() => return Err(error),
        Err(error) => warn(&format!("the project's file was not read: {error}")),
    }
    let mut drivers = deployment.networks.values().filter_map(|network| network.driver.as_deref());
    deployment.is_stack =
        drivers.any(|driver| driver == SWARM_DRIVER) || compose::has_stack_tasks(name);
    if deployment.is_stack && path.is_some() {
        return Err(Failure::failed(
            "`docker stack deploy` does not merge rules from an override file; leave out --write, \
             and copy the rules into the stack file",
        ));
    }
    let suggestion =
        connections::suggest(endpoints, &deployment, options.audit).map_err(Failure::from_error)?;
    for service in &suggestion.unseen_services {
        warn(&format!("service {service} was not observed, and gets no rules"));
    }
    let Some(path) = path else { return print(suggestion.text) };
    write(&path, &suggestion.text)?;
    for (service, rule) in &suggestion.added_rules {
        print(escape_controls(&format!("{service}: added `{rule}`"), &[]))?;
    }
    Ok(())
}

fn resolve_files(
    options: &Options,
    target: Option<&Path>,
    name: &str,
    endpoints: &[EndpointSummary],
) -> Result<Project, Failure> {
    let mut files = options.compose_files.clone();
    if let Some(target) = target.filter(|target| target.exists() && !files.is_empty()) {
        files.retain(|file| file != target);
        files.push(target.to_owned());
    }
    let project = compose::resolve(&files, Some(name))?;
    let mut services =
        endpoints.iter().filter_map(|endpoint| endpoint.at.container.service.as_ref());
    if !services.any(|service| project.services.contains_key(service)) {
        return Err(Failure::failed(format!("the Compose file has no service of project {name}")));
    }
    Ok(project)
}

/// A shell empties a file before the command's output goes there, so only heddle has its rules then.
fn add_enforced_rules(
    deployment: &mut Deployment,
    client: &Client,
    project: &str,
) -> Result<(), Failure> {
    let endpoints = match described_endpoints(client) {
        Ok(endpoints) => endpoints,
        // Exported totals need no daemon.
        Err(_) if !client.block_on(client.heddle().is_listening()) => return Ok(()),
        Err(error) => return Err(error),
    };
    for endpoint in endpoints {
        let names = &endpoint.container.names;
        if let Some(service) =
            names.service.as_ref().filter(|_| names.project.as_deref() == Some(project))
        {
            add_rules(deployment, service, endpoint.network(), &endpoint.own_rules)?;
        }
    }
    Ok(())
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
    let mut existing = ExistingRules::default();
    existing.rules = rules.parse().map_err(to_failure)?;
    existing.filters_dns = rules.dns_filter;
    Ok(existing)
}

fn write(path: &Path, rules: &str) -> Result<(), Failure> {
    let old_text = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text.map_err(|error| Failure::of_file(path, error))?,
    };
    let users_part = override_file::users_part(&old_text);
    let text = override_file::with_rules(&override_file::mark_overridden(users_part), rules);
    fs::write(path, text).map_err(|error| Failure::of_file(path, error))?;
    print(format!("wrote {}", path.display()))?;
    if override_file::has_suggestion(users_part) {
        let line = users_part.lines().count() + 1;
        print(format!(
            "The earlier suggestion was edited, so it is kept. The rules from line {line} on \
             override its rules; edit only those"
        ))?;
    }
    Ok(())
}

fn warn(message: &str) {
    eprintln!("warning: {}", escape_controls(message, &[]));
}
