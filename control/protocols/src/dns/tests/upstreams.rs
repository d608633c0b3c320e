//! Tests of DNS forwarding, of the order in which upstreams are queried, and of the DNS cache.

use std::net::SocketAddr;

use hickory_proto::op::ResponseCode::{
    self, FormErr, NXDomain, NoError, NotImp, Refused, ServFail,
};
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{RData, Record};

use super::*;
use crate::dns::QueryOutcome::{Begun, Crowded, Known, Waits};
use crate::dns::UpstreamOutcome::{NotHttp, Over, Simpler, Truncated, Useless};

const ONE_SECOND: Duration = Duration::from_secs(1);
const QUERY_NAME: &str = "a.example.";

/// Test fixture: a forwarder with one query for [`QUERY_NAME`] in flight, submitted by client 1 at
/// time zero.
struct Lookup {
    forwarder: Forwarder<u32, u32>,
    upstream_count: u8,
    now: Duration,
}

impl Lookup {
    fn new(upstream_count: u8) -> Self {
        let mut lookup =
            Self { forwarder: Forwarder::new(4096), upstream_count, now: Duration::ZERO };
        assert_eq!(lookup.submit(QUERY_NAME, 1), Begun(1));
        lookup
    }

    /// Submits a query, using `client` as both the client key and the waiter. Each upstream gets a
    /// different transaction ID.
    fn submit(&mut self, name: &str, client: u32) -> QueryOutcome<u32> {
        let (key, request, mut ids) =
            (cache_key(name, self.upstream_count), request(name, RecordType::A), 1..);
        self.forwarder.ask(key, &request, (client, client), &mut || ids.next().unwrap(), self.now)
    }

    /// Runs all timers up to `millis`, and returns the indices of the upstreams that the query is
    /// waiting for.
    fn awaited_upstreams(&mut self, millis: u64) -> Vec<usize> {
        self.now = Duration::from_millis(millis);
        while let Some(due) = self.forwarder.due().filter(|due| *due <= self.now) {
            self.forwarder.tend(due);
        }
        self.forwarder.messages(1).into_iter().map(|(upstream, ..)| upstream).collect()
    }

    fn query_to(&self, upstream: usize) -> Message {
        let query = self.forwarder.messages(1).into_iter().find(|query| query.0 == upstream);
        let (_, address, bytes) = query.unwrap();
        assert_eq!(address, cache_key(QUERY_NAME, self.upstream_count).upstreams[upstream]);
        Message::from_vec(&bytes).unwrap()
    }

    fn receive(&mut self, upstream: usize, message: &Message) -> UpstreamOutcome<u32> {
        self.forwarder.hear(1, upstream, (&message.to_vec().unwrap(), false), self.now)
    }

    fn respond(&mut self, upstream: usize, code: ResponseCode) -> UpstreamOutcome<u32> {
        self.receive(upstream, &response(self.query_to(upstream), code))
    }

    fn cached_seconds(&self) -> usize {
        let key = cache_key(QUERY_NAME, self.upstream_count);
        (0..100)
            .filter_map(|age| self.forwarder.cache().find(&key, self.now + age * ONE_SECOND))
            .count()
    }
}

fn cache_key(name: &str, upstreams: u8) -> Key {
    let addresses = (0..upstreams).map(|host| SocketAddr::from(([192, 0, 2, host], 53)));
    Key::new(addresses.collect(), &request(name, RecordType::A))
}

/// Builds a response with EDNS and a TTL of 67 s. It has an address record if `code` is `NoError`,
/// and otherwise an SOA record.
fn response(query: Message, code: ResponseCode) -> Message {
    let (name, mut response) = (query.queries[0].name.clone(), query.into_response());
    (response.metadata.response_code, response.edns) = (code, Some(edns_record(false)));
    if code == NoError {
        response.add_answer(Record::from_rdata(name, 67, RData::A(A([192, 0, 2, 80].into()))));
    } else {
        let soa = SOA::new(name.clone(), name.clone(), 1, 1, 1, 1, 67);
        response.add_authority(Record::from_rdata(name, 3600, RData::SOA(soa)));
    }
    response
}

#[test]
fn first_valid_response_answers_all_waiters_and_is_cached() {
    let mut lookup = Lookup::new(2);
    assert_eq!(lookup.submit("A.Example.", 2), Waits);
    assert_eq!(lookup.awaited_upstreams(2000), [0, 1], "the first upstream is slow");
    let reply = response(lookup.query_to(1), NoError);
    let mut other_question = reply.clone();
    other_question.queries = query_message("b.example.", RecordType::A).queries;
    // A wrong question, a wrong transaction ID, and a query instead of a response.
    for message in [other_question, response(lookup.query_to(0), NoError), lookup.query_to(1)] {
        assert_eq!(lookup.receive(1, &message), NotHttp);
    }
    assert_eq!(lookup.forwarder.hear(1, 1, (&[7; 67], false), lookup.now), NotHttp);
    let mut refusal = response(lookup.query_to(0), Refused);
    refusal.queries.clear();
    assert_eq!(lookup.receive(0, &refusal), Useless);
    assert_eq!(lookup.awaited_upstreams(2000), [1]);

    let Over(waiters, answer) = lookup.receive(1, &reply) else { panic!("no answer") };
    assert_eq!((waiters, answer.answers[0].ttl), (vec![1, 2], 67));
    assert_eq!((lookup.forwarder.under_way(), lookup.forwarder.due()), (0, None));
    assert_eq!(lookup.receive(0, &reply), NotHttp);

    lookup.now += 66 * ONE_SECOND;
    let Known(3, answer) = lookup.submit("a.EXAMPLE.", 3) else { panic!("not cached") };
    assert_eq!(answer.answers[0].ttl, 1);
    lookup.now += ONE_SECOND;
    assert_eq!(lookup.submit(QUERY_NAME, 4), Begun(2));
}

#[test]
fn cache_lifetime_is_the_record_ttl_but_shorter_for_a_fallback_upstream() {
    // Each case has the responding upstream, whether the first upstream has failed, the response,
    // and the expected cache lifetime in seconds.
    for case @ (upstream, has_failed, code, seconds) in [
        (0, false, NoError, 67),
        (0, false, NXDomain, 67),
        (1, true, NoError, 67),
        (1, true, NXDomain, 30),
        (1, false, NoError, 30),
        (1, false, NXDomain, 0),
    ] {
        let mut lookup = Lookup::new(2);
        lookup.awaited_upstreams(1500);
        if has_failed {
            lookup.forwarder.fail(1, 0);
        }
        std::assert_matches!(lookup.respond(upstream, code), Over(..));
        assert_eq!(lookup.cached_seconds(), seconds, "{case:?}");
    }
}

#[test]
fn negative_response_without_an_soa_record_is_not_cached() {
    let mut lookup = Lookup::new(2);
    let mut nxdomain = response(lookup.query_to(0), NXDomain);
    nxdomain.authorities.clear();
    std::assert_matches!(lookup.receive(0, &nxdomain), Over(..));
    assert_eq!(lookup.cached_seconds(), 0);
}

#[test]
fn truncated_response_is_retried_over_tcp() {
    let mut lookup = Lookup::new(2);
    let mut reply = response(lookup.query_to(0), NoError);
    let full_response = reply.to_vec().unwrap();
    reply.metadata.truncation = true;
    assert_eq!(lookup.receive(0, &reply), Truncated);
    std::assert_matches!(lookup.forwarder.hear(1, 0, (&full_response, true), ONE_SECOND), Over(..));
}

/// Only the first FORMERR or NOTIMP triggers a retry without EDNS; later errors count as failures
/// of the upstream.
#[test]
fn query_is_retried_without_edns_if_the_upstream_rejects_edns() {
    for code in [FormErr, NotImp] {
        let mut lookup = Lookup::new(2);
        let mut refusal = response(lookup.query_to(0), code);
        refusal.edns = None;
        assert_eq!(lookup.receive(0, &refusal), Simpler);
        assert_eq!(lookup.receive(0, &refusal), NotHttp, "a duplicate is ignored");
        lookup.awaited_upstreams(2000);
        assert_eq!([0, 1].map(|upstream| lookup.query_to(upstream).edns.is_some()), [false, true]);
        assert_eq!(lookup.respond(1, code), Useless, "an error with EDNS is a real failure");
        std::assert_matches!(lookup.respond(0, NoError), Over(..));
    }
}

#[test]
fn query_ends_on_timeout_or_when_all_upstreams_fail() {
    let mut lookup = Lookup::new(2);
    assert_eq!(lookup.forwarder.tend(Duration::ZERO), []);
    for second in 1..=3 {
        assert_eq!(lookup.forwarder.tend(second * ONE_SECOND), [QueryTimer::Again(1)]);
    }
    assert_eq!(lookup.forwarder.tend(4 * ONE_SECOND), [QueryTimer::Over(1, vec![1])]);
    assert_eq!(lookup.submit(QUERY_NAME, 2), Begun(2));
    assert_eq!(lookup.forwarder.fail(2, 1), Useless);
    assert_eq!(lookup.forwarder.fail(2, 0), Over(vec![2], Response::of(ServFail)));
    assert_eq!((lookup.forwarder.under_way(), lookup.forwarder.due()), (0, None));
}

#[test]
fn slow_upstream_can_still_answer_after_failover_to_the_next() {
    let mut lookup = Lookup::new(3);
    assert_eq!(lookup.awaited_upstreams(1499), [0]);
    assert_eq!(lookup.awaited_upstreams(1500), [0, 1]);
    assert_eq!(lookup.awaited_upstreams(2999), [0, 1]);
    assert_eq!(lookup.awaited_upstreams(3000), [0, 1, 2]);
    std::assert_matches!(lookup.respond(0, NoError), Over(..));
}

#[test]
fn all_upstreams_are_queried_at_least_one_second_before_the_timeout() {
    for count in 1..=8 {
        assert_eq!(Lookup::new(count).awaited_upstreams(3000).len(), usize::from(count));
    }
}

#[test]
fn failed_upstream_causes_immediate_failover() {
    for code in [ServFail, Refused, NotImp] {
        let mut lookup = Lookup::new(3);
        assert_eq!((lookup.respond(0, code), lookup.awaited_upstreams(0)), (Useless, vec![1]));
        assert_eq!((lookup.forwarder.fail(1, 0), lookup.awaited_upstreams(0)), (Useless, vec![1]));
        assert_eq!((lookup.forwarder.fail(1, 1), lookup.awaited_upstreams(0)), (Useless, vec![2]));
    }
}

#[test]
fn empty_response_ends_the_query_unless_it_is_a_referral() {
    for (upstreams, is_recursive, is_final) in
        [(2, false, false), (1, false, true), (2, true, true)]
    {
        let mut lookup = Lookup::new(upstreams);
        let mut empty_response = lookup.query_to(0).into_response();
        empty_response.metadata.recursion_available = is_recursive;
        let outcome = lookup.receive(0, &empty_response);
        assert!(if is_final { matches!(outcome, Over(..)) } else { outcome == Useless });
    }
}

#[test]
fn in_flight_queries_are_limited_per_client_and_in_total() {
    let mut lookup = Lookup::new(2);
    for number in 2..=256 {
        assert_eq!(lookup.submit(&format!("n{number}.example."), 1), Begun(number));
    }
    assert_eq!([1, 2].map(|client| lookup.submit("b.example.", client)), [Crowded(1), Begun(257)]);
    assert_eq!(lookup.forwarder.tend(10 * ONE_SECOND).len(), 257);
    assert_eq!(lookup.submit(QUERY_NAME, 1), Begun(258));

    lookup.forwarder = Forwarder::new(1);
    assert_eq!(lookup.submit(QUERY_NAME, 1), Begun(1));
    assert_eq!(["b.example.", QUERY_NAME].map(|name| lookup.submit(name, 2)), [Crowded(2), Waits]);
}

#[test]
fn full_cache_evicts_the_entry_that_expires_first() {
    let mut cache = Cache::default();
    let response_with_ttl = |ttl| {
        let mut answers = response(query_message(QUERY_NAME, RecordType::A), NoError).answers;
        answers[0].ttl = ttl;
        Response { answers, ..Response::of(NoError) }
    };
    let nth_key = |number| cache_key(&format!("n{number}."), 2);
    for number in 0..257 {
        cache.put(&nth_key(number), &response_with_ttl(60 + number), 65_000, ONE_SECOND);
    }
    assert!((100..200).contains(&cache.len()), "{}", cache.len());
    assert!(
        cache.find(&nth_key(0), ONE_SECOND).is_none()
            && cache.find(&nth_key(256), ONE_SECOND).is_some()
    );
    cache.put(&nth_key(0), &response_with_ttl(0), 100, ONE_SECOND);
    assert!(cache.find(&nth_key(0), ONE_SECOND).is_none());
    cache.put(&nth_key(0), &response_with_ttl(1), 100, 3600 * ONE_SECOND);
    assert_eq!(cache.len(), 1);
}
