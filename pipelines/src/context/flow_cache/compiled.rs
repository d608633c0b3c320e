//! A cached [`Decision`] compiled to 64-bit words that mirror the frame's headers, so that matching
//! and rewriting take few operations.

use std::ops::Range;

use dataplane::flows::{Decision, Fields, Segment};
use dataplane::memory::Packet;
use dataplane::offload::Checksum;
use dataplane::wire::checksum::Sum;
use dataplane::wire::{ethernet, ipv4, ipv6, protocol, tcp, udp};
use zerocopy::network_endian::U16;
use zerocopy::{FromBytes, FromZeros};

use crate::packet::headers::HOP_LIMIT;

/// The number of 64-bit words from the start of a frame to the end of its TCP or UDP ports.
pub(super) const V4_WORDS: usize = 5;
pub(super) const V6_WORDS: usize = 8;

const L3_OFFSET: usize = ethernet::HEADER_LEN;
const IP_CSUM_OFFSET: usize = L3_OFFSET + 10;
const PORTS_LEN: usize = 4;

/// The header words of an untagged packet without IP options.
#[derive(Clone, Copy)]
pub(super) struct Header<const N: usize>(pub(super) [u64; N]);

impl<const N: usize> Header<N> {
    const IS_V4: bool = N == V4_WORDS;
    const L4_OFFSET: usize =
        L3_OFFSET + if Self::IS_V4 { ipv4::HEADER_LEN } else { ipv6::HEADER_LEN };
    const ADDRESS_RANGE: Range<usize> =
        Self::L4_OFFSET - if Self::IS_V4 { 8 } else { 32 }..Self::L4_OFFSET;
    const PORT_RANGE: Range<usize> = Self::L4_OFFSET..Self::L4_OFFSET + PORTS_LEN;

    /// Selects the header bits that form the flow key ([`Fields`]), and the bits that indicate IP
    /// options or fragmentation.
    const KEY_MASK: [u64; N] = {
        let mut mask = [0; N];
        let mut offset = 0;
        while offset < Self::PORT_RANGE.end {
            let byte_mask: u64 = match (Self::IS_V4, offset.wrapping_sub(L3_OFFSET)) {
                // Masks out ECN, DF and the flow label.
                (true, 1) => 0xfc,
                (true, 6) => 0x3f,
                (false, 1) => 0xc0,
                // The length, ID, TTL and checksum are not matched.
                (_, 2..=5) | (true, 8 | 10 | 11) | (false, 7) => 0,
                _ => 0xff,
            };
            mask[offset / 8] |= byte_mask << (offset % 8 * 8);
            offset += 1;
        }
        mask
    };

    /// A frame's cache key. `None` if the frame is not cacheable: its TCP or UDP header is
    /// incomplete, its TTL expires, or it has SYN, FIN or RST.
    #[inline(always)]
    pub(super) fn key_of(frame: &[u8]) -> Option<Self> {
        let words = Self::read(frame)?;
        let (protocol, ttl, l4_len) = if Self::IS_V4 {
            let (ip, _) = ipv4::Header::ref_from_prefix(frame.get(L3_OFFSET..)?).ok()?;
            let length = usize::from(ip.total_length.get()).checked_sub(ipv4::HEADER_LEN)?;
            (ip.protocol, ip.time_to_live, length)
        } else {
            let (ip, _) = ipv6::Header::ref_from_prefix(frame.get(L3_OFFSET..)?).ok()?;
            (ip.next_header, ip.hop_limit, ip.payload_length.get().into())
        };
        let is_mid_connection = if protocol == protocol::TCP {
            let (segment, _) = tcp::Header::ref_from_prefix(frame.get(Self::L4_OFFSET..)?).ok()?;
            l4_len >= tcp::HEADER_LEN && !segment.has(tcp::SYN | tcp::FIN | tcp::RST)
        } else {
            l4_len >= udp::HEADER_LEN
        };
        (is_mid_connection && ttl > 1).then(|| words.masked_key())
    }

    #[inline(always)]
    fn read(frame: &[u8]) -> Option<Self> {
        Some(Self(<[u64; N]>::read_from_prefix(frame).ok()?.0.map(u64::from_le)))
    }

    fn masked_key(self) -> Self {
        Self(std::array::from_fn(|index| self.0[index] & Self::KEY_MASK[index]))
    }

    /// Compares without a branch per word, and without calling `memcmp`.
    #[inline(always)]
    pub(super) fn equals(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).fold(0, |bits, (word, other)| bits | (word ^ other)) == 0
    }
}

/// A header rewrite, as deltas to add to the header words and checksums (RFC 1624). The additions
/// cannot carry into other fields, because the old field values are known and the TTL is above 1.
#[derive(Clone, Copy, FromZeros)]
pub(super) struct Rewrite<const N: usize> {
    word_deltas: [u64; N],
    ip_csum_delta: U16,
    address_delta: U16,
    tuple_delta: U16,
    has_changes: bool,
    is_nat: bool,
}

/// Compiles a forwarding decision into a cache key and a header rewrite. `N` selects the IP
/// version.
pub(super) fn compile<const N: usize>(decision: &Decision) -> Option<(Header<N>, Rewrite<N>)> {
    let build_frame = |fields: Fields, ttl| {
        let mut frame = [0; Segment::MAX_LEN];
        Segment { fields, ttl, tcp_flags: 0 }.write(&mut frame);
        if Header::<N>::IS_V4 {
            frame[IP_CSUM_OFFSET..][..2].fill(0);
        }
        frame
    };
    let old_frame = build_frame(decision.matched, HOP_LIMIT);
    let new_frame = build_frame(decision.result, HOP_LIMIT - u8::from(decision.decrements_ttl));
    let old = Header::<N>::read(&old_frame)?;
    let new = Header::<N>::read(&new_frame)?;
    let csum_delta = |span: Range<usize>| {
        Sum::of(&new_frame[span.clone()]).without(Sum::of(&old_frame[span])).fold()
    };
    let rewrite = Rewrite {
        word_deltas: std::array::from_fn(|index| new.0[index].wrapping_sub(old.0[index])),
        ip_csum_delta: csum_delta(L3_OFFSET..Header::<N>::L4_OFFSET),
        address_delta: csum_delta(Header::<N>::ADDRESS_RANGE),
        tuple_delta: csum_delta(Header::<N>::ADDRESS_RANGE.start..Header::<N>::PORT_RANGE.end),
        has_changes: !old.equals(&new),
        is_nat: decision.translates(),
    };
    Some((old.masked_key(), rewrite))
}

impl<const N: usize> Rewrite<N> {
    /// Whether a packet passes the IPv4 header checksum test that the gateway applies to the
    /// packets that it rewrites.
    #[inline(always)]
    pub(super) fn passes_ip_checksum(&self, packet: &Packet) -> bool {
        let has_valid_checksum = |header: &[u8]| Sum::of(header).is_right();
        !(Header::<N>::IS_V4 && self.has_changes)
            || packet.data().get(L3_OFFSET..Header::<N>::L4_OFFSET).is_some_and(has_valid_checksum)
    }

    #[inline(always)]
    pub(super) fn apply(&self, packet: &mut Packet) {
        if !self.has_changes {
            return;
        }
        if let Some(bytes) = packet.data_mut().get_mut(..8 * N) {
            for (word, delta) in bytes.as_chunks_mut().0.iter_mut().zip(self.word_deltas) {
                *word = u64::from_le_bytes(*word).wrapping_add(delta).to_le_bytes();
            }
        }
        if Header::<N>::IS_V4
            && let Some(sum) = word_at(packet, IP_CSUM_OFFSET)
        {
            *sum = !csum_add(!*sum, self.ip_csum_delta);
        }
        if self.is_nat {
            self.update_transport_checksum(packet);
        }
    }

    /// Updates the TCP or UDP checksum as [`replace`](crate::packet::rewrite::replace) does.
    #[inline(always)]
    fn update_transport_checksum(&self, packet: &mut Packet) {
        let l4 = Header::<N>::L4_OFFSET;
        let offload = packet.offload;
        let is_tcp = packet.layers.protocol == protocol::TCP;
        let csum_offset = if is_tcp { tcp::CHECKSUM_OFFSET } else { udp::CHECKSUM_OFFSET };
        let Some(sum) = word_at(packet, l4 + usize::from(csum_offset)) else { return };
        if offload.checksum == Checksum::Partial && usize::from(offload.csum_start) == l4 {
            *sum = csum_add(*sum, self.address_delta);
        } else if is_tcp || *sum != 0 {
            let new_sum = !csum_add(!*sum, self.tuple_delta);
            *sum = if is_tcp || new_sum != 0 { new_sum } else { U16::MAX_VALUE };
        }
    }
}

#[inline(always)]
fn word_at(packet: &mut Packet, offset: usize) -> Option<&mut U16> {
    U16::mut_from_bytes(packet.data_mut().get_mut(offset..offset + 2)?).ok()
}

/// The ones' complement sum, which does not depend on the byte order.
#[inline(always)]
fn csum_add(a: U16, b: U16) -> U16 {
    let [a, b] = [a, b].map(|word| u16::from_ne_bytes(word.to_bytes()));
    let (sum, carry) = a.overflowing_add(b);
    U16::from_bytes((sum + u16::from(carry)).to_ne_bytes())
}

#[cfg(all(test, not(loom)))]
mod tests {
    use dataplane::flows::DeviceId;
    use dataplane::ids::PortId;
    use dataplane::memory::{Arena, Geometry};
    use etherparse::PacketBuilder;
    use proptest::prelude::*;

    use super::*;
    use crate::packet::parse::parse;

    type Ends = ([[u8; 6]; 2], [[u8; 16]; 2], [u16; 2]);

    fn udp_frame<const N: usize>((macs, [from, to], ports): Ends, ttl: u8) -> Vec<u8> {
        let (link, mut frame) = (PacketBuilder::ethernet2(macs[0], macs[1]), Vec::new());
        let v4 = |address: [u8; 16]| *address.first_chunk().unwrap();
        let ip =
            if N == V4_WORDS { link.ipv4(v4(from), v4(to), ttl) } else { link.ipv6(from, to, ttl) };
        ip.udp(ports[0].max(1), ports[1].max(1)).write(&mut frame, &[7; 67]).unwrap();
        frame
    }

    fn check_rewrite<const N: usize>([old, new]: [Ends; 2], ttl: u8, hops: u8) {
        let parse_fields = |frame: &[u8]| Segment::parse(DeviceId::NONE, frame);
        let ingress = parse_fields(&udp_frame::<N>(old, 9)).unwrap();
        let egress = parse_fields(&udp_frame::<N>(new, 9 - hops)).unwrap();
        let (key, rewrite) = compile::<N>(&Decision::between(&ingress, &egress, 1500)).unwrap();
        let frame = udp_frame::<N>(old, ttl);

        // Flips each bit, and checks that the compiled key and the parser agree. Length fields are
        // skipped: only the parser checks them.
        let length_field =
            if N == V4_WORDS { L3_OFFSET + 2..L3_OFFSET + 4 } else { L3_OFFSET + 4..L3_OFFSET + 6 };
        for bit in (0..64 * N).filter(|bit| !length_field.contains(&(bit / 8))) {
            let mut flipped = frame.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            if N == V4_WORDS {
                ipv4::fill_checksum(&mut flipped[L3_OFFSET..Header::<N>::L4_OFFSET]);
            }
            let is_same_flow =
                parse_fields(&flipped).is_some_and(|parsed| parsed.fields == ingress.fields);
            assert_eq!(
                Header::key_of(&flipped).is_some_and(|parsed| parsed.equals(&key)),
                is_same_flow,
                "bit {bit}"
            );
        }

        let mut pool = Arena::create(Geometry { owners: 1, small: 1, runs: 1 }).unwrap().remove(0);
        let mut packet = Packet::holding(&mut pool, PortId(0), &frame).unwrap();
        packet.layers = parse(&frame);
        rewrite.apply(&mut packet);
        assert_eq!(packet.data(), udp_frame::<N>(new, ttl - hops));
        pool.give(packet.into_frame());
    }

    proptest! {
        #[test]
        fn cached_rewrite_produces_the_same_headers_as_the_slow_path(ends: [Ends; 2], ttl in 2..=255_u8, hops in 0..2_u8) {
            check_rewrite::<V4_WORDS>(ends, ttl, hops);
            check_rewrite::<V6_WORDS>(ends, ttl, hops);
        }
    }
}
