//! Finds the offsets of a frame's IP and transport headers.

use zerocopy::FromBytes;

use super::{ethernet, ipv4, ipv6};

/// The maximum number of VLAN tags that are skipped: a service and a customer tag.
const MAX_TAGS: usize = 2;

/// The version of the internet protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Version {
    /// IPv4 (RFC 791).
    V4,
    /// IPv6 (RFC 8200).
    V6,
}

/// The layers of an Ethernet frame with an IP packet in it. Offsets count from the frame's first
/// byte, and all lie within the frame: `l3 < l4 <= end`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layers {
    /// The IP version.
    pub version: Version,
    /// Where the IP header starts, behind up to two VLAN tags.
    pub l3: usize,
    /// Where the IP header, with its options or extension headers, ends.
    pub l4: usize,
    /// Where the IP packet ends, by its own length: what follows is Ethernet's padding.
    pub end: usize,
    /// The protocol at `l4`: see [`protocol`](super::protocol).
    pub protocol: u8,
    /// Whether the packet is a fragment.
    pub fragment: bool,
}

impl Layers {
    /// Parses `frame`; `None` if it is not IP, is truncated, or has inconsistent lengths.
    #[inline]
    pub fn of(frame: &[u8]) -> Option<Self> {
        let (ethertype, l3) = skip_tags(frame)?;
        match ethertype {
            ethernet::IPV4 => Self::parse_ipv4(frame, l3),
            ethernet::IPV6 => Self::parse_ipv6(frame, l3),
            _ => None,
        }
    }

    /// Parses the IP packet of either version that starts at `l3`.
    pub(crate) fn at(frame: &[u8], l3: usize) -> Option<Self> {
        Self::parse_ipv4(frame, l3).or_else(|| Self::parse_ipv6(frame, l3))
    }

    #[inline]
    fn parse_ipv4(frame: &[u8], l3: usize) -> Option<Self> {
        let (header, _) = ipv4::Header::ref_from_prefix(frame.get(l3..)?).ok()?;
        let l4 = l3 + header.length()?;
        let end = l3 + usize::from(header.total_length.get());
        (l4 <= end && end <= frame.len()).then_some(Self {
            version: Version::V4,
            l3,
            l4,
            end,
            protocol: header.protocol,
            fragment: header.is_fragment(),
        })
    }

    #[inline]
    fn parse_ipv6(frame: &[u8], l3: usize) -> Option<Self> {
        let packet = frame.get(l3..)?;
        let (header, _) = ipv6::Header::ref_from_prefix(packet).ok()?;
        let length = ipv6::HEADER_LEN + usize::from(header.payload_length.get());
        let upper = ipv6::upper_layer(packet.get(..length)?)?;
        header.is_version_6().then_some(Self {
            version: Version::V6,
            l3,
            l4: l3 + upper.offset,
            end: l3 + length,
            protocol: upper.protocol,
            fragment: upper.fragment,
        })
    }
}

/// The ethertype behind up to two VLAN tags, and where its payload starts.
#[inline]
fn skip_tags(frame: &[u8]) -> Option<(u16, usize)> {
    let (header, _) = ethernet::Header::ref_from_prefix(frame).ok()?;
    let mut ethertype = header.ethertype.get();
    let mut offset = ethernet::HEADER_LEN;
    for _ in 0..MAX_TAGS {
        if !ethernet::is_tag(ethertype) {
            break;
        }
        let (tag, _) = ethernet::Tag::ref_from_prefix(frame.get(offset..)?).ok()?;
        ethertype = tag.ethertype.get();
        offset += ethernet::TAG_LEN;
    }
    Some((ethertype, offset))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol;
    use crate::testing::{frame, with_vlan_tag};

    #[test]
    fn up_to_two_vlan_tags_are_skipped() {
        let untagged = frame(true, protocol::UDP, b"odd");
        let vlan_tag = |ethertype: u16| [&ethertype.to_be_bytes()[..], &[0, 7]].concat();
        let tags =
            [vlan_tag(ethernet::SERVICE_VLAN), vlan_tag(ethernet::VLAN), vlan_tag(ethernet::VLAN)];
        for count in 0..=3 {
            let frame = [&untagged[..12], &tags[..count].concat(), &untagged[12..]].concat();
            let l3 = 14 + 4 * count;
            let (l4, end, protocol) = (l3 + 40, l3 + 51, protocol::UDP);
            let expected = Layers { version: Version::V6, l3, l4, end, protocol, fragment: false };
            assert_eq!(Layers::of(&frame), (count <= MAX_TAGS).then_some(expected));
        }
    }

    #[test]
    fn packet_end_excludes_ethernet_padding() {
        let mut frame = frame(false, protocol::TCP, &[]);
        frame.resize(60, 0);
        let layers = Layers::of(&frame).unwrap();
        assert_eq!((layers.l3, layers.l4, layers.end), (14, 34, 54));
    }

    #[test]
    fn truncated_frame_is_rejected() {
        for v6 in [false, true] {
            let frame = with_vlan_tag(&frame(v6, protocol::UDP, &[7; 67]));
            assert!(Layers::of(&frame).is_some());
            for length in 0..frame.len() {
                assert_eq!(Layers::of(&frame[..length]), None, "of {length} bytes");
            }
        }
    }

    #[test]
    fn inconsistent_header_lengths_are_rejected() {
        let frame = frame(false, protocol::UDP, &[7; 67]);
        for (offset, value) in [(14, 0x55), (14, 0x44), (17, 19), (16, 1)] {
            let mut frame = frame.clone();
            frame[offset] = value;
            assert_eq!(Layers::of(&frame), None, "byte {offset} is {value}");
        }
        let mut arp = frame;
        arp[12..14].copy_from_slice(&ethernet::ARP.to_be_bytes());
        assert_eq!(Layers::of(&arp), None);
    }
}
