//! External clients without a backend are rejected as by a closed port.

use crate::prelude::*;
use crate::published::{ingress_host, request};

fn expected_rst(entry: &str, client: IpAddr, sequence: u32, acknowledged: Option<u32>) -> Vec<u8> {
    let ip = ip_headers(TO_ROUTER, [ip(entry), client]);
    let tcp = ip.tcp(PUBLISHED_PORT, CLIENT.1, sequence, 0).rst();
    let tcp = if let Some(number) = acknowledged { tcp.ack(number) } else { tcp };
    build(|frame| tcp.write(frame, &[]))
}

#[track_caller]
fn assert_port_unreachable(frame: &[u8], entry: &str, client: IpAddr, original: &[u8]) {
    let error = Icmp::parse(frame);
    assert_eq!((error.macs, error.addresses), (TO_ROUTER, [ip(entry), client]));
    let type_and_code = if client.is_ipv4() { (3, 3) } else { (1, 4) };
    assert_eq!((error.type_and_code, error.body), (type_and_code, &original[14..]));
}

#[test]
fn published_port_without_a_backend_rejects_clients() {
    for (local, peers, client) in [(VTEP, PEERS, CLIENT.0), (VTEP6, PEERS6, ip("2001:db8:7::7"))] {
        let mut bench = Bench::with(|tables| publish(tables, local, peers, &[]));
        let tuple = [(client, CLIENT.1), (ip(local), PUBLISHED_PORT)];
        let client_packet =
            |protocol, payload: &[u8]| packet(FROM_ROUTER, tuple, protocol, payload);
        // The RST for a SYN acknowledges one byte. The RST for an ACK uses the acknowledged number
        // as its sequence number.
        assert_eq!(bench.relay(&client_packet(TCP, b"")), expected_rst(local, client, 0, Some(2)));
        assert_eq!(bench.relay(&client_packet(TCP, b"odd")), expected_rst(local, client, 7, None));
        let probe = client_packet(UDP, b"odd");
        assert_port_unreachable(&bench.relay(&probe), local, client, &probe);
        bench.assert_traced(UNDERLAY.0, &client_packet(TCP, b""), TraceEvent::Reset);
    }
}

#[test]
fn published_port_rejects_no_client_while_records_are_awaited() {
    let mut bench = ingress_host(&[]).and(|tables| {
        let subnets = vec![Subnet::new((ip("10.0.9.0"), 24), Some(V4_GATEWAY.into()))];
        tables.segment_mut(SECURED).routes = Some(Arc::new(Routes { subnets, has_egress: false }));
        tables.set_incomplete(SECURED, true);
    });
    for (protocol, payload) in [(TCP, &b""[..]), (TCP, b"odd"), (UDP, b"odd")] {
        let frame = packet(FROM_ROUTER, [CLIENT, (ip(VTEP), PUBLISHED_PORT)], protocol, payload);
        bench.receive(&frame).assert_dropped("awaiting_records");
    }
}

#[test]
fn rst_acknowledgment_number_does_not_count_ethernet_padding() {
    let mut bench = ingress_host(&[]);
    let ip = ip_headers(FROM_ROUTER, [CLIENT.0, ip(VTEP)]);
    let options = [etherparse::TcpOptionElement::MaximumSegmentSize(1_400)];
    let tcp = ip.tcp(CLIENT.1, PUBLISHED_PORT, u32::MAX, 2).syn().fin().options(&options).unwrap();
    let mut frame = build(|frame| tcp.write(frame, b"odd"));
    frame.resize(67, 0xff);
    assert_eq!(bench.receive(&frame).only(UNDERLAY.0), expected_rst(VTEP, CLIENT.0, 0, Some(4)));
}

#[test]
fn rst_is_not_answered_and_rejections_are_rate_limited() {
    let mut bench = ingress_host(&[]);
    for acknowledged in [None, Some(1)] {
        let mut rst = expected_rst(VTEP, CLIENT.0, 7, acknowledged);
        // Swap the addresses and the ports.
        rst[26..34].rotate_left(4);
        rst[34..38].rotate_left(2);
        assert_eq!(bench.receive(&rst).dropped, ["no_backend"]);
    }
    let probe = request(VTEP, TCP, b"");
    for _ in 0..PUNTS_PER_SECOND / 10 {
        assert_eq!(bench.receive(&probe).ports(), [UNDERLAY.0]);
    }
    assert_eq!(bench.receive(&probe).dropped, ["no_backend"]);
    bench.advance_clock(Duration::from_millis(10));
    assert_eq!(bench.receive(&probe).ports(), [UNDERLAY.0]);
}

/// The ingress host does not know yet that the backend is gone, and relays the rejection to the
/// client.
#[test]
fn rejection_by_the_backend_host_returns_through_the_ingress_host() {
    for protocol in [TCP, UDP] {
        let (mut entry, mut remote) = (ingress_host(&[(70, 1)]), backend_host(&[]));
        let probe = request(VTEP, protocol, b"odd");
        let vxlan = remote.relay(&entry.relay(&probe));
        let rejection = entry.relay(&vxlan);
        if protocol == TCP {
            assert_eq!(rejection, expected_rst(VTEP, CLIENT.0, 7, None));
        } else {
            assert_port_unreachable(&rejection, VTEP, CLIENT.0, &probe);
        }
    }
}

#[test]
fn client_is_rejected_if_its_backend_has_no_known_switch_port() {
    let rejection = ingress_host(&[(99, 1)]).relay(&request(VTEP, TCP, b""));
    assert_eq!(rejection, expected_rst(VTEP, CLIENT.0, 0, Some(2)));
}
