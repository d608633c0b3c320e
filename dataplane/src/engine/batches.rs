//! UDP GSO and GRO on the underlay: a [`Batch`] of datagrams keeps an encrypted GSO packet in one
//! buffer between the sockets and the cipher.
//!
//! Traces, captures and mirrors show single datagrams, so no batches are used while one is active.

use super::queue::{PortState, Target};
use super::{BATCH, Engine, total_bytes};
use crate::ids::PortId;
use crate::memory::{Packet, Pool, Size};
use crate::pipeline::{Egress, Pipeline};
use crate::port::ReceiveStatus;
use crate::port::udp::Batch;
use crate::time::Nanos;
use crate::wire::gso::Segmentation;

impl<P: Pipeline> Engine<P> {
    /// Like [`Engine::receive`], but ESP datagrams that UDP GRO has coalesced may stay in one
    /// packet, for [`Engine::process_batches`].
    pub fn receive_batches(
        &mut self,
        port: PortId,
        packets: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
    ) -> ReceiveStatus {
        if self.splits_gro_batches(port)
            && let Some(Some(PortState { counters, tx_target: Target::Queue(queue) })) =
                self.port_states.get_mut(port.index())
            && queue.mirror.is_none()
        {
            return queue.port.receive_batches(&mut self.pool, packets, budget, now, counters);
        }
        self.receive(port, packets, budget, now)
    }

    /// Like [`Engine::process`], for packets that may hold several GRO-coalesced datagrams. TCP
    /// segments that the pipeline merges after decryption count as one received packet, like any
    /// GSO packet.
    #[inline]
    pub fn process_batches(&mut self, port: PortId, packets: &mut Vec<Packet>, now: Nanos) {
        let is_batch = |packet| Batch::received(packet).is_some();
        if !(self.splits_gro_batches(port) && packets.iter().any(is_batch)) {
            return self.process(port, packets, now);
        }
        self.pipeline.begin(now);
        let mut split_packets = std::mem::take(&mut self.split_packets);
        if let Some(Some(PortState { counters, .. })) = self.port_states.get(port.index()) {
            counters.rx_bytes.add(total_bytes(packets));
            let count_drop = |reason| counters.count_rx_drops(reason, 1);
            self.pipeline.open_batches(packets, &mut split_packets, &mut self.pool, count_drop);
            counters.rx_packets.add(split_packets.len() as u64);
        }
        // The pipeline takes one ingress port at a time, so group the packets by port. Decrypted
        // packets have their tunnel port, and the others the underlay port.
        while let Some(from) = split_packets.first().map(|first| first.in_port) {
            let run_len =
                split_packets.iter().take(BATCH).take_while(|next| next.in_port == from).count();
            packets.extend(split_packets.drain(..run_len));
            self.run_untraced(packets, from != port);
        }
        self.split_packets = split_packets;
    }

    fn splits_gro_batches(&self, port: PortId) -> bool {
        P::OPENS_BATCHES && Some(port) == self.underlay && !self.pipeline.tracing()
    }

    /// Sends the leading segments of a tunnelled GSO packet as UDP GSO batches, if the pipeline and
    /// the underlay port support that. Returns the number of segments sent. Each counts as a
    /// transmitted packet.
    pub(super) fn send_batches(
        &mut self,
        egress: Egress,
        packet: &Packet,
        plan: &Segmentation,
    ) -> usize {
        let Some(Some(PortState { tx_target: Target::Through(underlay), .. })) =
            self.port_states.get(egress.port.index())
        else {
            return 0;
        };
        let underlay = *underlay;
        let Some(Some(PortState { counters, tx_target: Target::Queue(queue) })) =
            self.port_states.get_mut(underlay.index())
        else {
            return 0;
        };
        if queue.mirror.is_some() || !queue.port.sends_batches() {
            return 0;
        }
        let mut sent = 0;
        while sent < plan.count()
            && let Some(mut batch) = allocate_large_packet(&mut self.pool, packet.in_port)
        {
            let count = self.pipeline.emit_segments(egress, packet, plan, sent, &mut batch);
            if count == 0 {
                self.pool.give(batch.into_frame());
                break;
            }
            if queue.tx_packets.len() == BATCH {
                queue.flush(&mut self.pool, counters);
            }
            queue.extra_datagrams += count as u64 - 1;
            queue.tx_bytes += (batch.len() + (count - 1) * Batch::headers_len(&batch)) as u64;
            queue.push(batch, underlay, &mut self.dirty_ports);
            sent += count;
        }
        let sent_bytes =
            if sent == plan.count() { plan.total_len() } else { sent * plan.segment_len() };
        self.count_tunnel_tx(egress.port, sent as u64, sent_bytes as u64);
        sent
    }
}

fn allocate_large_packet(pool: &mut Pool, in_port: PortId) -> Option<Packet> {
    pool.take(Size::Run).map(|frame| Packet::new(frame, in_port))
}
