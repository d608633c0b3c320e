//! A loop behind two ports of a network, and a station that really moves.

use std::process::Command;
use std::time::{Duration, Instant};

use dataplane::device::netns::Netns;
use dataplane::ids::MacAddr;
use perf::lab::host::Container;
use perf::lab::traffic::ping::ping;
use pipelines::tables::fdb::HOLD;
use serde_json::Value;
use tests::{DEVICE, Family, Kind, PATIENCE, Plan, World, bridge, eventually};

/// A station that heddle has to learn.
const GUEST: MacAddr = MacAddr([0x02, 0x67, 0, 0, 0, 0x43]);
/// Its address.
const ADDRESS: &str = "10.200.1.67";
/// What nobody has, so that it is asked for by broadcast.
const NOBODY: &str = "10.200.1.250";
const FAR: &str = "far-m";

/// Joins ports `l` and `m` behind heddle by the kernel's bridge: what is flooded comes back by both.
/// The switch bears it, says who it is about, and a station that was in the loop may move when it is gone.
#[test]
fn a_loop_is_borne_and_told_of() {
    let storm = "limits = { storm = \"2000pps\" }";
    let plan = Plan::new().network("web", "anti_spoof = false").port("a", "").port("b", "");
    let plan = plan.port("l", storm).of(Kind::DevicePacket).port("m", storm).of(Kind::DevicePacket);
    let mut world = World::start(plan);
    let guest = world.lab().container("guest").unwrap();
    join(&world, "a", &guest);
    assert!(reaches_b(&world, &guest), "before there is a loop");

    let l = world.container("l").netns_name().to_owned();
    ip(world.netns("m"), &format!("link set {DEVICE} netns {l} name {FAR}"));
    bridge(world.container("l"), &[DEVICE, FAR], 1500);
    eventually("the guest is held where it is", PATIENCE, || {
        let _ = ping(guest.netns(), NOBODY.parse().unwrap(), 1, 56, world.cancel());
        find(&world, GUEST, "damped")
    });
    let damped = find(&world, GUEST, "damped").unwrap();
    assert_eq!((&damped["network"], &damped["belongs"]), (&"web".into(), &"a".into()));
    assert!(["l", "m"].contains(&damped["seen_at"].as_str().unwrap()), "{damped}");
    assert!((1..=u64::from(HOLD)).contains(&damped["held"].as_u64().unwrap()), "{damped}");
    let of_b = world.link("b").unwrap().mac;
    eventually("b is seen in the loop", PATIENCE, || {
        let _ = ping(world.netns("b"), NOBODY.parse().unwrap(), 1, 56, world.cancel());
        find(&world, of_b, "misplaced").filter(|seen| seen["belongs"] == "b")
    });
    for said in [
        format!("MAC {GUEST} (network `web`) is flapping"),
        format!("MAC {of_b} of endpoint `b` (network `web`) was seen at endpoint"),
    ] {
        eventually(&said, PATIENCE, || world.switch().log_tail().contains(&said).then_some(()));
    }
    let mut begun = (Instant::now(), came_by(&world, "l"));
    eventually("nothing goes round any more", PATIENCE, || {
        let (now, came) = (Instant::now(), came_by(&world, "l"));
        if now - begun.0 < Duration::from_millis(200) {
            return None;
        }
        let before = std::mem::replace(&mut begun, (now, came));
        (came - before.1 < 67).then_some(())
    });
    assert!(world.drops("damped") > 0 && world.drops("misplaced") > 0);
    assert!(reaches_b(&world, &guest), "while there is a loop");

    ip(world.netns("l"), "link delete br0");
    ip(guest.netns(), &format!("link delete {DEVICE}"));
    join(&world, "l", &guest);
    let most = Duration::from_secs(u64::from(HOLD) + 3);
    eventually("the guest is heard at its new place", most, || {
        reaches_b(&world, &guest).then_some(())
    });
    eventually("the move is noted", PATIENCE, || {
        let moved = find(&world, GUEST, "moved");
        moved.filter(|moved| moved["belongs"] == "a" && moved["seen_at"] == "l")
    });
}

/// Puts the guest behind a port: with an address of its own on the device of the port's container.
fn join(world: &World, port: &str, guest: &Container) {
    let name = guest.netns_name();
    let make =
        format!("link add link {DEVICE} name guest address {GUEST} type macvlan mode bridge");
    ip(world.netns(port), &make);
    ip(world.netns(port), &format!("link set guest netns {name} name {DEVICE}"));
    ip(guest.netns(), &format!("address add {ADDRESS}/24 dev {DEVICE}"));
    ip(guest.netns(), &format!("link set {DEVICE} up"));
}

fn reaches_b(world: &World, guest: &Container) -> bool {
    let to = world.plan().address("b", Family::V4);
    ping(guest.netns(), to, 3, 56, world.cancel()).is_ok_and(|trips| trips.lost() == 0)
}

/// What `show duplicates` says of an address in that state.
fn find(world: &World, mac: MacAddr, state: &str) -> Option<Value> {
    let shown = world.show("duplicates");
    let mut rows = shown["duplicates"].as_array().unwrap().iter();
    rows.find(|row| row["mac"] == mac.to_string() && row["state"] == state).cloned()
}

/// Frames that have come in by a port.
fn came_by(world: &World, port: &str) -> u64 {
    let shown = world.show("ports");
    let mut rows = shown["ports"].as_array().unwrap().iter();
    rows.find(|row| row["name"] == port).unwrap()["rx_packets"].as_u64().unwrap()
}

fn ip(netns: &Netns, arguments: &str) {
    let mut command = Command::new("ip");
    let output = netns.run(|| command.args(arguments.split(' ')).output()).unwrap().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "ip {arguments}: {said}");
}
