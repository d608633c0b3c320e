//! Service flows: the tc programs open and track connections in the workers' conntrack table.

use std::sync::atomic::Ordering::Relaxed;

use dataplane::flows::Entry;
use pipelines::tables::conntrack::{Inserted, Lookup, Target};
use pipelines::tables::services::Listener;

use super::SWEEP_INTERVAL;
use super::harness::{Offloaded, shareable_table};
use super::sequences::reply;
use crate::prelude::*;

const BACKENDS: [(u8, u16); 2] = [(1, 1), (2, 3)];

/// The table is small, so that slots are reused, and the pauses let some entries expire.
#[test]
fn tc_programs_write_the_same_bytes_to_conntrack_as_a_worker() {
    netdev::require_root!();
    for (vip, capacity) in [(VIPS[0], 256), (VIPS[1], 4096)] {
        let new_bench =
            || Bench::with(|tables| set_services(tables, [service(vip, TCP, &BACKENDS)]));
        let (mut offloaded, mut plain) =
            (Offloaded::with_services(new_bench(), capacity), new_bench());
        plain.switch().set_conntrack([67, 257].map(|seed| shareable_table(capacity, seed)));
        let mut hits = 0;
        for number in 0..6_000_u16 {
            let flags = if number % 7 == 6 { RST } else { SYN };
            // In a regular cycle, each port's entry would be evicted just before its next use.
            let random = (number.wrapping_mul(40_503) ^ number >> 3).wrapping_mul(24_571) >> 4;
            let frame = request_to(vip, 32_768 + random % 521, flags);
            let expected = plain.send(0, &frame);
            match offloaded.run_tc(0, &frame) {
                Some(sent) => {
                    assert_eq!(sent, expected.sent[0].1, "packet {number}");
                    hits += 1;
                }
                None => assert_eq!(offloaded.bench.send(0, &frame), expected, "packet {number}"),
            }
            if number % 20 == 0 {
                offloaded.sweep_after(Duration::from_secs(4));
                plain.advance_clock(Duration::from_secs(4));
            }
        }
        assert!(hits > 2_000, "only {hits} packets were offloaded");
        assert!(nat_table_words(&mut offloaded.bench) == nat_table_words(&mut plain));
        offloaded.sweep_after(Duration::ZERO);
        assert_eq!(offloaded.created_entries(), plain.switch().state().balancing.begun.read());
    }
}

#[test]
fn copying_a_full_conntrack_table_to_a_bpf_array_loses_no_entry() {
    netdev::require_root!();
    let mut bench = with_backends(&BACKENDS);
    bench.switch().set_conntrack([67, 257].map(|seed| shareable_table(256, seed)));
    (40_000..42_000).for_each(|port| drop(bench.send(0, &request(port, SYN))));
    let (now, full) = (bench.now().tick(), Arc::clone(&bench.switch().state().connections));
    let bpf_copy = shareable_table(256, full.seed());
    bpf_copy.copy_slots(&full, now);
    assert_eq!(full.iter(now).count(), 256);
    for (entry @ Connection { segment, protocol, client, .. }, _) in full.iter(now) {
        for way in [Target::ToService(entry.service), Target::FromBackend(entry.backend)] {
            let found = bpf_copy.find(&Lookup { segment, protocol, client, direction: way }, now);
            assert_eq!(found.map(|found| found.connection), Some(entry));
        }
    }
}

#[test]
fn service_flows_track_a_connection_from_syn_to_fin_in_the_kernel() {
    netdev::require_root!();
    let mut offloaded = with_service_flows(with_backends(&[(1, 1)]));
    let (flows, [syn, ack, fin, rst]) =
        (offloaded.flows(), [SYN, ACK, FIN | ACK, RST].map(|flags| request(50_000, flags)));
    let translated = offloaded.run_tc(0, &syn).unwrap();
    let steps = [
        (1, reply(&translated, SYN), Phase::SynAckSent),
        (0, ack.clone(), Phase::Open),
        (0, rst, Phase::ClientReset),
        (0, ack, Phase::Open),
        (0, fin, Phase::ClientFin),
        (1, reply(&translated, FIN | ACK), Phase::Closing),
        (0, syn, Phase::Opening),
    ];
    for (port, frame, expected) in steps {
        assert!(offloaded.send(port, &frame), "before {expected:?}");
        assert_eq!(find_entry(&mut offloaded, 50_000).unwrap().1, expected);
    }
    assert_eq!(offloaded.flows(), flows);
}

#[test]
fn a_reused_port_needs_a_worker_only_to_change_its_backend() {
    netdev::require_root!();
    let mut offloaded = with_service_flows(with_backends(&[(1, 1)]));
    // For each port, whether the kernel has forwarded the SYN, and the backend.
    let connect_all = |offloaded: &mut Offloaded| {
        Vec::from_iter((50_000..50_067).map(|port| {
            let is_hit = offloaded.send(0, &request(port, SYN));
            offloaded.send(0, &request(port, RST));
            (is_hit, find_entry(offloaded, port).unwrap().0.mac)
        }))
    };
    connect_all(&mut offloaded);
    offloaded.change(|tables| set_backends(tables, &BACKENDS));
    for port in (41_000..41_016).flat_map(|port| [port; 2]) {
        offloaded.send(0, &request(port, SYN));
    }
    offloaded.sweep_after(SWEEP_INTERVAL);
    let mut fresh = with_service_flows(with_backends(&BACKENDS));
    let backends = connect_all(&mut fresh).into_iter().map(|(_, backend)| backend);
    let expected = Vec::from_iter(backends.clone().map(|backend| (backend == mac(1), backend)));
    assert_eq!(connect_all(&mut offloaded), expected);
    assert_eq!(connect_all(&mut offloaded), Vec::from_iter(backends.map(|it| (true, it))));
}

#[test]
fn kernel_leaves_a_syn_to_the_worker_if_its_translated_tuple_is_in_use() {
    netdev::require_root!();
    let mut offloaded = with_service_flows(with_backends(&[(1, 1)]));
    let tuple = [v4_sock(0, 50_000), v4_sock(1, 8080)];
    offloaded.send(0, &segment([mac(0), mac(1)], tuple, Some(SYN), 0));
    assert!(!offloaded.send(0, &request(50_000, SYN)));
    assert_ne!(find_entry(&mut offloaded, 50_000).unwrap().0.source, 50_000);
}

#[test]
fn concurrent_insertions_by_the_kernel_and_a_worker_create_each_entry_once() {
    netdev::require_root!();
    let mut offloaded = with_service_flows(with_backends(&[(1, 1)]));
    let (sample, _) = find_entry(&mut offloaded, 40_000).unwrap();
    let (now, table) = (offloaded.bench.now().tick(), offloaded.nat_table());
    let (before, ports) = (table.iter(now).count(), 50_000..52_000);
    let current_port = std::sync::atomic::AtomicU16::new(ports.start);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while let port @ ..52_000 = current_port.load(Relaxed) {
                let client = Socket { port, ..sample.client };
                let inserted = table.insert(&Connection { client, source: port, ..sample }, now);
                assert!(!matches!(inserted, Inserted::New(entry) if entry.source != port));
            }
        });
        for port in ports.clone() {
            let frame = request(port, SYN);
            current_port.store(port, Relaxed);
            // The tc program misses if the other thread holds the bucket's lock, so retry until the
            // entry exists.
            while !offloaded.send(0, &frame) && find_entry(&mut offloaded, port).is_none() {}
        }
        current_port.store(ports.end, Relaxed);
    });
    assert_eq!(table.iter(now).count(), before + ports.len());
}

#[test]
fn locks_of_a_killed_process_are_released_after_the_tc_programs_have_stopped() {
    netdev::require_root!();
    let mut offloaded = with_service_flows(with_backends(&[(1, 1)]));
    let table = offloaded.nat_table();
    let flows = Arc::clone(offloaded.programs.table());
    table.release_abandoned_locks(|| flows.drain_service_flows());
    assert!(offloaded.send(0, &request(50_000, SYN)), "service flows last if no lock is held");

    // The locks fill the table's last lines, and a bucket of eight slots has three.
    let lock_lines = (table.capacity() / 8 * 3).div_ceil(512) + 1;
    let lock_words = table.memory().iter().rev().take(lock_lines).flat_map(|line| &line.0);
    lock_words.for_each(|word| word.store(u64::MAX, Relaxed));
    let syn = request(50_001, SYN);
    assert!(!offloaded.send(0, &syn));
    assert!(find_entry(&mut offloaded, 50_001).is_none());

    table.release_abandoned_locks(|| flows.drain_service_flows());
    assert!(!offloaded.flow_entries().any(|flow| flow.is_live() && flow.is_service_flow()));
    offloaded.send(0, &syn);
    assert!(find_entry(&mut offloaded, 50_001).is_some());
}

#[test]
fn changes_that_affect_new_connections_revoke_service_flows() {
    netdev::require_root!();
    let changes: [fn(&mut Tables); 5] = [
        |tables| set_backends(tables, &[(1, 0), (2, 1)]),
        |tables| set_backends(tables, &[(1, 1), (2, 1)]),
        |tables| set_acl(tables, 1, &[ANY]),
        |tables| tables.set_mtu(1, 1280),
        |tables| tables.clients_over_limit = Arc::new(vec![neighbor(v4(0).into())]),
    ];
    let mut offloaded = with_service_flows(with_backends(&[(1, 1)]));
    let initial_tables = offloaded.bench.tables();
    for (change, port) in changes.into_iter().zip(50_000..) {
        assert!(offloaded.send(0, &request(port, SYN)));
        offloaded.change(change);
        assert!(!offloaded.send(0, &request(port + 100, SYN)), "change {port}");
        offloaded.change(|tables| *tables = (*initial_tables).clone());
        offloaded.send(0, &request(port + 200, SYN));
        offloaded.sweep_after(SWEEP_INTERVAL);
    }
}

#[test]
fn service_flows_are_not_installed_with_affinity_least_connections_or_marking() {
    netdev::require_root!();
    for bench in unsupported_services() {
        let offloaded = with_service_flows(bench);
        assert!(offloaded.flows() > 0);
        assert!(!offloaded.flow_entries().any(|entry| entry.is_service_flow()));
    }
}

#[test]
fn only_connections_that_service_flows_support_count_as_missed() {
    netdev::require_root!();
    let count_missed = |bench| open_connections(Offloaded::new(bench)).sweeper.missed_connections();
    assert_eq!(count_missed(with_backends(&[(1, 1)])), 16);
    assert_eq!(unsupported_services().map(count_missed), [0; 3]);
}

/// Services with affinity, with least connections, and with a client whose packets are marked.
fn unsupported_services() -> [Bench; 3] {
    let bench_with = |settings| {
        let (listener, service) = service(VIPS[0], TCP, &BACKENDS);
        Bench::with(|tables| set_services(tables, [(listener, with_settings(&service, settings))]))
    };
    [
        bench_with(Settings { affinity: Some(IdleTimeout::TCP), ..Settings::of(TCP) }),
        bench_with(Settings { algorithm: Algorithm::LeastConnections, ..Settings::of(TCP) }),
        with_backends(&BACKENDS).and(|tables| crate::policy::set_dscp(tables, 0, 46)),
    ]
}

#[test]
fn tracing_revokes_service_flows_so_that_it_sees_new_connections() {
    netdev::require_root!();
    let mut offloaded = with_service_flows(with_backends(&[(1, 1)]));
    let (producer, _events) = RingBuffer::new(67);
    // The filter does not match the next connection, so that one is offloaded. It must not lead to
    // a new service flow.
    let filter = Filter { l4_port: Some(50_001), ..Filter::ANY };
    offloaded.bench.switch().set_tracer(Some(Tracer::new(filter, producer)));
    offloaded.send(0, &request(50_000, SYN));
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert!(!offloaded.send(0, &request(50_001, SYN)));
    offloaded.bench.switch().set_tracer(None);
    offloaded.send(0, &request(50_002, SYN));
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert!(offloaded.send(0, &request(50_003, SYN)));
}

#[test]
fn replies_to_a_remote_client_are_offloaded_unless_its_port_is_a_backend_port() {
    netdev::require_root!();
    let bench = Bench::with(overlay_over_v4).and(|tables| set_backends(tables, &[(0, 1)]));
    let mut offloaded = Offloaded::with_services(bench, 256);
    let syn_from =
        |port| segment([mac(70), mac(0)], [v4_sock(70, port), v4_sock(0, 8080)], Some(SYN), 0);
    offloaded.bench.receive_from_peer(&syn_from(40_000));
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert_eq!(offloaded.flow_entries().filter(Entry::is_service_flow).count(), 2);
    let syn_ack = reply(&syn_from(50_000), SYN);
    assert_eq!(offloaded.run_tc(0, &syn_ack), Some(syn_ack));
    assert_eq!(offloaded.run_tc(0, &reply(&syn_from(8080), SYN)), None);
}

#[test]
fn connections_to_another_port_of_a_backend_are_offloaded_until_a_service_uses_it() {
    netdev::require_root!();
    let mut offloaded = with_service_flows(with_backends(&[(1, 1)]));
    let syn_from =
        |port| segment([mac(0), mac(1)], [v4_sock(0, port), v4_sock(1, 9000)], Some(SYN), 0);
    assert_eq!([50_000, 50_001].map(|port| offloaded.send(0, &syn_from(port))), [false; 2]);
    offloaded.sweep_after(SWEEP_INTERVAL);
    let (syn, syn_ack) = (syn_from(50_002), reply(&syn_from(50_002), SYN));
    assert_eq!(
        [offloaded.run_tc(0, &syn), offloaded.run_tc(1, &syn_ack)],
        [Some(syn), Some(syn_ack)]
    );
    assert_eq!(offloaded.run_tc(0, &syn_from(8080)), None);
    let backend = Backend { socket: socket(v4_sock(1, 9000)), mac: mac(1), weight: 1 };
    let (listener, _) = service(VIPS[0], TCP, &BACKENDS);
    let service = Arc::new(Service::new(vec![backend], Settings::of(TCP)));
    offloaded.change(|tables| set_services(tables, [(listener, service)]));
    assert_eq!(offloaded.run_tc(0, &syn_from(50_003)), None);
}

/// Makes each endpoint the backend of all TCP ports of a virtual IP, as in a swarm. The first has
/// [`VIP`]'s address.
pub(super) fn set_tasks(tables: &mut Tables, endpoints: [u8; 2]) {
    let services = endpoints.into_iter().zip([VIP.0, V4_GATEWAY.into()]).map(|(endpoint, vip)| {
        let backend =
            Backend { socket: socket(v4_sock(endpoint, 1)), mac: mac(endpoint), weight: 1 };
        let service = Service::new(vec![backend], Settings::of(TCP)).for_ports(&(1..=u16::MAX));
        (Listener { protocol: TCP, socket: socket((vip, 1)) }, Arc::new(service))
    });
    set_services(tables, services);
}

#[test]
fn connections_between_tasks_are_opened_in_the_kernel_if_the_client_port_is_ephemeral() {
    netdev::require_root!();
    let offloaded = with_service_flows(Bench::with(|tables| set_tasks(tables, [1, 0])));
    let syn = offloaded.run_tc(0, &request(50_000, SYN)).unwrap();
    assert!(offloaded.run_tc(1, &reply(&syn, SYN)).is_some());
    assert_eq!(offloaded.run_tc(0, &request(4_001, SYN)), None);
}

#[test]
fn replies_to_a_remote_task_need_no_entry_until_a_connection_is_opened_from_the_server_port() {
    netdev::require_root!();
    let bench = Bench::with(overlay_over_v4).and(|tables| set_tasks(tables, [70, 0]));
    let mut offloaded = Offloaded::with_services(bench, 256);
    let syn_from =
        |port| segment([mac(70), mac(0)], [v4_sock(70, port), v4_sock(0, 8080)], Some(SYN), 0);
    offloaded.bench.receive_from_peer(&syn_from(40_000));
    offloaded.bench.send(0, &reply(&syn_from(40_000), SYN));
    assert_eq!(offloaded.nat_table().iter(offloaded.bench.now().tick()).count(), 0);
    offloaded.sweep_after(SWEEP_INTERVAL);
    let syn_ack = reply(&syn_from(50_000), SYN);
    assert_eq!(offloaded.run_tc(0, &syn_ack).as_ref(), Some(&syn_ack));
    let direct_ends = [v4_sock(0, 8080), v4_sock(70, 50_001)];
    assert_eq!(offloaded.run_tc(0, &segment([mac(0), mac(70)], direct_ends, Some(SYN), 0)), None);

    // Replies to this connection need NAT, and have the ports of requests to the server.
    let ends = [v4_sock(0, 8080), (VIP.0, 50_002)];
    assert!(!offloaded.send(0, &segment([mac(0), GATEWAY], ends, Some(SYN), 0)));
    assert_eq!(offloaded.run_tc(0, &syn_ack), None);
    offloaded.bench.receive_from_peer(&syn_from(40_001));
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert_eq!(offloaded.run_tc(0, &syn_ack), None);
}

/// A switch with service flows installed, by connecting the client to each backend once.
fn with_service_flows(bench: Bench) -> Offloaded {
    open_connections(Offloaded::with_services(bench, 1 << 14))
}

fn open_connections(mut offloaded: Offloaded) -> Offloaded {
    for port in (40_000..40_016).flat_map(|port| [port; 2]) {
        offloaded.send(0, &request(port, SYN));
    }
    offloaded.sweep_after(SWEEP_INTERVAL);
    offloaded
}

fn request(port: u16, flags: u8) -> Vec<u8> {
    request_to(VIPS[0], port, flags)
}

fn request_to(vip: &str, port: u16, flags: u8) -> Vec<u8> {
    let tuple = [(ip_of(0, vip.contains(':')), port), (ip(vip), 80)];
    segment([mac(0), GATEWAY], tuple, Some(flags), 0)
}

fn find_entry(offloaded: &mut Offloaded, port: u16) -> Option<(Connection, Phase)> {
    let (client, way) = (socket(v4_sock(0, port)), Target::ToService(socket(VIP)));
    let lookup = Lookup { segment: SECURED, protocol: TCP, client, direction: way };
    let (table, now) = (offloaded.nat_table(), offloaded.bench.now().tick());
    table.find(&lookup, now).map(|found| (found.connection, found.phase()))
}

/// The whole memory of the NAT table.
fn nat_table_words(bench: &mut Bench) -> Vec<u64> {
    let memory = bench.switch().state().connections.memory();
    let lines = memory.usage_map().iter().chain(memory.iter());
    lines.flat_map(|line| &line.0).map(|word| word.load(Relaxed)).collect()
}
