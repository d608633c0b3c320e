//! Published ports: an external client, the host that it connects to (the ingress host), and a
//! local or remote backend.

use etherparse::Icmpv4Type;
use etherparse::icmpv4::DestUnreachableHeader;
use pipelines::tables::prefixes::NextHops;
use pipelines::tables::snat::DirectEgress;

use crate::prelude::*;

pub(crate) const ROUTER: MacAddr = MacAddr([2, 0, 0, 0, 2, 1]);
const UNDERLAY_MAC: MacAddr = MacAddr([2, 0, 0, 0, 2, 11]);
/// The source and destination MAC addresses of frames from and to external clients.
pub(crate) const FROM_ROUTER: [MacAddr; 2] = [ROUTER, UNDERLAY_MAC];
pub(crate) const TO_ROUTER: [MacAddr; 2] = [UNDERLAY_MAC, ROUTER];
pub(crate) const CLIENT: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7)), 50_000);
pub(crate) const PUBLISHED_PORT: u16 = 8080;
/// The published port at the address `VTEP`.
pub(crate) const PUBLISHED: (IpAddr, u16) =
    (IpAddr::V4(Ipv4Addr::new(192, 0, 2, 11)), PUBLISHED_PORT);

/// Configures a host at underlay address `local` that publishes a service with these backends.
pub(crate) fn publish(tables: &mut Tables, local: &str, peers: [&str; 2], backends: &[(u8, u16)]) {
    add_overlay(tables, local, peers, false);
    let to_backend = |&(endpoint, weight): &(u8, u16)| Backend {
        socket: socket(backend_socket(endpoint)),
        mac: mac(endpoint),
        weight,
    };
    let frontends = [TCP, UDP].map(|protocol| {
        let service =
            Service::new(backends.iter().map(to_backend).collect(), Settings::of(protocol));
        let is_v4 = !local.contains(':');
        (Frontend { protocol, is_v4, slot: 0, port: PUBLISHED_PORT }, Arc::new(service))
    });
    for endpoint in 0..3 {
        tables.add_neighbors(SECURED, mac(endpoint), &[v4(endpoint).into()]);
    }
    tables.published = Some(Arc::new(Published {
        underlay: UNDERLAY,
        mac: UNDERLAY_MAC,
        addresses: vec![ip(local).into()],
        entrances: frontends.iter().map(|(frontend, _)| (*frontend, SECURED)).collect(),
    }));
    tables.segment_mut(SECURED).services = Some(Arc::new(Services::new([], frontends)));
}

/// Builds a conntrack entry from the addresses and ports of its client, service and backend.
pub(crate) fn conntrack_entry(protocol: u8, ends: [(IpAddr, u16); 3], mac: MacAddr) -> Connection {
    let [client, service, backend] = ends.map(socket);
    let (segment, source, idle) = (SECURED, client.port, IdleTimeout::of(protocol));
    Connection { segment, protocol, client, source, service, backend, mac, idle }
}

/// The host at `VTEP`, which publishes a service with these backends.
pub(crate) fn ingress_host(backends: &[(u8, u16)]) -> Bench {
    Bench::with(|tables| publish(tables, VTEP, PEERS, backends))
}

/// The switch of the first peer, where endpoint 70 is local at port 1.
pub(crate) fn backend_host(backends: &[(u8, u16)]) -> Bench {
    Bench::with(|tables| {
        publish(tables, PEERS[0], [VTEP, PEERS[1]], backends);
        tables.add_mac(SECURED, mac(70), PortId(1));
        tables.set_identity(1, mac(70), &[v4(70).into()]);
    })
}

/// The ingress host and the host of its only backend, endpoint 70.
fn two_hosts() -> (Bench, Bench) {
    (ingress_host(&[(70, 1)]), backend_host(&[(70, 1)]))
}

pub(crate) fn request(local: &str, protocol: u8, payload: &[u8]) -> Vec<u8> {
    packet(FROM_ROUTER, [CLIENT, (ip(local), PUBLISHED_PORT)], protocol, payload)
}

pub(crate) fn backend_socket(endpoint: u8) -> (IpAddr, u16) {
    v4_sock(endpoint, 80)
}

pub(crate) fn backend_request(endpoint: u8, protocol: u8, payload: &[u8]) -> Vec<u8> {
    packet([GATEWAY, mac(endpoint)], [CLIENT, backend_socket(endpoint)], protocol, payload)
}

pub(crate) fn backend_reply(endpoint: u8, client: (IpAddr, u16), protocol: u8) -> Vec<u8> {
    packet([mac(endpoint), GATEWAY], [backend_socket(endpoint), client], protocol, b"answer")
}

/// A backend's reply as it leaves the host at `VTEP` for the client.
pub(crate) fn client_reply(client: (IpAddr, u16), protocol: u8) -> Vec<u8> {
    packet(TO_ROUTER, [PUBLISHED, client], protocol, b"answer")
}

#[test]
fn external_client_reaches_a_local_backend() {
    for protocol in [TCP, UDP] {
        let mut bench = ingress_host(&[(1, 1)]);
        for payload in [&b""[..], b"odd"] {
            let rx_packet = bench.receive(&request(VTEP, protocol, payload)).only(1);
            assert_eq!(rx_packet, backend_request(1, protocol, payload));
            let reply = bench.send(1, &backend_reply(1, CLIENT, protocol)).only(UNDERLAY.0);
            assert_eq!(reply, client_reply(CLIENT, protocol));
        }
    }
}

#[test]
fn remote_backend_sees_the_external_clients_source_address() {
    for protocol in [TCP, UDP] {
        let (mut entry, mut remote) = two_hosts();
        for payload in [&b""[..], b"odd"] {
            let vxlan = entry.relay(&request(VTEP, protocol, payload));
            assert_eq!(remote.receive(&vxlan).only(1), backend_request(70, protocol, payload));
            let vxlan = remote.send(1, &backend_reply(70, CLIENT, protocol)).only(UNDERLAY.0);
            assert_eq!(entry.relay(&vxlan), client_reply(CLIENT, protocol));
        }
    }
}

/// The backend's host sends its reset probe (a SYN-ACK) first. A Linux client ignores a second
/// probe for half a second.
#[test]
fn client_is_reset_when_both_hosts_end_its_connection_at_once() {
    let (mut entry, mut remote) = two_hosts();
    let request = |flags| segment(FROM_ROUTER, [CLIENT, PUBLISHED], Some(flags), 0);
    let reply = |flags| segment([mac(70), GATEWAY], [backend_socket(70), CLIENT], Some(flags), 0);
    for flags in [SYN, ACK] {
        remote.receive(&entry.relay(&request(flags))).only(1);
        // The second SYN-ACK is the one that heddle sends to provoke the reset.
        entry.relay(&remote.send(1, &reply(SYN | ACK)).only(UNDERLAY.0));
    }
    let [data, reset] = [ACK, RST].map(|flags| remote.send(1, &reply(flags)).only(UNDERLAY.0));
    assert_eq!(entry.abort_nat(|_| false), 1);
    assert_eq!(entry.receive(&data).dropped, ["no_backend"]);
    assert_eq!(entry.relay(&reset), segment(TO_ROUTER, [PUBLISHED, CLIENT], Some(RST), 0));
}

/// The ingress host does not know yet that the backend is draining.
#[test]
fn draining_backend_accepts_connections_that_another_host_selected() {
    let vxlan = ingress_host(&[(70, 1)]).relay(&request(VTEP, TCP, b""));
    assert_eq!(backend_host(&[(70, 0)]).receive(&vxlan).ports(), [1]);
    let direct_outcome = backend_host(&[(70, 0)]).receive(&request(PEERS[0], TCP, b""));
    assert_eq!(direct_outcome.ports(), [UNDERLAY.0], "a new client at this host is rejected");
}

#[test]
fn relayed_connection_ends_when_its_backend_mac_changes() {
    let make_entry = |entry, dst_mac| {
        conntrack_entry(UDP, [CLIENT, (ip(entry), PUBLISHED_PORT), backend_socket(70)], dst_mac)
    };
    let tables = backend_host(&[(70, 1)]).tables();
    assert!(tables.serves(&make_entry(VTEP, mac(70))));
    assert!(!tables.serves(&make_entry(VTEP, mac(71))));
    assert!(tables.serves(&make_entry(PEERS[0], ROUTER)), "the client entered at this host");
}

/// A client uses one source port to reach one backend through two ingress hosts.
#[test]
fn same_client_port_via_two_hosts_makes_two_connections() {
    let (mut entry, mut remote) = two_hosts();
    let relayed_request = remote.receive(&entry.relay(&request(VTEP, TCP, b""))).only(1);
    let direct_request = remote.receive(&request(PEERS[0], TCP, b"")).only(1);
    assert_eq!(source_port(&relayed_request), 50_000);
    assert_eq!(source_port(&direct_request), 50_000 ^ 1 << 14);
    let reply_to = |port| backend_reply(70, (CLIENT.0, port), TCP);
    let vxlan = remote.send(1, &reply_to(source_port(&relayed_request))).only(UNDERLAY.0);
    assert_eq!(entry.receive(&vxlan).ports(), [UNDERLAY.0]);
    let expected = packet(TO_ROUTER, [(ip(PEERS[0]), PUBLISHED_PORT), CLIENT], TCP, b"answer");
    assert_eq!(remote.send(1, &reply_to(source_port(&direct_request))).only(UNDERLAY.0), expected);
}

#[test]
fn unpublished_ports_and_addresses_are_dropped() {
    let mut bench = ingress_host(&[]);
    let frame = packet(FROM_ROUTER, [CLIENT, (ip(VTEP), PUBLISHED_PORT + 1)], TCP, b"");
    assert_eq!(bench.receive(&frame).dropped, ["not_tunneled"]);
    assert_eq!(bench.receive(&request("192.0.2.99", TCP, b"")).dropped, ["not_tunneled"]);
}

/// An ICMP "fragmentation needed" error with the minimum quote of a packet.
pub(crate) fn icmp_error(macs: [MacAddr; 2], ends: [IpAddr; 2], quoted: &[u8]) -> Vec<u8> {
    let too_big = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1_400 };
    let error = ip_headers(macs, ends).icmpv4(Icmpv4Type::DestinationUnreachable(too_big));
    build(|frame| error.write(frame, &quoted[14..42]))
}

/// A router's ICMP error about the reply to a client.
pub(crate) fn router_error(client: (IpAddr, u16), protocol: u8) -> Vec<u8> {
    icmp_error(FROM_ROUTER, [ip("203.0.113.1"), PUBLISHED.0], &client_reply(client, protocol))
}

/// The source and destination of the packet that an ICMP error quotes.
pub(crate) fn quoted(error: &[u8]) -> [(IpAddr, u16); 2] {
    let quote = Icmp::parse(error).body;
    let port_at = |offset: usize| u16::from_be_bytes([quote[offset], quote[offset + 1]]);
    let address_at = |offset: usize| IpAddr::from(*quote[offset..].first_chunk::<4>().unwrap());
    [(address_at(12), port_at(20)), (address_at(16), port_at(22))]
}

#[test]
fn icmp_errors_are_relayed_between_client_and_remote_backend() {
    let (mut entry, mut remote) = two_hosts();
    let rx_frame = remote.receive(&entry.relay(&request(VTEP, UDP, b"?"))).only(1);
    let backend = backend_socket(70);
    let rx_packet = remote.receive(&entry.relay(&router_error(CLIENT, UDP))).only(1);
    assert_eq!((&rx_packet[..6], quoted(&rx_packet)), (&mac(70).0[..], [backend, CLIENT]));
    // The backend reports an error about the request.
    let error = icmp_error([mac(70), GATEWAY], [backend.0, CLIENT.0], &rx_frame);
    let rx_packet = entry.relay(&remote.send(1, &error).only(UNDERLAY.0));
    assert_eq!((&rx_packet[..6], quoted(&rx_packet)), (&ROUTER.0[..], [CLIENT, PUBLISHED]));
    // An error about an unknown connection.
    assert_eq!(entry.receive(&router_error((CLIENT.0, 7), UDP)).dropped, ["no_backend"]);
}

#[test]
fn icmp_error_reaches_a_backend_on_the_ingress_host() {
    let mut bench = ingress_host(&[(1, 1)]);
    bench.receive(&request(VTEP, TCP, b"")).only(1);
    let error = icmp_error(FROM_ROUTER, [CLIENT.0, ip(VTEP)], &client_reply(CLIENT, TCP));
    assert_eq!(quoted(&bench.receive(&error).only(1)), [backend_socket(1), CLIENT]);
}

#[test]
fn fragments_are_translated_to_and_from_a_remote_backend() {
    let payload = counting_bytes(4_001);
    let (mut entry, mut remote) = two_hosts();
    let datagram = backend_request(70, UDP, &payload);
    let fragments = fragment_packet(&request(VTEP, UDP, &payload), 7);
    for (fragment, expected) in fragments.iter().zip(fragment_packet(&datagram, 7)) {
        assert_eq!(remote.receive(&entry.relay(fragment)).only(1), expected);
    }
    let reply = packet([mac(70), GATEWAY], [backend_socket(70), CLIENT], UDP, &payload);
    let expected = fragment_packet(&packet(TO_ROUTER, [PUBLISHED, CLIENT], UDP, &payload), 9);
    for (fragment, expected) in fragment_packet(&reply, 9).iter().zip(expected) {
        assert_eq!(entry.relay(&remote.send(1, fragment).only(UNDERLAY.0)), expected);
    }
}

#[test]
fn replies_use_the_clients_latest_next_hop() {
    let mut bench = ingress_host(&[(1, 1)]);
    bench.receive(&request(VTEP, UDP, b"")).only(1);
    let new_router = MacAddr([2, 0, 0, 0, 2, 2]);
    bench.receive(&packet([new_router, UNDERLAY_MAC], [CLIENT, PUBLISHED], UDP, b"again")).only(1);
    assert_eq!(bench.send(1, &backend_reply(1, CLIENT, UDP)).only(UNDERLAY.0)[..6], new_router.0);
}

#[test]
fn ingress_host_sends_icmp_too_big_for_packets_above_the_tunnel_mtu() {
    let too_long = with_dont_fragment(request(VTEP, UDP, &[7; 1_472]));
    let icmp_reply = ingress_host(&[(70, 1)]).receive(&too_long).mtu_error(UNDERLAY.0);
    assert_eq!((&icmp_reply[..6], quoted(&icmp_reply)[0]), (&ROUTER.0[..], CLIENT));
    assert_eq!(icmp_reply[30..34], too_long[26..30], "it is for the client");
}

/// Enables direct return, with one next hop for every external host.
fn set_direct_return(tables: &mut Tables, hop: Option<MacAddr>) {
    let addresses = [VTEP, VTEP6].map(|address| ip(address).into()).into();
    let hops = Arc::new(NextHops::new([((ip("0.0.0.0"), 0), hop), ((ip("::"), 0), hop)]));
    let (underlay, mac, returns) = (UNDERLAY, UNDERLAY_MAC, true);
    let direct_egress = DirectEgress { underlay, mac, addresses, hops, returns };
    tables.direct = Some(Arc::new(direct_egress));
}

#[test]
fn direct_server_return_replies_from_the_ingress_hosts_address() {
    for protocol in [TCP, UDP] {
        let (mut entry, mut remote) = two_hosts();
        remote.change(|tables| set_direct_return(tables, Some(ROUTER)));
        remote.receive(&entry.relay(&request(VTEP, protocol, b""))).only(1);
        let (reply, expected) =
            (backend_reply(70, CLIENT, protocol), client_reply(CLIENT, protocol));
        assert_eq!(remote.send(1, &reply).only(UNDERLAY.0), expected);
        // Without a known next hop, the reply returns through the ingress host.
        remote.change(|tables| set_direct_return(tables, None));
        assert_eq!(entry.relay(&remote.send(1, &reply).only(UNDERLAY.0)), expected);
    }
}
