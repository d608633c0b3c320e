//! Builds GSO packets for tests, using an independent stack (etherparse) and a naive word-by-word
//! checksum.

use dataplane::offload::{Checksum, Gso, Offload};
use dataplane::wire::gro::Run;
use dataplane::wire::gso::{Finish, Segmentation};
use dataplane::wire::testing::naive_sum;
use dataplane::wire::{ethernet, tcp};
use etherparse::{IpNumber, Ipv4Header, Ipv6Header, TcpHeader, UdpHeader};
use proptest::prelude::*;

pub(crate) const SOURCE_MAC: [u8; 6] = [0x02, 0x68, 0x65, 0x64, 0x64, 0x01];

pub(crate) type OffloadedFrame = (Vec<u8>, Offload);

#[derive(Clone, Debug)]
pub(crate) struct GsoSpec {
    pub(crate) v6: bool,
    pub(crate) udp: bool,
    pub(crate) vlan: Option<u16>,
    /// The length of the TCP options, in 32-bit words.
    pub(crate) option_words: usize,
    pub(crate) flags: u8,
    pub(crate) identification: u16,
    pub(crate) dont_fragment: bool,
    pub(crate) sequence_number: u32,
    /// The payload's length, and the seed of its contents.
    pub(crate) payload_len: usize,
    pub(crate) seed: u64,
    pub(crate) gso_size: u16,
}

/// Generates GSO packets of at most 300 segments for TCP, and 128 (the kernel's limit) for UDP.
pub(crate) fn any_spec() -> impl Strategy<Value = GsoSpec> {
    let protocols = (any::<bool>(), any::<bool>(), prop::option::of(1u16..4095));
    let flags = prop::sample::subsequence(vec![tcp::PSH, tcp::FIN, tcp::CWR, tcp::ECE], 0..4);
    let tcp_fields = (0usize..=10, flags, any::<u32>());
    let ip_fields = (any::<u16>(), any::<bool>());
    let payload_lens = prop_oneof![1usize..64, 1usize..3000, 1usize..65_000];
    let gso_sizes = prop_oneof![1u16..64, Just(1448), 500u16..9000];
    (protocols, tcp_fields, ip_fields, payload_lens, any::<u64>(), gso_sizes).prop_map(|parts| {
        let ((v6, udp, vlan), (option_words, flags, sequence_number), ip, payload_len, seed, size) =
            parts;
        let min_size = payload_len.div_ceil(if udp { 128 } else { 300 }).try_into().unwrap();
        GsoSpec {
            v6,
            udp,
            vlan,
            option_words,
            flags: tcp::ACK | flags.iter().sum::<u8>(),
            identification: ip.0,
            dont_fragment: ip.1,
            sequence_number,
            payload_len,
            seed,
            gso_size: size.max(min_size),
        }
    })
}

impl GsoSpec {
    /// Builds the frame with a partial checksum, and its offload state.
    pub(crate) fn build(&self) -> OffloadedFrame {
        let (mut layer4, csum_offset) = self.l4_header();
        let protocol = if self.udp { IpNumber::UDP } else { IpNumber::TCP };
        let length = u16::try_from(layer4.len() + self.payload_len).unwrap();
        let (addresses, ip) = self.ip_header(protocol, length);
        let pseudo_sum =
            naive_sum(&[&addresses[..], &[0, protocol.0], &length.to_be_bytes()].concat());
        layer4[csum_offset.into()..][..2].copy_from_slice(&pseudo_sum.to_be_bytes());
        let mut frame = [self.link_header(), ip].concat();
        let csum_start = frame.len().try_into().unwrap();
        frame.extend(layer4.into_iter().chain(random_bytes(self.seed).take(self.payload_len)));
        let tcp_gso = if self.v6 { Gso::Tcp6 } else { Gso::Tcp4 };
        let (gso, gso_size) = (if self.udp { Gso::Udp } else { tcp_gso }, self.gso_size);
        (frame, Offload { checksum: Checksum::Partial, gso, gso_size, csum_start, csum_offset })
    }

    pub(crate) fn segments(&self, finish: Finish) -> Vec<OffloadedFrame> {
        let (frame, offload) = self.build();
        segment_all(&frame, offload, finish)
    }

    fn link_header(&self) -> Vec<u8> {
        let mut frame = [[0x02, 0x68, 0x65, 0x64, 0x64, 0x02], SOURCE_MAC].concat();
        let ethertype = if self.v6 { ethernet::IPV6 } else { ethernet::IPV4 };
        let tag = self.vlan.into_iter().flat_map(|vid| [ethernet::VLAN, vid]);
        frame.extend(tag.chain([ethertype]).flat_map(u16::to_be_bytes));
        frame
    }

    /// The source and destination addresses, and the IP header for a payload of `length` bytes.
    fn ip_header(&self, next: IpNumber, length: u16) -> (Vec<u8>, Vec<u8>) {
        if self.v6 {
            let (source, destination) = ([0xfd; 16], [0xfc; 16]);
            let mut header = Ipv6Header { source, destination, ..Default::default() };
            (header.payload_length, header.next_header, header.hop_limit) = (length, next, 64);
            return ([source, destination].concat(), header.to_bytes().to_vec());
        }
        let (source, destination) = ([10, 0, 9, 65], [10, 0, 9, 66]);
        let mut header = Ipv4Header::new(length, 64, next, source, destination).unwrap();
        header.identification = self.identification;
        header.dont_fragment = self.dont_fragment;
        header.header_checksum = header.calc_header_checksum();
        ([source, destination].concat(), header.to_bytes().to_vec())
    }

    /// The TCP or UDP header, and the offset of its checksum field.
    fn l4_header(&self) -> (Vec<u8>, u16) {
        if self.udp {
            let length = u16::try_from(8 + self.payload_len).unwrap();
            let header = UdpHeader { source_port: 4097, destination_port: 53, length, checksum: 0 };
            return (header.to_bytes().to_vec(), 6);
        }
        let mut header = TcpHeader::new(40_000, 5201, self.sequence_number, 512);
        header.acknowledgment_number = 0x0a0b_0c0d;
        header.set_options_raw(&[1; 40][..4 * self.option_words]).unwrap();
        let mut bytes = header.to_bytes().to_vec();
        bytes[13] = self.flags;
        (bytes, 16)
    }
}

pub(crate) fn segment_all(frame: &[u8], offload: Offload, finish: Finish) -> Vec<OffloadedFrame> {
    let plan = Segmentation::plan(frame, offload).unwrap();
    let mut buffer = vec![0xee; plan.segment_len()];
    let write_segment = |index| {
        let (length, offload) = plan.write(index, frame, &mut buffer, finish).unwrap();
        (buffer[..length].to_vec(), offload)
    };
    (0..plan.count()).map(write_segment).collect()
}

/// Coalesces consecutive segments as GRO does, and returns each resulting packet with its offload
/// state.
pub(crate) fn coalesce(segments: &[OffloadedFrame]) -> Vec<OffloadedFrame> {
    let (mut packets, mut rest) = (Vec::new(), segments.iter().peekable());
    while let Some((frame, offload)) = rest.next() {
        let (mut packet, mut offload) = (frame.clone(), *offload);
        if let Some(mut run) = Run::start(frame, offload) {
            while let Some((next, offload)) = rest.peek()
                && let Some(payload) = run.accept(next, *offload)
            {
                packet.extend_from_slice(&next[payload]);
                rest.next();
            }
            assert_eq!(run.frame_len(), packet.len());
            offload = run.finish(&mut packet[..frame.len()]);
        }
        packets.push((packet, offload));
    }
    packets
}

/// Deterministic pseudo-random bytes for a seed (Knuth's MMIX generator).
fn random_bytes(seed: u64) -> impl Iterator<Item = u8> {
    let next_state = |state: &u64| {
        Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407))
    };
    std::iter::successors(Some(seed), next_state).map(|state| state.to_be_bytes()[0])
}
