//! `heddle cluster`: cluster administration through `/v1/cluster`.

use std::fs;
use std::path::{Path, PathBuf};

use api::show::cluster::View;
use api::show::{Align, Table, Topic};
use base::files::write_private;
use clap::{Subcommand, ValueEnum};
use client::Client;
use client::service_flags::given;
use cluster::floating::{AddressRange, FloatingSettings};
use cluster::ipam::allocator::Pool;
use cluster::{Backup, Recovered, Rotated};
use config::Seed;
use dataplane::columns::escape_controls;
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::show::print_topic;
use super::{Failure, print, print_json};

#[derive(Debug, Subcommand)]
pub(super) enum Cluster {
    /// Create a cluster with this host as its first manager.
    Init,
    /// Print the join token for new hosts.
    Token {
        /// The role of hosts that join with this token.
        #[arg(value_enum, default_value_t = Role::Worker)]
        role: Role,
        /// Generate a new token and invalidate the old one.
        #[arg(long)]
        rotate: bool,
    },
    /// Join a cluster with a token.
    Join {
        /// The join token, as printed by `heddle cluster token` on a manager.
        token: String,
        /// A manager's name or address, with an optional port. Default: the managers listed in the
        /// configuration file.
        manager: Option<Seed>,
    },
    /// Leave the cluster. A manager is demoted first.
    Leave {
        /// Leave even if no manager responds. The cluster lists this host until it is removed with
        /// `heddle cluster rm`.
        #[arg(long)]
        force: bool,
    },
    /// Show the cluster's hosts and their liveness as seen from this host.
    Status {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Promote a worker to manager (a Raft voter).
    Promote {
        /// The host's name.
        host: String,
    },
    /// Demote a manager to worker.
    Demote {
        /// The host's name.
        host: String,
    },
    /// Show the usage of the cluster's subnet pools and of its networks' addresses.
    Pools {
        /// Replace the pools from which new networks get subnets. Each is a prefix and a subnet
        /// length, as in 10.0.0.0/8=24; repeatable.
        #[arg(long, value_name = "PREFIX=LENGTH", value_parser = parse_pool)]
        set: Vec<Pool>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show or change the cluster's settings.
    Settings {
        /// Whether only managers may create, change and remove networks, services and ports that
        /// all hosts publish.
        #[arg(long, value_name = "BOOL")]
        managers_only: Option<bool>,
        /// Replace the ranges from which services may have floating addresses. Each is FIRST-LAST, a
        /// prefix or one address. Without a range, none is allowed.
        #[arg(long, value_name = "RANGE", num_args = 0.., value_delimiter = ',')]
        floating: Option<Vec<AddressRange>>,
    },
    /// Remove a host that is permanently gone, and release its resources.
    Rm {
        /// The host's name.
        host: String,
    },
    /// Rotate the gossip encryption keys ahead of schedule. The old keys are rejected after one
    /// hour.
    RotateKeys,
    /// Replace the cluster's CA and join tokens, which locks out former managers. Traffic
    /// continues.
    RotateCa,
    /// Write the managers' state to a file. It contains the CA's key, so keep it secret.
    Backup {
        /// The file to create or replace.
        file: PathBuf,
    },
    /// Make this host the only manager of a cluster that has lost its quorum. The other managers
    /// become workers.
    Recover {
        /// Start from a backup. Default: this manager's own state.
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Role {
    /// Forwards traffic.
    Worker,
    /// Forwards traffic and votes on changes to the cluster's state.
    Manager,
}

pub(super) fn run(client: &Client, command: Cluster) -> Result<(), Failure> {
    let post = |action, body| post_action::<Value>(client, action, Some(&body)).map(drop);
    match command {
        Cluster::Init => {
            post("init", json!({}))?;
            report_membership(client, "created a cluster")
        }
        Cluster::Token { role, rotate } => {
            let body: Value =
                post_action(client, "token", Some(&json!({ "role": role, "rotate": rotate })))?;
            print(body["token"].as_str().unwrap_or_default())
        }
        Cluster::Join { token, manager } => {
            post("join", json!({ "token": token, "manager": manager }))?;
            report_membership(client, "joined the cluster")
        }
        Cluster::Leave { force } => post("leave", json!({ "force": force })),
        Cluster::Promote { host } => post("appoint", json!({ "host": host, "role": "manager" })),
        Cluster::Demote { host } => post("appoint", json!({ "host": host, "role": "worker" })),
        Cluster::Pools { set, json } if set.is_empty() => {
            let body = client.fetch("/v1/cluster/pools")?;
            if json { print_json(&body) } else { print(usage_table(&body)) }
        }
        Cluster::Pools { set, .. } => post("pools", json!({ "pools": set })),
        Cluster::Settings { managers_only: None, floating: None } => {
            print_json(&client.fetch("/v1/cluster/settings")?)
        }
        Cluster::Settings { managers_only, floating } => {
            let ranges = floating.as_ref().map(|ranges| json!(ranges));
            let keys = [("managers_only", managers_only.map(Value::from)), ("floating", ranges)];
            post("settings", given(keys).into())?;
            floating.map_or(Ok(()), |ranges| warn_of_excluded_addresses(client, ranges))
        }
        Cluster::Rm { host } => post("dismiss", json!({ "host": host })),
        Cluster::RotateKeys => post("rotate-keys", json!({})),
        Cluster::RotateCa => rotate_ca(client),
        Cluster::Backup { file } => backup(client, &file),
        Cluster::Recover { from } => recover(client, from.as_deref()),
        Cluster::Status { json } => print_topic(client, Topic::Cluster, json, false),
    }
}

/// Writes to standard error, so that `$(heddle cluster init && heddle cluster token)` is the token.
fn report_membership(client: &Client, action: &str) -> Result<(), Failure> {
    let View { host, members, .. } =
        serde_json::from_value(client.fetch("/v1/cluster")?).map_err(Failure::version_mismatch)?;
    let Some(own) = members.iter().find(|member| Some(member.host) == host) else {
        eprintln!("This host {action}.");
        return Ok(());
    };
    let name = escape_controls(&own.name, &[]);
    let role = if own.role == cluster::Role::Manager { "manager" } else { "worker" };
    if members.len() > 1 {
        eprintln!("{name} {action} as a {role}. The cluster has {} hosts.", members.len());
        return Ok(());
    }
    let address = own.address;
    eprintln!(
        "{name} {action}, and is its {role}.\n\
         To add a host, run `heddle cluster token` here, and `heddle cluster join TOKEN {address}` there."
    );
    Ok(())
}

fn warn_of_excluded_addresses(client: &Client, ranges: Vec<AddressRange>) -> Result<(), Failure> {
    let status = client.fetch("/v1/status")?;
    let status: api::status::Status =
        serde_json::from_value(status).map_err(client::Error::from)?;
    let settings = FloatingSettings { ranges, ..FloatingSettings::default() };
    for row in status.floating.iter().filter(|row| !settings.allows(row.address)) {
        eprintln!("warning: {} is in none of these ranges, so no host holds it", row.address);
    }
    Ok(())
}

fn post_action<T: DeserializeOwned>(
    client: &Client,
    action: &str,
    body: Option<&Value>,
) -> Result<T, Failure> {
    let response = client.call(Method::POST, &format!("/v1/cluster/{action}"), body)?;
    Ok(serde_json::from_value(response).map_err(client::Error::from)?)
}

fn backup(client: &Client, file: &Path) -> Result<(), Failure> {
    let name = file.file_name().and_then(|name| name.to_str());
    let name = name.ok_or_else(|| Failure::of_file(file, "not a valid file name"))?;
    // The backup is written with a rename, so refuse a target that is not a regular file, such as
    // /dev/stdout.
    if fs::symlink_metadata(file).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(Failure::of_file(file, "exists and is not a regular file"));
    }
    let directory =
        file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let backup: Value = post_action(client, "backup", None)?;
    write_private(directory, name, &backup.to_string())
        .map_err(|error| Failure::of_file(file, error))
}

fn recover(client: &Client, from: Option<&Path>) -> Result<(), Failure> {
    let body = json!({ "backup": from.map(read_backup).transpose()? });
    let Recovered { epoch, unreachable, .. } = post_action(client, "recover", Some(&body))?;
    print(format!("this host is the only manager of the cluster, in epoch {epoch}"))?;
    let advice = "remove those that are gone for good with `heddle cluster rm`";
    let hosts = unreachable.join(", ");
    if unreachable.is_empty() { Ok(()) } else { print(format!("not reachable: {hosts}; {advice}")) }
}

fn rotate_ca(client: &Client) -> Result<(), Failure> {
    let Rotated { authority, pending, .. } = post_action(client, "rotate-ca", None)?;
    print(format!("the CA is now {authority}; earlier tokens and backups are invalid"))?;
    let note = "these hosts trust the old CA until they reach a manager";
    if pending.is_empty() { Ok(()) } else { print(format!("{note}: {}", pending.join(", "))) }
}

fn read_backup(file: &Path) -> Result<Backup, Failure> {
    let text = fs::read(file).map_err(|error| Failure::of_file(file, error))?;
    let parse_error =
        |error| Failure::of_file(file, format!("not a backup of a heddle cluster: {error}"));
    serde_json::from_slice(&text).map_err(parse_error)
}

fn usage_table(body: &Value) -> Table {
    let columns = [("pool", Align::Left), ("used", Align::Right), ("total", Align::Right)];
    let mut table = Table::new(&columns, "the cluster has no pools");
    for usage in body["usage"].as_array().into_iter().flatten() {
        let pool = usage["of"].as_str().unwrap_or_default().to_owned();
        table.row([pool, usage["taken"].to_string(), usage["all"].to_string()]);
    }
    table
}

fn parse_pool(text: &str) -> Result<Pool, String> {
    let (base, length) = text.split_once('=').ok_or("expected PREFIX=LENGTH")?;
    let base = base.parse().map_err(|_| format!("{base:?} is not a prefix such as 10.0.0.0/8"))?;
    let length =
        length.parse().map_err(|_| format!("{length:?} is not a prefix length such as 24"))?;
    let pool = Pool { base, length };
    pool.is_good().then_some(pool).ok_or(format!("{base} cannot be divided into /{length} subnets"))
}
