//! Packets handed from one worker to another arrive in order, also when the receiver sleeps.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use dataplane::engine::{Placement, RingSender, Rings, WorkerMessage};
use dataplane::ids::{PortId, SegmentId, WorkerId};
use dataplane::memory::{Arena, Geometry, Packet, Pool, Size};
use dataplane::offload::Capabilities;
use dataplane::pipeline::{Egress, List, Pipeline, Step, Trace, Verdict};
use dataplane::port::memory::{FarEnd, Memory};
use dataplane::time::Nanos;
use dataplane::worker::{Handle, Policy, Worker, WorkerSlot};
use rtrb::RingBuffer;

const IN: PortId = PortId(0);
const OUT: PortId = PortId(1);
const ROUNDS: u8 = 67;
const TIMEOUT: Duration = Duration::from_secs(10);

/// Forwards everything to `OUT`, after a handoff to the worker `decider`.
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
            Verdict::Forward(Egress { port: OUT, segment: SegmentId(1) })
        } else {
            Verdict::Handoff(self.decider)
        };
        verdicts.extend(part.iter().map(|_| verdict));
    }

    fn emit<T: Trace>(&mut self, _egress: Egress, _packet: &mut Packet) -> Step {
        if T::ON
            && let Some(seen) = &self.traced
        {
            seen.fetch_add(1, Ordering::Relaxed);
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

/// Two workers: the first has `IN`, the second `OUT`. Input packets come from a third pool.
struct Bench {
    workers: Vec<Handle<Forward>>,
    pool: Pool,
    input: FarEnd,
    output: FarEnd,
}

impl Bench {
    /// The worker `decider` runs the pipeline.
    fn new(decider: WorkerId) -> Self {
        let mut pools = Arena::create(Geometry { owners: 3, small: 257, runs: 1 }).unwrap();
        let pool = pools.pop().unwrap();
        let worker_slots = [0, 1].map(|n| WorkerSlot::new(WorkerId(n)).unwrap());
        let (ring, messages) = RingBuffer::<WorkerMessage>::new(64);
        let sender = RingSender::new(ring, Some(Arc::clone(worker_slots[1].bell())));
        let first = Rings { to: vec![None, Some(sender)], ..Rings::default() };
        let second = Rings { from: vec![messages], ..Rings::default() };
        let workers: Vec<_> = worker_slots
            .into_iter()
            .zip(pools)
            .zip([first, second])
            .map(|((worker_slot, pool), rings)| {
                let pipeline = Forward { decider, worker: pool.owner(), traced: None };
                let (policy, now) = (Policy::default(), Instant::now());
                Handle::start(worker_slot, pipeline, pool, rings, policy, now).unwrap()
            })
            .collect();
        let (into, input) = Memory::pair(IN, 64, Capabilities::VNET);
        let (out, output) = Memory::pair(OUT, 64, Capabilities::VNET);
        workers[0].attach(IN, Placement::Here(Box::new(into)), Arc::default()).unwrap();
        workers[0].attach(OUT, Placement::At(WorkerId(1)), Arc::default()).unwrap();
        workers[1].attach(OUT, Placement::Here(Box::new(out)), Arc::default()).unwrap();
        Self { workers, pool, input, output }
    }

    /// Sends one packet while both workers sleep, and waits for it.
    fn send_one(&mut self, number: u8) -> u8 {
        for worker in &self.workers {
            let sleeps = worker.counters().sleeps.read();
            worker.ask(|_| ()).unwrap();
            until(|| worker.counters().sleeps.read() > sleeps);
        }
        let mut packet = Packet::new(self.pool.take(Size::Small).unwrap(), IN);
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
    let mut bench = Bench::new(WorkerId(0));
    for number in 0..ROUNDS {
        assert_eq!(bench.send_one(number), number);
    }
}

#[test]
fn pipeline_handoff_wakes_the_sleeping_worker() {
    let mut bench = Bench::new(WorkerId(1));
    for number in 0..ROUNDS {
        assert_eq!(bench.send_one(number), number);
    }
}

#[test]
fn handed_off_packets_are_traced_at_egress() {
    let mut bench = Bench::new(WorkerId(0));
    let seen = Arc::new(AtomicUsize::new(0));
    let watch = Arc::clone(&seen);
    let watch = move |worker: &mut Worker<Forward>| worker.engine().pipeline().traced = Some(watch);
    bench.workers[1].ask(watch).unwrap();
    for number in 0..ROUNDS {
        assert_eq!(bench.send_one(number), number);
    }
    assert_eq!(seen.load(Ordering::Relaxed), usize::from(ROUNDS));
}
