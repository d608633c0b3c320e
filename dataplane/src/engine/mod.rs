//! One worker's engine: runs a batch through the pipeline and carries out the verdicts.
//!
//! `Engine::dispatch` is the only place where a frame changes owner. It passes packets to transmit
//! arrays, other workers, the host stack and back to the pool; it replicates floods and segments
//! GSO packets. The worker loop around it does the waiting.
//!
//! Frames are conserved: received + copies + segments = transmitted + punted + dropped, where what
//! the host stack sends counts as received. A drop is counted at the ingress port. Drops by a port
//! itself (`port_full`, `oversized`) are counted, but not traced or captured.

mod batches;
mod mirror;
mod queue;
mod restart;
mod rings;
mod transmit;

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::counters::PortCounters;
use crate::drops::{self, Reason};
use crate::ids::{PortId, WorkerId};
use crate::memory::{Drain, Packet, Pool, drain_each};

use crate::pipeline::{Egress, Pipeline, Trace, Traced, Untraced, Verdict};
pub use crate::port::BATCH;
use crate::port::{Port, ReceiveStatus};
use crate::time::Nanos;

pub use mirror::{Mirror, MirrorFilter};
use queue::{OffloadSet, PortState, Queue, Target};
pub use restart::QueueHandoff;
use rings::MAX_DEFERRED;
pub use rings::{Punted, RingSender, Rings, WorkerMessage};

/// Packets per call of [`Pipeline::decide`], chosen so that they and their table entries fit a 32
/// KiB L1 cache.
const CHUNK_PACKETS: usize = 64;

/// Where a port's packets are transmitted.
pub enum Placement {
    /// The port's packets are transmitted on this queue, which this worker owns.
    Here(Box<dyn Port>),
    /// The port's packets are passed to another worker, which owns the port's only queue.
    At(WorkerId),
    /// The port is a network's gateway: its packets go to heddle's internal IP stack.
    Host,
    /// The port is a tunnel, so its packets are transmitted on the queue of the given underlay
    /// port.
    Through(PortId),
}

/// A pipeline with the memory and the ports of one worker.
pub struct Engine<P> {
    pipeline: P,
    pool: Pool,
    port_states: Vec<Option<PortState>>,
    /// Ports that have packets waiting for transmission.
    dirty_ports: Vec<PortId>,
    rings: Rings,
    /// The underlay port, if there are tunnels.
    underlay: Option<PortId>,
    /// The verdicts of the current batch, in order; empty between batches.
    verdicts: Vec<Verdict>,
    /// Scratch space for the segments of a GSO packet.
    segments: Vec<Packet>,
    /// Scratch space for the packets that are split out of GRO-coalesced underlay datagrams.
    split_packets: Vec<Packet>,
}

impl<P: Pipeline> Engine<P> {
    /// An engine without ports.
    pub fn new(pipeline: P, pool: Pool, mut rings: Rings) -> Self {
        rings.held.reserve(MAX_DEFERRED);
        Self {
            pipeline,
            pool,
            port_states: Vec::new(),
            dirty_ports: Vec::with_capacity(BATCH),
            rings,
            underlay: None,
            verdicts: Vec::with_capacity(BATCH),
            segments: Vec::with_capacity(transmit::SEGMENTS_PER_SEND),
            split_packets: Vec::with_capacity(2 * BATCH),
        }
    }

    /// Attaches a port. An earlier port with the same number must have been detached.
    pub fn attach(&mut self, port: PortId, placement: Placement, counters: Arc<PortCounters>) {
        if self.port_states.len() <= port.index() {
            self.port_states.resize_with(port.index() + 1, || None);
        }
        if let Placement::Through(underlay) = placement {
            self.underlay = Some(underlay);
        }
        self.port_states[port.index()] = Some(PortState { counters, tx_target: placement.into() });
    }

    /// Flushes and detaches a port, and returns this worker's queue of it. Close the queue on a
    /// thread that is allowed to block: see [`Port::close`].
    #[must_use]
    pub fn detach(&mut self, port: PortId) -> Option<Box<dyn Port>> {
        self.flush();
        let deferred = self.rings.held.extract_if(.., |packet| packet.in_port == port);
        deferred.for_each(|packet| self.pool.give(packet.into_frame()));
        match self.port_states.get_mut(port.index()).and_then(Option::take)?.tx_target {
            Target::Queue(queue) => Some(queue.port),
            Target::At(_) | Target::Host | Target::Through(_) => None,
        }
    }

    /// Detaches a port and closes its queue, which may block.
    pub fn close(&mut self, port: PortId) {
        let mut frames = Vec::new();
        if let Some(queue) = self.detach(port) {
            queue.close(&mut frames);
        }
        frames.into_iter().for_each(|frame| self.pool.give(frame));
    }

    /// This worker's queue of a port.
    pub fn queue(&self, port: PortId) -> Option<&dyn Port> {
        match self.port_states.get(port.index())? {
            Some(PortState { tx_target: Target::Queue(queue), .. }) => Some(&*queue.port),
            _ => None,
        }
    }

    fn queue_mut(&mut self, port: PortId) -> Option<&mut Queue> {
        match self.port_states.get_mut(port.index())? {
            Some(PortState { tx_target: Target::Queue(queue), .. }) => Some(queue),
            _ => None,
        }
    }

    /// The pipeline.
    pub fn pipeline(&mut self) -> &mut P {
        &mut self.pipeline
    }

    /// This worker's frame pool.
    pub fn pool(&mut self) -> &mut Pool {
        &mut self.pool
    }

    /// Receives up to `budget` frames from a port into `batch`.
    pub fn receive(
        &mut self,
        port: PortId,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
    ) -> ReceiveStatus {
        match self.port_states.get_mut(port.index()) {
            Some(Some(PortState { counters, tx_target: Target::Queue(queue) })) => {
                let status = queue.port.receive(&mut self.pool, batch, budget, now, counters);
                if let Some(mirror) = &mut queue.mirror {
                    mirror.copy_matching(batch, &mut self.pool, counters);
                }
                status
            }
            _ => ReceiveStatus::Gone,
        }
    }

    /// Runs a batch from `port` through the pipeline and empties it. Outgoing packets are buffered
    /// per port until [`Engine::flush`].
    #[inline]
    pub fn process(&mut self, port: PortId, batch: &mut Vec<Packet>, now: Nanos) {
        self.pipeline.begin(now);
        if let Some(counters) = self.counters(port) {
            counters.rx_packets.add(batch.len() as u64);
            counters.rx_bytes.add(total_bytes(batch));
        }
        self.run_pipeline(batch);
    }

    /// Processes deferred packets and messages from other workers. Returns whether there were any.
    pub fn process_pending(&mut self, batch: &mut Vec<Packet>, now: Nanos) -> bool {
        let mut had_work = self.process_deferred(batch, now);
        for index in 0..self.rings.from.len() {
            self.pipeline.begin(now);
            let is_traced = self.pipeline.tracing();
            for _ in 0..BATCH {
                let Ok(message) = self.rings.from[index].pop() else { break };
                had_work = true;
                match message {
                    WorkerMessage::Walk(packet) => batch.push(packet),
                    WorkerMessage::Transmit(egress, packet) if is_traced => {
                        self.send::<Traced>(egress, packet);
                    }
                    WorkerMessage::Transmit(egress, packet) => {
                        self.send::<Untraced>(egress, packet)
                    }
                }
            }
            self.run_pipeline(batch);
        }
        had_work
    }

    /// When [`Engine::process_pending`] will process the deferred packets, if there are any.
    pub fn deferred_until(&self) -> Option<Nanos> {
        (!self.rings.held.is_empty()).then(|| self.pipeline.held_until())
    }

    /// Processes the deferred packets again if they are due, and returns whether it did.
    fn process_deferred(&mut self, batch: &mut Vec<Packet>, now: Nanos) -> bool {
        if self.deferred_until().is_none_or(|due| now < due) {
            return false;
        }
        self.pipeline.begin(now);
        self.pipeline.release_held();
        // Process deferred packets in runs with the same ingress port, as the pipeline requires.
        // Packets that are deferred again are appended to the list.
        let mut remaining = self.rings.held.len();
        while remaining > 0 {
            let deferred = &mut self.rings.held;
            let run_len = deferred[..remaining]
                .iter()
                .take_while(|item| item.in_port == deferred[0].in_port)
                .count();
            batch.extend(deferred.drain(..run_len));
            remaining -= run_len;
            self.run_pipeline(batch);
        }
        true
    }

    /// Transmits the pending packets of every port, and wakes the host stack if it got packets.
    #[inline]
    pub fn flush(&mut self) {
        while let Some(port) = self.dirty_ports.pop() {
            if let Some(Some(PortState { counters, tx_target: Target::Queue(queue) })) =
                self.port_states.get_mut(port.index())
            {
                queue.needs_flush = false;
                queue.flush(&mut self.pool, counters);
            }
        }
        self.rings.wake_all();
        self.pipeline.flushed();
    }

    #[inline(always)]
    fn run_pipeline(&mut self, batch: &mut Vec<Packet>) {
        if self.pipeline.tracing() {
            return self.run_traced(batch);
        }
        self.run_untraced(batch, false);
    }

    /// Not inlined, so that the pipeline does not compete with its caller for registers.
    #[inline(never)]
    fn run_untraced(&mut self, batch: &mut Vec<Packet>, is_decrypted: bool) {
        self.compute_verdicts::<Untraced>(batch);
        if is_decrypted {
            self.count_tunnel_rx(batch);
        }
        self.dispatch_batch(batch);
    }

    /// Runs the pipeline on one packet at a time, so that the traces of packets do not interleave.
    #[cold]
    #[inline(never)]
    fn run_traced(&mut self, batch: &mut Vec<Packet>) {
        drain_each(batch, |mut packet| {
            self.compute_verdicts::<Traced>(std::slice::from_mut(&mut packet));
            let verdict = self.verdicts.pop().unwrap_or(Verdict::Drop(drops::NO_QUEUE));
            self.dispatch::<Traced>(verdict, packet);
        });
    }

    /// Gets the pipeline's verdicts, in chunks small enough for their prefetched cache lines to
    /// stay in L1. Packets are processed in place and moved once, after the verdict.
    #[inline(always)]
    fn compute_verdicts<T: Trace>(&mut self, batch: &mut [Packet]) {
        let in_port = batch.first().map(|packet| packet.in_port);
        for part in batch.chunks_mut(CHUNK_PACKETS) {
            self.pipeline.decide::<T>(part, &mut self.verdicts);
        }
        if in_port.is_some() && in_port == self.underlay {
            self.count_tunnel_rx(batch);
        }
    }

    /// Counts decapsulated packets on their tunnel port, in addition to the underlay port. The
    /// pipeline has set their `in_port` to the tunnel.
    #[inline(never)]
    fn count_tunnel_rx(&self, batch: &[Packet]) {
        for run in batch.chunk_by(|packet, next| packet.in_port == next.in_port) {
            let port = run[0].in_port;
            if let Some(counters) = self.counters(port).filter(|_| Some(port) != self.underlay) {
                counters.rx_packets.add(run.len() as u64);
                counters.rx_bytes.add(total_bytes(run));
            }
        }
    }

    /// Executes the verdicts. Consecutive packets with the same egress are sent together.
    #[inline(always)]
    fn dispatch_batch(&mut self, batch: &mut Vec<Packet>) {
        let mut verdicts = std::mem::take(&mut self.verdicts);
        let mut packets = Drain::new(batch);
        let mut pending = verdicts.as_slice();
        while let [verdict, later @ ..] = pending {
            let mut unbatched_count = 1;
            if let Verdict::Forward(egress) = *verdict {
                let run_len = 1 + later
                    .iter()
                    .position(|next| *next != Verdict::Forward(egress))
                    .unwrap_or(later.len());
                if run_len > 1 {
                    unbatched_count =
                        run_len - self.send_consecutive(egress, &mut packets, run_len);
                    pending = &pending[run_len - 1..];
                }
            }
            packets.consume_each(unbatched_count, |packet| {
                self.dispatch::<Untraced>(*verdict, packet)
            });
            pending = &pending[1..];
        }
        verdicts.clear();
        self.verdicts = verdicts;
    }

    /// Sends up to `count` consecutive packets with the same egress, as long as a local queue
    /// accepts them without segmentation. Returns the number of packets taken from `packets`.
    #[inline(never)]
    fn send_consecutive(&mut self, egress: Egress, packets: &mut Drain<'_>, count: usize) -> usize {
        let tunnel = match self.port_states.get(egress.port.index()) {
            Some(Some(PortState { tx_target: Target::Through(underlay), .. })) => Some(*underlay),
            _ => None,
        };
        let port = tunnel.unwrap_or(egress.port);
        let Some(Some(PortState { tx_target: Target::Queue(queue), .. })) =
            self.port_states.get_mut(port.index())
        else {
            return 0;
        };
        let accepted_offloads =
            if tunnel.is_some() { OffloadSet::NO_OFFLOADS } else { queue.accepted_offloads };
        let run = &mut packets.remaining()[..count.min(BATCH - queue.tx_packets.len())];
        let count = transmit::prepare_leading(run, accepted_offloads);
        let emitted = self.pipeline.emit_run(egress, &mut run[..count]);
        if tunnel.is_some() {
            self.pipeline.complete(&mut run[..emitted.packets]);
        }
        queue.tx_bytes += total_bytes(&run[..emitted.packets]);
        if emitted.packets > 0 {
            queue.mark_dirty(port, &mut self.dirty_ports);
        }
        packets.move_to(emitted.packets, &mut queue.tx_packets);
        if tunnel.is_some() {
            self.count_tunnel_tx(egress.port, emitted.packets as u64, emitted.bytes);
        }
        let Some(verdict) = emitted.refused else { return emitted.packets };
        packets.consume_each(1, |packet| self.refuse(verdict, packet));
        emitted.packets + 1
    }

    #[inline(always)]
    fn dispatch<T: Trace>(&mut self, verdict: Verdict, packet: Packet) {
        // Test the most frequent verdict first, which is cheaper than a jump table.
        match verdict {
            Verdict::Forward(egress) => self.send::<T>(egress, packet),
            other => self.dispatch_cold::<T>(other, packet),
        }
    }

    #[inline(never)]
    fn dispatch_cold<T: Trace>(&mut self, verdict: Verdict, packet: Packet) {
        match verdict {
            Verdict::Reply(egress) if packet.len() >= P::MIN_REPLACEMENT_LEN => {
                self.send_long_reply::<T>(egress, packet)
            }
            Verdict::Forward(egress) | Verdict::Reply(egress) => self.send::<T>(egress, packet),
            Verdict::Flood(segment, list) => self.replicate::<T>((segment, list), packet),
            Verdict::Punt(port) => self.punt::<T>(port, packet),
            Verdict::Handoff(worker) => self.hand_off::<T>(worker, WorkerMessage::Walk(packet)),
            Verdict::Drop(reason) => self.drop_packet(reason, packet),
        }
    }

    /// Sends a reply that may have replaced a dropped packet. It then counts as a copy, so that
    /// each frame is still either transmitted or dropped.
    #[cold]
    #[inline(never)]
    fn send_long_reply<T: Trace>(&mut self, egress: Egress, reply: Packet) {
        if let Some(reason) = self.pipeline.replaced_by(&reply)
            && let Some(counters) = self.counters(reply.in_port)
        {
            counters.drops.of(reason).add(1);
            counters.copies.add(1);
        }
        self.send::<T>(egress, reply);
    }

    /// Sends a packet on one port, with software offloads where the port needs them.
    #[inline(always)]
    fn send<T: Trace>(&mut self, egress: Egress, packet: Packet) {
        if let Some(Some(PortState { counters, tx_target: Target::Queue(queue) })) =
            self.port_states.get_mut(egress.port.index())
            && queue.accepted_offloads.contains(packet.offload)
        {
            if queue.tx_packets.len() == BATCH {
                queue.flush(&mut self.pool, counters);
            }
            let packet = queue.push(packet, egress.port, &mut self.dirty_ports);
            let emit_result = self.pipeline.emit::<T>(egress, packet);
            queue.tx_bytes += packet.len() as u64;
            if let ControlFlow::Break(verdict) = emit_result {
                self.drop_last_queued(egress.port, verdict);
            }
        } else {
            self.send_slow_path::<T>(egress, packet);
        }
    }

    /// Removes the last packet from a port's transmit buffer, because egress processing has refused
    /// it.
    #[cold]
    #[inline(never)]
    fn drop_last_queued(&mut self, port: PortId, verdict: Verdict) {
        if let Some(Some(PortState { tx_target: Target::Queue(queue), .. })) =
            self.port_states.get_mut(port.index())
            && let Some(packet) = queue.tx_packets.pop()
        {
            queue.tx_bytes -= packet.len() as u64;
            self.refuse(verdict, packet);
        }
    }

    /// Executes a verdict of egress processing.
    #[cold]
    #[inline(never)]
    fn refuse(&mut self, verdict: Verdict, packet: Packet) {
        match verdict {
            Verdict::Drop(reason) => self.drop_packet(reason, packet),
            Verdict::Handoff(worker) => {
                self.hand_off::<Untraced>(worker, WorkerMessage::Walk(packet))
            }
            _ => self.drop_packet(drops::NO_QUEUE, packet),
        }
    }

    /// Sends a packet whose port has no local queue, or needs software offloads.
    #[inline(never)]
    fn send_slow_path<T: Trace>(&mut self, egress: Egress, packet: Packet) {
        let Some(Some(slot)) = self.port_states.get(egress.port.index()) else {
            return self.drop_and_report::<T>(drops::NO_QUEUE, packet);
        };
        match slot.tx_target {
            Target::Queue(_) => self.offload_in_software::<T>(egress, packet),
            Target::At(worker) => {
                self.hand_off::<T>(worker, WorkerMessage::Transmit(egress, packet))
            }
            Target::Host => self.punt::<T>(egress.port, packet),
            Target::Through(port) => self.send_tunnelled::<T>(port, egress, packet),
        }
    }

    fn send_tunnelled<T: Trace>(&mut self, underlay: PortId, egress: Egress, packet: Packet) {
        let Some(Some(slot)) = self.port_states.get_mut(underlay.index()) else {
            return self.drop_and_report::<T>(drops::NO_QUEUE, packet);
        };
        match &mut slot.tx_target {
            // The underlay device cannot checksum or segment the inner packet, so only packets
            // without pending offloads are queued directly.
            Target::Queue(queue) if OffloadSet::NO_OFFLOADS.contains(packet.offload) => {
                if queue.tx_packets.len() == BATCH {
                    queue.flush(&mut self.pool, &slot.counters);
                }
                let inner_len = packet.len() as u64;
                let packet = queue.push(packet, underlay, &mut self.dirty_ports);
                let emit_result = self.pipeline.emit::<T>(egress, packet);
                if emit_result.is_continue() {
                    self.pipeline.complete(std::slice::from_mut(packet));
                }
                queue.tx_bytes += packet.len() as u64;
                match emit_result {
                    ControlFlow::Break(verdict) => self.drop_last_queued(underlay, verdict),
                    ControlFlow::Continue(()) => self.count_tunnel_tx(egress.port, 1, inner_len),
                }
            }
            Target::Queue(_) => self.offload_in_software::<T>(egress, packet),
            Target::At(worker) => {
                let worker = *worker;
                self.hand_off::<T>(worker, WorkerMessage::Transmit(egress, packet));
            }
            Target::Host | Target::Through(_) => self.drop_and_report::<T>(drops::NO_QUEUE, packet),
        }
    }

    /// Counts transmitted packets on their tunnel port, in addition to the underlay port.
    fn count_tunnel_tx(&self, tunnel: PortId, packets: u64, bytes: u64) {
        if let Some(counters) = self.counters(tunnel) {
            counters.tx_packets.add(packets);
            counters.tx_bytes.add(bytes);
        }
    }

    /// Passes a packet to heddle's internal IP stack. `to` is that stack's port in the packet's
    /// network, and replaces the packet's `in_port`; the original ingress port is passed alongside.
    fn punt<T: Trace>(&mut self, to: PortId, mut packet: Packet) {
        let Some(host) = &mut self.rings.host else {
            return self.drop_and_report::<T>(drops::NO_HOST_STACK, packet);
        };
        let in_port = std::mem::replace(&mut packet.in_port, to);
        if let Err(Punted { mut packet, .. }) =
            host.push_from(in_port.0.into(), Punted { from: in_port, packet })
        {
            packet.in_port = in_port;
            return self.drop_and_report::<T>(drops::NO_HOST_STACK, packet);
        }
        if let Some(counters) = self.counters(in_port) {
            counters.punted.add(1);
        }
    }

    fn hand_off<T: Trace>(&mut self, worker: WorkerId, message: WorkerMessage) {
        let result = self.rings.hand_off(worker, message);
        if let Err(WorkerMessage::Walk(packet) | WorkerMessage::Transmit(_, packet)) = result {
            self.drop_and_report::<T>(drops::HANDOFF_FULL, packet);
        }
    }

    #[cold]
    #[inline(never)]
    fn drop_and_report<T: Trace>(&mut self, reason: Reason, packet: Packet) {
        self.pipeline.lost::<T>(reason, &packet);
        self.drop_packet(reason, packet);
    }

    #[cold]
    #[inline(never)]
    fn drop_packet(&mut self, reason: Reason, packet: Packet) {
        self.count_drop(reason, packet.in_port);
        self.pool.give(packet.into_frame());
    }

    fn count_drop(&mut self, reason: Reason, in_port: PortId) {
        if let Some(counters) = self.counters(in_port) {
            counters.drops.of(reason).add(1);
        }
    }

    #[inline(always)]
    fn counters(&self, port: PortId) -> Option<&PortCounters> {
        self.port_states.get(port.index())?.as_ref().map(|slot| &*slot.counters)
    }
}

fn total_bytes(packets: &[Packet]) -> u64 {
    packets.iter().map(|packet| packet.len() as u64).sum()
}
