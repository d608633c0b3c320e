//! `heddle status`: this host on one screen.

use api::show::Align::{Left, Right};
use api::show::{Align, Table, cluster, wrap};
use api::status::{ContainerStatus, Status};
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
        sites(&status),
        cards(&status),
        endpoints(&status, "host port", |row| row.is_host),
        endpoints(&status, "container", is_container),
        endpoints(&status, "guest", |row| row.is_guest),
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
    let columns = [("network", Left), ("driver", Left), ("subnets", Left), ("containers", Right)];
    let rows = status.networks.iter().map(|network| {
        let flags = [
            (true, &*network.driver),
            (network.encrypted, "encrypted"),
            (network.internal, "internal"),
        ];
        let flags = flags.into_iter().filter_map(|(is_set, word)| is_set.then_some(word));
        let subnets = network.subnets.iter().map(|subnet| &subnet.prefix);
        let containers =
            status.containers.iter().filter(|row| row.network == network.name && is_container(row));
        [
            network.name.clone(),
            Vec::from_iter(flags).join(", "),
            list(subnets),
            containers.count().to_string(),
        ]
    });
    section(columns, rows, "networks")
}

fn sites(status: &Status) -> String {
    let columns = ["site", "state", "address", "subnets"].map(|heading| (heading, Left));
    let rows = status.sites.iter().map(|row| {
        [row.name.clone(), row.state.text().to_owned(), list(row.address), list(&row.subnets)]
    });
    section(columns, rows, "peers")
}

fn cards(status: &Status) -> String {
    let columns = ["card", "network", "device"].map(|heading| (heading, Left));
    let rows = status.cards.iter();
    section(
        columns,
        rows.map(|row| [&row.name, &row.network, &row.device].map(String::clone)),
        "ports",
    )
}

const fn is_container(row: &&ContainerStatus) -> bool {
    !row.is_guest && !row.is_host
}

fn endpoints(
    status: &Status,
    kind: &'static str,
    is_of_kind: fn(&&ContainerStatus) -> bool,
) -> String {
    let columns = [kind, "network", "address", "published", "rules"].map(|heading| (heading, Left));
    let rows = Vec::from_iter(status.containers.iter().filter(is_of_kind)).into_iter().map(|row| {
        let audit = if row.is_audit { ", audit" } else { "" };
        let rules = row.rules.map(|count| format!("{count}{audit}"));
        [
            row.name.clone(),
            row.network.clone(),
            list(row.address),
            list(&row.published),
            list(rules),
        ]
    });
    section(columns, rows, "ports")
}

fn services(status: &Status) -> String {
    let columns =
        ["service", "network", "address", "published", "backends"].map(|heading| (heading, Left));
    let rows = status.services.iter().map(|row| {
        let backends = format!("{} of {} ready", row.ready, row.backends);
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
    for doctor::Check { check, subject, detail, fix, .. } in status.problems.iter().take(MAX_ROWS) {
        text += &wrap(&format!("- {check} {subject}: {detail}. Fix: {}", list(fix)));
    }
    if status.problems.len() > MAX_ROWS {
        text += &format!("and {} more: heddle status --json", status.problems.len() - MAX_ROWS);
    }
    text
}

fn section<const N: usize>(
    columns: [(&'static str, Align); N],
    rows: impl ExactSizeIterator<Item = [String; N]>,
    topic: &str,
) -> String {
    let count = rows.len();
    let mut table = Table::new(&columns, "");
    let shown = if count == MAX_ROWS + 1 { count } else { MAX_ROWS };
    for row in rows.take(shown) {
        table.row(row);
    }
    match count {
        0 => String::new(),
        _ if count <= shown => table.to_string(),
        _ => format!("{table}and {} more: heddle show {topic}\n", count - MAX_ROWS),
    }
}

fn list(items: impl IntoIterator<Item: ToString>) -> String {
    match &Vec::from_iter(items.into_iter().map(|item| item.to_string()))[..] {
        [] => "-".to_owned(),
        [first, second, _, _, ..] => format!("{first} {second} …"),
        items => items.join(" "),
    }
}
