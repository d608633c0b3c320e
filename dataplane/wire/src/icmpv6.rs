//! ICMP for IPv6 (RFC 4443) and the two messages of neighbour discovery that resolve addresses
//! (RFC 4861).

use std::fmt;
use std::net::Ipv6Addr;

use zerocopy::byteorder::network_endian::{U16, U32};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::ids::MacAddr;

/// Type: destination unreachable; the code gives the reason.
pub const DESTINATION_UNREACHABLE: u8 = 1;
/// Type: a packet exceeds the next link's MTU, which the body carries.
pub const PACKET_TOO_BIG: u8 = 2;
/// Type: the hop limit or the reassembly time was exceeded.
pub const TIME_EXCEEDED: u8 = 3;
/// Type: echo request.
pub const ECHO_REQUEST: u8 = 128;
/// Type: echo reply.
pub const ECHO_REPLY: u8 = 129;
/// Type: router solicitation (RFC 4861, 4.1).
pub const ROUTER_SOLICITATION: u8 = 133;
/// Type: router advertisement (RFC 4861, 4.2).
pub const ROUTER_ADVERTISEMENT: u8 = 134;
/// Type: neighbour solicitation (RFC 4861, 4.3).
pub const NEIGHBOR_SOLICITATION: u8 = 135;
/// Type: neighbour advertisement (RFC 4861, 4.4).
pub const NEIGHBOR_ADVERTISEMENT: u8 = 136;
/// Type: redirect to a better first hop (RFC 4861, 4.5).
pub const REDIRECT: u8 = 137;

/// Code of [`DESTINATION_UNREACHABLE`]: no route.
pub const NO_ROUTE: u8 = 0;
/// Code of [`DESTINATION_UNREACHABLE`]: refused by policy.
pub const ADMINISTRATIVELY_PROHIBITED: u8 = 1;
/// Code of [`DESTINATION_UNREACHABLE`]: the host is unreachable.
pub const ADDRESS_UNREACHABLE: u8 = 3;
/// Code of [`DESTINATION_UNREACHABLE`]: no socket is bound to the port.
pub const PORT_UNREACHABLE: u8 = 4;

/// In [`Neighbor::flags`] of an advertisement: the sender is a router.
pub const ROUTER: u32 = 1 << 31;
/// In [`Neighbor::flags`] of an advertisement: it answers a solicitation.
pub const SOLICITED: u32 = 1 << 30;
/// In [`Neighbor::flags`] of an advertisement: it overrides a cached entry.
pub const OVERRIDE: u32 = 1 << 29;

/// Option type: the sender's link-layer address (RFC 4861, 4.6.1).
pub const SOURCE_LINK_LAYER_ADDRESS: u8 = 1;
/// Option type: the target's link-layer address (RFC 4861, 4.6.1).
pub const TARGET_LINK_LAYER_ADDRESS: u8 = 2;

/// Length of the header, in bytes.
pub const HEADER_LEN: usize = size_of::<Header>();
/// Where the checksum is, in bytes from the header's start.
pub const CHECKSUM_OFFSET: u16 = 2;
/// The hop limit of neighbour discovery messages, which proves that no router forwarded them.
pub const NEIGHBOR_HOP_LIMIT: u8 = 255;

/// The first four bytes of every message.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Header {
    /// The message type. Types from 128 on are informational.
    pub kind: u8,
    /// The code, whose meaning depends on the type.
    pub code: u8,
    /// The checksum of the pseudo-header and the message.
    pub checksum: U16,
}

/// The body of an echo request or reply, before its data.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Echo {
    /// Identifies the sender's ping session.
    pub identifier: U16,
    /// The request's sequence number.
    pub sequence_number: U16,
}

/// The body of an error message. It is followed by as much of the offending packet as fits.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Error {
    /// The MTU in bytes with [`PACKET_TOO_BIG`], zero otherwise.
    pub mtu: U32,
}

/// The body of a neighbour solicitation or advertisement. Options follow.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Neighbor {
    /// [`ROUTER`], [`SOLICITED`], [`OVERRIDE`] in an advertisement, zero in a solicitation.
    pub flags: U32,
    /// See [`Neighbor::target`].
    pub target_address: [u8; 16],
}

/// The option that carries an Ethernet address.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct LinkLayerAddress {
    /// [`SOURCE_LINK_LAYER_ADDRESS`] or [`TARGET_LINK_LAYER_ADDRESS`]. The RFC's name is *type*.
    pub kind: u8,
    /// The option's length in units of 8 bytes: 1.
    pub length: u8,
    /// The address.
    pub address: MacAddr,
}

impl Neighbor {
    /// The address that is asked for or advertised.
    #[inline(always)]
    pub fn target(&self) -> Ipv6Addr {
        self.target_address.into()
    }
}

impl LinkLayerAddress {
    /// The option of this type (see [`LinkLayerAddress::kind`]) with a MAC address.
    #[inline]
    pub const fn new(kind: u8, address: MacAddr) -> Self {
        Self { kind, length: 1, address }
    }
}

/// The first link-layer address of type `kind` among `options`, the bytes behind [`Neighbor`].
///
/// `None` if there is none, or if an option before it has no length or does not fit: such a
/// message is to be discarded (RFC 4861, 7.1).
#[inline]
pub fn link_layer_address(mut options: &[u8], kind: u8) -> Option<MacAddr> {
    // Each iteration consumes at least 8 bytes, so the loop is bounded by the packet's length.
    while let [option, length @ 1..=u8::MAX, ..] = *options {
        let option_len = 8 * usize::from(length);
        let (body, rest) = options.split_at_checked(option_len)?;
        if option == kind && length == 1 {
            return LinkLayerAddress::ref_from_bytes(body).ok().map(|parsed| parsed.address);
        }
        options = rest;
    }
    None
}

impl fmt::Display for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.kind {
            DESTINATION_UNREACHABLE => "destination unreachable",
            PACKET_TOO_BIG => "packet too big",
            ECHO_REQUEST => "echo request",
            ECHO_REPLY => "echo reply",
            NEIGHBOR_SOLICITATION => "neighbor solicitation",
            NEIGHBOR_ADVERTISEMENT => "neighbor advertisement",
            other => return write!(f, "ICMPv6 type {other}, code {}", self.code),
        };
        write!(f, "ICMPv6 {name}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 9]);

    #[test]
    fn link_layer_option_is_found_after_other_options() {
        let source = LinkLayerAddress::new(SOURCE_LINK_LAYER_ADDRESS, MAC);
        let options = [&[14, 2][..], &[7; 14], source.as_bytes()].concat();
        assert_eq!(link_layer_address(&options, SOURCE_LINK_LAYER_ADDRESS), Some(MAC));
        assert_eq!(link_layer_address(&options, TARGET_LINK_LAYER_ADDRESS), None);
    }

    #[test]
    fn malformed_options_stop_parsing() {
        let option = LinkLayerAddress::new(TARGET_LINK_LAYER_ADDRESS, MAC);
        let after_option = |bad: &[u8]| [bad, option.as_bytes()].concat();
        let truncated = option.as_bytes()[..7].to_vec();
        for options in [after_option(&[14, 0]), after_option(&[14, 9]), truncated] {
            assert_eq!(link_layer_address(&options, TARGET_LINK_LAYER_ADDRESS), None);
        }
    }

    #[test]
    fn header_layouts_match_the_specification() {
        let mut bytes = vec![NEIGHBOR_ADVERTISEMENT, 0, 0xbe, 0xef, 0x60, 0, 0, 0];
        bytes.extend_from_slice(&[0xfd; 16]);
        let (header, rest) = Header::ref_from_prefix(&bytes).unwrap();
        let neighbor = Neighbor::ref_from_bytes(rest).unwrap();
        assert_eq!(header.to_string(), "ICMPv6 neighbor advertisement");
        assert_eq!(neighbor.flags.get(), SOLICITED | OVERRIDE);
        assert_eq!(neighbor.target(), Ipv6Addr::from_octets([0xfd; 16]));
    }
}
