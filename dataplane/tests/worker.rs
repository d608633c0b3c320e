//! Worker threads: handoff of packets to a sleeping worker, and closing of queues.

use std::ops::ControlFlow;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use dataplane::counters::PortCounters;
use dataplane::engine::{Placement, RingSender, Rings, WorkerMessage};
use dataplane::ids::{PortId, SegmentId, WorkerId};
use dataplane::memory::{Arena, Frame, Geometry, Packet, Pool, Size};
use dataplane::offload::Capabilities;
use dataplane::pipeline::{Egress, List, Pipeline, Step, Trace, Verdict};
use dataplane::port::memory::{FarEnd, Memory};
use dataplane::port::{Port, ReceiveStatus, Refused};
use dataplane::time::Nanos;
use dataplane::worker::{Handle, Policy, Worker, WorkerSlot};
use rtrb::RingBuffer;

const IN_PORT: PortId = PortId(0);
const OUT_PORT: PortId = PortId(1);
const ROUNDS: u8 = 67;
const TIMEOUT: Duration = Duration::from_secs(10);

/// Forwards everything to `OUT_PORT`, after a handoff to the worker `decider`.
struct Forward {
    decider: WorkerId,
    worker: WorkerId,
    /// If tracing is on, the number of traced packets at egress.
    traced: Option<Arc<AtomicUsize>>,
}

impl Pipeline for Forward {
    fn begin(&mut self, _now: Nanos) {}

    fn tracing(&self) -> bool {
        self.traced.is_some()
    }

    fn decide<T: Trace>(&mut self, part: &mut [Packet], verdicts: &mut Vec<Verdict>) {
        let verdict = if self.decider == self.worker {
            Verdict::Forward(Egress { port: OUT_PORT, segment: SegmentId(1) })
        } else {
            Verdict::Handoff(self.decider)
        };
        verdicts.extend(part.iter().map(|_| verdict));
    }

    fn emit<T: Trace>(&mut self, _egress: Egress, _packet: &mut Packet) -> Step {
        if T::ON
            && let Some(trace_count) = &self.traced
        {
            trace_count.fetch_add(1, Ordering::Relaxed);
        }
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

/// Two workers: the first has `IN_PORT`, the second `OUT_PORT`. Input packets come from a third
/// pool.
struct Fixture {
    workers: Vec<Handle<Forward>>,
    pool: Pool,
    input: FarEnd,
    output: FarEnd,
}

impl Fixture {
    /// The worker `decider` runs the pipeline.
    fn new(decider: WorkerId) -> Self {
        let mut pools = Arena::create(Geometry { owners: 3, small: 257, runs: 1 }).unwrap();
        let pool = pools.pop().unwrap();
        let worker_slots = [0, 1].map(|n| WorkerSlot::new(WorkerId(n)).unwrap());
        let (ring, messages) = RingBuffer::<WorkerMessage>::new(64);
        let sender = RingSender::new(ring, Some(Arc::clone(worker_slots[1].bell())));
        let sender_rings = Rings { to: vec![None, Some(sender)], ..Rings::default() };
        let receiver_rings = Rings { from: vec![messages], ..Rings::default() };
        let workers: Vec<_> = worker_slots
            .into_iter()
            .zip(pools)
            .zip([sender_rings, receiver_rings])
            .map(|((worker_slot, pool), rings)| {
                let pipeline = Forward { decider, worker: pool.owner(), traced: None };
                let (policy, now) = (Policy::default(), Instant::now());
                Handle::start(worker_slot, pipeline, pool, rings, policy, now).unwrap()
            })
            .collect();
        let (in_port, input) = Memory::pair(IN_PORT, 64, Capabilities::VNET);
        let (out_port, output) = Memory::pair(OUT_PORT, 64, Capabilities::VNET);
        workers[0].attach(IN_PORT, Placement::Here(Box::new(in_port)), Arc::default()).unwrap();
        workers[0].attach(OUT_PORT, Placement::At(WorkerId(1)), Arc::default()).unwrap();
        workers[1].attach(OUT_PORT, Placement::Here(Box::new(out_port)), Arc::default()).unwrap();
        Self { workers, pool, input, output }
    }

    /// Sends one packet while both workers sleep, and waits for it.
    fn send_one(&mut self, number: u8) -> u8 {
        for worker in &self.workers {
            let sleeps = worker.counters().sleeps.read();
            worker.ask(|_| ()).unwrap();
            until(|| worker.counters().sleeps.read() > sleeps);
        }
        let mut packet = Packet::new(self.pool.take(Size::Small).unwrap(), IN_PORT);
        assert!(packet.set_len(60));
        packet.data_mut()[0] = number;
        self.input.tx.push(packet).unwrap();
        self.workers[0].bell().ring().unwrap();
        until(|| !self.output.rx.is_empty());
        let packet = self.output.rx.pop().unwrap();
        let number = packet.data()[0];
        self.pool.give(packet.into_frame());
        number
    }
}

fn until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "nothing happened for {TIMEOUT:?}");
        std::thread::yield_now();
    }
}

#[test]
fn transmit_handoff_wakes_the_sleeping_worker() {
    let mut fixture = Fixture::new(WorkerId(0));
    for number in 0..ROUNDS {
        assert_eq!(fixture.send_one(number), number);
    }
}

#[test]
fn pipeline_handoff_wakes_the_sleeping_worker() {
    let mut fixture = Fixture::new(WorkerId(1));
    for number in 0..ROUNDS {
        assert_eq!(fixture.send_one(number), number);
    }
}

#[test]
fn handed_off_packets_are_traced_at_egress() {
    let mut fixture = Fixture::new(WorkerId(0));
    let trace_count = Arc::new(AtomicUsize::new(0));
    let watch = Arc::clone(&trace_count);
    let watch = move |worker: &mut Worker<Forward>| worker.engine().pipeline().traced = Some(watch);
    fixture.workers[1].ask(watch).unwrap();
    for number in 0..ROUNDS {
        assert_eq!(fixture.send_one(number), number);
    }
    assert_eq!(trace_count.load(Ordering::Relaxed), usize::from(ROUNDS));
}

const GEOMETRY: Geometry = Geometry { owners: 1, small: 257, runs: 5 };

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
struct CloseFixture {
    worker: Handle<Forward>,
    closing: Receiver<()>,
    close: Sender<()>,
}

impl CloseFixture {
    fn new() -> Self {
        let pool = Arena::create(GEOMETRY).unwrap().remove(0);
        let worker_slot = WorkerSlot::new(pool.owner()).unwrap();
        let pipeline = Forward { decider: pool.owner(), worker: pool.owner(), traced: None };
        let (policy, now) = (Policy::default(), Instant::now());
        let worker =
            Handle::start(worker_slot, pipeline, pool, Rings::default(), policy, now).unwrap();
        let ((closes, closing), (close, may_close)) = (channel(), channel());
        let port = SlowClosingPort { frames: Vec::new(), closing: closes, may_close };
        worker.attach(IN_PORT, Placement::Here(Box::new(port)), Default::default()).unwrap();
        let fixture = Self { worker, closing, close };
        fixture.until_free(GEOMETRY.small - 67, GEOMETRY.runs - 1);
        fixture
    }

    fn until_free(&self, small: usize, runs: usize) {
        until(|| self.free() == (small, runs));
    }

    fn free(&self) -> (usize, usize) {
        self.worker.ask(|worker| worker.engine().pool().free()).unwrap()
    }
}

#[test]
fn worker_keeps_running_while_a_queue_closes() {
    let fixture = CloseFixture::new();
    thread::scope(|scope| {
        let detach_thread = scope.spawn(|| fixture.worker.detach(IN_PORT));
        fixture.closing.recv_timeout(TIMEOUT).unwrap();
        // The worker still runs commands, and the frames are not freed yet.
        assert_eq!(fixture.free(), (GEOMETRY.small - 67, GEOMETRY.runs - 1));
        fixture.close.send(()).unwrap();
        detach_thread.join().unwrap().unwrap();
    });
    assert_eq!(fixture.free(), (GEOMETRY.small, GEOMETRY.runs));
}
