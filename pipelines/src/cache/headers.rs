//! The header bytes that are the same in all packets of a flow, and a prepared change of them.

use std::ops::Range;

use dataplane::memory::{Layers, Packet};
use dataplane::offload::Checksum;
use dataplane::wire::checksum::Sum;
use dataplane::wire::{ethernet, ipv4, ipv6, protocol, tcp, udp};
use zerocopy::network_endian::U16;
use zerocopy::{FromBytes, IntoBytes};

/// The 64-bit words from the start of a frame to the end of its ports.
pub(super) const V4_WORDS: usize = 5;
pub(super) const V6_WORDS: usize = 8;

const L3: usize = ethernet::HEADER_LEN;
const IPV4_CHECKSUM: usize = L3 + 10;
const PORTS_LEN: usize = 4;

/// Those words of an untagged packet without IP options, with zeroes for lengths, IDs and checksums.
#[derive(Clone, Copy)]
pub(super) struct Header<const N: usize>(pub(super) [u64; N]);

impl<const N: usize> Header<N> {
    const IS_V4: bool = N == V4_WORDS;
    const L4: usize = L3 + if Self::IS_V4 { ipv4::HEADER_LEN } else { ipv6::HEADER_LEN };
    const ADDRESSES: Range<usize> = Self::L4 - if Self::IS_V4 { 8 } else { 32 }..Self::L4;
    const PORTS: Range<usize> = Self::L4..Self::L4 + PORTS_LEN;

    const MASK: [u64; N] = {
        let (mut mask, mut offset) = ([0; N], 0);
        while offset < Self::PORTS.end {
            let varies = match offset.wrapping_sub(L3) {
                2..6 | 10..12 if Self::IS_V4 => true,
                4..6 => true,
                _ => false,
            };
            mask[offset / 8] |= if varies { 0 } else { (0xff_u64 << (offset % 8 * 8)).to_le() };
            offset += 1;
        }
        mask
    };

    /// `None` for a packet that is not cached: a fragment, one without a complete TCP or UDP header,
    /// and one that opens or closes a connection.
    #[inline(always)]
    pub(super) fn of(frame: &[u8], layers: Layers) -> Option<Self> {
        let (words, _) = <[u64; N]>::read_from_prefix(frame).ok()?;
        let transport = if Self::IS_V4 {
            let (ip, _) = ipv4::Header::ref_from_prefix(frame.get(L3..)?).ok()?;
            let length = usize::from(ip.total_length.get()).saturating_sub(ipv4::HEADER_LEN);
            (!ip.is_fragment()).then_some(length)?
        } else {
            ipv6::Header::ref_from_prefix(frame.get(L3..)?).ok()?.0.payload_length.get().into()
        };
        let is_steady = match layers.protocol {
            protocol::TCP => {
                let (segment, _) = tcp::Header::ref_from_prefix(frame.get(Self::L4..)?).ok()?;
                let is_edge = segment.flags & (tcp::SYN | tcp::FIN | tcp::RST) != 0;
                transport >= tcp::HEADER_LEN && !is_edge
            }
            protocol::UDP => transport >= udp::HEADER_LEN,
            _ => false,
        };
        (is_steady && usize::from(layers.l4) == Self::L4)
            .then(|| Self(std::array::from_fn(|index| words[index] & Self::MASK[index])))
    }

    /// Without a branch per word, and without a call of `memcmp`.
    #[inline(always)]
    pub(super) fn equals(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).fold(0, |bits, (own, other)| bits | (own ^ other)) == 0
    }
}

/// The start of a packet before its walk.
pub(super) struct Snapshot {
    bytes: [u8; Header::<V6_WORDS>::L4 + tcp::HEADER_LEN],
    len: usize,
    layers: Layers,
}

impl Snapshot {
    pub(super) fn of(packet: &Packet) -> Self {
        let mut this = Self { bytes: [0; _], len: 0, layers: packet.layers };
        this.len = packet.len().min(this.bytes.len());
        this.bytes[..this.len].copy_from_slice(&packet.data()[..this.len]);
        this
    }

    pub(super) fn header<const N: usize>(&self) -> Option<Header<N>> {
        Header::of(&self.bytes[..self.len], self.layers)
    }
}

/// The bits that change in a header, and what that adds to the checksums (RFC 1624).
#[derive(Clone, Copy)]
pub(super) struct Rewrite<const N: usize> {
    bits: [u64; N],
    ip: U16,
    addresses: U16,
    addresses_and_ports: U16,
    changes: bool,
    translates: bool,
}

impl<const N: usize> Rewrite<N> {
    pub(super) fn between(old: &Header<N>, new: &Header<N>) -> Self {
        let (before, after) = (old.0.as_bytes(), new.0.as_bytes());
        let added = |at: Range<usize>| Sum::of(&after[at.clone()]).without(Sum::of(&before[at]));
        let ends = Header::<N>::ADDRESSES.start..Header::<N>::PORTS.end;
        Self {
            bits: std::array::from_fn(|index| old.0[index] ^ new.0[index]),
            ip: added(L3..Header::<N>::L4).fold(),
            addresses: added(Header::<N>::ADDRESSES).fold(),
            addresses_and_ports: added(ends.clone()).fold(),
            changes: !old.equals(new),
            translates: before[ends.clone()] != after[ends],
        }
    }

    /// Changes a packet that has the old header.
    #[inline(always)]
    pub(super) fn apply(&self, packet: &mut Packet) {
        if !self.changes {
            return;
        }
        if let Some(bytes) = packet.data_mut().get_mut(..8 * N) {
            for (word, bits) in bytes.as_chunks_mut().0.iter_mut().zip(self.bits) {
                *word = (u64::from_ne_bytes(*word) ^ bits).to_ne_bytes();
            }
        }
        if Header::<N>::IS_V4
            && let Some(sum) = word_at(packet, IPV4_CHECKSUM)
        {
            *sum = !add(!*sum, self.ip);
        }
        if self.translates {
            self.update_transport_checksum(packet);
        }
    }

    /// As [`replace`](crate::packet::rewrite::replace) does.
    #[inline(always)]
    fn update_transport_checksum(&self, packet: &mut Packet) {
        let (l4, offload) = (Header::<N>::L4, packet.offload);
        let is_tcp = packet.layers.protocol == protocol::TCP;
        let field = if is_tcp { tcp::CHECKSUM_OFFSET } else { udp::CHECKSUM_OFFSET };
        let Some(sum) = word_at(packet, l4 + usize::from(field)) else { return };
        if offload.checksum == Checksum::Partial && usize::from(offload.csum_start) == l4 {
            *sum = add(*sum, self.addresses);
        } else if is_tcp || *sum != 0 {
            let new = !add(!*sum, self.addresses_and_ports);
            *sum = if is_tcp || new != 0 { new } else { U16::MAX_VALUE };
        }
    }
}

#[inline(always)]
fn word_at(packet: &mut Packet, offset: usize) -> Option<&mut U16> {
    U16::mut_from_bytes(packet.data_mut().get_mut(offset..offset + 2)?).ok()
}

/// The ones' complement sum, which does not depend on the byte order.
#[inline(always)]
fn add(a: U16, b: U16) -> U16 {
    let [a, b] = [a, b].map(|word| u16::from_ne_bytes(word.to_bytes()));
    let (sum, carry) = a.overflowing_add(b);
    U16::from_bytes((sum + u16::from(carry)).to_ne_bytes())
}
