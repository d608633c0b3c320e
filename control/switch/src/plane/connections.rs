//! Conntrack maintenance on the control thread: gives the workers their tables, aborts connections
//! that are idle or whose backend was removed, and sends [TCP resets](pipelines::nat::abort) to
//! both ends.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use dataplane::flows::Programs;
use dataplane::time::Tick;
use pipelines::nat::abort::{self, Probe};
use pipelines::offload::{Outage, Scope};
use pipelines::tables::Tables;
use pipelines::tables::conntrack::{self, Connection, Phase};
use protocols::host_stack::Host;
use protocols::snooping::Outgoing;

use super::conntrack_tables::ConntrackTables;
use super::offload::FlowOffload;
use super::proxy::SnatClients;
use super::workers::Workers;
use super::{Plane, PlaneError, monotonic};

/// The maximum number of TCP probes sent at once to reset aborted connections. Any further
/// connections are reset when they next send a segment.
const MAX_RESET_PROBES: usize = 32_768;
/// The delay before the probes of a removed service are repeated. Linux ignores a probe for 500 ms
/// after it has answered another invalid segment, such as a reordered ACK
/// (`net.ipv4.tcp_invalid_ratelimit`).
pub(crate) const PROBE_RETRY_DELAY: Duration = Duration::from_millis(520);
/// How long a removed service stays in the tables after the repeated probes, so that workers answer
/// challenge ACKs with resets.
pub(crate) const RESET_TIMEOUT: Duration = Duration::from_millis(100);
/// The longest time between two scans for expired entries, in seconds.
const MAX_EXPIRY_INTERVAL: u32 = 60;

/// How long after a start inherited connections are kept, in seconds, while waiting for peers to
/// announce their backends.
const ADOPTION_SECONDS: u32 = 30;

/// A conntrack table moves to a BPF array, where the tc programs can use it, after this many
/// connections. A BPF array is always fully resident in memory, but by then most pages of the tmpfs
/// file are too.
const CONNECTIONS_BEFORE_TRACKING: u64 = 4096;

/// Which conntrack tables the tc programs use.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Tracking {
    /// The programs of an earlier process may still be loaded.
    #[default]
    Inherited,
    /// For the NAT table, the ACL table, and the NAT table on LANs: whether the tc programs have got
    /// it, or that has failed. It is not attempted again.
    Attempted([bool; 3]),
}

pub(crate) struct Connections {
    pub(crate) tables: ConntrackTables,
    pub(crate) snat_clients: SnatClients,
    /// The deadline after which connections inherited from a previous process are aborted if their
    /// backend is still unknown.
    adoption_deadline: Option<Tick>,
    /// The revision of the service tables ([`Tables::nat_generation`]) against which connections were last
    /// checked.
    checked_revision: u64,
    expiry: ExpiryScan,
    tc_tracking: Tracking,
    /// Why the tc programs could not get a table.
    pub(super) tracking_error: Option<String>,
}

/// The parts of the data plane that conntrack maintenance uses.
pub(super) struct Datapath<'a> {
    pub workers: &'a Workers,
    pub host: &'a Host,
    pub offload: Option<&'a FlowOffload>,
    pub programs: Option<&'a Programs>,
    /// The published forwarding tables.
    pub tables: Arc<Tables>,
    /// Whether the old process of a hot restart is still running.
    pub is_taking_over: bool,
}

/// The result of the last scan for expired entries.
#[derive(Default)]
struct ExpiryScan {
    /// The number of entries created up to that scan.
    created_total: u64,
    /// The earliest time at which one of those entries can expire.
    next_expiry: Option<Tick>,
}

impl Connections {
    pub(super) fn new(tables: ConntrackTables) -> Self {
        let (adoption_deadline, checked_revision, expiry, tc_tracking) = Default::default();
        Self {
            tables,
            snat_clients: SnatClients::default(),
            adoption_deadline,
            checked_revision,
            expiry,
            tc_tracking,
            tracking_error: None,
        }
    }

    /// Prepares for the publication of `next`: provides the conntrack tables that it needs, and
    /// resets the connections of services that it removes.
    pub(super) fn before_publish(
        &mut self,
        datapath: &Datapath<'_>,
        next: &Tables,
        scope: &Scope,
    ) -> Result<(), PlaneError> {
        self.prepare_tables(datapath, next)?;
        self.snat_clients.update(next, self.tables.nat(), datapath.workers.origin);
        datapath.replay_flows(scope);
        self.reset_removed_services(datapath, next, scope);
        Ok(())
    }

    /// Resets the connections whose backends are gone, and revokes outdated offloaded flows.
    pub(super) fn after_publish(
        &mut self,
        datapath: &Datapath<'_>,
        previous: &Tables,
        scope: &Scope,
    ) {
        // During a hot restart, the old process may still serve the connections.
        if datapath.tables.nat_generation != self.checked_revision && !datapath.is_taking_over {
            self.checked_revision = datapath.tables.nat_generation;
            self.reset_unserved(datapath, previous, scope);
        } else {
            datapath.revalidate_flows(scope);
        }
    }

    /// Aborts the inherited connections whose backend is still unknown at the deadline. Also makes
    /// the NAT table persistent once it has entries that record the return path of replies.
    pub(super) fn maintain(&mut self, datapath: &Datapath<'_>) -> Result<(), PlaneError> {
        let now = datapath.now();
        if self.adoption_deadline.take_if(|deadline| now.age(*deadline) == 0).is_some() {
            self.reset_unserved(datapath, &datapath.tables, &Scope::ALL);
        }
        if let Err(error) = self.maintain_tracking(datapath) {
            self.tracking_error = Some(error.to_string());
            tracing::warn!(%error, "service flows are unavailable, so workers open every tracked connection");
        }
        let nat = self.tables.nat();
        if nat.tracking_generation() == 0 || nat.memory().is_persistent() {
            return Ok(());
        }
        self.prepare_tables(datapath, &datapath.tables)
    }

    /// Lets the tc programs create a table's entries themselves, once workers have created
    /// `CONNECTIONS_BEFORE_TRACKING` of them.
    fn maintain_tracking(&mut self, datapath: &Datapath<'_>) -> Result<(), Box<dyn Error>> {
        let offload = datapath.offload.zip(datapath.programs).filter(|_| !datapath.is_taking_over);
        let Some((FlowOffload { sweeper, .. }, programs)) = offload else { return Ok(()) };
        if self.tc_tracking == Tracking::Inherited {
            self.tc_tracking = Tracking::Attempted([false; 3]);
            programs.stop_tracking()?;
        }
        let missed =
            [sweeper.borrow().missed_connections(), sweeper.borrow().missed_acl_connections()];
        let [needs_nat, needs_acl] = missed.map(|count| count >= CONNECTIONS_BEFORE_TRACKING);
        // Most connections from a LAN leave no sample.
        let created = datapath.workers.balance_counters.iter().map(|worker| worker.begun.read());
        let has_lans = sweeper.borrow().missed_lan_connections() > 0
            && created.sum::<u64>() >= CONNECTIONS_BEFORE_TRACKING;
        let needed @ [needs_nat, ..] = [needs_nat || has_lans, needs_acl, has_lans];
        if self.tc_tracking == Tracking::Attempted(needed) {
            return Ok(());
        }
        self.tc_tracking = Tracking::Attempted(needed);
        self.tracking_error = None;
        for (index, is_needed) in [needs_nat, needs_acl].into_iter().enumerate() {
            let previous = self.tables.current();
            if is_needed && !previous[index].is_bpf_usable() {
                self.tables.move_to_array(index)?;
                self.switch_tables(datapath, &previous)?;
            }
        }
        let nat = needs_nat.then(|| self.tables.nat().file().ok_or("the NAT table has no file"));
        let acl = needs_acl
            .then(|| self.tables.acl().files_with_meters().ok_or("the ACL table has no file"));
        let services = programs.start_tracking_in(nat.transpose()?, acl.transpose()?, has_lans)?;
        sweeper.borrow_mut().set_service_table(services);
        Ok(())
    }

    /// Resets idle connections to services. `created_total` is the number of entries ever created.
    pub(super) fn expire(&mut self, datapath: &Datapath<'_>, created_total: u64) {
        let now = datapath.now();
        let is_due = self.expiry.next_expiry.is_none_or(|due| now.age(due) == 0);
        if !datapath.is_taking_over
            && created_total > 0
            && (is_due || created_total != self.expiry.created_total)
        {
            let expired = self.tables.nat().take_expired(now);
            let due = now.after(expired.next_in.min(MAX_EXPIRY_INTERVAL));
            self.expiry = ExpiryScan { created_total, next_expiry: Some(due) };
            self.send_probes(datapath, &expired.connections);
        }
    }

    /// Pins the tables and checks the inherited connections, after the old process has exited.
    pub(super) fn finish_takeover(&mut self, datapath: &Datapath<'_>) {
        self.tables.pin();
        self.reset_unserved(datapath, &datapath.tables, &Scope::ALL);
    }

    /// Moves the conntrack tables that `next` needs to pinned memory, with any inherited entries.
    fn prepare_tables(&mut self, datapath: &Datapath<'_>, next: &Tables) -> Result<(), PlaneError> {
        let now = datapath.now();
        if self.tables.has_pinned_source() {
            // Retire the previous process's service flows first, or its tc programs would keep
            // writing to the table while it is copied.
            datapath.programs.inspect(|programs| programs.table().retire_service_flows());
            if let Some(outage) = datapath.outage() {
                for table in self.tables.pinned_sources() {
                    outage.refresh(table);
                }
            }
            self.adoption_deadline =
                Some(now.after(if next.peers.is_empty() { 0 } else { ADOPTION_SECONDS }));
        }
        if !self.tables.has_unused_table() {
            return Ok(());
        }
        let previous = self.tables.current();
        // A table from a hot restart is copied only if it is needed.
        if !self.tables.move_to_files(next.uses_conntrack(), now) {
            return Ok(());
        }
        self.switch_tables(datapath, &previous)
    }

    /// Gives the current tables to the workers and to the sweeper of offloaded flows. Workers add
    /// entries to the `previous` tables until they are paused, so those are copied only then.
    fn switch_tables(
        &mut self,
        datapath: &Datapath<'_>,
        previous: &[Arc<conntrack::Table>; 2],
    ) -> Result<(), PlaneError> {
        Ok(datapath.workers.replace_conntrack(|| {
            let tables = self.tables.current();
            for (table, previous) in tables.iter().zip(previous) {
                if !Arc::ptr_eq(table, previous) {
                    table.copy_slots(previous, datapath.now());
                    table.copy_meters(previous);
                }
            }
            if !datapath.is_taking_over {
                self.tables.pin();
            }
            self.snat_clients.update(&datapath.tables, self.tables.nat(), datapath.workers.origin);
            if let Some(offload) = datapath.offload {
                offload.sweeper.borrow_mut().set_conntrack(tables.clone());
            }
            tables
        })?)
    }

    /// Aborts the conntrack entries whose service or backend is missing from `next`. Until
    /// `adoption_deadline`, it spares inherited entries whose backend was missing from `previous`
    /// too.
    fn abort(&self, previous: &Tables, next: &Tables, now: Tick) -> Vec<(Connection, Phase)> {
        let is_adopting = self.adoption_deadline.is_some();
        let is_served = |entry: &_| next.serves(entry) || is_adopting && !previous.serves(entry);
        self.tables.nat().abort(now, is_served)
    }

    /// Aborts the conntrack entries whose service or backend is missing from `next`, and revokes
    /// their offloaded flows.
    fn abort_before_publish(
        &self,
        datapath: &Datapath<'_>,
        next: &Tables,
        scope: &Scope,
    ) -> Vec<(Connection, Phase)> {
        let aborted = self.abort(&datapath.tables, next, datapath.now());
        if !aborted.is_empty() {
            datapath.revalidate_flows(scope);
        }
        aborted
    }

    /// Resets the connections of services that `next` removes. Call it before `next` is published,
    /// so that workers can still answer them.
    fn reset_removed_services(&self, datapath: &Datapath<'_>, next: &Tables, scope: &Scope) {
        if datapath.is_taking_over || !datapath.tables.loses_services_in(next) {
            return;
        }
        let aborted = self.abort_before_publish(datapath, next, scope);
        // Wait for a fixed time: the reset counter cannot show that all probes were answered, since
        // it counts other resets too.
        if self.send_probes(datapath, &aborted) > 0 {
            datapath.host.flush();
            std::thread::sleep(PROBE_RETRY_DELAY);
            self.send_probes(datapath, &aborted);
            datapath.host.flush();
            std::thread::sleep(RESET_TIMEOUT);
        }
    }

    /// Resets the connections whose service or backend is missing from the published tables, and
    /// revokes their offloaded flows.
    fn reset_unserved(&self, datapath: &Datapath<'_>, previous: &Tables, scope: &Scope) {
        let aborted = self.abort(previous, &datapath.tables, datapath.now());
        datapath.revalidate_flows(scope);
        self.send_probes(datapath, &aborted);
    }

    /// Sends the TCP probes that reset the `aborted` connections, and returns their number.
    fn send_probes(&self, datapath: &Datapath<'_>, aborted: &[(Connection, Phase)]) -> usize {
        let tables = &*datapath.tables;
        let to_outgoing = |Probe { segment, to, frame }| {
            let host = tables.segment(segment)?.host.as_ref()?.port;
            Some(Outgoing { host, to, frame: frame.into() })
        };
        let probes = abort::probes((tables, self.tables.nat()), aborted, datapath.now());
        let frames: Vec<_> = probes.filter_map(to_outgoing).take(MAX_RESET_PROBES).collect();
        let count = frames.len();
        datapath.host.send(frames);
        count
    }
}

impl Plane {
    /// Aborts the connections whose service or backend is missing from `next`. Returns those that
    /// need a TCP probe to reset them.
    pub(crate) fn abort_connections(&mut self, next: &Tables) -> Vec<(Connection, Phase)> {
        let (connections, datapath) = self.conntrack_parts();
        let scope = Scope::between(&datapath.tables, next);
        datapath.replay_flows(&scope);
        connections.abort_before_publish(&datapath, next, &scope)
    }

    /// Sends the probes of aborted connections. Returns whether there were any.
    pub(crate) fn send_probes(&mut self, aborted: &[(Connection, Phase)]) -> bool {
        let (connections, datapath) = self.conntrack_parts();
        let count = connections.send_probes(&datapath, aborted);
        datapath.host.flush();
        count > 0
    }
}

impl Datapath<'_> {
    fn now(&self) -> Tick {
        self.workers.now().tick()
    }

    fn outage(&self) -> Option<Outage> {
        Outage::until(self.programs?.table(), self.workers.now(), monotonic().into())
    }

    fn replay_flows(&self, scope: &Scope) {
        if let Some(offload) = self.offload {
            offload.sweeper.borrow_mut().replay(scope, &self.tables, self.workers.now());
        }
    }

    fn revalidate_flows(&self, scope: &Scope) {
        if let Some(offload) = self.offload {
            offload.revalidate(scope, &self.tables, self.workers.now());
        }
    }
}
