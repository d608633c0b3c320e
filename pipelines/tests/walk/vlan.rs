//! Trunks, uplinks and tags: two networks as VLANs of one link, and a virtual machine on both.

use dataplane::memory::Kind;
use dataplane::pipeline::{Egress, Verdict};
use dataplane::wire::vlan::Vid;
use pipelines::drops;
use pipelines::tables::fdb::Learned;
use pipelines::tables::trunk::{Tagging, Trunk};

use crate::prelude::*;

/// A virtual machine with every offload: the learning network untagged, and the secured one as
/// VLAN 100.
pub(crate) const VM: u16 = 4;
/// A parent device without offloads: the learning network as VLAN 67, and the secured one as
/// VLAN 257.
pub(crate) const UPLINK: u16 = 8;

pub(crate) fn vid(number: u16) -> Vid {
    Vid::new(number).unwrap()
}

pub(crate) fn trunk<const N: usize>(segments: [(SegmentId, Tagging); N]) -> Role {
    let add_vlan = |trunk: Trunk, (segment, tagging)| trunk.with(segment, tagging);
    let trunk = segments.into_iter().try_fold(Trunk::default(), add_vlan);
    Role::Trunk(Arc::new(trunk.unwrap()))
}

pub(crate) fn add_trunk_port(tables: &mut Tables, port: u16, role: Role) {
    for segment in [SECURED, LEARNING, ISOLATED].into_iter().filter(|&id| role.carries(id)) {
        let members = Arc::make_mut(&mut tables.segment_mut(segment).members);
        members.push(PortId(port));
        members.sort();
        members.dedup();
    }
    let features = pipelines::tables::Features::PARENT;
    *tables.port_mut(port) =
        Port { role, features, learns: true, mac_limit: MAC_LIMIT, ..Port::default() };
}

pub(crate) fn bench() -> Bench {
    Bench::with(|tables| {
        let native = (LEARNING, Tagging::Native(Some(vid(5))));
        add_trunk_port(tables, VM, trunk([native, (SECURED, Tagging::Tagged(vid(100)))]));
        let vlans = [(LEARNING, Tagging::Tagged(vid(67))), (SECURED, Tagging::Tagged(vid(257)))];
        add_trunk_port(tables, UPLINK, trunk(vlans));
    })
}

/// Inserts VLAN tags, outermost first, each as its ethertype and TCI.
pub(crate) fn with_tags(frame: &[u8], tags: &[(u16, u16)]) -> Vec<u8> {
    let tag_words = tags.iter().flat_map(|&(protocol, tci)| [protocol, tci]);
    let words: Vec<u8> = tag_words.flat_map(u16::to_be_bytes).collect();
    [&frame[..12], &words, &frame[12..]].concat()
}

/// Inserts one customer tag with this TCI.
pub(crate) fn tagged(frame: &[u8], tci: u16) -> Vec<u8> {
    with_tags(frame, &[(0x8100, tci)])
}

/// The transmitted frames with their ports. Asserts that nothing was dropped or punted.
pub(crate) fn transmitted(outcome: Outcome) -> Vec<(u16, Vec<u8>)> {
    assert_eq!((&outcome.dropped[..], outcome.punted), (&[][..], 0));
    outcome.frames()
}

/// Two MAC addresses, an experimental ethertype (IEEE 802, 9.2.3) and two bytes of payload.
const RAW_FRAME: [u8; 16] = [
    0x02, 0, 0, 0, 9, 77, 0x02, 0, 0, 0, 9, 88, //
    0x88, 0xb5, 0xca, 0xfe,
];
/// [`RAW_FRAME`] in VLAN 67 with priority 5.
const RAW_FRAME_IN_VLAN_67: [u8; 20] = [
    0x02, 0, 0, 0, 9, 77, 0x02, 0, 0, 0, 9, 88, //
    0x81, 0x00, 0xa0, 0x43, 0x88, 0xb5, 0xca, 0xfe,
];
/// [`RAW_FRAME`] in VLAN 67 with priority 0.
const RAW_FRAME_WITHOUT_PRIORITY: [u8; 20] = [
    0x02, 0, 0, 0, 9, 77, 0x02, 0, 0, 0, 9, 88, //
    0x81, 0x00, 0x00, 0x43, 0x88, 0xb5, 0xca, 0xfe,
];

#[test]
fn tags_are_removed_and_added_byte_exactly() {
    let mut bench = bench();
    let untagged = [3, VM, 5].map(|port| (port, RAW_FRAME.to_vec()));
    assert_eq!(transmitted(bench.send(UPLINK, &RAW_FRAME_IN_VLAN_67)), untagged);
    let untagged = [(VM, RAW_FRAME.to_vec()), (5, RAW_FRAME.to_vec())];
    let outcome = transmitted(bench.send(3, &RAW_FRAME));
    assert_eq!(outcome[..2], untagged);
    assert_eq!(outcome[2..], [(UPLINK, RAW_FRAME_WITHOUT_PRIORITY.to_vec())]);
}

#[test]
fn network_is_untagged_on_endpoints_and_tagged_on_trunks() {
    let mut bench = bench();
    let frame = broadcast(0);
    let expected = [(1, frame.clone()), (2, frame.clone())];
    let tagged_copies = [(VM, tagged(&frame, 100)), (UPLINK, tagged(&frame, 257))];
    assert_eq!(transmitted(bench.send(0, &frame)), [&expected[..], &tagged_copies].concat());
    // Anti-spoofing applies only to endpoints, not to hosts behind a trunk.
    let frame = udp(mac(70), mac(1), v4(99), 67);
    assert_eq!(bench.send(UPLINK, &tagged(&frame, 257)).only(1), frame);
    assert_eq!(bench.send(VM, &tagged(&frame, 100)).only(1), frame);
    // Frames tagged with the native VLAN's ID are accepted too.
    let expected = [3, 5].map(|port| (port, frame.clone()));
    for frame in [frame.clone(), tagged(&frame, 5)] {
        assert_eq!(transmitted(bench.send(VM, &frame))[..2], expected);
    }
}

#[test]
fn macs_are_learned_per_vlan() {
    let mut bench = bench();
    // One host behind the uplink uses the same MAC address in both VLANs.
    bench.send(UPLINK, &tagged(&udp_l2(70, 71), 67));
    bench.send(UPLINK, &tagged(&udp_l2(70, 71), 257));
    assert_eq!(bench.learning.learned.read(), 2);
    let learning_frame = udp_l2(72, 70);
    assert_eq!(bench.send(3, &learning_frame).only(UPLINK), tagged(&learning_frame, 67));
    let secured_frame = udp_between(0, 70);
    assert_eq!(bench.send(0, &secured_frame).only(UPLINK), tagged(&secured_frame, 257));
    // The host moves to the other trunk in one VLAN only.
    bench.send(VM, &tagged(&udp_l2(70, 71), 100));
    assert_eq!(bench.learning.moved.read(), 1);
    assert_eq!(bench.send(0, &secured_frame).only(VM), tagged(&secured_frame, 100));
    assert_eq!(bench.send(3, &learning_frame).only(UPLINK), tagged(&learning_frame, 67));
    let outcome = bench.send(UPLINK, &tagged(&udp_l2(73, 70), 257));
    assert_eq!(outcome.only(VM), tagged(&udp_l2(73, 70), 100));
}

#[test]
fn frame_never_returns_by_its_ingress_trunk() {
    let mut bench = bench();
    bench.send(UPLINK, &tagged(&udp_l2(70, 71), 67));
    bench.send(UPLINK, &tagged(&udp_l2(71, 70), 257));
    // The destination is behind the ingress trunk in the same VLAN, so the frame is dropped.
    assert_eq!(bench.send(UPLINK, &tagged(&udp_l2(72, 70), 67)).dropped, ["hairpin"]);
    // A destination in another VLAN is unknown, and the flood stays in its network.
    bench.send(UPLINK, &tagged(&udp_l2(72, 71), 67)).assert_ports(&[3, VM, 5], &[]);
    bench.send(UPLINK, &tagged(&udp_l2(72, 70), 257)).assert_ports(&[0, 1, 2, VM], &[]);
    let broadcast = udp(mac(70), MacAddr::BROADCAST, v4(3), 67);
    assert_eq!(bench.send(UPLINK, &tagged(&broadcast, 67)).ports(), [3, VM, 5]);
}

#[test]
fn vlans_that_a_trunk_does_not_carry_are_dropped() {
    let mut bench = bench();
    let frame = udp_l2(70, 71);
    for (port, frame, reason) in [
        (UPLINK, tagged(&frame, 100), "unknown_vlan"),
        (UPLINK, tagged(&frame, 5), "unknown_vlan"),
        (UPLINK, tagged(&frame, 4095), "unknown_vlan"),
        (VM, tagged(&frame, 67), "unknown_vlan"),
        (VM, tagged(&frame, 0xffff), "unknown_vlan"),
        (UPLINK, frame.clone(), "untagged"),
        (UPLINK, tagged(&frame, 0xe000), "untagged"),
        // Only the outermost tag counts.
        (UPLINK, with_tags(&frame, &[(0x8100, 0), (0x8100, 67)]), "untagged"),
        (UPLINK, with_tags(&frame, &[(0x88a8, 68), (0x8100, 67)]), "unknown_vlan"),
    ] {
        let Outcome { sent, dropped, .. } = bench.send(port, &frame);
        assert!(sent.is_empty() && dropped == [reason], "{frame:02x?}: {dropped:?}");
    }
    assert_eq!(bench.learning.learned.read(), 0);
}

#[test]
fn endpoint_frame_tagged_with_its_own_vlan_is_dropped() {
    let mut bench = bench().and(|tables| tables.port_mut(3).vlan = Some(vid(67)));
    let frame = udp_l2(70, 71);
    assert_eq!(bench.send(3, &tagged(&frame, 67)).dropped, ["own_vlan"]);
    assert_eq!(bench.send(3, &tagged(&frame, 0xe043)).dropped, ["own_vlan"]);
    // Other VLANs pass transparently, as does the endpoint's own VLAN in an inner tag.
    for inner in [vec![(0x8100, 68)], vec![(0x8100, 68), (0x8100, 67)], vec![(0x8100, 4095)]] {
        let frame = with_tags(&frame, &inner);
        let outcome = bench.send(3, &frame);
        outcome.assert_ports(&[5, UPLINK], &["native_tag"]);
        assert_eq!(outcome.sent[0].1, frame);
        assert_eq!(outcome.sent[1].1, tagged(&frame, 67));
    }
}

#[test]
fn batch_with_several_vlans_is_demultiplexed() {
    let mut bench = bench();
    bench.send(3, &udp_l2(73, 99));
    for (port, vlan, host) in [(UPLINK, 67, 70), (UPLINK, 257, 71), (VM, 100, 72)] {
        bench.send(port, &tagged(&udp_l2(host, 99), vlan));
    }
    let outcome = bench.send_all(&[
        (UPLINK, tagged(&udp_l2(71, 72), 257)),
        (UPLINK, tagged(&udp_l2(70, 73), 67)),
        (UPLINK, tagged(&udp_l2(70, 73), 68)),
        (VM, tagged(&udp_l2(72, 71), 100)),
        (VM, udp_l2(74, 73)),
        (3, udp_l2(73, 74)),
        (3, udp_l2(73, 70)),
        (UPLINK, tagged(&udp_l2(71, 72), 257)),
    ]);
    assert_eq!(outcome.dropped, ["unknown_vlan"]);
    let expected = [
        (3, udp_l2(70, 73)),
        (3, udp_l2(74, 73)),
        (VM, tagged(&udp_l2(71, 72), 100)),
        (VM, udp_l2(73, 74)),
        (VM, tagged(&udp_l2(71, 72), 100)),
        (UPLINK, tagged(&udp_l2(72, 71), 257)),
        (UPLINK, tagged(&udp_l2(73, 70), 67)),
    ];
    assert_eq!(outcome.frames(), expected);
}

/// Double tagging: the native VLAN leaves untagged, so the sender's tag would be taken for the
/// trunk's.
#[test]
fn double_tagging_cannot_hop_vlans() {
    let mut bench = bench();
    bench.send(VM, &udp_l2(70, 71));
    for protocol in [0x8100, 0x88a8] {
        let double_tagged = with_tags(&udp_l2(72, 70), &[(protocol, 100)]);
        assert_eq!(bench.send(3, &double_tagged).dropped, ["native_tag"]);
        // The same double-tagged frame behind a priority tag, which is removed.
        assert_eq!(bench.send(3, &tagged(&double_tagged, 0xe000)).dropped, ["native_tag"]);
        assert_eq!(bench.send(UPLINK, &tagged(&double_tagged, 67)).dropped, ["native_tag"]);
    }
}

#[test]
fn gateway_replies_in_the_requests_vlan() {
    let mut bench = bench();
    let request = arp(ArpOperation::REQUEST, mac(70), (mac(70), [0; 4]), V4_GATEWAY);
    let solicitation = Neighbor::solicitation(70, V6_GATEWAY);
    let ping = ping_gateway(70, 67);
    for (port, vlan) in [(UPLINK, 0xa043), (UPLINK, 0x0101), (VM, 0xf064)] {
        let reply = bench.send(port, &tagged(&request, vlan)).only(port);
        assert_eq!(reply[12..16], tagged(&request, vlan)[12..16]);
        assert_eq!(arp_reply(&reply).0, [GATEWAY, mac(70)]);
        let reply = bench.send(port, &tagged(&solicitation.frame(), vlan)).only(port);
        assert_eq!((&reply[..6], &reply[14..16]), (&mac(70).0[..], &vlan.to_be_bytes()[..]));
        assert_eq!((reply[58], &reply[66..82]), (136, &V6_GATEWAY[..]));
        let reply = bench.send(port, &tagged(&ping, vlan)).only(port);
        assert_eq!((reply.len(), reply[38]), (ping.len() + 4, 0));
    }
    // In the native VLAN, the reply is untagged.
    let reply = bench.send(VM, &request).only(VM);
    assert_eq!((reply.len(), &reply[12..14]), (request.len(), &[8, 6][..]));
    let outcome = bench.send(UPLINK, &tagged(&as_first_fragment(ping), 67));
    assert_eq!(outcome.punted, 1, "the host stack gets the rest");
}

#[test]
fn trunk_drops_frames_of_a_removed_segment() {
    let mut bench = bench();
    bench.send(UPLINK, &tagged(&udp_l2(70, 71), 257));
    let unicast = udp_between(0, 70);
    assert_eq!(bench.send(0, &unicast).ports(), [UPLINK]);
    // The flood list is stale, as if the port number had been reused.
    let role = trunk([(LEARNING, Tagging::Tagged(vid(67)))]);
    bench.change(|tables| tables.port_mut(UPLINK).role = role);
    for frame in [unicast, broadcast(0)] {
        bench.send(0, &frame).assert_ports(&[1, 2, VM], &["stale_egress"]);
    }
    assert_eq!(bench.send(UPLINK, &tagged(&udp_l2(70, 71), 257)).dropped, ["unknown_vlan"]);
}

#[test]
fn storm_and_mac_limits_apply_to_an_uplink() {
    let mut bench = bench().and(|tables| tables.port_mut(UPLINK).storm = rate_limit());
    let broadcast = udp(mac(70), MacAddr::BROADCAST, v4(3), 67);
    assert_eq!(bench.send(UPLINK, &tagged(&broadcast, 67)).ports(), [3, VM, 5]);
    assert_eq!(bench.send(UPLINK, &tagged(&udp_l2(70, 71), 257)).ports(), [0, 1, 2, VM]);
    assert_eq!(bench.send(UPLINK, &tagged(&broadcast, 67)).dropped, ["storm"], "of both VLANs");
    bench.advance_clock(Duration::from_millis(50));
    assert_eq!(bench.send(UPLINK, &tagged(&broadcast, 257)).ports(), [0, 1, 2, VM]);
    for host in 0..u8::try_from(MAC_LIMIT).unwrap() {
        bench.send(UPLINK, &tagged(&udp_l2(100 + host, 1), 257));
    }
    assert_eq!(bench.learning.refused.read(), 2, "70 is known in both VLANs");
}

#[test]
fn isolated_network_reaches_its_uplink() {
    let role = trunk([(ISOLATED, Tagging::Tagged(vid(67)))]);
    let mut bench = bench().and(|tables| add_trunk_port(tables, UPLINK, role));
    let frame = broadcast(6);
    assert_eq!(bench.send(6, &frame).only(UPLINK), tagged(&frame, 67));
    let reply = udp_between(70, 6);
    assert_eq!(bench.send(UPLINK, &tagged(&reply, 67)).only(6), reply);
}

#[test]
fn untagged_uplink_neither_accepts_nor_sends_tagged_frames() {
    let mut bench = bench().and(|tables| {
        add_trunk_port(tables, UPLINK, trunk([(LEARNING, Tagging::Native(None))]));
        Arc::make_mut(&mut tables.segment_mut(SECURED).members).pop();
    });
    let frame = udp_l2(70, 71);
    for frame in [&frame, &tagged(&frame, 0xe000)] {
        assert_eq!(bench.send(UPLINK, frame).ports(), [3, VM, 5]);
    }
    assert_eq!(bench.send(UPLINK, &tagged(&frame, 67)).dropped, ["unknown_vlan"]);
    let frame = udp_l2(71, 70);
    assert_eq!(bench.send(3, &frame).only(UPLINK), frame);
    assert_eq!(bench.send(3, &tagged(&frame, 67)).dropped, ["native_tag"]);
}

#[test]
fn trace_shows_vlan_tag_removal_and_insertion() {
    let mut bench = bench();
    bench.send(VM, &tagged(&udp_l2(70, 71), 100));
    let egress = Egress { port: PortId(VM), segment: SECURED };
    let trace = bench.trace(UPLINK, &tagged(&udp_l2(72, 70), 257));
    let TraceEvent::Entered { layers, head, .. } = trace[0] else { panic!("{trace:?}") };
    assert_eq!((layers.kind, layers.l3, &head[12..16]), (Kind::Ipv4, 18, &[0x81, 0, 1, 1][..]));
    let expected = [
        TraceEvent::Vlan { vid: 257, segment: SECURED },
        TraceEvent::Admitted,
        TraceEvent::Learned(Learned::New),
        TraceEvent::Heard(PortId(VM)),
        TraceEvent::Decided(Verdict::Forward(egress)),
        TraceEvent::Tagged(Tagging::Tagged(vid(100))),
        TraceEvent::Emitted(egress),
    ];
    assert_eq!(trace[1..], expected);
    let trace = bench.trace(VM, &tagged(&udp_l2(70, 71), 67));
    assert_eq!(trace[1..], [TraceEvent::Decided(Verdict::Drop(drops::UNKNOWN_VLAN))]);
    let trace = bench.trace(3, &tagged(&udp_l2(73, 74), 0xe000));
    assert_eq!(trace[1], TraceEvent::Vlan { vid: 0, segment: LEARNING });
    assert!(trace.contains(&TraceEvent::Tagged(Tagging::Native(Some(vid(5))))));
    let trace = bench.trace(3, &tagged(&udp_l2(73, 74), 100));
    let native_egress = Egress { port: PortId(VM), segment: LEARNING };
    assert!(trace.contains(&TraceEvent::Refused(native_egress, Verdict::Drop(drops::NATIVE_TAG))));
}
