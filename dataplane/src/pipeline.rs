//! The trait by which the worker loop calls the forwarding pipeline, and the verdicts it returns.

use std::ops::ControlFlow;

use crate::drops::Reason;
use crate::ids::{PortId, SegmentId, WorkerId};
use crate::memory::{Packet, Pool};
use crate::time::Nanos;
use crate::wire::gso::Segmentation;

/// The egress port and segment of one packet. Aligned, so that it is compared as one word.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(align(4))]
pub struct Egress {
    /// The egress port.
    pub port: PortId,
    /// The layer 2 segment in which the forwarding decision was made. Egress processing rechecks
    /// that the port is a member of it.
    pub segment: SegmentId,
}

/// A flood list: a subset of a segment's ports, numbered by the pipeline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct List(pub u16);

impl List {
    /// All ports of the segment.
    pub const ALL: Self = Self(u16::MAX);
}

/// The pipeline's decision for a packet, in 8 bytes. Aligned, so that it moves as one word.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(align(8))]
pub enum Verdict {
    /// Transmit on one port.
    Forward(Egress),
    /// Replicate to the ports of a segment that [`Pipeline::copy`] returns.
    Flood(SegmentId, List),
    /// Transmit a reply on the ingress port: the pipeline has rewritten the packet in place into
    /// its own response.
    Reply(Egress),
    /// Pass the packet to heddle's internal IP stack, through that stack's port in the packet's
    /// network.
    Punt(PortId),
    /// Pass to another worker, which runs the pipeline from the start.
    Handoff(WorkerId),
    /// Drop and count.
    Drop(Reason),
}

const _: () = assert!(size_of::<Verdict>() <= 8);

/// The result of a pipeline step: continue with a value, or stop with a verdict.
pub type Step<T = ()> = ControlFlow<Verdict, T>;

/// The result of [`Pipeline::emit_run`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Emitted {
    /// The number of leading packets that are ready for transmission.
    pub packets: usize,
    /// The total length of the ready packets before encapsulation, in bytes.
    pub bytes: u64,
    /// The verdict with which the first remaining packet was rejected, if any. The packets after it
    /// are unchanged.
    pub refused: Option<Verdict>,
}

impl Emitted {
    /// Applies `emit` to each packet in order, and stops at the first one that it rejects.
    #[inline(always)]
    pub fn of(packets: &mut [Packet], mut emit: impl FnMut(&mut Packet) -> Step) -> Self {
        let mut bytes = 0;
        for (index, packet) in packets.iter_mut().enumerate() {
            let len = packet.len() as u64;
            if let ControlFlow::Break(verdict) = emit(packet) {
                return Self { packets: index, bytes, refused: Some(verdict) };
            }
            bytes += len;
        }
        Self { packets: packets.len(), bytes, refused: None }
    }
}

/// Whether tracing or capture is active. It is a type parameter, so that the untraced code has no
/// overhead.
pub trait Trace {
    /// Whether tracing or capture is active.
    const ON: bool;
}

/// Tracing and capture are off.
#[derive(Debug)]
pub enum Untraced {}

/// Tracing or capture is on.
#[derive(Debug)]
pub enum Traced {}

impl Trace for Untraced {
    const ON: bool = false;
}

impl Trace for Traced {
    const ON: bool = true;
}

/// The forwarding logic of a switch, one instance per worker. No method blocks, allocates or reads
/// a clock.
///
/// Only [`decide`](Self::decide) is required. By default, a pipeline has no tracing, egress
/// processing, flood lists or shared tables.
pub trait Pipeline {
    /// Whether the pipeline can split and decrypt GRO-coalesced datagrams with
    /// [`open_batches`](Self::open_batches).
    const OPENS_BATCHES: bool = false;

    /// Called before each batch with the current time. The pipeline switches to the newest
    /// forwarding tables here.
    fn begin(&mut self, _now: Nanos) {}

    /// Whether batches must be processed with [`Traced`].
    fn tracing(&self) -> bool {
        false
    }

    /// Splits each [GRO batch](crate::port::udp::Batch) received on the underlay into its
    /// datagrams, and moves all packets to `opened` in order. It may also decrypt packets and merge
    /// TCP segments, which then have their tunnel as the ingress port. Dropped datagrams are freed
    /// and reported to `dropped`. It is not called while tracing.
    fn open_batches(
        &mut self,
        received: &mut Vec<Packet>,
        opened: &mut Vec<Packet>,
        _pool: &mut Pool,
        _dropped: impl FnMut(Reason),
    ) {
        opened.append(received);
    }

    /// Appends one verdict for each packet of `part`, a chunk of the batch that fits the L1 cache.
    /// GSO packets are not segmented first. A first pass parses, hashes and prefetches table rows;
    /// a second pass decides.
    fn decide<T: Trace>(&mut self, part: &mut [Packet], verdicts: &mut Vec<Verdict>);

    /// Applies egress processing to one packet, copy or segment. The only verdicts that it returns
    /// are a drop, and a handoff of a packet that it has rewritten into a reply.
    fn emit<T: Trace>(&mut self, _egress: Egress, _packet: &mut Packet) -> Step {
        ControlFlow::Continue(())
    }

    /// Applies [egress processing](Self::emit) to consecutive packets with the same egress, while
    /// tracing is off.
    fn emit_run(&mut self, egress: Egress, packets: &mut [Packet]) -> Emitted {
        Emitted::of(packets, |packet| self.emit::<Untraced>(egress, packet))
    }

    /// Encapsulates the segments of a GSO packet for a tunnel, starting at segment `first`, and
    /// writes them into the empty packet `batch` as one [UDP GSO batch](crate::port::udp::Batch).
    /// Returns the number of segments written. The engine calls it again for the rest, or segments
    /// them in software if it returns zero. It is not called while tracing.
    fn emit_segments(
        &mut self,
        _egress: Egress,
        _packet: &Packet,
        _plan: &Segmentation,
        _first: usize,
        _batch: &mut Packet,
    ) -> usize {
        0
    }

    /// A hook for tunnel packets between egress processing and transmission. heddle's own pipeline
    /// does not use it.
    fn complete(&mut self, _packets: &mut [Packet]) {}

    /// Called when all pending packets have been handed to their ports.
    fn flushed(&mut self) {}

    /// Whether a reply direction was offloaded to the kernel since the last call. Workers never see
    /// those replies, so the worker counts this as request/response traffic instead.
    fn take_bypassed_reply(&mut self) -> bool {
        false
    }

    /// When the packets that the pipeline has deferred, such as out-of-order IP fragments, must be
    /// processed again.
    fn held_until(&self) -> Nanos {
        Nanos(0)
    }

    /// Called before deferred packets pass through the pipeline again.
    fn release_held(&mut self) {}

    /// Notifies the pipeline that the engine dropped a packet after its verdict or `emit`, because
    /// no queue or memory was available.
    fn lost<T: Trace>(&mut self, _reason: Reason, _packet: &Packet) {}

    /// The length of the shortest reply for which [`Pipeline::replaced_by`] is called.
    const MIN_REPLACEMENT_LEN: usize = usize::MAX;

    /// If a [reply](Verdict::Reply) has replaced a packet that counts as dropped, the reason.
    fn replaced_by(&self, _reply: &Packet) -> Option<Reason> {
        None
    }

    /// The number of entries in a flood list.
    fn copies(&self, _flood: (SegmentId, List)) -> usize {
        0
    }

    /// The egress for entry `index` of a flood list, or `None` if `packet` must not be copied
    /// there.
    fn copy(&self, _flood: (SegmentId, List), _index: usize, _packet: &Packet) -> Option<Egress> {
        None
    }

    /// Runs `wait` in an RCU quiescent state: the worker uses no tables meanwhile, and no grace
    /// period waits for it.
    fn offline<R>(&mut self, wait: impl FnOnce() -> R) -> R {
        wait()
    }
}
