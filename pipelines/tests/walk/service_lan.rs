//! Load balancing for clients and backends on a LAN, which is behind one learning port.

use pipelines::tables::Features;
use pipelines::tables::services::{ExternalBackend, Lan, Listener};

use crate::prelude::*;
use crate::services::VIP;

const MACHINE: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::new(10, 0, 9, 111)), 80);
const MACHINE_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 111]);

fn card() -> u16 {
    PORT_SEGMENTS.iter().position(|segment| *segment == LEARNING).unwrap().try_into().unwrap()
}

fn put_service(tables: &mut Tables, routes_directly: bool, is_standby: bool) {
    let backend = Backend { socket: socket(MACHINE), station: MACHINE_MAC, weight: 1 };
    let service = Service::new(vec![backend], Settings::of(TCP));
    let listener = Listener { protocol: TCP, socket: socket(VIP) };
    let subnet = Subnet::new((ip("10.0.9.0"), 24), Some(V4_GATEWAY.into()));
    let machine = ExternalBackend::new(MACHINE.0.into(), MACHINE_MAC, subnet);
    let standby_vips = Vec::from_iter(is_standby.then_some(VIP.0.into()));
    let lan = Lan::new(vec![machine], vec![MACHINE.0.into()], standby_vips, None);
    let service = Arc::new(service.with_direct_routing(routes_directly));
    let services = Services::new([(listener, service)], []);
    tables.segment_mut(LEARNING).services =
        Some(Arc::new(services.with_lan(Some(lan), &Services::default())));
    tables.port_mut(card()).bars = Bars::NONE.with(Features::CARD, true);
}

/// A switch that has heard the machine's ARP message.
fn balancer(routes_directly: bool) -> Bench {
    let mut bench = Bench::with(|tables| put_service(tables, routes_directly, false));
    let sender = (MACHINE_MAC, [10, 0, 9, 111]);
    bench.send(card(), &arp(ArpOperation::REQUEST, MACHINE_MAC, sender, sender.1));
    bench
}

fn from_client(flags: u8) -> Vec<u8> {
    segment([ROUTER, GATEWAY], [CLIENT, VIP], Some(flags), 0)
}

#[test]
fn arp_of_a_next_hop_is_recorded_once() {
    let tables = balancer(false).tables();
    let take_heard = || Vec::from_iter(tables.lan(LEARNING).unwrap().take_heard());
    assert_eq!(take_heard(), [(MACHINE.0.into(), MACHINE_MAC)]);
    assert_eq!(take_heard(), []);
}

#[test]
fn reply_returns_to_the_router_of_the_last_request() {
    let mut bench = balancer(false);
    for router in [ROUTER, MacAddr([2, 0, 0, 0, 0, 67])] {
        let request = |macs, server| segment(macs, [CLIENT, server], Some(ACK), 7);
        let forwarded = bench.send(card(), &request([router, GATEWAY], VIP)).only(card());
        assert_eq!(forwarded, request([GATEWAY, MACHINE_MAC], MACHINE));
        let reply = |macs, server| segment(macs, [server, CLIENT], Some(ACK), 7);
        let forwarded = bench.send(card(), &reply([MACHINE_MAC, GATEWAY], MACHINE)).only(card());
        assert_eq!(forwarded, reply([GATEWAY, router], VIP));
    }
    bench.assert_no_allocation(card(), &from_client(ACK), 67);
}

#[test]
fn direct_routing_changes_only_mac_addresses_and_follows_the_clients_flags() {
    let mut bench = balancer(true);
    for (flags, phase) in [
        (SYN, Phase::Opening),
        (ACK, Phase::Answered),
        (ACK, Phase::Open),
        (FIN | ACK, Phase::Closing),
    ] {
        let expected = segment([GATEWAY, MACHINE_MAC], [CLIENT, VIP], Some(flags), 0);
        assert_eq!(bench.send(card(), &from_client(flags)).only(card()), expected);
        assert_eq!(bench.phases(), [phase]);
    }
}

#[test]
fn packet_for_a_machine_that_has_aged_out_is_flooded_to_the_ingress_port_too() {
    let mut bench = balancer(true);
    bench.advance_clock(Duration::from_secs(2 * AGEING_SECONDS));
    assert!(bench.send(card(), &from_client(SYN)).ports().contains(&card()));
}

#[test]
fn standby_drops_requests_and_keeps_its_connections() {
    let mut bench = balancer(false);
    bench.send(card(), &from_client(SYN));
    bench.change(|tables| put_service(tables, false, true));
    bench.send(card(), &from_client(ACK)).assert_dropped("vip_standby");
    let tables = bench.tables();
    bench.abort_nat(|connection| tables.serves(connection));
    assert_eq!(bench.phases(), [Phase::Opening]);
}
