//! The underlay port while a kernel VXLAN device has the UDP port, for flow offload. Workers send
//! by sockets as ever, and read from a TAP what the device's program has not forwarded. Those
//! packets have their outer headers, and may be GSO packets.

use std::os::fd::BorrowedFd;

use super::socket::Sockets;
use super::transmit::Sender;
use crate::counters::PortCounters;
use crate::ids::PortId;
use crate::memory::{Frame, Packet, Pool};
use crate::offload::Capabilities;
use crate::port::tap::Tap;
use crate::port::{Port, ReceiveStatus, Refused};
use crate::time::Nanos;

/// One worker's queue of the TAP, and its sending sockets.
pub(super) struct BehindDevice {
    misses: Tap,
    sender: Sender,
}

impl BehindDevice {
    pub(super) fn new(port: PortId, Sockets { receiving, sending, .. }: Sockets) -> Self {
        Self { misses: Tap::new(port, receiving), sender: Sender::new(sending) }
    }
}

impl Port for BehindDevice {
    fn receive(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus {
        self.misses.receive(pool, batch, budget, now, counters)
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        self.sender.transmit(pool, packets)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        self.misses.readiness()
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.readiness().into_iter().chain(self.sender.sockets()).collect()
    }

    fn close(self: Box<Self>, _frames: &mut Vec<Frame>) {}
}
