//! Published ports: an external client, the entry host, and a local or remote backend.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use dataplane::ids::{MacAddr, PortId};
use dataplane::wire::checksum::Sum;
use dataplane::wire::protocol;
use dataplane::wire::tcp::{ACK, RST, SYN};
use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{Icmpv4Type, PacketBuilder};
use pipelines::packet::address::Socket;
use pipelines::tables::conntrack::{Connection, IdleTimeout};
use pipelines::tables::fdb::Key;
use pipelines::tables::published::{Frontend, Published};
use pipelines::tables::services::{Backend, Service, Services, Settings};
use pipelines::tables::{Identity, Tables};

use crate::bench::{Bench, GATEWAY, GUARDED, UNDERLAY, mac, v4};
use crate::offload::segment;
use crate::overlay::{HERE, THERE, overlay};
use crate::service_fragments::cut;
use crate::services::packet;

/// The reason that is met here.
pub(crate) const REASONS: [&str; 1] = ["no_backend"];

pub(crate) const ROUTER: MacAddr = MacAddr([2, 0, 0, 0, 2, 1]);
pub(crate) const STATION: MacAddr = MacAddr([2, 0, 0, 0, 2, 11]);
pub(crate) const CLIENT: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7)), 50_000);
pub(crate) const PUBLISHED: u16 = 8080;
pub(crate) const TARGET: u16 = 80;

/// A host at `here` that has published what `backends` answer.
pub(crate) fn publish(tables: &mut Tables, here: &str, there: [&str; 2], backends: &[(u8, u16)]) {
    overlay(tables, here, there, false);
    let backend = |&(endpoint, weight): &(u8, u16)| Backend {
        socket: Socket { address: IpAddr::from(v4(endpoint)).into(), port: TARGET },
        station: mac(endpoint),
        weight,
    };
    let entrances = [protocol::TCP, protocol::UDP].map(|protocol| {
        let service = Service::new(backends.iter().map(backend).collect(), Settings::of(protocol));
        let is_v4 = !here.contains(':');
        (Frontend { protocol, is_v4, slot: 0, port: PUBLISHED }, Arc::new(service))
    });
    for endpoint in 0..3 {
        let address = IpAddr::from(v4(endpoint)).into();
        let neighbor = pipelines::tables::maps::Neighbor { segment: GUARDED, address };
        tables.neighbors.insert(neighbor, mac(endpoint));
    }
    tables.published = Some(Arc::new(Published {
        underlay: UNDERLAY,
        station: STATION,
        addresses: vec![here.parse::<IpAddr>().unwrap().into()],
        entrances: entrances.iter().map(|(entrance, _)| (*entrance, GUARDED)).collect(),
    }));
    let row = tables.segments.row_mut(GUARDED.index());
    row.services = Some(Arc::new(Services::new([], entrances)));
}

/// The host of endpoint 70, which is behind port 1 there, and who answers as far as it knows.
pub(crate) fn second(backends: &[(u8, u16)]) -> Bench {
    Bench::with(|tables| {
        publish(tables, THERE[0], [HERE, THERE[1]], backends);
        tables.stations.insert(Key::new(GUARDED, mac(70)).unwrap(), PortId(1));
        let identity = Identity::new(mac(70), [v4(70).into()]);
        tables.ports.row_mut(1).identity = Some(Arc::new(identity));
    })
}

pub(crate) fn request(here: &str, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let entry = (here.parse().unwrap(), PUBLISHED);
    packet([ROUTER, STATION], [CLIENT, entry], protocol, payload)
}

#[test]
fn a_client_from_outside_reaches_a_backend_of_this_host() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut bench = Bench::with(|tables| publish(tables, HERE, THERE, &[(1, 1)]));
        for payload in [&b""[..], b"odd"] {
            let arrived = bench.send(UNDERLAY.0, &request(HERE, protocol, payload)).only(1);
            let backend = (IpAddr::from(v4(1)), TARGET);
            assert_eq!(arrived, packet([GATEWAY, mac(1)], [CLIENT, backend], protocol, payload));
            let answer = packet([mac(1), GATEWAY], [backend, CLIENT], protocol, b"answer");
            let entry = (HERE.parse().unwrap(), PUBLISHED);
            let expected = packet([STATION, ROUTER], [entry, CLIENT], protocol, b"answer");
            assert_eq!(bench.send(1, &answer).only(UNDERLAY.0), expected);
        }
    }
}

/// All that is between the hosts is carried by hand.
#[test]
fn a_client_from_outside_reaches_a_backend_of_another_host_which_sees_him() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut entry = Bench::with(|tables| publish(tables, HERE, THERE, &[(70, 1)]));
        let mut second = second(&[(70, 1)]);
        for payload in [&b""[..], b"odd"] {
            let between =
                entry.send(UNDERLAY.0, &request(HERE, protocol, payload)).only(UNDERLAY.0);
            let arrived = second.send(UNDERLAY.0, &between).only(1);
            let backend = (IpAddr::from(v4(70)), TARGET);
            assert_eq!(arrived, packet([GATEWAY, mac(70)], [CLIENT, backend], protocol, payload));
            let answer = packet([mac(70), GATEWAY], [backend, CLIENT], protocol, b"answer");
            let between = second.send(1, &answer).only(UNDERLAY.0);
            let own = (HERE.parse().unwrap(), PUBLISHED);
            let expected = packet([STATION, ROUTER], [own, CLIENT], protocol, b"answer");
            assert_eq!(entry.send(UNDERLAY.0, &between).only(UNDERLAY.0), expected);
        }
    }
}

/// The backend's host probes the client first. The client ignores a second probe for half a second.
#[test]
fn the_client_is_reset_when_both_hosts_end_its_connection_at_once() {
    let mut entry = Bench::with(|tables| publish(tables, HERE, THERE, &[(70, 1)]));
    let mut second = second(&[(70, 1)]);
    let (own, backend) = ((HERE.parse().unwrap(), PUBLISHED), (IpAddr::from(v4(70)), TARGET));
    let request = |flags| segment([ROUTER, STATION], [CLIENT, own], Some(flags), 0);
    let reply = |flags| segment([mac(70), GATEWAY], [backend, CLIENT], Some(flags), 0);
    for flags in [SYN, ACK] {
        let between = entry.send(UNDERLAY.0, &request(flags)).only(UNDERLAY.0);
        second.send(UNDERLAY.0, &between).only(1);
        // The second one is the probe.
        let between = second.send(1, &reply(SYN | ACK)).only(UNDERLAY.0);
        entry.send(UNDERLAY.0, &between).only(UNDERLAY.0);
    }
    let [data, reset] = [ACK, RST].map(|flags| second.send(1, &reply(flags)).only(UNDERLAY.0));
    let now = entry.now().tick();
    assert_eq!(entry.switch().state().connections.abort(now, |_| false).len(), 1);
    assert_eq!(entry.send(UNDERLAY.0, &data).dropped, ["no_backend"]);
    let expected = segment([STATION, ROUTER], [own, CLIENT], Some(RST), 0);
    assert_eq!(entry.send(UNDERLAY.0, &reset).only(UNDERLAY.0), expected);
}

/// Hosts hear of changes one after the other.
#[test]
fn a_backend_that_drains_takes_what_another_host_still_sends() {
    let mut entry = Bench::with(|tables| publish(tables, HERE, THERE, &[(70, 1)]));
    let between = entry.send(UNDERLAY.0, &request(HERE, protocol::TCP, b"")).only(UNDERLAY.0);
    assert_eq!(second(&[(70, 0)]).send(UNDERLAY.0, &between).ports(), [1]);
    let own = second(&[(70, 0)]).send(UNDERLAY.0, &request(THERE[0], protocol::TCP, b""));
    assert_eq!(own.ports(), [UNDERLAY.0], "what comes to itself is refused");
}

#[test]
fn what_comes_by_another_host_does_not_stay_with_a_station_that_its_backend_has_left() {
    let socket = |(address, port): (IpAddr, u16)| Socket { address: address.into(), port };
    let connection = |entry: &str, station| Connection {
        segment: GUARDED,
        protocol: protocol::UDP,
        client: socket(CLIENT),
        source: CLIENT.1,
        service: socket((entry.parse().unwrap(), PUBLISHED)),
        backend: socket((v4(70).into(), TARGET)),
        station,
        idle: IdleTimeout::UDP,
    };
    second(&[(70, 1)]).change(|tables| {
        assert!(tables.serves(&connection(HERE, mac(70))));
        assert!(!tables.serves(&connection(HERE, mac(71))));
        assert!(tables.serves(&connection(THERE[0], ROUTER)), "he has come to this host");
    });
}

/// From one port to one backend, by two hosts.
#[test]
fn who_comes_by_two_hosts_is_two_clients() {
    let mut entry = Bench::with(|tables| publish(tables, HERE, THERE, &[(70, 1)]));
    let mut second = second(&[(70, 1)]);
    let between = entry.send(UNDERLAY.0, &request(HERE, protocol::TCP, b"")).only(UNDERLAY.0);
    let first = second.send(UNDERLAY.0, &between).only(1);
    let other = second.send(UNDERLAY.0, &request(THERE[0], protocol::TCP, b"")).only(1);
    let source = |frame: &[u8]| u16::from_be_bytes([frame[34], frame[35]]);
    assert_eq!((source(&first), source(&other)), (50_000, 50_000 ^ 1 << 14));
    let answer = |port| {
        let ends = [(IpAddr::from(v4(70)), TARGET), (CLIENT.0, port)];
        packet([mac(70), GATEWAY], ends, protocol::TCP, b"answer")
    };
    let between = second.send(1, &answer(source(&first))).only(UNDERLAY.0);
    assert_eq!(entry.send(UNDERLAY.0, &between).ports(), [UNDERLAY.0]);
    let own = (THERE[0].parse().unwrap(), PUBLISHED);
    let expected = packet([STATION, ROUTER], [own, CLIENT], protocol::TCP, b"answer");
    assert_eq!(second.send(1, &answer(source(&other))).only(UNDERLAY.0), expected);
}

#[test]
fn what_is_not_published_is_not_let_in() {
    let mut bench = Bench::with(|tables| publish(tables, HERE, THERE, &[]));
    let entry = (HERE.parse().unwrap(), PUBLISHED + 1);
    let other = packet([ROUTER, STATION], [CLIENT, entry], protocol::TCP, b"");
    assert_eq!(bench.send(UNDERLAY.0, &other).dropped, ["not_tunneled"]);
    let other = request("192.0.2.99", protocol::TCP, b"");
    assert_eq!(bench.send(UNDERLAY.0, &other).dropped, ["not_tunneled"]);
}

/// An ICMP error about a packet, of which it quotes what routers must.
pub(crate) fn complaint(
    [from, to]: [MacAddr; 2],
    [source, destination]: [IpAddr; 2],
    quoted: &[u8],
) -> Vec<u8> {
    let (IpAddr::V4(source), IpAddr::V4(destination)) = (source, destination) else { panic!() };
    let too_big = Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::FragmentationNeeded {
        next_hop_mtu: 1_400,
    });
    let error = PacketBuilder::ethernet2(from.0, to.0);
    let error = error.ipv4(source.octets(), destination.octets(), 64).icmpv4(too_big);
    let mut frame = Vec::new();
    error.write(&mut frame, &quoted[14..42]).unwrap();
    frame
}

/// What an error says of the packet that it is about: who has sent it, and to whom.
pub(crate) fn quoted(error: &[u8]) -> [(IpAddr, u16); 2] {
    let inner = &error[42..];
    let port = |at: usize| u16::from_be_bytes([inner[at], inner[at + 1]]);
    let address = |at: usize| IpAddr::from(*inner[at..].first_chunk::<4>().unwrap());
    assert!(Sum::of(&error[34..]).is_right(), "the checksum of the message");
    [(address(12), port(20)), (address(16), port(22))]
}

#[test]
fn errors_from_outside_reach_the_backend_and_those_of_backends_the_client() {
    let mut entry = Bench::with(|tables| publish(tables, HERE, THERE, &[(70, 1)]));
    let mut second = second(&[(70, 1)]);
    let between = entry.send(UNDERLAY.0, &request(HERE, protocol::UDP, b"?")).only(UNDERLAY.0);
    let asked = second.send(UNDERLAY.0, &between).only(1);
    let (backend, own) = ((IpAddr::from(v4(70)), TARGET), (HERE.parse().unwrap(), PUBLISHED));
    // A router on the way to the client has something to say about the answer.
    let answer = packet([STATION, ROUTER], [own, CLIENT], protocol::UDP, b"answer");
    let router = "203.0.113.1".parse().unwrap();
    let error = complaint([ROUTER, STATION], [router, own.0], &answer);
    let between = entry.send(UNDERLAY.0, &error).only(UNDERLAY.0);
    let arrived = second.send(UNDERLAY.0, &between).only(1);
    assert_eq!((&arrived[..6], quoted(&arrived)), (&mac(70).0[..], [backend, CLIENT]));
    // And the backend, about the question.
    let error = complaint([mac(70), GATEWAY], [backend.0, CLIENT.0], &asked);
    let between = second.send(1, &error).only(UNDERLAY.0);
    let arrived = entry.send(UNDERLAY.0, &between).only(UNDERLAY.0);
    assert_eq!((&arrived[..6], quoted(&arrived)), (&ROUTER.0[..], [CLIENT, own]));
    // One that nobody has asked for.
    let other = packet([STATION, ROUTER], [own, (CLIENT.0, 7)], protocol::UDP, b"answer");
    let error = complaint([ROUTER, STATION], [router, own.0], &other);
    assert_eq!(entry.send(UNDERLAY.0, &error).dropped, ["no_backend"]);
}

#[test]
fn errors_reach_a_backend_of_the_host_that_the_client_came_to() {
    let mut bench = Bench::with(|tables| publish(tables, HERE, THERE, &[(1, 1)]));
    bench.send(UNDERLAY.0, &request(HERE, protocol::TCP, b"")).only(1);
    let own = (HERE.parse().unwrap(), PUBLISHED);
    let answer = packet([STATION, ROUTER], [own, CLIENT], protocol::TCP, b"answer");
    let error = complaint([ROUTER, STATION], [CLIENT.0, own.0], &answer);
    let arrived = bench.send(UNDERLAY.0, &error).only(1);
    assert_eq!(quoted(&arrived), [(IpAddr::from(v4(1)), TARGET), CLIENT]);
}

#[test]
fn datagrams_in_fragments_reach_a_backend_of_another_host_and_come_back() {
    let payload: Vec<u8> = (0..=250).cycle().take(4_001).collect();
    let mut entry = Bench::with(|tables| publish(tables, HERE, THERE, &[(70, 1)]));
    let mut second = second(&[(70, 1)]);
    let (backend, own) = ((IpAddr::from(v4(70)), TARGET), (HERE.parse().unwrap(), PUBLISHED));
    let question = packet([GATEWAY, mac(70)], [CLIENT, backend], protocol::UDP, &payload);
    let pieces = cut(&request(HERE, protocol::UDP, &payload), 7);
    for (piece, expected) in pieces.iter().zip(cut(&question, 7)) {
        let between = entry.send(UNDERLAY.0, piece).only(UNDERLAY.0);
        assert_eq!(second.send(UNDERLAY.0, &between).only(1), expected);
    }
    let answer = packet([mac(70), GATEWAY], [backend, CLIENT], protocol::UDP, &payload);
    let expected = packet([STATION, ROUTER], [own, CLIENT], protocol::UDP, &payload);
    for (piece, expected) in cut(&answer, 9).iter().zip(cut(&expected, 9)) {
        let between = second.send(1, piece).only(UNDERLAY.0);
        assert_eq!(entry.send(UNDERLAY.0, &between).only(UNDERLAY.0), expected);
    }
}

#[test]
fn answers_leave_by_the_router_that_the_client_comes_by_now() {
    let mut bench = Bench::with(|tables| publish(tables, HERE, THERE, &[(1, 1)]));
    bench.send(UNDERLAY.0, &request(HERE, protocol::UDP, b"")).only(1);
    let other = MacAddr([2, 0, 0, 0, 2, 2]);
    let entry = (HERE.parse().unwrap(), PUBLISHED);
    let question = packet([other, STATION], [CLIENT, entry], protocol::UDP, b"again");
    bench.send(UNDERLAY.0, &question).only(1);
    let backend = (IpAddr::from(v4(1)), TARGET);
    let answer = packet([mac(1), GATEWAY], [backend, CLIENT], protocol::UDP, b"answer");
    assert_eq!(bench.send(1, &answer).only(UNDERLAY.0)[..6], other.0);
}

#[test]
fn what_does_not_fit_the_way_to_a_backend_is_reported_by_the_host() {
    let mut entry = Bench::with(|tables| publish(tables, HERE, THERE, &[(70, 1)]));
    let mut question = request(HERE, protocol::UDP, &[7; 1_472]);
    question[20] |= 0x40;
    dataplane::wire::ipv4::fill_checksum(&mut question[14..34]);
    let report = entry.send(UNDERLAY.0, &question).only(UNDERLAY.0);
    assert_eq!((&report[..6], quoted(&report)[0]), (&ROUTER.0[..], CLIENT));
    assert_eq!(report[30..34], question[26..30], "it is for the client");
}
