//! DNS queries that are forwarded on behalf of an endpoint with an ACL.

use pipelines::tables::policy::{Binding, PendingLookups};

use crate::prelude::*;

const QUERY: &[u8] = b"ID allowed.example";
const RESPONSE: &[u8] = b"ID response";

/// A datagram between endpoint 0 and port 53 of another.
fn datagram(from: u8, to: u8, payload: &[u8]) -> Vec<u8> {
    let socket = |endpoint| (ip_of(endpoint, false), if endpoint == 0 { 6700 } else { 53 });
    packet([mac(from), mac(to)], [socket(from), socket(to)], UDP, payload)
}

fn bench_with_rules(rules: Vec<Rule>, lookups: &Arc<PendingLookups>) -> Bench {
    let binding = Binding { lookups: Some(Arc::clone(lookups)), ..Binding::default() };
    let rules = Some(Arc::new(Rules::new(rules).bind(Vec::new(), binding)));
    Bench::with(|tables| {
        tables.port_mut(0).policy = Some(Arc::new(Policy { rules, marking: None }))
    })
}

#[test]
fn a_pending_query_gets_its_response_in_an_allowed_flow_without_the_flow_cache() {
    let lookups = Arc::<PendingLookups>::default();
    let mut bench = bench_with_rules(vec![ANY], &lookups);
    bench.switch().disable_cache();
    bench.send(0, &datagram(0, 1, b"ID earlier.example")).only(1);
    let lookup = lookups.begin(ip_of(1, false), QUERY).unwrap();
    bench.send(0, &datagram(0, 1, QUERY)).only(1);
    bench.send(1, &datagram(1, 0, RESPONSE)).only(0);
    assert!(lookup.has_received(RESPONSE));
}

#[test]
fn only_a_pending_query_and_its_response_pass() {
    let lookups = Arc::default();
    let mut bench = bench_with_rules(Vec::new(), &lookups);
    let lookup = lookups.begin(ip_of(1, false), QUERY).unwrap();
    // The repeats would fill the flow cache.
    for _ in 0..3 {
        assert_eq!(bench.send(0, &datagram(0, 1, QUERY)).ports(), [1]);
    }
    assert!(!lookup.has_received(RESPONSE));
    for _ in 0..3 {
        assert_eq!(bench.send(1, &datagram(1, 0, RESPONSE)).ports(), [0]);
    }
    assert!(lookup.has_received(RESPONSE) && !lookup.has_received(b"ID forged"));
    for (from, to, payload) in
        [(0, 1, &b"ID secret.example"[..]), (0, 2, QUERY), (1, 0, b"no response"), (2, 0, RESPONSE)]
    {
        bench.send(from.into(), &datagram(from, to, payload)).assert_dropped("denied");
    }
    drop(lookup);
    bench.send(0, &datagram(0, 1, QUERY)).assert_dropped("denied");
    bench.send(1, &datagram(1, 0, RESPONSE)).assert_dropped("denied");
}

#[test]
fn an_icmp_error_passes_only_about_a_pending_query() {
    use etherparse::{Icmpv4Type, icmpv4::DestUnreachableHeader};

    let lookups = Arc::default();
    let mut bench = bench_with_rules(Vec::new(), &lookups);
    let error = |query: &[u8]| {
        let ip = ip_headers([mac(1), mac(0)], [ip_of(1, false), ip_of(0, false)]);
        let icmp = ip.icmpv4(Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::Port));
        build(|frame| icmp.write(frame, &datagram(0, 1, query)[14..]))
    };
    let lookup = lookups.begin(ip_of(1, false), QUERY).unwrap();
    // The repeats would fill the flow cache.
    for _ in 0..3 {
        bench.send(1, &error(QUERY)).only(0);
    }
    bench.send(1, &error(b"no query")).assert_dropped("denied");
    drop(lookup);
    bench.send(1, &error(QUERY)).assert_dropped("denied");
}

/// A segment between endpoint 0 and port 53 of endpoint 1, with its sequence and acknowledgement
/// numbers.
fn tcp_segment(from: u8, is_syn: bool, [sequence, ack]: [u32; 2], payload: &[u8]) -> Vec<u8> {
    let to = 1 - from;
    let port = |endpoint| if endpoint == 0 { 6700 } else { 53 };
    let mut header = etherparse::TcpHeader::new(port(from), port(to), sequence, 2);
    header.syn = is_syn;
    header.ack = from == 1 || !is_syn;
    header.acknowledgment_number = ack;
    let ip = ip_headers([mac(from), mac(to)], [ip_of(from, false), ip_of(to, false)]);
    build(|frame| ip.tcp_header(header).write(frame, payload))
}

fn framed(message: &[u8]) -> Vec<u8> {
    [&u16::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
}

#[test]
fn a_connection_carries_only_its_query_and_the_servers_data_in_order() {
    let lookups = Arc::default();
    let mut bench = bench_with_rules(Vec::new(), &lookups);
    let lookup = lookups.begin_stream(ip_of(1, false), 6700, QUERY).unwrap();
    let [query, other, response] = [QUERY, b"ID secret.example", RESPONSE].map(framed);
    let mut passes = |from: u8, is_syn, numbers, payload: &[u8]| {
        !bench.send(from.into(), &tcp_segment(from, is_syn, numbers, payload)).ports().is_empty()
    };
    assert!(!passes(0, true, [100, 0], &query));
    assert!(passes(0, true, [100, 0], b""));
    assert!(!passes(0, true, [104, 0], b""));
    assert!(!passes(0, false, [101, 0], &query), "before the handshake");
    assert!(passes(1, true, [u32::MAX - 2, 101], b""));
    let start = u32::MAX - 1;
    // The repeats would fill the flow cache.
    for _ in 0..3 {
        assert!(passes(0, false, [101, start], &query));
    }
    assert!(!passes(0, false, [101, start], &other));
    assert!(!passes(0, false, [105, start], &query));

    let mut deliver = |offset: u8, end: usize| {
        let sequence = start.wrapping_add(offset.into());
        passes(1, false, [sequence, 101], &response[offset.into()..end])
    };
    assert!(!deliver(5, response.len()));
    assert!(deliver(0, 5) && deliver(0, 3));
    assert!(!lookup.has_received(RESPONSE));
    assert!(deliver(4, response.len()) && deliver(0, 5));
    assert!(lookup.has_received(RESPONSE) && !lookup.has_received(b"ID forgeries"));
    drop(lookup);
    assert!(!passes(0, false, [101, start], &query));
}
