//! The underlay's sockets for ESP in UDP. They are opened with the first encrypted network, without
//! disturbing the VXLAN sockets, and kept until the underlay is reopened.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use dataplane::device::netns::Netns;
use dataplane::port::udp;
use dataplane::wire::esp;
use dataplane::worker::WorkerError;

use super::Plane;
use super::io_backend::{self, IoBackend};
use super::port::{Device, Port};
use super::port_spec::PortSpec;
use super::reconcile::RETRY_INTERVAL;

/// Whether an underlay by UDP sockets has those for ESP.
#[derive(Debug)]
pub enum Sockets {
    /// Nobody has wanted them yet.
    Unwanted,
    /// They are open.
    Open,
    /// They can't be had.
    Refused {
        /// Why.
        reason: String,
        /// When they were last tried.
        tried: Instant,
    },
}

impl Sockets {
    fn is_to_be_tried(&self) -> bool {
        match self {
            Self::Unwanted => true,
            Self::Open => false,
            Self::Refused { tried, .. } => tried.elapsed() >= RETRY_INTERVAL,
        }
    }
}

/// What `show ports` says of them behind how the device is driven.
impl fmt::Display for Sockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unwanted | Self::Open => Ok(()),
            Self::Refused { reason, .. } => write!(f, ", encrypted networks unavailable: {reason}"),
        }
    }
}

impl Port {
    /// Opens the sockets if there are encrypted networks. If they can't be had, clear networks go on, and
    /// it is tried again.
    pub(super) fn take_in_esp(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        let (port, workers) = (self.id(), plane.workers());
        let PortSpec::Underlay { tunnels, .. } = &self.spec else { return Ok(()) };
        let Device::Driven { drive: IoBackend::Udp { esp, .. }, .. } = &mut self.device else {
            return Ok(());
        };
        if !tunnels.sealed || !esp.is_to_be_tried() {
            return Ok(());
        }
        let opened = Netns::current().map_err(Into::into).and_then(|netns| {
            io_backend::udp_queues(&netns, workers.len(), port, tunnels.address, esp::UDP_PORT)
        });
        let queues = match opened {
            Ok(queues) => queues,
            Err(error) => {
                let reason = error.to_string();
                // The same again is no news.
                if !matches!(esp, Sockets::Refused { reason: before, .. } if *before == reason) {
                    tracing::warn!(
                        %error,
                        "cannot open ESP sockets; encrypted networks are unavailable"
                    );
                }
                *esp = Sockets::Refused { reason, tried: Instant::now() };
                return Ok(());
            }
        };
        *esp = Sockets::Open;
        let extended =
            queues.zip(workers).zip(&self.counters).try_for_each(|((queue, worker), counters)| {
                worker
                    .extend(port, Arc::clone(counters), |clear| Box::new(udp::both([clear, queue])))
            });
        self.lose_on_error(plane, extended)
    }
}
