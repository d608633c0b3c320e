//! Parses the neighbour discovery messages (RFC 4861) from which heddle learns a guest's IPv6
//! addresses, and builds its probes.

use std::net::Ipv6Addr;
use std::time::Duration;

use dataplane::ids::MacAddr;
use dataplane::wire::discovery::{Kind, Message};
use dataplane::wire::{ethernet, icmpv6};
use ipnet::Ipv6Net;

use super::frames::icmpv6_frame;
use super::router::{AUTONOMOUS, ON_LINK, PREFIX_INFORMATION};

/// The offset of the source address in an untagged IPv6 frame.
const SOURCE_OFFSET: usize = ethernet::HEADER_LEN + 8;
const SOLICITED_NODES: u128 = 0xff02_0000_0000_0000_0000_0001_ff00_0000;

/// A valid message that concerns who may use an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discovery {
    /// A router advertises these prefixes of the link, each with its valid lifetime.
    Prefixes(Vec<(Ipv6Net, Duration)>),
    /// Duplicate address detection for this address (RFC 4862, 5.4).
    Probe(Ipv6Addr),
    /// A node advertises this address.
    Advertisement(Ipv6Addr),
}

impl Discovery {
    pub(super) fn parse(frame: &[u8]) -> Option<Self> {
        let Message { kind, source, options, .. } = Message::parse_untagged(frame)?;
        match kind {
            Kind::NeighborSolicitation(target) if source.is_unspecified() => {
                Some(Self::Probe(target))
            }
            Kind::NeighborAdvertisement(target) => Some(Self::Advertisement(target)),
            Kind::RouterAdvertisement => prefixes(options).map(Self::Prefixes),
            _ => None,
        }
    }
}

/// The prefixes that are on the link or for autoconfiguration; `None` if an option is malformed.
fn prefixes(mut options: &[u8]) -> Option<Vec<(Ipv6Net, Duration)>> {
    let mut prefixes = Vec::new();
    while let [kind, units, ..] = *options {
        let (option, rest) = options.split_at_checked(8 * usize::from(units))?;
        let body = option.get(2..)?;
        options = rest;
        if kind != PREFIX_INFORMATION {
            continue;
        }
        let (&[len, flags, lifetime @ ..], rest) = body.split_first_chunk::<6>()?;
        let prefix = Ipv6Net::new((*rest.last_chunk::<16>()?).into(), len).ok()?;
        if flags & (ON_LINK | AUTONOMOUS) != 0 {
            prefixes.push((prefix, Duration::from_secs(u32::from_be_bytes(lifetime).into())));
        }
    }
    Some(prefixes)
}

/// The source address of an untagged IPv6 frame of any length.
pub(super) fn ipv6_source(frame: &[u8]) -> Option<Ipv6Addr> {
    let is_ipv6 = *frame.get(12..14)? == ethernet::IPV6.to_be_bytes();
    let octets = frame.get(SOURCE_OFFSET..)?.first_chunk::<16>()?;
    is_ipv6.then(|| (*octets).into())
}

/// A probe of duplicate address detection in a guest's name.
pub fn probe(mac: MacAddr, target: Ipv6Addr) -> Vec<u8> {
    let header = [icmpv6::NEIGHBOR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
    let group = solicited_nodes(target);
    icmpv6_frame(mac, Ipv6Addr::UNSPECIFIED, group, &mut [&header[..], &target.octets()].concat())
}

/// The multicast group of an address's solicitations (RFC 4291, 2.7.1).
pub fn solicited_nodes(target: Ipv6Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(SOLICITED_NODES | target.to_bits() & 0xff_ffff)
}
