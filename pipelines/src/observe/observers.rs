//! The tracer and the capture recorder that are attached to one worker, if any.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::drops::Reason;
use dataplane::ids::PortId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Verdict};
use dataplane::time::Nanos;

use crate::observe::capture::Recorder;
use crate::observe::filter::Filter;
use crate::observe::trace::{TraceEvent, Tracer};

/// The tracer and the capture recorder of one worker.
#[derive(Debug, Default)]
pub struct Observers {
    /// Tells the steps.
    pub teller: Option<Tracer>,
    /// Takes the copies.
    pub recorder: Option<Recorder>,
}

impl Observers {
    /// Whether nobody watches.
    pub fn is_empty(&self) -> bool {
        self.teller.is_none() && self.recorder.is_none()
    }

    /// The port and the filter by which each observer selects packets.
    pub(crate) fn selections(&self) -> impl Iterator<Item = (Option<PortId>, &Filter)> {
        let traced = self.teller.iter().map(|tracer| (None, tracer.filter()));
        traced.chain(self.recorder.iter().map(Recorder::spec).map(|spec| (spec.port, &spec.filter)))
    }

    /// A batch begins: who no longer listens is let go.
    #[cold]
    pub fn begin(&mut self) {
        self.teller.take_if(|teller| !teller.is_heard());
        self.teller.iter_mut().for_each(Tracer::pause);
    }

    /// A packet begins its walk, `from` the port that its origin is: a peer's, if it came in by the
    /// underlay.
    pub fn enter(&mut self, packet: &Packet, from: PortId, now: Nanos) {
        if let Some(teller) = &mut self.teller {
            teller.enter(packet, from, now);
        }
        if let Some(recorder) = &mut self.recorder {
            recorder.enter(packet, now);
        }
    }

    /// A packet that has entered came sealed by this peer. It is decrypted, and enters again.
    pub fn opened(&mut self, peer: PortId) {
        self.tell(|| TraceEvent::Opened(peer));
        if let Some(recorder) = &mut self.recorder {
            recorder.opened();
        }
    }

    /// The outer headers of a packet are taken off: it has come in by a tunnel.
    pub fn unwrapped(&mut self, packet: &Packet, now: Nanos) {
        if let Some(recorder) = &mut self.recorder {
            recorder.unwrapped(packet, now);
        }
    }

    /// A packet leaves by `port`, as it is now.
    pub fn sent(&mut self, port: PortId, packet: &Packet, now: Nanos) {
        if let Some(recorder) = &mut self.recorder {
            recorder.sent(port, packet, now);
        }
    }

    /// A step has done something.
    pub fn tell(&mut self, told: impl FnOnce() -> TraceEvent) {
        if let Some(teller) = &mut self.teller {
            teller.tell(told());
        }
    }

    /// A packet's walk has ended.
    pub fn decided(&mut self, verdict: Verdict) {
        self.tell(|| TraceEvent::Decided(verdict));
        if let Some(recorder) = &mut self.recorder {
            recorder.decided(verdict);
        }
    }

    /// A packet, or a copy or segment of one, leaves, or is stopped at the last moment.
    pub fn emitted(&mut self, way: Egress, step: Step, packet: &Packet, now: Nanos) {
        self.tell(|| match step {
            Continue(()) => TraceEvent::Emitted(way),
            Break(verdict) => TraceEvent::Refused(way, verdict),
        });
        if let Some(recorder) = &mut self.recorder {
            match step {
                // By a tunnel it has left inside and outside.
                Continue(()) if packet.layers.outer > 0 => {}
                Continue(()) => recorder.sent(way.port, packet, now),
                Break(Verdict::Drop(reason)) => recorder.lost(reason, packet, now),
                Break(_) => {}
            }
        }
    }

    /// A packet goes no further although its walk had ended otherwise.
    pub fn lost(&mut self, reason: Reason, packet: &Packet, now: Nanos) {
        if let Some(recorder) = &mut self.recorder {
            recorder.lost(reason, packet, now);
        }
    }
}
