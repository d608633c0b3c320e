//! Loom tests of two workers that share a bucket of two slots. Preemptions are limited to two, to
//! keep the state space small.

use dataplane::ids::SegmentId;
use dataplane::sync::Arc;
use loom::thread;

use super::snat::SnatAddress;
use super::*;
use crate::packet::address::Address;

fn table() -> Arc<Table> {
    Arc::new(Table::new(SharedLines::heap(BUCKET_LINES), 67))
}

fn connection(client: u16, backend: u16) -> Connection {
    let socket = |port| Socket { address: Address::v4([10, 0, 9, 9]), port };
    Connection {
        segment: SegmentId(1),
        protocol: 17,
        client: socket(client),
        source: client,
        service: socket(80),
        backend: socket(backend),
        mac: MacAddr([2, 0, 0, 0, 0, 1]),
        idle: IdleTimeout::UDP,
    }
}

fn run_model(model: impl Fn() + Sync + Send + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(2);
    builder.check(model);
}

#[test]
fn loom_concurrent_inserts_of_one_connection_get_the_same_backend() {
    run_model(|| {
        let table = table();
        let table_clone = table.clone();
        let handle = thread::spawn(move || table_clone.insert(&connection(1, 2), Tick(9)));
        let result_a = table.insert(&connection(1, 3), Tick(9));
        let result_b = handle.join().unwrap();
        let found = table.find(&connection(1, 2).request(), Tick(9)).unwrap().connection;
        for (inserted, requested) in [(result_a, connection(1, 3)), (result_b, connection(1, 2))] {
            match inserted {
                Inserted::New(new) => assert_eq!((found, new), (requested, requested)),
                Inserted::Known(known) => assert_eq!(found, known),
                other => assert_eq!(other, Inserted::Busy),
            }
        }
    });
}

/// A reader of a slot that is being reused finds the old connection, the new one, or nothing.
#[test]
fn loom_reader_never_sees_a_torn_entry() {
    run_model(|| {
        let table = table();
        for client in [1, 2] {
            let new = connection(client, 2);
            assert_eq!(table.insert(&new, Tick(0)), Inserted::New(new));
        }
        let table_clone = table.clone();
        // Both entries have expired at tick 100.
        let handle = thread::spawn(move || table_clone.insert(&connection(1, 3), Tick(100)));
        let found = table.find(&connection(1, 2).request(), Tick(0)).map(|found| found.connection);
        let untorn_entries = [connection(1, 2), connection(1, 3)];
        assert!(found.is_none_or(|found| untorn_entries.contains(&found)), "{found:?}");
        assert_eq!(handle.join().unwrap(), Inserted::New(connection(1, 3)));
    });
}

/// Two endpoints that connect to the same external host at once get different SNAT ports.
#[test]
fn loom_concurrent_snat_inserts_get_different_ports() {
    run_model(|| {
        let table = table();
        let table_clone = table.clone();
        let outward = |endpoint_port| Connection {
            service: Socket { port: 0, ..connection(1, 2).service },
            ..connection(443, endpoint_port)
        };
        let snat_address = SnatAddress::Own;
        let handle =
            thread::spawn(move || table_clone.insert_outbound(&outward(1), snat_address, Tick(9)));
        let result_a = table.insert_outbound(&outward(2), snat_address, Tick(9));
        let result_b = handle.join().unwrap();
        let (Inserted::New(entry_a), Inserted::New(entry_b)) = (result_a, result_b) else {
            assert!([result_a, result_b].contains(&Inserted::Busy), "{result_a:?} {result_b:?}");
            return;
        };
        assert_ne!(entry_a.service, entry_b.service);
        for entry in [entry_a, entry_b] {
            let found = table.find_inbound(
                entry.protocol,
                entry.client,
                (entry.service, snat_address),
                Tick(9),
            );
            assert_eq!(found.map(|found| found.connection), Some(entry));
        }
    });
}
