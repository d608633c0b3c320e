//! VXLAN encapsulation and decapsulation, checked by etherparse.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use dataplane::ids::{MacAddr, Mtu, PortId, SegmentId, Vni};
use dataplane::offload::{Checksum, Gso, Offload};
use dataplane::wire::checksum::Sum;
use etherparse::{ArpOperation, NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use pipelines::observe::filter::Filter;
use pipelines::observe::trace::TraceEvent;
use pipelines::packet::outer::{Ends, Template};
use pipelines::tables::fdb::Key;
use pipelines::tables::maps::Neighbor;
use pipelines::tables::rate_limit::RateLimiter;
use pipelines::tables::tunnels::{Network, Tunnel, Underlay};
use pipelines::tables::{Bars, Port, Role, Tables, Unknown};

use crate::bench::{Bench, GUARDED, OPEN, TUNNELS, UNDERLAY, mac, v4, v6};
use crate::frames::{Neighbor as Discovery, arp, tcp, udp, udp6};

pub(crate) const VNI: u32 = 4097;
pub(crate) const HERE: &str = "192.0.2.11";
pub(crate) const THERE: [&str; 2] = ["192.0.2.12", "192.0.2.13"];
pub(crate) const HERE6: &str = "2001:db8::11";
pub(crate) const THERE6: [&str; 2] = ["2001:db8::12", "2001:db8::13"];
const MACS: (MacAddr, MacAddr) = (MacAddr([2, 0, 0, 0, 2, 11]), MacAddr([2, 0, 0, 0, 2, 12]));

/// The reasons that are met here.
pub(crate) const REASONS: [&str; 10] = [
    "not_tunneled",
    "outer_fragment",
    "outer_checksum",
    "unknown_peer",
    "unknown_vni",
    "spoofed_remote",
    "split_horizon",
    "no_next_hop",
    "congested",
    "unknown_neighbor",
];

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Two peers, with endpoints 70 and 71 of the guarded network.
pub(crate) fn overlay(tables: &mut Tables, here: &str, there: [&str; 2], checksum: bool) {
    let underlay = Underlay { id: UNDERLAY, address: address(here), port: 4789, checksum };
    let underlay = Arc::new(underlay);
    let vni = Vni::new(VNI).unwrap();
    *tables.ports.row_mut(UNDERLAY.index()) =
        Port { role: Role::Underlay(Arc::clone(&underlay)), ..Port::default() };
    tables.vnis.insert(Some(vni), GUARDED);
    for ((port, there), endpoint) in TUNNELS.into_iter().zip(there).zip([70, 71]) {
        let source = underlay.address;
        let ends = Ends { macs: MACS, source, destination: address(there), port: 4789 };
        let hops = vec![Template::new(&ends).unwrap()];
        let underlay = Arc::clone(&underlay);
        let tunnel = Arc::new(Tunnel {
            underlay,
            networks: vec![Network { segment: GUARDED, vni, sealed: false }],
            hops,
            sealing: None,
            clear_mtu: None,
        });
        let (role, mtu) = (Role::Tunnel(tunnel), Mtu::new(1450).unwrap());
        *tables.ports.row_mut(port.index()) =
            Port { role, mtu, bars: Bars::PEER, ..Port::default() };
        tables.peers.insert(address(there).into(), port);
        tables.stations.insert(Key::new(GUARDED, mac(endpoint)).unwrap(), port);
        for address in [IpAddr::from(v4(endpoint)), v6(endpoint).into()] {
            let neighbor = Neighbor { segment: GUARDED, address: address.into() };
            tables.neighbors.insert(neighbor, mac(endpoint));
        }
        Arc::make_mut(&mut tables.segments.row_mut(GUARDED.index()).members).push(port);
    }
    let row = tables.segments.row_mut(GUARDED.index());
    (row.guarded, row.unknown_neighbor) = (true, Some(Unknown::Flood));
}

/// The same over IPv4, without outer checksums.
pub(crate) fn overlay_over_v4(tables: &mut Tables) {
    overlay(tables, HERE, THERE, false);
}

fn bench() -> Bench {
    Bench::with(overlay_over_v4)
}

/// A VXLAN packet as another implementation makes it.
pub(crate) fn vxlan(from: &str, to: &str, vni: u32, inner: &[u8]) -> Vec<u8> {
    let mut payload = vec![0x08, 0, 0, 0];
    payload.extend_from_slice(&(vni << 8).to_be_bytes());
    payload.extend_from_slice(inner);
    let ethernet = PacketBuilder::ethernet2(MACS.1.0, MACS.0.0);
    let builder = match (address(from), address(to)) {
        (IpAddr::V4(from), IpAddr::V4(to)) => ethernet.ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => ethernet.ipv6(from.octets(), to.octets(), 64),
        _ => panic!("of two families"),
    };
    let mut frame = Vec::new();
    builder.udp(50_000, 4789).write(&mut frame, &payload).unwrap();
    frame
}

/// A VXLAN packet of a peer's with this frame in it.
pub(crate) fn vxlan_from(peer: &str, inner: &[u8]) -> Vec<u8> {
    vxlan(peer, HERE, VNI, inner)
}

/// A datagram of remote endpoint 70 for local endpoint 1.
pub(crate) fn from_70() -> Vec<u8> {
    udp(mac(70), mac(1), v4(70), 67)
}

/// The inner frame of an outer one, whose headers are checked.
fn inner(frame: &[u8], from: &str, to: &str) -> Vec<u8> {
    let packet = SlicedPacket::from_ethernet(frame).unwrap();
    let ends: (IpAddr, IpAddr) = match packet.net {
        Some(NetSlice::Ipv4(ip)) => {
            let header = ip.header().to_header();
            assert_eq!(header.header_checksum, header.calc_header_checksum());
            assert!(header.dont_fragment);
            (Ipv4Addr::from(header.source).into(), Ipv4Addr::from(header.destination).into())
        }
        Some(NetSlice::Ipv6(ip)) => {
            let header = ip.header();
            (header.source_addr().into(), header.destination_addr().into())
        }
        other => panic!("no IP: {other:?}"),
    };
    assert_eq!(ends, (address(from), address(to)));
    let Some(TransportSlice::Udp(udp)) = packet.transport else { panic!("no UDP") };
    assert_eq!(udp.destination_port(), 4789);
    assert!(udp.source_port() >= 49_152);
    let (header, inner) = udp.payload().split_at(8);
    assert_eq!(header, [0x08, 0, 0, 0, 0, 0x10, 0x01, 0]);
    inner.to_vec()
}

#[test]
fn a_frame_for_a_remote_endpoint_leaves_in_a_vxlan_packet() {
    let mut bench = bench();
    let frame = udp(mac(0), mac(70), v4(0), 67);
    let out = bench.send(0, &frame).only(UNDERLAY.0);
    assert_eq!((&out[..6], &out[6..12]), (&MACS.1.0[..], &MACS.0.0[..]));
    assert_eq!(inner(&out, HERE, THERE[0]), frame);
    assert_eq!(out[40..42], [0, 0], "no checksum");
    assert_eq!(bench.tunnels[0].tx_packets.read(), 1);
    assert_eq!(bench.tunnels[0].tx_bytes.read(), frame.len() as u64);
    let other = udp(mac(0), mac(71), v4(0), 257);
    let out = bench.send(0, &other).only(UNDERLAY.0);
    assert_eq!(inner(&out, HERE, THERE[1]), other);
}

#[test]
fn outer_checksums_are_right_where_they_are_written() {
    for (here, there) in [(HERE, THERE), (HERE6, THERE6)] {
        let mut bench = Bench::with(|tables| overlay(tables, here, there, true));
        for length in [0, 1, 66, 67, 257, 1_400] {
            let frame = udp(mac(0), mac(70), v4(0), length);
            let out = bench.send(0, &frame).only(UNDERLAY.0);
            assert_eq!(inner(&out, here, there[0]), frame);
            let packet = SlicedPacket::from_ethernet(&out).unwrap();
            let Some(TransportSlice::Udp(udp)) = packet.transport else { panic!("no UDP") };
            let (header, payload) = (udp.to_header(), udp.payload());
            let right = match packet.net {
                Some(NetSlice::Ipv4(ip)) => {
                    header.calc_checksum_ipv4(&ip.header().to_header(), payload)
                }
                Some(NetSlice::Ipv6(ip)) => {
                    header.calc_checksum_ipv6(&ip.header().to_header(), payload)
                }
                _ => panic!("no IP"),
            };
            assert_eq!(header.checksum, right.unwrap());
            // And what we write, we take.
            let back = vxlan(there[0], here, VNI, &from_70());
            assert_eq!(bench.send(UNDERLAY.0, &back).only(1), from_70());
        }
    }
}

#[test]
fn a_vxlan_packet_of_a_peer_reaches_the_endpoint() {
    for (here, there) in [(HERE, THERE), (HERE6, THERE6)] {
        let mut bench = Bench::with(|tables| overlay(tables, here, there, false));
        let mut packet = vxlan(there[0], here, VNI, &from_70());
        assert_eq!(bench.send(UNDERLAY.0, &packet).only(1), from_70());
        assert_eq!(bench.tunnels[0].rx_packets.read(), 1);
        assert_eq!(bench.tunnels[0].rx_bytes.read(), from_70().len() as u64);
        // Ethernet's padding means nothing.
        packet.extend_from_slice(&[0; 67]);
        assert_eq!(bench.send(UNDERLAY.0, &packet).only(1), from_70());
        let second = udp6(mac(71), mac(1), v6(71));
        let mut packet = vxlan(there[1], here, VNI, &second);
        // Without a checksum, since the reserved bits are under it. The kernel's VXLAN device refuses them too.
        let udp = packet.len() - second.len() - 16;
        packet[udp + 6..udp + 8].fill(0);
        assert_eq!(bench.send(UNDERLAY.0, &packet).only(1), second);
        for (at, bit) in [(8, 0x80), (8, 0x01), (9, 0x40), (11, 0x01), (15, 0x01)] {
            let mut reserved = packet.clone();
            reserved[udp + at] |= bit;
            let fate = bench.send(UNDERLAY.0, &reserved);
            assert_eq!((fate.ports().len(), fate.dropped.len()), (0, 1), "byte {at}");
        }
    }
}

#[test]
fn what_is_forged_goes_no_further() {
    let mut bench = bench();
    let mut refused = |packet: &[u8], reason| {
        let fate = bench.send(UNDERLAY.0, packet);
        assert_eq!((fate.ports(), fate.dropped), (vec![], vec![reason]));
    };
    refused(&vxlan("192.0.2.99", HERE, VNI, &from_70()), "unknown_peer");
    refused(&vxlan(THERE[0], HERE, VNI + 1, &from_70()), "unknown_vni");
    refused(&vxlan(THERE[1], HERE, VNI, &from_70()), "spoofed_remote");
    refused(&vxlan(THERE[0], HERE, VNI, &udp(mac(0), mac(1), v4(0), 67)), "spoofed_remote");
    refused(&vxlan(THERE[0], HERE, VNI, &udp(mac(70), mac(1), v4(0), 67)), "spoofed_remote");
    refused(&vxlan(THERE[0], HERE, VNI, &udp6(mac(70), mac(1), v6(71))), "spoofed_remote");
    let claim = arp(ArpOperation::REQUEST, mac(70), (mac(70), v4(71)), v4(1));
    refused(&vxlan(THERE[0], HERE, VNI, &claim), "spoofed_remote");
    refused(&vxlan(THERE[0], "192.0.2.14", VNI, &from_70()), "not_tunneled");
    refused(&from_70(), "not_tunneled");
    refused(&vxlan(THERE[0], HERE, VNI, &[7; 13]), "runt");
    refused(&vxlan(THERE[0], HERE, VNI, &udp(mac(70), mac(71), v4(70), 67)), "split_horizon");
    let good = vxlan(THERE[0], HERE, VNI, &from_70());
    let mut without_network = good.clone();
    without_network[40..42].fill(0);
    without_network[42] = 0;
    refused(&without_network, "not_tunneled");
    let mut damaged = good.clone();
    damaged[good.len() - 1] ^= 1;
    refused(&damaged, "outer_checksum");
    let mut piece = good.clone();
    piece[20] |= 0x20;
    refused(&piece, "outer_fragment");
    for length in [15, u16::MAX] {
        let mut wrong = good.clone();
        wrong[38..40].copy_from_slice(&length.to_be_bytes());
        refused(&wrong, "malformed");
    }
    for length in 0..good.len() {
        let fate = bench.send(UNDERLAY.0, &good[..length]);
        assert_eq!((fate.ports(), fate.dropped.len()), (vec![], 1), "{length} bytes");
    }
}

#[test]
fn a_flood_reaches_peers_and_does_not_come_back() {
    let mut bench = bench();
    let question = arp(ArpOperation::REQUEST, mac(0), (mac(0), v4(0)), v4(99));
    let fate = bench.send(0, &question);
    assert_eq!(fate.ports(), [1, 2, UNDERLAY.0, UNDERLAY.0]);
    for (number, there) in [(2, THERE[0]), (3, THERE[1])] {
        assert_eq!(inner(&fate.out[number].1, HERE, there), question);
    }
    let question = arp(ArpOperation::REQUEST, mac(70), (mac(70), v4(70)), v4(99));
    let fate = bench.send(UNDERLAY.0, &vxlan(THERE[0], HERE, VNI, &question));
    assert_eq!(fate.ports(), [0, 1, 2]);
}

#[test]
fn a_peers_storm_is_cut_off_and_nobody_elses() {
    let mut bench = bench();
    bench.change(|tables| {
        tables.ports.row_mut(TUNNELS[0].index()).storm = Some(Arc::new(RateLimiter::new(20)));
    });
    let broadcast = |from: u8| udp(mac(from), MacAddr::BROADCAST, v4(from), 67);
    let unknown = udp(mac(70), mac(99), v4(70), 67);
    for flooded in [broadcast(70), unknown.clone()] {
        let fate = bench.send(UNDERLAY.0, &vxlan(THERE[0], HERE, VNI, &flooded));
        assert_eq!(fate.ports(), [0, 1, 2]);
    }
    for flooded in [broadcast(70), unknown] {
        let fate = bench.send(UNDERLAY.0, &vxlan(THERE[0], HERE, VNI, &flooded));
        assert_eq!((fate.ports(), fate.dropped), (vec![], vec!["storm"]));
    }
    assert_eq!(bench.send(UNDERLAY.0, &vxlan(THERE[0], HERE, VNI, &from_70())).ports(), [1]);
    let other = vxlan(THERE[1], HERE, VNI, &broadcast(71));
    assert_eq!(bench.send(UNDERLAY.0, &other).ports(), [0, 1, 2]);
}

#[test]
fn questions_for_known_addresses_are_answered_at_the_source() {
    let mut bench = bench();
    let question = arp(ArpOperation::REQUEST, mac(0), (mac(0), v4(0)), v4(70));
    let answer = bench.send(0, &question).only(0);
    let packet = SlicedPacket::from_ethernet(&answer).unwrap();
    let Some(NetSlice::Arp(arp_slice)) = packet.net else { panic!("no ARP") };
    assert_eq!(arp_slice.operation(), ArpOperation::REPLY);
    assert_eq!(arp_slice.sender_hw_addr(), mac(70).0);
    assert_eq!(arp_slice.target_hw_addr(), mac(0).0);
    let solicitation = Discovery {
        kind: 135,
        source: mac(0),
        from: v6(0),
        target: v6(71),
        option: Some((1, mac(0))),
        hop_limit: 255,
    };
    let answer = bench.send(0, &solicitation.frame()).only(0);
    assert_eq!(answer[54], 136, "an advertisement");
    assert_eq!(answer[6..12], mac(71).0);
    assert_eq!(answer[58] & 0x80, 0, "not of a router");
    // A question of a peer's is for those that it does not know.
    let question = arp(ArpOperation::REQUEST, mac(70), (mac(70), v4(70)), v4(71));
    let fate = bench.send(UNDERLAY.0, &vxlan(THERE[0], HERE, VNI, &question));
    assert_eq!(fate.ports(), [0, 1, 2]);
    // Whoever asks for its own address announces it.
    bench.change(|tables| {
        let neighbor = Neighbor { segment: GUARDED, address: IpAddr::from(v4(0)).into() };
        tables.neighbors.insert(neighbor, mac(0));
    });
    let announcement = arp(ArpOperation::REQUEST, mac(0), (mac(0), v4(0)), v4(0));
    assert_eq!(bench.send(0, &announcement).ports().len(), 4);
    bench.change(|tables| {
        let row = tables.segments.row_mut(GUARDED.index());
        row.unknown_neighbor = Some(Unknown::Drop);
    });
    let question = arp(ArpOperation::REQUEST, mac(0), (mac(0), v4(0)), v4(99));
    assert_eq!(bench.send(0, &question).dropped, ["unknown_neighbor"]);
}

#[test]
fn a_super_packet_leaves_in_segments_with_complete_checksums() {
    let mut bench = bench();
    let mut frame = tcp(1, 70, 4 * 1_396 + 67);
    let pseudo = Sum::of(&frame[26..34]).combine(Sum::word(6)).combine(Sum::word(5_671));
    frame[50..52].copy_from_slice(&pseudo.fold().to_bytes());
    let offload = Offload {
        checksum: Checksum::Partial,
        gso: Gso::Tcp4,
        gso_size: 1_396,
        csum_start: 34,
        csum_offset: 16,
    };
    let fate = bench.send_with(1, &frame, offload);
    assert_eq!(fate.ports(), [UNDERLAY.0; 5]);
    let mut ports = Vec::new();
    for (number, (_, outer, offload)) in fate.out.iter().enumerate() {
        assert!(!offload.is_super());
        let segment = inner(outer, HERE, THERE[0]);
        let packet = SlicedPacket::from_ethernet(&segment).unwrap();
        let (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Tcp(tcp))) =
            (packet.net, packet.transport)
        else {
            panic!("no TCP");
        };
        let right = tcp.to_header().calc_checksum_ipv4(&ip.header().to_header(), tcp.payload());
        assert_eq!(tcp.checksum(), right.unwrap());
        assert_eq!(tcp.payload().len(), if number == 4 { 67 } else { 1_396 });
        ports.push(outer[34..36].to_vec());
    }
    ports.dedup();
    assert_eq!(ports.len(), 1, "a flow has one source port");
}

#[test]
fn congestion_is_carried_both_ways() {
    let mut bench = bench();
    for (outer, inner_ecn, expected) in [
        (0, 0, Some(0)),
        (0, 1, Some(1)),
        (0, 2, Some(2)),
        (0, 3, Some(3)),
        (1, 0, Some(0)),
        (1, 1, Some(1)),
        (1, 2, Some(1)),
        (1, 3, Some(3)),
        (2, 0, Some(0)),
        (2, 1, Some(1)),
        (2, 2, Some(2)),
        (2, 3, Some(3)),
        (3, 0, None),
        (3, 1, Some(3)),
        (3, 2, Some(3)),
        (3, 3, Some(3)),
    ] {
        let mut inside = from_70();
        set_class(&mut inside, 0xb8 | inner_ecn);
        let mut packet = vxlan(THERE[0], HERE, VNI, &inside);
        set_class(&mut packet, 0x28 | outer);
        let fate = bench.send(UNDERLAY.0, &packet);
        match expected {
            Some(ecn) => {
                let out = fate.only(1);
                assert_eq!(out[15], 0xb8 | ecn, "{outer} outside, {inner_ecn} inside");
                assert!(Sum::of(&out[14..34]).is_right());
            }
            None => assert_eq!(fate.dropped, ["congested"]),
        }
    }
    let mut frame = udp(mac(0), mac(70), v4(0), 67);
    set_class(&mut frame, 0xb8 | 2);
    assert_eq!(bench.send(0, &frame).only(UNDERLAY.0)[15], 0xb8 | 2);
    let mut frame = udp6(mac(0), mac(70), v6(0));
    (frame[14], frame[15]) = (0x6b, 0xb0);
    // CE becomes ECT(0), as in the kernel's VXLAN device.
    assert_eq!(bench.send(0, &frame).only(UNDERLAY.0)[15], 0xba);
}

/// Sets the type of service of an IPv4 packet.
pub(crate) fn set_class(frame: &mut [u8], class: u8) {
    frame[15] = class;
    frame[24..26].fill(0);
    let sum = Sum::of(&frame[14..34]).checksum();
    frame[24..26].copy_from_slice(&sum.to_bytes());
}

#[test]
fn flows_spread_over_source_ports_and_next_hops() {
    let mut bench = Bench::with(|tables| {
        overlay(tables, HERE, THERE, false);
        let Role::Tunnel(tunnel) = tables.port(TUNNELS[0]).role.clone() else { panic!() };
        let other = (MACS.0, MacAddr([2, 0, 0, 0, 2, 99]));
        let (source, destination) = (address(HERE), address(THERE[0]));
        let ends = Ends { macs: other, source, destination, port: 4789 };
        let mut tunnel = (*tunnel).clone();
        tunnel.hops.push(Template::new(&ends).unwrap());
        tables.ports.row_mut(TUNNELS[0].index()).role = Role::Tunnel(Arc::new(tunnel));
    });
    let mut seen = std::collections::HashMap::new();
    for port in 0..67u16 {
        let mut frame = udp(mac(0), mac(70), v4(0), 67);
        frame[34..36].copy_from_slice(&port.to_be_bytes());
        let out = bench.send(0, &frame).only(UNDERLAY.0);
        let again = bench.send(0, &frame).only(UNDERLAY.0);
        assert_eq!(out, again, "a flow keeps its way");
        *seen.entry(out[..6].to_vec()).or_insert(0) += 1;
        assert!(u16::from_be_bytes([out[34], out[35]]) >= 49_152);
    }
    assert_eq!(seen.len(), 2);
    assert!(seen.values().all(|&flows| flows > 67 / 4), "{seen:?}");
}

#[test]
fn a_peer_without_a_network_or_a_way_gets_nothing() {
    let mut bench = bench();
    let with = |change: fn(&mut Tunnel)| {
        move |tables: &mut Tables| {
            let Role::Tunnel(tunnel) = tables.port(TUNNELS[0]).role.clone() else { panic!() };
            let mut tunnel = (*tunnel).clone();
            change(&mut tunnel);
            tables.ports.row_mut(TUNNELS[0].index()).role = Role::Tunnel(Arc::new(tunnel));
        }
    };
    let frame = udp(mac(0), mac(70), v4(0), 67);
    bench.change(with(|tunnel| tunnel.hops.clear()));
    assert_eq!(bench.send(0, &frame).dropped, ["no_next_hop"]);
    bench.change(with(|tunnel| tunnel.networks[0].segment = OPEN));
    assert_eq!(bench.send(0, &frame).dropped, ["stale_egress"]);
    let packet = vxlan(THERE[0], HERE, VNI, &from_70());
    assert_eq!(bench.send(UNDERLAY.0, &packet).dropped, ["unknown_vni"]);
}

#[test]
fn packets_of_several_peers_and_families_are_told_apart_in_one_batch() {
    let mut bench = bench();
    let second = udp(mac(71), mac(2), v4(71), 257);
    let batch: Vec<_> = (0..67)
        .map(|number| match number % 3 {
            0 => vxlan(THERE[0], HERE, VNI, &from_70()),
            1 => vxlan(THERE[1], HERE, VNI, &second),
            _ => vxlan("192.0.2.99", HERE, VNI, &second),
        })
        .map(|packet| (UNDERLAY.0, packet))
        .collect();
    let fate = bench.send_all(&batch);
    let to = |port| fate.out.iter().filter(|(out, ..)| *out == port).count();
    assert_eq!((to(1), to(2), fate.dropped.len()), (23, 22, 1));
    assert_eq!(bench.tunnels[0].rx_packets.read(), 23);
    assert_eq!(bench.tunnels[1].rx_packets.read(), 22);
}

#[test]
fn a_trace_tells_of_both_headers() {
    let mut bench = bench();
    let told = bench.told(UNDERLAY.0, &vxlan(THERE[0], HERE, VNI, &from_70()));
    let Some(TraceEvent::Entered { port, len, .. }) = told.first() else { panic!("{told:?}") };
    assert_eq!((*port, *len as usize), (UNDERLAY, from_70().len()));
    let (tunnel, vni, segment) = (TUNNELS[0], Vni::new(VNI).unwrap(), GUARDED);
    assert!(told.contains(&TraceEvent::Decapsulated { tunnel, vni, segment }), "{told:?}");
    let told = bench.told(0, &udp(mac(0), mac(70), v4(0), 67));
    let wrapped = |told: &TraceEvent| matches!(told, TraceEvent::Encapsulated { vni: found, .. } if *found == vni);
    assert!(told.iter().any(wrapped), "{told:?}");
}

#[test]
fn a_peers_packets_are_followed_by_its_port_and_by_the_underlays() {
    let mut bench = bench();
    let packet = vxlan(THERE[0], HERE, VNI, &from_70());
    let [peer, other] = TUNNELS;
    for (port, followed) in [(UNDERLAY, true), (peer, true), (other, false), (PortId(1), false)] {
        let filter = Filter { port: Some(port), ..Filter::ANY };
        let told = bench.told_of(filter, UNDERLAY.0, &packet);
        assert_eq!(!told.is_empty(), followed, "{port}: {told:?}");
    }
}

#[test]
fn captures_show_the_inside_at_the_peer_and_the_outside_at_the_underlay() {
    use pipelines::observe::capture::{CaptureSpec, Event};
    let mut bench = bench();
    let host = Some(IpAddr::from(v4(70)));
    let filter = Filter { host, ..Filter::ANY };
    let mut recording = bench.capture(CaptureSpec { port: None, filter, snaplen: 2_048 });
    let packet = vxlan(THERE[0], HERE, VNI, &from_70());
    bench.send(UNDERLAY.0, &packet);
    let mut bytes = Vec::new();
    let mut seen = Vec::new();
    while let Some(record) = recording.take(&mut bytes) {
        seen.push((record.port, record.event, bytes.clone()));
    }
    let expected = [
        (UNDERLAY, Event::Received, packet),
        (TUNNELS[0], Event::Received, from_70()),
        (PortId(1), Event::Sent, from_70()),
    ];
    assert_eq!(seen, expected);
    let mut frame = udp(mac(0), mac(70), v4(0), 67);
    frame[30..34].copy_from_slice(&v4(70));
    frame[40..42].fill(0);
    frame[24..26].fill(0);
    let sum = Sum::of(&frame[14..34]).checksum();
    frame[24..26].copy_from_slice(&sum.to_bytes());
    let out = bench.send(0, &frame).only(UNDERLAY.0);
    let mut seen = Vec::new();
    while let Some(record) = recording.take(&mut bytes) {
        seen.push((record.port, record.event, bytes.clone()));
    }
    let expected = [
        (PortId(0), Event::Received, frame.clone()),
        (TUNNELS[0], Event::Sent, frame),
        (UNDERLAY, Event::Sent, out),
    ];
    assert_eq!(seen, expected);
    assert!(SegmentId::NONE != GUARDED && bench.stop_capturing());
}
