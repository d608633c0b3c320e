//! Errors from opening a device's I/O backend.

use dataplane::device::{ethtool, netlink, netns, xdp};
use dataplane::port::af_packet::socket;
use dataplane::port::{af_xdp, udp};
use dataplane::worker::WorkerError;
use rustix::io::Errno;
use thiserror::Error;

use super::stack::Unsupported;
use crate::plane::private_netns::PortResourcesError;

/// Why an I/O backend cannot be opened. The messages give no advice, since that depends on the kind
/// of port: see [`Claim::advice`](crate::plane::frame_match::FrameMatch::advice).
#[derive(Debug, Error)]
pub enum IoBackendError {
    /// Its namespace is gone.
    #[error(transparent)]
    Netns(#[from] netns::Error),
    /// What all devices share can't be had.
    #[error(transparent)]
    Backstage(#[from] PortResourcesError),
    /// Its queues can't be counted, or its offloads not be turned off.
    #[error(transparent)]
    Ethtool(#[from] ethtool::Error),
    /// What its driver can do can't be had.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// No packet socket.
    #[error(transparent)]
    Packet(#[from] socket::SocketError),
    /// No XDP program.
    #[error(transparent)]
    Program(#[from] xdp::Error),
    /// No AF_XDP socket.
    #[error(transparent)]
    Xdp(#[from] af_xdp::Error),
    /// No UDP socket.
    #[error(transparent)]
    Udp(#[from] udp::socket::Error),
    /// No worker.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// AF_XDP would lose frames of this kind of device.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    /// The program can't know which frames are not the host's.
    #[error(
        "`{0}` has a trunk network or one with anti_spoof = false, which allows any MAC \
         address, and is shared with the host: AF_XDP cannot separate their frames"
    )]
    AnyStation(String),
    /// A port of kind `device` would need all frames of its lower devices.
    #[error("`{0}` is stacked on other devices, whose frames AF_XDP cannot all take")]
    Stacked(String),
    /// A device has one program.
    #[error("another port uses AF_XDP on `{0}`")]
    Shared(String),
    /// Frames would be in the wrong VLAN.
    #[error(
        "`{0}` strips VLAN tags and does not allow turning that off, so AF_XDP cannot see them"
    )]
    Tags(String),
    /// Bulk TCP would be lost.
    #[error("`{device}` merges received TCP segments ({feature} is fixed on), which AF_XDP loses")]
    Merges {
        /// Its name.
        device: String,
        /// The offload, as `ethtool -k` names it.
        feature: String,
    },
    /// The driver has no XDP, or none in this configuration.
    #[error("the driver of `{device}` refuses native XDP at MTU {mtu}: {cause}")]
    NoNativeXdp {
        /// Its name.
        device: String,
        /// Its MTU, in bytes.
        mtu: u32,
        /// What the kernel said.
        cause: xdp::Cause,
    },
    /// The driver has no zero-copy mode, or none in this configuration.
    #[error("the driver of `{device}` refuses zero-copy: {source}")]
    NoZeroCopy {
        /// Its name.
        device: String,
        /// What the kernel said.
        source: Errno,
    },
    /// The driver has no zero-copy mode for frames of several buffers.
    #[error("the driver of `{device}` has no zero-copy at MTU {mtu}")]
    NoJumboZeroCopy {
        /// Its name.
        device: String,
        /// Its MTU, in bytes.
        mtu: u32,
    },
    /// Long frames would be lost.
    #[error("MTU {mtu} of `{device}` needs multi-buffer AF_XDP, which this kernel lacks")]
    Mtu {
        /// Its name.
        device: String,
        /// Its MTU, in bytes.
        mtu: u32,
    },
    /// AF_XDP transmits by the underlay's device only.
    #[error("AF_XDP would not reach peer {0}")]
    Detour(String),
}

impl IoBackendError {
    /// Whether it says nothing about the device: a process that is ending still holds it, or a worker
    /// is gone. Another way to drive the device is not tried then.
    pub(in crate::plane) fn is_transient(&self) -> bool {
        match self {
            Self::Xdp(error) => error.is_busy(),
            Self::Program(xdp::Error::InUse { .. }) | Self::Worker(_) | Self::Netns(_) => true,
            _ => false,
        }
    }
}
