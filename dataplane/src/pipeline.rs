//! The trait by which the worker loop calls the forwarding pipeline, and the verdicts it returns.

use std::ops::ControlFlow;

use crate::drops::Reason;
use crate::ids::{PortId, SegmentId, WorkerId};
use crate::memory::Packet;
use crate::time::Nanos;

/// A way out for one packet, once its copy is made. Aligned, so that it is compared as one word.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(align(4))]
pub struct Egress {
    /// The port to leave by.
    pub port: PortId,
    /// The segment that the decision was made in: checked again when the packet leaves.
    pub segment: SegmentId,
}

/// Which of a segment's ports a flood is for: a number that the pipeline gives and understands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct List(pub u16);

impl List {
    /// All of them.
    pub const ALL: Self = Self(u16::MAX);
}

/// The end of a packet's walk, in 8 bytes: aligned, so that it moves as one word.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(align(8))]
pub enum Verdict {
    /// Leaves by one port.
    Forward(Egress),
    /// Leaves by all ports of a segment that [`Pipeline::copy`] names.
    Flood(SegmentId, List),
    /// Rewritten in place, goes back where it came from.
    Reply(Egress),
    /// Is for heddle's own host stack, which has this port in the network.
    Punt(PortId),
    /// Is another worker's to walk, from the start.
    Handoff(WorkerId),
    /// Goes no further.
    Drop(Reason),
}

const _: () = assert!(size_of::<Verdict>() <= 8);

/// What a step answers: go on with a value, or end the walk.
pub type Step<T = ()> = ControlFlow<Verdict, T>;

/// The result of [`Pipeline::emit_run`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Emitted {
    /// The number of packets, from the first on, that are ready to leave.
    pub packets: usize,
    /// Their bytes before they were prepared.
    pub bytes: u64,
    /// Why the next one cannot leave, if there is one. Those behind it are unchanged.
    pub refused: Option<Verdict>,
}

impl Emitted {
    /// Applies `emit` to packets until it refuses one.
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

/// Whether somebody watches a walk, who is told its steps or takes copies of its packets: a type,
/// so that the copy of the code that nobody watches costs nothing.
pub trait Trace {
    /// Whether the walk is watched.
    const ON: bool;
}

/// Nobody watches.
#[derive(Debug)]
pub enum Untraced {}

/// Somebody watches.
#[derive(Debug)]
pub enum Traced {}

impl Trace for Untraced {
    const ON: bool = false;
}

impl Trace for Traced {
    const ON: bool = true;
}

/// The decisions of a switch. One value per worker; nothing here blocks, allocates or reads a
/// clock.
pub trait Pipeline {
    /// Starts a batch at `now`: the place to take up newer tables.
    fn begin(&mut self, now: Nanos);

    /// Whether batches are to be walked with [`Traced`].
    fn tracing(&self) -> bool;

    /// Decides, once per packet, super-packets whole: appends one verdict for each packet of
    /// `part`, which is small enough for a first-level cache. Loop one parses and hashes, and
    /// prefetches the rows that the walk will read; loop two walks.
    fn decide<T: Trace>(&mut self, part: &mut [Packet], verdicts: &mut Vec<Verdict>);

    /// Prepares one copy or segment for its way out. Only a drop ends it.
    fn emit<T: Trace>(&mut self, egress: Egress, packet: &mut Packet) -> Step;

    /// [`emit`](Self::emit) for untraced packets with the same way out.
    fn emit_run(&mut self, egress: Egress, packets: &mut [Packet]) -> Emitted {
        Emitted::of(packets, |packet| self.emit::<Untraced>(egress, packet))
    }

    /// Completes packets that leave by tunnels: those that were emitted since the last time, in their
    /// order. It is called before they are transmitted and before the next [`begin`](Self::begin), for no other
    /// port, and is for what would have to wait for bytes that emitting has only just written.
    fn complete(&mut self, _packets: &mut [Packet]) {}

    /// Is called when all packets so far have been handed to their ports.
    fn flushed(&mut self) {}

    /// When the packets that it has handed off to its own worker are to be walked again.
    fn held_until(&self) -> Nanos {
        Nanos(0)
    }

    /// Is called before they are.
    fn release_held(&mut self) {}

    /// Is told of a packet that goes no further although it was decided, or emitted, otherwise:
    /// there was no way, or no memory for it.
    fn lost<T: Trace>(&mut self, _reason: Reason, _packet: &Packet) {}

    /// How many ways out a flood of `segment` may have.
    fn copies(&self, flood: (SegmentId, List)) -> usize;

    /// The way out number `index`, unless this packet does not take it.
    fn copy(&self, flood: (SegmentId, List), index: usize, packet: &Packet) -> Option<Egress>;

    /// Runs `wait`, during which the worker uses no tables and no grace period waits for it.
    fn offline<R>(&mut self, wait: impl FnOnce() -> R) -> R;
}
