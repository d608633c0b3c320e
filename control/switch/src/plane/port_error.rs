//! Why a port cannot be served.

use std::path::{Path, PathBuf};
use std::time::Instant;

use dataplane::device::netns::{self, Identity};
use dataplane::device::xdp::InheritedPins;
use dataplane::worker::WorkerError;
use thiserror::Error;

use super::device::DeviceError;
use super::frame_match::MissingAddress;
use super::io_backend::IoBackendError;
use super::port::Device;

/// Why a port can't be served.
#[derive(Debug, Error)]
pub(super) enum PortError {
    /// No device.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// No namespace.
    #[error(transparent)]
    Netns(#[from] netns::Error),
    /// Nothing to drive it with.
    #[error(transparent)]
    Drive(#[from] IoBackendError),
    /// Its device can't be opened in the way that is configured.
    #[error("{error}{}", advice.map(|advice| format!("; {advice}")).unwrap_or_default())]
    Undriven {
        /// Why.
        error: Box<IoBackendError>,
        /// The configuration that would work.
        advice: Option<&'static str>,
        /// The program of an earlier process, which stays on the device meanwhile.
        left: Option<InheritedPins>,
    },
    /// The heddle before this one has not left it.
    #[error("the old process holds the device until it exits")]
    Held,
    /// No worker.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// No descriptor left.
    #[error("cannot duplicate the TAP descriptor for carrier control: {0}")]
    Descriptor(#[from] std::io::Error),
    /// No address.
    #[error(transparent)]
    Address(#[from] MissingAddress),
    /// An existing device does not exist.
    #[error("there is no device `{name}` {}", place(netns.as_deref()))]
    NoDevice {
        /// Its name.
        name: String,
        /// Where it was looked for.
        netns: Option<PathBuf>,
    },
}

impl PortError {
    /// A port that waits until this is over.
    pub(super) fn wait(self, netns: Option<Identity>) -> Device {
        let (reason, tried) = (self.to_string(), Instant::now());
        let missing = matches!(self, Self::NoDevice { .. } | Self::Address(_));
        let left = if let Self::Undriven { left, .. } = self { left } else { None };
        Device::Waiting { reason, tried, netns, missing, left }
    }
}

fn place(netns: Option<&Path>) -> String {
    netns.map_or_else(|| "here".to_owned(), |netns| format!("in {}", netns.display()))
}
