//! The learned forwarding database (FDB): the local port on which a MAC address was last seen,
//! shared by all workers (IEEE 802.1Q-2018, 8.8). Addresses of configured endpoints and of other
//! hosts are not here; the control plane publishes those.
//!
//! A bucket is one cache line of four slots. A slot has a key word (segment and MAC) and a value
//! word (port, its generation, tick). A key is in its primary bucket, or in its secondary one if
//! the primary was full at insertion. Both follow from a hash with a random seed, since attackers
//! choose the keys. In the common case, a lookup or a refresh loads a key and a value from one
//! line, and stores nothing.
//!
//! # Writers, readers and reclamation
//!
//! | word | writer | readers |
//! |---|---|---|
//! | value, alive to alive or dead | any worker and control, by compare-and-swap on the value seen | all workers |
//! | value, dead or free to alive | a worker that holds both locks | all workers |
//! | key, free to a key | a worker that holds both locks | all workers |
//! | key, to *retired* | control, under the slot's lock, if dead | all workers |
//! | key, *retired* to *free* | control, after a grace period | workers that insert |
//! | counts per port | the thread that changed the value word, by an atomic add | workers that insert |
//! | generation | the thread that moved or removed an entry, afterwards | the workers' flow caches |
//!
//! There is a lock per bucket; inserting takes those of both of the key's buckets. They are
//! only tried: on failure a later frame retries. They lie outside the shared lines, so that no lock
//! outlives its process. The counts have lines of their own.
//!
//! A removed entry passes through three states. *Dead*: the value is zero, lookups miss, and
//! learning the address again revives it in place. *Retired*: the key is gone too, but the value
//! stays zero, because a worker that matched the key may be about to load it. *Free*: every worker
//! has since been between two batches, so none still holds the key.
//!
//! Required ordering:
//!
//! - Retirement stores the key before the grace period begins, and the slot is freed only after
//!   it ([`Sweeper`]). Otherwise a worker that matched the old key loads the value of the next
//!   one: a frame to the wrong port, perhaps of another network.
//! - A bucket without a slot that was never used doesn't get one again. Otherwise lookups stop
//!   at a primary bucket while the key lies in the secondary one, and the same key is inserted
//!   twice.
//!
//! Insertion stores the value before the key, but there nothing worse than a miss depends on
//! it: until then the value is zero, and every worker has seen that since the grace period.
//!
//! # Resistance to MAC flooding
//!
//! The table never grows, and each port has an entry limit. When both buckets of a new key are
//! full, an entry of the port with the most entries is evicted, and only for a port with fewer. So
//! a flooding port evicts only its own entries. A flapping address is held at its original port
//! ([`MOVES`]).

use std::num::NonZeroU16;
#[cfg(not(loom))]
use std::os::fd::BorrowedFd;

use dataplane::ids::{GROUP_BIT, MacAddr, PortId, SegmentId};
use dataplane::shm::{Layout, SharedLines};
use dataplane::sync::{AtomicU64, Ordering};
use dataplane::time::Tick;
use thiserror::Error;

mod bucket;
mod change;
mod counts;
mod moves;
mod sweep;
mod view;

#[cfg(all(test, loom))]
mod loom_tests;
#[cfg(all(test, not(loom)))]
mod tests;

use crate::tables::locks;
use crate::tables::maglev::mix;
use crate::tables::usage::UsageMap;
use bucket::{Slot, Value};
use counts::Counts;
pub use counts::{COUNTS, count_lines_for};
use moves::Moves;
pub use moves::{HOLD, MOVES, WINDOW};
pub use sweep::{Retired, Sweeper};
pub(crate) use view::View;

/// The shared-memory layout of an FDB.
pub const LAYOUT: Layout = Layout { name: *b"heddlFDB", version: 1 };

/// The number of lines for `capacity` entries, 40 bytes each. With 2.5 slots per entry, at capacity
/// 0.1 % of addresses find both buckets full, and 2 % are in their secondary bucket.
pub const fn lines_for(capacity: u32) -> usize {
    (capacity as usize * 5).div_ceil(2 * bucket::WAYS) + 1
}

/// A MAC address within a segment, as looked up and learned.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(transparent)]
pub struct Key(u64);

impl Key {
    /// A key that no MAC address has.
    pub(crate) const NONE: Self = Self(0);

    /// The key of a unicast MAC address. `None` for group addresses and for [`SegmentId::NONE`],
    /// which are never learned.
    #[inline(always)]
    pub const fn new(segment: SegmentId, mac: MacAddr) -> Option<Self> {
        Self::of_word(segment, mac.to_u64())
    }

    /// The key of the address in the low 48 bits of `mac` (see [`MacAddr::to_u64`]), whose other
    /// bits are zero; `None` as with [`Key::new`].
    #[inline(always)]
    pub const fn of_word(segment: SegmentId, mac: u64) -> Option<Self> {
        if mac & GROUP_BIT != 0 || segment.0 == SegmentId::NONE.0 {
            return None;
        }
        Some(Self((segment.0 as u64) << 48 | mac))
    }

    /// Like [`Key::of_word`] without its checks: the MAC address must be unicast and the segment
    /// valid.
    #[inline(always)]
    pub(crate) const fn of_unicast(segment: SegmentId, mac: u64) -> Self {
        debug_assert!(Self::of_word(segment, mac).is_some());
        Self((segment.0 as u64) << 48 | mac)
    }

    /// The key as one word, never zero: the segment above the 48 bits of the address.
    #[inline(always)]
    pub const fn word(self) -> u64 {
        self.0
    }

    /// The inverse of [`Key::word`], `None` for a word that is no key.
    pub const fn from_word(word: u64) -> Option<Self> {
        let segment = SegmentId((word >> 48) as u16);
        Self::new(segment, MacAddr::from_u64(word))
    }

    /// The segment of the MAC address.
    pub const fn segment(self) -> SegmentId {
        SegmentId((self.0 >> 48) as u16)
    }

    #[inline(always)]
    pub(crate) const fn mac_word(self) -> u64 {
        self.0 & (u64::MAX >> 16)
    }

    /// The MAC address.
    pub const fn mac(self) -> MacAddr {
        MacAddr::from_u64(self.0)
    }
}

/// A Bloom filter of keys, with one bit for each.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyFilter(pub(crate) u32);

impl KeyFilter {
    pub(crate) const ALL: Self = Self(u32::MAX);

    pub(crate) const fn of(key: Key) -> Self {
        Self(1 << (mix(key.0) % u32::BITS as u64))
    }

    pub(crate) const fn insert(&mut self, key: Key) {
        self.0 |= Self::of(key).0;
    }
}

/// A counter of how often a port number has been reused, which identifies FDB entries of an earlier
/// port as stale. It is never zero.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(transparent)]
pub struct PortGeneration(NonZeroU16);

impl PortGeneration {
    /// The generation of a port number that has never been reused.
    pub const FIRST: Self = Self(NonZeroU16::MIN);

    /// A generation from its number, `None` for zero.
    pub const fn new(number: u16) -> Option<Self> {
        match NonZeroU16::new(number) {
            Some(number) => Some(Self(number)),
            None => None,
        }
    }

    /// The generation as an integer, never zero.
    #[inline(always)]
    pub const fn number(self) -> u16 {
        self.0.get()
    }

    /// The next generation. Wrapping after 65,535 is harmless, since the FDB is swept before each
    /// reuse of a port number.
    pub const fn next(self) -> Self {
        match self.0.checked_add(1) {
            Some(number) => Self(number),
            None => Self::FIRST,
        }
    }
}

/// The port on which a MAC address was learned. If the port's generation has changed since, the
/// entry is stale: treat it as absent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Entry {
    /// The port.
    pub port: PortId,
    /// The port's generation when the address was learned.
    pub generation: PortGeneration,
}

/// One learned address, for display and for [`Sweeper::sweep`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Row {
    /// The segment and the MAC address.
    pub key: Key,
    /// The port on which the address was learned.
    pub entry: Entry,
    /// When the address was last seen, to the second.
    pub seen: Tick,
}

/// The result of [`Table::learn`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use = "every outcome but `Known` is to be counted"]
pub enum Learned {
    /// The entry was already current; nothing was stored.
    Known,
    /// The entry's timestamp was updated.
    Refreshed,
    /// A new entry was inserted.
    New,
    /// The address has moved from another port.
    Moved {
        /// The previous port.
        from: PortId,
    },
    /// The address is flapping. It stays at its original port, and its frames from other ports must
    /// be dropped.
    Damped {
        /// The port at which the address is held.
        at: PortId,
        /// The end of the hold time.
        until: Tick,
    },
    /// The buckets were full, and an entry of the port `from` was evicted. A later frame will find
    /// room.
    Evicted {
        /// The port that lost an entry.
        from: PortId,
    },
    /// Another worker is changing the same entry or bucket: learn from the next frame.
    Busy,
    /// The port has reached its entry limit.
    Refused,
    /// The buckets are full, and no other port has so many entries that one of them may be evicted.
    Full,
}

/// The error for an invalid table size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("invalid FDB size of {lines} lines: must be 1 to {MAX_LINES}")]
pub struct BadSize {
    /// The requested number of lines.
    pub lines: usize,
}

/// This limit keeps slot numbers within 32 bits.
const MAX_LINES: usize = 1 << 28;

/// The FDB of learned addresses. A process has one, which all workers and the control thread share.
pub struct Table {
    lines: SharedLines,
    seed: [u64; 2],
    locks: SharedLines,
    counts: Counts,
    moves: Moves,
    generation: AtomicU64,
}

impl Table {
    /// Creates an empty table over zeroed `lines` ([`lines_for`]), for port numbers below `ports`.
    /// The seed must be random, or attackers can choose addresses that share a bucket. It is stored
    /// in the lines' notes.
    ///
    /// # Errors
    ///
    /// [`BadSize`] for no lines at all or more than 2^28.
    pub fn new(lines: SharedLines, ports: usize, seed: [u64; 2]) -> Result<Self, BadSize> {
        let mut table = Self::with_counts(lines, SharedLines::heap(count_lines_for(ports)), seed)?;
        table.counts.port_count = ports;
        Ok(table)
    }

    /// As [`Table::new`], with zeroed shared lines for the counts ([`count_lines_for`]), so that
    /// another process can adopt the table.
    ///
    /// # Errors
    ///
    /// As [`Table::new`].
    pub fn with_counts(
        lines: SharedLines,
        counts: SharedLines,
        seed: [u64; 2],
    ) -> Result<Self, BadSize> {
        for (note, word) in lines.notes().0.iter().zip([seed[0], seed[1] | 1]) {
            note.store(word, Ordering::Relaxed);
        }
        Self::adopt(lines, counts)
    }

    /// Adopts the table that is already on these lines. Only one process at a time may change it,
    /// or read it while slots are recycled, since locks and grace periods are per process.
    ///
    /// # Errors
    ///
    /// As [`Table::new`].
    pub fn adopt(lines: SharedLines, counts: SharedLines) -> Result<Self, BadSize> {
        if lines.is_empty() || lines.len() > MAX_LINES {
            return Err(BadSize { lines: lines.len() });
        }
        let [first, second, ..] = lines.notes().0.each_ref().map(|n| n.load(Ordering::Relaxed));
        let locks = SharedLines::heap(locks::lines_for(lines.len()));
        let counts = Counts::from_lines(counts);
        let moves = Moves::new();
        let generation = AtomicU64::new(0);
        Ok(Self { lines, seed: [first, second], locks, counts, moves, generation })
    }

    /// The number of times that an entry has moved or was removed. Later lookups see those changes.
    #[inline(always)]
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Backs the table with huge pages: see [`SharedLines::collapse`].
    #[cfg(not(loom))]
    pub fn collapse(&self, huge_pages: usize) {
        self.lines.collapse(huge_pages);
    }

    /// The descriptors of the table and of its counts, for a hot restart; `None` for a table on the
    /// heap.
    #[cfg(not(loom))]
    pub fn files(&self) -> Option<[BorrowedFd<'_>; 2]> {
        Some([self.lines.fd()?, self.counts.lines.fd()?])
    }

    /// Prefetches the primary bucket of `key`.
    #[inline(always)]
    pub fn prefetch(&self, key: Key) {
        self.view().prefetch(key);
    }

    /// The port on which `key` was seen in the last `ageing` seconds. The caller must compare the
    /// entry's generation with the port's.
    #[inline(always)]
    pub fn lookup(&self, key: Key, now: Tick, ageing: u32) -> Option<Entry> {
        self.view().lookup(key, now, ageing)
    }

    /// Whether `key` was already seen on this port in this tick, so that there is nothing to learn.
    #[inline(always)]
    pub fn is_fresh(&self, key: Key, entry: Entry, now: Tick) -> bool {
        self.view().is_up_to_date(key, entry, now)
    }

    #[inline(always)]
    pub(crate) fn view(&self) -> View<'_> {
        View { lines: &self.lines, seed: self.seed }
    }

    /// Learns `key` on a port that may have at most `limit` entries.
    #[inline(always)]
    pub fn learn(&self, key: Key, entry: Entry, now: Tick, limit: u32) -> Learned {
        let seen_value = Value::new(entry, now);
        match self.view().find(key) {
            Some(slot) if slot.value() == seen_value => Learned::Known,
            found => self.learn_slow(found, key, seen_value, limit),
        }
    }

    /// Like [`Table::learn`], but only if `key` is on that port already.
    pub fn refresh(&self, key: Key, entry: Entry, now: Tick) {
        if let Some(slot) = self.view().find(key)
            && let value = slot.value()
            && value.entry() == Some(entry)
            && value.last_seen().age(now) > 0
        {
            slot.compare_swap(value, Value::new(entry, now));
        }
    }

    /// Every entry, in no order, including stale ones that are not yet removed.
    pub fn iter(&self) -> impl Iterator<Item = Row> {
        let lines = self.usage().used_buckets().map(|bucket| &self.lines[bucket]);
        lines.flat_map(bucket::slots).filter_map(Slot::to_row)
    }

    /// Makes scans read every bucket, for a table whose writer did not record which it used.
    pub fn mark_all_used(&self) {
        (0..self.lines.len()).for_each(|bucket| self.usage().mark(bucket));
    }

    fn usage(&self) -> UsageMap<'_> {
        UsageMap::of(&self.lines, self.lines.len())
    }

    /// Removes an entry, unless it has moved or been refreshed since it was read. The next sweep
    /// frees its slot.
    pub fn remove(&self, row: &Row) {
        if let Some(slot) = self.view().find(row.key) {
            self.mark_deleted(slot, Value::new(row.entry, row.seen));
        }
    }

    /// The number of entries of one port, including outdated ones.
    pub fn port_len(&self, port: PortId) -> u32 {
        let count = self.counts.for_port(port).map_or(0, |count| count.load(Ordering::Relaxed));
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// The number of entries, including outdated ones.
    pub fn len(&self) -> usize {
        self.len_on_ports_below(usize::MAX)
    }

    /// The number of entries on the ports with numbers below `ports`. It takes time in proportion
    /// to `ports`.
    pub fn len_on_ports_below(&self, ports: usize) -> usize {
        let counts = self.counts.iter().take(ports).map(|count| count.load(Ordering::Relaxed));
        usize::try_from(counts.sum::<u64>()).unwrap_or(usize::MAX)
    }

    /// Whether the table has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of slots, which bounds the number of entries.
    pub fn slots(&self) -> usize {
        self.lines.len() * bucket::WAYS
    }
}
