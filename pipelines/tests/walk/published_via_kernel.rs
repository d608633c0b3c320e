//! Published ports whose traffic arrives through the host's kernel, which DNATs it to a placeholder
//! address.

use pipelines::packet::address::Address;
use pipelines::tables::host::{Entry, alias};

use crate::egress_nat::{HOST_ADDRESSES, add_egress_nat, add_shared_link};
use crate::prelude::*;
use crate::published::{backend_request, ingress_host};

fn dnat_target(slot: u32) -> IpAddr {
    Frontend::target(slot, true, ip(SNAT_ADDRESSES[0]).into()).into()
}

/// Sets the address that identifies this host in relayed packets, in place of the kernel's default
/// DNAT target.
fn set_entry_address(tables: &mut Tables, address: Address) {
    add_shared_link(tables);
    Arc::make_mut(&mut tables.host).entries =
        vec![Entry { target: dnat_target(0).into(), address }];
}

fn bench(backend: u8) -> Bench {
    ingress_host(&[(backend, 1)]).and(|tables| set_entry_address(tables, ip(VTEP).into()))
}

/// A client's request after the kernel's DNAT.
fn request(protocol: u8, payload: &[u8]) -> Vec<u8> {
    packet(FROM_HOST, [CLIENT, (dnat_target(0), PUBLISHED_PORT)], protocol, payload)
}

fn reply(protocol: u8, payload: &[u8]) -> Vec<u8> {
    packet(TO_HOST, [(dnat_target(0), PUBLISHED_PORT), CLIENT], protocol, payload)
}

#[test]
fn client_via_the_kernel_reaches_a_local_backend() {
    for protocol in [TCP, UDP] {
        let mut bench = bench(1);
        let rx_frame = bench.send(HOST, &request(protocol, b"odd")).only(1);
        assert_eq!(rx_frame, backend_request(1, protocol, b"odd"));
        let tx_frame = backend_reply(1, CLIENT, protocol);
        assert_eq!(bench.send(1, &tx_frame).only(HOST), reply(protocol, b"answer"));
    }
}

#[test]
fn fragmented_datagram_via_the_kernel_reaches_a_remote_backend() {
    let payload = counting_bytes(4_001);
    let (mut entry, mut remote) = (bench(70), backend_host(&[(70, 1)]));
    let expected = backend_request(70, UDP, &payload);
    let fragments = fragment_packet(&request(UDP, &payload), 7);
    for (fragment, expected) in fragments.iter().zip(fragment_packet(&expected, 7)) {
        let vxlan = entry.send(HOST, fragment).only(UNDERLAY.0);
        assert_eq!(remote.receive(&vxlan).only(1), expected);
    }
    let tx_frame = packet([mac(70), GATEWAY], [backend_socket(70), CLIENT], UDP, &payload);
    let expected = fragment_packet(&reply(UDP, &payload), 9);
    for (fragment, expected) in fragment_packet(&tx_frame, 9).iter().zip(expected) {
        let vxlan = remote.send(1, fragment).only(UNDERLAY.0);
        assert_eq!(entry.receive(&vxlan).only(HOST), expected);
    }
}

#[test]
fn packet_quoted_in_an_icmp_error_is_translated() {
    let backend = backend_socket(1);
    let dnat_socket = (dnat_target(0), PUBLISHED_PORT);
    let mut bench = bench(1);
    let rx_frame = bench.send(HOST, &request(UDP, b"?")).only(1);
    // The backend sends an ICMP error about the request.
    let icmp = icmp_error([mac(1), GATEWAY], [backend.0, CLIENT.0], &rx_frame);
    let rx_error = bench.send(1, &icmp).only(HOST);
    assert_eq!(Icmp::parse(&rx_error).addresses[0], dnat_socket.0);
    assert_eq!(quoted(&rx_error), [CLIENT, dnat_socket]);
    // The client sends an ICMP error about the reply.
    let kernel_frame = bench.send(1, &backend_reply(1, CLIENT, UDP)).only(HOST);
    let icmp = icmp_error(FROM_HOST, [CLIENT.0, dnat_socket.0], &kernel_frame);
    let rx_error = bench.send(HOST, &icmp).only(1);
    assert_eq!(quoted(&rx_error), [backend, CLIENT]);
    // A request exceeds the MTU of the tunnel to the backend.
    let request = with_dont_fragment(request(UDP, &[7; 1_472]));
    let icmp_reply = self::bench(70).send(HOST, &request).only(HOST);
    assert_eq!((&icmp_reply[..6], quoted(&icmp_reply)), (&TO_HOST[1].0[..], [CLIENT, dnat_socket]));
}

/// The host's kernel sends ICMP errors from its own address, for example when an outbound packet
/// exceeds the MTU.
#[test]
fn icmp_error_from_the_host_reaches_the_endpoint() {
    let mut bench =
        Bench::with(add_egress_nat).and(|tables| publish(tables, VTEP, PEERS, &[(1, 1)]));
    let tuple = [v4_sock(0, 50_000), (ip(REMOTE_IPS[0]), 443)];
    let tx_frame = packet([mac(0), GATEWAY], tuple, UDP, b"question");
    let kernel_frame = bench.send(0, &tx_frame).only(HOST);
    let addresses = [ip(HOST_ADDRESSES[0]), ip(SNAT_ADDRESSES[0])];
    let error = icmp_error(FROM_HOST, addresses, &kernel_frame);
    assert_eq!(quoted(&bench.send(HOST, &error).only(0)), tuple);
}

#[test]
fn kernel_packets_reach_a_backend_only_at_a_published_ports_dnat_address() {
    let syn_to = |address, port| packet(FROM_HOST, [CLIENT, (address, port)], TCP, b"");
    for frame in [syn_to(dnat_target(0), 81), syn_to(dnat_target(67), PUBLISHED_PORT)] {
        let outcome = bench(1).send(HOST, &frame);
        assert_eq!((outcome.ports(), outcome.punted), (vec![], 0));
    }
    // The SNAT address is not a DNAT target, even at the published port's number.
    bench(1).send(HOST, &syn_to(ip(SNAT_ADDRESSES[0]), PUBLISHED_PORT)).assert_punted();
}

#[test]
fn reply_returns_to_an_ingress_host_identified_by_a_synthetic_address() {
    let alias = alias(ip(VTEP).into(), true);
    let mut ingress = bench(70).and(|tables| set_entry_address(tables, alias));
    let mut remote =
        backend_host(&[(70, 1)]).and(|tables| tables.aliases.insert(alias, TUNNELS[0]));
    let vxlan = ingress.send(HOST, &request(TCP, b"?")).only(UNDERLAY.0);
    assert_eq!(remote.receive(&vxlan).only(1), backend_request(70, TCP, b"?"));
    let vxlan = remote.send(1, &backend_reply(70, CLIENT, TCP)).only(UNDERLAY.0);
    assert_eq!(ingress.receive(&vxlan).only(HOST), reply(TCP, b"answer"));
}

#[test]
fn connection_keeps_its_network_when_another_takes_the_ports_new_connections() {
    let mut bench = bench(1);
    bench.send(HOST, &request(UDP, b"first")).only(1);
    // The other network has no backend, so it rejects new connections.
    let mut bench = bench.and(|tables| {
        let networks = &mut Arc::make_mut(tables.published.as_mut().unwrap()).entrances;
        let with_other = |&(frontend, own)| [(frontend, SegmentId(67)), (frontend, own)];
        *networks = networks.iter().flat_map(with_other).collect();
    });
    let rx_frame = bench.send(HOST, &request(UDP, b"odd")).only(1);
    assert_eq!(rx_frame, backend_request(1, UDP, b"odd"));
    let new_client = [(CLIENT.0, CLIENT.1 + 1), (dnat_target(0), PUBLISHED_PORT)];
    let outcome = bench.send(HOST, &packet(FROM_HOST, new_client, UDP, b"odd"));
    assert!(!outcome.ports().contains(&1));
}

#[test]
fn backends_host_does_not_reject_clients_of_a_port_that_it_does_not_know_yet() {
    let vxlan = bench(70).send(HOST, &request(UDP, b"?")).only(UNDERLAY.0);
    let mut remote = backend_host(&[(70, 1)]).and(|tables| {
        tables.segment_mut(SECURED).services = Some(Arc::new(Services::new([], [])));
    });
    assert!(remote.receive(&vxlan).ports().is_empty());
}

/// The same port range is published on two host addresses, each with its own backend.
#[test]
fn port_ranges_published_on_different_host_addresses_reach_their_own_backends() {
    let slots = ["127.0.0.1", "127.0.0.2"].map(|address| Frontend::slot_for(ip(address).into()));
    let ports = 65_000..=u16::MAX;
    let frontend_at = |slot, port| Frontend { protocol: UDP, is_v4: true, slot, port };
    let mut bench = bench(1).and(|tables| {
        let services = [(slots[0], 1), (slots[1], 2)].map(|(slot, endpoint)| {
            let socket = socket(v4_sock(endpoint, 100));
            let backends = vec![Backend { socket, mac: mac(endpoint), weight: 1 }];
            let service = Service::new(backends, Settings::of(UDP)).for_ports(&ports);
            (frontend_at(slot, *ports.start()), Arc::new(service))
        });
        tables.segment_mut(SECURED).services = Some(Arc::new(Services::new([], services)));
        let frontends_of = |slot| ports.clone().map(move |port| (frontend_at(slot, port), SECURED));
        let frontends = &mut Arc::make_mut(tables.published.as_mut().unwrap()).entrances;
        *frontends = slots.into_iter().flat_map(frontends_of).collect();
        frontends.sort_unstable();
    });
    for (slot, endpoint) in [(slots[0], 1), (slots[1], 2)] {
        for (port, backend_port) in [(65_000, 100), (65_067, 167), (u16::MAX, 635)] {
            let (service, backend) = ((dnat_target(slot), port), v4_sock(endpoint, backend_port));
            let udp_frame = |macs, ends| packet(macs, ends, UDP, b"odd");
            let rx_frame = bench.send(HOST, &udp_frame(FROM_HOST, [CLIENT, service]));
            let expected = udp_frame([GATEWAY, mac(endpoint)], [CLIENT, backend]);
            assert_eq!(rx_frame.only(endpoint.into()), expected);
            let reply = udp_frame([mac(endpoint), GATEWAY], [backend, CLIENT]);
            let expected = udp_frame(TO_HOST, [service, CLIENT]);
            assert_eq!(bench.send(endpoint.into(), &reply).only(HOST), expected);
        }
    }
}
