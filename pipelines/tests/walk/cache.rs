//! Random tables, changes and packets give the same bytes, ports and counters with and without the
//! flow cache.

use proptest::prelude::*;

use crate::offload::differential::{Change, any_change};
use crate::prelude::*;

const STEPS: usize = 30_000;
const ROUNDS: usize = 6;

#[derive(Debug, Clone)]
pub(crate) enum Step {
    Send(u16, Vec<u8>, Offload, usize),
    /// Sends each frame twice, in one batch per port.
    Batches(Vec<(u16, Vec<u8>, Offload)>),
    Change(Change),
    /// Ends all connections, as the control plane does for a removed backend.
    FlushConntrack,
    /// Removes all learned addresses, as the control plane does for a port that goes down.
    FlushFdb,
    Wait(u64),
}

pub(crate) fn cache_hits(bench: &mut Bench) -> u64 {
    bench.switch().state().cache.as_ref().unwrap().hits()
}

/// Conntrack's entries with their phases, and its counters.
pub(crate) fn conntrack_state(bench: &mut Bench) -> ([Vec<(Connection, Phase)>; 2], u64, u64) {
    let (now, state) = (bench.now().tick(), bench.switch().state());
    let tables = [&state.connections, &state.flows].map(|table| table.iter(now).collect());
    (tables, state.balancing.begun.read(), state.balancing.allowed.read())
}

#[test]
fn forwarding_is_identical_with_and_without_the_flow_cache() {
    // Start each round with new switches, because the misses of one round make a switch pause its
    // flow cache.
    let mut steps = samples(any_step());
    let round = |_| compare_cached(add_routing, steps.by_ref().take(STEPS / ROUNDS));
    let hits: u64 = (0..ROUNDS).map(round).sum();
    assert!(hits > STEPS as u64 / 10, "only {hits} hits");
}

/// Runs the steps with and without the flow cache, asserts equal results, and returns the number of
/// cache hits.
pub(crate) fn compare_cached(
    set_up: impl Fn(&mut Tables),
    steps: impl Iterator<Item = Step>,
) -> u64 {
    let mut benches = [(); 2].map(|()| Bench::with(&set_up));
    benches[1].switch().disable_cache();
    let initial_tables = benches[0].tables();
    for (number, step) in steps.enumerate() {
        let run_step = |bench: &mut Bench| {
            (step.run(bench, &initial_tables), conntrack_state(bench), bench.counters())
        };
        let [cached, uncached] = benches.each_mut().map(run_step);
        assert_eq!(cached, uncached, "step {number}: {step:02x?}");
    }
    cache_hits(&mut benches[0])
}

impl Step {
    fn run(&self, bench: &mut Bench, baseline: &Tables) -> Vec<Outcome> {
        match self {
            Self::Send(port, frame, offload, times) => {
                return (0..*times).map(|_| bench.send_with(*port, frame, *offload)).collect();
            }
            Self::Batches(frames) => {
                let send = |port: u8| {
                    let port_frames = frames.iter().filter(|(from, ..)| *from == port.into());
                    let batch: Vec<_> = port_frames
                        .flat_map(|(_, frame, offload)| vec![(frame.clone(), *offload); 2])
                        .collect();
                    (!batch.is_empty()).then(|| bench.send_batch(port, &batch))
                };
                return (0..6).filter_map(send).collect();
            }
            Self::Change(change) => bench.change(|tables| change.apply(tables, baseline)),
            Self::FlushConntrack => bench.flush_conntrack(),
            Self::FlushFdb => {
                let fdb = &bench.switch().state().fdb;
                fdb.iter().for_each(|row| fdb.remove(&row));
            }
            Self::Wait(milliseconds) => bench.advance_clock(Duration::from_millis(*milliseconds)),
        }
        Vec::new()
    }
}

#[test]
fn port_scan_temporarily_disables_the_flow_cache() {
    let mut bench = Bench::with(|tables| set_acl(tables, 0, &[ANY]));
    let datagram_to =
        |port| segment([mac(0), mac(1)], [v4_sock(0, 40_000), v4_sock(1, port)], None, 0);
    let cache_hits_for_ten_packets = |bench: &mut Bench| {
        let hits_before = cache_hits(bench);
        (0..10).for_each(|_| _ = bench.send(0, &datagram_to(1)).only(1));
        cache_hits(bench) - hits_before
    };
    // Only 8 of 10 packets hit: the first creates the conntrack entry, and the second fills the
    // flow cache.
    assert_eq!(cache_hits_for_ten_packets(&mut bench), 8);
    (2..6000).for_each(|port| _ = bench.send(0, &datagram_to(port)).only(1));
    assert_eq!(cache_hits_for_ten_packets(&mut bench), 0);
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        200 => (any_frame(), 1..5_usize).prop_map(|((port, frame, offload), times)| Step::Send(port, frame, offload, times)),
        10 => prop::collection::vec(any_frame(), 1..30).prop_map(Step::Batches),
        2 => any_change().prop_map(Step::Change),
        1 => Just(Step::FlushConntrack),
        1 => prop_oneof![0..1500_u64, 0..90_000_u64].prop_map(Step::Wait),
    ]
}

/// Generates packets in both directions of a few bridged, routed and load-balanced flows. Some have
/// a corrupted header byte.
fn any_frame() -> impl Strategy<Value = (u16, Vec<u8>, Offload)> {
    let control_flags = prop::sample::select(&[SYN, SYN | ACK, FIN | ACK, RST][..]);
    let flags = prop_oneof![6 => Just(ACK), 1 => control_flags];
    let flow = (0..2_u8, 0..3_u8, any::<[bool; 4]>(), prop::bool::weighted(0.1));
    let payload = prop_oneof![4 => 0..67_usize, 1 => 1200..1500_usize];
    let corruption = prop::option::weighted(0.2, (0..74_usize, any::<u8>()));
    (flow, flags, payload, corruption).prop_map(
        |((client, server, choices, is_routed), flags, payload, damage)| {
            let [is_v6, is_tcp, is_reply, is_partial] = choices;
            let vip: IpAddr = ip(VIPS[usize::from(is_v6)]);
            let ends = [(address(client, is_v6), 40_000), (address(server, is_v6), 8080)];
            let (from, dst_mac, ends) = if client == server {
                (client, GATEWAY, [ends[0], (vip, 80)])
            } else if is_reply {
                (server, mac(client), [ends[1], ends[0]])
            } else {
                (client, mac(server), ends)
            };
            let dst_mac = if is_routed { GATEWAY } else { dst_mac };
            let mut frame = segment([mac(from), dst_mac], ends, is_tcp.then_some(flags), payload);
            corrupt(&mut frame, damage);
            let partial_offload =
                partial_offload(if is_v6 { 54 } else { 34 }, if is_tcp { 16 } else { 6 });
            (from.into(), frame, if is_partial { partial_offload } else { Offload::PLAIN })
        },
    )
}
