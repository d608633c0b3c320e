//! A generator of malformed frames, which applies one or more mutations to valid ones.
#![expect(clippy::ptr_arg, reason = "mutations share a signature, and some change the length")]

use dataplane::ids::PortId;
use dataplane::offload::Offload;
use dataplane::wire::{ipv4, protocol, vnet};
use zerocopy::FromBytes;

use super::switch::{
    ENCRYPTED_VNI, OVER_LIMIT_CLIENT, PEER_VTEPS, PORT_COUNT, UNDERLAY, VIDS, VIPS, mac,
};
use super::templates::{self, SegmentKind, Template, VNIS};
use super::{InputFrame, Random};

/// A deterministic generator of [`InputFrame`]s.
#[derive(Debug, Clone)]
pub struct Generator {
    random: Random,
    templates: Vec<Template>,
    /// Valid frames from an endpoint of a peer.
    remote_frames: Vec<Vec<u8>>,
    /// The sequence number of the last ESP packet.
    esp_sequence: u32,
    service_frame_count: u16,
}

type Mutation = fn(&mut Random, &mut Vec<u8>);

/// Mutations are chosen uniformly from this list, so repeated entries have more weight.
const MUTATIONS: &[Mutation] = &[
    keep_unchanged,
    keep_unchanged,
    change_source_mac,
    change_source_mac,
    truncate_frame,
    truncate_frame,
    flip_bits,
    flip_bits,
    flip_bits,
    write_boundary_value,
    write_boundary_value,
    write_boundary_value,
    insert_tags,
    make_fragment,
    make_fragment,
    add_padding,
    replace_with_noise,
];

impl Generator {
    /// Creates a generator. The same `seed` gives the same frames.
    pub fn new(seed: u64) -> Self {
        let (random, templates) = (Random::new(seed), templates::local_frames());
        let remote_frames = templates::remote_frames();
        Self { random, templates, remote_frames, esp_sequence: 0, service_frame_count: 0 }
    }

    /// Generates a frame.
    pub fn next_frame(&mut self) -> InputFrame {
        if self.random.below(6) == 0 {
            return self.tunnel_frame();
        }
        if self.random.below(16) == 0 {
            return self.service_frame();
        }
        let random = &mut self.random;
        let (template, offload) = &self.templates[random.below(self.templates.len())];
        let (mut frame, offload) = (template.clone(), *offload);
        for _ in 0..1 + random.below(3) {
            random.choose(MUTATIONS)(random, &mut frame);
        }
        if random.below(2_000) == 0 {
            make_oversized(random, &mut frame);
        }
        let header = match random.below(8) {
            0 => random_header(random),
            1 => random_offload_header(random),
            _ => vnet::Header::from_offload(offload, &frame),
        };
        // Most frames enter by the port that owns their source addresses, and the rest by a random
        // port.
        let port = if random.below(3) == 0 { random.below(usize::from(PORT_COUNT)) } else { 0 };
        let delay_secs = if random.below(1_000) == 0 { random.byte() } else { 0 };
        InputFrame { port: PortId(u16::try_from(port).unwrap_or(0)), delay_secs, header, frame }
    }

    /// A tunnel packet on the underlay. Its inner frame and its outer headers are mutated
    /// independently.
    fn tunnel_frame(&mut self) -> InputFrame {
        let random = &mut self.random;
        let mut inner = self.remote_frames[random.below(self.remote_frames.len())].clone();
        random.choose(MUTATIONS)(random, &mut inner);
        let ([first, second], unknown_peer) = (PEER_VTEPS, [192, 0, 2, 99]);
        let source = random.choose(&[first, first, first, second, unknown_peer]);
        let vni = random.choose(&[VNIS[0], VNIS[0], VNIS[0], VNIS[0], VNIS[1], ENCRYPTED_VNI]);
        let mut frame = templates::vxlan_packet(source, vni, &inner);
        set_ecn(random, &mut frame);
        if random.below(3) == 0 {
            // Occasionally repeats the last sequence number, skips ahead, or uses one that is far
            // behind.
            self.esp_sequence = self.esp_sequence.wrapping_add(random.choose(&[0, 1, 1, 1, 1, 67]));
            let sequence =
                if random.below(16) == 0 { self.esp_sequence / 2 } else { self.esp_sequence };
            frame = templates::encrypt_esp(sequence, &frame);
        }
        random.choose(MUTATIONS)(random, &mut frame);
        let header = vnet::Header::from_offload(Offload::PLAIN, &frame);
        InputFrame { port: UNDERLAY, delay_secs: 0, header, frame }
    }

    /// A frame to or from a service. Consecutive frames share a client port, so some connections
    /// get established.
    fn service_frame(&mut self) -> InputFrame {
        let random = &mut self.random;
        let kind = random.choose(&[SegmentKind::Syn, SegmentKind::Request, SegmentKind::Response]);
        self.service_frame_count = self.service_frame_count.wrapping_add(1);
        let mut frame =
            templates::service_segment(self.service_frame_count / 8, random.choose(&VIPS), kind);
        let mutation = random.below(8);
        match mutation {
            // A first fragment, an overlapping one, or a later one.
            2 => {
                let fragment_field = random.choose(&[0x2000_u16, 0x2001, 0x2009]);
                frame[20..22].copy_from_slice(&fragment_field.to_be_bytes());
            }
            // Uses the source address of the client that has exceeded its connection limit.
            3 if !matches!(kind, SegmentKind::Response) => {
                frame[26..30].copy_from_slice(&OVER_LIMIT_CLIENT)
            }
            // Changes the protocol to SCTP, whose ports NAT cannot remap, so that two connections
            // to one backend clash.
            4 => frame[23] = protocol::SCTP,
            _ => {}
        }
        ipv4::fill_checksum(&mut frame[14..34]);
        if mutation < 2 {
            random.choose(MUTATIONS)(random, &mut frame);
        }
        let header = vnet::Header::from_offload(Offload::PLAIN, &frame);
        let port = PortId(if matches!(kind, SegmentKind::Response) { 1 } else { 0 });
        InputFrame { port, delay_secs: 0, header, frame }
    }
}

/// Sets the DSCP and ECN bits of a packet, and sometimes zeroes or corrupts its UDP checksum.
fn set_ecn(random: &mut Random, frame: &mut [u8]) {
    frame[15] = random.choose(&[0, 0, 1, 2, 3, 0xbb]);
    ipv4::fill_checksum(&mut frame[14..34]);
    match random.below(4) {
        0 => frame[40..42].fill(0),
        1 if random.below(4) == 0 => frame[41] ^= 1,
        _ => {}
    }
}

fn keep_unchanged(_: &mut Random, _: &mut Vec<u8>) {}

/// Changes the source MAC address, so that ports with MAC learning see new addresses.
fn change_source_mac(random: &mut Random, frame: &mut Vec<u8>) {
    if let Some(source) = frame.get_mut(6..12) {
        source.copy_from_slice(&mac(random.byte()).0);
    }
}

fn truncate_frame(random: &mut Random, frame: &mut Vec<u8>) {
    let len = random.below(frame.len() + 1);
    frame.truncate(len);
}

fn flip_bits(random: &mut Random, frame: &mut Vec<u8>) {
    for _ in 0..1 + random.below(4) {
        let header_len = frame.len().min(80);
        if header_len > 0 {
            frame[random.below(header_len)] ^= 1 << random.below(8);
        }
    }
}

/// Writes a boundary value into a 16-bit header field, which may be a length, an offset or a type.
fn write_boundary_value(random: &mut Random, frame: &mut Vec<u8>) {
    let boundary =
        random.choose(&[0, 1, 7, 8, 19, 20, 0xff, 0x100, 0x4500, 0x7fff, 0x8000, 0xffff]);
    let offset = 12 + 2 * random.below(25);
    if let Some(field) = frame.get_mut(offset..offset + 2) {
        field.copy_from_slice(&u16::to_be_bytes(boundary));
    }
}

/// Inserts up to four 802.1Q or 802.1ad tags.
fn insert_tags(random: &mut Random, frame: &mut Vec<u8>) {
    for _ in 0..1 + random.below(4) {
        if frame.len() >= 12 {
            let tpid = random.choose(&[0x8100_u16, 0x88a8]);
            let tci = random.next_u16() & 0xf000 | random_vid(random);
            frame.splice(12..12, [tpid, tci].into_iter().flat_map(u16::to_be_bytes));
        }
    }
}

/// A random VLAN ID, zero, or a configured one.
fn random_vid(random: &mut Random) -> u16 {
    match random.below(8) {
        0 => random.next_u16() & 0xfff,
        1 | 2 => 0,
        _ => random.choose(&VIDS),
    }
}

/// Makes an IPv4 packet a fragment: first, middle, last, or with an offset beyond the largest
/// packet.
fn make_fragment(random: &mut Random, frame: &mut Vec<u8>) {
    if frame.get(12..14) == Some(&[8, 0]) && frame.len() >= 34 {
        let fragment_field = random.choose(&[0x2000_u16, 0x2001, 0x0001, 0x1fff, 0x3fff, 0x8000]);
        frame[20..22].copy_from_slice(&fragment_field.to_be_bytes());
        ipv4::fill_checksum(&mut frame[14..34]);
    }
}

fn add_padding(random: &mut Random, frame: &mut Vec<u8>) {
    frame.resize(frame.len() + random.below(67), 0);
}

fn replace_with_noise(random: &mut Random, frame: &mut Vec<u8>) {
    let len = random.below(257);
    frame.clear();
    frame.extend((0..len).map(|_| random.byte()));
}

/// Extends a frame beyond the size of any packet buffer.
fn make_oversized(random: &mut Random, frame: &mut Vec<u8>) {
    frame.resize(frame.len().max(60_000) + random.below(12_000), 7);
}

fn random_header(random: &mut Random) -> vnet::Header {
    let bytes: [u8; vnet::HEADER_LEN] = std::array::from_fn(|_| random.byte());
    vnet::Header::read_from_bytes(&bytes).unwrap_or_default()
}

/// A virtio-net header with mostly valid flags and GSO types, but offsets and sizes that may not
/// fit the frame.
fn random_offload_header(random: &mut Random) -> vnet::Header {
    let mss = random.choose(&[0, 1, 2, 7, 8, 67, 536, 1_448, 9_000, 0x7fff, 0xffff]);
    let l4_start = random.choose(&[0, 14, 34, 38, 54, 58, 66, 0xfff0, 0xffff]);
    let csum_field = random.choose(&[0, 2, 6, 16, 17, 0xffff]);
    let plain_header = vnet::Header::from_offload(Offload::PLAIN, &[]);
    let flags = random.choose(&[0, 1, 1, 1, 2, 3]);
    let gso_type = random.choose(&[0, 1, 1, 3, 4, 4, 5, 5, 0x81, 0x84]);
    let [gso_size, csum_start, csum_offset] = [mss, l4_start, csum_field].map(u16::into);
    vnet::Header { flags, gso_type, gso_size, csum_start, csum_offset, ..plain_header }
}
