//! The connection tracking (conntrack) table for NAT, load balancing and ACLs. All workers share
//! it, since replies to a translated packet may arrive on any queue.
//!
//! A keyed hash of the client's tuple selects two buckets of eight slots. The backend's packets
//! find the same slot by the hash of their own tuple, through a reverse index. A bucket has these
//! cache lines:
//!
//! | lines | contents |
//! |---|---|
//! | 1 | a state word per slot, whose tag tells whether the slot is worth reading |
//! | 8 | a connection each, written once |
//! | 1 | a side word per slot: the position of its index word, and the source port |
//! | 2 | index words |
//!
//! | word | writer | readers |
//! |---|---|---|
//! | state, vacant or expired to *filling*, and that to alive | a worker that holds the locks of both buckets and both index lines | all workers |
//! | state, alive to alive | any worker, by compare-and-swap on the state that it saw | all workers |
//! | state, alive or expired to vacant | control or a worker, by the same | all workers |
//! | connection, side word, index word | the worker that has set the state to *filling* | all workers |
//! | a connection's last word, for another MAC address | any worker, by compare-and-swap on the word that it saw | all workers |
//!
//! Expiry needs no sweep: a state word holds its expiry time, and an expired slot is free. The
//! locks are only tried. A start copies the entries to a new table, a hot restart
//! [releases](Table::release_abandoned_locks) the locks of a killed process, and a slot that is
//! being filled counts as free. So a crash leaves neither a lock nor half an entry.
//!
//! For service flows, the tc programs read and write TCP entries like a worker. Their
//! declarations are generated from `layout.rs` and `kernel.rs`. A change to the hash function or
//! the order of stores has to be made in `dataplane/xdp/conntrack*.h` too.
//!
//! Ordering: a writer marks the slot as filling before the first word, and as alive after the last.
//! A reader loads the state before and after, and discards what it read if the version has changed.
//! Otherwise halves of two connections could be read as a third.

use std::net::SocketAddr;
#[cfg(not(loom))]
use std::os::fd::BorrowedFd;

use dataplane::ids::MacAddr;
use dataplane::shm::{Layout, Line, SharedLines};
use dataplane::sync::{AtomicU64, Ordering, fence};
use dataplane::time::Tick;

use crate::packet::address::Socket;
use crate::tables::locks::{self, Locks};
use crate::tables::usage::UsageMap;

mod affinity;
mod connection;
mod ended;
mod hash;
mod hint;
mod import;
mod index;
mod insert;
mod kernel;
mod layout;
#[cfg(all(test, loom))]
mod loom_tests;
mod meter;
pub(crate) mod probe;
pub(crate) mod return_path;
pub mod snat;
mod state;
#[cfg(all(test, not(loom)))]
mod tests;
pub(crate) mod tracked;
mod witness;

pub use connection::{Connection, Lookup, Target};
pub use ended::{Expired, LINGER};
use hash::{Hash, Key, Kind};
pub(crate) use hint::Candidate;
pub use hint::Hint;
pub use import::lines_with_trailer;
pub use insert::Inserted;
pub(crate) use insert::IsDispensable;
use layout::{
    ATTRIBUTE_MAC, ATTRIBUTES_WORD, BUCKET_LINES, FIRST_CONNECTION_LINE, INDEX_LINES, SIDE_LINE,
    SIDE_SOURCE_PORT, WAYS,
};
pub use meter::Meter;
use state::State;
pub use state::{Event, IdleTimeout, Phase};
pub use witness::{Reads, Witness};

/// The shared-memory layout of a conntrack table.
pub const LAYOUT: Layout = Layout { name: *b"heddlCON", version: 4 };

/// Indices of the table's parameters in the shared memory's header ([`SharedLines::notes`]). The
/// caller may use its last four words.
mod notes {
    pub(super) const SEED: usize = 0;
    /// The number of lines after the buckets.
    pub(super) const TRAILER_LINES: usize = 1;
}

/// A slot's position: the bucket index, and the index within the bucket.
type Slot = (usize, usize);

/// The number of lines for `capacity` connections, 108 bytes each. At capacity, one insertion in
/// two hundred finds both of its buckets full.
pub const fn lines_for(capacity: usize) -> usize {
    (capacity * 9).div_ceil(8 * WAYS) * BUCKET_LINES
}

impl From<Socket> for SocketAddr {
    fn from(Socket { address, port }: Socket) -> Self {
        Self::new(address.into(), port)
    }
}

/// The result of a conntrack lookup: a connection and its slot.
#[derive(Clone, Copy)]
pub struct Found<'t> {
    /// The connection.
    pub connection: Connection,
    hint: Hint,
    line: &'t Line,
    state_word: &'t AtomicU64,
    state: State,
}

impl Found<'_> {
    /// Updates the connection's phase and expiry for a packet. Most packets cause no store.
    #[inline(always)]
    pub fn update(&self, event: Event, now: Tick) {
        if !self.state.is_unchanged_by(event, &self.connection, now) {
            self.update_state(event, now);
        }
    }

    /// Takes a copy, so that the callers' entry can stay in registers.
    #[inline(never)]
    fn update_state(self, event: Event, now: Tick) {
        let mut state = self.state;
        loop {
            let new_state = state.after_event(event, &self.connection, now);
            // A replay of offloaded packets must not reopen a reset connection: RSTs are never
            // offloaded, so those packets preceded it.
            if state.phase().is_closed() && probe::is_probing() {
                return probe::record_closed();
            }
            if probe::is_inspecting() {
                return probe::record_phase(state, event);
            }
            if new_state == state {
                return;
            }
            let success = Ordering::Relaxed;
            let failure = Ordering::Relaxed;
            match self.state_word.compare_exchange(state.0, new_state.0, success, failure) {
                Err(current) if State(current).is_of_same_connection(state) => {
                    state = State(current)
                }
                _ => return,
            }
        }
    }

    /// Changes the entry's MAC address.
    #[inline(always)]
    pub fn set_mac(&self, mac: MacAddr) {
        if mac != self.connection.mac {
            self.store_mac(mac);
        }
    }

    #[cold]
    #[inline(never)]
    fn store_mac(&self, mac: MacAddr) {
        let mac_word = &self.line.0[ATTRIBUTES_WORD];
        let old = mac_word.load(Ordering::Relaxed);
        if ATTRIBUTE_MAC.read(old) == self.connection.mac.to_u64() && !probe::is_inspecting() {
            let new = old & !ATTRIBUTE_MAC.mask() | ATTRIBUTE_MAC.place(mac.to_u64());
            let _ = mac_word.compare_exchange(old, new, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// The connection's phase.
    #[inline(always)]
    pub fn phase(&self) -> Phase {
        self.state.phase()
    }

    /// The seconds since the timeout of the connection's phase last began.
    pub(crate) const fn age(&self, now: Tick) -> u32 {
        self.state.age(&self.connection, now)
    }

    /// Whether both ends have used the connection and may go on. A datagram flow counts after its
    /// second exchange, until it has been silent for 30 s.
    pub fn is_in_use(&self, now: Tick) -> bool {
        self.state.evictable().is_none()
            && (self.connection.protocol == dataplane::wire::protocol::TCP
                || self.age(now) < state::SINGLE_EXCHANGE_TIMEOUT_SECONDS)
    }

    /// Frees the slot. Returns false if the entry's state has changed since the lookup.
    pub fn end(&self) -> bool {
        let old = self.state.0;
        let new = self.state.to_vacant().0;
        let relaxed = Ordering::Relaxed;
        !probe::is_probing() && self.state_word.compare_exchange(old, new, relaxed, relaxed).is_ok()
    }
}

/// A conntrack table, shared by all workers and the control thread.
pub struct Table {
    lines: SharedLines,
    buckets: usize,
    key: Key,
    /// Process-local locks; `None` if the locks are stored in the shared `lines`.
    private_locks: Option<SharedLines>,
    aborted_backends: ended::AbortedBackends,
    tracked_addresses: tracked::TrackedAddresses,
    meters: std::sync::OnceLock<SharedLines>,
    /// See [`Table::next_hop_generation`].
    next_hop_generation: AtomicU64,
}

impl Table {
    /// An empty table over zeroed `lines` ([`lines_for`]). The seed must be random, or remote hosts
    /// can choose ports that share a bucket.
    pub fn new(lines: SharedLines, seed: u64) -> Self {
        lines.notes().0[notes::SEED].store(seed, Ordering::Relaxed);
        let table = Self::adopt(lines);
        table.tracked_addresses.mark_ports_complete();
        table
    }

    /// Adopts an existing table in shared memory. Only one process at a time may add connections,
    /// since the locks may be process-local.
    pub fn adopt(lines: SharedLines) -> Self {
        let header_word = |index: usize| lines.notes().0[index].load(Ordering::Relaxed);
        let trailer_lines =
            usize::try_from(header_word(notes::TRAILER_LINES)).unwrap_or(usize::MAX);
        let buckets = lines.len().saturating_sub(trailer_lines) / BUCKET_LINES;
        let lock_lines = locks::lines_for(buckets * (1 + INDEX_LINES));
        let has_locks = trailer_lines >= import::NAME_HASH_LINES + lock_lines;
        let private_locks = (!has_locks).then(|| SharedLines::heap(lock_lines));
        let key = Key::new(header_word(notes::SEED));
        let (aborted_backends, tracked_addresses) = Default::default();
        Self {
            lines,
            buckets,
            key,
            private_locks,
            aborted_backends,
            tracked_addresses,
            meters: Default::default(),
            next_hop_generation: AtomicU64::new(0),
        }
    }

    /// Backs the table and its meters with huge pages: see [`SharedLines::collapse`].
    #[cfg(not(loom))]
    pub fn collapse(&self, huge_pages: usize) {
        self.lines.collapse(huge_pages);
        self.meters.get().inspect(|meters| meters.collapse(huge_pages));
    }

    /// The descriptor that another process maps; `None` for a table on the heap.
    #[cfg(not(loom))]
    pub fn file(&self) -> Option<BorrowedFd<'_>> {
        self.lines.fd()
    }

    /// The table's shared memory.
    pub const fn memory(&self) -> &SharedLines {
        &self.lines
    }

    /// The connection that a packet belongs to.
    #[inline(always)]
    pub fn find(&self, lookup: &Lookup, now: Tick) -> Option<Found<'_>> {
        let hash = self.key.hash(Kind::Dnat, lookup);
        match lookup.direction {
            Target::ToService(_) => self.search(hash, now, |connection| lookup.matches(connection)),
            Target::FromBackend(_) => {
                self.search_index(hash, now, |connection| lookup.matches(connection))
            }
        }
    }

    /// All live connections with their phases, in no order.
    #[inline(never)]
    pub fn iter(&self, now: Tick) -> impl Iterator<Item = (Connection, Phase)> {
        let entries = self.slots().filter_map(move |(slot, state)| {
            let entry = self.live_entry(slot, state, now, |connection| {
                connection.protocol != affinity::AFFINITY_PROTOCOL
            })?;
            Some((entry.connection, entry.state.phase()))
        });
        // Boxed, so that the scan is compiled in this crate. The control plane's crates are
        // optimised for size.
        Box::new(entries) as Box<dyn Iterator<Item = _> + Send + Sync>
    }

    /// The number of live entries, and of those among them that can be evicted.
    pub fn occupancy(&self, now: Tick) -> [usize; 2] {
        let states = self.slots().map(|(_, state)| state).filter(|state| state.is_alive(now));
        states.fold([0, 0], |[live, evictable], state| {
            [live + 1, evictable + usize::from(state.evictable().is_some())]
        })
    }

    /// Ends the connections that `keep` rejects. Later packets start new ones.
    pub fn retain(&self, now: Tick, keep: impl Fn(&Connection) -> bool) {
        self.end_rejected(now, &keep);
    }

    /// Not generic, for the same reason as in [`Table::iter`].
    fn end_rejected(&self, now: Tick, keep: &dyn Fn(&Connection) -> bool) {
        let is_rejected = |connection: &Connection| {
            connection.protocol != affinity::AFFINITY_PROTOCOL && !keep(connection)
        };
        for (slot, mut state) in self.slots() {
            // Retry if a packet changes the state concurrently.
            while self.live_entry(slot, state, now, is_rejected).is_some_and(|entry| !entry.end()) {
                state = self.state(slot);
            }
        }
    }

    /// The table's size in cache lines.
    pub fn lines(&self) -> usize {
        self.lines.len()
    }

    /// The number of slots.
    pub fn capacity(&self) -> usize {
        self.buckets * WAYS
    }

    /// The locks of the buckets, and after them those of the index lines.
    #[inline(always)]
    fn locks(&self) -> Locks<'_> {
        Locks(
            self.private_locks.as_deref().unwrap_or_else(|| &self.lines[self.first_lock_line()..]),
        )
    }

    #[inline(always)]
    const fn first_lock_line(&self) -> usize {
        self.buckets * BUCKET_LINES + import::NAME_HASH_LINES
    }

    #[inline(always)]
    fn buckets_of(&self, hash: Hash) -> [usize; 2] {
        hash.bucket_pair(self.buckets)
    }

    /// Looks for a connection by the hash of its client's tuple.
    #[inline(always)]
    fn search(
        &self,
        hash: Hash,
        now: Tick,
        matches: impl Fn(&Connection) -> bool,
    ) -> Option<Found<'_>> {
        self.find_tagged(
            hash,
            #[inline(always)]
            |slot| self.live_entry(slot, self.state(slot), now, &matches),
        )
    }

    /// Calls `visit` for each slot in the hash's buckets that has its tag, and returns the first
    /// result.
    #[inline(always)]
    fn find_tagged<R>(&self, hash: Hash, visit: impl Fn(Slot) -> Option<R>) -> Option<R> {
        let tag = hash.tag();
        for bucket in self.buckets_of(hash) {
            let mut way_mask = self.match_mask(bucket, |state| state.tag() == tag);
            while way_mask != 0 {
                if let Some(result) = visit((bucket, way_mask.trailing_zeros() as usize)) {
                    return Some(result);
                }
                way_mask &= way_mask - 1;
            }
        }
        None
    }

    /// A bit mask of the bucket's slots whose state satisfies `matches`.
    #[inline(always)]
    fn match_mask(&self, bucket: usize, matches: impl Fn(State) -> bool) -> u32 {
        let Some(states) = self.lines.get(bucket * BUCKET_LINES) else { return 0 };
        let is_match = |way: usize| matches(State(states.0[way].load(Ordering::Relaxed)));
        (0..WAYS).fold(0, |bits, way| bits | u32::from(is_match(way)) << way)
    }

    /// All slots with their states, except those in buckets that were never used.
    fn slots(&self) -> impl Iterator<Item = (Slot, State)> {
        self.usage().used_buckets().flat_map(|bucket| self.slots_of(bucket))
    }

    #[inline(always)]
    fn usage(&self) -> UsageMap<'_> {
        UsageMap::of(&self.lines, self.buckets)
    }

    #[inline(always)]
    fn slots_of(&self, bucket: usize) -> impl Iterator<Item = (Slot, State)> {
        let states = self.lines.get(bucket * BUCKET_LINES);
        let states = states.into_iter().flat_map(|line| &line.0[..WAYS]).enumerate();
        states.map(move |(way, state)| ((bucket, way), State(state.load(Ordering::Acquire))))
    }

    /// Reads the connection in a slot, if `state` is unexpired, the slot was not reused meanwhile,
    /// and `matches` accepts it.
    #[inline(always)]
    fn live_entry(
        &self,
        slot: Slot,
        state: State,
        now: Tick,
        matches: impl Fn(&Connection) -> bool,
    ) -> Option<Found<'_>> {
        if !state.is_alive(now) {
            return None;
        }
        let (connection, current) = self.read(slot);
        (current.is_of_same_connection(state) && matches(&connection)).then_some(Found {
            connection,
            hint: Hint::of(slot),
            line: self.entry_line(slot),
            state_word: self.state_word(slot),
            state: current,
        })
    }

    /// The connection in a slot and its current state, unless the slot has been reused since it had
    /// `state`.
    fn read_if_same(&self, slot: Slot, state: State) -> Option<(Connection, State)> {
        let read @ (_, current) = self.read(slot);
        (current == state || current.is_of_same_connection(state)).then_some(read)
    }

    /// Reads a slot's connection, and then its state, with which the caller detects a concurrent
    /// write.
    #[inline(always)]
    fn read(&self, slot: Slot) -> (Connection, State) {
        let remapped_port =
            || SIDE_SOURCE_PORT.read_u16(self.metadata_word(slot).load(Ordering::Relaxed));
        let connection = Connection::read(self.entry_line(slot), |client_port, flags| {
            if flags == 0 { client_port } else { remapped_port() }
        });
        fence(Ordering::Acquire);
        (connection, State(self.state_word(slot).load(Ordering::Relaxed)))
    }

    #[inline(always)]
    fn state(&self, slot: Slot) -> State {
        State(self.state_word(slot).load(Ordering::Acquire))
    }

    /// Compares and swaps a state word. Returns false if it has changed.
    fn compare_swap(&self, slot: Slot, old: State, new: State) -> bool {
        let relaxed = Ordering::Relaxed;
        self.state_word(slot).compare_exchange(old.0, new.0, relaxed, relaxed).is_ok()
    }

    #[inline(always)]
    fn state_word(&self, (bucket, way): Slot) -> &AtomicU64 {
        &self.lines[bucket * BUCKET_LINES].0[way]
    }

    #[inline(always)]
    fn entry_line(&self, (bucket, way): Slot) -> &Line {
        &self.lines[bucket * BUCKET_LINES + FIRST_CONNECTION_LINE + way]
    }

    #[inline(always)]
    fn metadata_word(&self, (bucket, way): Slot) -> &AtomicU64 {
        &self.lines[bucket * BUCKET_LINES + SIDE_LINE].0[way]
    }
}
