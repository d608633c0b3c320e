//! Per-worker state that lasts between packets, with handles to the tables that workers share.

use std::cell::Cell;
use std::sync::Arc;

use dataplane::counters::Counter;
use dataplane::engine::BATCH;
use dataplane::ids::{PortId, WorkerId};
use dataplane::pipeline::Trace;
use dataplane::shm::SharedLines;
use dataplane::time::{Nanos, Tick};

use crate::cache::FlowCache;
use crate::context::undo::Translated;
use crate::observe::observers::Observers;
use crate::observe::trace::TraceEvent;
use crate::packet::parse::MacAddresses;
use crate::tables::conntrack::{self, Found, Hint, Inserted, Lookup, Reads};
use crate::tables::duplicates::{DuplicateEvent, DuplicateLog};
use crate::tables::fdb;
use crate::tables::fragments::Fragments;

/// The state of one worker: written by it alone, but for the tables that all workers share.
pub struct WorkerState {
    /// Whose it is.
    pub worker: WorkerId,
    /// The learned addresses, shared by all workers.
    pub fdb: Arc<fdb::Table>,
    /// The connections that are translated, shared by all workers.
    pub connections: Arc<conntrack::Table>,
    /// The flows that rules have allowed, shared by all workers.
    pub flows: Arc<conntrack::Table>,
    /// What balancing came to.
    pub balancing: Arc<Balancing>,
    /// Packets for services that come in fragments.
    pub fragments: Fragments,
    /// What was translated last.
    pub translated: Option<Translated>,
    /// The time of the batch.
    pub now: Nanos,
    /// The time of the batch, for ageing.
    pub tick: Tick,
    /// What learning came to.
    pub learning: Arc<Learning>,
    /// Addresses that were seen in two places.
    pub duplicates: Arc<DuplicateLog>,
    /// The addresses of the packets at hand: what classifying leaves to walking.
    pub addresses: Vec<MacAddresses>,
    /// Hashes of the connections that those belong to, where there are services.
    pub hashes: Vec<u64>,
    /// Where these connections probably are.
    pub hints: Vec<Hint>,
    /// That of the packet at hand.
    pub hint: Hint,
    /// The peers of packets that are emitted and not encrypted yet, in the order of those.
    pub unsealed: Vec<PortId>,
    /// Whether the last packets that left by tunnels were encrypted: the next will probably be, too.
    pub seals: bool,
    /// The decisions of recent flows. Only a [`Switch`](crate::switch::Switch) has them.
    pub cache: Option<Box<FlowCache>>,
    /// The lookups in `connections` since the cache began to record a decision.
    pub connection_reads: Cell<Reads>,
    /// Those in `flows`.
    pub flow_reads: Cell<Reads>,
    /// Whoever watches at the moment.
    pub watch: Option<Box<Observers>>,
}

/// How often each outcome of learning other than "known" came up.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct Learning {
    /// Addresses inserted.
    pub learned: Counter,
    /// Addresses that appeared behind another port.
    pub moved: Counter,
    /// Entries that gave way to a port with fewer.
    pub evicted: Counter,
    /// Addresses not learned: the port has as many as it may have.
    pub refused: Counter,
    /// Addresses not learned: no room.
    pub full: Counter,
}

/// New connections, and how often they were special.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct Balancing {
    /// Connections begun, of services and others.
    pub begun: Counter,
    /// Connections whose backend sees another port of the client, since its own is in use there.
    pub other_ports: Counter,
    /// Connections from outside whose backend sees the gateway in place of the client.
    pub masqueraded: Counter,
    /// Connections for which there is no backend.
    pub without_backend: Counter,
    /// Flows that access rules have allowed.
    pub allowed: Counter,
    /// Segments of connections that have ended.
    pub late: Counter,
}

impl WorkerState {
    /// The state of a worker that has seen nothing. Whose it is it learns with its tables.
    pub fn new(fdb: Arc<fdb::Table>) -> Self {
        let (learning, duplicates, balancing) = Default::default();
        // Room for a few: control gives workers a common one.
        let few = |count| {
            let lines = SharedLines::heap(conntrack::lines_for(count));
            Arc::new(conntrack::Table::new(lines, 0))
        };
        let (connections, flows) = (few(64), few(1024));
        Self {
            worker: WorkerId::default(),
            fdb,
            connections,
            flows,
            balancing,
            fragments: Fragments::default(),
            translated: None,
            now: Nanos(0),
            tick: Tick(0),
            learning,
            duplicates,
            addresses: Vec::with_capacity(BATCH),
            hashes: Vec::with_capacity(BATCH),
            hints: Vec::with_capacity(BATCH),
            hint: Hint::NONE,
            unsealed: Vec::with_capacity(BATCH),
            seals: false,
            cache: None,
            connection_reads: Cell::default(),
            flow_reads: Cell::default(),
            watch: None,
        }
    }

    /// The connection that the packet at hand belongs to.
    #[inline(always)]
    pub fn find(&self, question: &Lookup) -> Option<Found<'_>> {
        let found = self.connections.find_near(self.hint, question, self.tick);
        Reads::note(&self.connection_reads, found.as_ref());
        found
    }

    /// Counts a connection if it is new.
    #[inline]
    pub fn count(&self, inserted: Inserted) -> Inserted {
        self.balancing.begun.add(u64::from(matches!(inserted, Inserted::New(_))));
        inserted
    }

    /// Notes an address that was seen in another place than its own.
    #[cold]
    pub fn note(&self, sighting: DuplicateEvent) {
        self.duplicates.note(sighting, self.tick);
    }

    /// Tells what a step did, in walks that are watched.
    #[inline(always)]
    pub fn tell<T: Trace>(&mut self, told: impl FnOnce() -> TraceEvent) {
        self.watched::<T>(|watch, _| watch.tell(told));
    }

    /// Lets whoever watches see something, in walks that are watched.
    #[inline(always)]
    pub fn watched<T: Trace>(&mut self, see: impl FnOnce(&mut Observers, Nanos)) {
        if T::ON
            && let Some(watch) = &mut self.watch
        {
            see(watch, self.now);
        }
    }
}
