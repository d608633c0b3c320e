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
use model::Model;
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

/// The trace records of one frame.
#[derive(Debug, Default)]
pub(crate) struct FrameTrace {
    /// By its walk, and of its copies.
    pub(crate) told: Vec<TraceEvent>,
    /// Why something of it was dropped; the first reason where a flood had several.
    pub(crate) reason: Option<Reason>,
    /// The same of what heddle's own host stack answered.
    pub(crate) answers: Vec<TraceEvent>,
}

/// The outcome of one frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FrameOutcome {
    /// What was decided; a drop as well if nothing of the frame went on in the end.
    pub(super) verdict: Verdict,
    /// Why something of it was dropped; the first reason where a flood had several.
    pub(super) reason: Option<Reason>,
    /// The ports that copies left by, in the order in which they were made.
    pub(super) to: Vec<PortId>,
    /// The ports that answers of heddle's own host stack left by.
    pub(super) answers: Vec<PortId>,
}

/// An offline engine, with the work that the control thread and a worker thread would do for it.
pub(crate) struct OfflineEngine {
    engine: Engine<Switch>,
    tables: Publication<Tables>,
    sweeper: Sweeper,
    counters: BTreeMap<PortId, Arc<PortCounters>>,
    /// Those of peers, whose frames come in by the underlay's port.
    tunnels: Vec<Arc<PortCounters>>,
    told: Consumer<TraceEvent>,
    host: SteppedHost,
    batch: Vec<Packet>,
    /// The second in which old addresses were last swept out; `None` before the first frame.
    swept: Option<Tick>,
}

/// Fixed, so that hashes are the same in every replay: nobody waits for a table that a
/// stranger has crowded here.
pub(crate) const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

/// What a walk tells before it is decided, at most; the host stack has a batch of them walked.
const STEPS: usize = 16;

impl OfflineEngine {
    /// A stage for the networks and endpoints of `model` and the ways to its peers, with `memory` bytes.
    pub(crate) fn new(model: &Model, ways: &PeerPaths, memory: usize) -> Result<Self, PlaneError> {
        let tables = compile::compile_all(model, ways, SEED);
        let [connections, flows] = plane::conntrack_tables(memory, SEED)?;
        Self::set(model, tables, memory, |fdb| WorkerState {
            connections,
            flows,
            ..WorkerState::new(fdb)
        })
    }

    /// The same with these tables, and with what the worker knows over the learned addresses that it is given.
    pub(crate) fn set(
        model: &Model,
        tables: Tables,
        memory: usize,
        state: impl FnOnce(Arc<fdb::Table>) -> WorkerState,
    ) -> Result<Self, PlaneError> {
        let (fdb, mut pools) = plane::memory(memory, 2, [SEED, SEED])?;
        let tables = Publication::new(Arc::new(tables), 1);
        let (host_pool, pool) = (pools.remove(1), pools.remove(0));
        let mut switch = Switch::new(state(Arc::clone(&fdb)), tables.subscribe(pool.owner())?);
        // A copy tells that it goes, and before that how it is tagged.
        let (teller, told) = RingBuffer::new(2 * model.ports().count() + STEPS * (1 + BATCH));
        switch.follow(Some(Tracer::new(Filter::default(), teller)));
        let (to_worker, from_host) = RingBuffer::new(BATCH);
        let (mut host, way) = SteppedHost::new(host_pool, to_worker);
        // The one worker has a place for itself.
        let (to, from) = (vec![None], vec![from_host]);
        let neighbours = Rings { to, from, host: Some(way), ..Rings::default() };
        let mut engine = Engine::new(switch, pool, neighbours);
        for network in model.networks.values() {
            engine.attach(network.host, Placement::Host, Arc::default());
            host.join(network.host, GatewayConfig::of(network));
        }
        let mut tunnels = Vec::new();
        if let Some(underlay) = &model.underlay {
            for peer in model.peers.values() {
                let counters = Arc::new(PortCounters::default());
                engine.attach(peer.id, Placement::Through(underlay.id), Arc::clone(&counters));
                tunnels.push(counters);
            }
        }
        Ok(Self {
            engine,
            tables,
            sweeper: Sweeper::new(fdb),
            counters: BTreeMap::new(),
            tunnels,
            told,
            host,
            batch: Vec::new(),
            swept: None,
        })
    }

    /// Puts a port in its place.
    pub(crate) fn attach(&mut self, port: PortId, device: Box<dyn Port>) {
        let counters = Arc::new(PortCounters::default());
        self.engine.attach(port, Placement::Here(device), Arc::clone(&counters));
        self.counters.insert(port, counters);
    }

    /// Takes one frame through the pipeline, and sends what comes of it.
    /// As the daemon does, it counts the connections of backends once per second.
    pub(super) fn take(&mut self, model: &Model, frame: &Frame) -> FrameOutcome {
        let tick = frame.time.tick();
        if self.swept.is_some_and(|swept| swept != tick) {
            let connections = &self.engine.pipeline().state().connections;
            switch::recount_backends(model, &self.tables.current(), connections, tick);
        }
        FrameOutcome::of(&self.walk((frame.time, frame.port), &frame.bytes))
    }

    /// Walks the held fragments if they are due by `limit`, and calls `set_time` before any leaves. Returns the
    /// ports that they have left by, and why others were dropped.
    pub(super) fn release(
        &mut self,
        limit: Nanos,
        set_time: impl FnOnce(Nanos),
    ) -> Option<(Vec<PortId>, Vec<Reason>)> {
        let due = self.engine.held_until().filter(|due| *due <= limit)?;
        let time = due.max(self.engine.pipeline().state().now);
        set_time(time);
        self.engine.run_errands(&mut self.batch, time);
        self.engine.flush();
        let mut told = self.hear();
        self.let_host_answer(time);
        told.extend(self.hear());
        let dropped = told.iter().filter_map(|event| match event {
            TraceEvent::Decided(Verdict::Drop(reason)) => Some(*reason),
            _ => None,
        });
        Some((left_by(&told), dropped.collect()))
    }

    /// The same as [`OfflineEngine::take`], told step by step.
    pub(crate) fn walk(&mut self, (time, port): (Nanos, PortId), bytes: &[u8]) -> FrameTrace {
        self.keep_time(time);
        self.engine.run_errands(&mut self.batch, time);
        self.engine.flush();
        let before = self.drops(port);
        match Packet::holding(self.engine.pool(), port, bytes) {
            Ok(packet) => self.batch.push(packet),
            // As the ports count what is larger than a slot.
            Err(reason) => return self.refuse(port, reason),
        }
        self.engine.process(port, &mut self.batch, time);
        self.engine.flush();
        let after = self.drops(port);
        let reason = before.iter().zip(&after).position(|(before, after)| before < after);
        let reason = reason.and_then(|number| u8::try_from(number).ok()).map(Reason::new);
        let told = self.hear();
        self.let_host_answer(time);
        FrameTrace { told, reason, answers: self.hear() }
    }

    fn hear(&mut self) -> Vec<TraceEvent> {
        std::iter::from_fn(|| self.told.pop().ok()).collect()
    }

    /// Takes what heddle's own host stack answers through the pipeline.
    fn let_host_answer(&mut self, now: Nanos) {
        while self.host.turn(now) {
            self.engine.run_errands(&mut self.batch, now);
            self.engine.flush();
            self.engine.pool().collect();
        }
    }

    /// Closes all ports.
    pub(crate) fn close(&mut self) {
        for &port in self.counters.keys() {
            self.engine.close(port);
        }
    }

    /// Once in each second, removes learned addresses that are old. Between two frames more than
    /// a second apart nothing is heard, so that one sweep does what several would.
    fn keep_time(&mut self, now: Nanos) {
        let tick = now.tick();
        if self.swept.replace(tick).is_none_or(|swept| swept == tick) {
            return;
        }
        let tables = self.tables.current();
        let retired = self.sweeper.sweep(self.sweeper.buckets(), |row| tables.remembers(row, tick));
        // The one worker is between two batches: its report ends the grace period at once.
        let generation = self.tables.advance();
        self.engine.pipeline().begin(now);
        debug_assert!(self.tables.quiesced(generation));
        self.sweeper.recycle(retired);
    }

    fn refuse(&self, port: PortId, reason: Reason) -> FrameTrace {
        if let Some(counters) = self.counters.get(&port) {
            counters.rx_packets.add(1);
            counters.drops.of(reason).add(1);
        }
        FrameTrace { reason: Some(reason), ..FrameTrace::default() }
    }

    fn drops(&self, port: PortId) -> [u64; Reason::COUNT] {
        std::array::from_fn(|number| {
            let reason = Reason::new(u8::try_from(number).unwrap_or(u8::MAX));
            let counters = self.counters.get(&port).into_iter().chain(&self.tunnels);
            counters.map(|counters| counters.drops.of(reason).read()).sum()
        })
    }
}

impl FrameOutcome {
    fn of(FrameTrace { told, reason, answers }: &FrameTrace) -> Self {
        let decided = told.iter().rev().find_map(|told| match told {
            TraceEvent::Decided(verdict) => Some(*verdict),
            _ => None,
        });
        let to = left_by(told);
        let verdict = match reason {
            Some(reason) if to.is_empty() => Verdict::Drop(*reason),
            _ => decided.unwrap_or(Verdict::Drop(drops::NO_NETWORK)),
        };
        Self { verdict, reason: *reason, to, answers: left_by(answers) }
    }
}

/// The ports by which something left.
pub(crate) fn left_by(told: &[TraceEvent]) -> Vec<PortId> {
    let emitted = told.iter().filter_map(|told| match told {
        TraceEvent::Emitted(egress) => Some(egress.port),
        _ => None,
    });
    emitted.collect()
}
