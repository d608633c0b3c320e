//! Detection of a bridging loop behind two ports, and of a real MAC move.

use perf::lab::traffic::ping::ping;
use pipelines::bridge::lan::NOTICE_GROUP;
use pipelines::tables::fdb::HOLD;
use tests::prelude::*;

/// The MAC address of a guest behind a port. It is not configured, so heddle has to learn it.
const GUEST_MAC: MacAddr = MacAddr([0x02, 0x67, 0, 0, 0, 0x43]);
const GUEST_ADDRESS: &str = "10.200.1.67";
/// An address that no endpoint has, so pinging it causes ARP broadcasts.
const UNUSED_ADDRESS: &str = "10.200.1.250";
const LOOP_DEVICE: &str = "far-m";

/// A Linux bridge joins the ports `l` and `m`, so flooded frames return through both. heddle damps
/// the loop and reports the MACs. It blocks a port once the bridge passes its loop probes too.
/// After the loop is removed, a damped MAC can move.
#[test]
fn a_bridging_loop_is_damped_and_reported() {
    let storm = "limits = { storm = \"2000pps\" }";
    let plan = Plan::pair("anti_spoof = false");
    let plan = plan.port("l", storm).of(Kind::DevicePacket).port("m", storm).of(Kind::DevicePacket);
    let testbed = Testbed::start(plan);
    let guest = testbed.add_namespace("guest");
    attach_guest(&testbed, "a", &guest);
    assert!(reaches_b(&testbed, &guest), "before there is a loop");

    let netns_l = testbed.container("l").netns_name().to_owned();
    testbed.netns("m").exec(&format!("ip link set {DEVICE} netns {netns_l} name {LOOP_DEVICE}"));
    let drop_probes = format!(
        "table bridge probes {{
             chain forward {{
                 type filter hook forward priority 0
                 ether daddr {NOTICE_GROUP} drop
             }}
         }}"
    );
    testbed.netns("l").nft(&drop_probes);
    add_bridge(testbed.container("l"), &[DEVICE, LOOP_DEVICE], 1500);
    eventually("the guest's MAC is damped", || {
        guest.can_ping(UNUSED_ADDRESS.parse().unwrap());
        find_duplicate(&testbed, GUEST_MAC, "damped")
    });
    let damped_row = find_duplicate(&testbed, GUEST_MAC, "damped").unwrap();
    assert_eq!((&damped_row["network"], &damped_row["belongs"]), (&"web".into(), &"a".into()));
    assert!(["l", "m"].contains(&damped_row["seen_at"].as_str().unwrap()), "{damped_row}");
    assert!((1..=u64::from(HOLD)).contains(&damped_row["held"].as_u64().unwrap()), "{damped_row}");
    let mac_of_b = testbed.link("b").unwrap().mac;
    eventually("the MAC of b is reported as misplaced", || {
        testbed.netns("b").can_ping(UNUSED_ADDRESS.parse().unwrap());
        find_duplicate(&testbed, mac_of_b, "misplaced").filter(|row| row["belongs"] == "b")
    });
    testbed.wait_for_log(&format!("MAC {GUEST_MAC} (network `web`) is flapping"));
    testbed.wait_for_log(&format!(
        "MAC {mac_of_b} of endpoint `b` (network `web`) was seen at endpoint"
    ));
    wait_until("frames stop looping", || {
        let old_packets = testbed.port("l").rx_packets;
        thread::sleep(Duration::from_millis(200));
        testbed.port("l").rx_packets - old_packets < 67
    });
    assert!(testbed.drops("damped") > 0 && testbed.drops("misplaced") > 0);
    assert!(reaches_b(&testbed, &guest), "while there is a loop");

    testbed.netns("l").nft("delete table bridge probes");
    wait_until("a port is blocked", || {
        guest.can_ping(UNUSED_ADDRESS.parse().unwrap());
        testbed.drops("loop") > 0
    });
    assert!(reaches_b(&testbed, &guest), "while a port is blocked");

    testbed.netns("l").exec("ip link delete br0");
    guest.exec(&format!("ip link delete {DEVICE}"));
    attach_guest(&testbed, "l", &guest);
    let timeout = Duration::from_secs(u64::from(HOLD) + 3);
    wait_within("the guest has moved", timeout, || reaches_b(&testbed, &guest));
    eventually("the move is reported", || {
        let moved_row = find_duplicate(&testbed, GUEST_MAC, "moved");
        moved_row.filter(|moved_row| moved_row["belongs"] == "a" && moved_row["seen_at"] == "l")
    });
}

/// Attaches the guest behind a port, by a macvlan on the device of the port's container.
fn attach_guest(testbed: &Testbed, port: &str, guest: &Container) {
    let name = guest.netns_name();
    let macvlan = format!("link {DEVICE} name guest address {GUEST_MAC} type macvlan mode bridge");
    testbed
        .netns(port)
        .sh(&format!("ip link add {macvlan}; ip link set guest netns {name} name {DEVICE}"));
    guest.sh(&format!("ip address add {GUEST_ADDRESS}/24 dev {DEVICE}; ip link set {DEVICE} up"));
}

fn reaches_b(testbed: &Testbed, guest: &Container) -> bool {
    let target = testbed.address("b", V4);
    ping(guest.netns(), target, 3, 56, testbed.cancel()).is_ok_and(|trips| trips.lost() == 0)
}

fn find_duplicate(testbed: &Testbed, mac: MacAddr, state: &str) -> Option<Value> {
    let mut rows = testbed.rows("duplicates").into_iter();
    rows.find(|row| row["mac"] == mac.to_string() && row["state"] == state)
}
