//! `heddle run`: starts the daemon, its API and its Docker driver, and runs the event loop.

mod api_server;
pub(crate) mod cni;
mod docker;
mod event_loop;
mod pacing;
mod spoofing;

use std::path::Path;
use std::{panic, thread};

use base::privileges;
use base::unix_socket::SocketError;
use daemon::Daemon;
use daemon::hot_restart::{self, OldProcess, TakenOver};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use switch::{Switch, SwitchError};
use thiserror::Error;
use tokio::task::LocalSet;

use crate::failure::Failure;
use api_server::ApiServer;
use cni::CniConfig;
use docker::DockerTasks;
use event_loop::{EventLoop, Signals};

/// The reason that the daemon failed to start or stopped.
#[derive(Debug, Error)]
pub enum RunError {
    /// The configuration or the stored state cannot be applied.
    #[error(transparent)]
    Daemon(#[from] daemon::Error),
    /// The API socket cannot be opened.
    #[error(transparent)]
    Api(#[from] SocketError),
    /// The Docker driver cannot start.
    #[error("Docker Engine: {0}")]
    Docker(Failure),
    /// A hot restart failed; the old process keeps running.
    #[error(transparent)]
    Upgrade(#[from] hot_restart::Error),
    /// The data plane failed.
    #[error(transparent)]
    Switch(#[from] SwitchError),
    /// The data plane failed on a request.
    #[error("the data plane failed: restart heddle")]
    Failed,
    /// A system call failed.
    #[error("{0}: {1}")]
    System(&'static str, std::io::Error),
}

impl From<RunError> for Failure {
    fn from(error: RunError) -> Self {
        match error {
            RunError::Daemon(daemon::Error::Config(report)) => report.into(),
            RunError::Daemon(error @ daemon::Error::Plan(_)) => Self::wrong(error.to_string()),
            other => Self::failed(other.to_string()),
        }
    }
}

/// File descriptors needed in addition to those of the ports, including some for API clients.
const BASE_OPEN_FILES: usize = 64;
/// The control thread's stack size, which equals the default for a process's main thread.
const CONTROL_STACK_BYTES: usize = 8 << 20;

/// Runs the switch with the configuration at `path` until it is stopped. `take_over` is the handoff
/// protocol version of the old process in a hot restart.
/// Fails if the daemon cannot start, or a worker thread has exited.
pub fn run(path: &Path, take_over: Option<u32>) -> Result<(), RunError> {
    let missing = privileges::missing_capabilities();
    if !missing.is_empty() {
        tracing::warn!(
            "heddle lacks {missing}, so its ports may get no devices: run it as root, or grant \
             that to the container or the service"
        );
    }
    privileges::harden_process();
    dataplane::alloc::map_large_allocations();
    // Use a separate control thread: it enters containers' namespaces, which the main thread must
    // not (see `Netns::within`). Its priority is not raised: nice values have no effect across
    // cgroups or sessions, and with a real-time policy a long plan could starve a worker.
    thread::scope(|scope| {
        let builder = thread::Builder::new().stack_size(CONTROL_STACK_BYTES);
        let control = builder.spawn_scoped(scope, || run_control_thread(path, take_over));
        let control = control.map_err(|e| RunError::System("starting the control thread", e))?;
        control.join().unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}

fn run_control_thread(path: &Path, take_over: Option<u32>) -> Result<(), RunError> {
    let mut old_process = take_over.map(OldProcess::connect).transpose()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|e| RunError::System("starting the control thread", e))?;
    let result = LocalSet::new().block_on(&runtime, serve(path, old_process.as_mut()));
    if let (Some(old_process), Err(error)) = (&mut old_process, &result) {
        old_process.refuse(error);
    }
    result
}

async fn serve(path: &Path, old_process: Option<&mut OldProcess>) -> Result<(), RunError> {
    let signals = Signals::install()?;
    let file_limit = raise_open_files();
    // Start forwarding before anything else, since containers may be waiting for connectivity.
    let is_hot_restart = old_process.is_some();
    let TakenOver { daemon, api, docker } = match old_process {
        Some(old_process) => old_process.take_over(path)?,
        None => TakenOver { daemon: Daemon::start(path)?, api: None, docker: None },
    };
    let cni = CniConfig::open(path);
    warn_of_file_limit(daemon.switch(), file_limit);
    // Podman's plugin does not use a second daemon, which has another socket.
    if daemon.host_config().api == config::HostConfig::default().api {
        plugins::cni::netavark::drop_in::update(daemon.firewall());
    }
    let api = ApiServer::start(daemon, api)?;
    let docker = match DockerTasks::open(api.daemon.borrow().host_config(), docker) {
        // The old process has exited, so failing here would stop all forwarding.
        Err(error) if is_hot_restart => {
            tracing::error!(%error, "the Docker network driver could not start");
            DockerTasks::default()
        }
        docker => docker?,
    };
    EventLoop::start(api, docker, cni, signals)?.run().await
}

/// Raises the soft limit on open files to the hard limit, since every port needs descriptors; the
/// low default only protects programs that use select(2). Returns the new limit; `None` is
/// unlimited.
fn raise_open_files() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum,
        Err(_) => current,
    }
}

/// Warns if the limit is too low for the worst case, in which every port uses AF_XDP in its own
/// container: two sockets per worker, the XDP program's two maps and lock, and DNS's four
/// descriptors with their copies in the store.
fn warn_of_file_limit(switch: &Switch, limit: Option<u64>) {
    let ports = switch.ports.iter().count();
    let needed = BASE_OPEN_FILES + ports * (11 + 2 * switch.plane.workers().len());
    if let Some(limit) = limit.filter(|&limit| u64::try_from(needed).is_ok_and(|n| n > limit)) {
        tracing::warn!(limit, needed, ports, "the open file limit (RLIMIT_NOFILE) may be too low");
    }
}
