//! Encrypted overlay networks: two switches on a link where an attacker can read and inject.

use dataplane::aead::{Cipher, Key};
use dataplane::ids::Spi;
use pipelines::tables::sa::{DEFAULT_SIZE, Inbound, Outbound, OutboundSet, UdpEncap};
use pipelines::tables::tunnels::Network;

use crate::capture::{ALL_FRAMES, record_of, take_records};
use crate::overlay::{remote_datagram, vxlan};
use crate::prelude::*;

/// The VNI of the learning network, when it is a cleartext overlay.
const CLEAR_VNI: u32 = 257;

const UDP_PORTS: UdpEncap = UdpEncap { source_port: 50_001, destination_port: 4500 };

/// The direction of an SA between this host and one of its two peers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SaDirection {
    Out(u32),
    In(u32),
}

impl SaDirection {
    fn spi(self) -> Spi {
        let (Self::Out(peer) | Self::In(peer)) = self;
        Spi::new(0x1000 + 2 * peer + u32::from(matches!(self, Self::In(_)))).unwrap()
    }

    fn key(self) -> Key {
        let spi = self.spi().to_u32().to_be_bytes();
        Key::new(Cipher::Aes128Gcm, &spi.repeat(4), [1, 2, 3, 4]).unwrap()
    }

    /// An outbound SA set that has this SA for the test's only worker.
    fn outbound_sas(self, in_udp: bool) -> Option<Arc<OutboundSet>> {
        let sa = Outbound::new(self.spi(), self.key(), 67);
        Some(Arc::new(OutboundSet::new([if in_udp { sa.in_udp(UDP_PORTS) } else { sa }])))
    }

    fn inbound_sa(self, peer: PortId) -> Arc<Inbound> {
        Arc::new(Inbound::new(self.spi(), self.key(), peer))
    }
}

/// The first peer's outbound SAs in UDP, with random IVs.
pub(crate) fn negotiated_peer_sas() -> Arc<OutboundSet> {
    let sa = Outbound::negotiated(SaDirection::In(0).spi(), SaDirection::In(0).key());
    Arc::new(OutboundSet::new([sa.in_udp(UDP_PORTS)]))
}

fn set_encrypted(tables: &mut Tables, is_encrypted: bool) {
    for port in TUNNELS {
        change_tunnel(tables, port, |tunnel| tunnel.networks[0].encrypted = is_encrypted);
    }
}

pub(crate) fn add_encryption(tables: &mut Tables, in_udp: bool) {
    set_encrypted(tables, true);
    for (port, peer) in TUNNELS.into_iter().zip(0..) {
        let sa = SaDirection::Out(peer).outbound_sas(in_udp);
        change_tunnel(tables, port, |tunnel| tunnel.sealing = sa);
        tables.inbound.insert(SaDirection::In(peer).inbound_sa(port));
    }
}

/// A peer's VXLAN packet in ESP, built by hand (RFC 4303, 2; RFC 4106). Its IP header has no
/// options.
pub(crate) fn build_esp(peer: u32, number: u32, clear: &[u8], is_v6: bool) -> Vec<u8> {
    let direction = SaDirection::In(peer);
    let (headers, datagram) = clear.split_at(if is_v6 { 54 } else { 34 });
    let padding = u8::try_from((datagram.len() + 2).wrapping_neg() % 4).unwrap();
    let mut plaintext: Vec<u8> =
        datagram.iter().copied().chain(1..=padding).chain([padding, 17]).collect();
    let (spi, iv) = (direction.spi().to_u32().to_be_bytes(), u64::from(number).to_be_bytes());
    let icv = direction.key().seal(iv, &[&spi[..], &iv].concat(), &mut plaintext);
    let mut frame = [headers, &spi, &number.to_be_bytes(), &iv, &plaintext, &icv].concat();
    let (length_at, protocol_at, header_len) = if is_v6 { (18, 20, 54) } else { (16, 23, 14) };
    let length = u16::try_from(frame.len() - header_len).unwrap();
    frame[length_at..][..2].copy_from_slice(&length.to_be_bytes());
    frame[protocol_at] = 50;
    frame
}

/// The local host, with an encrypted overlay.
pub(crate) fn encrypted_bench(ends: (&str, [&str; 2]), checksum: bool, in_udp: bool) -> Bench {
    Bench::with(|tables| add_overlay(tables, ends.0, ends.1, checksum))
        .and(|tables| add_encryption(tables, in_udp))
}

fn local_bench() -> Bench {
    encrypted_bench((VTEP, PEERS), false, false)
}

/// A peer's switch: endpoint 70 or 71 is local to it, at port 0, and endpoints 0 and 1 are remote.
pub(crate) fn peer_bench(peer: u8, ends: (&str, [&str; 2]), in_udp: bool) -> Bench {
    Bench::with(|tables| {
        let (local, remote) = ends;
        let unused_peer = if local.contains(':') { "2001:db8::99" } else { "192.0.2.99" };
        add_overlay(tables, remote[usize::from(peer)], [local, unused_peer], local.contains(':'));
        set_encrypted(tables, true);
        let sa = SaDirection::In(peer.into()).outbound_sas(in_udp);
        change_tunnel(tables, TUNNELS[0], |tunnel| tunnel.sealing = sa);
        tables.inbound.insert(SaDirection::Out(peer.into()).inbound_sa(TUNNELS[0]));
        let endpoint = 70 + peer;
        tables.set_identity(0, mac(endpoint), &[v4(endpoint).into(), v6(endpoint).into()]);
        for (number, port) in [(endpoint, PortId(0)), (0, TUNNELS[0]), (1, TUNNELS[0])] {
            tables.add_mac(SECURED, mac(number), port);
            tables.add_neighbors(SECURED, mac(number), &[v4(number).into(), v6(number).into()]);
        }
    })
}

/// A peer over IPv4, without UDP encapsulation.
fn ipv4_peer(number: u8) -> Bench {
    peer_bench(number, (VTEP, PEERS), false)
}

/// The ESP packet that a peer sends for a datagram from endpoint 70 or 71 to endpoint 0.
fn esp_from_peer(bench: &mut Bench, number: u8, len: usize) -> Vec<u8> {
    let endpoint = 70 + number;
    bench.send(0, &udp(mac(endpoint), mac(0), v4(endpoint), len)).only(UNDERLAY.0)
}

#[test]
fn frames_cross_the_underlay_encrypted() {
    for ends in [(VTEP, PEERS), (VTEP6, PEERS6)] {
        for in_udp in [false, true] {
            let mut local = encrypted_bench(ends, ends.0.contains(':'), in_udp);
            let mut remote = peer_bench(0, ends, in_udp);
            for len in (0..67).chain([257, 1_350]) {
                let request = udp(mac(0), mac(70), v4(0), len);
                let esp_packet = local.send(0, &request).only(UNDERLAY.0);
                assert!(esp_packet.windows(7).all(|bytes| bytes != [7; 7]), "{len} bytes in clear");
                assert_eq!(remote.receive(&esp_packet).only(0), request);
                let reply = udp6(mac(70), mac(0), v6(70));
                let esp_packet = remote.send(0, &reply).only(UNDERLAY.0);
                assert_eq!(local.receive(&esp_packet).only(0), reply);
            }
            assert_eq!(local.tunnels[0].tx_packets.read(), 69);
            assert_eq!(local.tunnels[0].rx_packets.read(), 69);
            assert_eq!(remote.tunnels[0].rx_bytes.read(), local.tunnels[0].tx_bytes.read());
        }
    }
}

#[test]
fn encrypted_network_neither_sends_nor_accepts_cleartext() {
    let mut bench = local_bench();
    assert_eq!(bench.receive_from_peer(&remote_datagram()).dropped, ["cleartext"]);
    // Cleartext is also dropped without any SA.
    let mut bench = Bench::with(overlay_over_v4).and(|tables| set_encrypted(tables, true));
    assert_eq!(bench.receive_from_peer(&remote_datagram()).dropped, ["cleartext"]);
    bench.send(0, &udp_between(0, 70)).assert_dropped("no_sa");
    bench.send(0, &arp_request(0, v4(99))).assert_ports(&[1, 2], &["no_sa"]);
    // If a worker has no SA, it drops the packet instead of sending cleartext.
    let no_sas = Arc::new(OutboundSet::new(None::<Outbound>));
    bench.change_first_tunnel(|tunnel| tunnel.sealing = Some(no_sas));
    assert_eq!(bench.send(0, &udp_between(0, 70)).dropped, ["no_sa"]);
}

#[test]
fn sa_authorizes_only_the_endpoints_of_its_peer() {
    let (mut bench, mut peer_b) = (local_bench(), ipv4_peer(1));
    assert_eq!(bench.receive(&esp_from_peer(&mut peer_b, 1, 67)).ports(), [0]);
    // The second peer spoofs the addresses of the first peer's endpoint.
    peer_b.change(|tables| tables.set_identity(0, mac(70), &[v4(70).into()]));
    let mut forged_packet = esp_from_peer(&mut peer_b, 0, 67);
    assert_eq!(bench.receive(&forged_packet).dropped, ["spoofed_remote"]);
    // The packet is still dropped with the first peer's outer source address, because the SA
    // identifies the sender.
    forged_packet = esp_from_peer(&mut peer_b, 0, 67);
    forged_packet[26..30].copy_from_slice(&[192, 0, 2, 12]);
    assert_eq!(bench.receive(&forged_packet).dropped, ["spoofed_remote"]);
    let mut natted_packet = esp_from_peer(&mut ipv4_peer(0), 0, 67);
    natted_packet[26..30].copy_from_slice(&[198, 51, 100, 7]);
    let ports = bench.receive(&natted_packet).ports();
    assert_eq!(ports, [0], "the SA identifies the peer, not the outer address");
}

#[test]
fn replayed_forged_and_corrupt_packets_are_dropped() {
    let (mut bench, mut peer_a) = (local_bench(), ipv4_peer(0));
    let oldest_packet = esp_from_peer(&mut peer_a, 0, 67);
    let packet = esp_from_peer(&mut peer_a, 0, 67);
    assert_eq!(bench.receive(&packet).ports(), [0]);
    for _ in 0..3 {
        assert_eq!(bench.receive(&packet).dropped, ["replayed"]);
    }
    let mut assert_refused = |change: &dyn Fn(&mut Vec<u8>), reason| {
        let mut packet = esp_from_peer(&mut peer_a, 0, 67);
        change(&mut packet);
        bench.receive(&packet).assert_dropped(reason);
    };
    assert_refused(&|packet| packet[37] ^= 1, "unknown_spi");
    assert_refused(&|packet| packet[34..38].fill(0), "unknown_spi");
    assert_refused(&|packet| packet[41] ^= 1, "bad_icv");
    assert_refused(&|packet| *packet.last_mut().unwrap() ^= 0x80, "bad_icv");
    assert_refused(&|packet| packet.truncate(67), "malformed_esp");
    assert_refused(&|packet| packet[33] ^= 1, "not_tunneled");
    assert_refused(&|packet| packet[20] |= 0x20, "outer_fragment");
    for _ in 0..DEFAULT_SIZE {
        assert_eq!(bench.receive(&esp_from_peer(&mut peer_a, 0, 0)).ports(), [0]);
    }
    assert_eq!(bench.receive(&oldest_packet).dropped, ["too_old"]);
}

/// Makes the learning network a cleartext overlay, with endpoint 80 on the first peer.
fn add_cleartext_network(tables: &mut Tables) {
    let vni = Vni::new(CLEAR_VNI).unwrap();
    tables.vnis.insert(Some(vni), LEARNING);
    tables.add_mac(LEARNING, mac(80), TUNNELS[0]);
    let network = Network { segment: LEARNING, vni, encrypted: false };
    change_tunnel(tables, TUNNELS[0], |tunnel| tunnel.networks.push(network));
}

#[test]
fn one_peer_carries_both_encrypted_and_cleartext_networks() {
    let mut bench = local_bench().and(add_cleartext_network);
    let (peer_a, mut peer_b) = (&mut ipv4_peer(0), ipv4_peer(1));
    let inner_frame = udp_between(80, 3);
    bench.send(3, &udp_between(3, 80));
    let cleartext = vxlan(PEERS[0], VTEP, CLEAR_VNI, &inner_frame);
    assert_eq!(bench.receive(&cleartext).only(3), inner_frame);
    let tx_frame = bench.send(3, &udp_between(3, 80)).only(UNDERLAY.0);
    assert_eq!((tx_frame[23], &tx_frame[50..]), (17, &udp_between(3, 80)[..]));
    // One batch in which dropped packets alternate with valid ones.
    let replayed_packet = esp_from_peer(peer_a, 0, 67);
    assert_eq!(bench.receive(&replayed_packet).ports(), [0]);
    let batch: Vec<_> = (0..201)
        .map(|number| match number % 7 {
            0 => cleartext.clone(),
            1 | 2 => esp_from_peer(peer_a, 0, number),
            3 => replayed_packet.clone(),
            4 => vxlan_from(PEERS[0], &remote_datagram()),
            5 => esp_from_peer(&mut peer_b, 1, number),
            _ => vxlan("192.0.2.99", VTEP, VNI, &inner_frame),
        })
        .map(|packet| (UNDERLAY.0, packet))
        .collect();
    let outcome = bench.send_all(&batch);
    let lengths_on = |port| {
        let on_port = outcome.sent.iter().filter(|(out, ..)| *out == port);
        on_port.map(|(_, frame, _)| frame.len()).collect::<Vec<_>>()
    };
    let expected: Vec<_> =
        (0..201).filter(|number| [1, 2, 5].contains(&(number % 7))).map(|len| 42 + len).collect();
    assert_eq!(lengths_on(0), expected, "in the order in which they came");
    assert_eq!(lengths_on(3), [inner_frame.len(); 29]);
    assert_eq!(outcome.dropped, ["unknown_peer", "replayed", "cleartext"]);
    // Encrypted packets are accepted even if the network is not yet encrypted here.
    bench.change(|tables| set_encrypted(tables, false));
    assert_eq!(bench.receive(&esp_from_peer(peer_a, 0, 67)).ports(), [0]);
}

#[test]
fn decrypted_packet_with_an_unknown_vni_is_dropped() {
    let (mut bench, mut peer_a) = (local_bench(), ipv4_peer(0));
    bench.change_first_tunnel(|tunnel| tunnel.networks.clear());
    assert_eq!(bench.receive(&esp_from_peer(&mut peer_a, 0, 67)).dropped, ["unknown_vni"]);
}

#[test]
fn esp_packet_is_dropped_as_unknown_spi_if_there_are_no_sas() {
    let (mut bench, mut peer_a) = (local_bench(), ipv4_peer(0));
    let spis: Vec<_> = bench.tables().inbound.iter().map(|sa| sa.spi).collect();
    bench.change(|tables| spis.into_iter().for_each(|spi| _ = tables.inbound.remove(spi)));
    assert_eq!(bench.receive(&esp_from_peer(&mut peer_a, 0, 67)).dropped, ["unknown_spi"]);
}

#[test]
fn flooded_copies_are_encrypted_with_each_peers_own_sa() {
    let outcome = local_bench().send(0, &arp_request(0, v4(99)));
    assert_eq!(outcome.ports(), [1, 2, UNDERLAY.0, UNDERLAY.0]);
    for (number, (_, esp_packet, _)) in (0..).zip(&outcome.sent[2..]) {
        assert_eq!(ipv4_peer(number).receive(esp_packet).ports(), [0, 1, 2]);
        assert_eq!(ipv4_peer(1 - number).receive(esp_packet).dropped, ["not_tunneled"]);
    }
}

#[test]
fn gso_packet_leaves_as_encrypted_segments() {
    let (mut bench, mut peer_a) = (local_bench(), ipv4_peer(0));
    let (frame, _) = with_partial_checksum(tcp(1, 70, 4 * 1_300 + 67), 16);
    let outcome = bench.send_with(1, &frame, tcp4_gso(1_300, 34));
    assert_eq!(outcome.ports(), [UNDERLAY.0; 5]);
    let mut payload = Vec::new();
    for (_, esp_packet, _) in &outcome.sent {
        payload.extend_from_slice(&peer_a.receive(esp_packet).only(0)[54..]);
    }
    assert_eq!(payload, frame[54..]);
}

/// The GSO packet has more segments than the transmit queue or the pool holds, so the queue is
/// flushed during segmentation.
#[test]
fn gso_segments_are_encrypted_even_if_the_transmit_queue_is_flushed_midway() {
    const SEGMENTS: usize = 321;
    let (mut bench, mut peer_a) = (local_bench(), ipv4_peer(0));
    let outcome = bench.send_with(1, &tcp(1, 70, SEGMENTS * 200), tcp4_gso(200, 34));
    assert_eq!(outcome.dropped, ["port_full"], "the port's ring holds fewer frames");
    assert!(outcome.sent.len() >= 128, "{}", outcome.sent.len());
    for (_, esp_packet, _) in &outcome.sent {
        assert_eq!(peer_a.receive(esp_packet).ports(), [0]);
    }
}

#[test]
fn encrypted_network_has_a_smaller_mtu_than_a_cleartext_one() {
    let mut bench = local_bench().and(add_cleartext_network);
    bench.change(|tables| tables.set_mtu(TUNNELS[0].0, 1_410));
    bench.change_first_tunnel(|tunnel| tunnel.clear_mtu = Mtu::new(1_450));
    for (port, endpoint_number, max) in [(0, 70, 1_410), (3, 80, 1_450)] {
        let datagram_of = |len| udp(mac(port), mac(endpoint_number), v4(port), len - 28);
        let outcome = bench.send(port.into(), &datagram_of(max));
        assert_eq!(outcome.ports(), [UNDERLAY.0]);
        assert!(outcome.sent[0].1.len() <= 1_514, "{} bytes", outcome.sent[0].1.len());
        let error = bench.send(port.into(), &datagram_of(max + 1)).mtu_error(port.into());
        assert_eq!(error[40..42], u16::try_from(max).unwrap().to_be_bytes(), "the reported MTU");
        let non_ip = non_ip_frame(port, endpoint_number, max + 1);
        assert_eq!(bench.send(port.into(), &non_ip).dropped, ["too_big"]);
    }
}

#[test]
fn sequence_numbers_survive_table_updates() {
    let (mut bench, mut peer_a) = (local_bench(), ipv4_peer(0));
    for _ in 0..67 {
        let esp_packet = bench.send(0, &udp_between(0, 70)).only(UNDERLAY.0);
        assert_eq!(peer_a.receive(&esp_packet).ports(), [0]);
        bench.change(|tables| tables.segment_mut(SegmentId(7)).ageing += 1);
        peer_a.change(|tables| tables.segment_mut(SegmentId(7)).ageing += 1);
        assert_eq!(peer_a.receive(&esp_packet).dropped, ["replayed"]);
    }
}

/// As in a real rekey: the receiver installs the new SA first, then the sender switches, and the
/// old SA stays for packets in flight.
#[test]
fn rekeying_loses_no_packet() {
    const ROUNDS: usize = 20;
    let (mut bench, mut peer_a) = (local_bench(), ipv4_peer(0));
    let (mut in_flight, mut sent) = (Vec::new(), Vec::new());
    for epoch in 1..=60 {
        let direction = SaDirection::Out(67 * epoch);
        peer_a.change(|tables| tables.inbound.insert(direction.inbound_sa(TUNNELS[0])));
        bench.change_first_tunnel(|tunnel| tunnel.sealing = direction.outbound_sas(false));
        for round in 0..ROUNDS {
            let lengths = (0..127).map(|number| (number + 127 * round) % 1_009);
            let frames: Vec<_> = lengths.map(|len| udp(mac(0), mac(70), v4(0), len)).collect();
            let batch = crate::service_fragments::on_port(0, frames.clone());
            let previous_batch = std::mem::replace(&mut in_flight, bench.send_all(&batch).frames());
            if !previous_batch.is_empty() {
                let received = peer_a.send_all(&previous_batch).frames();
                assert!(
                    received.iter().map(|(_, frame)| frame).eq(&sent),
                    "epoch {epoch}, round {round}"
                );
            }
            sent = frames;
        }
        let old_spi = SaDirection::Out(67 * (epoch - 1)).spi();
        peer_a.change(|tables| assert!(tables.inbound.remove(old_spi).is_some()));
    }
}

#[test]
fn esp_does_not_allocate() {
    let (mut bench, mut peer_a) = (local_bench(), ipv4_peer(0));
    let request = udp_between(0, 70);
    let esp_packets: Vec<_> = (0..67).map(|_| esp_from_peer(&mut peer_a, 0, 67)).collect();
    // Warm up, so that one-time allocations are not counted.
    bench.receive(&esp_packets[0]);
    bench.send(0, &request);
    for esp_packet in &esp_packets[1..] {
        bench.assert_no_allocation(UNDERLAY.0, esp_packet, 1);
        bench.assert_no_allocation(0, &request, 1);
    }
}

#[test]
fn trace_shows_encryption_and_decryption() {
    let (mut bench, mut peer_a) = (local_bench(), ipv4_peer(0));
    let spi = SaDirection::Out(0).spi();
    bench.assert_traced(0, &udp_between(0, 70), TraceEvent::Sealed { spi, number: 1 });
    let packet = esp_from_peer(&mut peer_a, 0, 67);
    let trace = bench.trace(UNDERLAY.0, &packet);
    let ingress_of = |event: &TraceEvent| match event {
        TraceEvent::Entered { port, len, .. } => Some((*port, *len as usize)),
        _ => None,
    };
    assert_eq!(ingress_of(&trace[0]), Some((UNDERLAY, packet.len())));
    assert_eq!(trace[1], TraceEvent::Opened(TUNNELS[0]));
    assert_eq!(ingress_of(&trace[2]), Some((TUNNELS[0], 42 + 67)));
    let vni = Vni::new(VNI).unwrap();
    assert_eq!(trace[3], TraceEvent::Decapsulated { tunnel: TUNNELS[0], vni, segment: SECURED });
}

#[test]
fn capture_shows_esp_packets_and_inner_frames() {
    let (mut bench, mut peer_a) = (local_bench(), ipv4_peer(0));
    let mut recording = bench.capture(ALL_FRAMES);
    let inner_frame = udp_between(70, 0);
    let packet = esp_from_peer(&mut peer_a, 0, 67);
    assert_eq!(bench.receive(&packet).only(0), inner_frame);
    assert_eq!(bench.receive(&packet).dropped, ["replayed"]);
    let frame = udp_between(0, 70);
    let tx_frame = bench.send(0, &frame).only(UNDERLAY.0);
    let expected = [
        record_of(UNDERLAY.0, Event::Received, &packet),
        record_of(TUNNELS[0].0, Event::Received, &inner_frame),
        record_of(0, Event::Sent, &inner_frame),
        record_of(UNDERLAY.0, Event::Dropped(pipelines::drops::REPLAYED), &packet),
        record_of(0, Event::Received, &frame),
        record_of(TUNNELS[0].0, Event::Sent, &frame),
        record_of(UNDERLAY.0, Event::Sent, &tx_frame),
    ];
    assert_eq!(take_records(&mut recording), expected);
    assert!(bench.stop_capturing());
}

#[test]
fn iv_is_never_repeated() {
    let mut bench = local_bench();
    let mut ivs = BTreeSet::new();
    for number in 0..257 {
        let outcome = bench.send(0, &udp(mac(0), mac(70), v4(0), number));
        assert!(ivs.insert(outcome.only(UNDERLAY.0)[42..50].to_vec()));
        bench.change(|_| ());
    }
}
