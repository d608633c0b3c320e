//! Checks VLAN tagging on ingress and egress, for one parent device that carries an untagged
//! network, a VLAN network and a trunk.

use super::*;

const CONFIG: &str = r#"
[host]
memory = "64MiB"

[[network]]
name    = "house"
driver  = "bridge"
parent  = "eth1"
subnets = ["192.168.57.0/24"]
gateway = "192.168.57.11"

[[network]]
name    = "lan10"
driver  = "vlan"
parent  = "eth1"
vlan    = 10
subnets = ["10.0.10.0/24"]

[[network]]
name   = "all"
driver = "vlan"
parent = "eth1"
trunk  = [10, 20]
native = 1

[[port]]
network = "all"
name    = "vm"
kind    = "veth"
netns   = "vm"
mac     = "02:00:00:00:99:01"

[[port]]
network = "all"
name    = "router"
kind    = "device"
device  = "router0"
mac     = "02:00:00:00:99:02"
"#;

const H: [u8; 6] = [2, 0, 0, 0, 0x57, 0x70];
const A: [u8; 6] = [2, 0, 0, 0, 0x10, 2];
const VM_MAC: [u8; 6] = [2, 0, 0, 0, 0x99, 1];
const BCAST: [u8; 6] = [0xff; 6];
/// The MAC address of heddle's gateway in the test network `house`.
const HEDDLE_MAC: [u8; 6] = [2, 0x42, 192, 168, 57, 11];
/// The MAC addresses of external hosts on the parent device's link, one in each VLAN.
const UNTAGGED_MAC: [u8; 6] = [2, 0, 0, 0, 1, 1];
const VLAN10_MAC: [u8; 6] = [2, 0, 0, 0, 1, 10];
const VLAN20_MAC: [u8; 6] = [2, 0, 0, 0, 1, 20];

const CUSTOMER_TPID: u16 = 0x8100;
const SERVICE_TPID: u16 = 0x88a8;

fn tagged(protocol: u16, priority: u16, vid: u16, frame: &[u8]) -> Vec<u8> {
    let tag = [protocol.to_be_bytes(), (priority << 13 | vid).to_be_bytes()].concat();
    [&frame[..12], &tag, &frame[12..]].concat()
}

fn udp_frame(source: [u8; 6], destination: [u8; 6]) -> Vec<u8> {
    let ip_of = |mac: [u8; 6]| match mac {
        H => [192, 168, 57, 70],
        A => [10, 0, 10, 2],
        BCAST => [255; 4],
        other => [192, 168, 57, other[5]],
    };
    udp(source, destination, ip_of(source), ip_of(destination))
}

fn arp_for_gateway() -> Vec<u8> {
    arp_request(UNTAGGED_MAC, [192, 168, 57, 1], [192, 168, 57, 11])
}

const fn forwarded(port: &'static str, index: u64, to: &'static [&'static str]) -> Expected {
    (port, index, "forward", None, to)
}

const fn flooded(port: &'static str, index: u64, to: &'static [&'static str]) -> Expected {
    (port, index, "flood", None, to)
}

const fn dropped(port: &'static str, index: u64, reason: &'static str) -> Expected {
    (port, index, "drop", Some(reason), &[])
}

fn in_vlan(vid: u16, frame: &[u8]) -> Vec<u8> {
    tagged(CUSTOMER_TPID, 0, vid, frame)
}

/// The input frames, one nanosecond apart, and their expected outcomes.
fn test_cases() -> Vec<(Vec<u8>, Expected)> {
    vec![
        (udp_frame(UNTAGGED_MAC, BCAST), flooded("eth1", 0, &["h", "vm", "router"])),
        (tagged(CUSTOMER_TPID, 5, 10, &udp_frame(VLAN10_MAC, A)), forwarded("eth1", 1, &["a"])),
        (
            tagged(SERVICE_TPID, 3, 20, &udp_frame(VLAN20_MAC, BCAST)),
            flooded("eth1", 2, &["vm", "router"]),
        ),
        (in_vlan(30, &udp_frame(VLAN20_MAC, BCAST)), dropped("eth1", 3, "unknown_vlan")),
        // The native VLAN is accepted untagged or tagged.
        (in_vlan(1, &udp_frame(UNTAGGED_MAC, H)), forwarded("eth1", 4, &["h"])),
        (tagged(CUSTOMER_TPID, 7, 0, &udp_frame(UNTAGGED_MAC, H)), forwarded("eth1", 5, &["h"])),
        // An inner VLAN tag is forwarded as payload, unless stripping the outer tag would expose it
        // as the outermost tag.
        (
            in_vlan(10, &in_vlan(7, &udp_frame(VLAN10_MAC, BCAST))),
            flooded("eth1", 6, &["a", "b", "vm", "router"]),
        ),
        (
            in_vlan(1, &in_vlan(7, &udp_frame(UNTAGGED_MAC, BCAST))),
            ("eth1", 7, "flood", Some("native_tag"), &["h"]),
        ),
        (arp_for_gateway(), ("eth1", 8, "reply", None, &["eth1"])),
        (in_vlan(1, &arp_for_gateway()), ("eth1", 9, "reply", None, &["eth1"])),
        (udp_frame(A, VLAN10_MAC), forwarded("a", 0, &["eth1"])),
        (udp_frame(A, BCAST), flooded("a", 1, &["eth1", "b", "vm", "router"])),
        (in_vlan(10, &udp_frame(A, BCAST)), dropped("a", 2, "own_vlan")),
        (udp_frame(H, UNTAGGED_MAC), forwarded("h", 0, &["eth1"])),
        (udp_frame(VM_MAC, UNTAGGED_MAC), forwarded("vm", 0, &["eth1"])),
        (tagged(CUSTOMER_TPID, 6, 10, &udp_frame(VM_MAC, A)), forwarded("vm", 1, &["a"])),
        (
            tagged(SERVICE_TPID, 2, 20, &udp_frame(VM_MAC, VLAN20_MAC)),
            forwarded("vm", 2, &["eth1"]),
        ),
        (in_vlan(30, &udp_frame(VM_MAC, BCAST)), dropped("vm", 3, "unknown_vlan")),
        // A MAC address is looked up only in the frame's VLAN.
        (in_vlan(20, &udp_frame(VM_MAC, VLAN10_MAC)), flooded("vm", 4, &["eth1", "router"])),
        // This MAC address was learned earlier in VLAN 10, on a trunk port.
        (udp_frame(A, VM_MAC), forwarded("a", 3, &["vm"])),
    ]
}

#[test]
fn parent_vlans_are_demultiplexed_and_tagged_again() {
    let cases = (0..).zip(test_cases());
    let cases = cases.map(|(time_ns, (frame, outcome))| ((outcome.0, time_ns, frame), outcome));
    let (frames_in, outcomes): (Vec<_>, Vec<_>) = cases.unzip();
    let ports = [
        memory_port("house", "h", H, &["192.168.57.70"]),
        memory_port("lan10", "a", A, &["10.0.10.2"]),
        memory_port("lan10", "b", [2, 0, 0, 0, 0x10, 3], &["10.0.10.3"]),
    ];
    let replay = Replay::with_config(&(ports.concat() + CONFIG), &frames_in);
    let (summary, lines) = replay.run();
    assert_outcomes(&frames_in, &outcomes, &lines);
    assert_eq!(summary.ports.values().find(|port| port.name == "eth1").unwrap().frames_in, 10);

    let output_of = |port: &str| -> Vec<Vec<u8>> {
        replay.output_of(port).into_iter().map(|(_, frame)| frame).collect()
    };
    // Frames leave an access port without the network's VLAN tag.
    let nested = in_vlan(7, &udp_frame(VLAN10_MAC, BCAST));
    let untagged =
        [udp_frame(UNTAGGED_MAC, BCAST), udp_frame(UNTAGGED_MAC, H), udp_frame(UNTAGGED_MAC, H)];
    assert_eq!(output_of("h")[..3], untagged);
    assert_eq!(output_of("h")[3..], [in_vlan(7, &udp_frame(UNTAGGED_MAC, BCAST))]);
    assert_eq!(output_of("a"), [udp_frame(VLAN10_MAC, A), nested.clone(), udp_frame(VM_MAC, A)]);
    assert_eq!(output_of("b"), [nested.clone(), udp_frame(A, BCAST)]);
    // Frames leave a trunk port with their original tags, and untagged in the native VLAN.
    let qinq_frame = tagged(SERVICE_TPID, 3, 20, &udp_frame(VLAN20_MAC, BCAST));
    let trunk_frames = [
        udp_frame(UNTAGGED_MAC, BCAST),
        qinq_frame,
        in_vlan(10, &nested),
        in_vlan(10, &udp_frame(A, BCAST)),
    ];
    assert_eq!(output_of("vm")[..4], trunk_frames);
    assert_eq!(output_of("vm")[4..], [in_vlan(10, &udp_frame(A, VM_MAC))]);
    assert_eq!(output_of("router")[..4], trunk_frames);
    assert_eq!(output_of("router")[4..], [in_vlan(20, &udp_frame(VM_MAC, VLAN10_MAC))]);
    let parent_frames = output_of("eth1");
    for reply in &parent_frames[..2] {
        assert_eq!((&reply[..6], &reply[6..12]), (&UNTAGGED_MAC[..], &HEDDLE_MAC[..]));
        assert_eq!(reply[12..14], [8, 6]);
    }
    let expected = [
        in_vlan(10, &udp_frame(A, VLAN10_MAC)),
        in_vlan(10, &udp_frame(A, BCAST)),
        udp_frame(H, UNTAGGED_MAC),
        udp_frame(VM_MAC, UNTAGGED_MAC),
        tagged(SERVICE_TPID, 2, 20, &udp_frame(VM_MAC, VLAN20_MAC)),
        in_vlan(20, &udp_frame(VM_MAC, VLAN10_MAC)),
    ];
    assert_eq!(parent_frames[2..], expected);
}
