//! `heddle run`: starts the daemon and runs the control thread's event loop (signals, timers, API,
//! key negotiation, cluster events, metrics and hot restart).

mod api_server;
mod docker;
mod pacing;
mod spoofing;

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

#[doc(hidden)]
pub use crate::released::run::*;
use api::metrics::Metrics;
use base::privileges;
use base::systemd::tell_systemd;
use base::unix_socket::{Socket, SocketError};
use daemon::hot_restart::{self, OldProcess, TakenOver, UpgradeRequest};
use daemon::{Daemon, ShutdownMode};
use protocols::pmtu::{PathChange, Prober};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use switch::{Switch, SwitchError};
use thiserror::Error;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio::task::LocalSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout_at};

use crate::failure::Failure;
use api_server::ApiServer;
use docker::DockerTasks;
use pacing::Pacing;

/// The reason that the daemon failed to start or stopped.
#[derive(Debug, Error)]
pub enum RunError {
    /// The configuration or the stored state cannot be applied.
    #[error(transparent)]
    Daemon(#[from] daemon::Error),
    /// The API can't be served.
    #[error(transparent)]
    Api(#[from] SocketError),
    /// Docker Engine can't be served.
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

/// File descriptors needed regardless of the ports, including some for API clients.
const BASE_OPEN_FILES: usize = 64;
/// Interval at which containers and their devices are reconciled, unless the switch is idle.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between passes over IGMP and MLD reports, so that a burst of them causes one
/// table update.
const SNOOPING_INTERVAL: Duration = Duration::from_millis(5);
/// Interval at which expired entries are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the switch with the configuration at `path` until it is stopped. `take_over` is the handoff
/// protocol version of the old process in a hot restart.
///
/// # Errors
///
/// [`RunError`] when it can't start, or a worker is gone.
pub fn run(path: &Path, take_over: Option<u32>) -> Result<(), RunError> {
    privileges::harden_process();
    let mut before = take_over.map(OldProcess::meet).transpose()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| RunError::System("starting the control thread", error))?;
    let done = LocalSet::new().block_on(&runtime, control(path.to_owned(), before.as_mut()));
    if let (Some(before), Err(error)) = (&mut before, &done) {
        before.refuse(error);
    }
    done
}

async fn control(path: PathBuf, before: Option<&mut OldProcess>) -> Result<(), RunError> {
    let listen =
        |kind| signal(kind).map_err(|error| RunError::System("installing signal handlers", error));
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut hangup = listen(SignalKind::hangup())?;
    let most_files = raise_open_files();
    // Forwarding starts first: containers may be waiting for it.
    let takes_over = before.is_some();
    let TakenOver { daemon, api, docker } = match before {
        Some(before) => before.succeed(&path)?,
        None => TakenOver { daemon: Daemon::start(&path)?, api: None, docker: None },
    };
    warn_of_few_files(daemon.switch(), most_files);
    let mut api = ApiServer::start(daemon, api)?;
    let drivers = match DockerTasks::open(api.daemon.borrow().host(), docker) {
        // The old process has exited, so failing here would stop all forwarding.
        Err(error) if takes_over => {
            tracing::error!(%error, "the Docker network driver could not start");
            DockerTasks::default()
        }
        drivers => drivers?,
    };
    let metrics = Metrics::start(api.daemon.borrow().host().metrics);
    let mut metrics = metrics.map_err(|error| RunError::System("serving metrics", error))?;
    let (daemon, ending) = (Rc::clone(&api.daemon), api.daemon.borrow().ending());
    let (mut containers, mut second) = (interval(RECONCILE_INTERVAL), interval(EXPIRY_INTERVAL));
    containers.set_missed_tick_behavior(MissedTickBehavior::Delay);
    second.set_missed_tick_behavior(MissedTickBehavior::Delay);
    tell_systemd(&[NotifyState::Ready]);
    tracing::info!("ready");
    let agreements = daemon.borrow_mut().agreements();
    let mut agreements = agreements.ok_or(RunError::Failed)?;
    let mut news = daemon.borrow_mut().news_of_cluster().ok_or(RunError::Failed)?;
    let (said, mut heard) = (daemon.borrow().switch().plane.news(), Instant::now());
    let examined = daemon.borrow().switch().findings();
    let greetings = daemon.borrow().switch().plane.greetings();
    let mut pacing = Pacing::start(daemon.borrow().switch());
    let end = loop {
        let is_idle = pacing.is_idle(daemon.borrow().switch());
        // An underlay change replaces the prober; the next iteration picks that up.
        let prober = daemon.borrow().switch().prober().cloned();
        let due = daemon.borrow().next_greeting();
        tokio::select! {
            end = ending.wished() => break end,
            _ = terminate.recv() => break ShutdownMode::Leave,
            _ = interrupt.recv() => break ShutdownMode::Leave,
            _ = hangup.recv() => {
                if let Err(error) = daemon::reload::reload(&mut daemon.borrow_mut()) {
                    tracing::error!("reload failed, configuration unchanged: {error}");
                }
            }
            () = pacing.changed() => pacing.note_change(),
            _ = containers.tick(), if !is_idle => daemon.borrow_mut().look_after()?,
            changed = next_path_change(prober) => daemon.borrow_mut().switch_mut().resize(changed)?,
            Some(agreed) = agreements.recv() => {
                // Batched, so that many peers cause one table update.
                let more = std::iter::from_fn(|| agreements.try_recv().ok());
                let batches = std::iter::once(agreed).chain(more).collect();
                daemon.borrow_mut().agree(batches)?;
            }
            Some(first) = news.recv() => {
                let more = std::iter::from_fn(|| news.try_recv().ok());
                daemon.borrow_mut().follow_cluster(std::iter::once(first).chain(more));
            }
            Some(wish) = metrics.wish() => metrics.fulfil(wish, &daemon.borrow()),
            Some(UpgradeRequest { binary, answer }) = api.upgrades.recv() => {
                let daemon = &mut *daemon.borrow_mut();
                let sockets = (api.socket.as_fd(), drivers.docker.as_ref());
                let done = hot_restart::hand_over(daemon, &mut agreements, sockets, binary);
                let successor = done.as_ref().ok().map(|report| report.pid);
                if let Err(error) = &done {
                    tracing::error!(%error, "upgrade failed; this process keeps running");
                }
                // The client may have disconnected.
                let _ = answer.send(done);
                if let Some(pid) = successor {
                    tell_systemd(&[NotifyState::MainPid(pid)]);
                    break ShutdownMode::Succeeded;
                }
                agreements = daemon.agreements().unwrap_or(agreements);
                news = daemon.news_of_cluster().unwrap_or(news);
            }
            () = next_convergence_probe(&greetings, due) => daemon.borrow_mut().greet(Instant::now().into_std()),
            () = examined.notified() => daemon.borrow_mut().examine()?,
            () = next_membership_report(&said, heard + SNOOPING_INTERVAL) => {
                heard = Instant::now();
                if daemon.borrow_mut().switch_mut().listen()? {
                    said.notify_one();
                }
            }
            _ = second.tick() => housekeeping(&mut daemon.borrow_mut(), is_idle)?,
        }
    };
    if end == ShutdownMode::Succeeded {
        drivers.docker.into_iter().for_each(Socket::leave);
    } else {
        tell_systemd(&[NotifyState::Stopping]);
    }
    drop(daemon);
    api.close(end).await
}

/// Waits for the next change of a path MTU.
async fn next_path_change(prober: Option<Rc<Prober>>) -> PathChange {
    match prober {
        Some(prober) => prober.next().await,
        None => std::future::pending().await,
    }
}

/// Waits until a convergence probe arrives or one is due to be sent.
async fn next_convergence_probe(greetings: &Notify, due: Option<std::time::Instant>) {
    match due {
        Some(due) => _ = timeout_at(due.into(), greetings.notified()).await,
        None => greetings.notified().await,
    }
}

/// Waits for an IGMP or MLD report, at least until `not_before`.
async fn next_membership_report(said: &Notify, not_before: Instant) {
    sleep_until(not_before).await;
    said.notified().await;
}

/// Raises the open file limit to the hard limit: every port needs descriptors, and the usual soft
/// limit only protects programs that use select(2). Returns the limit; `None` is unlimited.
fn raise_open_files() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum,
        Err(_) => current,
    }
}

/// Warns if the limit is too low for the worst case, in which every port uses AF_XDP in its own
/// container: two sockets per worker, the XDP program's two maps and lock, and two DNS sockets.
fn warn_of_few_files(switch: &Switch, most: Option<u64>) {
    let ports = switch.ports.iter().count();
    let wanted = BASE_OPEN_FILES + ports * (5 + 2 * switch.plane.workers().len());
    if let Some(most) = most.filter(|&most| u64::try_from(wanted).is_ok_and(|n| n > most)) {
        tracing::warn!(most, wanted, ports, "the open file limit (RLIMIT_NOFILE) may be too low");
    }
}

fn housekeeping(daemon: &mut Daemon, is_idle: bool) -> Result<(), SwitchError> {
    if is_idle {
        daemon.look_after()?;
    }
    if let Err(error) = daemon.expire() {
        tracing::error!(%error, "expired addresses could not be stored");
    }
    daemon.fit_in();
    daemon.introduce();
    daemon.switch_mut().tend()?;
    if daemon.switch().has_sent_to_peers() {
        daemon.report_usage();
    }
    spoofing::log_findings(daemon);
    Ok(())
}
