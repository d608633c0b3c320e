//! The control thread's side of conntrack: gives the workers their tables, aborts the entries of
//! removed backends and idle connections, and [resets](pipelines::nat::abort) both ends.

use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use dataplane::flows::Programs;
use dataplane::time::Tick;
use model::Change;
use pipelines::nat::abort::{self, Probe};
use pipelines::offload::Scope;
use pipelines::tables::Tables;
use pipelines::tables::conntrack::{Connection, Phase};
use protocols::host_stack::Host;
use protocols::snooping::Outgoing;

use super::conntrack_tables::ConntrackTables;
use super::offload::FlowOffload;
use super::workers::Workers;
use super::{Plane, PlaneError, direct_egress};

/// The maximum number of TCP probes sent at once to reset aborted connections. Any further
/// connections are reset when they next send a segment.
const MAX_PROBES: usize = 32_768;
/// The delay before the probes of a removed service are repeated. Linux ignores a probe for 500 ms
/// after it has answered another invalid segment, such as a reordered ACK
/// (`net.ipv4.tcp_invalid_ratelimit`).
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(520);
/// How long a removed service stays in the tables after the repeated probes, so that workers answer challenge ACKs with resets.
pub(crate) const RESET_TIMEOUT: Duration = Duration::from_millis(100);
/// The longest time between two scans for expired entries, in seconds.
const MAX_EXPIRY_INTERVAL: u32 = 60;

/// The seconds after a start within which peers must have announced the backends of inherited connections.
const ADOPTION_SECONDS: u32 = 30;

/// The number of connections that workers open before the tc programs get the NAT table. A BPF array is resident in full, but that many
/// connections have touched most pages of a tmpfs file too.
const CONNECTIONS_BEFORE_TRACKING: u64 = 4096;

/// Whether the tc programs use the NAT table.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Tracking {
    /// The programs of an earlier process may still be loaded.
    #[default]
    Inherited,
    Off,
    /// It has been started, or has failed to start.
    Decided,
}

pub(crate) struct Connections {
    pub(crate) tables: ConntrackTables,
    /// The deadline after which connections inherited from a previous process are aborted if their backend is still unknown.
    adoption_deadline: Option<Tick>,
    /// The underlay addresses that an earlier version may have used for egress SNAT in the pipeline, bypassing the kernel.
    direct_egress: Vec<IpAddr>,
    /// The value of [`Tables::served`] when connections were last checked against the tables.
    checked_revision: u64,
    expiry: ExpiryScan,
    tracking: Tracking,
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
    created: u64,
    /// The earliest time at which one of those entries can expire.
    due: Option<Tick>,
}

impl Connections {
    pub(super) fn new(tables: ConntrackTables) -> Self {
        let (adoption_deadline, direct_egress, checked_revision, expiry, tracking) =
            Default::default();
        Self { tables, adoption_deadline, direct_egress, checked_revision, expiry, tracking }
    }

    /// Records the IDs of new networks and endpoints in the conntrack tables. Also notes the
    /// underlay's addresses if an earlier version may have masqueraded to them.
    pub(crate) fn record_owners(&mut self, changes: &[Change]) {
        self.tables.record_owners(changes);
        for change in changes {
            if let Change::UnderlayAdded(underlay) = change
                && underlay.spec.masquerade
            {
                self.direct_egress = underlay.addresses().collect();
            }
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
        if datapath.tables.served != self.checked_revision && !datapath.is_taking_over {
            self.checked_revision = datapath.tables.served;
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
            tracing::warn!(%error, "service flows are unavailable, so workers open every connection to a service");
        }
        let nat = self.tables.nat();
        if nat.tracking_generation() == 0 || nat.memory().is_persistent() {
            return Ok(());
        }
        self.prepare_tables(datapath, &datapath.tables)
    }

    /// Lets the tc programs open connections, once workers have opened many.
    fn maintain_tracking(&mut self, datapath: &Datapath<'_>) -> Result<(), Box<dyn Error>> {
        let offload = datapath.offload.zip(datapath.programs).filter(|_| !datapath.is_taking_over);
        let Some((FlowOffload { sweeper, .. }, programs)) = offload else { return Ok(()) };
        if self.tracking == Tracking::Inherited {
            self.tracking = Tracking::Off;
            programs.stop_tracking()?;
        }
        let is_needed = sweeper.borrow().missed_connections() >= CONNECTIONS_BEFORE_TRACKING;
        if self.tracking == Tracking::Decided || !is_needed {
            return Ok(());
        }
        self.tracking = Tracking::Decided;
        if !self.tables.nat().is_shareable() {
            let previous = self.tables.move_nat_to_array()?;
            let tables = self.tables.current();
            sweeper.borrow_mut().set_conntrack(tables.clone());
            datapath.workers.replace_conntrack(&tables, || {
                tables[0].copy_slots(&previous, datapath.now());
                self.tables.pin();
            })?;
        }
        let array = self.tables.nat().file().ok_or("the NAT table has no file")?;
        sweeper.borrow_mut().set_service_table(programs.start_tracking(array)?);
        Ok(())
    }

    /// Resets idle connections to services. `created` is the number of entries ever created.
    pub(super) fn expire(&mut self, datapath: &Datapath<'_>, created: u64) {
        let now = datapath.now();
        let is_due = self.expiry.due.is_none_or(|due| now.age(due) == 0);
        if !datapath.is_taking_over && created > 0 && (is_due || created != self.expiry.created) {
            let expired = self.tables.nat().take_expired(now);
            let due = now.after(expired.next_in.min(MAX_EXPIRY_INTERVAL));
            self.expiry = ExpiryScan { created, due: Some(due) };
            self.send_probes(datapath, &expired.connections);
        }
    }

    /// Moves connections that an earlier version masqueraded in its own pipeline to the kernel's conntrack.
    pub(super) fn move_direct_egress(&self, tables: &Tables, now: Tick) {
        direct_egress::move_to_kernel(&self.direct_egress, tables, self.tables.nat(), now);
    }

    /// Pins the tables and checks the inherited connections, after the old process has exited.
    pub(super) fn finish_takeover(&mut self, datapath: &Datapath<'_>) {
        self.tables.pin();
        self.reset_unserved(datapath, &datapath.tables, &Scope::ALL);
    }

    /// Moves the conntrack tables that `next` needs to pinned memory, with any inherited entries.
    fn prepare_tables(&mut self, datapath: &Datapath<'_>, next: &Tables) -> Result<(), PlaneError> {
        let now = datapath.now();
        let is_pinned = self.tables.has_pinned_source();
        if is_pinned {
            // The previous process's service flows would go on changing the table that is copied.
            datapath.programs.inspect(|programs| programs.table().retire_service_flows());
            self.adoption_deadline =
                Some(now.after(if next.peers.is_empty() { 0 } else { ADOPTION_SECONDS }));
        }
        if !self.tables.has_unused() {
            return Ok(());
        }
        let [nat, acl] = next.uses_conntrack();
        // A table from a hot restart is copied only if it is needed.
        let nat = nat || datapath.is_taking_over && !self.direct_egress.is_empty();
        if !self.tables.prepare([nat, acl], now) {
            return Ok(());
        }
        if is_pinned {
            self.move_direct_egress(next, datapath.now());
        }
        if !datapath.is_taking_over {
            self.tables.pin();
        }
        datapath.workers.replace_conntrack(&self.tables.current(), || ())?;
        if let Some(offload) = datapath.offload {
            offload.sweeper.borrow_mut().set_conntrack(self.tables.current());
        }
        Ok(())
    }

    /// Aborts the conntrack entries whose service or backend is missing from `next`. Until
    /// `adoption_deadline`, it spares inherited entries whose backend was missing from `previous` too.
    fn abort(&self, previous: &Tables, next: &Tables, now: Tick) -> Vec<(Connection, Phase)> {
        let is_adopting = self.adoption_deadline.is_some();
        let is_served = |entry: &_| next.serves(entry) || is_adopting && !previous.serves(entry);
        self.tables.nat().abort(now, is_served)
    }

    /// Aborts the conntrack entries whose service or backend is missing from `next`, and revokes their offloaded flows.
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

    /// Resets the connections of services that `next` removes, while the published tables have them.
    fn reset_removed_services(&self, datapath: &Datapath<'_>, next: &Tables, scope: &Scope) {
        if datapath.is_taking_over || !datapath.tables.has_services_beyond(next) {
            return;
        }
        let aborted = self.abort_before_publish(datapath, next, scope);
        // Wait for a fixed time: the reset counter cannot show that all probes were answered, since it counts other resets too.
        if self.send_probes(datapath, &aborted) > 0 {
            datapath.host.flush();
            std::thread::sleep(RETRY_DELAY);
            self.send_probes(datapath, &aborted);
            datapath.host.flush();
            std::thread::sleep(RESET_TIMEOUT);
        }
    }

    /// Resets the connections whose service or backend is missing from the published tables, and revokes their offloaded flows.
    fn reset_unserved(&self, datapath: &Datapath<'_>, previous: &Tables, scope: &Scope) {
        let aborted = self.abort(previous, &datapath.tables, datapath.now());
        datapath.revalidate_flows(scope);
        self.send_probes(datapath, &aborted);
    }

    /// Returns the number of probes sent.
    fn send_probes(&self, datapath: &Datapath<'_>, aborted: &[(Connection, Phase)]) -> usize {
        let tables = &*datapath.tables;
        let outgoing = |Probe { segment, to, frame }| {
            let host = tables.segment(segment)?.host.as_ref()?.port;
            Some(Outgoing { host, to, frame: frame.into() })
        };
        let probes = abort::probes((tables, self.tables.nat()), aborted, datapath.now());
        let frames: Vec<_> = probes.filter_map(outgoing).take(MAX_PROBES).collect();
        let count = frames.len();
        datapath.host.send(frames);
        count
    }
}

impl Plane {
    /// Aborts the connections whose service or backend is missing from `next`. Returns those that need a TCP probe to reset them.
    pub(crate) fn abort_connections(&mut self, next: &Tables) -> Vec<(Connection, Phase)> {
        let (connections, datapath) = self.split();
        let scope = Scope::between(&datapath.tables, next);
        datapath.replay_flows(&scope);
        connections.abort_before_publish(&datapath, next, &scope)
    }

    /// Sends the probes of aborted connections. Returns whether there were any.
    pub(crate) fn send_probes(&mut self, aborted: &[(Connection, Phase)]) -> bool {
        let (connections, datapath) = self.split();
        let count = connections.send_probes(&datapath, aborted);
        datapath.host.flush();
        count > 0
    }
}

impl Datapath<'_> {
    fn now(&self) -> Tick {
        self.workers.now().tick()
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
