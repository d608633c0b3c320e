//! Triggers every drop reason of the pipeline, and checks that similar valid frames pass.

use pipelines::bridge::lan::CLAIM_GROUP;
use pipelines::drops::OF_THE_WALK;
use pipelines::tables::Features;

use crate::prelude::*;

type Case = (&'static str, u16, Vec<u8>);

/// A valid neighbour discovery message from the endpoint of port 0.
fn nd_message(icmp_type: u8) -> Neighbor {
    let lladdr_option = Some((if icmp_type == 136 { 2 } else { 1 }, mac(0)));
    let target = if icmp_type == 136 { v6(0) } else { v6(1) };
    Neighbor { icmp_type, src_mac: mac(0), src_ip: v6(0), target, lladdr_option, hop_limit: 255 }
}

fn udp_with_byte(offset: usize, value: u8) -> Vec<u8> {
    let mut frame = udp_between(0, 1);
    frame[offset] = value;
    frame
}

fn claim(port: u8) -> Vec<u8> {
    [&CLAIM_GROUP.0[..], &mac(port).0, &[0x88, 0xb5], b"{}"].concat()
}

fn spoofing_cases() -> Vec<Case> {
    let (sender, other_host) = ((mac(0), v4(0)), (mac(1), v4(1)));
    let request = ArpOperation::REQUEST;
    let advertisement = Neighbor { target: V6_GATEWAY, ..nd_message(136) }.frame();
    vec![
        ("group_source", 0, udp(MacAddr::BROADCAST, mac(1), v4(0), 67)),
        ("group_source", 0, udp(MacAddr([0; 6]), mac(1), v4(0), 67)),
        ("spoofed_mac", 0, udp(mac(1), mac(2), v4(0), 67)),
        ("spoofed_ip", 0, udp(mac(0), mac(1), v4(1), 67)),
        ("spoofed_ip", 0, tagged(&udp(mac(0), mac(1), v4(1), 67), &[0x88a8, 0x8100])),
        ("spoofed_ip", 0, udp6(mac(0), mac(1), v6(1))),
        ("spoofed_ip", 0, udp6(mac(0), mac(1), [0; 16])),
        ("spoofed_ip", 0, dhcp(mac(0), 68)),
        ("spoofed_arp", 0, arp(request, mac(0), (sender.0, other_host.1), V4_GATEWAY)),
        ("spoofed_arp", 0, arp(request, mac(0), (other_host.0, sender.1), V4_GATEWAY)),
        ("spoofed_arp", 0, arp(ArpOperation::REPLY, mac(0), (sender.0, V4_GATEWAY), v4(1))),
        ("spoofed_nd", 0, Neighbor { lladdr_option: Some((1, mac(1))), ..nd_message(135) }.frame()),
        ("spoofed_nd", 0, Neighbor { src_ip: [0; 16], ..nd_message(135) }.frame()),
        ("spoofed_nd", 0, advertisement.clone()),
        ("spoofed_nd", 0, with_dest_options(&advertisement, 3)),
        ("spoofed_nd", 0, Neighbor { lladdr_option: Some((2, mac(1))), ..nd_message(136) }.frame()),
        ("spoofed_claim", 0, claim(0)),
        ("spoofed_claim", 0, tagged(&claim(0), &[0x8100])),
        ("rogue_router", 0, nd_message(134).frame()),
        ("rogue_router", 0, nd_message(137).frame()),
    ]
}

fn non_spoofing_cases() -> Vec<Case> {
    let mut unsupported_arp = arp_request(0, V4_GATEWAY);
    unsupported_arp[18] = 8;
    let control_frame = |last: u8| {
        let mut frame = udp(mac(0), MacAddr([1, 0x80, 0xc2, 0, 0, last]), v4(0), 67);
        frame[12..14].copy_from_slice(&0x88cc_u16.to_be_bytes());
        frame
    };
    let flip_bit = |mut frame: Vec<u8>, offset: usize| {
        frame[offset] ^= 1;
        frame
    };
    vec![
        ("bad_checksum", 0, flip_bit(ping_gateway(0, 67), 24)),
        ("bad_checksum", 0, flip_bit(ping_gateway(0, 67), 67)),
        ("bad_checksum", 0, flip_bit(ping4(mac(0), GATEWAY, (v4(0), [192, 0, 2, 1]), 67), 24)),
        ("bad_checksum", 0, flip_bit(ping6(mac(0), GATEWAY, (v6(0), V6_GATEWAY), 67), 67)),
        ("no_network", 8, udp_between(8, 0)),
        ("runt", 0, udp_between(0, 1)[..13].to_vec()),
        ("runt", 0, Vec::new()),
        ("malformed", 0, udp_with_byte(14, 0x44)),
        ("malformed", 0, udp_with_byte(14, 0x65)),
        ("malformed", 0, udp_with_byte(16, 0xff)),
        ("malformed", 0, udp_between(0, 1)[..60].to_vec()),
        ("malformed", 0, unsupported_arp),
        ("malformed", 0, tagged(&udp(mac(0), mac(1), v4(1), 67), &[0x8100; 3])),
        ("malformed", 0, with_dest_options(&nd_message(136).frame(), 26)),
        ("malformed", 0, tagged(&[&mac(1).0[..], &mac(0).0].concat(), &[0x8100])[..15].to_vec()),
        ("hairpin", 0, udp_between(0, 0)),
        ("isolated", 6, tcp(6, 7, 67)),
        ("reserved_group", 0, control_frame(0)),
        ("reserved_group", 0, control_frame(0x0e)),
        ("no_route", 0, ping4(mac(0), GATEWAY, (v4(0), [192, 0, 2, 1]), 67)),
        ("no_route", 0, [&GATEWAY.0[..], &mac(0).0, &[0x88, 0xb5, 7]].concat()),
        ("too_big", 0, non_ip_frame(0, 1, 1_501)),
        ("too_big", 0, tagged(&non_ip_frame(0, 1, 1_501), &[0x8100])),
    ]
}

#[test]
fn every_drop_reason_is_covered_by_a_test() {
    let mut bench = Bench::new();
    // These drop reasons are tested below, and in `duplicates`, `policy` and `published`:
    let mut tested = BTreeSet::from(["storm", "stale_egress", "punt_limit", "rogue_dhcp", "loop"]);
    tested.extend(["damped", "misplaced", "denied", "no_backend"]);
    // In `too_big`:
    tested.insert("mtu_exceeded");
    // In `vlan`:
    tested.extend(["unknown_vlan", "untagged", "own_vlan", "native_tag"]);
    // In `overlay`:
    tested.extend(["not_tunneled", "outer_fragment", "outer_checksum", "unknown_peer"]);
    tested.extend(["unknown_vni", "spoofed_remote", "split_horizon", "no_next_hop"]);
    tested.extend(["congested", "unknown_neighbor", "unlisted_source", "unlisted_destination"]);
    // In `esp` and `esp_batches`:
    tested.extend(["unknown_spi", "replayed", "too_old", "bad_icv", "malformed_esp"]);
    tested.extend(["cleartext", "no_sa", "sequence_exhausted"]);
    // In `services` and `service_fragments`:
    tested.extend(["tuple_clash", "connections_full", "client_limit", "connection_ended"]);
    tested.extend(["early_fragment", "overlapping_fragment", "awaiting_records"]);
    // In `service_lan`:
    tested.insert("vip_standby");
    // In `host`:
    tested.insert("lan_not_routed");
    // In `address_conflicts`:
    tested.insert("shared_probe");
    for (reason, port, frame) in spoofing_cases().into_iter().chain(non_spoofing_cases()) {
        let outcome = bench.send(port, &frame);
        assert_eq!(outcome.dropped, [reason], "{frame:02x?}");
        assert!(outcome.sent.is_empty() && outcome.punted == 0, "{reason}: {outcome:?}");
        tested.insert(reason);
    }
    let reasons: BTreeSet<&str> = OF_THE_WALK.iter().map(|drop| drop.symbol).collect();
    assert_eq!(tested, reasons);
}

#[test]
fn port_without_anti_spoofing_sends_claims_but_not_from_heddles_own_addresses() {
    let mut bench = Bench::new();
    assert_eq!(bench.send(3, &claim(3)).ports(), [4, 5]);
    for source in [pipelines::nat::published::RELAY_MAC, pipelines::bridge::multicast::SNOOPING_MAC]
    {
        assert_eq!(bench.send(3, &udp(source, mac(98), v4(3), 67)).dropped, ["misplaced"]);
    }
}

#[test]
fn guests_dhcp_replies_and_a_blocked_ports_frames_are_dropped() {
    let mut bench = Bench::new();
    bench.change(|tables| {
        tables.port_mut(0).features = Features::GUEST;
        tables.port_mut(1).features = Features::BLOCKED;
    });
    assert_eq!(bench.send(0, &dhcp(mac(0), 68)).dropped, ["rogue_dhcp"]);
    assert_eq!(bench.send(1, &udp_between(1, 0)).dropped, ["loop"]);
    assert_eq!(bench.send(0, &dhcp(mac(0), 67)).ports(), [2]);
}

/// Unicast is eligible for the fast path, which has one filter of ports for all stages.
#[test]
fn guests_unicast_dhcp_reply_is_dropped_with_and_without_services() {
    let builder = ethernet(mac(0), mac(1)).ipv4(v4(0), v4(1), 64).udp(67, 68);
    let reply = build(|frame| builder.write(frame, &[7; 67]));
    let one_service = Services::new([service(VIPS[0], UDP, &[(2, 1)])], []);
    for services in [None, Some(Services::default()), Some(one_service)] {
        let mut bench = Bench::new();
        bench.change(|tables| {
            tables.port_mut(0).features = Features::GUEST;
            tables.segment_mut(SECURED).services = services.map(Arc::new);
        });
        assert_eq!(bench.send(0, &reply).dropped, ["rogue_dhcp"]);
        assert_eq!(bench.send(0, &udp_between(0, 1)).ports(), [1]);
        assert_eq!(bench.switch().fast_path_packets(), 1);
    }
}

#[test]
fn punts_are_rate_limited_per_network() {
    let mut bench = Bench::new();
    let fragment_from = |port| as_first_fragment(ping_gateway(port, 67));
    for _ in 0..PUNTS_PER_SECOND / 10 {
        assert_eq!(bench.send(0, &fragment_from(0)).punted, 1);
    }
    assert_eq!(bench.send(0, &fragment_from(0)).dropped, ["punt_limit"]);
    assert_eq!(bench.send(1, &fragment_from(1)).dropped, ["punt_limit"]);
    assert_eq!(bench.send(3, &fragment_from(3)).punted, 1, "another network");
    bench.advance_clock(Duration::from_millis(10));
    assert_eq!(bench.send(0, &fragment_from(0)).punted, 1);
}

#[test]
fn valid_frames_pass_anti_spoofing() {
    let mut bench = Bench::new();
    let link_local = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xfe, 0, 9, 0];
    for (frame, ports) in [
        (udp(mac(0), mac(1), v4(0), 1_472), vec![1]),
        (tagged(&udp(mac(0), mac(1), v4(0), 1_472), &[0x8100]), vec![1]),
        (udp6(mac(0), mac(1), v6(0)), vec![1]),
        (udp6(mac(0), mac(1), link_local), vec![1]),
        (dhcp(mac(0), 67), vec![1, 2]),
        (arp_request(0, v4(1)), vec![1, 2]),
        // An ARP probe (RFC 5227), whose sender IP address is zero.
        (arp(ArpOperation::REQUEST, mac(0), (mac(0), [0; 4]), v4(0)), vec![1, 2]),
        (nd_message(135).frame(), vec![1, 2]),
        (nd_message(136).frame(), vec![1, 2]),
        (Neighbor { src_ip: [0; 16], lladdr_option: None, ..nd_message(135) }.frame(), vec![1, 2]),
    ] {
        let outcome = bench.send(0, &frame);
        assert_eq!((outcome.ports(), &outcome.dropped[..]), (ports, &[][..]), "{frame:02x?}");
        assert!(outcome.sent.iter().all(|(_, out, _)| *out == frame), "changed: {outcome:?}");
    }
}

#[test]
fn storm_control_drops_excess_floods_and_recovers() {
    let mut bench = Bench::with(|tables| tables.port_mut(3).storm = rate_limit());
    let (broadcast, unknown_unicast) = (broadcast(3), udp_between(3, 77));
    // The burst is a tenth of a second's frames, for broadcast and unknown unicast together.
    assert_eq!(bench.send(3, &broadcast).ports(), [4, 5]);
    assert_eq!(bench.send(3, &unknown_unicast).ports(), [4, 5]);
    assert_eq!(bench.send(3, &unknown_unicast).dropped, ["storm"]);
    assert_eq!(bench.send(3, &broadcast).dropped, ["storm"]);
    assert_eq!(bench.send(4, &udp_between(4, 3)).ports(), [3], "of another port");
    bench.advance_clock(Duration::from_millis(50));
    assert_eq!(bench.send(3, &broadcast).ports(), [4, 5]);
    assert_eq!(bench.send(3, &broadcast).dropped, ["storm"]);
}

#[test]
fn frame_never_leaves_by_a_port_of_another_network() {
    let mut bench = Bench::with(|tables| {
        // Point a MAC address and the flood list at ports of another network, as after the reuse of
        // a port number.
        tables.add_mac(SECURED, mac(99), PortId(3));
        Arc::make_mut(&mut tables.segment_mut(SECURED).members).push(PortId(4));
    });
    bench.send(0, &udp_between(0, 99)).assert_dropped("stale_egress");
    bench.send(0, &broadcast(0)).assert_ports(&[1, 2], &["stale_egress"]);
}
