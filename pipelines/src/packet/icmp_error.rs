//! ICMP errors: their causes, and parsing and rewriting the packet that one quotes.

use dataplane::ids::Mtu;
use dataplane::memory::{Kind, Packet};
use dataplane::offload::Checksum;
use dataplane::wire::checksum::Sum;
use dataplane::wire::{checksum, icmp, icmpv6, ipv4, ipv6, protocol, tcp};
use zerocopy::FromBytes;
use zerocopy::network_endian::U16;

use crate::packet::address::Socket;
use crate::packet::rewrite::{Ends, Headers, has_ports, replace};

/// The cause of an ICMP error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IcmpCause {
    /// The packet exceeds the MTU of the next hop (RFC 1191, 4; RFC 4443, 3.2).
    TooBig(Mtu),
    /// The TTL or hop limit has expired (RFC 792; RFC 4443, 3.3).
    Expired,
    /// The destination network is unreachable.
    NoRoute,
    /// The destination host is unreachable.
    NoHost,
    /// The destination port is unreachable.
    NoPort,
}

impl IcmpCause {
    pub(crate) const fn type_code_v4(self) -> (u8, u8) {
        match self {
            Self::TooBig(_) => (icmp::DESTINATION_UNREACHABLE, icmp::FRAGMENTATION_NEEDED),
            Self::Expired => (icmp::TIME_EXCEEDED, 0),
            Self::NoRoute => (icmp::DESTINATION_UNREACHABLE, icmp::NET_UNREACHABLE),
            Self::NoHost => (icmp::DESTINATION_UNREACHABLE, icmp::HOST_UNREACHABLE),
            Self::NoPort => (icmp::DESTINATION_UNREACHABLE, icmp::PORT_UNREACHABLE),
        }
    }

    pub(crate) const fn type_code_v6(self) -> (u8, u8) {
        match self {
            Self::TooBig(_) => (icmpv6::PACKET_TOO_BIG, 0),
            Self::Expired => (icmpv6::TIME_EXCEEDED, 0),
            Self::NoRoute => (icmpv6::DESTINATION_UNREACHABLE, icmpv6::NO_ROUTE),
            Self::NoHost => (icmpv6::DESTINATION_UNREACHABLE, icmpv6::ADDRESS_UNREACHABLE),
            Self::NoPort => (icmpv6::DESTINATION_UNREACHABLE, icmpv6::PORT_UNREACHABLE),
        }
    }

    pub(crate) const fn mtu(self) -> u16 {
        match self {
            Self::TooBig(mtu) => mtu.bytes(),
            Self::Expired | Self::NoRoute | Self::NoHost | Self::NoPort => 0,
        }
    }
}

const ICMP_QUOTE_OFFSET: usize = 8;

/// A parsed ICMP error that quotes a TCP, UDP, SCTP or echo packet.
pub(crate) struct IcmpError {
    outer: Headers,
    icmp_offset: usize,
    /// The error's own IP addresses, with zero ports.
    pub(crate) addrs: Ends,
    /// The headers of the quoted packet, which may be truncated.
    pub(crate) inner: Headers,
    pub(crate) inner_tuple: Ends,
}

impl IcmpError {
    pub(crate) fn of(packet: &Packet) -> Option<Self> {
        let layers = &packet.layers;
        let l3 = usize::from(layers.l3);
        let icmp_offset = usize::from(layers.l4);
        let frame = packet.data();
        let icmp_type = *frame.get(icmp_offset)?;
        let is_error = match layers.protocol {
            protocol::ICMP => matches!(
                icmp_type,
                icmp::DESTINATION_UNREACHABLE | icmp::TIME_EXCEEDED | icmp::PARAMETER_PROBLEM
            ),
            // ICMPv6 types below 128 are errors (RFC 4443, 2.1).
            protocol::ICMPV6 => icmp_type < 128,
            _ => false,
        };
        // No IP stack offloads the checksum of an ICMP error.
        if !is_error || !layers.are_plain() || packet.offload.checksum == Checksum::Partial {
            return None;
        }
        let outer = Headers { kind: layers.kind, l3, l4: None, protocol: layers.protocol };
        let inner = quoted_headers(frame, layers.kind, icmp_offset + ICMP_QUOTE_OFFSET)?;
        let addrs = Ends::read(frame, &outer)?;
        let inner_tuple = match inner.protocol {
            protocol::ICMP | protocol::ICMPV6 => Ends::of_echo(frame, &inner)?,
            _ => Ends::read(frame, &inner)?,
        };
        // A valid error quotes a packet that its receiver sent.
        let quotes_receiver = inner_tuple.source.address == addrs.destination.address;
        quotes_receiver.then_some(Self { outer, icmp_offset, addrs, inner, inner_tuple })
    }

    /// Rewrites the error's addresses and the quoted addresses and ports, and updates the ICMP
    /// checksum.
    pub(crate) fn rewrite(&self, packet: &mut Packet, ends: &Ends, quoted: &Ends) {
        let frame = packet.data_mut();
        // The range that can change: the quoted headers, whose transport checksum may be cut off.
        let quote_end = self.inner.l4.unwrap_or(self.inner.l3) + tcp::HEADER_LEN;
        let quote_range = self.inner.l3..quote_end.min(frame.len());
        let quote_sum = |frame: &[u8]| Sum::of(frame.get(quote_range.clone()).unwrap_or_default());
        let old_sum = quote_sum(frame);
        replace(frame, &self.inner, (&self.inner_tuple, quoted), false);
        let new_sum = quote_sum(frame);
        replace(frame, &self.outer, (&self.addrs, ends), false);
        let (old, new) = match self.outer.kind {
            Kind::Ipv4 => (old_sum, new_sum),
            // The ICMPv6 checksum covers a pseudo-header (RFC 4443, 2.3).
            _ => (old_sum.combine(address_sum(&self.addrs)), new_sum.combine(address_sum(ends))),
        };
        if let Some(field) = frame.get_mut(self.icmp_offset + 2..)
            && let Ok((field, _)) = U16::mut_from_prefix(field)
        {
            *field = checksum::update(*field, old, new);
        }
    }
}

fn address_sum(ends: &Ends) -> Sum {
    let sum_of = |end: Socket| Sum::of(&end.address.to_v6());
    sum_of(ends.source).combine(sum_of(ends.destination))
}

/// Parses the quoted packet at `l3`. The layer 4 offset is set only for protocols with ports or an
/// echo identifier.
fn quoted_headers(frame: &[u8], kind: Kind, l3: usize) -> Option<Headers> {
    let packet = frame.get(l3..)?;
    let (protocol, l4) = match kind {
        Kind::Ipv4 => {
            let (ip, _) = ipv4::Header::ref_from_prefix(packet).ok()?;
            (ip.protocol, l3 + ip.length().filter(|_| ip.fragment_offset_bytes() == 0)?)
        }
        _ => {
            let upper = ipv6::upper_layer(packet).filter(|upper| !upper.fragment)?;
            (upper.protocol, l3 + upper.offset)
        }
    };
    let has_transport =
        has_ports(protocol) || matches!(protocol, protocol::ICMP | protocol::ICMPV6);
    Some(Headers { kind, l3, l4: has_transport.then_some(l4), protocol })
}
