//! Multicast group membership: parses [`igmp`] and [`mld`] messages from whole frames.
//!
//! Source filters are ignored: joining a group for some sources joins it for all (RFC 3376, 6.4,
//! without its source timers).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use zerocopy::byteorder::network_endian::U16;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::checksum::{Sum, pseudo_v6};
use super::layers::{Layers, Version};
use super::{ethernet, igmp, ipv4, ipv6, mld, protocol};
#[doc(hidden)]
pub use crate::released::wire::membership::*;

/// An IGMP or MLD message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// A membership query.
    Query(Query),
    /// A membership report or leave.
    Report(Vec<Record>),
}

/// A membership query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Query {
    /// The queried group; `None` in a general query.
    pub group: Option<IpAddr>,
    /// The maximum response time.
    pub patience: Duration,
}

/// A report's record for one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record {
    /// The group.
    pub group: IpAddr,
    /// Whether the sender joins or leaves.
    pub wish: Interest,
}

/// Whether a host listens to a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interest {
    /// The host is a member.
    Wanted,
    /// The host has left the group, or some of its sources. Other members may remain.
    Left,
}

/// The fields after the header of an IGMPv3 or MLDv2 query, without its sources (RFC 3376, 4.1; RFC
/// 3810, 5.1).
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub(super) struct Tail {
    pub(super) flags: u8,
    pub(super) interval: u8,
    pub(super) sources: U16,
}

/// The header of an IGMPv3 or MLDv2 report (RFC 3376, 4.2; RFC 3810, 5.2).
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
struct Report {
    kind: u8,
    reserved: u8,
    checksum: U16,
    more: U16,
    records: U16,
}

/// The header of a group record. Source addresses and auxiliary data follow.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
struct GroupRecord<const OCTETS: usize> {
    kind: u8,
    /// The length of the auxiliary data, in 4-byte words.
    auxiliary: u8,
    sources: U16,
    group: [u8; OCTETS],
}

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

/// Messages are from link-local addresses (RFC 3810, 5); reports also from hosts that have none yet
/// (RFC 3590, 4).
fn parse_v6(packet: &[u8], protocol: u8, payload: &[u8]) -> Option<ReceivedMessage> {
    let (ip, _) = ipv6::Header::ref_from_prefix(packet).ok()?;
    let length = u32::try_from(payload.len()).ok()?;
    let (source, destination) = (&ip.source_address, &ip.destination_address);
    let pseudo = pseudo_v6(source, destination, protocol::ICMPV6, length);
    let is_valid = protocol == protocol::ICMPV6
        && ip.hop_limit == mld::HOP_LIMIT
        && pseudo.combine(Sum::of(payload)).is_right();
    let message = is_valid.then(|| mld::parse(payload))??;
    let source = ip.source();
    let reports = matches!(message, Message::Report(_));
    let local = source.is_unicast_link_local() || source.is_unspecified() && reports;
    local.then_some(ReceivedMessage { source: source.into(), message })
}

/// Decodes an 8-bit time code, which is floating-point from 128 on (RFC 3376, 4.1.1).
pub(super) fn decode(code: u8) -> u32 {
    let (exponent, mantissa) = (code >> 4 & 7, code & 0xf);
    match code {
        ..128 => code.into(),
        _ => u32::from(mantissa | 0x10) << (exponent + 3),
    }
}

/// Parses an IGMPv3 or MLDv2 report. `group` converts the group addresses.
pub(super) fn read_report<const OCTETS: usize>(
    message: &[u8],
    group: impl Fn([u8; OCTETS]) -> Option<IpAddr>,
) -> Option<Vec<Record>> {
    let (report, mut rest) = Report::ref_from_prefix(message).ok()?;
    let mut records = Vec::new();
    for _ in 0..report.records.get() {
        let (record, after) = GroupRecord::ref_from_prefix(rest).ok()?;
        let sources = record.sources.get();
        rest = after.get(OCTETS * usize::from(sources) + 4 * usize::from(record.auxiliary)..)?;
        let group = group(record.group)?;
        records.extend(
            interest_of(record.kind, sources).map(|interest| Record { group, wish: interest }),
        );
    }
    Some(records)
}

/// Builds an IGMPv3 or MLDv2 report of state changes or of the current state, without its checksum.
pub(super) fn write_report<const OCTETS: usize>(
    kind: u8,
    records: impl Iterator<Item = (Interest, [u8; OCTETS])>,
    changed: bool,
) -> Vec<u8> {
    let (mut body, mut count) = (Vec::new(), 0);
    for (interest, group) in records {
        let (kind, sources) = (record_kind(interest, changed), U16::ZERO);
        let record = GroupRecord { kind, auxiliary: 0, sources, group };
        body.extend_from_slice(record.as_bytes());
        count += 1;
    }
    let (checksum, more, records) = (U16::ZERO, U16::ZERO, U16::new(count));
    let report = Report { kind, reserved: 0, checksum, more, records };
    [report.as_bytes(), &body].concat()
}

/// Whether a record joins or leaves its group, from its type and source count (RFC 3376, 4.2.12;
/// RFC 3810, 5.2.12); `None` if it does neither or its type is unknown.
fn interest_of(kind: u8, sources: u16) -> Option<Interest> {
    match (kind, sources) {
        (IS_EXCLUDE | TO_EXCLUDE, _) => Some(Interest::Wanted),
        (IS_INCLUDE | TO_INCLUDE | ALLOW_NEW, 1..) => Some(Interest::Wanted),
        (TO_INCLUDE, 0) | (BLOCK_OLD, 1..) => Some(Interest::Left),
        _ => None,
    }
}

/// The record type for a join or a leave, as a state change or as the current state.
const fn record_kind(interest: Interest, changed: bool) -> u8 {
    match (interest, changed) {
        (Interest::Wanted, false) => IS_EXCLUDE,
        (Interest::Wanted, true) => TO_EXCLUDE,
        (Interest::Left, false) => IS_INCLUDE,
        (Interest::Left, true) => TO_INCLUDE,
    }
}

const IS_INCLUDE: u8 = 1;
const IS_EXCLUDE: u8 = 2;
const TO_INCLUDE: u8 = 3;
const TO_EXCLUDE: u8 = 4;
const ALLOW_NEW: u8 = 5;
const BLOCK_OLD: u8 = 6;

/// The address, if it is multicast.
pub(super) fn group_v4(octets: [u8; 4]) -> Option<IpAddr> {
    let group = Ipv4Addr::from(octets);
    group.is_multicast().then_some(group.into())
}

/// The address, if it is multicast.
pub(super) fn group_v6(octets: [u8; 16]) -> Option<IpAddr> {
    let group = Ipv6Addr::from(octets);
    group.is_multicast().then_some(group.into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn record_types_map_to_join_leave_or_nothing() {
        assert_eq!(
            [interest_of(1, 0), interest_of(5, 0), interest_of(6, 0), interest_of(9, 1)],
            [None; 4]
        );
        assert_eq!(
            [interest_of(1, 1), interest_of(3, 1), interest_of(5, 1), interest_of(2, 0)],
            [Some(Interest::Wanted); 4]
        );
        assert_eq!([interest_of(3, 0), interest_of(6, 1)], [Some(Interest::Left); 2]);
    }

    #[test]
    fn time_codes_from_128_are_floating_point() {
        assert_eq!([decode(100), decode(0x80), decode(0xff)], [100, 128, 31_744]);
    }

    /// An IPv4 packet with a report of this many groups.
    fn frame(groups: u8) -> Vec<u8> {
        let record =
            |n| Record { group: Ipv4Addr::new(239, 1, 2, n).into(), wish: Interest::Wanted };
        let message = igmp::report(&(0..groups).map(record).collect::<Vec<_>>(), true);
        let length = u16::try_from(ipv4::HEADER_LEN + message.len()).unwrap();
        let mut header = ipv4::Header {
            version_ihl: 0x45,
            type_of_service: 0,
            total_length: length.into(),
            identification: 0.into(),
            flags_fragment_offset: 0.into(),
            time_to_live: igmp::TIME_TO_LIVE,
            protocol: protocol::IGMP,
            header_checksum: 0.into(),
            source_address: [10, 0, 9, 67],
            destination_address: igmp::V3_ROUTERS.octets(),
        }
        .as_bytes()
        .to_vec();
        ipv4::fill_checksum(&mut header);
        [&[1, 0, 0x5e, 0, 0, 22, 2, 0, 0, 0, 0, 1, 8, 0], &header[..], &message].concat()
    }

    proptest! {
        /// Any flipped bit after the MAC addresses is detected, and truncation never panics.
        #[test]
        fn valid_frames_parse_and_bit_flips_are_rejected(groups in 0u8..67, at in 0usize..4096, cut in 0usize..67) {
            let good = frame(groups);
            let received = parse(&good).expect("the frame is valid");
            prop_assert_eq!(received.source, IpAddr::from([10, 0, 9, 67]));
            let Message::Report(records) = received.message else { panic!("it is a report") };
            prop_assert_eq!(records.len(), usize::from(groups));
            let mut bad = good.clone();
            let bit = at % (8 * (good.len() - 12)) + 8 * 12;
            bad[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(parse(&bad), None, "bit {}", bit);
            bad.truncate(bad.len() - cut.min(bad.len()));
            let _ = parse(&bad);
        }

        #[test]
        fn arbitrary_bytes_never_panic_the_parser(frame in prop::collection::vec(any::<u8>(), 0..257)) {
            let _ = parse(&frame);
        }
    }
}
