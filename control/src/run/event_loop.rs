//! The control thread's event loop: signals, timers, key negotiation, cluster events, metrics and
//! hot restart.

use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::Duration;
use std::{io, iter};

use api::metrics::Metrics;
use base::systemd::{feed_watchdog, tell_systemd};
use base::unix_socket::Socket;
use cluster::ClusterEvent;
use daemon::hot_restart::{self, UpgradeRequest};
use daemon::{Daemon, Reloaded, ShutdownMode, graceful};
use keys::Batch;
use protocols::pmtu::{self, Prober};
use sd_notify::NotifyState;
use switch::SwitchError;
use tokio::net::unix::pipe;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::spawn_local;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep_until, timeout_at};

use super::api_server::ApiServer;
use super::cni::{self, CniConfig};
use super::docker::DockerTasks;
use super::pacing::Pacing;
use super::{RunError, spoofing};

/// Minimum interval between passes over IGMP and MLD reports, so that a burst of them causes one
/// table update.
const SNOOPING_INTERVAL: Duration = Duration::from_millis(5);
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stop waits for other hosts to take its addresses. keepalived needs most of this time.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Removing thousands of devices takes longer than the unit's `TimeoutStopSec`.
const DETACH_TIMEOUT_US: u32 = 600_000_000;

pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    restart: Signal,
}

impl Signals {
    pub(super) fn install() -> Result<Self, RunError> {
        let signal_error = |error| RunError::System("installing signal handlers", error);
        Ok(Self {
            terminate: signal(SignalKind::terminate()).map_err(signal_error)?,
            interrupt: signal(SignalKind::interrupt()).map_err(signal_error)?,
            hangup: signal(SignalKind::hangup()).map_err(signal_error)?,
            restart: signal(SignalKind::user_defined1()).map_err(signal_error)?,
        })
    }
}

pub(super) struct EventLoop {
    metrics: Metrics,
    docker: DockerTasks,
    cni: Option<CniConfig>,
    api: ApiServer,
    signals: Signals,
    sa_batches: UnboundedReceiver<Batch>,
    cluster_events: UnboundedReceiver<ClusterEvent>,
    /// An epoll instance. tokio has no other safe type for the readiness of any descriptor.
    session_readiness: pipe::Receiver,
}

impl EventLoop {
    pub(super) fn start(
        api: ApiServer,
        docker: DockerTasks,
        cni: Option<CniConfig>,
        signals: Signals,
    ) -> Result<Self, RunError> {
        let metrics = Metrics::start(api.daemon.borrow().host_config().metrics);
        let metrics = metrics.map_err(|error| RunError::System("serving metrics", error))?;
        let sa_batches = api.daemon.borrow_mut().take_sa_receiver().ok_or(RunError::Failed)?;
        let cluster_events =
            api.daemon.borrow_mut().take_cluster_events().ok_or(RunError::Failed)?;
        let epoll = api.daemon.borrow().switch().plane.session_readiness().try_clone_to_owned();
        let session_readiness = epoll
            .and_then(pipe::Receiver::from_owned_fd_unchecked)
            .map_err(|error| RunError::System("watching the ports' sessions", error))?;
        Ok(Self {
            metrics,
            docker,
            cni,
            api,
            signals,
            sa_batches,
            cluster_events,
            session_readiness,
        })
    }

    pub(super) async fn run(mut self) -> Result<(), RunError> {
        tell_systemd(&[NotifyState::Ready]);
        // Scripts wait for the line `control::run: ready`.
        tracing::info!(target: "control::run", "ready");
        let mode = self.handle_events().await?;
        if mode == ShutdownMode::Succeeded {
            self.docker.plugin_socket.take().into_iter().for_each(Socket::leave);
        } else {
            tell_systemd(&[NotifyState::Stopping]);
        }
        if mode == ShutdownMode::Detach {
            tell_systemd(&[NotifyState::ExtendTimeoutUsec(DETACH_TIMEOUT_US)]);
        }
        if mode == ShutdownMode::Detach
            && self.cni.is_some()
            && let Err(error) = cni::remove_conflist()
        {
            tracing::error!(%error, "cannot remove the CNI configuration");
        }
        self.api.close(mode).await
    }

    async fn handle_events(&mut self) -> Result<ShutdownMode, SwitchError> {
        let daemon = Rc::clone(&self.api.daemon);
        let shutdown = daemon.borrow().shutdown_signal();
        let mut housekeeping = timer(HOUSEKEEPING_INTERVAL);
        let igmp_reports = daemon.borrow().switch().plane.multicast_signal();
        let mut snooped_at = Instant::now();
        let health_results = daemon.borrow().switch().services.health_signal();
        let probe_signal = daemon.borrow().switch().plane.reachability_signal();
        let guest_signal = daemon.borrow().switch().plane.guest_signal();
        let saturation_signal = daemon.borrow().switch().plane.saturation_signal();
        let mut pacing = Pacing::start(daemon.borrow().switch());
        let mut stop = None;
        loop {
            if let Some((mode, deadline)) = stop
                && (Instant::now() >= deadline || !daemon.borrow().awaits_successor())
            {
                daemon.borrow_mut().resign();
                return Ok(mode);
            }
            let pass_due = pacing.next_pass(&daemon.borrow()).map(Instant::from_std);
            // Fetch the path MTU prober in every iteration, because an underlay change replaces it.
            let prober = daemon.borrow().switch().tunnels.prober().cloned();
            let probe_due = daemon.borrow().next_reachability_probe();
            let guest_due = daemon.borrow().next_guest_timer();
            let removal_due = daemon.borrow().next_service_removal().map(Instant::from_std);
            let election_due = daemon.borrow().next_election_step().map(Instant::from_std);
            let rollback_due = daemon.borrow().next_rollback().map(Instant::from_std);
            tokio::select! {
                mode = shutdown.requested(), if stop.is_none() => {
                    if mode == ShutdownMode::Failed {
                        return Ok(mode);
                    }
                    daemon.borrow_mut().begin_stop()?;
                    stop = Some((mode, Instant::now() + HANDOVER_TIMEOUT));
                }
                _ = self.signals.terminate.recv() => shutdown.request(ShutdownMode::Leave),
                _ = self.signals.interrupt.recv() => shutdown.request(ShutdownMode::Leave),
                _ = self.signals.restart.recv() => return Ok(ShutdownMode::Leave),
                () = sleep_until(election_due.unwrap_or(snooped_at)), if election_due.is_some() => {
                    daemon.borrow_mut().maintain_lans()?;
                }
                _ = self.signals.hangup.recv() => drop(spawn_local(log_reload_error(graceful::reload(&daemon, None)))),
                () = sleep_until(rollback_due.unwrap_or(snooped_at)), if rollback_due.is_some() && stop.is_none() => {
                    drop(spawn_local(log_rollback_error(graceful::roll_back(&daemon))));
                }
                () = pacing.change_signal.notified() => pacing.note_change(),
                () = sleep_until(pass_due.unwrap_or(snooped_at)), if pass_due.is_some() => {
                    pacing.run_pass(&mut daemon.borrow_mut())?;
                }
                _ = housekeeping.tick() => {
                    do_housekeeping(&mut daemon.borrow_mut(), &mut pacing)?;
                    self.cni.iter_mut().for_each(|cni| cni.reconcile(&daemon.borrow()));
                }
                event = next_path_event(prober) => daemon.borrow_mut().switch_mut().handle_path_event(event)?,
                Some(first) = self.sa_batches.recv() => {
                    daemon.borrow_mut().install_negotiated_sas(with_queued(first, &mut self.sa_batches).collect())?;
                }
                Some(first) = self.cluster_events.recv() => {
                    daemon.borrow_mut().apply_cluster_events(with_queued(first, &mut self.cluster_events));
                }
                () = sleep_until(removal_due.unwrap_or(snooped_at)), if removal_due.is_some() => {
                    daemon.borrow_mut().apply_cluster_events([]);
                }
                Some(scrape) = self.metrics.wish() => self.metrics.fulfil(scrape, &daemon.borrow()),
                Some(request) = self.api.upgrade_requests.recv(), if stop.is_none() => {
                    if let Some(pid) = self.upgrade(request) {
                        tell_systemd(&[NotifyState::Watchdog, NotifyState::MainPid(pid)]);
                        return Ok(ShutdownMode::Succeeded);
                    }
                }
                () = signal_or_timer(&guest_signal, guest_due) => daemon.borrow_mut().serve_guests()?,
                () = signal_or_timer(&probe_signal, probe_due) => daemon.borrow_mut().run_reachability_probes(Instant::now().into_std()),
                Ok(()) = self.session_readiness.readable() => {
                    serve_sessions(&mut daemon.borrow_mut(), &self.session_readiness)?;
                    // The API's tasks run even if a hypervisor never pauses.
                    tokio::task::yield_now().await;
                }
                () = saturation_signal.notified() => daemon.borrow_mut().switch_mut().rebalance_readers()?,
                () = health_results.notified() => daemon.borrow_mut().apply_health_checks()?,
                () = next_membership_report(&igmp_reports, snooped_at + SNOOPING_INTERVAL) => {
                    snooped_at = Instant::now();
                    if daemon.borrow_mut().switch_mut().process_multicast_events()? {
                        igmp_reports.notify_one();
                    }
                }
            }
        }
    }

    /// Does a hot restart. Returns the ID of the new process if it has taken over.
    fn upgrade(&mut self, request: UpgradeRequest) -> Option<u32> {
        let daemon = &mut *self.api.daemon.borrow_mut();
        let sockets = (self.api.socket.as_fd(), self.docker.plugin_socket.as_ref());
        let result = hot_restart::hand_over(daemon, &mut self.sa_batches, sockets, request.binary);
        if let Err(error) = &result {
            tracing::error!(%error, "upgrade failed; this process keeps running");
            // A rollback restarts the key exchange and cluster threads, with new channels.
            daemon.take_sa_receiver().into_iter().for_each(|channel| self.sa_batches = channel);
            daemon
                .take_cluster_events()
                .into_iter()
                .for_each(|channel| self.cluster_events = channel);
        }
        let pid = result.as_ref().ok().map(|report| report.pid);
        // The client may have disconnected.
        let _ = request.answer.send(result);
        pid
    }
}

fn timer(period: Duration) -> Interval {
    let mut timer = interval(period);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

/// Yields `first` and all messages already queued in `channel`, so that a burst causes only one
/// table update.
fn with_queued<T>(first: T, channel: &mut UnboundedReceiver<T>) -> impl Iterator<Item = T> {
    iter::once(first).chain(iter::from_fn(|| channel.try_recv().ok()))
}

async fn log_reload_error(reload: graceful::Pending<Reloaded>) {
    if let Ok(Some(Err(error))) = reload.await {
        tracing::error!("reload failed, configuration unchanged: {error}");
    }
}

async fn log_rollback_error(rollback: graceful::Pending<()>) {
    if let Ok(Some(Err(error))) = rollback.await {
        tracing::error!("cannot roll the unconfirmed reload back, and will try again: {error}");
    }
}

async fn next_path_event(prober: Option<Rc<Prober>>) -> pmtu::Event {
    match prober {
        Some(prober) => prober.next_event().await,
        None => std::future::pending().await,
    }
}

/// Waits until a frame arrives or a timer is `due`.
async fn signal_or_timer(received: &Notify, due: Option<std::time::Instant>) {
    match due {
        Some(due) => _ = timeout_at(due.into(), received.notified()).await,
        None => received.notified().await,
    }
}

/// Waits until an IGMP or MLD report has arrived and `not_before` has passed.
async fn next_membership_report(reports: &Notify, not_before: Instant) {
    sleep_until(not_before).await;
    reports.notified().await;
}

/// Clears `readiness` once no socket has a request.
fn serve_sessions(daemon: &mut Daemon, readiness: &pipe::Receiver) -> Result<(), SwitchError> {
    let serve = || match daemon.switch_mut().serve_sessions() {
        Ok(false) => Err(io::ErrorKind::WouldBlock.into()),
        result => Ok(result.map(drop)),
    };
    readiness.try_io(serve).unwrap_or(Ok(()))
}

fn do_housekeeping(daemon: &mut Daemon, pacing: &mut Pacing) -> Result<(), SwitchError> {
    feed_watchdog();
    pacing.run_pass_if_idle(daemon)?;
    if let Err(error) = daemon.expire() {
        tracing::error!(%error, "expired addresses could not be stored");
    }
    daemon.switch_mut().maintain()?;
    daemon.maintain_peers()?;
    daemon.maintain_guests();
    daemon.maintain_cluster();
    daemon.report_node_info();
    if daemon.switch().tunnels.has_sent_to_peers() {
        daemon.report_usage();
        daemon.record_busy_peers();
    }
    spoofing::log_spoofing(daemon);
    Ok(())
}
