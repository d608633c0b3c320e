//! Allocates the rows of the kernel's [`AclTable`] to service flows, and reports the connections
//! that the kernel opens through them to hit counters and to the connection log.

use std::collections::{BTreeMap, HashSet};

use dataplane::flows::{AclTable, ServiceTable, Table};
use dataplane::time::Nanos;

use crate::acl::FixedVerdict;
use crate::context::state::WorkerState;

/// The verdicts at a flow's sender and at its receiver; `None` for an end without an ACL.
pub(super) type Verdicts = [Option<FixedVerdict>; 2];

/// The rows that are in use. A flow has two, from an even number on.
pub(super) struct AclRows {
    /// By the number of the first row.
    verdicts: BTreeMap<u16, Verdicts>,
    free_rows: Vec<u16>,
}

impl Default for AclRows {
    fn default() -> Self {
        // In a flow, zero stands for no row.
        let free_rows = (2..AclTable::ROWS).step_by(2).rev().collect();
        Self { verdicts: BTreeMap::new(), free_rows }
    }
}

impl AclRows {
    /// Fills two rows, and calls `insert_flow` with the first one's number. Returns false if there
    /// are no free rows, or if that call does.
    pub(super) fn insert(
        &mut self,
        acls: &AclTable,
        verdicts: &Verdicts,
        insert_flow: impl FnOnce(u16) -> bool,
    ) -> bool {
        let Some(&first_row) = self.free_rows.last() else { return false };
        for (row, verdict) in (first_row..).zip(verdicts) {
            let entry = verdict.as_ref().map(|verdict| verdict.entry.to_words());
            acls.set_row(row, entry, verdict.as_ref().is_some_and(FixedVerdict::is_logged));
        }
        let is_inserted = insert_flow(first_row);
        if is_inserted {
            self.free_rows.pop();
            self.verdicts.insert(first_row, verdicts.clone());
        }
        is_inserted
    }

    /// Counts and logs the connections that the kernel has opened since the last call.
    pub(super) fn report(&self, services: &ServiceTable, state: &WorkerState) {
        let Some(acls) = services.acls() else { return };
        for event in acls.take_events() {
            if let Some(verdicts) = self.verdicts.get(&(event.row & !1))
                && let Some(verdict) = &verdicts[usize::from(event.row & 1)]
            {
                verdict.log(&event, services.time_at(Nanos(event.clock_ns)));
            }
        }
        for (first_row, verdicts) in &self.verdicts {
            for (row, verdict) in (*first_row..).zip(verdicts) {
                if let Some(verdict) = verdict {
                    verdict.count(state, acls.take_counts(row));
                }
            }
        }
    }

    /// Frees the rows of the flows that have left the table. Their connections must have been
    /// [reported](Self::report).
    pub(super) fn free_unused(&mut self, table: &Table) {
        if self.verdicts.is_empty() {
            return;
        }
        let used: HashSet<_> = table.entries().filter_map(|entry| entry.first_acl_row()).collect();
        let unused = self.verdicts.extract_if(.., |row, _| !used.contains(row));
        self.free_rows.extend(unused.map(|(row, _)| row));
    }
}
