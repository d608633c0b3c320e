//! Replay tests of an overlay network. The underlay's port is named after its device, and the
//! output names peers as ports.

use super::*;

const CONFIG: &str = r#"
[host]
memory = "64MiB"

[underlay]
device  = "eth0"
address = "192.0.2.11"

[[peer]]
name    = "host-b"
address = "192.0.2.12"

[[network]]
name    = "web"
driver  = "overlay"
vni     = 4097
subnets = ["10.0.9.0/24"]

[[remote]]
network = "web"
peer    = "host-b"
address = "10.0.9.12"
mac     = "02:00:00:00:09:02"
"#;

fn vxlan_frame(from: [u8; 4], inner: &[u8]) -> Vec<u8> {
    let payload = [&[0x08, 0, 0, 0, 0, 0x10, 0x01, 0][..], inner].concat();
    let mut frame = Vec::new();
    let builder = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4(from, [192, 0, 2, 11], 64);
    builder.udp(50_000, 4789).write(&mut frame, &payload).unwrap();
    frame
}

#[test]
fn overlay_frames_enter_and_leave_by_the_underlay_capture() {
    let outbound = udp(W1_MAC, W2_MAC, [10, 0, 9, 11], [10, 0, 9, 12]);
    let inbound = udp(W2_MAC, W1_MAC, [10, 0, 9, 12], [10, 0, 9, 11]);
    let frames_in = [
        ("w1", 0, outbound.clone()),
        ("w1", 1, arp_request(W1_MAC, [10, 0, 9, 11], [10, 0, 9, 12])),
        ("eth0", 2, vxlan_frame([192, 0, 2, 12], &inbound)),
        ("eth0", 3, vxlan_frame([192, 0, 2, 13], &inbound)),
    ];
    let config = CONFIG.to_owned() + &memory_port("web", "w1", W1_MAC, &["10.0.9.11"]);
    let replay = Replay::with_config(&config, &frames_in);
    let outcomes: [Expected; 4] = [
        ("w1", 0, "forward", None, &["host-b"]),
        ("w1", 1, "reply", None, &["w1"]),
        ("eth0", 0, "forward", None, &["w1"]),
        ("eth0", 1, "drop", Some("unknown_peer"), &[]),
    ];
    assert_outcomes(&frames_in, &outcomes, &replay.run().1);
    let underlay_frames = replay.output_of("eth0");
    assert_eq!(underlay_frames.len(), 1);
    assert_eq!((underlay_frames[0].0, &underlay_frames[0].1[50..]), (0, &outbound[..]));
    assert_eq!(replay.output_of("w1")[1], (2, inbound));
    assert!(!replay.options.out.join("host-b.pcap").exists());
}
