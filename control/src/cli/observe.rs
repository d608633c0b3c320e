//! `heddle observe` and `heddle policy`: the connection log, and what is made of it. The doc
//! comments are the `--help` text.

use std::path::PathBuf;

use api::query;
use clap::{Args, Subcommand};
use client::Client;
use config::units::Interval;
use diagnostics::connections::{self, Folder, LogLine};
use protocols::dns::ResolvConf;
use switch::access::log::{EndpointFilter, EndpointSummary, Summary};

use super::output::print_json;
use super::policy::{allow, check, suggest};
use super::{Failure, print};

#[derive(Debug, Args)]
pub(super) struct Observe {
    /// Only this container, service or endpoint.
    name: Option<String>,
    #[command(flatten)]
    scope: Scope,
    /// Only connections to this port.
    #[arg(long)]
    port: Option<u16>,
    /// Only what the rules deny, or would deny in an audit.
    #[arg(long)]
    denied: bool,
    /// Print the recent and the open connections, and exit.
    #[arg(long)]
    recent: bool,
    /// Stop after this time, such as 10m.
    #[arg(long = "for", value_name = "DURATION", conflicts_with = "recent")]
    duration: Option<Interval>,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct Scope {
    /// Only the containers of this Compose project or stack.
    #[arg(short, long)]
    project: Option<String>,
    /// Only this network, by its name in Docker or else in heddle.
    #[arg(long)]
    network: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Policy {
    /// Print the smallest rules for what a project has done, as a Compose override file.
    ///
    /// Run it in the project's directory. It adds to the rules that exist, drops those of removed
    /// services, and says what each service still has open.
    Suggest {
        #[command(flatten)]
        input: Input,
        #[command(flatten)]
        options: suggest::Options,
    },
    /// Allow a name in a running container, and print the rule for its file.
    ///
    /// It fails, and names the rule that would work, if the name would stay blocked.
    Allow(allow::Options),
    /// Compare the rules of a Compose or stack file with those in force on this host.
    ///
    /// It also names rules that match nothing or too much, and exits with 1 if it finds anything.
    Check(check::Check),
    /// Print an HTML page of the services and domains, and of the connections between them.
    Map(Input),
    /// Print the totals of the connections as JSON, to combine those of several hosts.
    Export(Input),
}

#[derive(Debug, Args)]
pub(super) struct Input {
    /// Files of `heddle policy export`, in place of this host's log.
    files: Vec<PathBuf>,
    #[command(flatten)]
    scope: Scope,
    /// Leave out what is older than this, such as 1h.
    #[arg(long, value_name = "DURATION", conflicts_with = "files")]
    since: Option<Interval>,
}

pub(super) fn run(client: &Client, options: &Observe) -> Result<(), Failure> {
    let seconds = if options.recent { Some(0) } else { options.duration.map(to_seconds) };
    let path = options.scope.path(
        "/v1/observe",
        [
            ("name", options.name.clone()),
            ("port", options.port.map(|port| port.to_string())),
            ("denied", options.denied.then(|| true.to_string())),
            ("seconds", seconds.map(|seconds| seconds.to_string())),
        ],
    );
    // The heading tells a script that the observation has begun.
    let mut lines = client.block_on(client.heddle().lines(&path))?;
    if !options.json {
        print(LogLine::heading())?;
    }
    let mut folder = Folder::new(&std::fs::read_to_string(ResolvConf::PATH).unwrap_or_default());
    while let Some(batch) = client.block_on(lines.next_batch())? {
        print_lines(&if options.json { batch } else { folder.format(parse_lines(&batch)?) })?;
    }
    print_lines(&folder.finish())
}

fn parse_lines(json_lines: &str) -> Result<Vec<LogLine>, Failure> {
    let lines = json_lines.lines().map(serde_json::from_str);
    lines.collect::<Result<_, _>>().map_err(Failure::version_mismatch)
}

fn print_lines(text: &str) -> Result<(), Failure> {
    if text.is_empty() { Ok(()) } else { print(text) }
}

pub(super) fn run_policy(client: &Client, command: &Policy) -> Result<(), Failure> {
    match command {
        Policy::Suggest { input, options } => {
            suggest::run(client, &input.read(client)?, input.scope.project.as_deref(), options)
        }
        Policy::Allow(options) => allow::run(client, options),
        Policy::Check(options) => check::run(client, options),
        Policy::Map(input) => {
            let endpoints = input.read(client)?;
            if endpoints.is_empty() {
                return Err(Failure::failed(
                    "no such container has rules or has been observed; run `heddle observe` first",
                ));
            }
            print(connections::page(&endpoints))
        }
        Policy::Export(input) => {
            let summary = Summary { endpoints: input.read(client)? };
            print_json(&summary)
        }
    }
}

impl Input {
    fn read(&self, client: &Client) -> Result<Vec<EndpointSummary>, Failure> {
        if self.files.is_empty() {
            let since = self.since.map(|since| to_seconds(since).to_string());
            let body = client.fetch(&self.scope.path("/v1/observe/summary", [("since", since)]))?;
            return Ok(serde_json::from_value::<Summary>(body)
                .map_err(Failure::version_mismatch)?
                .endpoints);
        }
        let filter = EndpointFilter {
            project: self.scope.project.clone(),
            network: self.scope.network.clone(),
            ..EndpointFilter::default()
        };
        let mut endpoints = Vec::new();
        for path in &self.files {
            let bytes = std::fs::read(path).map_err(|error| Failure::of_file(path, error))?;
            let summary: Summary = serde_json::from_slice(&bytes).map_err(|error| {
                Failure::of_file(path, format!("not a file of `heddle policy export`: {error}"))
            })?;
            endpoints.extend(
                summary.endpoints.into_iter().filter(|endpoint| filter.matches(&endpoint.at)),
            );
        }
        Ok(endpoints)
    }
}

impl Scope {
    fn path<const N: usize>(&self, base: &str, others: [(&str, Option<String>); N]) -> String {
        let parameters = [("project", self.project.clone()), ("network", self.network.clone())]
            .into_iter()
            .chain(others);
        let pairs =
            parameters.filter_map(|(key, value)| Some(format!("{key}={}", query::encode(&value?))));
        format!("{base}?{}", Vec::from_iter(pairs).join("&"))
    }
}

fn to_seconds(interval: Interval) -> u128 {
    interval.duration().as_millis().div_ceil(1000)
}
