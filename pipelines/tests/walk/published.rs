//! Published ports: an external client, the entry host, and a local or remote backend.

use etherparse::Icmpv4Type;
use etherparse::icmpv4::DestUnreachableHeader;
use pipelines::tables::published::Published;

use crate::offload::segment;
use crate::prelude::*;

/// The drop reason that is tested here.
pub(crate) const REASONS: [&str; 1] = ["no_backend"];

pub(crate) const ROUTER: MacAddr = MacAddr([2, 0, 0, 0, 2, 1]);
pub(crate) const UNDERLAY_MAC: MacAddr = MacAddr([2, 0, 0, 0, 2, 11]);
pub(crate) const CLIENT: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7)), 50_000);
pub(crate) const PUBLISHED: u16 = 8080;
pub(crate) const TARGET: u16 = 80;

/// Makes the tables those of a host at `local` that publishes a service with these backends.
pub(crate) fn publish(tables: &mut Tables, local: &str, peers: [&str; 2], backends: &[(u8, u16)]) {
    overlay(tables, local, peers, false);
    let backend = |&(endpoint, weight): &(u8, u16)| Backend {
        socket: Socket { address: IpAddr::from(v4(endpoint)).into(), port: TARGET },
        station: mac(endpoint),
        weight,
    };
    let frontends = [protocol::TCP, protocol::UDP].map(|protocol| {
        let service = Service::new(backends.iter().map(backend).collect(), Settings::of(protocol));
        let is_v4 = !local.contains(':');
        (Frontend { protocol, is_v4, slot: 0, port: PUBLISHED }, Arc::new(service))
    });
    for endpoint in 0..3 {
        tables.add_neighbors(SECURED, mac(endpoint), &[v4(endpoint).into()]);
    }
    tables.published = Some(Arc::new(Published {
        underlay: UNDERLAY,
        station: UNDERLAY_MAC,
        addresses: vec![local.parse::<IpAddr>().unwrap().into()],
        entrances: frontends.iter().map(|(frontend, _)| (*frontend, SECURED)).collect(),
    }));
    let row = tables.segment_mut(SECURED);
    row.services = Some(Arc::new(Services::new([], frontends)));
}

/// The host at `LOCAL`, which publishes a service with these backends.
pub(crate) fn entry_host(backends: &[(u8, u16)]) -> Bench {
    Bench::with(|tables| publish(tables, LOCAL, PEERS, backends))
}

/// The host of endpoint 70, which is at its port 1, with its own view of the backends.
pub(crate) fn remote_host(backends: &[(u8, u16)]) -> Bench {
    Bench::with(|tables| {
        publish(tables, PEERS[0], [LOCAL, PEERS[1]], backends);
        tables.add_mac(SECURED, mac(70), PortId(1));
        tables.set_identity(1, mac(70), &[v4(70).into()]);
    })
}

pub(crate) fn request(local: &str, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let entry = (local.parse().unwrap(), PUBLISHED);
    packet([ROUTER, UNDERLAY_MAC], [CLIENT, entry], protocol, payload)
}

#[test]
fn external_client_reaches_a_local_backend() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut bench = entry_host(&[(1, 1)]);
        for payload in [&b""[..], b"odd"] {
            let rx_packet = bench.send(UNDERLAY.0, &request(LOCAL, protocol, payload)).only(1);
            let backend = (IpAddr::from(v4(1)), TARGET);
            assert_eq!(rx_packet, packet([GATEWAY, mac(1)], [CLIENT, backend], protocol, payload));
            let reply = packet([mac(1), GATEWAY], [backend, CLIENT], protocol, b"answer");
            let entry = (ip(LOCAL), PUBLISHED);
            let expected = packet([UNDERLAY_MAC, ROUTER], [entry, CLIENT], protocol, b"answer");
            assert_eq!(bench.send(1, &reply).only(UNDERLAY.0), expected);
        }
    }
}

/// The test carries the tunnel packets between the two switches.
#[test]
fn external_client_reaches_a_remote_backend_with_its_own_address() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut entry = entry_host(&[(70, 1)]);
        let mut remote = remote_host(&[(70, 1)]);
        for payload in [&b""[..], b"odd"] {
            let vxlan = entry.relay(&request(LOCAL, protocol, payload));
            let rx_packet = remote.send(UNDERLAY.0, &vxlan).only(1);
            let backend = (IpAddr::from(v4(70)), TARGET);
            assert_eq!(rx_packet, packet([GATEWAY, mac(70)], [CLIENT, backend], protocol, payload));
            let reply = packet([mac(70), GATEWAY], [backend, CLIENT], protocol, b"answer");
            let vxlan = remote.send(1, &reply).only(UNDERLAY.0);
            let frontend = (ip(LOCAL), PUBLISHED);
            let expected = packet([UNDERLAY_MAC, ROUTER], [frontend, CLIENT], protocol, b"answer");
            assert_eq!(entry.relay(&vxlan), expected);
        }
    }
}

/// The backend's host probes the client first. The client ignores a second probe for half a second.
#[test]
fn client_is_reset_when_both_hosts_end_its_connection_at_once() {
    let mut entry = entry_host(&[(70, 1)]);
    let mut remote = remote_host(&[(70, 1)]);
    let (frontend, backend) = ((ip(LOCAL), PUBLISHED), (IpAddr::from(v4(70)), TARGET));
    let request = |flags| segment([ROUTER, UNDERLAY_MAC], [CLIENT, frontend], Some(flags), 0);
    let reply = |flags| segment([mac(70), GATEWAY], [backend, CLIENT], Some(flags), 0);
    for flags in [SYN, ACK] {
        let vxlan = entry.relay(&request(flags));
        remote.send(UNDERLAY.0, &vxlan).only(1);
        // The second SYN-ACK is the reset probe.
        let vxlan = remote.send(1, &reply(SYN | ACK)).only(UNDERLAY.0);
        entry.relay(&vxlan);
    }
    let [data, reset] = [ACK, RST].map(|flags| remote.send(1, &reply(flags)).only(UNDERLAY.0));
    let now = entry.now().tick();
    assert_eq!(entry.switch().state().connections.abort(now, |_| false).len(), 1);
    assert_eq!(entry.send(UNDERLAY.0, &data).dropped, ["no_backend"]);
    let expected = segment([UNDERLAY_MAC, ROUTER], [frontend, CLIENT], Some(RST), 0);
    assert_eq!(entry.relay(&reset), expected);
}

/// Hosts learn of a change at different times.
#[test]
fn draining_backend_accepts_connections_that_another_host_selected() {
    let mut entry = entry_host(&[(70, 1)]);
    let vxlan = entry.relay(&request(LOCAL, protocol::TCP, b""));
    assert_eq!(remote_host(&[(70, 0)]).send(UNDERLAY.0, &vxlan).ports(), [1]);
    let frontend = remote_host(&[(70, 0)]).send(UNDERLAY.0, &request(PEERS[0], protocol::TCP, b""));
    assert_eq!(frontend.ports(), [UNDERLAY.0], "a new client at this host is rejected");
}

#[test]
fn relayed_connection_ends_when_its_backend_mac_changes() {
    let socket = |(address, port): (IpAddr, u16)| Socket { address: address.into(), port };
    let connection = |entry: &str, dst_mac| Connection {
        segment: SECURED,
        protocol: protocol::UDP,
        client: socket(CLIENT),
        source: CLIENT.1,
        service: socket((entry.parse().unwrap(), PUBLISHED)),
        backend: socket((v4(70).into(), TARGET)),
        station: dst_mac,
        idle: IdleTimeout::UDP,
    };
    remote_host(&[(70, 1)]).change(|tables| {
        assert!(tables.serves(&connection(LOCAL, mac(70))));
        assert!(!tables.serves(&connection(LOCAL, mac(71))));
        assert!(tables.serves(&connection(PEERS[0], ROUTER)), "the client entered at this host");
    });
}

/// A client uses one source port to reach one backend through two entry hosts.
#[test]
fn same_client_port_via_two_hosts_makes_two_connections() {
    let mut entry = entry_host(&[(70, 1)]);
    let mut remote = remote_host(&[(70, 1)]);
    let vxlan = entry.relay(&request(LOCAL, protocol::TCP, b""));
    let relayed = remote.send(UNDERLAY.0, &vxlan).only(1);
    let direct = remote.send(UNDERLAY.0, &request(PEERS[0], protocol::TCP, b"")).only(1);
    let source = |frame: &[u8]| u16::from_be_bytes([frame[34], frame[35]]);
    assert_eq!((source(&relayed), source(&direct)), (50_000, 50_000 ^ 1 << 14));
    let reply = |port| {
        let ends = [(IpAddr::from(v4(70)), TARGET), (CLIENT.0, port)];
        packet([mac(70), GATEWAY], ends, protocol::TCP, b"answer")
    };
    let vxlan = remote.send(1, &reply(source(&relayed))).only(UNDERLAY.0);
    assert_eq!(entry.send(UNDERLAY.0, &vxlan).ports(), [UNDERLAY.0]);
    let frontend = (PEERS[0].parse().unwrap(), PUBLISHED);
    let expected = packet([UNDERLAY_MAC, ROUTER], [frontend, CLIENT], protocol::TCP, b"answer");
    assert_eq!(remote.send(1, &reply(source(&direct))).only(UNDERLAY.0), expected);
}

#[test]
fn unpublished_ports_and_addresses_are_dropped() {
    let mut bench = entry_host(&[]);
    let entry = (LOCAL.parse().unwrap(), PUBLISHED + 1);
    let frame = packet([ROUTER, UNDERLAY_MAC], [CLIENT, entry], protocol::TCP, b"");
    assert_eq!(bench.send(UNDERLAY.0, &frame).dropped, ["not_tunneled"]);
    let frame = request("192.0.2.99", protocol::TCP, b"");
    assert_eq!(bench.send(UNDERLAY.0, &frame).dropped, ["not_tunneled"]);
}

/// An ICMP "fragmentation needed" error with the minimum quote of a packet.
pub(crate) fn icmp_error(macs: [MacAddr; 2], ends: [IpAddr; 2], quoted: &[u8]) -> Vec<u8> {
    let too_big = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1_400 };
    let error = ip_headers(macs, ends).icmpv4(Icmpv4Type::DestinationUnreachable(too_big));
    build(|frame| error.write(frame, &quoted[14..42]))
}

/// The source and destination of the packet that an ICMP error quotes.
pub(crate) fn quoted(error: &[u8]) -> [(IpAddr, u16); 2] {
    let inner = Icmp::parse(error).body;
    let port = |offset: usize| u16::from_be_bytes([inner[offset], inner[offset + 1]]);
    let address = |offset: usize| IpAddr::from(*inner[offset..].first_chunk::<4>().unwrap());
    [(address(12), port(20)), (address(16), port(22))]
}

#[test]
fn icmp_errors_are_relayed_between_client_and_remote_backend() {
    let mut entry = entry_host(&[(70, 1)]);
    let mut remote = remote_host(&[(70, 1)]);
    let vxlan = entry.relay(&request(LOCAL, protocol::UDP, b"?"));
    let rx_frame = remote.send(UNDERLAY.0, &vxlan).only(1);
    let (backend, frontend) = ((IpAddr::from(v4(70)), TARGET), (ip(LOCAL), PUBLISHED));
    // A router on the way to the client reports an error about the reply.
    let reply = packet([UNDERLAY_MAC, ROUTER], [frontend, CLIENT], protocol::UDP, b"answer");
    let router = "203.0.113.1".parse().unwrap();
    let error = icmp_error([ROUTER, UNDERLAY_MAC], [router, frontend.0], &reply);
    let vxlan = entry.relay(&error);
    let rx_packet = remote.send(UNDERLAY.0, &vxlan).only(1);
    assert_eq!((&rx_packet[..6], quoted(&rx_packet)), (&mac(70).0[..], [backend, CLIENT]));
    // The backend reports an error about the request.
    let error = icmp_error([mac(70), GATEWAY], [backend.0, CLIENT.0], &rx_frame);
    let vxlan = remote.send(1, &error).only(UNDERLAY.0);
    let rx_packet = entry.relay(&vxlan);
    assert_eq!((&rx_packet[..6], quoted(&rx_packet)), (&ROUTER.0[..], [CLIENT, frontend]));
    // An error about an unknown connection.
    let unknown_reply =
        packet([UNDERLAY_MAC, ROUTER], [frontend, (CLIENT.0, 7)], protocol::UDP, b"answer");
    let error = icmp_error([ROUTER, UNDERLAY_MAC], [router, frontend.0], &unknown_reply);
    assert_eq!(entry.send(UNDERLAY.0, &error).dropped, ["no_backend"]);
}

#[test]
fn icmp_error_reaches_a_backend_on_the_entry_host() {
    let mut bench = entry_host(&[(1, 1)]);
    bench.send(UNDERLAY.0, &request(LOCAL, protocol::TCP, b"")).only(1);
    let frontend = (ip(LOCAL), PUBLISHED);
    let reply = packet([UNDERLAY_MAC, ROUTER], [frontend, CLIENT], protocol::TCP, b"answer");
    let error = icmp_error([ROUTER, UNDERLAY_MAC], [CLIENT.0, frontend.0], &reply);
    let rx_packet = bench.send(UNDERLAY.0, &error).only(1);
    assert_eq!(quoted(&rx_packet), [(IpAddr::from(v4(1)), TARGET), CLIENT]);
}

#[test]
fn fragments_reach_a_remote_backend_and_return() {
    let payload = crate::frames::counting(4_001);
    let mut entry = entry_host(&[(70, 1)]);
    let mut remote = remote_host(&[(70, 1)]);
    let (backend, frontend) = ((IpAddr::from(v4(70)), TARGET), (ip(LOCAL), PUBLISHED));
    let datagram = packet([GATEWAY, mac(70)], [CLIENT, backend], protocol::UDP, &payload);
    let fragments = fragment_packet(&request(LOCAL, protocol::UDP, &payload), 7);
    for (fragment, expected) in fragments.iter().zip(fragment_packet(&datagram, 7)) {
        let vxlan = entry.relay(fragment);
        assert_eq!(remote.send(UNDERLAY.0, &vxlan).only(1), expected);
    }
    let reply = packet([mac(70), GATEWAY], [backend, CLIENT], protocol::UDP, &payload);
    let expected = packet([UNDERLAY_MAC, ROUTER], [frontend, CLIENT], protocol::UDP, &payload);
    for (fragment, expected) in fragment_packet(&reply, 9).iter().zip(fragment_packet(&expected, 9))
    {
        let vxlan = remote.send(1, fragment).only(UNDERLAY.0);
        assert_eq!(entry.relay(&vxlan), expected);
    }
}

#[test]
fn replies_use_the_clients_latest_next_hop() {
    let mut bench = entry_host(&[(1, 1)]);
    bench.send(UNDERLAY.0, &request(LOCAL, protocol::UDP, b"")).only(1);
    let new_router = MacAddr([2, 0, 0, 0, 2, 2]);
    let entry = (ip(LOCAL), PUBLISHED);
    let datagram = packet([new_router, UNDERLAY_MAC], [CLIENT, entry], protocol::UDP, b"again");
    bench.send(UNDERLAY.0, &datagram).only(1);
    let backend = (IpAddr::from(v4(1)), TARGET);
    let reply = packet([mac(1), GATEWAY], [backend, CLIENT], protocol::UDP, b"answer");
    assert_eq!(bench.send(1, &reply).only(UNDERLAY.0)[..6], new_router.0);
}

#[test]
fn entry_host_reports_packets_that_exceed_the_tunnel_mtu() {
    let mut entry = entry_host(&[(70, 1)]);
    let mut too_long = request(LOCAL, protocol::UDP, &[7; 1_472]);
    too_long[20] |= 0x40;
    dataplane::wire::ipv4::fill_checksum(&mut too_long[14..34]);
    let report = entry.relay(&too_long);
    assert_eq!((&report[..6], quoted(&report)[0]), (&ROUTER.0[..], CLIENT));
    assert_eq!(report[30..34], too_long[26..30], "it is for the client");
}
