//! Transmits on a packet socket that another worker reads.

use std::os::fd::{AsFd, BorrowedFd};

use super::socket::Socket;
use super::system;
use crate::counters::PortCounters;
use crate::memory::{Frame, Packet, Pool};
use crate::offload::Capabilities;
use crate::port::{Port, ReceiveStatus, Refused, coalesce, uso};
use crate::time::Nanos;

/// One worker's transmit side of a shared packet socket. The kernel takes no lock of the socket to
/// send, so workers do not wait for each other. The [`Queue`](super::Queue) that reads the socket
/// also hands it over in a hot restart.
#[derive(Debug)]
pub struct Transmitter {
    socket: Socket,
    capabilities: Capabilities,
}

impl Transmitter {
    /// Creates a port from a clone of a [`Queue`](super::Queue)'s socket.
    pub fn new(socket: Socket) -> Self {
        Self { socket, capabilities: uso::capabilities() }
    }
}

impl Port for Transmitter {
    fn receive(
        &mut self,
        _: &mut Pool,
        _: &mut Vec<Packet>,
        _: usize,
        _: Nanos,
        _: &PortCounters,
    ) -> ReceiveStatus {
        ReceiveStatus::Empty
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        coalesce::transmit(pool, packets, |messages| system::send(self.socket.as_fd(), messages))
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        Vec::new()
    }

    fn is_transmit_only(&self) -> bool {
        true
    }

    fn close(self: Box<Self>, _: &mut Vec<Frame>) {}
}
