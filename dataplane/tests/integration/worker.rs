//! Worker threads: handoff of packets to a sleeping worker, and closing of queues.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use dataplane::counters::PortCounters;
use dataplane::engine::{Placement, RingSender, Rings};
use dataplane::ids::{PortId, WorkerId};
use dataplane::memory::{Arena, Frame, Geometry, Packet, Pool, Size};
use dataplane::offload::Capabilities;
use dataplane::port::memory::Memory;
use dataplane::port::{Port, ReceiveStatus, Refused};
use dataplane::time::Nanos;
use dataplane::worker::WorkerSlot;
use netdev::testing::{TIMEOUT, wait_until};
use rtrb::RingBuffer;

use crate::fixture::{CrossConnect, POOL_SIZES, free_frames, pool, start_worker};

const IN_PORT: PortId = PortId(0);
const OUT_PORT: PortId = PortId(1);
const ROUNDS: u8 = 67;

/// Sends packets one at a time through two sleeping workers: the first owns `IN_PORT` and the
/// second `OUT_PORT`. Returns the number of packets that the second worker traced.
fn check_handoff(first: CrossConnect, second: CrossConnect) -> Option<usize> {
    let mut pools = Arena::create(Geometry { owners: 3, small: 257, runs: 1 }).unwrap();
    let [first_slot, second_slot] = [0, 1].map(|n| WorkerSlot::new(WorkerId(n)).unwrap());
    let (ring, messages) = RingBuffer::new(64);
    let to = vec![None, Some(RingSender::new(ring, Some(Arc::clone(second_slot.bell()))))];
    let first = first.start(first_slot, pools.remove(0), Rings { to, ..Rings::default() });
    let rings = Rings { from: vec![messages], ..Rings::default() };
    let second = second.start(second_slot, pools.remove(0), rings);
    let (in_port, mut input) = Memory::pair(IN_PORT, 64, Capabilities::VNET);
    let (out_port, mut output) = Memory::pair(OUT_PORT, 64, Capabilities::VNET);
    first.attach(IN_PORT, Placement::Here(Box::new(in_port)), Arc::default()).unwrap();
    first.attach(OUT_PORT, Placement::At(WorkerId(1)), Arc::default()).unwrap();
    second.attach(OUT_PORT, Placement::Here(Box::new(out_port)), Arc::default()).unwrap();
    for number in 0..ROUNDS {
        for worker in [&first, &second] {
            let sleep_count = worker.counters().sleeps.read();
            worker.ask(|_| ()).unwrap();
            wait_until("the worker sleeps", || worker.counters().sleeps.read() > sleep_count);
        }
        input.tx.push(Packet::holding(&mut pools[0], IN_PORT, &[number; 60]).unwrap()).unwrap();
        first.bell().ring().unwrap();
        wait_until("the packet is forwarded", || !output.rx.is_empty());
        let packet = output.rx.pop().unwrap();
        assert_eq!(packet.data()[0], number);
        pools[0].give(packet.into_frame());
    }
    second.ask(|worker| worker.engine().pipeline().traced_packets).unwrap()
}

#[test]
fn handing_off_a_packet_for_transmission_wakes_the_sleeping_worker() {
    check_handoff(CrossConnect::default(), CrossConnect::default());
}

#[test]
fn handing_off_a_packet_for_processing_wakes_the_sleeping_worker() {
    let first_pipeline = CrossConnect { handoff_to: Some(WorkerId(1)), ..CrossConnect::default() };
    check_handoff(first_pipeline, CrossConnect::default());
}

#[test]
fn handed_off_packets_are_traced_at_egress() {
    let second_pipeline = CrossConnect { traced_packets: Some(0), ..CrossConnect::default() };
    assert_eq!(check_handoff(CrossConnect::default(), second_pipeline), Some(ROUNDS.into()));
}

/// It may have handed its last packet to a worker that was paused just before.
#[test]
fn pausing_a_running_worker_asks_for_another_round() {
    let worker = start_worker(pool());
    assert_eq!([(); 2].map(|()| worker.rest().unwrap()), [true, false]);
}

/// A port that holds frames, and whose `close` blocks until it is signalled.
struct SlowClosingPort {
    frames: Vec<Frame>,
    close_started: Sender<()>,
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
        self.close_started.send(()).unwrap();
        self.may_close.recv_timeout(TIMEOUT).unwrap();
        frames.extend(self.frames);
    }
}

#[test]
fn worker_keeps_running_while_a_queue_closes() {
    let worker = start_worker(pool());
    let ((closing, close_started), (allow_close, may_close)) = (channel(), channel());
    let port = SlowClosingPort { frames: Vec::new(), close_started: closing, may_close };
    worker.attach(IN_PORT, Placement::Here(Box::new(port)), Arc::default()).unwrap();
    let free_while_open = (POOL_SIZES.0 - 67, POOL_SIZES.1 - 1);
    wait_until("the frames are free", || free_frames(&worker) == free_while_open);
    thread::scope(|scope| {
        scope.spawn(|| worker.detach(IN_PORT).unwrap());
        close_started.recv_timeout(TIMEOUT).unwrap();
        // While the queue is closing, the worker still runs commands, and the queue's frames are
        // not freed yet.
        assert_eq!(free_frames(&worker), free_while_open);
        allow_close.send(()).unwrap();
    });
    assert_eq!(free_frames(&worker), POOL_SIZES);
}
