//! DNS forwarding to upstream resolvers: in-flight queries, deduplication, retransmission, timeouts
//! and per-client limits. A state machine without sockets, driven by the DNS thread.
//!
//! Upstreams are queried in order, as in glibc (`resolv/res_send.c`), because they may know
//! different names. The next one is added when the last one fails or after a delay. Unlike glibc,
//! the delay is short enough to reach all upstreams before the client times out, and a slow
//! upstream can still answer after the next one has been queried.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::SocketAddr;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};

use super::answer::Random;
use super::cache::{Cache, Key};
use super::message::{Request, Response, edns_record};
use crate::deadlines::Deadlines;

const RETRANSMIT_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for an upstream before the next upstream is queried. It allows for one
/// retransmission.
const FAILOVER_DELAY: Duration = Duration::from_millis(1500);
/// The time within which all upstreams are queried. With more than three upstreams, it shortens
/// [`FAILOVER_DELAY`].
const MAX_FAILOVER_TIME: Duration = Duration::from_secs(3);
/// The cache lifetime, in seconds, of a fallback upstream's response, which the preferred upstream
/// might contradict.
const FALLBACK_TTL: u32 = 30;
/// Longest wait for upstreams: most clients retry after five seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
pub(super) const MAX_QUERIES_PER_CLIENT: usize = 256;
/// The maximum number of clients that wait for a response is this factor times the limit on
/// in-flight queries.
const WAITERS_PER_QUERY: usize = 4;

/// The in-flight upstream queries. `C` identifies a client, and `W` holds what is needed to reply
/// to it.
#[derive(Debug)]
pub struct Forwarder<C, W> {
    in_flight: HashMap<u64, InFlightQuery<C, W>>,
    by_key: HashMap<Key, u64>,
    timers: Deadlines<u64>,
    /// The number of pending queries of each client.
    client_loads: HashMap<C, usize>,
    waiter_count: usize,
    max_in_flight: usize,
    cache: Cache,
    last_query_id: u64,
}

#[derive(Debug)]
struct InFlightQuery<C, W> {
    key: Key,
    question: Query,
    /// The query's options for each upstream; `None` for an upstream that has failed.
    upstream_options: Vec<Option<QueryOptions>>,
    /// The number of upstreams that have been queried so far, in their configured order.
    queried_upstreams: usize,
    waiters: Vec<(C, W)>,
    started_at: Duration,
}

/// Transaction id and EDNS setting of a query to one upstream.
#[derive(Debug, Clone, Copy)]
struct QueryOptions {
    id: u16,
    /// Whether the query has an EDNS record (RFC 6891), which old servers reject.
    has_edns: bool,
}

/// The result of submitting a client's query to the forwarder.
#[derive(Debug, PartialEq, Eq)]
pub enum QueryOutcome<W> {
    /// The response was in the cache.
    Known(W, Response),
    /// An identical query is already in flight, and the client will get its response.
    Waits,
    /// A new upstream query with this number has started; the caller must send its
    /// [`Forwarder::messages`].
    Begun(u64),
    /// A limit on in-flight queries has been reached.
    Crowded(W),
}

/// The effect of an upstream's response or failure on a query.
#[derive(Debug, PartialEq, Eq)]
pub enum UpstreamOutcome<W> {
    /// The message does not match the query; a valid response may still arrive.
    NotHttp,
    /// The response was truncated: repeat the query over TCP.
    Truncated,
    /// The upstream does not support EDNS: repeat the query without it.
    Simpler,
    /// The upstream failed, but others remain; [`Forwarder::messages`] may now include a query to
    /// the next one.
    Useless,
    /// The query is complete: send this response to these waiters.
    Over(Vec<W>, Response),
}

/// An expired timer of an in-flight query.
#[derive(Debug, PartialEq, Eq)]
pub enum QueryTimer<W> {
    /// Send this query's [`Forwarder::messages`], which are retransmissions or go to the next
    /// upstream.
    Again(u64),
    /// The query with this number has timed out.
    Over(u64, Vec<W>),
}

impl<C: Clone + Eq + Hash, W> Forwarder<C, W> {
    /// Creates a forwarder with a limit on in-flight queries.
    pub fn new(max_in_flight: usize) -> Self {
        Self {
            in_flight: HashMap::new(),
            by_key: HashMap::new(),
            timers: Deadlines::default(),
            client_loads: HashMap::new(),
            waiter_count: 0,
            max_in_flight,
            cache: Cache::default(),
            last_query_id: 0,
        }
    }

    /// The number of in-flight queries.
    pub fn under_way(&self) -> usize {
        self.in_flight.len()
    }

    /// The response cache.
    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Submits a client's query.
    pub fn ask(
        &mut self,
        key: Key,
        request: &Request,
        (client, waiter): (C, W),
        random: Random<'_>,
        now: Duration,
    ) -> QueryOutcome<W> {
        if let Some(response) = self.cache.find(&key, now) {
            return QueryOutcome::Known(waiter, response);
        }
        let pending_count = self.client_loads.get(&client).copied().unwrap_or_default();
        let query_id = self.by_key.get(&key).copied();
        let is_full = self.waiter_count >= self.max_in_flight.saturating_mul(WAITERS_PER_QUERY)
            || (query_id.is_none() && self.in_flight.len() >= self.max_in_flight);
        if pending_count >= MAX_QUERIES_PER_CLIENT || is_full {
            return QueryOutcome::Crowded(waiter);
        }
        self.waiter_count += 1;
        self.client_loads.insert(client.clone(), pending_count + 1);
        if let Some(query) = query_id.and_then(|number| self.in_flight.get_mut(&number)) {
            query.waiters.push((client, waiter));
            return QueryOutcome::Waits;
        }
        self.last_query_id += 1;
        self.by_key.insert(key.clone(), self.last_query_id);
        let new_options = |_| Some(QueryOptions { id: random(), has_edns: true });
        let mut query = InFlightQuery {
            upstream_options: key.upstreams.iter().map(new_options).collect(),
            key,
            question: request.question.clone(),
            waiters: vec![(client, waiter)],
            queried_upstreams: 0,
            started_at: now,
        };
        self.timers.set(self.last_query_id, Some(query.advance_failover(now)));
        self.in_flight.insert(self.last_query_id, query);
        QueryOutcome::Begun(self.last_query_id)
    }

    /// The messages to send for a query, each with its upstream's index and address. There is one
    /// for every upstream that has been tried so far and has not failed.
    pub fn messages(&self, query: u64) -> Vec<(usize, SocketAddr, Vec<u8>)> {
        let Some(query) = self.in_flight.get(&query) else { return Vec::new() };
        let upstreams = query.key.upstreams.iter().zip(&query.upstream_options).enumerate();
        let messages =
            upstreams.take(query.queried_upstreams).filter_map(|(upstream, (address, options))| {
                Some((upstream, *address, query.build_query((*options)?).to_vec().ok()?))
            });
        messages.collect()
    }

    /// Processes a message from an upstream.
    pub fn hear(
        &mut self,
        number: u64,
        upstream: usize,
        (bytes, is_stream): (&[u8], bool),
        now: Duration,
    ) -> UpstreamOutcome<W> {
        let Some(query) = self.in_flight.get_mut(&number) else { return UpstreamOutcome::NotHttp };
        // Ignore an unparsable datagram: it may be forged. Over TCP it can only come from the
        // upstream.
        let message = Message::from_vec(bytes).ok();
        let Some(message) = message.filter(|message| query.is_answered_by(upstream, message))
        else {
            return if is_stream { self.fail(number, upstream) } else { UpstreamOutcome::NotHttp };
        };
        if message.metadata.truncation && !is_stream {
            return UpstreamOutcome::Truncated;
        }
        let rcode = message.metadata.response_code;
        if !is_stream && message.edns.is_none() && query.disable_edns(upstream, rcode) {
            return UpstreamOutcome::Simpler;
        }
        let has_other_upstreams = query.upstream_options.iter().flatten().count() > 1;
        if ![ResponseCode::NoError, ResponseCode::NXDomain].contains(&rcode)
            || (has_other_upstreams && is_referral(&message))
        {
            return self.fail(number, upstream);
        }
        let Message { answers, authorities, additionals, .. } = message;
        let response = Response { code: rcode, is_own: false, answers, authorities, additionals };
        let max_ttl = query.max_ttl(upstream, &response);
        self.cache.put_with_max_ttl(max_ttl, &query.key, &response, bytes.len(), now);
        UpstreamOutcome::Over(self.finish_query(number), response)
    }

    /// Records that an upstream has failed.
    pub fn fail(&mut self, number: u64, upstream: usize) -> UpstreamOutcome<W> {
        let Some(query) = self.in_flight.get_mut(&number) else { return UpstreamOutcome::NotHttp };
        if let Some(options) = query.upstream_options.get_mut(upstream) {
            *options = None;
        }
        query.skip_failed_upstream();
        if query.upstream_options.iter().any(Option::is_some) {
            return UpstreamOutcome::Useless;
        }
        UpstreamOutcome::Over(self.finish_query(number), Response::of(ResponseCode::ServFail))
    }

    /// The time of the next timer.
    pub fn due(&self) -> Option<Duration> {
        self.timers.earliest()
    }

    /// Returns the timers that have expired.
    pub fn tend(&mut self, now: Duration) -> Vec<QueryTimer<W>> {
        let mut expired = Vec::new();
        while let Some(number) = self.timers.pop_expired(now) {
            let Some(query) = self.in_flight.get_mut(&number) else { continue };
            if now >= query.deadline() {
                expired.push(QueryTimer::Over(number, self.finish_query(number)));
            } else {
                self.timers.set(number, Some(query.advance_failover(now)));
                expired.push(QueryTimer::Again(number));
            }
        }
        expired
    }

    fn finish_query(&mut self, number: u64) -> Vec<W> {
        let Some(query) = self.in_flight.remove(&number) else { return Vec::new() };
        self.by_key.remove(&query.key);
        self.timers.set(number, None);
        self.waiter_count -= query.waiters.len();
        let mut waiters = Vec::with_capacity(query.waiters.len());
        for (client, waiter) in query.waiters {
            match self.client_loads.get_mut(&client) {
                Some(pending) if *pending > 1 => *pending -= 1,
                _ => _ = self.client_loads.remove(&client),
            }
            waiters.push(waiter);
        }
        waiters
    }
}

impl<C, W> InFlightQuery<C, W> {
    fn deadline(&self) -> Duration {
        self.started_at.saturating_add(QUERY_TIMEOUT)
    }

    /// Starts querying the upstreams whose failover delay has passed, and returns the time of the
    /// next timer.
    fn advance_failover(&mut self, now: Duration) -> Duration {
        while self.next_failover().is_some_and(|start| start <= now) {
            self.queried_upstreams += 1;
        }
        let retry_at = now.saturating_add(RETRANSMIT_INTERVAL).min(self.deadline());
        self.next_failover().map_or(retry_at, |start| start.min(retry_at))
    }

    /// When to query the next upstream, unless a failure triggers that sooner; `None` if all
    /// upstreams have been queried.
    fn next_failover(&self) -> Option<Duration> {
        let last_index = u32::try_from(self.upstream_options.len().checked_sub(1)?).ok()?;
        let next_index =
            u32::try_from(self.queried_upstreams).ok().filter(|index| *index <= last_index)?;
        let delay = FAILOVER_DELAY.min(MAX_FAILOVER_TIME / last_index.max(1));
        Some(self.started_at.saturating_add(delay * next_index))
    }

    /// Starts querying the next upstream if the most recently queried upstream has failed.
    fn skip_failed_upstream(&mut self) {
        while self.queried_upstreams < self.upstream_options.len()
            && matches!(self.upstream_options[..self.queried_upstreams], [.., None])
        {
            self.queried_upstreams += 1;
        }
    }

    /// The maximum cache lifetime of a response, in seconds. It is short for a fallback upstream,
    /// so that a brief outage of the preferred upstream does not hide names that only it knows.
    fn max_ttl(&self, upstream: usize, response: &Response) -> u32 {
        let is_preferred_upstream_pending =
            self.upstream_options.iter().take(upstream).any(Option::is_some);
        let is_negative = response.code != ResponseCode::NoError || response.answers.is_empty();
        match (is_preferred_upstream_pending, is_negative) {
            (true, true) => 0,
            (true, false) => FALLBACK_TTL,
            (false, true) if upstream > 0 => FALLBACK_TTL,
            (false, _) => u32::MAX,
        }
    }

    fn build_query(&self, QueryOptions { id, has_edns }: QueryOptions) -> Message {
        let mut message = Message::new(id, MessageType::Query, OpCode::Query);
        let (dnssec_ok, checking_disabled) = self.key.flags;
        message.metadata.recursion_desired = true;
        message.metadata.checking_disabled = checking_disabled;
        message.add_query(self.question.clone());
        message.edns = has_edns.then(|| edns_record(dnssec_ok));
        message
    }

    /// Turns EDNS off for an upstream if its error code suggests a lack of EDNS support (RFC 6891,
    /// 7). Returns whether to retry.
    fn disable_edns(&mut self, upstream: usize, code: ResponseCode) -> bool {
        let may_be_edns_error = [ResponseCode::FormErr, ResponseCode::NotImp].contains(&code);
        match self.upstream_options.get_mut(upstream) {
            Some(Some(options)) if may_be_edns_error && options.has_edns => {
                // Use a new ID, so that a duplicate of the error does not match the new query.
                *options = QueryOptions { id: options.id.wrapping_add(1), has_edns: false };
                true
            }
            _ => false,
        }
    }

    /// Whether a message has the ID and the question that were sent to this upstream.
    fn is_answered_by(&self, upstream: usize, message: &Message) -> bool {
        let id = self.upstream_options.get(upstream).copied().flatten().map(|options| options.id);
        let header = &message.metadata;
        let is_same_question = match &message.queries[..] {
            [question] => self.key.is(question),
            // Some servers omit the question from an error response.
            questions => questions.is_empty() && header.response_code != ResponseCode::NoError,
        };
        let is_response = header.message_type == MessageType::Response && id == Some(header.id);
        is_response && is_same_question
    }
}

/// Whether a response is empty and comes from a server that offers no recursion.
fn is_referral(message: &Message) -> bool {
    let header = &message.metadata;
    header.response_code == ResponseCode::NoError
        && message.answers.is_empty()
        && message.additionals.is_empty()
        && !header.authoritative
        && !header.recursion_available
}
