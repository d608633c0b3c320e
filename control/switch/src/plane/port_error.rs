//! The errors that keep a port closed.

use std::path::{Path, PathBuf};
use std::time::Instant;

use dataplane::worker::WorkerError;
use netdev::netns::{self, Identity};
use netdev::xdp::InheritedPins;
use thiserror::Error;

use super::device::DeviceError;
use super::frame_match::MissingAddress;
use super::io_backend::IoBackendError;
use super::port::Device;

#[derive(Debug, Error)]
pub(super) enum PortError {
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Netns(#[from] netns::Error),
    #[error(transparent)]
    Drive(#[from] IoBackendError),
    /// The configured I/O backend cannot be opened.
    #[error("{error}{}", advice.map(|advice| format!("; {advice}")).unwrap_or_default())]
    BackendUnavailable {
        error: Box<IoBackendError>,
        /// Advice on a configuration change that would let the port open.
        advice: Option<&'static str>,
        /// The pins of a previous process's XDP program, which stays attached while the port is
        /// closed.
        left: Option<InheritedPins>,
    },
    /// The old process of a hot restart has not handed over the port's queues.
    #[error("the old process holds the device until it exits")]
    Held,
    #[error(transparent)]
    Worker(#[from] WorkerError),
    #[error("cannot duplicate the TAP descriptor for carrier control: {0}")]
    Descriptor(#[from] std::io::Error),
    #[error(transparent)]
    Address(#[from] MissingAddress),
    #[error("there is no device `{name}` {}", describe_netns(netns.as_deref()))]
    NoDevice { name: String, netns: Option<PathBuf> },
    #[error("`{0}` is not an Ethernet device, so no LAN can be switched through it")]
    NotEthernet(String),
    #[error("the host has no default route, and [underlay] names no device")]
    NoUnderlayDevice,
    #[error(
        "this host has no local {kind} `{name}`; give that of a directory service by its numeric ID"
    )]
    NoAccount { kind: &'static str, name: String },
    #[error("cannot use the socket {}: {source}", path.display())]
    Socket { path: PathBuf, source: std::io::Error },
    #[error("cannot keep the guest's frames from the host's stack: {0}")]
    Isolation(#[from] netdev::isolate::Error),
}

impl PortError {
    pub(super) fn into_waiting(self, netns: Option<Identity>) -> Device {
        let reason = self.to_string();
        let tried = Instant::now();
        let is_missing = matches!(self, Self::NoDevice { .. } | Self::Address(_));
        let pins = if let Self::BackendUnavailable { left, .. } = self { left } else { None };
        Device::Waiting { reason, tried, netns, missing: is_missing, left: pins }
    }
}

fn describe_netns(netns: Option<&Path>) -> String {
    netns.map_or_else(|| "here".to_owned(), |netns| format!("in {}", netns.display()))
}
