//! Published ports through the host's kernel, which DNATs them to a target behind the egress port.

use std::net::IpAddr;
use std::sync::Arc;

use dataplane::wire::protocol;
use pipelines::packet::address::{Address, Socket};
use pipelines::tables::Tables;
use pipelines::tables::host::{Entry, alias};
use pipelines::tables::published::Frontend;
use pipelines::tables::services::{Backend, Service, Services, Settings};

use crate::bench::{Bench, GATEWAY, GUARDED, UNDERLAY, mac, v4};
use crate::outside::{AT_HOST, HOST, OWN, REMOTE, exit, lead_out};
use crate::overlay::{HERE, THERE};
use crate::routing::{address, ip};
use crate::service_fragments::cut;
use crate::service_ingress::{CLIENT, PUBLISHED, TARGET, complaint, publish, quoted, second};
use crate::services::packet;

/// The kernel's target for a slot.
fn target(slot: u32) -> IpAddr {
    Frontend::target(slot, true, ip(OWN[0]).into()).into()
}

/// Has the default target stand for `address`.
fn enter_as(tables: &mut Tables, address: Address) {
    exit(tables);
    Arc::make_mut(&mut tables.host).entries = vec![Entry { target: target(0).into(), address }];
}

fn bench(backend: u8) -> Bench {
    Bench::with(|tables| {
        publish(tables, HERE, THERE, &[(backend, 1)]);
        enter_as(tables, ip(HERE).into());
    })
}

/// What the kernel forwards.
fn question(protocol: u8, payload: &[u8]) -> Vec<u8> {
    packet([mac(HOST), GATEWAY], [CLIENT, (target(0), PUBLISHED)], protocol, payload)
}

/// What it gets.
fn answer(protocol: u8, payload: &[u8]) -> Vec<u8> {
    packet([GATEWAY, mac(HOST)], [(target(0), PUBLISHED), CLIENT], protocol, payload)
}

#[test]
fn a_client_reaches_a_backend_of_its_host() {
    let backend = (IpAddr::from(v4(1)), TARGET);
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut bench = bench(1);
        let arrived = bench.send(HOST.into(), &question(protocol, b"odd")).only(1);
        assert_eq!(arrived, packet([GATEWAY, mac(1)], [CLIENT, backend], protocol, b"odd"));
        let sent = packet([mac(1), GATEWAY], [backend, CLIENT], protocol, b"answer");
        assert_eq!(bench.send(1, &sent).only(HOST.into()), answer(protocol, b"answer"));
    }
}

#[test]
fn a_client_reaches_a_backend_of_another_host_in_fragments_too() {
    let backend = (IpAddr::from(v4(70)), TARGET);
    let payload: Vec<u8> = (0..=250).cycle().take(4_001).collect();
    let (mut entry, mut second) = (bench(70), second(&[(70, 1)]));
    let expected = packet([GATEWAY, mac(70)], [CLIENT, backend], protocol::UDP, &payload);
    let pieces = cut(&question(protocol::UDP, &payload), 7);
    for (piece, expected) in pieces.iter().zip(cut(&expected, 7)) {
        let between = entry.send(HOST.into(), piece).only(UNDERLAY.0);
        assert_eq!(second.send(UNDERLAY.0, &between).only(1), expected);
    }
    let sent = packet([mac(70), GATEWAY], [backend, CLIENT], protocol::UDP, &payload);
    for (piece, expected) in cut(&sent, 9).iter().zip(cut(&answer(protocol::UDP, &payload), 9)) {
        let between = second.send(1, piece).only(UNDERLAY.0);
        assert_eq!(entry.send(UNDERLAY.0, &between).only(HOST.into()), expected);
    }
}

#[test]
fn errors_speak_of_what_each_end_knows() {
    let backend = (IpAddr::from(v4(1)), TARGET);
    let own = (target(0), PUBLISHED);
    let mut bench = bench(1);
    let arrived = bench.send(HOST.into(), &question(protocol::UDP, b"?")).only(1);
    // Nobody listens there.
    let refusal = complaint([mac(1), GATEWAY], [backend.0, CLIENT.0], &arrived);
    let refused = bench.send(1, &refusal).only(HOST.into());
    assert_eq!(
        (&refused[26..30], quoted(&refused)),
        (&Address::from(own.0).to_v4()[..], [CLIENT, own])
    );
    // The client has gone.
    let sent = packet([mac(1), GATEWAY], [backend, CLIENT], protocol::UDP, b"answer");
    let got = bench.send(1, &sent).only(HOST.into());
    let refusal = complaint([mac(HOST), GATEWAY], [CLIENT.0, own.0], &got);
    let refused = bench.send(HOST.into(), &refusal).only(1);
    assert_eq!(quoted(&refused), [backend, CLIENT]);
    // What does not fit the way to another host.
    let mut question = question(protocol::UDP, &[7; 1_472]);
    question[20] |= 0x40;
    dataplane::wire::ipv4::fill_checksum(&mut question[14..34]);
    let report = self::bench(70).send(HOST.into(), &question).only(HOST.into());
    assert_eq!((&report[..6], quoted(&report)), (&mac(HOST).0[..], [CLIENT, own]));
}

/// What an endpoint has sent outside may be too big for the way there, of which its host tells it as itself.
#[test]
fn the_host_complains_to_endpoints_too() {
    let mut bench = Bench::with(|tables| {
        lead_out(tables);
        publish(tables, HERE, THERE, &[(1, 1)]);
    });
    let ends = [(address(0, false), 50_000), (ip(REMOTE[0]), 443)];
    let sent = packet([mac(0), GATEWAY], ends, protocol::UDP, b"question");
    let got = bench.send(0, &sent).only(HOST.into());
    let complaint = complaint([mac(HOST), GATEWAY], [ip(AT_HOST[0]), ip(OWN[0])], &got);
    assert_eq!(quoted(&bench.send(HOST.into(), &complaint).only(0)), ends);
}

#[test]
fn only_targets_of_published_ports_lead_to_backends() {
    let to =
        |address, port| packet([mac(HOST), GATEWAY], [CLIENT, (address, port)], protocol::TCP, b"");
    for frame in [to(target(0), 81), to(target(67), PUBLISHED)] {
        let fate = bench(1).send(HOST.into(), &frame);
        assert_eq!((fate.ports(), fate.punted), (vec![], 0));
    }
    // Replies to heddle's own SNAT come to this address, at any port.
    let fate = bench(1).send(HOST.into(), &to(ip(OWN[0]), PUBLISHED));
    assert_eq!((fate.ports(), fate.punted), (vec![], 1));
}

#[test]
fn replies_find_an_entry_that_is_known_by_an_alias() {
    let (backend, own) = ((IpAddr::from(v4(70)), TARGET), alias(ip(HERE).into(), true));
    let (mut entry, mut second) = (bench(70), second(&[(70, 1)]));
    entry.change(|tables| enter_as(tables, own));
    second.change(|tables| tables.aliases.insert(own, tables.peers.find(ip(HERE).into()).unwrap()));
    let between = entry.send(HOST.into(), &question(protocol::TCP, b"?")).only(UNDERLAY.0);
    let arrived = packet([GATEWAY, mac(70)], [CLIENT, backend], protocol::TCP, b"?");
    assert_eq!(second.send(UNDERLAY.0, &between).only(1), arrived);
    let sent = packet([mac(70), GATEWAY], [backend, CLIENT], protocol::TCP, b"!");
    let between = second.send(1, &sent).only(UNDERLAY.0);
    assert_eq!(entry.send(UNDERLAY.0, &between).only(HOST.into()), answer(protocol::TCP, b"!"));
}

/// Two host addresses have the same range, each for its own backend.
#[test]
fn slots_and_ranges_lead_to_their_own_backends_and_ports() {
    let slots = ["127.0.0.1", "127.0.0.2"].map(|address| Frontend::slot_for(ip(address).into()));
    let ports = 65_000..=u16::MAX;
    let frontend = |slot, port| Frontend { protocol: protocol::UDP, is_v4: true, slot, port };
    let mut bench = bench(1);
    bench.change(|tables| {
        let services = [(slots[0], 1), (slots[1], 2)].map(|(slot, endpoint)| {
            let socket = Socket { address: IpAddr::from(v4(endpoint)).into(), port: 100 };
            let backends = vec![Backend { socket, station: mac(endpoint), weight: 1 }];
            let service = Service::new(backends, Settings::of(protocol::UDP)).for_ports(&ports);
            (frontend(slot, *ports.start()), Arc::new(service))
        });
        tables.segments.row_mut(GUARDED.index()).services =
            Some(Arc::new(Services::new([], services)));
        let each = |slot| ports.clone().map(move |port| (frontend(slot, port), GUARDED));
        let entrances = &mut Arc::make_mut(tables.published.as_mut().unwrap()).entrances;
        *entrances = slots.into_iter().flat_map(each).collect();
        entrances.sort_unstable();
    });
    for (slot, endpoint) in [(slots[0], 1), (slots[1], 2)] {
        for (port, own) in [(65_000, 100), (65_067, 167), (u16::MAX, 635)] {
            let (service, backend) = ((target(slot), port), (IpAddr::from(v4(endpoint)), own));
            let frame = |macs, ends| packet(macs, ends, protocol::UDP, b"odd");
            let arrived = bench.send(HOST.into(), &frame([mac(HOST), GATEWAY], [CLIENT, service]));
            assert_eq!(
                arrived.only(endpoint.into()),
                frame([GATEWAY, mac(endpoint)], [CLIENT, backend])
            );
            let replied =
                bench.send(endpoint.into(), &frame([mac(endpoint), GATEWAY], [backend, CLIENT]));
            assert_eq!(replied.only(HOST.into()), frame([GATEWAY, mac(HOST)], [service, CLIENT]));
        }
    }
}
