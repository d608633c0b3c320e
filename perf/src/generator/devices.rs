//! Opens the devices on which the generator sends and receives, with AF_XDP or packet sockets.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use dataplane::ids::PortId;
use dataplane::memory::{Arena, ArenaError, Geometry, Ledger};
use dataplane::port::af_packet::socket::{self, SocketError};
use dataplane::port::af_xdp::{self, AfXdp, Claim, ClaimError, Peer, Queue, Settings, Umem};
use dataplane::port::{Port, af_packet};
use netdev::netlink::{self, Netlink};
use netdev::netns::{self, Netns};
use netdev::xdp::Pins;
use thiserror::Error;

use super::tester::TesterIo;

/// Receive buffers per queue, for the frames that arrive while the tester is sending.
const RX_BUFFERS: u32 = 4096;

/// Packet memory for both devices, their transmit rings and frames in flight. Jumbo frames use the
/// large buffers.
const POOL_GEOMETRY: Geometry = Geometry { owners: 1, small: 6 * RX_BUFFERS as usize, runs: 512 };

/// The I/O backend for sending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SendBackend {
    /// AF_XDP, which sends each frame separately.
    AfXdp,
    /// A packet socket, which sends UDP bursts as GSO packets. That takes less than half of the
    /// sender's CPU time.
    PacketSocket,
}

/// A device and its network namespace.
#[derive(Clone, Copy, Debug)]
pub struct DeviceRef<'a> {
    /// The device's network namespace.
    pub netns: &'a Netns,
    /// The device's name in that namespace.
    pub device: &'a str,
}

/// Why a device cannot be used.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum DeviceError {
    #[error(transparent)]
    Memory(#[from] ArenaError),
    #[error(transparent)]
    Netns(#[from] netns::Error),
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error(transparent)]
    Socket(#[from] af_xdp::Error),
    #[error(transparent)]
    PacketSocket(#[from] SocketError),
    #[error(transparent)]
    Claim(#[from] ClaimError),
}

/// How long to retry binding an AF_XDP socket while the device queue is still bound to a closed
/// one.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// Holds the receiving device and the UMEM while the tester runs.
#[derive(Debug)]
pub struct OpenDevices {
    rx_claim: Option<(Netns, Claim)>,
    _umem: Umem,
}

/// Opens the sending device, and optionally a receiving device, all of whose traffic is redirected
/// to the tester. They may be the same device.
pub fn open(
    pins: &Pins,
    (sender, backend): (DeviceRef<'_>, SendBackend),
    receiver: Option<DeviceRef<'_>>,
) -> Result<(OpenDevices, TesterIo), DeviceError> {
    let pool = Arena::create(POOL_GEOMETRY)?.remove(0);
    let umem_ledger = Arc::new(Ledger::new(Arc::clone(pool.arena())));
    let umem = sender.netns.run(|| Umem::register(umem_ledger))??;
    let mut ports: Vec<Box<dyn Port>> = Vec::new();
    let mut receiver_claim = None;
    if let Some(DeviceRef { netns, device }) = receiver {
        let port_and_buffers = (PortId(1), RX_BUFFERS);
        let attach_xdp = || Ok(Claim::take(&umem, pins, device, port_and_buffers)?);
        let (claim, queues) = netns.run(|| retry_while_busy(attach_xdp))??;
        ports.extend(queues.into_iter().map(|port| Box::new(port) as Box<dyn Port>));
        receiver_claim = Some((Netns::open(netns.path())?, claim));
    }
    // If the same device sends and receives, reuse the receiving socket, because a queue can have
    // only one AF_XDP socket.
    let is_also_sender = |receiver: DeviceRef<'_>| {
        let is_same_netns = receiver.netns.identity()? == sender.netns.identity()?;
        Ok::<_, netns::Error>(is_same_netns && receiver.device == sender.device)
    };
    if !receiver.map(is_also_sender).transpose()?.unwrap_or(false) {
        let try_open = || open_sender(&umem, sender.device, backend);
        ports.insert(0, sender.netns.run(|| retry_while_busy(try_open))??);
    }
    Ok((OpenDevices { rx_claim: receiver_claim, _umem: umem }, TesterIo { pool, ports }))
}

/// Retries `open` while the device queue is busy. The kernel releases a closed AF_XDP socket's
/// queue asynchronously (`xp_put_pool`), so the previous run's socket may still be bound.
fn retry_while_busy<T>(open: impl Fn() -> Result<T, DeviceError>) -> Result<T, DeviceError> {
    let started = Instant::now();
    loop {
        match open() {
            Err(DeviceError::Socket(error) | DeviceError::Claim(ClaimError::Socket(error)))
                if error.is_busy() && started.elapsed() < BUSY_TIMEOUT =>
            {
                thread::sleep(Duration::from_millis(20));
            }
            result => return result,
        }
    }
}

/// Opens the sending port without an XDP program, so the kernel still gets what the device
/// receives.
fn open_sender(
    umem: &Umem,
    name: &str,
    backend: SendBackend,
) -> Result<Box<dyn Port>, DeviceError> {
    let link = Netlink::open()?.link(name)?;
    let link = link.ok_or_else(|| ClaimError::NoDevice(name.to_owned()))?;
    if backend == SendBackend::PacketSocket {
        let socket = socket::open(link.index, &socket::Options::default())?.remove(0);
        return Ok(Box::new(af_packet::Queue::new(PortId(0), socket)));
    }
    let queue = Queue { device: link.index, number: 0 };
    let settings = Settings { port: PortId(0), queue, frames: 1, peer: Peer::Wire };
    Ok(Box::new(AfXdp::open(umem, settings)?))
}

impl OpenDevices {
    /// Frames that arrived but were dropped because the tester fell behind. The system under test
    /// did not lose them.
    pub fn missed(&self) -> u64 {
        self.rx_claim.as_ref().map_or(0, |(_, claim)| claim.lost())
    }

    /// Releases the receiving device. Close the tester first.
    pub fn close(self) -> Result<(), DeviceError> {
        let Some((netns, claim)) = self.rx_claim else { return Ok(()) };
        Ok(netns.run(|| claim.release())??)
    }
}
