//! Egress NAT: endpoints of several networks share one address, and each gets its own replies.

use pipelines::tables::conntrack::snat::SnatAddress;

use crate::prelude::*;
use crate::published::conntrack_entry;
use crate::routing::with_ttl;
use crate::service_errors::error;
use crate::service_fragments::{assert_same_frames, on_port};

/// The port of the TAP to the host's kernel that all networks share.
pub(crate) const HOST: u16 = 3;
/// The source and destination MAC addresses of frames from and to the host's kernel.
pub(crate) const FROM_HOST: [MacAddr; 2] = [mac(3), GATEWAY];
pub(crate) const TO_HOST: [MacAddr; 2] = [GATEWAY, mac(3)];
pub(crate) const SNAT_ADDRESSES: [&str; 2] = ["169.254.104.1", "fd68::1"];
pub(crate) const HOST_ADDRESSES: [&str; 2] = ["169.254.104.2", "fd68::2"];
pub(crate) const REMOTE_IPS: [&str; 2] = ["192.0.2.1", "2001:db8::1"];

/// Two networks with the same addresses, at ports 0 to 2 and at port 6, both with egress NAT.
pub(crate) fn add_egress_nat(tables: &mut Tables) {
    add_routing(tables);
    let secured = tables.segment(SECURED).unwrap().clone();
    let isolated = tables.segment_mut(ISOLATED);
    (isolated.routes, isolated.gateway) = (secured.routes, secured.gateway);
    let addresses = [address(0, false), address(0, true)];
    tables.set_identity(6, mac(6), &addresses);
    tables.add_neighbors(ISOLATED, mac(6), &addresses);
    add_shared_link(tables);
}

pub(crate) fn add_shared_link(tables: &mut Tables) {
    let addresses = SNAT_ADDRESSES.map(ip);
    tables.segment_mut(LEARNING).gateway = Some(Arc::new(Identity::new(GATEWAY, addresses)));
    tables.shared_link = Some(Arc::new(KernelEgress {
        segment: LEARNING,
        port: PortId(HOST),
        next_hop: FROM_HOST[0],
        mac: GATEWAY,
        addresses: addresses.into(),
        host: HOST_ADDRESSES.map(ip).into(),
    }));
}

/// The sockets of endpoint 0's IPv4 connection to the external host.
fn outbound_tuple() -> Sockets {
    [v4_sock(0, 1_000), (ip(REMOTE_IPS[0]), 443)]
}

/// The SNAT address, the external host and the endpoint of an IP version.
fn snat_case_ips(is_v6: bool) -> [IpAddr; 3] {
    let version = usize::from(is_v6);
    [ip(SNAT_ADDRESSES[version]), ip(REMOTE_IPS[version]), address(0, is_v6)]
}

/// Sends a packet from port 0 or 6 to the external host, checks its translation, and returns the
/// SNAT port.
fn send_outbound(bench: &mut Bench, from: u8, port: u16, protocol: u8, is_v6: bool) -> u16 {
    let [snat_address, remote, endpoint] = snat_case_ips(is_v6);
    let request = packet([mac(from), GATEWAY], [(endpoint, port), (remote, 443)], protocol, b"");
    let rx_frame = bench.send(from.into(), &request).only(HOST);
    let snat_port = source_port(&rx_frame);
    assert!(SnatAddress::Own.has(snat_port), "{snat_port}");
    let expected = packet(TO_HOST, [(snat_address, snat_port), (remote, 443)], protocol, b"");
    assert_eq!(rx_frame, with_ttl(expected, 63));
    snat_port
}

/// Sends the external host's reply, and checks what the endpoint receives.
fn send_reply(bench: &mut Bench, to: u8, port: u16, snat_port: u16, protocol: u8, is_v6: bool) {
    let [snat_address, remote, endpoint] = snat_case_ips(is_v6);
    let reply = packet(FROM_HOST, [(remote, 443), (snat_address, snat_port)], protocol, b"answer");
    let rx_frame = bench.send(HOST, &reply).only(to.into());
    let expected =
        packet([GATEWAY, mac(to)], [(remote, 443), (endpoint, port)], protocol, b"answer");
    assert_eq!(rx_frame, with_ttl(expected, 63));
}

#[test]
fn endpoints_with_the_same_address_and_port_get_their_own_replies() {
    for (is_v6, protocol) in [(false, 6), (false, 17), (true, 6), (true, 17)] {
        let (mut bench, mut ports) = (Bench::with(add_egress_nat), BTreeSet::new());
        for port in 50_000..50_007 {
            let port_a = send_outbound(&mut bench, 0, port, protocol, is_v6);
            let port_b = send_outbound(&mut bench, 6, port, protocol, is_v6);
            assert!(ports.insert(port_a) && ports.insert(port_b), "{port_a} or {port_b} again");
            assert!(port_a == port && port_b != port, "only the first keeps its source port");
            assert_eq!(send_outbound(&mut bench, 0, port, protocol, is_v6), port_a, "again");
            send_reply(&mut bench, 0, port, port_a, protocol, is_v6);
            send_reply(&mut bench, 6, port, port_b, protocol, is_v6);
        }
    }
}

#[test]
fn snat_reply_to_an_unknown_mac_is_flooded_only_if_the_network_learns() {
    let (mut bench, aged_mac) = (Bench::with(add_egress_nat), mac(67));
    bench.change(|tables| (tables.port_mut(0).identity, tables.port_mut(0).learns) = (None, true));
    let (endpoint, remote) = ((ip("10.0.9.67"), 50_000), (ip(REMOTE_IPS[0]), 443));
    let tx_frame = packet([aged_mac, GATEWAY], [endpoint, remote], TCP, b"");
    let snat_socket = (ip(SNAT_ADDRESSES[0]), source_port(&bench.send(0, &tx_frame).only(HOST)));
    let reply = packet(FROM_HOST, [remote, snat_socket], TCP, b"answer");
    let expected = bench.send(HOST, &reply).only(0);
    bench.advance_clock(Duration::from_secs(2 * AGEING_SECONDS));
    let flood_outcome = bench.send(HOST, &reply);
    assert_eq!((flood_outcome.ports(), &flood_outcome.sent[0].1), (vec![0, 1, 2], &expected));
    let segment = packet(FROM_HOST, [remote, snat_socket], TCP, &[7; 4_001]);
    for fragment in fragment_packet(&segment, 7) {
        assert_eq!(bench.send(HOST, &fragment).ports(), [0, 1, 2]);
    }
    bench.change(|tables| tables.port_mut(0).learns = false);
    assert_eq!(bench.send(HOST, &reply).dropped, ["no_route"]);
}

#[test]
fn icmp_echo_identifiers_are_translated() {
    let mut bench = Bench::with(add_egress_nat);
    let build_echo = |macs, ends: [IpAddr; 2], id, is_reply: bool| {
        let ip = ip_headers(macs, ends);
        build(|frame| match (ends[0].is_ipv4(), is_reply) {
            (true, false) => ip.icmpv4_echo_request(id, 7).write(frame, b"odd"),
            (true, true) => ip.icmpv4_echo_reply(id, 7).write(frame, b"odd"),
            (false, false) => ip.icmpv6_echo_request(id, 7).write(frame, b"odd"),
            (false, true) => ip.icmpv6_echo_reply(id, 7).write(frame, b"odd"),
        })
    };
    for [snat_address, remote, endpoint] in [false, true].map(snat_case_ips) {
        let ids = [0, 6].map(|from| {
            let tx_frame = build_echo([mac(from), GATEWAY], [endpoint, remote], 67, false);
            let rx_frame = bench.send(from.into(), &tx_frame).only(HOST);
            let id = source_port(&rx_frame);
            let expected = build_echo(TO_HOST, [snat_address, remote], id, false);
            assert_eq!(rx_frame, with_ttl(expected, 63));
            (from, id)
        });
        assert_ne!(ids[0].1, ids[1].1);
        for (to, id) in ids {
            let reply = build_echo(FROM_HOST, [remote, snat_address], id, true);
            let rx_frame = bench.send(HOST, &reply).only(to.into());
            let expected = build_echo([GATEWAY, mac(to)], [remote, endpoint], 67, true);
            assert_eq!(rx_frame, with_ttl(expected, 63));
        }
    }
}

#[test]
fn icmp_errors_are_translated_in_both_directions() {
    let mut bench = Bench::with(add_egress_nat);
    for (is_v6, protocol) in [(false, 6), (false, 17), (true, 6), (true, 17)] {
        let [snat_address, remote, endpoint] = snat_case_ips(is_v6);
        let router = ip(if is_v6 { "2001:db8:7::7" } else { "198.51.100.7" });
        let snat_port = send_outbound(&mut bench, 0, 1_000, protocol, is_v6);
        let [inside, outside] = [(endpoint, 1_000), (snat_address, snat_port)];
        let [original, translated] = [inside, outside]
            .map(|from| packet(TO_HOST, [from, (remote, 443)], protocol, b"question"));
        for length in [500, 48] {
            let icmp_error = error(FROM_HOST, [router, snat_address], &translated, length);
            let rx_error = bench.send(HOST, &icmp_error).only(0);
            let expected = error([GATEWAY, mac(0)], [router, endpoint], &original, length);
            assert_eq!(rx_error, with_ttl(expected, 63), "{protocol}, {length} bytes quoted");
        }
        // The endpoint sends an ICMP error about an inbound packet.
        let rx_frame = packet(TO_HOST, [(remote, 443), inside], protocol, b"answer");
        let tx_frame = packet(TO_HOST, [(remote, 443), outside], protocol, b"answer");
        let rx_error = bench.send(0, &error([mac(0), GATEWAY], [endpoint, remote], &rx_frame, 500));
        let expected = error(TO_HOST, [snat_address, remote], &tx_frame, 500);
        assert_eq!(rx_error.only(HOST), with_ttl(expected, 63));
    }
}

#[test]
fn later_fragments_get_the_first_fragments_translation() {
    let payload = counting_bytes(4_001);
    for is_v6 in [false, true] {
        let mut bench = Bench::with(add_egress_nat);
        let [snat_address, remote, endpoint] = snat_case_ips(is_v6);
        let snat_port = send_outbound(&mut bench, 0, 1_000, UDP, is_v6);
        let fragments = |macs, ends, hops| -> Vec<Vec<u8>> {
            let fragments = fragment_packet(&packet(macs, ends, UDP, &payload), 7);
            fragments.into_iter().map(|fragment| with_ttl(fragment, hops)).collect()
        };
        let (inside, outside, remote) =
            ((endpoint, 1_000), (snat_address, snat_port), (remote, 443));
        let mut sent = on_port(0, fragments([mac(0), GATEWAY], [inside, remote], 64));
        sent.swap(0, 1);
        let expected = fragments(TO_HOST, [outside, remote], 63);
        assert_same_frames(bench.send_all(&sent), on_port(HOST, expected));
        let mut sent = on_port(HOST, fragments(FROM_HOST, [remote, outside], 64));
        sent.swap(0, 1);
        let expected = fragments([GATEWAY, mac(0)], [remote, inside], 63);
        assert_same_frames(bench.send_all(&sent), on_port(0, expected));
    }
}

#[test]
fn too_big_error_quotes_the_untranslated_packet() {
    let mut bench = Bench::with(add_egress_nat).and(|tables| tables.set_mtu(HOST, 1_400));
    let oversized = packet([mac(0), GATEWAY], outbound_tuple(), UDP, &[7; 1_373]);
    assert_eq!(bench.reported_mtu(0, &oversized), 1_400);
}

#[test]
fn partial_checksum_is_valid_after_snat() {
    let mut bench = Bench::with(add_egress_nat);
    let tuple = outbound_tuple();
    let (frame, offload) = with_partial_checksum(packet([mac(0), GATEWAY], tuple, TCP, b"odd"), 16);
    let (_, rx_frame, _) = bench.send_with(0, &frame, offload).sent.remove(0);
    let ends = [(ip(SNAT_ADDRESSES[0]), source_port(&rx_frame)), tuple[1]];
    assert_eq!(rx_frame, with_ttl(packet(TO_HOST, ends, TCP, b"odd"), 63));
}

#[test]
fn unsolicited_inbound_packets_reach_no_endpoint() {
    let mut bench = Bench::with(add_egress_nat);
    let snat_port = send_outbound(&mut bench, 0, 1_000, TCP, false);
    let remote = ip(REMOTE_IPS[0]);
    for (from, port) in [
        ((ip("192.0.2.2"), 443), snat_port),
        ((remote, 444), snat_port),
        ((remote, 443), snat_port ^ 1),
        ((remote, 443), 1_000),
    ] {
        let frame = packet(FROM_HOST, [from, (ip(SNAT_ADDRESSES[0]), port)], TCP, b"let me in");
        bench.send(HOST, &frame).assert_punted();
    }
    // External hosts cannot reach an endpoint at its private address.
    let frame = packet(FROM_HOST, [(remote, 443), v4_sock(0, 1_000)], TCP, b"let me in");
    assert!(!bench.send(HOST, &frame).ports().contains(&0));
}

#[test]
fn snat_is_not_applied_to_sctp_or_to_networks_without_egress() {
    let mut bench = Bench::with(add_egress_nat);
    let frame = packet([mac(0), GATEWAY], outbound_tuple(), protocol::SCTP, b"");
    assert_eq!(bench.send(0, &frame).dropped, ["no_route"]);
    bench.change(|tables| tables.shared_link = None);
    let frame = packet([mac(0), GATEWAY], outbound_tuple(), TCP, b"");
    assert_eq!(bench.send(0, &frame).ports(), [0], "the sender gets an ICMP error");
}

#[test]
fn snat_entry_ends_when_its_network_loses_egress() {
    let mut tables = Tables::new(67);
    add_egress_nat(&mut tables);
    let sockets = [(ip(REMOTE_IPS[0]), 443), (ip(SNAT_ADDRESSES[0]), 50_000), v4_sock(0, 1_000)];
    let connection = conntrack_entry(TCP, sockets, mac(0));
    assert!(tables.serves(&connection));
    assert!(!tables.serves(&Connection { segment: SegmentId(67), ..connection }));
    tables.shared_link = None;
    assert!(!tables.serves(&connection));
}

#[test]
fn trace_shows_the_snat_address() {
    let mut bench = Bench::with(add_egress_nat);
    let trace = bench.trace(0, &packet([mac(0), GATEWAY], outbound_tuple(), TCP, b""));
    let snat_source = trace.iter().find_map(|event| match event {
        TraceEvent::Masqueraded { new, .. } => Some(IpAddr::from(new.source.address)),
        _ => None,
    });
    assert_eq!(snat_source, Some(ip(SNAT_ADDRESSES[0])), "{trace:?}");
}

/// Backends' replies are looked up in the same conntrack table as SNAT entries.
#[test]
fn snat_entries_are_not_mistaken_for_service_connections() {
    let services = Some(Arc::new(Services::new([service(VIPS[0], TCP, &[(0, 1), (1, 1)])], [])));
    let mut bench = Bench::with(add_egress_nat);
    bench.change(|tables| tables.segment_mut(SECURED).services = services);
    for port in 1_000..3_000 {
        let snat_port = send_outbound(&mut bench, 0, port, TCP, false);
        assert_eq!(send_outbound(&mut bench, 0, port, TCP, false), snat_port);
    }
}

/// The kernel masquerades to the host's address, so a peer would take an endpoint's VXLAN packet
/// for one of this host.
#[test]
fn endpoint_cannot_forge_vxlan_through_snat() {
    let mut bench = Bench::with(overlay_over_v4).and(add_egress_nat);
    let tuple = [v4_sock(0, 1_000), (ip(PEERS[0]), 4_789)];
    let forged_vxlan = packet([mac(0), GATEWAY], tuple, UDP, &[8, 0, 0, 0, 0, 0, 7, 0]);
    assert_eq!(bench.send(0, &forged_vxlan).dropped, ["no_route"]);
}
