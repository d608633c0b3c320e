//! `heddle status`: this host on one screen.

use api::show::Align::{Left, Right};
use api::show::{Align, Table, cluster, wrap};
use api::status::{CardStatus, ContainerStatus, Status};
use client::Client;

use super::{Failure, print, print_json};

/// The rows of each section. A last one says how many more there are.
const MAX_ROWS: usize = 6;

pub(super) fn run(client: &Client, json: bool) -> Result<(), Failure> {
    let body = client.fetch("/v1/status")?;
    let mut status: Status = serde_json::from_value(body).map_err(Failure::version_mismatch)?;
    let node = super::doctor::fetch_node(client)?;
    status.engines.splice(..0, node.describe_engine());
    let mut checks = super::doctor::problems_without_probes(client)?;
    // The daemon has made some of them too.
    checks.retain(|check| !status.problems.contains(check));
    status.problems.extend(checks);
    status.problems.sort_by_key(|check| check.status != doctor::Status::Failed);
    if json {
        return print_json(&status);
    }
    let sections = [
        host(&status),
        networks(&status),
        peers(&status),
        ports(&status),
        services(&status),
        holders(&status),
        problems(&status),
    ];
    print(Vec::from_iter(sections.into_iter().filter(|text| !text.is_empty())).join("\n"))
}

fn host(status: &Status) -> String {
    let Status { host, version, .. } = status;
    let uptime = match status.uptime_seconds {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    };
    let underlay = status.underlay.as_ref().map(|text| format!(", {text}")).unwrap_or_default();
    let engines =
        if status.engines.is_empty() { "none".to_owned() } else { status.engines.join("; ") };
    let drained = if status.drained { "; drained" } else { "" };
    format!(
        "Host     {host}{underlay}; heddle {version}, up {uptime}{drained}\nCluster  {}\nEngines  {engines}\n",
        membership(&status.cluster)
    )
}

fn membership(cluster::View { host, members, .. }: &cluster::View) -> String {
    let Some(own) = members.iter().find(|member| Some(member.host) == *host) else {
        return "none".to_owned();
    };
    let alive = members.iter().filter(|member| member.state == ::cluster::Liveness::Alive).count();
    let role = match (own.leads, own.decides) {
        (true, _) => "the leader",
        (false, true) => "a manager",
        (false, false) => "a worker",
    };
    format!("{alive} of {} hosts alive; this one is {role}", members.len())
}

fn networks(status: &Status) -> String {
    let columns = [("network", Left), ("driver", Left), ("subnets", Left), ("ports", Right)];
    let rows = status.networks.iter().map(|network| {
        let flags = [
            (true, &*network.driver),
            (network.encrypted, "encrypted"),
            (network.internal, "internal"),
        ];
        let flags = flags.into_iter().filter_map(|(is_set, word)| is_set.then_some(word));
        let subnets = network.subnets.iter().map(|subnet| &subnet.prefix);
        [
            network.name.clone(),
            Vec::from_iter(flags).join(", "),
            list(subnets),
            network.endpoints.to_string(),
        ]
    });
    section(columns, rows, "networks")
}

fn peers(status: &Status) -> String {
    let columns = ["peer", "state", "address", "subnets"].map(|heading| (heading, Left));
    let rows = status.sites.iter().map(|row| {
        [row.name.clone(), row.state.text().to_owned(), list(row.address), list(&row.subnets)]
    });
    section(columns, rows, "peers")
}

/// Each kind has its own limit of rows, so that many containers do not hide the other ports.
fn ports(status: &Status) -> String {
    let columns = ["port", "kind", "network", "address", "published", "rules"];
    let cards = status.cards.iter().map(|CardStatus { name, network, device }| {
        [name.as_str(), &format!("device {device}"), network, "-", "-", "-"].map(str::to_owned)
    });
    let of_kind = |kind| {
        let rows = status.containers.iter().filter(move |row| kind_of(row) == kind);
        rows.map(port_row).collect()
    };
    let kinds = [cards.collect(), of_kind("host"), of_kind("container"), of_kind("guest")];
    grouped_section(columns.map(|heading| (heading, Left)), kinds, "ports")
}

const fn kind_of(row: &ContainerStatus) -> &'static str {
    match (row.is_host, row.is_guest) {
        (true, _) => "host",
        (false, true) => "guest",
        (false, false) => "container",
    }
}

fn port_row(row: &ContainerStatus) -> [String; 6] {
    let audit = if row.is_audit { ", audit" } else { "" };
    [
        row.port.as_ref().unwrap_or(&row.name).clone(),
        kind_of(row).to_owned(),
        row.network.clone(),
        list(row.address),
        list(&row.published),
        list(row.rules.map(|count| format!("{count}{audit}"))),
    ]
}

fn services(status: &Status) -> String {
    let columns =
        ["service", "network", "address", "published", "backends"].map(|heading| (heading, Left));
    let rows = status.services.iter().map(|row| {
        let backends = format!("{} of {} up", row.ready, row.backends);
        let role =
            row.holds_vips.map_or("", |holds| if holds { " (active)" } else { " (standby)" });
        let address = list(row.address) + role;
        [row.name.clone(), row.network.clone(), address, list(&row.published), backends]
    });
    section(columns, rows, "services")
}

fn holders(status: &Status) -> String {
    let columns = ["address", "holder", "services"].map(|heading| (heading, Left));
    // No other command lists the holders, so all rows are shown.
    let mut table = Table::new(&columns, "");
    let rows = Vec::from_iter(status.floating.iter().chain(&status.failover));
    for row in &rows {
        table.row([row.address.to_string(), list(&row.holder), list(&row.services)]);
    }
    if rows.is_empty() { String::new() } else { table.to_string() }
}

fn problems(status: &Status) -> String {
    if status.problems.is_empty() {
        return "Nothing needs attention.".to_owned();
    }
    let mut text = "Needs attention:\n".to_owned();
    for check in status.problems.iter().take(MAX_ROWS) {
        text += &wrap(&format!("- {}: {}. Fix: {}", check.label(), check.detail, list(&check.fix)));
    }
    if status.problems.len() > MAX_ROWS {
        text += &format!("and {} more: heddle status --json", status.problems.len() - MAX_ROWS);
    }
    text
}

fn section<const N: usize>(
    columns: [(&'static str, Align); N],
    rows: impl Iterator<Item = [String; N]>,
    topic: &str,
) -> String {
    grouped_section(columns, [rows.collect()], topic)
}

/// One table with the first rows of each group.
fn grouped_section<const N: usize>(
    columns: [(&'static str, Align); N],
    groups: impl IntoIterator<Item = Vec<[String; N]>>,
    topic: &str,
) -> String {
    let mut table = Table::new(&columns, "");
    let (mut total, mut omitted) = (0, 0);
    for rows in groups {
        let shown = if rows.len() <= MAX_ROWS + 1 { rows.len() } else { MAX_ROWS };
        total += rows.len();
        omitted += rows.len() - shown;
        for row in rows.into_iter().take(shown) {
            table.row(row);
        }
    }
    match (total, omitted) {
        (0, _) => String::new(),
        (_, 0) => table.to_string(),
        _ => format!("{table}and {omitted} more: heddle show {topic}\n"),
    }
}

fn list(items: impl IntoIterator<Item: ToString>) -> String {
    match &Vec::from_iter(items.into_iter().map(|item| item.to_string()))[..] {
        [] => "-".to_owned(),
        [first, second, _, _, ..] => format!("{first} {second} …"),
        items => items.join(" "),
    }
}
