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

fn bench_without_rules(lookups: &Arc<PendingLookups>) -> Bench {
    let mut binding = Binding::default();
    binding.lookups = Some(Arc::clone(lookups));
    let rules = Some(Arc::new(Rules::new(Vec::new()).bind(Vec::new(), binding)));
    Bench::with(|tables| {
        tables.port_mut(0).policy = Some(Arc::new(Policy { rules, marking: None }))
    })
}

#[test]
fn only_a_pending_query_and_its_response_pass() {
    let lookups = Arc::default();
    let mut bench = bench_without_rules(&lookups);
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
