//! MAC move damping: counts recent moves of learned addresses, and holds those that flap.
//!
//! An address that moves [`MOVES`] times within [`WINDOW`] seconds is in two places, or there is a
//! loop (RFC 7432, 15.1, and its defaults). Then it goes back to where it was before the first of
//! them, and stays for [`HOLD`] seconds. Deviation: the RFC leaves the end of it to an operator.
//! Here it ends by itself; as long as the cause persists, it begins again.
//!
//! Records lie outside the shared lines, since they tell of the last minutes only. There is a fixed
//! number of them, in sets of four. A new one takes the place of one that is over, else of the one
//! with the fewest moves; none that holds an address gives way. A move without room for a record is
//! not counted.
//!
//! | word | writer | readers |
//! |---|---|---|
//! | state, of one key | any worker, by compare-and-swap on the state seen | all workers |
//! | state, to *claimed* | a worker that gives the record to another key, the same way | all workers |
//! | key; state, *claimed* to one | the worker that claimed it | all workers |
//!
//! Lines that must not swap: who claims a record stores the key before the state, and who reads
//! loads the state before the key. Otherwise a key finds the state of the next one: it may be held
//! for the other's moves. The opposite, the next key with the state of the one before, does no
//! harm: that held nothing, and replacing it fails.

use dataplane::ids::PortId;
use dataplane::sync::{AtomicU64, Ordering};
use dataplane::time::Tick;

use super::{Entry, Key, PortGeneration};

/// Moves within the window after which an address is held: the last of them is not made. Fewer
/// under loom, to get there within few steps.
pub const MOVES: u32 = if cfg!(loom) { 2 } else { 5 };
/// Seconds in which moves are counted together.
pub const WINDOW: u32 = 180;
/// Seconds that an address is held.
pub const HOLD: u32 = 30;

/// Records in a set.
const WAYS: usize = if cfg!(loom) { 1 } else { 4 };
/// Two ports of an attacker have 2,048 addresses by default, so a few more can't be held than are
/// here.
const SETS: usize = if cfg!(loom) { 1 } else { 4096 };

/// The records: 256 KiB.
pub(super) struct Moves(Box<[[Record; WAYS]]>);

struct Record {
    key: AtomicU64,
    state: AtomicU64,
}

/// Whether an address may move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MoveDecision {
    /// It may; the move is to be counted when it is made.
    Free,
    /// It is held from now on, and belongs there.
    Caught { home: Entry, until: Tick },
    /// It is held.
    Held { until: Tick },
}

impl Moves {
    pub(super) fn new() -> Self {
        let record = || Record { key: AtomicU64::new(0), state: AtomicU64::new(0) };
        Self((0..SETS).map(|_| std::array::from_fn(|_| record())).collect())
    }

    /// Whether `key`, whose hash this is, may move now.
    pub(super) fn judge(&self, key: Key, hash: u64, now: Tick) -> MoveDecision {
        for _ in 0..WORKERS {
            let current = self.find(key, hash).filter(|(_, state)| state.is_current(now));
            let Some((record, state)) = current else { return MoveDecision::Free };
            if state.is_held() {
                return MoveDecision::Held { until: state.until(now) };
            }
            if state.count() + 1 < MOVES {
                return MoveDecision::Free;
            }
            let held = State::new(state.home(), State::HELD, now);
            if record.replace(state, held) {
                return MoveDecision::Caught { home: state.home(), until: held.until(now) };
            }
            // Another worker was faster, or gave the record to another key.
        }
        MoveDecision::Free
    }

    /// Counts a move that was made, from the place `from`. If another worker holds the address since,
    /// answers where it belongs.
    #[must_use]
    pub(super) fn count(&self, key: Key, hash: u64, from: Entry, now: Tick) -> Option<Entry> {
        for _ in 0..WORKERS {
            let Some((record, state)) = self.find(key, hash) else {
                self.begin(key, hash, from, now);
                return None;
            };
            let next = match (state.is_current(now), state.is_held()) {
                (true, true) => return Some(state.home()),
                (true, false) => state.counted(),
                (false, _) => State::new(from, 1, now),
            };
            if record.replace(state, next) {
                return None;
            }
        }
        None
    }

    /// Takes a record for the first move of a key, if there is one to be had.
    fn begin(&self, key: Key, hash: u64, from: Entry, now: Tick) {
        let states = self.set(hash).iter().map(|record| (record, record.state()));
        let rank = |&(_, state): &(&Record, State)| match state {
            State::VACANT => 0,
            State::CLAIMED => State::HELD,
            state if !state.is_current(now) => 0,
            state => state.count(),
        };
        let Some((record, state)) = states.min_by_key(rank) else { return };
        if rank(&(record, state)) < State::HELD && record.replace(state, State::CLAIMED) {
            record.key.store(key.0, Ordering::Release);
            record.state.store(State::new(from, 1, now).0, Ordering::Release);
        }
    }

    fn find(&self, key: Key, hash: u64) -> Option<(&Record, State)> {
        self.set(hash).iter().find_map(|record| {
            let state = record.state();
            (state.is_taken() && record.key.load(Ordering::Acquire) == key.0)
                .then_some((record, state))
        })
    }

    /// By other bits of the hash than those that choose buckets of small tables.
    fn set(&self, hash: u64) -> &[Record; WAYS] {
        let bits = usize::try_from(hash >> 16 & 0xffff_ffff).unwrap_or(0);
        &self.0[bits % self.0.len()]
    }
}

impl Record {
    /// Acquires: the key is loaded after it.
    fn state(&self) -> State {
        State(self.state.load(Ordering::Acquire))
    }

    fn replace(&self, known: State, next: State) -> bool {
        let (success, failure) = (Ordering::AcqRel, Ordering::Relaxed);
        self.state.compare_exchange(known.0, next.0, success, failure).is_ok()
    }
}

/// More than these don't count or hold the same key at once.
pub(super) const WORKERS: usize = 8;

/// A state word: the port where the address was before it moved (16 bits) and its generation (16),
/// the number of moves (4), and since when they are counted, or the address held (28).
#[derive(Clone, Copy, PartialEq, Eq)]
struct State(u64);

impl State {
    /// The record was never used. No other state is zero or one, since generations are not zero.
    const VACANT: Self = Self(0);
    /// The record is about to be another key's.
    const CLAIMED: Self = Self(1);
    /// In place of the number of moves: the address is held.
    const HELD: u32 = 0xf;
    const TICK: u32 = 0x0fff_ffff;

    fn new(home: Entry, count: u32, since: Tick) -> Self {
        let generation = u64::from(home.generation.number());
        let (count, since) = (u64::from(count) << 28, u64::from(since.0 & Self::TICK));
        Self(u64::from(home.port.0) << 48 | generation << 32 | count | since)
    }

    fn is_taken(self) -> bool {
        self != Self::VACANT && self != Self::CLAIMED
    }

    #[expect(clippy::cast_possible_truncation, reason = "a field has 16 bits")]
    fn home(self) -> Entry {
        let generation = PortGeneration::new((self.0 >> 32) as u16);
        let generation = generation.unwrap_or(PortGeneration::FIRST);
        Entry { port: PortId((self.0 >> 48) as u16), generation }
    }

    #[expect(clippy::cast_possible_truncation, reason = "a field has 4 bits")]
    fn count(self) -> u32 {
        (self.0 >> 28) as u32 & 0xf
    }

    /// One more. Whoever might get to [`State::HELD`] so is held before.
    fn counted(self) -> Self {
        Self::new(self.home(), (self.count() + 1).min(Self::HELD - 1), Tick(self.since()))
    }

    fn is_held(self) -> bool {
        self.count() == Self::HELD
    }

    /// Since when, as a tick whose upper bits are lost.
    #[expect(clippy::cast_possible_truncation, reason = "a field has 28 bits")]
    fn since(self) -> u32 {
        self.0 as u32 & Self::TICK
    }

    /// Seconds since then, modulo eight and a half years. What seems to be that old is of now: the
    /// clock of the worker that wrote it is ahead.
    fn age(self, now: Tick) -> u32 {
        let age = now.0.wrapping_sub(self.since()) & Self::TICK;
        if age > Self::TICK - WINDOW { 0 } else { age }
    }

    /// When a held address is free again.
    fn until(self, now: Tick) -> Tick {
        now.after(HOLD.saturating_sub(self.age(now)))
    }

    /// Whether it still says something.
    fn is_current(self, now: Tick) -> bool {
        self.age(now) < if self.is_held() { HOLD } else { WINDOW }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use dataplane::ids::{MacAddr, SegmentId};

    use super::*;

    fn key(station: u32) -> Key {
        let [a, b, c, d] = station.to_be_bytes();
        Key::new(SegmentId(7), MacAddr([2, 0, a, b, c, d])).unwrap()
    }

    fn at(port: u16) -> Entry {
        Entry { port: PortId(port), generation: PortGeneration::new(257).unwrap() }
    }

    /// Moves `key` from `from`, if it may.
    fn step(moves: &Moves, station: u32, hash: u64, from: u16, now: u32) -> MoveDecision {
        let ruling = moves.judge(key(station), hash, Tick(now));
        if ruling == MoveDecision::Free {
            assert_eq!(moves.count(key(station), hash, at(from), Tick(now)), None);
        }
        ruling
    }

    #[test]
    fn the_fifth_move_in_three_minutes_is_one_too_many() {
        for start in [0, 1000, State::TICK - 3] {
            let moves = Moves::new();
            for n in 0..4 {
                assert_eq!(step(&moves, 1, 9, n, start + u32::from(n)), MoveDecision::Free);
            }
            let until = Tick(start + 4 + HOLD);
            let caught = MoveDecision::Caught { home: at(0), until };
            assert_eq!(step(&moves, 1, 9, 4, start + 4), caught);
            assert_eq!(step(&moves, 2, 9, 4, start + 4), MoveDecision::Free, "another address");
            let last = start + 4 + HOLD - 1;
            assert_eq!(step(&moves, 1, 9, 0, last), MoveDecision::Held { until });
            for n in 0..4 {
                assert_eq!(step(&moves, 1, 9, 6, last + 1 + n), MoveDecision::Free, "counted anew");
            }
            assert!(
                matches!(step(&moves, 1, 9, 1, last + 5), MoveDecision::Caught { home, .. } if home == at(6))
            );
        }
    }

    #[test]
    fn moves_that_are_far_apart_are_not_counted_together() {
        let moves = Moves::new();
        for n in 0..67 {
            assert_eq!(step(&moves, 1, 9, 0, n * (WINDOW / 4)), MoveDecision::Free);
        }
    }

    #[test]
    fn what_is_over_stays_so_for_years() {
        for years in [1, 4, 5, 8] {
            let moves = Moves::new();
            (0..5).for_each(|n| _ = step(&moves, 1, 9, n, 100));
            let ruling = step(&moves, 1, 9, 0, 99);
            assert!(
                matches!(ruling, MoveDecision::Held { .. }),
                "by a worker whose clock is behind"
            );
            let later = 100 + years * 365 * 86_400;
            assert_eq!(step(&moves, 1, 9, 0, later), MoveDecision::Free, "after {years} years");
        }
    }

    #[test]
    fn what_holds_an_address_gives_way_to_nobody() {
        let moves = Moves::new();
        // One set: their hashes are the same.
        for station in 0..4 {
            (0..5).for_each(|n| _ = step(&moves, station, 9, n, 100));
        }
        for station in 4..257 {
            for n in 0..67 {
                assert_eq!(step(&moves, station, 9, n, 101), MoveDecision::Free, "no room");
            }
        }
        for station in 0..4 {
            assert!(matches!(step(&moves, station, 9, 1, 102), MoveDecision::Held { .. }));
        }
        // And when they are over, there is room again.
        (0..4).for_each(|n| _ = step(&moves, 67, 9, n, 100 + HOLD));
        assert!(matches!(step(&moves, 67, 9, 4, 100 + HOLD), MoveDecision::Caught { .. }));
    }
}
