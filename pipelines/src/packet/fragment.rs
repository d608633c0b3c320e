//! IPv4 and IPv6 fragments, as NAT and ACLs see them.

use dataplane::memory::{Kind, Packet};
use dataplane::wire::{ipv4, ipv6};
use zerocopy::FromBytes;

use crate::packet::headers::layer3;
use crate::packet::rewrite::{Ends, Headers, has_ports};

#[derive(Clone, Copy)]
pub(crate) struct Fragment {
    /// The header offsets. Only the first fragment has a layer 4 offset.
    pub(crate) headers: Headers,
    /// The IP addresses, with zero ports.
    pub(crate) addrs: Ends,
    pub(crate) identification: u32,
    /// The fragment offset, in bytes.
    pub(crate) offset: u16,
    /// The payload length, in bytes.
    pub(crate) length: u16,
}

impl Fragment {
    /// Parses a fragment of a TCP, UDP or SCTP packet.
    pub(crate) fn of(packet: &Packet) -> Option<Self> {
        Self::of_any_protocol(packet).filter(|fragment| has_ports(fragment.headers.protocol))
    }

    /// Parses a fragment of any protocol.
    pub(crate) fn of_any_protocol(packet: &Packet) -> Option<Self> {
        let kind = packet.layers.kind;
        let l3 = usize::from(packet.layers.l3);
        let (offset, identification, protocol, l4, end) = match kind {
            Kind::Ipv4 => {
                let (ip, _) = layer3::<ipv4::Header>(packet).filter(|(ip, _)| ip.is_fragment())?;
                let identification = ip.identification.get().into();
                let l4 = l3 + ip.length()?;
                let ip_end = l3 + usize::from(ip.total_length.get());
                (ip.fragment_offset_bytes(), identification, ip.protocol, l4, ip_end)
            }
            Kind::Ipv6 => {
                let bytes = packet.data().get(l3..)?;
                let (ip, _) = ipv6::Header::ref_from_prefix(bytes).ok()?;
                let (fragment, header) = ipv6::fragment(bytes)?;
                let l4 = l3 + header + size_of::<ipv6::Fragment>();
                let ip_end = l3 + ipv6::HEADER_LEN + usize::from(ip.payload_length.get());
                let identification = fragment.identification.get();
                // In a first fragment with further extension headers, `l4` is the offset of the
                // first of those, not of the transport header.
                (fragment.offset_bytes(), identification, fragment.next_header, l4, ip_end)
            }
            Kind::Arp | Kind::Other | Kind::Malformed => return None,
        };
        let headers = Headers { kind, l3, l4: (offset == 0).then_some(l4), protocol };
        let addrs = Ends::read(packet.data(), &Headers { l4: None, ..headers })?;
        let length = u16::try_from(end.checked_sub(l4)?).ok()?;
        packet.layers.are_plain().then_some(Self { headers, addrs, identification, offset, length })
    }
}
