//! heddle against Docker's own drivers: the same Compose or stack file under a real engine, with
//! only the driver changed.

pub(super) mod firewall;
mod project;
mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::table::{Reading, Table};
use super::tcp::SocketWorkload;
use super::{Comparison, apps};
use crate::document::{Better, HEDDLE};
use crate::lab::traffic::tcp::{Connections, connections_from, replicated_connections};
use crate::lab::{Result, traffic};
use project::{Driver, Hosts, Project, Stack, has_ipvs, outside_clients};
use rows::{Load, Row};

const DOCKER: &str = "Docker's driver";
const DOCKER_WITHOUT_IPVS: &str = "Docker's driver, nftables for IPVS";
/// The kernel opens a service's connections once workers have opened 4,096. A warm-up has at least
/// twice as many, in turns of this length.
const WARM_UP_CONNECTIONS: u64 = 8192;
const WARM_UP_TURN: Duration = Duration::from_secs(3);

/// heddle's project and Docker's, each with its name in the report.
type Subjects<'a> = [(&'static str, &'a Project); 2];

pub(super) fn row_names() -> impl Iterator<Item = String> {
    rows::of_drivers().into_iter().chain(rows::of_mesh()).map(|row| row.name)
}

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    table.add_note(
        "In the swarm, nginx and Redis have three replicas behind the service's virtual IP, and \
         the other rows use one task's address unless they name the virtual IP.",
    );
    measure_on_swarm(context, table, Stack::Replicated, rows::of_drivers())
}

pub(super) fn measure_mesh(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    table.add_note(
        "A client outside the swarm sends to the published port of a service with one task.",
    );
    measure_on_swarm(context, table, Stack::Published, rows::of_mesh())
}

/// Deploys the stack even if no selected row uses it, because a swarm also slows its hosts' other
/// traffic.
fn measure_on_swarm(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    stack: Stack,
    mut rows: Vec<Row>,
) -> Result<()> {
    rows.retain(|row| context.selection.includes(&row.name));
    if rows.is_empty() {
        return Ok(());
    }
    context.show_progress("starting Docker Engines");
    let start = |driver| Hosts::start(context, driver, true);
    let Some(docker) = table.or_unavailable(DOCKER, start(Driver::Docker))? else { return Ok(()) };
    let heddle = start(Driver::Heddle)?;
    match table.or_unavailable(&format!("{DOCKER}, swarm"), docker.deploy_stack(stack))? {
        Some(()) => heddle.deploy_stack(stack)?,
        None => rows.retain(|row| !row.route.needs_swarm()),
    }
    let mut projects = BTreeMap::new();
    for route in BTreeSet::from_iter(rows.iter().map(|row| row.route)) {
        let baseline = table.or_unavailable(&format!("{DOCKER}, {route}"), docker.deploy(route))?;
        if let Some(baseline) = baseline {
            projects.insert(route, [heddle.deploy(route)?, baseline]);
        }
    }
    add_notes(table, &rows);
    table.measure_rows(&rows, |table, row| {
        let Some([own, baseline]) = projects.get(&row.route) else { return Ok(()) };
        let name = if uses_stand_in(row) { DOCKER_WITHOUT_IPVS } else { DOCKER };
        measure_row(context, table, row, [(HEDDLE, own), (name, baseline)], &heddle)
    })
}

fn add_notes(table: &mut Table<'_>, rows: &[Row]) {
    table.add_note(
        "Each driver has its own swarm of two hosts, with default settings and the engine's \
         firewall. The wire is a Linux bridge with offloads. The programs run in the containers' \
         network namespaces.",
    );
    if rows.iter().any(uses_stand_in) {
        table.add_note(
            "This kernel has no IPVS. nftables DNAT and SNAT stand in for it, in Docker's own load \
             balancer namespaces.",
        );
    }
}

fn uses_stand_in(row: &Row) -> bool {
    row.route.is_balanced() && !has_ipvs()
}

fn measure_row(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    row: &Row,
    subjects: Subjects<'_>,
    heddle: &Hosts,
) -> Result<()> {
    context.show_progress(&row.name);
    match row.load {
        Load::Sockets(workload) => measure_sockets(context, table, row, subjects, workload),
        Load::ManyClients => measure_many_clients(context, table, row, subjects),
        Load::Programs(workload) => {
            let sides = apps::Sides {
                services: subjects.map(|(name, project)| (name, project.service())),
                heddle_pids: heddle.heddle_pids()?,
            };
            workload.measure(context, table, &row.name, &sides, Some(row.target))
        }
    }
}

fn warm_up(mut connect: impl FnMut(Duration) -> Result<Connections, traffic::Error>) -> Result<()> {
    let mut count = 0;
    while count < WARM_UP_CONNECTIONS {
        count += connect(WARM_UP_TURN)?.count;
    }
    Ok(())
}

fn measure_sockets(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    row: &Row,
    subjects: Subjects<'_>,
    workload: SocketWorkload,
) -> Result<()> {
    if workload == SocketWorkload::Connections && !context.options.quick {
        for (_, project) in subjects {
            let pair = project.pair();
            warm_up(|time| {
                replicated_connections(&pair, project.replicas(), time, context.cancel)
            })?;
        }
    }
    for index in context.run_order(subjects.len()) {
        let (name, project) = subjects[index];
        let reading = workload.run(&project.pair(), project.replicas(), context)?.remove(0);
        table.add(&row.name, name, reading);
    }
    table.set_target(&row.name, workload.quantity(), subjects[1].0, row.target);
    Ok(())
}

fn measure_many_clients(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    row: &Row,
    subjects: Subjects<'_>,
) -> Result<()> {
    // One sample has fewer connections than there are clients, so the next continues the sequence.
    let mut clients = subjects.map(|_| outside_clients());
    let mut connect = |index: usize, time| {
        connections_from(&subjects[index].1.pair(), &mut clients[index], time, context.cancel)
    };
    if !context.options.quick {
        for index in 0..subjects.len() {
            warm_up(|time| connect(index, time))?;
        }
    }
    let quantity = SocketWorkload::Connections.quantity();
    for index in context.run_order(subjects.len()) {
        let rate = connect(index, context.tcp_duration())?.per_second();
        table.add(&row.name, subjects[index].0, Reading::new(quantity, "/s", Better::Higher, rate));
    }
    table.set_target(&row.name, quantity, subjects[1].0, row.target);
    Ok(())
}
