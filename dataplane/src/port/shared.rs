//! The port for a device that is shared with the host. It combines one port for unicast to heddle's
//! MAC addresses with another for multicast, which the host receives too.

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
    /// Whether multicast gets the larger half of an odd budget. It alternates, because the budget
    /// can be one packet.
    rounds_up: bool,
}

impl<U: Port, G: Port> Shared<U, G> {
    /// Combines the unicast and the multicast port.
    pub fn new(unicast: U, multicast: G) -> Self {
        Self { unicast, multicast, rounds_up: false }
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
        let half = if self.rounds_up { budget.div_ceil(2) } else { budget / 2 };
        self.rounds_up = !self.rounds_up;
        let multicast_status = self.multicast.receive(pool, batch, half, now, counters);
        let budget_left = budget.saturating_sub(batch.len() - old_len);
        let unicast_status = self.unicast.receive(pool, batch, budget_left, now, counters);
        match (unicast_status, multicast_status) {
            (ReceiveStatus::Gone, ReceiveStatus::Gone) => ReceiveStatus::Gone,
            // A port without a budget may still have frames.
            _ if half == 0 || budget_left == 0 => ReceiveStatus::More,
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

    /// The unicast port's descriptors, then the multicast port's. A hot restart can hand the queue
    /// off only if both ports have some.
    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let unicast = self.unicast.descriptors();
        let groups = self.multicast.descriptors();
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
        let Self { unicast, multicast, .. } = *self;
        Box::new(unicast).close(frames);
        Box::new(multicast).close(frames);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::ids::PortId;
    use crate::port::memory::Memory;

    #[test]
    fn a_budget_of_one_packet_serves_both_ports_until_they_are_empty() {
        let mut pool = crate::test_packets::pool(67, 1);
        let [(unicast, _unicast_end), (multicast, _multicast_end)] = [0, 1].map(|number| {
            let (queue, mut end) = Memory::pair(PortId(0), 16, Capabilities::default());
            for _ in 0..2 {
                end.tx.push(Packet::holding(&mut pool, PortId(0), &[number]).unwrap()).unwrap();
            }
            (queue, end)
        });
        let mut shared = Shared::new(unicast, multicast);
        let mut batch = Vec::new();
        let counters = PortCounters::default();
        let is_drained = (0..8).any(|_| {
            shared.receive(&mut pool, &mut batch, 1, Nanos(0), &counters) == ReceiveStatus::Empty
        });
        assert!(is_drained);
        let port_order: Vec<_> = batch.iter().map(|packet| packet.data()[0]).collect();
        assert_eq!(port_order, [0, 1, 0, 1]);
        for packet in batch {
            pool.give(packet.into_frame());
        }
    }
}
