//! Repairs what a race in Docker Engine 28 leaves, with any network driver.
//!
//! An engine removes a network with its last local task. A replacement that needs the network then
//! fails to start, so the engine kills its process, creates the network, and starts it again. If
//! the first process's exit event is late, the engine applies it to the second (moby issue 46212),
//! and releases the container's networks. The second start event then marks the container as
//! running, while its task may have failed with status 137.

use tests::prelude::*;

use super::engine_api::{self as engine, fetch};
use super::swarm::Swarm;

/// What the engine logs, with the container's ID, for an exit event of a process that runs.
const STALE_EXIT: &str = "task must be stopped before deletion";

/// The error of an affected task.
pub(super) const TASK_ERROR: &str = "task: non-zero exit (137)";

/// Removes the affected containers, so that the swarm replaces them.
pub(super) fn repair(swarm: &Swarm) -> Result<(), String> {
    for (host, machine) in swarm.hosts.iter().enumerate() {
        let log = fs::read_to_string(machine.path_via_proc("/var/log/dockerd")).unwrap();
        let ids = log.lines().filter(|line| line.contains(STALE_EXIT)).filter_map(|line| {
            line.split_whitespace().find_map(|field| field.strip_prefix("container="))
        });
        for id in ids {
            let running: Vec<engine::ContainerSummary> = fetch(machine, "/containers/json")?;
            if running.iter().any(|container| container.id == id) {
                println!("figure: Docker has applied a stale exit event to a running container");
                swarm.run(host, &format!("docker rm --force {id}"))?;
            }
        }
    }
    Ok(())
}
