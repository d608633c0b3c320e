//! Load balancing for clients and backends on a LAN, which is behind one learning port.

use std::convert::identity;

use pipelines::tables::services::{ExternalBackend, Lan, Listener};
use pipelines::tables::{Features, Limits};
use proptest::prelude::*;

use crate::cache::{Step, cache_hits, compare_cached};
use crate::prelude::*;
use crate::services::VIP;

const MACHINE: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::new(10, 0, 9, 111)), 80);
const MACHINE_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 111]);
/// The client as the machine sees it after SNAT.
const MASQUERADED: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::from_octets(V4_GATEWAY)), CLIENT.1);

pub(crate) fn card() -> u16 {
    PORT_SEGMENTS.iter().position(|segment| *segment == LEARNING).unwrap().try_into().unwrap()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    Dnat,
    Masquerade,
    Direct,
}

fn put_service(tables: &mut Tables, mode: Mode, is_standby: bool) {
    put_service_with(tables, mode, is_standby, identity);
}

fn put_service_with(tables: &mut Tables, mode: Mode, is_standby: bool, edit: fn(Lan) -> Lan) {
    put_machine(tables, (MACHINE, MACHINE_MAC), mode, is_standby, edit);
}

fn put_machine(
    tables: &mut Tables,
    (address, next_hop): ((IpAddr, u16), MacAddr),
    mode: Mode,
    is_standby: bool,
    edit: fn(Lan) -> Lan,
) {
    let backend = Backend { socket: socket(address), mac: next_hop, weight: 1 };
    let services = [TCP, UDP].map(|protocol| {
        let settings = Settings { masquerade: mode == Mode::Masquerade, ..Settings::of(protocol) };
        let service =
            Service::new(vec![backend], settings).with_direct_routing(mode == Mode::Direct);
        (Listener { protocol, socket: socket(VIP) }, Arc::new(service))
    });
    let subnet = Subnet::new((ip("10.0.9.0"), 24), Some(V4_GATEWAY.into()));
    let machine = ExternalBackend::new(address.0.into(), next_hop, subnet);
    let standby_vips = Vec::from_iter(is_standby.then_some(VIP.0.into()));
    let lan = Lan::new(vec![machine], vec![MACHINE.0.into()], standby_vips, None);
    let services = Services::new(services, []);
    tables.segment_mut(LEARNING).services =
        Some(Arc::new(services.with_lan(Some(edit(lan)), &Services::default())));
    tables.port_mut(card()).features = Features::CARD;
}

/// A switch that has heard the machine's ARP message.
fn balancer(mode: Mode) -> Bench {
    let mut bench = Bench::with(|tables| put_service(tables, mode, false));
    let sender = (MACHINE_MAC, [10, 0, 9, 111]);
    bench.send(card(), &arp(ArpOperation::REQUEST, MACHINE_MAC, sender, sender.1));
    bench
}

fn from_client(flags: u8) -> Vec<u8> {
    segment([ROUTER, GATEWAY], [CLIENT, VIP], Some(flags), 0)
}

#[test]
fn arp_of_a_next_hop_is_recorded_once() {
    let tables = balancer(Mode::Dnat).tables();
    let take_heard = || Vec::from_iter(tables.lan(LEARNING).unwrap().take_heard());
    assert_eq!(take_heard(), [(MACHINE.0.into(), MACHINE_MAC)]);
    assert_eq!(take_heard(), []);
}

#[test]
fn reply_returns_to_the_router_of_the_last_request() {
    let mut bench = balancer(Mode::Dnat);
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
fn client_on_the_lan_is_masqueraded_for_a_machine_behind_the_router() {
    let (far_machine, neighbor) = ((ip("203.0.113.8"), 80), (ip("10.0.9.67"), CLIENT.1));
    let mut bench = Bench::with(|tables| {
        put_machine(tables, (far_machine, ROUTER), Mode::Dnat, false, identity)
    });
    let router = (ROUTER, [10, 0, 9, 254]);
    bench.send(card(), &arp(ArpOperation::REQUEST, ROUTER, router, router.1));
    let frame = |macs, ends| segment(macs, ends, Some(ACK), 7);
    let request = bench.send(card(), &frame([mac(67), GATEWAY], [neighbor, VIP])).only(card());
    assert_eq!(request, frame([GATEWAY, ROUTER], [MASQUERADED, far_machine]));
    let reply = bench.send(card(), &frame([ROUTER, GATEWAY], [far_machine, MASQUERADED]));
    assert_eq!(reply.only(card()), frame([GATEWAY, mac(67)], [VIP, neighbor]));
}

#[test]
fn replies_to_checks_pass_a_card_that_is_over_its_punt_limit() {
    let mut bench = balancer(Mode::Dnat);
    let [questions, check_replies, rest, refusals] = [100, 670, 100, 100].map(RateLimiter::new);
    let senders = [RateLimiter::new(50)].into();
    let limits = Arc::new(Limits { questions, check_replies, rest, senders, refusals });
    bench.change(|tables| tables.segment_mut(LEARNING).host.as_mut().unwrap().limits = limits);
    let mut count_punts = |source, port| -> usize {
        let ends = [source, (MASQUERADED.0, port)];
        let frame = segment([MACHINE_MAC, GATEWAY], ends, Some(SYN | ACK), 0);
        (0..100).map(|_| bench.send(card(), &frame).punted).sum()
    };
    let stranger = (ip("10.0.9.67"), 80);
    let flood = [count_punts(stranger, 62_000), count_punts(MACHINE, 67)];
    assert_eq!((flood, count_punts(MACHINE, 62_000)), ([5, 0], 62));
}

#[test]
fn direct_routing_changes_only_mac_addresses_and_follows_the_clients_flags() {
    let mut bench = balancer(Mode::Direct);
    for (flags, phase) in
        [(SYN, Phase::SynAckSent), (ACK, Phase::Open), (FIN | ACK, Phase::Closing)]
    {
        let expected = segment([GATEWAY, MACHINE_MAC], [CLIENT, VIP], Some(flags), 0);
        assert_eq!(bench.send(card(), &from_client(flags)).only(card()), expected);
        assert_eq!(bench.phases(), [phase]);
    }
}

#[test]
fn direct_routing_adopts_a_connection_only_once_it_has_lasted() {
    let mut bench = balancer(Mode::Direct);
    for expected in [Phase::Opening, Phase::Open] {
        for _ in 0..3 {
            bench.send(card(), &from_client(ACK)).only(card());
        }
        assert_eq!(bench.phases(), [expected]);
        bench.advance_clock(Duration::from_secs(3));
    }
}

/// Opens connections from these ports to their first data. Returns those that reach the machine.
fn establish(bench: &mut Bench, mode: Mode, ports: std::ops::Range<u16>) -> usize {
    let passes = |port: &u16| {
        let request = |flags| segment([ROUTER, GATEWAY], [(CLIENT.0, *port), VIP], Some(flags), 0);
        let mut frames = vec![request(SYN), request(ACK)];
        if mode == Mode::Dnat {
            let ends = [MACHINE, (CLIENT.0, *port)];
            frames.insert(1, segment([MACHINE_MAC, GATEWAY], ends, Some(SYN | ACK), 0));
        }
        frames.iter().all(|frame| bench.send(card(), frame).ports() == [card()])
    };
    ports.filter(passes).count()
}

#[test]
fn table_of_established_connections_turns_new_clients_away_only_with_nat() {
    // A table for 256 connections has an eighth more slots.
    for (mode, served) in [(Mode::Direct, 4_000), (Mode::Dnat, 288)] {
        let mut bench = balancer(mode);
        bench.switch().set_conntrack(conntrack_tables(256));
        assert_eq!(establish(&mut bench, mode, 10_000..14_000), served, "{mode:?}");
        bench.assert_no_allocation(card(), &from_client(SYN), 67);
    }
}

#[test]
fn half_open_connections_give_up_their_snat_ports() {
    let mut bench = balancer(Mode::Masquerade);
    bench.switch().set_conntrack(conntrack_tables(1 << 18));
    for number in 0..70_000_u32 {
        let client = (Ipv4Addr::from(0xc612_0000 + number).into(), 40_000);
        bench.send(card(), &segment([ROUTER, GATEWAY], [client, VIP], Some(SYN), 0)).only(card());
    }
}

#[test]
fn packet_for_a_machine_that_has_aged_out_is_flooded_to_the_ingress_port_too() {
    let mut bench = balancer(Mode::Direct);
    bench.advance_clock(Duration::from_secs(2 * AGEING_SECONDS));
    assert!(bench.send(card(), &from_client(SYN)).ports().contains(&card()));
}

#[test]
fn standby_drops_requests_and_keeps_its_connections() {
    let mut bench = balancer(Mode::Dnat);
    bench.send(card(), &from_client(SYN));
    bench.change(|tables| put_service(tables, Mode::Dnat, true));
    bench.send(card(), &from_client(ACK)).assert_dropped("vip_standby");
    let tables = bench.tables();
    bench.abort_nat(|connection| tables.serves(connection));
    assert_eq!(bench.phases(), [Phase::Opening]);
}

const SECONDARY: MacAddr = MacAddr([2, 0, 0, 0, 0, 68]);

const fn passed(hops: u8) -> MacAddr {
    MacAddr([0x0a, 0x68, 0x64, hops, GATEWAY.0[4], GATEWAY.0[5]])
}

#[test]
fn holder_passes_its_secondary_only_the_segments_without_an_entry() {
    let mut bench = balancer(Mode::Dnat);
    let to_secondary = |lan: Lan| {
        lan.with_handovers(vec![], vec![(VIP.0.into(), SECONDARY), (MACHINE.0.into(), SECONDARY)])
    };
    bench.change(|tables| put_service_with(tables, Mode::Dnat, false, to_secondary));
    let sender = (SECONDARY, [10, 0, 9, 68]);
    bench.send(card(), &arp(ArpOperation::REQUEST, SECONDARY, sender, sender.1));
    let ack = |macs, ends| segment(macs, ends, Some(ACK), 0);
    for (source, ends) in [(ROUTER, [CLIENT, VIP]), (MACHINE_MAC, [MACHINE, CLIENT])].repeat(3) {
        let forwarded = bench.send(card(), &ack([source, GATEWAY], ends)).only(card());
        assert_eq!(forwarded, ack([passed(1), SECONDARY], ends));
    }
    bench.assert_no_allocation(card(), &from_client(ACK), 67);
    let forwarded = bench.send(card(), &ack([passed(2), GATEWAY], [CLIENT, VIP])).only(card());
    assert_eq!(forwarded, ack([passed(3), SECONDARY], [CLIENT, VIP]));
    bench
        .send(card(), &ack([passed(3), GATEWAY], [CLIENT, VIP]))
        .assert_dropped("connection_ended");
    assert_eq!(bench.phases(), []);

    bench.send(card(), &from_client(SYN));
    let forwarded = bench.send(card(), &from_client(ACK)).only(card());
    assert_eq!(forwarded, ack([GATEWAY, MACHINE_MAC], [CLIENT, MACHINE]));
}

fn datagram(macs: [MacAddr; 2], ends: [(IpAddr, u16); 2]) -> Vec<u8> {
    segment(macs, ends, None, 0)
}

/// A balancer whose secondary is learned, and gets the packets for the VIP.
fn balancer_with_secondary(is_standby: bool) -> Bench {
    let mut bench = balancer(Mode::Dnat);
    let edit = |lan: Lan| lan.with_handovers(vec![], vec![(VIP.0.into(), SECONDARY)]);
    bench.change(|tables| put_service_with(tables, Mode::Dnat, is_standby, edit));
    let sender = (SECONDARY, [10, 0, 9, 68]);
    bench.send(card(), &arp(ArpOperation::REQUEST, SECONDARY, sender, sender.1));
    bench
}

#[test]
fn holder_begins_a_flow_only_with_a_datagram_that_has_returned() {
    let mut bench = balancer_with_secondary(false);
    let request = |source| datagram([source, GATEWAY], [CLIENT, VIP]);
    for _ in 0..3 {
        let forwarded = bench.send(card(), &request(ROUTER)).only(card());
        assert_eq!(forwarded, datagram([passed(1), SECONDARY], [CLIENT, VIP]));
    }
    bench.assert_no_allocation(card(), &request(ROUTER), 67);
    let of_another_client = datagram([passed(3), GATEWAY], [(CLIENT.0, 67), VIP]);
    bench.send(card(), &of_another_client).assert_dropped("connection_ended");
    assert_eq!(bench.phases(), []);

    for source in [passed(2), ROUTER] {
        let forwarded = bench.send(card(), &request(source)).only(card());
        assert_eq!(forwarded, datagram([GATEWAY, MACHINE_MAC], [CLIENT, MACHINE]));
        let reply = datagram([MACHINE_MAC, GATEWAY], [MACHINE, CLIENT]);
        assert_eq!(
            bench.send(card(), &reply).only(card()),
            datagram([GATEWAY, ROUTER], [VIP, CLIENT])
        );
    }
}

#[test]
fn standby_returns_only_passed_datagrams() {
    let mut bench = balancer_with_secondary(true);
    let request = |source| datagram([source, GATEWAY], [CLIENT, VIP]);
    bench.send(card(), &request(ROUTER)).assert_dropped("vip_standby");
    let forwarded = bench.send(card(), &request(passed(1))).only(card());
    assert_eq!(forwarded, datagram([passed(2), SECONDARY], [CLIENT, VIP]));
    assert_eq!(bench.phases(), []);
}

#[test]
fn previous_holder_answers_a_passed_segment_to_the_clients_router() {
    let mut bench = balancer(Mode::Dnat);
    bench.send(card(), &from_client(SYN));
    let finish = |lan: Lan| lan.with_handovers(vec![VIP.0.into()], vec![]);
    bench.change(|tables| put_service_with(tables, Mode::Dnat, true, finish));
    let ack = |macs, ends| segment(macs, ends, Some(ACK), 0);
    let forwarded = bench.send(card(), &ack([passed(1), GATEWAY], [CLIENT, VIP])).only(card());
    assert_eq!(forwarded, ack([GATEWAY, MACHINE_MAC], [CLIENT, MACHINE]));
    let forwarded =
        bench.send(card(), &ack([MACHINE_MAC, GATEWAY], [MACHINE, CLIENT])).only(card());
    assert_eq!(forwarded, ack([GATEWAY, ROUTER], [VIP, CLIENT]));
}

#[test]
fn flow_cache_serves_both_directions_in_every_mode() {
    for (mode, reply_destination) in
        [(Mode::Dnat, Some(CLIENT)), (Mode::Masquerade, Some(MASQUERADED)), (Mode::Direct, None)]
    {
        let mut bench = balancer(mode);
        let reply = |client| segment([MACHINE_MAC, GATEWAY], [MACHINE, client], Some(ACK), 0);
        let frames = Vec::from_iter(reply_destination.map(reply));
        let frames = [vec![from_client(ACK)], frames].concat();
        let mut exchange_five_times = || {
            for frame in frames.iter().cycle().take(5 * frames.len()) {
                bench.send(card(), frame).only(card());
            }
            cache_hits(&mut bench)
        };
        let earlier_hits = exchange_five_times();
        assert_eq!(exchange_five_times() - earlier_hits, 5 * frames.len() as u64, "{mode:?}");
    }
}

#[test]
fn balancing_is_identical_with_and_without_the_flow_cache() {
    const STEPS: usize = 4_000;
    let mut steps = samples(any_step());
    for mode in [Mode::Dnat, Mode::Masquerade, Mode::Direct] {
        let set_up = |tables: &mut Tables| put_service(tables, mode, false);
        let hits = compare_cached(set_up, steps.by_ref().take(STEPS));
        assert!(hits > STEPS as u64 / 10, "{mode:?}: only {hits} hits");
    }
}

fn any_step() -> impl Strategy<Value = Step> {
    let send = |((port, frame, offload), times)| Step::Send(port, frame, offload, times);
    prop_oneof![
        200 => (any_frame(), 1..5_usize).prop_map(send),
        20 => prop::collection::vec(any_frame(), 1..30).prop_map(Step::Batches),
        1 => Just(Step::FlushConntrack),
        2 => Just(Step::FlushFdb),
        5 => prop_oneof![9 => 0..1500_u64, 1 => 0..90_000_u64].prop_map(Step::Wait),
    ]
}

/// Generates the requests and replies of two clients, of which one is in the machine's subnet. At
/// times a sender moves to another port, a client changes its router, or a header is corrupted.
fn any_frame() -> impl Strategy<Value = (u16, Vec<u8>, Offload)> {
    const NEIGHBOR: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::new(10, 0, 9, 67)), 50_001);
    const OTHER_ROUTER: MacAddr = MacAddr([2, 0, 0, 0, 0, 67]);
    let control_flags = prop::sample::select(&[SYN, SYN | ACK, FIN | ACK, RST][..]);
    let flags = prop_oneof![30 => Just(ACK), 1 => control_flags];
    let port_offset = prop_oneof![100 => Just(0), 1 => 1..3_u16];
    let router = prop_oneof![20 => Just(ROUTER), 1 => Just(OTHER_ROUTER)];
    let payload = prop_oneof![4 => 0..67_usize, 1 => 1400..1500_usize];
    let corruption = prop::option::weighted(0.1, (14..54_usize, any::<u8>()));
    let flow = (prop::sample::select(&[CLIENT, NEIGHBOR][..]), 0..5_u8, router);
    (flow, flags, port_offset, payload, corruption).prop_map(
        |((client, kind, router), flags, port_offset, payload, damage)| {
            let (port, macs, ends) = match kind {
                0 => (1, [MACHINE_MAC, GATEWAY], [MACHINE, client]),
                1 => (1, [MACHINE_MAC, GATEWAY], [MACHINE, (MASQUERADED.0, client.1)]),
                2 => (1, [MACHINE_MAC, router], [MACHINE, client]),
                _ => (0, [router, GATEWAY], [client, VIP]),
            };
            let mut frame = segment(macs, ends, Some(flags), payload);
            corrupt(&mut frame, damage);
            (card() + (port + port_offset) % 3, frame, Offload::PLAIN)
        },
    )
}
