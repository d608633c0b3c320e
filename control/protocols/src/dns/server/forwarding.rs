//! The DNS thread's I/O with upstream resolvers, as the [`Forwarder`](crate::dns::Forwarder)
//! directs it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use dataplane::time::Nanos;
use hickory_proto::op::ResponseCode;
use mio::net::{TcpStream, UdpSocket};
use pipelines::tables::dns_responses::ResponseSource;

use super::{ClientKey, PendingRequest, Server};
use crate::dns::cache::Key;
use crate::dns::forward::{QueryOutcome, UpstreamOutcome};
use crate::dns::message::Response;
use crate::dns::upstream::UpstreamKey;

impl Server {
    /// The upstreams for a network that configures none. A query to a gateway goes to this host's
    /// DNS server at that address, if there is one; all other queries go to the resolvers of
    /// `resolv.conf`.
    pub(super) fn default_upstreams(
        &mut self,
        client: ClientKey,
        now: Duration,
    ) -> Arc<[SocketAddr]> {
        let resolvers = self.system_resolvers.upstreams(&self.helper, now);
        let ClientKey::Address(segment, client) = client else { return resolvers };
        let host_server = self.zones.network_of(segment).and_then(|network| {
            self.host_servers.find(&network.spec, client, self.zones.model(), &self.helper, now)
        });
        host_server.map(|server| server.upstreams(&resolvers)).unwrap_or(resolvers)
    }

    /// Answers a query from the cache, or sends it upstream.
    pub(super) fn forward(
        &mut self,
        upstreams: Arc<[SocketAddr]>,
        client: ClientKey,
        waiter: PendingRequest,
        now: Duration,
    ) {
        let request = &waiter.request;
        if upstreams.is_empty() {
            self.counters.failed.add(1);
            return self
                .reply(waiter.recipient, request.respond(Response::of(ResponseCode::ServFail)));
        }
        let key = Key::new(upstreams, request);
        let until = waiter.repeat_key.and_then(|_| self.cached_response_until(&key, now));
        let random = &mut || self.random.next();
        match self.forwarder.ask(key, request, (client, waiter.clone()), random, now) {
            QueryOutcome::Known(waiter, response) => {
                self.counters.cached.add(1);
                self.record_response(&waiter, &response);
                self.reply_and_repeat(&waiter, &response, ResponseSource::Cache, until);
            }
            QueryOutcome::Waits => {
                self.record_waiting(&waiter);
                self.counters.forwarded.add(1);
            }
            QueryOutcome::Begun(query_id) => {
                self.record_waiting(&waiter);
                self.counters.forwarded.add(1);
                self.send_upstream(query_id, None);
            }
            QueryOutcome::Crowded(waiter) => {
                self.counters.crowded.add(1);
                self.reply_to_all(vec![waiter], &Response::of(ResponseCode::ServFail));
            }
        }
    }

    /// Until when a query gets the same response from the cache. That ends earlier if the default
    /// upstreams, which are part of the key, are due to be read again.
    fn cached_response_until(&self, key: &Key, now: Duration) -> Option<Nanos> {
        let next_step = self.forwarder.cache().unchanged_until(key, now)?;
        let reloads = [self.system_resolvers.next_reload, self.host_servers.next_refresh];
        Some(reloads.into_iter().filter(|due| *due > now).fold(next_step, Duration::min).into())
    }

    /// Sends a query to all of its pending upstreams, or to `only_upstream`.
    pub(super) fn send_upstream(&mut self, query_id: u64, only_upstream: Option<usize>) {
        let mut messages = self.forwarder.messages(query_id);
        messages.retain(|(upstream, ..)| only_upstream.is_none_or(|index| index == *upstream));
        let registry = self.poll.registry();
        messages.retain(|(upstream, address, message)| {
            let key = (query_id, *upstream);
            self.sockets.send_over_udp(key, *address, message, registry, UdpSocket::bind).is_err()
        });
        // Failures are handled after all sends, because a failure can start the next upstream or
        // end the query.
        for (upstream, ..) in messages {
            self.fail_upstream((query_id, upstream));
        }
    }

    fn retry_over_tcp(&mut self, key @ (query_id, upstream): UpstreamKey) {
        let mut messages = self.forwarder.messages(query_id).into_iter();
        let Some((_, address, message)) = messages.find(|message| message.0 == upstream) else {
            return;
        };
        let connect = || TcpStream::connect(address);
        if self.sockets.send_over_tcp(key, &message, self.poll.registry(), connect).is_err() {
            self.fail_upstream(key);
        }
    }

    fn fail_upstream(&mut self, key @ (query_id, upstream): UpstreamKey) {
        let outcome = self.forwarder.fail(query_id, upstream);
        self.handle_outcome(key, outcome);
    }

    /// Sends the query to the upstream that failover has just added, unless it has already been
    /// sent there.
    fn fail_over(&mut self, query_id: u64) {
        let last_upstream = self.forwarder.messages(query_id).pop().map(|(upstream, ..)| upstream);
        if last_upstream.is_some_and(|upstream| !self.sockets.contains((query_id, upstream))) {
            self.send_upstream(query_id, last_upstream);
        }
    }

    pub(super) fn read_upstream(&mut self, socket: usize, now: Duration) {
        let Some((key @ (query_id, upstream), result)) = self.sockets.read(socket) else { return };
        if self.relays.contains(query_id) {
            return self.read_relay(query_id, result, now);
        }
        let Ok((messages, is_stream)) = result else { return self.fail_upstream(key) };
        for message in messages {
            let outcome = self.forwarder.hear(query_id, upstream, (&message, is_stream), now);
            self.handle_outcome(key, outcome);
        }
    }

    /// Closes the upstream sockets of a query that has ended with `response`.
    pub(super) fn close_query(&mut self, query_id: u64, response: &Response) {
        self.sockets.close(query_id);
        self.counters.failed.add(u64::from(response.code == ResponseCode::ServFail));
    }

    fn handle_outcome(&mut self, key: UpstreamKey, outcome: UpstreamOutcome<PendingRequest>) {
        let (query_id, upstream) = key;
        match outcome {
            UpstreamOutcome::Over(waiters, response) => {
                self.close_query(query_id, &response);
                self.reply_to_all(waiters, &response);
            }
            UpstreamOutcome::NotHttp => self.counters.strange.add(1),
            UpstreamOutcome::Useless => self.fail_over(query_id),
            UpstreamOutcome::Truncated => self.retry_over_tcp(key),
            UpstreamOutcome::Simpler => self.send_upstream(query_id, Some(upstream)),
        }
    }
}
