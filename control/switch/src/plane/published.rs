//! Switches the underlay between UDP sockets and AF_XDP. Direct server return requires AF_XDP, so
//! with `direct_return` it replaces UDP sockets from the first published port until the last is
//! removed. Unless AF_XDP was configured explicitly, the underlay also falls back to UDP sockets
//! while the route to a peer uses another device.

use std::fmt;
use std::time::{Duration, Instant};

use dataplane::worker::WorkerError;

use super::Plane;
use super::frame_match::FrameMatch;
use super::io_backend::{self, BackendReason, IoBackend, IoBackendError, OpenRequest, Opened};
use super::port::{Device, Port};
use super::reconcile::RETRY_INTERVAL;

/// Longest backoff before AF_XDP is tried again: on some hardware each attempt resets the link.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Why AF_XDP, and with it direct server return, is unavailable.
#[derive(Debug)]
pub struct XdpUnavailable {
    reason: String,
    tried: Instant,
    /// Until it is tried again: twice as long each time.
    pause: Duration,
}

/// What `show ports` says of it behind how the device is driven.
impl fmt::Display for XdpUnavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, ", direct return unavailable: {}", self.reason)
    }
}

impl Port {
    /// Whether an underlay is still driven as it was before ports were published, or were no more. What could not be had is
    /// not counted.
    pub fn is_behind(&self) -> bool {
        let publishes = self.spec.frame_match().is_some_and(|frame_match| frame_match.publishes());
        match &self.device {
            Device::Driven { drive: IoBackend::Udp { refused, .. }, .. } => {
                publishes && refused.is_none()
            }
            // While the link is down, as it is after attaching, any route may lead elsewhere.
            Device::Driven { link, .. } if self.detour.is_some() => link.running,
            Device::Driven { drive, .. } => *drive.why() == BackendReason::Published && !publishes,
            _ => false,
        }
    }

    /// Whether the route to a peer keeps an underlay from using AF_XDP.
    pub(crate) fn has_detour(&self) -> bool {
        self.detour.is_some()
    }

    /// Records a peer whose route AF_XDP cannot follow, with the reason, or that there is none.
    pub(super) fn set_detour(&mut self, detour: Option<String>) {
        if self.detour != detour
            && let Device::Driven { drive: IoBackend::Udp { refused, .. }, .. } = &mut self.device
        {
            *refused = None;
        }
        self.detour = detour;
    }

    /// Has an underlay be driven as published ports need it. If that can't be had, networks go on by UDP sockets, and it is tried
    /// again.
    pub(super) fn take_in_published(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        let Some(frame_match @ FrameMatch::Tunnels(..)) = self.spec.frame_match() else {
            return Ok(());
        };
        // The heddle before this one still has its queues.
        if plane.is_heir() {
            return Ok(());
        }
        let (publishes, detour) =
            (frame_match.publishes(), self.detour.clone().map(IoBackendError::Detour));
        if self.is_raw() && self.is_behind() {
            self.exchange(plane, |request| io_backend::reopen_sockets(request, detour.as_ref()))?;
        }
        let Device::Driven { drive: IoBackend::Udp { refused, .. }, .. } = &mut self.device else {
            return Ok(());
        };
        match (&*refused, detour) {
            _ if !publishes => *refused = None,
            (Some(XdpUnavailable { tried, pause, .. }), _) if tried.elapsed() < *pause => {}
            (_, Some(detour)) => self.refuse(&detour),
            (_, None) => self.exchange(plane, |request| {
                io_backend::open_xdp(request, BackendReason::Published)
            })?,
        }
        Ok(())
    }

    /// Lets published ports wait at once on a device that rules AF_XDP out. Otherwise the tables would
    /// switch to next hops first, which such a device may not have, and the overlay would lose packets.
    pub(super) fn check_published(&mut self, plane: &Plane) {
        let Device::Driven { link, drive: IoBackend::Udp { refused: None, .. }, .. } = &self.device
        else {
            return;
        };
        let Some(frame_match) = self.spec.frame_match().filter(FrameMatch::publishes) else {
            return;
        };
        let Ok(home) = self.home(plane) else { return };
        if let Err(error) = io_backend::receivers(&self.request(plane, &home, link, frame_match)) {
            self.refuse(&error);
        }
    }

    /// Has the device be driven in another way. What comes meanwhile waits in the new queues, and the old ones are emptied
    /// before they are closed.
    fn exchange(
        &mut self,
        plane: &Plane,
        open: impl FnOnce(&OpenRequest<'_>) -> Result<Opened, IoBackendError>,
    ) -> Result<(), WorkerError> {
        let Device::Driven { link, .. } = &self.device else { return Ok(()) };
        let Some(frame_match) = self.spec.frame_match() else { return Ok(()) };
        let opened = self.home(plane).map_err(IoBackendError::from);
        let opened = opened.and_then(|home| open(&self.request(plane, &home, link, frame_match)));
        let Opened { placements, backend } = match opened {
            Ok(opened) => opened,
            Err(error) => {
                self.refuse(&error);
                return Ok(());
            }
        };
        let Device::Driven { drive: current, .. } = &mut self.device else { return Ok(()) };
        let before = std::mem::replace(current, backend);
        // From here on, nothing comes to the old queues.
        self.stop(plane, before);
        let attached = self.attach(plane, placements);
        self.lose_on_error(plane, attached)
    }

    /// Notes that it goes on by UDP sockets.
    fn refuse(&mut self, error: &IoBackendError) {
        let Device::Driven { drive: IoBackend::Udp { refused, .. }, .. } = &mut self.device else {
            return;
        };
        let (reason, tried) = (error.to_string(), Instant::now());
        // The same again is no news.
        if refused.as_ref().is_none_or(|before| before.reason != reason) {
            tracing::warn!(%error, "direct server return is unavailable until AF_XDP can be used");
        }
        let pause = refused
            .as_ref()
            .map_or(RETRY_INTERVAL, |before| MAX_RETRY_INTERVAL.min(before.pause * 2));
        *refused = Some(XdpUnavailable { reason, tried, pause });
    }
}
