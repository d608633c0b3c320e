//! The offline engine behind `heddle replay` and `heddle explain`: one worker's engine, driven on
//! the calling thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::counters::PortCounters;
use dataplane::drops::Reason;
use dataplane::engine::{BATCH, Engine, Neighbours, Place};
use dataplane::ids::PortId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Pipeline, Verdict};
use dataplane::port::Port;
use dataplane::publish::Publication;
use dataplane::time::{Nanos, Tick};
use pipelines::drops;
use pipelines::fdb::{self, Sweeper};
use pipelines::filter::Filter;
use pipelines::state::WorkerState;
use pipelines::switch::Switch;
use pipelines::tables::Tables;
use pipelines::trace::{Teller, Told};
use rtrb::{Consumer, RingBuffer};

use super::merge::Frame;
use crate::compile;
use crate::host::{ByHand, Site};
use crate::model::Model;
use crate::plane::{self, PlaneError};
use crate::ways::Ways;

/// The trace records of one frame.
#[derive(Debug, Default)]
pub(crate) struct Story {
    /// By its walk, and of its copies.
    pub(crate) told: Vec<Told>,
    /// Why something of it was dropped; the first reason where a flood had several.
    pub(crate) reason: Option<Reason>,
    /// The same of what heddle's own host stack answered.
    pub(crate) answers: Vec<Told>,
}

/// The outcome of one frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Fate {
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
pub(crate) struct Stage {
    engine: Engine<Switch>,
    tables: Publication<Tables>,
    sweeper: Sweeper,
    counters: BTreeMap<PortId, Arc<PortCounters>>,
    /// Those of peers, whose frames come in by the underlay's port.
    tunnels: Vec<Arc<PortCounters>>,
    told: Consumer<Told>,
    host: ByHand,
    batch: Vec<Packet>,
    /// The second in which old addresses were last swept out; `None` before the first frame.
    swept: Option<Tick>,
}

/// Fixed, so that hashes are the same in every replay: nobody waits for a table that a
/// stranger has crowded here.
pub(crate) const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

/// What a walk tells before it is decided, at most; the host stack has a batch of them walked.
const STEPS: usize = 16;

impl Stage {
    /// A stage for the networks and endpoints of `model` and the ways to its peers, with `memory` bytes.
    pub(crate) fn new(model: &Model, ways: &Ways, memory: usize) -> Result<Self, PlaneError> {
        let tables = compile::compile_all(model, ways, SEED);
        Self::set(model, tables, memory, WorkerState::new)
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
        switch.follow(Some(Teller::new(Filter::default(), teller)));
        let (to_worker, from_host) = RingBuffer::new(BATCH);
        let (mut host, way) = ByHand::new(host_pool, to_worker);
        // The one worker has a place for itself.
        let (to, from) = (vec![None], vec![from_host]);
        let neighbours = Neighbours { to, from, host: Some(way), ..Neighbours::default() };
        let mut engine = Engine::new(switch, pool, neighbours);
        for network in model.networks.values() {
            engine.attach(network.host, Place::Host, Arc::default());
            host.join(network.host, Site::of(network));
        }
        let mut tunnels = Vec::new();
        if let Some(underlay) = &model.underlay {
            for peer in model.peers.values() {
                let counters = Arc::new(PortCounters::default());
                engine.attach(peer.id, Place::Through(underlay.id), Arc::clone(&counters));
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
        self.engine.attach(port, Place::Here(device), Arc::clone(&counters));
        self.counters.insert(port, counters);
    }

    /// Takes one frame through the pipeline, and sends what comes of it.
    pub(super) fn take(&mut self, frame: &Frame) -> Fate {
        Fate::of(&self.walk((frame.time, frame.port), &frame.bytes))
    }

    /// The same, told step by step.
    pub(crate) fn walk(&mut self, (time, port): (Nanos, PortId), bytes: &[u8]) -> Story {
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
        Story { told, reason, answers: self.hear() }
    }

    fn hear(&mut self) -> Vec<Told> {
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

    fn refuse(&self, port: PortId, reason: Reason) -> Story {
        if let Some(counters) = self.counters.get(&port) {
            counters.rx_packets.add(1);
            counters.drops.of(reason).add(1);
        }
        Story { reason: Some(reason), ..Story::default() }
    }

    fn drops(&self, port: PortId) -> [u64; Reason::COUNT] {
        std::array::from_fn(|number| {
            let reason = Reason::new(u8::try_from(number).unwrap_or(u8::MAX));
            let counters = self.counters.get(&port).into_iter().chain(&self.tunnels);
            counters.map(|counters| counters.drops.of(reason).read()).sum()
        })
    }
}

impl Fate {
    fn of(Story { told, reason, answers }: &Story) -> Self {
        let decided = told.iter().rev().find_map(|told| match told {
            Told::Decided(verdict) => Some(*verdict),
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
pub(crate) fn left_by(told: &[Told]) -> Vec<PortId> {
    let emitted = told.iter().filter_map(|told| match told {
        Told::Emitted(egress) => Some(egress.port),
        _ => None,
    });
    emitted.collect()
}
