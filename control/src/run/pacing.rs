//! Decides whether the control thread reconciles devices five times a second or, while the switch
//! is idle, only once a second. Wake-ups are most of an idle process's CPU time.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use netdev::netlink::paths::{Monitor, RouteEvents};
use switch::Switch;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Interval at which containers and their devices are reconciled, unless the switch is idle.
pub(super) const RECONCILE_INTERVAL: Duration = Duration::from_millis(200);
/// How long reconciliation stays frequent after a change.
const IDLE_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Pacing {
    /// Notified when the model, or the host's devices, addresses or routes change.
    pub(super) change_signal: Arc<Notify>,
    /// When the switch will count as idle. `None` if there is no netlink monitor, in which case
    /// host changes must always be polled for.
    idle_at: Option<Instant>,
}

impl Pacing {
    /// Starts watching the host for changes. Must be called in the control thread's `LocalSet`.
    pub(super) fn start(switch: &Switch) -> Self {
        let change_signal = switch.changes();
        let watcher = open_monitor()
            .map(|(monitor, socket)| watch_host(monitor, socket, Arc::clone(&change_signal)));
        let idle_at = watcher.map(tokio::task::spawn_local).map(|_| Instant::now() + IDLE_DELAY);
        Self { change_signal, idle_at }
    }

    pub(super) fn is_idle(&self, switch: &Switch) -> bool {
        self.idle_at.is_some_and(|at| at <= Instant::now()) && !switch.needs_polling()
    }

    pub(super) fn postpone_idle(&mut self) {
        self.idle_at = self.idle_at.map(|_| Instant::now() + IDLE_DELAY);
    }
}

/// Opens a netlink monitor. Its socket is duplicated as a `UdpSocket` to await readiness, because
/// tokio has no netlink socket type.
fn open_monitor() -> Option<(Monitor, UdpSocket)> {
    let monitor = Monitor::open().ok()?;
    let socket = std::net::UdpSocket::from(monitor.as_fd().try_clone_to_owned().ok()?);
    socket.set_nonblocking(true).ok()?;
    Some((monitor, UdpSocket::from_std(socket).ok()?))
}

async fn watch_host(mut monitor: Monitor, socket: UdpSocket, changes: Arc<Notify>) {
    let mut take_events = || match monitor.take() {
        events if events.is_empty() => Err(io::ErrorKind::WouldBlock.into()),
        events => Ok(events),
    };
    // An overflow of the socket's buffer is reported as error readiness. The loop ends only when
    // the runtime shuts down.
    while let Ok(mut events) =
        socket.async_io(Interest::READABLE | Interest::ERROR, &mut take_events).await
    {
        // Neighbour (ARP and ND) events are too frequent to count as changes. Ports that depend on
        // neighbours are polled instead.
        if let RouteEvents::Of(changes) = &mut events {
            changes.neighbors.clear();
        }
        if !events.is_empty() {
            changes.notify_one();
        }
        sleep(RECONCILE_INTERVAL).await;
    }
}
