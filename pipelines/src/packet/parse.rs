//! The frame parser: finds a frame's MAC addresses and the offsets of its layers.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::GROUP_BIT;
use dataplane::memory::{Kind, Layers, Packet};
use dataplane::pipeline::{Step, Verdict};
use dataplane::wire::{arp, ethernet, ipv4, ipv6, protocol};
use zerocopy::IntoBytes;

use crate::drops;
use crate::packet::headers::split_header;

/// The maximum number of VLAN tags inside a segment: a service tag and a customer tag.
const MAX_VLAN_TAGS: usize = 2;

/// A frame's MAC addresses as integers ([`MacAddr::to_u64`](dataplane::ids::MacAddr::to_u64)),
/// which saves about 30 instructions per use over `MacAddr`. Stages pass them on, because the FDB's
/// acquire loads would make the compiler read the frame again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MacAddresses {
    /// The destination MAC.
    pub destination: u64,
    /// The source MAC.
    pub source: u64,
}

impl MacAddresses {
    #[inline(always)]
    pub(crate) fn of(header: &ethernet::Header) -> Self {
        // Loading two overlapping 64-bit words takes half the instructions of copying two 6-byte
        // addresses.
        let word_at = |at: usize| {
            header.as_bytes()[at..].first_chunk().copied().map_or(0, u64::from_be_bytes)
        };
        Self { destination: word_at(0) >> 16, source: word_at(4) & (u64::MAX >> 16) }
    }

    /// Whether the destination is multicast or broadcast.
    #[inline(always)]
    pub const fn is_to_group(self) -> bool {
        self.destination & GROUP_BIT != 0
    }
}

/// Drops a packet that has malformed headers or is shorter than an Ethernet header.
#[inline(always)]
pub fn complete(packet: &Packet) -> Step {
    if packet.layers.kind != Kind::Malformed {
        return Continue(());
    }
    let is_runt = packet.len() < ethernet::HEADER_LEN;
    Break(Verdict::Drop(if is_runt { drops::RUNT } else { drops::MALFORMED }))
}

/// Parses a frame outside the pipeline, allowing as many VLAN tags as an endpoint may send.
pub fn parse(frame: &[u8]) -> Layers {
    match split_header::<ethernet::Header>(frame) {
        Some((header, _)) => layers(frame, header.ethertype.get(), || false),
        None => MALFORMED,
    }
}

/// Parses the layers of a frame with a complete Ethernet header. `is_trunk` tells whether the
/// ingress port is a trunk, and is called only for tagged frames.
#[inline(always)]
pub(crate) fn layers(frame: &[u8], ethertype: u16, is_trunk: impl FnOnce() -> bool) -> Layers {
    match ethertype {
        ethernet::IPV4 => parse_ipv4(frame, ethernet::HEADER_LEN),
        ethernet::IPV6 => parse_ipv6(frame, ethernet::HEADER_LEN),
        ethernet::ARP => parse_arp(frame, ethernet::HEADER_LEN),
        tag if ethernet::is_tag(tag) => parse_tagged(frame, is_trunk),
        _ => layers_at(Kind::Other, ethernet::HEADER_LEN, 0, 0),
    }
}

/// The layers of an untagged IPv4 packet without options that is not a later fragment.
#[inline(always)]
pub(crate) fn parse_plain_ipv4(frame: &[u8], ethertype: u16) -> Option<Layers> {
    const L3_OFFSET: usize = ethernet::HEADER_LEN;
    let (header, rest) = split_header::<ipv4::Header>(frame.get(L3_OFFSET..)?)?;
    let total_len = usize::from(header.total_length.get());
    let is_plain = ethertype == ethernet::IPV4
        && header.version_ihl == 0x45
        && (ipv4::HEADER_LEN..=ipv4::HEADER_LEN + rest.len()).contains(&total_len)
        && header.fragment_offset_bytes() == 0;
    is_plain
        .then(|| layers_at(Kind::Ipv4, L3_OFFSET, L3_OFFSET + ipv4::HEADER_LEN, header.protocol))
}

/// The layers of an untagged IPv6 packet with TCP or UDP directly behind its header.
#[inline(always)]
pub(crate) fn parse_plain_ipv6(frame: &[u8], ethertype: u16) -> Option<Layers> {
    const L3_OFFSET: usize = ethernet::HEADER_LEN;
    let (header, rest) = split_header::<ipv6::Header>(frame.get(L3_OFFSET..)?)?;
    let is_plain = ethertype == ethernet::IPV6
        && header.is_version_6()
        && usize::from(header.payload_length.get()) <= rest.len()
        && matches!(header.next_header, protocol::TCP | protocol::UDP);
    is_plain
        .then(|| layers_at(Kind::Ipv6, L3_OFFSET, L3_OFFSET + ipv6::HEADER_LEN, header.next_header))
}

#[inline(never)]
fn parse_tagged(frame: &[u8], is_trunk: impl FnOnce() -> bool) -> Layers {
    // A frame on a trunk may have one more VLAN tag: the one that selects its segment.
    let max_tags = MAX_VLAN_TAGS + usize::from(is_trunk());
    let mut offset = ethernet::HEADER_LEN;
    for _ in 0..max_tags {
        let Some((tag, _)) = frame.get(offset..).and_then(split_header::<ethernet::Tag>) else {
            return MALFORMED;
        };
        offset += ethernet::TAG_LEN;
        match tag.ethertype.get() {
            ethernet::IPV4 => return parse_ipv4(frame, offset),
            ethernet::IPV6 => return parse_ipv6(frame, offset),
            ethernet::ARP => return parse_arp(frame, offset),
            tag if ethernet::is_tag(tag) => {}
            _ => return layers_at(Kind::Other, offset, 0, 0),
        }
    }
    // Too many tags. The receiver's kernel strips any number of priority tags, so the packet would
    // bypass the checks.
    MALFORMED
}

#[inline(always)]
fn parse_ipv4(frame: &[u8], l3: usize) -> Layers {
    let Some((header, rest)) = split_header::<ipv4::Header>(&frame[l3..]) else { return MALFORMED };
    let Some(options_len) = header.length().map(|length| length - ipv4::HEADER_LEN) else {
        return MALFORMED;
    };
    let total_len = usize::from(header.total_length.get());
    if total_len > ipv4::HEADER_LEN + rest.len() || total_len < ipv4::HEADER_LEN + options_len {
        return MALFORMED;
    }
    // A non-first fragment has no transport header.
    if header.fragment_offset_bytes() != 0 {
        return layers_at(Kind::Ipv4, l3, 0, 0);
    }
    layers_at(Kind::Ipv4, l3, l3 + ipv4::HEADER_LEN + options_len, header.protocol)
}

#[inline(always)]
fn parse_ipv6(frame: &[u8], l3: usize) -> Layers {
    let Some((header, rest)) = split_header::<ipv6::Header>(&frame[l3..]) else { return MALFORMED };
    let payload_len = usize::from(header.payload_length.get());
    if !header.is_version_6() || payload_len > rest.len() {
        return MALFORMED;
    }
    match header.next_header {
        next @ (protocol::TCP | protocol::UDP | protocol::ICMPV6) => {
            layers_at(Kind::Ipv6, l3, l3 + ipv6::HEADER_LEN, next)
        }
        _ => parse_ipv6_extensions(&frame[l3..l3 + ipv6::HEADER_LEN + payload_len], l3),
    }
}

#[inline(never)]
fn parse_ipv6_extensions(packet: &[u8], l3: usize) -> Layers {
    match ipv6::upper_layer(packet) {
        None => MALFORMED,
        Some(upper) if upper.fragment || upper.protocol == protocol::NO_NEXT_HEADER => {
            layers_at(Kind::Ipv6, l3, 0, 0)
        }
        Some(upper) => layers_at(Kind::Ipv6, l3, l3 + upper.offset, upper.protocol),
    }
}

#[inline(always)]
fn parse_arp(frame: &[u8], l3: usize) -> Layers {
    match split_header::<arp::Packet>(&frame[l3..]) {
        Some((packet, _)) if packet.is_ethernet_ipv4() => layers_at(Kind::Arp, l3, 0, 0),
        _ => MALFORMED,
    }
}

/// Builds the layer offsets. A packet with an offset above 255 is marked malformed, since its
/// transport header could not be checked.
#[inline(always)]
fn layers_at(kind: Kind, l3: usize, l4: usize, protocol: u8) -> Layers {
    let make_layers = |l3, l4, protocol| Layers { kind, l3, l4, protocol, ..Layers::UNKNOWN };
    match (u8::try_from(l3), u8::try_from(l4)) {
        (Ok(l3), Ok(l4)) if l4 > 0 => make_layers(l3, l4, protocol),
        (Ok(l3), Ok(_)) => make_layers(l3, 0, 0),
        _ => MALFORMED,
    }
}

pub(crate) const MALFORMED: Layers = Layers { kind: Kind::Malformed, ..Layers::UNKNOWN };
