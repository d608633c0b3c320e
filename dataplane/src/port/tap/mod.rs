//! TAP queues: the port of a container. The device is in the container's network namespace, and
//! heddle holds its queues.
//!
//! Every frame has a virtio-net header, so GSO packets of up to 64 KiB stay unsegmented and
//! checksums partial. One system call moves one frame. The header is in the packet's headroom, so a
//! frame is written in place.

pub mod device;

use std::io::IoSlice;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::io::Errno;

use super::scatter::{BATCH_BYTES, ScatterBuffer};
use super::{Port, ReceiveStatus, Refused, coalesce, uso};
use crate::counters::PortCounters;
use crate::ids::PortId;
use crate::memory::{Frame, Packet, Pool};
use crate::offload::Capabilities;
use crate::time::Nanos;

/// One queue of a TAP device.
pub struct Tap {
    port: PortId,
    queue_fd: OwnedFd,
    capabilities: Capabilities,
}

impl Tap {
    /// Creates a port from a queue that [`device::open`] returned.
    pub fn new(port: PortId, queue_fd: OwnedFd) -> Self {
        Self { port, queue_fd, capabilities: uso::capabilities() }
    }
}

impl Port for Tap {
    fn receive(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        _now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus {
        receive(self.queue_fd.as_fd(), self.port, pool, batch, budget, counters, |_| {})
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        let queue = self.queue_fd.as_fd();
        coalesce::transmit(pool, packets, |messages| write(queue, messages))
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        vec![self.queue_fd.as_fd()]
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.readiness()
    }

    fn close(self: Box<Self>, _frames: &mut Vec<Frame>) {}
}

/// Implements [`Port::receive`] for a TAP queue. `correct` may change each frame before it is
/// validated.
#[inline]
pub(super) fn receive(
    queue: BorrowedFd<'_>,
    port: PortId,
    pool: &mut Pool,
    batch: &mut Vec<Packet>,
    budget: usize,
    counters: &PortCounters,
    correct: impl Fn(&mut [u8]),
) -> ReceiveStatus {
    let mut bytes = 0;
    for _ in 0..budget {
        let Some(mut buffer) = ScatterBuffer::new(pool, port) else { break };
        let read_len = match rustix::io::readv(queue, &mut buffer.io_vectors()) {
            Ok(read_len) => read_len,
            Err(error) => {
                buffer.free(pool);
                return status_for_error(error);
            }
        };
        match buffer.into_corrected_packet(read_len, pool, &correct) {
            Ok(packet) => {
                bytes += packet.len();
                batch.push(packet);
            }
            Err(reason) => counters.count_rx_drops(reason, 1),
        }
        if bytes >= BATCH_BYTES {
            break;
        }
    }
    ReceiveStatus::More
}

/// Writes only the first message, because a TAP accepts one frame per system call.
fn write(queue: BorrowedFd<'_>, messages: &[&[IoSlice<'_>]]) -> Result<usize, Errno> {
    let message = messages.first().copied().unwrap_or_default();
    rustix::io::writev(queue, message).map(|_| 1)
}

fn status_for_error(error: Errno) -> ReceiveStatus {
    match error {
        Errno::INTR | Errno::NOBUFS => ReceiveStatus::More,
        // The device was deleted with its namespace, or the queue was detached.
        Errno::BADFD | Errno::BADF | Errno::NODEV => ReceiveStatus::Gone,
        // The queue is empty, or the device is down.
        _ => ReceiveStatus::Empty,
    }
}
