//! One worker's engine: runs a batch through the pipeline and carries out the verdicts.
//!
//! `Engine::dispatch` is the only place where a frame changes owner. It passes packets to transmit
//! arrays, other workers, the host stack and back to the pool; it replicates floods and segments
//! GSO packets. The worker loop around it does the waiting.
//!
//! Frames are conserved: received + copies + segments = transmitted + punted + dropped, where what the
//! host stack sends counts as received. A drop is counted at the ingress port. Drops by a port itself
//! (`port_full`, `oversized`) are counted, but not traced or captured.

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
use crate::offload::Accepted;
use crate::pipeline::{Egress, Pipeline, Trace, Traced, Untraced, Verdict};
use crate::port::{Port, ReceiveStatus};
use crate::time::Nanos;

#[doc(hidden)]
pub use crate::released::engine::*;
pub use mirror::{Mirror, MirrorFilter};
use queue::{Queue, Sender, Slot};
pub use restart::QueueHandoff;
pub use rings::{Punted, RingSender, Rings, WorkerMessage};

/// Packets of one batch at most, and of one transmit array before it is flushed.
pub const BATCH: usize = 256;

/// Packets that are classified before they are walked: with their rows they fit into a
/// first-level cache of 32 KiB.
const PART: usize = 64;

/// Which worker transmits by a port.
pub enum Placement {
    /// This worker, by this queue.
    Here(Box<dyn Port>),
    /// The one worker that has the port's only queue.
    At(WorkerId),
    /// heddle's own host stack: the gateway's port of a network.
    Host,
    /// Whoever has that port, by its queue: a tunnel's packets leave by the underlay's.
    Through(PortId),
}

/// A pipeline with the memory and the ports of one worker.
pub struct Engine<P> {
    pipeline: P,
    pool: Pool,
    slots: Vec<Option<Slot>>,
    /// Ports whose transmit array is not empty.
    dirty: Vec<PortId>,
    neighbours: Rings,
    /// The port that tunnels lead through, if there are any.
    underlay: Option<PortId>,
    /// Of the batch at hand, in its order; empty between batches.
    verdicts: Vec<Verdict>,
    /// Scratch space for the segments of a GSO packet.
    segments: Vec<Packet>,
}

impl<P: Pipeline> Engine<P> {
    /// An engine without ports.
    pub fn new(pipeline: P, pool: Pool, mut neighbours: Rings) -> Self {
        neighbours.held.reserve(rings::HELD);
        Self {
            pipeline,
            pool,
            slots: Vec::new(),
            dirty: Vec::with_capacity(BATCH),
            neighbours,
            underlay: None,
            verdicts: Vec::with_capacity(BATCH),
            segments: Vec::with_capacity(transmit::SEGMENT_GROUP),
        }
    }

    /// Puts a port in its place. An earlier holder of the number must have been detached.
    pub fn attach(&mut self, port: PortId, place: Placement, counters: Arc<PortCounters>) {
        if self.slots.len() <= port.index() {
            self.slots.resize_with(port.index() + 1, || None);
        }
        if let Placement::Through(underlay) = place {
            self.underlay = Some(underlay);
        }
        self.slots[port.index()] = Some(Slot { counters, place: place.into() });
    }

    /// Takes a port out; what waits in its transmit array is sent first. The answer is the queue
    /// that was ours: to be closed by somebody who can wait, see [`Port::close`].
    #[must_use]
    pub fn detach(&mut self, port: PortId) -> Option<Box<dyn Port>> {
        self.flush();
        let held = self.neighbours.held.extract_if(.., |packet| packet.in_port == port);
        held.for_each(|packet| self.pool.give(packet.into_frame()));
        match self.slots.get_mut(port.index()).and_then(Option::take)?.place {
            Sender::Queue(queue) => Some(queue.port),
            Sender::At(_) | Sender::Host | Sender::Through(_) => None,
        }
    }

    /// Takes a port out and closes its queue, for who has nothing to do meanwhile.
    pub fn close(&mut self, port: PortId) {
        let mut frames = Vec::new();
        if let Some(queue) = self.detach(port) {
            queue.close(&mut frames);
        }
        frames.into_iter().for_each(|frame| self.pool.give(frame));
    }

    /// The queue of a port that is ours.
    pub fn queue(&self, port: PortId) -> Option<&dyn Port> {
        match self.slots.get(port.index())? {
            Some(Slot { place: Sender::Queue(queue), .. }) => Some(&*queue.port),
            _ => None,
        }
    }

    fn own_queue(&mut self, port: PortId) -> Option<&mut Queue> {
        match self.slots.get_mut(port.index())? {
            Some(Slot { place: Sender::Queue(queue), .. }) => Some(queue),
            _ => None,
        }
    }

    /// The decisions.
    pub fn pipeline(&mut self) -> &mut P {
        &mut self.pipeline
    }

    /// The packet memory.
    pub fn pool(&mut self) -> &mut Pool {
        &mut self.pool
    }

    /// Takes up to `budget` frames from one of our ports into `batch`.
    pub fn receive(
        &mut self,
        port: PortId,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
    ) -> ReceiveStatus {
        match self.slots.get_mut(port.index()) {
            Some(Some(Slot { counters, place: Sender::Queue(queue) })) => {
                let intake = queue.port.receive(&mut self.pool, batch, budget, now, counters);
                if let Some(reflector) = &mut queue.reflector {
                    reflector.reflect(batch, &mut self.pool, counters);
                }
                intake
            }
            _ => ReceiveStatus::Gone,
        }
    }

    /// Takes a batch that came in by `port` through the pipeline; afterwards `batch` is empty, and
    /// what is to leave waits in transmit arrays for [`Engine::flush`].
    #[inline]
    pub fn process(&mut self, port: PortId, batch: &mut Vec<Packet>, now: Nanos) {
        self.pipeline.begin(now);
        if let Some(counters) = self.counters(port) {
            counters.rx_packets.add(batch.len() as u64);
            counters.rx_bytes.add(bytes(batch));
        }
        self.run(batch);
    }

    /// Does what other workers have asked for. Answers whether there was anything.
    pub fn run_errands(&mut self, batch: &mut Vec<Packet>, now: Nanos) -> bool {
        let mut busy = self.walk_held(batch, now);
        for index in 0..self.neighbours.from.len() {
            self.pipeline.begin(now);
            let traced = self.pipeline.tracing();
            for _ in 0..BATCH {
                let Ok(errand) = self.neighbours.from[index].pop() else { break };
                busy = true;
                match errand {
                    WorkerMessage::Walk(packet) => batch.push(packet),
                    WorkerMessage::Transmit(egress, packet) if traced => {
                        self.send::<Traced>(egress, packet);
                    }
                    WorkerMessage::Transmit(egress, packet) => {
                        self.send::<Untraced>(egress, packet)
                    }
                }
            }
            self.run(batch);
        }
        busy
    }

    /// When [`Engine::run_errands`] will walk the packets that are held, if there are any.
    pub fn held_until(&self) -> Option<Nanos> {
        (!self.neighbours.held.is_empty()).then(|| self.pipeline.held_until())
    }

    /// Walks the held packets again if they are due. Returns whether it has.
    fn walk_held(&mut self, batch: &mut Vec<Packet>, now: Nanos) -> bool {
        if self.held_until().is_none_or(|due| now < due) {
            return false;
        }
        self.pipeline.begin(now);
        self.pipeline.release_held();
        // A batch comes from one port. Packets that are held again go to the end.
        let mut left = self.neighbours.held.len();
        while left > 0 {
            let held = &mut self.neighbours.held;
            let run = held[..left].iter().take_while(|one| one.in_port == held[0].in_port).count();
            batch.extend(held.drain(..run));
            left -= run;
            self.run(batch);
        }
        true
    }

    /// Hands every transmit array to its port, and wakes the host stack if it got packets.
    #[inline]
    pub fn flush(&mut self) {
        self.complete();
        while let Some(port) = self.dirty.pop() {
            if let Some(Some(Slot { counters, place: Sender::Queue(queue) })) =
                self.slots.get_mut(port.index())
            {
                queue.dirty = false;
                queue.flush(&mut self.pool, counters);
            }
        }
        self.neighbours.ring();
        self.pipeline.flushed();
    }

    #[inline(always)]
    fn run(&mut self, batch: &mut Vec<Packet>) {
        if self.pipeline.tracing() {
            return self.run_traced(batch);
        }
        self.run_untraced(batch);
        self.complete();
    }

    /// Has the pipeline complete what leaves by tunnels, with the tables by which it was emitted.
    #[inline(always)]
    fn complete(&mut self) {
        if let Some(underlay) = self.underlay
            && let Some(Some(Slot { place: Sender::Queue(queue), .. })) =
                self.slots.get_mut(underlay.index())
        {
            queue.complete(&mut self.pipeline);
        }
    }

    /// On its own, so that the walk's registers are not shared with what is around it.
    #[inline(never)]
    fn run_untraced(&mut self, batch: &mut Vec<Packet>) {
        self.decide::<Untraced>(batch);
        self.dispose(batch);
    }

    /// Packet by packet, so that what is told of one is not mixed with what is told of another.
    #[cold]
    #[inline(never)]
    fn run_traced(&mut self, batch: &mut Vec<Packet>) {
        drain_each(batch, |mut packet| {
            self.decide::<Traced>(std::slice::from_mut(&mut packet));
            let verdict = self.verdicts.pop().unwrap_or(Verdict::Drop(drops::NO_QUEUE));
            self.dispatch::<Traced>(verdict, packet);
        });
    }

    /// Decides, in parts whose prefetched lines stay in the first-level cache. Packets are walked
    /// where they are and moved once, when it is known where to.
    #[inline(always)]
    fn decide<T: Trace>(&mut self, batch: &mut [Packet]) {
        let entry = batch.first().map(|packet| packet.in_port);
        for part in batch.chunks_mut(PART) {
            self.pipeline.decide::<T>(part, &mut self.verdicts);
        }
        if entry.is_some() && entry == self.underlay {
            self.note_arrivals(batch);
        }
    }

    /// Counts what has come in by tunnels, beside the port that they lead through: packets that
    /// have been decided know which tunnel that was.
    #[inline(never)]
    fn note_arrivals(&self, batch: &[Packet]) {
        for run in batch.chunk_by(|packet, next| packet.in_port == next.in_port) {
            let port = run[0].in_port;
            if let Some(counters) = self.counters(port).filter(|_| Some(port) != self.underlay) {
                counters.rx_packets.add(run.len() as u64);
                counters.rx_bytes.add(bytes(run));
            }
        }
    }

    /// Carries out the verdicts: for runs of packets with the same way out together.
    #[inline(always)]
    fn dispose(&mut self, batch: &mut Vec<Packet>) {
        let mut verdicts = std::mem::take(&mut self.verdicts);
        let mut packets = Drain::new(batch);
        let mut rest = verdicts.as_slice();
        while let [verdict, later @ ..] = rest {
            let mut singles = 1;
            if let Verdict::Forward(egress) = *verdict {
                let count = 1 + later
                    .iter()
                    .position(|next| *next != Verdict::Forward(egress))
                    .unwrap_or(later.len());
                if count > 1 {
                    singles = count - self.send_run(egress, &mut packets, count);
                    rest = &rest[count - 1..];
                }
            }
            packets.each(singles, |packet| self.dispatch::<Untraced>(*verdict, packet));
            rest = &rest[1..];
        }
        verdicts.clear();
        self.verdicts = verdicts;
    }

    /// Sends up to `count` packets that a queue of this worker takes as they are. Returns how many it
    /// has consumed.
    #[inline(never)]
    fn send_run(&mut self, egress: Egress, packets: &mut Drain<'_>, count: usize) -> usize {
        let tunnel = match self.slots.get(egress.port.index()) {
            Some(Some(Slot { place: Sender::Through(underlay), .. })) => Some(*underlay),
            _ => None,
        };
        let port = tunnel.unwrap_or(egress.port);
        let Some(Some(Slot { place: Sender::Queue(queue), .. })) = self.slots.get_mut(port.index())
        else {
            return 0;
        };
        let accepted = if tunnel.is_some() { Accepted::NO_OFFLOADS } else { queue.accepted };
        let run = &mut packets.rest()[..count.min(BATCH - queue.transmit.len())];
        let count = run.iter().take_while(|packet| accepted.contains(packet.offload)).count();
        let emitted = self.pipeline.emit_run(egress, &mut run[..count]);
        queue.bytes += bytes(&run[..emitted.packets]);
        if emitted.packets > 0 {
            queue.mark_dirty(port, &mut self.dirty);
        }
        packets.move_to(emitted.packets, &mut queue.transmit);
        if tunnel.is_some() {
            self.sent(egress.port, (emitted.packets as u64, emitted.bytes));
        }
        let Some(verdict) = emitted.refused else { return emitted.packets };
        packets.each(1, |packet| self.discard(reason_of(verdict), packet));
        emitted.packets + 1
    }

    #[inline(always)]
    fn dispatch<T: Trace>(&mut self, verdict: Verdict, packet: Packet) {
        // By far the most frequent verdict is asked for first: a jump table costs more.
        match verdict {
            Verdict::Forward(egress) => self.send::<T>(egress, packet),
            other => self.dispatch_other::<T>(other, packet),
        }
    }

    #[inline(never)]
    fn dispatch_other<T: Trace>(&mut self, verdict: Verdict, packet: Packet) {
        match verdict {
            Verdict::Forward(egress) | Verdict::Reply(egress) => self.send::<T>(egress, packet),
            Verdict::Flood(segment, list) => self.replicate::<T>((segment, list), packet),
            Verdict::Punt(port) => self.punt::<T>(port, packet),
            Verdict::Handoff(worker) => self.hand_off::<T>(worker, WorkerMessage::Walk(packet)),
            Verdict::Drop(reason) => self.discard(reason, packet),
        }
    }

    /// Sends a packet by one port: as it is where the port takes it, else settled before.
    #[inline(always)]
    fn send<T: Trace>(&mut self, egress: Egress, packet: Packet) {
        if let Some(Some(Slot { counters, place: Sender::Queue(queue) })) =
            self.slots.get_mut(egress.port.index())
            && queue.accepted.contains(packet.offload)
        {
            if queue.transmit.len() == BATCH {
                queue.flush(&mut self.pool, counters);
            }
            let packet = queue.push(packet, egress.port, &mut self.dirty);
            let step = self.pipeline.emit::<T>(egress, packet);
            queue.bytes += packet.len() as u64;
            if let ControlFlow::Break(verdict) = step {
                self.retract(egress.port, verdict);
            }
        } else {
            self.send_elsewhere::<T>(egress, packet);
        }
    }

    /// Takes the last packet of a transmit array out again: it can't leave.
    #[cold]
    #[inline(never)]
    fn retract(&mut self, port: PortId, verdict: Verdict) {
        if let Some(Some(Slot { place: Sender::Queue(queue), .. })) =
            self.slots.get_mut(port.index())
            && let Some(packet) = queue.transmit.pop()
        {
            queue.bytes -= packet.len() as u64;
            self.discard(reason_of(verdict), packet);
        }
    }

    /// Sends what has no queue of ours, or one that does not take it as it is.
    #[inline(never)]
    fn send_elsewhere<T: Trace>(&mut self, egress: Egress, packet: Packet) {
        let Some(Some(slot)) = self.slots.get(egress.port.index()) else {
            return self.lose::<T>(drops::NO_QUEUE, packet);
        };
        match slot.place {
            Sender::Queue(_) => self.settle::<T>(egress, packet),
            Sender::At(worker) => {
                self.hand_off::<T>(worker, WorkerMessage::Transmit(egress, packet))
            }
            Sender::Host => self.punt::<T>(egress.port, packet),
            Sender::Through(port) => self.tunnel::<T>(port, egress, packet),
        }
    }

    /// Sends a packet that is emitted for a tunnel by the port that tunnels lead through.
    fn tunnel<T: Trace>(&mut self, through: PortId, egress: Egress, packet: Packet) {
        let Some(Some(slot)) = self.slots.get_mut(through.index()) else {
            return self.lose::<T>(drops::NO_QUEUE, packet);
        };
        match &mut slot.place {
            // What a device could settle is inside, where it does not look.
            Sender::Queue(queue) if Accepted::NO_OFFLOADS.contains(packet.offload) => {
                if queue.transmit.len() == BATCH {
                    queue.complete(&mut self.pipeline);
                    queue.flush(&mut self.pool, &slot.counters);
                }
                let inner = packet.len() as u64;
                let packet = queue.push(packet, through, &mut self.dirty);
                let step = self.pipeline.emit::<T>(egress, packet);
                queue.bytes += packet.len() as u64;
                match step {
                    ControlFlow::Break(verdict) => self.retract(through, verdict),
                    ControlFlow::Continue(()) => self.sent(egress.port, (1, inner)),
                }
            }
            Sender::Queue(_) => self.settle::<T>(egress, packet),
            Sender::At(worker) => {
                let worker = *worker;
                self.hand_off::<T>(worker, WorkerMessage::Transmit(egress, packet));
            }
            Sender::Host | Sender::Through(_) => self.lose::<T>(drops::NO_QUEUE, packet),
        }
    }

    /// Counts packets that have left by a tunnel, beside the port that it leads through.
    fn sent(&self, tunnel: PortId, (packets, bytes): (u64, u64)) {
        if let Some(counters) = self.counters(tunnel) {
            counters.tx_packets.add(packets);
            counters.tx_bytes.add(bytes);
        }
    }

    /// Gives a packet to the host stack, whose port in the network is `to`: from there on that
    /// number says which network the packet belongs to, and beside it stands where it came from.
    fn punt<T: Trace>(&mut self, to: PortId, mut packet: Packet) {
        let Some(host) = &mut self.neighbours.host else {
            return self.lose::<T>(drops::NO_HOST_STACK, packet);
        };
        let from = std::mem::replace(&mut packet.in_port, to);
        if let Err(Punted { mut packet, .. }) = host.push(Punted { from, packet }) {
            packet.in_port = from;
            return self.lose::<T>(drops::NO_HOST_STACK, packet);
        }
        if let Some(counters) = self.counters(from) {
            counters.punted.add(1);
        }
    }

    fn hand_off<T: Trace>(&mut self, worker: WorkerId, errand: WorkerMessage) {
        let refused = self.neighbours.hand_off(worker, errand);
        if let Err(WorkerMessage::Walk(packet) | WorkerMessage::Transmit(_, packet)) = refused {
            self.lose::<T>(drops::HANDOFF_FULL, packet);
        }
    }

    /// Discards a packet for a reason that the pipeline does not know yet.
    #[cold]
    #[inline(never)]
    fn lose<T: Trace>(&mut self, reason: Reason, packet: Packet) {
        self.pipeline.lost::<T>(reason, &packet);
        self.discard(reason, packet);
    }

    #[cold]
    #[inline(never)]
    fn discard(&mut self, reason: Reason, packet: Packet) {
        self.miss(reason, packet.in_port);
        self.pool.give(packet.into_frame());
    }

    /// Counts a packet that goes no further.
    fn miss(&mut self, reason: Reason, in_port: PortId) {
        if let Some(counters) = self.counters(in_port) {
            counters.drops.of(reason).add(1);
        }
    }

    #[inline(always)]
    fn counters(&self, port: PortId) -> Option<&PortCounters> {
        self.slots.get(port.index())?.as_ref().map(|slot| &*slot.counters)
    }
}

fn bytes(packets: &[Packet]) -> u64 {
    packets.iter().map(|packet| packet.len() as u64).sum()
}

/// The reason in a verdict that ended an emission.
fn reason_of(verdict: Verdict) -> Reason {
    match verdict {
        Verdict::Drop(reason) => reason,
        _ => drops::NO_QUEUE,
    }
}
