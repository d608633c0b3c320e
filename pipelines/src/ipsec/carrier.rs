//! The headers in front of ESP: Ethernet, and IP without options or extension headers.

use std::net::Ipv6Addr;
use std::ops::Range;

use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{ethernet, ipv4, ipv6, protocol};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The length of the UDP and VXLAN headers at the start of the plaintext.
pub(super) const UDP_VXLAN_LEN: u16 = 16;

/// The Ethernet and IP headers in front of ESP, for one IP version.
pub(crate) trait OuterHeaders:
    Copy + FromBytes + IntoBytes + KnownLayout + Immutable + Unaligned
{
    type Address: PartialEq;

    const LEN: u16;

    /// The ESP next-header value of this IP version, for tunnel mode.
    const TUNNEL_PROTOCOL: u8;

    /// The protocol and length of the IP payload; `None` for a fragment or a packet that is not for
    /// `address`.
    fn protocol_and_len(&self, address: &Self::Address) -> Option<(u8, usize)>;

    /// Sets the protocol and length of the IP payload, and keeps the header checksum valid. `None`
    /// if the length exceeds an IP packet's.
    fn set_payload(&mut self, protocol: u8, payload_len: usize) -> Option<()>;

    fn traffic_class(&self) -> u8;

    /// The source address; an IPv4 address is mapped (RFC 4291, 2.5.5.2).
    fn source(&self) -> Ipv6Addr;

    /// The sum of the pseudo-header for a UDP datagram of this length.
    fn pseudo_sum(&self, udp_len: u16) -> Sum;
}

/// Ethernet and IPv4 headers: 34 bytes.
#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(crate) struct V4 {
    ethernet: ethernet::Header,
    ip: ipv4::Header,
}

/// Ethernet and IPv6 headers: 54 bytes.
#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(crate) struct V6 {
    ethernet: ethernet::Header,
    ip: ipv6::Header,
}

const _: () = assert!(size_of::<V4>() == V4::LEN as usize && size_of::<V6>() == V6::LEN as usize);

impl OuterHeaders for V4 {
    type Address = [u8; 4];

    const LEN: u16 = 34;
    const TUNNEL_PROTOCOL: u8 = protocol::IPV4;

    #[inline(always)]
    fn protocol_and_len(&self, address: &Self::Address) -> Option<(u8, usize)> {
        let is_for_this_host = self.ethernet.ethertype == ethernet::IPV4
            && self.ip.version_ihl == 0x45
            && !self.ip.is_fragment()
            && self.ip.destination_address == *address;
        let payload_len = usize::from(self.ip.total_length.get()).checked_sub(ipv4::HEADER_LEN)?;
        is_for_this_host.then_some((self.ip.protocol, payload_len))
    }

    #[inline(always)]
    fn set_payload(&mut self, protocol: u8, payload_len: usize) -> Option<()> {
        let ip = &mut self.ip;
        let total_len = u16::try_from(ipv4::HEADER_LEN + payload_len).ok()?;
        let sum_of =
            |length: u16, protocol: u8| Sum::word(length).combine(Sum::word(protocol.into()));
        let old = sum_of(ip.total_length.get(), ip.protocol);
        let new = sum_of(total_len, protocol);
        ip.header_checksum = checksum::update(ip.header_checksum, old, new);
        ip.total_length = total_len.into();
        ip.protocol = protocol;
        Some(())
    }

    fn traffic_class(&self) -> u8 {
        self.ip.type_of_service
    }

    fn source(&self) -> Ipv6Addr {
        self.ip.source().to_ipv6_mapped()
    }

    fn pseudo_sum(&self, datagram: u16) -> Sum {
        let source = self.ip.source_address;
        let destination = self.ip.destination_address;
        checksum::pseudo_v4(source, destination, protocol::UDP, datagram)
    }
}

impl OuterHeaders for V6 {
    type Address = [u8; 16];

    const LEN: u16 = 54;
    const TUNNEL_PROTOCOL: u8 = protocol::IPV6;

    #[inline(always)]
    fn protocol_and_len(&self, address: &Self::Address) -> Option<(u8, usize)> {
        let is_for_this_host = self.ethernet.ethertype == ethernet::IPV6
            && self.ip.is_version_6()
            && self.ip.destination_address == *address;
        is_for_this_host.then_some((self.ip.next_header, self.ip.payload_length.get().into()))
    }

    #[inline(always)]
    fn set_payload(&mut self, protocol: u8, payload_len: usize) -> Option<()> {
        self.ip.payload_length = u16::try_from(payload_len).ok()?.into();
        self.ip.next_header = protocol;
        Some(())
    }

    fn traffic_class(&self) -> u8 {
        self.ip.class()
    }

    fn source(&self) -> Ipv6Addr {
        self.ip.source()
    }

    fn pseudo_sum(&self, datagram: u16) -> Sum {
        let source = &self.ip.source_address;
        let destination = &self.ip.destination_address;
        checksum::pseudo_v6(source, destination, protocol::UDP, datagram.into())
    }
}

/// The range of the UDP datagram in an IPv4 packet; `None` if it has options or no complete
/// datagram.
pub(crate) fn udp_range_v4(packet: &[u8]) -> Option<Range<usize>> {
    let (ip, rest) = ipv4::Header::ref_from_prefix(packet).ok()?;
    let udp_len = usize::from(ip.total_length.get()).checked_sub(ipv4::HEADER_LEN)?;
    let is_udp = ip.version_ihl == 0x45 && !ip.is_fragment() && ip.protocol == protocol::UDP;
    (is_udp && udp_len <= rest.len()).then_some(ipv4::HEADER_LEN..ipv4::HEADER_LEN + udp_len)
}

/// The range of the UDP datagram in an IPv6 packet; `None` if it has extension headers.
pub(crate) fn udp_range_v6(packet: &[u8]) -> Option<Range<usize>> {
    let (ip, rest) = ipv6::Header::ref_from_prefix(packet).ok()?;
    let udp_len = usize::from(ip.payload_length.get());
    let is_udp = ip.is_version_6() && ip.next_header == protocol::UDP;
    (is_udp && udp_len <= rest.len()).then_some(ipv6::HEADER_LEN..ipv6::HEADER_LEN + udp_len)
}
