//! The host as a node of a cluster and of Docker: the input of those checks, and their order.

use std::io;
use std::path::PathBuf;

use cluster::Health;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Check, disk, docker, membership};

/// The host as a node of a cluster and of Docker. The body of `GET /v1/cluster/health`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Node {
    /// The state directory.
    pub state: PathBuf,
    /// The socket of heddle's local Docker driver, if it has one.
    pub docker: Option<PathBuf>,
    /// The socket of the Docker Engine whose swarm heddle serves, if it does.
    pub swarm: Option<PathBuf>,
    /// Whether heddle installs its plug-in in that engine, and forms its cluster from the swarm.
    pub swarm_setup: bool,
    /// The state of the host's membership; null without a daemon.
    pub cluster: Option<Health>,
}

impl Node {
    /// The node of a running daemon, or without `cluster` that of a configuration file.
    pub fn new(host: &config::Host, cluster: Option<Health>) -> Self {
        let config::Host { state, docker, swarm, swarm_setup, .. } = host.clone();
        Self { state, docker, swarm, swarm_setup, cluster }
    }

    /// Runs the checks; without a daemon, only that of the disk. Fails if the async runtime cannot start.
    pub fn check(&self) -> io::Result<Vec<Check>> {
        let mut checks = vec![disk::check(&self.state)];
        if let Some(health) = &self.cluster {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            checks.extend(runtime.block_on(docker::check(self, health)));
            checks.extend(membership::check(health));
        }
        Ok(checks)
    }
}
