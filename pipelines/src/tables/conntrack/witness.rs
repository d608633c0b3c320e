//! Snapshots of the conntrack entry states that lookups have seen, with which the flow cache checks
//! that an entry is unchanged.

use std::cell::Cell;

use dataplane::ids::MacAddr;
use dataplane::sync::Ordering;

use super::{BUCKET_LINES, Connection, Found, Hint, Table};

/// A conntrack slot and its state at the time of a lookup, with which the flow cache detects that
/// the entry has changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(C, packed(4))]
pub struct Witness {
    slot: Hint,
    state: u64,
}

impl Witness {
    /// The value for a lookup that found no entry. It never becomes stale.
    pub const NONE: Self = Self { slot: Hint::NONE, state: 0 };

    #[inline(always)]
    fn of(found: Option<&Found<'_>>) -> Self {
        found.map_or(Self::NONE, |found| Self { slot: found.hint, state: found.state.0 })
    }

    #[inline(always)]
    pub(crate) fn meter(self) -> super::Meter {
        self.slot.into()
    }
}

/// The number of a worker's lookups in one conntrack table, and the result of the last one.
#[derive(Clone, Copy, Debug)]
pub struct Reads {
    /// The number of lookups.
    pub count: u32,
    /// The slot and state word that the last lookup saw.
    pub last: Witness,
}

impl Default for Reads {
    fn default() -> Self {
        Self { count: 0, last: Witness::NONE }
    }
}

impl Reads {
    /// Records a lookup and its result.
    #[inline(always)]
    pub fn note(reads: &Cell<Self>, found: Option<&Found<'_>>) {
        reads.set(Self { count: reads.get().count.wrapping_add(1), last: Witness::of(found) });
    }
}

impl Table {
    /// Whether a conntrack slot still has the state that an earlier lookup saw.
    #[inline(always)]
    pub fn holds(&self, Witness { slot, state }: Witness) -> bool {
        let (bucket, way) = slot.slot();
        slot == Hint::NONE
            || self
                .lines
                .get(bucket * BUCKET_LINES)
                .is_some_and(|states| states.0[way].load(Ordering::Acquire) == state)
    }

    /// The connection that a lookup has found, while its state is the same.
    #[inline(always)]
    pub(crate) fn witnessed(&self, witness: Witness) -> Option<Connection> {
        let Witness { slot, state } = witness;
        let (connection, current) = (slot != Hint::NONE).then(|| self.read(slot.slot()))?;
        (current.0 == state).then_some(connection)
    }

    /// Changes the next hop towards an external client, which is not part of its entry's state.
    #[cold]
    pub(crate) fn set_next_hop(&self, entry: &Found<'_>, mac: MacAddr) {
        entry.set_mac(mac);
        self.next_hop_generation.fetch_add(1, Ordering::Release);
    }

    /// The number of calls of [`Table::set_next_hop`]. Later lookups see their changes.
    #[inline(always)]
    pub(crate) fn next_hop_generation(&self) -> u64 {
        self.next_hop_generation.load(Ordering::Acquire)
    }
}
