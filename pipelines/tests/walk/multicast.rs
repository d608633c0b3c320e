//! Multicast snooping: which ports get a group, and where membership reports go.

use std::net::Ipv6Addr;

use dataplane::wire::greeting::Greeting;
use dataplane::wire::{igmp, mld};
use etherparse::IpNumber;
use pipelines::bridge::multicast::SNOOPING_MAC;
use pipelines::tables::groups::Snooping;

use crate::prelude::*;

const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const UNJOINED_GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 4);
const LINK_LOCAL_GROUP: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);

/// Ports 1 and 2 and the second peer are members of the group. Port 2 also receives every group.
fn enable_snooping(tables: &mut Tables) {
    overlay_over_v4(tables);
    let snooping = Snooping { host: HOST_STACK, open: vec![PortId(2)] };
    tables.segment_mut(SECURED).snooping = Some(Arc::new(snooping));
    assert!(tables.groups.set(neighbor(GROUP.into()), &[PortId(1), PortId(2), TUNNELS[1]]));
    for port in [PortId(0), PortId(1), PortId(2), TUNNELS[0], TUNNELS[1]] {
        tables.port_mut(port.0).messages = rate_limit();
    }
}

fn packet(source: (MacAddr, [u8; 4]), group: Ipv4Addr, number: IpNumber, bytes: &[u8]) -> Vec<u8> {
    let [_, a, b, c] = group.octets();
    let builder = PacketBuilder::ethernet2(source.0.0, [1, 0, 0x5e, a & 0x7f, b, c]);
    build(|frame| builder.ipv4(source.1, group.octets(), 1).write(frame, number, bytes))
}

fn report(source: (MacAddr, [u8; 4])) -> Vec<u8> {
    packet(source, igmp::V3_ROUTERS, IpNumber::IGMP, &[igmp::REPORT_V3, 0, 0, 0, 0, 0, 0, 0])
}

#[test]
fn multicast_reaches_each_member_and_router_port_once() {
    let mut bench = Bench::with(enable_snooping);
    assert_eq!(bench.send(0, &datagram(0, GROUP)).ports(), [1, 2, UNDERLAY.0]);
    assert_eq!(bench.send(0, &datagram(0, UNJOINED_GROUP)).ports(), [2]);
    assert_eq!(bench.send(2, &datagram(2, UNJOINED_GROUP)).dropped, ["no_receiver"]);
}

fn datagram(port: u8, group: Ipv4Addr) -> Vec<u8> {
    packet((mac(port), v4(port)), group, IpNumber::UDP, &[0; 67])
}

#[test]
fn link_local_multicast_and_broadcast_are_flooded() {
    let mut bench = Bench::with(enable_snooping);
    let all_ports = [1, 2, UNDERLAY.0, UNDERLAY.0];
    assert_eq!(bench.send(0, &datagram(0, LINK_LOCAL_GROUP)).ports(), all_ports);
    assert_eq!(bench.send(0, &broadcast(0)).ports(), all_ports);
}

#[test]
fn multicast_from_a_peer_reaches_no_other_peer() {
    let mut bench = Bench::with(enable_snooping);
    assert_eq!(bench.receive_from_peer(&datagram(70, GROUP)).ports(), [1, 2]);
}

#[test]
fn igmp_reports_are_punted_within_a_per_port_limit() {
    let mut bench = Bench::with(enable_snooping);
    for source in [v4(0), [0; 4]] {
        let outcome = bench.send(0, &report((mac(0), source)));
        assert_eq!((outcome.punted, outcome.ports(), &outcome.dropped[..]), (1, vec![], &[][..]));
    }
    assert_eq!(bench.send(0, &report((mac(0), v4(0)))).dropped, ["punt_limit"]);
    assert_eq!(bench.send(1, &report((mac(1), v4(1)))).punted, 1, "each port has its own limit");
    assert_eq!(bench.send(0, &report((mac(0), v4(1)))).dropped, ["spoofed_ip"]);
    let non_membership = packet((mac(0), v4(0)), LINK_LOCAL_GROUP, IpNumber::IGMP, &[0x13; 8]);
    assert_eq!(bench.send(0, &non_membership).ports().len(), 4, "of another protocol");
}

/// A kernel's link-local address may be random (RFC 7217).
#[test]
fn mld_reports_are_accepted_from_any_link_local_address() {
    let mut bench = Bench::with(enable_snooping);
    let mut send_mld = |source: [u16; 8], kind: u8| {
        let mld_routers = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x16);
        let builder = PacketBuilder::ethernet2(mac(0).0, [0x33, 0x33, 0, 0, 0, 0x16]);
        let ip = builder.ipv6(Ipv6Addr::from(source).octets(), mld_routers.octets(), 1);
        let body = [kind, 0, 0, 0, 0, 0, 0, 0];
        bench.send(0, &build(|frame| ip.write(frame, IpNumber::IPV6_ICMP, &body)))
    };
    let random_address = [0xfe80, 0, 0, 0, 67, 257, 67, 257];
    assert_eq!(send_mld(random_address, mld::REPORT_V2).punted, 1);
    assert_eq!(send_mld(random_address, mld::QUERY).dropped, ["spoofed_ip"]);
    assert_eq!(send_mld(random_address, 128).dropped, ["spoofed_ip"], "an echo");
    assert_eq!(send_mld([0xfd00, 0, 0, 0, 0, 0, 0, 67], mld::REPORT_V2).dropped, ["spoofed_ip"]);
}

#[test]
fn peers_may_send_proxy_reports_and_queries() {
    let mut bench = Bench::with(enable_snooping);
    assert_eq!(bench.receive_from_peer(&report((SNOOPING_MAC, [0; 4]))).punted, 1);
    assert_eq!(bench.receive_from_peer(&report((mac(0), [0; 4]))).dropped, ["spoofed_remote"]);
    let query = igmp::query(None, Duration::from_secs(1), 125);
    let query = packet((mac(99), [0; 4]), igmp::ALL_SYSTEMS, IpNumber::IGMP, &query);
    assert_eq!(bench.receive_from_peer(&query).punted, 1, "a bridge may send queries");
    let datagram = packet((SNOOPING_MAC, [0; 4]), GROUP, IpNumber::UDP, &[0; 67]);
    assert_eq!(bench.receive_from_peer(&datagram).dropped, ["spoofed_remote"]);
    bench.change(|tables| tables.segment_mut(SECURED).snooping = None);
    assert_eq!(bench.receive_from_peer(&query).dropped, ["spoofed_remote"], "snooping is off");
}

#[test]
fn reachability_probes_from_peers_are_punted_and_rate_limited() {
    let mut bench = Bench::with(enable_snooping);
    let probe = Greeting::Hello { to: mac(0) };
    assert_eq!(bench.receive_from_peer(&probe.frame(mac(99))).dropped, ["spoofed_remote"]);
    bench.receive_from_peer(&probe.frame(SNOOPING_MAC)[..20]).assert_dropped("spoofed_remote");
    let results = [(); 9].map(|()| bench.receive_from_peer(&probe.frame(SNOOPING_MAC)));
    assert_eq!(results[0].punted, 1);
    assert!(results.iter().all(|result| result.punted + result.dropped.len() == 1));
    assert_eq!(results[8].dropped, ["punt_limit"]);
}
