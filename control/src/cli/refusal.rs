//! Words the daemon's refusal of a request as a sentence about the command that sent it.

use clap::{Args, Command};
use hyper::Method;

use super::names::Request;
use super::object_flags::{EndpointKeys, NetworkKeys, PeerKeys, RemoteKeys, ServiceFlags};

/// Says what could not be done, unless `message` is about that object already, and names flags in
/// the place of keys.
pub(super) fn describe(request: &Request<'_>, message: &str) -> String {
    let body = request.body.as_ref();
    let name = request.name.as_deref().or_else(|| body?["name"].as_str()).unwrap_or_default();
    let object = format!("{} `{name}`", request.kind());
    if ["the", "there is no"].iter().any(|start| message.starts_with(&format!("{start} {object}")))
    {
        return message.to_owned();
    }
    let message = message.trim_start_matches(&format!("`{name}` would be invalid: "));
    let message = message.trim_start_matches(&format!("{object}: "));
    let is_guest = body.is_some_and(|body| body["kind"] == config::PortConfig::GUEST_KIND);
    let kind = if is_guest { "guest" } else { request.kind() };
    let verb = match request.method {
        Method::POST => "create",
        Method::PATCH => "update",
        Method::DELETE => "remove",
        _ => "read",
    };
    let flags = flags_of(request.collection);
    let reword = |clause| with_settings_as_flags(&with_flag(clause, &flags), &flags);
    let clauses = Vec::from_iter(message.split("; ").map(reword));
    format!("cannot {verb} the {kind} `{name}`: {}", clauses.join("; "))
}

fn flags_of(collection: &str) -> Command {
    let add_flags = match collection {
        "networks" => NetworkKeys::augment_args,
        "endpoints" => EndpointKeys::augment_args,
        "peers" => PeerKeys::augment_args,
        "remotes" => RemoteKeys::augment_args,
        _ => ServiceFlags::augment_args,
    };
    add_flags(Command::new("flags"))
}

/// Replaces the key with which a clause begins, or which it advises to remove.
fn with_flag(clause: &str, flags: &Command) -> String {
    let replace = || {
        let (before, rest) = clause.split_once('`')?;
        let (path, after) = rest.split_once('`')?;
        let subject = match (before, path) {
            ("", "name") => "its name".to_owned(),
            ("" | "remove ", _) => describe_path(path, flags)?,
            _ => return None,
        };
        Some(format!("{before}{subject}{after}"))
    };
    replace().unwrap_or_else(|| clause.to_owned())
}

/// `--driver overlay` for `driver = "overlay"`.
fn with_settings_as_flags(clause: &str, flags: &Command) -> String {
    let replace = || {
        let (before, rest) = clause.split_once(" = \"")?;
        let (value, after) = rest.split_once('"')?;
        let (before, key) = before.rsplit_once(' ')?;
        let after = with_settings_as_flags(after, flags);
        Some(format!("{before} {} {value}{after}", flag_of(key, flags)?))
    };
    replace().unwrap_or_else(|| clause.to_owned())
}

/// `--subnet` for `subnets[0]`, `--rate` for `limits.rate`, and `` `fall` of --health`` for
/// `health.fall`.
fn describe_path(path: &str, flags: &Command) -> Option<String> {
    let mut keys = path.split('.').filter_map(|key| key.split('[').next());
    let (outer, inner) = (keys.next()?, keys.next());
    match (flag_of(outer, flags), inner) {
        (Some(flag), Some(inner)) => Some(format!("`{inner}` of {flag}")),
        (None, Some(inner)) => flag_of(inner, flags),
        (flag, None) => flag,
    }
}

/// The flag of a key that takes a list is in the singular.
fn flag_of(key: &str, flags: &Command) -> Option<String> {
    let key = key.replace('_', "-");
    let mut longs = flags.get_arguments().filter_map(clap::Arg::get_long);
    let long = longs.find(|long| matches!(key.strip_prefix(long), Some("" | "s" | "es")))?;
    Some(format!("--{long}"))
}
