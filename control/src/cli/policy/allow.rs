//! `heddle policy allow`: adds a rule for a domain to a running container. The doc comments of
//! [`Options`] are the `--help` text.

use std::collections::BTreeSet;

use clap::Args;
use client::Client;
use config::policy::{AccessRule, Scope, Subject};
use hyper::Method;
use serde_json::json;

use super::enforced::{Endpoint, described_endpoints, fetch};
use super::rules::Rules;
use crate::cli::{Failure, print};

#[derive(Debug, Args)]
pub(in crate::cli) struct Options {
    /// A container, or a service for all of its containers on this host.
    container: String,
    /// The name, such as example.org, example.org:443, *.example.org or nas.lan@private.
    name: String,
    /// The Compose project or stack, if several have such a service.
    #[arg(short, long)]
    project: Option<String>,
}

pub(in crate::cli) fn run(client: &Client, options: &Options) -> Result<(), Failure> {
    let name = options.name.strip_prefix("domain:").unwrap_or(&options.name);
    let rule: AccessRule = format!("allow tcp to domain:{name}")
        .parse()
        .map_err(|error| Failure::wrong(format!("{error}")))?;
    let mut is_changed = false;
    for endpoint in select(described_endpoints(client)?, options)? {
        let network_rules: Rules =
            fetch(client, &format!("/v1/networks/{}", endpoint.port.network))?;
        if endpoint.own_rules.has_acl() || network_rules.has_acl() {
            add_rule(client, &endpoint, &network_rules, &rule)?;
            is_changed = true;
        }
    }
    if !is_changed {
        return Err(Failure::failed(format!("{} has no rules", options.container)));
    }
    Ok(())
}

fn select(mut endpoints: Vec<Endpoint>, options: &Options) -> Result<Vec<Endpoint>, Failure> {
    let wanted = &options.container;
    endpoints.retain(|endpoint| {
        let names = &endpoint.container.names;
        (names.name == *wanted || names.service.as_ref() == Some(wanted))
            && (options.project.is_none() || options.project == names.project)
    });
    let projects = endpoints.iter().map(|endpoint| &endpoint.container.names.project);
    match BTreeSet::from_iter(projects).len() {
        0 => Err(Failure::failed(format!(
            "no container or service `{wanted}` runs in heddle's networks on this host"
        ))),
        1 => Ok(endpoints),
        _ => Err(Failure::wrong(format!(
            "several projects have `{wanted}`; choose one with --project"
        ))),
    }
}

fn add_rule(
    client: &Client,
    endpoint: &Endpoint,
    network_rules: &Rules,
    rule: &AccessRule,
) -> Result<(), Failure> {
    let parse = |rules: &Rules| rules.parse().map_err(Failure::version_mismatch);
    let mut rules = parse(&endpoint.own_rules)?;
    // The first rule for a domain would turn the DNS filter on, and so block all other names.
    let allows_domain =
        |rule: &AccessRule| rule.allows && matches!(rule.to, Some(Subject::Domain(..)));
    let keeps_filter = endpoint.own_rules.dns_filter.or(network_rules.dns_filter).is_some()
        || rules.iter().chain(&parse(network_rules)?).any(allows_domain);
    rules.retain(|other| other != rule);
    rules.insert(0, rule.clone());
    let mut patch = json!({ "acl": Vec::from_iter(rules.iter().map(ToString::to_string)) });
    let mut lines = format!("  {rule}");
    if !endpoint.own_rules.has_acl() {
        patch["acl_scope"] = Scope::Container.to_string().into();
    }
    if !keeps_filter {
        patch["dns_filter"] = false.into();
        lines.push_str("\nand this beside `acl`:\n  dns_filter: \"false\"");
    }
    client.call(Method::PATCH, &format!("/v1/endpoints/{}", endpoint.port.name), Some(&patch))?;
    let container = &endpoint.container.names.name;
    let network = endpoint.network();
    print(format!(
        "{container} has the rule until it stops. To keep it, put this first in its `acl` for network {network}:\n{lines}"
    ))
}
