//! Asks Docker Engine's resolver on behalf of a container, so that it keeps the engine's names.
//!
//! The engine forwards a name that it does not have, possibly from the host's namespace. A query
//! that it [cannot forward](unforwardable) gets SERVFAIL instead, and so asks for local names only.
//! Any name can be local, as a container's host name or a link, so heddle [relays](super::relay)
//! none before it has asked.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use dataplane::ids::SegmentId;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use pipelines::tables::policy::PendingLookup;

use super::{ClientKey, POLL_BUDGET, PendingRequest, Server};
use crate::dns::access::{Querier, Source, name_text};
use crate::dns::answer::answer;
use crate::dns::message::{OPT_RECORD_LEN, Response, response_header};
use crate::dns::zone::TASKS_PREFIX;

/// The queries that wait for an engine.
#[derive(Default)]
pub(super) struct EngineQueries {
    /// By listener and DNS ID.
    waiting: BTreeMap<(usize, u16), EngineQuery>,
    pub(super) next_expiry: Option<Duration>,
    buffer: Vec<u8>,
}

struct EngineQuery {
    query: PendingRequest,
    reach: Reach,
    deadline: Duration,
    is_retry: bool,
    /// Let the engine forward the query from the container's namespace.
    lookups: Vec<PendingLookup>,
}

/// Which names the engine may resolve.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    Local,
    All,
}

impl Server {
    /// How to ask the engine about a container's query; `None` if heddle resolves it alone.
    pub(super) fn engine_reach(
        &self,
        listener: usize,
        query: &PendingRequest,
        scope: &[SegmentId],
    ) -> Option<Reach> {
        self.listeners.find(listener)?.sockets.engine.as_ref()?;
        let name = &name_text(&query.request.question.name);
        if query.querier.has_cluster_dns
            && self.zones.find(scope, name).is_some_and(|found| found.is_unknown_to_engine())
        {
            return None;
        }
        // The engine's TCP connections cannot pass the rules, since their ports are unknown. So
        // heddle relays a query over TCP, if it knows the container's name servers.
        let knows_servers = || {
            !query.querier.containers.is_empty()
                || self.access.lock().awaits_name_servers(&query.querier)
        };
        let is_relayed = query.querier.is_enforced || query.is_stream() && knows_servers();
        Some(if is_relayed { Reach::Local } else { Reach::All })
    }

    pub(super) fn ask_engine(
        &mut self,
        listener: usize,
        query: PendingRequest,
        reach: Reach,
        now: Duration,
    ) {
        if reach == Reach::Local {
            if self.listeners.find(listener).is_some_and(|found| found.engine_forwards_all) {
                if let Some(query) = self.answer_in_place_of_engine(listener, query) {
                    self.resolve_external(listener, query, now);
                }
                return;
            }
            if self.external_names.contains(listener, &query.request.question, now) {
                return self.resolve_external(listener, query, now);
            }
        }
        if self.engine_queries.waiting.range((listener, 0)..=(listener, u16::MAX)).count()
            >= MAX_WAITING
        {
            self.counters.crowded.add(1);
            return self.reply(query.recipient, query.request.engine_failure());
        }
        self.record_waiting(&query);
        let deadline = now + if reach == Reach::Local { LOCAL_TIMEOUT } else { FORWARDING_TIMEOUT };
        let waiter = EngineQuery { query, reach, deadline, is_retry: false, lookups: Vec::new() };
        self.send_to_engine(listener, waiter, now);
    }

    /// Processes the engine's responses. Returns whether there may be more.
    pub(super) fn read_engine(&mut self, listener: usize, now: Duration) -> bool {
        self.engine_queries.buffer.resize(u16::MAX.into(), 0);
        for _ in 0..POLL_BUDGET {
            let Some(engine) = self.listeners.engine(listener) else { return false };
            match engine.relay.recv(&mut self.engine_queries.buffer) {
                Ok(length) => {
                    let response = self.engine_queries.buffer[..length].to_vec();
                    self.handle_engine_response(listener, &response, now);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return false,
                Err(_) => self.retry_engine(listener, now),
            }
        }
        true
    }

    pub(super) fn expire_engine_queries(&mut self, now: Duration) {
        let EngineQueries { waiting, next_expiry, .. } = &mut self.engine_queries;
        if next_expiry.is_none_or(|due| now < due) {
            return;
        }
        let expired = Vec::from_iter(waiting.extract_if(.., |_, waiter| waiter.deadline <= now));
        *next_expiry = (!waiting.is_empty()).then(|| now + EXPIRY_INTERVAL);
        for ((listener, _), EngineQuery { query, reach, .. }) in expired {
            match reach {
                Reach::Local => self.handle_absent_engine(listener, query, now),
                Reach::All => self.fail_as_engine(&query),
            }
        }
    }

    fn send_to_engine(&mut self, listener: usize, mut waiter: EngineQuery, now: Duration) {
        let mut id = self.random.next();
        while self.engine_queries.waiting.contains_key(&(listener, id)) {
            id = id.wrapping_add(1);
        }
        let message = match waiter.reach {
            Reach::All => waiter.query.request.relayed(id),
            Reach::Local => {
                waiter.query.request.encode_as(id, MAX_LOCAL_PAYLOAD).map(unforwardable)
            }
        };
        if let Some(message) = message.as_ref().filter(|_| waiter.reach == Reach::All) {
            waiter.lookups = self.begin_engine_lookups(listener, &waiter.query.querier, message);
        }
        let result = self
            .listeners
            .engine(listener)
            .zip(message)
            .map(|(engine, message)| engine.relay.send(&message));
        self.engine_queries.waiting.insert((listener, id), waiter);
        self.engine_queries.next_expiry.get_or_insert(now + EXPIRY_INTERVAL);
        if let Some(Err(_)) = result {
            self.retry_engine(listener, now);
        }
    }

    /// The engine forwards a query unchanged, to the container's own servers or else to the host's.
    /// Before version 28, it asks the latter from the container's namespace too.
    fn begin_engine_lookups(
        &self,
        listener: usize,
        querier: &Querier,
        query: &[u8],
    ) -> Vec<PendingLookup> {
        let servers = self.name_servers(listener, querier).addresses;
        let access = self.access.lock();
        servers
            .iter()
            .flat_map(|server| access.begin_lookups(querier, server.ip(), query))
            .collect()
    }

    /// Handles a closed port: the engine has restarted with another one, or is down.
    pub(super) fn retry_engine(&mut self, listener: usize, now: Duration) {
        let is_connected =
            self.listeners.engine(listener).is_some_and(|engine| engine.reconnect().is_ok());
        let waiting = self
            .engine_queries
            .waiting
            .extract_if((listener, 0)..=(listener, u16::MAX), |_, _| true);
        for (_, waiter) in Vec::from_iter(waiting) {
            if is_connected && !waiter.is_retry {
                self.send_to_engine(listener, EngineQuery { is_retry: true, ..waiter }, now);
            } else {
                self.handle_absent_engine(listener, waiter.query, now);
            }
        }
    }

    fn handle_engine_response(&mut self, listener: usize, response: &[u8], now: Duration) {
        let waiting = &mut self.engine_queries.waiting;
        let Some((header, EngineQuery { query, reach, .. })) = response_header(response)
            .and_then(|header| Some((header, waiting.remove(&(listener, header.id))?)))
        else {
            return self.counters.strange.add(1);
        };
        match (reach, header.response_code) {
            (Reach::All, _) if header.truncation && query.is_stream() => {
                self.ask_engine(listener, query, Reach::Local, now)
            }
            (Reach::All, _) => {
                self.log_engine_response(listener, &query, response);
                self.reply(query.recipient, query.request.pass_on(response));
            }
            (Reach::Local, ResponseCode::NoError) => {
                self.reply(query.recipient, query.request.pass_on(response))
            }
            (Reach::Local, ResponseCode::ServFail) => {
                if has_only_known_networks(&query.querier) {
                    self.external_names.insert(listener, &query.request.question, now);
                }
                self.resolve_external(listener, query, now)
            }
            (Reach::Local, _) => {
                self.listeners.distrust_engine(listener);
                self.ask_engine(listener, query, Reach::Local, now);
            }
        }
    }

    fn log_engine_response(&self, listener: usize, query: &PendingRequest, response: &[u8]) {
        let Some(response) = query.request.read_response(response) else { return };
        let name = &name_text(&query.request.question.name);
        let mut access = self.access.lock();
        access.record(&query.querier, name, &response, Source::Unverified);
        if response.code == ResponseCode::NoError && !self.is_local(listener, query, &response) {
            access.log_if_denied(&query.querier, name);
            access.log_if_resolved(&query.querier, name, &response);
        }
    }

    /// Whether the engine has answered a name itself, as far as heddle can tell.
    fn is_local(&self, listener: usize, query: &PendingRequest, response: &Response) -> bool {
        let Some(scope) = self.listeners.find(listener).map(|found| &found.scope) else {
            return true;
        };
        let question = &query.request.question;
        let is_container = |record: &hickory_proto::rr::Record| {
            let address = record.data.ip_addr();
            record.ttl == ENGINE_TTL && address.is_some_and(|ip| self.zones.owns(scope, ip))
        };
        // For a container without IPv6, the engine's response has no record at all.
        let has_own_records = response.authorities.is_empty()
            && response.answers.iter().all(is_container)
            && (!response.answers.is_empty() || question.query_type == RecordType::AAAA);
        has_own_records
            || answer(&self.zones, scope, question, &mut || 0).is_some()
            || looks_local(query, &name_text(&question.name))
    }

    /// Without the engine, a name may be that of a container. So heddle relays only the names that
    /// a rule allows, or all if it is the container's resolver also without rules.
    fn handle_absent_engine(&mut self, listener: usize, query: PendingRequest, now: Duration) {
        let Some(query) = self.answer_in_place_of_engine(listener, query) else { return };
        let name = &name_text(&query.request.question.name);
        let access = self.access.lock();
        let is_decided = query.querier.has_cluster_dns
            || access.has_rule_for(&query.querier, name)
            || !access.forwards(&query.querier, name);
        drop(access);
        if is_decided {
            self.resolve_external(listener, query, now);
        } else {
            self.fail_as_engine(&query);
        }
    }

    /// Returns the query if heddle does not have its name.
    fn answer_in_place_of_engine(
        &mut self,
        listener: usize,
        query: PendingRequest,
    ) -> Option<PendingRequest> {
        let scope = self.listeners.find(listener).map(|found| found.scope.clone());
        self.answer_from_zones(query, &scope.unwrap_or_default())
    }

    /// Relays or denies a name that the engine does not have.
    fn resolve_external(&mut self, listener: usize, mut query: PendingRequest, now: Duration) {
        let Some(found) = self.listeners.find(listener) else { return self.counters.lost.add(1) };
        let scope = &found.scope.clone();
        // The container's description may have arrived while the engine was asked.
        if query.querier.containers.is_empty() {
            query.querier = self.querier_in(&found.paths);
        }
        let question = &query.request.question;
        let is_allowed = self.access.lock().forwards(&query.querier, &name_text(&question.name));
        // The description can also show that a closed container has a way out.
        if (is_allowed || query.querier.is_closed)
            && self.access.lock().awaits_name_servers(&query.querier)
        {
            return self.hold_query(query, scope, ClientKey::Container(listener));
        }
        // A name of heddle's own is not logged as denied. It gets heddle's answer if it is blocked.
        let is_own = answer(&self.zones, scope, question, &mut || 0).is_some();
        if is_own && is_allowed || !is_own && self.check_name(&query) {
            self.begin_relay(listener, query, now);
        } else if let Some(query) = self.answer_from_zones(query, scope) {
            self.deny_name(&query);
        }
    }

    pub(super) fn fail_as_engine(&mut self, query: &PendingRequest) {
        self.counters.failed.add(1);
        self.reply(query.recipient, query.request.engine_failure());
    }
}

/// Whether heddle learns of each change of the names that the engine has for a container.
fn has_only_known_networks(querier: &Querier) -> bool {
    let container = querier.containers.first();
    container.is_some_and(|found| found.other_networks.len() == found.swarm_networks.len())
}

/// Whether a name has one of the forms that the engine gives to containers and services.
fn looks_local(query: &PendingRequest, name: &str) -> bool {
    let Some((_, last_label)) = name.strip_prefix(TASKS_PREFIX).unwrap_or(name).rsplit_once('.')
    else {
        return true;
    };
    let containers = query.querier.containers.iter();
    let mut networks =
        containers.flat_map(|container| container.other_networks.keys().chain(&container.network));
    networks.any(|network| network.eq_ignore_ascii_case(last_label))
}

/// Adds two records that the engine's DNS library (miekg/dns) parses and then fails to send, to a
/// query that ends with an empty OPT record.
///
/// One is an SVCB record with an empty ALPN ID, which `SVCBAlpn.pack` refuses. The other, for a
/// library without SVCB, is a TSIG record (RFC 8945, 4.2), for which the engine has no key. That
/// alone protects only the first name server, because the failed attempt removes it from the query.
fn unforwardable(mut query: Vec<u8>) -> Vec<u8> {
    const AUTHORITY_COUNT_LOW_BYTE: usize = 9;
    const ADDITIONAL_COUNT_LOW_BYTE: usize = 11;
    query[AUTHORITY_COUNT_LOW_BYTE] += 1;
    query[ADDITIONAL_COUNT_LOW_BYTE] += 1;
    let opt_record = query.split_off(query.len() - OPT_RECORD_LEN);
    // The root's name, the type SVCB, the class IN, the TTL and the data's length.
    query.extend(b"\0\0\x40\0\x01\0\0\0\0\0\x08");
    // The priority, the target, the key `alpn`, the value's length and the ID's.
    query.extend(b"\0\x01\0\0\x01\0\x01\0");
    query.extend(opt_record);
    // The key's name, the type TSIG, the class ANY, the TTL and the data's length.
    query.extend(b"\x06heddle\0\0\xfa\0\xff\0\0\0\0\0\x1d");
    query.extend(b"\x0bhmac-sha256\0");
    query.extend([0; 16]);
    query
}

/// For each container.
const MAX_WAITING: usize = 256;
const MAX_LOCAL_PAYLOAD: u16 = 65_000;
/// The TTL of the engine's own records, in seconds.
const ENGINE_TTL: u32 = 600;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
const LOCAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The engine waits 4 s for each of three servers.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(13);
