//! Closing a queue does not block its worker, and its frames return to their pool.

use std::ops::ControlFlow;
use std::os::fd::BorrowedFd;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use dataplane::counters::PortCounters;
use dataplane::engine::{Placement, Rings};
use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::{Arena, Frame, Geometry, Packet, Pool, Size};
use dataplane::offload::Capabilities;
use dataplane::pipeline::{Egress, List, Pipeline, Step, Trace, Verdict};
use dataplane::port::{Port, ReceiveStatus, Refused};
use dataplane::time::Nanos;
use dataplane::worker::{Handle, Policy, WorkerSlot};

const PORT: PortId = PortId(67);
const GEOMETRY: Geometry = Geometry { owners: 1, small: 257, runs: 5 };
const TIMEOUT: Duration = Duration::from_secs(10);

/// Never has a packet to decide about.
struct Nothing;

impl Pipeline for Nothing {
    fn begin(&mut self, _now: Nanos) {}

    fn tracing(&self) -> bool {
        false
    }

    fn decide<T: Trace>(&mut self, _part: &mut [Packet], _verdicts: &mut Vec<Verdict>) {}

    fn emit<T: Trace>(&mut self, _egress: Egress, _packet: &mut Packet) -> Step {
        ControlFlow::Continue(())
    }

    fn copies(&self, _flood: (SegmentId, List)) -> usize {
        0
    }

    fn copy(&self, _flood: (SegmentId, List), _index: usize, _packet: &Packet) -> Option<Egress> {
        None
    }

    fn offline<R>(&mut self, wait: impl FnOnce() -> R) -> R {
        wait()
    }
}

/// A port that holds frames, and whose `close` blocks until it is signalled.
struct SlowClosingPort {
    frames: Vec<Frame>,
    closing: Sender<()>,
    may_close: Receiver<()>,
}

impl Port for SlowClosingPort {
    fn receive(
        &mut self,
        pool: &mut Pool,
        _batch: &mut Vec<Packet>,
        _budget: usize,
        _now: Nanos,
        _counters: &PortCounters,
    ) -> ReceiveStatus {
        if self.frames.is_empty() {
            self.frames.extend((0..67).filter_map(|_| pool.take(Size::Small)));
            self.frames.extend(pool.take(Size::Run));
        }
        ReceiveStatus::Empty
    }

    fn transmit(&mut self, _pool: &mut Pool, _packets: &mut Vec<Packet>) -> Refused {
        Refused::default()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        Vec::new()
    }

    fn close(self: Box<Self>, frames: &mut Vec<Frame>) {
        let Self { frames: held, closing, may_close } = *self;
        closing.send(()).unwrap();
        may_close.recv_timeout(TIMEOUT).unwrap();
        frames.extend(held);
    }
}

/// A worker with one such port, and the channels that observe and release its `close`.
struct ClosingBench {
    worker: Handle<Nothing>,
    closing: Receiver<()>,
    close: Sender<()>,
}

impl ClosingBench {
    fn new() -> Self {
        let pool = Arena::create(GEOMETRY).unwrap().remove(0);
        let worker_slot = WorkerSlot::new(pool.owner()).unwrap();
        let (policy, now) = (Policy::default(), Instant::now());
        let worker =
            Handle::start(worker_slot, Nothing, pool, Rings::default(), policy, now).unwrap();
        let ((closes, closing), (close, may_close)) = (channel(), channel());
        let port = SlowClosingPort { frames: Vec::new(), closing: closes, may_close };
        worker.attach(PORT, Placement::Here(Box::new(port)), Default::default()).unwrap();
        let bench = Self { worker, closing, close };
        bench.until_free(GEOMETRY.small - 67, GEOMETRY.runs - 1);
        bench
    }

    fn until_free(&self, small: usize, runs: usize) {
        let started = Instant::now();
        while self.free() != (small, runs) {
            assert!(started.elapsed() < TIMEOUT, "{:?} are free", self.free());
        }
    }

    fn free(&self) -> (usize, usize) {
        self.worker.ask(|worker| worker.engine().pool().free()).unwrap()
    }
}

#[test]
fn worker_keeps_running_while_a_queue_closes() {
    let bench = ClosingBench::new();
    thread::scope(|scope| {
        let detaching = scope.spawn(|| bench.worker.detach(PORT));
        bench.closing.recv_timeout(TIMEOUT).unwrap();
        // The worker still runs commands, and the frames are not freed yet.
        assert_eq!(bench.free(), (GEOMETRY.small - 67, GEOMETRY.runs - 1));
        bench.close.send(()).unwrap();
        detaching.join().unwrap().unwrap();
    });
    assert_eq!(bench.free(), (GEOMETRY.small, GEOMETRY.runs));
}
