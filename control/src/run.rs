//! `heddle run`: starts the daemon and runs the control thread's event loop (signals, timers, API,
//! key negotiation, cluster events, metrics and hot restart).

use std::cell::RefCell;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

#[doc(hidden)]
pub use crate::released::run::*;
use api::Api;
use api::metrics::Metrics;
use base::privileges;
use base::systemd::tell_systemd;
use base::unix_socket::access::AllowedClients;
use base::unix_socket::{Socket, SocketError};
use config::Host;
use daemon::hot_restart::{self, OldProcess, TakenOver, UpgradeRequest};
use daemon::{Daemon, ShutdownMode};
use plugins::docker::{Plugin, Scope, Watcher};
use protocols::pmtu::{PathChange, Prober};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use switch::{Switch, SwitchError};
use thiserror::Error;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::{JoinHandle, JoinSet, LocalSet, spawn_local};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout_at};

use crate::cli::Failure;

/// Why the switch has ended, or never began.
#[derive(Debug, Error)]
pub enum RunError {
    /// It can't be as the configuration and the stored state say.
    #[error(transparent)]
    Daemon(#[from] daemon::Error),
    /// The API can't be served.
    #[error(transparent)]
    Api(#[from] SocketError),
    /// Docker Engine can't be served.
    #[error("Docker Engine: {0}")]
    Docker(Failure),
    /// Another heddle is the one that runs.
    #[error(transparent)]
    Upgrade(#[from] hot_restart::Error),
    /// The data plane failed.
    #[error(transparent)]
    Switch(#[from] SwitchError),
    /// The data plane failed on a request.
    #[error("the data plane failed: restart heddle")]
    Failed,
    /// The system refused something.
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
/// Interval at which containers and their devices are reconciled.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between passes over IGMP and MLD reports, so that a burst of them causes one
/// table update.
const SNOOPING_INTERVAL: Duration = Duration::from_millis(5);
/// Interval at which expired entries are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Subdirectory of the state directory that records which services belong to a swarm.
const SWARM_SERVICES_DIR: &str = "services";

/// Runs the switch with the configuration at `path` until it is told to stop. With the version of the protocol that the
/// running one speaks, it takes over from that.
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
    let mut signals = Signals::listen()?;
    let most_files = raise_open_files();
    // Containers first: they may be waiting for their traffic to go on.
    let takes_over = before.is_some();
    let TakenOver { daemon, api, docker } = match before {
        Some(before) => before.succeed(&path)?,
        None => TakenOver { daemon: Daemon::start(&path)?, api: None, docker: None },
    };
    warn_of_few_files(daemon.switch(), most_files);
    let mut api = serve(daemon, api)?;
    let doors = match DockerTasks::open(api.daemon.borrow().host(), docker) {
        // Nobody else is left who could forward.
        Err(error) if takes_over => {
            tracing::error!(%error, "the Docker network driver could not start");
            DockerTasks::default()
        }
        doors => doors?,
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
    let end = loop {
        // Another one after a change of the underlay, which the next tick takes up.
        let prober = daemon.borrow().switch().prober().cloned();
        let due = daemon.borrow().next_greeting();
        tokio::select! {
            end = ending.wished() => break end,
            _ = signals.terminate.recv() => break ShutdownMode::Leave,
            _ = signals.interrupt.recv() => break ShutdownMode::Leave,
            _ = signals.hangup.recv() => {
                if let Err(error) = daemon::reload::reload(&mut daemon.borrow_mut()) {
                    tracing::error!("reload failed, configuration unchanged: {error}");
                }
            }
            _ = containers.tick() => daemon.borrow_mut().look_after()?,
            changed = next_path_change(prober) => daemon.borrow_mut().switch_mut().resize(changed)?,
            Some(agreed) = agreements.recv() => {
                // Of many peers at once, for one change of the tables.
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
                let sockets = (api.socket.as_fd(), doors.docker.as_ref());
                let done = hot_restart::hand_over(daemon, &mut agreements, sockets, binary);
                let successor = done.as_ref().ok().map(|report| report.pid);
                if let Err(error) = &done {
                    tracing::error!(%error, "upgrade failed; this process keeps running");
                }
                // Who asked may have gone.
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
            _ = second.tick() => housekeeping(&mut daemon.borrow_mut())?,
        }
    };
    if end == ShutdownMode::Succeeded {
        doors.docker.into_iter().for_each(Socket::leave);
    } else {
        tell_systemd(&[NotifyState::Stopping]);
    }
    drop(daemon);
    api.close(end).await
}

/// The next path of which something else is known.
async fn next_path_change(prober: Option<Rc<Prober>>) -> PathChange {
    match prober {
        Some(prober) => prober.next().await,
        None => std::future::pending().await,
    }
}

/// The next greeting that comes, or the time to send one.
async fn next_convergence_probe(greetings: &Notify, due: Option<std::time::Instant>) {
    match due {
        Some(due) => _ = timeout_at(due.into(), greetings.notified()).await,
        None => greetings.notified().await,
    }
}

/// The next thing that somebody says of multicast groups, not before a moment.
async fn next_membership_report(said: &Notify, not_before: Instant) {
    sleep_until(not_before).await;
    said.notified().await;
}

/// Lets heddle have as many files open as it may be allowed: some are every port's, and the usual
/// limit is for programs that use select(2). Answers how many; `None` is any number.
fn raise_open_files() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum,
        Err(_) => current,
    }
}

/// Says beforehand what would keep ports from being served, if all were driven by AF_XDP, each in a container of
/// its own: two sockets for each worker, a program's two maps and lock, and two sockets for names.
fn warn_of_few_files(switch: &Switch, most: Option<u64>) {
    let ports = switch.ports.iter().count();
    let wanted = BASE_OPEN_FILES + ports * (5 + 2 * switch.plane.workers().len());
    if let Some(most) = most.filter(|&most| u64::try_from(wanted).is_ok_and(|n| n > most)) {
        tracing::warn!(most, wanted, ports, "the open file limit (RLIMIT_NOFILE) may be too low");
    }
}

fn housekeeping(daemon: &mut Daemon) -> Result<(), SwitchError> {
    if let Err(error) = daemon.expire() {
        tracing::error!(%error, "expired addresses could not be stored");
    }
    daemon.report_usage();
    daemon.fit_in();
    daemon.introduce();
    daemon.switch_mut().tend()
}

/// The running API server.
struct ApiServer {
    daemon: Rc<RefCell<Daemon>>,
    end: Rc<Notify>,
    task: JoinHandle<Socket>,
    /// A copy of its socket.
    socket: OwnedFd,
    /// Who wants another heddle to take over.
    upgrades: UnboundedReceiver<UpgradeRequest>,
}

/// Serves the API, at the socket of the heddle before if there was one.
fn serve(daemon: Daemon, before: Option<OwnedFd>) -> Result<ApiServer, RunError> {
    let (guests, path) = (AllowedClients::of_host(&daemon.host().viewers), &daemon.host().api);
    let listening = match before {
        Some(socket) => Socket::taken_over(path, socket)?,
        None => Socket::bind(path, Some(&guests))?,
    };
    let copied = listening.copy();
    let socket = copied.map_err(|error| RunError::System("duplicating the API socket", error))?;
    let (daemon, end) = (Rc::new(RefCell::new(daemon)), Rc::new(Notify::new()));
    let (wishes, upgrades) = unbounded_channel();
    let api = Api::new(Rc::clone(&daemon)).with_upgrades(wishes);
    let task = spawn_local(api.serve(listening, Rc::clone(&end)));
    Ok(ApiServer { daemon, end, task, socket, upgrades })
}

/// The Docker Engine driver and the swarm watcher, if configured. Dropping this stops them.
#[derive(Default)]
struct DockerTasks {
    /// The engine's socket. Who answers there has a copy, which leaves its name alone.
    docker: Option<Socket>,
    tasks: JoinSet<()>,
}

impl DockerTasks {
    /// By the socket of the heddle before, if that is where the engine is to find this one.
    fn open(host: &Host, before: Option<(PathBuf, OwnedFd)>) -> Result<Self, RunError> {
        let mut doors = Self::default();
        let before = before.map(|(path, socket)| Socket::taken_over(&path, socket)).transpose()?;
        if let Some(path) = &host.docker {
            let socket = before.filter(|socket| socket.is_at(path));
            let socket = socket.map_or_else(|| Socket::open(path), Ok)?;
            let copied = socket.copy();
            let copied =
                copied.map_err(|e| RunError::System("duplicating the Docker socket", e))?;
            let answers = Socket::taken_over(Path::new(""), copied)?;
            let plugin = Plugin::open(&host.api, answers, &host.state, Scope::Local);
            doors
                .tasks
                .spawn_local(plugin.map_err(|error| RunError::Docker(error.into()))?.serve());
            doors.docker = Some(socket);
        }
        if let Some(engine) = &host.swarm {
            let watcher = Watcher::open(engine, &host.api, &host.state.join(SWARM_SERVICES_DIR));
            doors
                .tasks
                .spawn_local(watcher.map_err(|error| RunError::Docker(error.into()))?.watch());
        }
        Ok(doors)
    }
}

impl ApiServer {
    /// Ends the API, and the switch as it was wished.
    async fn close(self, end: ShutdownMode) -> Result<(), RunError> {
        if end == ShutdownMode::Detach {
            self.daemon.borrow_mut().switch_mut().remove_devices()?;
        }
        self.end.notify_one();
        let socket = self.task.await;
        drop((self.daemon, self.socket));
        tracing::info!("stopped");
        match socket {
            Ok(socket) if end == ShutdownMode::Succeeded => socket.leave(),
            // Whoever waits for its end may start another one now, with the same state.
            socket => drop(socket),
        }
        if end == ShutdownMode::Failed { Err(RunError::Failed) } else { Ok(()) }
    }
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    fn listen() -> Result<Self, RunError> {
        let listen = |kind| {
            signal(kind).map_err(|error| RunError::System("installing signal handlers", error))
        };
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }
}
