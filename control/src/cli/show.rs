//! `heddle show`: fetches a topic from the API and prints it once or, with `--watch`, repeatedly.

use std::io::IsTerminal;
use std::time::Instant;

use api::show::{Shown, Table, Topic};
use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use client::Client;
use config::units::Interval;
use dataplane::columns::{LAYOUT, escape_controls};
use ratatui::crossterm::terminal;
use serde_json::Value;

use super::output::print_raw;
use super::{Failure, print, print_json};

#[derive(Debug, Args)]
pub(super) struct Show {
    /// The topic to show. Without one, the topics are listed.
    #[arg(value_parser = topic_parser())]
    topic: Option<Topic>,
    /// Show all columns, and heddle's internal ports and networks.
    #[arg(short, long)]
    all: bool,
    /// Print the API response, whose keys are stable; with --watch, one line per refresh.
    #[arg(long)]
    json: bool,
    /// Refresh until Ctrl-C and show a rate next to each counter. The interval is 1s unless given,
    /// as in --watch=5s.
    #[arg(long, value_name = "INTERVAL", num_args = 0..=1, require_equals = true, default_missing_value = "1s")]
    watch: Option<Interval>,
    /// Maximum number of rows for `fdb`, `neighbors`, `groups`, `rules`, `connections` or `dns`.
    /// Default: 10000.
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
}

const TOPIC_HELP: [(Topic, &str); Topic::ALL.len()] = [
    (Topic::Ports, "Ports: device, addresses, state, packets and drops"),
    (Topic::Networks, "Networks: subnets, gateways and origin"),
    (Topic::Fdb, "The forwarding database: configured and learned MAC addresses, and their ports"),
    (Topic::Neighbors, "IP-to-MAC bindings in overlay networks, local and on peers"),
    (Topic::Groups, "Multicast group memberships by port"),
    (Topic::Rules, "Access rules and their hit counts"),
    (Topic::Peers, "Other hosts: addresses, networks, MTU, packets and drops"),
    (Topic::Sas, "Security associations (SAs) with peers, and their counters"),
    (
        Topic::Keys,
        "This host's certificate fingerprint and the state of key negotiation with each peer",
    ),
    (Topic::Cluster, "The cluster's hosts, their roles and their liveness"),
    (Topic::Services, "Services: virtual IP addresses, ports and backends"),
    (Topic::Connections, "Tracked connections (conntrack)"),
    (Topic::Duplicates, "MAC addresses seen on more than one port, and the action taken"),
    (Topic::Dns, "DNS names of all networks, and query counters"),
    (Topic::Flows, "Flows that the kernel forwards without the workers"),
    (Topic::Drops, "Dropped frames by reason and port"),
    (Topic::Counters, "All counters"),
    (Topic::Workers, "Load of the worker threads"),
];

fn topic_parser() -> impl TypedValueParser<Value = Topic> {
    let values = TOPIC_HELP.map(|(topic, help)| PossibleValue::new(topic.name()).help(help));
    PossibleValuesParser::new(values).try_map(|name| Topic::named(&name).ok_or("unknown topic"))
}

const ANSI_CURSOR_HOME: &str = "\x1b[H";
/// ANSI escapes that erase to the end of the line and to the end of the screen.
const ANSI_ERASE: (&str, &str) = ("\x1b[K", "\x1b[J");
const MIN_WATCH_INTERVAL: Interval = Interval::from_millis(100);

pub(super) fn run(client: &Client, arguments: &Show) -> Result<(), Failure> {
    let Some(topic) = arguments.topic else {
        let lines = TOPIC_HELP.map(|(topic, help)| format!("  {:13}{help}\n", topic.name()));
        return print(format!(
            "Usage: heddle show TOPIC [--all] [--json] [--watch]\n\n{}",
            lines.concat()
        ));
    };
    let limit = arguments.limit.map(|limit| format!("limit={limit}"));
    let names_param = (!arguments.json).then(|| "names=user".to_owned());
    let query = Vec::from_iter(limit.into_iter().chain(names_param)).join("&");
    let path = format!("/v1/{}?{query}", topic.name());
    match (arguments.watch, arguments.json) {
        (None, true) => print_json(&client.fetch(&path)?),
        (None, false) => print(to_text(&render(topic, client.fetch(&path)?)?, arguments.all)),
        (Some(interval), json) if interval < MIN_WATCH_INTERVAL => {
            let flag = if json { "--json --watch" } else { "--watch" };
            Err(Failure::wrong(format!(
                "{flag}={interval}: expected at least {MIN_WATCH_INTERVAL}"
            )))
        }
        (Some(interval), true) => loop {
            print(client.fetch(&path)?)?;
            std::thread::sleep(interval.duration());
        },
        (Some(interval), false) => watch(client, topic, &path, interval, arguments.all),
    }
}

/// Refreshes a topic: in place on a terminal, and otherwise by appending.
fn watch(
    client: &Client,
    topic: Topic,
    path: &str,
    interval: Interval,
    all: bool,
) -> Result<(), Failure> {
    let is_terminal = std::io::stdout().is_terminal();
    let mut last_sample: Option<(Instant, Table)> = None;
    loop {
        let now = Instant::now();
        let output = render(topic, client.fetch(path)?)?;
        let text = match output {
            Shown::Text(text) => text,
            Shown::Counts(table) => {
                let text =
                    table.with_rates(last_sample.as_ref().map(|(time, old)| (now - *time, old)));
                last_sample = Some((now, table));
                to_text(&Shown::Counts(text), all)
            }
        };
        if is_terminal {
            let title = format!("heddle show {}, every {interval}", topic.name());
            // Some terminals report a size of zero.
            let size = terminal::size().ok().filter(|(width, height)| *width > 0 && *height > 0);
            let (width, height) = size.unwrap_or((80, 24));
            print_raw(&page(&title, &escape_controls(&text, LAYOUT), width.into(), height.into()))?;
        } else {
            print(format!("{}\n", text.trim_end()))?;
        }
        std::thread::sleep(interval.duration());
    }
}

/// Renders one screen of `--watch`: the text cut to the terminal's size, with escapes that
/// overwrite the previous screen.
fn page(title: &str, text: &str, width: usize, height: usize) -> String {
    let line_count = text.lines().count();
    // Reserve a line for the title and one for the cursor.
    let available_lines = height.saturating_sub(2);
    let is_truncated = line_count > available_lines;
    let shown_lines = if is_truncated { available_lines.saturating_sub(1) } else { line_count };
    let footer = is_truncated.then(|| format!("and {} more lines", line_count - shown_lines));
    let lines = [title].into_iter().chain(text.lines().take(shown_lines)).chain(footer.as_deref());
    let truncate = |line: &str| line.chars().take(width).collect::<String>();
    let lines: Vec<String> =
        lines.map(|line| format!("{}{}", truncate(line), ANSI_ERASE.0)).collect();
    format!("{ANSI_CURSOR_HOME}{}{}", lines.join("\n"), ANSI_ERASE.1)
}

fn render(topic: Topic, body: Value) -> Result<Shown, Failure> {
    topic.shown(body).map_err(Failure::version_mismatch)
}

fn to_text(shown: &Shown, all: bool) -> String {
    match shown {
        Shown::Counts(table) if all => format!("{table:#}"),
        _ => shown.to_string(),
    }
}

pub(super) fn print_topic(
    client: &Client,
    topic: Topic,
    json: bool,
    all: bool,
) -> Result<(), Failure> {
    run(client, &Show { topic: Some(topic), all, json, watch: None, limit: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_output_is_cut_to_the_terminal_size() {
        let text = "one two\nthree\nfour\nfive\n";
        let lines_for = |(width, height)| {
            let page = page("title", text, width, height)
                .replace(ANSI_ERASE.0, "")
                .replace(ANSI_ERASE.1, "");
            let page = page.strip_prefix(ANSI_CURSOR_HOME).unwrap();
            page.lines().map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(lines_for((80, 24)), ["title", "one two", "three", "four", "five"]);
        assert_eq!(lines_for((80, 6)), ["title", "one two", "three", "four", "five"]);
        assert_eq!(lines_for((4, 5)), ["titl", "one ", "thre", "and "]);
        assert_eq!(lines_for((80, 1)), ["title", "and 4 more lines"]);
    }
}
