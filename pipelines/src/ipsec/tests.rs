//! Round trips of whole ESP packets, and packets that must be rejected.

use std::net::IpAddr;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use dataplane::aead::{Cipher, Key};
use dataplane::drops::{BAD_OFFLOAD, Reason};
use dataplane::ids::{MacAddr, PortId, Spi, Vni, WorkerId};
use dataplane::memory::{Arena, Geometry, Packet, Pool};
use dataplane::offload::Checksum;
use dataplane::pipeline::{Untraced, Verdict};
use dataplane::shm::SharedLines;
use dataplane::wire::checksum::Sum;
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use proptest::prelude::*;

use super::{encrypt, open, wrap};
use crate::context::state::WorkerState;
use crate::drops;
use crate::packet::outer::{Ends, PerPacket, Template};
use crate::tables::sa::{Inbound, Outbound, UdpEncap};
use crate::tables::tunnels::{Tunnel, Underlay};
use crate::tables::{Port, Role, Tables, fdb};

const UNDERLAY: PortId = PortId(8);
const PEER: PortId = PortId(10);
const WORKER: WorkerId = WorkerId(0);
const SPI: u32 = 0x0123_4567;
const PORTS: UdpEncap = UdpEncap { source_port: 50_001, destination_port: 4500 };

/// What can differ between associations.
#[derive(Debug, Clone, Copy)]
struct Kind {
    cipher: Cipher,
    v6: bool,
    in_udp: bool,
    extended: bool,
    tunnel: bool,
}

const PLAIN: Kind =
    Kind { cipher: Cipher::Aes128Gcm, v6: false, in_udp: false, extended: true, tunnel: false };

fn kinds() -> impl Iterator<Item = Kind> {
    (0..48).map(|bits| Kind {
        cipher: Cipher::ALL[bits % 3],
        v6: (bits / 3) & 1 == 1,
        in_udp: (bits / 3) & 2 == 2,
        extended: (bits / 3) & 4 == 4,
        tunnel: (bits / 3) & 8 == 8,
    })
}

/// Both ends of one association: what is sealed here comes back in.
struct Loop {
    kind: Kind,
    pool: Pool,
    state: WorkerState,
    tables: Tables,
    outbound: Outbound,
    underlay: Arc<Underlay>,
}

impl Loop {
    fn new(kind: Kind) -> Self {
        let address: IpAddr = if kind.v6 { "2001:db8::11" } else { "192.0.2.11" }.parse().unwrap();
        let underlay = Underlay { id: UNDERLAY, address, port: 4789, checksum: kind.v6 };
        let underlay = Arc::new(underlay);
        let tunnel = Tunnel {
            underlay: Arc::clone(&underlay),
            networks: Vec::new(),
            hops: Vec::new(),
            sealing: None,
            clear_mtu: None,
        };
        let mut tables = Tables::new(67);
        let roles = [
            (UNDERLAY, Role::Underlay(Arc::clone(&underlay))),
            (PEER, Role::Tunnel(Arc::new(tunnel))),
        ];
        for (port, role) in roles {
            *tables.ports.row_mut(port.index()) = Port { role, ..Port::default() };
        }
        let spi = Spi::new(SPI).unwrap();
        let (mut inbound, mut outbound) =
            (Inbound::new(spi, key(kind.cipher), PEER), Outbound::new(spi, key(kind.cipher), 67));
        if !kind.extended {
            (inbound, outbound) = (inbound.short(), outbound.short());
        }
        if kind.tunnel {
            outbound = outbound.in_tunnel();
        }
        if kind.in_udp {
            outbound = outbound.in_udp(PORTS);
        }
        tables.inbound.insert(Arc::new(inbound));
        let geometry = Geometry { owners: 1, small: 8, runs: 1 };
        let pool = Arena::create(geometry).unwrap().remove(0);
        let lines = SharedLines::create("esp-fdb", fdb::LAYOUT, 16).unwrap();
        let state = WorkerState::new(Arc::new(fdb::Table::new(lines, 64, [67, 257]).unwrap()));
        Self { kind, pool, state, tables, outbound, underlay }
    }

    /// A VXLAN packet for this host, with this inside and so many bytes free behind the IP header.
    fn packet(&mut self, inner: &[u8], gap: u16) -> Packet {
        let source = if self.kind.v6 { "2001:db8::12" } else { "192.0.2.12" }.parse().unwrap();
        let macs = (MacAddr([2, 0, 0, 0, 0, 12]), MacAddr([2, 0, 0, 0, 0, 11]));
        let ends = Ends { macs, source, destination: self.underlay.address, port: 4789 };
        let mut packet = Packet::holding(&mut self.pool, UNDERLAY, inner).unwrap();
        let (vni, checksum) = (Vni::new(4097).unwrap(), self.underlay.checksum);
        let fill = PerPacket { vni, class: 0xb8, source_port: 50_000, checksum };
        Template::new(&ends).unwrap().write(&mut packet, fill, gap).unwrap();
        packet
    }

    /// A VXLAN packet, and the same sealed.
    fn sealed(&mut self, inner: &[u8]) -> (Vec<u8>, Vec<u8>) {
        let packet = self.packet(inner, 0);
        let clear = packet.data().to_vec();
        self.pool.give(packet.into_frame());
        let packet = self.seal(inner).unwrap();
        let sealed = packet.data().to_vec();
        self.pool.give(packet.into_frame());
        (clear, sealed)
    }

    fn seal(&mut self, inner: &[u8]) -> Result<Packet, Reason> {
        let mut packet = self.packet(inner, self.outbound.gap(&self.underlay));
        match wrap(&self.outbound, &self.underlay, &mut packet) {
            Ok(()) => {
                encrypt(&self.outbound, &self.underlay, &mut packet);
                Ok(packet)
            }
            Err(reason) => {
                self.pool.give(packet.into_frame());
                Err(reason)
            }
        }
    }

    /// What a frame that comes in becomes.
    fn open(&mut self, frame: &[u8]) -> Outcome {
        let mut packet = Packet::holding(&mut self.pool, UNDERLAY, frame).unwrap();
        let outcome = match open::<Untraced>(&mut self.state, &self.tables, &mut packet) {
            Break(Verdict::Drop(reason)) => Outcome::Refused(reason),
            Break(other) => panic!("{other:?}"),
            Continue(()) if packet.in_port == UNDERLAY => {
                assert_eq!(packet.data(), frame, "what is not ours is left alone");
                Outcome::Left
            }
            Continue(()) => {
                assert_eq!((packet.in_port, packet.offload.checksum), (PEER, Checksum::Verified));
                Outcome::Opened(packet.data().to_vec())
            }
        };
        self.pool.give(packet.into_frame());
        outcome
    }

    /// Where the ESP header is.
    fn start(&self) -> usize {
        (if self.kind.v6 { 54 } else { 34 }) + if self.kind.in_udp { 8 } else { 0 }
    }

    fn inbound(&self) -> &Inbound {
        self.tables.inbound.find(self.outbound.spi).unwrap()
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Left,
    Opened(Vec<u8>),
    Refused(Reason),
}

fn key(cipher: Cipher) -> Key {
    let bytes: Vec<u8> = (0..32).collect();
    Key::new(cipher, &bytes[..cipher.key_length()], [0xca, 0xfe, 0xba, 0xbe]).unwrap()
}

fn counting(len: usize) -> Vec<u8> {
    (0..=250).cycle().take(len).collect()
}

#[test]
fn what_is_sealed_opens_to_what_it_was() {
    for kind in kinds() {
        let mut both = Loop::new(kind);
        for len in (0..67).chain([257, 1_434, 1_435]) {
            let (clear, sealed) = both.sealed(&counting(len));
            assert_eq!(both.open(&sealed), Outcome::Opened(clear), "{kind:?}, {len} bytes");
        }
        let (inbound, outbound) = (both.inbound(), &both.outbound);
        assert_eq!((inbound.packets(), inbound.top()), (70, 70));
        assert_eq!((inbound.packets(), inbound.bytes()), (outbound.packets(), outbound.bytes()));
    }
}

#[test]
fn a_sealed_packet_has_the_shape_of_the_figure() {
    for kind in kinds() {
        let mut both = Loop::new(kind);
        both.sealed(&[]);
        let (clear, sealed) = both.sealed(&counting(67));
        let packet = SlicedPacket::from_ethernet(&sealed).unwrap();
        let (protocol, class) = match &packet.net {
            Some(NetSlice::Ipv4(ip)) => {
                let header = ip.header().to_header();
                assert_eq!(header.header_checksum, header.calc_header_checksum());
                (header.protocol.0, header.dscp.value())
            }
            Some(NetSlice::Ipv6(ip)) => {
                (ip.header().next_header().0, ip.header().traffic_class() >> 2)
            }
            other => panic!("no IP: {other:?}"),
        };
        assert_eq!((protocol, class), (if kind.in_udp { 17 } else { 50 }, 0xb8 >> 2));
        if let Some(TransportSlice::Udp(udp)) = packet.transport {
            assert_eq!((udp.source_port(), udp.destination_port()), (50_001, 4500));
            assert_eq!(usize::from(udp.length()), udp.payload().len() + 8);
            assert_eq!(udp.checksum() != 0, kind.v6, "over IPv6 there must be one");
        }
        // Read by hand, as RFC 4303 and RFC 4106 have it.
        let (header, rest) = sealed[both.start()..].split_at(16);
        assert_eq!(header[..8], [1, 0x23, 0x45, 0x67, 0, 0, 0, 2]);
        assert_eq!(header[8..], 68u64.to_be_bytes(), "the second vector from 67 on");
        assert_eq!(rest.len() % 4, 0);
        let (text, icv) = rest.split_last_chunk().unwrap();
        let mut text = text.to_vec();
        let extended = [1, 0x23, 0x45, 0x67, 0, 0, 0, 0, 0, 0, 0, 2];
        let covered = if kind.extended { &extended[..] } else { &header[..8] };
        let iv = header[8..].try_into().unwrap();
        key(kind.cipher).open(iv, covered, &mut text, icv).unwrap();
        let (start, next_header) = match (kind.tunnel, kind.v6) {
            (false, false) => (34, 17),
            (false, true) => (54, 17),
            (true, false) => (14, 4),
            (true, true) => (14, 41),
        };
        assert_eq!(text, [&clear[start..], &[1, 2, 3, 3, next_header]].concat());
    }
}

#[test]
fn an_outer_checksum_over_ipv6_is_right() {
    let mut both = Loop::new(Kind { v6: true, in_udp: true, ..PLAIN });
    for len in [66, 67] {
        let (_, sealed) = both.sealed(&counting(len));
        let length = u16::try_from(sealed.len() - 54).unwrap();
        let pseudo = Sum::of(&sealed[22..54]).combine(Sum::word(17)).combine(Sum::word(length));
        assert!(pseudo.combine(Sum::of(&sealed[54..])).is_right());
    }
}

#[test]
fn a_packet_that_is_cut_short_is_refused() {
    for kind in kinds() {
        let mut both = Loop::new(kind);
        let (clear, sealed) = both.sealed(&counting(67));
        for length in 0..sealed.len() {
            // Of less than an SPI in UDP nobody knows that it is one.
            let known = both.start() + if kind.in_udp { 4 } else { 0 };
            let refused = Outcome::Refused(drops::MALFORMED_ESP);
            let expected = if length < known { Outcome::Left } else { refused };
            assert_eq!(both.open(&sealed[..length]), expected, "{kind:?}, {length} bytes");
        }
        // Behind the IP packet there may be padding.
        let longer = [&sealed[..], &[7; 9]].concat();
        assert_eq!(both.open(&longer), Outcome::Opened(clear));
    }
}

#[test]
fn every_bit_behind_the_ip_header_counts() {
    for kind in kinds() {
        let mut both = Loop::new(kind);
        let (clear, sealed) = both.sealed(&counting(67));
        let start = both.start();
        for at in start..sealed.len() {
            let mut damaged = sealed.clone();
            damaged[at] ^= 1 << (at % 8);
            let reason = if at < start + 4 { drops::UNKNOWN_SPI } else { drops::BAD_ICV };
            assert_eq!(both.open(&damaged), Outcome::Refused(reason), "{kind:?}, byte {at}");
        }
        assert_eq!(both.open(&sealed), Outcome::Opened(clear), "none of them moved the window");
    }
}

#[test]
fn damage_in_front_opens_nothing_else() {
    for kind in kinds() {
        for at in 0..Loop::new(kind).start() {
            let mut both = Loop::new(kind);
            let (clear, sealed) = both.sealed(&counting(67));
            let mut damaged = sealed.clone();
            damaged[at] ^= 1 << (at % 8);
            let ip = if kind.v6 { 54 } else { 34 };
            if let Outcome::Opened(opened) = both.open(&damaged) {
                assert_eq!(opened[ip..], clear[ip..], "{kind:?}, byte {at}");
            }
        }
    }
}

#[test]
fn what_has_come_does_not_come_again() {
    let mut both = Loop::new(PLAIN);
    let packets: Vec<_> = (0..1_100).map(|_| both.sealed(&counting(67))).collect();
    let (clear, sealed) = &packets[1_099];
    assert_eq!(both.open(sealed), Outcome::Opened(clear.clone()));
    for (number, (clear, sealed)) in packets.iter().enumerate() {
        let expected = match number {
            0..76 => Outcome::Refused(drops::TOO_OLD),
            1_099 => Outcome::Refused(drops::REPLAYED),
            _ => Outcome::Opened(clear.clone()),
        };
        assert_eq!(both.open(sealed), expected, "packet {number}");
    }
    assert_eq!(both.open(&packets[500].1), Outcome::Refused(drops::REPLAYED));
}

#[test]
fn a_forged_number_far_ahead_is_a_bad_icv_without_extended_numbers() {
    let mut both = Loop::new(Kind { extended: false, ..PLAIN });
    let (_, mut sealed) = both.sealed(&counting(67));
    sealed[38..42].copy_from_slice(&0xf000_0000_u32.to_be_bytes());
    assert_eq!(both.open(&sealed), Outcome::Refused(drops::BAD_ICV));
}

#[test]
fn extended_numbers_go_on_beyond_32_bits_and_short_ones_end() {
    const LAST: u64 = u32::MAX as u64;
    for extended in [true, false] {
        let mut both = Loop::new(Kind { extended, ..PLAIN });
        both.outbound.sealed.add(LAST - 3);
        for number in LAST - 2..=LAST {
            let (clear, sealed) = both.sealed(&[]);
            assert_eq!(both.open(&sealed), Outcome::Opened(clear), "number {number}");
        }
        match both.seal(&[]) {
            Ok(packet) => {
                assert!(extended && matches!(both.open(packet.data()), Outcome::Opened(_)));
                assert_eq!(both.inbound().top(), LAST + 1);
                both.pool.give(packet.into_frame());
            }
            Err(reason) => assert_eq!((extended, reason), (false, drops::SEQUENCE_EXHAUSTED)),
        }
    }
}

#[test]
fn a_jump_by_half_of_the_numbers_is_followed_and_one_by_all_is_not() {
    let mut both = Loop::new(PLAIN);
    for (ahead, opens) in [(1 << 31, true), ((1 << 32) - 2_000, true), (1 << 32, false)] {
        both.outbound.sealed.add(ahead);
        let (clear, sealed) = both.sealed(&[]);
        let expected =
            if opens { Outcome::Opened(clear) } else { Outcome::Refused(drops::BAD_ICV) };
        assert_eq!(both.open(&sealed), expected, "{ahead} ahead");
    }
}

#[test]
fn strays_go_to_the_owner() {
    let mut both = Loop::new(PLAIN);
    let (_, first) = both.sealed(&[]);
    let (_, second) = both.sealed(&[]);
    assert!(matches!(both.open(&first), Outcome::Opened(_)));
    let mut packet = Packet::holding(&mut both.pool, UNDERLAY, &second).unwrap();
    both.state.worker = WorkerId(1);
    let step = open::<Untraced>(&mut both.state, &both.tables, &mut packet);
    assert_eq!(step, Break(Verdict::Handoff(WORKER)));
    assert_eq!(packet.data(), second, "as it came");
    both.pool.give(packet.into_frame());
    both.state.worker = WORKER;
    assert!(matches!(both.open(&second), Outcome::Opened(_)));
}

#[test]
fn what_else_an_authentic_packet_may_hold_is_refused() {
    let mut both = Loop::new(PLAIN);
    let (_, good) = both.sealed(&[]);
    let start = both.start();
    for (number, trailer) in [(2, [0, 59]), (3, [19, 17]), (4, [255, 17])] {
        // A dummy (RFC 4303, 2.6), and more padding than there are bytes.
        let mut text = [&[7; 18][..], &trailer].concat();
        let covered = [SPI.to_be_bytes(), [0; 4], u32::to_be_bytes(number)].concat();
        let icv = key(PLAIN.cipher).seal([9; 8], &covered, &mut text);
        let mut frame = good[..start].to_vec();
        frame.extend([SPI, number].map(u32::to_be_bytes).concat());
        frame.extend([&[9; 8][..], &text, &icv].concat());
        frame[16..18].copy_from_slice(&u16::to_be_bytes(20 + 16 + 20 + 16));
        assert_eq!(both.open(&frame), Outcome::Refused(drops::MALFORMED_ESP), "{trailer:?}");
    }
}

#[test]
fn the_packets_of_a_peer_that_is_gone_are_nobodys() {
    let mut both = Loop::new(PLAIN);
    let (_, sealed) = both.sealed(&[]);
    both.tables.ports.row_mut(PEER.index()).role = Role::Vacant;
    assert_eq!(both.open(&sealed), Outcome::Refused(drops::UNKNOWN_SPI));
}

#[test]
fn without_room_nothing_is_sealed() {
    let mut both = Loop::new(PLAIN);
    let mut packet = both.packet(&[], both.outbound.gap(&both.underlay));
    assert!(packet.set_len(packet.capacity() - 15));
    assert_eq!(wrap(&both.outbound, &both.underlay, &mut packet), Err(BAD_OFFLOAD));
    assert_eq!(both.outbound.packets(), 0, "no number is lost");
    both.pool.give(packet.into_frame());
}

proptest! {
    /// Whatever comes in, nothing but what was sealed is opened.
    #[test]
    fn forged_packets_are_not_opened(
        bits in 0usize..24,
        changes in prop::collection::vec((0usize..150, any::<u8>()), 1..9),
        length in 0usize..190,
    ) {
        let kind = kinds().nth(bits).unwrap();
        let mut both = Loop::new(kind);
        let (clear, mut frame) = both.sealed(&counting(67));
        for (at, value) in changes {
            frame[at] = value;
        }
        frame.truncate(length.max(14));
        let ip = if kind.v6 { 54 } else { 34 };
        if let Outcome::Opened(opened) = both.open(&frame) {
            prop_assert_eq!(&opened[ip..], &clear[ip..]);
        }
    }
}
