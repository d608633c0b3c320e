//! The message types and the report format that IGMP and MLD share.

use std::net::IpAddr;
use std::time::Duration;

use zerocopy::byteorder::network_endian::U16;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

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
    pub interest: Interest,
}

/// Whether a host listens to a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interest {
    /// The host is a member.
    Wanted,
    /// The host has left the group, or stopped listening to some of its sources. Other hosts may
    /// still be members.
    Left,
}

/// The fields after the header of an IGMPv3 or MLDv2 query, without its sources (RFC 3376, 4.1; RFC
/// 3810, 5.1).
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct QueryTail {
    pub(super) flags: u8,
    pub(super) qqic: u8,
    pub(super) source_count: U16,
}

/// The header of an IGMPv3 or MLDv2 report (RFC 3376, 4.2; RFC 3810, 5.2).
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Report {
    kind: u8,
    reserved: u8,
    checksum: U16,
    reserved2: U16,
    record_count: U16,
}

/// The header of a group record. Source addresses and auxiliary data follow.
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct GroupRecord<const OCTETS: usize> {
    kind: u8,
    /// The length of the auxiliary data, in 4-byte words.
    aux_words: u8,
    source_count: U16,
    group: [u8; OCTETS],
}

/// Decodes an 8-bit time code, which is floating-point from 128 on (RFC 3376, 4.1.1).
pub(super) fn decode_time(code: u8) -> u32 {
    let exponent = code >> 4 & 7;
    let mantissa = code & 0xf;
    match code {
        ..128 => code.into(),
        _ => u32::from(mantissa | 0x10) << (exponent + 3),
    }
}

/// Parses an IGMPv3 or MLDv2 report, whose addresses have `OCTETS` bytes.
pub(super) fn parse_report<const OCTETS: usize>(message: &[u8]) -> Option<Vec<Record>>
where
    [u8; OCTETS]: Into<IpAddr>,
{
    let (report, mut rest) = Report::ref_from_prefix(message).ok()?;
    let mut records = Vec::new();
    for _ in 0..report.record_count.get() {
        let (record, tail) = GroupRecord::<OCTETS>::ref_from_prefix(rest).ok()?;
        let source_count = record.source_count.get();
        rest =
            tail.get(OCTETS * usize::from(source_count) + 4 * usize::from(record.aux_words)..)?;
        let group = group_address(record.group)?;
        records.extend(
            interest_of(record.kind, source_count).map(|interest| Record { group, interest }),
        );
    }
    Some(records)
}

/// Builds an IGMPv3 or MLDv2 report of state changes or of the current state, without its checksum.
pub(super) fn build_report<const OCTETS: usize>(
    kind: u8,
    records: impl Iterator<Item = (Interest, [u8; OCTETS])>,
    is_change: bool,
) -> Vec<u8> {
    let mut body = Vec::new();
    let mut count = 0;
    for (interest, group) in records {
        let kind = record_kind(interest, is_change);
        let source_count = U16::ZERO;
        let record = GroupRecord { kind, aux_words: 0, source_count, group };
        body.extend_from_slice(record.as_bytes());
        count += 1;
    }
    let checksum = U16::ZERO;
    let reserved2 = U16::ZERO;
    let record_count = U16::new(count);
    let report = Report { kind, reserved: 0, checksum, reserved2, record_count };
    [report.as_bytes(), &body].concat()
}

/// Whether a record joins or leaves its group, from its type and source count (RFC 3376, 4.2.12;
/// RFC 3810, 5.2.12); `None` if it does neither or its type is unknown.
fn interest_of(kind: u8, sources: u16) -> Option<Interest> {
    match (kind, sources) {
        (MODE_IS_EXCLUDE | CHANGE_TO_EXCLUDE, _) => Some(Interest::Wanted),
        (MODE_IS_INCLUDE | CHANGE_TO_INCLUDE | ALLOW_NEW_SOURCES, 1..) => Some(Interest::Wanted),
        (CHANGE_TO_INCLUDE, 0) | (BLOCK_OLD_SOURCES, 1..) => Some(Interest::Left),
        _ => None,
    }
}

/// The record type for a join or a leave, as a state change or as the current state.
const fn record_kind(interest: Interest, is_change: bool) -> u8 {
    match (interest, is_change) {
        (Interest::Wanted, false) => MODE_IS_EXCLUDE,
        (Interest::Wanted, true) => CHANGE_TO_EXCLUDE,
        (Interest::Left, false) => MODE_IS_INCLUDE,
        (Interest::Left, true) => CHANGE_TO_INCLUDE,
    }
}

const MODE_IS_INCLUDE: u8 = 1;
const MODE_IS_EXCLUDE: u8 = 2;
const CHANGE_TO_INCLUDE: u8 = 3;
const CHANGE_TO_EXCLUDE: u8 = 4;
const ALLOW_NEW_SOURCES: u8 = 5;
const BLOCK_OLD_SOURCES: u8 = 6;

/// Converts octets to a group address; `None` if it is not multicast.
pub(super) fn group_address(octets: impl Into<IpAddr>) -> Option<IpAddr> {
    Some(octets.into()).filter(IpAddr::is_multicast)
}

/// Makes the message for a report or leave of the older protocol versions, which name a single
/// group.
pub(super) fn single_report(group: impl Into<IpAddr>, interest: Interest) -> Option<Message> {
    Some(Message::Report(vec![Record { group: group_address(group)?, interest }]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_record_types_map_to_join_leave_or_ignore() {
        let interests_of =
            |records: [(u8, u16); 4]| records.map(|(kind, sources)| interest_of(kind, sources));
        assert_eq!(interests_of([(1, 0), (5, 0), (6, 0), (9, 1)]), [None; 4]);
        assert_eq!(interests_of([(1, 1), (3, 1), (5, 1), (2, 0)]), [Some(Interest::Wanted); 4]);
        assert_eq!([interest_of(3, 0), interest_of(6, 1)], [Some(Interest::Left); 2]);
    }

    #[test]
    fn max_response_codes_from_128_decode_as_floating_point() {
        assert_eq!([decode_time(100), decode_time(0x80), decode_time(0xff)], [100, 128, 31_744]);
    }
}
