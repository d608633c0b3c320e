//! Rate limits of endpoints, with real TCP.
//!
//! A busy machine only lowers a rate, so these tests check that limits are not exceeded.
//! `heddle perf limits` measures how much of a limit TCP reaches.

use tests::prelude::*;

/// Two ports, of which `a` has these egress and ingress limits, in Mbit/s.
fn plan(kind: Kind, [egress, ingress]: [u32; 2]) -> Plan {
    let limits = format!(
        "limits = {{ egress = {{ rate = \"{egress}Mbps\" }}, ingress = {{ rate = \"{ingress}Mbps\" }} }}"
    );
    Plan::new().network("web", "").port("a", &limits).of(kind).port("b", "")
}

/// Transfers and verifies this many megabits over two streams, and returns the time from the first
/// byte to the last.
fn timed_transfer(pair: &Pair<'_>, direction: Direction, megabits: u32) -> Duration {
    let bytes_per_stream = u64::from(megabits) * 1_000_000 / 8 / 2;
    Duration::from_secs_f64(transfer(pair, 2, bytes_per_stream, direction).seconds)
}

/// Transfers as much data as `limit` (in Mbit/s) allows in two seconds, and asserts that the rate
/// exceeds the limit by at most 5 %, which allows for the initial burst.
#[track_caller]
pub(super) fn assert_limited(pair: &Pair<'_>, direction: Direction, limit: u32) {
    let rate = f64::from(2 * limit) / timed_transfer(pair, direction, 2 * limit).as_secs_f64();
    println!("{direction:?}: {rate:.1} of {limit} Mbit/s");
    assert!(rate < f64::from(limit) * 1.05, "{rate:.1} Mbit/s of {limit}");
}

#[test]
fn tcp_stays_within_its_rate_limit_before_and_after_the_limit_changes() {
    for kind in [Kind::Tap, Kind::VethPacket, Kind::VethXdp] {
        println!("{kind:?}");
        let mut testbed = Testbed::start(plan(kind, [100, 50]));
        let check = |testbed: &Testbed, [egress, ingress]: [u32; 2]| {
            let pair = testbed.pair("a", "b", V4);
            assert_limited(&pair, Direction::ClientSends, egress);
            assert_limited(&pair, Direction::ServerSends, ingress);
        };
        check(&testbed, [100, 50]);
        if kind == Kind::Tap {
            testbed.reload(plan(kind, [20, 200]));
            check(&testbed, [20, 200]);
        }
    }
}

#[test]
fn a_limit_that_is_raised_or_removed_no_longer_applies() {
    let slow_plan = || plan(Kind::Tap, [1, 1]);
    let mut testbed = Testbed::start(slow_plan());
    for fast_plan in [plan(Kind::Tap, [200, 200]), Plan::pair("")] {
        testbed.reload(slow_plan());
        testbed.reload(fast_plan);
        for direction in [Direction::ClientSends, Direction::ServerSends] {
            // At the old limit of 1 Mbit/s, this transfer would take a minute.
            let elapsed = timed_transfer(&testbed.pair("a", "b", V4), direction, 60);
            assert!(elapsed < Duration::from_secs(30), "{direction:?}: {elapsed:?}");
        }
    }
}
