//! Without the flow cache, ACLs look up many packets' flows at once. That gives the same frames,
//! conntrack entries, hits and log as the slow path.

use etherparse::{IpHeaders, Ipv4Header};
use pipelines::packet::proxy_option::{HOP_LIMIT, ProxyOption};
use pipelines::tables::connection_log::{Event, EventQueue};
use pipelines::tables::policy::{Mode, Ranges};
use proptest::prelude::*;

use crate::cache::{cache_hits, conntrack_state};
use crate::offload::acls::{DENY, hits, set_logged_acl};
use crate::policy::set_dscp;
use crate::prelude::*;
use crate::stateful::{HOST_PORT, add_host_port};

const STEPS: usize = 700;
/// Endpoint 1's ports: DNS, and ports below and above the clients'.
const SERVER_PORTS: [u16; 4] = [53, 443, 5432, 50_051];

#[derive(Debug, Clone)]
enum Step {
    /// Frames from endpoint 0 to endpoint 1, or back.
    Batch(u8, Vec<(Vec<u8>, Offload)>),
    SetAcl(u8, Mode, Rule),
    Mark(u8),
    Wait(u64),
}

#[test]
fn batched_lookups_agree_with_the_slow_path() {
    let queues = [(); 2].map(|()| Arc::<EventQueue>::default());
    let mut benches = queues.each_ref().map(|queue| {
        let mut bench = Bench::new();
        bench.switch().set_conntrack(conntrack_tables(256));
        bench.switch().state().flows.enable_meters();
        bench.switch().disable_cache();
        for port in 0..2 {
            bench.change(|tables| set_logged_acl(tables, port, Mode::Enforce, ANY, queue));
        }
        (bench, queue, Vec::new())
    });
    let (events, _reader) = RingBuffer::new(1);
    benches[0].0.switch().set_tracer(Some(Tracer::new(Filter::ANY, events)));
    for (number, step) in samples(any_step()).take(STEPS).enumerate() {
        let [traced, batched] = benches.each_mut().map(|(bench, queue, log)| {
            let outcome = step.run(bench, queue);
            log.extend(queue.take());
            let [_, mut entries] = conntrack_state(bench).0;
            entries.sort_by_key(|(entry, _)| {
                (entry.segment, entry.protocol, entry.client, entry.service)
            });
            (outcome, bench.counters(), entries, hits(bench), log.len(), logged_bytes(bench, log))
        });
        assert_eq!(batched, traced, "step {number}: {step:02x?}");
    }
    let counts = benches.map(|(mut bench, ..)| bench.switch().fast_path_packets());
    std::assert_matches!(counts, [0, (3000..)]);
}

#[test]
fn allowed_flows_take_the_fast_path_until_the_flow_cache_resumes() {
    let mut bench = Bench::with(|tables| set_acl(tables, 0, &[ANY]));
    let datagram_to =
        |port| segment([mac(0), mac(1)], [v4_sock(0, 40_000), v4_sock(1, port)], None, 0);
    (1..6000).for_each(|port| _ = bench.send(0, &datagram_to(port)).only(1));
    bench.flush_conntrack();
    let old_hits = cache_hits(&mut bench);
    let batch = vec![(datagram_to(1), Offload::PLAIN); 100];
    let mut sent_count = 0;
    while cache_hits(&mut bench) == old_hits {
        assert!(sent_count < 2_000_000, "the flow cache stays paused");
        assert_eq!(bench.send_batch(0, &batch).sent.len(), batch.len());
        sent_count += batch.len() as u64;
    }
    assert!(bench.switch().fast_path_packets() > sent_count - 300);
}

#[test]
fn a_proxys_connection_does_not_pass_on_its_verdict_to_another_client() {
    let [allowed, other] = [ip("192.0.2.1"), ip("192.0.2.2")];
    let rule = Rule { from: Some(Ranges::new([(allowed, 32)])), ..ANY };
    let mut bench = with_backends(&[(1, 1)]).and(add_host_port);
    bench.change(|tables| set_acl(tables, 1, &[rule]));
    bench.switch().disable_cache();
    let mut send_for = |client| {
        let option = ProxyOption::new((client, 40_000).into(), ip("198.51.100.1")).unwrap();
        let mut header = Ipv4Header::new(0, HOP_LIMIT, TCP.into(), V4_GATEWAY, v4(1)).unwrap();
        header.options = option.to_ipv4_options().into();
        let packet = ethernet(GATEWAY, mac(1)).ip(IpHeaders::Ipv4(header, Default::default()));
        let frame = build(|frame| packet.tcp(50_000, 443, 1, 1).ack(1).write(frame, b""));
        bench.send(HOST_PORT.into(), &frame)
    };
    for _ in 0..3 {
        send_for(allowed).only(1);
    }
    send_for(other).assert_dropped("denied");
}

impl Step {
    fn run(&self, bench: &mut Bench, queue: &Arc<EventQueue>) -> Option<Outcome> {
        match *self {
            Self::Batch(port, ref frames) => return Some(bench.send_batch(port, frames)),
            Self::SetAcl(port, mode, ref rule) => {
                bench.change(|tables| {
                    set_logged_acl(tables, port.into(), mode, rule.clone(), queue)
                });
            }
            Self::Mark(port) => bench.change(|tables| set_dscp(tables, port, 46)),
            Self::Wait(seconds) => bench.advance_clock(Duration::from_secs(seconds)),
        }
        None
    }
}

/// The bytes that all logged flows have sent and received. The two switches create entries in a
/// different order, so single meters cannot be compared.
fn logged_bytes(bench: &mut Bench, log: &[Event]) -> [u64; 2] {
    let flows = &bench.switch().state().flows;
    let meters: std::collections::HashSet<_> = log.iter().filter_map(|event| event.meter).collect();
    let current = meters.into_iter().map(|meter| flows.metered_bytes(meter));
    let reset = log.iter().filter_map(|event| event.previous_bytes);
    current.chain(reset).fold([0, 0], |sum, bytes| [sum[0] + bytes[0], sum[1] + bytes[1]])
}

fn any_step() -> impl Strategy<Value = Step> {
    let batch = |port| {
        let frames = prop::collection::vec(any_frame(port), 1..100);
        frames.prop_map(move |frames| Step::Batch(port, frames))
    };
    let mode = prop_oneof![4 => Just(Mode::Enforce), 1 => Just(Mode::Audit)];
    let rule = prop_oneof![
        4 => Just(ANY),
        1 => Just(DENY),
        1 => Just(OUTBOUND_ONLY),
        1 => Just(Rule { protocol: Some(TCP), ..ANY }),
    ];
    prop_oneof![
        30 => batch(0),
        30 => batch(1),
        4 => (0..2_u8, mode, rule).prop_map(|(port, mode, rule)| Step::SetAcl(port, mode, rule)),
        1 => (0..2_u8).prop_map(Step::Mark),
        3 => prop_oneof![5 => 0..40_u64, 1 => Just(20_000)].prop_map(Step::Wait),
    ]
}

/// A packet of one of 32 flows, from the endpoint at `port`. Some have a corrupted header byte.
fn any_frame(port: u8) -> impl Strategy<Value = (Vec<u8>, Offload)> {
    let flags = prop_oneof![30 => Just(ACK), 1 => 0..32_u8];
    let flow = (40_000..40_002_u16, prop::sample::select(&SERVER_PORTS[..]), any::<[bool; 2]>());
    let corruption = prop::option::weighted(0.005, (12..74_usize, any::<u8>()));
    (flow, flags, 0..67_usize, corruption).prop_map(
        move |((client_port, server_port, [is_v6, is_tcp]), flags, length, corruption)| {
            let mut ends = [(ip_of(0, is_v6), client_port), (ip_of(1, is_v6), server_port)];
            ends.rotate_left(port.into());
            let macs = [mac(port), mac(1 - port)];
            let mut frame = segment(macs, ends, is_tcp.then_some(flags), length);
            corrupt(&mut frame, corruption);
            (frame, Offload::PLAIN)
        },
    )
}
