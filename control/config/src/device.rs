//! A port's device: its kind (TAP, veth, existing, ...), network namespace and I/O backend.

use std::path::PathBuf;

use derive_more::Display;

use crate::document::keywords;

/// The device through which a port sends and receives frames.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortDevice {
    /// A TAP device that heddle creates and moves into a namespace.
    Tap {
        /// The destination namespace.
        netns: Netns,
        /// The device's name in that namespace.
        name: String,
    },
    /// A TAP device or veth end that heddle creates in its own namespace, for a container engine to
    /// move, rename and configure.
    Handover {
        /// The device's name before the engine moves it.
        name: String,
        /// The destination namespace, if known. Setting it later does not recreate the device.
        netns: Option<Netns>,
        /// The I/O backend of heddle's end of the veth pair; `None` for a TAP device.
        io: Option<Io>,
    },
    /// A veth pair that heddle creates. One end moves into a namespace, and heddle keeps the other.
    Veth {
        /// The destination namespace.
        netns: Netns,
        /// The name of the moved end.
        name: String,
        /// The I/O backend of heddle's end.
        io: Io,
    },
    /// An existing device, which heddle leaves unchanged.
    Existing {
        /// The device's namespace; `None` is heddle's own.
        netns: Option<Netns>,
        /// The device's name in that namespace.
        name: String,
        /// The I/O backend.
        io: Io,
    },
    /// A TAP device that heddle creates in its own namespace, by which the host is a member of the
    /// network.
    Host {
        /// The device's name.
        name: String,
    },
    /// A guest's rings, which its hypervisor shares through a socket.
    VhostUser(VhostUser),
    /// In-memory queues, for tests and benchmarks.
    Memory,
    /// A capture file, for `heddle replay`.
    Pcap,
}

/// The socket of a vhost-user port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VhostUser {
    /// heddle's role.
    pub role: VhostUserRole,
    /// The socket's path.
    pub socket: PathBuf,
}

/// Which side of a vhost-user socket heddle is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VhostUserRole {
    /// heddle listens.
    Server,
    /// The hypervisor listens, and heddle connects.
    Client,
}

keywords!(VhostUserRole { "server" => Server, "client" => Client });

/// A network namespace.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Display)]
pub enum Netns {
    /// A name under `/run/netns`.
    Name(String),
    /// A namespace file, such as `/proc/1234/ns/net`.
    #[display("{}", _0.display())]
    Path(PathBuf),
}

impl Netns {
    /// The namespace that heddle runs in.
    pub fn own() -> Self {
        Self::Path("/proc/self/ns/net".into())
    }
}

/// The I/O backend of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Io {
    /// heddle chooses the backend from the device's capabilities.
    #[default]
    Auto,
    /// AF_XDP sockets.
    AfXdp,
    /// An AF_PACKET socket, which passes GSO packets unsegmented.
    AfPacket,
}

keywords!(Io { "auto" => Auto, "af_xdp" => AfXdp, "af_packet" => AfPacket });

impl PortDevice {
    /// Whether a container engine moves and configures the device, including its addresses.
    pub fn is_an_engines(&self) -> bool {
        matches!(self, Self::Handover { .. })
    }

    /// Whether a kernel device that was created with this configuration can be reused for the
    /// configuration `other`.
    pub fn is_as_good_as(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Handover { name, io, .. },
                Self::Handover { name: other_name, io: other_io, .. },
            ) => (name, io) == (other_name, other_io),
            (Self::VhostUser(_), Self::VhostUser(_)) => true,
            _ => self == other,
        }
    }

    /// The socket of a vhost-user port.
    pub fn vhost_user(&self) -> Option<&VhostUser> {
        if let Self::VhostUser(socket) = self { Some(socket) } else { None }
    }

    /// The kernel device's name, if there is a kernel device.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Tap { name, .. }
            | Self::Handover { name, .. }
            | Self::Veth { name, .. }
            | Self::Existing { name, .. }
            | Self::Host { name } => Some(name),
            Self::VhostUser(_) | Self::Memory | Self::Pcap => None,
        }
    }

    /// The kernel device's namespace, unless it is heddle's own.
    pub fn netns(&self) -> Option<&Netns> {
        match self {
            Self::Tap { netns, .. } | Self::Veth { netns, .. } => Some(netns),
            Self::Handover { netns, .. } | Self::Existing { netns, .. } => netns.as_ref(),
            Self::Host { .. } | Self::VhostUser(_) | Self::Memory | Self::Pcap => None,
        }
    }

    /// The I/O backend, for the kinds of device that have a choice.
    pub fn io(&self) -> Option<Io> {
        match self {
            Self::Veth { io, .. } | Self::Existing { io, .. } => Some(*io),
            Self::Handover { io, .. } => *io,
            Self::Tap { .. }
            | Self::Host { .. }
            | Self::VhostUser(_)
            | Self::Memory
            | Self::Pcap => None,
        }
    }
}
