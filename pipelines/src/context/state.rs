//! Per-worker state that lasts between packets, with handles to the tables that workers share.

use std::cell::Cell;
use std::sync::Arc;

use dataplane::counters::Counter;
use dataplane::engine::BATCH;
use dataplane::ids::WorkerId;
use dataplane::pipeline::Trace;
use dataplane::shm::SharedLines;
use dataplane::time::{Nanos, Tick};

use crate::context::flow_cache::FlowCache;
use crate::context::undo::Translated;
use crate::observe::observers::Observers;
use crate::observe::trace::TraceEvent;
use crate::packet::parse::MacAddresses;
use crate::tables::conntrack::{self, Found, Hint, Inserted, Lookup, Reads};
use crate::tables::dns_responses::DnsResponses;
use crate::tables::duplicates::{DuplicateEvent, DuplicateLog};
use crate::tables::fdb;
use crate::tables::fragments::Fragments;
use crate::tables::sa::IvPrefix;
use crate::tables::services::Services;

/// The state of one worker. Only that worker writes it, except for the shared tables.
pub struct WorkerState {
    /// The worker's ID.
    pub worker: WorkerId,
    /// The learned MAC addresses, shared by all workers.
    pub fdb: Arc<fdb::Table>,
    /// The NAT conntrack table, shared by all workers.
    pub connections: Arc<conntrack::Table>,
    /// The conntrack table of flows that ACLs have allowed, shared by all workers.
    pub flows: Arc<conntrack::Table>,
    /// The DNS responses that may be repeated, shared by all workers.
    pub dns_responses: Arc<DnsResponses>,
    /// The load-balancing and conntrack counters.
    pub balancing: Arc<Balancing>,
    /// The NAT translations of fragmented packets.
    pub fragments: Fragments,
    /// The last NAT rewrite, so that it can be undone.
    pub translated: Option<Translated>,
    /// The time of the batch.
    pub now: Nanos,
    /// The time of the batch in seconds, for ageing.
    pub tick: Tick,
    /// The random part of the batch's ESP IVs, once a packet has needed it.
    pub iv_prefix: Cell<Option<IvPrefix>>,
    /// The MAC learning counters.
    pub learning: Arc<Learning>,
    /// The log of duplicate MAC addresses.
    pub duplicates: Arc<DuplicateLog>,
    /// The MAC addresses of each packet that the slow path is processing, from the parse pass.
    pub addresses: Vec<MacAddresses>,
    /// The conntrack hash of each packet in the current slow-path batch. It is filled only in
    /// networks with services.
    pub hashes: Vec<u64>,
    /// The predicted conntrack slot of each packet in the current slow-path batch.
    pub hints: Vec<Hint>,
    /// The predicted conntrack slot of the current packet, which a lookup tries first.
    pub hint: Hint,
    /// The flow cache. Only a [`Switch`](crate::switch::Switch) has one.
    pub cache: Option<Box<FlowCache>>,
    /// The NAT conntrack lookups for the current packet. The flow cache uses them to detect when
    /// its entry becomes stale.
    pub connection_reads: Cell<Reads>,
    /// The ACL conntrack lookups for the current packet. The flow cache uses them to detect when
    /// its entry becomes stale.
    pub flow_reads: Cell<Reads>,
    /// The MAC addresses that this worker has moved, and whose offloaded flows it has yet to revoke.
    pub moved_macs: fdb::KeyFilter,
    /// Set when the flow cache must not repeat what a stage does to the current packet.
    pub is_unrepeatable: bool,
    /// The active tracer and capture recorder, if any.
    pub watch: Option<Box<Observers>>,
}

/// Counters of MAC learning outcomes.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct Learning {
    /// MAC addresses that were inserted.
    pub learned: Counter,
    /// MAC addresses that moved to another port.
    pub moved: Counter,
    /// FDB entries that were evicted to make room for a port with fewer entries.
    pub evicted: Counter,
    /// MAC addresses that were not learned because the port was at its limit.
    pub refused: Counter,
    /// MAC addresses that were not learned because the FDB was full.
    pub full: Counter,
}

/// Counters of new connections.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct Balancing {
    /// NAT connections that were created.
    pub begun: Counter,
    /// Connections whose source port was remapped because it was in use at the backend.
    pub other_ports: Counter,
    /// External connections whose source was translated to the gateway's address.
    pub masqueraded: Counter,
    /// Connections that found no backend.
    pub without_backend: Counter,
    /// Flows that ACLs have allowed.
    pub allowed: Counter,
    /// Packets of connections that have already ended.
    pub late: Counter,
}

impl WorkerState {
    /// Creates an empty state. The worker's ID is set when it subscribes to the tables.
    pub fn new(fdb: Arc<fdb::Table>) -> Self {
        let (learning, duplicates, balancing) = Default::default();
        // Small placeholders: the control plane replaces them with tables that all workers share.
        let small_table = |count| {
            let lines = SharedLines::heap(conntrack::lines_for(count));
            Arc::new(conntrack::Table::new(lines, 0))
        };
        let connections = small_table(64);
        let flows = small_table(1024);
        Self {
            worker: WorkerId::default(),
            fdb,
            connections,
            flows,
            dns_responses: Arc::default(),
            balancing,
            fragments: Fragments::default(),
            translated: None,
            now: Nanos(0),
            tick: Tick(0),
            iv_prefix: Cell::new(None),
            learning,
            duplicates,
            addresses: Vec::with_capacity(BATCH),
            hashes: Vec::with_capacity(BATCH),
            hints: Vec::with_capacity(BATCH),
            hint: Hint::NONE,
            cache: None,
            moved_macs: fdb::KeyFilter::default(),
            connection_reads: Cell::default(),
            flow_reads: Cell::default(),
            is_unrepeatable: false,
            watch: None,
        }
    }

    /// The random part of the batch's ESP IVs. Only a batch that encrypts pays for it.
    #[inline(always)]
    pub(crate) fn iv_prefix(&self) -> IvPrefix {
        self.iv_prefix.get().unwrap_or_else(|| self.draw_iv_prefix())
    }

    #[cold]
    fn draw_iv_prefix(&self) -> IvPrefix {
        let prefix = IvPrefix::fresh();
        self.iv_prefix.set(Some(prefix));
        prefix
    }

    /// Looks up the current packet's connection, and records the read for the flow cache.
    #[inline(always)]
    pub fn find(&self, lookup: &Lookup) -> Option<Found<'_>> {
        let found = self.connections.find_near(self.hint, lookup, self.tick);
        Reads::note(&self.connection_reads, found.as_ref());
        found
    }

    /// Empties the flow cache.
    #[cold]
    pub(crate) fn clear_cache(&mut self) {
        if let Some(cache) = &mut self.cache {
            cache.clear();
        }
    }

    /// Records the lookup of a client's SNAT entry for the flow cache.
    #[inline(always)]
    pub(crate) fn note_snat_read(&self, found: Option<&Found<'_>>) {
        if let Some(cache) = &self.cache {
            Reads::note(&cache.snat_reads, found);
        }
    }

    /// Like [`Self::find`], but reads no bucket unless the sender's `port` may be a backend's.
    #[inline(always)]
    pub(crate) fn find_bridged_reply(
        &self,
        services: &Services,
        lookup: &Lookup,
        port: u16,
    ) -> Option<Found<'_>> {
        if self.hint != Hint::NONE || self.may_be_backend_port(services, port) {
            return self.find(lookup);
        }
        Reads::note(&self.connection_reads, None);
        None
    }

    /// Whether `port` may be that of a configured backend, or of a connection's.
    #[inline(always)]
    pub(crate) fn may_be_backend_port(&self, services: &Services, port: u16) -> bool {
        self.connections.backend_ports().may_contain(port)
            || services.backend_ports().may_contain(port)
    }

    /// Increments the counter of new connections if `inserted` is a new entry, and returns
    /// `inserted`.
    #[inline]
    pub fn count(&self, inserted: Inserted) -> Inserted {
        self.balancing.begun.add(u64::from(matches!(inserted, Inserted::New(_))));
        inserted
    }

    /// Records a duplicate MAC address.
    #[cold]
    pub fn record_duplicate(&self, event: DuplicateEvent) {
        self.duplicates.record(event, self.tick);
    }

    /// Emits a trace event, if tracing is on.
    #[inline(always)]
    pub fn trace<T: Trace>(&mut self, event: impl FnOnce() -> TraceEvent) {
        self.notify_observers::<T>(|observers, _| observers.trace(event));
    }

    /// Calls `notify` with the observers, if tracing or capture is on.
    #[inline(always)]
    pub fn notify_observers<T: Trace>(&mut self, notify: impl FnOnce(&mut Observers, Nanos)) {
        if T::ON
            && let Some(observers) = &mut self.watch
        {
            notify(observers, self.now);
        }
    }
}
