//! Loom tests of the FDB: every interleaving of a few threads on buckets of two slots.

use dataplane::ids::WorkerId;
use dataplane::publish::{Publication, Subscriber};
use dataplane::sync::Arc;
use loom::thread;

use super::moves::MoveDecision;
use super::*;

const BLUE: SegmentId = SegmentId(1);
const RED: SegmentId = SegmentId(2);
const AGEING: u32 = 300;
const MAC_LIMIT: u32 = 2;

fn key(segment: SegmentId, host: u8) -> Key {
    Key::new(segment, MacAddr([2, 0, 0, 0, 0, host])).unwrap()
}

fn at(port: u16) -> Entry {
    Entry { port: PortId(port), generation: PortGeneration::FIRST }
}

fn one_bucket_table() -> Arc<Table> {
    Arc::new(Table::new(SharedLines::heap(1), 3, [3, 5]).unwrap())
}

fn assert_counts_match(table: &Table) {
    for port in (0..3).map(PortId) {
        let count = table.iter().filter(|row| row.entry.port == port).count();
        assert_eq!(count, table.port_len(port) as usize, "entries of {port}");
    }
}

#[test]
fn loom_reader_sees_an_inserted_key_with_its_value() {
    loom::model(|| {
        let table = one_bucket_table();
        let table_clone = table.clone();
        let writer =
            thread::spawn(move || table_clone.learn(key(BLUE, 1), at(1), Tick(9), MAC_LIMIT));
        let found = table.lookup(key(BLUE, 1), Tick(9), AGEING);
        assert!(found.is_none_or(|entry| entry == at(1)));
        assert_eq!(writer.join().unwrap(), Learned::New);
        assert_eq!(table.lookup(key(BLUE, 1), Tick(9), AGEING), Some(at(1)));
    });
}

#[test]
fn loom_concurrent_learning_inserts_a_key_once() {
    loom::model(|| {
        let table = one_bucket_table();
        // Insert twice, to detect a thread that releases a lock which it failed to take.
        let insert = |table: &Table, port| {
            [(); 2].map(|()| table.learn(key(BLUE, 1), at(port), Tick(9), MAC_LIMIT))
        };
        let table_clone = table.clone();
        let handle = thread::spawn(move || insert(&table_clone, 1));
        let main_result = insert(&table, 2);
        let thread_result = handle.join().unwrap();
        assert!(main_result.contains(&Learned::New) != thread_result.contains(&Learned::New));
        assert_eq!(table.iter().count(), 1);
        assert_counts_match(&table);
    });
}

#[test]
fn loom_concurrent_moves_leave_one_entry() {
    loom::model(|| {
        let table = one_bucket_table();
        assert_eq!(table.learn(key(BLUE, 1), at(0), Tick(8), MAC_LIMIT), Learned::New);
        let movers = [1, 2].map(|port| {
            let table = table.clone();
            thread::spawn(move || {
                let outcome = table.learn(key(BLUE, 1), at(port), Tick(9), MAC_LIMIT);
                let is_damped = matches!(outcome, Learned::Damped { at: PortId(0), .. });
                assert!(is_damped || matches!(outcome, Learned::Moved { .. } | Learned::Busy));
            })
        });
        assert!(table.lookup(key(BLUE, 1), Tick(9), AGEING).is_some());
        for mover in movers {
            mover.join().unwrap();
        }
        assert_eq!(table.iter().count(), 1);
        assert_counts_match(&table);
    });
}

/// Either of two concurrent moves may trigger damping. The address then returns to its original
/// port, and is counted there.
#[test]
fn loom_flapping_address_returns_to_its_port() {
    loom::model(|| {
        let table = one_bucket_table();
        assert_eq!(table.learn(key(BLUE, 1), at(0), Tick(8), MAC_LIMIT), Learned::New);
        let movers = [1, 2].map(|port| {
            let table = table.clone();
            thread::spawn(move || table.learn(key(BLUE, 1), at(port), Tick(9), MAC_LIMIT))
        });
        let outcomes = movers.map(|mover| mover.join().unwrap());
        let is_damped = |outcome: &Learned| matches!(outcome, Learned::Damped { .. });
        let entry = table.lookup(key(BLUE, 1), Tick(9), AGEING).unwrap();
        if outcomes.iter().any(is_damped) {
            assert_eq!(entry, at(0));
            let later_outcome = table.learn(key(BLUE, 1), at(2), Tick(10), MAC_LIMIT);
            assert_eq!(later_outcome, Learned::Damped { at: PortId(0), until: Tick(9 + HOLD) });
        } else {
            assert_ne!(entry, at(0));
        }
        assert_counts_match(&table);
    });
}

/// Two MAC addresses compete for one move record. Neither may be damped because of the other's
/// moves.
#[test]
fn loom_one_macs_moves_never_damp_another_mac() {
    loom::model(|| {
        let moves = Arc::new(moves::Moves::new());
        let moves_clone = moves.clone();
        assert_eq!(moves.record_move(key(BLUE, 1), 0, at(0), Tick(1)), None);
        let handle = thread::spawn(move || {
            assert_eq!(moves_clone.record_move(key(RED, 1), 0, at(1), Tick(2)), None);
            moves_clone.check_move(key(RED, 1), 0, Tick(2))
        });
        let main_result = moves.check_move(key(BLUE, 1), 0, Tick(2));
        let is_consistent = |decision, port| match decision {
            MoveDecision::Allowed => true,
            MoveDecision::StartsHold { original, .. } => original == at(port),
            MoveDecision::Held { .. } => false,
        };
        assert!(is_consistent(main_result, 0), "{main_result:?}");
        let thread_result = handle.join().unwrap();
        assert!(is_consistent(thread_result, 1), "{thread_result:?}");
    });
}

fn table_with_old_entry() -> Arc<Table> {
    let table = one_bucket_table();
    assert_eq!(table.learn(key(BLUE, 1), at(1), Tick(1), MAC_LIMIT), Learned::New);
    table
}

fn refresh(table: &Table) -> Learned {
    table.learn(key(BLUE, 1), at(1), Tick(999), MAC_LIMIT)
}

fn sweep_old(table: Arc<Table>) -> Retired {
    Sweeper::new(table).sweep(|row| row.seen.age(Tick(999)) <= AGEING)
}

fn assert_kept_or_swept(table: &Table, outcome: Learned, retired: &Retired) {
    let is_kept = matches!(outcome, Learned::Refreshed | Learned::New);
    assert_eq!(table.lookup(key(BLUE, 1), Tick(999), AGEING).is_some(), is_kept);
    assert!(is_kept || retired.len() == 1);
    assert_counts_match(table);
}

#[test]
fn loom_refreshed_entry_is_not_swept() {
    loom::model(|| {
        let table = table_with_old_entry();
        let table_clone = table.clone();
        let sweeper = thread::spawn(move || sweep_old(table_clone));
        let outcome = refresh(&table);
        assert_kept_or_swept(&table, outcome, &sweeper.join().unwrap());
    });
}

/// The race between refresh and sweep, with the threads swapped: loom prunes different
/// interleavings depending on which thread runs first.
#[test]
fn loom_entry_swept_during_a_refresh_is_learned_again() {
    loom::model(|| {
        let table = table_with_old_entry();
        let table_clone = table.clone();
        let worker = thread::spawn(move || refresh(&table_clone));
        let retired = sweep_old(table.clone());
        assert_kept_or_swept(&table, worker.join().unwrap(), &retired);
    });
}

/// Looks up a MAC address with a worker's possibly outdated tables, and checks that it never gets
/// an entry of network `RED`.
fn look_up_blue(worker: &Subscriber<PortGeneration>, table: &Table) {
    if let Some(entry) = table.lookup(key(BLUE, 1), Tick(9), AGEING) {
        assert_eq!(entry, at(1), "another key's value");
        assert_eq!(**worker.current(), PortGeneration::FIRST, "outdated, but still found");
    }
}

/// Port 1 moves from network `BLUE` to network `RED`, where a new MAC address reuses the FDB slot
/// of the old one.
fn reuse_port_and_slot(publication: &Publication<PortGeneration>, table: &Arc<Table>) {
    let next_generation = PortGeneration::FIRST.next();
    let mut sweeper = Sweeper::new(table.clone());
    let retired = sweeper.sweep(|row| row.key != key(BLUE, 1));
    let generation = publication.publish(Arc::new(next_generation));
    if publication.quiesced(generation) {
        sweeper.recycle(retired);
        let red_entry = Entry { port: PortId(1), generation: next_generation };
        assert_eq!(table.learn(key(RED, 1), red_entry, Tick(9), MAC_LIMIT), Learned::New);
    }
}

#[test]
fn loom_lookup_never_returns_another_networks_entry_after_slot_reuse() {
    loom::model(|| {
        let publication = Publication::new(Arc::new(PortGeneration::FIRST), 1);
        let table = one_bucket_table();
        for (host, port) in [(1, 1), (2, 2)] {
            let outcome = table.learn(key(BLUE, host), at(port), Tick(9), MAC_LIMIT);
            assert_eq!(outcome, Learned::New);
        }
        let mut worker = publication.subscribe(WorkerId(0)).unwrap();
        let table_clone = table.clone();
        let reader = thread::spawn(move || {
            look_up_blue(&worker, &table_clone);
            worker.refresh();
            look_up_blue(&worker, &table_clone);
        });
        reuse_port_and_slot(&publication, &table);
        reader.join().unwrap();
        assert_counts_match(&table);
    });
}
