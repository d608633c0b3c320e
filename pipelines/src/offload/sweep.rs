//! The control thread's part of flow offload: counts, expires and revalidates the installed flows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use dataplane::counters::PortCounters;
use dataplane::flows::{Decision, Entry, Events, Fields, Table};
use dataplane::ids::PortId;
use dataplane::time::Nanos;
use dataplane::wire::ethernet::TAG_LEN;

use super::devices::Devices;
use super::flags::{SUPERSEDED, SWEPT};
use super::migrate;
use super::probe::Prober;
use crate::context::state::WorkerState;
use crate::packet::outer::{V4_LEN, V6_LEN};
use crate::tables::fdb::Key;
use crate::tables::{Tables, conntrack};

const SECOND: u64 = Nanos::SECOND.0;
/// How long the kernel keeps forwarding offloaded flows without a sweep.
const LEASE_NS: u64 = 30 * SECOND;
/// The idle timeout of a connection's flow. It is below the shortest one of conntrack, whose entry
/// therefore outlasts the flow.
const CONNECTION_IDLE_NS: u64 = 3 * SECOND;
/// The idle timeout of a flow for any ports.
const PAIR_IDLE_NS: u64 = 60 * SECOND;
/// How long a flow stays after a FIN without a packet, and a retired slot stays untouched for
/// programs that are still reading it.
const LINGER_NS: u64 = SECOND / 10;
/// Missed packets count as lost if their number does not change for this long.
const WRITE_OFF_NS: u64 = SECOND;

/// The one thread that sweeps the flow table.
pub struct Sweeper {
    table: Arc<Table>,
    devices: Arc<Devices>,
    peers: BTreeMap<PortId, Arc<PortCounters>>,
    prober: Prober,
    /// A worker state for probes, which shares the workers' conntrack tables.
    state: WorkerState,
    backlogs: Vec<u64>,
    next_write_off: Nanos,
}

#[derive(Clone, Copy)]
struct Pass<'t> {
    tables: &'t Tables,
    /// The time of `CLOCK_MONOTONIC`.
    clock: Nanos,
    /// Whether the tables or the devices have changed.
    has_changed: bool,
}

impl Sweeper {
    /// Takes over a table, with the flows of an earlier process. No worker may install flows yet.
    pub fn new(table: Arc<Table>, prober: Prober, state: WorkerState) -> Self {
        table.recover();
        let (devices, peers, backlogs) = Default::default();
        Self { table, devices, peers, prober, state, backlogs, next_write_off: Nanos(0) }
    }

    /// The flow table.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// The devices whose flows are kept.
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

    /// Creates the conntrack entries of the flows that commit 713f164 has left. `now` is the workers' time.
    pub fn restore_connections(&mut self, tables: &Tables, now: Nanos) {
        migrate::adopt(&self.table, &self.state.connections, tables, &self.devices, now.tick());
    }

    /// Updates conntrack for the packets that the kernel has forwarded. Call it before these tables are replaced.
    pub fn replay(&mut self, tables: &Tables, now: Nanos) {
        self.set_time(now);
        for entry in self.table.entries() {
            if let Some(events) = take_events(entry)
                && !self.prober.replay(
                    &mut self.state,
                    tables,
                    &self.devices,
                    &entry.decision(),
                    events,
                )
            {
                entry.retire();
            }
        }
    }

    /// Brings counters and connection state up to date, removes idle flows, and renews the lease.
    /// Call it several times a second. `clock` is the time of `CLOCK_MONOTONIC`.
    pub fn sweep(&mut self, tables: &Tables, now: Nanos, clock: Nanos) {
        self.run(Pass { tables, clock, has_changed: false }, now);
    }

    /// As [`Sweeper::sweep`], and revokes every flow that these tables decide differently. All workers must have
    /// switched to them.
    pub fn revalidate(&mut self, tables: &Tables, now: Nanos, clock: Nanos) {
        self.run(Pass { tables, clock, has_changed: true }, now);
    }

    fn run(&mut self, pass: Pass<'_>, now: Nanos) {
        self.set_time(now);
        let (table, mut total) = (Arc::clone(&self.table), 0);
        let mut slots = vec![0; self.devices.rows().len()];
        for entry in table.entries() {
            let decision = entry.decision();
            if self.visit(pass, entry, &decision) {
                total += 1;
                self.devices.position(decision.matched.device).inspect(|row| slots[*row] += 1);
            } else {
                entry.free();
            }
        }
        self.devices.set_slots(&slots, total);
        if pass.clock >= self.next_write_off {
            table.write_off(&mut self.backlogs);
            self.next_write_off = Nanos(pass.clock.0 + WRITE_OFF_NS);
        }
        table.lease(Nanos(pass.clock.0 + LEASE_NS));
    }

    /// Counts, expires and revalidates one flow. Returns whether its slot is still needed.
    fn visit(&mut self, pass: Pass<'_>, entry: Entry<'_>, decision: &Decision) -> bool {
        let (notes, is_used) = (entry.notes(), self.count(pass.tables, entry, decision));
        let previous_ns = notes.changed_ns.load(Relaxed);
        if is_used || previous_ns == 0 {
            notes.changed_ns.store(pass.clock.0, Relaxed);
        }
        let idle_ns = pass.clock.0.saturating_sub(notes.changed_ns.load(Relaxed));
        let is_valid = if !self.has_same_mac_ports(pass.tables, decision) {
            false
        } else if decision.matched.has_ports() {
            let is_current = match take_events(entry) {
                Some(events) => self.replay_since(pass, decision, events, previous_ns),
                // Revoking idle flows keeps a change quick.
                None => {
                    !pass.has_changed
                        || idle_ns < SECOND && entry.is_live() && self.holds(pass, decision)
                }
            };
            is_current && idle_ns < if entry.ending() == 0 { CONNECTION_IDLE_NS } else { LINGER_NS }
        } else {
            // A probe from a port that learns keeps its source in the FDB.
            let is_probed =
                pass.has_changed || is_used && self.learns(pass.tables, &decision.matched);
            idle_ns < PAIR_IDLE_NS && (!is_probed || self.holds(pass, decision))
        };
        if is_valid && entry.is_live() {
            return true;
        }
        entry.retire();
        let is_newly_retired = notes.flags.fetch_or(SWEPT, Relaxed) & SWEPT == 0;
        if is_newly_retired {
            notes.changed_ns.store(pass.clock.0, Relaxed);
        }
        is_newly_retired || idle_ns < LINGER_NS
    }

    /// Whether the end of a flow is a parent, or the host port of a Linux bridge.
    fn learns(&self, tables: &Tables, end: &Fields) -> bool {
        end.device.is_parent()
            || self.devices.find(end.device).is_some_and(|device| tables.port(device.port).learns)
    }

    /// Whether the FDB still has the MAC address of each learning end on the same port.
    fn has_same_mac_ports(
        &self,
        tables: &Tables,
        Decision { matched, result, .. }: &Decision,
    ) -> bool {
        let is_on_same_port = |end: &Fields, mac| {
            let (port, segment) = self.devices.end(tables, end)?;
            let (key, ageing) = (Key::new(segment, mac)?, tables.segment(segment)?.ageing);
            let learned_port = || Some(self.state.fdb.lookup(key, self.state.tick, ageing)?.port);
            Some(tables.stations.find(key).or_else(learned_port)? == port)
        };
        let ends = [(matched, matched.stations()[0]), (result, result.stations()[1])];
        ends.into_iter()
            .all(|(end, mac)| !self.learns(tables, end) || is_on_same_port(end, mac) == Some(true))
    }

    /// Replays a flow's events. If sweeps have been missed since `previous_ns`, as without a daemon, the packets
    /// may have passed at any time of the lease. They are replayed throughout, so that no short timeout expires.
    fn replay_since(
        &mut self,
        pass: Pass<'_>,
        decision: &Decision,
        events: Events,
        previous_ns: u64,
    ) -> bool {
        let now = self.state.now;
        let gap_ns = if previous_ns == 0 { 0 } else { pass.clock.0.saturating_sub(previous_ns) };
        let steps =
            (1..=gap_ns.min(LEASE_NS) / CONNECTION_IDLE_NS).map(|step| step * CONNECTION_IDLE_NS);
        let mut is_current = true;
        for time in steps.map(|offset| Nanos(now.0.saturating_sub(gap_ns - offset))).chain([now]) {
            self.set_time(time);
            is_current =
                self.prober.replay(&mut self.state, pass.tables, &self.devices, decision, events);
        }
        is_current
    }

    fn set_time(&mut self, now: Nanos) {
        (self.state.now, self.state.tick) = (now, now.tick());
    }

    /// Adds a flow's new packets to the counters of its ports. Returns whether it had any.
    fn count(&self, tables: &Tables, entry: Entry<'_>, decision: &Decision) -> bool {
        let (packets, bytes) = entry.take_counts();
        if packets == 0 {
            return false;
        }
        for (from, overhead) in self.counters(tables, &decision.matched) {
            from.rx_packets.add(packets);
            from.rx_bytes.add(bytes + packets * overhead);
        }
        for (to, overhead) in self.counters(tables, &decision.result) {
            to.tx_packets.add(packets);
            to.tx_bytes.add(bytes + packets * overhead);
        }
        true
    }

    /// The counters at one end of a flow, each with the bytes of outer headers that it includes.
    fn counters(
        &self,
        tables: &Tables,
        end: &Fields,
    ) -> impl Iterator<Item = (&PortCounters, u64)> {
        let address = end.tunnel().map(|(address, _)| address);
        let outer = address.map_or(0, |peer| if peer.is_ipv4() { V4_LEN } else { V6_LEN });
        let overhead = u64::from(outer) + end.tag().map_or(0, |_| TAG_LEN as u64);
        let device = self.devices.find(end.device).map(|device| (&*device.counters, overhead));
        let peer = address.and_then(|peer| self.peers.get(&tables.peers.find(peer.into())?));
        device.into_iter().chain(peer.map(|counters| (&**counters, 0)))
    }

    /// Probes a flow, and returns whether its decision is still the pipeline's.
    fn holds(&mut self, pass: Pass<'_>, decision: &Decision) -> bool {
        self.prober.confirms(&mut self.state, pass.tables, &self.devices, decision)
    }
}

/// The events of a flow that conntrack still needs.
fn take_events(entry: Entry<'_>) -> Option<Events> {
    entry.take_events().filter(|_| entry.notes().flags.load(Relaxed) & SUPERSEDED == 0)
}
