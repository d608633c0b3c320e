//! Relays the queries of a container in place of Docker Engine's resolver, exactly as that does
//! (`forwardExtDNS` in libnetwork): messages change only their ID, and keep the client's transport.
//! One server is asked at a time, and the next after an error, SERVFAIL, REFUSED or a timeout.
//!
//! A container's own name servers are asked from its namespace, and from nowhere else: the
//! container may route them through a VPN. The container can forge a response there. So a response
//! admits addresses only if a worker has delivered it. Other responses, such as those from a tunnel
//! or from the loopback device, are only returned.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use base::privileges::PrivilegedHelper;
use hickory_proto::op::ResponseCode;
use mio::net::{TcpStream, UdpSocket};
use netdev::netns::Netns;
use pipelines::tables::policy::PendingLookup;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use super::{PendingRequest, Server};
use crate::deadlines::Deadlines;
use crate::dns::DNS_PORT;
use crate::dns::access::{Querier, Source, name_text};
use crate::dns::engine_resolver::RESOLVER_ADDRESS;
use crate::dns::forward::MAX_QUERIES_PER_CLIENT;
use crate::dns::message::{MIN_UDP_PAYLOAD, response_header};
use crate::dns::resolv::MAX_NAMESERVERS;
use crate::dns::upstream::{UpstreamRead, wildcard_address};

/// The engine's timeout for each server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the segments that close a connection pass the container's rules.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The forwarder's queries share the sockets with relays, and have lower numbers.
const FIRST_NUMBER: u64 = 1 << 63;

/// The relayed queries in flight.
pub(super) struct Relays {
    by_number: HashMap<u64, Relay>,
    last_number: u64,
    timers: Deadlines<u64>,
    counts_by_listener: HashMap<usize, usize>,
    max_in_flight: usize,
    /// The connections that were closed lately, with their deadlines.
    closing: VecDeque<(Duration, Vec<PendingLookup>)>,
}

/// The servers that the engine would ask for a container.
#[derive(Default)]
pub(super) struct NameServers {
    pub(super) addresses: Vec<SocketAddr>,
    /// The container's namespace, if the servers are its own.
    netns: Option<String>,
}

struct Relay {
    listener: usize,
    query: PendingRequest,
    /// The first is being asked, and those that have failed are removed.
    servers: NameServers,
    id: u16,
    lookups: Vec<PendingLookup>,
    /// A response that may have arrived in fragments, which a worker cannot verify. The server is
    /// being asked again over TCP, and this is returned if that fails.
    unverified: Option<Vec<u8>>,
}

impl Server {
    pub(super) fn name_servers(&self, listener: usize, querier: &Querier) -> NameServers {
        let Some(listener) = self.listeners.find(listener) else { return NameServers::default() };
        let own = querier.containers.first().map_or(&[][..], |container| &container.dns);
        if own.is_empty() {
            let addresses = listener.host_servers.clone().unwrap_or_default();
            return NameServers { addresses, netns: None };
        }
        let own = own.iter().filter(|ip| *ip != RESOLVER_ADDRESS.ip()).take(MAX_NAMESERVERS);
        let addresses = own.map(|ip| SocketAddr::new(*ip, DNS_PORT)).collect();
        NameServers { addresses, netns: listener.paths.first().cloned() }
    }

    pub(super) fn begin_relay(&mut self, listener: usize, query: PendingRequest, now: Duration) {
        let servers = self.name_servers(listener, &query.querier);
        if servers.netns.is_none() && !self.has_egress(listener, &query.querier) {
            return self.fail_as_engine(&query);
        }
        if self.relays.is_full(listener) {
            self.counters.crowded.add(1);
            return self.reply(query.recipient, query.request.engine_failure());
        }
        self.record_waiting(&query);
        self.counters.forwarded.add(1);
        let (lookups, unverified) = Default::default();
        self.ask_next_server(Relay { listener, query, servers, id: 0, lookups, unverified }, now);
    }

    pub(super) fn read_relay(&mut self, number: u64, result: UpstreamRead, now: Duration) {
        let Ok((messages, _)) = result else { return self.fail_server(number, now) };
        for message in messages {
            self.handle_relayed_response(number, message, now);
        }
    }

    pub(super) fn expire_relays(&mut self, now: Duration) {
        while self.relays.closing.pop_front_if(|(deadline, _)| *deadline <= now).is_some() {}
        while let Some(number) = self.relays.timers.pop_expired(now) {
            self.fail_server(number, now);
        }
    }

    /// The engine asks the host's servers only for a container with a network that is not internal.
    fn has_egress(&self, listener: usize, querier: &Querier) -> bool {
        let scope = self.listeners.find(listener).into_iter().flat_map(|found| &found.scope);
        let mut networks = scope.filter_map(|segment| self.zones.network_of(*segment));
        networks.any(|network| !network.spec.internal)
            || querier.containers.iter().any(|container| container.has_other_egress)
    }

    /// Asks the first of the remaining servers that can be reached, or else ends the query.
    fn ask_next_server(&mut self, mut relay: Relay, now: Duration) {
        while let Some(&server) = relay.servers.addresses.first() {
            self.relays.last_number += 1;
            let number = self.relays.last_number;
            relay.id = self.random.next();
            if self.send_relayed(number, &mut relay, server).is_ok() {
                return self.relays.insert(number, relay, now);
            }
            relay.lookups.clear();
            if let Some(response) = relay.unverified.take() {
                return self.return_response(&relay.query, &response, Source::Unverified);
            }
            relay.servers.addresses.remove(0);
        }
        self.fail_as_engine(&relay.query);
    }

    /// Sends the query, and lets it pass the container's rules.
    fn send_relayed(
        &mut self,
        number: u64,
        relay: &mut Relay,
        server: SocketAddr,
    ) -> io::Result<()> {
        let message = &relay.query.request.relayed(relay.id).ok_or(io::ErrorKind::InvalidInput)?;
        let (key, registry) = ((number, 0), self.poll.registry());
        let querier = &relay.query.querier;
        match (relay.servers.netns.clone(), relay.is_stream()) {
            (None, false) => {
                self.sockets.send_over_udp(key, server, message, registry, UdpSocket::bind)
            }
            (None, true) => {
                self.sockets.send_over_tcp(key, message, registry, || TcpStream::connect(server))
            }
            (Some(netns), false) => {
                relay.lookups = self.access.lock().begin_lookups(querier, server.ip(), message);
                let bind = |local| open_in(&self.helper, netns, move || UdpSocket::bind(local));
                self.sockets.send_over_udp(key, server, message, registry, bind)
            }
            (Some(netns), true) => {
                let socket = open_in(&self.helper, netns, move || bound_tcp_socket(server))?;
                let stream = TcpStream::from(socket);
                let port = stream.local_addr()?.port();
                relay.lookups =
                    self.access.lock().begin_stream_lookups(querier, server.ip(), port, message);
                let connect = || match rustix::net::connect(&stream, &server) {
                    Ok(()) | Err(Errno::INPROGRESS) => Ok(stream),
                    Err(errno) => Err(errno.into()),
                };
                self.sockets.send_over_tcp(key, message, registry, connect)
            }
        }
    }

    fn handle_relayed_response(&mut self, number: u64, response: Vec<u8>, now: Duration) {
        let Some(relay) = self.relays.by_number.get(&number) else { return };
        let source = relay.source_of(&response);
        let may_have_fragments = response.len() > MIN_UDP_PAYLOAD.into();
        let header = response_header(&response)
            .filter(|header| header.id == relay.id && (source.is_some() || may_have_fragments));
        let Some(header) = header else { return self.counters.strange.add(1) };
        if [ResponseCode::ServFail, ResponseCode::Refused].contains(&header.response_code) {
            return self.fail_server(number, now);
        }
        let Some(relay) = self.end_attempt(number, now) else { return };
        match (source, &relay.unverified) {
            (None, _) => self.ask_next_server(Relay { unverified: Some(response), ..relay }, now),
            (_, Some(first)) if !relay.query.request.accepts(&response) => {
                self.return_response(&relay.query, first, Source::Unverified)
            }
            (Some(source), _) => self.return_response(&relay.query, &response, source),
        }
    }

    fn fail_server(&mut self, number: u64, now: Duration) {
        let Some(mut relay) = self.end_attempt(number, now) else { return };
        if let Some(response) = &relay.unverified {
            return self.return_response(&relay.query, response, Source::Unverified);
        }
        relay.servers.addresses.remove(0);
        self.ask_next_server(relay, now);
    }

    fn end_attempt(&mut self, number: u64, now: Duration) -> Option<Relay> {
        self.sockets.close(number);
        self.relays.remove(number, now)
    }

    fn return_response(&mut self, query: &PendingRequest, bytes: &[u8], source: Source) {
        let PendingRequest { request, recipient, querier, .. } = query;
        if let Some(response) = &request.read_response(bytes) {
            let name = &name_text(&request.question.name);
            let mut access = self.access.lock();
            access.record(querier, name, response, source);
            access.log_if_resolved(querier, name, response);
        }
        self.reply(*recipient, request.pass_on(bytes));
    }
}

impl Relays {
    pub(super) fn new(max_in_flight: usize) -> Self {
        Self {
            by_number: HashMap::new(),
            last_number: FIRST_NUMBER,
            timers: Deadlines::default(),
            counts_by_listener: HashMap::new(),
            max_in_flight,
            closing: VecDeque::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_number.len()
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        self.by_number.contains_key(&number)
    }

    pub(super) fn next_expiry(&self) -> Option<Duration> {
        let closing = self.closing.front().map(|(deadline, _)| *deadline);
        closing.into_iter().chain(self.timers.earliest()).min()
    }

    fn is_full(&self, listener: usize) -> bool {
        let count = self.counts_by_listener.get(&listener).copied().unwrap_or_default();
        count >= MAX_QUERIES_PER_CLIENT || self.len() >= self.max_in_flight
    }

    fn insert(&mut self, number: u64, relay: Relay, now: Duration) {
        *self.counts_by_listener.entry(relay.listener).or_default() += 1;
        self.timers.set(number, Some(now + SERVER_TIMEOUT));
        self.by_number.insert(number, relay);
    }

    fn remove(&mut self, number: u64, now: Duration) -> Option<Relay> {
        let mut relay = self.by_number.remove(&number)?;
        self.timers.set(number, None);
        match self.counts_by_listener.get_mut(&relay.listener) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.counts_by_listener.remove(&relay.listener),
        }
        let lookups = std::mem::take(&mut relay.lookups);
        if relay.is_stream() && !lookups.is_empty() {
            self.closing.push_back((now + CLOSE_TIMEOUT, lookups));
        }
        Some(relay)
    }
}

impl Relay {
    const fn is_stream(&self) -> bool {
        self.query.is_stream() || self.unverified.is_some()
    }

    /// Where a response is from. `None` if a worker has delivered another datagram from the server,
    /// or only its first fragment.
    fn source_of(&self, response: &[u8]) -> Option<Source> {
        if self.servers.netns.is_none()
            || self.lookups.iter().any(|lookup| lookup.has_received(response))
        {
            return Some(Source::Upstream);
        }
        let is_answered = self.lookups.iter().any(PendingLookup::is_answered);
        (self.is_stream() || !is_answered).then_some(Source::Unverified)
    }
}

fn open_in<S: Send + 'static>(
    helper: &PrivilegedHelper,
    netns: String,
    open: impl FnOnce() -> io::Result<S> + Send + 'static,
) -> io::Result<S> {
    helper.ask(move || Netns::open(netns)?.within(open))?.map_err(io::Error::other)?
}

/// A non-blocking socket with an ephemeral port, for a connection to `server`.
fn bound_tcp_socket(server: SocketAddr) -> io::Result<OwnedFd> {
    let family = if server.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
    rustix::net::bind(&socket, &wildcard_address(server))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::super::Recipient;
    use super::*;
    use crate::dns::{QueryTransport, Request};

    fn relay(netns: Option<&str>, recipient: Recipient) -> Relay {
        let query = b"\0\0\0\0\0\x01\0\0\0\0\0\0\x01a\0\0\x01\0\x01";
        let request = Request::read(query, QueryTransport::Stream).unwrap();
        let (journal_slot, querier, lookups, unverified) = Default::default();
        let query = PendingRequest { journal_slot, request, recipient, querier, repeat_key: None };
        let servers = NameServers { addresses: Vec::new(), netns: netns.map(str::to_owned) };
        Relay { listener: 1, query, servers, id: 0, lookups, unverified }
    }

    #[test]
    fn a_response_in_a_container_that_no_worker_has_delivered_is_unverified() {
        let datagram = Recipient::Datagram(1, RESOLVER_ADDRESS.into());
        for recipient in [datagram, Recipient::Connection(1)] {
            let source = |netns| relay(netns, recipient).source_of(b"response");
            assert_eq!(source(Some("container")), Some(Source::Unverified));
            assert_eq!(source(None), Some(Source::Upstream));
        }
    }

    #[test]
    fn a_container_at_its_limit_leaves_room_for_others() {
        let mut relays = Relays::new(2 * MAX_QUERIES_PER_CLIENT);
        for number in 0..MAX_QUERIES_PER_CLIENT as u64 {
            relays.insert(number, relay(None, Recipient::Connection(1)), Duration::ZERO);
        }
        assert_eq!([1, 2].map(|listener| relays.is_full(listener)), [true, false]);
        relays.remove(67, Duration::ZERO);
        assert!(!relays.is_full(1));
    }
}
