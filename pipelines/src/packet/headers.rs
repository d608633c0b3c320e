//! Typed access to a parsed packet's headers, and the small rewrites that several stages share.

use dataplane::ids::MacAddr;
use dataplane::memory::{Kind, Packet};
use dataplane::wire::checksum::Sum;
use dataplane::wire::{self, checksum, ethernet, ipv4, ipv6};
use zerocopy::IntoBytes;

/// The header at the packet's layer 3, and what follows it.
#[inline(always)]
pub fn layer3<T: wire::HeaderLayout>(packet: &Packet) -> Option<(&T, &[u8])> {
    split_header(packet.data().get(usize::from(packet.layers.l3)..)?)
}

/// The header at the packet's layer 4, if it has one, and what follows it.
#[inline(always)]
pub fn layer4<T: wire::HeaderLayout>(packet: &Packet) -> Option<(&T, &[u8])> {
    match packet.layers.l4 {
        0 => None,
        offset => split_header(packet.data().get(usize::from(offset)..)?),
    }
}

#[inline(always)]
pub(crate) fn split_header<T: wire::HeaderLayout>(bytes: &[u8]) -> Option<(&T, &[u8])> {
    T::ref_from_prefix(bytes).ok()
}

#[inline(always)]
pub(crate) fn header_at<T: wire::HeaderLayout>(bytes: &[u8], offset: usize) -> Option<&T> {
    split_header(bytes.get(offset..)?).map(|(header, _)| header)
}

pub(crate) fn header_mut<T: wire::HeaderLayout + IntoBytes>(
    packet: &mut Packet,
    offset: u8,
) -> Option<&mut T> {
    let bytes = packet.data_mut().get_mut(usize::from(offset)..)?;
    T::mut_from_prefix(bytes).ok().map(|(header, _)| header)
}

pub(crate) fn address_to_sender(mac: MacAddr, packet: &mut Packet) -> Option<()> {
    let header: &mut ethernet::Header = header_mut(packet, 0)?;
    header.destination = header.source;
    header.source = mac;
    Some(())
}

/// Whether a packet is IPv4 with a wrong header checksum.
#[inline]
pub(crate) fn has_bad_ipv4_header(packet: &Packet) -> bool {
    let l3 = usize::from(packet.layers.l3);
    let ip = layer3::<ipv4::Header>(packet);
    let get_header = || packet.data().get(l3..l3 + ip?.0.length()?);
    packet.layers.kind == Kind::Ipv4
        && get_header().is_some_and(|header| !Sum::of(header).is_right())
}

/// The TTL or hop limit of packets that the gateway originates (RFC 1700).
pub(crate) const HOP_LIMIT: u8 = 64;

/// Decrements the TTL or hop limit. The IPv4 checksum is updated incrementally, with the TTL as the
/// upper byte of its word (RFC 1624).
pub(crate) fn decrement_ttl(packet: &mut Packet) {
    let l3 = packet.layers.l3;
    if packet.layers.kind == Kind::Ipv6 {
        if let Some(ip) = header_mut::<ipv6::Header>(packet, l3) {
            ip.hop_limit = ip.hop_limit.saturating_sub(1);
        }
    } else if let Some(ip) = header_mut::<ipv4::Header>(packet, l3) {
        let old_sum = Sum::word(u16::from(ip.time_to_live) << 8);
        ip.time_to_live = ip.time_to_live.saturating_sub(1);
        let new_sum = Sum::word(u16::from(ip.time_to_live) << 8);
        ip.header_checksum = checksum::update(ip.header_checksum, old_sum, new_sum);
    }
}
