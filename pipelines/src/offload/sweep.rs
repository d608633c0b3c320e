//! The control thread's part of flow offload: counts, expires and revalidates the installed flows.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::fence;

use dataplane::counters::PortCounters;
use dataplane::flows::{Decision, Entry, Events, Fields, ServiceTable, Table};
use dataplane::ids::PortId;
use dataplane::time::Nanos;
use dataplane::wire::ethernet::TAG_LEN;

use super::balancer::direction_of;
use super::devices::Devices;
use super::flags::{STALE_EVENTS, SWEPT_AS_RETIRED};
use super::index::Index;
use super::learned::{self, LearnedMacs};
use super::outage::{LEASE_NS, Outage};
use super::probe::{Prober, flags_of};
use super::sample::Context;
use super::scope::Scope;
use super::services::ServiceFlows;
use crate::acl;
use crate::context::state::WorkerState;
use crate::packet::outer::{V4_ENCAP_LEN, V6_ENCAP_LEN};
use crate::tables::fdb::KeyFilter;
use crate::tables::policy::Direction;
use crate::tables::{Tables, conntrack, services};

const SECOND: u64 = Nanos::SECOND.0;
/// The initial idle timeout of a connection's flow. It is shorter than every conntrack timeout. It
/// is extended only if the conntrack entry [will remain valid](Prober::stays_valid_for).
const CONNECTION_IDLE_NS: u64 = 3 * SECOND;
/// The longest single extension of an idle flow's timeout. It is under a minute, since a FIN or
/// SYN-ACK can cut the conntrack timeout to that.
const MAX_IDLE_EXTENSION_NS: u64 = 48 * SECOND;
/// The idle timeout of port-wildcard flows, and of flows with learned MAC addresses, which cost an
/// FDB lookup per sweep.
const LONG_IDLE_NS: u64 = 60 * SECOND;
/// The idle timeout of a flow after a FIN. It is also the grace period before a retired slot is
/// reused, for tc programs that still read it.
const LINGER_NS: u64 = SECOND / 10;
/// If the count of missed packets in flight to a worker stays the same for this long, they are
/// assumed lost.
const BACKLOG_TIMEOUT_NS: u64 = SECOND;

/// Expires, revalidates and counts the flows in the kernel's flow table. There is only one, on the
/// control thread.
pub struct Sweeper {
    table: Arc<Table>,
    devices: Arc<Devices>,
    peers: BTreeMap<PortId, Arc<PortCounters>>,
    prober: Prober,
    /// The pipeline state for the synthetic packets that revalidate flows. It shares the workers'
    /// conntrack tables.
    state: WorkerState,
    index: Index,
    services: ServiceFlows,
    backlogs: Vec<u64>,
    next_write_off: Nanos,
    has_active_flows: bool,
}

#[derive(Clone, Copy)]
struct SweepPass<'t> {
    tables: &'t Tables,
    /// The time of `CLOCK_MONOTONIC`.
    clock: Nanos,
    tables_changed: bool,
}

impl Sweeper {
    /// Takes over a table, with the flows of an earlier process. No worker may install flows yet.
    pub fn new(table: Arc<Table>, prober: Prober, state: WorkerState) -> Self {
        table.recover();
        let (devices, peers, services, backlogs, has_active_flows) = Default::default();
        let index = Index::new(Arc::clone(&table));
        let next_write_off = Nanos(0);
        Self {
            table,
            devices,
            peers,
            prober,
            state,
            index,
            services,
            backlogs,
            next_write_off,
            has_active_flows,
        }
    }

    /// The flow table.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// The devices between which flows may be offloaded.
    pub fn devices(&self) -> &Arc<Devices> {
        &self.devices
    }

    /// Keeps only flows between these devices, from the next [`Sweeper::revalidate`] on.
    pub fn set_devices(&mut self, devices: Arc<Devices>) {
        self.devices = devices;
    }

    /// The counters for each peer's offloaded packets.
    pub fn peer_counters(&mut self) -> &mut BTreeMap<PortId, Arc<PortCounters>> {
        &mut self.peers
    }

    /// Uses these conntrack tables from now on: that of NAT, and that of ACLs.
    pub fn set_conntrack(&mut self, tables: [Arc<conntrack::Table>; 2]) {
        [self.state.connections, self.state.flows] = tables;
    }

    /// The number of TCP connections of a kind that service flows support, which workers have
    /// handled for lack of a [service table](Self::set_service_table) with the NAT table.
    pub const fn missed_connections(&self) -> u64 {
        self.services.missed_connections[0]
    }

    /// Like [`Sweeper::missed_connections`], for lack of the ACL table.
    pub const fn missed_acl_connections(&self) -> u64 {
        self.services.missed_connections[1]
    }

    /// Like [`Sweeper::missed_connections`], for a balancer on a LAN. It counts only the connections
    /// that workers have installed flows for.
    pub const fn missed_lan_connections(&self) -> u64 {
        self.services.missed_connections[2]
    }

    /// Installs service flows from now on. The conntrack tables that the tc programs use must be
    /// the current ones, and must not be replaced.
    pub fn set_service_table(&mut self, table: ServiceTable) {
        self.services.set_service_table(table, &self.state);
    }

    /// Adds the connections that the kernel has opened to the hit counters of ACLs and to the
    /// connection log. Every sweep does that too.
    pub fn report_connections(&mut self) {
        self.services.report_connections(&self.state);
    }

    /// The table that service flows share with the tc programs; `None` until
    /// [`Sweeper::set_service_table`].
    pub const fn service_table(&self) -> Option<&ServiceTable> {
        self.services.service_table()
    }

    /// Revokes the template flows and service flows that a previous process has left.
    pub fn retire_templates(&self) {
        for entry in self.table.entries().filter(|entry| entry.decision().matched.is_template()) {
            entry.retire();
        }
    }

    /// Prepares a table change: syncs conntrack with the offloaded flows in `scope`, and revokes
    /// the service flows in it. Call it before `tables` is replaced.
    pub fn replay(&mut self, scope: &Scope, tables: &Tables, now: Nanos) {
        self.set_time(now);
        let Self { table, devices, prober, state, index, .. } = self;
        let affects_recorded = index.has_flows_in(scope);
        for entry in table.entries() {
            if !index.is_recorded(entry) {
                index.record(entry, tables, devices);
            } else if !affects_recorded {
                continue;
            }
            let replay = |events| prober.replay(state, tables, devices, &entry.decision(), events);
            if index.is_in_scope(scope, entry)
                && (entry.is_service_flow() || take_events(entry, replay) == Some(false))
            {
                entry.retire();
            }
        }
        // Orders the retirements before the caller's later accesses: see
        // `Table::retire_service_flows`.
        fence(SeqCst);
    }

    /// Whether the last sweep has found a flow that is in use, expires within a second, is being
    /// removed, or depends on a learned MAC address that can move or is about to age out.
    pub const fn has_active_flows(&self) -> bool {
        self.has_active_flows
    }

    /// Brings counters and connection state up to date, removes idle flows, and renews the lease.
    /// Call it several times a second while there are active flows, and otherwise once. `clock` is
    /// the time of `CLOCK_MONOTONIC`.
    pub fn sweep(&mut self, tables: &Tables, now: Nanos, clock: Nanos) {
        let pass = self.begin_pass(tables, now, clock);
        let table = Arc::clone(&self.table);
        if self.devices.used_slots() > self.eviction_threshold() {
            self.evict_idle(clock);
        }
        self.has_active_flows = false;
        let macs_can_move = LazyCell::new(|| has_two_learning_ports(tables));
        for entry in table.entries() {
            if !self.index.is_recorded(entry) {
                self.index.record(entry, tables, &self.devices);
                self.services.add_sample(tables, &self.devices, entry.decision());
            }
            let is_active = !entry.is_live() || !entry.is_unused();
            let uses_learned_mac = self.index.uses_learned_mac(entry);
            if is_active || uses_learned_mac || clock.0 >= self.index.deadline_ns(entry) {
                self.sweep_flow(pass, entry);
            }
            let ages_out_soon = || {
                let macs = LearnedMacs::of(tables, &self.devices, &entry.decision());
                !macs.are_in_place(tables, &self.state.fdb, now.tick().after(2))
            };
            self.has_active_flows = self.has_active_flows
                || is_active
                || clock.0 + SECOND >= self.index.deadline_ns(entry)
                || uses_learned_mac && (*macs_can_move || ages_out_soon());
        }
        self.finish_pass(clock);
        let Self { devices, prober, state, services, .. } = self;
        let generation = state.fdb.generation();
        services.finish_sweep(Context { table: &table, devices, tables, prober, state }, clock);
        // A worker may have moved an address meanwhile, and missed the new flows.
        fence(SeqCst);
        if state.fdb.generation() != generation {
            learned::revoke_moved(
                Context { table: &table, devices, tables, prober, state },
                KeyFilter::ALL,
            );
        }
    }

    /// Refreshes the conntrack entries of the connections that the kernel has forwarded, if the
    /// last sweep was too long ago. Every sweep does that; call it before anything else that ends
    /// expired entries.
    pub fn catch_up(&self, now: Nanos, clock: Nanos) {
        if let Some(outage) = Outage::until(&self.table, now, clock) {
            outage.refresh(&self.state.connections);
            outage.refresh(&self.state.flows);
        }
    }

    /// Like [`Sweeper::sweep`], but also revokes every flow that `tables` forward differently. All
    /// workers must already use these tables.
    pub fn revalidate(&mut self, tables: &Tables, now: Nanos, clock: Nanos) {
        self.revalidate_in(&Scope::ALL, tables, now, clock);
    }

    /// Like [`Sweeper::revalidate`], but only for the flows that the changes since the last call
    /// can affect.
    pub fn revalidate_in(&mut self, scope: &Scope, tables: &Tables, now: Nanos, clock: Nanos) {
        let pass = SweepPass { tables_changed: true, ..self.begin_pass(tables, now, clock) };
        let affects_recorded = self.index.has_flows_in(scope);
        for entry in Arc::clone(&self.table).entries() {
            // A flow that is not recorded yet may predate the change.
            if !self.index.is_recorded(entry)
                || affects_recorded && self.index.is_in_scope(scope, entry)
            {
                self.index.record(entry, tables, &self.devices);
                self.sweep_flow(pass, entry);
            }
        }
        self.finish_pass(clock);
    }

    /// See [`Table::admit_waiting`].
    pub fn admit_waiting(&self) {
        self.table.admit_waiting();
    }

    fn begin_pass<'t>(&mut self, tables: &'t Tables, now: Nanos, clock: Nanos) -> SweepPass<'t> {
        self.set_time(now);
        self.catch_up(now, clock);
        SweepPass { tables, clock, tables_changed: false }
    }

    /// The flow count above which idle flows are evicted. Below it, no port reaches its quota and
    /// only one bucket in a thousand is full.
    fn eviction_threshold(&self) -> usize {
        self.table.capacity() / 4
    }

    /// Retires the flows that have been idle longest, until the table is below the threshold or
    /// none is idle.
    fn evict_idle(&self, clock: Nanos) {
        let live_flows = || self.table.entries().filter(Entry::is_live);
        let excess = live_flows().count().saturating_sub(self.eviction_threshold());
        let with_idle_time =
            live_flows().filter(Entry::is_unused).map(|entry| (idle_ns(entry, clock), entry));
        let mut idle_flows: Vec<_> =
            with_idle_time.filter(|(ns, _)| *ns >= CONNECTION_IDLE_NS).collect();
        if excess < idle_flows.len() {
            // Of equally old flows, those in the fullest buckets are evicted first.
            idle_flows
                .select_nth_unstable_by_key(excess, |(ns, entry)| Reverse((*ns, entry.way())));
        }
        for (_, entry) in idle_flows.iter().take(excess) {
            entry.retire();
        }
    }

    fn finish_pass(&mut self, clock: Nanos) {
        self.devices.set_slot_counts(self.index.slot_counts());
        self.index.remove_unused_neighbors();
        if clock >= self.next_write_off {
            self.table.reset_stalled_backlogs(&mut self.backlogs);
            self.next_write_off = Nanos(clock.0 + BACKLOG_TIMEOUT_NS);
        }
        self.table.lease(Nanos(clock.0 + LEASE_NS));
    }

    /// Counts, expires and revalidates one flow, and frees its slot once no program can be reading
    /// it.
    fn sweep_flow(&mut self, pass: SweepPass<'_>, entry: Entry<'_>) {
        let notes = entry.metadata();
        let decision = &entry.decision();
        let has_new_packets = self.update_counters(pass.tables, entry, decision);
        if has_new_packets || notes.changed_ns.load(Relaxed) == 0 {
            notes.changed_ns.store(pass.clock.0, Relaxed);
        }
        let idle_ns = idle_ns(entry, pass.clock);
        if self.revalidate_flow(pass, entry, decision, idle_ns)
            && entry.is_live()
            && let Some(deadline_ns) = self.deadline_ns(pass, entry, decision, idle_ns)
        {
            return self.index.set_deadline(entry, deadline_ns);
        }
        entry.retire();
        if notes.flags.fetch_or(SWEPT_AS_RETIRED, Relaxed) & SWEPT_AS_RETIRED == 0 {
            notes.changed_ns.store(pass.clock.0, Relaxed);
        } else if idle_ns >= LINGER_NS {
            self.services.has_unused_rows |= entry.first_acl_row().is_some();
            self.index.free_slot(entry);
        }
    }

    /// Whether the pipeline would still make a flow's decision. Updates conntrack and the FDB for
    /// the flow's new packets.
    fn revalidate_flow(
        &mut self,
        pass: SweepPass<'_>,
        entry: Entry<'_>,
        decision: &Decision,
        idle_ns: u64,
    ) -> bool {
        if self.index.uses_learned_mac(entry) {
            let macs = LearnedMacs::of(pass.tables, &self.devices, decision);
            if !macs.are_in_place(pass.tables, &self.state.fdb, self.state.tick) {
                return false;
            } else if idle_ns == 0 {
                macs.refresh_source(pass.tables, &self.state);
            }
        }
        if entry.is_service_flow() {
            return !pass.tables_changed;
        }
        let lacks_flags = || {
            let needed = flags_of(&self.state, pass.tables, &self.devices, decision);
            needed & !entry.metadata().flags.load(Relaxed) != 0
        };
        if !decision.matched.has_ports() {
            return !pass.tables_changed
                || !lacks_flags() && self.probe_is_unchanged(pass, decision);
        }
        let Self { prober, state, devices, .. } = self;
        let replay = |events| prober.replay(state, pass.tables, devices, decision, events);
        match take_events(entry, replay) {
            Some(is_current) => is_current,
            // Idle flows are revoked instead of revalidated, which keeps a large table change
            // quick.
            None if pass.tables_changed => {
                idle_ns < SECOND && entry.is_live() && self.probe_is_unchanged(pass, decision)
            }
            None => true,
        }
    }

    /// When a flow expires unless it sees a packet; `None` if it has expired.
    fn deadline_ns(
        &mut self,
        SweepPass { tables, clock, .. }: SweepPass<'_>,
        entry: Entry<'_>,
        decision: &Decision,
        idle_ns: u64,
    ) -> Option<u64> {
        let deadline_after =
            |timeout_ns: u64| (idle_ns < timeout_ns).then(|| clock.0 + timeout_ns - idle_ns);
        if !decision.matched.has_ports() {
            return deadline_after(LONG_IDLE_NS);
        } else if entry.fin_flag() != 0 {
            return deadline_after(LINGER_NS);
        } else if idle_ns < CONNECTION_IDLE_NS {
            return deadline_after(CONNECTION_IDLE_NS);
        } else if self.index.uses_learned_mac(entry) && idle_ns >= LONG_IDLE_NS {
            return None;
        } else if clock.0 < self.index.deadline_ns(entry) {
            return Some(self.index.deadline_ns(entry));
        }
        // Extend in proportion to the idle time, so that connections with short timeouts get an
        // extension too. It is granted only if the conntrack entry outlasts it.
        let extension_ns = (3 * idle_ns).min(MAX_IDLE_EXTENSION_NS);
        let seconds = Nanos(extension_ns + CONNECTION_IDLE_NS).tick().0;
        let is_kept =
            self.prober.stays_valid_for(&mut self.state, tables, &self.devices, decision, seconds);
        is_kept.then_some(clock.0 + extension_ns)
    }

    fn set_time(&mut self, now: Nanos) {
        self.state.now = now;
        self.state.tick = now.tick();
    }

    /// Adds a flow's new packets to the counters of its ports. Returns whether it had any.
    fn update_counters(&self, tables: &Tables, entry: Entry<'_>, decision: &Decision) -> bool {
        let (packets, bytes) = entry.take_counts();
        let new_entries = if entry.is_service_flow() { entry.take_new_entries() } else { 0 };
        if entry.is_service_lookup() {
            self.state.balancing.begun.add(bytes);
            self.state.balancing.masqueraded.add(new_entries);
            return packets > 0;
        }
        // A flow can open a connection, and then leave its first packet to a worker.
        let row = entry.published_row().and_then(|row| self.services.published_rows.entry(row));
        if let Some(traffic) = row.and_then(|connection| tables.traffic_of(connection))
            && self.devices.is_balanced_on_lan(tables, decision)
        {
            let direction = direction_of(tables, &self.devices, &decision.matched);
            traffic.add_bytes(self.state.worker, direction, bytes);
            traffic.add_connections(self.state.worker, new_entries);
        }
        if packets == 0 {
            return false;
        }
        for (from, overhead) in self.port_counters(tables, &decision.matched) {
            from.rx_packets.add(packets);
            from.rx_bytes.add(bytes + packets * overhead);
        }
        for (to, overhead) in self.port_counters(tables, &decision.result) {
            to.tx_packets.add(packets);
            to.tx_bytes.add(bytes + packets * overhead);
        }
        // The tc programs add the bytes of a service flow to each connection's meter.
        if entry.is_service_flow() {
            return true;
        }
        self.count_for_backend(tables, decision, bytes);
        for (end, direction) in
            [(&decision.matched, Direction::Sent), (&decision.result, Direction::Received)]
        {
            if let Some((port, _)) = self.devices.end(tables, end)
                && tables.port(port).policy.is_some()
            {
                acl::count_offloaded(&self.state, port, direction, end, bytes);
            }
        }
        true
    }

    /// Adds the bytes of a connection to a VIP to the counters of its backend.
    fn count_for_backend(&self, tables: &Tables, decision: &Decision, bytes: u64) {
        let Decision { matched, result, .. } = decision;
        let sides = [
            (matched, *matched, services::Direction::Request),
            (result, result.reversed(), services::Direction::Reply),
        ];
        for (client_side, request, direction) in sides {
            let Some((_, segment)) = self.devices.end(tables, client_side) else { continue };
            let [client, vip] = request.sockets().map(Into::into);
            let target = conntrack::Target::ToService(vip);
            let lookup = conntrack::Lookup {
                segment,
                protocol: request.protocol,
                client,
                direction: target,
            };
            if tables.lan(segment).is_some()
                && let Some(entry) = self.state.connections.find(&lookup, self.state.tick)
                && let Some(traffic) = tables.traffic_of(&entry.connection)
            {
                return traffic.add_bytes(self.state.worker, direction, bytes);
            }
        }
    }

    /// The port counters for a flow's ingress or egress, each with the per-packet encapsulation
    /// overhead that it counts.
    fn port_counters(
        &self,
        tables: &Tables,
        end: &Fields,
    ) -> impl Iterator<Item = (&PortCounters, u64)> {
        let address = end.tunnel().map(|(address, _)| address);
        let outer_len =
            address.map_or(0, |peer| if peer.is_ipv4() { V4_ENCAP_LEN } else { V6_ENCAP_LEN });
        let overhead = u64::from(outer_len) + end.tag().map_or(0, |_| TAG_LEN as u64);
        let device = self.devices.find(end.device).map(|device| (&*device.counters, overhead));
        let peer = address.and_then(|peer| self.peers.get(&tables.peers.find(peer.into())?));
        device.into_iter().chain(peer.map(|counters| (&**counters, 0)))
    }

    /// Passes a synthetic packet of a flow through the pipeline, and returns whether the decision
    /// is unchanged.
    fn probe_is_unchanged(&mut self, pass: SweepPass<'_>, decision: &Decision) -> bool {
        self.prober.is_still_valid(&mut self.state, pass.tables, &self.devices, decision)
    }
}

/// Whether any network has two ports between which a learned MAC address can move.
fn has_two_learning_ports(tables: &Tables) -> bool {
    tables.segments.iter().any(|segment| {
        segment.members.iter().filter(|port| tables.port(**port).learns).nth(1).is_some()
    })
}

/// The time since a flow's last activity: its installation, latest packet or retirement, as
/// observed by a sweep.
fn idle_ns(entry: Entry<'_>, clock: Nanos) -> u64 {
    match entry.metadata().changed_ns.load(Relaxed) {
        0 => 0,
        changed_ns => clock.0.saturating_sub(changed_ns),
    }
}

/// Passes a flow's recorded TCP events to `replay`, unless conntrack has already seen a later
/// packet.
fn take_events(entry: Entry<'_>, replay: impl FnOnce(Events) -> bool) -> Option<bool> {
    let is_fresh = || entry.metadata().flags.load(Relaxed) & STALE_EVENTS == 0;
    entry.take_events(|events| is_fresh().then(|| replay(events)))?
}
