//! Extracts the flow key by which ACLs judge a packet.

use dataplane::memory::{Kind, Packet};
use dataplane::wire::{icmpv6, ipv4, ipv6, mld, protocol, tcp};
use zerocopy::FromBytes;

use crate::packet::fragment::Fragment;
use crate::packet::headers::{layer3, layer4};
use crate::packet::icmp_error::IcmpError;
use crate::packet::rewrite::{Ends, Headers, has_ports};

/// How ACLs classify a packet.
pub(super) enum FlowKind {
    /// What a link needs to work at all: who has which address, and who listens to which group.
    OfTheLink,
    /// A later fragment.
    Rest,
    /// An error about a packet of this protocol with these ends.
    About(u8, Ends),
    /// A piece of a packet whose ports are behind more than is looked through, or whose TCP header is not whole (RFC 1858, 3): no honest one is such.
    Hidden,
    /// Neither IP nor ARP.
    Foreign,
    /// Any other packet.
    Flow {
        /// Its transport protocol.
        protocol: u8,
        /// Of an echo, the identifier is the port of who has asked.
        ends: Ends,
        /// TCP's.
        flags: u8,
    },
}

impl FlowKind {
    pub(super) fn of(packet: &Packet) -> Self {
        match packet.layers.kind {
            Kind::Arp => return Self::OfTheLink,
            Kind::Other | Kind::Malformed => return Self::Foreign,
            Kind::Ipv4 | Kind::Ipv6 => {}
        }
        if packet.layers.l4 == 0 && !packet.layers.are_plain() {
            return Self::Hidden;
        }
        if is_of_link(packet) {
            return Self::OfTheLink;
        }
        if let Some(error) = IcmpError::of(packet) {
            return Self::About(error.inner.protocol, error.quoted);
        }
        let Some(headers) = headers(packet) else { return Self::Rest };
        if headers.kind == Kind::Ipv6 && ipv6::is_extension(headers.protocol) {
            return Self::Hidden;
        }
        let frame = packet.data();
        let is_echo = matches!(headers.protocol, protocol::ICMP | protocol::ICMPV6);
        let echo = || Ends::of_echo(frame, &headers);
        let plain = || {
            let l4 = headers.l4.filter(|_| has_ports(headers.protocol));
            Ends::read(frame, &Headers { l4, ..headers })
        };
        match is_echo.then(echo).flatten().or_else(plain) {
            Some(ends) => {
                let protocol = headers.protocol;
                let flags =
                    if protocol == protocol::TCP { flags(packet, &headers) } else { Some(0) };
                flags.map_or(Self::Hidden, |flags| Self::Flow { protocol, ends, flags })
            }
            // Too short for its ports.
            None => Self::Foreign,
        }
    }
}

/// Both ends of an IP packet, without ports.
pub(super) fn ends(packet: &Packet) -> Option<Ends> {
    let layers = &packet.layers;
    let is_ip = matches!(layers.kind, Kind::Ipv4 | Kind::Ipv6);
    let headers =
        Headers { kind: layers.kind, l3: layers.l3.into(), l4: None, protocol: layers.protocol };
    is_ip.then(|| Ends::read(packet.data(), &headers)).flatten()
}

/// Where the headers are, tags in front of them or not; `None` in later fragments.
fn headers(packet: &Packet) -> Option<Headers> {
    let layers = &packet.layers;
    let (kind, l3) = (layers.kind, layers.l3.into());
    match layers.l4 {
        0 => match Fragment::any(packet) {
            Some(piece) => piece.headers.l4.is_some().then_some(piece.headers),
            // Of IPv4 all others have a transport header.
            None if kind == Kind::Ipv4 => None,
            None => Some(Headers { kind, l3, l4: None, protocol: protocol::NO_NEXT_HEADER }),
        },
        l4 => Some(Headers { kind, l3, l4: Some(l4.into()), protocol: layers.protocol }),
    }
}

/// Neighbour discovery (RFC 4861), and what is said of groups (RFC 3376, RFC 3810).
fn is_of_link(packet: &Packet) -> bool {
    let kind = || layer4::<icmpv6::Header>(packet).map(|(header, _)| header.kind);
    match packet.layers.protocol {
        // To nobody alone (RFC 3376, 4).
        protocol::IGMP => packet.data().first().is_some_and(|first| first & 1 == 1),
        protocol::ICMPV6 => kind().is_some_and(|kind| {
            (icmpv6::ROUTER_SOLICITATION..=icmpv6::REDIRECT).contains(&kind)
                || mld::is_of_membership(kind)
        }),
        _ => false,
    }
}

/// Those of a TCP header that is whole in this packet or fragment. What lies behind its end is nobody's.
fn flags(packet: &Packet, headers: &Headers) -> Option<u8> {
    let length = match headers.kind {
        Kind::Ipv4 => layer3::<ipv4::Header>(packet)?.0.total_length.get().into(),
        _ => ipv6::HEADER_LEN + usize::from(layer3::<ipv6::Header>(packet)?.0.payload_length.get()),
    };
    let segment = packet.data().get(headers.l4?..headers.l3 + length)?;
    tcp::Header::ref_from_prefix(segment).ok().map(|(header, _)| header.flags)
}
