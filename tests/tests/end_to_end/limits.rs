//! Limits of endpoints: what real TCP makes of them.

use std::time::Duration;

use perf::lab::traffic::tcp::{Amount, Bulk, Direction, bulk};
use tests::{Family, Kind, Plan, World};

/// Two ports that may send and get so much, in Mbit/s.
fn plan(kind: Kind, [egress, ingress]: [u32; 2]) -> Plan {
    let limits = format!(
        "limits = {{ egress = {{ rate = \"{egress}Mbps\" }}, ingress = {{ rate = \"{ingress}Mbps\" }} }}"
    );
    Plan::new().network("web", "").port("a", &limits).of(kind).port("b", "")
}

/// What TCP moves from the limited port, or to it, in Mbit/s: for so long that what waits in a queue at the end hardly counts.
fn rate(world: &World, direction: Direction) -> f64 {
    let amount = Amount::Time(Duration::from_secs(3));
    let plan = Bulk { streams: 2, amount, direction, verify: Some(67) };
    let moved = bulk(&world.pair("a", "b", Family::V4), &plan, world.cancel()).unwrap();
    moved.bits_per_second() / 1e6
}

/// Headers are a twentieth, and a burst comes on top once.
fn keeps_to(limit: u32, rate: f64) {
    let limit = f64::from(limit);
    assert!((limit * 0.75..limit * 1.05).contains(&rate), "{rate:.1} Mbit/s of {limit}");
}

#[test]
fn tcp_has_what_it_may_have_and_follows_a_change() {
    for kind in [Kind::Tap, Kind::VethPacket, Kind::VethXdp] {
        let mut world = World::start(plan(kind, [100, 50]));
        let rates = [Direction::ClientSends, Direction::ServerSends].map(|way| rate(&world, way));
        println!("{kind:?}: sends {:.1} and gets {:.1} Mbit/s, of 100 and 50", rates[0], rates[1]);
        keeps_to(100, rates[0]);
        keeps_to(50, rates[1]);
        if kind == Kind::Tap {
            world.reload(plan(kind, [20, 200]));
            keeps_to(20, rate(&world, Direction::ClientSends));
            keeps_to(200, rate(&world, Direction::ServerSends));
            // Without a limit again, by the same queues.
            world.reload(Plan::pair(""));
            let free = rate(&world, Direction::ClientSends);
            assert!(free > 400.0, "{free:.1} Mbit/s without a limit");
        }
    }
}
