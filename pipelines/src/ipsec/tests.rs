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

use self::Outcome::{Dropped, HandedOff, Opened, Unchanged};
use super::{encrypt, open, wrap};
use crate::context::state::WorkerState;
use crate::drops;
use crate::packet::outer::{Ends, PerPacket, Template};
use crate::tables::sa::{Inbound, IvPrefix, Outbound, UdpEncap};
use crate::tables::tunnels::{Tunnel, Underlay};
use crate::tables::{Role, Tables, fdb};

const UNDERLAY: PortId = PortId(8);
const PEER: PortId = PortId(10);
const WORKER: WorkerId = WorkerId(0);
const SPI: u32 = 0x0123_4567;
const ENCAP_PORTS: UdpEncap = UdpEncap { source_port: 50_001, destination_port: 4500 };

#[derive(Debug, Clone, Copy)]
struct Params {
    cipher: Cipher,
    is_v6: bool,
    udp_encap: bool,
    uses_esn: bool,
    tunnel_mode: bool,
}

const DEFAULT: Params = Params {
    cipher: Cipher::Aes128Gcm,
    is_v6: false,
    udp_encap: false,
    uses_esn: true,
    tunnel_mode: false,
};

const PARAMS_COUNT: usize = 48;

/// The SA parameters with index `number` among all combinations of cipher, IP version, UDP
/// encapsulation, ESN and tunnel mode.
fn nth_params(number: usize) -> Params {
    let [is_v6, udp_encap, uses_esn, tunnel_mode] = [1, 2, 4, 8].map(|bit| (number / 3) & bit != 0);
    Params { cipher: Cipher::ALL[number % 3], is_v6, udp_encap, uses_esn, tunnel_mode }
}

fn all_sa_pairs() -> impl Iterator<Item = (Params, SaPair)> {
    (0..PARAMS_COUNT).map(nth_params).map(|params| (params, SaPair::new(params)))
}

/// The outbound and the inbound SA for one key, for round-trip tests.
struct SaPair {
    params: Params,
    pool: Pool,
    state: WorkerState,
    tables: Tables,
    outbound: Outbound,
    underlay: Arc<Underlay>,
}

impl SaPair {
    fn new(params: Params) -> Self {
        let address: IpAddr =
            if params.is_v6 { "2001:db8::11" } else { "192.0.2.11" }.parse().unwrap();
        let underlay =
            Arc::new(Underlay { id: UNDERLAY, address, port: 4789, checksum: params.is_v6 });
        let (networks, hops, sealing, clear_mtu) = Default::default();
        let alias = address.into();
        let tunnel =
            Tunnel { underlay: Arc::clone(&underlay), networks, hops, sealing, clear_mtu, alias };
        let mut tables = Tables::new(67);
        tables.ports.row_mut(UNDERLAY.index()).role = Role::Underlay(Arc::clone(&underlay));
        tables.ports.row_mut(PEER.index()).role = Role::Tunnel(Arc::new(tunnel));
        let spi = Spi::new(SPI).unwrap();
        let mut inbound = Inbound::new(spi, test_key(params.cipher), PEER);
        let mut outbound = Outbound::new(spi, test_key(params.cipher), 67);
        if !params.uses_esn {
            (inbound, outbound) = (inbound.short(), outbound.short());
        }
        if params.tunnel_mode {
            outbound = outbound.in_tunnel();
        }
        if params.udp_encap {
            outbound = outbound.in_udp(ENCAP_PORTS);
        }
        tables.inbound.insert(Arc::new(inbound));
        let pool = Arena::create(Geometry { owners: 1, small: 8, runs: 1 }).unwrap().remove(0);
        let lines = SharedLines::create("esp-fdb", fdb::LAYOUT, 16).unwrap();
        let state = WorkerState::new(Arc::new(fdb::Table::new(lines, 64, [67, 257]).unwrap()));
        Self { params, pool, state, tables, outbound, underlay }
    }

    /// A VXLAN packet for this host with this inner frame, and `gap` free bytes after the IP
    /// header.
    fn vxlan_packet(&mut self, inner: &[u8], gap: u16) -> Packet {
        let source = if self.params.is_v6 { "2001:db8::12" } else { "192.0.2.12" }.parse().unwrap();
        let macs = (MacAddr([2, 0, 0, 0, 0, 12]), MacAddr([2, 0, 0, 0, 0, 11]));
        let outer = Ends { macs, source, destination: self.underlay.address, port: 4789 };
        let mut packet = Packet::holding(&mut self.pool, UNDERLAY, inner).unwrap();
        let (vni, checksum) = (Vni::new(4097).unwrap(), self.underlay.checksum);
        let fields = PerPacket { vni, class: 0xb8, source_port: 50_000, checksum };
        Template::new(&outer).unwrap().write(&mut packet, fields, gap).unwrap();
        packet
    }

    /// Builds a VXLAN packet with this inner frame, and returns its cleartext and its encrypted
    /// form.
    fn clear_and_esp(&mut self, inner: &[u8]) -> (Vec<u8>, Vec<u8>) {
        let clear = self.vxlan_packet(inner, 0);
        (self.take_bytes(clear), self.encrypt_frame(inner).unwrap())
    }

    fn encrypt_frame(&mut self, inner: &[u8]) -> Result<Vec<u8>, Reason> {
        let mut packet = self.vxlan_packet(inner, self.outbound.gap(&self.underlay));
        let result = wrap(&self.outbound, IvPrefix::fresh(), &self.underlay, &mut packet)
            .map(|()| encrypt(&self.outbound, &self.underlay, &mut packet));
        result.and(Ok(self.take_bytes(packet)))
    }

    /// Frees a packet, and returns a copy of its bytes.
    fn take_bytes(&mut self, packet: Packet) -> Vec<u8> {
        let bytes = packet.data().to_vec();
        self.pool.give(packet.into_frame());
        bytes
    }

    fn decrypt(&mut self, frame: &[u8]) -> Outcome {
        let mut packet = Packet::holding(&mut self.pool, UNDERLAY, frame).unwrap();
        let step = open::<Untraced>(&mut self.state, &self.tables, &mut packet);
        let (port, checksum, bytes) =
            (packet.in_port, packet.offload.checksum, self.take_bytes(packet));
        match step {
            Break(Verdict::Drop(reason)) => Dropped(reason),
            Continue(()) if (port, checksum) == (PEER, Checksum::Verified) => Opened(bytes),
            Continue(()) if port == UNDERLAY && bytes == frame => Unchanged,
            Break(Verdict::Handoff(worker)) if bytes == frame => HandedOff(worker),
            _ => panic!("{step:?} from {port:?} with {checksum:?}: {bytes:?}"),
        }
    }

    /// Asserts that a corrupted frame is either rejected or still decrypts to the payload of
    /// `clear`.
    fn assert_not_forged(&mut self, damaged: &[u8], clear: &[u8]) {
        if let Opened(bytes) = self.decrypt(damaged) {
            let ip_end = self.ip_end();
            assert_eq!(bytes[ip_end..], clear[ip_end..], "{:?} {damaged:?}", self.params);
        }
    }

    fn ip_end(&self) -> usize {
        if self.params.is_v6 { 54 } else { 34 }
    }

    fn esp_offset(&self) -> usize {
        self.ip_end() + if self.params.udp_encap { 8 } else { 0 }
    }

    fn inbound(&self) -> &Inbound {
        self.tables.inbound.find(self.outbound.spi).unwrap()
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Unchanged,
    HandedOff(WorkerId),
    Opened(Vec<u8>),
    Dropped(Reason),
}

fn test_key(cipher: Cipher) -> Key {
    let bytes: Vec<u8> = (0..32).collect();
    Key::new(cipher, &bytes[..cipher.key_length()], [0xca, 0xfe, 0xba, 0xbe]).unwrap()
}

fn counting_bytes(len: usize) -> Vec<u8> {
    (0..=250).cycle().take(len).collect()
}

#[test]
fn encrypted_packet_decrypts_to_the_original() {
    for (params, mut pair) in all_sa_pairs() {
        for len in (0..67).chain([257, 1_434, 1_435]) {
            let (clear, sealed) = pair.clear_and_esp(&counting_bytes(len));
            assert_eq!(pair.decrypt(&sealed), Opened(clear), "{params:?}, {len} bytes");
        }
        let (inbound, outbound) = (pair.inbound(), &pair.outbound);
        assert_eq!((inbound.packets(), inbound.top()), (70, 70));
        assert_eq!((inbound.packets(), inbound.bytes()), (outbound.packets(), outbound.bytes()));
    }
}

#[test]
fn esp_packet_has_the_layout_of_rfc_4303() {
    for (params, mut pair) in all_sa_pairs() {
        pair.clear_and_esp(&[]);
        let (clear, sealed) = pair.clear_and_esp(&counting_bytes(67));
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
        assert_eq!((protocol, class), (if params.udp_encap { 17 } else { 50 }, 0xb8 >> 2));
        if let Some(TransportSlice::Udp(udp)) = packet.transport {
            assert_eq!((udp.source_port(), udp.destination_port()), (50_001, 4500));
            assert_eq!(usize::from(udp.length()), udp.payload().len() + 8);
            let pseudo = Sum::of(&sealed[22..54]).combine(Sum::word(17 + udp.length()));
            assert_eq!(udp.checksum() != 0, params.is_v6, "IPv6 requires a UDP checksum");
            assert!(!params.is_v6 || pseudo.combine(Sum::of(&sealed[54..])).is_right());
        }
        // Parse and decrypt the packet without heddle's ESP code, following RFC 4303 and RFC 4106.
        let (header, rest) = sealed[pair.esp_offset()..].split_at(16);
        assert_eq!(header[..8], [1, 0x23, 0x45, 0x67, 0, 0, 0, 2]);
        assert_eq!(header[8..], 68u64.to_be_bytes(), "the second IV, counting from 67");
        assert_eq!(rest.len() % 4, 0);
        let (text, icv) = rest.split_last_chunk().unwrap();
        let mut plaintext = text.to_vec();
        let esn_aad = [1, 0x23, 0x45, 0x67, 0, 0, 0, 0, 0, 0, 0, 2];
        let aad = if params.uses_esn { &esn_aad[..] } else { &header[..8] };
        let iv = header[8..].try_into().unwrap();
        test_key(params.cipher).open(iv, aad, &mut plaintext, icv).unwrap();
        let ip_in_ip = if params.is_v6 { 41 } else { 4 };
        let (start, next_header) =
            if params.tunnel_mode { (14, ip_in_ip) } else { (pair.ip_end(), 17) };
        assert_eq!(plaintext, [&clear[start..], &[1, 2, 3, 3, next_header]].concat());
    }
}

#[test]
fn truncated_packet_is_dropped() {
    for (params, mut pair) in all_sa_pairs() {
        let (clear, sealed) = pair.clear_and_esp(&counting_bytes(67));
        for length in 0..sealed.len() {
            // A UDP payload that is shorter than an SPI is not recognised as ESP.
            let min_len = pair.esp_offset() + if params.udp_encap { 4 } else { 0 };
            let expected = if length < min_len { Unchanged } else { Dropped(drops::MALFORMED_ESP) };
            assert_eq!(pair.decrypt(&sealed[..length]), expected, "{params:?}, {length} bytes");
        }
        // The frame may be padded after the IP packet.
        let padded = [&sealed[..], &[7; 9]].concat();
        assert_eq!(pair.decrypt(&padded), Opened(clear));
    }
}

#[test]
fn bit_flip_in_the_esp_packet_is_detected() {
    for (params, mut pair) in all_sa_pairs() {
        let (clear, sealed) = pair.clear_and_esp(&counting_bytes(67));
        let esp_start = pair.esp_offset();
        for offset in esp_start..sealed.len() {
            let mut corrupted = sealed.clone();
            corrupted[offset] ^= 1 << (offset % 8);
            let reason = if offset < esp_start + 4 { drops::UNKNOWN_SPI } else { drops::BAD_ICV };
            assert_eq!(pair.decrypt(&corrupted), Dropped(reason), "{params:?}, byte {offset}");
        }
        assert_eq!(pair.decrypt(&sealed), Opened(clear), "none of them moved the window");
    }
}

#[test]
fn corrupt_outer_header_never_changes_the_payload() {
    for (_, mut pair) in all_sa_pairs() {
        for offset in 0..pair.esp_offset() {
            let (clear, mut damaged) = pair.clear_and_esp(&counting_bytes(67));
            damaged[offset] ^= 1 << (offset % 8);
            pair.assert_not_forged(&damaged, &clear);
        }
    }
}

#[test]
fn replayed_and_too_old_packets_are_dropped() {
    let mut pair = SaPair::new(DEFAULT);
    let packets: Vec<_> = (0..1_100).map(|_| pair.clear_and_esp(&counting_bytes(67))).collect();
    let (clear, sealed) = &packets[1_099];
    assert_eq!(pair.decrypt(sealed), Opened(clear.clone()));
    for (number, (clear, sealed)) in packets.iter().enumerate() {
        let expected = match number {
            0..76 => Dropped(drops::TOO_OLD),
            1_099 => Dropped(drops::REPLAYED),
            _ => Opened(clear.clone()),
        };
        assert_eq!(pair.decrypt(sealed), expected, "packet {number}");
    }
    assert_eq!(pair.decrypt(&packets[500].1), Dropped(drops::REPLAYED));
}

#[test]
fn without_esn_a_forged_high_sequence_number_fails_the_icv_check() {
    let mut pair = SaPair::new(Params { uses_esn: false, ..DEFAULT });
    let (_, mut sealed) = pair.clear_and_esp(&counting_bytes(67));
    sealed[38..42].copy_from_slice(&0xf000_0000_u32.to_be_bytes());
    assert_eq!(pair.decrypt(&sealed), Dropped(drops::BAD_ICV));
}

#[test]
fn sequence_numbers_continue_beyond_32_bits_only_with_esn() {
    const MAX_SEQUENCE: u64 = u32::MAX as u64;
    for uses_esn in [true, false] {
        let mut pair = SaPair::new(Params { uses_esn, ..DEFAULT });
        pair.outbound.last_seq.add(MAX_SEQUENCE - 3);
        for number in MAX_SEQUENCE - 2..=MAX_SEQUENCE {
            let (clear, sealed) = pair.clear_and_esp(&[]);
            assert_eq!(pair.decrypt(&sealed), Opened(clear), "number {number}");
        }
        match pair.encrypt_frame(&[]) {
            Ok(sealed) => {
                assert!(uses_esn && matches!(pair.decrypt(&sealed), Opened(_)));
                assert_eq!(pair.inbound().top(), MAX_SEQUENCE + 1);
            }
            Err(reason) => assert_eq!((uses_esn, reason), (false, drops::SEQUENCE_EXHAUSTED)),
        }
    }
}

#[test]
fn esn_is_inferred_after_sequence_gaps_smaller_than_2_to_the_32() {
    let mut pair = SaPair::new(DEFAULT);
    for (ahead, opens) in [(1 << 31, true), ((1 << 32) - 2_000, true), (1 << 32, false)] {
        pair.outbound.last_seq.add(ahead);
        let (clear, sealed) = pair.clear_and_esp(&[]);
        let expected = if opens { Opened(clear) } else { Dropped(drops::BAD_ICV) };
        assert_eq!(pair.decrypt(&sealed), expected, "{ahead} ahead");
    }
}

#[test]
fn packet_on_another_worker_is_handed_to_the_sa_owner() {
    let mut pair = SaPair::new(DEFAULT);
    let (_, first) = pair.clear_and_esp(&[]);
    let (_, second) = pair.clear_and_esp(&[]);
    std::assert_matches!(pair.decrypt(&first), Opened(_));
    pair.state.worker = WorkerId(1);
    assert_eq!(pair.decrypt(&second), HandedOff(WORKER));
    pair.state.worker = WORKER;
    std::assert_matches!(pair.decrypt(&second), Opened(_));
}

#[test]
fn dummy_packet_and_bad_padding_are_dropped() {
    let mut pair = SaPair::new(DEFAULT);
    let (_, valid_frame) = pair.clear_and_esp(&[]);
    let esp_start = pair.esp_offset();
    for (number, trailer) in [(2, [0, 59]), (3, [19, 17]), (4, [255, 17])] {
        // A dummy packet (RFC 4303, 2.6), and pad lengths that exceed the payload.
        let mut plaintext = [&[7; 18][..], &trailer].concat();
        let aad = [SPI.to_be_bytes(), [0; 4], u32::to_be_bytes(number)].concat();
        let icv = test_key(DEFAULT.cipher).seal([9; 8], &aad, &mut plaintext);
        let mut frame = valid_frame[..esp_start].to_vec();
        frame.extend([SPI, number].map(u32::to_be_bytes).concat());
        frame.extend([&[9; 8][..], &plaintext, &icv].concat());
        frame[16..18].copy_from_slice(&u16::to_be_bytes(20 + 16 + 20 + 16));
        assert_eq!(pair.decrypt(&frame), Dropped(drops::MALFORMED_ESP), "{trailer:?}");
    }
}

#[test]
fn packet_from_a_removed_peer_is_dropped_as_unknown_spi() {
    let mut pair = SaPair::new(DEFAULT);
    let (_, sealed) = pair.clear_and_esp(&[]);
    pair.tables.ports.row_mut(PEER.index()).role = Role::Vacant;
    assert_eq!(pair.decrypt(&sealed), Dropped(drops::UNKNOWN_SPI));
}

#[test]
fn missing_tailroom_fails_without_using_a_sequence_number() {
    let mut pair = SaPair::new(DEFAULT);
    let mut packet = pair.vxlan_packet(&[], pair.outbound.gap(&pair.underlay));
    assert!(packet.set_len(packet.capacity() - 15));
    assert_eq!(
        wrap(&pair.outbound, IvPrefix::fresh(), &pair.underlay, &mut packet),
        Err(BAD_OFFLOAD)
    );
    assert_eq!(pair.outbound.packets(), 0, "no number is lost");
    pair.take_bytes(packet);
}

proptest! {
    #[test]
    fn forged_packets_are_not_decrypted(
        params in (0..PARAMS_COUNT).prop_map(nth_params),
        changes in prop::collection::vec((0usize..150, any::<u8>()), 1..9),
        length in 0usize..190,
    ) {
        let mut pair = SaPair::new(params);
        let (clear, mut frame) = pair.clear_and_esp(&counting_bytes(67));
        for (offset, value) in changes {
            frame[offset] = value;
        }
        frame.truncate(length.max(14));
        pair.assert_not_forged(&frame, &clear);
    }
}

#[test]
fn only_the_newest_authentic_packet_changes_the_recorded_source() {
    for (params, mut pair) in all_sa_pairs().filter(|(params, _)| params.udp_encap) {
        let port_offset = pair.ip_end();
        let [untracked, late, newest, next] = [(); 4].map(|()| pair.clear_and_esp(&[7; 67]).1);
        let receive = |pair: &mut SaPair, frame: &[u8], port: u16| {
            let mut frame = frame.to_vec();
            frame[port_offset..][..2].copy_from_slice(&port.to_be_bytes());
            let is_accepted = matches!(pair.decrypt(&frame), Opened(_));
            (is_accepted, pair.inbound().last_source().map(|(_, source)| source.port()))
        };
        assert_eq!(receive(&mut pair, &untracked, 1), (true, None));
        pair.inbound().track_source();
        assert_eq!(receive(&mut pair, &newest, 2), (true, Some(2)));
        assert_eq!(receive(&mut pair, &newest, 3), (false, Some(2)), "a duplicate");
        assert_eq!(receive(&mut pair, &late, 4), (true, Some(2)));
        let mut corrupt = next.clone();
        *corrupt.last_mut().unwrap() ^= 1;
        assert_eq!(receive(&mut pair, &corrupt, 5), (false, Some(2)));
        assert_eq!(receive(&mut pair, &next, 6), (true, Some(6)));
        let source = match SlicedPacket::from_ethernet(&next).unwrap().net {
            Some(NetSlice::Ipv4(ip)) => IpAddr::from(ip.header().source_addr()),
            Some(NetSlice::Ipv6(ip)) => ip.header().source_addr().into(),
            other => panic!("{other:?}"),
        };
        assert_eq!(pair.inbound().last_source().unwrap().1.ip(), source, "{params:?}");
    }
}

#[test]
fn nat_traversal_sends_from_port_4500_to_the_peers_port() {
    for (params, mut pair) in all_sa_pairs().filter(|(params, _)| params.udp_encap) {
        pair.outbound.traverse_nat(0x1234);
        let (_, sealed) = pair.clear_and_esp(&[7; 67]);
        assert_eq!(sealed[pair.ip_end()..][..4], [0x11, 0x94, 0x12, 0x34], "{params:?}");
    }
}
