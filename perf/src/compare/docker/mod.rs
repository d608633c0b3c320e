//! heddle against Docker's own drivers: the same Compose or stack file under a real engine, with
//! only the driver changed.

pub(super) mod firewall;
mod project;

use std::time::Duration;

use super::table::Table;
use super::tcp::{IPV4_WORKLOADS, SocketWorkload};
use super::{Comparison, apps};
use crate::document::HEDDLE;
use crate::lab::Result;
use crate::lab::traffic::tcp::replicated_connections;
use project::{Driver, Hosts, Route};

const DOCKER: &str = "Docker's driver";
const ROUTES: [Route; 3] = [Route::Bridge, Route::Published, Route::Overlay];
/// heddle offloads a service's new connections only after thousands of them.
const WARM_UP: Duration = Duration::from_secs(3);
/// The target for round trips and new connections. That of all other rows is 1.
const LATENCY_TARGET: f64 = 1.05;

pub(super) fn row_names() -> impl Iterator<Item = String> {
    ROUTES.into_iter().flat_map(rows_of)
}

fn rows_of(route: Route) -> impl Iterator<Item = String> {
    let sockets = IPV4_WORKLOADS.into_iter().map(SocketWorkload::name);
    let programs = apps::workloads_with_offloads().map(|workload| workload.name);
    sockets.chain(programs).map(move |workload| format!("{route}: {workload}"))
}

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    let is_selected = |route: &Route| rows_of(*route).any(|row| context.selection.includes(&row));
    let routes = Vec::from_iter(ROUTES.into_iter().filter(is_selected));
    if routes.is_empty() {
        return Ok(());
    }
    context.show_progress("starting Docker Engines");
    let has_swarm = routes.contains(&Route::Overlay);
    let start = |driver| Hosts::start(context, driver, has_swarm);
    let Some(docker) = table.or_unavailable(DOCKER, start(Driver::Docker))? else { return Ok(()) };
    let heddle = start(Driver::Heddle)?;
    table.add_note(
        "Each driver has its own hosts, with default settings and the engine's firewall. The wire \
         is a Linux bridge with offloads. The programs run in the containers' network namespaces. \
         In a swarm, nginx and Redis have three replicas behind the service's virtual IP, and the \
         other rows use one task's address.",
    );
    for route in routes {
        measure_route(context, table, route, [&heddle, &docker])?;
    }
    if has_swarm && !project::has_ipvs() {
        table.add_note("This kernel has no IPVS, so Docker's virtual IP is an nftables DNAT rule in the client.");
    }
    Ok(())
}

fn measure_route(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    route: Route,
    [heddle, docker]: [&Hosts; 2],
) -> Result<()> {
    let Some(baseline) =
        table.or_unavailable(&format!("{DOCKER}, {route}"), docker.deploy(route))?
    else {
        return Ok(());
    };
    let projects = [(HEDDLE, heddle.deploy(route)?), (DOCKER, baseline)];
    for workload in IPV4_WORKLOADS {
        let row = format!("{route}: {}", workload.name());
        if !context.selection.includes(&row) {
            continue;
        }
        context.show_progress(&row);
        if workload == SocketWorkload::Connections && !context.options.quick {
            for (_, project) in &projects {
                replicated_connections(&project.pair(), &[], WARM_UP, context.cancel)?;
            }
        }
        for index in context.run_order(projects.len()) {
            let (subject, project) = &projects[index];
            let reading = workload.run(&project.pair(), &[], context)?.remove(0);
            table.add(&row, subject, reading);
        }
        let is_bulk = matches!(workload, SocketWorkload::Bulk { .. });
        table.set_target(
            &row,
            workload.quantity(),
            DOCKER,
            if is_bulk { 1.0 } else { LATENCY_TARGET },
        );
    }
    let sides = apps::Sides {
        services: projects.each_ref().map(|(subject, project)| (*subject, project.service())),
        heddle_pids: heddle.heddle_pids()?,
    };
    for workload in apps::workloads_with_offloads() {
        let row = format!("{route}: {}", workload.name);
        if context.selection.includes(&row) {
            workload.measure(context, table, &row, &sides, Some(1.0))?;
        }
    }
    Ok(())
}
