//! Load balancing: packets to a VIP reach a backend, and replies come from the VIP.

use pipelines::tables::services::Listener;

use crate::prelude::*;

pub(crate) const VIPS: [&str; 3] = ["10.0.9.200", "fd00:9::200", "10.0.9.201"];
/// The first VIP with the port of its services.
pub(crate) const VIP: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::new(10, 0, 9, 200)), 80);
/// TCP and UDP at one VIP of each IP version.
pub(crate) const VIP_PROTOCOLS: [(&str, u8); 4] =
    [(VIPS[0], 6), (VIPS[0], 17), (VIPS[1], 6), (VIPS[1], 17)];

type VipService = (Listener, Arc<Service>);

/// A service at a VIP. Each backend is a port number and a weight, and listens at port 8080.
pub(crate) fn service(vip: &str, protocol: u8, backends: &[(u8, u16)]) -> VipService {
    let backends = backends.iter().map(|&(port, weight)| {
        let socket = socket((ip_of(port, vip.contains(':')), 8080));
        Backend { socket, mac: mac(port), weight }
    });
    let listener = Listener { protocol, socket: socket((ip(vip), 80)) };
    (listener, Arc::new(Service::new(backends.collect(), Settings::of(protocol))))
}

pub(crate) fn set_services(tables: &mut Tables, services: impl IntoIterator<Item = VipService>) {
    let row = tables.segment_mut(SECURED);
    row.services = Some(Arc::new(Services::new(services, [])));
    let gateway_ips = [IpAddr::from(V4_GATEWAY), V6_GATEWAY.into()].into_iter().chain(VIPS.map(ip));
    row.gateway = Some(Arc::new(Identity::new(GATEWAY, gateway_ips)));
}

/// A service with the same backends and other settings.
pub(crate) fn with_settings(service: &Service, settings: Settings) -> Arc<Service> {
    Arc::new(Service::new(service.backends().to_vec(), settings))
}

/// Moves the backends of a service to another transport port.
pub(crate) fn with_backend_port((listener, service): VipService, port: u16) -> VipService {
    let with_port = |old: &Backend| Backend { socket: Socket { port, ..old.socket }, ..*old };
    let backends = service.backends().iter().map(with_port).collect();
    (listener, Arc::new(Service::new(backends, service.settings())))
}

/// Services at every VIP, for TCP and UDP.
pub(crate) fn all_services(backends: &[(u8, u16)]) -> impl Iterator<Item = VipService> {
    VIPS.into_iter().flat_map(|vip| [TCP, UDP].map(|protocol| service(vip, protocol, backends)))
}

/// Replaces all services with one TCP service at the first VIP, with these backends and weights.
pub(crate) fn set_backends(tables: &mut Tables, backends: &[(u8, u16)]) {
    set_services(tables, [service(VIPS[0], TCP, backends)]);
}

pub(crate) fn with_backends(backends: &[(u8, u16)]) -> Bench {
    Bench::with(|tables| set_backends(tables, backends))
}

pub(crate) fn bench() -> Bench {
    Bench::with(|tables| set_services(tables, all_services(&[(1, 1), (2, 1)])))
}

pub(crate) fn request(port: u16, vip: &str, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let tuple = [(ip_of(0, vip.contains(':')), port), (ip(vip), 80)];
    packet([mac(0), GATEWAY], tuple, protocol, payload)
}

/// A backend's reply to port `client` of endpoint 0.
pub(crate) fn reply(backend: u16, client: u16, is_v6: bool, protocol: u8) -> Vec<u8> {
    let backend = u8::try_from(backend).unwrap();
    let tuple = [(ip_of(backend, is_v6), 8080), (ip_of(0, is_v6), client)];
    packet([mac(backend), mac(0)], tuple, protocol, b"answer")
}

/// Sends a TCP segment to the first VIP from `port`, and returns the only egress port.
fn backend_of(bench: &mut Bench, port: u16, payload: &[u8]) -> u16 {
    let ports = bench.send(0, &request(port, VIPS[0], TCP, payload)).ports();
    let [backend] = ports[..] else { panic!("{ports:?}") };
    backend
}

/// Gives backend 1 or 2 the weight zero.
fn drain(bench: &mut Bench, backend: u16) {
    let backend = u8::try_from(backend).unwrap();
    bench.change(|tables| set_backends(tables, &[(backend, 0), (3 - backend, 1)]));
}

#[test]
fn requests_reach_a_backend_and_replies_come_from_the_vip() {
    for (vip, protocol) in VIP_PROTOCOLS {
        let (mut bench, is_v6) = (bench(), vip.contains(':'));
        let mut backend_hits = [0; 3];
        for port in 1_000..1_030 {
            for payload in [&b""[..], b"odd"] {
                let outcome = bench.send(0, &request(port, vip, protocol, payload));
                let server = outcome.ports()[0];
                backend_hits[usize::from(server)] += 1;
                let server = u8::try_from(server).unwrap();
                let (client, backend) = ((ip_of(0, is_v6), port), (ip_of(server, is_v6), 8080));
                let expected = packet([mac(0), mac(server)], [client, backend], protocol, payload);
                assert_eq!(outcome.only(server.into()), expected);

                let reply = packet([mac(server), mac(0)], [backend, client], protocol, b"answer");
                let tuple = [(ip(vip), 80), client];
                let expected = packet([GATEWAY, mac(0)], tuple, protocol, b"answer");
                assert_eq!(bench.send(server.into(), &reply).only(0), expected);
            }
        }
        assert!(backend_hits[1] > 10 && backend_hits[2] > 10, "{backend_hits:?}");
    }
}

#[test]
fn partial_checksums_stay_valid_after_dnat() {
    for (vip, protocol, csum_offset) in [(VIPS[0], 6, 16), (VIPS[1], 6, 16), (VIPS[0], 17, 6)] {
        let (frame, offload) =
            with_partial_checksum(request(1_000, vip, protocol, b"odd"), csum_offset);
        let (_, out, offload) = bench().send_with(0, &frame, offload).sent.remove(0);
        // Ports 1 and 4 accept partial checksums; for the others the switch completes them.
        if offload.checksum == Checksum::Partial {
            assert_eq!(out, with_partial_checksum(out.clone(), csum_offset).0);
        } else {
            parse_checked(&out);
        }
    }
}

#[test]
fn connections_keep_their_backend_when_it_drains() {
    let mut bench = bench();
    let backends = Vec::from_iter((1_000..1_050).map(|port| backend_of(&mut bench, port, b"")));
    drain(&mut bench, 1);
    for (port, backend) in (1_000..).zip(backends) {
        assert_eq!(backend_of(&mut bench, port, b"more"), backend);
    }
    assert!((2_000..2_050).all(|port| backend_of(&mut bench, port, b"") == 2), "new connections");
}

#[test]
fn vip_port_without_a_service_is_punted() {
    let syn = packet([mac(0), GATEWAY], [v4_sock(0, 1_000), (VIP.0, 81)], TCP, b"");
    bench().send(0, &syn).assert_punted();
}

#[test]
fn packet_for_a_service_without_backends_is_punted_to_the_host_stack() {
    let services = [service(VIPS[0], TCP, &[]), service(VIPS[2], TCP, &[(1, 0)])];
    let mut bench = Bench::with(|tables| set_services(tables, services));
    for vip in [VIPS[0], VIPS[2]] {
        bench.send(0, &request(1_000, vip, TCP, b"")).assert_punted();
    }
    assert_eq!(bench.balancing.without_backend.read(), 2);
}

#[test]
fn a_network_that_lacks_records_rejects_nothing_and_keeps_forwarding() {
    let mut bench = Bench::with(|tables| {
        set_services(tables, [service(VIPS[0], TCP, &[(1, 1)]), service(VIPS[2], TCP, &[])]);
        let subnets = vec![Subnet::new((ip("10.0.9.0"), 24), Some(V4_GATEWAY.into()))];
        tables.segment_mut(SECURED).routes = Some(Arc::new(Routes { subnets, has_egress: false }));
        tables.set_incomplete(SECURED, true);
    });
    let without_backend = request(1_000, VIPS[2], TCP, b"");
    let to_unknown_vip = request(1_000, "10.0.9.202", TCP, b"");
    let without_entry = request(1_001, VIPS[0], TCP, b"odd");
    for frame in [&without_backend, &to_unknown_vip, &without_entry] {
        bench.send(0, frame).assert_dropped("awaiting_records");
    }
    for payload in [&b""[..], b"odd"] {
        assert_eq!(backend_of(&mut bench, 1_002, payload), 1);
    }

    bench.change(|tables| tables.set_incomplete(SECURED, false));
    bench.send(0, &without_backend).assert_punted();
    assert_eq!(bench.send(0, &to_unknown_vip).ports(), [0]);
    assert_eq!(bench.send(0, &without_entry).ports(), [1]);
}

/// In both directions, the hairpinned packet appears to come from the VIP.
#[test]
fn endpoint_reaches_itself_through_a_vip() {
    for (vip, protocol) in VIP_PROTOCOLS {
        // Add a service at the client's source port, so that the hairpin reply looks like a request
        // to it.
        let listener = Listener { protocol, socket: socket((ip(vip), 1_000)) };
        let other_service = (listener, service(vip, protocol, &[(1, 1)]).1);
        let services = [service(vip, protocol, &[(0, 1)]), other_service];
        let mut bench = Bench::with(|tables| set_services(tables, services));
        let (endpoint, vip_address) = (ip_of(0, vip.contains(':')), ip(vip));
        for payload in [&b""[..], b"odd"] {
            let frame = bench.send(0, &request(1_000, vip, protocol, payload)).only(0);
            let tuple = [(vip_address, 1_000), (endpoint, 8080)];
            assert_eq!(frame, packet([GATEWAY, mac(0)], tuple, protocol, payload));
            let reply = packet([mac(0), GATEWAY], [tuple[1], tuple[0]], protocol, b"answer");
            let tuple = [(vip_address, 80), (endpoint, 1_000)];
            let expected = packet([GATEWAY, mac(0)], tuple, protocol, b"answer");
            assert_eq!(bench.send(0, &reply).only(0), expected);
        }
    }
}

/// One source port connects through two VIPs and directly, and the backend must see three different
/// source ports.
#[test]
fn clashing_connections_to_one_backend_get_distinct_source_ports() {
    for protocol in [TCP, UDP] {
        let services = [0, 2].map(|vip| service(VIPS[vip], protocol, &[(1, 1)]));
        let mut bench = Bench::with(|tables| set_services(tables, services));
        let (client, backend) = (v4_sock(0, 1_000), v4_sock(1, 8080));
        let destinations = [(GATEWAY, VIP), (mac(1), backend), (GATEWAY, (ip(VIPS[2]), 80))];
        // Send several packets, since the first creates the conntrack entry and the later ones look
        // it up.
        for payload in [&b""[..], b"odd", b"more"] {
            let mut source_sockets = Vec::new();
            for (dst_mac, service) in destinations {
                let frame = packet([mac(0), dst_mac], [client, service], protocol, payload);
                let frame = bench.send(0, &frame).only(1);
                let source = (client.0, source_port(&frame));
                assert_eq!(frame, packet([mac(0), mac(1)], [source, backend], protocol, payload));
                source_sockets.push(source.1);
                let reply = packet([mac(1), mac(0)], [backend, source], protocol, b"answer");
                let expected = packet([dst_mac, mac(0)], [service, client], protocol, b"answer");
                assert_eq!(bench.send(1, &reply).only(0), expected);
            }
            assert_eq!(source_sockets, [1_000, 1_000 | 1 << 14, 1_000 | 2 << 14]);
        }
        assert_eq!(bench.balancing.other_ports.read(), 1, "the direct connection is not counted");
    }
}

#[test]
fn a_new_connection_gets_its_own_source_port_back_after_a_clash() {
    let (client, backend) = (v4_sock(0, 40_000), v4_sock(1, 8080));
    let [balanced, direct] = [(GATEWAY, VIP), (mac(1), backend)];
    // Opens a connection and sends `last_flags`. Returns the source port that the backend sees.
    let connect = |bench: &mut Bench, (dst_mac, server), last_flags| {
        let request = |flags| segment([mac(0), dst_mac], [client, server], Some(flags), 0);
        let port = source_port(&bench.send(0, &request(SYN)).only(1));
        let reply = segment([mac(1), mac(0)], [backend, (client.0, port)], Some(SYN | ACK), 0);
        let expected = segment([dst_mac, mac(0)], [server, client], Some(SYN | ACK), 0);
        assert_eq!(bench.send(1, &reply).only(0), expected);
        for flags in [ACK, last_flags] {
            assert_eq!(source_port(&bench.send(0, &request(flags)).only(1)), port);
        }
        port
    };
    // The last two cases could be a forged SYN, and a forged RST and SYN.
    for (last_flags, has_anti_spoofing, is_restored) in
        [(RST, true, true), (ACK, true, false), (RST, false, false)]
    {
        for [first, second] in [[balanced, direct], [direct, balanced]] {
            let mut bench = with_backends(&[(1, 1)]);
            bench.change(|tables| _ = tables.port_mut(0).identity.take_if(|_| !has_anti_spoofing));
            connect(&mut bench, first, RST);
            let has_own_port = [0, 40, 40].map(|seconds| {
                bench.advance_clock(Duration::from_secs(seconds));
                connect(&mut bench, second, last_flags) == client.1
            });
            assert_eq!(has_own_port, [false, false, is_restored], "{second:?}, {last_flags:#x}");
        }
    }
}

/// SCTP's checksum covers its ports, but no addresses.
#[test]
fn sctp_ports_are_not_translated() {
    let services = VIPS.map(|vip| with_backend_port(service(vip, protocol::SCTP, &[(1, 1)]), 80));
    let mut bench = Bench::with(|tables| set_services(tables, services));
    for vip in [VIPS[0], VIPS[1]] {
        let is_v6 = vip.contains(':');
        let frame = bench.send(0, &request(1_000, vip, protocol::SCTP, b"init")).only(1);
        let tuple = [(ip_of(0, is_v6), 1_000), (ip_of(1, is_v6), 80)];
        assert_eq!(frame, packet([mac(0), mac(1)], tuple, protocol::SCTP, b"init"));
    }
    let outcome = bench.send(0, &request(1_000, VIPS[2], protocol::SCTP, b"init"));
    assert_eq!(outcome.dropped, ["tuple_clash"], "the same port through another VIP");
}

#[test]
fn session_affinity_keeps_a_client_on_its_backend() {
    let with_weights = |weights: [u16; 2]| {
        let (listener, service) = service(VIPS[0], TCP, &[(1, weights[0]), (2, weights[1])]);
        let affinity = Some(IdleTimeout::at_least(600));
        (listener, with_settings(&service, Settings { affinity, ..service.settings() }))
    };
    let mut bench = Bench::with(|tables| set_services(tables, [with_weights([1, 1])]));
    let first_backend = backend_of(&mut bench, 1_000, b"");
    assert!((1_001..1_030).all(|port| backend_of(&mut bench, port, b"") == first_backend));
    let weights = if first_backend == 1 { [0, 1] } else { [1, 0] };
    bench.change(|tables| set_services(tables, [with_weights(weights)]));
    assert_eq!(backend_of(&mut bench, 2_000, b""), 3 - first_backend, "its backend is draining");
    bench.change(|tables| set_services(tables, [with_weights([1, 1])]));
    assert!((2_001..2_030).all(|port| backend_of(&mut bench, port, b"") == 3 - first_backend));
}

#[test]
fn least_connections_balances_by_connection_count_and_weight() {
    let (listener, maglev) = service(VIPS[0], TCP, &[(1, 1), (2, 2)]);
    let settings = Settings { algorithm: Algorithm::LeastConnections, ..maglev.settings() };
    let service = with_settings(&maglev, settings);
    let mut bench = Bench::with(|tables| set_services(tables, [(listener, Arc::clone(&service))]));
    let mut connect_all = |ports: std::ops::Range<u16>| {
        let mut backend_hits = [0; 3];
        ports.for_each(|port| backend_hits[usize::from(backend_of(&mut bench, port, b""))] += 1);
        backend_hits
    };
    assert_eq!(connect_all(1_000..1_030), [0, 10, 20]);
    service.load([0, 30]);
    assert_eq!(connect_all(2_000..2_015), [0, 15, 0], "the control plane's counts are used");
}

#[test]
fn full_conntrack_table_drops_new_connections() {
    let mut bench = with_backends(&[(1, 1)]);
    // Half-open connections are evicted, and established ones are not.
    let is_refused = |port: &u16| {
        let outcome = bench.send(0, &request(*port, VIPS[0], TCP, b""));
        bench.send(1, &reply(1, *port, false, TCP));
        bench.send(0, &request(*port, VIPS[0], TCP, b"more"));
        outcome.dropped == ["connections_full"]
    };
    assert!((2_000..3_000).filter(is_refused).count() > 500);
}

#[test]
fn client_at_its_limit_keeps_connections_and_gets_no_new_ones() {
    let mut bench = bench();
    let send = |bench: &mut Bench, port| bench.send(0, &request(port, VIPS[0], TCP, b"")).dropped;
    assert_eq!(send(&mut bench, 1_000), [""; 0]);
    bench.change(|tables| tables.clients_over_limit = Arc::new(vec![neighbor(v4(0).into())]));
    assert_eq!(send(&mut bench, 1_000), [""; 0]);
    assert_eq!(send(&mut bench, 1_001), ["client_limit"]);
}

#[test]
fn tcp_connection_survives_three_idle_hours() {
    for vip in [VIPS[0], VIPS[1]] {
        let (mut bench, is_v6) = (bench(), vip.contains(':'));
        let backend = bench.send(0, &request(1_000, vip, TCP, b"")).ports()[0];
        let reply = reply(backend, 1_000, is_v6, TCP);
        for _ in 0..2 {
            let reply = bench.send(backend, &reply).only(0);
            let tuple = [(ip(vip), 80), (ip_of(0, is_v6), 1_000)];
            assert_eq!(reply, packet([GATEWAY, mac(0)], tuple, TCP, b"answer"));
            bench.advance_clock(Duration::from_secs(3 * 3600));
            assert_eq!(bench.send(0, &request(1_000, vip, TCP, b"more")).ports(), [backend]);
        }
    }
}

#[test]
fn new_syn_from_the_same_source_port_avoids_a_draining_backend() {
    let mut bench = bench();
    let first_backend = backend_of(&mut bench, 1_000, b"");
    bench.send(first_backend, &reply(first_backend, 1_000, false, TCP));
    assert_eq!(backend_of(&mut bench, 1_000, b"more"), first_backend);
    drain(&mut bench, first_backend);
    assert_eq!(backend_of(&mut bench, 1_000, b"more"), first_backend);
    assert_eq!(backend_of(&mut bench, 1_000, b""), 3 - first_backend, "from the same port");
}

#[test]
fn a_reused_source_port_is_balanced_afresh() {
    let send = |bench: &mut Bench, port, flags| {
        let frame = segment([mac(0), GATEWAY], [v4_sock(0, port), VIP], Some(flags), 0);
        u8::try_from(bench.send(0, &frame).ports()[0]).unwrap()
    };
    // Opens a connection, which the client ends with `last_flags`. Returns its backend.
    let connect = |bench: &mut Bench, port, last_flags| {
        let backend = send(bench, port, SYN);
        assert_eq!(send(bench, port, SYN), backend, "a retransmission");
        let ends = [v4_sock(backend, 8080), v4_sock(0, port)];
        for (reply_flags, flags) in [(SYN | ACK, ACK), (FIN | ACK, last_flags)] {
            let reply = segment([mac(backend), mac(0)], ends, Some(reply_flags), 0);
            let expected = segment([GATEWAY, mac(0)], [VIP, ends[1]], Some(reply_flags), 0);
            assert_eq!(bench.send(backend.into(), &reply).only(0), expected);
            assert_eq!(send(bench, port, flags), backend);
        }
        backend
    };
    for algorithm in [Algorithm::Maglev, Algorithm::RoundRobin, Algorithm::LeastConnections] {
        let add_backend = |tables: &mut Tables| {
            let (listener, service) = service(VIPS[0], TCP, &[(1, 1), (2, 1)]);
            let settings = Settings { algorithm, ..service.settings() };
            set_services(tables, [(listener, with_settings(&service, settings))]);
        };
        for last_flags in [FIN | ACK, RST] {
            let connect_all = |bench: &mut Bench| {
                Vec::from_iter((40_000..40_067).map(|port| connect(bench, port, last_flags)))
            };
            let mut bench = with_backends(&[(1, 1)]);
            connect_all(&mut bench);
            bench.change(add_backend);
            let expected = connect_all(&mut Bench::with(add_backend));
            assert_eq!(connect_all(&mut bench), expected, "{algorithm:?}, {last_flags:#x}");
        }
    }
}

#[test]
fn retransmitted_syn_goes_to_another_backend_once_the_unresponsive_one_has_weight_zero() {
    let mut bench = bench();
    let first_backend = backend_of(&mut bench, 1_000, b"");
    assert_eq!(backend_of(&mut bench, 1_000, b""), first_backend);
    drain(&mut bench, first_backend);
    assert_eq!(backend_of(&mut bench, 1_000, b""), 3 - first_backend);
}

#[test]
fn too_big_error_quotes_the_packet_before_dnat() {
    let mut bench = bench().and(|tables| (1..=2).for_each(|port| tables.set_mtu(port, 1_280)));
    for vip in [VIPS[0], VIPS[1]] {
        let frame = request(1_000, vip, TCP, &[7; 1_300]);
        let error = bench.send(0, &frame).mtu_error(0);
        let quote = Icmp::parse(&error).body;
        assert!(quote == &frame[14..14 + quote.len()], "{vip}");
    }
}

#[test]
fn trace_shows_the_selected_backend() {
    let trace = bench().trace(0, &request(1_000, VIPS[0], TCP, b""));
    let traced_backend = trace.iter().find_map(|event| match event {
        TraceEvent::Balanced { service, backend } => Some((*service, backend.port)),
        _ => None,
    });
    assert_eq!(traced_backend, Some((socket(VIP), 8080)));
}

#[test]
fn host_stack_can_connect_to_backends() {
    let mut bench = bench().and(|tables| tables.port_mut(UNDERLAY.0).role = Role::Host(SECURED));
    for (is_v6, gateway) in [(false, IpAddr::from(V4_GATEWAY)), (true, V6_GATEWAY.into())] {
        let tuple = [(gateway, 50_000), (ip_of(1, is_v6), 8080)];
        let syn = packet([GATEWAY, mac(1)], tuple, TCP, b"");
        assert_eq!(bench.receive(&syn).only(1), syn);
        let reply = packet([mac(1), GATEWAY], [tuple[1], tuple[0]], TCP, b"answer");
        let outcome = bench.send(1, &reply);
        assert_eq!((outcome.punted, outcome.dropped), (1, vec![]));
    }
}

/// Opens a connection from port 1,000, and returns its backend's port and a reply.
fn open_connection(bench: &mut Bench, protocol: u8) -> (u16, Vec<u8>) {
    let server = bench.send(0, &request(1_000, VIPS[0], protocol, b"")).ports()[0];
    let reply = reply(server, 1_000, false, protocol);
    bench.send(server, &reply).only(0);
    bench.send(0, &request(1_000, VIPS[0], protocol, b"more")).only(server);
    (server, reply)
}

#[test]
fn both_ends_of_an_expired_connection_get_a_reset() {
    let mut bench = bench();
    let (server, reply) = open_connection(&mut bench, TCP);
    bench.advance_clock(Duration::from_secs(24 * 3_600));
    for (port, segment) in [(server, reply), (0, request(1_000, VIPS[0], TCP, b"more"))] {
        let reset = bench.send(port, &segment).only(port);
        assert_eq!((reset[47], &reset[38..42]), (RST, &[0, 0, 0, 7][..]));
        parse_checked(&reset);
        assert_eq!((reset[23], &reset[26..30]), (TCP, &segment[30..34]));
    }
    // The ports are free for a new connection.
    open_connection(&mut bench, TCP);
}

#[test]
fn backend_datagram_is_dropped_after_its_conntrack_entry_expires() {
    let mut bench = bench();
    let (server, reply) = open_connection(&mut bench, UDP);
    bench.advance_clock(Duration::from_secs(160));
    assert_eq!(bench.send(server, &reply).dropped, ["connection_ended"]);
    bench.advance_clock(Duration::from_secs(60));
    assert_eq!(bench.send(server, &reply).only(0), reply, "by then it starts a direct flow");
}

#[test]
fn direct_connection_can_reuse_the_ports_of_an_aborted_one() {
    let mut bench = bench();
    let (server, reply) = open_connection(&mut bench, TCP);
    bench.change(|tables| set_backends(tables, &[]));
    assert_eq!(bench.abort_nat(|_| false), 1);
    bench.send(server, &reply).only(server);
    let backend = u8::try_from(server).unwrap();
    let tuple = [v4_sock(0, 1_000), v4_sock(backend, 8080)];
    bench.send(0, &packet([mac(0), mac(backend)], tuple, TCP, b"")).only(server);
    assert_eq!(bench.send(server, &reply).only(0), reply);
}
