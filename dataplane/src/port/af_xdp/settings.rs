//! The settings and bind options of an AF_XDP port, and the error of opening one.

use derive_more::Display;
use rustix::io::Errno;
use rustix::net::xdp::SocketAddrXdpFlags;
use thiserror::Error;

use crate::ids::PortId;

/// One queue of a device.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Queue {
    /// The device's index in its namespace.
    pub device: u32,
    /// The queue, counted from zero.
    pub number: u32,
}

/// An AF_XDP socket could not be opened.
#[derive(Debug, Error)]
#[error("AF_XDP on queue {} of device {}: {step}: {source}", queue.number, queue.device)]
pub struct Error {
    /// The queue.
    pub queue: Queue,
    /// The operation that failed.
    pub step: &'static str,
    /// The kernel's error: `EBUSY` if another socket has the queue.
    pub source: Errno,
}

impl Error {
    /// Whether another AF_XDP socket is already bound to the queue.
    pub fn is_busy(&self) -> bool {
        self.source == Errno::BUSY
    }
}

/// The kind of link behind the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Peer {
    /// A veth, which copies transmitted frames at once.
    Veth,
    /// A NIC, which may read a frame after the send call has returned.
    Wire,
}

/// The settings for opening a port.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The port's number.
    pub port: PortId,
    /// The queue.
    pub queue: Queue,
    /// The number of frames in the fill ring, at most 32,768. An idle port holds this many buffers,
    /// and can absorb a burst of this size while its worker is busy. While the worker reads a
    /// longer burst, the port borrows spare buffers, until at least 4,096 frames wait.
    pub frames: u32,
    /// The kind of link.
    pub peer: Peer,
}

/// The copy mode of an AF_XDP socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Display)]
#[display(rename_all = "kebab-case")]
pub enum Mode {
    /// The kernel copies between the device's buffers and the UMEM.
    Copy,
    /// The device reads and writes the UMEM directly.
    ZeroCopy,
}

/// The bind options for a device with its own UMEM registration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Binding {
    /// The copy mode. Zero-copy needs the XDP program in driver mode.
    pub mode: Mode,
    /// Whether a frame may span several buffers (`XDP_USE_SG`, Linux 6.6). Few drivers support that
    /// in zero-copy mode.
    pub multi_buffer: bool,
}

impl Binding {
    /// All combinations of bind options, in order of preference. Binding fails for those that the
    /// kernel or the driver does not support.
    pub const ALL: [Self; 4] = [
        Self { mode: Mode::ZeroCopy, multi_buffer: true },
        Self { mode: Mode::ZeroCopy, multi_buffer: false },
        Self { mode: Mode::Copy, multi_buffer: true },
        Self { mode: Mode::Copy, multi_buffer: false },
    ];

    /// The largest MTU whose frames fit one buffer: a chunk, less the kernel's headroom
    /// (`XDP_PACKET_HEADROOM`), the Ethernet header, two tags and the FCS.
    pub const SINGLE_BUFFER_MTU: u32 = 4096 - 256 - 14 - 2 * 4 - 4;

    /// Whether a socket with these options can receive full-size frames at this MTU.
    pub const fn carries(self, mtu: u32) -> bool {
        self.multi_buffer || mtu <= Self::SINGLE_BUFFER_MTU
    }

    pub(super) fn flags(self) -> SocketAddrXdpFlags {
        let mut flags = SocketAddrXdpFlags::XDP_USE_NEED_WAKEUP;
        flags.set(SocketAddrXdpFlags::XDP_ZEROCOPY, self.mode == Mode::ZeroCopy);
        flags.set(SocketAddrXdpFlags::XDP_COPY, self.mode == Mode::Copy);
        flags.set(SocketAddrXdpFlags::XDP_USE_SG, self.multi_buffer);
        flags
    }
}
