//! Switches the underlay between UDP sockets and AF_XDP. Direct server return requires AF_XDP, so
//! with `direct_return` it replaces UDP sockets from the first published port until the last is
//! removed. Unless AF_XDP was configured explicitly, the underlay also falls back to UDP sockets
//! while the route to a peer uses another device.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dataplane::port::udp;
use dataplane::wire::esp::UDP_PORT;
use dataplane::worker::WorkerError;
use derive_more::Display;
use netdev::netns::Netns;

use super::{Device, Port, PortQueues, RETRY_INTERVAL};
use crate::plane::Plane;
use crate::plane::frame_match::FrameMatch;
use crate::plane::io_backend::{
    self, BackendReason, IoBackend, IoBackendError, OpenRequest, OpenedBackend,
};

/// The longest backoff before AF_XDP is tried again: on some hardware each attempt resets the link.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The state of the sockets for ESP in UDP. They are opened with the first encrypted network,
/// without disturbing the VXLAN sockets, and kept until the underlay is reopened.
#[derive(Debug)]
pub enum EspSockets {
    /// No encrypted network has needed them yet.
    NotNeeded,
    Open,
    Failed {
        reason: String,
        last_attempt: Instant,
    },
}

/// Formats the ESP socket state as a suffix for the I/O column of `heddle show ports`.
impl fmt::Display for EspSockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Failed { reason, .. } = self else { return Ok(()) };
        write!(f, ", encrypted networks unavailable: {reason}")
    }
}

/// Why AF_XDP, and with it direct server return, is unavailable. It is displayed as a suffix for
/// the I/O column of `heddle show ports`.
#[derive(Debug, Display)]
#[display(", direct return unavailable: {reason}")]
pub struct XdpUnavailable {
    reason: String,
    last_attempt: Instant,
    /// The time until the next attempt, which doubles with each failure.
    backoff: Duration,
}

/// The operations that only the underlay's port has.
pub(in crate::plane) struct UnderlayPort<'a> {
    port: &'a mut Port,
    plane: &'a Plane,
}

impl<'a> UnderlayPort<'a> {
    /// Wraps `port` if it is the underlay; `None` for any other port.
    pub(in crate::plane) fn of(port: &'a mut Port, plane: &'a Plane) -> Option<Self> {
        port.spec.tunnels()?;
        Some(Self { port, plane })
    }

    /// Switches to the backend that published ports need, and opens ESP sockets if they are needed.
    pub(in crate::plane) fn update_sockets(&mut self) -> Result<(), WorkerError> {
        // Do not switch backends during a hot restart, because the old process still holds the
        // queues.
        if !self.plane.is_taking_over() {
            self.switch_backend()?;
        }
        self.open_esp_sockets()
    }

    /// Opens the ESP sockets if there are encrypted networks. After a failure, unencrypted networks
    /// keep working and the sockets are retried.
    pub(super) fn open_esp_sockets(&mut self) -> Result<(), WorkerError> {
        let id = self.port.id();
        let workers = self.plane.workers();
        let tunnels = self.port.spec.tunnels().filter(|tunnels| tunnels.has_esp);
        let (Some(tunnels), Device::Socket { drive: IoBackend::Udp { esp, .. }, .. }) =
            (tunnels, &mut self.port.device)
        else {
            return Ok(());
        };
        let old_reason = match esp {
            EspSockets::NotNeeded => None,
            EspSockets::Failed { reason, last_attempt }
                if last_attempt.elapsed() >= RETRY_INTERVAL =>
            {
                Some(&*reason)
            }
            EspSockets::Open | EspSockets::Failed { .. } => return Ok(()),
        };
        let result = Netns::current()
            .map_err(Into::into)
            .and_then(|netns| io_backend::udp_queues(&netns, workers.len(), id, tunnels, UDP_PORT));
        let queues = match result {
            Ok(queues) => queues,
            Err(error) => {
                let reason = error.to_string();
                if old_reason != Some(&reason) {
                    tracing::warn!(%error, "cannot open ESP sockets; encrypted networks are unavailable");
                }
                *esp = EspSockets::Failed { reason, last_attempt: Instant::now() };
                return Ok(());
            }
        };
        *esp = EspSockets::Open;
        self.port.unstore_queues(self.plane);
        let extend_result = queues.zip(workers).zip(&self.port.counters).try_for_each(
            |((esp, worker), counters)| {
                worker.extend(id, Arc::clone(counters), |vxlan| Box::new(udp::both([vxlan, esp])))
            },
        );
        self.port.close_on_error(self.plane, extend_result)
    }

    /// Checks whether the device can use AF_XDP before switching to it, and records a failure.
    /// Without this check, the tables would switch to resolved next hops first, and the overlay
    /// would lose packets if the device has none.
    pub(super) fn check_xdp_support(&mut self) {
        let port = &*self.port;
        let Device::Socket { link, drive, .. } = &port.device else { return };
        let IoBackend::Udp { refused: None, .. } = drive else { return };
        let Some(frames) = port.spec.frame_match().filter(FrameMatch::has_dsr_ports) else {
            return;
        };
        let Ok(netns) = port.spec.socket_netns(&self.plane.resources) else { return };
        let request = PortQueues::new(self.plane, port).open_request(&netns, link, frames);
        if let Err(error) = io_backend::receiving_stack(&request) {
            self.record_xdp_failure(&error);
        }
    }

    /// Switches between UDP sockets and AF_XDP as needed. If AF_XDP fails, the underlay stays on
    /// UDP sockets and retries with a backoff.
    fn switch_backend(&mut self) -> Result<(), WorkerError> {
        let uses_dsr = has_dsr_ports(self.port);
        let peer_error =
            self.port.xdp_unreachable_peer.clone().map(IoBackendError::UnreachablePeer);
        if self.port.uses_af_xdp() && needs_other_backend(self.port) {
            self.replace_backend(|request| {
                io_backend::reopen_sockets(request, peer_error.as_ref())
            })?;
        }
        let Some(failure) = self.xdp_failure() else { return Ok(()) };
        match (&*failure, peer_error) {
            _ if !uses_dsr => *failure = None,
            (Some(XdpUnavailable { last_attempt, backoff, .. }), _)
                if last_attempt.elapsed() < *backoff => {}
            (_, Some(peer)) => self.record_xdp_failure(&peer),
            (_, None) => self.replace_backend(|request| {
                io_backend::open_xdp(request, BackendReason::Published)
            })?,
        }
        Ok(())
    }

    /// Replaces the backend without loss: new packets wait in the new queues, and the old queues
    /// are drained before they are closed.
    fn replace_backend(
        &mut self,
        open: impl FnOnce(&OpenRequest<'_>) -> Result<OpenedBackend, IoBackendError>,
    ) -> Result<(), WorkerError> {
        let port = &mut *self.port;
        let plane = self.plane;
        let Device::Socket { link, .. } = &port.device else { return Ok(()) };
        let Some(frame_match) = port.spec.frame_match() else { return Ok(()) };
        let netns = port.spec.socket_netns(&plane.resources).map_err(IoBackendError::from);
        let result = netns.and_then(|netns| {
            open(&PortQueues::new(plane, port).open_request(&netns, link, frame_match))
        });
        let OpenedBackend { placements, backend } = match result {
            Ok(result) => result,
            Err(error) => {
                self.record_xdp_failure(&error);
                return Ok(());
            }
        };
        let Device::Socket { drive: active_backend, .. } = &mut port.device else { return Ok(()) };
        let old_backend = std::mem::replace(active_backend, backend);
        port.unstore_queues(plane);
        // Stop the old backend first, so that its queues receive no more packets while they are
        // drained.
        port.stop_backend(plane, old_backend);
        let attach_result = PortQueues::new(plane, port).attach(placements);
        port.close_on_error(plane, attach_result)
    }

    fn record_xdp_failure(&mut self, error: &IoBackendError) {
        let Some(failure) = self.xdp_failure() else { return };
        let reason = error.to_string();
        let last_attempt = Instant::now();
        if failure.as_ref().is_none_or(|previous| previous.reason != reason) {
            tracing::warn!(%error, "direct server return is unavailable until AF_XDP can be used");
        }
        let backoff = failure.as_ref().map(|old| MAX_RETRY_INTERVAL.min(old.backoff * 2));
        let backoff = backoff.unwrap_or(RETRY_INTERVAL);
        *failure = Some(XdpUnavailable { reason, last_attempt, backoff });
    }

    /// The last failure to switch to AF_XDP; `None` unless the underlay uses UDP sockets.
    fn xdp_failure(&mut self) -> Option<&mut Option<XdpUnavailable>> {
        match &mut self.port.device {
            Device::Socket { drive: IoBackend::Udp { refused, .. }, .. } => Some(refused),
            _ => None,
        }
    }
}

/// Whether the underlay has yet to switch between UDP sockets and AF_XDP: see
/// [`Port::has_pending_io_change`].
pub(super) fn needs_other_backend(port: &Port) -> bool {
    match &port.device {
        Device::Socket { drive: IoBackend::Udp { refused, .. }, .. } => {
            has_dsr_ports(port) && refused.is_none()
        }
        // Ignore an unreachable peer while the link is down, as it is just after attaching XDP:
        // routes may then use other devices.
        Device::Socket { link, .. } if port.xdp_unreachable_peer.is_some() => link.running,
        Device::Socket { drive, .. } => {
            *drive.reason() == BackendReason::Published && !has_dsr_ports(port)
        }
        _ => false,
    }
}

fn has_dsr_ports(port: &Port) -> bool {
    port.spec.frame_match().is_some_and(|frame_match| frame_match.has_dsr_ports())
}
