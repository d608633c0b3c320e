//! Checks free disk space, and runs the Docker and cluster membership checks.

use std::io;
use std::path::{Path, PathBuf};

use cluster::Health;
use rustix::fs::statvfs;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Check, docker, membership, traefik};

/// The free space below which the check fails, because the state store cannot grow. Below
/// `LOW_THRESHOLD_MIB` it only warns.
const FULL_THRESHOLD_MIB: u64 = 1;
const LOW_THRESHOLD_MIB: u64 = 64;

/// The input of the disk, Docker and cluster membership checks. `GET /v1/cluster/health` returns
/// it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Node {
    /// The state directory.
    pub state: PathBuf,
    /// The socket of heddle's local Docker driver, if it has one.
    pub docker: Option<PathBuf>,
    /// The socket of the Docker Engine whose swarm heddle serves, if it does.
    pub swarm: Option<PathBuf>,
    /// Whether heddle installs its plugin in that engine, and forms its cluster from the swarm.
    pub swarm_setup: bool,
    /// The state of the host's membership; null without a daemon.
    pub cluster: Option<Health>,
}

impl Node {
    /// Builds the input from the `[host]` settings. `cluster` is the running daemon's cluster
    /// health, or `None` if no daemon runs.
    pub fn of_host(host: &config::HostConfig, cluster: Option<Health>) -> Self {
        let config::HostConfig { state, docker, swarm, swarm_setup, .. } = host.clone();
        Self { state, docker, swarm, swarm_setup, cluster }
    }

    /// Runs the checks. Without a daemon, only disk space is checked. Fails if the async runtime
    /// cannot start.
    pub fn check(&self) -> io::Result<Vec<Check>> {
        self.check_during(&docker::PluginSetup::Done)
    }

    /// The version of the Docker Engine that heddle serves and its role in a swarm, if it responds.
    pub fn describe_engine(&self) -> Option<String> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        runtime.block_on(docker::describe(self.swarm.as_ref()?))
    }

    /// Like [`Node::check`], for a daemon that may still be installing Docker's plugin.
    pub fn check_during(&self, plugin: &docker::PluginSetup) -> io::Result<Vec<Check>> {
        let mut checks = vec![check_disk(&self.state)];
        if let Some(health) = &self.cluster {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let (of_engine, of_containers) = runtime.block_on(async {
                tokio::join!(
                    docker::check(self, health, plugin),
                    traefik::check(self.swarm.as_deref())
                )
            });
            checks.extend(of_engine.into_iter().chain(of_containers));
            checks.extend(membership::check(health));
        }
        Ok(checks)
    }
}

fn check_disk(state: &Path) -> Check {
    let check = Check::new("disk", state.display());
    // Before the first start, the directory does not exist.
    let Some(disk) = state.ancestors().find_map(|path| statvfs(path).ok()) else {
        return check.skip("cannot read the file system's usage");
    };
    let free_mib = disk.f_bavail.saturating_mul(disk.f_frsize) >> 20;
    let fix = "free space on that file system";
    if free_mib < FULL_THRESHOLD_MIB {
        check.fail("the disk is full, so changes are refused and a manager cannot vote", fix)
    } else if disk.f_files > 0 && disk.f_favail == 0 {
        check.fail("the disk is full: it has no free inodes", fix)
    } else if free_mib < LOW_THRESHOLD_MIB {
        check.warn(format!("only {free_mib} MiB are free"), fix)
    } else {
        check.ok(format!("at least {LOW_THRESHOLD_MIB} MiB are free"))
    }
}
