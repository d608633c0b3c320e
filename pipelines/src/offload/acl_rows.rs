//! Allocates the rows of the kernel's [`AclTable`] to service flows, and reports the connections
//! that the kernel opens through them to hit counters and to the connection log.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use dataplane::flows::{AclTable, Decision, DeviceId, ServiceFlow, ServiceTable, Table};
use dataplane::time::Nanos;

use super::lasting::{LastingConnections, Opened};
use crate::acl::FixedVerdict;
use crate::context::state::WorkerState;
use crate::tables::conntrack::Meter;
use crate::tables::policy::{DependentFlow, Registration};

/// The verdicts at a flow's sender and at its receiver; `None` for an end without an ACL.
pub(super) type Verdicts = [Option<FixedVerdict>; 2];

/// A flow's ingress and egress devices.
type Path = [DeviceId; 2];

const fn path_of(flow: &Decision) -> Path {
    [flow.matched.device, flow.result.device]
}

/// The rows that are in use. A flow has two, from an even number on.
pub(super) struct AclRows {
    /// By the number of the first row.
    flows: BTreeMap<u16, AclFlow>,
    flow_counts: BTreeMap<Path, usize>,
    free_rows: Vec<u16>,
}

/// The service flow that uses two rows.
struct AclFlow {
    flow: Decision,
    verdicts: Verdicts,
    _registration: Option<Registration>,
}

impl Default for AclRows {
    fn default() -> Self {
        // In a flow, zero stands for no row.
        let free_rows = (2..AclTable::ROWS).step_by(2).rev().collect();
        Self { flows: BTreeMap::new(), flow_counts: BTreeMap::new(), free_rows }
    }
}

impl AclRows {
    /// Fills two rows, and inserts a service flow that uses them. `None` if there is no room, or if
    /// a verdict is outdated. A path gets at most half as many rows as are free, so that the
    /// clients of one published port leave room for others.
    pub(super) fn insert(
        &mut self,
        table: &Arc<Table>,
        acls: &AclTable,
        flow: &Decision,
        kind: ServiceFlow,
        verdicts: &Verdicts,
        flags: u64,
    ) -> Option<()> {
        let path = path_of(flow);
        let count = self.flow_counts.get(&path).copied().unwrap_or(0);
        let has_room = count < self.free_rows.len() / 2;
        let first_row = *self.free_rows.last().filter(|_| has_room)?;
        for (row, verdict) in (first_row..).zip(verdicts) {
            let entry = verdict.as_ref().map(|verdict| verdict.entry.to_words());
            acls.set_row(row, entry, verdict.as_ref().is_some_and(FixedVerdict::is_logged));
        }
        let insert_flow = || table.insert_service_flow_with_acls(flow, kind, flags, first_row);
        // DNS can change only the client's verdict.
        let dependency = verdicts.iter().flatten().find_map(|verdict| verdict.dependency.as_ref());
        let registration = match dependency {
            Some(dependency) => {
                let table = Arc::clone(table);
                let dependent = DependentFlow { table, matched: flow.matched, kind };
                Some(dependency.register(dependent, insert_flow)?)
            }
            None if insert_flow() => None,
            None => return None,
        };
        self.free_rows.pop();
        let acl_flow =
            AclFlow { flow: *flow, verdicts: verdicts.clone(), _registration: registration };
        self.flows.insert(first_row, acl_flow);
        self.flow_counts.insert(path, count + 1);
        Some(())
    }

    /// Counts and logs the connections that the kernel has opened since the last call, and adds
    /// those that are still open to `lasting`.
    pub(super) fn report(
        &self,
        services: &ServiceTable,
        state: &WorkerState,
        lasting: &mut LastingConnections,
    ) {
        let Some(acls) = services.acls() else { return };
        for event in acls.take_events() {
            let Some(AclFlow { flow, verdicts, .. }) = self.flows.get(&(event.row & !1)) else {
                continue;
            };
            let end = usize::from(event.row & 1);
            let Some(verdict) = &verdicts[end] else { continue };
            let time = services.time_at(Nanos(event.clock_ns));
            verdict.log(&event, time);
            let meter = Meter::of_slot(event.slot);
            let is_first_event = !verdicts[..end].iter().flatten().any(FixedVerdict::is_logged);
            if is_first_event && state.flows.is_metered_open(meter, state.tick) {
                let ports = [event.client_port, flow.matched.sockets()[1].port()];
                lasting.add(Opened { request: flow.matched.with_ports(ports), meter, time });
            }
        }
        for (first_row, AclFlow { verdicts, .. }) in &self.flows {
            for (row, verdict) in (*first_row..).zip(verdicts) {
                if let Some(verdict) = verdict
                    && let Some(counts) = acls.take_counts(row)
                {
                    verdict.count(state, counts);
                }
            }
        }
    }

    /// Frees the rows of the flows that have left the table. Their connections must have been
    /// [reported](Self::report).
    pub(super) fn free_unused(&mut self, table: &Table) {
        let used: HashSet<_> = table.entries().filter_map(|entry| entry.first_acl_row()).collect();
        for (row, AclFlow { flow, .. }) in self.flows.extract_if(.., |row, _| !used.contains(row)) {
            self.free_rows.push(row);
            let path = path_of(&flow);
            if let Some(count @ 2..) = self.flow_counts.remove(&path) {
                self.flow_counts.insert(path, count - 1);
            }
        }
    }
}
