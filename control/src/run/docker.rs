//! Starts the daemon's built-in Docker Engine driver, and its watchers of swarms, of CNI chains and
//! of Podman's networks, on the control thread.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use base::unix_socket::Socket;
use config::HostConfig;
use plugins::cni::netavark;
use plugins::docker::{NodeSetup, Plugin, Scope, Watcher};
use tokio::task::JoinSet;

use super::RunError;

/// Subdirectory of the state directory that records which services belong to a swarm.
const SWARM_SERVICES_DIR: &str = "services";
const SWARM_PLUGIN_DIR: &str = "swarm";

/// The Docker Engine driver and the swarm watcher, if configured. Dropping this stops them.
#[derive(Default)]
pub(super) struct DockerTasks {
    /// The plugin socket. The driver listens on a duplicate descriptor, so stopping the driver does
    /// not unlink the socket file.
    pub(super) plugin_socket: Option<Socket>,
    tasks: JoinSet<()>,
}

impl DockerTasks {
    /// Starts the tasks. The old process's socket is reused if it is at the configured path.
    pub(super) fn open(
        host: &HostConfig,
        inherited: Option<(PathBuf, OwnedFd)>,
    ) -> Result<Self, RunError> {
        let docker_error = |error: plugins::Error| RunError::Docker(error.into());
        let mut docker = Self::default();
        docker.tasks.spawn_local(netavark::watch_removals(host.api.clone()));
        docker.tasks.spawn_local(plugins::cni::follow_chained_plugins(host.api.clone()));
        let old_socket =
            inherited.map(|(path, socket)| Socket::taken_over(&path, socket)).transpose()?;
        if let Some(path) = &host.docker {
            let socket = old_socket.filter(|socket| socket.is_at(path));
            let socket = socket.map_or_else(|| Socket::open(path), Ok)?;
            let copy_error = |error| RunError::System("duplicating the Docker socket", error);
            let driver_socket =
                Socket::taken_over(Path::new(""), socket.copy().map_err(copy_error)?)?;
            let plugin = Plugin::open(&host.api, driver_socket, &host.state, Scope::Local);
            let plugin = plugin.map_err(docker_error)?.in_daemon();
            docker.tasks.spawn_local(plugin.with_engine(host.swarm.as_deref()).serve());
            docker.plugin_socket = Some(socket);
        }
        if let Some(engine) = &host.swarm {
            let state_dir = host.state.join(SWARM_PLUGIN_DIR);
            let watcher = Watcher::open(engine, &host.api, &host.state.join(SWARM_SERVICES_DIR));
            // This creates the directory, without which Docker panics at a plugin that mounts it.
            let watcher = watcher.and_then(|watcher| watcher.with_plugin_state(&state_dir));
            docker.tasks.spawn_local(watcher.map_err(docker_error)?.watch());
            if host.swarm_setup {
                docker.tasks.spawn_local(NodeSetup::new(engine, &host.api, &state_dir).run());
            }
        }
        Ok(docker)
    }
}
