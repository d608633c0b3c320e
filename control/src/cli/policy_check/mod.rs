//! `heddle policy check`: compares a Compose or stack file with the rules that heddle enforces on
//! this host. The doc comments of [`Check`] are the `--help` text.

mod compare;
mod compose;

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use api::show::{ports, rules};
use clap::Args;
use client::Client;
use config::container::is_of_docker;
use config::{Access, Container};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use switch::access::Gap;

use super::{Failure, print};
use compare::{Attachment, Enforced, Rules};

/// The engine describes a container to the daemon only after its start.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(super) struct Check {
    /// A Compose or stack file; repeat it for overrides. By default, Compose finds the files.
    #[arg(short, long = "file")]
    files: Vec<PathBuf>,
    /// The name of the project or stack, if it is not the one that Compose derives.
    #[arg(short, long)]
    project: Option<String>,
}

/// The body of `/v1/rules`.
#[derive(Deserialize)]
struct RuleListing {
    rules: Vec<rules::Row>,
    gaps: Vec<Gap>,
}

struct Endpoint {
    port: ports::Port,
    container: Arc<Container>,
    own_rules: Rules,
}

pub(super) fn run(client: &Client, options: &Check) -> Result<(), Failure> {
    let project = compose::resolve(&options.files, options.project.as_deref())?;
    let containers = compose::running_containers(&project.name)?;
    if containers.is_empty() {
        let name = &project.name;
        return Err(Failure::failed(format!("no container of project {name} runs on this host")));
    }
    let report = compare::compare(&project, &containers, &read_enforced(client)?);
    for service in &report.absent_services {
        print(format!("{service}: not checked, because it does not run on this host"))?;
    }
    for problem in &report.problems {
        print(problem)?;
    }
    if !report.problems.is_empty() {
        return Err(Failure::failed("the rules are not in force as they are written"));
    }
    print(format!("The rules are in force as written. Containers checked: {}", containers.len()))
}

fn read_enforced(client: &Client) -> Result<Enforced, Failure> {
    let endpoints = described_endpoints(client)?;
    let RuleListing { rules, gaps } = fetch(client, &format!("/v1/rules?limit={}", u32::MAX))?;
    let mut attachments = Vec::new();
    for Endpoint { port, container, own_rules } in endpoints {
        attachments.push(Attachment {
            container: container.names.name.clone(),
            network: container.network.clone().unwrap_or_else(|| port.network.clone()),
            own_rules,
            network_rules: fetch(client, &format!("/v1/networks/{}", port.network))?,
            unknown_names: unknown_names(&rules, &port),
        });
    }
    Ok(Enforced { attachments, gaps })
}

/// The endpoints of containers. It waits for those that have just started.
fn described_endpoints(client: &Client) -> Result<Vec<Endpoint>, Failure> {
    let deadline = Instant::now() + DESCRIPTION_TIMEOUT;
    let mut endpoints = Vec::new();
    for port in fetch::<ports::View>(client, "/v1/ports")?.ports {
        loop {
            let body = match client.fetch(&format!("/v1/endpoints/{}", port.name)) {
                // A card, or a container that has stopped since.
                Err(error) if error.is_not_found() => break,
                body => body?,
            };
            if let Some(container) = Access::from_json(&body).container {
                let own_rules = Rules::deserialize(&body).map_err(Failure::version_mismatch)?;
                endpoints.push(Endpoint { port, container, own_rules });
                break;
            }
            if !is_of_docker(&port.name) || Instant::now() > deadline {
                break;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(endpoints)
}

/// The names that match nothing in the rules of a port and of its network.
fn unknown_names(rules: &[rules::Row], port: &ports::Port) -> Vec<String> {
    let applies = |row: &&rules::Row| {
        row.network == port.network && row.endpoint.as_ref().is_none_or(|name| *name == port.name)
    };
    rules.iter().filter(applies).flat_map(|row| row.unknown_names.clone()).collect()
}

fn fetch<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, Failure> {
    serde_json::from_value(client.fetch(path)?).map_err(Failure::version_mismatch)
}
