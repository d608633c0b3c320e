//! Decides when the control thread reconciles the switch, apart from once a second: after an event,
//! and at the switch's next deadline. Wake-ups are most of an idle process's CPU time.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::Daemon;
use netdev::netlink::Monitor;
use netdev::netlink::paths::{self, Changes, RouteEvents};
use switch::{Switch, SwitchError};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::time::sleep;

/// The interval of the passes while something that has no event is awaited.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long that lasts after a change, since an engine may still be setting up its container.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// A deadline waits for this long after the start of a pass, or for [`PAUSE_FACTOR`] times its
/// duration, so that many timers share one pass.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const PAUSE_FACTOR: u32 = 10;

pub(super) struct Pacing {
    /// Notified when the model, or the host's devices, addresses, routes or filters change.
    pub(super) change_signal: Arc<Notify>,
    last_pass: Instant,
    pause: Duration,
    /// Passes at deadlines do not move it, so that elections send their notices at a steady rate.
    next_poll: Instant,
    /// When polling ends. `None` without netlink monitors, in which case it never does.
    settled_at: Option<Instant>,
}

impl Pacing {
    /// Starts watching the host for changes. Must be called in the control thread's `LocalSet`.
    pub(super) fn start(switch: &Switch) -> Self {
        let change_signal = switch.changes();
        let filters = watch(Monitor::open().ok(), has_filter_events, &change_signal);
        let routes = watch(paths::Monitor::open().ok(), has_route_events, &change_signal);
        let now = Instant::now();
        let settled_at = filters.and(routes).map(|()| now + SETTLING_TIME);
        Self { change_signal, last_pass: now, pause: MIN_PAUSE, next_poll: now, settled_at }
    }

    pub(super) fn next_pass(&self, daemon: &Daemon) -> Option<Instant> {
        let next_poll = self.next_poll;
        let is_polling =
            self.settled_at.is_none_or(|at| self.last_pass < at) || daemon.has_failover();
        let deadline = daemon.switch().deadline(next_poll).map(|at| match at <= self.last_pass {
            // The last pass could not serve this timer, so another one at once would only spin.
            true => next_poll,
            false => at.max(self.last_pass + self.pause),
        });
        deadline.into_iter().chain(is_polling.then_some(next_poll)).min()
    }

    pub(super) fn run_pass(&mut self, daemon: &mut Daemon) -> Result<(), SwitchError> {
        self.last_pass = Instant::now();
        if self.last_pass >= self.next_poll {
            self.next_poll = self.last_pass + POLL_INTERVAL;
        }
        daemon.reconcile_devices()?;
        self.pause = (self.last_pass.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, POLL_INTERVAL);
        Ok(())
    }

    /// Call it once a second.
    pub(super) fn run_pass_if_idle(&mut self, daemon: &mut Daemon) -> Result<(), SwitchError> {
        let is_idle = self.next_pass(daemon).is_none_or(|due| due > self.next_poll);
        if is_idle { self.run_pass(daemon) } else { Ok(()) }
    }

    pub(super) fn note_change(&mut self) {
        self.settled_at = self.settled_at.map(|_| Instant::now() + SETTLING_TIME);
    }
}

/// The other monitor has the events of links too, without the renewals of addresses.
fn has_filter_events(monitor: &mut Monitor) -> Option<bool> {
    let events = monitor.take();
    (!events.is_empty()).then(|| !events.filters.is_empty())
}

/// Neighbour (ARP and ND) events are too frequent to count as changes. Ports that depend on
/// neighbours are polled instead.
fn has_route_events(monitor: &mut paths::Monitor) -> Option<bool> {
    match monitor.take() {
        events if events.is_empty() => None,
        RouteEvents::Of(Changes { links, routes, any_route, .. }) => {
            Some(any_route || !links.is_empty() || !routes.is_empty())
        }
        RouteEvents::OfAny => Some(true),
    }
}

/// Notifies `changes` whenever `take` returns true. It returns `None` if the monitor has no events.
///
/// The socket is duplicated as a `UdpSocket` to await readiness, because tokio has no netlink socket
/// type.
fn watch<M: AsFd + 'static>(
    monitor: Option<M>,
    take: fn(&mut M) -> Option<bool>,
    changes: &Arc<Notify>,
) -> Option<()> {
    let (mut monitor, changes) = (monitor?, Arc::clone(changes));
    let socket = std::net::UdpSocket::from(monitor.as_fd().try_clone_to_owned().ok()?);
    socket.set_nonblocking(true).ok()?;
    let socket = UdpSocket::from_std(socket).ok()?;
    tokio::task::spawn_local(async move {
        let mut take = || take(&mut monitor).ok_or_else(|| io::ErrorKind::WouldBlock.into());
        // An overflow of the socket's buffer is reported as error readiness. The loop ends only
        // when the runtime shuts down.
        let interest = Interest::READABLE | Interest::ERROR;
        while let Ok(has_changed) = socket.async_io(interest, &mut take).await {
            if has_changed {
                changes.notify_one();
            }
            sleep(POLL_INTERVAL).await;
        }
    });
    Some(())
}
