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
    /// The tracer.
    pub teller: Option<Tracer>,
    /// The capture recorder.
    pub recorder: Option<Recorder>,
}

impl Observers {
    /// Whether there is neither a tracer nor a recorder.
    pub fn is_empty(&self) -> bool {
        self.teller.is_none() && self.recorder.is_none()
    }

    /// The port and the packet filter of the tracer and of the capture recorder, where present.
    pub(crate) fn packet_filters(&self) -> impl Iterator<Item = (Option<PortId>, &Filter)> {
        let filters = self.teller.iter().map(|tracer| (None, tracer.filter()));
        filters
            .chain(self.recorder.iter().map(Recorder::spec).map(|spec| (spec.port, &spec.filter)))
    }

    /// Starts a batch. Drops a tracer whose reader has gone.
    #[cold]
    pub fn begin(&mut self) {
        self.teller.take_if(|tracer| !tracer.has_reader());
        self.teller.iter_mut().for_each(Tracer::pause);
    }

    /// Reports a packet as it enters the pipeline. `from` is its ingress port, or the sending
    /// peer's port if it arrived by the underlay.
    pub fn enter(&mut self, packet: &Packet, from: PortId, now: Nanos) {
        if let Some(tracer) = &mut self.teller {
            tracer.enter(packet, from, now);
        }
        if let Some(recorder) = &mut self.recorder {
            recorder.enter(packet, now);
        }
    }

    /// Reports that the current packet was decrypted with this peer's SA. It then enters the
    /// pipeline again.
    pub fn opened(&mut self, peer: PortId) {
        self.trace(|| TraceEvent::Opened(peer));
        if let Some(recorder) = &mut self.recorder {
            recorder.opened();
        }
    }

    /// Reports that the current packet was decapsulated.
    pub fn unwrapped(&mut self, packet: &Packet, now: Nanos) {
        if let Some(recorder) = &mut self.recorder {
            recorder.unwrapped(packet, now);
        }
    }

    /// Reports a packet as it leaves by `port`.
    pub fn sent(&mut self, port: PortId, packet: &Packet, now: Nanos) {
        if let Some(recorder) = &mut self.recorder {
            recorder.sent(port, packet, now);
        }
    }

    /// Reports a trace event.
    pub fn trace(&mut self, event: impl FnOnce() -> TraceEvent) {
        if let Some(tracer) = &mut self.teller {
            tracer.trace(event());
        }
    }

    /// Reports the pipeline's verdict for the current packet.
    pub fn decided(&mut self, verdict: Verdict) {
        self.trace(|| TraceEvent::Decided(verdict));
        if let Some(recorder) = &mut self.recorder {
            recorder.decided(verdict);
        }
    }

    /// Reports that a packet, copy or segment is transmitted, or is dropped on egress.
    pub fn emitted(&mut self, egress: Egress, step: Step, packet: &Packet, now: Nanos) {
        self.trace(|| match step {
            Continue(()) => TraceEvent::Emitted(egress),
            Break(verdict) => TraceEvent::Refused(egress, verdict),
        });
        if let Some(recorder) = &mut self.recorder {
            match step {
                // Nothing to record: encapsulation has already captured both the inner and the
                // outer frame.
                Continue(()) if packet.layers.outer > 0 => {}
                Continue(()) => recorder.sent(egress.port, packet, now),
                Break(Verdict::Drop(reason)) => recorder.lost(reason, packet, now),
                Break(_) => {}
            }
        }
    }

    /// Reports a packet that is dropped after the pipeline has decided to forward it.
    pub fn lost(&mut self, reason: Reason, packet: &Packet, now: Nanos) {
        if let Some(recorder) = &mut self.recorder {
            recorder.lost(reason, packet, now);
        }
    }
}
