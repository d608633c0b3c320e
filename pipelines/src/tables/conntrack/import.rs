//! Copies conntrack entries into a new table: at startup, and for `heddle explain`.
//!
//! Entries refer to networks (or ports, in the ACL table) by number, and a restart may renumber
//! those. So a persistent table also stores the *owner* of each number: a hash of that network's or
//! port's name.

use dataplane::ids::SegmentId;
use dataplane::shm::SharedLines;
use dataplane::sync::{AtomicU64, Ordering};
use dataplane::time::Tick;

use super::hash::Kind;
use super::{BUCKET_LINES, Connection, Inserted, Slot, State, Table, WAYS, notes};

/// The number of cache lines that store a name hash for each network or port number.
pub(super) const NAME_HASH_LINES: usize = (1 << u16::BITS) / 8;
/// How many bucket cache lines one cache line of locks covers: it holds 512 locks, and each bucket
/// needs three.
const LINES_PER_LOCK_LINE: usize = BUCKET_LINES * 512 / 3;

/// An entry to import, and whether it [is superseded](Table::is_superseded).
type CopiedEntry = (Kind, Connection, State, bool);

/// The size in cache lines that [`Table::with_owners`] needs for this [capacity](Table::capacity).
pub const fn lines_with_trailer(capacity: usize) -> usize {
    let bucket_lines = capacity.div_ceil(WAYS) * BUCKET_LINES;
    bucket_lines + NAME_HASH_LINES + bucket_lines / (LINES_PER_LOCK_LINE - 1) + 2
}

impl Table {
    /// Like [`Table::new`], for a table that outlives the process: its [last cache
    /// lines](lines_with_trailer) hold the locks, and a name hash for each network or port number.
    pub fn with_owners(lines: SharedLines, seed: u64) -> Self {
        let lock_lines = lines.len().saturating_sub(NAME_HASH_LINES) / LINES_PER_LOCK_LINE + 1;
        lines.notes().0[notes::TRAILER_LINES]
            .store((NAME_HASH_LINES + lock_lines) as u64, Ordering::Relaxed);
        Self::new(lines, seed)
    }

    /// Records which network or port has `number`. `owner` is a hash of its name, and must not be
    /// zero.
    pub fn set_owner(&self, number: u16, owner: u64) {
        self.owner_word(number).inspect(|word| word.store(owner, Ordering::Relaxed));
    }

    /// The hash of the name of the network or port that had this number, or zero if none was
    /// recorded.
    pub fn owner(&self, number: u16) -> u64 {
        self.owner_word(number).map_or(0, |word| word.load(Ordering::Relaxed))
    }

    /// Imports a previous process's entries, mapping their network numbers through `renumber` and
    /// skipping those without one. Returns how many live entries did not fit. No other thread may
    /// add connections meanwhile.
    pub fn import(&self, from: &Self, renumber: &dyn Fn(u16) -> Option<u16>, now: Tick) -> usize {
        let entries = from.surviving_slots(now).filter_map(|(slot, state)| {
            let (connection, _) = from.read_if_same(slot, state)?;
            let kind = Kind::of_tag(state.tag());
            let segment = renumber(connection.segment.0)?;
            let copy = Connection { segment: SegmentId(segment), ..connection };
            Some((kind, copy, state, from.is_superseded(slot, &connection, now)))
        });
        self.add_all(entries, now)
    }

    /// Copies the entries of a table with the same capacity and [seed](Table::seed). Every entry
    /// keeps its slot, so unlike [`Table::import`] it loses none of a full table. One of the two
    /// must be empty, and no other thread may use either meanwhile.
    pub fn copy_slots(&self, from: &Self, now: Tick) {
        for (slot, state) in from.surviving_slots(now) {
            let (connection, _) = from.read(slot);
            let [forward, reverse] =
                self.key.hash_both_ways(Kind::of_tag(state.tag()), &connection);
            let reverse =
                if from.is_superseded(slot, &connection, now) { forward } else { reverse };
            let make_state = |filling: State| filling.copied_from(state.tag(), state);
            let _ = self.write_slot(slot, State(0), reverse, &connection, make_state, now);
            self.aborted_backends.record(&connection, state);
        }
        self.tracked_addresses.add_addresses(&from.tracked_addresses);
    }

    /// Whether an entry has ended, and a newer connection has replaced it in the reverse index. Its
    /// copy is indexed under the forward hash, where no reply finds it: it would otherwise reset
    /// the newer connection.
    fn is_superseded(&self, slot: Slot, connection: &Connection, now: Tick) -> bool {
        let state = self.state(slot);
        let [_, reverse] = self.key.hash_both_ways(Kind::of_tag(state.tag()), connection);
        !state.is_alive(now)
            && self.find_indexed(reverse, |at| (at == slot).then_some(())).is_none()
    }

    /// The secret of the table's hash.
    pub fn seed(&self) -> u64 {
        self.lines.notes().0[notes::SEED].load(Ordering::Relaxed)
    }

    /// Releases the locks that a killed process has held, in a table that tc programs may be
    /// adding connections to. No other thread may add any meanwhile.
    ///
    /// A lock does not record its holder. If a running program lost one, a second writer could fill
    /// the same slot, and the entry would mix two connections. So nothing is written unless a lock
    /// stays held, and then only after `stop_programs`, which must return once no program uses the
    /// table.
    pub fn release_abandoned_locks(&self, stop_programs: impl FnOnce()) {
        if self.locks().is_any_stuck() {
            stop_programs();
            self.clear_locks();
        }
    }

    /// Releases all locks. Neither another thread nor a tc program may add connections meanwhile:
    /// see [`Table::release_abandoned_locks`].
    pub fn clear_locks(&self) {
        self.locks()
            .0
            .iter()
            .flat_map(|line| &line.0)
            .for_each(|word| word.store(0, Ordering::Relaxed));
    }

    /// Copies the live connections that `keep` accepts to a new table. `lines` must be zeroed and
    /// of this table's size.
    pub fn copy(&self, lines: SharedLines, now: Tick, keep: impl Fn(&Connection) -> bool) -> Self {
        let table = Self::new(lines, self.seed());
        let kept = self.entries(now).filter(|(entry, state)| state.is_alive(now) && keep(entry));
        let entries = kept.map(|(entry, state)| (Kind::of_tag(state.tag()), entry, state, false));
        table.add_all(entries, now);
        table
    }

    fn owner_word(&self, number: u16) -> Option<&AtomicU64> {
        let line = self.lines.get(self.buckets * BUCKET_LINES + usize::from(number / 8))?;
        Some(&line.0[usize::from(number % 8)])
    }

    /// The live entries, and the expired or aborted ones whose late packets are still refused.
    pub(super) fn entries(&self, now: Tick) -> impl Iterator<Item = (Connection, State)> {
        self.surviving_slots(now).filter_map(|(slot, state)| self.read_if_same(slot, state))
    }

    fn surviving_slots(&self, now: Tick) -> impl Iterator<Item = (Slot, State)> {
        self.slots().filter(move |(_, state)| state.survives_copy(now))
    }

    fn add_all(&self, entries: impl Iterator<Item = CopiedEntry>, now: Tick) -> usize {
        let fails_to_insert = |(kind, connection, state, is_superseded): &CopiedEntry| {
            self.aborted_backends.record(connection, *state);
            if state.is_alive(now) && !connection.is_direct() {
                self.track_address(connection, now);
            }
            let [forward, reverse] = self.key.hash_both_ways(*kind, connection);
            let reverse = if *is_superseded { forward } else { reverse };
            let make_state = |filling: State| filling.copied_from(forward.tag(), *state);
            let inserted = self.find_free_slot(forward, now).map(|(slot, old)| {
                self.write_slot(slot, old, reverse, connection, make_state, now)
            });
            !matches!(inserted, Some(Inserted::New(_))) && state.is_alive(now)
        };
        entries.filter(fails_to_insert).count()
    }
}
