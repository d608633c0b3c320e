//! A bare AF_XDP forwarder between two devices, without a pipeline: the baseline of benchmarks.

use std::sync::Arc;

use netdev::xdp::Pins;
use thiserror::Error;

use crate::counters::PortCounters;
use crate::engine::BATCH;
use crate::ids::PortId;
use crate::memory::{Arena, ArenaError, Geometry, Ledger, Packet, Pool};
use crate::port::Port;
use crate::port::af_xdp::{self, AfXdp, Claim, ClaimError, Driven, Umem};
use crate::time::Nanos;

/// The number of frames in each AF_XDP fill ring: the same as the switch uses when it has few
/// ports.
const FILL_FRAMES: u32 = 1024;

/// The packet memory's size: enough buffers for the fill rings, the transmit rings and one batch.
const BUFFER_COUNTS: Geometry = Geometry { owners: 1, small: 6 * FILL_FRAMES as usize, runs: 64 };

/// Why a forwarder could not be opened or closed.
#[derive(Debug, Error)]
pub enum ForwarderError {
    /// The packet memory could not be allocated.
    #[error(transparent)]
    Memory(#[from] ArenaError),
    /// The UMEM could not be registered.
    #[error(transparent)]
    Socket(#[from] af_xdp::Error),
    /// The XDP program or the AF_XDP sockets of a device could not be set up or removed.
    #[error(transparent)]
    Claim(#[from] ClaimError),
}

/// The counters of one device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Tally {
    /// Frames transmitted.
    pub sent: u64,
    /// Received frames that the kernel dropped.
    pub lost: u64,
}

/// A forwarder between two devices.
#[derive(Debug)]
pub struct Forwarder {
    left: Side,
    right: Side,
    pool: Pool,
    batch: Vec<Packet>,
}

#[derive(Debug)]
struct Side {
    claim: Claim,
    ports: Vec<AfXdp>,
    counters: PortCounters,
}

impl Forwarder {
    /// Attaches XDP programs that redirect all frames of two devices in the calling thread's
    /// namespace. They stay attached until [`Forwarder::close`].
    pub fn open(pins: &Pins, devices: [&str; 2]) -> Result<Self, ForwarderError> {
        let pool = Arena::create(BUFFER_COUNTS)?.remove(0);
        let umem = Umem::register(Arc::new(Ledger::new(Arc::clone(pool.arena()))))?;
        let [left, right] = devices;
        let left = Side::open(&umem, pins, left, PortId(0))?;
        let right = Side::open(&umem, pins, right, PortId(1))?;
        Ok(Self { left, right, pool, batch: Vec::with_capacity(BATCH) })
    }

    /// Forwards one batch from each queue of each device to the other device.
    pub fn turn(&mut self) {
        let Self { left, right, pool, batch } = self;
        forward(left, right, pool, batch);
        forward(right, left, pool, batch);
    }

    /// The XDP and copy mode of each device.
    pub fn driven(&self) -> [Driven; 2] {
        [&self.left, &self.right].map(|side| side.claim.driven())
    }

    /// Closes the sockets and detaches the XDP programs. Call it in the devices' namespace.
    pub fn close(self) -> Result<(), ForwarderError> {
        let Self { left, right, mut pool, .. } = self;
        let mut frames = Vec::new();
        for side in [left, right] {
            side.ports.into_iter().for_each(|port| Box::new(port).close(&mut frames));
            side.claim.release()?;
            frames.drain(..).for_each(|frame| pool.give(frame));
        }
        Ok(())
    }
}

/// Forwards one batch from each queue of `from` to the first queue of `to`.
fn forward(from: &mut Side, to: &mut Side, pool: &mut Pool, batch: &mut Vec<Packet>) {
    let Some(egress) = to.ports.first_mut() else { return };
    for port in &mut from.ports {
        port.receive(pool, batch, BATCH, Nanos::default(), &from.counters);
        if batch.is_empty() {
            continue;
        }
        let packets = batch.len() as u64;
        let refused = egress.transmit(pool, batch);
        to.counters.tx_packets.add(packets - refused.full - refused.failed);
    }
}

impl Side {
    fn open(umem: &Umem, pins: &Pins, name: &str, port: PortId) -> Result<Self, ForwarderError> {
        let (claim, ports) = Claim::take(umem, pins, name, (port, FILL_FRAMES))?;
        Ok(Self { claim, ports, counters: PortCounters::default() })
    }
}
