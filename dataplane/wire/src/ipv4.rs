//! The internet protocol, version 4 (RFC 791, 3.1).

use std::net::Ipv4Addr;

use derive_more::Display;
use zerocopy::byteorder::network_endian::U16;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::sum::{self, Sum};
use crate::ids::MacAddr;

/// Length of the header without options, in bytes.
pub const HEADER_LEN: usize = size_of::<Header>();

/// In [`Header::flags_fragment_offset`]: don't fragment.
pub const DONT_FRAGMENT: u16 = 0x4000;
/// In [`Header::flags_fragment_offset`]: more fragments follow.
pub const MORE_FRAGMENTS: u16 = 0x2000;
/// In [`Header::flags_fragment_offset`]: the offset's 13 bits, in units of 8 bytes.
pub const FRAGMENT_OFFSET: u16 = 0x1fff;

/// The fixed part of the header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Display)]
#[repr(C)]
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[display(
    "IPv4 {} > {}, protocol {protocol}, length {total_length}, ttl {time_to_live}",
    self.source(), self.destination()
)]
pub struct Header {
    /// Version (4 bits) and header length in words of 32 bits (4 bits).
    pub version_ihl: u8,
    /// Differentiated services (6 bits, RFC 2474) and ECN (2 bits, RFC 3168).
    pub type_of_service: u8,
    /// Bytes of header and data.
    pub total_length: U16,
    /// Identifies the fragments of one packet.
    pub identification: U16,
    /// Flags (3 bits) and fragment offset (13 bits).
    pub flags_fragment_offset: U16,
    /// The remaining hop count.
    pub time_to_live: u8,
    /// The payload's protocol: see [`protocol`](super::protocol).
    pub protocol: u8,
    /// The checksum of the header only.
    pub header_checksum: U16,
    /// See [`Header::source`].
    pub source_address: [u8; 4],
    /// See [`Header::destination`].
    pub destination_address: [u8; 4],
}

impl Header {
    /// The source address.
    #[inline(always)]
    pub fn source(&self) -> Ipv4Addr {
        self.source_address.into()
    }

    /// The destination address.
    #[inline(always)]
    pub fn destination(&self) -> Ipv4Addr {
        self.destination_address.into()
    }

    /// Length of the header with its options, in bytes, from 20 to 60; `None` if this is not
    /// version 4 or the field claims less than the fixed part.
    #[inline(always)]
    pub fn length(&self) -> Option<usize> {
        let header_len = usize::from(self.version_ihl & 0x0f) * 4;
        (self.version_ihl >> 4 == 4 && header_len >= HEADER_LEN).then_some(header_len)
    }

    /// Whether the packet must not be fragmented.
    #[inline(always)]
    pub const fn dont_fragment(&self) -> bool {
        self.flags_fragment_offset.get() & DONT_FRAGMENT != 0
    }

    /// Whether this is a fragment, including the first.
    #[inline(always)]
    pub const fn is_fragment(&self) -> bool {
        self.flags_fragment_offset.get() & (MORE_FRAGMENTS | FRAGMENT_OFFSET) != 0
    }

    /// The fragment offset in bytes.
    #[inline(always)]
    pub const fn fragment_offset_bytes(&self) -> u16 {
        (self.flags_fragment_offset.get() & FRAGMENT_OFFSET) * 8
    }

    /// Sets the total length and refreshes the header checksum (RFC 1624), incrementally, so a bad
    /// checksum stays bad.
    #[inline]
    pub fn set_total_length(&mut self, bytes: u16) {
        let old = Sum::word(self.total_length.get());
        let new = Sum::word(bytes);
        self.header_checksum = sum::update(self.header_checksum, old, new);
        self.total_length = U16::new(bytes);
    }
}

/// Computes and writes the checksum of an IPv4 header. `header` must be the whole header, including
/// options.
///
/// A header shorter than [`HEADER_LEN`] is left unchanged.
#[inline]
pub fn fill_checksum(header: &mut [u8]) {
    if let Ok((fixed_part, _)) = Header::mut_from_prefix(header) {
        fixed_part.header_checksum = U16::ZERO;
        let checksum = Sum::of(header).checksum();
        if let Ok((fixed_part, _)) = Header::mut_from_prefix(header) {
            fixed_part.header_checksum = checksum;
        }
    }
}

/// The MAC address of a multicast group (RFC 1112, 6.4).
#[inline]
pub const fn multicast_mac(group: Ipv4Addr) -> MacAddr {
    let [_, a, b, c] = group.octets();
    MacAddr([0x01, 0x00, 0x5e, a & 0x7f, b, c])
}

#[cfg(test)]
mod tests {
    use etherparse::{IpNumber, Ipv4Header};

    use super::*;

    fn header_bytes() -> Vec<u8> {
        let (source, destination) = ([10, 0, 9, 1], [10, 0, 9, 65]);
        let mut reference = Ipv4Header::new(1480, 64, IpNumber::TCP, source, destination).unwrap();
        reference.dont_fragment = true;
        reference.header_checksum = reference.calc_header_checksum();
        reference.to_bytes().to_vec()
    }

    #[test]
    fn header_layout_matches_the_specification() {
        let bytes = header_bytes();
        let header = Header::ref_from_bytes(&bytes).unwrap();
        let text = "IPv4 10.0.9.1 > 10.0.9.65, protocol 6, length 1500, ttl 64";
        assert_eq!(header.to_string(), text);
        assert_eq!(header.length(), Some(20));
        assert!(header.dont_fragment() && !header.is_fragment());
    }

    #[test]
    fn setting_the_length_updates_the_checksum() {
        for length in [20, 21, 67, 257, 1499, 1500, 40_000, 65_535] {
            let mut bytes = header_bytes();
            let header = Header::mut_from_bytes(&mut bytes).unwrap();
            header.set_total_length(length);
            let updated = header.header_checksum;
            fill_checksum(&mut bytes);
            let header = Header::ref_from_bytes(&bytes).unwrap();
            assert_eq!((updated, header.total_length.get()), (header.header_checksum, length));
        }
    }

    #[test]
    fn first_and_later_fragments_are_recognised() {
        let mut bytes = header_bytes();
        let header = Header::mut_from_bytes(&mut bytes).unwrap();
        header.flags_fragment_offset = U16::new(MORE_FRAGMENTS);
        assert!(header.is_fragment() && header.fragment_offset_bytes() == 0);
        header.flags_fragment_offset = U16::new(185);
        assert!(header.is_fragment() && header.fragment_offset_bytes() == 1480);
    }

    #[test]
    fn wrong_version_or_short_ihl_is_rejected() {
        let mut bytes = header_bytes();
        for (version_ihl, length) in [(0x44, None), (0x65, None), (0x4f, Some(60))] {
            bytes[0] = version_ihl;
            assert_eq!(Header::ref_from_bytes(&bytes).unwrap().length(), length);
        }
    }
}
