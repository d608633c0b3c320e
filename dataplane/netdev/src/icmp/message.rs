//! Parses untrusted ICMP and ICMPv6 messages: echo replies and errors.

use std::net::IpAddr;

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use wire::checksum::Sum;
use wire::{icmp, icmpv6, ipv4, ipv6, protocol, udp};

/// The length in bytes of the random token that an echo request carries and its reply must repeat.
pub const TOKEN_LEN: usize = size_of::<u64>();
/// The shortest probe of either family, its IP header included.
pub const MIN_SIZE: u16 = 56;

const _: () = assert!(MIN_SIZE as usize == ipv6::HEADER_LEN + size_of::<Header>() + TOKEN_LEN);

/// The header of an echo request or reply, of ICMP and ICMPv6 alike.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Header {
    /// Type, code and checksum.
    pub icmp: icmp::Header,
    /// Identifier and sequence number.
    pub echo: icmp::Echo,
}

/// A received ICMP message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Message {
    /// An echo reply to a probe.
    Reply {
        /// The replying host.
        from: IpAddr,
        /// The packet's length in bytes, including its IP header, after reassembly of any
        /// fragments.
        size: usize,
        /// See [`Probe::identifier`](super::Probe::identifier).
        identifier: u16,
        /// See [`Probe::sequence`](super::Probe::sequence).
        sequence: u16,
        /// See [`Probe::token`](super::Probe::token).
        token: u64,
    },
    /// A packet did not fit: *fragmentation needed and DF set* (RFC 1191, 4) or *packet too big*
    /// (RFC 4443, 3.2).
    TooBig {
        /// The next hop's MTU in bytes; zero if the router does not report it.
        mtu: u32,
        /// The quoted packet.
        quote: Quote,
    },
    /// A packet was not delivered for another reason.
    Unreachable {
        /// The reason: the code of [`icmp::DESTINATION_UNREACHABLE`], or of
        /// [`icmpv6::DESTINATION_UNREACHABLE`].
        code: u8,
        /// The quoted packet.
        quote: Quote,
    },
}

/// The packet that an ICMP error quotes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quote {
    /// The source address.
    pub source: IpAddr,
    /// The destination address.
    pub destination: IpAddr,
    /// Its original length in bytes, including the IP header.
    pub length: usize,
    /// The quoted packet's transport header.
    pub quoted: Quoted,
}

/// The transport header of a quoted packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Quoted {
    /// A UDP datagram.
    Datagram {
        /// The source port.
        source_port: u16,
        /// The destination port.
        destination_port: u16,
    },
    /// An echo request.
    Probe {
        /// See [`Probe::identifier`](super::Probe::identifier).
        identifier: u16,
        /// See [`Probe::sequence`](super::Probe::sequence).
        sequence: u16,
    },
}

/// Why a received packet was ignored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ignored {
    /// The packet is truncated.
    Short,
    /// The ICMP checksum is wrong.
    Checksum,
    /// The ICMP type is not one that the parser handles.
    Kind,
    /// The quoted packet is neither UDP nor an echo request.
    Quote,
    /// The socket returned a pending error instead of a packet.
    Socket,
}

impl Message {
    /// Parses a packet from a raw IPv4 socket, which includes the IP header.
    pub fn of_v4(packet: &[u8]) -> Result<Self, Ignored> {
        let (ip, _) = ipv4::Header::ref_from_prefix(packet).map_err(|_| Ignored::Short)?;
        let body = packet.get(ip.length().ok_or(Ignored::Short)?..).ok_or(Ignored::Short)?;
        if !Sum::of(body).is_right() {
            return Err(Ignored::Checksum);
        }
        let (header, rest) = Header::read_from_prefix(body).map_err(|_| Ignored::Short)?;
        match (header.icmp.kind, header.icmp.code) {
            (icmp::ECHO_REPLY, _) => to_reply(ip.source().into(), packet.len(), header, rest),
            (icmp::DESTINATION_UNREACHABLE, code) => {
                let quote = parse_quote_v4(rest).ok_or(Ignored::Quote)?;
                let mtu = u32::from(header.echo.sequence_number.get());
                Ok(error_message(code == icmp::FRAGMENTATION_NEEDED, code, mtu, quote))
            }
            _ => Err(Ignored::Kind),
        }
    }

    /// Parses a message from a raw ICMPv6 socket. The kernel has verified the checksum and removed
    /// the IP headers.
    pub fn of_v6(from: IpAddr, body: &[u8]) -> Result<Self, Ignored> {
        let (header, rest) = Header::read_from_prefix(body).map_err(|_| Ignored::Short)?;
        match header.icmp.kind {
            icmpv6::ECHO_REPLY => to_reply(from, ipv6::HEADER_LEN + body.len(), header, rest),
            kind @ (icmpv6::PACKET_TOO_BIG | icmpv6::DESTINATION_UNREACHABLE) => {
                let quote = parse_quote_v6(rest).ok_or(Ignored::Quote)?;
                let mtu_high = u32::from(header.echo.identifier.get());
                let mtu = mtu_high << 16 | u32::from(header.echo.sequence_number.get());
                Ok(error_message(kind == icmpv6::PACKET_TOO_BIG, header.icmp.code, mtu, quote))
            }
            _ => Err(Ignored::Kind),
        }
    }
}

fn to_reply(from: IpAddr, size: usize, header: Header, data: &[u8]) -> Result<Message, Ignored> {
    let (token, _) = data.split_first_chunk().ok_or(Ignored::Short)?;
    let identifier = header.echo.identifier.get();
    let sequence = header.echo.sequence_number.get();
    Ok(Message::Reply { from, size, identifier, sequence, token: u64::from_be_bytes(*token) })
}

fn error_message(too_big: bool, code: u8, mtu: u32, quote: Quote) -> Message {
    if too_big { Message::TooBig { mtu, quote } } else { Message::Unreachable { code, quote } }
}

/// Parses the IPv4 packet that an ICMP error quotes: its header and at least 8 more bytes (RFC
/// 792).
fn parse_quote_v4(bytes: &[u8]) -> Option<Quote> {
    let (ip, _) = ipv4::Header::ref_from_prefix(bytes).ok()?;
    let body = bytes.get(ip.length()?..)?;
    // An error that quotes a fragment is ignored, since heddle sends no fragments.
    let quoted = (!ip.is_fragment()).then(|| parse_transport(ip.protocol, body))??;
    let source = ip.source().into();
    let destination = ip.destination().into();
    Some(Quote { source, destination, length: ip.total_length.get().into(), quoted })
}

/// Parses the IPv6 packet that an ICMPv6 error quotes. Extension headers are not handled, since
/// heddle sends none.
fn parse_quote_v6(bytes: &[u8]) -> Option<Quote> {
    let (ip, body) = ipv6::Header::ref_from_prefix(bytes).ok()?;
    let quoted = ip.is_version_6().then(|| parse_transport(ip.next_header, body))??;
    let length = ipv6::HEADER_LEN + usize::from(ip.payload_length.get());
    let source = ip.source().into();
    let destination = ip.destination().into();
    Some(Quote { source, destination, length, quoted })
}

fn parse_transport(protocol: u8, body: &[u8]) -> Option<Quoted> {
    if protocol == protocol::UDP {
        let (udp, _) = udp::Header::ref_from_prefix(body).ok()?;
        let source_port = udp.source_port.get();
        let destination_port = udp.destination_port.get();
        return Some(Quoted::Datagram { source_port, destination_port });
    }
    let (header, _) = Header::ref_from_prefix(body).ok()?;
    let echo_types = [(protocol::ICMP, icmp::ECHO), (protocol::ICMPV6, icmpv6::ECHO_REQUEST)];
    let identifier = header.echo.identifier.get();
    let sequence = header.echo.sequence_number.get();
    let is_probe = echo_types.contains(&(protocol, header.icmp.kind)) && header.icmp.code == 0;
    is_probe.then_some(Quoted::Probe { identifier, sequence })
}
