//! Exclusive use of a device: an XDP program redirects all its frames to AF_XDP ports.

use std::fmt;
use std::sync::Arc;

use super::{AfXdp, Error, Meter, Mode, Peer, Queue, Settings, Umem};
use crate::device::ethtool;
use crate::device::netlink::{self, Netlink};
use crate::device::xdp::{self, Pins, Program};
use crate::ids::PortId;

/// Why a device can't be had.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// No device is called like this.
    #[error("no device `{0}`")]
    NoDevice(String),
    /// The kernel does not say which devices there are.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// Nor how many queues this one has.
    #[error(transparent)]
    Queues(#[from] ethtool::Error),
    /// No XDP program.
    #[error(transparent)]
    Program(#[from] xdp::Error),
    /// No AF_XDP socket.
    #[error(transparent)]
    Socket(#[from] Error),
}

/// An XDP program that gives all frames of a device to AF_XDP ports, one for each queue by which it
/// receives. It stays attached until [`Claim::release`].
#[derive(Debug)]
pub struct Claim {
    program: Program,
    driven: Driven,
    meters: Vec<Arc<Meter>>,
}

/// How a device is driven: where its program runs, and who moves the bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Driven {
    /// In the driver or in the kernel's stack.
    pub program: xdp::Mode,
    /// The kernel or the device.
    pub bytes: Mode,
}

impl Claim {
    /// Takes the device `name` of the calling thread's namespace, as port `port`, with so many `frames`
    /// that wait for arrivals at each queue. The ports are in the order of the queues.
    ///
    /// # Errors
    ///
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
        let peer = if link.kind.as_deref() == Some("veth") { Peer::Veth } else { Peer::Wire };
        let mut ports = Vec::new();
        for number in 0..queues {
            let queue = Queue { device: link.index, number };
            let socket = AfXdp::open(umem, Settings { port, queue, frames, peer })?;
            program.insert_socket(number, socket.socket())?;
            ports.push(socket);
        }
        let driven = Driven { program: mode, bytes: ports.first().map_or(Mode::Copy, AfXdp::mode) };
        let meters = ports.iter().map(|port| Arc::clone(port.meter())).collect();
        Ok((Self { program, driven, meters }, ports))
    }

    /// How the device is driven.
    pub fn driven(&self) -> Driven {
        self.driven
    }

    /// Frames that arrived and that the kernel has lost, since nobody took them in time.
    pub fn lost(&self) -> u64 {
        self.meters.iter().map(|meter| meter.read().lost()).sum()
    }

    /// Gives the device back. To be called in its namespace.
    ///
    /// # Errors
    ///
    /// [`ClaimError::Program`] if the program can't be taken off.
    pub fn release(self) -> Result<(), ClaimError> {
        Ok(self.program.detach()?)
    }
}

impl fmt::Display for Driven {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} mode, {}", self.program, self.bytes)
    }
}
