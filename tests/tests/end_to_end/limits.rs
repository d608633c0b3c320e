//! Limits of endpoints: what real TCP makes of them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use perf::lab::Cancel;
use perf::lab::traffic::Pair;
use perf::lab::traffic::tcp::{Amount, Bulk, Direction, watched_bulk};
use tests::{Family, Kind, Plan, World};

/// Two ports that may send and get so much, in Mbit/s.
fn plan(kind: Kind, [egress, ingress]: [u32; 2]) -> Plan {
    let limits = format!(
        "limits = {{ egress = {{ rate = \"{egress}Mbps\" }}, ingress = {{ rate = \"{ingress}Mbps\" }} }}"
    );
    Plan::new().network("web", "").port("a", &limits).of(kind).port("b", "")
}

/// What TCP moves from the limited port, or to it.
fn rate(world: &World, direction: Direction) -> f64 {
    steady_rate(&world.pair("a", "b", Family::V4), direction)
}

/// What two streams move while both send, in Mbit/s. After that, the one that has more left in its socket keeps to the
/// pace that it had, and leaves the rest of a limit unused.
pub(super) fn steady_rate(pair: &Pair<'_>, direction: Direction) -> f64 {
    let time = Duration::from_secs(3);
    let plan = Bulk { streams: 2, amount: Amount::Time(time), direction, verify: Some(67) };
    let (begun, moved) = (Instant::now(), [0, 0].map(AtomicU64::new));
    let note = |stream: usize, bytes| {
        if begun.elapsed() < time {
            moved[stream].store(bytes, Ordering::Relaxed);
        }
    };
    watched_bulk(pair, &plan, &Cancel::new(), &AtomicBool::new(false), &note).unwrap();
    moved.map(AtomicU64::into_inner).iter().sum::<u64>() as f64 * 8e-6 / time.as_secs_f64()
}

/// Headers are a twentieth, and a burst comes on top once.
pub(super) fn keeps_to(limit: u32, rate: f64) {
    println!("{rate:.1} of {limit} Mbit/s");
    let limit = f64::from(limit);
    assert!((limit * 0.75..limit * 1.05).contains(&rate), "{rate:.1} Mbit/s of {limit}");
}

/// Has another plan be in force: the command waits for that, which a signal does not.
fn change(world: &mut World, plan: Plan) {
    world.reload(plan);
    world.call(&["reload"]).unwrap();
}

#[test]
fn tcp_has_what_it_may_have_and_follows_a_change() {
    for kind in [Kind::Tap, Kind::VethPacket, Kind::VethXdp] {
        let mut world = World::start(plan(kind, [100, 50]));
        let rates = [Direction::ClientSends, Direction::ServerSends].map(|way| rate(&world, way));
        println!("{kind:?}");
        keeps_to(100, rates[0]);
        keeps_to(50, rates[1]);
        if kind == Kind::Tap {
            change(&mut world, plan(kind, [20, 200]));
            keeps_to(20, rate(&world, Direction::ClientSends));
            keeps_to(200, rate(&world, Direction::ServerSends));
            // Without a limit again, by the same queues.
            change(&mut world, Plan::pair(""));
            let free = rate(&world, Direction::ClientSends);
            assert!(free > 400.0, "{free:.1} Mbit/s without a limit");
        }
    }
}
