//! The DNS thread's event loop: reads queries from containers and gateways, answers or forwards
//! them, and delivers the responses.

mod connections;
mod engine;
mod external_names;
mod forwarding;
mod held;
mod recovery;
mod relay;
mod replies;

use std::cell::OnceCell;
use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use base::privileges::PrivilegedHelper;
use dataplane::ids::SegmentId;
use dataplane::sleep::Bell;
use dataplane::time::Nanos;
use hickory_proto::op::ResponseCode;
use mio::{Events, Poll, Token};
use pipelines::tables::dns_responses::{QueryKey, ResponseSource};

use self::connections::ClientConnection;
use self::engine::EngineQueries;
use self::external_names::ExternalNames;
use self::held::HeldQueries;
use self::relay::Relays;
use super::access::{DnsAccess, Querier, name_text};
use super::answer::{answer, nxdomain};
use super::engine_resolver::RELAY_ADDRESS;
use super::fair_queue::FairQueue;
use super::forward::{Forwarder, QueryTimer};
use super::gateway_channel::{DnsServerEnd, GatewayClient, GatewayMessage};
use super::host_servers::HostServers;
use super::journal::{self, Journal};
use super::message::{InvalidQuery, MAX_UDP_PAYLOAD, QueryTransport, Request, Response};
use super::netns_listeners::NetnsListeners;
use super::random::RandomPool;
use super::resolv::SystemResolvers;
use super::upstream::Sockets;
use super::zone::Zones;
use super::{Command, Counters, WAKER};

/// The maximum number of queries read from one container, or from the gateway channel, before other
/// sockets are polled.
const POLL_BUDGET: usize = 16;
/// The limit on in-flight upstream queries. A low file descriptor limit reduces it.
const MAX_IN_FLIGHT: usize = 4096;

pub(super) struct Server {
    poll: Poll,
    commands: Receiver<Command>,
    dns_channel: DnsServerEnd,
    counters: Arc<Counters>,
    zones: Zones,
    /// The generation of the workers' responses, from before the last commands were read.
    generation: u64,
    gateway_queries: FairQueue<(SegmentId, IpAddr), GatewayMessage>,
    held: HeldQueries,
    access: DnsAccess,
    /// The sender of a [`Command::FollowAccess`] that has not completed.
    access_waiter: Option<Sender<()>>,
    engine_queries: EngineQueries,
    external_names: ExternalNames,
    journal: Journal,
    listeners: NetnsListeners,
    /// The sender of a [`Command::Listen`] that has not completed.
    listen_waiter: Option<Sender<()>>,
    connections: HashMap<usize, ClientConnection>,
    forwarder: Forwarder<ClientKey, PendingRequest>,
    relays: Relays,
    sockets: Sockets,
    system_resolvers: SystemResolvers,
    host_servers: HostServers,
    /// Opens files and sockets that this thread's sandbox forbids.
    helper: PrivilegedHelper,
    random: RandomPool,
    /// The poll tokens of sockets that used up their budget and may have more input.
    pending_tokens: BTreeSet<Token>,
    last_conn_id: usize,
    is_running: bool,
}

/// Identifies a client for per-client limits: by its network and address, or by its container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum ClientKey {
    Address(SegmentId, IpAddr),
    Container(usize),
}

#[derive(Debug, Clone)]
pub(super) struct PendingRequest {
    /// Set when the query begins to wait.
    journal_slot: Rc<OnceCell<Option<journal::Slot>>>,
    request: Request,
    recipient: Recipient,
    querier: Querier,
    /// Set for a UDP query at a gateway, whose response workers may repeat.
    repeat_key: Option<QueryKey>,
}

impl PendingRequest {
    const fn is_stream(&self) -> bool {
        matches!(self.recipient, Recipient::Connection(_))
    }
}

#[derive(Debug, Clone, Copy)]
enum Recipient {
    Gateway(GatewayClient),
    Datagram(usize, SocketAddr),
    Connection(usize),
}

/// The kind of socket behind a poll token, stored in the token's low bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SocketKind {
    Datagrams = 0,
    Listener = 1,
    Connection = 2,
    Upstream = 3,
    Engine = 4,
}

impl Server {
    pub(super) fn new(
        poll: Poll,
        commands: Receiver<Command>,
        dns_channel: DnsServerEnd,
        counters: Arc<Counters>,
        helper: PrivilegedHelper,
        listeners: NetnsListeners,
        journal_file: File,
    ) -> Self {
        // Use at most an eighth of the descriptor limit; ports need the rest.
        let max_files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let max_in_flight = max_files.and_then(|files| usize::try_from(files / 8).ok());
        let max_in_flight = max_in_flight.unwrap_or(MAX_IN_FLIGHT).clamp(16, MAX_IN_FLIGHT);
        Self {
            poll,
            commands,
            dns_channel,
            counters,
            zones: Zones::default(),
            generation: 0,
            gateway_queries: FairQueue::default(),
            held: HeldQueries::default(),
            access: listeners.access().clone(),
            access_waiter: None,
            engine_queries: EngineQueries::default(),
            external_names: ExternalNames::default(),
            journal: Journal::new(journal_file),
            listeners,
            listen_waiter: None,
            connections: HashMap::new(),
            forwarder: Forwarder::new(max_in_flight),
            relays: Relays::new(max_in_flight),
            sockets: Sockets::default(),
            system_resolvers: SystemResolvers::default(),
            host_servers: HostServers::default(),
            helper,
            random: RandomPool::default(),
            pending_tokens: BTreeSet::new(),
            last_conn_id: 0,
            is_running: true,
        }
    }

    /// Runs until [`Command::Stop`]. `waker` wakes this thread.
    pub(super) fn run(&mut self, waker: &Bell, origin: Instant) {
        // Read resolv.conf now, so that its unusable lines are logged at startup instead of at the
        // first query.
        self.system_resolvers.upstreams(&self.helper, origin.elapsed());
        let mut events = Events::with_capacity(256);
        while self.is_running {
            let now = origin.elapsed();
            let mut has_work = self.poll_once(now);
            let sleep_guard = waker.prepare();
            // Check for work once more after setting the sleep flag, so that no wake-up is lost.
            has_work = has_work || self.poll_once(now);
            let poll_timeout = if has_work { Some(Duration::ZERO) } else { self.poll_timeout(now) };
            // Treat an interrupted poll as one without events.
            let _ = self.poll.poll(&mut events, poll_timeout);
            drop(sleep_guard);
            let now = origin.elapsed();
            // A socket with a backlog has one turn, after the others.
            let backlogged = std::mem::take(&mut self.pending_tokens);
            let ready = events.iter().map(|event| event.token());
            for token in ready.filter(|token| !backlogged.contains(token)) {
                self.handle_event(token, now);
            }
            for token in backlogged {
                self.handle_event(token, now);
            }
        }
        self.journal.release();
    }

    /// Processes commands, gateway queries and timers. Returns whether there was any work.
    fn poll_once(&mut self, now: Duration) -> bool {
        let mut has_work = !self.pending_tokens.is_empty();
        self.generation = self.counters.responses.generation();
        while let Ok(command) = self.commands.try_recv() {
            has_work = true;
            self.run_command(command, now);
        }
        has_work |= self.read_gateways(now);
        self.run_timers(now);
        if !self.listeners.is_behind() {
            self.access_waiter = None;
        }
        if !self.listeners.is_behind()
            && let Some(_waiter) = self.listen_waiter.take()
        {
            self.listeners.remove_unclaimed();
            if !self.listeners.is_paused() {
                self.recover_queries(now);
                has_work = true;
            }
        }
        has_work
    }

    fn run_command(&mut self, command: Command, now: Duration) {
        match command {
            Command::Update(changes, model) => {
                changes.iter().for_each(|change| self.listeners.apply(change));
                self.zones.update(changes, *model);
                self.external_names.clear(now);
                self.retry_held_queries(now);
            }
            Command::SetIncomplete(vnis) => {
                self.held.incomplete_vnis = vnis;
                self.retry_held_queries(now);
            }
            Command::Listen(waiter) => self.listen_waiter = Some(waiter),
            Command::FollowAccess(waiter) => {
                self.listeners.follow_access();
                self.access_waiter = Some(waiter);
            }
            Command::Pause(_waiter) => {
                _ = self.listeners.set_paused(true);
                while self.read_gateways(now) {}
                self.journal.release();
            }
            Command::Resume => {
                // Polling is edge-triggered, so it does not report the queries that arrived during
                // the pause.
                let kinds = [SocketKind::Datagrams, SocketKind::Listener, SocketKind::Engine];
                let numbers = self.listeners.set_paused(false);
                self.pending_tokens.extend(numbers.flat_map(|id| kinds.map(|kind| kind.token(id))));
                self.recover_queries(now);
            }
            Command::Stop => self.is_running = false,
        }
    }

    /// Processes queries that the host stack has passed on. Returns whether there were any.
    fn read_gateways(&mut self, now: Duration) -> bool {
        for _ in 0..self.dns_channel.questions.slots() {
            let Ok(query) = self.dns_channel.questions.pop() else { break };
            self.queue_gateway_query(query);
        }
        let has_queries = !self.gateway_queries.is_empty();
        for _ in 0..POLL_BUDGET {
            let Some(((segment, address), query)) = self.gateway_queries.pop() else { break };
            let client = ClientKey::Address(segment, address);
            let scope = self.listeners.gateway_scope(&self.zones, segment, address);
            self.handle_query(
                &query.message,
                &scope,
                client,
                Recipient::Gateway(query.visitor),
                now,
            );
        }
        self.dns_channel.answers.ring();
        has_queries
    }

    fn queue_gateway_query(&mut self, query: GatewayMessage) {
        if let Some(segment) = self.zones.segment(query.visitor.host)
            && !self.gateway_queries.push((segment, query.visitor.client.ip()), query)
        {
            self.counters.crowded.add(1);
        }
    }

    fn run_timers(&mut self, now: Duration) {
        for timer in self.forwarder.tend(now) {
            match timer {
                QueryTimer::Again(query_id) => self.send_upstream(query_id, None),
                QueryTimer::Over(query_id, waiters) => {
                    let response = Response::of(ResponseCode::ServFail);
                    self.close_query(query_id, &response);
                    self.reply_to_all(waiters, &response);
                }
            }
        }
        if self.listeners.next_deadline().is_some_and(|due| due <= now) {
            self.listeners.scan(&self.helper, &self.zones, self.poll.registry(), now);
            self.expire_connections(now);
        }
        if self.held.next_release.is_some_and(|due| due <= now) {
            self.retry_held_queries(now);
        }
        self.expire_engine_queries(now);
        self.expire_relays(now);
        self.counters.cache_entries.store(self.forwarder.cache().len(), Relaxed);
        self.counters.in_flight.store(self.forwarder.under_way() + self.relays.len(), Relaxed);
        self.counters.listener_count.store(self.listeners.len(), Relaxed);
    }

    fn poll_timeout(&self, now: Duration) -> Option<Duration> {
        let deadlines = [
            self.forwarder.due(),
            self.listeners.next_deadline(),
            self.held.next_release,
            self.engine_queries.next_expiry,
            self.relays.next_expiry(),
        ];
        let deadline = deadlines.into_iter().flatten().min();
        deadline.map(|due| due.saturating_sub(now))
    }

    fn handle_event(&mut self, token: Token, now: Duration) {
        if token == WAKER {
            return;
        }
        let is_paused = |id| self.listeners.find(id).is_some_and(|listener| listener.is_paused);
        let has_more = match SocketKind::from_token(token) {
            (SocketKind::Datagrams | SocketKind::Listener | SocketKind::Engine, id)
                if is_paused(id) =>
            {
                false
            }
            (SocketKind::Engine, container) => self.read_engine(container, now),
            (SocketKind::Datagrams, container) => self.read_datagrams(container, now),
            (SocketKind::Listener, container) => self.accept(container, now),
            (SocketKind::Connection, connection) => self.read_connection(connection, now),
            (SocketKind::Upstream, socket) => return self.read_upstream(socket, now),
        };
        if has_more {
            self.pending_tokens.insert(token);
        }
    }

    /// Processes a container's UDP queries. Returns whether there may be more.
    fn read_datagrams(&mut self, number: usize, now: Duration) -> bool {
        let mut buffer = [0; 4096];
        for _ in 0..POLL_BUDGET {
            let Some(container) = self.listeners.find(number) else { return false };
            let Ok((length, client)) = container.sockets.udp_socket.recv_from(&mut buffer) else {
                return false;
            };
            self.handle_datagram(number, &buffer[..length], client, now);
        }
        true
    }

    fn handle_datagram(&mut self, number: usize, query: &[u8], client: SocketAddr, now: Duration) {
        let Some(container) = self.listeners.find(number) else { return };
        // heddle's own query returns if the container has removed the engine's DNAT rules.
        if container.sockets.engine.is_some() && client.ip() == RELAY_ADDRESS {
            self.counters.refused.add(1);
            return self.retry_engine(number, now);
        }
        let scope = container.scope.clone();
        let recipient = Recipient::Datagram(number, client);
        self.handle_query(query, &scope, ClientKey::Container(number), recipient, now);
    }

    /// Answers a query from the zones, or forwards it.
    fn handle_query(
        &mut self,
        bytes: &[u8],
        scope: &[SegmentId],
        client: ClientKey,
        recipient: Recipient,
        now: Duration,
    ) {
        self.counters.questions.add(1);
        let is_relayed = matches!(client, ClientKey::Container(number) if self.listeners.engine(number).is_some());
        let transport = match recipient {
            Recipient::Datagram(..) if is_relayed => QueryTransport::Datagram(u16::MAX),
            Recipient::Gateway(client) => client.route.carrier(),
            Recipient::Datagram(..) => QueryTransport::Datagram(MAX_UDP_PAYLOAD),
            Recipient::Connection(_) => QueryTransport::Stream,
        };
        let request = match Request::parse(bytes, transport, is_relayed) {
            Ok(request) => request,
            Err(error) => {
                self.counters.refused.add(1);
                match (error, recipient) {
                    (InvalidQuery::Refused(answer), _) => self.reply(recipient, answer),
                    // Close the connection: otherwise the client would wait for a response.
                    (InvalidQuery::Noise, Recipient::Connection(connection)) => {
                        _ = self.connections.remove(&connection)
                    }
                    (InvalidQuery::Noise, _) => {}
                }
                return;
            }
        };
        let query = PendingRequest {
            request,
            recipient,
            journal_slot: Rc::default(),
            querier: Querier::default(),
            repeat_key: self.repeat_key(bytes, client, recipient),
        };
        self.resolve(query, scope, client, now);
    }

    fn resolve(
        &mut self,
        mut query: PendingRequest,
        scope: &[SegmentId],
        client: ClientKey,
        now: Duration,
    ) {
        query.querier = match client {
            ClientKey::Address(segment, address) => {
                self.access.lock().querier_at(self.zones.model(), segment, address)
            }
            ClientKey::Container(number) => {
                self.listeners.note_query(number, now);
                let Some(listener) = self.listeners.find(number) else {
                    return self.counters.lost.add(1);
                };
                self.querier_in(&listener.paths)
            }
        };
        let engine_reach = match client {
            ClientKey::Container(listener) => {
                self.engine_reach(listener, &query, scope).map(|reach| (listener, reach))
            }
            ClientKey::Address(..) => None,
        };
        let uses_own_names = engine_reach.is_none() || query.querier.has_cluster_dns;
        if uses_own_names && self.may_become_known(scope, &query.request)
            || self.awaits_identity(&query, now)
        {
            return self.hold_query(query, scope, client);
        }
        match engine_reach {
            Some((listener, reach)) => self.ask_engine(listener, query, reach, now),
            None => self.resolve_without_engine(query, scope, client, now),
        }
    }

    /// The querier in the namespace with these paths.
    fn querier_in(&self, paths: &[String]) -> Querier {
        let mut querier = self.access.lock().querier_in(paths);
        // A listener outlasts the container's rules or observation, and needs its `--dns`.
        if querier.containers.is_empty() {
            let endpoints = self.listeners.engine_endpoints_in(paths);
            let model = self.zones.model();
            querier.containers.extend(endpoints.filter_map(|name| model.container(name)).cloned());
        }
        querier
    }

    fn resolve_without_engine(
        &mut self,
        query: PendingRequest,
        scope: &[SegmentId],
        client: ClientKey,
        now: Duration,
    ) {
        let Some(query) = self.answer_from_zones(query, scope) else { return };
        let PendingRequest { ref request, recipient, .. } = query;
        // Without upstreams, reply NXDOMAIN: many clients wait for seconds after any other error.
        let Some(configured) = self.zones.upstreams(scope).filter(|_| self.check_name(&query))
        else {
            return self.deny_name(&query);
        };
        let upstreams = configured.unwrap_or_else(|| self.default_upstreams(client, now));
        if !request.wants_recursion() {
            self.counters.refused.add(1);
            return self.reply(recipient, request.respond(Response::of(ResponseCode::Refused)));
        }
        self.forward(upstreams, client, query, now);
    }

    /// Returns the query if heddle does not have its name.
    fn answer_from_zones(
        &mut self,
        query: PendingRequest,
        scope: &[SegmentId],
    ) -> Option<PendingRequest> {
        let random = &mut || self.random.next();
        let Some(response) = answer(&self.zones, scope, &query.request.question, random) else {
            return Some(query);
        };
        self.counters.own.add(1);
        // Several addresses are shuffled for each query.
        let until = (response.answers.len() <= 1).then_some(Nanos(u64::MAX));
        self.reply_and_repeat(&query, &response, ResponseSource::Zones, until);
        None
    }

    fn deny_name(&mut self, PendingRequest { request, recipient, .. }: &PendingRequest) {
        self.counters.own.add(1);
        self.reply(*recipient, request.respond(nxdomain(&request.question.name)));
    }

    /// Whether the querier's rules let a query be forwarded. Logs it if they forbid that, also in
    /// an audit.
    fn check_name(&self, PendingRequest { request, querier, .. }: &PendingRequest) -> bool {
        if querier.is_unrestricted() {
            return true;
        }
        let name = &name_text(&request.question.name);
        let mut access = self.access.lock();
        access.log_if_denied(querier, name);
        access.forwards(querier, name)
    }
}

impl SocketKind {
    pub(super) fn token(self, number: usize) -> Token {
        // Token 0 is the waker's; socket numbers start at 1.
        Token(number << 3 | self as usize)
    }

    fn from_token(token: Token) -> (Self, usize) {
        let kind = match token.0 & 7 {
            0 => Self::Datagrams,
            1 => Self::Listener,
            2 => Self::Connection,
            3 => Self::Upstream,
            _ => Self::Engine,
        };
        (kind, token.0 >> 3)
    }
}
