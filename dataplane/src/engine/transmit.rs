//! The slow transmit paths: software GSO, checksum completion, and flood replication.

use super::Engine;
use super::queue::{PortState, Target};
use crate::drops::{self, Reason};
use crate::ids::{PortId, SegmentId};
use crate::memory::{Drain, Packet, Pool};
use crate::offload::Checksum;
use crate::pipeline::{Egress, List, Pipeline, Trace};
use crate::wire::checksum;
use crate::wire::gso::{Finish, Segmentation};

/// The maximum number of segments of a GSO packet, which bounds the work per packet. Kernels stay
/// below it, since their segments have at least 8 bytes (`TCP_MIN_GSO_SIZE` of `net/tcp.h`).
const MAX_SEGMENTS: usize = 8192;

/// GSO segments are sent in groups of this size, so that they are still in the L1 cache when they
/// are encrypted.
pub(super) const SEGMENTS_PER_SEND: usize = 8;

/// The number of leading packets that a queue accepts, after their checksums are completed where it
/// cannot.
#[inline(always)]
pub(super) fn prepare_leading(packets: &mut [Packet], accepted: super::OffloadSet) -> usize {
    let count = packets.iter().take_while(|packet| accepted.contains(packet.offload)).count();
    if count == packets.len() {
        return count;
    }
    let rest = &mut packets[count..];
    let is_refused = |packet: &mut Packet| {
        !accepted.contains(packet.offload)
            && (packet.offload.is_super() || !complete_checksum(packet))
    };
    count + rest.iter_mut().position(is_refused).unwrap_or(rest.len())
}

/// Returns false, and changes nothing, if the checksum's position is invalid.
fn complete_checksum(packet: &mut Packet) -> bool {
    let mut offload = packet.offload;
    if checksum::complete(packet.data_mut(), &mut offload).is_err() {
        return false;
    }
    packet.offload = offload;
    true
}

impl<P: Pipeline> Engine<P> {
    /// Performs in software the offload that the egress port lacks: segments a GSO packet, or
    /// completes a checksum.
    pub(super) fn offload_in_software<T: Trace>(&mut self, egress: Egress, mut packet: Packet) {
        if packet.offload.is_super() {
            return self.segment::<T>(egress, packet);
        }
        if !complete_checksum(&mut packet) {
            return self.drop_and_report::<T>(drops::BAD_OFFLOAD, packet);
        }
        // The checksum is now complete and the port accepts the packet, so this does not recurse.
        debug_assert!(packet.offload.checksum != Checksum::Partial);
        self.send::<T>(egress, packet);
    }

    /// Segments a GSO packet, and sends the segments in order.
    fn segment<T: Trace>(&mut self, egress: Egress, packet: Packet) {
        let plan = match Segmentation::plan(packet.data(), packet.offload) {
            Ok(plan) if plan.count() <= MAX_SEGMENTS => plan,
            _ => return self.drop_and_report::<T>(drops::BAD_OFFLOAD, packet),
        };
        let checksum_mode =
            if self.offloads_checksums(egress.port) { Finish::Partial } else { Finish::Complete };
        let count = plan.count();
        if let Some(counters) = self.counters(packet.in_port) {
            counters.segments.add(count.saturating_sub(1) as u64);
        }
        let sent_count = if T::ON { 0 } else { self.send_batches(egress, &packet, &plan) };
        let mut segments = std::mem::take(&mut self.segments);
        for index in sent_count..count {
            let (small, runs) = self.pool.free();
            if segments.len() == SEGMENTS_PER_SEND || small.min(runs) == 0 {
                self.send_all::<T>(egress, &mut segments);
            }
            let in_port = packet.in_port;
            let len = plan.segment_len();
            let result = self.allocate_with_retry(|pool| Packet::with_room(pool, in_port, len));
            let mut segment = match result {
                Ok(segment) => segment,
                Err(reason) => {
                    self.pipeline.lost::<T>(reason, &packet);
                    self.count_drop(reason, packet.in_port);
                    continue;
                }
            };
            segment.layers = packet.layers;
            match plan.write(index, packet.data(), segment.room(), checksum_mode) {
                Ok((len, offload)) if segment.set_len(len) => {
                    segment.offload = offload;
                    segments.push(segment);
                }
                _ => self.drop_and_report::<T>(drops::BAD_OFFLOAD, segment),
            }
        }
        self.send_all::<T>(egress, &mut segments);
        self.segments = segments;
        self.pool.give(packet.into_frame());
    }

    /// Sends packets on one port, in one batch if possible.
    fn send_all<T: Trace>(&mut self, egress: Egress, packets: &mut Vec<Packet>) {
        let count = packets.len();
        let mut packets = Drain::new(packets);
        let sent_count = if T::ON { 0 } else { self.send_consecutive(egress, &mut packets, count) };
        packets.consume_each(count - sent_count, |packet| self.send::<T>(egress, packet));
    }

    /// Floods a packet: sends a copy to each egress in the flood list, and the original to the last
    /// one.
    #[cold]
    #[inline(never)]
    pub(super) fn replicate<T: Trace>(&mut self, flood: (SegmentId, List), packet: Packet) {
        let mut last = None;
        let mut copies = 0;
        for index in 0..self.pipeline.copies(flood) {
            let Some(egress) = self.pipeline.copy(flood, index, &packet) else { continue };
            if let Some(previous) = last.replace(egress) {
                self.send_copy::<T>(previous, &packet);
                copies += 1;
            }
        }
        if let Some(counters) = self.counters(packet.in_port) {
            counters.copies.add(copies);
        }
        match last {
            Some(egress) => self.send::<T>(egress, packet),
            None => self.drop_and_report::<T>(drops::NO_RECEIVER, packet),
        }
    }

    fn send_copy<T: Trace>(&mut self, egress: Egress, packet: &Packet) {
        match self.allocate_with_retry(|pool| pool.duplicate(packet)) {
            Ok(copy) => self.send::<T>(egress, copy),
            Err(reason) => {
                self.pipeline.lost::<T>(reason, packet);
                self.count_drop(reason, packet.in_port);
            }
        }
    }

    /// Allocates from the frame pool. If the pool is empty, flushes the transmit queues, collects
    /// the returned frames and tries again.
    fn allocate_with_retry<R>(
        &mut self,
        allocate: impl Fn(&mut Pool) -> Result<R, Reason>,
    ) -> Result<R, Reason> {
        allocate(&mut self.pool).or_else(|_| {
            self.flush();
            self.pool.collect();
            allocate(&mut self.pool)
        })
    }

    fn offloads_checksums(&self, port: PortId) -> bool {
        matches!(
            self.port_states.get(port.index()),
            Some(Some(PortState { tx_target: Target::Queue(queue), .. })) if queue.capabilities.checksum
        )
    }
}
