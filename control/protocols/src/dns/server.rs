//! The DNS thread's event loop: reads queries from containers and gateways, answers or forwards
//! them, and delivers the responses.

mod connections;
mod forwarding;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use base::privileges::PrivilegedHelper;
use dataplane::ids::SegmentId;
use dataplane::sleep::Bell;
use hickory_proto::op::ResponseCode;
use mio::{Events, Interest, Poll, Token};

use self::connections::Client;
use super::answer::{answer, nxdomain};
use super::forward::{Forwarder, QueryTimer};
use super::gateway_channel::{DnsServerEnd, GatewayClient, GatewayMessage};
use super::host_servers::HostServers;
use super::message::{InvalidQuery, MAX_UDP_PAYLOAD, QueryTransport, Request, Response};
use super::netns_listeners::{NetnsListener, NetnsListeners};
use super::random::RandomPool;
use super::resolv::SystemResolvers;
use super::upstream::Sockets;
use super::zone::Zones;
use super::{Command, Counters, WAKER};

/// Messages taken from one container, or from the gateways, before other sources are polled.
const POLL_BUDGET: usize = 64;
/// Limit on in-flight queries, if the descriptor limit allows as many.
const MAX_IN_FLIGHT: usize = 4096;

/// What lives on the thread.
pub(super) struct Server {
    poll: Poll,
    commands: Receiver<Command>,
    office: DnsServerEnd,
    counters: Arc<Counters>,
    zones: Zones,
    homes: NetnsListeners,
    served: HashMap<usize, NetnsListener>,
    lines: HashMap<usize, Client>,
    forwarder: Forwarder<ClientKey, PendingRequest>,
    sockets: Sockets,
    system: SystemResolvers,
    host_servers: HostServers,
    /// Opens what this thread may not.
    porter: PrivilegedHelper,
    numbers: RandomPool,
    /// What had more to say than there was time for.
    backlog: Vec<Token>,
    last: usize,
    running: bool,
}

/// A client, for per-client limits: an address in a network, or a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum ClientKey {
    Address(SegmentId, IpAddr),
    Home(usize),
}

/// A client's query that awaits an upstream response.
#[derive(Debug)]
pub(super) struct PendingRequest {
    request: Request,
    to: Recipient,
}

/// Where an answer goes.
#[derive(Debug, Clone, Copy)]
enum Recipient {
    Visitor(GatewayClient),
    Datagram(usize, SocketAddr),
    Line(usize),
}

/// What a token stands for: the lower bits of its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Datagrams = 0,
    Listener = 1,
    Line = 2,
    Upstream = 3,
}

impl Server {
    pub(super) fn new(
        poll: Poll,
        commands: Receiver<Command>,
        office: DnsServerEnd,
        counters: Arc<Counters>,
        porter: PrivilegedHelper,
    ) -> Self {
        // The rest is for ports.
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let most = files
            .map_or(MAX_IN_FLIGHT, |files| usize::try_from(files / 8).unwrap_or(MAX_IN_FLIGHT));
        Self {
            poll,
            commands,
            office,
            counters,
            zones: Zones::default(),
            homes: NetnsListeners::default(),
            served: HashMap::new(),
            lines: HashMap::new(),
            forwarder: Forwarder::new(most.clamp(16, MAX_IN_FLIGHT)),
            sockets: Sockets::default(),
            system: SystemResolvers::default(),
            host_servers: HostServers::default(),
            porter,
            numbers: RandomPool::default(),
            backlog: Vec::new(),
            last: 0,
            running: true,
        }
    }

    /// Works until it is told to stop. `own` wakes this thread.
    pub(super) fn run(&mut self, own: &Bell, origin: Instant) {
        // Logs unusable lines of resolv.conf at the start instead of at the first query.
        self.system.upstreams(&self.porter, origin.elapsed());
        let mut events = Events::with_capacity(256);
        while self.running {
            let now = origin.elapsed();
            let mut busy = self.turn(now);
            let asleep = own.prepare();
            // What came before the declaration is found here; what comes after it rings.
            busy = busy || self.turn(now);
            let patience = if busy { Some(Duration::ZERO) } else { self.patience(now) };
            // An interrupted wait is an empty one.
            let _ = self.poll.poll(&mut events, patience);
            drop(asleep);
            let now = origin.elapsed();
            let ready: Vec<Token> = events.iter().map(|event| event.token()).collect();
            for token in std::mem::take(&mut self.backlog).into_iter().chain(ready) {
                self.attend(token, now);
            }
        }
    }

    /// Does what needs no event. Answers whether there was anything.
    fn turn(&mut self, now: Duration) -> bool {
        let mut busy = !self.backlog.is_empty();
        while let Ok(command) = self.commands.try_recv() {
            busy = true;
            match command {
                Command::Follow(changes, model) => {
                    changes.iter().for_each(|change| self.homes.follow(change));
                    self.zones.follow(changes, *model);
                }
                Command::Stop => self.running = false,
            }
        }
        for _ in 0..POLL_BUDGET {
            let Ok(letter) = self.office.questions.pop() else { break };
            busy = true;
            self.open(letter, now);
        }
        self.office.answers.ring();
        self.tend(now);
        busy
    }

    /// Does what is due.
    fn tend(&mut self, now: Duration) {
        for due in self.forwarder.tend(now) {
            match due {
                QueryTimer::Again(flight) => self.send(flight, None),
                QueryTimer::Over(flight, waiting) => {
                    self.sockets.close(flight);
                    self.counters.failed.add(1);
                    self.settle(waiting, &Response::of(ResponseCode::ServFail));
                }
            }
        }
        if self.homes.due().is_some_and(|due| due <= now) {
            let last = &mut self.last;
            let number = || {
                *last += 1;
                *last
            };
            for home in self.homes.look(&self.porter, &self.zones, &mut self.served, number, now) {
                self.serve(home);
            }
            self.expire_connections(now);
        }
        self.counters.set(&self.forwarder, self.served.len());
    }

    fn patience(&self, now: Duration) -> Option<Duration> {
        let due = self.forwarder.due().into_iter().chain(self.homes.due()).min();
        due.map(|due| due.saturating_sub(now))
    }

    fn serve(&mut self, number: usize) {
        let Some(home) = self.served.get_mut(&number) else { return };
        let (registry, readable) = (self.poll.registry(), Interest::READABLE);
        let datagrams = Kind::Datagrams.token(number);
        let registered = registry.register(&mut home.sockets.datagrams, datagrams, readable);
        let listener = Kind::Listener.token(number);
        let registered =
            registered.and(registry.register(&mut home.sockets.listener, listener, readable));
        if let Err(error) = registered {
            tracing::warn!(
                %error,
                "cannot poll a container's DNS sockets; its queries will not be answered"
            );
        }
    }

    fn attend(&mut self, token: Token, now: Duration) {
        if token == WAKER {
            return;
        }
        let more = match Kind::of(token) {
            (Kind::Datagrams, home) => self.take_datagrams(home, now),
            (Kind::Listener, home) => self.accept(home, now),
            (Kind::Line, line) => self.read_line(line, now),
            (Kind::Upstream, socket) => self.hear(socket, now),
        };
        if more {
            self.backlog.push(token);
        }
    }

    /// Answers datagrams of a container. Answers whether there may be more.
    fn take_datagrams(&mut self, number: usize, now: Duration) -> bool {
        let mut bytes = [0; 4096];
        for _ in 0..POLL_BUDGET {
            let Some(home) = self.served.get(&number) else { return false };
            let Ok((length, from)) = home.sockets.datagrams.recv_from(&mut bytes) else {
                return false;
            };
            let scope = home.scope.clone();
            let to = Recipient::Datagram(number, from);
            let carrier = QueryTransport::Datagram(MAX_UDP_PAYLOAD);
            self.take(&bytes[..length], carrier, (&scope, ClientKey::Home(number), to), now);
        }
        true
    }

    /// Takes a question that came to a gateway.
    fn open(&mut self, GatewayMessage { visitor, message }: GatewayMessage, now: Duration) {
        let Some(segment) = self.zones.segment(visitor.host) else { return };
        let asker = ClientKey::Address(segment, visitor.client.ip());
        let to = Recipient::Visitor(visitor);
        self.take(&message, visitor.route.carrier(), (&[segment], asker, to), now);
    }

    /// Answers a question, or has it answered.
    fn take(
        &mut self,
        bytes: &[u8],
        carrier: QueryTransport,
        (scope, asker, to): (&[SegmentId], ClientKey, Recipient),
        now: Duration,
    ) {
        self.counters.questions.add(1);
        let request = match Request::read(bytes, carrier) {
            Ok(request) => request,
            Err(unread) => {
                self.counters.refused.add(1);
                match (unread, to) {
                    (InvalidQuery::Refused(answer), _) => self.reply(to, answer),
                    // It would wait for an answer to that.
                    (InvalidQuery::Noise, Recipient::Line(line)) => _ = self.lines.remove(&line),
                    (InvalidQuery::Noise, _) => {}
                }
                return;
            }
        };
        let own = answer(&self.zones, scope, &request.question, &mut || self.numbers.next());
        if let Some(response) = own {
            self.counters.own.add(1);
            return self.reply(to, request.respond(response));
        }
        let upstreams = match self.zones.upstreams(scope) {
            Some(given) => given.unwrap_or_else(|| self.default_upstreams(asker, now)),
            // Whatever else there is can't be reached. Many clients wait for seconds after any other refusal.
            None => {
                self.counters.own.add(1);
                return self.reply(to, request.respond(nxdomain(&request.question.name)));
            }
        };
        if !request.wants_recursion() {
            self.counters.refused.add(1);
            return self.reply(to, request.respond(Response::of(ResponseCode::Refused)));
        }
        self.forward(upstreams, request, (asker, to), now);
    }

    /// Answers those who have waited.
    fn settle(&mut self, waiting: Vec<PendingRequest>, response: &Response) {
        for PendingRequest { request, to } in waiting {
            self.reply(to, request.respond(response.clone()));
        }
        self.office.answers.ring();
    }

    fn reply(&mut self, to: Recipient, message: Vec<u8>) {
        let sent = match to {
            Recipient::Visitor(visitor) => {
                self.office.answers.push(GatewayMessage { visitor, message }).is_ok()
            }
            Recipient::Datagram(home, client) => {
                let home = self.served.get(&home);
                home.is_some_and(|home| home.sockets.send_to(&message, client).is_ok())
            }
            Recipient::Line(line) => self.write_line(line, &message),
        };
        if !sent {
            self.counters.lost.add(1);
        }
    }
}

impl Kind {
    fn token(self, number: usize) -> Token {
        // 0 is the waker's.
        Token(number << 2 | self as usize)
    }

    fn of(token: Token) -> (Self, usize) {
        let kind = match token.0 & 3 {
            0 => Self::Datagrams,
            1 => Self::Listener,
            2 => Self::Line,
            _ => Self::Upstream,
        };
        (kind, token.0 >> 2)
    }
}
