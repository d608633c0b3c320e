//! The test harness: a switch on in-memory ports, driven one frame at a time.

use std::collections::HashMap;

use dataplane::engine::{BATCH, Engine, Placement, Punted, RingSender, Rings};
use dataplane::memory::Packet;
use dataplane::port::memory::{FarEnd, Memory};
use dataplane::publish::Publication;
use pipelines::context::state::{Balancing, Learning, WorkerState};
use pipelines::drops;
use pipelines::switch::Switch;
use pipelines::tables::dns_responses::DnsResponses;
use pipelines::tables::fdb::{self, Key};
use pipelines::tables::tunnels::Tunnel;
use pipelines::tables::{self, Segment, maps};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use rtrb::Consumer;

use crate::prelude::*;

/// A network of endpoints with anti-spoofing.
pub(crate) const SECURED: SegmentId = SegmentId(1);
pub(crate) const LEARNING: SegmentId = SegmentId(2);
/// An isolated network, whose endpoints reach only the gateway.
pub(crate) const ISOLATED: SegmentId = SegmentId(3);

/// The network of each test port, indexed by port number. Ports 1 and 4 accept every offload.
pub(crate) const PORT_SEGMENTS: [SegmentId; 9] =
    [SECURED, SECURED, SECURED, LEARNING, LEARNING, LEARNING, ISOLATED, ISOLATED, SegmentId::NONE];

pub(crate) const AGEING_SECONDS: u64 = 10;
pub(crate) const MAC_LIMIT: u32 = 3;

pub(crate) const GATEWAY: MacAddr = MacAddr([2, 0x42, 10, 0, 9, 1]);

pub(crate) const fn mac(port: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 9, port])
}

pub(crate) const fn v4(port: u8) -> [u8; 4] {
    [10, 0, 9, 10 + port]
}

pub(crate) const fn v6(port: u8) -> [u8; 16] {
    [0xfd, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 10 + port]
}

pub(crate) fn neighbor(address: IpAddr) -> maps::Neighbor {
    maps::Neighbor { segment: SECURED, address: address.into() }
}

pub(crate) const V4_GATEWAY: [u8; 4] = [10, 0, 9, 1];
pub(crate) const V6_GATEWAY: [u8; 16] = [0xfd, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// The transmitted frames, sorted by egress port.
    pub(crate) sent: Vec<(u16, Vec<u8>, Offload)>,
    pub(crate) dropped: Vec<&'static str>,
    pub(crate) punted: usize,
}

impl Outcome {
    /// Asserts that nothing was transmitted, and that `reason` is the only drop reason.
    #[track_caller]
    pub(crate) fn assert_dropped(&self, reason: &str) {
        self.assert_ports(&[], &[reason]);
    }

    #[track_caller]
    pub(crate) fn assert_ports(&self, ports: &[u16], dropped: &[&str]) {
        assert_eq!((&self.ports()[..], &self.dropped[..]), (ports, dropped));
    }

    /// Asserts that one packet went to the host stack, and that nothing was transmitted.
    #[track_caller]
    pub(crate) fn assert_punted(&self) {
        assert_eq!((self.ports(), self.punted), (vec![], 1));
    }

    pub(crate) fn frames(self) -> Vec<(u16, Vec<u8>)> {
        self.sent.into_iter().map(|(port, frame, _)| (port, frame)).collect()
    }

    pub(crate) fn ports(&self) -> Vec<u16> {
        self.sent.iter().map(|(port, ..)| *port).collect()
    }

    /// Asserts that exactly one frame left, by `port`, with no drop or punt, and returns it.
    pub(crate) fn only(mut self, port: u16) -> Vec<u8> {
        assert_eq!((self.ports(), &self.dropped[..], self.punted), (vec![port], &[][..], 0));
        self.sent.remove(0).1
    }

    /// The ICMP error for an oversized packet, which must count as dropped.
    #[track_caller]
    pub(crate) fn mtu_error(mut self, port: u16) -> Vec<u8> {
        self.assert_ports(&[port], &["mtu_exceeded"]);
        assert_eq!(self.punted, 0);
        self.sent.remove(0).1
    }
}

pub(crate) trait Configure {
    fn port_mut(&mut self, port: u16) -> &mut Port;
    fn set_mtu(&mut self, port: u16, bytes: u16);
    fn set_identity(&mut self, port: u8, mac: MacAddr, addresses: &[IpAddr]);
    fn add_mac(&mut self, segment: SegmentId, mac: MacAddr, port: PortId);
    fn add_neighbors(&mut self, segment: SegmentId, mac: MacAddr, addresses: &[IpAddr]);
    fn segment_mut(&mut self, segment: SegmentId) -> &mut Segment;
}

impl Configure for Tables {
    fn port_mut(&mut self, port: u16) -> &mut Port {
        self.ports.row_mut(port.into())
    }

    fn set_mtu(&mut self, port: u16, bytes: u16) {
        self.port_mut(port).mtu = Mtu::new(bytes).unwrap();
    }

    fn set_identity(&mut self, port: u8, mac: MacAddr, addresses: &[IpAddr]) {
        let identity = Identity::new(mac, addresses.iter().copied());
        self.ports.row_mut(port.into()).identity = Some(Arc::new(identity));
    }

    fn add_mac(&mut self, segment: SegmentId, mac: MacAddr, port: PortId) {
        self.static_macs.insert(Key::new(segment, mac).unwrap(), port);
    }

    fn add_neighbors(&mut self, segment: SegmentId, mac: MacAddr, addresses: &[IpAddr]) {
        for &address in addresses {
            self.neighbors.insert(maps::Neighbor { segment, address: address.into() }, mac);
        }
    }

    fn segment_mut(&mut self, segment: SegmentId) -> &mut Segment {
        self.segments.row_mut(segment.index())
    }
}

/// An endless sequence of random values, the same in every run.
pub(crate) fn samples<S: Strategy>(strategy: S) -> impl Iterator<Item = S::Value> {
    let mut runner = TestRunner::deterministic();
    std::iter::repeat_with(move || strategy.new_tree(&mut runner).unwrap().current())
}

/// A limit of 20 frames per second, whose burst is two frames.
pub(crate) fn rate_limit() -> Option<Arc<RateLimiter>> {
    Some(Arc::new(RateLimiter::new(20)))
}

/// An empty NAT and an empty ACL conntrack table, each for this many connections.
pub(crate) fn conntrack_tables(capacity: usize) -> [Arc<conntrack::Table>; 2] {
    let lines = || SharedLines::create("walk", conntrack::LAYOUT, conntrack::lines_for(capacity));
    [67, 257].map(|seed| Arc::new(conntrack::Table::new(lines().unwrap(), seed)))
}

type Trace = Vec<TraceEvent>;
type TestPort = (FarEnd, Arc<PortCounters>);

pub(crate) struct Bench {
    engine: Engine<Switch>,
    tables: Publication<Tables>,
    ports: Vec<TestPort>,
    pub(crate) tunnels: [Arc<PortCounters>; 2],
    punt_ring: Consumer<Punted>,
    now: Nanos,
    /// The drop counts at the last call of [`Bench::new_drops`]: the total, and by reason.
    last_drops: (u64, HashMap<&'static str, u64>),
    pub(crate) learning: Arc<Learning>,
    pub(crate) balancing: Arc<Balancing>,
}

pub(crate) const HOST_STACK: PortId = PortId(9);
/// The underlay's port in tests with tunnels; otherwise it is in no network.
pub(crate) const UNDERLAY: PortId = PortId(8);
pub(crate) const TUNNELS: [PortId; 2] = [PortId(10), PortId(11)];
/// A network's punt limit in packets per second. The burst is a tenth of that.
pub(crate) const PUNTS_PER_SECOND: u64 = 670;
/// Hash seeds for the FDB. They use all 64 bits, since small seeds would put all addresses into one
/// bucket.
const SEEDS: [u64; 2] = [0x9e37_79b9_7f4a_7c15, 0xd1b5_4a32_d192_ed03];
const MEMORY: Geometry = Geometry { owners: 1, small: 257, runs: 67 };

impl Bench {
    pub(crate) fn new() -> Self {
        Self::with(|_| ())
    }

    /// Creates a switch with the secured, learning and isolated networks, after applying `change`
    /// to its tables.
    pub(crate) fn with(change: impl FnOnce(&mut Tables)) -> Self {
        let pool = Arena::create(MEMORY).unwrap().remove(0);
        let lines = SharedLines::create("walk-fdb", fdb::LAYOUT, 64).unwrap();
        let fdb = Arc::new(fdb::Table::new(lines, 64, SEEDS).unwrap());
        let mut initial_tables = default_tables();
        change(&mut initial_tables);
        let tables = Publication::new(Arc::new(initial_tables), 1);
        let dns_responses = Arc::new(DnsResponses::allocate());
        let state = WorkerState { dns_responses, ..WorkerState::new(fdb) };
        let (learning, balancing) = (Arc::clone(&state.learning), Arc::clone(&state.balancing));
        let switch = Switch::new(state, tables.subscribe(pool.owner()).unwrap());
        let (host_ring, punt_ring) = RingBuffer::new(1);
        // With a single worker there are no handoffs, so only the ring to the host stack is needed.
        let to_host = Some(RingSender::new(host_ring, None));
        let rings = Rings { to: vec![None], host: to_host, ..Rings::default() };
        let mut engine = Engine::new(switch, pool, rings);
        let offloads_of = |port| {
            if port == 1 || port == 4 { Capabilities::VNET } else { Capabilities::default() }
        };
        let ports =
            (0..9).map(|port| attach(&mut engine, PortId(port), offloads_of(port))).collect();
        let tunnels = TUNNELS.map(|tunnel| {
            let counters = Arc::new(PortCounters::default());
            engine.attach(tunnel, Placement::Through(UNDERLAY), Arc::clone(&counters));
            counters
        });
        let (now, last_drops) = (Nanos::SECOND, Default::default());
        Self { engine, tables, ports, tunnels, punt_ring, now, last_drops, learning, balancing }
    }

    /// The same switch after another change to its tables.
    pub(crate) fn and(mut self, change: impl FnOnce(&mut Tables)) -> Self {
        self.change(change);
        self
    }

    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Tables)) {
        let mut new_tables = (*self.tables.current()).clone();
        change(&mut new_tables);
        self.tables.publish(Arc::new(new_tables));
    }

    pub(crate) fn change_first_tunnel(&mut self, change: impl FnOnce(&mut Tunnel)) {
        self.change(|tables| change_tunnel(tables, TUNNELS[0], change));
    }

    pub(crate) fn tables(&self) -> Arc<Tables> {
        self.tables.current()
    }

    pub(crate) fn switch(&mut self) -> &mut Switch {
        self.engine.pipeline()
    }

    /// Aborts the NAT connections that `keep` rejects, and returns how many of them were
    /// established.
    pub(crate) fn abort_nat(&mut self, keep: impl Fn(&Connection) -> bool) -> usize {
        self.engine.pipeline().state().connections.abort(self.now.tick(), keep).len()
    }

    /// Removes all NAT and ACL connections.
    pub(crate) fn flush_conntrack(&mut self) {
        let WorkerState { connections, flows, .. } = self.engine.pipeline().state();
        connections.retain(self.now.tick(), |_| false);
        flows.retain(self.now.tick(), |_| false);
    }

    /// The phase of each NAT connection.
    pub(crate) fn phases(&mut self) -> Vec<Phase> {
        let connections = &self.engine.pipeline().state().connections;
        connections.iter(self.now.tick()).map(|(_, phase)| phase).collect()
    }

    pub(crate) const fn now(&self) -> Nanos {
        self.now
    }

    pub(crate) fn replace_port(&mut self, port: PortId, capabilities: Capabilities) {
        self.engine.close(port);
        self.ports[port.index()] = attach(&mut self.engine, port, capabilities);
    }

    pub(crate) fn send_batches_on(&mut self, port: PortId) {
        self.engine.close(port);
        let (memory, far_end) = Memory::pair(port, 128, Capabilities::default());
        let (end, counters) = &mut self.ports[port.index()];
        let placement = Placement::Here(Box::new(memory.with_udp_gso()));
        self.engine.attach(port, placement, Arc::clone(counters));
        *end = far_end;
    }

    /// Receives packets on the underlay, each of which may hold several datagrams (UDP GRO), and
    /// asserts that nothing is allocated.
    pub(crate) fn send_datagram_batches(&mut self, frames: &[(Vec<u8>, Offload)]) -> Outcome {
        self.new_drops();
        let mut packets = Vec::with_capacity(BATCH);
        for (frame, offload) in frames {
            packets.push(self.packet(UNDERLAY.0, frame, *offload));
        }
        let old_allocations = allocations();
        self.engine.process_batches(UNDERLAY, &mut packets, self.now);
        assert_eq!(allocations(), old_allocations);
        self.collect_outcome()
    }

    pub(crate) fn advance_clock(&mut self, time: Duration) {
        self.now = Nanos(self.now.0 + Nanos::from(time).0);
    }

    pub(crate) fn trace(&mut self, port: u16, frame: &[u8]) -> Trace {
        self.trace_filtered(Filter::ANY, port, frame)
    }

    #[track_caller]
    pub(crate) fn assert_traced(&mut self, port: u16, frame: &[u8], event: TraceEvent) {
        let trace = self.trace(port, frame);
        assert!(trace.contains(&event), "{trace:?}");
    }

    pub(crate) fn trace_filtered(&mut self, filter: Filter, port: u16, frame: &[u8]) -> Trace {
        let (producer, mut events) = RingBuffer::new(67);
        self.engine.pipeline().set_tracer(Some(Tracer::new(filter, producer)));
        self.send(port, frame);
        self.engine.pipeline().set_tracer(None);
        std::iter::from_fn(|| events.pop().ok()).collect()
    }

    pub(crate) fn send(&mut self, port: u16, frame: &[u8]) -> Outcome {
        self.send_with(port, frame, Offload::PLAIN)
    }

    pub(crate) fn receive(&mut self, underlay_frame: &[u8]) -> Outcome {
        self.send(UNDERLAY.0, underlay_frame)
    }

    /// Receives a frame in a VXLAN packet from the first peer.
    pub(crate) fn receive_from_peer(&mut self, inner: &[u8]) -> Outcome {
        self.receive(&vxlan_from(PEERS[0], inner))
    }

    /// Sends a frame that is too long, checks the ICMP error that returns, and returns the MTU in
    /// it.
    pub(crate) fn reported_mtu(&mut self, port: u16, frame: &[u8]) -> u16 {
        crate::too_big::reported_mtu(&self.send(port, frame).mtu_error(port), frame)
    }

    /// Sends a frame from the underlay, and returns the only frame that leaves by the underlay.
    pub(crate) fn relay(&mut self, frame: &[u8]) -> Vec<u8> {
        self.send(UNDERLAY.0, frame).only(UNDERLAY.0)
    }

    pub(crate) fn send_with(&mut self, port: u16, frame: &[u8], offload: Offload) -> Outcome {
        let packet = self.packet(port, frame, offload);
        self.process(vec![packet])
    }

    /// Sends frames in one batch, each from its own port.
    pub(crate) fn send_all(&mut self, frames: &[(u16, Vec<u8>)]) -> Outcome {
        let packets = frames.iter().map(|(port, frame)| self.packet(*port, frame, Offload::PLAIN));
        let packets = packets.collect();
        self.process(packets)
    }

    pub(crate) fn send_batch(&mut self, port: u8, frames: &[(Vec<u8>, Offload)]) -> Outcome {
        let packets =
            frames.iter().map(|(frame, offload)| self.packet(port.into(), frame, *offload));
        let packets = packets.collect();
        self.process(packets)
    }

    /// Every port's RX and TX packets, bytes and drops, and the number of learned addresses.
    pub(crate) fn counters(&self) -> (Vec<([u64; 4], u64)>, u64) {
        let read_port = |port: &Arc<PortCounters>| {
            let traffic = [&port.rx_packets, &port.rx_bytes, &port.tx_packets, &port.tx_bytes];
            (traffic.map(|counter| counter.read()), port.drops.total())
        };
        (self.all_counters().map(read_port).collect(), self.learning.learned.read())
    }

    pub(crate) fn is_traced(&mut self) -> bool {
        self.switch().state().watch.is_some()
    }

    /// Sends frames from one port, with a pause after each.
    pub(crate) fn send_spaced(&mut self, port: u16, frames: &[Vec<u8>], gap: Duration) -> Outcome {
        self.new_drops();
        for frame in frames {
            let packet = self.packet(port, frame, Offload::PLAIN);
            self.engine.process(PortId(port), &mut vec![packet], self.now);
            self.advance_clock(gap);
            self.engine.process_pending(&mut Vec::new(), self.now);
        }
        self.collect_outcome()
    }

    fn packet(&mut self, port: u16, frame: &[u8], offload: Offload) -> Packet {
        let mut packet = Packet::holding(self.engine.pool(), PortId(port), frame).unwrap();
        packet.offload = offload;
        packet
    }

    fn process(&mut self, mut batch: Vec<Packet>) -> Outcome {
        self.new_drops();
        self.engine.process(batch[0].in_port, &mut batch, self.now);
        self.collect_outcome()
    }

    fn collect_outcome(&mut self) -> Outcome {
        // Retry the fragments that wait for a first fragment, until none is left.
        while let Some(due) = self.engine.deferred_until() {
            self.now = self.now.max(due);
            self.engine.process_pending(&mut Vec::new(), self.now);
        }
        self.engine.flush();
        let mut outcome = Outcome { sent: Vec::new(), dropped: Vec::new(), punted: 0 };
        for (number, (far_end, _)) in (0..).zip(&mut self.ports) {
            while let Ok(packet) = far_end.rx.pop() {
                outcome.sent.push((number, packet.data().to_vec(), packet.offload));
                self.engine.pool().give(packet.into_frame());
            }
        }
        while let Ok(Punted { packet, .. }) = self.punt_ring.pop() {
            outcome.punted += 1;
            assert_eq!(packet.in_port, HOST_STACK, "the ingress port identifies the network");
            self.engine.pool().give(packet.into_frame());
        }
        outcome.dropped = self.new_drops();
        assert_eq!(self.engine.pool().free(), (MEMORY.small, MEMORY.runs), "a buffer has leaked");
        outcome
    }

    pub(crate) fn capture(&mut self, spec: CaptureSpec) -> Recording {
        let (recorder, recording) = spec.recorder(1 << 20);
        self.engine.pipeline().record(Some(recorder));
        recording
    }

    /// Stops the capture. Returns whether one was running.
    pub(crate) fn stop_capturing(&mut self) -> bool {
        self.engine.pipeline().record(None).is_some()
    }

    /// Sends `count` copies of a frame in one batch, and asserts that the switch allocates nothing.
    pub(crate) fn assert_no_allocation(&mut self, port: u16, frame: &[u8], count: usize) {
        let mut batch = (0..count).map(|_| self.packet(port, frame, Offload::PLAIN)).collect();
        let old_allocations = allocations();
        self.engine.process(PortId(port), &mut batch, self.now);
        self.engine.flush();
        assert_eq!(allocations(), old_allocations);
        self.collect_outcome();
    }

    fn all_counters(&self) -> impl Iterator<Item = &Arc<PortCounters>> {
        self.ports.iter().map(|(_, counters)| counters).chain(&self.tunnels)
    }

    /// The symbols of the drop reasons that were counted since the last call.
    fn new_drops(&mut self) -> Vec<&'static str> {
        let mut reasons = Vec::new();
        // Return early if nothing was dropped, since the loop below is slow in debug builds.
        let total = self.all_counters().map(|counters| counters.drops.total()).sum();
        if std::mem::replace(&mut self.last_drops.0, total) == total {
            return reasons;
        }
        for drop in drops::explanations() {
            let count = self.all_counters().map(|port| port.drops.of(drop.reason).read()).sum();
            if self.last_drops.1.insert(drop.symbol, count).unwrap_or(0) != count {
                reasons.push(drop.symbol);
            }
        }
        reasons
    }
}

fn attach(engine: &mut Engine<Switch>, port: PortId, capabilities: Capabilities) -> TestPort {
    let (memory, far_end) = Memory::pair(port, 128, capabilities);
    let counters = Arc::new(PortCounters::default());
    engine.attach(port, Placement::Here(Box::new(memory)), Arc::clone(&counters));
    (far_end, counters)
}

fn default_tables() -> Tables {
    let mut tables = Tables::new(67);
    let gateway = Identity::new(GATEWAY, [V4_GATEWAY.into(), V6_GATEWAY.into()]);
    let gateway = Some(Arc::new(gateway));
    for (number, segment) in (0..).zip(PORT_SEGMENTS) {
        let port = PortId(u16::from(number));
        let identity = Identity::new(mac(number), [v4(number).into(), v6(number).into()]);
        *tables.port_mut(port.0) = Port {
            role: Role::Endpoint(segment),
            mtu: Mtu::ETHERNET,
            identity: (segment != LEARNING).then(|| Arc::new(identity)),
            learns: segment == LEARNING,
            isolation: if segment == ISOLATED { Isolation::ISOLATED } else { Isolation::NONE },
            mac_limit: MAC_LIMIT,
            ..Port::default()
        };
        if segment == SegmentId::NONE {
            *tables.port_mut(port.0) = Port::default();
        } else if segment != LEARNING {
            tables.add_mac(segment, mac(number), port);
        }
        let row = tables.segment_mut(segment);
        let [questions, check_replies, rest, refusals] =
            [PUNTS_PER_SECOND; 4].map(RateLimiter::new);
        let limits =
            tables::Limits { questions, check_replies, rest, senders: Box::default(), refusals };
        row.host = Some(tables::HostStack { port: HOST_STACK, limits: Arc::new(limits) });
        (row.gateway, row.ageing) = (gateway.clone(), AGEING_SECONDS.try_into().unwrap());
        Arc::make_mut(&mut row.members).push(port);
    }
    tables
}
