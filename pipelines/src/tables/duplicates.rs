//! Duplicate MAC address events, which workers record and the control plane reports.
//!
//! A worker records one when it drops a frame for its source address or when an address moves,
//! never on the fast path. A new event replaces one of its set only after that has been idle for a
//! few seconds, so that the control plane has read it. Events that find no slot are counted.
//! Millions of spoofed addresses thus cost neither memory nor time.
//!
//! | word | writer | reader |
//! |---|---|---|
//! | all of a note | its worker | control |
//!
//! Each slot is a seqlock: the writer makes the sequence word odd, stores the other words, and
//! makes it even again; the reader accepts what it read between two loads of the same even value.

use dataplane::counters::Counter;
use dataplane::ids::PortId;
use dataplane::sync::{AtomicU64, Ordering, fence};
use dataplane::time::Tick;

use crate::tables::fdb::Key;

/// A MAC address that was seen on a port where it does not belong, or has moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DuplicateEvent {
    /// Segment and address.
    pub key: Key,
    /// Where frames from it came in.
    pub seen_at: PortId,
    /// Where it belongs: it is configured there, is held there, or was there before; `None` if no station
    /// of the network has it.
    pub belongs: Option<PortId>,
    /// What became of the frames.
    pub outcome: Outcome,
}

/// What became of frames from an address in another place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The address is there now.
    Moved,
    /// They were dropped, since it moves too often. It is held until then.
    Damped(Tick),
    /// They were dropped, since it is configured elsewhere, or nowhere.
    Misplaced,
}

/// An event with its count and times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DuplicateRecord {
    /// The latest of them.
    pub sighting: DuplicateEvent,
    /// How many there were since it was noted first.
    pub count: u64,
    /// When the latest was.
    pub last: Tick,
}

/// The events that one worker has recorded.
#[derive(Debug)]
pub struct DuplicateLog {
    sets: Box<[[Slot; WAYS]]>,
    missed: Counter,
}

/// One event. Words: sequence number, key, ports and outcome, count, times.
#[derive(Debug, Default)]
struct Slot([AtomicU64; 5]);

const SEQUENCE: usize = 0;
const KEY: usize = 1;
const PLACE: usize = 2;
const COUNT: usize = 3;
const TIMES: usize = 4;

const WAYS: usize = if cfg!(loom) { 1 } else { 4 };
const SETS: usize = if cfg!(loom) { 1 } else { 64 };
/// How long an event keeps its slot after it last occurred: control reads every second.
const RETENTION_SECONDS: u32 = 3;
/// No port: control gives lower numbers.
const NO_PORT: PortId = PortId(u16::MAX);

impl Default for DuplicateLog {
    fn default() -> Self {
        let sets = (0..SETS).map(|_| std::array::from_fn(|_| Slot::default())).collect();
        Self { sets, missed: Counter::default() }
    }
}

impl DuplicateLog {
    /// Notes what was seen. Only the worker whose notes these are may call this.
    #[cold]
    pub fn note(&self, sighting: DuplicateEvent, now: Tick) {
        let set = self.set(&sighting);
        let same = |note: &&Slot| note.read().is_some_and(|noted| noted.is_of(&sighting));
        if let Some(note) = set.iter().find(same) {
            return note.write(&sighting, note.word(COUNT) + 1, now);
        }
        let old =
            |note: &&Slot| note.read().is_none_or(|noted| noted.last.age(now) >= RETENTION_SECONDS);
        match set.iter().find(old) {
            Some(note) => note.write(&sighting, 1, now),
            None => self.missed.add(1),
        }
    }

    /// Every note, by its place, which does not change while it is about the same address and port. One
    /// that is being written is left out.
    pub fn iter(&self) -> impl Iterator<Item = (usize, DuplicateRecord)> {
        let notes = self.sets.iter().flatten().enumerate();
        notes.filter_map(|(place, note)| Some((place, note.read()?)))
    }

    /// Sightings that found no place.
    pub fn missed(&self) -> u64 {
        self.missed.read()
    }

    fn set(&self, sighting: &DuplicateEvent) -> &[Slot; WAYS] {
        let word = sighting.key.word() ^ u64::from(sighting.seen_at.0) << 32;
        let hash = (word ^ word >> 29).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        &self.sets[usize::try_from(hash).unwrap_or(0) % self.sets.len()]
    }
}

impl DuplicateRecord {
    fn is_of(&self, sighting: &DuplicateEvent) -> bool {
        (self.sighting.key, self.sighting.seen_at) == (sighting.key, sighting.seen_at)
    }
}

impl Slot {
    fn word(&self, index: usize) -> u64 {
        self.0[index].load(Ordering::Relaxed)
    }

    fn write(&self, sighting: &DuplicateEvent, count: u64, now: Tick) {
        let DuplicateEvent { key, seen_at, belongs, outcome } = *sighting;
        let (kind, until) = match outcome {
            Outcome::Moved => (0, 0),
            Outcome::Damped(until) => (1, until.0),
            Outcome::Misplaced => (2, 0),
        };
        let belongs = belongs.unwrap_or(NO_PORT);
        let place = u64::from(seen_at.0) << 48 | u64::from(belongs.0) << 32 | kind;
        let times = u64::from(until) << 32 | u64::from(now.0);
        let turn = self.word(SEQUENCE);
        self.0[SEQUENCE].store(turn.wrapping_add(1), Ordering::Relaxed);
        fence(Ordering::Release);
        for (index, word) in [(KEY, key.word()), (PLACE, place), (COUNT, count), (TIMES, times)] {
            self.0[index].store(word, Ordering::Relaxed);
        }
        self.0[SEQUENCE].store(turn.wrapping_add(2), Ordering::Release);
    }

    /// What is noted; `None` if nothing is, or it is being written.
    fn read(&self) -> Option<DuplicateRecord> {
        let turn = self.0[SEQUENCE].load(Ordering::Acquire);
        let [key, place, count, times] = [KEY, PLACE, COUNT, TIMES].map(|index| self.word(index));
        fence(Ordering::Acquire);
        if !turn.is_multiple_of(2) || self.word(SEQUENCE) != turn {
            return None;
        }
        Some(DuplicateRecord {
            sighting: DuplicateEvent {
                key: Key::from_word(key)?,
                seen_at: port(place >> 48),
                belongs: Some(port(place >> 32)).filter(|port| *port != NO_PORT),
                outcome: match place & 0xff {
                    0 => Outcome::Moved,
                    1 => Outcome::Damped(tick(times >> 32)),
                    _ => Outcome::Misplaced,
                },
            },
            count,
            last: tick(times),
        })
    }
}

#[expect(clippy::cast_possible_truncation, reason = "a field has 16 bits")]
const fn port(field: u64) -> PortId {
    PortId(field as u16)
}

#[expect(clippy::cast_possible_truncation, reason = "a field has 32 bits")]
const fn tick(field: u64) -> Tick {
    Tick(field as u32)
}

#[cfg(all(test, loom))]
mod loom_tests {
    use dataplane::ids::{MacAddr, SegmentId};
    use dataplane::sync::Arc;
    use loom::thread;

    use super::*;

    /// All words of a note are of one sighting.
    #[test]
    fn loom_a_note_is_read_whole() {
        loom::model(|| {
            let notes = Arc::new(DuplicateLog::default());
            let sighting = |n: u8| DuplicateEvent {
                key: Key::new(SegmentId(1), MacAddr([2, 0, 0, 0, 0, n])).unwrap(),
                seen_at: PortId(n.into()),
                belongs: Some(PortId(n.into())),
                outcome: Outcome::Damped(Tick(n.into())),
            };
            notes.note(sighting(1), Tick(1));
            let theirs = notes.clone();
            let writer = thread::spawn(move || theirs.note(sighting(9), Tick(9)));
            if let Some((_, noted)) = notes.iter().next() {
                let n = u8::try_from(noted.last.0).unwrap();
                assert_eq!((noted.sighting, noted.count), (sighting(n), 1));
            }
            writer.join().unwrap();
            assert_eq!(notes.iter().next().map(|(_, noted)| noted.sighting), Some(sighting(9)));
        });
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use dataplane::ids::{MacAddr, SegmentId};
    use proptest::prelude::*;

    use super::*;

    fn sighting(station: u32, seen_at: u16, outcome: Outcome) -> DuplicateEvent {
        let [a, b, c, d] = station.to_be_bytes();
        let key = Key::new(SegmentId(7), MacAddr([2, 0, a, b, c, d])).unwrap();
        DuplicateEvent { key, seen_at: PortId(seen_at), belongs: Some(PortId(9)), outcome }
    }

    fn all(notes: &DuplicateLog) -> Vec<DuplicateRecord> {
        notes.iter().map(|(_, noted)| noted).collect()
    }

    #[test]
    fn the_latest_of_an_address_at_a_port_is_noted_with_their_number() {
        let notes = DuplicateLog::default();
        let moved = sighting(1, 3, Outcome::Moved);
        notes.note(moved, Tick(5));
        assert_eq!(all(&notes), [DuplicateRecord { sighting: moved, count: 1, last: Tick(5) }]);
        let damped = sighting(1, 3, Outcome::Damped(Tick(67)));
        notes.note(damped, Tick(6));
        assert_eq!(all(&notes), [DuplicateRecord { sighting: damped, count: 2, last: Tick(6) }]);
        let unknown = DuplicateEvent { belongs: None, ..sighting(1, 4, Outcome::Misplaced) };
        notes.note(unknown, Tick(7));
        assert!(all(&notes).contains(&DuplicateRecord {
            sighting: unknown,
            count: 1,
            last: Tick(7)
        }));
        assert_eq!((all(&notes).len(), notes.missed()), (2, 0));
    }

    #[test]
    fn a_million_addresses_find_no_more_places_than_there_are() {
        let notes = DuplicateLog::default();
        let first = sighting(0, 3, Outcome::Misplaced);
        notes.note(first, Tick(5));
        (1..1_000_000).for_each(|n| notes.note(sighting(n, 3, Outcome::Misplaced), Tick(6)));
        let found = all(&notes);
        assert_eq!(found.len(), SETS * WAYS);
        assert!(found.iter().any(|noted| noted.sighting == first), "it is still to be read");
        assert_eq!(notes.missed(), 1_000_000 - u64::try_from(found.len()).unwrap());
        (0..67).for_each(|n| {
            notes.note(sighting(n, 4, Outcome::Misplaced), Tick(6 + RETENTION_SECONDS))
        });
        assert!(all(&notes).iter().filter(|n| n.sighting.seen_at == PortId(4)).count() > 60);
    }

    proptest! {
        /// Nothing is counted twice or lost unsaid, whatever comes.
        #[test]
        fn every_sighting_is_noted_or_missed(
            seen in prop::collection::vec((0..1000u32, 0..3u16), 0..1000)
        ) {
            let notes = DuplicateLog::default();
            for &(station, port) in &seen {
                notes.note(sighting(station, port, Outcome::Moved), Tick(u32::MAX));
            }
            let noted: u64 = all(&notes).iter().map(|noted| noted.count).sum();
            prop_assert_eq!(noted + notes.missed(), u64::try_from(seen.len()).unwrap());
            prop_assert!(all(&notes).len() <= SETS * WAYS);
        }
    }
}
