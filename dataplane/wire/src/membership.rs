//! Multicast group membership: parses [`igmp`] and [`mld`] messages from whole frames.
//!
//! Source filters are ignored: joining a group for some sources joins it for all (RFC 3376, 6.4,
//! without its source timers).

use std::net::IpAddr;

use zerocopy::FromBytes;

use super::checksum::{Sum, pseudo_v6};
pub use super::group_records::{Interest, Message, Query, Record};
use super::layers::{Layers, Version};
use super::{ethernet, igmp, ipv4, ipv6, mld, protocol};

/// A message and its sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedMessage {
    /// The sender's address.
    pub source: IpAddr,
    /// The message.
    pub message: Message,
}

/// Whether a group is link-local, and so flooded without membership: 224.0.0.0/24 (RFC 4541,
/// 2.1.2), and the well-known interface-local and link-local groups (RFC 4291, 2.7.1).
#[inline]
pub const fn is_link_scoped(group: IpAddr) -> bool {
    match group {
        IpAddr::V4(group) => matches!(group.octets(), [224, 0, 0, _]),
        IpAddr::V6(group) => matches!(group.octets(), [0xff, 0x01 | 0x02, ..]),
    }
}

/// Parses the message in an untagged frame; `None` if there is none, or it is corrupt or not from
/// this link. The router alert option is not required (RFC 4541, 2.1.1).
pub fn parse(frame: &[u8]) -> Option<ReceivedMessage> {
    let layers = Layers::of(frame)?;
    if layers.l3 != ethernet::HEADER_LEN || layers.fragment {
        return None;
    }
    let payload = frame.get(layers.l4..layers.end)?;
    match layers.version {
        Version::V4 => parse_v4(&frame[layers.l3..], layers.protocol, payload),
        Version::V6 => parse_v6(&frame[layers.l3..], layers.protocol, payload),
    }
}

fn parse_v4(packet: &[u8], protocol: u8, payload: &[u8]) -> Option<ReceivedMessage> {
    let (ip, _) = ipv4::Header::ref_from_prefix(packet).ok()?;
    let header = packet.get(..ip.length()?)?;
    let is_valid = protocol == protocol::IGMP
        && ip.time_to_live == igmp::TIME_TO_LIVE
        && Sum::of(header).is_right()
        && Sum::of(payload).is_right();
    let message = is_valid.then(|| igmp::parse(payload))??;
    Some(ReceivedMessage { source: ip.source().into(), message })
}

/// Parses an MLD message. Its source must be link-local (RFC 3810, 5), or for a report may be
/// unspecified (RFC 3590, 4).
fn parse_v6(packet: &[u8], protocol: u8, payload: &[u8]) -> Option<ReceivedMessage> {
    let (ip, _) = ipv6::Header::ref_from_prefix(packet).ok()?;
    let length = u32::try_from(payload.len()).ok()?;
    let source = &ip.source_address;
    let destination = &ip.destination_address;
    let pseudo_sum = pseudo_v6(source, destination, protocol::ICMPV6, length);
    let is_valid = protocol == protocol::ICMPV6
        && ip.hop_limit == mld::HOP_LIMIT
        && pseudo_sum.combine(Sum::of(payload)).is_right();
    let message = is_valid.then(|| mld::parse(payload))??;
    let source = ip.source();
    let is_report = matches!(message, Message::Report(_));
    let is_on_link = source.is_unicast_link_local() || source.is_unspecified() && is_report;
    is_on_link.then_some(ReceivedMessage { source: source.into(), message })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use etherparse::{IpNumber, Ipv4Header};
    use proptest::prelude::*;

    use super::*;

    fn report_frame(groups: u8) -> Vec<u8> {
        let record_for =
            |n| Record { group: Ipv4Addr::new(239, 1, 2, n).into(), interest: Interest::Wanted };
        let message = igmp::report(&(0..groups).map(record_for).collect::<Vec<_>>(), true);
        let length = u16::try_from(message.len()).unwrap();
        let (ttl, to) = (igmp::TIME_TO_LIVE, igmp::V3_ROUTERS.octets());
        let mut ip = Ipv4Header::new(length, ttl, IpNumber::IGMP, [10, 0, 9, 67], to).unwrap();
        ip.header_checksum = ip.calc_header_checksum();
        [&[1, 0, 0x5e, 0, 0, 22, 2, 0, 0, 0, 0, 1, 8, 0], &ip.to_bytes()[..], &message].concat()
    }

    proptest! {
        /// Any flipped bit after the MAC addresses is detected, and truncation never panics.
        #[test]
        fn valid_frames_parse_and_bit_flips_are_rejected(groups in 0u8..67, position in 0usize..4096, cut in 0usize..67) {
            let valid_frame = report_frame(groups);
            let received = parse(&valid_frame).expect("the frame is valid");
            prop_assert_eq!(received.source, IpAddr::from([10, 0, 9, 67]));
            let Message::Report(records) = received.message else { panic!("it is a report") };
            prop_assert_eq!(records.len(), usize::from(groups));
            let mut corrupt = valid_frame.clone();
            let bit = position % (8 * (valid_frame.len() - 12)) + 8 * 12;
            corrupt[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(parse(&corrupt), None, "bit {}", bit);
            corrupt.truncate(corrupt.len() - cut.min(corrupt.len()));
            let _ = parse(&corrupt);
        }

        #[test]
        fn arbitrary_bytes_never_panic_the_parser(frame in prop::collection::vec(any::<u8>(), 0..257)) {
            let _ = parse(&frame);
        }
    }
}
