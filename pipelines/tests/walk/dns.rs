//! Workers repeat the DNS thread's responses at the gateway.

use pipelines::tables::Limits;
use pipelines::tables::dns_responses::{DnsResponses, ResponseSource, Validity};

use crate::prelude::*;

fn gateway(is_v6: bool) -> IpAddr {
    if is_v6 { V6_GATEWAY.into() } else { V4_GATEWAY.into() }
}

fn query(port: u8, is_v6: bool, message: &[u8]) -> Vec<u8> {
    let ends = [(ip_of(port, is_v6), 6767), (gateway(is_v6), 53)];
    packet([mac(port), GATEWAY], ends, UDP, message)
}

fn response(is_v6: bool, message: &[u8]) -> Vec<u8> {
    let ends = [(gateway(is_v6), 53), (ip_of(0, is_v6), 6767)];
    packet([GATEWAY, mac(0)], ends, UDP, message)
}

/// Stores a response to port 0's `question` for one second, as the DNS thread does.
fn store(bench: &mut Bench, is_v6: bool, response: &[u8]) -> Arc<DnsResponses> {
    let responses = Arc::clone(&bench.switch().state().dns_responses);
    let addresses = [ip_of(0, is_v6), gateway(is_v6)].map(Into::into);
    let until = Nanos(bench.now().0 + Nanos::SECOND.0);
    let validity = Validity { generation: responses.generation(), until };
    let key = responses.key(SECURED, addresses, b"00question");
    responses.put(key, response, ResponseSource::Cache, validity);
    responses
}

/// With an ACL, the flow cache sees the queries too.
#[test]
fn a_repeated_query_is_answered_with_its_own_id() {
    for (is_v6, has_acl) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut bench = Bench::new();
        if has_acl {
            bench.change(|tables| set_acl(tables, 0, &[]));
        }
        for len in [0, 8, 67, 254] {
            let message = |id: &[u8]| [id, &vec![7; len]].concat();
            store(&mut bench, is_v6, &message(b"00"));
            for id in [b"01", b"02", b"03"] {
                let reply = bench.send(0, &query(0, is_v6, &[&id[..], b"question"].concat()));
                assert_eq!(reply.only(0), response(is_v6, &message(id)));
            }
        }
        assert_eq!(bench.switch().state().dns_responses.repeats(ResponseSource::Cache), 12);
        bench.assert_no_allocation(0, &query(0, is_v6, b"04question"), 67);
    }
}

#[test]
fn other_queries_go_to_the_host_stack() {
    for is_v6 in [false, true] {
        let mut bench = Bench::new();
        store(&mut bench, is_v6, b"00answer");
        bench.send(1, &query(1, is_v6, b"01question")).assert_punted();
        for message in [&b"01Question"[..], b"01question?", b"0", b""] {
            bench.send(0, &query(0, is_v6, message)).assert_punted();
        }
        let mut corrupt = query(0, is_v6, b"01question");
        let id_offset = corrupt.len() - b"01question".len();
        corrupt[id_offset] ^= 1;
        bench.send(0, &corrupt).assert_punted();
        for (source_port, protocol) in [(0, UDP), (6767, TCP)] {
            let ends = [(ip_of(0, is_v6), source_port), (gateway(is_v6), 53)];
            let frame = packet([mac(0), GATEWAY], ends, protocol, b"01question");
            bench.send(0, &frame).assert_punted();
        }
    }
}

#[test]
fn a_long_expired_or_invalidated_response_is_not_repeated() {
    let mut bench = Bench::new();
    let frame = query(0, false, b"01question");
    store(&mut bench, false, &[7; 257]);
    bench.send(0, &frame).assert_punted();
    store(&mut bench, false, b"00answer").invalidate();
    bench.send(0, &frame).assert_punted();
    store(&mut bench, false, b"00answer");
    bench.advance_clock(Duration::from_millis(999));
    bench.send(0, &frame).only(0);
    bench.advance_clock(Duration::from_millis(1));
    bench.send(0, &frame).assert_punted();
}

#[test]
fn repeated_queries_count_against_the_rate_limit() {
    let [questions, check_replies, rest, refusals] = [10; 4].map(RateLimiter::new);
    let limits = Arc::new(Limits { questions, check_replies, rest, senders: [].into(), refusals });
    let mut bench = Bench::new();
    bench.change(|tables| tables.segment_mut(SECURED).host.as_mut().unwrap().limits = limits);
    store(&mut bench, false, b"00answer");
    bench.send(0, &query(0, false, b"01question")).only(0);
    bench.send(0, &query(0, false, b"02question")).assert_dropped("punt_limit");
}
