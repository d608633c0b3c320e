//! `heddle reload` and `confirm`.

use client::Client;
use config::KeyChange;
use config::units::Interval;
use daemon::reload::{Action, MAX_CONFIRM_TIMEOUT, ObjectChange, Reloaded};
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use super::{Failure, print, print_json};

/// Above this width of both values, only the entries of a list that differ are printed.
const MAX_INLINE_WIDTH: usize = 80;

#[derive(Debug, clap::Args)]
pub(super) struct Options {
    /// Change nothing, and print what a reload would do. Exits with 3 if it would change something,
    /// and with 0 if not.
    #[arg(long, conflicts_with = "confirm")]
    dry_run: bool,
    /// Go back to the previous configuration unless `heddle confirm` follows within this time, such
    /// as 60s. The timer outlasts a crash and a reboot.
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    confirm: Option<u64>,
    /// Print the changes as JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(client: &Client, options: &Options) -> Result<(), Failure> {
    let reply = match options.confirm {
        Some(seconds) => {
            let body = json!({ "confirm_seconds": seconds });
            client.call(Method::POST, "/v1/reload/trial", Some(&body))
        }
        None if options.dry_run => client.call(Method::GET, "/v1/reload/preview", None),
        None => client.call(Method::POST, "/v1/reload", None),
    };
    let reloaded: Reloaded =
        serde_json::from_value(reply.map_err(failure)?).map_err(Failure::version_mismatch)?;
    let printed = if options.json {
        print_json(&reloaded)
    } else {
        print(describe(&reloaded, options.dry_run))
    };
    let has_changes = options.dry_run && !reloaded.changes.is_empty();
    // A reader that stops early must not turn a change into "no change".
    if has_changes && printed.as_ref().err().is_none_or(|it| *it == Failure::enough()) {
        return Err(Failure::changes_found());
    }
    printed
}

pub(super) fn confirm(client: &Client) -> Result<(), Failure> {
    client.call(Method::POST, "/v1/reload/confirm", None).map_err(failure)?;
    print("confirmed")
}

fn failure(error: client::Error) -> Failure {
    match error {
        client::Error::Rejected { status: StatusCode::NOT_FOUND, .. } => {
            Failure::version_mismatch("the running heddle is too old: run `heddle upgrade` first")
        }
        error => error.into(),
    }
}

fn parse_seconds(text: &str) -> Result<u64, String> {
    let timeout = text.parse::<Interval>().map_err(|error| error.to_string())?.duration();
    if timeout.is_zero() || timeout.subsec_nanos() != 0 || timeout > MAX_CONFIRM_TIMEOUT {
        return Err("expected whole seconds, from 1s to 24h".to_owned());
    }
    Ok(timeout.as_secs())
}

fn describe(reloaded: &Reloaded, is_preview: bool) -> String {
    let Reloaded { added, changed, removed, left_out, needs_restart, waiting, .. } = reloaded;
    let mut lines = Vec::from_iter(reloaded.changes.iter().flat_map(object_lines));
    let outcome = if is_preview { "would reload" } else { "reloaded" };
    lines.push(format!("{outcome}: {added} added, {changed} changed, {removed} removed"));
    lines.extend(left_out.iter().chain(waiting).map(|message| format!("note: {message}")));
    let restart_keys = needs_restart.iter();
    lines.extend(restart_keys.map(|key| format!("note: `{key}` takes effect after a restart")));
    lines.extend(reloaded.confirm_seconds.map(|seconds| {
        format!("Run `heddle confirm` within {seconds} s, or the previous configuration returns.")
    }));
    lines.join("\n")
}

fn object_lines(change: &ObjectChange) -> Vec<String> {
    let ObjectChange { action, kind, name, keys, costs } = change;
    let sign = match action {
        Action::Add => "+",
        Action::Change => "~",
        Action::Replace => "-/+",
        Action::Remove => "-",
    };
    let title = if name.is_empty() { format!("[{kind}]") } else { format!("{kind} {name}") };
    let keys = keys.iter().flat_map(|key| key_lines(*action, key));
    // A device's name or a path must not forge a line.
    let costs = costs.iter().map(|cost| format!("! {}", cost.detail.replace('\n', "\\n")));
    let details = keys.chain(costs).map(|line| format!("    {line}"));
    [format!("{sign} {title}")].into_iter().chain(details).collect()
}

fn key_lines(action: Action, KeyChange { key, old, new }: &KeyChange) -> Vec<String> {
    let [old_text, new_text] =
        [old, new].map(|value| value.as_ref().map_or_else(|| "none".to_owned(), Value::to_string));
    match (action, old, new) {
        (Action::Add, ..) => vec![format!("{key} = {new_text}")],
        (Action::Remove, ..) => vec![format!("{key} = {old_text}")],
        (_, Some(Value::Array(old)), Some(Value::Array(new)))
            if old_text.len() + new_text.len() > MAX_INLINE_WIDTH =>
        {
            entry_lines(key, old, new)
        }
        _ => vec![format!("{key}: {old_text} -> {new_text}")],
    }
}

/// The entries between the common start and the common end of two lists. The order of rules
/// matters, so an entry that has moved is printed too.
fn entry_lines(key: &str, old: &[Value], new: &[Value]) -> Vec<String> {
    let start = old.iter().zip(new).take_while(|(old, new)| old == new).count();
    let (old, new) = (&old[start..], &new[start..]);
    let end = old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count();
    let removed = old[..old.len() - end].iter().map(|entry| format!("  - {entry}"));
    let added = new[..new.len() - end].iter().map(|entry| format!("  + {entry}"));
    let heading = format!("{key}, from entry {}:", start + 1);
    [heading].into_iter().chain(removed).chain(added).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_lists_objects_keys_costs_counts_and_notes() {
        let rules = |middle: &str| json!(["allow tcp from web port 5432", middle, "allow icmp"]);
        let reloaded = json!({
            "added": 1, "changed": 2, "removed": 0, "left_out": [], "needs_restart": ["host.memory"],
            "confirm_seconds": 60,
            "changes": [
                { "action": "change", "kind": "host", "name": "", "costs": [],
                  "keys": [{ "key": "memory", "old": "1GiB", "new": "2GiB" }] },
                { "action": "add", "kind": "network", "name": "n", "costs": [],
                  "keys": [{ "key": "mtu", "old": null, "new": 9000 }] },
                { "action": "change", "kind": "port", "name": "db",
                  "keys": [{ "key": "acl", "old": rules("allow udp"), "new": rules("deny udp") }],
                  "costs": [{ "kind": "traffic_affected", "detail": "a\nb" }] },
            ],
        });
        let expected = r#"~ [host]
    memory: "1GiB" -> "2GiB"
+ network n
    mtu = 9000
~ port db
    acl, from entry 2:
      - "allow udp"
      + "deny udp"
    ! a\nb
reloaded: 1 added, 2 changed, 0 removed
note: `host.memory` takes effect after a restart
Run `heddle confirm` within 60 s, or the previous configuration returns."#;
        assert_eq!(describe(&serde_json::from_value(reloaded).unwrap(), false), expected);
    }

    #[test]
    fn the_time_for_a_confirmation_is_whole_seconds_up_to_a_day() {
        assert_eq!(["1s", "2min", "24h"].map(parse_seconds), [Ok(1), Ok(120), Ok(86_400)]);
        for text in ["0s", "1500ms", "25h", "60", ""] {
            assert!(parse_seconds(text).is_err(), "{text}");
        }
    }
}
