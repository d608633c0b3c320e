//! The benchmark harness: one worker's engine with the production pipeline, between a generator and
//! a sink.

use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Instant;

use dataplane::counters::PortCounters;
use dataplane::engine::{Engine, Placement, Rings};
use dataplane::flows::{self, DeviceId};
use dataplane::ids::{PortId, WorkerId};
use dataplane::memory::{Arena, Frame, Geometry, Packet, Pool, Size};
use dataplane::offload::Capabilities;
use dataplane::port::{Port, ReceiveStatus, Refused};
use dataplane::publish::Publication;
use dataplane::time::Nanos;
use dataplane::worker::{Handle, Policy, WorkerSlot};
use pipelines::context::state::WorkerState;
use pipelines::observe::filter::Filter;
use pipelines::observe::trace::{TraceEvent, Tracer};
use pipelines::offload::{Device, Devices, Installer, Prober};
use pipelines::switch::Switch;
use pipelines::tables::Tables;
use rtrb::RingBuffer;

use super::Error;
use super::overlay::PeerEncapsulator;
use super::topology::Topology;
use super::traffic::Traffic;
use super::workload::{Frames, Network, SEEDS, Variant, Workload, empty_fdb};

/// The number of buffers that frames cycle through, so that none is reused while it is still
/// cached.
pub const SLOTS: usize = 16_384;

/// Buffers that stay in the pool, for copies and segments.
const RESERVED_BUFFERS: usize = 4096;

/// Large buffers, for GSO packets.
const GSO_BUFFERS: usize = 512;

/// Simulated nanoseconds per packet, which corresponds to a worker at 20 Mpps.
const PACKET_TIME_NS: u64 = 50;

/// One worker's engine, traffic source and packet memory.
pub struct Harness {
    engine: Engine<Switch>,
    traffic: Traffic,
    network: Network,
    topology: Topology,
    /// Encapsulates the frames, if they come from peers.
    encapsulator: Option<PeerEncapsulator>,
    is_gso: bool,
    /// Free buffers, least recently used first.
    free_buffers: VecDeque<Frame>,
    batch: Vec<Packet>,
    counters: Vec<Arc<PortCounters>>,
    now: Nanos,
    /// Held so that the worker's forwarding tables stay available.
    _publication: Arc<Publication<Tables>>,
}

/// The sum of all ports' counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    /// Frames received.
    pub received: u64,
    /// Frames transmitted.
    pub sent: u64,
    /// Additional frames created: flood copies and GSO segments.
    pub made: u64,
    /// Frames dropped.
    pub dropped: u64,
}

/// The tables and packet memory that several workers share.
pub struct SharedTables {
    publication: Arc<Publication<Tables>>,
    fdb: Arc<pipelines::tables::fdb::Table>,
    conntrack: Option<Arc<pipelines::tables::conntrack::Table>>,
    pools: Vec<Pool>,
    topology: Topology,
}

impl SharedTables {
    /// Builds a workload's tables and packet memory for `workers` workers.
    pub fn new(workload: &Workload, workers: u8) -> Result<Self, Error> {
        let (topology, tables) = Topology::build(workload)?;
        let publication = Arc::new(Publication::new(Arc::new(tables), usize::from(workers)));
        let geometry =
            Geometry { owners: workers.into(), small: SLOTS + RESERVED_BUFFERS, runs: GSO_BUFFERS };
        let mut pools = Arena::create(geometry)?;
        pools.reverse();
        let conntrack = workload.network.build_conntrack(topology.segment, workload.frames)?;
        let fdb = workload.network.build_fdb(&topology)?;
        Ok(Self { publication, fdb, conntrack, pools, topology })
    }

    /// Creates the benchmark harness for the next worker that has none yet.
    ///
    /// # Errors
    ///
    /// [`Error`](enum@Error) if all workers already have one.
    pub fn rig(&mut self, workload: &Workload) -> Result<Harness, Error> {
        let worker = WorkerId(u8::try_from(self.pools.len()).unwrap_or_default());
        let pool = self.pools.pop().ok_or(Error::NoWorker(worker))?;
        let subscriber = self.publication.subscribe(pool.owner())?;
        let mut state = WorkerState::new(Arc::clone(&self.fdb));
        if let Some(connections) = &self.conntrack {
            state.connections = Arc::clone(connections);
        }
        let mut switch = Switch::new(state, subscriber);
        if workload.variant() == Variant::Veths {
            *switch.installer() = Some(Box::new(self.flow_installer()?));
        }
        let worker = pool.owner().0;
        let mut engine = Engine::new(switch, pool, Rings::default());
        let mut counters = Vec::new();
        for (number, &port) in (0..).zip(&self.topology.ports) {
            let placement = match workload.network.through(PortId(number)) {
                Some(underlay) => Placement::Through(self.topology.ports[underlay.index()]),
                None => Placement::Here(Box::new(Sink)),
            };
            engine.attach(port, placement, Arc::clone(counters.push_mut(Arc::default())));
        }
        let mut free_buffers = VecDeque::with_capacity(SLOTS + RESERVED_BUFFERS);
        free_buffers.extend((0..SLOTS).map_while(|_| engine.pool().take(Size::Small)));
        Ok(Harness {
            engine,
            traffic: Traffic::new(workload, worker.into()).with_gateway(self.topology.gateway_mac),
            topology: self.topology.clone(),
            network: workload.network,
            encapsulator: PeerEncapsulator::new(workload.network, worker),
            is_gso: workload.frames == Frames::Super,
            free_buffers,
            batch: Vec::with_capacity(dataplane::engine::BATCH),
            counters,
            now: Nanos(0),
            _publication: Arc::clone(&self.publication),
        })
    }

    /// Creates the installer of offloaded flows for the workloads of [`Variant::Veths`].
    fn flow_installer(&self) -> Result<Installer, Error> {
        let table = flows::Table::without_programs(SEEDS[0]);
        let table = table.map_err(|source| Error::System { call: "memfd_create", source })?;
        let pool = Arena::create(Geometry { owners: 1, small: 1, runs: 1 })?.remove(0);
        let tables = self.publication.current();
        let new_device = |(index, &port): (u32, &PortId)| {
            let (generation, id) = (tables.port(port).generation, DeviceId::private(index));
            Device { port, generation, id, is_open: index == 1, counters: Arc::default() }
        };
        let devices = (1..=2).zip(&self.topology.ports).map(new_device).collect();
        let mut installer = Installer::new(Arc::new(table), Prober::new(pool));
        installer.set_devices(Arc::new(Devices::new(devices)));
        Ok(installer)
    }
}

impl Harness {
    /// Creates the harness for a workload with one worker.
    pub fn new(workload: &Workload) -> Result<Self, Error> {
        SharedTables::new(workload, 1)?.rig(workload)
    }

    /// Generates a batch of `size` frames, and returns their ingress port.
    pub fn load(&mut self, size: usize) -> PortId {
        let port_index = self.traffic.next_port();
        let port = self.topology.ports[port_index.index()];
        let tag = self.network.tag(if self.topology.has_one_vlan { PortId(0) } else { port_index });
        for _ in 0..size {
            let Some(frame) = self.take_free_buffer() else { break };
            let mut packet = Packet::new(frame, port);
            let endpoint = self.traffic.write(port_index, packet.room());
            let has_room = packet.set_len(self.traffic.frame_len());
            debug_assert!(has_room, "the slot was chosen so");
            packet.offload = self.traffic.offload();
            let is_tagged =
                tag.is_none_or(|tag| dataplane::memory::vlan::push(&mut packet, tag).is_some());
            let encapsulator = self.encapsulator.as_ref();
            let is_encapsulated =
                encapsulator.is_none_or(|peer| peer.wrap(endpoint, &mut packet).is_some());
            debug_assert!(is_tagged && is_encapsulated, "there is headroom");
            self.batch.push(packet);
        }
        self.now.0 += PACKET_TIME_NS * self.batch.len() as u64;
        port
    }

    /// Runs the batch through the pipeline. This is the measured step.
    #[inline(always)]
    pub fn process(&mut self, port: PortId) {
        heddle_measured_batch(&mut self.engine, port, &mut self.batch, self.now);
    }

    /// Generates, processes and transmits one batch.
    #[inline(always)]
    pub(super) fn run_batch(&mut self, size: usize) {
        let port = self.load(size);
        self.process(port);
        self.settle();
    }

    /// Processes warm-up batches, which callgrind does not count.
    pub fn warm_up(&mut self, batches: usize, size: usize) {
        for _ in 0..batches {
            let port = self.load(size);
            pipelines::worker::process(&mut self.engine, port, &mut self.batch, self.now);
            self.settle();
        }
    }

    /// Flushes the transmit arrays into the sink, and reclaims the buffers.
    pub fn settle(&mut self) {
        self.engine.flush();
        while !self.is_gso
            && self.engine.pool().free().0 > RESERVED_BUFFERS
            && let Some(frame) = self.engine.pool().take(Size::Small)
        {
            self.free_buffers.push_back(frame);
        }
    }

    /// Sums the ports' counters.
    pub fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        for (number, port) in (0..).zip(&self.counters) {
            // Skip tunnel ports, whose packets are also counted on the underlay port.
            if self.network.through(PortId(number)).is_none() {
                totals.received += port.rx_packets.read();
                totals.sent += port.tx_packets.read();
            }
            totals.made += port.copies.read() + port.segments.read();
            totals.dropped += port.drops.total();
        }
        totals
    }

    /// The pipeline steps of one of the workload's packets, from its trace.
    pub fn steps(&mut self) -> Vec<String> {
        let (producer, mut events) = RingBuffer::new(1024);
        self.engine.pipeline().set_tracer(Some(Tracer::new(Filter::default(), producer)));
        self.run_batch(1);
        self.engine.pipeline().set_tracer(None);
        let mut step_names: Vec<String> =
            std::iter::from_fn(|| events.pop().ok()).map(step_name).collect();
        step_names.dedup();
        step_names
    }

    fn take_free_buffer(&mut self) -> Option<Frame> {
        if self.is_gso { self.engine.pool().take(Size::Run) } else { self.free_buffers.pop_front() }
    }
}

/// Starts a real worker thread on `core`, with a learned FDB of `fdb_lines` cache lines.
pub(crate) fn start_worker(
    core: usize,
    publication: &Arc<Publication<Tables>>,
    pool: Pool,
    fdb_lines: usize,
) -> Result<Handle<Switch>, Error> {
    let state = WorkerState::new(Arc::new(empty_fdb(fdb_lines)?));
    let switch = Switch::new(state, publication.subscribe(WorkerId(0))?);
    let (slot, policy) =
        (WorkerSlot::new(WorkerId(0))?, Policy { core: Some(core), ..Policy::default() });
    Ok(pipelines::worker::start(slot, switch, pool, Rings::default(), policy, Instant::now())?)
}

/// The function that the benchmark measures, both in cycles and in instructions. Callgrind selects
/// it by this name.
#[inline(never)]
fn heddle_measured_batch(
    engine: &mut Engine<Switch>,
    port: PortId,
    batch: &mut Vec<Packet>,
    now: Nanos,
) {
    pipelines::worker::process(engine, port, batch, now);
}

fn step_name(event: TraceEvent) -> String {
    match event {
        TraceEvent::Entered { .. } => "parse".to_owned(),
        TraceEvent::Vlan { .. } => "vlan".to_owned(),
        TraceEvent::Opened(_) => "decrypt".to_owned(),
        TraceEvent::Decapsulated { .. } => "decapsulate".to_owned(),
        TraceEvent::Admitted => "admit".to_owned(),
        TraceEvent::Ruled { .. } => "rules".to_owned(),
        TraceEvent::Followed => "allowed flow".to_owned(),
        TraceEvent::Learned(learned) => format!("learn ({learned:?})").to_lowercase(),
        TraceEvent::StaticMac(_) => "find MAC".to_owned(),
        TraceEvent::Heard(_) => "find learned".to_owned(),
        TraceEvent::Unknown(_) => "unknown".to_owned(),
        TraceEvent::Group { .. } => "find group".to_owned(),
        TraceEvent::Answered(kind) => format!("answer {kind:?}").to_lowercase(),
        TraceEvent::Resolved { kind, .. } => format!("resolve {kind:?}").to_lowercase(),
        TraceEvent::Balanced { .. } => "balance".to_owned(),
        TraceEvent::TooBig { .. } => "too big".to_owned(),
        TraceEvent::Routed(_) => "route".to_owned(),
        TraceEvent::Masqueraded { .. } => "masquerade".to_owned(),
        TraceEvent::Returned(_) => "return".to_owned(),
        TraceEvent::Reset => "reset".to_owned(),
        TraceEvent::Clamped(_) => "clamp".to_owned(),
        TraceEvent::Decided(verdict) => {
            let verdict = format!("{verdict:?}").to_lowercase();
            verdict.split(['(', ' ']).next().unwrap_or_default().to_owned()
        }
        TraceEvent::Tagged(_) => "tag".to_owned(),
        TraceEvent::Encapsulated { .. } => "encapsulate".to_owned(),
        TraceEvent::Sealed { .. } => "encrypt".to_owned(),
        TraceEvent::Emitted(_) => "emit".to_owned(),
        TraceEvent::Refused(..) => "refuse".to_owned(),
    }
}

/// A port that discards every frame and frees its buffer.
#[derive(Debug)]
pub struct Sink;

impl Port for Sink {
    fn receive(
        &mut self,
        _pool: &mut Pool,
        _batch: &mut Vec<Packet>,
        _budget: usize,
        _now: Nanos,
        _counters: &PortCounters,
    ) -> ReceiveStatus {
        ReceiveStatus::Empty
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        for packet in packets.drain(..) {
            pool.give(packet.into_frame());
        }
        Refused::default()
    }

    /// No offloads, so that the pipeline segments GSO packets.
    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        Vec::new()
    }

    fn close(self: Box<Self>, _frames: &mut Vec<Frame>) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_forwards_the_expected_frames_without_drops() {
        let is_small = |row: &&Workload| row.network.stations() < 5000 && row.name != "vip-4m";
        for workload in Workload::all().filter(is_small) {
            let mut harness = Harness::new(workload).unwrap();
            [1, 67, 256].into_iter().for_each(|size| harness.run_batch(size));
            let totals = harness.totals();
            let fan_out = match workload.frames {
                Frames::Broadcast => 8,
                Frames::Super => super::super::traffic::SEGMENTS as u64,
                _ => 1,
            };
            let sent = 324 * fan_out;
            let expected = Totals { received: 324, sent, made: sent - 324, dropped: 0 };
            assert_eq!(totals, expected, "{}", workload.name);
        }
    }

    #[test]
    fn trace_events_of_one_packet_are_contiguous_in_a_batch() {
        let mut harness = Harness::new(Workload::named("bridge-learned-64").unwrap()).unwrap();
        let (producer, mut events) = RingBuffer::new(1024);
        harness.engine.pipeline().set_tracer(Some(Tracer::new(Filter::default(), producer)));
        let port = harness.load(67);
        harness.process(port);
        let events: Vec<String> = std::iter::from_fn(|| events.pop().ok()).map(step_name).collect();
        assert_eq!(events.len(), 67 * 6);
        for trace in events.chunks(6) {
            assert_eq!(trace[0], "parse");
            assert_eq!(trace[5], "emit");
        }
    }

    #[test]
    fn trace_lists_the_pipeline_steps_of_each_workload() {
        for (name, steps) in [
            ("bridge-endpoints-2", "admit, find MAC, forward"),
            ("bridge-learned-64", "admit, learn (known), find learned, forward"),
            ("trunk-learned-64", "vlan, admit, learn (known), find learned, forward, tag"),
            ("vxlan-encap-1k", "admit, find MAC, forward, encapsulate"),
            ("vxlan-decap-1k", "decapsulate, admit, find MAC, forward"),
            ("gateway-arp", "admit, answer arp, reply"),
            ("flood-8-ports", "admit, flood"),
        ] {
            let mut harness = Harness::new(Workload::named(name).unwrap()).unwrap();
            assert_eq!(harness.steps().join(", "), format!("parse, {steps}, emit"), "{name}");
        }
    }
}
