//! MAC move damping: counts recent moves of learned addresses, and holds those that flap.
//!
//! An address that moves [`MOVES`] times within [`WINDOW`] seconds is a duplicate, or there is a
//! loop (RFC 7432, 15.1). It then returns to the port that it had before the first move, and is
//! held there for [`HOLD`] seconds.
//!
//! Deviations: the RFC's window of 180 s would also count repeated failovers of a virtual MAC
//! address. And it leaves ending the hold to an operator; here the hold expires, and ends early
//! once the address is no longer seen on its port.
//!
//! The records are not in shared memory, since they cover only the last minutes. Their number is
//! fixed, in sets of four. A new record replaces an expired one, or else the one with the fewest
//! moves, but never one that holds an address. A move that finds no record is not counted.
//!
//! | word | writer | readers |
//! |---|---|---|
//! | state, of one key | any worker, by compare-and-swap on the state seen | all workers |
//! | state, to *claimed* | a worker that gives the record to another key, the same way | all workers |
//! | key; state, *claimed* to one | the worker that claimed it | all workers |
//!
//! Required ordering: a worker that claims a record stores the key before the state, and a reader
//! loads the state before the key. Otherwise a key could see its successor's state, and be held for
//! that key's moves. The opposite, a new key with the old state, is harmless: that state held no
//! address, and replacing it fails.

use dataplane::ids::PortId;
use dataplane::sync::{AtomicU64, Ordering};
use dataplane::time::Tick;

use super::{Entry, Key, PortGeneration};

/// The number of moves within the window that triggers a hold; the last of them is refused. Smaller
/// under loom, to reach it in few steps.
pub const MOVES: u32 = if cfg!(loom) { 2 } else { 5 };
/// The length of the window in which moves are counted, in seconds.
pub const WINDOW: u32 = 2;
/// The hold time of a flapping address, in seconds.
pub const HOLD: u32 = 30;

/// The number of records per hash bucket.
const WAYS: usize = if cfg!(loom) { 1 } else { 4 };
/// The number of hash buckets, sized to exceed the 2,048 addresses that two ports of an attacker
/// can learn by default.
const BUCKETS: usize = if cfg!(loom) { 1 } else { 4096 };

/// The hash table of recent MAC moves: 256 KiB.
pub(super) struct Moves(Box<[[Record; WAYS]]>);

struct Record {
    key: AtomicU64,
    state: AtomicU64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MoveDecision {
    /// The move is allowed. The caller counts it after updating the FDB entry.
    Allowed,
    /// This move starts a hold at the address's original port.
    StartsHold { original: Entry, until: Tick },
    /// The address is already held.
    Held { until: Tick },
}

impl Moves {
    pub(super) fn new() -> Self {
        let empty_record = || Record { key: AtomicU64::new(0), state: AtomicU64::new(0) };
        Self((0..BUCKETS).map(|_| std::array::from_fn(|_| empty_record())).collect())
    }

    pub(super) fn check_move(&self, key: Key, hash: u64, now: Tick) -> MoveDecision {
        for _ in 0..MAX_RETRIES {
            let active_record = self.find(key, hash).filter(|(_, state)| state.is_unexpired(now));
            let Some((record, state)) = active_record else { return MoveDecision::Allowed };
            if state.is_held() {
                return MoveDecision::Held { until: state.hold_end(now) };
            }
            if state.move_count() + 1 < MOVES {
                return MoveDecision::Allowed;
            }
            let held_state = State::new(state.original_port(), State::HELD_COUNT, now);
            if record.compare_swap(state, held_state) {
                return MoveDecision::StartsHold {
                    original: state.original_port(),
                    until: held_state.hold_end(now),
                };
            }
            // The compare-and-swap failed because another worker updated or reassigned the record,
            // so retry.
        }
        MoveDecision::Allowed
    }

    /// Forgets an address's moves, and ends its hold.
    pub(super) fn forget(&self, key: Key, hash: u64) {
        if let Some((record, state)) = self.find(key, hash) {
            record.compare_swap(state, State::VACANT);
        }
    }

    /// Counts a completed move away from `from`. If the address was frozen at its original port
    /// meanwhile, returns that port.
    #[must_use]
    pub(super) fn record_move(&self, key: Key, hash: u64, from: Entry, now: Tick) -> Option<Entry> {
        for _ in 0..MAX_RETRIES {
            let Some((record, state)) = self.find(key, hash) else {
                self.claim_record(key, hash, from, now);
                return None;
            };
            let new_state = match (state.is_unexpired(now), state.is_held()) {
                (true, true) => return Some(state.original_port()),
                (true, false) => state.incremented(),
                (false, _) => State::new(from, 1, now),
            };
            if record.compare_swap(state, new_state) {
                return None;
            }
        }
        None
    }

    /// Allocates a move-tracking record for a MAC address's first move, if one is available.
    fn claim_record(&self, key: Key, hash: u64, from: Entry, now: Tick) {
        let states = self.bucket_of(hash).iter().map(|record| (record, record.state()));
        let eviction_rank = |&(_, state): &(&Record, State)| match state {
            State::VACANT => 0,
            State::CLAIMED => State::HELD_COUNT,
            state if !state.is_unexpired(now) => 0,
            state => state.move_count(),
        };
        let Some((record, state)) = states.min_by_key(eviction_rank) else { return };
        if eviction_rank(&(record, state)) < State::HELD_COUNT
            && record.compare_swap(state, State::CLAIMED)
        {
            record.key.store(key.0, Ordering::Release);
            record.state.store(State::new(from, 1, now).0, Ordering::Release);
        }
    }

    fn find(&self, key: Key, hash: u64) -> Option<(&Record, State)> {
        self.bucket_of(hash).iter().find_map(|record| {
            let state = record.state();
            (state.has_key() && record.key.load(Ordering::Acquire) == key.0)
                .then_some((record, state))
        })
    }

    /// The bucket of move records for a hash. It uses other hash bits than those that select the
    /// buckets of a small FDB.
    fn bucket_of(&self, hash: u64) -> &[Record; WAYS] {
        let hash_bits = usize::try_from(hash >> 16 & 0xffff_ffff).unwrap_or(0);
        &self.0[hash_bits % self.0.len()]
    }
}

impl Record {
    /// Loads the state with acquire ordering, since the key is loaded after it.
    fn state(&self) -> State {
        State(self.state.load(Ordering::Acquire))
    }

    fn compare_swap(&self, old_state: State, next: State) -> bool {
        let success = Ordering::AcqRel;
        let failure = Ordering::Relaxed;
        self.state.compare_exchange(old_state.0, next.0, success, failure).is_ok()
    }
}

/// A bound on the workers that compete for one key, and so on compare-and-swap retries.
pub(super) const MAX_RETRIES: usize = 8;

/// A state word: the address's original port (16 bits) and its generation (16), the number of moves
/// (4), and the start of the window or of the hold (28).
#[derive(Clone, Copy, PartialEq, Eq)]
struct State(u64);

impl State {
    /// The state of an unused record. A real state is never zero or one, because its port
    /// generation is nonzero.
    const VACANT: Self = Self(0);
    /// The record is being reassigned to another key.
    const CLAIMED: Self = Self(1);
    /// The move count that marks a held address.
    const HELD_COUNT: u32 = 0xf;
    const TICK_MASK: u32 = 0x0fff_ffff;

    fn new(original: Entry, count: u32, since: Tick) -> Self {
        let generation = u64::from(original.generation.number());
        let count = u64::from(count) << 28;
        let since = u64::from(since.0 & Self::TICK_MASK);
        Self(u64::from(original.port.0) << 48 | generation << 32 | count | since)
    }

    fn has_key(self) -> bool {
        self != Self::VACANT && self != Self::CLAIMED
    }

    #[expect(clippy::cast_possible_truncation, reason = "a field has 16 bits")]
    fn original_port(self) -> Entry {
        let generation = PortGeneration::new((self.0 >> 32) as u16);
        let generation = generation.unwrap_or(PortGeneration::FIRST);
        Entry { port: PortId((self.0 >> 48) as u16), generation }
    }

    #[expect(clippy::cast_possible_truncation, reason = "a field has 4 bits")]
    fn move_count(self) -> u32 {
        (self.0 >> 28) as u32 & 0xf
    }

    /// Adds one move. The count saturates below [`State::HELD_COUNT`].
    fn incremented(self) -> Self {
        Self::new(
            self.original_port(),
            (self.move_count() + 1).min(Self::HELD_COUNT - 1),
            Tick(self.start_tick()),
        )
    }

    fn is_held(self) -> bool {
        self.move_count() == Self::HELD_COUNT
    }

    /// The start of the window or the hold, as the low 28 bits of a tick.
    #[expect(clippy::cast_possible_truncation, reason = "a field has 28 bits")]
    fn start_tick(self) -> u32 {
        self.0 as u32 & Self::TICK_MASK
    }

    /// The seconds since the window or the hold began, modulo 2^28. A slightly negative age, from
    /// clock skew between workers, counts as zero.
    fn age(self, now: Tick) -> u32 {
        let age = now.0.wrapping_sub(self.start_tick()) & Self::TICK_MASK;
        if age > Self::TICK_MASK - HOLD { 0 } else { age }
    }

    fn hold_end(self, now: Tick) -> Tick {
        now.after(HOLD.saturating_sub(self.age(now)))
    }

    /// Whether the window or the hold is still running.
    fn is_unexpired(self, now: Tick) -> bool {
        self.age(now) < if self.is_held() { HOLD } else { WINDOW }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::super::tests::key;
    use super::*;

    fn entry_on(port: u16) -> Entry {
        Entry { port: PortId(port), generation: PortGeneration::new(257).unwrap() }
    }

    /// Moves an address away from the port `from`, if that is allowed.
    fn try_move(moves: &Moves, host: u32, hash: u64, from: u16, now: u32) -> MoveDecision {
        let decision = moves.check_move(key(host), hash, Tick(now));
        if decision == MoveDecision::Allowed {
            assert_eq!(moves.record_move(key(host), hash, entry_on(from), Tick(now)), None);
        }
        decision
    }

    #[test]
    fn fifth_mac_move_within_the_window_freezes_the_address() {
        for start in [0, 1000, State::TICK_MASK - 3] {
            let moves = Moves::new();
            for n in 0..4 {
                assert_eq!(
                    try_move(&moves, 1, 9, n, start + 3 + u32::from(n / 2)),
                    MoveDecision::Allowed
                );
            }
            let until = Tick(start + 4 + HOLD);
            let hold = MoveDecision::StartsHold { original: entry_on(0), until };
            assert_eq!(try_move(&moves, 1, 9, 4, start + 4), hold);
            assert_eq!(
                try_move(&moves, 2, 9, 4, start + 4),
                MoveDecision::Allowed,
                "another address"
            );
            let last_held_tick = start + 4 + HOLD - 1;
            assert_eq!(try_move(&moves, 1, 9, 0, last_held_tick), MoveDecision::Held { until });
            for n in 0..4 {
                assert_eq!(
                    try_move(&moves, 1, 9, 6, last_held_tick + 1 + n / 2),
                    MoveDecision::Allowed,
                    "the count restarts"
                );
            }
            std::assert_matches!(try_move(&moves, 1, 9, 1, last_held_tick + 2), MoveDecision::StartsHold { original, .. } if original == entry_on(6));
        }
    }

    #[test]
    fn mac_moves_in_different_windows_do_not_trigger_damping() {
        let moves = Moves::new();
        for n in 0..67 {
            assert_eq!(try_move(&moves, 1, 9, 0, n * WINDOW / 4), MoveDecision::Allowed);
        }
    }

    #[test]
    fn expired_damping_does_not_resume_years_later() {
        for years in [1, 4, 5, 8] {
            let moves = Moves::new();
            (0..5).for_each(|n| _ = try_move(&moves, 1, 9, n, 100));
            let decision = try_move(&moves, 1, 9, 0, 99);
            assert!(
                matches!(decision, MoveDecision::Held { .. }),
                "by a worker whose clock is behind"
            );
            let later = 100 + years * 365 * 86_400;
            assert_eq!(
                try_move(&moves, 1, 9, 0, later),
                MoveDecision::Allowed,
                "after {years} years"
            );
        }
    }

    #[test]
    fn move_record_of_a_damped_mac_is_never_evicted() {
        let moves = Moves::new();
        // Equal hashes put all of them into one set.
        for host in 0..4 {
            (0..5).for_each(|n| _ = try_move(&moves, host, 9, n, 100));
        }
        for host in 4..257 {
            for n in 0..67 {
                assert_eq!(try_move(&moves, host, 9, n, 101), MoveDecision::Allowed, "no room");
            }
        }
        for host in 0..4 {
            std::assert_matches!(try_move(&moves, host, 9, 1, 102), MoveDecision::Held { .. });
        }
        // Once the holds expire, the records are reused.
        (0..4).for_each(|n| _ = try_move(&moves, 67, 9, n, 100 + HOLD));
        std::assert_matches!(
            try_move(&moves, 67, 9, 4, 100 + HOLD),
            MoveDecision::StartsHold { .. }
        );
    }
}
