//! The conntrack table against a simple model, and its behaviour when full.

use std::collections::HashMap;

use dataplane::ids::SegmentId;
use dataplane::wire::protocol;
use proptest::prelude::*;

use super::*;
use crate::packet::address::Address;

const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

fn table(capacity: usize) -> Table {
    Table::new(SharedLines::heap(lines_for(capacity)), SEED)
}

fn socket(host: u8, port: u16) -> Socket {
    Socket { address: Address::v4([10, 0, 9, host]), port }
}

fn connection(client: Socket, service: u8, backend: u8) -> Connection {
    Connection {
        segment: SegmentId(7),
        protocol: protocol::TCP,
        client,
        source: client.port,
        service: socket(service, 80),
        backend: socket(backend, 8080),
        station: MacAddr([2, 0, 0, 0, 0, backend]),
        idle: IdleTimeout::TCP,
    }
}

fn lookup(connection: &Connection, target: Target) -> Lookup {
    let Connection { segment, protocol, client, .. } = *connection;
    Lookup { segment, protocol, client, way: target }
}

fn find(table: &Table, connection: &Connection, now: Tick) -> Option<Connection> {
    let forward = table.find(&lookup(connection, Target::ToService(connection.service)), now);
    let client = Socket { port: connection.source, ..connection.client };
    let reverse = Lookup { client, ..lookup(connection, Target::FromBackend(connection.backend)) };
    let reverse = table.find(&reverse, now);
    let [forward, reverse] = [forward, reverse].map(|found| found.map(|found| found.connection));
    assert_eq!(forward, reverse, "the two directions disagree");
    forward
}

/// Inserts a connection that must be new, and returns it with its translated port.
#[track_caller]
fn insert_new(table: &Table, connection: Connection, now: Tick) -> Connection {
    let result = table.insert(&connection, now);
    let Inserted::New(inserted) = result else { panic!("{connection:?}: {result:?}") };
    inserted
}

/// Completes the handshake with a packet in each direction.
fn establish(table: &Table, connection: &Connection, now: Tick) {
    let events = [
        (Target::FromBackend(connection.backend), Event::Answered),
        (Target::ToService(connection.service), Event::Spoken),
    ];
    for (target, event) in events {
        let found = table.find(&lookup(connection, target), now);
        found.into_iter().for_each(|found| found.note(event, now));
    }
}

#[test]
fn inserted_connection_is_found_in_both_directions() {
    let table = table(64);
    let v6 = |last| Address::v6([0xfd, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, last]);
    let ends = [1, 2, 3].map(|last| Socket { address: v6(last), port: 0xff00 | u16::from(last) });
    let [client, service, backend] = ends;
    let ipv6_connection = Connection { client, service, backend, ..connection(client, 1, 2) };
    for connection in [connection(socket(5, u16::MAX), 1, 2), ipv6_connection] {
        assert_eq!(find(&table, &connection, Tick(9)), None);
        assert_eq!(table.insert(&connection, Tick(9)), Inserted::New(connection));
        assert_eq!(find(&table, &connection, Tick(9)), Some(connection));
        let other = Connection { segment: SegmentId(8), ..connection };
        assert_eq!(find(&table, &other, Tick(9)), None);
    }
    assert_eq!(table.iter(Tick(9)).count(), 2);
}

#[test]
fn second_insert_returns_the_first_backend() {
    let table = table(64);
    let first = connection(socket(5, 1000), 1, 2);
    assert_eq!(table.insert(&first, Tick(9)), Inserted::New(first));
    let second = connection(socket(5, 1000), 1, 3);
    assert_eq!(table.insert(&second, Tick(9)), Inserted::Known(first));
}

#[test]
fn clashing_source_ports_are_remapped() {
    let table = table(64);
    let mut sources = Vec::new();
    for service in 10..14 {
        let requested = connection(socket(5, 1000), service, 2);
        let inserted = insert_new(&table, requested, Tick(9));
        assert_eq!(find(&table, &inserted, Tick(9)), Some(inserted));
        sources.push(inserted.source);
    }
    assert_eq!(sources, [1000, 1000 | 1 << 14, 1000 | 2 << 14, 1000 | 3 << 14]);
    // Further clashes get random ports.
    let fifth = insert_new(&table, connection(socket(5, 1000), 17, 2), Tick(9));
    assert!(!sources.contains(&fifth.source) && find(&table, &fifth, Tick(9)) == Some(fifth));
    // The client's port is still free at another backend.
    let other = connection(socket(5, 1000), 14, 3);
    assert_eq!(table.insert(&other, Tick(9)), Inserted::New(other));
    // A client port that equals a remapped port at another backend is kept.
    let inserted = insert_new(&table, connection(socket(5, 1000 | 1 << 14), 15, 3), Tick(9));
    assert_eq!(inserted.source, 1000 | 1 << 14);
    // SCTP's ports are never remapped, since its checksum covers them.
    let sctp = |service| Connection {
        protocol: protocol::SCTP,
        ..connection(socket(5, 1000), service, 2)
    };
    assert_eq!(table.insert(&sctp(1), Tick(9)), Inserted::New(sctp(1)));
    assert_eq!(table.insert(&sctp(2), Tick(9)), Inserted::Clash);
    // A closed connection keeps its port while there are others, since its backend may be in TIME-WAIT.
    let third = Connection { source: sources[2], ..connection(socket(5, 1000), 12, 2) };
    let request = third.request();
    table.find(&request, Tick(9)).unwrap().note(Event::ClientReset, Tick(9));
    let result = table.insert(&connection(socket(5, 1000), 16, 2), Tick(9));
    assert!(matches!(result, Inserted::New(result) if !sources.contains(&result.source)));
    assert!(table.find(&request, Tick(9)).is_some());
}

#[test]
fn affinity_entry_lasts_until_its_timeout() {
    let table = table(64);
    let first = connection(socket(5, 1000), 1, 2);
    let request = |port| Lookup {
        client: socket(5, port),
        ..lookup(&first, Target::ToService(first.service))
    };
    assert_eq!(table.last(&request(1000), Tick(0)), None);
    table.remember(&first, IdleTimeout::at_least(64), Tick(0));
    assert_eq!(table.last(&request(2000), Tick(60)), Some(first.backend));
    assert_eq!(table.last(&request(2000), Tick(100)), None);
    table.remember(&first, IdleTimeout::at_least(64), Tick(100));
    table.remember(&first, IdleTimeout::at_least(64), Tick(150));
    assert_eq!(table.last(&request(2000), Tick(200)), Some(first.backend));
    table.remember(&connection(socket(5, 1000), 1, 3), IdleTimeout::at_least(64), Tick(200));
    assert_eq!(table.last(&request(2000), Tick(200)), Some(socket(3, 8080)));
    assert_eq!(table.iter(Tick(200)).count(), 0, "an affinity entry is not listed");
    table.retain(Tick(200), |_| false);
    assert_eq!(table.last(&request(2000), Tick(200)), Some(socket(3, 8080)));
}

#[test]
fn idle_timeout_rounds_up_by_at_most_a_quarter() {
    for seconds in (4..1_000).chain([7_860, 86_400, 229_376]) {
        let idle = IdleTimeout::at_least(seconds);
        assert!((seconds..=seconds + seconds / 4).contains(&idle.seconds()), "{seconds}");
        assert_eq!(IdleTimeout::from_bits(idle.to_bits()), idle);
    }
    assert_eq!(IdleTimeout::at_least(u32::MAX).seconds(), 229_376);
}

#[test]
fn established_connections_survive_a_syn_flood() {
    let table = table(16);
    let established: Vec<_> = (0..8).map(|port| connection(socket(5, port), 1, 2)).collect();
    for connection in &established {
        assert_eq!(table.insert(connection, Tick(9)), Inserted::New(*connection));
        establish(&table, connection, Tick(9));
    }
    let mut refused = 0;
    for connection in (100..20_000).map(|port| connection(socket(6, port), 1, 2)) {
        refused += u32::from(table.insert(&connection, Tick(10)) != Inserted::New(connection));
        // A listener answers every SYN of a flood.
        let target = Target::FromBackend(connection.backend);
        let found = table.find(&lookup(&connection, target), Tick(10));
        found.into_iter().for_each(|found| found.note(Event::Answered, Tick(10)));
    }
    assert!(refused < 10_000, "{refused}");
    assert!(established.iter().all(|entry| find(&table, entry, Tick(10)) == Some(*entry)));
}

#[test]
fn tcp_lives_for_two_hours_and_a_closed_connection_for_a_minute() {
    let table = table(64);
    let connection = connection(socket(5, 1000), 1, 2);
    let note = |target, event, now| {
        table.find(&lookup(&connection, target), now).unwrap().note(event, now)
    };
    let (forward, reverse) =
        (Target::ToService(connection.service), Target::FromBackend(connection.backend));
    assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
    assert!(find(&table, &connection, Tick(60)).is_some());
    assert_eq!(find(&table, &connection, Tick(70)), None, "an unanswered connection expires");
    assert_eq!(table.insert(&connection, Tick(100)), Inserted::New(connection));
    establish(&table, &connection, Tick(100));
    assert!(find(&table, &connection, Tick(100 + 8_192)).is_some());
    // A half-closed connection keeps the long timeout, since one end still sends.
    note(forward, Event::ClientDone, Tick(7_000));
    assert!(find(&table, &connection, Tick(14_000)).is_some());
    note(reverse, Event::BackendDone, Tick(14_000));
    assert!(find(&table, &connection, Tick(14_060)).is_some());
    assert_eq!(find(&table, &connection, Tick(14_070)), None);
}

#[test]
fn forged_rst_is_undone_and_real_rst_closes() {
    let targets = |connection: &Connection| {
        [Target::ToService(connection.service), Target::FromBackend(connection.backend)]
    };
    let events = [(Event::ClientReset, Event::Spoken), (Event::BackendReset, Event::Answered)];
    for (side, (reset, data)) in events.into_iter().enumerate() {
        let table = table(64);
        let connection = connection(socket(5, 1000), 1, 2);
        let note = |side: usize, event, now| {
            let lookup = lookup(&connection, targets(&connection)[side]);
            table.find(&lookup, now).unwrap().note(event, now);
        };
        assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
        establish(&table, &connection, Tick(0));
        note(side, reset, Tick(10));
        note(side, data, Tick(60));
        assert!(find(&table, &connection, Tick(60 + 7_000)).is_some(), "{reset:?}");
        note(side, reset, Tick(7_060));
        // A packet from the other end that was in flight.
        note(1 - side, events[1 - side].1, Tick(7_061));
        assert!(find(&table, &connection, Tick(7_120)).is_some());
        assert_eq!(find(&table, &connection, Tick(7_130)), None, "{reset:?}");
    }
    // A client's packets alone do not establish a connection.
    let (table, connection) = (table(64), connection(socket(5, 1000), 1, 2));
    assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
    let found = || table.find(&lookup(&connection, targets(&connection)[0]), Tick(0)).unwrap();
    for event in [Event::ClientReset, Event::Spoken, Event::Spoken] {
        found().note(event, Tick(0));
    }
    assert!(found().phase().is_over());
}

#[test]
fn spoofed_handshake_gets_only_the_short_timeout() {
    use dataplane::wire::tcp::{ACK, FIN, RST, SYN};
    let (from_client, syn_ack) = (|flags| Event::of(flags, true), Event::of(SYN | ACK, false));
    let is_established = |events: &[Event]| {
        let (table, connection) = (table(64), connection(socket(5, 1000), 1, 2));
        assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
        let lookup = connection.request();
        for event in events {
            table.find(&lookup, Tick(0)).unwrap().note(*event, Tick(0));
        }
        find(&table, &connection, Tick(70)).is_some()
    };
    assert!(!is_established(&[syn_ack, from_client(ACK), syn_ack]));
    assert!(!is_established(&[syn_ack, from_client(FIN | ACK), syn_ack]));
    assert!(!is_established(&[syn_ack, from_client(ACK), Event::of(RST, false), syn_ack]));
    assert!(is_established(&[syn_ack, from_client(ACK)]));
    assert!(
        is_established(&[syn_ack, from_client(ACK), syn_ack, from_client(ACK)]),
        "the first ACK was lost"
    );
    let crossed_fin =
        [syn_ack, from_client(ACK), from_client(FIN | ACK), syn_ack, from_client(ACK)];
    assert!(is_established(&crossed_fin), "the backend may still answer");
    assert!(!is_established(
        &[&crossed_fin[..], &[Event::of(FIN | ACK, false), from_client(ACK)]].concat()
    ));
    let forged_reset =
        [syn_ack, from_client(ACK), syn_ack, Event::of(RST, false), Event::of(ACK, false)];
    assert!(
        is_established(&forged_reset),
        "the SYN-ACK and the RST were forged, since the backend still sends"
    );
}

#[test]
fn active_flow_does_not_expire_and_rarely_stores_its_expiry() {
    let table = table(64);
    let (protocol, idle) = (protocol::UDP, IdleTimeout::UDP);
    let connection = Connection { protocol, idle, ..connection(socket(5, 53), 1, 2) };
    assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
    let request = connection.request();
    let (mut stores, mut state) = (0, None);
    for second in 0..1_000 {
        let found = table.find(&request, Tick(second)).unwrap();
        stores += u32::from(state.replace(found.state) != Some(found.state));
        found.note(Event::Spoken, Tick(second));
    }
    assert!(stores < 300, "{stores}");
    assert!(table.find(&request, Tick(1_100)).is_none());
}

#[test]
fn retain_removes_rejected_connections() {
    let table = table(1_000);
    let connections: Vec<_> = (0..200)
        .map(|port| connection(socket(5, port), 1, u8::try_from(port % 3).unwrap()))
        .collect();
    assert!(connections.iter().all(|entry| table.insert(entry, Tick(9)) == Inserted::New(*entry)));
    table.retain(Tick(9), |entry| entry.backend != socket(2, 8080));
    for entry in &connections {
        assert_eq!(find(&table, entry, Tick(9)).is_some(), entry.backend != socket(2, 8080));
        assert_ne!(
            table.insert(entry, Tick(9)),
            Inserted::Full,
            "the removed entry's slot is free"
        );
    }
}

#[test]
fn four_million_connections_take_109_bytes_each() {
    let lines = lines_for(4 << 20);
    assert!(lines * 64 <= (4 << 20) * 109, "{} bytes each", lines * 64 / (4 << 20));
    let capacity = 20_000;
    let many_clients = (0..100).flat_map(|host| (0..200).map(move |port| socket(host, port)));
    // One client with as many ports as Linux has: some differ only in their upper bits.
    let one_client = (32_768..52_768).map(|port| socket(5, port));
    for clients in [many_clients.collect::<Vec<_>>(), one_client.collect()] {
        let table = table(capacity);
        let refusals = clients.into_iter().filter(|client| {
            let connection = connection(*client, 200, 201);
            let is_refused = table.insert(&connection, Tick(0)) != Inserted::New(connection);
            // Established connections are not evicted.
            establish(&table, &connection, Tick(0));
            is_refused
        });
        let refusals = refusals.count();
        assert!(refusals <= capacity / 100, "{refusals} of {capacity}");
    }
}

#[test]
fn one_socket_reaches_a_hundred_thousand_destinations() {
    let table = table(1 << 18);
    let entry_to = |number: u32| {
        let service =
            Socket { address: Address::v4((0x0a10_0000 + number).to_be_bytes()), port: 53 };
        Connection { service, backend: service, ..connection(socket(5, 1000), 1, 2) }
    };
    for connection in (0..100_000).map(entry_to) {
        assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
        establish(&table, &connection, Tick(0));
    }
    assert!((0..100_000).map(entry_to).all(|entry| find(&table, &entry, Tick(0)) == Some(entry)));
}

/// The kernel's defaults are 30 s, and 120 s once a flow is more than one exchange.
#[test]
fn udp_timeouts_are_no_shorter_than_the_kernels() {
    for (events, seconds) in [
        (&[][..], 30),
        (&[Event::Answered], 30),
        (&[Event::Answered, Event::Spoken], 120),
        (&[Event::Answered, Event::Answered], 120),
    ] {
        let (table, protocol, idle) = (table(64), protocol::UDP, IdleTimeout::UDP);
        let connection = Connection { protocol, idle, ..connection(socket(5, 53), 1, 2) };
        assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
        for event in events {
            table.find(&connection.request(), Tick(0)).unwrap().note(*event, Tick(0));
        }
        assert!(find(&table, &connection, Tick(seconds)).is_some(), "{events:?}");
        assert!(find(&table, &connection, Tick(seconds * 5 / 4)).is_none(), "{events:?}");
    }
}

#[test]
fn offload_probe_creates_and_ends_no_entry() {
    let (table, existing) = (table(64), connection(socket(5, 1000), 1, 2));
    assert_eq!(table.insert(&existing, Tick(0)), Inserted::New(existing));
    let found = || table.find(&existing.request(), Tick(0)).unwrap();
    for (mode, phase) in
        [(probe::Mode::Inspect, Phase::Opening), (probe::Mode::Replay, Phase::Answered)]
    {
        probe::run(mode, || {
            assert_eq!(table.insert(&connection(socket(6, 1000), 1, 2), Tick(0)), Inserted::Full);
            assert!(!found().end());
            found().note(Event::Accepted, Tick(0));
        });
        assert_eq!(table.iter(Tick(0)).collect::<Vec<_>>(), [(existing, phase)]);
    }
}

/// A process can die after any store of an insertion, with the buckets locked.
#[test]
fn a_crash_in_an_insertion_leaves_no_lock_and_no_half_entry() {
    let (old, new) = (connection(socket(5, 1000), 1, 2), connection(socket(6, 2000), 3, 4));
    let words = |table: &Table| -> Vec<u64> {
        table
            .lines
            .iter()
            .flat_map(|line| &line.0)
            .map(|word| word.load(Ordering::Relaxed))
            .collect()
    };
    let table = Table::new(SharedLines::heap(LINES), SEED);
    assert_eq!(table.insert(&old, Tick(0)), Inserted::New(old));
    let (before, filling) = (words(&table), table.state((0, 0)).filling());
    // The old connection has expired, so the new one reuses its slot.
    assert_eq!(table.insert(&new, Tick(100)), Inserted::New(new));
    let after = words(&table);
    let changed: Vec<_> =
        (1..after.len()).filter(|index| before[*index] != after[*index]).collect();
    for written in 0..1_u32 << changed.len() {
        let (lines, mut image) = (SharedLines::heap(LINES), before.clone());
        image[0] = filling.0;
        for (_, index) in changed.iter().enumerate().filter(|(bit, _)| written >> bit & 1 != 0) {
            image[*index] = after[*index];
        }
        for (word, value) in lines.iter().flat_map(|line| &line.0).zip(image) {
            word.store(value, Ordering::Relaxed);
        }
        let table = Table::new(lines, SEED);
        assert_eq!((table.iter(Tick(100)).count(), find(&table, &new, Tick(100))), (0, None));
        for entry in (0..8).map(|port| connection(socket(6, 2000 + port), 3, 4)) {
            assert_eq!(table.insert(&entry, Tick(100)), Inserted::New(entry));
            establish(&table, &entry, Tick(100));
            assert_eq!(find(&table, &entry, Tick(100)), Some(entry));
        }
    }
}

#[test]
fn import_keeps_states_timeouts_and_ports_when_networks_are_renumbered() {
    let old = table(64);
    let removed = Connection { segment: SegmentId(8), ..connection(socket(5, 1000), 1, 2) };
    let connections =
        [connection(socket(5, 1000), 1, 2), connection(socket(5, 1000), 3, 2), removed]
            .map(|entry| insert_new(&old, entry, Tick(0)));
    establish(&old, &connections[0], Tick(0));
    let new = Table::new(SharedLines::heap(lines_for(1_000)), !SEED);
    assert_eq!(new.import(&old, &|number| (number == 7).then_some(9), Tick(10)), 0);
    let [open, opening] =
        [0, 1].map(|index| Connection { segment: SegmentId(9), ..connections[index] });
    assert_ne!(opening.source, opening.client.port);
    assert_eq!(new.iter(Tick(10)).count(), 2);
    assert_eq!(
        [&open, &opening].map(|entry| find(&new, entry, Tick(60))),
        [Some(open), Some(opening)]
    );
    assert_eq!([&open, &opening].map(|entry| find(&new, entry, Tick(7_000))), [Some(open), None]);
}

proptest! {
    /// Uses few source ports, so that tuples clash.
    #[test]
    fn conntrack_table_agrees_with_a_hash_map(
        steps in prop::collection::vec((0u8..3, 0u16..9, 0u8..6, 0u8..3, 0u32..40), 0..300)
    ) {
        let table = table(1_000);
        let mut model: HashMap<(Socket, Socket), (Connection, u32)> = HashMap::new();
        let mut now = 0;
        for (host, port, service, backend, pause) in steps {
            now += pause;
            // Three base ports, each with two of its preferred substitutes.
            let port = (1 + port / 3) | ((port % 3) << 14);
            let new = connection(socket(host, port), 100 + service, 200 + backend);
            let new = Connection { protocol: protocol::UDP, idle: IdleTimeout::UDP, ..new };
            // Without a reply, an entry lives for 30 s, plus an eighth, plus 1 s.
            model.retain(|_, (_, since)| now - *since <= 34);
            let is_free = |source: &u16| !model.values().any(|(other, _)| {
                let ends = |entry: &Connection| (entry.client.address, entry.backend);
                ends(other) == ends(&new) && other.source == *source
            });
            let source = [0, 1, 2, 3].map(|high| port ^ high << 14).into_iter().find(is_free);
            let inserted = table.insert(&new, Tick(now));
            let expected = match (model.get(&(new.client, new.service)), inserted) {
                (Some((known, _)), _) => Inserted::Known(*known),
                (None, Inserted::New(inserted)) if is_free(&inserted.source) => {
                    let new = Connection { source: source.unwrap_or(inserted.source), ..new };
                    model.insert((new.client, new.service), (new, now));
                    Inserted::New(new)
                }
                (None, other) => return Err(TestCaseError::fail(format!("{other:?}"))),
            };
            prop_assert_eq!(inserted, expected);
            prop_assert_eq!(table.iter(Tick(now)).count(), model.len());
            for (known, _) in model.values() {
                prop_assert_eq!(find(&table, known, Tick(now)), Some(*known));
            }
        }
    }
}

mod outward {
    //! SNAT connections to external hosts.

    use std::collections::HashSet;

    use super::super::snat::{SnatAddress, SnatLookup};
    use super::*;

    const SNAT_HOST: u8 = 200;

    fn outward(segment: u16, endpoint: Socket, remote: Socket) -> Connection {
        Connection {
            segment: SegmentId(segment),
            client: remote,
            source: remote.port,
            service: socket(SNAT_HOST, 0),
            backend: endpoint,
            ..connection(remote, 1, 2)
        }
    }

    fn snat_lookup(connection: &Connection) -> SnatLookup {
        let Connection { segment, protocol, client, backend, .. } = *connection;
        SnatLookup { segment, protocol, own: backend, remote: client }
    }

    /// Looks up a connection in both directions, and checks that the results agree.
    fn find_both_directions(
        table: &Table,
        snat_lookup: &SnatLookup,
        snat_address: SnatAddress,
        now: Tick,
    ) -> Option<Connection> {
        let forward = table.outward(snat_lookup, snat_address, now)?.connection;
        let reverse =
            table.inward(forward.protocol, forward.client, (forward.service, snat_address), now);
        assert_eq!(
            reverse.map(|found| found.connection),
            Some(forward),
            "the reply finds the same connection"
        );
        Some(forward)
    }

    /// Returns how many connections to one remote socket fit, and how many of them keep their source ports.
    fn count_fitting(
        snat_address: SnatAddress,
        endpoint: impl Iterator<Item = Socket>,
    ) -> [usize; 2] {
        let table = table(1 << 17);
        let (remote, mut used_ports, mut kept_ports) = (socket(9, 443), HashSet::new(), 0);
        for endpoint in endpoint {
            let entry = outward(1, endpoint, remote);
            let Inserted::New(inserted) = table.insert_outward(&entry, snat_address, Tick(9))
            else {
                break;
            };
            assert!(used_ports.insert(inserted.service.port) && inserted.service.port >= 1024);
            kept_ports += usize::from(inserted.service.port == endpoint.port);
            for event in [Event::Answered, Event::Spoken] {
                let found = table.outward(&snat_lookup(&entry), snat_address, Tick(9));
                found.unwrap().note(event, Tick(9));
            }
            assert_eq!(
                find_both_directions(&table, &snat_lookup(&entry), snat_address, Tick(9)),
                Some(inserted)
            );
            assert_eq!(
                table.insert_outward(&entry, snat_address, Tick(9)),
                Inserted::Known(inserted)
            );
        }
        [used_ports.len(), kept_ports]
    }

    #[test]
    fn snat_fits_thousands_of_connections_to_one_destination() {
        let [count, _] =
            count_fitting(SnatAddress::Shared, (10_000..14_096).map(|port| socket(5, port)));
        assert!(count > 1_000, "{count}");
        // A full ephemeral port range, from one endpoint and from two that use the same ports.
        let sockets = |host| (32_768..61_000).map(move |port| socket(host, port));
        assert_eq!(count_fitting(SnatAddress::Own, sockets(5)), [28_232; 2]);
        let even_sockets = |host| sockets(host).step_by(2);
        let interleaved =
            even_sockets(5).zip(even_sockets(6)).flat_map(|(first, other)| [first, other]);
        assert_eq!(count_fitting(SnatAddress::Own, interleaved), [28_232, 14_116]);
        // A whole subnet of hosts that use one source port, as NTP clients do.
        assert_eq!(
            count_fitting(SnatAddress::Own, (0..=255).map(|host| socket(host, 1123))),
            [256, 1]
        );
    }

    #[test]
    fn snat_port_of_an_evicted_connection_is_reused() {
        for snat_address in [SnatAddress::Shared, SnatAddress::Own] {
            // With two buckets, all connections compete for the same slots.
            let table = Table::new(SharedLines::heap(2 * LINES), SEED);
            let from_port = |port| outward(1, socket(5, port), socket(9, 443));
            for port in 1..500 {
                let Inserted::New(inserted) =
                    table.insert_outward(&from_port(port), snat_address, Tick(9))
                else {
                    panic!("half-open connections are evicted")
                };
                let found = find_both_directions(
                    &table,
                    &snat_lookup(&from_port(port)),
                    snat_address,
                    Tick(9),
                );
                assert_eq!(found, Some(inserted));
            }
            let found: Vec<_> = table.iter(Tick(9)).map(|(entry, _)| entry.service).collect();
            assert_eq!(found.iter().collect::<HashSet<_>>().len(), found.len());
        }
    }

    /// The server may still have the previous connection in TIME-WAIT.
    #[test]
    fn snat_avoids_ports_of_recently_closed_connections() {
        let (table, mut used_ports) = (table(1 << 17), HashSet::new());
        for host in 0..=255 {
            let entry = outward(1, socket(host, 5060), socket(9, 443));
            let inserted = table.insert_outward(&entry, SnatAddress::Own, Tick(9));
            let Inserted::New(inserted) = inserted else { panic!("{inserted:?}") };
            assert!(used_ports.insert(inserted.service.port));
            let found = table.outward(&snat_lookup(&entry), SnatAddress::Own, Tick(9));
            found.unwrap().note(Event::ClientReset, Tick(9));
        }
    }

    #[test]
    fn snat_ports_stay_taken_until_closed_connections_expire() {
        let table = Table::new(SharedLines::heap(2 * LINES), SEED);
        let from_port = |port| outward(1, socket(5, port), socket(9, 443));
        let has_port =
            |port, now| table.has_port(&snat_lookup(&from_port(port)), SnatAddress::Shared, now);
        for port in 0..16 {
            assert!(has_port(port, Tick(9)));
            let inserted = table.insert_outward(&from_port(port), SnatAddress::Shared, Tick(9));
            assert!(matches!(inserted, Inserted::New(_)), "{inserted:?}");
            let found = table.outward(&snat_lookup(&from_port(port)), SnatAddress::Shared, Tick(9));
            found.unwrap().note(Event::ClientReset, Tick(9));
        }
        assert!(!has_port(16, Tick(60)));
        assert!(has_port(16, Tick(80)));
    }

    proptest! {
        /// After any sequence of operations, no two live SNAT connections look the same to an external host.
        #[test]
        fn snat_tuples_are_unique(
            steps in prop::collection::vec((1u16..4, 1u8..4, 1u16..67, 0u8..4, 0u32..40), 0..500),
            is_own in any::<bool>(),
        ) {
            let outside = if is_own { SnatAddress::Own } else { SnatAddress::Shared };
            let table = Table::new(SharedLines::heap(3 * LINES), SEED);
            let mut now = Tick(9);
            for (segment, host, port, operation, pause) in steps {
                now = now.after(pause / 8);
                // Few low port bits, each with several high parts.
                let port = (port % 8) | ((port / 8) << 12);
                let candidate = outward(segment, socket(host, port), socket(9, 443));
                match operation {
                    0 => {
                        let _ = table.insert(&connection(socket(host, port), 1, 2), now);
                    }
                    1 => if let Some(found) = table.outward(&snat_lookup(&candidate), outside, now) {
                        found.note(Event::Answered, now);
                        found.note(Event::Spoken, now);
                    },
                    _ => if let Inserted::New(inserted) | Inserted::Known(inserted) =
                        table.insert_outward(&candidate, outside, now)
                    {
                        let found = find_both_directions(&table, &snat_lookup(&candidate), outside, now);
                        prop_assert_eq!(found, Some(inserted));
                        prop_assert_eq!(snat_lookup(&inserted), snat_lookup(&candidate));
                    },
                }
                let entries: Vec<_> = table.iter(now).map(|(entry, _)| entry).collect();
                let outside: Vec<_> = entries
                    .iter()
                    .filter(|entry| entry.service.address == socket(SNAT_HOST, 0).address)
                    .map(|entry| (entry.client, entry.service))
                    .collect();
                let unique_tuples: HashSet<_> = outside.iter().collect();
                prop_assert_eq!(unique_tuples.len(), outside.len());
            }
        }
    }
}

#[test]
fn scans_find_every_entry_and_leave_unused_pages_unallocated() {
    use std::os::unix::fs::MetadataExt;

    let lines = SharedLines::create("heddle-test", LAYOUT, lines_for(1 << 19)).unwrap();
    let file = std::fs::File::from(lines.fd().unwrap().try_clone_to_owned().unwrap());
    let (table, now) = (Table::new(lines, SEED), Tick(1));
    for port in 1..=67 {
        insert_new(&table, connection(socket(2, port), 100, 3), now);
    }
    let blocks = file.metadata().unwrap().blocks();
    assert_eq!(table.iter(now).count(), 67);
    // A group of buckets has two pages more than one of its entries, at most.
    assert!((file.metadata().unwrap().blocks() - blocks) * 512 <= 67 * 2 * 4096);
}
