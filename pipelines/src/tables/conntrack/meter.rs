//! Two byte counters for each slot, for the connection log. They belong to this process, and are
//! not part of the table's layout. For service flows, `dataplane/xdp/acl.h` writes them too.

use dataplane::shm::SharedLines;
use dataplane::sync::{AtomicU64, Ordering};
use dataplane::time::Tick;

use super::{Found, Hint, Table, WAYS};

/// Refers to the byte counters of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Meter(u32);

impl Meter {
    pub(crate) const fn of_slot(number: u32) -> Self {
        Self(number)
    }
}

impl From<Hint> for Meter {
    #[inline(always)]
    fn from(hint: Hint) -> Self {
        Self(hint.0)
    }
}

impl Found<'_> {
    #[inline(always)]
    pub(crate) fn meter(&self) -> Meter {
        self.hint.into()
    }
}

impl Table {
    /// Counts bytes from now on. The counters' pages are allocated as they are used, unless the
    /// table is a BPF array: then they are one too.
    #[cfg(not(loom))]
    pub fn enable_meters(&self) {
        let layout = dataplane::shm::Layout { name: *b"heddlMET", version: 1 };
        let lines = self.capacity().div_ceil(METERS_PER_LINE);
        self.meters.get_or_init(|| {
            let memory = match self.is_bpf_usable() {
                true => SharedLines::create_array(None, layout, lines),
                false => SharedLines::create("heddle-meters", layout, lines),
            };
            memory.unwrap_or_else(|_| SharedLines::heap(lines))
        });
    }

    /// The descriptors with which the tc programs use this table for ACLs: its own, and that of its
    /// meters, which this call enables.
    #[cfg(not(loom))]
    pub fn files_with_meters(&self) -> Option<[std::os::fd::BorrowedFd<'_>; 2]> {
        self.enable_meters();
        Some([self.file()?, self.meters.get()?.fd()?])
    }

    /// Copies the counts of a table whose [slots were copied](Table::copy_slots).
    #[cfg(not(loom))]
    pub fn copy_meters(&self, from: &Self) {
        if from.meters.get().is_none() {
            return;
        }
        self.enable_meters();
        for (slot, _) in from.slots().filter(|(_, state)| state.0 != 0) {
            let meter = Hint::of(slot).into();
            let [sent, received] = from.metered_bytes(meter);
            self.add_bytes(meter, false, sent);
            self.add_bytes(meter, true, received);
        }
    }

    /// The bytes that the connection's endpoint has sent and received.
    pub fn metered_bytes(&self, meter: Meter) -> [u64; 2] {
        [false, true].map(|is_received| {
            self.counter(meter, is_received).map_or(0, |count| count.load(Ordering::Relaxed))
        })
    }

    /// Whether the connection has neither expired nor been closed.
    pub fn is_metered_open(&self, meter: Meter, now: Tick) -> bool {
        let slot @ (bucket, _) = Hint(meter.0).slot();
        if bucket * WAYS >= self.capacity() {
            return false;
        }
        let state = self.state(slot);
        state.is_alive(now) && !state.phase().is_closed()
    }

    #[inline(always)]
    pub(crate) fn add_bytes(&self, meter: Meter, is_received: bool, bytes: u64) {
        if let Some(count) = self.counter(meter, is_received) {
            count.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    #[inline(always)]
    pub(super) fn prefetch_meter(&self, meter: Meter) {
        if let Some(count) = self.counter(meter, false) {
            dataplane::cpu::prefetch(count);
        }
    }

    /// Sets both counters to zero, and returns their values.
    pub(crate) fn reset_meter(&self, meter: Meter) -> [u64; 2] {
        [false, true].map(|is_received| {
            self.counter(meter, is_received).map_or(0, |count| count.swap(0, Ordering::Relaxed))
        })
    }

    #[inline(always)]
    fn counter(&self, Meter(index): Meter, is_received: bool) -> Option<&AtomicU64> {
        let lines: &SharedLines = self.meters.get()?;
        let line = lines.get(index as usize / METERS_PER_LINE)?;
        Some(&line.0[index as usize % METERS_PER_LINE * 2 + usize::from(is_received)])
    }
}

pub(super) const METERS_PER_LINE: usize = 4;
