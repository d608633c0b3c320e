//! IGMP: IPv4 multicast group membership (RFC 1112, appendix I; RFC 2236; RFC 3376).

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use zerocopy::byteorder::network_endian::U16;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::checksum::Sum;
use super::group_records::{
    Interest, Message, Query, QueryTail, Record, build_report, decode_time, group_address,
    parse_report, single_report,
};

/// Type: membership query.
pub const QUERY: u8 = 0x11;
/// Type: version 1 report.
pub const REPORT_V1: u8 = 0x12;
/// Type: version 2 report.
pub const REPORT_V2: u8 = 0x16;
/// Type: version 2 leave.
pub const LEAVE: u8 = 0x17;
/// Type: version 3 report.
pub const REPORT_V3: u8 = 0x22;

/// The TTL of IGMP messages, which are never routed.
pub const TIME_TO_LIVE: u8 = 1;
/// The all-systems group, the destination of general queries (RFC 1112).
pub const ALL_SYSTEMS: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 1);
/// The destination of version 3 reports.
pub const V3_ROUTERS: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 22);

/// The maximum number of records per report, so that it fits any Ethernet MTU.
pub const MAX_RECORDS: usize = 140;

/// A version 1 or 2 message, and the start of every query.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Header {
    /// The message type.
    pub kind: u8,
    /// The maximum response time in tenths of a second. Version 3 encodes values from 128 on as
    /// floating point.
    pub max_resp: u8,
    /// The checksum of the whole message.
    pub checksum: U16,
    /// The group address; zero in a general query.
    pub group: [u8; 4],
}

/// Whether this IGMP type is a membership query, report or leave. Other types belong to protocols
/// such as DVMRP.
#[inline]
pub const fn is_of_membership(kind: u8) -> bool {
    matches!(kind, QUERY | REPORT_V1 | REPORT_V2 | LEAVE | REPORT_V3)
}

/// Parses a message whose checksum was verified; `None` if it is truncated or inconsistent.
pub fn parse(message: &[u8]) -> Option<Message> {
    let (header, rest) = Header::ref_from_prefix(message).ok()?;
    match header.kind {
        QUERY => parse_query(header, rest).map(Message::Query),
        REPORT_V1 | REPORT_V2 => single_report(header.group, Interest::Wanted),
        LEAVE => single_report(header.group, Interest::Left),
        REPORT_V3 => parse_report::<4>(message).map(Message::Report),
        _ => None,
    }
}

/// Parses a query. Its length distinguishes the versions (RFC 3376, 7.1).
fn parse_query(header: &Header, rest: &[u8]) -> Option<Query> {
    let max_resp_tenths = match (rest.len(), header.max_resp) {
        (0, 0) => 100,
        (0, tenths) => tenths.into(),
        (4.., code) => decode_time(code),
        _ => return None,
    };
    let group = match header.group {
        [0, 0, 0, 0] => None,
        group => Some(group_address(group)?),
    };
    Some(Query { group, patience: Duration::from_millis(u64::from(max_resp_tenths) * 100) })
}

/// Builds a version 3 query for one group or all. `max_response` is capped at 12.7 s, and the query
/// `interval` at 127 s. The robustness variable is 2.
pub fn query(group: Option<Ipv4Addr>, max_response: Duration, interval: u8) -> Vec<u8> {
    let max_resp_tenths = u8::try_from(max_response.as_millis() / 100).unwrap_or(127).min(127);
    let group = group.unwrap_or(Ipv4Addr::UNSPECIFIED).octets();
    let header = Header { kind: QUERY, max_resp: max_resp_tenths, checksum: U16::ZERO, group };
    let v3_fields = QueryTail { flags: 2, qqic: interval.min(127), source_count: U16::ZERO };
    with_checksum([header.as_bytes(), v3_fields.as_bytes()].concat())
}

/// Builds a version 3 report, of state changes or of the current state. IPv6 groups and records
/// beyond [`MAX_RECORDS`] are omitted.
pub fn report(records: &[Record], is_change: bool) -> Vec<u8> {
    let groups = records.iter().filter_map(|record| match record.group {
        IpAddr::V4(group) => Some((record.interest, group.octets())),
        IpAddr::V6(_) => None,
    });
    with_checksum(build_report(REPORT_V3, groups.take(MAX_RECORDS), is_change))
}

fn with_checksum(mut message: Vec<u8>) -> Vec<u8> {
    let sum = Sum::of(&message).checksum();
    message[2..4].copy_from_slice(sum.as_bytes());
    message
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);

    fn test_records(count: u8) -> Vec<Record> {
        let interest = |n| if n % 2 == 0 { Interest::Wanted } else { Interest::Left };
        let record_for =
            |n| Record { group: Ipv4Addr::new(239, 1, 2, n).into(), interest: interest(n) };
        (0..count).map(record_for).collect()
    }

    #[test]
    fn older_protocol_versions_are_parsed() {
        let build_message = |kind, max_resp| {
            let group = GROUP.octets();
            Header { kind, max_resp, checksum: U16::ZERO, group }.as_bytes().to_vec()
        };
        let report_of =
            |interest| Some(Message::Report(vec![Record { group: GROUP.into(), interest }]));
        assert_eq!(parse(&build_message(REPORT_V1, 0)), report_of(Interest::Wanted));
        assert_eq!(parse(&build_message(REPORT_V2, 0)), report_of(Interest::Wanted));
        assert_eq!(parse(&build_message(LEAVE, 0)), report_of(Interest::Left));
        let query_with = |seconds| {
            let max_response = Duration::from_secs(seconds);
            Some(Message::Query(Query { group: Some(GROUP.into()), patience: max_response }))
        };
        assert_eq!(parse(&build_message(QUERY, 0)), query_with(10), "of version 1");
        assert_eq!(parse(&build_message(QUERY, 10)), query_with(1), "of version 2");
        assert_eq!(parse(&build_message(0x13, 0)), None, "of another protocol");
        let unicast = Header { kind: REPORT_V2, max_resp: 0, checksum: U16::ZERO, group: [10; 4] };
        assert_eq!(parse(unicast.as_bytes()), None);
    }

    #[test]
    fn queries_and_reports_round_trip() {
        let query = query(Some(GROUP), Duration::from_secs(1), 125);
        assert!(Sum::of(&query).is_right());
        let expected = Query { group: Some(GROUP.into()), patience: Duration::from_secs(1) };
        assert_eq!(parse(&query), Some(Message::Query(expected)));
        let report = report(&test_records(67), true);
        assert!(Sum::of(&report).is_right());
        assert_eq!(parse(&report), Some(Message::Report(test_records(67))));
    }

    #[test]
    fn sources_and_auxiliary_data_are_skipped() {
        let mut message = report(&test_records(1), false);
        // Adds one source and two words of auxiliary data, then another record.
        (message[9], message[11], message[7]) = (2, 1, 2);
        message.extend_from_slice(&[1; 12]);
        message.extend_from_slice(&[2, 0, 0, 0, 239, 0, 0, 9]);
        let group = Ipv4Addr::new(239, 0, 0, 9).into();
        let expected = [test_records(1)[0], Record { group, interest: Interest::Wanted }];
        assert_eq!(parse(&message), Some(Message::Report(expected.to_vec())));
        message.pop();
        assert_eq!(parse(&message), None, "truncated");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic_the_parser(message in prop::collection::vec(any::<u8>(), 0..257)) {
            let records = match parse(&message) {
                Some(Message::Report(records)) => records.len(),
                _ => 0,
            };
            prop_assert!(records <= message.len() / 8);
        }

        #[test]
        fn truncated_report_is_rejected(count in 1u8..67, cut in 1usize..8) {
            let report = report(&test_records(count), true);
            prop_assert_eq!(parse(&report[..report.len() - cut]), None);
        }
    }
}
