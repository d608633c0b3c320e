//! Measures changes on a [server](crate::lab::server) against an empty host, and reordering on its
//! card against the kernel's.

use std::thread;
use std::time::{Duration, Instant};

use super::Results;
use super::rig::{Rig, percentile};
use crate::lab::Result;
use crate::lab::overlay::{DEVICE, Encryption, HostKind, Kind, Plan, Topology, WEB};
use crate::lab::server::{self, CONNTRACK_ENTRIES, CONTAINERS, ROUTES, WORKERS_TOML};
use crate::lab::underlay::Underlay;

const ROUNDS: usize = 15;
const RATIO_TARGET: f64 = 1.5;
/// The time between two changes, about that of an engine's own work for a container.
const PAUSE: Duration = Duration::from_millis(250);
/// The changes of one round, in order, each with its target.
const CHANGES: [(&str, Option<f64>); 5] = [
    ("container starts", Some(RATIO_TARGET)),
    ("container is removed", Some(RATIO_TARGET)),
    ("container takes that address at once", Some(RATIO_TARGET)),
    ("network is created", None),
    ("network is removed", None),
];

pub(super) fn measure(rig: &Rig<'_>, results: &mut Results<'_, '_>) -> Result<()> {
    measure_reordering(rig, results)?;
    // The empty host is first, because all namespaces share the buckets of the conntrack table.
    let on_empty = time_changes(rig, &start_host(rig, "empty", 1, WORKERS_TOML, None)?)?;
    let hosts = start_host(rig, "server", CONTAINERS, WORKERS_TOML, None)?;
    fill_tables(&hosts)?;
    let on_server = time_changes(rig, &hosts)?;
    for (((change, target), empty), server) in CHANGES.into_iter().zip(on_empty).zip(on_server) {
        results.add_time(change, server, None);
        results.add(
            change,
            ("ratio to an empty host", "×"),
            server.div_duration_f64(empty),
            target,
        );
    }
    Ok(())
}

/// One round reorders only a few segments, so the counts of several are added.
fn measure_reordering(rig: &Rig<'_>, results: &mut Results<'_, '_>) -> Result<()> {
    let mut subjects = [("kernel", HostKind::Kernel, 0, 0), ("heddle", HostKind::Heddle, 0, 0)];
    for _ in 0..if results.is_quick { 1 } else { ROUNDS } {
        for (_, host, reordered, segments) in &mut subjects {
            let queues = server::measure_queue_use(&rig.lab, rig.heddle, *host)?;
            *reordered += queues.reordered;
            *segments += queues.segments;
        }
    }
    for (name, _, reordered, segments) in subjects {
        let share = 100.0 * reordered as f64 / segments.max(1) as f64;
        results.add(&format!("32 queues, {name}"), ("reordered", "%"), share, None);
    }
    Ok(())
}

/// Starts a host with this many containers, and a peer with one. `settings` are lines of `[host]`.
pub(super) fn start_host(
    rig: &Rig<'_>,
    name: &str,
    containers: usize,
    settings: &str,
    encryption: Option<Encryption>,
) -> Result<Topology> {
    let plan = Plan::new(&format!("{name}-"), Underlay::default());
    let mut plan = plan.host(HostKind::Heddle, containers).host(HostKind::Heddle, 1);
    plan.kind = Kind::plugin_default(encryption.is_some());
    plan.encryption = encryption;
    plan.settings.host = settings.to_owned();
    let hosts = Topology::start(&rig.lab, rig.heddle, plan)?;
    // New containers all solicit routers at the same moments, and each solicitation is flooded.
    // Older ones do that once an hour.
    let solicitations = format!("ipv6/conf/{DEVICE}/router_solicitations");
    (0..containers)
        .try_for_each(|member| hosts.container(member).set_sysctl(&solicitations, "0"))?;
    Ok(hosts)
}

pub(super) fn fill_tables(hosts: &Topology) -> Result<()> {
    server::add_foreign_routes(hosts.host(0), ROUTES)?;
    server::add_foreign_connections(hosts.host(0), CONNTRACK_ENTRIES)
}

/// The median time of each of [`CHANGES`], including that of the command line.
fn time_changes(rig: &Rig<'_>, hosts: &Topology) -> Result<Vec<Duration>> {
    let container = rig.lab.container(&format!("{}new", hosts.plan().name))?;
    let time_after = |pause, command: &str| {
        thread::sleep(pause);
        let started = Instant::now();
        rig.run_cli(hosts.api(0), command).map(|_| started.elapsed())
    };
    let mut rounds = Vec::new();
    for number in 0..ROUNDS {
        // Two addresses alternate, so that only the third change takes one that was just freed.
        let create = format!(
            "endpoint create new --network {} --kind veth --netns {} --address {}",
            WEB.name,
            container.netns_name(),
            hosts.plan().addresses(CONTAINERS + 1 + number % 2)[0],
        );
        rounds.push([
            time_after(PAUSE, &create)?,
            time_after(PAUSE, "endpoint rm new")?,
            time_after(Duration::ZERO, &create)?,
            time_after(
                PAUSE,
                &format!("network create new --driver bridge --subnet 10.67.{number}.0/24"),
            )?,
            time_after(PAUSE, "network rm new")?,
        ]);
        rig.run_cli(hosts.api(0), "endpoint rm new")?;
    }
    let median = |change: usize| percentile(50, ROUNDS, &mut |round| Ok(rounds[round][change]));
    (0..CHANGES.len()).map(median).collect()
}
