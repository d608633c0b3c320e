//! SNAT of external clients to the gateway's address.

use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::MacAddr;
use dataplane::wire::protocol;
use pipelines::tables::conntrack::snat::SNAT_PORTS;
use pipelines::tables::conntrack::{Connection, IdleTimeout};
use pipelines::tables::routes::{Routes, Subnet};
use pipelines::tables::services::{Service, Services, Settings};
use pipelines::tables::{Identity, Tables};

use crate::bench::{Bench, GATEWAY, GUARDED, UNDERLAY, V4_GATEWAY, mac, v4};
use crate::outside::port_of;
use crate::overlay::{HERE, THERE};
use crate::routing::ip;
use crate::service_ingress::{
    CLIENT, PUBLISHED, ROUTER, STATION, TARGET, complaint, publish, quoted, second,
};
use crate::services::packet;

/// Somebody outside with the address of port 2's endpoint.
const TWIN: (IpAddr, u16) = (IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 9, 12)), 50_000);

/// Somebody with a port that the gateway keeps for itself.
const OTHER: (IpAddr, u16) = (CLIENT.0, 61_440);

/// The gateway has a subnet, and perhaps backends see nobody else.
fn hide(tables: &mut Tables, masquerade: bool) {
    let row = tables.segments.row_mut(GUARDED.index());
    let subnet = Subnet::new((IpAddr::from([10, 0, 9, 0]), 24), Some(V4_GATEWAY.into()));
    row.routes = Some(Arc::new(Routes { subnets: vec![subnet], lead_out: false }));
    row.gateway = Some(Arc::new(Identity::new(GATEWAY, [V4_GATEWAY.into()])));
    let services = row.services.take().unwrap();
    let published = [protocol::TCP, protocol::UDP].map(|protocol| {
        let entrance = pipelines::tables::published::Frontend {
            protocol,
            is_v4: true,
            slot: 0,
            port: PUBLISHED,
        };
        let before = services.published(entrance).unwrap();
        let settings = Settings { masquerade, ..before.settings() };
        (entrance, Arc::new(Service::new(before.backends().to_vec(), settings)))
    });
    row.services = Some(Arc::new(Services::new([], published)));
}

fn asked(client: (IpAddr, u16), protocol: u8) -> Vec<u8> {
    packet([ROUTER, STATION], [client, (ip(HERE), PUBLISHED)], protocol, b"question")
}

/// As whom endpoint 1 or 70 sees a client.
fn seen(arrived: &[u8], client: (IpAddr, u16), protocol: u8, endpoint: u8) -> (IpAddr, u16) {
    let seen = (V4_GATEWAY.into(), port_of(arrived));
    assert_eq!(seen.1 == client.1, client != OTHER, "{seen:?}");
    assert!(!SNAT_PORTS.contains(&seen.1), "the gateway asks from there itself");
    let backend = (IpAddr::from(v4(endpoint)), TARGET);
    let expected = packet([GATEWAY, mac(endpoint)], [seen, backend], protocol, b"question");
    assert_eq!(arrived, expected);
    seen
}

#[test]
fn backends_see_the_gateway_and_answers_find_back() {
    for (client, masquerade) in [(CLIENT, true), (OTHER, true), (TWIN, false)] {
        for protocol in [protocol::TCP, protocol::UDP] {
            let mut bench = Bench::with(|tables| {
                publish(tables, HERE, THERE, &[(1, 1)]);
                hide(tables, masquerade);
            });
            let arrived = bench.send(UNDERLAY.0, &asked(client, protocol)).only(1);
            let seen = seen(&arrived, client, protocol, 1);
            assert_eq!(bench.send(UNDERLAY.0, &asked(client, protocol)).only(1), arrived);
            let backend = (IpAddr::from(v4(1)), TARGET);
            let answer = packet([mac(1), GATEWAY], [backend, seen], protocol, b"answer");
            let own = (ip(HERE), PUBLISHED);
            let expected = packet([STATION, ROUTER], [own, client], protocol, b"answer");
            assert_eq!(bench.send(1, &answer).only(UNDERLAY.0), expected);
            // Errors speak of what each end knows.
            let error = complaint([ROUTER, STATION], [ip("203.0.113.1"), own.0], &expected);
            let told = bench.send(UNDERLAY.0, &error).only(1);
            assert_eq!(quoted(&told), [backend, seen]);
            let error = complaint([mac(1), GATEWAY], [backend.0, seen.0], &arrived);
            let told = bench.send(1, &error).only(UNDERLAY.0);
            assert_eq!((&told[..6], quoted(&told)), (&ROUTER.0[..], [client, own]));
            assert_eq!(bench.balancing.masqueraded.read(), 1);
        }
    }
    let mut bench = Bench::with(|tables| {
        publish(tables, HERE, THERE, &[(1, 1)]);
        hide(tables, false);
    });
    let arrived = bench.send(UNDERLAY.0, &asked(CLIENT, protocol::TCP)).only(1);
    assert_eq!(port_of(&arrived), CLIENT.1, "others are seen as they are");
}

#[test]
fn the_backends_host_does_it_for_another_one() {
    for (client, masquerade) in [(CLIENT, true), (OTHER, true), (TWIN, false)] {
        let mut entry = Bench::with(|tables| {
            publish(tables, HERE, THERE, &[(70, 1)]);
            hide(tables, masquerade);
        });
        let mut second = second(&[(70, 1)]);
        second.change(|tables| hide(tables, masquerade));
        let between = entry.send(UNDERLAY.0, &asked(client, protocol::TCP)).only(UNDERLAY.0);
        let arrived = second.send(UNDERLAY.0, &between).only(1);
        let seen = seen(&arrived, client, protocol::TCP, 70);
        let backend = (IpAddr::from(v4(70)), TARGET);
        let answer = packet([mac(70), GATEWAY], [backend, seen], protocol::TCP, b"answer");
        let between = second.send(1, &answer).only(UNDERLAY.0);
        let own = (ip(HERE), PUBLISHED);
        let expected = packet([STATION, ROUTER], [own, client], protocol::TCP, b"answer");
        assert_eq!(entry.send(UNDERLAY.0, &between).only(UNDERLAY.0), expected);
    }
}

#[test]
fn what_a_backend_knows_of_a_client_lasts_as_long_as_there_are_services() {
    let mut tables = Tables::new(67);
    publish(&mut tables, HERE, THERE, &[(1, 1)]);
    hide(&mut tables, false);
    let socket = |(address, port)| std::net::SocketAddr::new(address, port).into();
    let connection = Connection {
        segment: GUARDED,
        protocol: protocol::TCP,
        client: socket((IpAddr::from(v4(1)), TARGET)),
        source: TARGET,
        service: socket((V4_GATEWAY.into(), TWIN.1)),
        backend: socket(TWIN),
        station: MacAddr::default(),
        idle: IdleTimeout::TCP,
    };
    assert!(tables.serves(&connection) && tables.is_turned(&connection));
    tables.segments.row_mut(GUARDED.index()).services = None;
    assert!(!tables.serves(&connection));
}
