//! Tests of DNS forwarding and the DNS cache.

use std::net::SocketAddr;
use std::sync::Arc;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{RData, Record};

use super::*;
use crate::dns::QueryOutcome::{Begun, Crowded, Known, Waits};
use crate::dns::UpstreamOutcome::{Over, Simpler, Strange, Truncated, Useless};

type TestForwarder = Forwarder<&'static str, u32>;

const SECOND: Duration = Duration::from_secs(1);

fn key(request: &Request) -> Key {
    let upstreams = ["192.0.2.53:53", "192.0.2.54:53"].map(|text| text.parse().unwrap());
    Key::new(Arc::<[SocketAddr]>::from(upstreams), request)
}

/// Submits a query. The transaction IDs for the two upstreams are 1 and 2.
fn ask(
    forwarder: &mut TestForwarder,
    name: &str,
    client: (&'static str, u32),
    now: Duration,
) -> QueryOutcome<u32> {
    let (request, mut id) = (request(name, RecordType::A), 0);
    let random = &mut || {
        id += 1;
        id
    };
    forwarder.ask(key(&request), &request, client, random, now)
}

fn answer(question: &[u8], ttl: u32) -> Message {
    let mut answer = Message::from_vec(question).unwrap().into_response();
    let rdata = RData::A(A([192, 0, 2, 80].into()));
    answer.add_answer(Record::from_rdata(answer.queries[0].name.clone(), ttl, rdata));
    answer
}

/// Delivers a datagram from an upstream of the first query.
fn receive(
    forwarder: &mut TestForwarder,
    upstream: usize,
    message: &Message,
    now: Duration,
) -> UpstreamOutcome<u32> {
    forwarder.hear(1, upstream, (&message.to_vec().unwrap(), false), now)
}

#[test]
fn first_valid_response_answers_all_waiters_and_is_cached() {
    let (mut forwarder, start) = (TestForwarder::new(67), SECOND);
    assert_eq!(ask(&mut forwarder, "a.example.", ("c", 1), start), Begun(1));
    assert_eq!(ask(&mut forwarder, "A.Example.", ("d", 2), start), Waits);
    let start = start + 2 * SECOND;
    assert_eq!(forwarder.tend(start), [QueryTimer::Again(1)], "the first upstream is slow");
    let [first, second] = &forwarder.messages(1)[..] else { panic!("two upstreams") };
    assert_eq!((first.0, first.1.port(), second.0), (0, 53, 1));
    let reply = answer(&second.2, 60);
    // A wrong question, a wrong transaction ID, and a query instead of a response.
    let mismatched_messages = [
        answer(&question("b.example.", RecordType::A).to_vec().unwrap(), 60),
        answer(&first.2, 60),
        Message::from_vec(&second.2).unwrap(),
    ];
    for message in mismatched_messages {
        assert_eq!(receive(&mut forwarder, 1, &message, start), Strange);
    }
    assert_eq!(forwarder.hear(1, 1, (&[7; 67], false), start), Strange);
    let mut refusal = Message::from_vec(&first.2).unwrap().into_response();
    refusal.metadata.response_code = ResponseCode::Refused;
    refusal.queries.clear();
    assert_eq!(receive(&mut forwarder, 0, &refusal, start), Useless);
    assert_eq!(forwarder.messages(1).len(), 1);

    let outcome = receive(&mut forwarder, 1, &reply, start);
    let Over(waiting, response) = outcome else { panic!("{outcome:?}") };
    assert_eq!((waiting, response.answers[0].ttl), (vec![1, 2], 60));
    assert_eq!((forwarder.under_way(), forwarder.due()), (0, None));
    assert_eq!(receive(&mut forwarder, 0, &reply, start), Strange);

    let cached_outcome = ask(&mut forwarder, "a.EXAMPLE.", ("c", 3), start + 59 * SECOND);
    let Known(3, response) = cached_outcome else { panic!("{cached_outcome:?}") };
    assert_eq!(response.answers[0].ttl, 1);
    let expired_outcome = ask(&mut forwarder, "a.example.", ("c", 4), start + 60 * SECOND);
    assert_eq!(expired_outcome, Begun(2));
}

#[test]
fn negative_responses_are_cached_for_the_soa_minimum() {
    let mut forwarder = TestForwarder::new(67);
    for (minimum, after, is_cached) in
        [(Some(30), 29, true), (Some(30), 30, false), (None, 0, false)]
    {
        let name = format!("none-{minimum:?}-{after}.example.").replace(['(', ')'], "");
        let Begun(number) = ask(&mut forwarder, &name, ("c", 1), SECOND) else { panic!() };
        let query = forwarder.messages(number).remove(0);
        let mut nxdomain = Message::from_vec(&query.2).unwrap().into_response();
        nxdomain.metadata.response_code = ResponseCode::NXDomain;
        let zone = Name::from_ascii("example.").unwrap();
        nxdomain.authorities.extend(minimum.map(|minimum| {
            let soa = SOA::new(zone.clone(), zone.clone(), 1, 1, 1, 1, minimum);
            Record::from_rdata(zone.clone(), 3600, RData::SOA(soa))
        }));
        let outcome = forwarder.hear(number, 0, (&nxdomain.to_vec().unwrap(), false), SECOND);
        assert!(matches!(outcome, Over(..)));
        let second_outcome = ask(&mut forwarder, &name, ("c", 1), SECOND + after * SECOND);
        assert_eq!(matches!(second_outcome, Known(..)), is_cached, "{minimum:?} after {after} s");
    }
}

#[test]
fn truncated_response_is_retried_over_tcp() {
    let mut forwarder = TestForwarder::new(67);
    assert_eq!(ask(&mut forwarder, "long.example.", ("c", 1), SECOND), Begun(1));
    let query = forwarder.messages(1).remove(0);
    let mut truncated = answer(&query.2, 60);
    truncated.metadata.truncation = true;
    assert_eq!(receive(&mut forwarder, 0, &truncated, SECOND), Truncated);
    let response = answer(&query.2, 60).to_vec().unwrap();
    assert!(matches!(forwarder.hear(1, 0, (&response, true), SECOND), Over(..)));
}

/// The first error without EDNS triggers one retry; later responses count normally.
#[test]
fn upstream_without_edns_is_retried_without_it() {
    for code in [ResponseCode::FormErr, ResponseCode::NotImp] {
        let refuse = |question: &[u8], edns| {
            let mut refusal = Message::from_vec(question).unwrap().into_response();
            (refusal.metadata.response_code, refusal.edns) = (code, edns);
            refusal
        };
        let mut forwarder = TestForwarder::new(67);
        assert_eq!(ask(&mut forwarder, "a.example.", ("c", 1), SECOND), Begun(1));
        let refusal = refuse(&forwarder.messages(1)[0].2, None);
        assert_eq!(receive(&mut forwarder, 0, &refusal, SECOND), Simpler);
        assert_eq!(receive(&mut forwarder, 0, &refusal, SECOND), Strange, "a duplicate is ignored");
        forwarder.tend(3 * SECOND);
        let [retry, second_query] = &forwarder.messages(1)[..] else { panic!("two upstreams") };
        let has_edns = |bytes| Message::from_vec(bytes).unwrap().edns.is_some();
        assert_eq!((has_edns(&retry.2), has_edns(&second_query.2)), (false, true));
        // An error with an EDNS record is a real failure.
        let edns_error = refuse(&second_query.2, Some(Edns::new()));
        assert_eq!(receive(&mut forwarder, 1, &edns_error, SECOND), Useless);
        assert!(matches!(receive(&mut forwarder, 0, &answer(&retry.2, 60), SECOND), Over(..)));
    }
}

#[test]
fn query_ends_on_timeout_or_when_all_upstreams_fail() {
    let mut forwarder = TestForwarder::new(67);
    assert_eq!(ask(&mut forwarder, "a.example.", ("c", 1), SECOND), Begun(1));
    assert_eq!(forwarder.tend(SECOND), []);
    for second in 2..=4 {
        assert_eq!(forwarder.tend(second * SECOND), [QueryTimer::Again(1)]);
    }
    assert_eq!(forwarder.tend(5 * SECOND), [QueryTimer::Over(1, vec![1])]);
    assert_eq!(ask(&mut forwarder, "a.example.", ("c", 2), 5 * SECOND), Begun(2));
    assert_eq!(forwarder.fail(2, 1), Useless);
    let failure = Response::of(ResponseCode::ServFail);
    assert_eq!(forwarder.fail(2, 0), Over(vec![2], failure));
    assert_eq!((forwarder.under_way(), forwarder.due()), (0, None));
}

#[test]
fn in_flight_queries_are_limited_per_client_and_in_total() {
    let mut forwarder = TestForwarder::new(4096);
    let names: Vec<String> = (0..=256).map(|number| format!("n{number}.example.")).collect();
    for name in &names[..256] {
        assert!(matches!(ask(&mut forwarder, name, ("greedy", 1), SECOND), Begun(_)));
    }
    assert_eq!(ask(&mut forwarder, &names[256], ("greedy", 1), SECOND), Crowded(1));
    assert!(matches!(ask(&mut forwarder, &names[256], ("c", 1), SECOND), Begun(_)));
    assert_eq!(forwarder.tend(10 * SECOND).len(), 257);
    assert!(matches!(ask(&mut forwarder, &names[0], ("greedy", 1), SECOND), Begun(_)));

    let mut small_forwarder = TestForwarder::new(1);
    assert_eq!(ask(&mut small_forwarder, &names[0], ("c", 1), SECOND), Begun(1));
    assert_eq!(ask(&mut small_forwarder, &names[1], ("d", 2), SECOND), Crowded(2));
    assert_eq!(ask(&mut small_forwarder, &names[0], ("d", 2), SECOND), Waits);
}

#[test]
fn cache_evicts_the_earliest_expiry_at_its_size_limit() {
    let mut cache = Cache::default();
    let response = |ttl| Response {
        answers: answer(&question("a.", RecordType::A).to_vec().unwrap(), ttl).answers,
        ..Response::of(ResponseCode::NoError)
    };
    let key = |number| key(&request(&format!("n{number}."), RecordType::A));
    for number in 0..257 {
        cache.put(&key(number), &response(60 + number), 65_000, SECOND);
    }
    assert!((100..200).contains(&cache.len()), "{}", cache.len());
    assert!(cache.find(&key(0), SECOND).is_none() && cache.find(&key(256), SECOND).is_some());
    cache.put(&key(0), &response(0), 100, SECOND);
    assert!(cache.find(&key(0), SECOND).is_none());
    cache.put(&key(0), &response(1), 100, 3600 * SECOND);
    assert_eq!(cache.len(), 1);
}
