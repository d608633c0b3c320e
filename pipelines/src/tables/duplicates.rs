//! Duplicate MAC and IP addresses, which workers record and the control plane reports.
//!
//! An [`IpClaim`] goes into a bounded queue. A worker records a MAC address event when it drops a
//! frame for its source address or when an address moves, never on the fast path. A new event
//! replaces one of its set only after that has been idle for a few seconds, so that the control
//! plane has read it. Events that find no slot are counted. Millions of spoofed addresses thus cost
//! neither memory nor time.
//!
//! | word | writer | reader |
//! |---|---|---|
//! | every word of a slot | the log's worker | control |
//!
//! Each slot is a seqlock.

use std::net::IpAddr;

use crossbeam_queue::ArrayQueue;
use dataplane::counters::Counter;
use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::time::Tick;

use crate::tables::fdb::Key;
use crate::tables::seqlock::Seqlock;

/// A MAC address that was seen on a port where it does not belong, or has moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DuplicateEvent {
    /// The segment and the MAC address.
    pub key: Key,
    /// The port on which the address was seen.
    pub seen_at: PortId,
    /// The port that owns the address, by configuration or earlier learning; `None` if no endpoint
    /// has it.
    pub belongs: Option<PortId>,
    /// The action taken.
    pub outcome: Outcome,
}

/// The action taken on a duplicate MAC address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The address has moved to the new port.
    Moved,
    /// The frames were dropped because the address is flapping. It is held until this time.
    Damped(Tick),
    /// The frames were dropped because the address is configured on another port, or on none.
    Misplaced,
}

/// An event with its count and times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DuplicateRecord {
    /// The latest event.
    pub sighting: DuplicateEvent,
    /// The number of events since the record was created.
    pub count: u64,
    /// The time of the latest event.
    pub last: Tick,
}

/// An ARP or neighbour discovery message by which a machine on a LAN says that it has an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IpClaim {
    /// The network.
    pub segment: SegmentId,
    /// The claimed address.
    pub address: IpAddr,
    /// The source of the frame.
    pub mac: MacAddr,
}

/// The events that one worker has recorded.
#[derive(Debug)]
pub struct DuplicateLog {
    buckets: Box<[[Slot; WAYS]]>,
    ip_claims: ArrayQueue<IpClaim>,
    missed_events: Counter,
}

/// The storage of one event, as four words: the MAC key, the ports and outcome, the count, and the
/// times.
#[derive(Debug, Default)]
struct Slot(Seqlock<4>);

const WAYS: usize = if cfg!(loom) { 1 } else { 4 };
const BUCKETS: usize = if cfg!(loom) { 1 } else { 64 };
/// How long an event keeps its slot after it last occurred. The control plane polls the log every
/// second.
const RETENTION_SECONDS: u32 = 3;
/// The control plane empties the queue of claims five times a second while it probes.
const MAX_IP_CLAIMS: usize = 1024;
/// A port number that the control plane never assigns.
const NO_PORT: PortId = PortId(u16::MAX);

impl Default for DuplicateLog {
    fn default() -> Self {
        let buckets = (0..BUCKETS).map(|_| std::array::from_fn(|_| Slot::default())).collect();
        let ip_claims = ArrayQueue::new(MAX_IP_CLAIMS);
        Self { buckets, ip_claims, missed_events: Counter::default() }
    }
}

impl DuplicateLog {
    /// Records an event. Only the worker that owns the log may call this.
    #[cold]
    pub fn record(&self, event: DuplicateEvent, now: Tick) {
        let bucket = self.bucket_of(&event);
        for slot in bucket {
            if let Some(record) = slot.read().filter(|record| record.matches(&event)) {
                return slot.write(&event, record.count + 1, now);
            }
        }
        let is_stale = |slot: &&Slot| {
            slot.read().is_none_or(|record| record.last.age(now) >= RETENTION_SECONDS)
        };
        match bucket.iter().find(is_stale) {
            Some(slot) => slot.write(&event, 1, now),
            None => self.missed_events.add(1),
        }
    }

    /// Every record with its slot index, which is stable for the same address and port. A record
    /// that is being written is skipped.
    pub fn iter(&self) -> impl Iterator<Item = (usize, DuplicateRecord)> {
        let slots = self.buckets.iter().flatten().enumerate();
        slots.filter_map(|(index, slot)| Some((index, slot.read()?)))
    }

    /// Queues a claim, unless the queue is full.
    pub(crate) fn record_ip_claim(&self, claim: IpClaim) {
        _ = self.ip_claims.push(claim);
    }

    /// Takes the claims that are queued now.
    pub fn take_ip_claims(&self) -> impl Iterator<Item = IpClaim> {
        (0..self.ip_claims.len()).map_while(|_| self.ip_claims.pop())
    }

    /// The number of events that found no free slot.
    pub fn missed(&self) -> u64 {
        self.missed_events.read()
    }

    fn bucket_of(&self, event: &DuplicateEvent) -> &[Slot; WAYS] {
        let word = event.key.word() ^ u64::from(event.seen_at.0) << 32;
        let hash = (word ^ word >> 29).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        &self.buckets[usize::try_from(hash).unwrap_or(0) % self.buckets.len()]
    }
}

impl DuplicateRecord {
    fn matches(&self, event: &DuplicateEvent) -> bool {
        (self.sighting.key, self.sighting.seen_at) == (event.key, event.seen_at)
    }
}

impl Slot {
    fn write(&self, event: &DuplicateEvent, count: u64, now: Tick) {
        let DuplicateEvent { key, seen_at, belongs: owner, outcome } = *event;
        let (kind, until) = match outcome {
            Outcome::Moved => (0, 0),
            Outcome::Damped(until) => (1, until.0),
            Outcome::Misplaced => (2, 0),
        };
        let owner = owner.unwrap_or(NO_PORT);
        let ports_word = u64::from(seen_at.0) << 48 | u64::from(owner.0) << 32 | kind;
        let times_word = u64::from(until) << 32 | u64::from(now.0);
        self.0.write([key.word(), ports_word, count, times_word]);
    }

    /// The slot's record; `None` if it is empty or being written.
    fn read(&self) -> Option<DuplicateRecord> {
        let [key, ports, count, times] = self.0.read()?;
        Some(DuplicateRecord {
            sighting: DuplicateEvent {
                key: Key::from_word(key)?,
                seen_at: unpack_port(ports >> 48),
                belongs: Some(unpack_port(ports >> 32)).filter(|port| *port != NO_PORT),
                outcome: match ports & 0xff {
                    0 => Outcome::Moved,
                    1 => Outcome::Damped(unpack_tick(times >> 32)),
                    _ => Outcome::Misplaced,
                },
            },
            count,
            last: unpack_tick(times),
        })
    }
}

#[expect(clippy::cast_possible_truncation, reason = "a field has 16 bits")]
const fn unpack_port(field: u64) -> PortId {
    PortId(field as u16)
}

#[expect(clippy::cast_possible_truncation, reason = "a field has 32 bits")]
const fn unpack_tick(field: u64) -> Tick {
    Tick(field as u32)
}

#[cfg(all(test, loom))]
mod loom_tests {
    use dataplane::ids::{MacAddr, SegmentId};
    use dataplane::sync::Arc;
    use loom::thread;

    use super::*;

    #[test]
    fn loom_record_is_never_torn() {
        loom::model(|| {
            let log = Arc::new(DuplicateLog::default());
            let event = |n: u8| DuplicateEvent {
                key: Key::new(SegmentId(1), MacAddr([2, 0, 0, 0, 0, n])).unwrap(),
                seen_at: PortId(n.into()),
                belongs: Some(PortId(n.into())),
                outcome: Outcome::Damped(Tick(n.into())),
            };
            log.record(event(1), Tick(1));
            let writer_log = log.clone();
            let writer = thread::spawn(move || writer_log.record(event(9), Tick(9)));
            if let Some((_, record)) = log.iter().next() {
                let n = u8::try_from(record.last.0).unwrap();
                assert_eq!((record.sighting, record.count), (event(n), 1));
            }
            writer.join().unwrap();
            assert_eq!(log.iter().next().map(|(_, record)| record.sighting), Some(event(9)));
        });
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use dataplane::ids::{MacAddr, SegmentId};
    use proptest::prelude::*;

    use super::*;

    fn event(mac: u32, seen_at: u16, outcome: Outcome) -> DuplicateEvent {
        let [a, b, c, d] = mac.to_be_bytes();
        let key = Key::new(SegmentId(7), MacAddr([2, 0, a, b, c, d])).unwrap();
        DuplicateEvent { key, seen_at: PortId(seen_at), belongs: Some(PortId(9)), outcome }
    }

    fn records(log: &DuplicateLog) -> Vec<DuplicateRecord> {
        log.iter().map(|(_, record)| record).collect()
    }

    #[test]
    fn repeated_duplicate_mac_events_update_one_record_and_its_count() {
        let log = DuplicateLog::default();
        let moved = event(1, 3, Outcome::Moved);
        log.record(moved, Tick(5));
        assert_eq!(records(&log), [DuplicateRecord { sighting: moved, count: 1, last: Tick(5) }]);
        let damped = event(1, 3, Outcome::Damped(Tick(67)));
        log.record(damped, Tick(6));
        assert_eq!(records(&log), [DuplicateRecord { sighting: damped, count: 2, last: Tick(6) }]);
        let ownerless = DuplicateEvent { belongs: None, ..event(1, 4, Outcome::Misplaced) };
        log.record(ownerless, Tick(7));
        let record = DuplicateRecord { sighting: ownerless, count: 1, last: Tick(7) };
        assert!(records(&log).contains(&record));
        assert_eq!((records(&log).len(), log.missed()), (2, 0));
    }

    #[test]
    fn log_stays_bounded_under_a_million_addresses() {
        let log = DuplicateLog::default();
        let first = event(0, 3, Outcome::Misplaced);
        log.record(first, Tick(5));
        (1..1_000_000).for_each(|n| log.record(event(n, 3, Outcome::Misplaced), Tick(6)));
        let snapshot = records(&log);
        assert_eq!(snapshot.len(), BUCKETS * WAYS);
        assert!(snapshot.iter().any(|record| record.sighting == first), "an unread record is kept");
        assert_eq!(log.missed(), 1_000_000 - u64::try_from(snapshot.len()).unwrap());
        (0..67)
            .for_each(|n| log.record(event(n, 4, Outcome::Misplaced), Tick(6 + RETENTION_SECONDS)));
        assert!(records(&log).iter().filter(|n| n.sighting.seen_at == PortId(4)).count() > 60);
    }

    proptest! {
        #[test]
        fn every_event_is_recorded_or_counted_as_missed(
            events in prop::collection::vec((0..1000u32, 0..3u16), 0..1000)
        ) {
            let log = DuplicateLog::default();
            for &(mac, port) in &events {
                log.record(event(mac, port, Outcome::Moved), Tick(u32::MAX));
            }
            let recorded: u64 = records(&log).iter().map(|record| record.count).sum();
            prop_assert_eq!(recorded + log.missed(), u64::try_from(events.len()).unwrap());
            prop_assert!(records(&log).len() <= BUCKETS * WAYS);
        }
    }
}
