//! Errors from opening a device's I/O backend.

use dataplane::port::af_packet::socket;
use dataplane::port::{af_xdp, udp};
use dataplane::worker::WorkerError;
use netdev::{ethtool, netlink, netns, xdp};
use rustix::io::Errno;
use thiserror::Error;

use super::stack::Unsupported;
use crate::plane::pinned_memory::MemoryShortage;
use crate::plane::private_netns::PortResourcesError;

/// An error in opening an I/O backend. The messages give no advice, since that depends on the kind
/// of port: see
/// [`FrameMatch::fallback_advice`](crate::plane::frame_match::FrameMatch::fallback_advice).
#[derive(Debug, Error)]
pub enum IoBackendError {
    #[error(transparent)]
    Netns(#[from] netns::Error),
    #[error(transparent)]
    Resources(#[from] PortResourcesError),
    #[error(transparent)]
    Memory(#[from] MemoryShortage),
    #[error(transparent)]
    Ethtool(#[from] ethtool::Error),
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error(transparent)]
    Packet(#[from] socket::SocketError),
    #[error(transparent)]
    Program(#[from] xdp::Error),
    #[error(transparent)]
    Xdp(#[from] af_xdp::Error),
    #[error(transparent)]
    Udp(#[from] udp::socket::Error),
    #[error(transparent)]
    Worker(#[from] WorkerError),
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error(
        "`{0}` has a trunk network or one with anti_spoof = false or a LAN port, which allows \
         any MAC address, and is shared with the host: AF_XDP cannot separate their frames"
    )]
    AnyMac(String),
    /// A port of kind `device` is on a stacked device, so AF_XDP would have to take all frames of
    /// the lower devices.
    #[error("`{0}` is stacked on other devices, whose frames AF_XDP cannot all take")]
    Stacked(String),
    /// Another port already uses AF_XDP on this device, which can have only one XDP program.
    #[error("another port uses AF_XDP on `{0}`")]
    Shared(String),
    /// VLAN stripping cannot be disabled, so AF_XDP would see no tags and put frames in the wrong
    /// VLAN.
    #[error(
        "`{0}` strips VLAN tags and does not allow turning that off, so AF_XDP cannot see them"
    )]
    Tags(String),
    /// LRO or hardware GRO is fixed on. `feature` is the name in `ethtool -k`.
    #[error("`{device}` merges received TCP segments ({feature} is fixed on), which AF_XDP loses")]
    Merges { device: String, feature: String },
    #[error("the driver of `{device}` refuses native XDP at MTU {mtu}: {cause}")]
    NoNativeXdp { device: String, mtu: u32, cause: xdp::Cause },
    #[error("the driver of `{device}` refuses zero-copy: {source}")]
    NoZeroCopy { device: String, source: Errno },
    /// The driver has no zero-copy mode for multi-buffer frames.
    #[error("the driver of `{device}` has no zero-copy at MTU {mtu}")]
    NoJumboZeroCopy { device: String, mtu: u32 },
    #[error("MTU {mtu} of `{device}` needs multi-buffer AF_XDP, which this kernel lacks")]
    Mtu { device: String, mtu: u32 },
    /// The route to this peer uses encapsulation, or another device than the underlay's, the only
    /// one on which AF_XDP transmits.
    #[error("AF_XDP would not reach peer {0}")]
    UnreachablePeer(String),
}

impl IoBackendError {
    /// Whether the error is not caused by the device: an exiting process still holds it, or a
    /// worker or namespace is gone. No other backend is tried then.
    pub(in crate::plane) fn is_transient(&self) -> bool {
        match self {
            Self::Xdp(error) => error.is_busy(),
            Self::Program(xdp::Error::InUse { .. }) | Self::Worker(_) | Self::Netns(_) => true,
            _ => false,
        }
    }
}
