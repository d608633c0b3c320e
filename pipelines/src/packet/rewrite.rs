//! NAT rewrite: replaces the addresses and ports of an IP packet and updates its checksums.

use dataplane::memory::{Kind, Packet};
use dataplane::offload::Checksum;
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{self, icmp, icmpv6, ipv4, ipv6, protocol, tcp, udp};
use zerocopy::network_endian::U16;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::packet::address::{Address, Socket};
use crate::packet::headers::header_at;

/// The source and destination sockets of a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ends {
    /// The source address and port.
    pub source: Socket,
    /// The destination address and port.
    pub destination: Socket,
}

/// The offsets of an IP packet's headers in a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Headers {
    /// [`Kind::Ipv4`] or [`Kind::Ipv6`].
    pub kind: Kind,
    /// The offset of the IP header.
    pub l3: usize,
    /// The offset of the transport header; `None` in non-first fragments.
    pub l4: Option<usize>,
    /// The transport protocol.
    pub protocol: u8,
}

/// The source and destination ports, with which TCP, UDP and SCTP headers start.
#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Ports {
    source: U16,
    destination: U16,
}

impl Headers {
    /// The headers of an untagged, unfragmented TCP, UDP or SCTP packet; otherwise `None`.
    #[inline(always)]
    pub fn of(packet: &Packet) -> Option<Self> {
        let layers = &packet.layers;
        let is_unfragmented = match layers.kind {
            Kind::Ipv4 => {
                !header_at::<ipv4::Header>(packet.data(), layers.l3.into())?.is_fragment()
            }
            Kind::Ipv6 => true,
            Kind::Arp | Kind::Other | Kind::Malformed => false,
        };
        // The parser gives IPv6 fragments no transport offset.
        let has_transport =
            is_unfragmented && layers.are_plain() && layers.l4 != 0 && has_ports(layers.protocol);
        has_transport.then(|| Self {
            kind: layers.kind,
            l3: layers.l3.into(),
            l4: Some(layers.l4.into()),
            protocol: layers.protocol,
        })
    }
}

/// Whether a transport protocol's header starts with a source and a destination port.
#[inline(always)]
pub const fn has_ports(protocol: u8) -> bool {
    matches!(protocol, protocol::TCP | protocol::UDP | protocol::SCTP)
}

impl Ends {
    /// Reads a packet's sockets. The ports are zero if it has no transport header.
    #[inline(always)]
    pub fn read(frame: &[u8], headers: &Headers) -> Option<Self> {
        let (source, destination) = match headers.kind {
            Kind::Ipv4 => {
                let ip: &ipv4::Header = header_at(frame, headers.l3)?;
                (Address::v4(ip.source_address), Address::v4(ip.destination_address))
            }
            _ => {
                let ip: &ipv6::Header = header_at(frame, headers.l3)?;
                (Address::v6(ip.source_address), Address::v6(ip.destination_address))
            }
        };
        let ports = match headers.l4 {
            Some(l4) => *header_at::<Ports>(frame, l4)?,
            None => Ports { source: 0.into(), destination: 0.into() },
        };
        Some(Self {
            source: Socket { address: source, port: ports.source.get() },
            destination: Socket { address: destination, port: ports.destination.get() },
        })
    }

    /// The addresses of an untagged IP packet, with zero ports.
    pub(crate) fn of_addresses(packet: &Packet) -> Option<Self> {
        let layers = packet.layers;
        let headers = Headers {
            kind: layers.kind,
            l3: layers.l3.into(),
            l4: None,
            protocol: layers.protocol,
        };
        let is_ip = matches!(layers.kind, Kind::Ipv4 | Kind::Ipv6) && layers.are_plain();
        is_ip.then(|| Self::read(packet.data(), &headers))?
    }

    /// Reads the sockets of an echo request or reply. The identifier serves as the requester's
    /// port.
    pub fn of_echo(frame: &[u8], headers: &Headers) -> Option<Self> {
        let l4 = headers.l4?;
        let ends = Self::read(frame, &Headers { l4: None, ..*headers })?;
        let port = header_at::<icmp::Echo>(frame, l4 + icmp::HEADER_LEN)?.identifier.get();
        match (headers.protocol, header_at::<icmp::Header>(frame, l4)?.kind) {
            (protocol::ICMP, icmp::ECHO) | (protocol::ICMPV6, icmpv6::ECHO_REQUEST) => {
                Some(Self { source: Socket { port, ..ends.source }, ..ends })
            }
            (protocol::ICMP, icmp::ECHO_REPLY) | (protocol::ICMPV6, icmpv6::ECHO_REPLY) => {
                Some(Self { destination: Socket { port, ..ends.destination }, ..ends })
            }
            _ => None,
        }
    }

    #[inline(always)]
    const fn address_sum(&self) -> Sum {
        self.source.address.sum().combine(self.destination.address.sum())
    }

    #[inline(always)]
    const fn port_sum(&self) -> Sum {
        Sum::word(self.source.port).combine(Sum::word(self.destination.port))
    }

    /// Swaps source and destination, as in a reply.
    #[must_use]
    pub const fn reversed(self) -> Self {
        Self { source: self.destination, destination: self.source }
    }

    /// The same addresses with zero ports.
    #[must_use]
    pub const fn without_ports(self) -> Self {
        let Self { source, destination } = self;
        Self {
            source: Socket { port: 0, ..source },
            destination: Socket { port: 0, ..destination },
        }
    }
}

/// Replaces a packet's addresses and ports, and updates its checksums.
#[inline(always)]
pub fn rewrite(packet: &mut Packet, headers: &Headers, old: &Ends, new: &Ends) {
    let l4_offset = headers.l4.and_then(|l4| u16::try_from(l4).ok());
    // The partial checksum is this packet's only if `csum_start` is its transport header. Otherwise
    // it is that of an encapsulated packet.
    let is_partial = packet.offload.checksum == Checksum::Partial
        && l4_offset == Some(packet.offload.csum_start);
    replace(packet.data_mut(), headers, (old, new), is_partial);
}

/// As [`rewrite`], on a byte slice whose transport header may be truncated. If `is_partial` is set,
/// the checksum covers only the pseudo-header.
#[inline(always)]
pub fn replace(frame: &mut [u8], headers: &Headers, (old, new): (&Ends, &Ends), is_partial: bool) {
    let address_sums = [old.address_sum(), new.address_sum()];
    if headers.kind == Kind::Ipv4 {
        let Some(ip) = header_mut::<ipv4::Header>(frame, headers.l3) else { return };
        ip.source_address = new.source.address.to_v4();
        ip.destination_address = new.destination.address.to_v4();
        ip.header_checksum = checksum::update(ip.header_checksum, address_sums[0], address_sums[1]);
    } else {
        let Some(ip) = header_mut::<ipv6::Header>(frame, headers.l3) else { return };
        ip.source_address = new.source.address.to_v6();
        ip.destination_address = new.destination.address.to_v6();
    }
    let Some(l4) = headers.l4 else { return };
    let Some(ports) = header_mut::<Ports>(frame, l4) else { return };
    // SCTP's checksum covers the ports but no addresses (RFC 9260, 6.8), so its ports are left
    // unchanged.
    let csum_offset = match headers.protocol {
        protocol::TCP => l4 + usize::from(tcp::CHECKSUM_OFFSET),
        protocol::UDP => l4 + usize::from(udp::CHECKSUM_OFFSET),
        _ => return rewrite_echo_identifier(frame, headers, address_sums, old, new, is_partial),
    };
    ports.source = new.source.port.into();
    ports.destination = new.destination.port.into();
    let Some(sum) = header_mut::<U16>(frame, csum_offset) else { return };
    if is_partial {
        *sum = checksum::update_partial(*sum, address_sums[0], address_sums[1]);
        return;
    }
    let old = address_sums[0].combine(old.port_sum());
    let new = address_sums[1].combine(new.port_sum());
    // A zero UDP checksum means none, and a computed zero is sent as all ones (RFC 768).
    if headers.protocol == protocol::TCP {
        *sum = checksum::update(*sum, old, new);
    } else if *sum != 0 {
        *sum = checksum::update(*sum, old, new);
        if *sum == 0 {
            *sum = u16::MAX.into();
        }
    }
}

/// Rewrites an echo's identifier. The ICMPv6 checksum also covers the addresses (RFC 4443, 2.3).
#[inline(never)]
fn rewrite_echo_identifier(
    frame: &mut [u8],
    headers: &Headers,
    [before, after]: [Sum; 2],
    old: &Ends,
    new: &Ends,
    is_partial: bool,
) {
    let (Some(l4), protocol::ICMP | protocol::ICMPV6) = (headers.l4, headers.protocol) else {
        return;
    };
    let Some(echo) = header_mut::<icmp::Echo>(frame, l4 + icmp::HEADER_LEN) else { return };
    // One of the two ports holds the echo identifier and the other is zero, so OR yields the
    // identifier.
    let identifiers = [old, new].map(|ends| ends.source.port | ends.destination.port);
    echo.identifier = identifiers[1].into();
    let Some(header) = header_mut::<icmp::Header>(frame, l4) else { return };
    let is_v6 = headers.protocol == protocol::ICMPV6;
    if is_partial {
        if is_v6 {
            header.checksum = checksum::update_partial(header.checksum, before, after);
        }
        return;
    }
    let [old, new] = identifiers.map(Sum::word);
    let (old, new) = if is_v6 { (old.combine(before), new.combine(after)) } else { (old, new) };
    header.checksum = checksum::update(header.checksum, old, new);
}

#[inline(always)]
fn header_mut<T: wire::HeaderLayout + IntoBytes>(
    bytes: &mut [u8],
    offset: usize,
) -> Option<&mut T> {
    T::mut_from_prefix(bytes.get_mut(offset..)?).ok().map(|(header, _)| header)
}
