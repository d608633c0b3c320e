//! Generates ICMP errors as a router does, by rewriting the offending packet in place.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use dataplane::memory::{Kind, Packet};
use dataplane::offload::{Checksum, Offload};
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{self, ethernet, icmp, icmpv6, ipv4, ipv6, protocol};
use zerocopy::network_endian::U32;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::context::origin::Origin;
use crate::packet::address::Address;
use crate::packet::headers::{HOP_LIMIT, header_mut, layer3, layer4};
use crate::packet::icmp_error::IcmpCause;
use crate::tables::published::Frontend;
use crate::tables::{Identity, Role};

/// Rewrites the packet into an ICMP error for its sender, from `source` or else from the gateway's
/// first address. Returns `None`, and changes nothing, if no error may be sent.
pub fn answer(
    from: &Origin<'_>,
    source: Option<IpAddr>,
    cause: IcmpCause,
    packet: &mut Packet,
) -> Option<()> {
    match packet.layers.kind {
        Kind::Ipv4 => error_v4(from, source, cause, packet),
        Kind::Ipv6 => error_v6(from, source, cause, packet),
        Kind::Arp | Kind::Other | Kind::Malformed => None,
    }
}

fn error_v4(
    from: &Origin<'_>,
    source: Option<IpAddr>,
    cause: IcmpCause,
    packet: &mut Packet,
) -> Option<()> {
    let (ip, _) = layer3::<ipv4::Header>(packet)?;
    let sender = ip.source();
    let length = ip.total_length.get();
    if !may_be_answered_v4(ip, packet) {
        return None;
    }
    let gateway_address = usable_gateway(from).and_then(|gateway| gateway.v4.first());
    let source = match source {
        Some(IpAddr::V4(source)) => source,
        _ => gateway_address.copied().unwrap_or(ip.destination()),
    };
    let max_quote_len = from.port.mtu.bytes().min(MAX_LEN_V4).checked_sub(ERROR_V4_LEN)?;
    let quote_len = length.min(max_quote_len);
    let headers: &mut ErrorV4 = insert_headers(packet, quote_len)?;
    *headers = ErrorV4::new(source, sender, cause, quote_len);
    let l3 = usize::from(packet.layers.l3);
    ipv4::fill_checksum(packet.data_mut().get_mut(l3..l3 + ipv4::HEADER_LEN)?);
    let sum = Sum::of(packet.data().get(l3 + ipv4::HEADER_LEN..)?).checksum();
    header_mut::<ErrorV4>(packet, packet.layers.l3)?.icmp.checksum = sum;
    finish_reply(packet, ipv4::HEADER_LEN, protocol::ICMP)
}

fn error_v6(
    from: &Origin<'_>,
    source: Option<IpAddr>,
    cause: IcmpCause,
    packet: &mut Packet,
) -> Option<()> {
    let (ip, _) = layer3::<ipv6::Header>(packet)?;
    let sender = ip.source();
    let payload = ip.payload_length.get();
    let packet_len = payload.saturating_add(IPV6_HEADER_LEN);
    if !may_be_answered_v6(ip, packet) {
        return None;
    }
    // Choose a source address of the sender's scope: link-local or global.
    let is_link_local = sender.is_unicast_link_local();
    let gateway_address = usable_gateway(from).and_then(|gateway| {
        gateway.v6.iter().find(|address| address.is_unicast_link_local() == is_link_local)
    });
    let source = match source {
        Some(IpAddr::V6(source)) if !is_link_local => source,
        _ => gateway_address.copied().unwrap_or(ip.destination()),
    };
    let max_quote_len = from.port.mtu.bytes().min(MAX_LEN_V6).checked_sub(ERROR_V6_LEN)?;
    let quote_len = packet_len.min(max_quote_len);
    let headers: &mut ErrorV6 = insert_headers(packet, quote_len)?;
    *headers = ErrorV6::new(source, sender, cause, quote_len);
    let l4 = usize::from(packet.layers.l3) + ipv6::HEADER_LEN;
    let message_sum = Sum::of(packet.data().get(l4..)?);
    let headers: &mut ErrorV6 = header_mut(packet, packet.layers.l3)?;
    let ip = &headers.ip;
    let length = u32::from(headers.ip.payload_length.get());
    let pseudo_sum =
        checksum::pseudo_v6(&ip.source_address, &ip.destination_address, protocol::ICMPV6, length);
    headers.icmp.checksum = pseudo_sum.combine(message_sum).checksum();
    finish_reply(packet, ipv6::HEADER_LEN, protocol::ICMPV6)
}

/// The gateway's addresses, if they can be the source of an ICMP error. Errors for a remote sender
/// come from the original destination instead, because its host accepts only endpoints' addresses.
fn usable_gateway<'t>(from: &Origin<'t>) -> Option<&'t Identity> {
    // Peers and the host's kernel own the gateway's address too, and a kernel discards packets from
    // its own address.
    let sender_has_gateway_address =
        matches!(from.port.role, Role::Tunnel(_)) || from.port.isolation.is_host_port();
    from.gateway.filter(|_| !sender_has_gateway_address)
}

/// RFC 1122, 3.2.2: no error is sent about an error, a non-first fragment, or a multicast or
/// broadcast packet, nor to an address that is not a single host.
fn may_be_answered_v4(ip: &ipv4::Header, packet: &Packet) -> bool {
    // 224 and above are multicast, class E and broadcast.
    let is_unicast = |address: Ipv4Addr| address.octets()[0] < 224;
    let is_dnat_target = || Frontend::slot_of(Address::v4(ip.destination_address)).is_some();
    let sender = ip.source();
    is_unicast(sender)
        && (is_unicast(ip.destination()) || is_dnat_target())
        && sender.octets()[0] != 0
        && !sender.is_loopback()
        && ip.fragment_offset_bytes() == 0
        && !(packet.layers.protocol == protocol::ICMP && is_error_v4(packet))
}

/// Whether a packet is one of the errors of RFC 792. A truncated message counts as one.
fn is_error_v4(packet: &Packet) -> bool {
    const SOURCE_QUENCH: u8 = 4;
    const REDIRECT: u8 = 5;
    layer4::<icmp::Header>(packet).is_none_or(|(icmp, _)| {
        matches!(
            icmp.kind,
            icmp::DESTINATION_UNREACHABLE
                | SOURCE_QUENCH
                | REDIRECT
                | icmp::TIME_EXCEEDED
                | icmp::PARAMETER_PROBLEM
        )
    })
}

/// RFC 4443, 2.4 (e). As in IPv4, non-first fragments get no error, and neither does multicast,
/// although the RFC allows some.
fn may_be_answered_v6(ip: &ipv6::Header, packet: &Packet) -> bool {
    let sender = ip.source();
    let bytes = packet.data().get(usize::from(packet.layers.l3)..).unwrap_or_default();
    !sender.is_unspecified()
        && !sender.is_multicast()
        && !sender.is_loopback()
        && !ip.destination().is_multicast()
        && !is_later_fragment_or_error(bytes)
}

fn is_later_fragment_or_error(packet: &[u8]) -> bool {
    let Some(upper) = ipv6::upper_layer(packet) else { return true };
    let upper_bytes = packet.get(upper.offset..).unwrap_or_default();
    if upper.fragment {
        // For a non-first fragment, the fragment header directly precedes `upper.offset`. For a
        // first fragment this may read another header, which at worst suppresses the ICMP error.
        let header = packet.get(upper.offset - size_of::<ipv6::Fragment>()..).unwrap_or_default();
        let is_first = ipv6::Fragment::ref_from_prefix(header)
            .is_ok_and(|(fragment, _)| fragment.offset_bytes() == 0);
        if !is_first {
            return true;
        }
    }
    // Types below 128 are errors. A redirect gets no error either.
    upper.protocol == protocol::ICMPV6
        && upper_bytes.first().is_none_or(|&kind| kind < 128 || kind == icmpv6::REDIRECT)
}

/// Inserts space for the headers `H` in front of the IP packet, and truncates that packet to
/// `quote_len` bytes. Returns `None`, and changes nothing, if there is no headroom.
fn insert_headers<H: wire::HeaderLayout + IntoBytes>(
    packet: &mut Packet,
    quote_len: u16,
) -> Option<&mut H> {
    let l3 = usize::from(packet.layers.l3);
    let quote_len = usize::from(quote_len);
    let new_len = size_of::<H>() + l3 + quote_len.min(packet.len().checked_sub(l3)?);
    packet.push_front(u16::try_from(size_of::<H>()).ok()?)?;
    packet.data_mut().copy_within(size_of::<H>()..size_of::<H>() + l3, 0);
    if !packet.set_len(new_len) {
        return None;
    }
    header_mut(packet, packet.layers.l3)
}

/// Swaps the MAC addresses, and updates the packet's layers and offload state.
pub(crate) fn finish_reply(packet: &mut Packet, ip_header_len: usize, protocol: u8) -> Option<()> {
    let l2: &mut ethernet::Header = header_mut(packet, 0)?;
    (l2.source, l2.destination) = (l2.destination, l2.source);
    packet.layers.l4 = packet.layers.l3.checked_add(u8::try_from(ip_header_len).ok()?)?;
    packet.layers.protocol = protocol;
    packet.offload = Offload { checksum: Checksum::Verified, ..Offload::PLAIN };
    Some(())
}

/// The headers of an ICMP error, before the quoted packet.
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct ErrorV4 {
    ip: ipv4::Header,
    icmp: icmp::Header,
    unreachable: icmp::Unreachable,
}

/// The headers of an ICMPv6 error, before the quoted packet.
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct ErrorV6 {
    ip: ipv6::Header,
    icmp: icmpv6::Header,
    /// The MTU in a "packet too big" error; otherwise zero.
    mtu: U32,
}

const ERROR_V4_LEN: u16 = 28;
const ERROR_V6_LEN: u16 = 48;
const _: () = assert!(size_of::<ErrorV4>() == ERROR_V4_LEN as usize);
const _: () = assert!(size_of::<ErrorV6>() == ERROR_V6_LEN as usize);

/// The longest ICMP error, in bytes (RFC 1812, 4.3.2.3).
const MAX_LEN_V4: u16 = 576;
/// The longest ICMPv6 error, in bytes: the minimum MTU (RFC 4443, 2.4 (c)).
const MAX_LEN_V6: u16 = 1280;
pub(super) const IPV6_HEADER_LEN: u16 = 40;
/// The IP precedence "internetwork control" (RFC 1812, 4.3.2.5).
const ERROR_TOS: u8 = 0xc0;

impl ErrorV4 {
    /// Builds the headers with zero checksums.
    fn new(source: Ipv4Addr, destination: Ipv4Addr, cause: IcmpCause, quote_len: u16) -> Self {
        let (kind, code) = cause.type_code_v4();
        Self {
            ip: ipv4::Header {
                version_ihl: 0x45,
                type_of_service: ERROR_TOS,
                total_length: (ERROR_V4_LEN + quote_len).into(),
                identification: 0.into(),
                flags_fragment_offset: ipv4::DONT_FRAGMENT.into(),
                time_to_live: HOP_LIMIT,
                protocol: protocol::ICMP,
                header_checksum: 0.into(),
                source_address: source.octets(),
                destination_address: destination.octets(),
            },
            icmp: icmp::Header { kind, code, checksum: 0.into() },
            unreachable: icmp::Unreachable { unused: 0.into(), next_hop_mtu: cause.mtu().into() },
        }
    }
}

impl ErrorV6 {
    /// Builds the headers with a zero checksum.
    fn new(source: Ipv6Addr, destination: Ipv6Addr, cause: IcmpCause, quote_len: u16) -> Self {
        let (kind, code) = cause.type_code_v6();
        Self {
            ip: ipv6::Header {
                version_class_flow: (6 << 28).into(),
                payload_length: (ERROR_V6_LEN - IPV6_HEADER_LEN + quote_len).into(),
                next_header: protocol::ICMPV6,
                hop_limit: HOP_LIMIT,
                source_address: source.octets(),
                destination_address: destination.octets(),
            },
            icmp: icmpv6::Header { kind, code, checksum: 0.into() },
            mtu: u32::from(cause.mtu()).into(),
        }
    }
}
