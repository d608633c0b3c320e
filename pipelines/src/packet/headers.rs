//! Typed access to a parsed packet's headers, and the small rewrites that several stages share.

use dataplane::ids::MacAddr;
use dataplane::memory::{Kind, Packet};
use dataplane::wire::checksum::Sum;
use dataplane::wire::{checksum, ethernet, ipv4, ipv6};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The header at the packet's layer 3, and what follows it.
#[inline(always)]
pub fn layer3<T>(packet: &Packet) -> Option<(&T, &[u8])>
where
    T: FromBytes + zerocopy::KnownLayout + zerocopy::Immutable + zerocopy::Unaligned,
{
    view(packet.data().get(usize::from(packet.layers.l3)..)?)
}

/// The header at the packet's layer 4, if it has one, and what follows it.
#[inline(always)]
pub fn layer4<T>(packet: &Packet) -> Option<(&T, &[u8])>
where
    T: FromBytes + zerocopy::KnownLayout + zerocopy::Immutable + zerocopy::Unaligned,
{
    match packet.layers.l4 {
        0 => None,
        offset => view(packet.data().get(usize::from(offset)..)?),
    }
}

#[inline(always)]
pub(crate) fn view<T>(bytes: &[u8]) -> Option<(&T, &[u8])>
where
    T: FromBytes + zerocopy::KnownLayout + zerocopy::Immutable + zerocopy::Unaligned,
{
    T::ref_from_prefix(bytes).ok()
}

/// The header at `offset`, writable.
pub(crate) fn at<T>(packet: &mut Packet, offset: u8) -> Option<&mut T>
where
    T: FromBytes + IntoBytes + KnownLayout + Immutable + Unaligned,
{
    let bytes = packet.data_mut().get_mut(usize::from(offset)..)?;
    T::mut_from_prefix(bytes).ok().map(|(header, _)| header)
}

/// Sends the frame back to its source, from `mac`.
pub(crate) fn turn_around(mac: MacAddr, packet: &mut Packet) -> Option<()> {
    let header: &mut ethernet::Header = at(packet, 0)?;
    header.destination = header.source;
    header.source = mac;
    Some(())
}

/// The hop limit of what the gateway sends (RFC 1700).
pub(crate) const HOP_LIMIT: u8 = 64;

/// Takes one off that, and for IPv4 out of the header's checksum, in which it is an upper byte (RFC 1624).
pub(crate) fn count_hop(packet: &mut Packet) {
    let l3 = packet.layers.l3;
    if packet.layers.kind == Kind::Ipv6 {
        if let Some(ip) = at::<ipv6::Header>(packet, l3) {
            ip.hop_limit = ip.hop_limit.saturating_sub(1);
        }
    } else if let Some(ip) = at::<ipv4::Header>(packet, l3) {
        let old = Sum::word(u16::from(ip.time_to_live) << 8);
        ip.time_to_live = ip.time_to_live.saturating_sub(1);
        let new = Sum::word(u16::from(ip.time_to_live) << 8);
        ip.header_checksum = checksum::update(ip.header_checksum, old, new);
    }
}
