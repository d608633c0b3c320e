//! Extracts the flow key that ACL rules are matched against.

use dataplane::memory::{Kind, Packet};
use dataplane::wire::{icmpv6, ipv4, ipv6, mld, protocol, tcp};
use zerocopy::FromBytes;

use crate::packet::fragment::Fragment;
use crate::packet::headers::{layer3, layer4};
use crate::packet::icmp_error::IcmpError;
use crate::packet::rewrite::{Ends, Headers, has_ports};

pub(super) enum FlowKind {
    /// ARP, neighbour discovery, IGMP or MLD: control traffic that ACLs always allow.
    LinkControl,
    /// A non-first fragment.
    LaterFragment,
    /// An ICMP error that quotes a packet with this protocol and these addresses and ports.
    IcmpError(u8, Ends),
    /// A fragment whose ports are behind further extension headers, or whose TCP header is
    /// incomplete (RFC 1858, 3). Legitimate senders produce neither.
    HiddenPorts,
    /// Neither IP nor ARP.
    NonIp,
    /// Any other IP packet.
    Flow {
        protocol: u8,
        /// For an ICMP echo, the identifier serves as the requester's port.
        ends: Ends,
        /// The TCP flags; zero if the packet is not TCP.
        flags: u8,
    },
}

impl FlowKind {
    #[inline(always)]
    pub(super) fn of(packet: &Packet) -> Self {
        match packet.layers.kind {
            Kind::Arp => return Self::LinkControl,
            Kind::Other | Kind::Malformed => return Self::NonIp,
            Kind::Ipv4 | Kind::Ipv6 => {}
        }
        if packet.layers.l4 == 0 && !packet.layers.are_plain() {
            return Self::HiddenPorts;
        }
        if is_link_control(packet) {
            return Self::LinkControl;
        }
        if !has_ports(packet.layers.protocol)
            && let Some(error) = IcmpError::of(packet)
        {
            return Self::IcmpError(error.inner.protocol, error.inner_tuple);
        }
        let Some(headers) = header_offsets(packet) else { return Self::LaterFragment };
        if headers.kind == Kind::Ipv6 && ipv6::is_extension(headers.protocol) {
            return Self::HiddenPorts;
        }
        let frame = packet.data();
        let is_icmp = matches!(headers.protocol, protocol::ICMP | protocol::ICMPV6);
        let echo_tuple = || Ends::of_echo(frame, &headers);
        let port_tuple = || {
            let l4 = headers.l4.filter(|_| has_ports(headers.protocol));
            Ends::read(frame, &Headers { l4, ..headers })
        };
        match is_icmp.then(echo_tuple).flatten().or_else(port_tuple) {
            Some(ends) => {
                let protocol = headers.protocol;
                let flags = tcp_flags(packet, &headers);
                flags.map_or(Self::HiddenPorts, |flags| Self::Flow { protocol, ends, flags })
            }
            // The packet is too short to hold its ports.
            None => Self::NonIp,
        }
    }
}

/// The addresses of an IP packet, with zero ports.
pub(super) fn ip_addresses(packet: &Packet) -> Option<Ends> {
    let layers = &packet.layers;
    let is_ip = matches!(layers.kind, Kind::Ipv4 | Kind::Ipv6);
    let headers =
        Headers { kind: layers.kind, l3: layers.l3.into(), l4: None, protocol: layers.protocol };
    is_ip.then(|| Ends::read(packet.data(), &headers)).flatten()
}

/// The offsets of a packet's IP and transport headers, with or without VLAN tags; `None` for
/// non-first fragments.
pub(super) fn header_offsets(packet: &Packet) -> Option<Headers> {
    let layers = &packet.layers;
    let kind = layers.kind;
    let l3 = layers.l3.into();
    match layers.l4 {
        0 => match Fragment::of_any_protocol(packet) {
            Some(fragment) => fragment.headers.l4.is_some().then_some(fragment.headers),
            // In IPv4, only a non-first fragment has no transport header.
            None if kind == Kind::Ipv4 => None,
            None => Some(Headers { kind, l3, l4: None, protocol: protocol::NO_NEXT_HEADER }),
        },
        l4 => Some(Headers { kind, l3, l4: Some(l4.into()), protocol: layers.protocol }),
    }
}

/// Whether a packet is neighbour discovery (RFC 4861), IGMP (RFC 3376) or MLD (RFC 3810).
fn is_link_control(packet: &Packet) -> bool {
    let icmp_type = || layer4::<icmpv6::Header>(packet).map(|(header, _)| header.kind);
    match packet.layers.protocol {
        // IGMP is sent only to multicast addresses (RFC 3376, 4).
        protocol::IGMP => packet.data().first().is_some_and(|first| first & 1 == 1),
        protocol::ICMPV6 => icmp_type().is_some_and(|kind| {
            (icmpv6::ROUTER_SOLICITATION..=icmpv6::REDIRECT).contains(&kind)
                || mld::is_of_membership(kind)
        }),
        _ => false,
    }
}

/// The flags of a TCP header that lies wholly within this packet or fragment; zero if the packet is
/// not TCP.
#[inline(always)]
pub(super) fn tcp_flags(packet: &Packet, headers: &Headers) -> Option<u8> {
    if headers.protocol != protocol::TCP {
        return Some(0);
    }
    let segment = transport_bytes(packet, headers)?;
    tcp::Header::ref_from_prefix(segment).ok().map(|(header, _)| header.flags)
}

/// The transport header and its payload, without the bytes after the IP packet's end.
#[inline(always)]
pub(super) fn transport_bytes<'p>(packet: &'p Packet, headers: &Headers) -> Option<&'p [u8]> {
    let ip_len = match headers.kind {
        Kind::Ipv4 => layer3::<ipv4::Header>(packet)?.0.total_length.get().into(),
        _ => ipv6::HEADER_LEN + usize::from(layer3::<ipv6::Header>(packet)?.0.payload_length.get()),
    };
    packet.data().get(headers.l4?..headers.l3 + ip_len)
}
