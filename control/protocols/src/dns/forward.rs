//! DNS forwarding to upstream resolvers: in-flight queries, deduplication, retransmission, timeouts
//! and per-client limits. A state machine without sockets, driven by the DNS thread.
//!
//! Upstreams are queried in order, as in glibc (`resolv/res_send.c`), because they may know
//! different names. The next one is added when the last one fails or after a delay. Unlike glibc,
//! the delay is short enough to reach all upstreams before the client times out, and a slow upstream
//! can still answer after the next one has been queried.

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::net::SocketAddr;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};

use super::answer::Random;
use super::cache::{Cache, Key};
use super::message::{MAX_UDP_PAYLOAD, Request, Response};

/// Wait for a UDP response before the query is sent again.
const RETRANSMIT_INTERVAL: Duration = Duration::from_secs(1);
/// Wait for an upstream before the next one is queried; it covers one retransmission.
const FAILOVER_DELAY: Duration = Duration::from_millis(1500);
/// Time within which all upstreams are queried. With more than three, it shortens the delay.
const FAILOVER_PERIOD: Duration = Duration::from_secs(3);
/// Cache lifetime, in seconds, of a response that the preferred upstream might contradict.
const FALLBACK_TTL: u32 = 30;
/// Longest wait for upstreams: most clients retry after five seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// In-flight queries allowed per client.
pub(super) const MAX_QUERIES_PER_CLIENT: usize = 256;
/// Limit on waiting clients, as a multiple of the limit on in-flight queries.
const WAITERS_PER_QUERY: usize = 4;

/// Questions that are under way for clients `C`, each with what it takes to answer them, `W`.
#[derive(Debug)]
pub struct Forwarder<C, W> {
    flights: HashMap<u64, InFlightQuery<C, W>>,
    by_key: HashMap<Key, u64>,
    /// When each is to be looked after.
    agenda: BTreeSet<(Duration, u64)>,
    /// How much each client waits for.
    clients: HashMap<C, usize>,
    waiting: usize,
    most: usize,
    cache: Cache,
    last: u64,
}

/// One query and its state at each upstream.
#[derive(Debug)]
struct InFlightQuery<C, W> {
    key: Key,
    question: Query,
    /// How each upstream is asked; `None` of one that has failed.
    asked: Vec<Option<QueryOptions>>,
    /// How many upstreams, from the first on, have been queried.
    started: usize,
    waiting: Vec<(C, W)>,
    since: Duration,
    due: Duration,
}

/// Transaction id and EDNS setting of a query to one upstream.
#[derive(Debug, Clone, Copy)]
struct QueryOptions {
    /// The identification by which it answers.
    id: u16,
    /// Whether it is told what we can take (RFC 6891), which old ones don't understand.
    has_edns: bool,
}

/// The result of submitting a client's query.
#[derive(Debug, PartialEq, Eq)]
pub enum QueryOutcome<W> {
    /// The answer is known.
    Known(W, Response),
    /// It is under way already.
    Waits,
    /// A new query with this number; send its [`Forwarder::messages`].
    Begun(u64),
    /// Too much is under way.
    Crowded(W),
}

/// The effect of an upstream's response or failure on a query.
#[derive(Debug, PartialEq, Eq)]
pub enum UpstreamOutcome<W> {
    /// It is no answer to this question: the right one may still come.
    Strange,
    /// It did not fit into a datagram: it is to be asked by a stream.
    Truncated,
    /// It does not know EDNS: it is to be asked without.
    Simpler,
    /// The upstream failed and others remain; [`Forwarder::messages`] may include a new one.
    Useless,
    /// These get this answer, and nothing more is to be heard.
    Over(Vec<W>, Response),
}

/// An expired timer of an in-flight query.
#[derive(Debug, PartialEq, Eq)]
pub enum QueryTimer<W> {
    /// Send the [`Forwarder::messages`] of this query: retransmissions, or to a new upstream.
    Again(u64),
    /// Nobody answered that of this number.
    Over(u64, Vec<W>),
}

impl<C: Clone + Eq + Hash, W> Forwarder<C, W> {
    /// One that has at most so many questions under way.
    pub fn new(most: usize) -> Self {
        let (flights, by_key, agenda, clients, cache) = Default::default();
        Self { flights, by_key, agenda, clients, waiting: 0, most, cache, last: 0 }
    }

    /// Questions that are under way.
    pub fn under_way(&self) -> usize {
        self.flights.len()
    }

    /// Answers that are kept.
    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Takes a client's question.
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
        let own = self.clients.get(&client).copied().unwrap_or_default();
        let flight = self.by_key.get(&key).copied();
        let is_full = self.waiting >= self.most.saturating_mul(WAITERS_PER_QUERY)
            || (flight.is_none() && self.flights.len() >= self.most);
        if own >= MAX_QUERIES_PER_CLIENT || is_full {
            return QueryOutcome::Crowded(waiter);
        }
        self.waiting += 1;
        self.clients.insert(client.clone(), own + 1);
        if let Some(flight) = flight.and_then(|number| self.flights.get_mut(&number)) {
            flight.waiting.push((client, waiter));
            return QueryOutcome::Waits;
        }
        self.last += 1;
        self.by_key.insert(key.clone(), self.last);
        let mut flight = InFlightQuery {
            asked: key
                .upstreams
                .iter()
                .map(|_| Some(QueryOptions { id: random(), has_edns: true }))
                .collect(),
            key,
            question: request.question.clone(),
            waiting: vec![(client, waiter)],
            started: 0,
            since: now,
            due: now,
        };
        flight.advance(now);
        self.agenda.insert((flight.due, self.last));
        self.flights.insert(self.last, flight);
        QueryOutcome::Begun(self.last)
    }

    /// The index, address and message of each upstream that has been started and has not failed.
    pub fn messages(&self, flight: u64) -> Vec<(usize, SocketAddr, Vec<u8>)> {
        let Some(flight) = self.flights.get(&flight) else { return Vec::new() };
        let all = flight.key.upstreams.iter().zip(&flight.asked).enumerate().take(flight.started);
        let open = all.filter_map(|(upstream, (address, manner))| {
            Some((upstream, *address, flight.message((*manner)?).to_vec().ok()?))
        });
        open.collect()
    }

    /// Takes what an upstream sent.
    pub fn hear(
        &mut self,
        number: u64,
        upstream: usize,
        (bytes, is_stream): (&[u8], bool),
        now: Duration,
    ) -> UpstreamOutcome<W> {
        let Some(flight) = self.flights.get_mut(&number) else { return UpstreamOutcome::Strange };
        // What can't be read may be from anybody, as long as nobody else could have known the identification.
        let Ok(message) = Message::from_vec(bytes) else {
            return if is_stream { self.fail(number, upstream) } else { UpstreamOutcome::Strange };
        };
        if !flight.is_answered_by(upstream, &message) {
            return if is_stream { self.fail(number, upstream) } else { UpstreamOutcome::Strange };
        }
        if message.metadata.truncation && !is_stream {
            return UpstreamOutcome::Truncated;
        }
        let code = message.metadata.response_code;
        if !is_stream && message.edns.is_none() && flight.simplify(upstream, code) {
            return UpstreamOutcome::Simpler;
        }
        let has_others = flight.asked.iter().flatten().count() > 1;
        if ![ResponseCode::NoError, ResponseCode::NXDomain].contains(&code)
            || (has_others && is_referral(&message))
        {
            return self.fail(number, upstream);
        }
        let Message { answers, authorities, additionals, .. } = message;
        let response = Response { code, is_own: false, answers, authorities, additionals };
        let max_ttl = flight.max_ttl(upstream, &response);
        self.cache.put_for_at_most(max_ttl, &flight.key, &response, bytes.len(), now);
        UpstreamOutcome::Over(self.end(number), response)
    }

    /// Notes that an upstream has no answer.
    pub fn fail(&mut self, number: u64, upstream: usize) -> UpstreamOutcome<W> {
        let Some(flight) = self.flights.get_mut(&number) else { return UpstreamOutcome::Strange };
        if let Some(manner) = flight.asked.get_mut(upstream) {
            *manner = None;
        }
        flight.skip_failed();
        if flight.asked.iter().any(Option::is_some) {
            return UpstreamOutcome::Useless;
        }
        UpstreamOutcome::Over(self.end(number), Response::of(ResponseCode::ServFail))
    }

    /// When something is due next.
    pub fn due(&self) -> Option<Duration> {
        self.agenda.first().map(|(due, _)| *due)
    }

    /// What is due by now.
    pub fn tend(&mut self, now: Duration) -> Vec<QueryTimer<W>> {
        let mut all = Vec::new();
        while let Some(&(due, number)) = self.agenda.first()
            && due <= now
        {
            self.agenda.pop_first();
            let Some(flight) = self.flights.get_mut(&number) else { continue };
            if now >= flight.deadline() {
                all.push(QueryTimer::Over(number, self.end(number)));
            } else {
                flight.advance(now);
                self.agenda.insert((flight.due, number));
                all.push(QueryTimer::Again(number));
            }
        }
        all
    }

    fn end(&mut self, number: u64) -> Vec<W> {
        let Some(flight) = self.flights.remove(&number) else { return Vec::new() };
        self.by_key.remove(&flight.key);
        self.agenda.remove(&(flight.due, number));
        self.waiting -= flight.waiting.len();
        let mut waiting = Vec::with_capacity(flight.waiting.len());
        for (client, waiter) in flight.waiting {
            match self.clients.get_mut(&client) {
                Some(own) if *own > 1 => *own -= 1,
                _ => _ = self.clients.remove(&client),
            }
            waiting.push(waiter);
        }
        waiting
    }
}

impl<C, W> InFlightQuery<C, W> {
    fn deadline(&self) -> Duration {
        self.since.saturating_add(QUERY_TIMEOUT)
    }

    /// Starts the upstreams that are due, and sets the next timer.
    fn advance(&mut self, now: Duration) {
        while self.next_start().is_some_and(|start| start <= now) {
            self.started += 1;
        }
        let due = now.saturating_add(RETRANSMIT_INTERVAL).min(self.deadline());
        self.due = self.next_start().map_or(due, |start| start.min(due));
    }

    /// When the next upstream is started if no earlier one fails; `None` if all have been.
    fn next_start(&self) -> Option<Duration> {
        let last = u32::try_from(self.asked.len().checked_sub(1)?).ok()?;
        let next = u32::try_from(self.started).ok().filter(|next| *next <= last)?;
        let delay = FAILOVER_DELAY.min(FAILOVER_PERIOD / last.max(1));
        Some(self.since.saturating_add(delay * next))
    }

    /// Starts the next upstream if the one that was started last has failed.
    fn skip_failed(&mut self) {
        while self.started < self.asked.len() && matches!(self.asked[..self.started], [.., None]) {
            self.started += 1;
        }
    }

    /// How many seconds a response may be cached at most. A short outage of the preferred upstream
    /// must not hide its names for the whole TTL of a fallback's response.
    fn max_ttl(&self, upstream: usize, response: &Response) -> u32 {
        let is_earlier_pending = self.asked.iter().take(upstream).any(Option::is_some);
        let is_negative = response.code != ResponseCode::NoError || response.answers.is_empty();
        match (is_earlier_pending, is_negative) {
            (true, true) => 0,
            (true, false) => FALLBACK_TTL,
            (false, true) if upstream > 0 => FALLBACK_TTL,
            (false, _) => u32::MAX,
        }
    }

    fn message(&self, QueryOptions { id, has_edns }: QueryOptions) -> Message {
        let mut message = Message::new(id, MessageType::Query, OpCode::Query);
        let (signatures, unchecked) = self.key.flags;
        message.metadata.recursion_desired = true;
        message.metadata.checking_disabled = unchecked;
        message.add_query(self.question.clone());
        if has_edns {
            let mut edns = Edns::new();
            edns.set_max_payload(MAX_UDP_PAYLOAD).set_dnssec_ok(signatures);
            message.set_edns(edns);
        }
        message
    }

    /// Has an upstream be asked without EDNS, if it was asked with it and that may be why it refuses (RFC 6891, 7).
    fn simplify(&mut self, upstream: usize, code: ResponseCode) -> bool {
        let is_puzzled = [ResponseCode::FormErr, ResponseCode::NotImp].contains(&code);
        match self.asked.get_mut(upstream) {
            Some(Some(manner)) if is_puzzled && manner.has_edns => {
                // A second refusal of the first question is no answer to this one.
                *manner = QueryOptions { id: manner.id.wrapping_add(1), has_edns: false };
                true
            }
            _ => false,
        }
    }

    /// Whether it has the identification and the question that this upstream was sent.
    fn is_answered_by(&self, upstream: usize, message: &Message) -> bool {
        let id = self.asked.get(upstream).copied().flatten().map(|manner| manner.id);
        let head = &message.metadata;
        let is_same = match &message.queries[..] {
            [question] => self.key.is(question),
            // Some repeat nothing when they refuse.
            questions => questions.is_empty() && head.response_code != ResponseCode::NoError,
        };
        let is_answer = head.message_type == MessageType::Response && id == Some(head.id);
        is_answer && is_same
    }
}

/// Whether a response is empty and comes from a server that offers no recursion.
fn is_referral(message: &Message) -> bool {
    let head = &message.metadata;
    head.response_code == ResponseCode::NoError
        && message.answers.is_empty()
        && message.additionals.is_empty()
        && !head.authoritative
        && !head.recursion_available
}
