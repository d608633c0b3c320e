//! Service flows through ACLs: the tc programs track, count and log connections as a worker does.

use dataplane::flows::{AclTable, DeviceId, Entry, Hook, Segment};
use pipelines::tables::connection_log::{Event, EventQueue, LogWriter};
use pipelines::tables::policy::{Binding, Mode, Policy, Rules};
use proptest::prelude::*;

use super::SWEEP_INTERVAL;
use super::harness::{Offloaded, shareable_table};
use super::sequences::reply;
use crate::cache::conntrack_state;
use crate::prelude::*;

pub(crate) const DENY: Rule = Rule { allows: false, ..ANY };
const SERVER_PORT: u16 = 9000;

/// What a user can see of a switch's ACLs.
#[derive(Debug, PartialEq)]
pub(super) struct Report {
    entries: Vec<(Connection, Phase)>,
    hits: Vec<u64>,
    /// Each new event without its time, and the bytes of its meter.
    events: Vec<(String, Option<[u64; 2]>)>,
}

/// The table is small, so that slots are reused, and the pauses let some entries expire.
#[test]
fn entries_hits_events_and_bytes_equal_those_of_a_worker() {
    netdev::require_root!();
    let enforced = (Mode::Enforce, ANY);
    for ends in [[enforced.clone(), enforced], [(Mode::Audit, DENY), (Mode::Observe, DENY)]] {
        let queues = [(); 2].map(|()| Arc::<EventQueue>::default());
        let [bench, mut plain] = queues.each_ref().map(|queue| {
            let mut bench = with_backends(&[(1, 1)]);
            for (port, (mode, rule)) in (0..).zip(&ends) {
                bench.change(|tables| set_logged_acl(tables, port, *mode, rule.clone(), queue));
            }
            bench
        });
        let mut offloaded = Offloaded::with_tables(bench, 256, [true; 2]);
        plain.switch().set_conntrack([67, 257].map(|seed| shareable_table(256, seed)));
        plain.switch().state().flows.enable_meters();
        let mut opened = 0;
        for (number, (port, frame)) in samples(any_packet()).take(10_000).enumerate() {
            let expected = plain.send(port, &frame);
            if let Some(sent) = offloaded.run_tc(port, &frame) {
                assert_eq!(sent, expected.sent[0].1, "packet {number}");
            } else {
                assert_eq!(offloaded.bench.send(port, &frame), expected, "packet {number}");
                // Their bytes would reach the meters only at the next sweep.
                retire_own_flows(&offloaded, port, &frame);
            }
            if number % 50 == 0 {
                let by_worker = hits(&offloaded.bench)[0];
                offloaded.sweep_after(Duration::from_secs(7));
                for entry in offloaded.flow_entries().filter(|entry| !entry.is_service_flow()) {
                    entry.retire();
                }
                plain.advance_clock(Duration::from_secs(7));
                opened += hits(&offloaded.bench)[0] - by_worker;
                let expected = report(&mut plain, &queues[1]);
                assert_eq!(report(&mut offloaded.bench, &queues[0]), expected, "packet {number}");
                assert_eq!(offloaded.created_acl_entries(), conntrack_state(&mut plain).2);
            }
        }
        assert!(opened > 500, "the kernel has opened only {opened} connections");
    }
}

#[test]
fn without_service_flows_only_the_syn_needs_a_worker_whichever_end_has_an_acl() {
    netdev::require_root!();
    for port in [0, 1] {
        let mut offloaded = Offloaded::new(Bench::with(|tables| set_acl(tables, port, &[ANY])));
        let syn = request(50_000, SYN);
        // The second connection reopens the entry of the first.
        for _ in 0..2 {
            assert!(!offloaded.send(0, &syn));
            assert!(offloaded.send(1, &reply(&syn, SYN)), "port {port}");
            assert!(offloaded.send(0, &request(50_000, ACK)), "port {port}");
            assert!(!offloaded.send(0, &request(50_000, RST)));
        }
        offloaded.change(|tables| set_acl(tables, port, &[DENY]));
        offloaded.send(0, &syn);
        assert_eq!(offloaded.flows(), 0);
    }
}

#[test]
fn the_ports_of_other_backends_prevent_no_service_flow() {
    netdev::require_root!();
    let bench = Bench::with(|tables| super::services::set_tasks(tables, [2, 70]));
    let mut offloaded = with_flows(bench.and(|tables| set_acl(tables, 1, &[ANY])));
    assert!(offloaded.send(0, &request(50_000, SYN)));
    offloaded.change(|tables| super::services::set_tasks(tables, [1, 70]));
    assert!(!offloaded.send(0, &request(50_001, SYN)));
}

#[test]
fn only_an_established_connection_gets_flows_of_its_own() {
    netdev::require_root!();
    let add_acl = |tables: &mut _| set_logged_acl(tables, 1, Mode::Enforce, ANY, &Arc::default());
    let mut offloaded = with_flows(Bench::with(add_acl));
    for (port, later_flags) in [(50_000, &[ACK][..]), (50_001, &[ACK, RST]), (50_002, &[])] {
        let syn = request(port, SYN);
        assert!(offloaded.send(0, &syn) && offloaded.send(1, &reply(&syn, SYN)));
        assert!(later_flags.iter().all(|flags| offloaded.send(0, &request(port, *flags))));
    }
    offloaded.sweep_after(Duration::from_secs(2));
    let ports = offloaded.live_flows().into_iter().flat_map(|flow| flow.matched.sockets());
    let ports = ports.map(|socket| socket.port()).filter(|port| *port >= 50_000);
    assert_eq!(Vec::from_iter(ports), [50_000; 2]);
    offloaded.programs.table().retire_service_flows();
    let ack = request(50_000, ACK);
    assert!(offloaded.send(0, &ack) && offloaded.send(1, &reply(&ack, ACK)));
}

#[test]
fn a_server_can_send_only_replies_of_its_clients_connections() {
    netdev::require_root!();
    let mut offloaded = with_flows(Bench::with(|tables| set_acl(tables, 0, &[OUTBOUND_ONLY])));
    let syn = request(50_000, SYN);
    for flags in [SYN, ACK, FIN | ACK, RST] {
        assert_eq!(offloaded.run_tc(1, &reply(&syn, flags)), None);
    }
    assert!(offloaded.send(0, &syn));
    let reversed = [v4_sock(1, SERVER_PORT), v4_sock(0, 50_000)];
    assert_eq!(offloaded.run_tc(1, &segment([mac(1), mac(0)], reversed, Some(SYN), 0)), None);
    assert!(offloaded.send(1, &reply(&syn, SYN)));
}

#[test]
fn new_rules_and_quotas_apply_to_the_next_packet() {
    netdev::require_root!();
    let changes: [fn(&mut Tables); 4] = [
        |tables| set_acl(tables, 0, &[DENY]),
        |tables| set_acl(tables, 1, &[DENY]),
        |tables| *tables.rules.row_mut(SECURED.index()) = Some(Arc::new(Rules::new(vec![DENY]))),
        |tables| tables.ports_over_limit = Arc::new(vec![PortId(0)]),
    ];
    let mut offloaded = with_flows(Bench::with(|tables| set_acl(tables, 0, &[ANY])));
    let initial_tables = offloaded.bench.tables();
    for (change, port) in changes.into_iter().zip((50_000..).step_by(10)) {
        assert!(offloaded.send(0, &request(port, SYN)));
        offloaded.change(change);
        assert_eq!(offloaded.run_tc(0, &request(port, ACK)), None, "change {port}");
        assert_eq!(offloaded.run_tc(0, &request(port + 1, SYN)), None, "change {port}");
        offloaded.change(|tables| *tables = (*initial_tables).clone());
        open_two(&mut offloaded, port + 2);
    }
}

#[test]
fn without_a_daemon_connections_continue_and_none_is_opened() {
    netdev::require_root!();
    let mut offloaded = with_flows(Bench::with(|tables| set_acl(tables, 1, &[ANY])));
    let syn = request(50_000, SYN);
    assert!(offloaded.send(0, &syn) && offloaded.send(1, &reply(&syn, SYN)));
    let clock = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let last_sweep = Duration::try_from(clock).unwrap() - Duration::from_secs(3);
    offloaded.sweeper.service_table().unwrap().set_time(offloaded.bench.now(), last_sweep.into());
    let passes =
        |frame: Vec<u8>| offloaded.programs.test_run(Hook::Veth, &frame).unwrap().is_some();
    assert_eq!([request(50_000, ACK), request(50_001, SYN)].map(passes), [true, false]);
}

#[test]
fn each_connection_is_logged_or_counted_as_missed() {
    netdev::require_root!();
    const CONNECTIONS: u64 = 30_000;
    let queue = Arc::default();
    let mut offloaded =
        with_flows(Bench::with(|tables| set_logged_acl(tables, 1, Mode::Enforce, ANY, &queue)));
    queue.take();
    for _ in 0..CONNECTIONS {
        assert!(offloaded.send(0, &request(50_000, SYN)));
        assert!(offloaded.send(0, &request(50_000, RST)));
    }
    offloaded.sweeper.report_connections();
    let rules = offloaded.bench.tables().port(PortId(1)).policy.as_ref().unwrap().rules.clone();
    let missed = rules.unwrap().binding().log.as_ref().unwrap().take_missed();
    assert!(missed > 0);
    assert_eq!(queue.take().len() as u64 + missed, CONNECTIONS);
}

#[test]
fn one_pair_of_endpoints_gets_half_of_the_rows_until_its_flows_expire() {
    netdev::require_root!();
    let bench = Bench::with(|tables| set_acl(tables, 0, &[ANY]));
    let mut offloaded = Offloaded::with_tables(bench, 1 << 15, [false, true]);
    for _ in 0..2 {
        for server_port in 1..=2_500 {
            for client_port in [40_000, 40_001] {
                let ends = [v4_sock(0, client_port), v4_sock(1, server_port)];
                offloaded.bench.send(0, &segment([mac(0), mac(1)], ends, Some(SYN), 0));
            }
            if server_port % 250 == 0 {
                offloaded.sweep_after(Duration::from_secs(1));
            }
        }
        let rows = BTreeSet::from_iter(offloaded.flow_entries().filter_map(|e| e.first_acl_row()));
        // A flow has two rows.
        assert_eq!(rows.len(), usize::from(AclTable::ROWS / 4));
        assert_eq!(offloaded.flow_entries().filter(Entry::is_service_flow).count(), rows.len());
        for _ in 0..4 {
            offloaded.sweep_after(Duration::from_secs(61));
        }
        assert_eq!(offloaded.flow_entries().count(), 0);
    }
}

#[test]
fn a_connection_through_nat_and_an_acl_needs_both_tables() {
    netdev::require_root!();
    for (tables, missed) in [([true, false], [0, 1]), ([false, true], [1, 0])] {
        let bench = with_backends(&[(1, 1)]).and(|tables| set_acl(tables, 1, &[ANY]));
        let mut offloaded = Offloaded::with_tables(bench, 256, tables);
        offloaded.send(0, &segment([mac(0), GATEWAY], [v4_sock(0, 40_000), VIP], Some(SYN), 0));
        offloaded.sweep_after(SWEEP_INTERVAL);
        assert!(!offloaded.flow_entries().any(|entry| entry.is_service_flow()));
        let sweeper = &offloaded.sweeper;
        assert_eq!([sweeper.missed_connections(), sweeper.missed_acl_connections()], missed);
    }
}

/// A packet and its port: to the service, to its backend or to another port there, or back.
fn any_packet() -> impl Strategy<Value = (u16, Vec<u8>)> {
    let flags = prop_oneof![
        4 => Just(SYN),
        1 => Just(SYN | ACK),
        2 => Just(ACK),
        1 => Just(FIN | ACK),
        4 => Just(RST),
        1 => 0..32_u8,
    ];
    let is_reply = prop::bool::weighted(0.25);
    (0..40_u16, any::<bool>(), is_reply, flags, 0..67_usize).prop_map(
        |(connection, is_v6, is_reply, flags, length)| {
            let client = (ip_of(0, is_v6), 40_000 + connection);
            let server = (ip_of(1, is_v6), if connection % 3 == 2 { SERVER_PORT } else { 8080 });
            let vip = (ip(VIPS[usize::from(is_v6)]), 80);
            let (macs, ends) = match connection % 3 {
                _ if is_reply => ([mac(1), mac(0)], [server, client]),
                0 => ([mac(0), GATEWAY], [client, vip]),
                _ => ([mac(0), mac(1)], [client, server]),
            };
            (is_reply.into(), segment(macs, ends, Some(flags), length))
        },
    )
}

pub(super) fn report(bench: &mut Bench, queue: &EventQueue) -> Report {
    let flows = Arc::clone(&bench.switch().state().flows);
    let describe = |mut event: Event| {
        event.time = Nanos(0);
        (format!("{event:?}"), event.meter.map(|meter| flows.metered_bytes(meter)))
    };
    let mut events = Vec::from_iter(queue.take().into_iter().map(describe));
    // The test's clock does not advance between packets.
    events.sort();
    Report { entries: conntrack_state(bench).0.concat(), hits: hits(bench), events }
}

pub(crate) fn hits(bench: &Bench) -> Vec<u64> {
    let tables = bench.tables();
    let acls = (0..2).filter_map(|port| tables.port(PortId(port)).policy.as_ref()?.rules.as_ref());
    acls.flat_map(|rules| rules.iter().map(|(_, hits)| hits)).collect()
}

pub(super) fn retire_own_flows(offloaded: &Offloaded, port: u16, frame: &[u8]) {
    let table = offloaded.programs.table();
    let fields = Segment::parse(DeviceId::private(u32::from(port) + 1), frame).unwrap().fields;
    if let Some(flow) = table.find_connection(&fields) {
        flow.retire();
        table.find_connection(&flow.decision().result.reversed()).inspect(Entry::retire);
    }
}

pub(crate) fn set_logged_acl(
    tables: &mut Tables,
    port: u16,
    mode: Mode,
    rule: Rule,
    queue: &Arc<EventQueue>,
) {
    let binding = Binding {
        mode,
        owner: Some(port.into()),
        log: Some(Arc::new(LogWriter::new(port.into(), Arc::clone(queue)))),
        ..Binding::default()
    };
    set_rules(tables, port, Rules::new(vec![rule]).bind(Vec::new(), binding));
}

pub(super) fn set_rules(tables: &mut Tables, port: u16, rules: Rules) {
    let policy = Policy { rules: Some(Arc::new(rules)), marking: None };
    tables.port_mut(port).policy = Some(Arc::new(policy));
}

/// A switch with service flows from endpoint 0 to [`SERVER_PORT`] of endpoint 1.
pub(super) fn with_flows(bench: Bench) -> Offloaded {
    let mut offloaded = Offloaded::with_tables(bench, 1 << 14, [false, true]);
    open_two(&mut offloaded, 40_000);
    offloaded
}

pub(super) fn open_two(offloaded: &mut Offloaded, first_port: u16) {
    for port in [first_port, first_port + 1] {
        let syn = request(port, SYN);
        assert_eq!(offloaded.run_tc(0, &syn), None);
        assert_eq!(offloaded.bench.send(0, &syn).sent.len(), 1);
    }
    offloaded.sweep_after(SWEEP_INTERVAL);
}

pub(super) fn request(port: u16, flags: u8) -> Vec<u8> {
    segment([mac(0), mac(1)], [v4_sock(0, port), v4_sock(1, SERVER_PORT)], Some(flags), 0)
}
