//! VIPs stay with their holder during a slow upgrade, and move if the holder crashes in one.

use super::failover::Pair;
use super::*;

/// Longer than another host takes to replace a silent holder.
const STALL: Duration = Duration::from_secs(3);

/// A new process that never becomes ready.
fn stalling_binary(pair: &Pair) -> String {
    let hello = json!({ "version": "9.0.0", "state_format": 67 });
    fake_binary(pair.testbed.directory(), hello, STALL)
}

#[test]
fn the_vips_stay_while_either_process_of_an_upgrade_stalls() {
    let mut pair = Pair::with_mode(Mode::Direct, HOSTS);
    pair.wait_for_holder(Some(0));
    let mut streams = pair.open_connections();
    let takeovers = |pair: &Pair| {
        pair.testbed.log_of(&pair.balancers[1].host).matches("this host holds the virtual").count()
    };
    let old_takeovers = takeovers(&pair);

    let binary = stalling_binary(&pair);
    assert_contains(
        &pair.balancers[0].client.error_of(&["upgrade", "--binary", &binary]),
        "exited",
    );
    assert_eq!(takeovers(&pair), old_takeovers, "the old process sends the claims");

    let hook = format!("kill -STOP $PPID; sleep {}; kill -CONT $PPID", STALL.as_secs());
    let binary = binary_with_takeover_hook(pair.testbed.directory(), &hook);
    pair.balancers[0].upgrade_to(&pair.testbed, &binary);
    assert_eq!(takeovers(&pair), old_takeovers, "the new process sends the claims");
    pair.wait_for_holder(Some(0));
    assert_connected(&mut streams);
}

#[test]
fn the_vips_move_when_their_holder_crashes_during_an_upgrade() {
    let mut pair = Pair::with_mode(Mode::Direct, HOSTS);
    pair.wait_for_holder(Some(0));
    let mut streams = pair.open_connections();
    let binary = binary_with_takeover_hook(pair.testbed.directory(), "kill -9 $PPID $$");
    _ = pair.balancers[0].client.try_run(&["upgrade", "--binary", &binary]);
    pair.balancers[0].switch = None;
    pair.wait_for_holder(Some(1));
    assert_connected(&mut streams);
}
