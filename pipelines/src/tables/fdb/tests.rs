//! Single-threaded FDB tests: against a model, at its limits, and with a million addresses.

use std::collections::HashMap;
use std::sync::Arc;

use dataplane::shm::Line;
use proptest::prelude::*;

use super::*;

const AGEING: u32 = 300;
const SEED: [u64; 2] = [0x243f_6a88_85a3_08d3, 0x1319_8a2e_0370_7344];
const NO_LIMIT: u32 = u32::MAX;

pub(super) fn key(host: u32) -> Key {
    let [a, b, c, d] = host.to_be_bytes();
    Key::new(SegmentId(7), MacAddr([2, 0, a, b, c, d])).unwrap()
}

fn at(port: u16) -> Entry {
    Entry { port: PortId(port), generation: PortGeneration::FIRST }
}

fn table(lines: usize, ports: usize) -> Arc<Table> {
    Arc::new(Table::new(SharedLines::heap(lines), ports, SEED).unwrap())
}

fn sweep(table: &Arc<Table>, keep: impl FnMut(&Row) -> bool) -> usize {
    let mut sweeper = Sweeper::new(table.clone());
    let retired = sweeper.sweep(keep);
    let count = retired.len();
    sweeper.recycle(retired);
    count
}

fn assert_counts_match(table: &Table) {
    let mut counts = HashMap::new();
    for row in table.iter() {
        *counts.entry(row.entry.port).or_insert(0) += 1;
    }
    for port in (0..table.counts.iter().count()).map(|n| PortId(u16::try_from(n).unwrap())) {
        assert_eq!(counts.get(&port).copied().unwrap_or(0), table.port_len(port), "of {port}");
    }
}

#[test]
fn fdb_key_requires_a_unicast_mac_and_a_valid_segment() {
    let host = MacAddr([2, 0, 0, 0, 0, 1]);
    assert_eq!(Key::new(SegmentId(1), MacAddr::BROADCAST), None);
    assert_eq!(Key::new(SegmentId::NONE, host), None);
    let key = Key::new(SegmentId(0xffff), host).unwrap();
    assert_eq!((key.segment(), key.mac()), (SegmentId(0xffff), host));
}

#[test]
fn port_generation_skips_zero() {
    let last = PortGeneration::new(u16::MAX).unwrap();
    assert_eq!(last.next(), PortGeneration::FIRST);
    assert_eq!(PortGeneration::new(0), None);
}

#[test]
fn fdb_of_zero_size_is_rejected() {
    let error = Table::new(SharedLines::heap(0), 1, SEED).err();
    assert_eq!(error, Some(BadSize { lines: 0 }));
}

#[test]
fn learned_address_is_found_until_it_ages_out() {
    let table = table(lines_for(67), 4);
    assert_eq!(table.learn(key(1), at(3), Tick(10), 1), Learned::New);
    assert_eq!(table.learn(key(1), at(3), Tick(10), 1), Learned::Known);
    assert_eq!(table.learn(key(1), at(3), Tick(9), 1), Learned::Known, "a slower clock");
    assert_eq!(table.lookup(key(1), Tick(310), AGEING), Some(at(3)));
    assert_eq!(table.lookup(key(1), Tick(311), AGEING), None);
    assert_eq!(table.learn(key(1), at(3), Tick(311), 1), Learned::Refreshed);
    assert_eq!(table.lookup(key(1), Tick(311), AGEING), Some(at(3)));
    assert_eq!(table.lookup(key(2), Tick(311), AGEING), None);
}

#[test]
fn mac_does_not_move_to_a_port_at_its_mac_limit() {
    let table = table(lines_for(67), 4);
    assert_eq!(table.learn(key(1), at(1), Tick(1), 1), Learned::New);
    assert_eq!(table.learn(key(2), at(2), Tick(1), 1), Learned::New);
    assert_eq!(table.learn(key(1), at(2), Tick(1), 1), Learned::Refused);
    assert_eq!(table.learn(key(1), at(2), Tick(1), 2), Learned::Moved { from: PortId(1) });
    assert_eq!(table.lookup(key(1), Tick(1), AGEING), Some(at(2)));
    assert_counts_match(&table);
}

/// Learns an address on port 1, and moves it between other ports until it is damped.
fn flap_until_damped(table: &Table, now: Tick) -> Learned {
    assert_eq!(table.learn(key(1), at(1), now, 67), Learned::New);
    for n in 1..MOVES {
        let (from, to) = if n % 2 == 0 { (3, 2) } else { (if n == 1 { 1 } else { 2 }, 3) };
        let moved = table.learn(key(1), at(to), now, 67);
        assert_eq!(moved, Learned::Moved { from: PortId(from) }, "{n}");
    }
    table.learn(key(1), at(3), now, 67)
}

#[test]
fn failovers_are_not_damped_and_a_hold_ends_when_its_port_falls_silent() {
    let table = table(lines_for(67), 4);
    std::assert_matches!(flap_until_damped(&table, Tick(1000)), Learned::Damped { .. });
    for failover in 0..67 {
        let (port, now) = (2 + failover % 2, Tick(1000 + WINDOW + u32::from(failover / 2)));
        assert!(
            matches!(table.learn(key(1), at(port), now, 67), Learned::Moved { .. }),
            "{failover}"
        );
    }
}

#[test]
fn flapping_address_is_held_at_its_original_port() {
    let table = table(lines_for(67), 4);
    let (now, until) = (Tick(1000), Tick(1000 + HOLD));
    let damped = Learned::Damped { at: PortId(1), until };
    assert_eq!(flap_until_damped(&table, now), damped);
    assert_eq!(table.lookup(key(1), now, AGEING), Some(at(1)), "where it was before");
    assert_counts_match(&table);
    let last_held_tick = Tick(until.0 - 1);
    assert_eq!(table.learn(key(1), at(1), last_held_tick, 67), Learned::Refreshed);
    for port in [2, 3] {
        assert_eq!(table.learn(key(1), at(port), last_held_tick, 67), damped);
    }
    assert_eq!(table.learn(key(2), at(3), last_held_tick, 67), Learned::New, "others are free");
    assert_eq!(table.learn(key(1), at(3), until, 67), Learned::Moved { from: PortId(1) });
    assert_eq!(table.learn(key(1), at(3), until, 67), Learned::Known);
    assert_counts_match(&table);
}

#[test]
fn flapping_mac_stays_on_its_current_port_if_its_original_port_is_at_its_limit() {
    let table = table(lines_for(67), 4);
    let learn_limited = |host, port| table.learn(key(host), at(port), Tick(1), 1);
    assert_eq!(learn_limited(1, 1), Learned::New);
    assert_eq!(learn_limited(1, 2), Learned::Moved { from: PortId(1) });
    assert_eq!(learn_limited(2, 1), Learned::New, "fills the original port");
    for port in [3, 2, 3] {
        std::assert_matches!(learn_limited(1, port), Learned::Moved { .. });
    }
    assert_eq!(learn_limited(1, 2), Learned::Damped { at: PortId(3), until: Tick(1 + HOLD) });
    assert_eq!(table.lookup(key(1), Tick(1), AGEING), Some(at(3)));
    assert_eq!(learn_limited(1, 3), Learned::Known);
    assert_counts_match(&table);
}

#[test]
fn out_of_range_port_learns_nothing() {
    let table = table(1, 2);
    assert_eq!(table.learn(key(1), at(2), Tick(1), NO_LIMIT), Learned::Refused);
    assert!(table.is_empty());
}

#[test]
fn relearning_reuses_a_deleted_slot_before_the_sweep() {
    let table = table(1, 2);
    assert_eq!(table.learn(key(1), at(1), Tick(1), 1), Learned::New);
    let slot = bucket::find(&table.lines[0], key(1)).unwrap();
    assert!(table.mark_deleted(slot, slot.value()));
    assert_eq!((table.lookup(key(1), Tick(1), AGEING), table.len()), (None, 0));
    assert_eq!(table.learn(key(1), at(1), Tick(2), 1), Learned::New);
    assert_eq!((sweep(&table, |_| true), table.len()), (0, 1));
}

#[test]
fn slot_of_a_removed_entry_is_reused_only_after_its_grace_period() {
    let table = table(1, 2);
    for host in 0..4 {
        assert_eq!(table.learn(key(host), at(0), Tick(1), NO_LIMIT), Learned::New);
    }
    let mut sweeper = Sweeper::new(table.clone());
    let retired = sweeper.sweep(|row| row.key != key(2));
    assert_eq!(table.learn(key(2), at(0), Tick(1), NO_LIMIT), Learned::Full);
    sweeper.recycle(retired);
    assert_eq!(table.learn(key(9), at(1), Tick(1), NO_LIMIT), Learned::New);
    assert_eq!(table.lookup(key(9), Tick(1), AGEING), Some(at(1)));
    assert_counts_match(&table);
}

#[test]
fn full_bucket_evicts_only_from_a_port_with_at_least_two_more_entries() {
    let table = table(1, 3);
    for (host, port) in [(0, 0), (1, 0), (2, 0), (3, 1)] {
        assert_eq!(table.learn(key(host), at(port), Tick(1), NO_LIMIT), Learned::New);
    }
    assert_eq!(table.learn(key(9), at(0), Tick(1), NO_LIMIT), Learned::Full);
    assert_eq!(table.learn(key(9), at(1), Tick(1), NO_LIMIT), Learned::Evicted { from: PortId(0) });
    assert_eq!(table.learn(key(9), at(1), Tick(1), NO_LIMIT), Learned::Full, "one at a time");
    assert_eq!(sweep(&table, |_| true), 1);
    assert_eq!(table.learn(key(9), at(1), Tick(1), NO_LIMIT), Learned::New);
    assert_eq!(table.learn(key(8), at(1), Tick(1), NO_LIMIT), Learned::Full, "two against two");
    assert_counts_match(&table);
}

#[test]
fn mac_flood_does_not_evict_the_entries_of_other_ports() {
    let table = table(lines_for(257), 3);
    let slots = table.slots();
    for host in 0..67 {
        assert_eq!(table.learn(key(host), at(1), Tick(1), NO_LIMIT), Learned::New);
    }
    for host in 1000..101_000 {
        let outcome = table.learn(key(host), at(0), Tick(1), NO_LIMIT);
        std::assert_matches!(outcome, Learned::New | Learned::Full);
    }
    assert!((0..67).all(|n| table.lookup(key(n), Tick(1), AGEING) == Some(at(1))));
    assert_eq!(table.slots(), slots);

    // Other ports can still learn: an address evicts a flood entry in one round, and is inserted
    // after the next sweep.
    let mut hosts: Vec<_> = (200..267).collect();
    for _ in 0..8 {
        hosts.retain(|&host| table.learn(key(host), at(2), Tick(1), NO_LIMIT) != Learned::New);
        sweep(&table, |_| true);
    }
    assert!(hosts.is_empty(), "{hosts:?} not learned after eight sweeps");
    assert_eq!((table.port_len(PortId(1)), table.port_len(PortId(2))), (67, 67));
    assert_counts_match(&table);
}

#[test]
fn mac_flood_stops_at_the_port_limit() {
    let table = table(lines_for(1000), 2);
    let is_refused = |&host: &u32| table.learn(key(host), at(1), Tick(1), 67) == Learned::Refused;
    assert_eq!(((0..10_000).filter(is_refused).count(), table.len()), (10_000 - 67, 67));
}

#[test]
fn a_million_addresses_fit_in_forty_bytes_each() {
    const MILLION: u32 = 1_000_000;
    let lines = SharedLines::create("heddle-test-fdb", LAYOUT, lines_for(MILLION)).unwrap();
    assert!(lines.len() * size_of::<Line>() <= 40 * MILLION as usize + 64);
    let table = Arc::new(Table::new(lines, 1, SEED).unwrap());
    for host in 0..MILLION {
        let outcome = table.learn(key(host), at(0), Tick(1), NO_LIMIT);
        std::assert_matches!(outcome, Learned::New | Learned::Full);
    }
    let hits = (0..MILLION).filter(|&n| table.lookup(key(n), Tick(1), AGEING).is_some()).count();
    assert_eq!(hits, table.len());
    assert!(hits > 998_000, "{hits} found");
    assert_eq!(sweep(&table, |row| row.key.mac().0[5] % 2 == 0), hits - table.len());
    assert!((table.len()..=table.len() + 2000).contains(&500_000));
    assert_eq!(table.iter().count(), table.len());
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Learn { host: u32, port: u16 },
    Wait { seconds: u32 },
    Sweep,
    Reuse { port: u16 },
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let operation = prop_oneof![
        12 => (0..67u32, 0..5u16).prop_map(|(host, port)| Operation::Learn { host, port }),
        2 => (0..200u32).prop_map(|seconds| Operation::Wait { seconds }),
        1 => Just(Operation::Sweep),
        1 => (0..5u16).prop_map(|port| Operation::Reuse { port }),
    ];
    prop::collection::vec(operation, 0..257)
}

/// The reference model: the port and time at which each address was last learned.
struct Model {
    table: Arc<Table>,
    mac_limit: u32,
    now: Tick,
    generations: [PortGeneration; 5],
    learned: HashMap<u32, (Entry, Tick)>,
}

impl Model {
    fn new(lines: usize, mac_limit: u32) -> Self {
        // The clock starts just before the tick counter wraps, so that some runs cross the
        // wraparound.
        let (now, generations) = (Tick(u32::MAX - 500), [PortGeneration::FIRST; 5]);
        Self { table: table(lines, 5), mac_limit, now, generations, learned: HashMap::new() }
    }

    fn apply(&mut self, operation: Operation) {
        match operation {
            Operation::Learn { host, port } => self.learn(host, port),
            Operation::Wait { seconds } => self.now = self.now.after(seconds),
            Operation::Sweep => self.sweep(),
            Operation::Reuse { port } => {
                let generation = &mut self.generations[usize::from(port)];
                *generation = generation.next();
            }
        }
        assert_counts_match(&self.table);
    }

    fn learn(&mut self, host: u32, port: u16) {
        let entry = Entry { port: PortId(port), generation: self.generations[usize::from(port)] };
        let old_entry = self.learned.get(&host).copied();
        let old_len = self.table.port_len(entry.port);
        match self.table.learn(key(host), entry, self.now, self.mac_limit) {
            Learned::Known => assert_eq!(old_entry, Some((entry, self.now))),
            Learned::Refreshed => assert_eq!(old_entry.map(|(e, _)| e.port), Some(entry.port)),
            Learned::New => assert_eq!(old_entry, None),
            Learned::Moved { from } => assert_eq!(old_entry.map(|(e, _)| e.port), Some(from)),
            Learned::Damped { at, until } => {
                assert!(until.0.wrapping_sub(self.now.0) <= HOLD, "for so long at most");
                let learned = self.learned.get_mut(&host).expect("it was known");
                let held_entry = self.table.lookup(key(host), self.now, u32::MAX);
                let held_entry = held_entry.expect("it is still known");
                assert_eq!(held_entry.port, at);
                if learned.0 != held_entry {
                    *learned = (held_entry, self.now);
                }
                return;
            }
            Learned::Refused => return assert!(old_len >= self.mac_limit),
            Learned::Evicted { from } => return self.check_eviction(from, old_len),
            Learned::Full => return assert!(self.table.slots() < 300, "room for all"),
            Learned::Busy => panic!("busy with one thread"),
        }
        self.learned.insert(host, (entry, self.now));
    }

    /// Checks that exactly one address was evicted, from a port that had at least two more entries
    /// than the learning port.
    fn check_eviction(&mut self, from: PortId, learner_len: u32) {
        assert!(self.table.port_len(from) > learner_len);
        let keys: Vec<_> = self.table.iter().map(|row| row.key).collect();
        let old_len = self.learned.len();
        self.learned.retain(|&host, (entry, _)| {
            let is_kept = keys.contains(&key(host));
            assert!(is_kept || entry.port == from);
            is_kept
        });
        assert_eq!(self.learned.len(), old_len - 1);
    }

    fn sweep(&mut self) {
        let is_current = |entry: Entry, seen: Tick| {
            entry.generation == self.generations[entry.port.index()] && seen.age(self.now) <= AGEING
        };
        sweep(&self.table, |row| is_current(row.entry, row.seen));
        self.learned.retain(|_, (entry, seen)| is_current(*entry, *seen));
    }

    /// Applies the operations, and asserts that the table agrees with the model afterwards.
    fn check(mut self, operations: Vec<Operation>) {
        operations.into_iter().for_each(|operation| self.apply(operation));
        for host in 0..67 {
            let learned = self.learned.get(&host).filter(|(_, seen)| seen.age(self.now) <= AGEING);
            let entry = self.table.lookup(key(host), self.now, AGEING);
            assert_eq!(entry, learned.map(|&(entry, _)| entry), "host {host}");
        }
        assert_eq!(self.table.iter().count(), self.learned.len());
    }
}

proptest! {
    #[test]
    fn large_fdb_agrees_with_a_hash_map(operations in operations(), limit in 1..67u32) {
        Model::new(257, limit).check(operations);
    }

    #[test]
    fn overfull_fdb_agrees_with_a_hash_map(operations in operations(), lines in 1..8usize) {
        Model::new(lines, NO_LIMIT).check(operations);
    }
}

#[test]
fn scans_find_every_entry_and_leave_unused_pages_unallocated() {
    let lines = SharedLines::create("heddle-test", LAYOUT, 1 << 19).unwrap();
    let file = std::fs::File::from(lines.fd().unwrap().try_clone_to_owned().unwrap());
    let allocated = || std::os::unix::fs::MetadataExt::blocks(&file.metadata().unwrap()) * 512;
    let table = Arc::new(Table::new(lines, 4, SEED).unwrap());
    for host in 0..67 {
        assert_eq!(table.learn(key(host), at(1), Tick(1), NO_LIMIT), Learned::New);
    }
    let before = allocated();
    assert_eq!((table.iter().count(), sweep(&table, |row| row.key != key(7))), (67, 1));
    assert!(allocated() - before <= 67 * 4096);

    // As in a table of version 0.6.0.
    let words = table.lines.usage_map().iter().flat_map(|line| &line.0);
    words.for_each(|word| word.store(0, Ordering::Relaxed));
    table.mark_all_used();
    assert_eq!(table.iter().count(), 66);
}
