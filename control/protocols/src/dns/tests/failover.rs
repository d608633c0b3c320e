//! Tests of the order in which upstreams are queried.

use std::net::SocketAddr;
use std::sync::Arc;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{RData, Record};

use super::*;

/// A forwarder with one query, which began at time zero.
struct Lookup {
    forwarder: Forwarder<(), ()>,
    key: Key,
}

impl Lookup {
    fn new(upstreams: u8) -> Self {
        let addresses = (0..upstreams).map(|host| SocketAddr::from(([192, 0, 2, host], 53)));
        let request = request("git.corp.example.", RecordType::A);
        let key = Key::new(addresses.collect::<Arc<[_]>>(), &request);
        let mut forwarder = Forwarder::new(1);
        let outcome = forwarder.ask(key.clone(), &request, ((), ()), &mut || 7, Duration::ZERO);
        assert_eq!(outcome, QueryOutcome::Begun(1));
        Self { forwarder, key }
    }

    /// The pending upstreams after all timers up to this time.
    fn pending_at(&mut self, millis: u64) -> Vec<usize> {
        while let Some(due) = self.forwarder.due().filter(|due| due.as_millis() <= millis.into()) {
            self.forwarder.tend(due);
        }
        self.forwarder.messages(1).into_iter().map(|(upstream, ..)| upstream).collect()
    }

    /// Delivers a response whose records have a TTL of 67 s. `NoError` has an address.
    fn respond(&mut self, upstream: usize, code: ResponseCode) -> UpstreamOutcome<()> {
        self.respond_with(upstream, |response| {
            let name = response.queries[0].name.clone();
            response.metadata.response_code = code;
            if code == ResponseCode::NoError {
                let address = RData::A(A([192, 0, 2, 80].into()));
                response.add_answer(Record::from_rdata(name, 67, address));
            } else {
                let soa = SOA::new(name.clone(), name.clone(), 1, 1, 1, 1, 67);
                response.add_authority(Record::from_rdata(name, 67, RData::SOA(soa)));
            }
        })
    }

    fn respond_with(
        &mut self,
        upstream: usize,
        fill: impl FnOnce(&mut Message),
    ) -> UpstreamOutcome<()> {
        let query =
            self.forwarder.messages(1).into_iter().find(|query| query.0 == upstream).unwrap();
        let mut response = Message::from_vec(&query.2).unwrap().into_response();
        response.set_edns(Edns::new());
        fill(&mut response);
        self.forwarder.hear(1, upstream, (&response.to_vec().unwrap(), false), Duration::ZERO)
    }

    fn cached_seconds(&self) -> usize {
        let find = |second| self.forwarder.cache().find(&self.key, Duration::from_secs(second));
        (0..100).filter_map(find).count()
    }
}

#[test]
fn a_slow_upstream_stays_pending_when_the_next_is_added() {
    let mut lookup = Lookup::new(3);
    assert_eq!(lookup.pending_at(1499), [0]);
    assert_eq!(lookup.pending_at(1500), [0, 1]);
    assert_eq!(lookup.pending_at(2999), [0, 1]);
    assert_eq!(lookup.pending_at(3000), [0, 1, 2]);
    assert!(matches!(lookup.respond(0, ResponseCode::NoError), UpstreamOutcome::Over(..)));
}

#[test]
fn every_upstream_is_queried_a_second_before_the_timeout() {
    for count in 1..=8 {
        assert_eq!(Lookup::new(count).pending_at(3000).len(), usize::from(count));
    }
}

#[test]
fn upstream_failure_starts_the_next_upstream_at_once() {
    for code in [ResponseCode::ServFail, ResponseCode::Refused, ResponseCode::NotImp] {
        let mut lookup = Lookup::new(3);
        assert_eq!(lookup.respond(0, code), UpstreamOutcome::Useless);
        assert_eq!(lookup.pending_at(0), [1]);
        assert_eq!(lookup.forwarder.fail(1, 0), UpstreamOutcome::Useless, "a repeated failure");
        assert_eq!(lookup.pending_at(0), [1]);
        assert_eq!(lookup.forwarder.fail(1, 1), UpstreamOutcome::Useless);
        assert_eq!(lookup.pending_at(0), [2]);
    }
}

#[test]
fn an_empty_response_is_final_unless_it_is_a_referral() {
    assert_eq!(Lookup::new(2).respond_with(0, |_| {}), UpstreamOutcome::Useless);
    assert!(matches!(Lookup::new(1).respond_with(0, |_| {}), UpstreamOutcome::Over(..)));
    let set_recursive = |response: &mut Message| response.metadata.recursion_available = true;
    assert!(matches!(Lookup::new(2).respond_with(0, set_recursive), UpstreamOutcome::Over(..)));
}

#[test]
fn fallback_upstream_responses_get_a_short_cache_ttl() {
    use ResponseCode::{NXDomain, NoError};
    // The upstream that responds, whether the first has failed, the response, seconds in the cache.
    let cases = [
        (0, false, NoError, 67),
        (0, false, NXDomain, 67),
        (1, true, NoError, 67),
        (1, true, NXDomain, 30),
        (1, false, NoError, 30),
        (1, false, NXDomain, 0),
    ];
    for case @ (upstream, has_failed, code, seconds) in cases {
        let mut lookup = Lookup::new(2);
        lookup.pending_at(1500);
        if has_failed {
            lookup.forwarder.fail(1, 0);
        }
        assert!(matches!(lookup.respond(upstream, code), UpstreamOutcome::Over(..)));
        assert_eq!(lookup.cached_seconds(), seconds, "{case:?}");
    }
}
