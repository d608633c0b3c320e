//! Fault injection: a port wrapper that drops, delays and reorders received frames, from a seed.

use std::collections::VecDeque;
use std::os::fd::BorrowedFd;

use super::{Port, ReceiveStatus, Refused};
use crate::counters::PortCounters;
use crate::memory::{Frame, Packet, Pool};
use crate::offload::Capabilities;
use crate::time::Nanos;

/// The faults to inject.
#[derive(Clone, Copy, Debug, Default)]
pub struct Impairment {
    /// The random seed. The same seed and frames give the same faults.
    pub seed: u64,
    /// Frames lost, per million.
    pub loss_ppm: u32,
    /// Frames per million that are reordered, by delivering them after the following frame.
    pub reorder_ppm: u32,
    /// The delay of each frame.
    pub delay: Nanos,
}

/// A port whose received frames get an [`Impairment`]. Transmission is unaffected.
#[derive(Debug)]
pub struct Impaired<P> {
    port: P,
    impairment: Impairment,
    rng_state: u64,
    /// Delayed frames, with their delivery times.
    delay_queue: VecDeque<(Nanos, Packet)>,
    /// A frame that is held back for reordering, and delivered after the next frame.
    reordered_packet: Option<Packet>,
}

impl<P> Impaired<P> {
    /// Wraps `port`.
    pub fn new(port: P, impairment: Impairment) -> Self {
        let rng_state = impairment.seed;
        Self { port, impairment, rng_state, delay_queue: VecDeque::new(), reordered_packet: None }
    }

    /// Returns true with a probability of `ppm` per million.
    fn with_probability(&mut self, ppm: u32) -> bool {
        // SplitMix64 (Steele, Lea, Flood 2014), which accepts any seed, including zero.
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.rng_state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % 1_000_000 < u64::from(ppm)
    }

    /// Drops, reorders or delays one frame.
    fn impair(&mut self, pool: &mut Pool, packet: Packet, arrival: Nanos) {
        if self.with_probability(self.impairment.loss_ppm) {
            pool.give(packet.into_frame());
        } else if self.reordered_packet.is_none()
            && self.with_probability(self.impairment.reorder_ppm)
        {
            self.reordered_packet = Some(packet);
        } else {
            self.delay_queue.push_back((arrival, packet));
            let reordered_packet = self.reordered_packet.take();
            self.delay_queue.extend(reordered_packet.map(|packet| (arrival, packet)));
        }
    }
}

impl<P: Port> Port for Impaired<P> {
    fn receive(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus {
        let old_len = batch.len();
        let status = self.port.receive(pool, batch, budget, now, counters);
        let due_time = Nanos(now.0.saturating_add(self.impairment.delay.0));
        let packets: Vec<Packet> = batch.drain(old_len..).collect();
        let is_idle = packets.is_empty();
        packets.into_iter().for_each(|packet| self.impair(pool, packet, due_time));
        if is_idle && self.delay_queue.is_empty() {
            // Release the frame that was held back for reordering, since no later frame has arrived
            // to overtake it.
            self.delay_queue.extend(self.reordered_packet.take().map(|packet| (now, packet)));
        }
        while self.delay_queue.front().is_some_and(|(due, _)| *due <= now)
            && batch.len() - old_len < budget
        {
            batch.extend(self.delay_queue.pop_front().map(|(_, packet)| packet));
        }
        if self.delay_queue.is_empty() { status } else { ReceiveStatus::More }
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        self.port.transmit(pool, packets)
    }

    fn capabilities(&self) -> Capabilities {
        self.port.capabilities()
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        self.port.readiness()
    }

    fn close(self: Box<Self>, frames: &mut Vec<Frame>) {
        let Self { port, delay_queue, reordered_packet, .. } = *self;
        let delay_queue = delay_queue.into_iter().map(|(_, packet)| packet);
        frames.extend(delay_queue.chain(reordered_packet).map(Packet::into_frame));
        Box::new(port).close(frames);
    }
}
