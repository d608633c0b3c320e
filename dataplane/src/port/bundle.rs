//! Combines several queues into one port of a worker. It is used when a NIC has more receive queues
//! than there are workers, and for the sockets of two UDP ports.

use std::os::fd::BorrowedFd;

use super::{BATCH, Port, ReceiveStatus, Refused};
use crate::counters::PortCounters;
use crate::memory::{Frame, Lent, Packet, Pool};
use crate::offload::Capabilities;
use crate::time::Nanos;

/// Combines several queues into one port. They are polled round-robin for receiving, and the first
/// one transmits.
pub struct Bundle {
    queues: Vec<Box<dyn Port>>,
    /// The queue that the next receive starts with, so that a busy one cannot starve the others.
    next_queue: usize,
    /// The queue that most recently had frames. When all queues are empty, it is the most likely to
    /// receive the next frame.
    last_rx_queue: usize,
    /// A predicate for packets that are sent on the last queue instead of the first, and a buffer
    /// that collects those packets.
    alternate_tx: Option<(Selector, Vec<Packet>)>,
    /// The offloads that all transmitting queues support.
    capabilities: Capabilities,
}

type Selector = fn(&Packet) -> bool;

impl Bundle {
    /// Bundles these queues.
    ///
    /// # Panics
    /// If `queues` is empty.
    pub fn new(queues: impl Into<Vec<Box<dyn Port>>>) -> Self {
        let queues = queues.into();
        assert!(!queues.is_empty(), "a bundle needs a queue to transmit by");
        Self {
            capabilities: queues[0].capabilities(),
            queues,
            next_queue: 0,
            last_rx_queue: 0,
            alternate_tx: None,
        }
    }

    /// Makes the last queue transmit the packets that `selects` matches. That queue is a UDP
    /// socket, which supports no offloads.
    pub(super) fn with_alternate_transmit(self, selects: Selector) -> Self {
        let alternate_tx = Some((selects, Vec::with_capacity(BATCH)));
        Self { alternate_tx, capabilities: Capabilities::default(), ..self }
    }

    /// Receives from each queue in turn, with the budget that is left.
    #[inline(always)]
    fn receive_with(
        &mut self,
        batch: &mut Vec<Packet>,
        budget: usize,
        mut receive: impl FnMut(&mut dyn Port, &mut Vec<Packet>, usize) -> ReceiveStatus,
    ) -> ReceiveStatus {
        let old_len = batch.len();
        let start = self.next_queue;
        let count = self.queues.len();
        self.next_queue = (start + 1) % count;
        let mut status = ReceiveStatus::Gone;
        for index in (start..count).chain(0..start) {
            let budget_left = budget.saturating_sub(batch.len() - old_len);
            if budget_left == 0 {
                // The budget is used up, and the remaining queues may still have frames.
                return ReceiveStatus::More;
            }
            let batch_len = batch.len();
            let queue_status = receive(&mut *self.queues[index], batch, budget_left);
            if batch.len() > batch_len {
                self.last_rx_queue = index;
            }
            match queue_status {
                ReceiveStatus::More => status = ReceiveStatus::More,
                ReceiveStatus::Empty if status == ReceiveStatus::Gone => {
                    status = ReceiveStatus::Empty
                }
                ReceiveStatus::Empty | ReceiveStatus::Gone => {}
            }
        }
        if status == ReceiveStatus::Empty {
            self.next_queue = self.last_rx_queue;
        }
        status
    }
}

impl Port for Bundle {
    fn receive(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus {
        self.receive_with(batch, budget, |queue, batch, room| {
            queue.receive(pool, batch, room, now, counters)
        })
    }

    fn receive_batches(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus {
        self.receive_with(batch, budget, |queue, batch, room| {
            queue.receive_batches(pool, batch, room, now, counters)
        })
    }

    fn sends_batches(&self) -> bool {
        self.queues.iter().all(|queue| queue.sends_batches())
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        let Some((selects, diverted_packets)) = &mut self.alternate_tx else {
            return self.queues[0].transmit(pool, packets);
        };
        diverted_packets.extend(packets.extract_if(.., |packet| selects(packet)));
        let mut refused = self.queues[0].transmit(pool, packets);
        if let Some(last) = self.queues.last_mut() {
            refused.add(last.transmit(pool, diverted_packets));
        }
        refused
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        self.queues.iter().flat_map(|queue| queue.readiness()).collect()
    }

    fn leftover(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        counters: &PortCounters,
    ) {
        let old_len = batch.len();
        for queue in &mut self.queues {
            let budget_left = budget.saturating_sub(batch.len() - old_len);
            queue.leftover(pool, batch, budget_left, counters);
        }
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.queues.iter().flat_map(|queue| queue.descriptors()).collect()
    }

    fn parameters(&self) -> Vec<u64> {
        self.queues.iter().flat_map(|queue| queue.parameters()).collect()
    }

    fn resume(&mut self, pool: &mut Pool, lent: &Lent) {
        self.queues.iter_mut().for_each(|queue| queue.resume(pool, lent));
    }

    fn close(self: Box<Self>, frames: &mut Vec<Frame>) {
        self.queues.into_iter().for_each(|queue| queue.close(frames));
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::ids::PortId;
    use crate::port::memory::Memory;

    #[test]
    fn bundled_queues_receive_round_robin_and_transmit_on_the_first() {
        let mut pool = crate::test_packets::pool(67, 1);
        let pairs = (0..3).map(|_| Memory::pair(PortId(0), 16, Capabilities::default()));
        let (queues, mut ends): (Vec<Box<dyn Port>>, Vec<_>) =
            pairs.map(|(queue, end)| (Box::new(queue) as _, end)).unzip();
        for (number, end) in (0..).zip(&mut ends) {
            for _ in 0..3 {
                end.tx.push(Packet::holding(&mut pool, PortId(0), &[number]).unwrap()).unwrap();
            }
        }
        let (mut bundle, mut batch) = (Bundle::new(queues), Vec::new());
        let counters = PortCounters::default();
        while bundle.receive(&mut pool, &mut batch, 2, Nanos(0), &counters) == ReceiveStatus::More {
        }
        let queue_order: Vec<_> = batch.iter().map(|packet| packet.data()[0]).collect();
        assert_eq!(queue_order, [0, 0, 1, 1, 2, 2, 0, 1, 2]);
        assert_eq!(bundle.transmit(&mut pool, &mut batch), Refused::default());
        assert_eq!(ends.iter().map(|end| end.rx.slots()).collect::<Vec<_>>(), [9, 0, 0]);
        // After all queues were empty, polling starts at the last active one.
        for _ in 0..2 {
            assert_eq!(bundle.next_queue, 2);
            bundle.receive(&mut pool, &mut batch, 2, Nanos(0), &counters);
        }
        while let Ok(packet) = ends[0].rx.pop() {
            pool.give(packet.into_frame());
        }
    }
}
