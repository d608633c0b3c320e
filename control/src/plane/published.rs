//! Published ports come to an underlay by AF_XDP alone. Where UDP sockets lead it, that takes their place with the first such
//! port, and gives it back after the last one.

use std::fmt;
use std::time::{Duration, Instant};

use dataplane::worker::WorkerError;

use super::Plane;
use super::attend::AGAIN;
use super::claim::Claim;
use super::drive::{self, Drive, DriveError, Opened, Task, Why};
use super::port::{Device, Port};

/// The longest time until AF_XDP is tried again: with some hardware each try interrupts the link.
const MOST: Duration = Duration::from_secs(60);

/// Why AF_XDP can't be had, and published ports wait.
#[derive(Debug)]
pub struct Refused {
    reason: String,
    tried: Instant,
    /// Until it is tried again: twice as long each time.
    pause: Duration,
}

/// What `show ports` says of it behind how the device is driven.
impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, ", published ports wait: {}", self.reason)
    }
}

impl Port {
    /// Whether an underlay is still driven as it was before ports were published, or were no more. What could not be had is
    /// not counted.
    pub fn is_behind(&self) -> bool {
        let publishes = self.wish.claim().is_some_and(|claim| claim.publishes());
        match &self.device {
            Device::Driven { drive: Drive::Udp { refused: None, .. }, .. } => publishes,
            Device::Driven { drive: Drive::Xdp { why: Why::Published, .. }, .. } => !publishes,
            _ => false,
        }
    }

    /// Has an underlay be driven as published ports need it. If that can't be had, networks go on by UDP sockets, and it is tried
    /// again.
    pub(super) fn take_in_published(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        let Some(claim @ Claim::Tunnels(..)) = self.wish.claim() else { return Ok(()) };
        let Device::Driven { drive, .. } = &mut self.device else { return Ok(()) };
        match drive {
            // The heddle before this one still has its queues.
            _ if plane.is_heir() => Ok(()),
            Drive::Xdp { why: Why::Published, .. } if !claim.publishes() => {
                self.exchange(plane, drive::reopen_sockets)
            }
            Drive::Udp { refused, .. } if claim.publishes() => match refused {
                Some(Refused { tried, pause, .. }) if tried.elapsed() < *pause => Ok(()),
                _ => self.exchange(plane, |task| drive::open_xdp(task, Why::Published)),
            },
            Drive::Udp { refused, .. } => {
                *refused = None;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Has the device be driven in another way. What comes meanwhile waits in the new queues, and the old ones are emptied
    /// before they are closed.
    fn exchange(
        &mut self,
        plane: &Plane,
        open: impl FnOnce(&Task<'_>) -> Result<Opened, DriveError>,
    ) -> Result<(), WorkerError> {
        let Device::Driven { link, .. } = &self.device else { return Ok(()) };
        let Some(claim) = self.wish.claim() else { return Ok(()) };
        let opened = self.home(plane).map_err(DriveError::from);
        let opened = opened.and_then(|home| open(&self.task(plane, &home, link, claim)));
        let Opened { places, drive } = match opened {
            Ok(opened) => opened,
            Err(error) => {
                self.refuse(&error);
                return Ok(());
            }
        };
        let Device::Driven { drive: current, .. } = &mut self.device else { return Ok(()) };
        let before = std::mem::replace(current, drive);
        // From here on, nothing comes to the old queues.
        self.stop(plane, before);
        match self.attach(plane, places) {
            Err(error) if !matches!(error, WorkerError::Ended(_)) => {
                // Opened anew as soon as it can be.
                self.lose(plane, &error.to_string())
            }
            attached => attached,
        }
    }

    /// Whether published ports wait for that.
    pub(super) fn waits_for_xdp(&self) -> bool {
        matches!(&self.device, Device::Driven { drive: Drive::Udp { refused: Some(_), .. }, .. })
    }

    /// Notes that it goes on by UDP sockets.
    fn refuse(&mut self, error: &DriveError) {
        let Device::Driven { drive: Drive::Udp { refused, .. }, .. } = &mut self.device else {
            return;
        };
        let (reason, tried) = (error.to_string(), Instant::now());
        // The same again is no news.
        if refused.as_ref().is_none_or(|before| before.reason != reason) {
            tracing::warn!(%error, "published ports wait for AF_XDP");
        }
        let pause = refused.as_ref().map_or(AGAIN, |before| MOST.min(before.pause * 2));
        *refused = Some(Refused { reason, tried, pause });
    }
}
