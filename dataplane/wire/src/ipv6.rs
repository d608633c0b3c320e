//! The internet protocol, version 6 (RFC 8200), and its mappings to and from MAC addresses.

use std::net::{IpAddr, Ipv6Addr};

use derive_more::Display;
use zerocopy::byteorder::network_endian::{U16, U32};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::protocol;
use crate::ids::MacAddr;

/// Length of the fixed header, in bytes.
pub const HEADER_LEN: usize = size_of::<Header>();

/// The maximum number of extension headers that are parsed; legitimate packets have fewer.
const MAX_EXTENSIONS: usize = 8;

/// The fixed header (RFC 8200, 3).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Display)]
#[repr(C)]
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[display(
    "IPv6 {} > {}, next header {next_header}, payload {payload_length}, hop limit {hop_limit}",
    self.source(), self.destination()
)]
pub struct Header {
    /// Version (4 bits), traffic class (8 bits), flow label (20 bits).
    pub version_class_flow: U32,
    /// Bytes after this header, extension headers included.
    pub payload_length: U16,
    /// The next header's type: see [`protocol`].
    pub next_header: u8,
    /// The remaining hop count.
    pub hop_limit: u8,
    /// See [`Header::source`].
    pub source_address: [u8; 16],
    /// See [`Header::destination`].
    pub destination_address: [u8; 16],
}

/// The fragment header (RFC 8200, 4.5).
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Fragment {
    /// The next header's type, valid in the first fragment.
    pub next_header: u8,
    /// Zero.
    pub reserved: u8,
    /// Offset in units of 8 bytes (13 bits), reserved (2 bits), more fragments (1 bit).
    pub offset_flags: U16,
    /// Identifies the fragments of one packet.
    pub identification: U32,
}

/// The upper-layer header after a packet's extension headers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UpperLayer {
    /// The protocol at the offset: see [`protocol`].
    pub protocol: u8,
    /// The offset in bytes from the start of the IPv6 header.
    pub offset: usize,
    /// Whether the packet is a fragment. In a non-first fragment, parsing stops after the fragment
    /// header, and the offset is that of raw data.
    pub fragment: bool,
}

impl Header {
    /// The source address.
    #[inline(always)]
    pub fn source(&self) -> Ipv6Addr {
        self.source_address.into()
    }

    /// The destination address.
    #[inline(always)]
    pub fn destination(&self) -> Ipv6Addr {
        self.destination_address.into()
    }

    /// Whether the version field says 6.
    #[inline(always)]
    pub const fn is_version_6(&self) -> bool {
        self.version_class_flow.get() >> 28 == 6
    }

    /// The traffic class: differentiated services (6 bits, RFC 2474) and ECN (2 bits, RFC 3168).
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "eight bits are kept")]
    pub const fn class(&self) -> u8 {
        (self.version_class_flow.get() >> 20) as u8
    }

    /// Sets the traffic class.
    #[inline]
    pub fn set_class(&mut self, class: u8) {
        let other_bits = self.version_class_flow.get() & !(0xff << 20);
        self.version_class_flow = U32::new(other_bits | u32::from(class) << 20);
    }
}

impl Fragment {
    /// The fragment offset in bytes.
    #[inline(always)]
    pub const fn offset_bytes(&self) -> u16 {
        self.offset_flags.get() & 0xfff8
    }

    /// Whether another fragment follows.
    #[inline(always)]
    pub const fn more_fragments(&self) -> bool {
        self.offset_flags.get() & 1 == 1
    }
}

/// Skips the extension headers of the IPv6 packet at the start of `packet`.
///
/// `None` if a header is truncated, or if there are more than eight. An atomic fragment (RFC 6946)
/// does not count as a fragment.
#[inline]
pub fn upper_layer(packet: &[u8]) -> Option<UpperLayer> {
    let (header, _) = Header::ref_from_prefix(packet).ok()?;
    let mut upper =
        UpperLayer { protocol: header.next_header, offset: HEADER_LEN, fragment: false };
    if !is_extension(upper.protocol) {
        return Some(upper);
    }
    for _ in 0..MAX_EXTENSIONS {
        let is_later_fragment = skip_extension(&mut upper, packet)?;
        if is_later_fragment || !is_extension(upper.protocol) {
            return Some(upper);
        }
    }
    None
}

/// Finds a packet's fragment header, and its offset from the start of the IPv6 header. `None` if
/// the packet is not a fragment, or if [`upper_layer`] cannot parse it.
pub fn fragment(packet: &[u8]) -> Option<(Fragment, usize)> {
    let (header, _) = Header::ref_from_prefix(packet).ok()?;
    let mut upper =
        UpperLayer { protocol: header.next_header, offset: HEADER_LEN, fragment: false };
    for _ in 0..MAX_EXTENSIONS {
        let offset = upper.offset;
        if !is_extension(upper.protocol) {
            return None;
        }
        skip_extension(&mut upper, packet)?;
        if upper.fragment {
            return Some((Fragment::read_from_prefix(packet.get(offset..)?).ok()?.0, offset));
        }
    }
    None
}

/// Skips the extension header at `upper`. Returns whether a non-first fragment's data follows.
fn skip_extension(upper: &mut UpperLayer, packet: &[u8]) -> Option<bool> {
    let rest = packet.get(upper.offset..)?;
    if upper.protocol == protocol::FRAGMENT {
        let (fragment, _) = Fragment::ref_from_prefix(rest).ok()?;
        upper.protocol = fragment.next_header;
        upper.offset += size_of::<Fragment>();
        upper.fragment |= fragment.offset_bytes() != 0 || fragment.more_fragments();
        return Some(fragment.offset_bytes() != 0);
    }
    // The header starts with the next header's type and its own length, in 8-byte units excluding
    // the first (RFC 8200, 4.3, 4.4, 4.6).
    let [next_header, length, ..] = *rest else { return None };
    let header_len = 8 * (usize::from(length) + 1);
    upper.protocol = next_header;
    upper.offset += header_len;
    (header_len <= rest.len()).then_some(false)
}

/// Whether this type is an extension header that [`upper_layer`] skips.
#[inline(always)]
pub const fn is_extension(protocol: u8) -> bool {
    matches!(
        protocol,
        protocol::HOP_BY_HOP
            | protocol::ROUTING
            | protocol::FRAGMENT
            | protocol::DESTINATION_OPTIONS
    )
}

/// The solicited-node multicast group of an address (RFC 4291, 2.7.1).
#[inline]
pub const fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = address.octets();
    Ipv6Addr::from_octets([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c])
}

/// An IPv6 address, or an IPv4 address as an IPv4-mapped one (RFC 4291, 2.5.5.2).
#[inline]
pub const fn mapped(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

/// The EUI-64 link-local address of a MAC address (RFC 4291, 2.5.6 and appendix A).
#[inline]
pub const fn link_local(mac: MacAddr) -> Ipv6Addr {
    let [a, b, c, d, e, f] = mac.0;
    Ipv6Addr::from_octets([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f])
}

/// The MAC address of a multicast group (RFC 2464, 7).
#[inline]
pub const fn multicast_mac(group: Ipv6Addr) -> MacAddr {
    let [.., a, b, c, d] = group.octets();
    MacAddr([0x33, 0x33, a, b, c, d])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an IPv6 packet with the extension headers `chain`, followed by `protocol`.
    fn build_packet(chain: &[(u8, &[u8])], protocol: u8) -> Vec<u8> {
        let next_headers: Vec<u8> = chain.iter().map(|(kind, _)| *kind).chain([protocol]).collect();
        let mut bytes = vec![0; HEADER_LEN];
        (bytes[0], bytes[6]) = (0x60, next_headers[0]);
        for ((_, body), next) in chain.iter().zip(&next_headers[1..]) {
            bytes.push(*next);
            bytes.extend_from_slice(body);
        }
        bytes
    }

    const OPTIONS: (u8, &[u8]) = (protocol::HOP_BY_HOP, &[0, 1, 4, 0, 0, 0, 0]);
    const LONG_OPTIONS: (u8, &[u8]) = (protocol::DESTINATION_OPTIONS, &[1; 15]);
    const FIRST_FRAGMENT: (u8, &[u8]) = (protocol::FRAGMENT, &[0, 0, 1, 0, 0, 0, 9]);
    const LATER_FRAGMENT: (u8, &[u8]) = (protocol::FRAGMENT, &[0, 0, 8, 0, 0, 0, 9]);
    const ATOMIC_FRAGMENT: (u8, &[u8]) = (protocol::FRAGMENT, &[0, 0, 0, 0, 0, 0, 9]);

    #[test]
    fn upper_layer_is_found_after_extension_headers() {
        let assert_upper = |chain: &[(u8, &[u8])], protocol, offset, fragment| {
            let upper = upper_layer(&build_packet(chain, protocol::TCP));
            assert_eq!(upper, Some(UpperLayer { protocol, offset, fragment }), "{chain:?}");
        };
        assert_upper(&[], protocol::TCP, 40, false);
        assert_upper(&[OPTIONS, LONG_OPTIONS], protocol::TCP, 64, false);
        assert_upper(&[FIRST_FRAGMENT, OPTIONS], protocol::TCP, 56, true);
        assert_upper(&[ATOMIC_FRAGMENT], protocol::TCP, 48, false);
        assert_upper(&[LATER_FRAGMENT, OPTIONS], protocol::HOP_BY_HOP, 48, true);
    }

    #[test]
    fn fragment_header_is_found_anywhere_in_the_extension_chain() {
        let fragment_of = |chain: &[(u8, &[u8])]| {
            let header = fragment(&build_packet(chain, protocol::TCP))?;
            Some((header.0.next_header, header.0.identification.get(), header.1))
        };
        assert_eq!(fragment_of(&[]), None);
        assert_eq!(fragment_of(&[OPTIONS, ATOMIC_FRAGMENT]), None);
        assert_eq!(fragment_of(&[FIRST_FRAGMENT]), Some((protocol::TCP, 9, 40)));
        assert_eq!(fragment_of(&[FIRST_FRAGMENT, OPTIONS]), Some((protocol::HOP_BY_HOP, 9, 40)));
        let behind_atomic = [LONG_OPTIONS, ATOMIC_FRAGMENT, LATER_FRAGMENT];
        assert_eq!(fragment_of(&behind_atomic), Some((protocol::TCP, 9, 64)));
    }

    #[test]
    fn overlong_or_truncated_extension_chain_is_rejected() {
        assert!(upper_layer(&build_packet(&[OPTIONS; MAX_EXTENSIONS], protocol::UDP)).is_some());
        assert_eq!(upper_layer(&build_packet(&[OPTIONS; MAX_EXTENSIONS + 1], protocol::UDP)), None);
        let bytes = build_packet(&[OPTIONS, LONG_OPTIONS], protocol::UDP);
        for length in 0..bytes.len() {
            assert_eq!(upper_layer(&bytes[..length]), None, "of {length} bytes");
        }
    }

    #[test]
    fn link_local_and_solicited_node_addresses_derive_from_the_mac() {
        let mac = MacAddr([0x02, 0x42, 0x0a, 0x00, 0x09, 0x41]);
        let address = link_local(mac);
        assert_eq!(address, "fe80::42:aff:fe00:941".parse::<Ipv6Addr>().unwrap());
        let group = solicited_node(address);
        assert_eq!(group, "ff02::1:ff00:941".parse::<Ipv6Addr>().unwrap());
        assert_eq!(multicast_mac(group).to_string(), "33:33:ff:00:09:41");
    }

    #[test]
    fn header_layout_matches_the_specification() {
        let reference = etherparse::Ipv6Header {
            payload_length: 257,
            next_header: etherparse::IpNumber::UDP,
            hop_limit: 255,
            source: [1; 16],
            destination: [2; 16],
            ..Default::default()
        };
        let bytes = reference.to_bytes();
        let header = Header::ref_from_bytes(&bytes).unwrap();
        assert!(header.is_version_6());
        let text = "IPv6 101:101:101:101:101:101:101:101 > 202:202:202:202:202:202:202:202, \
                    next header 17, payload 257, hop limit 255";
        assert_eq!(header.to_string(), text);
    }
}
