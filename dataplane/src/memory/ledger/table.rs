//! The ledger's entries, and the transfer of free buffers between processes.
#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Purpose, Reclaim};
use crate::ids::WorkerId;
use crate::memory::arena::{Arena, Slot};
use crate::memory::exclusive::ExclusiveFile;
use crate::memory::frame::Frame;
use crate::shm::SharedLines;
use crate::sync::{AtomicU64, Ordering};

// The fields of an entry, from the low bits: the frame's pointer tag, the ring, the number of
// outstanding descriptors, and the socket's ID. For a buffer that the kernel does not hold, the
// descriptor count is zero and the ID is that of the owning process.
pub(super) const TRANSMIT_BIT: u64 = 1 << 9;
/// The entry of a buffer that the old process has released in a hot restart.
const FREE_ENTRY: u64 = 1 << 10;
pub(super) const ONE_DESCRIPTOR: u64 = 1 << 16;
pub(super) const DESCRIPTOR_COUNT_MASK: u64 = 0xff * ONE_DESCRIPTOR;
pub(super) const ID_SHIFT: u32 = 24;
pub(super) const MAX_ID: u64 = u64::MAX >> ID_SHIFT;

const ENTRIES_PER_LINE: usize = 8;

/// The state that a ledger shares with its borrowers.
///
/// While this process has a buffer's [`Frame`], the buffer's entry is `own_entry`.
#[derive(Debug)]
pub(super) struct Table {
    arena: Arc<Arena>,
    /// One entry per packet buffer. The first word of the header holds the last allocated ID.
    lines: SharedLines,
    /// The entry that marks a buffer as held by this process, rather than by the kernel.
    own_entry: u64,
    /// The IDs of the borrowers that exist in this process.
    borrowers: Mutex<BTreeSet<u64>>,
    /// Keeps a second table from mapping the same entries.
    _exclusive: Option<ExclusiveFile>,
}

impl Table {
    pub(super) fn line_count(arena: &Arena) -> usize {
        arena.slot_count().div_ceil(ENTRIES_PER_LINE)
    }

    /// A table on zeroed lines, in which all buffers belong to this process.
    pub(super) fn new(
        arena: Arc<Arena>,
        lines: SharedLines,
        exclusive: Option<ExclusiveFile>,
    ) -> Self {
        Self { arena, lines, own_entry: 0, borrowers: Mutex::default(), _exclusive: exclusive }
    }

    /// A table on another process's lines, in which no buffer belongs to this process yet. `None`
    /// if this process may have frames of the arena.
    #[cfg(not(loom))]
    pub(super) fn inherited(
        arena: Arc<Arena>,
        lines: SharedLines,
        exclusive: Option<ExclusiveFile>,
    ) -> Option<Self> {
        let mut table = arena.accept_ledger().then(|| Self::new(arena, lines, exclusive))?;
        table.own_entry = table.next_id() << ID_SHIFT;
        Some(table)
    }

    #[inline(always)]
    pub(super) fn arena(&self) -> &Arc<Arena> {
        &self.arena
    }

    #[cfg(not(loom))]
    pub(super) fn lines(&self) -> &SharedLines {
        &self.lines
    }

    #[inline(always)]
    pub(super) fn own_entry(&self) -> u64 {
        self.own_entry
    }

    pub(super) fn borrowers(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.borrowers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Allocates an ID. Sockets and processes draw from the same ID space, in which zero is
    /// reserved for the first process.
    pub(super) fn next_id(&self) -> u64 {
        self.lines.notes().0[0].fetch_add(1, Ordering::Relaxed).wrapping_add(1) & MAX_ID
    }

    /// A buffer's entry; `None` if the table is too short for the arena.
    #[inline(always)]
    pub(super) fn entry(&self, slot: Slot) -> Option<&AtomicU64> {
        let line = self.lines.get(slot.index() / ENTRIES_PER_LINE)?;
        Some(&line.0[slot.index() % ENTRIES_PER_LINE])
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (Slot, &AtomicU64)> {
        self.arena.slots().zip(self.lines.iter().flat_map(|line| &line.0))
    }

    /// The socket's ID and the ring of each buffer that the kernel holds.
    pub(super) fn loans(&self) -> impl Iterator<Item = (u64, Purpose)> {
        let values = self.entries().map(|(_, entry)| entry.load(Ordering::Relaxed));
        values.filter(|value| value & DESCRIPTOR_COUNT_MASK != 0).map(|value| {
            let purpose = if value & TRANSMIT_BIT == 0 { Purpose::Fill } else { Purpose::Transmit };
            (value >> ID_SHIFT, purpose)
        })
    }

    pub(super) fn set_free(&self, frame: Frame) {
        if let Some(entry) = self.arena.slot_of(&frame).and_then(|slot| self.entry(slot)) {
            entry.store(FREE_ENTRY, Ordering::Release);
        }
    }

    pub(super) fn take(&self, owner: WorkerId, reclaim: Reclaim, mut give: impl FnMut(Frame)) {
        let is_reclaimable = |value| match reclaim {
            Reclaim::Free => value == FREE_ENTRY,
            Reclaim::All => value & DESCRIPTOR_COUNT_MASK == 0 && value != self.own_entry,
        };
        let acquire = |value| is_reclaimable(value).then_some(self.own_entry);
        for slot in self.arena.slots_of(owner).into_iter().flatten() {
            let Some(entry) = self.entry(slot) else { return };
            if entry.try_update(Ordering::Acquire, Ordering::Relaxed, acquire).is_ok() {
                // SAFETY: the entry was not `own_entry`, so this process had no `Frame` for the
                // buffer, and only this thread has changed it.
                give(unsafe { self.arena.frame(slot, owner) });
            }
        }
    }
}
