//! The offline engine behind `heddle replay` and `heddle explain`: one worker's engine, driven on
//! the calling thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::counters::PortCounters;
use dataplane::drops::Reason;
use dataplane::engine::{BATCH, Engine, Placement, Rings};
use dataplane::ids::PortId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Pipeline, Verdict};
use dataplane::port::Port;
use dataplane::publish::Publication;
use dataplane::time::{Nanos, Tick};
use model::objects::Model;
use pipelines::context::state::WorkerState;
use pipelines::drops;
use pipelines::observe::filter::Filter;
use pipelines::observe::trace::{TraceEvent, Tracer};
use pipelines::switch::Switch;
use pipelines::tables::Tables;
use pipelines::tables::fdb::{self, Sweeper};
use protocols::host_stack::{GatewayConfig, SteppedHost};
use rtrb::{Consumer, RingBuffer};
use switch::adjacency::PeerPaths;
use switch::compile;
use switch::plane::{self, PlaneError};

use super::merge::Frame;

#[derive(Debug, Default)]
pub(crate) struct FrameTrace {
    /// The pipeline's trace events for the frame and for its flooded copies.
    pub(crate) events: Vec<TraceEvent>,
    /// The first drop reason recorded for the frame or for one of its flooded copies.
    pub(crate) drop_reason: Option<Reason>,
    /// The trace events of the replies that heddle's host stack sent.
    pub(crate) reply_events: Vec<TraceEvent>,
}

/// A forwarding engine without threads or devices. It also does the periodic work of the control
/// thread, such as FDB ageing.
pub(crate) struct OfflineEngine {
    engine: Engine<Switch>,
    tables: Publication<Tables>,
    fdb_sweeper: Sweeper,
    counters: BTreeMap<PortId, Arc<PortCounters>>,
    /// The counters of the tunnel ports, whose frames arrive on the underlay port.
    tunnel_counters: Vec<Arc<PortCounters>>,
    trace_events: Consumer<TraceEvent>,
    host_stack: SteppedHost,
    batch: Vec<Packet>,
    /// The time of the last FDB ageing sweep, in seconds; `None` before the first frame.
    last_sweep: Option<Tick>,
}

/// A fixed seed, so that every replay is the same. Hash flooding is no concern offline.
pub(crate) const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

/// The maximum number of trace events before a verdict. The host stack can send a batch of replies.
const MAX_EVENTS_PER_VERDICT: usize = 16;

impl OfflineEngine {
    pub(crate) fn new(model: &Model, paths: &PeerPaths, memory: usize) -> Result<Self, PlaneError> {
        let tables = compile::compile_all(model, paths, SEED);
        let [connections, flows] = plane::conntrack_tables(memory, SEED)?;
        let new_state = |fdb| WorkerState { connections, flows, ..WorkerState::new(fdb) };
        Self::with_tables(model, tables, memory, new_state)
    }

    /// Creates an engine with these tables. `state` builds the worker's state from the new FDB.
    pub(crate) fn with_tables(
        model: &Model,
        tables: Tables,
        memory: usize,
        state: impl FnOnce(Arc<fdb::Table>) -> WorkerState,
    ) -> Result<Self, PlaneError> {
        let (fdb, mut pools) = plane::memory(memory, 2, [SEED, SEED])?;
        let tables = Publication::new(Arc::new(tables), 1);
        let host_pool = pools.remove(1);
        let pool = pools.remove(0);
        let mut switch = Switch::new(state(Arc::clone(&fdb)), tables.subscribe(pool.owner())?);
        // Size the trace ring for two events per flooded copy: one for its VLAN tagging and one for
        // its transmission.
        let (producer, trace_events) =
            RingBuffer::new(2 * model.ports().count() + MAX_EVENTS_PER_VERDICT * (1 + BATCH));
        switch.set_tracer(Some(Tracer::new(Filter::default(), producer)));
        let (to_worker, from_host) = RingBuffer::new(BATCH);
        let (mut host_stack, to_host) = SteppedHost::new(host_pool, to_worker);
        // There is only one worker, so it needs no ring to other workers.
        let to = vec![None];
        let from = vec![from_host];
        let rings = Rings { to, from, host: Some(to_host), ..Rings::default() };
        let mut engine = Engine::new(switch, pool, rings);
        for network in model.networks.values() {
            engine.attach(network.host, Placement::Host, Arc::default());
            host_stack.join(network.host, GatewayConfig::of_network(network));
        }
        let mut tunnel_counters = Vec::new();
        if let Some(underlay) = &model.underlay {
            for peer in model.peers.values() {
                let counters = Arc::clone(tunnel_counters.push_mut(Arc::default()));
                engine.attach(peer.id, Placement::Through(underlay.id), counters);
            }
        }
        Ok(Self {
            engine,
            tables,
            fdb_sweeper: Sweeper::new(fdb),
            counters: BTreeMap::new(),
            tunnel_counters,
            trace_events,
            host_stack,
            batch: Vec::new(),
            last_sweep: None,
        })
    }

    pub(crate) fn attach(&mut self, port: PortId, device: Box<dyn Port>) {
        let counters = Arc::new(PortCounters::default());
        self.engine.attach(port, Placement::Here(device), Arc::clone(&counters));
        self.counters.insert(port, counters);
    }

    /// Processes one frame, and transmits the results. Like the daemon, it recounts each
    /// load-balancer backend's connections once per second.
    pub(super) fn process_frame(&mut self, model: &Model, frame: &Frame) -> FrameTrace {
        let tick = frame.time.tick();
        if self.last_sweep.is_some_and(|last_sweep| last_sweep != tick) {
            let connections = &self.engine.pipeline().state().connections;
            switch::recount_backends(model, &self.tables.current(), connections, tick);
        }
        self.trace_frame(frame.time, frame.port, &frame.bytes)
    }

    /// Releases the IP fragments that wait for their first fragment, if their deadline is at most
    /// `limit`. Calls `set_time` before transmitting, and returns the fragments' egress ports and
    /// drop reasons.
    pub(super) fn release_held_fragments(
        &mut self,
        limit: Nanos,
        set_time: impl FnOnce(Nanos),
    ) -> Option<(Vec<PortId>, Vec<Reason>)> {
        let deadline = self.engine.deferred_until().filter(|deadline| *deadline <= limit)?;
        let time = deadline.max(self.engine.pipeline().state().now);
        set_time(time);
        self.engine.process_pending(&mut self.batch, time);
        self.engine.flush();
        let mut events = self.take_events();
        self.run_host_stack(time);
        events.extend(self.take_events());
        let drop_reasons = events.iter().filter_map(|event| match event {
            TraceEvent::Decided(Verdict::Drop(reason)) => Some(*reason),
            _ => None,
        });
        Some((egress_ports(&events), drop_reasons.collect()))
    }

    pub(crate) fn trace_frame(&mut self, time: Nanos, port: PortId, bytes: &[u8]) -> FrameTrace {
        self.age_fdb(time);
        self.engine.process_pending(&mut self.batch, time);
        self.engine.flush();
        let drops_before = self.drop_counts(port);
        match Packet::holding(self.engine.pool(), port, bytes) {
            Ok(packet) => self.batch.push(packet),
            // Count a frame that does not fit into a buffer as an ingress drop, as real ports do.
            Err(reason) => return self.count_drop(port, reason),
        }
        self.engine.process(port, &mut self.batch, time);
        self.engine.flush();
        let drops_after = self.drop_counts(port);
        let reason =
            drops_before.iter().zip(&drops_after).position(|(before, after)| before < after);
        let drop_reason = reason.and_then(|number| u8::try_from(number).ok()).map(Reason::new);
        let events = self.take_events();
        self.run_host_stack(time);
        FrameTrace { events, drop_reason, reply_events: self.take_events() }
    }

    fn take_events(&mut self) -> Vec<TraceEvent> {
        std::iter::from_fn(|| self.trace_events.pop().ok()).collect()
    }

    fn run_host_stack(&mut self, now: Nanos) {
        while self.host_stack.turn(now) {
            self.engine.process_pending(&mut self.batch, now);
            self.engine.flush();
            self.engine.pool().collect();
        }
    }

    pub(crate) fn close(&mut self) {
        for &port in self.counters.keys() {
            self.engine.close(port);
        }
    }

    /// Ages the FDB once per second. Nothing is learned between two frames, so one sweep covers a
    /// longer gap.
    fn age_fdb(&mut self, now: Nanos) {
        let tick = now.tick();
        if self.last_sweep.replace(tick).is_none_or(|last_sweep| last_sweep == tick) {
            return;
        }
        let tables = self.tables.current();
        let retired_slots = self.fdb_sweeper.sweep(|row| tables.is_learned_mac_valid(row, tick));
        // The only worker is idle here, so the RCU grace period ends as soon as it adopts the new
        // generation.
        let generation = self.tables.advance();
        self.engine.pipeline().begin(now);
        debug_assert!(self.tables.quiesced(generation));
        self.fdb_sweeper.recycle(retired_slots);
    }

    fn count_drop(&self, port: PortId, reason: Reason) -> FrameTrace {
        if let Some(counters) = self.counters.get(&port) {
            counters.rx_packets.add(1);
            counters.drops.of(reason).add(1);
        }
        FrameTrace { drop_reason: Some(reason), ..FrameTrace::default() }
    }

    fn drop_counts(&self, port: PortId) -> [u64; Reason::COUNT] {
        std::array::from_fn(|number| {
            let reason = Reason::new(u8::try_from(number).unwrap_or(u8::MAX));
            let counters = self.counters.get(&port).into_iter().chain(&self.tunnel_counters);
            counters.map(|counters| counters.drops.of(reason).read()).sum()
        })
    }
}

impl FrameTrace {
    /// The pipeline's last verdict on the frame.
    pub(crate) fn verdict(&self) -> Option<Verdict> {
        self.events.iter().rev().find_map(|event| match event {
            TraceEvent::Decided(verdict) => Some(*verdict),
            _ => None,
        })
    }

    /// The pipeline's verdict on the frame, or a drop if no copy of the frame was transmitted.
    pub(super) fn final_verdict(&self) -> Verdict {
        match self.drop_reason {
            Some(reason) if egress_ports(&self.events).is_empty() => Verdict::Drop(reason),
            _ => self.verdict().unwrap_or(Verdict::Drop(drops::NO_NETWORK)),
        }
    }
}

pub(crate) fn egress_ports(events: &[TraceEvent]) -> Vec<PortId> {
    let ports = events.iter().filter_map(|event| match event {
        TraceEvent::Emitted(egress) => Some(egress.port),
        _ => None,
    });
    ports.collect()
}
