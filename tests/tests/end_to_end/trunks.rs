//! VLAN trunks on every kind of port. Known frames are sent from the wire and from trunk endpoints,
//! directly and through a Linux bridge, which carries tags out of band.

use dataplane::offload::{Checksum, Gso};
use dataplane::wire::checksum;
use etherparse::{PacketBuilder, SlicedPacket, TransportSlice};
use netdev::ethtool;
use perf::lab::traffic::pattern::Pattern;
use tests::prelude::*;
use tests::raw::{C_TAG, Frame, S_TAG, Tag, tagged, test_frame};
use zerocopy::IntoBytes;

use super::ovs::{TRANSFER_BYTES, VLANS, start_ovs, vlan_pairs};

/// The device behind a Linux bridge, like that of a virtual machine.
const BRIDGED_DEVICE: &str = "vm0";

/// One endpoint of each port kind. Depending on the test, all are trunk ports, or the first three
/// are access ports in one VLAN each.
const ENDPOINTS: [(&str, Kind); 5] = [
    ("tap", Kind::Tap),
    ("packet", Kind::VethPacket),
    ("xdp", Kind::VethXdp),
    ("devpacket", Kind::DevicePacket),
    ("devxdp", Kind::DeviceXdp),
];

/// The index of the TAP endpoint in the list of packet sockets.
const TAP_INDEX: usize = 0;
const AF_PACKET_INDEX: usize = 1;
const AF_XDP_INDEX: usize = 2;
const OUTSIDE_INDEX: usize = 3;

type Tags = &'static [Tag];

/// Test cases for a trunk of VLANs 10 and 20 with native VLAN 1: the ingress tags, and the egress
/// tags on other trunks or the drop reason.
const TRUNK_CASES: [(Tags, Result<Tags, &str>); 13] = [
    (&[], Ok(&[])),
    (&[(C_TAG, 1)], Ok(&[])),
    (&[(C_TAG, 0xa000)], Ok(&[])),
    (&[(S_TAG, 0)], Ok(&[])),
    (&[(C_TAG, 10)], Ok(&[(C_TAG, 10)])),
    (&[(C_TAG, 0x700a)], Ok(&[(C_TAG, 0x700a)])),
    (&[(S_TAG, 0xe014)], Ok(&[(S_TAG, 0xe014)])),
    (&[(C_TAG, 10), (C_TAG, 20)], Ok(&[(C_TAG, 10), (C_TAG, 20)])),
    (&[(S_TAG, 20), (C_TAG, 4095)], Ok(&[(S_TAG, 20), (C_TAG, 4095)])),
    (&[(C_TAG, 1), (C_TAG, 10)], Err("native_tag")),
    (&[(C_TAG, 0), (C_TAG, 10)], Err("native_tag")),
    (&[(C_TAG, 30)], Err("unknown_vlan")),
    (&[(C_TAG, 4095), (C_TAG, 10)], Err("unknown_vlan")),
];

const MTU: usize = 1500;

/// The MTU that a packet socket needs to send a full frame with an 802.1ad tag. The kernel allows
/// four extra bytes only for an 802.1Q tag.
const TAGGED_MTU: u32 = 1504;

/// The tags of the full-size frames, which are the same on ingress and egress.
const FULL_MTU_TAGS: [Tags; 4] = [&[], &[(C_TAG, 10)], &[(S_TAG, 10)], &[(S_TAG, 0xe014)]];

/// The test case number in the full-MTU frames. No other frame has this number.
const FULL_MTU_CASE_NUMBER: usize = 98;

/// The payload size of the test's GSO packet: 30 full segments and a partial one.
const GSO_BYTES: usize = 30 * SEGMENT_LEN + 67;
const SEGMENT_LEN: usize = 1440;

/// The offset of the TCP header in a tagged IPv4 frame.
const TCP_OFFSET: usize = 18 + 20;

#[test]
fn trunks_carry_only_their_vlans_on_every_port_kind() {
    let settings = format!("parent = \"{NIC}\"\nio = \"af_packet\"");
    let plan = Plan::new().network("house", &settings);
    let plan = plan.trunk("all", &format!("{settings}\ntrunk = [20, 10]\nnative = 1"));
    let plan = ENDPOINTS.iter().fold(plan, |plan, (name, kind)| plan.port(name, "").of(*kind));
    let mut testbed = Testbed::prepare(plan);
    let outside = testbed.add_lan(TAGGED_MTU, &[]);
    testbed.set_mtu("devpacket", TAGGED_MTU);
    testbed.launch_with_parent();
    disable_tag_offload(testbed.container("devxdp"), DEVICE);

    let mut direct_sockets = sockets(&testbed, ENDPOINTS.len(), DEVICE, (&outside, NIC_PEER));
    check_tags(&testbed, &mut direct_sockets);
    check_gso_packets(&mut direct_sockets);
    let containers = ENDPOINTS.map(|(name, _)| (testbed.container(name), DEVICE));
    for (container, device) in containers.into_iter().chain([(&outside, NIC_PEER)]) {
        put_behind_bridge(container, device, &testbed);
    }
    let mut vm_sockets =
        sockets(&testbed, ENDPOINTS.len(), BRIDGED_DEVICE, (&outside, BRIDGED_DEVICE));
    check_tags(&testbed, &mut vm_sockets);
    check_gso_packets(&mut vm_sockets);
    check_full_frames(&mut vm_sockets);
}

#[test]
fn vlan_tags_are_pushed_and_popped_on_an_af_xdp_parent() {
    let settings = format!("parent = \"{NIC}\"\nio = \"af_xdp\"");
    let plan = Plan::new().network("house", &settings).port("packet", "").of(Kind::VethPacket);
    let plan = plan.vlan("lan10", &format!("{settings}\nvlan = 10")).port("tap", "");
    let plan =
        plan.vlan("lan20", &format!("{settings}\nvlan = 20")).port("xdp", "").of(Kind::VethXdp);
    let mut testbed = Testbed::prepare(plan);
    let outside = testbed.add_lan(1500, &[]);
    put_behind_bridge(&outside, NIC_PEER, &testbed);
    disable_tag_offload(&outside, NIC_PEER);
    testbed.launch_with_parent();
    assert!(!strips_vlan_tags(&testbed));

    let mut sockets = sockets(&testbed, OUTSIDE_INDEX, DEVICE, (&outside, BRIDGED_DEVICE));
    for is_unicast in [false, true] {
        check_inbound(&testbed, &mut sockets, is_unicast);
    }
    check_outbound(&testbed, &mut sockets);

    // The restarted process must still restore the NIC's VLAN offload, although the killed process
    // disabled it.
    testbed.restart(Exit::Killed);
    testbed.wait_for_parent();
    assert!(!strips_vlan_tags(&testbed));
    testbed.reload(Plan::new());
    wait_until("receive VLAN offload is restored", || strips_vlan_tags(&testbed));
}

#[test]
fn tcp_passes_through_trunk_ports_on_pre_existing_devices() {
    for kind in [Kind::DevicePacket, Kind::DeviceXdp] {
        let settings = format!("parent = \"{NIC}\"\nio = \"af_packet\"");
        let plan = Plan::new().network("house", &settings).port("native", "");
        let plan = plan.vlan("lan10", &format!("{settings}\nvlan = 10")).port("ten", "");
        let plan = plan.trunk("all", &format!("{settings}\ntrunk = [10]\nnative = 1"));
        let mut testbed = Testbed::prepare(plan.port("trunk", "").of(kind));
        testbed.add_lan(1500, &[]);
        let (_ovs, peers) = start_ovs(&testbed, (testbed.container("trunk"), DEVICE), &VLANS[..2]);
        disable_tag_offload(testbed.container("trunk"), DEVICE);
        testbed.launch_and_wait();
        vlan_pairs(&testbed, &peers).for_each(|pair| check_tcp(&testbed, kind, &pair));
    }
}

/// Checks verified TCP in both directions across the trunk. With AF_PACKET it must cross as GSO
/// packets.
fn check_tcp(testbed: &Testbed, kind: Kind, pair: &Pair<'_>) {
    wait_for_tcp(pair);
    for direction in [Direction::ClientSends, Direction::ServerSends] {
        let old_counts = testbed.device_counters("trunk");
        transfer(pair, 1, TRANSFER_BYTES, direction);
        let counters = testbed.device_counters("trunk") - old_counts;
        let (bytes, packets) = match direction {
            Direction::ClientSends => (counters.rx_bytes, counters.rx_packets),
            Direction::ServerSends => (counters.tx_bytes, counters.tx_packets),
        };
        let has_gso = bytes / packets > 2 * 1500;
        assert_eq!(has_gso, !kind.is_xdp(), "{kind:?}, {direction:?}: {counters:?}");
    }
}

fn strips_vlan_tags(testbed: &Testbed) -> bool {
    testbed.host().has_feature(NIC, "rx-vlan-hw-parse")
}

/// Opens a packet socket in the first `count` containers, and one outside.
fn sockets(testbed: &Testbed, count: usize, device: &str, outside: (&Container, &str)) -> Vec<Raw> {
    let containers =
        ENDPOINTS[..count].iter().map(|(name, _)| Raw::open(testbed.netns(name), device));
    containers.chain([Raw::open(outside.0.netns(), outside.1)]).collect()
}

/// Disables VLAN tag offload on a veth, which would otherwise pass tags to its peer as metadata
/// that AF_XDP cannot see.
fn disable_tag_offload(container: &Container, device: &str) {
    container.inside(|| ethtool::switch(device, &ethtool::TAG_INSERTION, false));
}

/// Puts the device into a Linux bridge, with [`BRIDGED_DEVICE`] behind another port.
fn put_behind_bridge(container: &Container, device: &str, testbed: &Testbed) {
    container.netlink(|netlink| netlink.add_veth("port1", BRIDGED_DEVICE, 1, None)).unwrap();
    add_bridge(container, &[device, "port1"], 1500);
    container.set_up_with_mtu(BRIDGED_DEVICE, TAGGED_MTU);
    container.wait_until_running(BRIDGED_DEVICE, TIMEOUT, testbed.cancel()).unwrap();
    // A kernel thread tells the bridge of a port's carrier, and can do so after the port's peer
    // runs. Until then the bridge drops frames.
    wait_for_eq("both ports of the bridge forward", &2, || {
        container.exec("bridge link show").matches("state forwarding").count()
    });
}

/// Sends every case from every socket, and checks what the others receive.
fn check_tags(testbed: &Testbed, sockets: &mut [Raw]) {
    let drops = || [testbed.drops("native_tag"), testbed.drops("unknown_vlan")];
    let [old_native_tag, old_unknown_vlan] = drops();
    for sender in 0..sockets.len() {
        for (case, (tags, _)) in TRUNK_CASES.iter().enumerate() {
            sockets[sender].send(&case_frame(sender, case, tags), Offload::PLAIN);
        }
        let cases = TRUNK_CASES.iter().enumerate();
        let mut expected: Vec<_> = cases
            .filter_map(|(case, (_, tags))| Some(case_frame(sender, case, tags.ok()?)))
            .collect();
        expected.sort();
        for (index, receiver) in sockets.iter_mut().enumerate().filter(|(at, _)| *at != sender) {
            let received = receiver.receive(&mac(sender, 0)[..5], expected.len());
            assert!(received == expected, "from {sender} to {index}: {:02x?}", headers(&received));
        }
    }
    // An unknown VLAN is dropped once, on ingress. A forbidden inner tag is dropped on each egress
    // port.
    let copies = u64::try_from(sockets.len() - 1).unwrap();
    let expected_drops =
        [old_native_tag + 2 * copies * (copies + 1), old_unknown_vlan + 2 * (copies + 1)];
    wait_for_eq("the invalid frames are dropped", &expected_drops, drops);
}

/// Frames from the LAN: their tags, and the receiver with the tags that it sees, or `None` for a
/// drop. The native VLAN has no ID.
const INBOUND_CASES: [(Tags, Option<(usize, Tags)>); 8] = [
    (&[(C_TAG, 10)], Some((TAP_INDEX, &[]))),
    (&[(S_TAG, 0xe014)], Some((AF_XDP_INDEX, &[]))),
    (&[], Some((AF_PACKET_INDEX, &[]))),
    (&[(C_TAG, 0xa000)], Some((AF_PACKET_INDEX, &[]))),
    (&[(C_TAG, 10), (C_TAG, 20)], Some((TAP_INDEX, &[(C_TAG, 20)]))),
    (&[(C_TAG, 20), (S_TAG, 10)], Some((AF_XDP_INDEX, &[(S_TAG, 10)]))),
    (&[(C_TAG, 1)], None),
    (&[(C_TAG, 30)], None),
];

/// Broadcast or unicast frames from the wire reach only the endpoint of their VLAN.
fn check_inbound(testbed: &Testbed, sockets: &mut [Raw], is_unicast: bool) {
    let old_drops = testbed.drops("unknown_vlan");
    for (case, (tags, to)) in INBOUND_CASES.iter().enumerate() {
        let to = to.map(|(index, _)| index).filter(|_| is_unicast);
        let to = to.map_or([0xff; 6], |index| endpoint_mac(testbed, index));
        sockets[OUTSIDE_INDEX]
            .send(&test_frame([to, mac(OUTSIDE_INDEX, case)], case, tags), Offload::PLAIN);
    }
    for index in [TAP_INDEX, AF_PACKET_INDEX, AF_XDP_INDEX] {
        let to = if is_unicast { endpoint_mac(testbed, index) } else { [0xff; 6] };
        let cases = INBOUND_CASES.iter().enumerate();
        let expected =
            cases.filter_map(|(case, (_, to))| Some((case, to.filter(|to| to.0 == index)?.1)));
        let frame = |(case, tags)| test_frame([to, mac(OUTSIDE_INDEX, case)], case, tags);
        let mut expected: Vec<_> = expected.map(frame).collect();
        expected.sort();
        let received = sockets[index].receive(&mac(OUTSIDE_INDEX, 0)[..5], expected.len());
        assert!(received == expected, "to {index}: {:02x?}", headers(&received));
    }
    wait_until("unknown VLANs are dropped", || testbed.drops("unknown_vlan") == old_drops + 2);
}

/// Test cases for frames from endpoints: the sender, the tags that it sends, and the tags on the
/// wire or the drop reason.
const OUTBOUND_CASES: [(usize, Tags, Result<Tags, &str>); 10] = [
    (TAP_INDEX, &[], Ok(&[(C_TAG, 10)])),
    (TAP_INDEX, &[(C_TAG, 0xa000)], Ok(&[(C_TAG, 0xa00a)])),
    (TAP_INDEX, &[(S_TAG, 30)], Ok(&[(C_TAG, 10), (S_TAG, 30)])),
    (TAP_INDEX, &[(C_TAG, 10)], Err("own_vlan")),
    (AF_XDP_INDEX, &[], Ok(&[(C_TAG, 20)])),
    (AF_XDP_INDEX, &[(S_TAG, 0xf000)], Ok(&[(S_TAG, 0xf014)])),
    (AF_XDP_INDEX, &[(C_TAG, 20)], Err("own_vlan")),
    (AF_PACKET_INDEX, &[], Ok(&[])),
    (AF_PACKET_INDEX, &[(C_TAG, 0xa000)], Ok(&[])),
    (AF_PACKET_INDEX, &[(C_TAG, 10)], Err("native_tag")),
];

/// Frames from endpoints reach the wire with the expected tags, or are dropped.
fn check_outbound(testbed: &Testbed, sockets: &mut [Raw]) {
    let expected_drops = [testbed.drops("own_vlan") + 2, testbed.drops("native_tag") + 1];
    for index in [TAP_INDEX, AF_XDP_INDEX, AF_PACKET_INDEX] {
        let mac = endpoint_mac(testbed, index);
        let cases = OUTBOUND_CASES.iter().enumerate().filter(|(_, (from, ..))| *from == index);
        let frame = |case, tags| test_frame([[0xff; 6], mac], case, tags);
        let mut expected = Vec::new();
        for (case, (_, tags, outcome)) in cases {
            sockets[index].send(&frame(case, tags), Offload::PLAIN);
            expected.extend(outcome.ok().map(|tags| frame(case, tags)));
        }
        let received = sockets[OUTSIDE_INDEX].receive(&mac, expected.len());
        expected.sort();
        assert!(received == expected, "from {index}: {:02x?}", headers(&received));
    }
    let drops = || [testbed.drops("own_vlan"), testbed.drops("native_tag")];
    wait_for_eq("the invalid frames are dropped", &expected_drops, drops);
}

fn endpoint_mac(testbed: &Testbed, index: usize) -> [u8; 6] {
    testbed.link(ENDPOINTS[index].0).unwrap().mac.0
}

/// The bytes before each frame's payload, for a failure message.
fn headers(frames: &[Vec<u8>]) -> Vec<&[u8]> {
    frames.iter().map(|frame| &frame[11..frame.len() - 67]).collect()
}

fn mac(sender: usize, case: usize) -> [u8; 6] {
    [2, 0x67, 0, 1, u8::try_from(sender).unwrap(), u8::try_from(case).unwrap()]
}

/// A broadcast frame of an odd length.
fn case_frame(sender: usize, case: usize, tags: &[Tag]) -> Vec<u8> {
    test_frame([[0xff; 6], mac(sender, case)], case, tags)
}

/// Sends a GSO packet in VLAN 10 from every socket. The others must receive all of its payload,
/// segmented or not.
fn check_gso_packets(sockets: &mut [Raw]) {
    for sender in 0..sockets.len() {
        let (frame, offload) = gso_packet(sender);
        sockets[sender].send(&frame, offload);
        for (index, receiver) in sockets.iter_mut().enumerate().filter(|(at, _)| *at != sender) {
            let is_complete = |received: &[Frame]| {
                segments(received).map(|(_, bytes)| bytes.len()).sum::<usize>() >= GSO_BYTES
            };
            let received = receiver.receive_until(&mac(sender, 0)[..5], is_complete);
            let mut segments: Vec<_> = segments(&received).collect();
            segments.sort();
            let payload: Vec<u8> = segments.iter().flat_map(|(_, bytes)| bytes.to_vec()).collect();
            let len = payload.len();
            assert!(payload == test_payload(GSO_BYTES), "from {sender} to {index}: {len} bytes");
            for (frame, offload) in &received {
                assert_eq!(frame[12..16], [0x81, 0, 0x60, 10], "from {sender} to {index}");
                let is_valid = offload.checksum == Checksum::Partial || has_valid_checksum(frame);
                assert!(is_valid, "from {sender} to {index}");
            }
        }
    }
}

fn test_payload(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    Pattern::new(67).fill(0, &mut bytes);
    bytes
}

/// Sends frames of the full MTU from every socket. The others must receive them.
fn check_full_frames(sockets: &mut [Raw]) {
    for sender in 0..sockets.len() {
        let mut frames = FULL_MTU_TAGS.map(|tags| full_frame(sender, tags));
        frames.iter().for_each(|frame| sockets[sender].send(frame, Offload::PLAIN));
        frames.sort();
        for (index, receiver) in sockets.iter_mut().enumerate().filter(|(at, _)| *at != sender) {
            let is_complete = |received: &[Frame]| received.len() >= FULL_MTU_TAGS.len();
            let received = receiver.receive_until(&mac(sender, FULL_MTU_CASE_NUMBER), is_complete);
            let mut received: Vec<_> = received.into_iter().map(|(frame, _)| frame).collect();
            received.sort();
            let headers: Vec<_> = received.iter().map(|frame| &frame[12..18]).collect();
            assert!(received == frames, "from {sender} to {index}: {headers:02x?}");
        }
    }
}

/// A broadcast frame with a payload of the full MTU after its tag.
fn full_frame(sender: usize, tags: &[Tag]) -> Vec<u8> {
    let addresses = [[0xff; 6], mac(sender, FULL_MTU_CASE_NUMBER)];
    let frame_body = [&[0x88, 0xb5], &*test_payload(MTU)].concat();
    tagged(addresses.as_flattened(), tags, &frame_body)
}

/// A TCP GSO packet for an unknown MAC address, in VLAN 10 with priority 3.
fn gso_packet(sender: usize) -> Frame {
    let ethernet = PacketBuilder::ethernet2(mac(sender, 99), [2, 0x67, 0, 2, 0, 0]);
    let tcp = ethernet.ipv4([10, 0, 10, 1], [10, 0, 10, 2], 64).tcp(67, 257, 1, 1 << 14);
    let frame = raw::build(|frame| tcp.write(frame, &test_payload(GSO_BYTES)));
    let mut frame = tagged(&frame[..12], &[(C_TAG, 0x600a)], &frame[12..]);
    let length = u16::try_from(frame.len() - TCP_OFFSET).unwrap();
    let pseudo_csum = checksum::pseudo_v4([10, 0, 10, 1], [10, 0, 10, 2], 6, length).fold();
    frame[TCP_OFFSET + 16..TCP_OFFSET + 18].copy_from_slice(pseudo_csum.as_bytes());
    let offload = raw::partial_offload(TCP_OFFSET.try_into().unwrap(), 16);
    (frame, Offload { gso: Gso::Tcp4, gso_size: SEGMENT_LEN.try_into().unwrap(), ..offload })
}

/// The TCP sequence number and payload of each frame.
fn segments(frames: &[Frame]) -> impl Iterator<Item = (u32, &[u8])> {
    frames.iter().map(|(frame, _)| {
        let sequence = frame[TCP_OFFSET + 4..TCP_OFFSET + 8].try_into().unwrap();
        (u32::from_be_bytes(sequence), &frame[TCP_OFFSET + 20..])
    })
}

fn has_valid_checksum(frame: &[u8]) -> bool {
    let packet = SlicedPacket::from_ethernet(frame).unwrap();
    let Some(TransportSlice::Tcp(tcp)) = packet.transport else { panic!("no TCP") };
    tcp.calc_checksum_ipv4([10, 0, 10, 1], [10, 0, 10, 2]) == Ok(tcp.checksum())
}
