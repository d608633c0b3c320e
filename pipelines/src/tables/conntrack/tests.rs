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

fn question(connection: &Connection, way: Target) -> Lookup {
    let Connection { segment, protocol, client, .. } = *connection;
    Lookup { segment, protocol, client, way }
}

fn find(table: &Table, connection: &Connection, now: Tick) -> Option<Connection> {
    let there = table.find(&question(connection, Target::ToService(connection.service)), now);
    let client = Socket { port: connection.source, ..connection.client };
    let back = Lookup { client, ..question(connection, Target::FromBackend(connection.backend)) };
    let back = table.find(&back, now);
    let [there, back] = [there, back].map(|found| found.map(|found| found.connection));
    assert_eq!(there, back, "it is found in both directions, or in none");
    there
}

/// Has both ends speak.
fn establish(table: &Table, connection: &Connection, now: Tick) {
    let turns = [
        (Target::FromBackend(connection.backend), Event::Answered),
        (Target::ToService(connection.service), Event::Spoken),
    ];
    for (way, turn) in turns {
        let found = table.find(&question(connection, way), now);
        found.into_iter().for_each(|found| found.note(turn, now));
    }
}

#[test]
fn a_connection_comes_back_as_it_was() {
    let table = table(64);
    let v6 = |last| Address::v6([0xfd, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, last]);
    let ends = [1, 2, 3].map(|last| Socket { address: v6(last), port: 0xff00 | u16::from(last) });
    let [client, service, backend] = ends;
    let long = Connection { client, service, backend, ..connection(client, 1, 2) };
    for connection in [connection(socket(5, u16::MAX), 1, 2), long] {
        assert_eq!(find(&table, &connection, Tick(9)), None);
        assert_eq!(table.insert(&connection, Tick(9)), Inserted::New(connection));
        assert_eq!(find(&table, &connection, Tick(9)), Some(connection));
        let other = Connection { segment: SegmentId(8), ..connection };
        assert_eq!(find(&table, &other, Tick(9)), None);
    }
    assert_eq!(table.iter(Tick(9)).count(), 2);
}

#[test]
fn who_comes_second_obeys_the_first() {
    let table = table(64);
    let first = connection(socket(5, 1000), 1, 2);
    assert_eq!(table.insert(&first, Tick(9)), Inserted::New(first));
    let second = connection(socket(5, 1000), 1, 3);
    assert_eq!(table.insert(&second, Tick(9)), Inserted::Known(first));
}

#[test]
fn a_backend_can_tell_connections_from_one_port_apart() {
    let table = table(64);
    let mut sources = Vec::new();
    for service in 10..14 {
        let asked = connection(socket(5, 1000), service, 2);
        let Inserted::New(given) = table.insert(&asked, Tick(9)) else { panic!("{sources:?}") };
        assert_eq!(find(&table, &given, Tick(9)), Some(given));
        sources.push(given.source);
    }
    assert_eq!(sources, [1000, 1000 | 1 << 14, 1000 | 2 << 14, 1000 | 3 << 14]);
    // Further ones get random ports.
    let Inserted::New(fifth) = table.insert(&connection(socket(5, 1000), 17, 2), Tick(9)) else {
        panic!("there are other ports")
    };
    assert!(!sources.contains(&fifth.source) && find(&table, &fifth, Tick(9)) == Some(fifth));
    // At another backend its own port is free.
    let other = connection(socket(5, 1000), 14, 3);
    assert_eq!(table.insert(&other, Tick(9)), Inserted::New(other));
    // Who has that port himself is the one who gets another.
    let Inserted::New(given) = table.insert(&connection(socket(5, 1000 | 1 << 14), 15, 3), Tick(9))
    else {
        panic!("there is room")
    };
    assert_eq!(given.source, 1000 | 1 << 14);
    // What has a checksum over its ports keeps them.
    let of_sctp = |service| Connection {
        protocol: protocol::SCTP,
        ..connection(socket(5, 1000), service, 2)
    };
    assert_eq!(table.insert(&of_sctp(1), Tick(9)), Inserted::New(of_sctp(1)));
    assert_eq!(table.insert(&of_sctp(2), Tick(9)), Inserted::Clash);
    // A closed connection keeps its port while there are others, since its backend may be in TIME-WAIT.
    let third = Connection { source: sources[2], ..connection(socket(5, 1000), 12, 2) };
    let about = question(&third, Target::ToService(third.service));
    table.find(&about, Tick(9)).unwrap().note(Event::ClientReset, Tick(9));
    let later = table.insert(&connection(socket(5, 1000), 16, 2), Tick(9));
    assert!(matches!(later, Inserted::New(later) if !sources.contains(&later.source)));
    assert!(table.find(&about, Tick(9)).is_some());
}

#[test]
fn where_a_client_went_last_is_remembered_for_a_while() {
    let table = table(64);
    let first = connection(socket(5, 1000), 1, 2);
    let about = |port| Lookup {
        client: socket(5, port),
        ..question(&first, Target::ToService(first.service))
    };
    assert_eq!(table.last(&about(1000), Tick(0)), None);
    table.remember(&first, IdleTimeout::at_least(64), Tick(0));
    assert_eq!(table.last(&about(2000), Tick(60)), Some(first.backend));
    assert_eq!(table.last(&about(2000), Tick(100)), None);
    table.remember(&first, IdleTimeout::at_least(64), Tick(100));
    table.remember(&first, IdleTimeout::at_least(64), Tick(150));
    assert_eq!(table.last(&about(2000), Tick(200)), Some(first.backend));
    table.remember(&connection(socket(5, 1000), 1, 3), IdleTimeout::at_least(64), Tick(200));
    assert_eq!(table.last(&about(2000), Tick(200)), Some(socket(3, 8080)));
    assert_eq!(table.iter(Tick(200)).count(), 0, "it is no connection");
    table.retain(Tick(200), |_| false);
    assert_eq!(table.last(&about(2000), Tick(200)), Some(socket(3, 8080)));
}

#[test]
fn times_are_at_least_as_long_as_asked_and_a_quarter_longer_at_most() {
    for seconds in (4..1_000).chain([7_860, 86_400, 229_376]) {
        let idle = IdleTimeout::at_least(seconds);
        assert!((seconds..=seconds + seconds / 4).contains(&idle.seconds()), "{seconds}");
        assert_eq!(IdleTimeout::from_bits(idle.to_bits()), idle);
    }
    assert_eq!(IdleTimeout::at_least(u32::MAX).seconds(), 229_376);
}

#[test]
fn established_connections_outlive_a_flood_of_new_ones() {
    let table = table(16);
    let established: Vec<_> = (0..8).map(|port| connection(socket(5, port), 1, 2)).collect();
    for connection in &established {
        assert_eq!(table.insert(connection, Tick(9)), Inserted::New(*connection));
        establish(&table, connection, Tick(9));
    }
    let mut refused = 0;
    for connection in (100..20_000).map(|port| connection(socket(6, port), 1, 2)) {
        refused += u32::from(table.insert(&connection, Tick(10)) != Inserted::New(connection));
        // Listeners answer whoever asks.
        let way = Target::FromBackend(connection.backend);
        let found = table.find(&question(&connection, way), Tick(10));
        found.into_iter().for_each(|found| found.note(Event::Answered, Tick(10)));
    }
    assert!(refused < 10_000, "{refused}");
    assert!(established.iter().all(|one| find(&table, one, Tick(10)) == Some(*one)));
}

#[test]
fn tcp_lives_for_two_hours_and_a_closed_connection_for_a_minute() {
    let table = table(64);
    let connection = connection(socket(5, 1000), 1, 2);
    let note =
        |way, turn, now| table.find(&question(&connection, way), now).unwrap().note(turn, now);
    let (there, back) =
        (Target::ToService(connection.service), Target::FromBackend(connection.backend));
    assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
    assert!(find(&table, &connection, Tick(60)).is_some());
    assert_eq!(find(&table, &connection, Tick(70)), None, "nobody answered");
    assert_eq!(table.insert(&connection, Tick(100)), Inserted::New(connection));
    establish(&table, &connection, Tick(100));
    assert!(find(&table, &connection, Tick(100 + 8_192)).is_some());
    // Half closed it may be for as long: somebody still sends.
    note(there, Event::ClientDone, Tick(7_000));
    assert!(find(&table, &connection, Tick(14_000)).is_some());
    note(back, Event::BackendDone, Tick(14_000));
    assert!(find(&table, &connection, Tick(14_060)).is_some());
    assert_eq!(find(&table, &connection, Tick(14_070)), None);
}

/// Who is said to have given up speaks on, or not.
#[test]
fn a_forged_reset_ends_nothing_and_a_real_one_does() {
    let ways = |connection: &Connection| {
        [Target::ToService(connection.service), Target::FromBackend(connection.backend)]
    };
    let turns = [(Event::ClientReset, Event::Spoken), (Event::BackendReset, Event::Answered)];
    for (side, (reset, speaks)) in turns.into_iter().enumerate() {
        let table = table(64);
        let connection = connection(socket(5, 1000), 1, 2);
        let note = |side: usize, turn, now| {
            let question = question(&connection, ways(&connection)[side]);
            table.find(&question, now).unwrap().note(turn, now);
        };
        assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
        establish(&table, &connection, Tick(0));
        note(side, reset, Tick(10));
        note(side, speaks, Tick(60));
        assert!(find(&table, &connection, Tick(60 + 7_000)).is_some(), "{reset:?}");
        note(side, reset, Tick(7_060));
        // What was on its way meanwhile.
        note(1 - side, turns[1 - side].1, Tick(7_061));
        assert!(find(&table, &connection, Tick(7_120)).is_some());
        assert_eq!(find(&table, &connection, Tick(7_130)), None, "{reset:?}");
    }
    // Nobody opens a connection by himself.
    let (table, connection) = (table(64), connection(socket(5, 1000), 1, 2));
    assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
    let found = || table.find(&question(&connection, ways(&connection)[0]), Tick(0)).unwrap();
    for turn in [Event::ClientReset, Event::Spoken, Event::Spoken] {
        found().note(turn, Tick(0));
    }
    assert!(found().phase().is_over());
}

#[test]
fn a_handshake_that_the_backend_does_not_believe_holds_no_place() {
    use dataplane::wire::tcp::{ACK, FIN, RST, SYN};
    let (asks, accepts) = (|flags| Event::of(flags, true), Event::of(SYN | ACK, false));
    let lasts = |turns: &[Event]| {
        let (table, connection) = (table(64), connection(socket(5, 1000), 1, 2));
        assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
        let question = question(&connection, Target::ToService(connection.service));
        for turn in turns {
            table.find(&question, Tick(0)).unwrap().note(*turn, Tick(0));
        }
        find(&table, &connection, Tick(70)).is_some()
    };
    assert!(!lasts(&[accepts, asks(ACK), accepts]));
    assert!(!lasts(&[accepts, asks(FIN | ACK), accepts]));
    assert!(!lasts(&[accepts, asks(ACK), Event::of(RST, false), accepts]));
    assert!(lasts(&[accepts, asks(ACK)]));
    assert!(lasts(&[accepts, asks(ACK), accepts, asks(ACK)]), "the first one was lost");
    let crossed = [accepts, asks(ACK), asks(FIN | ACK), accepts, asks(ACK)];
    assert!(lasts(&crossed), "the backend may still answer");
    assert!(!lasts(&[&crossed[..], &[Event::of(FIN | ACK, false), asks(ACK)]].concat()));
    let forged = [accepts, asks(ACK), accepts, Event::of(RST, false), Event::of(ACK, false)];
    assert!(lasts(&forged), "somebody has said both in the name of a backend that speaks on");
}

#[test]
fn one_that_is_used_does_not_expire_and_is_seldom_stored() {
    let table = table(64);
    let (protocol, idle) = (protocol::UDP, IdleTimeout::UDP);
    let connection = Connection { protocol, idle, ..connection(socket(5, 53), 1, 2) };
    assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
    let ask = question(&connection, Target::ToService(connection.service));
    let (mut stored, mut state) = (0, None);
    for second in 0..1_000 {
        let found = table.find(&ask, Tick(second)).unwrap();
        stored += u32::from(state.replace(found.state) != Some(found.state));
        found.note(Event::Spoken, Tick(second));
    }
    assert!(stored < 300, "{stored}");
    assert!(table.find(&ask, Tick(1_100)).is_none());
}

#[test]
fn what_is_not_wanted_ends() {
    let table = table(1_000);
    let all: Vec<_> = (0..200)
        .map(|port| connection(socket(5, port), 1, u8::try_from(port % 3).unwrap()))
        .collect();
    assert!(all.iter().all(|one| table.insert(one, Tick(9)) == Inserted::New(*one)));
    table.retain(Tick(9), |one| one.backend != socket(2, 8080));
    for one in &all {
        assert_eq!(find(&table, one, Tick(9)).is_some(), one.backend != socket(2, 8080));
        assert_ne!(table.insert(one, Tick(9)), Inserted::Full, "its place is free");
    }
}

#[test]
fn four_million_fit_into_109_bytes_each() {
    let lines = lines_for(4 << 20);
    assert!(lines * 64 <= (4 << 20) * 109, "{} bytes each", lines * 64 / (4 << 20));
    let capacity = 20_000;
    let many = (0..100).flat_map(|host| (0..200).map(move |port| socket(host, port)));
    // As many as Linux has ports for: some of them differ in the upper bits alone.
    let one = (32_768..52_768).map(|port| socket(5, port));
    for clients in [many.collect::<Vec<_>>(), one.collect()] {
        let table = table(capacity);
        let full = clients.into_iter().filter(|client| {
            let connection = connection(*client, 200, 201);
            let refused = table.insert(&connection, Tick(0)) != Inserted::New(connection);
            // So that none gives way.
            establish(&table, &connection, Tick(0));
            refused
        });
        let full = full.count();
        assert!(full <= capacity / 100, "{full} of {capacity}");
    }
}

#[test]
fn one_socket_reaches_a_hundred_thousand_destinations() {
    let table = table(1 << 18);
    let to = |number: u32| {
        let service =
            Socket { address: Address::v4((0x0a10_0000 + number).to_be_bytes()), port: 53 };
        Connection { service, backend: service, ..connection(socket(5, 1000), 1, 2) }
    };
    for connection in (0..100_000).map(to) {
        assert_eq!(table.insert(&connection, Tick(0)), Inserted::New(connection));
        establish(&table, &connection, Tick(0));
    }
    assert!((0..100_000).map(to).all(|one| find(&table, &one, Tick(0)) == Some(one)));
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
fn a_probe_creates_and_ends_nothing() {
    let (table, known) = (table(64), connection(socket(5, 1000), 1, 2));
    assert_eq!(table.insert(&known, Tick(0)), Inserted::New(known));
    let found = || table.find(&known.request(), Tick(0)).unwrap();
    for (mode, phase) in
        [(probe::Mode::Inspect, Phase::Opening), (probe::Mode::Replay, Phase::Answered)]
    {
        probe::run(mode, || {
            assert_eq!(table.insert(&connection(socket(6, 1000), 1, 2), Tick(0)), Inserted::Full);
            assert!(!found().end());
            found().note(Event::Accepted, Tick(0));
        });
        assert_eq!(table.iter(Tick(0)).collect::<Vec<_>>(), [(known, phase)]);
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
    // The first has expired, so this reuses its slot.
    assert_eq!(table.insert(&new, Tick(100)), Inserted::New(new));
    let after = words(&table);
    let changed: Vec<_> = (1..after.len()).filter(|at| before[*at] != after[*at]).collect();
    for written in 0..1_u32 << changed.len() {
        let (lines, mut image) = (SharedLines::heap(LINES), before.clone());
        image[0] = filling.0;
        for (_, at) in changed.iter().enumerate().filter(|(bit, _)| written >> bit & 1 != 0) {
            image[*at] = after[*at];
        }
        for (word, value) in lines.iter().flat_map(|line| &line.0).zip(image) {
            word.store(value, Ordering::Relaxed);
        }
        let table = Table::new(lines, SEED);
        assert_eq!((table.iter(Tick(100)).count(), find(&table, &new, Tick(100))), (0, None));
        for one in (0..8).map(|port| connection(socket(6, 2000 + port), 3, 4)) {
            assert_eq!(table.insert(&one, Tick(100)), Inserted::New(one));
            establish(&table, &one, Tick(100));
            assert_eq!(find(&table, &one, Tick(100)), Some(one));
        }
    }
}

#[test]
fn an_import_keeps_phases_timeouts_and_ports_under_new_numbers() {
    let old = table(64);
    let gone = Connection { segment: SegmentId(8), ..connection(socket(5, 1000), 1, 2) };
    let all =
        [connection(socket(5, 1000), 1, 2), connection(socket(5, 1000), 3, 2), gone].map(|one| {
            let Inserted::New(given) = old.insert(&one, Tick(0)) else { panic!("{one:?}") };
            given
        });
    establish(&old, &all[0], Tick(0));
    let new = Table::new(SharedLines::heap(lines_for(1_000)), !SEED);
    assert_eq!(new.import(&old, &|number| (number == 7).then_some(9), Tick(10)), 0);
    let [open, opening] = [0, 1].map(|at| Connection { segment: SegmentId(9), ..all[at] });
    assert_ne!(opening.source, opening.client.port);
    assert_eq!(new.iter(Tick(10)).count(), 2);
    assert_eq!([&open, &opening].map(|one| find(&new, one, Tick(60))), [Some(open), Some(opening)]);
    assert_eq!([&open, &opening].map(|one| find(&new, one, Tick(7_000))), [Some(open), None]);
}

proptest! {
    /// With few ports, so that tuples clash.
    #[test]
    fn the_table_agrees_with_a_map(
        steps in prop::collection::vec((0u8..3, 0u16..9, 0u8..6, 0u8..3, 0u32..40), 0..300)
    ) {
        let table = table(1_000);
        let mut model: HashMap<(Socket, Socket), (Connection, u32)> = HashMap::new();
        let mut now = 0;
        for (host, port, service, backend, pause) in steps {
            now += pause;
            // Three ports, each with two others that it is given first.
            let port = (1 + port / 3) | ((port % 3) << 14);
            let new = connection(socket(host, port), 100 + service, 200 + backend);
            let new = Connection { protocol: protocol::UDP, idle: IdleTimeout::UDP, ..new };
            // Without a reply it lives for 30 s, an eighth more, and one.
            model.retain(|_, (_, since)| now - *since <= 34);
            let is_free = |source: &u16| !model.values().any(|(other, _)| {
                let ends = |one: &Connection| (one.client.address, one.backend);
                ends(other) == ends(&new) && other.source == *source
            });
            let source = [0, 1, 2, 3].map(|high| port ^ high << 14).into_iter().find(is_free);
            let inserted = table.insert(&new, Tick(now));
            let expected = match (model.get(&(new.client, new.service)), inserted) {
                (Some((known, _)), _) => Inserted::Known(*known),
                (None, Inserted::New(given)) if is_free(&given.source) => {
                    let new = Connection { source: source.unwrap_or(given.source), ..new };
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
    //! Connections to the outside.

    use std::collections::HashSet;

    use super::super::snat::{SnatAddress, SnatLookup};
    use super::*;

    /// As whom endpoints are known.
    const OUTSIDE: u8 = 200;

    fn outward(segment: u16, own: Socket, remote: Socket) -> Connection {
        Connection {
            segment: SegmentId(segment),
            client: remote,
            source: remote.port,
            service: socket(OUTSIDE, 0),
            backend: own,
            ..connection(remote, 1, 2)
        }
    }

    fn asked(connection: &Connection) -> SnatLookup {
        let Connection { segment, protocol, client, backend, .. } = *connection;
        SnatLookup { segment, protocol, own: backend, remote: client }
    }

    /// The connection as it is found by what leaves and by what comes back.
    fn both_ways(
        table: &Table,
        asked: &SnatLookup,
        outside: SnatAddress,
        now: Tick,
    ) -> Option<Connection> {
        let there = table.outward(asked, outside, now)?.connection;
        let back = table.inward(there.protocol, there.client, (there.service, outside), now);
        assert_eq!(back.map(|found| found.connection), Some(there), "it comes back");
        Some(there)
    }

    /// How many connections to the same host and port there is room for, and how many of them keep their ports.
    fn room(outside: SnatAddress, own: impl Iterator<Item = Socket>) -> [usize; 2] {
        let table = table(1 << 17);
        let (remote, mut taken, mut kept) = (socket(9, 443), HashSet::new(), 0);
        for own in own {
            let new = outward(1, own, remote);
            let Inserted::New(given) = table.insert_outward(&new, outside, Tick(9)) else { break };
            assert!(taken.insert(given.service.port) && given.service.port >= 1024);
            kept += usize::from(given.service.port == own.port);
            for turn in [Event::Answered, Event::Spoken] {
                let found = table.outward(&asked(&new), outside, Tick(9));
                found.unwrap().note(turn, Tick(9));
            }
            assert_eq!(both_ways(&table, &asked(&new), outside, Tick(9)), Some(given));
            assert_eq!(table.insert_outward(&new, outside, Tick(9)), Inserted::Known(given));
        }
        [taken.len(), kept]
    }

    #[test]
    fn thousands_reach_the_same_host_and_port() {
        let [few, _] = room(SnatAddress::Shared, (10_000..14_096).map(|port| socket(5, port)));
        assert!(few > 1_000, "{few}");
        // As many as a host has ports for its own connections: of one endpoint, or of two that have the same ports.
        let all = |host| (32_768..61_000).map(move |port| socket(host, port));
        assert_eq!(room(SnatAddress::Own, all(5)), [28_232; 2]);
        let even = |host| all(host).step_by(2);
        let both = even(5).zip(even(6)).flat_map(|(one, other)| [one, other]);
        assert_eq!(room(SnatAddress::Own, both), [28_232, 14_116]);
        // All of a network whose time servers ask from the same port.
        assert_eq!(room(SnatAddress::Own, (0..=255).map(|host| socket(host, 1123))), [256, 1]);
    }

    #[test]
    fn one_that_is_over_leaves_its_port() {
        for outside in [SnatAddress::Shared, SnatAddress::Own] {
            // Two buckets: all share them.
            let table = Table::new(SharedLines::heap(2 * LINES), SEED);
            let new = |port| outward(1, socket(5, port), socket(9, 443));
            for port in 1..500 {
                let Inserted::New(given) = table.insert_outward(&new(port), outside, Tick(9))
                else {
                    panic!("half open ones give way")
                };
                let found = both_ways(&table, &asked(&new(port)), outside, Tick(9));
                assert_eq!(found, Some(given));
            }
            let found: Vec<_> = table.iter(Tick(9)).map(|(one, _)| one.service).collect();
            assert_eq!(found.iter().collect::<HashSet<_>>().len(), found.len());
        }
    }

    /// Its last connection may still be known to the server.
    #[test]
    fn who_asks_from_the_same_port_as_many_gets_one_that_nobody_has_had() {
        let (table, mut taken) = (table(1 << 17), HashSet::new());
        for host in 0..=255 {
            let new = outward(1, socket(host, 5060), socket(9, 443));
            let given = table.insert_outward(&new, SnatAddress::Own, Tick(9));
            let Inserted::New(given) = given else { panic!("{given:?}") };
            assert!(taken.insert(given.service.port));
            let found = table.outward(&asked(&new), SnatAddress::Own, Tick(9));
            found.unwrap().note(Event::ClientReset, Tick(9));
        }
    }

    /// Who would have to share a port with somebody else's last connection can ask first.
    #[test]
    fn ports_that_nobody_has_had_lately_are_known() {
        let table = Table::new(SharedLines::heap(2 * LINES), SEED);
        let new = |port| outward(1, socket(5, port), socket(9, 443));
        let has_port = |port, now| table.has_port(&asked(&new(port)), SnatAddress::Shared, now);
        for port in 0..16 {
            assert!(has_port(port, Tick(9)));
            let given = table.insert_outward(&new(port), SnatAddress::Shared, Tick(9));
            assert!(matches!(given, Inserted::New(_)), "{given:?}");
            let found = table.outward(&asked(&new(port)), SnatAddress::Shared, Tick(9));
            found.unwrap().note(Event::ClientReset, Tick(9));
        }
        assert!(!has_port(16, Tick(60)));
        assert!(has_port(16, Tick(80)));
    }

    proptest! {
        /// Whatever comes and goes, no two that are alive look the same to a host outside, and services keep
        /// theirs.
        #[test]
        fn no_two_look_the_same(
            steps in prop::collection::vec((1u16..4, 1u8..4, 1u16..67, 0u8..4, 0u32..40), 0..500),
            is_own in any::<bool>(),
        ) {
            let outside = if is_own { SnatAddress::Own } else { SnatAddress::Shared };
            let table = Table::new(SharedLines::heap(3 * LINES), SEED);
            let mut now = Tick(9);
            for (segment, host, port, what, pause) in steps {
                now = now.after(pause / 8);
                // Few lanes, each with several ports.
                let port = (port % 8) | ((port / 8) << 12);
                let new = outward(segment, socket(host, port), socket(9, 443));
                match what {
                    0 => {
                        let _ = table.insert(&connection(socket(host, port), 1, 2), now);
                    }
                    1 => if let Some(found) = table.outward(&asked(&new), outside, now) {
                        found.note(Event::Answered, now);
                        found.note(Event::Spoken, now);
                    },
                    _ => if let Inserted::New(given) | Inserted::Known(given) =
                        table.insert_outward(&new, outside, now)
                    {
                        let found = both_ways(&table, &asked(&new), outside, now);
                        prop_assert_eq!(found, Some(given));
                        prop_assert_eq!(asked(&given), asked(&new));
                    },
                }
                let alive: Vec<_> = table.iter(now).map(|(one, _)| one).collect();
                let outside: Vec<_> = alive
                    .iter()
                    .filter(|one| one.service.address == socket(OUTSIDE, 0).address)
                    .map(|one| (one.client, one.service))
                    .collect();
                let different: HashSet<_> = outside.iter().collect();
                prop_assert_eq!(different.len(), outside.len());
            }
        }
    }
}
