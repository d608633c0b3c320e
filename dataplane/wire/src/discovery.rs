//! Parses and validates neighbour discovery (RFC 4861, 6.1 and 7.1) outside the data path.

use std::net::Ipv6Addr;

use zerocopy::FromBytes;

use crate::checksum::{Sum, pseudo_v6};
use crate::ids::MacAddr;
use crate::layers::Layers;
use crate::{ethernet, icmpv6, ipv6, protocol};

/// The bytes between the ICMPv6 header and the options of a router solicitation, and of an
/// advertisement.
const ROUTER_SOLICITATION_LEN: usize = 4;
const ROUTER_ADVERTISEMENT_LEN: usize = 12;

/// A valid message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message<'f> {
    /// The frame's source address.
    pub source_mac: MacAddr,
    /// Whether the frame has a VLAN tag.
    pub is_tagged: bool,
    /// The packet's source address. It is unspecified in duplicate address detection.
    pub source: Ipv6Addr,
    /// The type, with the target address.
    pub kind: Kind,
    /// The options, which are not validated.
    pub options: &'f [u8],
}

/// The type of a [`Message`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A host looks for routers.
    RouterSolicitation,
    /// A router describes the link.
    RouterAdvertisement,
    /// A node asks for this address.
    NeighborSolicitation(Ipv6Addr),
    /// A node says that it has this address.
    NeighborAdvertisement(Ipv6Addr),
}

impl<'f> Message<'f> {
    /// Parses an Ethernet frame. A fragment is no valid message (RFC 6980).
    pub fn parse(frame: &'f [u8]) -> Option<Self> {
        let layers = Layers::of(frame).filter(|layers| layers.protocol == protocol::ICMPV6)?;
        let (link, _) = ethernet::Header::ref_from_prefix(frame).ok()?;
        let (ip, _) = ipv6::Header::ref_from_prefix(frame.get(layers.l3..)?).ok()?;
        let message = frame.get(layers.l4..layers.end)?;
        let (icmp, body) = icmpv6::Header::ref_from_prefix(message).ok()?;
        let length = u32::try_from(message.len()).ok()?;
        let pseudo_header =
            pseudo_v6(&ip.source_address, &ip.destination_address, protocol::ICMPV6, length);
        let is_valid = layers.version == crate::layers::Version::V6
            && !layers.fragment
            && ip.hop_limit == icmpv6::NEIGHBOR_HOP_LIMIT
            && icmp.code == 0
            && pseudo_header.combine(Sum::of(message)).is_right();
        let neighbor = |kind: fn(Ipv6Addr) -> Kind| {
            let (neighbor, options) = icmpv6::Neighbor::ref_from_prefix(body).ok()?;
            Some((kind(neighbor.target()), options))
        };
        let source = ip.source();
        let (kind, options) = match icmp.kind {
            _ if !is_valid => return None,
            icmpv6::ROUTER_SOLICITATION => {
                (Kind::RouterSolicitation, body.get(ROUTER_SOLICITATION_LEN..)?)
            }
            icmpv6::ROUTER_ADVERTISEMENT if source.is_unicast_link_local() => {
                (Kind::RouterAdvertisement, body.get(ROUTER_ADVERTISEMENT_LEN..)?)
            }
            icmpv6::NEIGHBOR_SOLICITATION => neighbor(Kind::NeighborSolicitation)?,
            icmpv6::NEIGHBOR_ADVERTISEMENT => neighbor(Kind::NeighborAdvertisement)?,
            _ => return None,
        };
        let is_tagged = layers.l3 != ethernet::HEADER_LEN;
        Some(Self { source_mac: link.source, is_tagged, source, kind, options })
    }

    /// Like [`Self::parse`], for a frame without a VLAN tag.
    pub fn parse_untagged(frame: &'f [u8]) -> Option<Self> {
        Self::parse(frame).filter(|message| !message.is_tagged)
    }
}
