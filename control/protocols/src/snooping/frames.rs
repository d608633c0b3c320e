//! Builds the IGMP and MLD query and report frames that the snooper sends.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use dataplane::ids::MacAddr;
use dataplane::wire::checksum::{Sum, pseudo_v6};
use dataplane::wire::membership::Record;
use dataplane::wire::{ethernet, igmp, ipv4, ipv6, mld, protocol};
use pipelines::bridge::multicast::SNOOPING_MAC;
use zerocopy::IntoBytes;

use super::QUERY_INTERVAL;
use crate::guest::discovery::solicited_nodes;

/// The source address of heddle's MLD messages (IGMP uses 0.0.0.0). Real routers have lower
/// addresses, so they win the querier election.
pub(super) const MLD_SOURCE: Ipv6Addr =
    Ipv6Addr::new(0xfe80, 0, 0, 0, 0xffff, 0xffff, 0xffff, 0xff00);

/// The source addresses of a query sent on behalf of a router on this host: the IPv4 dummy address
/// (RFC 7600, 4.8), and a second link-local address.
const ROUTER_SOURCE_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
const ROUTER_SOURCE_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0xffff, 0xffff, 0xffff, 0xff01);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QuerierRole {
    /// heddle queries as a snooping switch.
    Switch,
    /// heddle queries on behalf of a multicast router on this host, so that the peer forwards every
    /// group.
    Router,
}

/// Whether a message comes from a snooping switch, and not from a router.
pub(super) fn is_from_switch(source: IpAddr) -> bool {
    source == IpAddr::V4(Ipv4Addr::UNSPECIFIED) || source == IpAddr::V6(MLD_SOURCE)
}

/// Whether a query was sent on behalf of a router on another heddle host.
pub(super) fn is_for_router(source: IpAddr) -> bool {
    source == IpAddr::V4(ROUTER_SOURCE_V4) || source == IpAddr::V6(ROUTER_SOURCE_V6)
}

pub(super) fn general(max_response_time: Duration, role: QuerierRole) -> [Arc<[u8]>; 2] {
    let (v4, v6) = match role {
        QuerierRole::Switch => (Ipv4Addr::UNSPECIFIED, MLD_SOURCE),
        QuerierRole::Router => (ROUTER_SOURCE_V4, ROUTER_SOURCE_V6),
    };
    let interval = query_interval_secs();
    [
        ipv4_frame(v4, igmp::ALL_SYSTEMS, &igmp::query(None, max_response_time, interval)),
        ipv6_frame(v6, mld::ALL_NODES, mld::query(None, max_response_time, interval)),
    ]
}

pub(super) fn group_query(group: IpAddr, max_response_time: Duration) -> Arc<[u8]> {
    match group {
        IpAddr::V4(group) => {
            let query = igmp::query(Some(group), max_response_time, query_interval_secs());
            ipv4_frame(Ipv4Addr::UNSPECIFIED, group, &query)
        }
        IpAddr::V6(group) => {
            let query = mld::query(Some(group), max_response_time, query_interval_secs());
            ipv6_frame(MLD_SOURCE, group, query)
        }
    }
}

/// State-change or current-state reports for these records, split into as many frames as needed.
pub(super) fn report_frames(records: &[Record], is_state_change: bool) -> Vec<Arc<[u8]>> {
    let (v4, v6): (Vec<Record>, Vec<Record>) =
        records.iter().partition(|record| record.group.is_ipv4());
    let igmp_frames = v4.chunks(igmp::MAX_RECORDS).map(|records| {
        ipv4_frame(Ipv4Addr::UNSPECIFIED, igmp::V3_ROUTERS, &igmp::report(records, is_state_change))
    });
    let mld_frames = v6.chunks(mld::MAX_RECORDS).map(|records| {
        ipv6_frame(MLD_SOURCE, mld::V2_ROUTERS, mld::report(records, is_state_change))
    });
    igmp_frames.chain(mld_frames).collect()
}

/// The MLD report that makes switches forward the solicitations for `address` (RFC 4861, 7.2.1). It
/// has version 1, which every switch with snooping reads.
pub fn listener_report(mac: MacAddr, address: Ipv6Addr) -> Vec<u8> {
    let group = solicited_nodes(address);
    let message = [&[mld::REPORT_V1, 0, 0, 0, 0, 0, 0, 0][..], &group.octets()].concat();
    let mut frame = ipv6_frame(ipv6::link_local(mac), group, message).to_vec();
    frame[mac.0.len()..2 * mac.0.len()].copy_from_slice(&mac.0);
    frame
}

fn query_interval_secs() -> u8 {
    u8::try_from(QUERY_INTERVAL.as_secs()).unwrap_or(u8::MAX)
}

/// The IPv4 Router Alert option (RFC 2113).
const ROUTER_ALERT: [u8; 4] = [0x94, 4, 0, 0];
/// A hop-by-hop header with Router Alert (RFC 2711) and padding (RFC 8200, 4.2).
const ROUTER_ALERT_V6: [u8; 8] = [protocol::ICMPV6, 0, 5, 2, 0, 0, 1, 0];
/// The type of service "internetwork control" (RFC 3376, 4).
const TYPE_OF_SERVICE: u8 = 0xc0;

fn ipv4_frame(source: Ipv4Addr, group: Ipv4Addr, message: &[u8]) -> Arc<[u8]> {
    let header_len = ipv4::HEADER_LEN + ROUTER_ALERT.len();
    let header = ipv4::Header {
        version_ihl: 0x46,
        type_of_service: TYPE_OF_SERVICE,
        total_length: u16::try_from(header_len + message.len()).unwrap_or(u16::MAX).into(),
        identification: 0.into(),
        flags_fragment_offset: ipv4::DONT_FRAGMENT.into(),
        time_to_live: igmp::TIME_TO_LIVE,
        protocol: protocol::IGMP,
        header_checksum: 0.into(),
        source_address: source.octets(),
        destination_address: group.octets(),
    };
    let mut header = [header.as_bytes(), &ROUTER_ALERT].concat();
    ipv4::fill_checksum(&mut header);
    ethernet_frame(ipv4::multicast_mac(group), ethernet::IPV4, &[&header, message])
}

fn ipv6_frame(source: Ipv6Addr, group: Ipv6Addr, mut message: Vec<u8>) -> Arc<[u8]> {
    let length = u16::try_from(message.len()).unwrap_or(u16::MAX);
    let addresses = (source.octets(), group.octets());
    let pseudo_header = pseudo_v6(&addresses.0, &addresses.1, protocol::ICMPV6, length.into());
    let checksum = pseudo_header.combine(Sum::of(&message)).checksum();
    message[2..4].copy_from_slice(checksum.as_bytes());
    let header = ipv6::Header {
        version_class_flow: (6 << 28).into(),
        payload_length: (length + 8).into(),
        next_header: protocol::HOP_BY_HOP,
        hop_limit: mld::HOP_LIMIT,
        source_address: addresses.0,
        destination_address: addresses.1,
    };
    let mac = ipv6::multicast_mac(group);
    ethernet_frame(mac, ethernet::IPV6, &[header.as_bytes(), &ROUTER_ALERT_V6, &message])
}

fn ethernet_frame(destination: MacAddr, ethertype: u16, packet: &[&[u8]]) -> Arc<[u8]> {
    let header =
        ethernet::Header { destination, source: SNOOPING_MAC, ethertype: ethertype.into() };
    [header.as_bytes(), &packet.concat()].concat().into()
}

#[cfg(test)]
mod tests {
    use dataplane::wire::membership::{Interest, Message, Query, parse};

    use super::*;

    #[test]
    fn built_queries_parse_correctly_and_identify_switch_or_router() {
        let patience = Duration::from_secs(1);
        for (role, is_switch) in [(QuerierRole::Switch, true), (QuerierRole::Router, false)] {
            for frame in general(patience, role) {
                let parsed = parse(&frame).expect("a valid frame");
                assert_eq!(parsed.message, Message::Query(Query { group: None, patience }));
                assert_eq!(is_from_switch(parsed.source), is_switch);
                assert_eq!(is_for_router(parsed.source), !is_switch);
            }
        }
        for group in ["239.1.2.3", "ff05::67"].map(|group| group.parse().unwrap()) {
            let parsed = parse(&group_query(group, patience)).expect("a valid frame");
            let query = Query { group: Some(group), patience };
            assert_eq!(parsed.message, Message::Query(query));
        }
    }

    #[test]
    fn large_reports_are_split_across_frames() {
        let v4_groups =
            (0..257u16).map(|n| IpAddr::from([239, 1, (n >> 8) as u8, (n & 0xff) as u8]));
        let v6_groups = (0..67u16).map(|n| IpAddr::from([0xff05, 0, 0, 0, 0, 0, 0, n]));
        let join_record = |group| Record { group, interest: Interest::Wanted };
        let records: Vec<_> = v4_groups.chain(v6_groups).map(join_record).collect();
        let frames = report_frames(&records, true);
        assert_eq!(frames.len(), 4);
        assert!(frames.iter().all(|frame| frame.len() < 1300));
        let parsed_records = frames.iter().flat_map(|frame| match parse(frame).unwrap().message {
            Message::Report(records) => records,
            Message::Query(query) => panic!("{query:?}"),
        });
        assert_eq!(parsed_records.collect::<Vec<_>>(), records);
    }
}
