//! The table of learned MAC addresses: its allocation and ageing.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use dataplane::ids::PortId;
use dataplane::publish::Publication;
use dataplane::shm::SharedLines;
use dataplane::time::Tick;
use pipelines::tables::Tables;
use pipelines::tables::fdb::{self, Sweeper};

use super::PlaneError;
use super::workers::quiesce;

/// The number of entries at which the MAC table is moved to huge pages, because lookups start to miss the TLB.
const HUGE_FDB_ENTRIES: usize = 256;
const MAX_PORTS: usize = 1 << 16;

pub(crate) struct MacTable {
    pub(super) table: Arc<fdb::Table>,
    sweeper: Sweeper,
    ports_to_flush: RefCell<BTreeSet<PortId>>,
    /// Whether the last ageing pass found the table empty. All current entries were then learned since, so none belongs to a removed port.
    was_empty: bool,
}

impl MacTable {
    pub(super) fn new(table: Arc<fdb::Table>) -> Self {
        let sweeper = Sweeper::new(Arc::clone(&table));
        Self { table, sweeper, ports_to_flush: RefCell::default(), was_empty: false }
    }

    /// Makes the next sweep remove the addresses learned on a port.
    pub(super) fn schedule_flush(&self, port: PortId) {
        self.ports_to_flush.borrow_mut().insert(port);
    }

    pub(crate) fn has_pending_flush(&self) -> bool {
        !self.ports_to_flush.borrow().is_empty()
    }

    pub(super) fn sweep(
        &mut self,
        tables: &mut Publication<Tables>,
        now: Tick,
        is_taking_over: bool,
    ) -> Result<(), PlaneError> {
        let ports_to_flush = self.ports_to_flush.take();
        if self.was_empty
            && ports_to_flush.is_empty()
            && self.table.len_on_ports_below(tables.current().ports.iter().count()) == 0
        {
            return Ok(());
        }
        let entry_count = self.table.len();
        self.was_empty = entry_count == 0;
        if entry_count >= HUGE_FDB_ENTRIES {
            // Convert only a few pages to huge pages per call, to keep the call short.
            self.table.collapse(4);
        }
        // Skip the sweep during a hot restart: the old process's workers also read the table, and this one cannot wait for them.
        if entry_count == 0 || is_taking_over {
            return Ok(());
        }
        let snapshot = tables.current();
        let should_keep = |row: &fdb::Row| {
            snapshot.remembers(row, now) && !ports_to_flush.contains(&row.entry.port)
        };
        let retired_slots = self.sweeper.sweep(self.sweeper.buckets(), should_keep);
        if !retired_slots.is_empty() {
            let generation = tables.advance();
            quiesce(tables, generation)?;
            self.sweeper.recycle(retired_slots);
        }
        Ok(())
    }
}

pub(super) fn allocate(bytes: usize, seed: [u64; 2]) -> Result<Arc<fdb::Table>, PlaneError> {
    let line_count = (bytes / 64).max(64);
    let lines = SharedLines::create("heddle-fdb", fdb::LAYOUT, line_count)?;
    let count_lines = fdb::count_lines_for(MAX_PORTS);
    let counts = SharedLines::create("heddle-fdb-counts", fdb::COUNTS, count_lines)?;
    Ok(Arc::new(fdb::Table::with_counts(lines, counts, seed)?))
}
