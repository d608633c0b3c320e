//! SNAT of external clients to the gateway's address.

use pipelines::tables::conntrack::snat::SNAT_PORTS;

use crate::prelude::*;
use crate::published::{client_reply, conntrack_entry, ingress_host, router_error};

/// An external client with the same address as port 2's endpoint.
const OVERLAPPING_CLIENT: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::new(10, 0, 9, 12)), 50_000);

const RESERVED_PORT_CLIENT: (IpAddr, u16) = (CLIENT.0, 61_440);

/// The test cases in which SNAT applies: a client, and the service's `masquerade` setting.
const SNAT_CASES: [((IpAddr, u16), bool); 3] =
    [(CLIENT, true), (RESERVED_PORT_CLIENT, true), (OVERLAPPING_CLIENT, false)];

/// A switch that publishes a service with one backend, and has client SNAT enabled.
fn snat_host(backend: u8, masquerade: bool) -> Bench {
    ingress_host(&[(backend, 1)]).and(|tables| enable_client_snat(tables, masquerade))
}

/// Gives the gateway a subnet, and sets `masquerade` on the services.
fn enable_client_snat(tables: &mut Tables, masquerade: bool) {
    let row = tables.segment_mut(SECURED);
    let subnet = Subnet::new((IpAddr::from([10, 0, 9, 0]), 24), Some(V4_GATEWAY.into()));
    row.routes = Some(Arc::new(Routes { subnets: vec![subnet], has_egress: false }));
    row.gateway = Some(Arc::new(Identity::new(GATEWAY, [V4_GATEWAY.into()])));
    let services = row.services.take().unwrap();
    let published = [TCP, UDP].map(|protocol| {
        let frontend = Frontend { protocol, is_v4: true, slot: 0, port: PUBLISHED_PORT };
        let service = services.published(frontend).unwrap();
        (frontend, with_settings(service, Settings { masquerade, ..service.settings() }))
    });
    row.services = Some(Arc::new(Services::new([], published)));
}

fn client_request(client: (IpAddr, u16), protocol: u8) -> Vec<u8> {
    packet(FROM_ROUTER, [client, PUBLISHED], protocol, b"question")
}

/// Checks a request as the backend `endpoint` receives it, and returns its source address and port
/// after SNAT.
fn snat_source(frame: &[u8], client: (IpAddr, u16), protocol: u8, endpoint: u8) -> (IpAddr, u16) {
    let snat_source = (V4_GATEWAY.into(), source_port(frame));
    assert_eq!(snat_source.1 == client.1, client != RESERVED_PORT_CLIENT, "{snat_source:?}");
    assert!(!SNAT_PORTS.contains(&snat_source.1), "these ports are reserved for the gateway");
    let sockets = [snat_source, backend_socket(endpoint)];
    assert_eq!(frame, packet([GATEWAY, mac(endpoint)], sockets, protocol, b"question"));
    snat_source
}

#[test]
fn client_snat_uses_the_gateway_address_and_is_reversed_for_replies() {
    for (client, masquerade) in SNAT_CASES {
        for protocol in [TCP, UDP] {
            let mut bench = snat_host(1, masquerade);
            let rx_frame = bench.receive(&client_request(client, protocol)).only(1);
            let snat_source = snat_source(&rx_frame, client, protocol, 1);
            assert_eq!(bench.receive(&client_request(client, protocol)).only(1), rx_frame);
            let (backend, reply) = (backend_socket(1), backend_reply(1, snat_source, protocol));
            assert_eq!(bench.send(1, &reply).only(UNDERLAY.0), client_reply(client, protocol));
            // ICMP errors in both directions must quote the packet with the addresses that their
            // receiver used.
            let rx_error = bench.receive(&router_error(client, protocol)).only(1);
            assert_eq!(quoted(&rx_error), [backend, snat_source]);
            let error = icmp_error([mac(1), GATEWAY], [backend.0, snat_source.0], &rx_frame);
            let rx_error = bench.send(1, &error).only(UNDERLAY.0);
            assert_eq!((&rx_error[..6], quoted(&rx_error)), (&ROUTER.0[..], [client, PUBLISHED]));
            assert_eq!(bench.balancing.masqueraded.read(), 1);
        }
    }
    let rx_frame = snat_host(1, false).receive(&client_request(CLIENT, TCP)).only(1);
    assert_eq!(source_port(&rx_frame), CLIENT.1, "other clients are not translated");
}

#[test]
fn client_snat_is_done_on_the_backend_host() {
    for (client, masquerade) in SNAT_CASES {
        let mut ingress = snat_host(70, masquerade);
        let mut remote =
            backend_host(&[(70, 1)]).and(|tables| enable_client_snat(tables, masquerade));
        let rx_frame = remote.receive(&ingress.relay(&client_request(client, TCP))).only(1);
        let snat_source = snat_source(&rx_frame, client, TCP, 70);
        let vxlan = remote.send(1, &backend_reply(70, snat_source, TCP)).only(UNDERLAY.0);
        assert_eq!(ingress.relay(&vxlan), client_reply(client, TCP));
    }
}

#[test]
fn client_snat_entry_ends_when_the_network_has_no_services() {
    let mut tables = Tables::clone(&snat_host(1, false).tables());
    let sockets =
        [backend_socket(1), (V4_GATEWAY.into(), OVERLAPPING_CLIENT.1), OVERLAPPING_CLIENT];
    let connection = conntrack_entry(TCP, sockets, MacAddr::default());
    assert!(tables.serves(&connection) && tables.is_reversed(&connection));
    tables.segment_mut(SECURED).services = None;
    assert!(!tables.serves(&connection));
}
