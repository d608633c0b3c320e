//! The conntrack table against a simple model, and its behaviour when full.

mod snat;

use std::collections::HashMap;

use dataplane::ids::SegmentId;
use dataplane::wire::protocol;
use proptest::prelude::*;

use super::Event::*;
use super::probe::Mode;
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
        mac: MacAddr([2, 0, 0, 0, 0, backend]),
        idle: IdleTimeout::TCP,
    }
}

fn sample_conn() -> Connection {
    connection(socket(5, 1000), 1, 2)
}

fn as_udp(connection: Connection) -> Connection {
    Connection { protocol: protocol::UDP, idle: IdleTimeout::UDP, ..connection }
}

/// A table with one connection, which began at time zero.
fn table_with(connection: Connection) -> Table {
    let table = table(64);
    insert_unchanged(&table, connection, Tick(0));
    table
}

fn find(table: &Table, connection: &Connection, now: Tick) -> Option<Connection> {
    let [forward, reverse] = [connection.request(), connection.reply_key()]
        .map(|lookup| table.find(&lookup, now).map(|found| found.connection));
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

#[track_caller]
fn insert_unchanged(table: &Table, connection: Connection, now: Tick) {
    assert_eq!(insert_new(table, connection, now), connection);
}

#[test]
fn only_a_dnat_entry_makes_its_backend_an_aborted_one() {
    let (to_backend, of_client) = (sample_conn(), connection(socket(6, 1000), 1, 3));
    let (original, copy) = (table_with(to_backend), table(64));
    assert!(matches!(original.insert_below_ephemeral(&of_client, Tick(0)), Inserted::New(_)));
    original.abort(Tick(1), |_| false);
    copy.copy_slots(&original, Tick(2));
    for table in [original, copy] {
        let is_aborted = |it: Connection| table.has_aborted(it.backend.address, Tick(2));
        assert_eq!([to_backend, of_client].map(is_aborted), [true, false]);
    }
}

/// The packets after a SYN that establish a connection.
const HANDSHAKE: &[Event] = &[ServerData, ClientData];

/// Applies TCP events to a connection, looking each one up in the direction of its sender.
#[track_caller]
fn apply_events(table: &Table, connection: &Connection, events: &[Event], now: Tick) {
    for event in events {
        let is_reply = matches!(event, SynAck | ServerData | BackendFin | BackendReset);
        let lookup = if is_reply { connection.reply_key() } else { connection.request() };
        table.find(&lookup, now).unwrap().update(*event, now);
    }
}

#[test]
fn inserted_connection_is_found_in_both_directions() {
    let table = table(64);
    let v6 = |last| Address::v6([0xfd, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, last]);
    let sockets =
        [1, 2, 3].map(|last| Socket { address: v6(last), port: 0xff00 | u16::from(last) });
    let [client, service, backend] = sockets;
    let ipv6_connection = Connection { client, service, backend, ..connection(client, 1, 2) };
    for connection in [connection(socket(5, u16::MAX), 1, 2), ipv6_connection] {
        assert_eq!(find(&table, &connection, Tick(9)), None);
        insert_unchanged(&table, connection, Tick(9));
        assert_eq!(find(&table, &connection, Tick(9)), Some(connection));
        let other_segment = Connection { segment: SegmentId(8), ..connection };
        assert_eq!(find(&table, &other_segment, Tick(9)), None);
    }
    assert_eq!(table.iter(Tick(9)).count(), 2);
}

#[test]
fn clashing_source_ports_are_remapped() {
    let table = table(64);
    let mut source_ports = Vec::new();
    for service in 10..14 {
        let inserted = insert_new(&table, connection(socket(5, 1000), service, 2), Tick(9));
        assert_eq!(find(&table, &inserted, Tick(9)), Some(inserted));
        source_ports.push(inserted.source);
    }
    assert_eq!(source_ports, [1000, 1000 | 1 << 14, 1000 | 2 << 14, 1000 | 3 << 14]);
    // Once the three fixed substitutes are taken, a clashing connection gets a random port.
    let fifth = insert_new(&table, connection(socket(5, 1000), 17, 2), Tick(9));
    assert!(!source_ports.contains(&fifth.source) && find(&table, &fifth, Tick(9)) == Some(fifth));
    // The client's port is still free at another backend.
    insert_unchanged(&table, connection(socket(5, 1000), 14, 3), Tick(9));
    // A client keeps its port even if a connection to another backend was remapped to the same
    // number.
    insert_unchanged(&table, connection(socket(5, 1000 | 1 << 14), 15, 3), Tick(9));
    // SCTP's ports are never remapped, since its checksum covers them.
    let sctp = Connection { protocol: protocol::SCTP, ..sample_conn() };
    insert_unchanged(&table, sctp, Tick(9));
    let clashing = Connection { service: socket(2, 80), ..sctp };
    assert_eq!(table.insert(&clashing, Tick(9)), Inserted::Clash);
    // A closed connection's port is not reused while other ports are free, since the backend may be
    // in TIME-WAIT.
    let closed_entry = Connection { source: source_ports[2], ..connection(socket(5, 1000), 12, 2) };
    apply_events(&table, &closed_entry, &[ClientReset], Tick(9));
    let next_entry = insert_new(&table, connection(socket(5, 1000), 16, 2), Tick(9));
    assert!(!source_ports.contains(&next_entry.source));
    assert!(find(&table, &closed_entry, Tick(9)).is_some());
}

#[test]
fn affinity_entry_lasts_until_its_timeout() {
    let (table, first, timeout) = (table(64), sample_conn(), IdleTimeout::at_least(64));
    let lookup_from = |port| Lookup { client: socket(5, port), ..first.request() };
    assert_eq!(table.last(&lookup_from(1000), Tick(0)), None);
    table.remember(&first, timeout, Tick(0));
    assert_eq!(table.last(&lookup_from(2000), Tick(60)), Some(first.backend));
    assert_eq!(table.last(&lookup_from(2000), Tick(100)), None);
    table.remember(&first, timeout, Tick(100));
    table.remember(&first, timeout, Tick(150));
    assert_eq!(table.last(&lookup_from(2000), Tick(200)), Some(first.backend));
    table.remember(&connection(socket(5, 1000), 1, 3), timeout, Tick(200));
    assert_eq!(table.last(&lookup_from(2000), Tick(200)), Some(socket(3, 8080)));
    assert_eq!(table.iter(Tick(200)).count(), 0, "an affinity entry is not listed");
    table.retain(Tick(200), |_| false);
    assert_eq!(table.last(&lookup_from(2000), Tick(200)), Some(socket(3, 8080)));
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

/// Inserts connections and applies `events` to each. Returns how many insertions failed.
fn count_refusals(
    table: &Table,
    connections: impl IntoIterator<Item = Connection>,
    events: &[Event],
    now: Tick,
) -> usize {
    let is_refused = |entry: &Connection| {
        let is_new = table.insert(entry, now) == Inserted::New(*entry);
        apply_events(table, entry, if is_new { events } else { &[] }, now);
        !is_new
    };
    connections.into_iter().filter(is_refused).count()
}

/// The backend answers every SYN of the flood, so the flood's entries are half-open.
#[test]
fn established_connections_survive_a_syn_flood() {
    let table = table(16);
    let established: Vec<_> = (0..8).map(|port| connection(socket(5, port), 1, 2)).collect();
    assert_eq!(count_refusals(&table, established.clone(), HANDSHAKE, Tick(9)), 0);
    let flood = (100..20_000).map(|port| connection(socket(6, port), 1, 2));
    let refusals = count_refusals(&table, flood, &[ServerData], Tick(10));
    assert!(refusals < 10_000, "{refusals}");
    assert!(established.iter().all(|entry| find(&table, entry, Tick(10)) == Some(*entry)));
}

/// The other entries are older than the flood's, which replace the table five times.
#[test]
fn a_flood_evicts_only_entries_of_its_own_kind() {
    type Kind = (fn(Connection) -> Connection, &'static [Event]);
    let [syn, handshake, query, exchange]: [Kind; 4] =
        [(|it| it, &[]), (|it| it, &[SynAck]), (as_udp, &[]), (as_udp, &[ServerData])];
    for (number, (flood, others)) in [
        (exchange, [syn, handshake]),
        (exchange, [query, handshake]),
        (query, [handshake, exchange]),
        (handshake, [query, exchange]),
        (syn, [handshake, exchange]),
    ]
    .into_iter()
    .enumerate()
    {
        let table = table(4096);
        let entries = |host, (with_protocol, _): Kind, count| {
            (0..count).map(move |port| with_protocol(connection(socket(host, port), 1, 2)))
        };
        for (host, kind) in (5..).zip(others) {
            assert_eq!(count_refusals(&table, entries(host, kind, 67), kind.1, Tick(9)), 0);
        }
        count_refusals(&table, entries(9, flood, 25_000), flood.1, Tick(10));
        let mut others = (5..).zip(others).flat_map(|(host, kind)| entries(host, kind, 67));
        assert!(others.all(|entry| find(&table, &entry, Tick(10)).is_some()), "case {number}");
    }
}

#[test]
fn established_tcp_entry_expires_after_two_hours_and_a_closed_one_after_a_minute() {
    let (table, connection) = (table_with(sample_conn()), sample_conn());
    assert!(find(&table, &connection, Tick(60)).is_some());
    assert_eq!(find(&table, &connection, Tick(70)), None, "an unanswered connection expires");
    insert_unchanged(&table, connection, Tick(100));
    apply_events(&table, &connection, HANDSHAKE, Tick(100));
    assert!(find(&table, &connection, Tick(100 + 8_192)).is_some());
    // A half-closed connection keeps the long timeout, since one end still sends.
    apply_events(&table, &connection, &[ClientFin], Tick(7_000));
    assert!(find(&table, &connection, Tick(14_000)).is_some());
    apply_events(&table, &connection, &[BackendFin], Tick(14_000));
    assert!(find(&table, &connection, Tick(14_060)).is_some());
    assert_eq!(find(&table, &connection, Tick(14_070)), None);
}

#[test]
fn connection_survives_a_forged_rst_and_is_closed_by_a_real_one() {
    // Each case has a RST, later data from the RST's sender, and data from the other end.
    for [reset, data, late_data] in
        [[ClientReset, ClientData, ServerData], [BackendReset, ServerData, ClientData]]
    {
        let (table, connection) = (table_with(sample_conn()), sample_conn());
        apply_events(&table, &connection, HANDSHAKE, Tick(0));
        for (event, second) in [(reset, 10), (data, 60), (reset, 7_060), (late_data, 7_061)] {
            apply_events(&table, &connection, &[event], Tick(second));
        }
        assert!(find(&table, &connection, Tick(7_120)).is_some());
        assert_eq!(find(&table, &connection, Tick(7_130)), None, "{reset:?}");
    }
    // A client's packets alone do not establish a connection.
    let table = table_with(sample_conn());
    apply_events(&table, &sample_conn(), &[ClientReset, ClientData, ClientData], Tick(0));
    assert!(table.find(&sample_conn().request(), Tick(0)).unwrap().phase().is_closed());
}

#[test]
fn spoofed_handshake_gets_only_the_short_timeout() {
    use dataplane::wire::tcp::{ACK, FIN, RST, SYN};
    let [ack, fin] = [ACK, FIN | ACK].map(|flags| Event::of(flags, true));
    let [syn_ack, backend_ack, backend_fin, backend_rst] =
        [SYN | ACK, ACK, FIN | ACK, RST].map(|flags| Event::of(flags, false));
    for (events, is_established) in [
        (&[syn_ack, ack, syn_ack][..], false),
        (&[syn_ack, fin, syn_ack], false),
        (&[syn_ack, ack, backend_rst, syn_ack], false),
        (&[syn_ack, ack], true),
        // The first ACK was lost.
        (&[syn_ack, ack, syn_ack, ack], true),
        // The client sends its FIN before the backend retransmits the SYN-ACK.
        (&[syn_ack, ack, fin, syn_ack, ack], true),
        (&[syn_ack, ack, fin, syn_ack, ack, backend_fin, ack], false),
        // The SYN-ACK and the RST were forged, since the backend still sends.
        (&[syn_ack, ack, syn_ack, backend_rst, backend_ack], true),
    ] {
        let table = table_with(sample_conn());
        apply_events(&table, &sample_conn(), events, Tick(0));
        assert_eq!(find(&table, &sample_conn(), Tick(70)).is_some(), is_established, "{events:?}");
    }
}

#[test]
fn active_flow_never_expires_and_most_packets_do_not_rewrite_its_expiry() {
    let (table, request) = (table_with(as_udp(sample_conn())), as_udp(sample_conn()).request());
    let (mut stores, mut state) = (0, None);
    for second in 0..1_000 {
        let found = table.find(&request, Tick(second)).unwrap();
        stores += u32::from(state.replace(found.state) != Some(found.state));
        found.update(ClientData, Tick(second));
    }
    assert!(stores < 300, "{stores}");
    assert!(table.find(&request, Tick(1_100)).is_none());
}

#[test]
fn retain_removes_only_connections_that_fail_the_predicate() {
    let table = table(1_000);
    let from_port = |port: u16| connection(socket(5, port), 1, u8::try_from(port % 3).unwrap());
    let connections: Vec<_> = (0..200).map(from_port).collect();
    connections.iter().for_each(|entry| insert_unchanged(&table, *entry, Tick(9)));
    table.retain(Tick(9), |entry| entry.backend != socket(2, 8080));
    for entry in &connections {
        assert_eq!(find(&table, entry, Tick(9)).is_some(), entry.backend != socket(2, 8080));
        assert_ne!(table.insert(entry, Tick(9)), Inserted::Full, "its slot is free");
    }
}

#[test]
fn four_million_connections_take_109_bytes_each() {
    let lines = lines_for(4 << 20);
    assert!(lines * 64 <= (4 << 20) * 109, "{} bytes each", lines * 64 / (4 << 20));
    let capacity = 20_000;
    let many_clients = (0..100).flat_map(|host| (0..200).map(move |port| socket(host, port)));
    // One client that uses 20,000 ephemeral ports, some of which differ only in their upper bits.
    let one_client = (32_768..52_768).map(|port| socket(5, port));
    for clients in [many_clients.collect::<Vec<_>>(), one_client.collect()] {
        // Established connections are not evicted.
        let connections = clients.into_iter().map(|client| connection(client, 200, 201));
        let refusals = count_refusals(&table(capacity), connections, HANDSHAKE, Tick(0));
        assert!(refusals <= capacity / 100, "{refusals} of {capacity}");
    }
}

#[test]
fn one_client_port_can_connect_to_a_hundred_thousand_destinations() {
    let table = table(1 << 18);
    let entry_to = |number: u32| {
        let service =
            Socket { address: Address::v4((0x0a10_0000 + number).to_be_bytes()), port: 53 };
        Connection { service, backend: service, ..sample_conn() }
    };
    assert_eq!(count_refusals(&table, (0..100_000).map(entry_to), HANDSHAKE, Tick(0)), 0);
    assert!((0..100_000).map(entry_to).all(|entry| find(&table, &entry, Tick(0)) == Some(entry)));
}

/// The kernel's defaults are 30 s, and 120 s once a flow is more than one exchange.
#[test]
fn udp_timeouts_are_no_shorter_than_the_kernels() {
    for (events, seconds) in [
        (&[][..], 30),
        (&[ServerData], 30),
        (&[ServerData, ClientData], 120),
        (&[ServerData, ServerData], 120),
    ] {
        let (table, connection) = (table_with(as_udp(sample_conn())), as_udp(sample_conn()));
        apply_events(&table, &connection, events, Tick(0));
        assert!(find(&table, &connection, Tick(seconds)).is_some(), "{events:?}");
        assert!(find(&table, &connection, Tick(seconds * 5 / 4)).is_none(), "{events:?}");
    }
}

#[test]
fn offload_probe_neither_creates_nor_removes_conntrack_entries() {
    let (table, existing) = (table_with(sample_conn()), sample_conn());
    let find_existing = || table.find(&existing.request(), Tick(0)).unwrap();
    for (mode, phase) in [(Mode::Inspect, Phase::Opening), (Mode::Replay, Phase::SynAckSent)] {
        probe::with_mode(mode, || {
            assert_eq!(table.insert(&connection(socket(6, 1000), 1, 2), Tick(0)), Inserted::Full);
            assert!(!find_existing().end());
            find_existing().update(SynAck, Tick(0));
        });
        assert_eq!(table.iter(Tick(0)).collect::<Vec<_>>(), [(existing, phase)]);
    }
}

/// A process can die after any store of an insertion, with the buckets locked.
#[test]
fn crash_during_an_insertion_leaves_no_held_lock_or_partial_entry() {
    let (old, new) = (sample_conn(), connection(socket(6, 2000), 3, 4));
    let memory_words = |table: &Table| -> Vec<u64> {
        let words = table.lines.iter().flat_map(|line| &line.0);
        words.map(|word| word.load(Ordering::Relaxed)).collect()
    };
    let table = Table::new(SharedLines::heap(BUCKET_LINES), SEED);
    insert_unchanged(&table, old, Tick(0));
    let (before, filling) = (memory_words(&table), table.state((0, 0)).to_filling());
    // The old connection has expired, so the new one reuses its slot.
    insert_unchanged(&table, new, Tick(100));
    let final_words = memory_words(&table);
    let changed_words: Vec<_> =
        (1..final_words.len()).filter(|index| before[*index] != final_words[*index]).collect();
    for written_mask in 0..1_u32 << changed_words.len() {
        let (lines, mut image) = (SharedLines::heap(BUCKET_LINES), before.clone());
        image[0] = filling.0;
        for bit in (0..changed_words.len()).filter(|bit| written_mask >> bit & 1 != 0) {
            image[changed_words[bit]] = final_words[changed_words[bit]];
        }
        for (word, value) in lines.iter().flat_map(|line| &line.0).zip(image) {
            word.store(value, Ordering::Relaxed);
        }
        let table = Table::new(lines, SEED);
        assert_eq!((table.iter(Tick(100)).count(), find(&table, &new, Tick(100))), (0, None));
        for entry in (0..8).map(|port| connection(socket(6, 2000 + port), 3, 4)) {
            insert_unchanged(&table, entry, Tick(100));
            apply_events(&table, &entry, HANDSHAKE, Tick(100));
            assert_eq!(find(&table, &entry, Tick(100)), Some(entry));
        }
    }
}

#[test]
fn import_keeps_states_timeouts_and_ports_when_networks_are_renumbered() {
    let old = table(64);
    let orphaned = Connection { segment: SegmentId(8), ..sample_conn() };
    let connections = [sample_conn(), connection(socket(5, 1000), 3, 2), orphaned]
        .map(|entry| insert_new(&old, entry, Tick(0)));
    apply_events(&old, &connections[0], HANDSHAKE, Tick(0));
    let new = Table::new(SharedLines::heap(lines_for(1_000)), !SEED);
    assert_eq!(new.import(&old, &|number| (number == 7).then_some(9), Tick(10)), 0);
    let [open, opening] =
        [0, 1].map(|index| Connection { segment: SegmentId(9), ..connections[index] });
    assert_ne!(opening.source, opening.client.port);
    assert_eq!(new.iter(Tick(10)).count(), 2);
    let find_both = |now| [&open, &opening].map(|entry| find(&new, entry, now));
    assert_eq!(find_both(Tick(60)), [Some(open), Some(opening)]);
    assert_eq!(find_both(Tick(7_000)), [Some(open), None]);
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
            // Three client ports, and for each the first two substitutes that a clash would give
            // it.
            let port = (1 + port / 3) | ((port % 3) << 14);
            let new = as_udp(connection(socket(host, port), 100 + service, 200 + backend));
            // Without a reply, an entry lives for 30 s, plus an eighth, plus 1 s.
            model.retain(|_, (_, since)| now - *since <= 34);
            let is_free = |source: &u16| !model.values().any(|(other, _)| {
                let tuple_of = |entry: &Connection| (entry.client.address, entry.backend);
                tuple_of(other) == tuple_of(&new) && other.source == *source
            });
            // An ephemeral port stays in that range.
            let first_port = if port >= 1 << 15 { 1 << 15 } else { 0 };
            let substitutes = [0, 1, 2, 3].map(|high| port ^ high << 14);
            let source = substitutes.into_iter().filter(|port| *port >= first_port).find(is_free);
            let inserted = table.insert(&new, Tick(now));
            let expected = match (model.get(&(new.client, new.service)), inserted) {
                (Some((known, _)), _) => Inserted::Known(*known),
                (None, Inserted::New(inserted))
                    if is_free(&inserted.source) && inserted.source >= first_port =>
                {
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
    // Scans must not touch unused memory: each entry adds at most two pages.
    assert!((file.metadata().unwrap().blocks() - blocks) * 512 <= 67 * 2 * 4096);
}

/// The guard stands for a tc program in the middle of an insertion.
#[test]
fn releasing_abandoned_locks_takes_none_from_a_running_program() {
    let table = table(64);
    let is_held = |lock| table.locks().try_lock(lock).is_none();
    table.release_abandoned_locks(|| panic!("the programs are stopped although no lock is held"));

    std::mem::forget(table.locks().try_lock(3).unwrap());
    let program = table.locks().try_lock(5).unwrap();
    let mut has_stopped = false;
    table.release_abandoned_locks(|| {
        assert!(is_held(5), "the program has lost its lock");
        drop(program);
        has_stopped = true;
    });
    assert!(has_stopped);
    assert_eq!([3, 5].map(is_held), [false; 2]);
}
