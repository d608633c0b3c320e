//! Encrypted overlay networks: two switches on a link where an attacker can read and inject.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::aead::{Cipher, Key};
use dataplane::alloc::allocations;
use dataplane::ids::{Mtu, PortId, SegmentId, Spi, Vni};
use dataplane::offload::{Checksum, Gso, Offload};
use dataplane::wire::checksum::Sum;
use etherparse::ArpOperation;
use pipelines::observe::capture::{CaptureSpec, Event};
use pipelines::observe::filter::Filter;
use pipelines::observe::trace::TraceEvent;
use pipelines::tables::maps::Neighbor;
use pipelines::tables::sa::{DEFAULT_SIZE, Inbound, Outbound, OutboundSet, UdpEncap};
use pipelines::tables::tunnels::{Network, Tunnel};
use pipelines::tables::{Identity, Role, Tables, fdb};

use crate::bench::{Bench, GUARDED, OPEN, TUNNELS, UNDERLAY, mac, v4, v6};
use crate::frames::{arp, tcp, udp, udp6};
use crate::overlay::{
    HERE, HERE6, THERE, THERE6, VNI, from_70, overlay, overlay_over_v4, vxlan, vxlan_from,
};
use crate::too_big;

/// The reasons that are met here; the last one after 2^32 packets, in the module's own tests.
pub(crate) const REASONS: [&str; 8] = [
    "unknown_spi",
    "replayed",
    "too_old",
    "bad_icv",
    "malformed_esp",
    "cleartext",
    "no_sa",
    "sequence_exhausted",
];

/// The network of open ports, where it is an overlay as well.
const CLEAR_VNI: u32 = 257;

/// Which way an association leads, between this host and one of its two peers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    Out(u32),
    In(u32),
}

impl Way {
    fn spi(self) -> Spi {
        let (Self::Out(peer) | Self::In(peer)) = self;
        Spi::new(0x1000 + 2 * peer + u32::from(matches!(self, Self::In(_)))).unwrap()
    }

    fn key(self) -> Key {
        let spi = self.spi().to_u32().to_be_bytes();
        Key::new(Cipher::Aes128Gcm, &spi.repeat(4), [1, 2, 3, 4]).unwrap()
    }

    fn outbound(self, in_udp: bool) -> Outbound {
        let outbound = Outbound::new(self.spi(), self.key(), 67);
        if !in_udp {
            return outbound;
        }
        outbound.in_udp(UdpEncap { source_port: 50_001, destination_port: 4500 })
    }

    fn inbound(self, peer: PortId) -> Arc<Inbound> {
        Arc::new(Inbound::new(self.spi(), self.key(), peer))
    }
}

fn tunnel(tables: &mut Tables, port: PortId, change: impl FnOnce(&mut Tunnel)) {
    let Role::Tunnel(tunnel) = &mut tables.ports.row_mut(port.index()).role else { panic!() };
    change(Arc::make_mut(tunnel));
}

fn set_sealed(tables: &mut Tables, sealed: bool) {
    for port in TUNNELS {
        tunnel(tables, port, |tunnel| tunnel.networks[0].sealed = sealed);
    }
}

/// Encrypts the overlay network of a host with two peers.
pub(crate) fn secure(tables: &mut Tables, in_udp: bool) {
    set_sealed(tables, true);
    for (port, peer) in TUNNELS.into_iter().zip(0..) {
        let sealing = Arc::new(OutboundSet::new([Way::Out(peer).outbound(in_udp)]));
        tunnel(tables, port, |tunnel| tunnel.sealing = Some(sealing));
        tables.inbound.insert(Way::In(peer).inbound(port));
    }
}

/// A peer's VXLAN packet in ESP, built by hand (RFC 4303, 2; RFC 4106). Its IP header has no options.
pub(crate) fn seal(peer: u32, number: u32, clear: &[u8], is_v6: bool) -> Vec<u8> {
    let (way, (headers, datagram)) = (Way::In(peer), clear.split_at(if is_v6 { 54 } else { 34 }));
    let padding = u8::try_from((datagram.len() + 2).wrapping_neg() % 4).unwrap();
    let mut text: Vec<u8> =
        datagram.iter().copied().chain(1..=padding).chain([padding, 17]).collect();
    let (spi, iv) = (way.spi().to_u32().to_be_bytes(), u64::from(number).to_be_bytes());
    let icv = way.key().seal(iv, &[&spi[..], &iv].concat(), &mut text);
    let mut frame = [headers, &spi, &number.to_be_bytes(), &iv, &text, &icv].concat();
    let (length_at, protocol_at, uncounted) = if is_v6 { (18, 20, 54) } else { (16, 23, 14) };
    let length = u16::try_from(frame.len() - uncounted).unwrap();
    frame[length_at..][..2].copy_from_slice(&length.to_be_bytes());
    frame[protocol_at] = 50;
    frame
}

/// This host.
fn here() -> Bench {
    Bench::with(|tables| {
        overlay_over_v4(tables);
        secure(tables, false);
    })
}

/// A peer as it sees this host: endpoint 70 or 71 is its own, at port 0, and 0 and 1 are here.
fn there(peer: u8, ends: (&str, [&str; 2]), in_udp: bool) -> Bench {
    Bench::with(|tables| {
        let (here, there) = ends;
        let nobody = if here.contains(':') { "2001:db8::99" } else { "192.0.2.99" };
        overlay(tables, there[usize::from(peer)], [here, nobody], here.contains(':'));
        set_sealed(tables, true);
        let way = Way::In(peer.into()).outbound(in_udp);
        tunnel(tables, TUNNELS[0], |tunnel| {
            tunnel.sealing = Some(Arc::new(OutboundSet::new([way])))
        });
        tables.inbound.insert(Way::Out(peer.into()).inbound(TUNNELS[0]));
        let own = 70 + peer;
        let identity = Identity::new(mac(own), [v4(own).into(), v6(own).into()]);
        tables.ports.row_mut(0).identity = Some(Arc::new(identity));
        for (station, port) in [(own, PortId(0)), (0, TUNNELS[0]), (1, TUNNELS[0])] {
            tables.stations.insert(fdb::Key::new(GUARDED, mac(station)).unwrap(), port);
            for address in [IpAddr::from(v4(station)), v6(station).into()] {
                let neighbor = Neighbor { segment: GUARDED, address: address.into() };
                tables.neighbors.insert(neighbor, mac(station));
            }
        }
    })
}

/// A peer over IPv4, without UDP around ESP.
fn peer(number: u8) -> Bench {
    there(number, (HERE, THERE), false)
}

/// A datagram of endpoint 70 or 71 for endpoint 1, as its host sends it.
fn from_peer(bench: &mut Bench, number: u8, len: usize) -> Vec<u8> {
    let own = 70 + number;
    bench.send(0, &udp(mac(own), mac(0), v4(own), len)).only(UNDERLAY.0)
}

#[test]
fn frames_pass_between_two_hosts_and_nobody_reads_them() {
    for ends in [(HERE, THERE), (HERE6, THERE6)] {
        for in_udp in [false, true] {
            let mut here = Bench::with(|tables| {
                overlay(tables, ends.0, ends.1, ends.0.contains(':'));
                secure(tables, in_udp);
            });
            let mut there = there(0, ends, in_udp);
            for len in (0..67).chain([257, 1_350]) {
                let out = udp(mac(0), mac(70), v4(0), len);
                let sealed = here.send(0, &out).only(UNDERLAY.0);
                assert!(!sealed.windows(7).any(|seen| seen == [7; 7]), "{len} bytes in clear");
                assert_eq!(there.send(UNDERLAY.0, &sealed).only(0), out);
                let back = udp6(mac(70), mac(0), v6(70));
                let sealed = there.send(0, &back).only(UNDERLAY.0);
                assert_eq!(here.send(UNDERLAY.0, &sealed).only(0), back);
            }
            assert_eq!(here.tunnels[0].tx_packets.read(), 69);
            assert_eq!(here.tunnels[0].rx_packets.read(), 69);
            assert_eq!(there.tunnels[0].rx_bytes.read(), here.tunnels[0].tx_bytes.read());
        }
    }
}

#[test]
fn an_encrypted_network_neither_sends_nor_takes_cleartext() {
    let mut bench = here();
    let clear = vxlan_from(THERE[0], &from_70());
    assert_eq!(bench.send(UNDERLAY.0, &clear).dropped, ["cleartext"]);
    // With no key for it, too.
    let mut bench = Bench::with(|tables| {
        overlay_over_v4(tables);
        set_sealed(tables, true);
    });
    assert_eq!(bench.send(UNDERLAY.0, &clear).dropped, ["cleartext"]);
    let fate = bench.send(0, &udp(mac(0), mac(70), v4(0), 67));
    assert_eq!((fate.ports(), &fate.dropped[..]), (vec![], &["no_sa"][..]));
    let question = arp(ArpOperation::REQUEST, mac(0), (mac(0), v4(0)), v4(99));
    let fate = bench.send(0, &question);
    assert_eq!((fate.ports(), &fate.dropped[..]), (vec![1, 2], &["no_sa"][..]));
    // An association of another worker is not ours.
    bench.change(|tables| {
        let sealing = Arc::new(OutboundSet::new(None::<Outbound>));
        tunnel(tables, TUNNELS[0], |tunnel| tunnel.sealing = Some(sealing));
    });
    assert_eq!(bench.send(0, &udp(mac(0), mac(70), v4(0), 67)).dropped, ["no_sa"]);
}

#[test]
fn a_key_speaks_for_the_endpoints_of_its_peer_only() {
    let mut bench = here();
    let mut second = peer(1);
    let honest = from_peer(&mut second, 1, 67);
    assert_eq!(bench.send(UNDERLAY.0, &honest).ports(), [0]);
    // The second peer has come to think that the first one's endpoint is its own.
    second.change(|tables| {
        let identity = Identity::new(mac(70), [v4(70).into()]);
        tables.ports.row_mut(0).identity = Some(Arc::new(identity));
    });
    let mut forged = from_peer(&mut second, 0, 67);
    assert_eq!(bench.send(UNDERLAY.0, &forged).dropped, ["spoofed_remote"]);
    // Nor does the outer address help, which nothing protects.
    forged = from_peer(&mut second, 0, 67);
    forged[26..30].copy_from_slice(&[192, 0, 2, 12]);
    assert_eq!(bench.send(UNDERLAY.0, &forged).dropped, ["spoofed_remote"]);
    let mut translated = from_peer(&mut peer(0), 0, 67);
    translated[26..30].copy_from_slice(&[198, 51, 100, 7]);
    assert_eq!(bench.send(UNDERLAY.0, &translated).ports(), [0], "whoever has the key");
}

#[test]
fn what_is_recorded_forged_or_damaged_is_refused() {
    let (mut bench, mut first) = (here(), peer(0));
    let oldest = from_peer(&mut first, 0, 67);
    let packet = from_peer(&mut first, 0, 67);
    assert_eq!(bench.send(UNDERLAY.0, &packet).ports(), [0]);
    for _ in 0..3 {
        assert_eq!(bench.send(UNDERLAY.0, &packet).dropped, ["replayed"]);
    }
    let mut refused = |change: &dyn Fn(&mut Vec<u8>), reason| {
        let mut packet = from_peer(&mut first, 0, 67);
        change(&mut packet);
        let fate = bench.send(UNDERLAY.0, &packet);
        assert_eq!((fate.ports(), fate.dropped), (vec![], vec![reason]));
    };
    refused(&|packet| packet[37] ^= 1, "unknown_spi");
    refused(&|packet| packet[34..38].fill(0), "unknown_spi");
    refused(&|packet| packet[41] ^= 1, "bad_icv");
    refused(&|packet| *packet.last_mut().unwrap() ^= 0x80, "bad_icv");
    refused(&|packet| packet.truncate(67), "malformed_esp");
    refused(&|packet| packet[33] ^= 1, "not_tunneled");
    refused(&|packet| packet[20] |= 0x20, "outer_fragment");
    for _ in 0..DEFAULT_SIZE {
        let packet = from_peer(&mut first, 0, 0);
        assert_eq!(bench.send(UNDERLAY.0, &packet).ports(), [0]);
    }
    assert_eq!(bench.send(UNDERLAY.0, &oldest).dropped, ["too_old"]);
}

/// Makes the network of open ports an overlay as well, with station 80 at the first peer.
fn join_clear(tables: &mut Tables) {
    let vni = Vni::new(CLEAR_VNI).unwrap();
    tables.vnis.insert(Some(vni), OPEN);
    tables.stations.insert(fdb::Key::new(OPEN, mac(80)).unwrap(), TUNNELS[0]);
    tunnel(tables, TUNNELS[0], |tunnel| {
        tunnel.networks.push(Network { segment: OPEN, vni, sealed: false })
    });
}

#[test]
fn encrypted_and_clear_networks_share_a_peer() {
    let mut bench = here();
    bench.change(join_clear);
    let (first, mut second) = (&mut peer(0), peer(1));
    let inside = udp(mac(80), mac(3), v4(80), 67);
    bench.send(3, &udp(mac(3), mac(80), v4(3), 67));
    let clear = vxlan(THERE[0], HERE, CLEAR_VNI, &inside);
    assert_eq!(bench.send(UNDERLAY.0, &clear).only(3), inside);
    let out = bench.send(3, &udp(mac(3), mac(80), v4(3), 67)).only(UNDERLAY.0);
    assert_eq!((out[23], &out[50..]), (17, &udp(mac(3), mac(80), v4(3), 67)[..]));
    // All of them in one batch, in which what is refused lies between what is not.
    let recorded = from_peer(first, 0, 67);
    assert_eq!(bench.send(UNDERLAY.0, &recorded).ports(), [0]);
    let batch: Vec<_> = (0..201)
        .map(|number| match number % 7 {
            0 => clear.clone(),
            1 | 2 => from_peer(first, 0, number),
            3 => recorded.clone(),
            4 => vxlan_from(THERE[0], &from_70()),
            5 => from_peer(&mut second, 1, number),
            _ => vxlan("192.0.2.99", HERE, VNI, &inside),
        })
        .map(|packet| (UNDERLAY.0, packet))
        .collect();
    let fate = bench.send_all(&batch);
    let lengths = |port| {
        let out = fate.out.iter().filter(|(out, ..)| *out == port);
        out.map(|(_, frame, _)| frame.len()).collect::<Vec<_>>()
    };
    let expected: Vec<_> =
        (0..201).filter(|number| [1, 2, 5].contains(&(number % 7))).map(|len| 42 + len).collect();
    assert_eq!(lengths(0), expected, "in the order in which they came");
    assert_eq!(lengths(3), [inside.len(); 29]);
    assert_eq!(fate.dropped, ["unknown_peer", "replayed", "cleartext"]);
    // A peer that encrypts already what we don't yet is heard.
    bench.change(|tables| set_sealed(tables, false));
    assert_eq!(bench.send(UNDERLAY.0, &from_peer(first, 0, 67)).ports(), [0]);
}

#[test]
fn a_sealed_packet_of_a_network_that_is_not_there_is_refused() {
    let (mut bench, mut first) = (here(), peer(0));
    bench.change(|tables| tunnel(tables, TUNNELS[0], |tunnel| tunnel.networks.clear()));
    let packet = from_peer(&mut first, 0, 67);
    assert_eq!(bench.send(UNDERLAY.0, &packet).dropped, ["unknown_vni"]);
}

#[test]
fn esp_without_any_association_has_an_unknown_spi() {
    let (mut bench, mut first) = (here(), peer(0));
    let spis: Vec<_> = bench.tables().inbound.iter().map(|association| association.spi).collect();
    bench.change(|tables| spis.into_iter().for_each(|spi| _ = tables.inbound.remove(spi)));
    assert_eq!(bench.send(UNDERLAY.0, &from_peer(&mut first, 0, 67)).dropped, ["unknown_spi"]);
}

#[test]
fn each_copy_of_a_flood_is_for_one_peer() {
    let mut bench = here();
    let question = arp(ArpOperation::REQUEST, mac(0), (mac(0), v4(0)), v4(99));
    let fate = bench.send(0, &question);
    assert_eq!(fate.ports(), [1, 2, UNDERLAY.0, UNDERLAY.0]);
    for (number, (_, sealed, _)) in (0..).zip(&fate.out[2..]) {
        assert_eq!(peer(number).send(UNDERLAY.0, sealed).ports(), [0, 1, 2]);
        assert_eq!(peer(1 - number).send(UNDERLAY.0, sealed).dropped, ["not_tunneled"]);
    }
}

#[test]
fn a_super_packet_leaves_in_sealed_segments() {
    let (mut bench, mut first) = (here(), peer(0));
    let mut frame = tcp(1, 70, 4 * 1_300 + 67);
    let pseudo = Sum::of(&frame[26..34]).combine(Sum::word(6)).combine(Sum::word(5_287));
    frame[50..52].copy_from_slice(&pseudo.fold().to_bytes());
    let offload = Offload {
        checksum: Checksum::Partial,
        gso: Gso::Tcp4,
        gso_size: 1_300,
        csum_start: 34,
        csum_offset: 16,
    };
    let fate = bench.send_with(1, &frame, offload);
    assert_eq!(fate.ports(), [UNDERLAY.0; 5]);
    let mut payload = Vec::new();
    for (_, sealed, _) in &fate.out {
        payload.extend_from_slice(&first.send(UNDERLAY.0, sealed).only(0)[54..]);
    }
    assert_eq!(payload, frame[54..]);
}

/// More than a transmit array holds, and than there are frames: it is emptied while they are made.
#[test]
fn nothing_leaves_before_it_is_sealed() {
    const SEGMENTS: usize = 321;
    let (mut bench, mut first) = (here(), peer(0));
    let frame = tcp(1, 70, SEGMENTS * 200);
    let offload = Offload {
        checksum: Checksum::Partial,
        gso: Gso::Tcp4,
        gso_size: 200,
        csum_start: 34,
        csum_offset: 16,
    };
    let fate = bench.send_with(1, &frame, offload);
    assert_eq!(fate.dropped, ["port_full"], "the wire is shorter");
    assert!(fate.out.len() >= 128, "{}", fate.out.len());
    for (_, sealed, _) in &fate.out {
        assert_eq!(first.send(UNDERLAY.0, sealed).ports(), [0]);
    }
}

#[test]
fn an_encrypted_network_has_a_smaller_mtu_than_a_clear_one() {
    let mut bench = here();
    bench.change(|tables| {
        join_clear(tables);
        tables.ports.row_mut(TUNNELS[0].index()).mtu = Mtu::new(1_410).unwrap();
        tunnel(tables, TUNNELS[0], |tunnel| tunnel.clear_mtu = Mtu::new(1_450));
    });
    for (port, station, most) in [(0, 70, 1_410), (3, 80, 1_450)] {
        let packet = |len| udp(mac(port), mac(station), v4(port), len - 28);
        let fate = bench.send(port.into(), &packet(most));
        assert_eq!(fate.ports(), [UNDERLAY.0]);
        assert!(fate.out[0].1.len() <= 1_514, "{} bytes", fate.out[0].1.len());
        let answer = bench.send(port.into(), &packet(most + 1)).only(port.into());
        assert_eq!(answer[40..42], u16::try_from(most).unwrap().to_be_bytes(), "what fits");
        let unknown = too_big::unknown(port, station, most + 1);
        assert_eq!(bench.send(port.into(), &unknown).dropped, ["too_big"]);
    }
}

#[test]
fn sequence_numbers_outlast_publications() {
    let (mut bench, mut first) = (here(), peer(0));
    for _ in 0..67 {
        let sealed = bench.send(0, &udp(mac(0), mac(70), v4(0), 67)).only(UNDERLAY.0);
        assert_eq!(first.send(UNDERLAY.0, &sealed).ports(), [0]);
        bench.change(|tables| tables.segments.row_mut(SegmentId(7).index()).ageing += 1);
        first.change(|tables| tables.segments.row_mut(SegmentId(7).index()).ageing += 1);
        assert_eq!(first.send(UNDERLAY.0, &sealed).dropped, ["replayed"]);
    }
}

/// As hosts do it: the receiver has the new association first, then the sender goes over to it, and the old one
/// stays for what is on its way.
#[test]
fn nothing_is_lost_when_keys_are_renewed() {
    const ROUNDS: usize = 20;
    let (mut bench, mut first) = (here(), peer(0));
    let (mut on_its_way, mut sent) = (Vec::new(), Vec::new());
    for epoch in 1..=60 {
        let way = Way::Out(67 * epoch);
        first.change(|tables| tables.inbound.insert(way.inbound(TUNNELS[0])));
        bench.change(|tables| {
            let sealing = Arc::new(OutboundSet::new([way.outbound(false)]));
            tunnel(tables, TUNNELS[0], |tunnel| tunnel.sealing = Some(sealing));
        });
        for round in 0..ROUNDS {
            let lengths = (0..127).map(|number| (number + 127 * round) % 1_009);
            let frames: Vec<_> = lengths.map(|len| udp(mac(0), mac(70), v4(0), len)).collect();
            let batch: Vec<_> = frames.iter().map(|frame| (0, frame.clone())).collect();
            let sealed = bench.send_all(&batch).out;
            let sealed = sealed.into_iter().map(|(port, packet, _)| (port, packet)).collect();
            let arriving: Vec<_> = std::mem::replace(&mut on_its_way, sealed);
            if !arriving.is_empty() {
                let arrived = first.send_all(&arriving).out;
                let arrived: Vec<_> = arrived.into_iter().map(|(_, frame, _)| frame).collect();
                assert!(arrived == sent, "epoch {epoch}, round {round}");
            }
            sent = frames;
        }
        let old = Way::Out(67 * (epoch - 1)).spi();
        first.change(|tables| assert!(tables.inbound.remove(old).is_some()));
    }
}

#[test]
fn nothing_is_allocated() {
    let (mut bench, mut first) = (here(), peer(0));
    let out = udp(mac(0), mac(70), v4(0), 67);
    let sealed: Vec<_> = (0..67).map(|_| from_peer(&mut first, 0, 67)).collect();
    // What grows once, grows now.
    bench.send(UNDERLAY.0, &sealed[0]);
    bench.send(0, &out);
    for sealed in &sealed[1..] {
        for (port, frame) in [(UNDERLAY.0, sealed), (0, &out)] {
            let mut batch = bench.batch(port, frame, 1);
            let before = allocations();
            bench.walk(&mut batch);
            assert_eq!(allocations(), before);
            bench.forget();
        }
    }
}

#[test]
fn a_trace_tells_of_sealing_and_opening() {
    let (mut bench, mut first) = (here(), peer(0));
    let told = bench.told(0, &udp(mac(0), mac(70), v4(0), 67));
    let spi = Way::Out(0).spi();
    assert!(told.contains(&TraceEvent::Sealed { spi, number: 1 }), "{told:?}");
    let packet = from_peer(&mut first, 0, 67);
    let told = bench.told(UNDERLAY.0, &packet);
    let entered = |told: &TraceEvent| match told {
        TraceEvent::Entered { port, len, .. } => Some((*port, *len as usize)),
        _ => None,
    };
    let (len, inner) = (packet.len(), 42 + 67);
    assert_eq!(entered(&told[0]), Some((UNDERLAY, len)));
    assert_eq!(told[1], TraceEvent::Opened(TUNNELS[0]));
    assert_eq!(entered(&told[2]), Some((TUNNELS[0], inner)));
    let vni = Vni::new(VNI).unwrap();
    assert_eq!(told[3], TraceEvent::Decapsulated { tunnel: TUNNELS[0], vni, segment: GUARDED });
}

#[test]
fn captures_show_what_is_on_the_wire_and_what_is_inside() {
    let (mut bench, mut first) = (here(), peer(0));
    let mut recording =
        bench.capture(CaptureSpec { port: None, filter: Filter::ANY, snaplen: 2_048 });
    let inside = udp(mac(70), mac(0), v4(70), 67);
    let packet = from_peer(&mut first, 0, 67);
    assert_eq!(bench.send(UNDERLAY.0, &packet).only(0), inside);
    assert_eq!(bench.send(UNDERLAY.0, &packet).dropped, ["replayed"]);
    let frame = udp(mac(0), mac(70), v4(0), 67);
    let out = bench.send(0, &frame).only(UNDERLAY.0);
    let mut bytes = Vec::new();
    let mut seen = Vec::new();
    while let Some(record) = recording.take(&mut bytes) {
        seen.push((record.port, record.event, bytes.clone()));
    }
    let expected = [
        (UNDERLAY, Event::Received, packet.clone()),
        (TUNNELS[0], Event::Received, inside.clone()),
        (PortId(0), Event::Sent, inside),
        (UNDERLAY, Event::Dropped(pipelines::drops::REPLAYED), packet),
        (PortId(0), Event::Received, frame.clone()),
        (TUNNELS[0], Event::Sent, frame),
        (UNDERLAY, Event::Sent, out),
    ];
    assert_eq!(seen, expected);
    assert!(bench.stop_capturing());
}

#[test]
fn no_initialisation_vector_comes_twice() {
    let mut bench = here();
    let mut seen = BTreeSet::new();
    for number in 0..257 {
        let fate = bench.send(0, &udp(mac(0), mac(70), v4(0), number));
        assert!(seen.insert(fate.only(UNDERLAY.0)[42..50].to_vec()));
        bench.change(|_| ());
    }
}
