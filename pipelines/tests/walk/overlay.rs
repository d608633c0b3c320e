//! VXLAN encapsulation and decapsulation, checked by etherparse.

use pipelines::packet::outer::{Ends, Template};
use pipelines::tables::Unknown;
use pipelines::tables::policy::{Binding, Site, Sites};
use pipelines::tables::tunnels::{Network, Tunnel, Underlay};

use crate::capture::{record_of, take_records};
use crate::prelude::*;

pub(crate) const VNI: u32 = 4097;
pub(crate) const VTEP: &str = "192.0.2.11";
pub(crate) const PEERS: [&str; 2] = ["192.0.2.12", "192.0.2.13"];
pub(crate) const VTEP6: &str = "2001:db8::11";
pub(crate) const PEERS6: [&str; 2] = ["2001:db8::12", "2001:db8::13"];
const OUTER_MACS: (MacAddr, MacAddr) = (MacAddr([2, 0, 0, 0, 2, 11]), MacAddr([2, 0, 0, 0, 2, 12]));

/// Adds two peers, with endpoints 70 and 71 of the secured network.
pub(crate) fn add_overlay(tables: &mut Tables, local: &str, peers: [&str; 2], checksum: bool) {
    let underlay = Arc::new(Underlay { id: UNDERLAY, address: ip(local), port: 4789, checksum });
    let vni = Vni::new(VNI).unwrap();
    *tables.port_mut(UNDERLAY.0) =
        Port { role: Role::Underlay(Arc::clone(&underlay)), ..Port::default() };
    tables.vnis.insert(Some(vni), SECURED);
    for ((port, peer), endpoint) in TUNNELS.into_iter().zip(peers).zip([70, 71]) {
        let outer = Ends { macs: OUTER_MACS, source: ip(local), destination: ip(peer), port: 4789 };
        let hops = vec![Template::new(&outer).unwrap()];
        let networks = vec![Network { segment: SECURED, vni, encrypted: false }];
        let underlay = Arc::clone(&underlay);
        let alias = pipelines::tables::host::alias(ip(peer).into(), true);
        let tunnel =
            Arc::new(Tunnel { underlay, networks, hops, sealing: None, clear_mtu: None, alias });
        let (role, mtu) = (Role::Tunnel(tunnel), Mtu::new(1450).unwrap());
        *tables.port_mut(port.0) =
            Port { role, mtu, isolation: Isolation::PEER, ..Port::default() };
        tables.peers.insert(ip(peer).into(), port);
        tables.add_mac(SECURED, mac(endpoint), port);
        tables.add_neighbors(SECURED, mac(endpoint), &[v4(endpoint).into(), v6(endpoint).into()]);
        Arc::make_mut(&mut tables.segment_mut(SECURED).members).push(port);
    }
    let row = tables.segment_mut(SECURED);
    (row.guarded, row.unknown_neighbor) = (true, Some(Unknown::Flood));
}

/// The overlay over IPv4, without outer checksums.
pub(crate) fn overlay_over_v4(tables: &mut Tables) {
    add_overlay(tables, VTEP, PEERS, false);
}

pub(crate) fn change_tunnel(tables: &mut Tables, port: PortId, change: impl FnOnce(&mut Tunnel)) {
    let Role::Tunnel(tunnel) = &mut tables.port_mut(port.0).role else { panic!() };
    change(Arc::make_mut(tunnel));
}

pub(crate) fn vxlan(from: &str, to: &str, vni: u32, inner: &[u8]) -> Vec<u8> {
    let payload = [&[0x08, 0, 0, 0], &(vni << 8).to_be_bytes(), inner].concat();
    let builder = ip_headers([OUTER_MACS.1, OUTER_MACS.0], [ip(from), ip(to)]);
    build(|frame| builder.udp(50_000, 4789).write(frame, &payload))
}

pub(crate) fn vxlan_from(peer: &str, inner: &[u8]) -> Vec<u8> {
    vxlan(peer, VTEP, VNI, inner)
}

/// A datagram of remote endpoint 70 for local endpoint 1.
pub(crate) fn remote_datagram() -> Vec<u8> {
    udp_between(70, 1)
}

/// Checks a VXLAN packet's outer headers, and returns its inner frame.
fn inner_frame_of(frame: &[u8], from: &str, to: &str) -> Vec<u8> {
    let packet = SlicedPacket::from_ethernet(frame).unwrap();
    let outer_ips: [IpAddr; 2] = match packet.net {
        Some(NetSlice::Ipv4(ip)) => {
            let header = ip.header().to_header();
            assert_eq!(header.header_checksum, header.calc_header_checksum());
            assert!(header.dont_fragment);
            [header.source, header.destination].map(IpAddr::from)
        }
        Some(NetSlice::Ipv6(ip)) => [ip.header().source().into(), ip.header().destination().into()],
        other => panic!("no IP: {other:?}"),
    };
    assert_eq!(outer_ips, [from, to].map(ip));
    let Some(TransportSlice::Udp(udp)) = packet.transport else { panic!("no UDP") };
    assert_eq!(udp.destination_port(), 4789);
    assert!(udp.source_port() >= 49_152);
    let (header, inner) = udp.payload().split_at(8);
    assert_eq!(header, [0x08, 0, 0, 0, 0, 0x10, 0x01, 0]);
    inner.to_vec()
}

#[test]
fn frame_for_a_remote_endpoint_is_encapsulated() {
    let mut bench = Bench::with(overlay_over_v4);
    let frame = udp_between(0, 70);
    let output = bench.send(0, &frame).only(UNDERLAY.0);
    assert_eq!((&output[..6], &output[6..12]), (&OUTER_MACS.1.0[..], &OUTER_MACS.0.0[..]));
    assert_eq!(inner_frame_of(&output, VTEP, PEERS[0]), frame);
    assert_eq!(output[40..42], [0, 0], "no checksum");
    assert_eq!(bench.tunnels[0].tx_packets.read(), 1);
    assert_eq!(bench.tunnels[0].tx_bytes.read(), frame.len() as u64);
    let second_frame = udp(mac(0), mac(71), v4(0), 257);
    let output = bench.send(0, &second_frame).only(UNDERLAY.0);
    assert_eq!(inner_frame_of(&output, VTEP, PEERS[1]), second_frame);
}

#[test]
fn outer_udp_checksums_are_valid() {
    for (local, peer) in [(VTEP, PEERS), (VTEP6, PEERS6)] {
        let mut bench = Bench::with(|tables| add_overlay(tables, local, peer, true));
        for length in [0, 1, 66, 67, 257, 1_400] {
            let frame = udp(mac(0), mac(70), v4(0), length);
            let output = bench.send(0, &frame).only(UNDERLAY.0);
            assert_eq!(inner_frame_of(&output, local, peer[0]), frame);
            parse_checked(&output);
            // A received packet with a checksum is accepted too.
            let reply = vxlan(peer[0], local, VNI, &remote_datagram());
            assert_eq!(bench.receive(&reply).only(1), remote_datagram());
        }
    }
}

#[test]
fn vxlan_packet_from_a_peer_reaches_the_endpoint() {
    for (local, peer) in [(VTEP, PEERS), (VTEP6, PEERS6)] {
        let mut bench = Bench::with(|tables| add_overlay(tables, local, peer, false));
        let mut packet = vxlan(peer[0], local, VNI, &remote_datagram());
        assert_eq!(bench.receive(&packet).only(1), remote_datagram());
        assert_eq!(bench.tunnels[0].rx_packets.read(), 1);
        assert_eq!(bench.tunnels[0].rx_bytes.read(), remote_datagram().len() as u64);
        // Ethernet padding is ignored.
        packet.extend_from_slice(&[0; 67]);
        assert_eq!(bench.receive(&packet).only(1), remote_datagram());
        let inner_frame = udp6(mac(71), mac(1), v6(71));
        let mut packet = vxlan(peer[1], local, VNI, &inner_frame);
        // Clear the UDP checksum, so that a reserved VXLAN bit can be set. Such packets are
        // dropped, as by the kernel's VXLAN device.
        let udp_offset = packet.len() - inner_frame.len() - 16;
        packet[udp_offset + 6..udp_offset + 8].fill(0);
        assert_eq!(bench.receive(&packet).only(1), inner_frame);
        for (offset, bit) in [(8, 0x80), (8, 0x01), (9, 0x40), (11, 0x01), (15, 0x01)] {
            let mut with_reserved_bit = packet.clone();
            with_reserved_bit[udp_offset + offset] |= bit;
            let outcome = bench.receive(&with_reserved_bit);
            assert_eq!((outcome.ports().len(), outcome.dropped.len()), (0, 1), "byte {offset}");
        }
    }
}

#[test]
fn forged_and_malformed_vxlan_packets_are_dropped() {
    let mut bench = Bench::with(overlay_over_v4);
    let mut assert_refused = |packet: &[u8], reason| bench.receive(packet).assert_dropped(reason);
    assert_refused(&vxlan("192.0.2.99", VTEP, VNI, &remote_datagram()), "unknown_peer");
    assert_refused(&vxlan(PEERS[0], VTEP, VNI + 1, &remote_datagram()), "unknown_vni");
    assert_refused(&vxlan_from(PEERS[1], &remote_datagram()), "spoofed_remote");
    assert_refused(&vxlan_from(PEERS[0], &udp_between(0, 1)), "spoofed_remote");
    assert_refused(&vxlan_from(PEERS[0], &udp(mac(70), mac(1), v4(0), 67)), "spoofed_remote");
    assert_refused(&vxlan_from(PEERS[0], &udp6(mac(70), mac(1), v6(71))), "spoofed_remote");
    let spoofed_arp = arp(ArpOperation::REQUEST, mac(70), (mac(70), v4(71)), v4(1));
    assert_refused(&vxlan_from(PEERS[0], &spoofed_arp), "spoofed_remote");
    assert_refused(&vxlan(PEERS[0], "192.0.2.14", VNI, &remote_datagram()), "not_tunneled");
    assert_refused(&remote_datagram(), "not_tunneled");
    assert_refused(&vxlan_from(PEERS[0], &[7; 13]), "runt");
    assert_refused(&vxlan_from(PEERS[0], &udp_between(70, 71)), "split_horizon");
    let valid_packet = vxlan_from(PEERS[0], &remote_datagram());
    let mut without_network = valid_packet.clone();
    without_network[40..42].fill(0);
    without_network[42] = 0;
    assert_refused(&without_network, "not_tunneled");
    let mut corrupt_packet = valid_packet.clone();
    corrupt_packet[valid_packet.len() - 1] ^= 1;
    assert_refused(&corrupt_packet, "outer_checksum");
    let mut fragment = valid_packet.clone();
    fragment[20] |= 0x20;
    assert_refused(&fragment, "outer_fragment");
    for length in [15, u16::MAX] {
        let mut bad_length = valid_packet.clone();
        bad_length[38..40].copy_from_slice(&length.to_be_bytes());
        assert_refused(&bad_length, "malformed");
    }
    for length in 0..valid_packet.len() {
        let outcome = bench.receive(&valid_packet[..length]);
        assert_eq!((outcome.ports(), outcome.dropped.len()), (vec![], 1), "{length} bytes");
    }
}

#[test]
fn flood_reaches_peers_with_split_horizon() {
    let mut bench = Bench::with(overlay_over_v4);
    let request = arp_request(0, v4(99));
    let outcome = bench.send(0, &request);
    assert_eq!(outcome.ports(), [1, 2, UNDERLAY.0, UNDERLAY.0]);
    for (number, peer) in [(2, PEERS[0]), (3, PEERS[1])] {
        assert_eq!(inner_frame_of(&outcome.sent[number].1, VTEP, peer), request);
    }
    assert_eq!(bench.receive_from_peer(&arp_request(70, v4(99))).ports(), [0, 1, 2]);
}

#[test]
fn a_routed_peer_sends_only_from_its_own_site_to_this_site() {
    let mut bench = Bench::with(overlay_over_v4);
    let (peer, other) = (Site::Peer(TUNNELS[0]), Site::Peer(TUNNELS[1]));
    for ([source, destination], reason) in [
        ([peer, Site::Own], None),
        ([other, Site::Own], Some("unlisted_source")),
        ([Site::Own, Site::Own], Some("unlisted_source")),
        ([peer, other], Some("unlisted_destination")),
    ] {
        let prefixes = [((v4(70).into(), 32), source), ((v4(1).into(), 32), destination)];
        let binding =
            Binding { sites: vec![Sites::new(SECURED, false, prefixes)], ..Binding::default() };
        let rules = Some(Arc::new(Rules::new(Vec::new()).bind(Vec::new(), binding)));
        let policy = Some(Arc::new(Policy { rules, marking: None }));
        bench.change(|tables| tables.port_mut(TUNNELS[0].0).policy = policy);
        let outcome = bench.receive_from_peer(&remote_datagram());
        match reason {
            Some(reason) => outcome.assert_dropped(reason),
            None => assert_eq!(outcome.ports(), [1]),
        }
    }
}

#[test]
fn storm_control_is_per_peer() {
    let mut bench = Bench::with(overlay_over_v4);
    bench.change(|tables| tables.port_mut(TUNNELS[0].0).storm = rate_limit());
    let flooded_frames = [broadcast(70), udp_between(70, 99)];
    for frame in &flooded_frames {
        assert_eq!(bench.receive_from_peer(frame).ports(), [0, 1, 2]);
    }
    for frame in &flooded_frames {
        bench.receive_from_peer(frame).assert_dropped("storm");
    }
    assert_eq!(bench.receive_from_peer(&remote_datagram()).ports(), [1]);
    assert_eq!(bench.receive(&vxlan_from(PEERS[1], &broadcast(71))).ports(), [0, 1, 2]);
}

#[test]
fn arp_and_nd_for_known_addresses_are_answered_locally() {
    let mut bench = Bench::with(overlay_over_v4);
    let reply = bench.send(0, &arp_request(0, v4(70))).only(0);
    assert_eq!(arp_reply(&reply).0, [mac(70), mac(0)]);
    let reply = bench.send(0, &Neighbor::solicitation(0, v6(71)).frame()).only(0);
    assert_eq!(reply[54], 136, "an advertisement");
    assert_eq!(reply[6..12], mac(71).0);
    assert_eq!(reply[58] & 0x80, 0, "the router flag is clear");
    // A peer's ARP request is flooded and not answered, since the peer has already failed to
    // resolve it.
    assert_eq!(bench.receive_from_peer(&arp_request(70, v4(71))).ports(), [0, 1, 2]);
    // A request for the sender's own address is an announcement.
    bench.change(|tables| tables.add_neighbors(SECURED, mac(0), &[v4(0).into()]));
    assert_eq!(bench.send(0, &arp_request(0, v4(0))).ports().len(), 4);
    bench.change(|tables| tables.segment_mut(SECURED).unknown_neighbor = Some(Unknown::Drop));
    assert_eq!(bench.send(0, &arp_request(0, v4(99))).dropped, ["unknown_neighbor"]);
}

#[test]
fn gso_packet_is_segmented_with_complete_checksums() {
    let mut bench = Bench::with(overlay_over_v4);
    let (frame, _) = with_partial_checksum(tcp(1, 70, 4 * 1_396 + 67), 16);
    let outcome = bench.send_with(1, &frame, tcp4_gso(1_396, 34));
    assert_eq!(outcome.ports(), [UNDERLAY.0; 5]);
    for (number, (_, outer, offload)) in outcome.sent.iter().enumerate() {
        assert!(!offload.is_super());
        let segment = inner_frame_of(outer, VTEP, PEERS[0]);
        assert_eq!(tcp_payload(&segment).len(), if number == 4 { 67 } else { 1_396 });
        assert_eq!(source_port(outer), source_port(&outcome.sent[0].1), "a flow has one port");
    }
}

#[test]
fn ecn_is_propagated_on_decapsulation_and_encapsulation() {
    let mut bench = Bench::with(overlay_over_v4);
    // The expected ECN value, indexed by outer and then inner ECN. An outer CE on an inner Not-ECT
    // packet is dropped instead.
    let ecn_table = [[0, 1, 2, 3], [0, 1, 1, 3], [0, 1, 2, 3], [0, 3, 3, 3]];
    for (outer, inner_ecn) in (0..4_u8).flat_map(|outer| (0..4_u8).map(move |ecn| (outer, ecn))) {
        let packet = vxlan_from(PEERS[0], &with_tos(remote_datagram(), 0xb8 | inner_ecn));
        let outcome = bench.receive(&with_tos(packet, 0x28 | outer));
        if (outer, inner_ecn) == (3, 0) {
            assert_eq!(outcome.dropped, ["congested"]);
            continue;
        }
        let (output, ecn) =
            (outcome.only(1), ecn_table[usize::from(outer)][usize::from(inner_ecn)]);
        assert_eq!(output[15], 0xb8 | ecn, "{outer} outside, {inner_ecn} inside");
        assert!(Sum::of(&output[14..34]).is_right());
    }
    let frame = with_tos(udp_between(0, 70), 0xb8 | 2);
    assert_eq!(bench.send(0, &frame).only(UNDERLAY.0)[15], 0xb8 | 2);
    let mut frame = udp6(mac(0), mac(70), v6(0));
    (frame[14], frame[15]) = (0x6b, 0xb0);
    // CE becomes ECT(0), as in the kernel's VXLAN device.
    assert_eq!(bench.send(0, &frame).only(UNDERLAY.0)[15], 0xba);
}

#[test]
fn flows_spread_over_source_ports_and_next_hops() {
    let macs = (OUTER_MACS.0, MacAddr([2, 0, 0, 0, 2, 99]));
    let second_hop = Ends { macs, source: ip(VTEP), destination: ip(PEERS[0]), port: 4789 };
    let mut bench = Bench::with(overlay_over_v4);
    bench.change_first_tunnel(|tunnel| tunnel.hops.push(Template::new(&second_hop).unwrap()));
    let mut hop_counts = std::collections::HashMap::new();
    for port in 0..67u16 {
        let mut frame = udp_between(0, 70);
        frame[34..36].copy_from_slice(&port.to_be_bytes());
        let output = bench.send(0, &frame).only(UNDERLAY.0);
        let second_output = bench.send(0, &frame).only(UNDERLAY.0);
        assert_eq!(output, second_output, "a flow keeps its next hop and source port");
        *hop_counts.entry(output[..6].to_vec()).or_insert(0) += 1;
        assert!(source_port(&output) >= 49_152);
    }
    assert_eq!(hop_counts.len(), 2);
    assert!(hop_counts.values().all(|&flows| flows > 67 / 4), "{hop_counts:?}");
}

#[test]
fn nothing_is_sent_to_a_peer_without_a_next_hop_or_outside_the_network() {
    let mut bench = Bench::with(overlay_over_v4);
    let frame = udp_between(0, 70);
    bench.change_first_tunnel(|tunnel| tunnel.hops.clear());
    assert_eq!(bench.send(0, &frame).dropped, ["no_next_hop"]);
    bench.change_first_tunnel(|tunnel| tunnel.networks[0].segment = LEARNING);
    assert_eq!(bench.send(0, &frame).dropped, ["stale_egress"]);
    assert_eq!(bench.receive_from_peer(&remote_datagram()).dropped, ["unknown_vni"]);
}

#[test]
fn batch_with_packets_of_several_peers_is_demultiplexed() {
    let mut bench = Bench::with(overlay_over_v4);
    let inner_frame = udp(mac(71), mac(2), v4(71), 257);
    let batch: Vec<_> = (0..67)
        .map(|number| match number % 3 {
            0 => vxlan_from(PEERS[0], &remote_datagram()),
            1 => vxlan_from(PEERS[1], &inner_frame),
            _ => vxlan("192.0.2.99", VTEP, VNI, &inner_frame),
        })
        .map(|packet| (UNDERLAY.0, packet))
        .collect();
    let outcome = bench.send_all(&batch);
    let count_to = |port| outcome.sent.iter().filter(|(output, ..)| *output == port).count();
    assert_eq!((count_to(1), count_to(2), outcome.dropped.len()), (23, 22, 1));
    assert_eq!(bench.tunnels[0].rx_packets.read(), 23);
    assert_eq!(bench.tunnels[1].rx_packets.read(), 22);
}

#[test]
fn trace_shows_decapsulation_and_encapsulation() {
    let mut bench = Bench::with(overlay_over_v4);
    let trace = bench.trace(UNDERLAY.0, &vxlan_from(PEERS[0], &remote_datagram()));
    let Some(TraceEvent::Entered { port, len, .. }) = trace.first() else { panic!("{trace:?}") };
    assert_eq!((*port, *len as usize), (UNDERLAY, remote_datagram().len()));
    let (tunnel, vni, segment) = (TUNNELS[0], Vni::new(VNI).unwrap(), SECURED);
    assert!(trace.contains(&TraceEvent::Decapsulated { tunnel, vni, segment }), "{trace:?}");
    let frame = udp_between(0, 70);
    let source_port = source_port(&bench.send(0, &frame).only(UNDERLAY.0));
    bench.assert_traced(0, &frame, TraceEvent::Encapsulated { vni, source_port });
}

#[test]
fn trace_filter_matches_the_peer_port_and_the_underlay_port() {
    let mut bench = Bench::with(overlay_over_v4);
    let packet = vxlan_from(PEERS[0], &remote_datagram());
    let [peer, other] = TUNNELS;
    for (port, is_traced) in [(UNDERLAY, true), (peer, true), (other, false), (PortId(1), false)] {
        let filter = Filter { port: Some(port), ..Filter::ANY };
        let trace = bench.trace_filtered(filter, UNDERLAY.0, &packet);
        assert_eq!(!trace.is_empty(), is_traced, "{port}: {trace:?}");
    }
}

#[test]
fn capture_shows_inner_frames_at_the_peer_and_outer_ones_at_the_underlay() {
    let mut bench = Bench::with(overlay_over_v4);
    let filter = Filter { host: Some(v4(70).into()), ..Filter::ANY };
    let mut recording = bench.capture(CaptureSpec { port: None, filter, snaplen: 2_048 });
    let packet = vxlan_from(PEERS[0], &remote_datagram());
    bench.receive(&packet);
    let expected = [
        record_of(UNDERLAY.0, Event::Received, &packet),
        record_of(TUNNELS[0].0, Event::Received, &remote_datagram()),
        record_of(1, Event::Sent, &remote_datagram()),
    ];
    assert_eq!(take_records(&mut recording), expected);
    let mut frame = patch_ipv4(udp_between(0, 70), 30, &v4(70));
    frame[40..42].fill(0);
    let output = bench.send(0, &frame).only(UNDERLAY.0);
    let expected = [
        record_of(0, Event::Received, &frame),
        record_of(TUNNELS[0].0, Event::Sent, &frame),
        record_of(UNDERLAY.0, Event::Sent, &output),
    ];
    assert_eq!(take_records(&mut recording), expected);
    assert!(bench.stop_capturing());
}

/// Checksum offload on the underlay device applies to the outer packet.
#[test]
fn inner_checksum_is_completed_even_if_the_underlay_has_offload() {
    const INNER_OFFSET: usize = 50;
    let mut bench = Bench::with(overlay_over_v4);
    let original = tcp(1, 70, 67);
    let (partial, offload) = with_partial_checksum(original.clone(), 16);
    let checksum_only = Capabilities { checksum: true, ..Capabilities::default() };
    for capabilities in [checksum_only, Capabilities::VNET] {
        bench.replace_port(UNDERLAY, capabilities);
        let outcome = bench.send_with(1, &partial, offload);
        assert_eq!(outcome.ports(), [UNDERLAY.0]);
        let (_, outer, pending) = &outcome.sent[0];
        assert_eq!(outer[INNER_OFFSET..], original);
        assert_ne!(pending.checksum, Checksum::Partial, "no checksum is left to the device");
    }
}

#[test]
fn outer_checksum_is_verified_unless_the_device_has_done_so() {
    let (mut bench, inner) = (Bench::with(overlay_over_v4), remote_datagram());
    let mut packet = vxlan_from(PEERS[0], &inner);
    assert_eq!(bench.receive(&packet).only(1), inner);
    packet[40..42].copy_from_slice(&[0x12, 0x34]);
    assert_eq!(bench.receive(&packet).dropped, ["outer_checksum"]);
    for checksum in [Checksum::Partial, Checksum::Verified] {
        let offload = Offload { checksum, ..partial_offload(34, 6) };
        assert_eq!(bench.send_with(UNDERLAY.0, &packet, offload).only(1), inner);
    }
}
