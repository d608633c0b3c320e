//! Generates ICMP errors as a router does, by rewriting the offending packet in place.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use dataplane::memory::{Kind, Packet};
use dataplane::offload::{Checksum, Offload};
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{ethernet, icmp, icmpv6, ipv4, ipv6, protocol};
use zerocopy::network_endian::U32;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::context::origin::Origin;
use crate::packet::address::Address;
use crate::packet::headers::{HOP_LIMIT, at, layer3, layer4};
use crate::packet::icmp_error::IcmpCause;
use crate::tables::published::Frontend;
use crate::tables::{Identity, Role};

/// Makes the packet an error for its sender, from `source` or else the first address that heddle has there. `None`,
/// and nothing changed, if it gets no answer.
pub fn answer(
    from: &Origin<'_>,
    source: Option<IpAddr>,
    offence: IcmpCause,
    packet: &mut Packet,
) -> Option<()> {
    match packet.layers.kind {
        Kind::Ipv4 => report_v4(from, source, offence, packet),
        Kind::Ipv6 => report_v6(from, source, offence, packet),
        Kind::Arp | Kind::Other | Kind::Malformed => None,
    }
}

fn report_v4(
    from: &Origin<'_>,
    source: Option<IpAddr>,
    offence: IcmpCause,
    packet: &mut Packet,
) -> Option<()> {
    let (ip, _) = layer3::<ipv4::Header>(packet)?;
    let (sender, length) = (ip.source(), ip.total_length.get());
    if !may_be_answered_v4(ip, packet) {
        return None;
    }
    let own = gateway(from).and_then(|gateway| gateway.v4.first());
    let source = match source {
        Some(IpAddr::V4(source)) => source,
        _ => own.copied().unwrap_or(ip.destination()),
    };
    let room = from.port.mtu.bytes().min(MAX_LEN_V4).checked_sub(REPORT_V4)?;
    let quoted = length.min(room);
    let report: &mut ReportV4 = insert(packet, quoted)?;
    *report = ReportV4::new(source, sender, offence, quoted);
    let start = usize::from(packet.layers.l3);
    ipv4::fill_checksum(packet.data_mut().get_mut(start..start + ipv4::HEADER_LEN)?);
    let sum = Sum::of(packet.data().get(start + ipv4::HEADER_LEN..)?).checksum();
    at::<ReportV4>(packet, packet.layers.l3)?.icmp.checksum = sum;
    finish(packet, ipv4::HEADER_LEN, protocol::ICMP)
}

fn report_v6(
    from: &Origin<'_>,
    source: Option<IpAddr>,
    offence: IcmpCause,
    packet: &mut Packet,
) -> Option<()> {
    let (ip, _) = layer3::<ipv6::Header>(packet)?;
    let (sender, payload) = (ip.source(), ip.payload_length.get());
    let length = payload.saturating_add(IPV6_HEADER);
    if !may_be_answered_v6(ip, packet) {
        return None;
    }
    // One that the sender can reach: of a link, or of more than one.
    let near = sender.is_unicast_link_local();
    let own = gateway(from)
        .and_then(|gateway| gateway.v6.iter().find(|own| own.is_unicast_link_local() == near));
    let source = match source {
        Some(IpAddr::V6(source)) if !near => source,
        _ => own.copied().unwrap_or(ip.destination()),
    };
    let room = from.port.mtu.bytes().min(MAX_LEN_V6).checked_sub(REPORT_V6)?;
    let quoted = length.min(room);
    let report: &mut ReportV6 = insert(packet, quoted)?;
    *report = ReportV6::new(source, sender, offence, quoted);
    let start = usize::from(packet.layers.l3) + ipv6::HEADER_LEN;
    let message = Sum::of(packet.data().get(start..)?);
    let report: &mut ReportV6 = at(packet, packet.layers.l3)?;
    let (ip, length) = (&report.ip, u32::from(report.ip.payload_length.get()));
    let pseudo =
        checksum::pseudo_v6(&ip.source_address, &ip.destination_address, protocol::ICMPV6, length);
    report.icmp.checksum = pseudo.combine(message).checksum();
    finish(packet, ipv6::HEADER_LEN, protocol::ICMPV6)
}

/// heddle itself, where the answer is its own to give: to a peer it is the station's that the packet
/// was for, since nobody else may send from here.
fn gateway<'t>(from: &Origin<'t>) -> Option<&'t Identity> {
    // A kernel discards a packet from its own address.
    let has_address = matches!(from.port.role, Role::Tunnel(_)) || from.port.bars.is_host_port();
    from.gateway.filter(|_| !has_address)
}

/// RFC 1122, 3.2.2: no error is sent about an error, about a later fragment, about what is for
/// several hosts, and to what is not one host.
fn may_be_answered_v4(ip: &ipv4::Header, packet: &Packet) -> bool {
    // Multicast, class E and the broadcast address are all that begins with three ones.
    let one_host = |address: Ipv4Addr| address.octets()[0] < 224;
    let is_published = || Frontend::slot_of(Address::v4(ip.destination_address)).is_some();
    let sender = ip.source();
    one_host(sender)
        && (one_host(ip.destination()) || is_published())
        && sender.octets()[0] != 0
        && !sender.is_loopback()
        && ip.fragment_offset_bytes() == 0
        && !(packet.layers.protocol == protocol::ICMP && is_error_v4(packet))
}

/// The errors of RFC 792; a message without a header is taken for one.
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

/// RFC 4443, 2.4 (e); later fragments get no answer here either, as in IPv4, nor does multicast,
/// which could.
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
        // Of a later one nothing is read behind the fragment header, so there it is. In front of a
        // first one's transport header there may be another: at worst that one gets no answer.
        let header = packet.get(upper.offset - size_of::<ipv6::Fragment>()..).unwrap_or_default();
        let first = ipv6::Fragment::ref_from_prefix(header)
            .is_ok_and(|(fragment, _)| fragment.offset_bytes() == 0);
        if !first {
            return true;
        }
    }
    // Errors have the lower half of all types; a redirect is as bad.
    upper.protocol == protocol::ICMPV6
        && upper_bytes.first().is_none_or(|&kind| kind < 128 || kind == icmpv6::REDIRECT)
}

/// Makes room for headers in front of the IP packet, of which the first `quoted` bytes stay. Ethernet
/// header and tags stay in front. `None`, and nothing changed, if there is no headroom.
fn insert<H>(packet: &mut Packet, quoted: u16) -> Option<&mut H>
where
    H: FromBytes + IntoBytes + KnownLayout + Immutable + Unaligned,
{
    let (l3, quoted) = (usize::from(packet.layers.l3), usize::from(quoted));
    let length = size_of::<H>() + l3 + quoted.min(packet.len().checked_sub(l3)?);
    packet.push_front(u16::try_from(size_of::<H>()).ok()?)?;
    packet.data_mut().copy_within(size_of::<H>()..size_of::<H>() + l3, 0);
    packet.set_len(length).then_some(())?;
    at(packet, packet.layers.l3)
}

/// Sends the frame back to its sender, and says what it is now.
pub(crate) fn finish(packet: &mut Packet, header: usize, protocol: u8) -> Option<()> {
    let l2: &mut ethernet::Header = at(packet, 0)?;
    (l2.source, l2.destination) = (l2.destination, l2.source);
    packet.layers.l4 = packet.layers.l3.checked_add(u8::try_from(header).ok()?)?;
    packet.layers.protocol = protocol;
    packet.offload = Offload { checksum: Checksum::Verified, ..Offload::PLAIN };
    Some(())
}

/// In front of what is quoted, over IPv4.
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct ReportV4 {
    ip: ipv4::Header,
    icmp: icmp::Header,
    unreachable: icmp::Unreachable,
}

/// In front of what is quoted, over IPv6.
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct ReportV6 {
    ip: ipv6::Header,
    icmp: icmpv6::Header,
    /// The MTU of what is too big, else zero.
    mtu: U32,
}

const REPORT_V4: u16 = 28;
const REPORT_V6: u16 = 48;
const _: () = assert!(size_of::<ReportV4>() == REPORT_V4 as usize);
const _: () = assert!(size_of::<ReportV6>() == REPORT_V6 as usize);

/// The longest ICMP error, in bytes (RFC 1812, 4.3.2.3).
const MAX_LEN_V4: u16 = 576;
/// The longest ICMPv6 error, in bytes: the minimum MTU (RFC 4443, 2.4 (c)).
const MAX_LEN_V6: u16 = 1280;
const IPV6_HEADER: u16 = 40;
/// Internetwork control (RFC 1812, 4.3.2.5).
const PRECEDENCE: u8 = 0xc0;

impl ReportV4 {
    /// Without checksums.
    fn new(source: Ipv4Addr, destination: Ipv4Addr, offence: IcmpCause, quoted: u16) -> Self {
        let (kind, code) = offence.v4();
        Self {
            ip: ipv4::Header {
                version_ihl: 0x45,
                type_of_service: PRECEDENCE,
                total_length: (REPORT_V4 + quoted).into(),
                identification: 0.into(),
                flags_fragment_offset: ipv4::DONT_FRAGMENT.into(),
                time_to_live: HOP_LIMIT,
                protocol: protocol::ICMP,
                header_checksum: 0.into(),
                source_address: source.octets(),
                destination_address: destination.octets(),
            },
            icmp: icmp::Header { kind, code, checksum: 0.into() },
            unreachable: icmp::Unreachable { unused: 0.into(), next_hop_mtu: offence.mtu().into() },
        }
    }
}

impl ReportV6 {
    /// Without a checksum.
    fn new(source: Ipv6Addr, destination: Ipv6Addr, offence: IcmpCause, quoted: u16) -> Self {
        let (kind, code) = offence.v6();
        Self {
            ip: ipv6::Header {
                version_class_flow: (6 << 28).into(),
                payload_length: (REPORT_V6 - IPV6_HEADER + quoted).into(),
                next_header: protocol::ICMPV6,
                hop_limit: HOP_LIMIT,
                source_address: source.octets(),
                destination_address: destination.octets(),
            },
            icmp: icmpv6::Header { kind, code, checksum: 0.into() },
            mtu: u32::from(offence.mtu()).into(),
        }
    }
}
