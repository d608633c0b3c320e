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

/// Source address of heddle's MLD messages (IGMP uses 0.0.0.0). A real router has a lower address,
/// so it stays the querier.
pub(super) const MLD_SOURCE: Ipv6Addr =
    Ipv6Addr::new(0xfe80, 0, 0, 0, 0xffff, 0xffff, 0xffff, 0xff00);

/// The sources of a query that stands for a router behind this host: an address that is nobody's
/// (RFC 7600, 4.8), and another one of the link.
const ROUTER_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
const ROUTER_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0xffff, 0xffff, 0xffff, 0xff01);

/// On whose behalf a query is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QuerierRole {
    /// A switch.
    Switch,
    /// A router behind this host: the other side is to send every group.
    Router,
}

/// Whether a message is from a switch, and no router is behind it.
pub(super) fn is_ours(source: IpAddr) -> bool {
    source == IpAddr::V4(Ipv4Addr::UNSPECIFIED) || source == IpAddr::V6(MLD_SOURCE)
}

/// Whether a question stands for a router behind another heddle.
pub(super) fn is_for_router(source: IpAddr) -> bool {
    source == IpAddr::V4(ROUTER_V4) || source == IpAddr::V6(ROUTER_V6)
}

/// Questions for all groups, of both families.
pub(super) fn general(patience: Duration, who: QuerierRole) -> [Arc<[u8]>; 2] {
    let (v4, v6) = match who {
        QuerierRole::Switch => (Ipv4Addr::UNSPECIFIED, MLD_SOURCE),
        QuerierRole::Router => (ROUTER_V4, ROUTER_V6),
    };
    let interval = interval();
    [
        over_v4((v4, igmp::ALL_SYSTEMS), &igmp::query(None, patience, interval)),
        over_v6((v6, mld::ALL_NODES), mld::query(None, patience, interval)),
    ]
}

/// A question for one group.
pub(super) fn specific(group: IpAddr, patience: Duration) -> Arc<[u8]> {
    match group {
        IpAddr::V4(group) => {
            let query = igmp::query(Some(group), patience, interval());
            over_v4((Ipv4Addr::UNSPECIFIED, group), &query)
        }
        IpAddr::V6(group) => {
            over_v6((MLD_SOURCE, group), mld::query(Some(group), patience, interval()))
        }
    }
}

/// Reports of these, of changes or of how things are, in as many frames as it takes.
pub(super) fn reports(records: &[Record], changed: bool) -> Vec<Arc<[u8]>> {
    let (v4, v6): (Vec<Record>, Vec<Record>) =
        records.iter().partition(|record| record.group.is_ipv4());
    let v4 = v4.chunks(igmp::MAX_RECORDS).map(|records| {
        let ends = (Ipv4Addr::UNSPECIFIED, igmp::V3_ROUTERS);
        over_v4(ends, &igmp::report(records, changed))
    });
    let v6 = v6
        .chunks(mld::MAX_RECORDS)
        .map(|records| over_v6((MLD_SOURCE, mld::V2_ROUTERS), mld::report(records, changed)));
    v4.chain(v6).collect()
}

/// In whole seconds.
fn interval() -> u8 {
    u8::try_from(QUERY_INTERVAL.as_secs()).unwrap_or(u8::MAX)
}

/// The option that has routers look at a packet (RFC 2113).
const ROUTER_ALERT: [u8; 4] = [0x94, 4, 0, 0];
/// The same as a hop-by-hop header (RFC 2711), padded (RFC 8200, 4.2).
const ROUTER_ALERT_V6: [u8; 8] = [protocol::ICMPV6, 0, 5, 2, 0, 0, 1, 0];
/// Internetwork control (RFC 3376, 4).
const CLASS: u8 = 0xc0;

fn over_v4((source, group): (Ipv4Addr, Ipv4Addr), message: &[u8]) -> Arc<[u8]> {
    let length = ipv4::HEADER_LEN + ROUTER_ALERT.len();
    let header = ipv4::Header {
        version_ihl: 0x46,
        type_of_service: CLASS,
        total_length: u16::try_from(length + message.len()).unwrap_or(u16::MAX).into(),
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
    let [_, a, b, c] = group.octets();
    let mac = MacAddr([0x01, 0x00, 0x5e, a & 0x7f, b, c]);
    framed(mac, ethernet::IPV4, &[&header, message])
}

fn over_v6((source, group): (Ipv6Addr, Ipv6Addr), mut message: Vec<u8>) -> Arc<[u8]> {
    let length = u16::try_from(message.len()).unwrap_or(u16::MAX);
    let ends = (source.octets(), group.octets());
    let pseudo = pseudo_v6(&ends.0, &ends.1, protocol::ICMPV6, length.into());
    let sum = pseudo.combine(Sum::of(&message)).checksum();
    message[2..4].copy_from_slice(sum.as_bytes());
    let header = ipv6::Header {
        version_class_flow: (6 << 28).into(),
        payload_length: (length + 8).into(),
        next_header: protocol::HOP_BY_HOP,
        hop_limit: mld::HOP_LIMIT,
        source_address: ends.0,
        destination_address: ends.1,
    };
    let mac = ipv6::multicast_mac(group);
    framed(mac, ethernet::IPV6, &[header.as_bytes(), &ROUTER_ALERT_V6, &message])
}

fn framed(destination: MacAddr, ethertype: u16, packet: &[&[u8]]) -> Arc<[u8]> {
    let header =
        ethernet::Header { destination, source: SNOOPING_MAC, ethertype: ethertype.into() };
    [header.as_bytes(), &packet.concat()].concat().into()
}

#[cfg(test)]
mod tests {
    use dataplane::wire::membership::{Interest, Message, Query, parse};

    use super::*;

    #[test]
    fn what_is_asked_is_read_by_others() {
        let patience = Duration::from_secs(1);
        for (who, ours) in [(QuerierRole::Switch, true), (QuerierRole::Router, false)] {
            for frame in general(patience, who) {
                let heard = parse(&frame).expect("it is right");
                assert_eq!(heard.message, Message::Query(Query { group: None, patience }));
                assert_eq!((is_ours(heard.source), is_for_router(heard.source)), (ours, !ours));
            }
        }
        for group in ["239.1.2.3", "ff05::67"].map(|group| group.parse().unwrap()) {
            let heard = parse(&specific(group, patience)).expect("it is right");
            let asked = Query { group: Some(group), patience };
            assert_eq!(heard.message, Message::Query(asked));
        }
    }

    #[test]
    fn reports_have_as_many_frames_as_they_need() {
        let v4 = (0..257u16).map(|n| IpAddr::from([239, 1, (n >> 8) as u8, (n & 0xff) as u8]));
        let v6 = (0..67u16).map(|n| IpAddr::from([0xff05, 0, 0, 0, 0, 0, 0, n]));
        let record = |group| Record { group, wish: Interest::Wanted };
        let records: Vec<_> = v4.chain(v6).map(record).collect();
        let frames = reports(&records, true);
        assert_eq!(frames.len(), 4);
        assert!(frames.iter().all(|frame| frame.len() < 1300));
        let read = frames.iter().flat_map(|frame| match parse(frame).unwrap().message {
            Message::Report(records) => records,
            Message::Query(query) => panic!("{query:?}"),
        });
        assert_eq!(read.collect::<Vec<_>>(), records);
    }
}
