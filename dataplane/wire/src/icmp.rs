//! ICMP for IPv4 (RFC 792).

use std::fmt;

use zerocopy::byteorder::network_endian::U16;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Type: echo reply.
pub const ECHO_REPLY: u8 = 0;
/// Type: destination unreachable; the code gives the reason.
pub const DESTINATION_UNREACHABLE: u8 = 3;
/// Type: echo request.
pub const ECHO: u8 = 8;
/// Type: the TTL or the reassembly time was exceeded.
pub const TIME_EXCEEDED: u8 = 11;
/// Type: parameter problem in a header.
pub const PARAMETER_PROBLEM: u8 = 12;

/// Code of [`DESTINATION_UNREACHABLE`]: no route to the network.
pub const NET_UNREACHABLE: u8 = 0;
/// Code of [`DESTINATION_UNREACHABLE`]: the host is unreachable.
pub const HOST_UNREACHABLE: u8 = 1;
/// Code of [`DESTINATION_UNREACHABLE`]: no socket is bound to the port.
pub const PORT_UNREACHABLE: u8 = 3;
/// Code of [`DESTINATION_UNREACHABLE`]: too big, and DF is set.
pub const FRAGMENTATION_NEEDED: u8 = 4;
/// Code of [`DESTINATION_UNREACHABLE`]: refused by policy (RFC 1812, 5.2.7.1).
pub const ADMINISTRATIVELY_PROHIBITED: u8 = 13;

/// Length of the header, in bytes.
pub const HEADER_LEN: usize = size_of::<Header>();

/// The first four bytes of every message.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Header {
    /// The message type.
    pub kind: u8,
    /// The code, whose meaning depends on the type.
    pub code: u8,
    /// The checksum of the whole message, without a pseudo-header.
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

/// The body of destination unreachable. The quoted packet follows: its IP header and at least 8
/// more bytes.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Unreachable {
    /// Zero.
    pub unused: U16,
    /// With [`FRAGMENTATION_NEEDED`], the next hop's MTU (RFC 1191, 4).
    pub next_hop_mtu: U16,
}

impl fmt::Display for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            ECHO_REPLY => write!(f, "ICMP echo reply"),
            ECHO => write!(f, "ICMP echo"),
            DESTINATION_UNREACHABLE => {
                write!(f, "ICMP destination unreachable, code {}", self.code)
            }
            other => write!(f, "ICMP type {other}, code {}", self.code),
        }
    }
}

#[cfg(test)]
mod tests {
    use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, icmpv4};

    use super::*;

    #[test]
    fn echo_header_matches_etherparse() {
        let echo_request = Icmpv4Type::EchoRequest(IcmpEchoHeader { id: 7, seq: 257 });
        let bytes = Icmpv4Header::with_checksum(echo_request, b"odd").to_bytes();
        let (header, rest) = Header::ref_from_prefix(&bytes).unwrap();
        let echo = Echo::ref_from_bytes(rest).unwrap();
        assert_eq!(header.to_string(), "ICMP echo");
        assert_eq!((echo.identifier.get(), echo.sequence_number.get()), (7, 257));
    }

    #[test]
    fn fragmentation_needed_carries_the_next_hop_mtu() {
        let reason = icmpv4::DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1400 };
        let bytes = Icmpv4Header::new(Icmpv4Type::DestinationUnreachable(reason)).to_bytes();
        let (header, rest) = Header::ref_from_prefix(&bytes).unwrap();
        assert_eq!((header.kind, header.code), (DESTINATION_UNREACHABLE, FRAGMENTATION_NEEDED));
        assert_eq!(Unreachable::ref_from_bytes(rest).unwrap().next_hop_mtu.get(), 1400);
    }
}
