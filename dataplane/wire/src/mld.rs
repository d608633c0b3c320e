//! MLD: IPv6 multicast group membership (RFC 2710, RFC 3810), carried in ICMPv6.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use zerocopy::byteorder::network_endian::U16;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::group_records::{
    Interest, Message, Query, QueryTail, Record, build_report, group_address, parse_report,
    single_report,
};

/// Type: membership query.
pub const QUERY: u8 = 130;
/// Type: version 1 report.
pub const REPORT_V1: u8 = 131;
/// Type: version 1 done (leave).
pub const DONE: u8 = 132;
/// Type: version 2 report.
pub const REPORT_V2: u8 = 143;

/// The hop limit of MLD messages, which are never routed.
pub const HOP_LIMIT: u8 = 1;
/// The all-nodes group, the destination of general queries.
pub const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The destination of version 2 reports.
pub const V2_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x16);

/// The maximum number of records per report, so that it fits any Ethernet MTU.
pub const MAX_RECORDS: usize = 56;

/// A version 1 message, and the start of every query.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Header {
    /// The message type.
    pub kind: u8,
    /// Zero.
    pub code: u8,
    /// The checksum of the pseudo-header and the message.
    pub checksum: U16,
    /// The maximum response delay in milliseconds. Version 2 encodes large values as floating
    /// point.
    pub max_resp: U16,
    /// Zero.
    pub reserved: U16,
    /// The group address; zero in a general query.
    pub group: [u8; 16],
}

/// Whether this ICMPv6 type is an MLD message.
#[inline]
pub const fn is_of_membership(kind: u8) -> bool {
    matches!(kind, QUERY | REPORT_V1 | DONE | REPORT_V2)
}

/// Parses a message whose checksum was verified; `None` if it is truncated or inconsistent.
pub fn parse(message: &[u8]) -> Option<Message> {
    if *message.first()? == REPORT_V2 {
        return parse_report::<16>(message).map(Message::Report);
    }
    let (header, rest) = Header::ref_from_prefix(message).ok()?;
    match header.kind {
        QUERY => parse_query(header, rest).map(Message::Query),
        REPORT_V1 => single_report(header.group, Interest::Wanted),
        DONE => single_report(header.group, Interest::Left),
        _ => None,
    }
}

/// Parses a query. Its length distinguishes the versions (RFC 3810, 8.1).
fn parse_query(header: &Header, rest: &[u8]) -> Option<Query> {
    let max_resp_code = header.max_resp.get();
    let max_resp_ms = match (rest.len(), max_resp_code) {
        (0, _) | (4.., ..0x8000) => max_resp_code.into(),
        // A floating-point time code like IGMP's 8-bit one, with a 12-bit mantissa (RFC 3810,
        // 5.1.3).
        (4.., _) => u64::from(max_resp_code & 0xfff | 0x1000) << ((max_resp_code >> 12 & 7) + 3),
        _ => return None,
    };
    let group = match header.group {
        group if group == [0; 16] => None,
        group => Some(group_address(group)?),
    };
    Some(Query { group, patience: Duration::from_millis(max_resp_ms) })
}

/// Builds a version 2 query for one group or all, without its checksum. `max_response` is capped at
/// 32.7 s, and the query `interval` at 127 s. The robustness variable is 2.
pub fn query(group: Option<Ipv6Addr>, max_response: Duration, interval: u8) -> Vec<u8> {
    let max_resp_ms = u16::try_from(max_response.as_millis()).unwrap_or(u16::MAX).min(0x7fff);
    let header = Header {
        kind: QUERY,
        code: 0,
        checksum: U16::ZERO,
        max_resp: max_resp_ms.into(),
        reserved: U16::ZERO,
        group: group.unwrap_or(Ipv6Addr::UNSPECIFIED).octets(),
    };
    let v2_fields = QueryTail { flags: 2, qqic: interval.min(127), source_count: U16::ZERO };
    [header.as_bytes(), v2_fields.as_bytes()].concat()
}

/// Builds a version 2 report of state changes or of the current state, without its checksum. IPv4
/// groups and records beyond [`MAX_RECORDS`] are omitted.
pub fn report(records: &[Record], is_change: bool) -> Vec<u8> {
    let groups = records.iter().filter_map(|record| match record.group {
        IpAddr::V6(group) => Some((record.interest, group.octets())),
        IpAddr::V4(_) => None,
    });
    build_report(REPORT_V2, groups.take(MAX_RECORDS), is_change)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GROUP: Ipv6Addr = Ipv6Addr::new(0xff05, 0, 0, 0, 0, 0, 0, 0x67);

    fn test_records(count: u16) -> Vec<Record> {
        let interest = |n| if n % 2 == 0 { Interest::Wanted } else { Interest::Left };
        let group_for = |n| Ipv6Addr::new(0xff05, 0, 0, 0, 0, 0, 0, n).into();
        (0..count).map(|n| Record { group: group_for(n), interest: interest(n) }).collect()
    }

    #[test]
    fn older_protocol_versions_are_parsed() {
        let build_message = |kind, millis: u16| {
            let (checksum, reserved) = (U16::ZERO, U16::ZERO);
            let (group, max_resp) = (GROUP.octets(), millis.into());
            let header = Header { kind, code: 0, checksum, max_resp, reserved, group };
            header.as_bytes().to_vec()
        };
        let report_of =
            |interest| Some(Message::Report(vec![Record { group: GROUP.into(), interest }]));
        assert_eq!(parse(&build_message(REPORT_V1, 0)), report_of(Interest::Wanted));
        assert_eq!(parse(&build_message(DONE, 0)), report_of(Interest::Left));
        let max_response = Duration::from_millis(1000);
        let query = Message::Query(Query { group: Some(GROUP.into()), patience: max_response });
        assert_eq!(parse(&build_message(QUERY, 1000)), Some(query));
        assert_eq!(parse(&build_message(128, 0)), None, "an echo");
        assert_eq!(parse(&build_message(QUERY, 1000)[..23]), None, "truncated");
    }

    #[test]
    fn queries_and_reports_round_trip() {
        let query = query(None, Duration::from_secs(10), 125);
        let expected = Query { group: None, patience: Duration::from_secs(10) };
        assert_eq!(parse(&query), Some(Message::Query(expected)));
        let report = report(&test_records(33), true);
        assert_eq!(parse(&report), Some(Message::Report(test_records(33))));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic_the_parser(message in prop::collection::vec(any::<u8>(), 0..257), kind in 130u8..145) {
            let message = [&[kind], &message[..]].concat();
            let records = match parse(&message) {
                Some(Message::Report(records)) => records.len(),
                _ => 0,
            };
            prop_assert!(records <= message.len() / 20 + 1);
        }

        #[test]
        fn truncated_report_is_rejected(count in 1u16..33, cut in 1usize..20) {
            let report = report(&test_records(count), true);
            prop_assert_eq!(parse(&report[..report.len() - cut]), None);
        }
    }
}
