//! Test harness that steps the host stack without a thread: injects frames, collects replies, and
//! checks that all buffers are returned.

mod answers;
mod bounds;
mod dns_streams;
mod frames;
mod names;
mod probes;

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use dataplane::engine::{BATCH, Punted, WorkerMessage};
use dataplane::ids::{MacAddr, Mtu, PortId, WorkerId};
use dataplane::memory::{Arena, Geometry, Packet, Pool};
use dataplane::offload::Offload;
use dataplane::time::Nanos;
use rtrb::{Consumer, Producer, RingBuffer};

use super::control_messages::{ControlEventSenders, MembershipEvent, event_channel};
use super::stack::{Command, Stack};
use super::{Counters, GatewayConfig, Host, StackOutput, Wiring};
use crate::dns::gateway_channel::{self, DnsServerEnd};

const GATEWAY: PortId = PortId(7);
const INGRESS_PORT: PortId = PortId(3);
const ARENA_GEOMETRY: Geometry = Geometry { owners: 2, small: 1031, runs: 5 };

fn gateway_config() -> GatewayConfig {
    GatewayConfig {
        mac: MacAddr(frames::GATEWAY_MAC),
        addresses: vec!["10.0.9.1/24".parse().unwrap(), "fd00:9::1/64".parse().unwrap()],
        mtu: Mtu::ETHERNET,
    }
}

/// A host stack, with the test thread acting as the workers and the DNS thread.
struct Rig {
    stack: Stack,
    commands: Sender<Command>,
    counters: Arc<Counters>,
    pool: Pool,
    punt_ring: Producer<Punted>,
    memberships: Consumer<MembershipEvent>,
    to_worker: Consumer<WorkerMessage>,
    dns: DnsServerEnd,
    now: Nanos,
}

impl Rig {
    fn new() -> Self {
        let mut pools = Arena::create(ARENA_GEOMETRY).unwrap();
        let (host, pool) = (pools.remove(1), pools.remove(0));
        let (punt_ring, punted) = RingBuffer::new(1024);
        let (ring, to_worker) = RingBuffer::new(BATCH);
        let (commands, receiver) = channel();
        let (sender, events) = event_channel();
        let senders = ControlEventSenders {
            guests: event_channel().0,
            memberships: sender,
            probes: event_channel().0,
        };
        let mut stack = Stack::new(StackOutput::new(host, ring), vec![punted], receiver);
        let waker = Wiring::new().unwrap().bell();
        let (client_end, dns) = gateway_channel::open(Arc::clone(&waker), waker);
        (stack.output.dns_channel, stack.output.event_senders) = (Some(client_end), Some(senders));
        let (memberships, counters, now) = (events.ring, Arc::default(), Nanos::SECOND);
        let mut rig =
            Self { stack, commands, counters, pool, punt_ring, memberships, to_worker, dns, now };
        rig.add_network(GATEWAY);
        rig
    }

    fn add_network(&mut self, port: PortId) {
        let counters = Arc::clone(&self.counters);
        self.commands.send(Command::Join(port, gateway_config(), counters)).unwrap();
        self.stack.poll_once(self.now);
    }

    fn punt(&mut self, port: PortId, frame: &[u8], offload: Offload) {
        self.pool.collect();
        let mut packet = Packet::holding(&mut self.pool, port, frame).unwrap();
        packet.offload = offload;
        self.punt_ring.push(Punted { from: INGRESS_PORT, packet }).unwrap();
    }

    /// The frames that the stack has sent, each with its port.
    fn take_sent(&mut self) -> Vec<(PortId, Vec<u8>)> {
        while self.stack.poll_once(self.now) {}
        let mut frames = Vec::new();
        while let Ok(WorkerMessage::Walk(packet)) = self.to_worker.pop() {
            frames.push((packet.in_port, packet.data().to_vec()));
            self.pool.give(packet.into_frame());
        }
        frames
    }

    /// Punts one frame without offloads, and returns the replies.
    fn exchange(&mut self, frame: &[u8]) -> Vec<Vec<u8>> {
        self.punt(GATEWAY, frame, Offload::PLAIN);
        let sent = self.take_sent();
        assert!(sent.iter().all(|(port, _)| *port == GATEWAY));
        sent.into_iter().map(|(_, frame)| frame).collect()
    }

    /// Punts a frame to the gateway with this offload state, and counts the replies.
    fn count_replies(&mut self, frame: &[u8], offload: Offload) -> usize {
        self.punt(GATEWAY, frame, offload);
        self.take_sent().len()
    }

    fn drop_count(&self, reason: dataplane::drops::Reason) -> u64 {
        self.counters.drops.of(reason).read()
    }
}

impl Drop for Rig {
    /// Checks that no frame has leaked.
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        self.take_sent();
        self.stack.remove_networks();
        self.stack.poll_once(self.now);
        self.pool.collect();
        let free_frames = (ARENA_GEOMETRY.small, ARENA_GEOMETRY.runs);
        assert_eq!((self.pool.free(), self.stack.output.pool.free()), (free_frames, free_frames));
    }
}

#[test]
fn host_thread_answers_a_punted_packet_and_stops_when_dropped() {
    let mut pools = Arena::create(ARENA_GEOMETRY).unwrap();
    let (host_pool, mut pool) = (pools.remove(1), pools.remove(0));
    assert_eq!(host_pool.owner(), WorkerId(1));
    let mut wiring = Wiring::new().unwrap();
    let mut punt_ring = wiring.way();
    let (ring, mut to_worker) = RingBuffer::new(BATCH);
    let Wiring { mut poll, waker, .. } = Wiring::new().unwrap();
    let mut host =
        Host::start(wiring, host_pool, ring, Arc::clone(&waker), None, Instant::now()).unwrap();
    host.join(GATEWAY, gateway_config());
    for _ in 0..3 {
        let packet = Packet::holding(&mut pool, GATEWAY, &frames::syn(4)).unwrap();
        punt_ring.push(Punted { from: INGRESS_PORT, packet }).unwrap();
        punt_ring.ring();
        let deadline = Instant::now() + Duration::from_secs(10);
        while to_worker.is_empty() {
            assert!(Instant::now() < deadline, "no reply");
            let sleep_guard = waker.prepare();
            if to_worker.is_empty() {
                let timeout = Some(Duration::from_secs(1));
                poll.poll(&mut mio::Events::with_capacity(1), timeout).unwrap();
            }
            drop(sleep_guard);
        }
        let Ok(WorkerMessage::Walk(reply)) = to_worker.pop() else { panic!("not for the walk") };
        pool.give(reply.into_frame());
    }
    let counters = Arc::clone(host.counters(GATEWAY).unwrap());
    host.leave(GATEWAY);
    assert!(host.counters(GATEWAY).is_none());
    drop(host);
    // The thread counts a reply after it has queued it, so the count is final only now.
    assert_eq!(counters.sent.read(), 3);
    assert!(punt_ring.is_abandoned() && to_worker.is_abandoned());
}

#[test]
fn flush_completes_once_the_worker_has_dequeued_the_frames() {
    let mut rig = Rig::new();
    let frame = crate::snooping::Outgoing { host: GATEWAY, to: None, frame: [0; 60].into() };
    let (flush_sender, flush_receiver) = channel();
    rig.commands.send(Command::Send(vec![frame])).unwrap();
    rig.commands.send(Command::Flush(flush_sender)).unwrap();
    while rig.stack.poll_once(rig.now) {}
    assert_eq!(flush_receiver.try_recv(), Err(std::sync::mpsc::TryRecvError::Empty));
    assert_eq!(rig.take_sent().len(), 1);
    rig.stack.poll_once(rig.now);
    assert_eq!(flush_receiver.try_recv(), Err(std::sync::mpsc::TryRecvError::Disconnected));
}
