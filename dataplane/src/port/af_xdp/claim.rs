//! Exclusive use of a device: an XDP program redirects all its frames to AF_XDP ports.

use std::sync::Arc;

use derive_more::Display;
use netdev::ethtool;
use netdev::netlink::{self, Netlink};
use netdev::xdp::{self, Pins, Program};

use super::{AfXdp, Error, Meter, Mode, Peer, Queue, Settings, Umem};
use crate::ids::PortId;

/// Why a device could not be claimed.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// No device has this name.
    #[error("no device `{0}`")]
    NoDevice(String),
    /// The device lookup failed.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// The device's queue count could not be read.
    #[error(transparent)]
    Queues(#[from] ethtool::Error),
    /// The XDP program could not be loaded, attached or detached.
    #[error(transparent)]
    Program(#[from] xdp::Error),
    /// An AF_XDP socket could not be opened.
    #[error(transparent)]
    Socket(#[from] Error),
}

/// An XDP program that redirects all frames of a device to AF_XDP ports, one per receive queue. It
/// stays attached until [`Claim::release`].
#[derive(Debug)]
pub struct Claim {
    program: Program,
    xdp_modes: Driven,
    socket_stats: Vec<Arc<Meter>>,
}

/// A device's XDP attach mode and AF_XDP copy mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Display)]
#[display("{program} mode, {bytes}")]
pub struct Driven {
    /// The XDP attach mode.
    pub program: xdp::Mode,
    /// Copy or zero-copy.
    pub bytes: Mode,
}

impl Claim {
    /// Redirects all frames of the device `name`, in the calling thread's namespace, to new AF_XDP
    /// sockets with `frames` buffers in each fill ring. Returns the sockets in queue order, as
    /// queues of `port`.
    ///
    /// # Errors
    /// [`ClaimError`]; nothing stays attached then.
    pub fn take(
        umem: &Umem,
        pins: &Pins,
        name: &str,
        (port, frames): (PortId, u32),
    ) -> Result<(Self, Vec<AfXdp>), ClaimError> {
        let link = Netlink::open()?.link(name)?;
        let link = link.ok_or_else(|| ClaimError::NoDevice(name.to_owned()))?;
        let queues = ethtool::queues(name)?.map_or(1, |queues| queues.receive);
        let mut program = Program::load(pins, link.index)?;
        let mode = program.attach(None)?.mode;
        let link_kind = if link.kind.as_deref() == Some("veth") { Peer::Veth } else { Peer::Wire };
        let mut ports = Vec::new();
        for number in 0..queues {
            let queue = Queue { device: link.index, number };
            let socket = AfXdp::open(umem, Settings { port, queue, frames, peer: link_kind })?;
            program.insert_socket(number, socket.socket())?;
            ports.push(socket);
        }
        let xdp_modes =
            Driven { program: mode, bytes: ports.first().map_or(Mode::Copy, AfXdp::mode) };
        let socket_stats = ports.iter().map(|port| Arc::clone(port.meter())).collect();
        Ok((Self { program, xdp_modes, socket_stats }, ports))
    }

    /// The device's attach mode and copy mode.
    pub fn driven(&self) -> Driven {
        self.xdp_modes
    }

    /// Received frames that the kernel dropped because the socket was not read in time.
    pub fn lost(&self) -> u64 {
        self.socket_stats.iter().map(|meter| meter.read().lost()).sum()
    }

    /// Detaches the program. Call it in the device's namespace.
    pub fn release(self) -> Result<(), ClaimError> {
        Ok(self.program.detach()?)
    }
}
