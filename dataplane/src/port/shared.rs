//! The port for a device that is shared with the host. It combines one port for unicast to heddle's MAC addresses with another for
//! multicast, which the host receives too.

use std::os::fd::BorrowedFd;

use super::{Port, ReceiveStatus, Refused};
use crate::counters::PortCounters;
use crate::memory::{Frame, Lent, Packet, Pool};
use crate::offload::Capabilities;
use crate::time::Nanos;

/// Combines a unicast and a multicast port. Both receive, and the unicast port transmits.
#[derive(Debug)]
pub struct Shared<U, G> {
    unicast: U,
    multicast: G,
}

impl<U: Port, G: Port> Shared<U, G> {
    /// Combines the unicast and the multicast port.
    pub fn new(unicast: U, multicast: G) -> Self {
        Self { unicast, multicast }
    }
}

impl<U: Port, G: Port> Port for Shared<U, G> {
    fn receive(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus {
        // Multicast gets at most half of the budget, so that neither port starves the other.
        let old_len = batch.len();
        let multicast_status = self.multicast.receive(pool, batch, budget / 2, now, counters);
        let budget_left = budget.saturating_sub(batch.len() - old_len);
        let unicast_status = self.unicast.receive(pool, batch, budget_left, now, counters);
        match (unicast_status, multicast_status) {
            (ReceiveStatus::Gone, ReceiveStatus::Gone) => ReceiveStatus::Gone,
            (ReceiveStatus::More, _) | (_, ReceiveStatus::More) => ReceiveStatus::More,
            _ => ReceiveStatus::Empty,
        }
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        self.unicast.transmit(pool, packets)
    }

    fn capabilities(&self) -> Capabilities {
        self.unicast.capabilities()
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        [self.unicast.readiness(), self.multicast.readiness()].concat()
    }

    fn leftover(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        counters: &PortCounters,
    ) {
        self.multicast.leftover(pool, batch, budget / 2, counters);
        self.unicast.leftover(pool, batch, budget.saturating_sub(batch.len()), counters);
    }

    /// The unicast port's descriptors, then the multicast port's. A hot restart can hand the queue off only if both ports have some.
    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let (unicast, groups) = (self.unicast.descriptors(), self.multicast.descriptors());
        if unicast.is_empty() || groups.is_empty() {
            Vec::new()
        } else {
            [unicast, groups].concat()
        }
    }

    fn parameters(&self) -> Vec<u64> {
        [self.unicast.parameters(), self.multicast.parameters()].concat()
    }

    fn resume(&mut self, pool: &mut Pool, lent: &Lent) {
        self.unicast.resume(pool, lent);
        self.multicast.resume(pool, lent);
    }

    fn close(self: Box<Self>, frames: &mut Vec<Frame>) {
        let Self { unicast, multicast } = *self;
        Box::new(unicast).close(frames);
        Box::new(multicast).close(frames);
    }
}
