//! The table of learned MAC addresses: its allocation and ageing.

use std::cell::{Cell, RefCell};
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

/// The number of entries at which the MAC table is moved to huge pages, because lookups start to
/// miss the TLB.
const HUGE_FDB_ENTRIES: usize = 256;
const MAX_PORTS: usize = 1 << 16;

pub(crate) struct MacTable {
    pub(super) table: Arc<fdb::Table>,
    sweeper: Sweeper,
    ports_to_flush: RefCell<BTreeSet<PortId>>,
    /// Whether the last ageing pass found the table empty. All current entries were then learned
    /// since, so none belongs to a removed port.
    was_empty: bool,
    /// The earliest time at which an entry can age out; `None` if the forwarding tables have
    /// changed since the last pass.
    next_expiry: Cell<Option<Tick>>,
}

impl MacTable {
    pub(super) fn new(table: Arc<fdb::Table>) -> Self {
        let sweeper = Sweeper::new(Arc::clone(&table));
        Self {
            table,
            sweeper,
            ports_to_flush: RefCell::default(),
            was_empty: false,
            next_expiry: Cell::new(None),
        }
    }

    /// Makes the next sweep check all entries, since new forwarding tables may have other ports and
    /// ageing times.
    pub(super) fn invalidate(&self) {
        self.next_expiry.set(None);
    }

    /// Makes the next sweep remove the addresses learned on a port.
    pub(crate) fn schedule_flush(&self, port: PortId) {
        self.ports_to_flush.borrow_mut().insert(port);
    }

    /// Removes the addresses learned on a port, if its link `is_down` after they have been read.
    /// Workers learn again as soon as the link is back, and those addresses stay.
    pub(super) fn flush_while_down(&self, port: PortId, is_down: impl FnOnce() -> bool) {
        if self.table.port_len(port) == 0 {
            return;
        }
        let rows = Vec::from_iter(self.table.iter().filter(|row| row.entry.port == port));
        if is_down() {
            rows.iter().for_each(|row| self.table.remove(row));
            self.invalidate();
        }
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
        // Skip the sweep during a hot restart: the old process's workers also read the table, and
        // this one cannot wait for them.
        if entry_count == 0 || is_taking_over {
            return Ok(());
        }
        // A pass over a well-used table takes several milliseconds. In a fuller table workers
        // evict entries, whose slots only a pass frees.
        let is_sparse = entry_count < self.sweeper.buckets() / 2;
        let is_early = self.next_expiry.get().is_some_and(|expiry| now.age(expiry) > 0);
        if is_sparse && is_early && ports_to_flush.is_empty() {
            return Ok(());
        }
        let snapshot = tables.current();
        // An entry that is learned after this pass lives for at least the shortest ageing time.
        let ageing_times = snapshot.segments.iter().map(|segment| segment.ageing);
        let mut seconds_left = ageing_times.filter(|ageing| *ageing > 0).min().unwrap_or(0);
        let should_keep = |row: &fdb::Row| {
            let is_kept = snapshot.is_learned_mac_valid(row, now)
                && !ports_to_flush.contains(&row.entry.port);
            if let Some(segment) = snapshot.segment(row.key.segment()).filter(|_| is_kept) {
                seconds_left = seconds_left.min(segment.ageing - row.seen.age(now));
            }
            is_kept
        };
        let retired_slots = self.sweeper.sweep(should_keep);
        self.next_expiry.set(Some(now.after(seconds_left)));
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

#[cfg(test)]
mod tests {
    use dataplane::ids::{MacAddr, SegmentId};
    use model::objects::Model;
    use pipelines::tables::Role;

    use super::*;
    use crate::adjacency::PeerPaths;
    use crate::compile::{self, testing::SEED};

    #[test]
    fn addresses_age_out_on_time_although_most_passes_are_skipped() {
        let (segment, port) = (SegmentId(1), PortId(3));
        let mut tables = compile::compile_all(&Model::default(), &PeerPaths::default(), SEED);
        tables.segments.row_mut(segment.index()).ageing = 300;
        tables.ports.row_mut(port.index()).role = Role::Endpoint(segment);
        let mut tables = Publication::new(Arc::new(tables), 0);
        let mut macs = MacTable::new(allocate(1 << 16, [SEED; 2]).unwrap());
        let (mut sizes, mut pass_count) = (Vec::new(), 0);
        for second in 1..=500 {
            if [1, 100].contains(&second) {
                let key = fdb::Key::new(segment, MacAddr::from_u64(second.into())).unwrap();
                let entry = fdb::Entry { port, generation: tables.current().port(port).generation };
                _ = macs.table.learn(key, entry, Tick(second), u32::MAX);
            }
            let expiry_before = macs.next_expiry.get();
            macs.sweep(&mut tables, Tick(second), false).unwrap();
            pass_count += u32::from(macs.next_expiry.get() != expiry_before);
            sizes.push((second, macs.table.len()));
        }
        sizes.dedup_by_key(|(_, size)| *size);
        assert_eq!(sizes, [(1, 1), (100, 2), (302, 1), (401, 0)]);
        assert!(pass_count < 6, "{pass_count} passes");
    }

    #[test]
    fn a_flush_keeps_the_addresses_of_a_link_that_is_back() {
        let macs = MacTable::new(allocate(1 << 16, [SEED; 2]).unwrap());
        let learn = |mac, port| {
            let key = fdb::Key::new(SegmentId(1), MacAddr::from_u64(mac)).unwrap();
            let entry = fdb::Entry { port: PortId(port), generation: fdb::PortGeneration::FIRST };
            _ = macs.table.learn(key, entry, Tick(1), u32::MAX);
            key
        };
        let keys = || BTreeSet::from_iter(macs.table.iter().map(|row| row.key.mac()));
        let [old, other_port] = [learn(2, 3), learn(4, 5)].map(fdb::Key::mac);
        macs.flush_while_down(PortId(3), || false);
        assert_eq!(keys(), [old, other_port].into());
        macs.flush_while_down(PortId(3), || {
            learn(6, 3);
            true
        });
        assert_eq!(keys(), [other_port, MacAddr::from_u64(6)].into());
    }
}
