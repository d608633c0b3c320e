//! Opens the devices on which the generator sends and receives, with AF_XDP or packet sockets.

use std::sync::Arc;

use dataplane::device::netlink::{self, Netlink};
use dataplane::device::netns::{self, Netns};
use dataplane::device::xdp::Pins;
use dataplane::ids::PortId;
use dataplane::memory::{Arena, ArenaError, Geometry, Ledger};
use dataplane::port::af_packet::socket::{self, SocketError};
use dataplane::port::af_xdp::{self, AfXdp, Claim, ClaimError, Peer, Queue, Settings, Umem};
use dataplane::port::{Port, af_packet};
use thiserror::Error;

use super::tester::TesterIo;

/// Frames that wait for arrivals, at each queue: what may come while the tester sends.
const FRAMES: u32 = 4096;

/// For both ends, their transmit rings, and what is on its way in memory. Jumbo frames are in runs.
const GEOMETRY: Geometry = Geometry { owners: 1, small: 6 * FRAMES as usize, runs: 512 };

/// The I/O backend for sending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SendBackend {
    /// AF_XDP: each frame as it is.
    AfXdp,
    /// A packet socket: bursts of UDP are handed over whole, and the kernel cuts them. That costs the sender less than half.
    PacketSocket,
}

/// A device and its network namespace.
#[derive(Clone, Copy, Debug)]
pub struct DeviceRef<'a> {
    /// Its namespace.
    pub netns: &'a Netns,
    /// Its name there.
    pub device: &'a str,
}

/// Why a device cannot be used.
#[derive(Debug, Error)]
pub enum DeviceError {
    /// No packet memory.
    #[error(transparent)]
    Memory(#[from] ArenaError),
    /// A namespace can't be entered.
    #[error(transparent)]
    Netns(#[from] netns::Error),
    /// The kernel says nothing of devices.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// It can't send, or memory can't be registered.
    #[error(transparent)]
    Socket(#[from] af_xdp::Error),
    /// It has no packet sockets.
    #[error(transparent)]
    PacketSocket(#[from] SocketError),
    /// It can't be had.
    #[error(transparent)]
    Claim(#[from] ClaimError),
}

/// Holds the receiving device and the UMEM while the tester runs.
#[derive(Debug)]
pub struct OpenDevices {
    receiver: Option<(Netns, Claim)>,
    /// All sockets share its registration.
    _umem: Umem,
}

/// Opens a device to send by, and one whose arrivals are all taken, if there is to be one; they may be
/// the same. Answers what a tester needs.
///
/// # Errors
///
/// [`DeviceError`].
pub fn open(
    pins: &Pins,
    (sender, by): (DeviceRef<'_>, SendBackend),
    receiver: Option<DeviceRef<'_>>,
) -> Result<(OpenDevices, TesterIo), DeviceError> {
    let pool = Arena::create(GEOMETRY)?.remove(0);
    let ledger = Arc::new(Ledger::new(Arc::clone(pool.arena())));
    let umem = sender.netns.run(|| Umem::register(ledger))??;
    let mut ports: Vec<Box<dyn Port>> = Vec::new();
    let mut claimed = None;
    if let Some(DeviceRef { netns, device }) = receiver {
        let settings = (PortId(1), FRAMES);
        let (claim, queues) = netns.run(|| Claim::take(&umem, pins, device, settings))??;
        ports.extend(queues.into_iter().map(|port| Box::new(port) as Box<dyn Port>));
        claimed = Some((Netns::open(netns.path())?, claim));
    }
    // One queue can't have two sockets, but the one that it has sends as well.
    let is_both = |receiver: DeviceRef<'_>| {
        let same = receiver.netns.identity()? == sender.netns.identity()?;
        Ok::<_, netns::Error>(same && receiver.device == sender.device)
    };
    if !receiver.map(is_both).transpose()?.unwrap_or(false) {
        let port = sender.netns.run(|| open_sender(&umem, sender.device, by))??;
        ports.insert(0, port);
    }
    Ok((OpenDevices { receiver: claimed, _umem: umem }, TesterIo { pool, ports }))
}

/// Without a program nothing arrives here: what the device receives stays the kernel's.
fn open_sender(umem: &Umem, name: &str, by: SendBackend) -> Result<Box<dyn Port>, DeviceError> {
    let link = Netlink::open()?.link(name)?;
    let link = link.ok_or_else(|| ClaimError::NoDevice(name.to_owned()))?;
    if by == SendBackend::PacketSocket {
        let socket = socket::open(link.index, &socket::Options::default())?.remove(0);
        return Ok(Box::new(af_packet::Queue::new(PortId(0), socket)));
    }
    let queue = Queue { device: link.index, number: 0 };
    let settings = Settings { port: PortId(0), queue, frames: 1, peer: Peer::Wire };
    Ok(Box::new(AfXdp::open(umem, settings)?))
}

impl OpenDevices {
    /// Frames that arrived and that the tester was too late for: they are not the subject's loss.
    pub fn missed(&self) -> u64 {
        self.receiver.as_ref().map_or(0, |(_, claim)| claim.lost())
    }

    /// Gives the receiving device back, when the tester is closed.
    ///
    /// # Errors
    ///
    /// [`DeviceError::Claim`] if its XDP program can't be taken off.
    pub fn close(self) -> Result<(), DeviceError> {
        let Some((netns, claim)) = self.receiver else { return Ok(()) };
        Ok(netns.run(|| claim.release())??)
    }
}
