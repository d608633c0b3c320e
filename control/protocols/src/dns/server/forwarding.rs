//! The DNS thread's I/O with upstream resolvers, as the [`Forwarder`](crate::dns::Forwarder) directs
//! it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::ResponseCode;

use super::{ClientKey, Kind, PendingRequest, Recipient, Server};
use crate::dns::cache::Key;
use crate::dns::forward::{QueryOutcome, UpstreamOutcome};
use crate::dns::message::{Request, Response};

impl Server {
    /// The upstreams of a network that names none: for a query to a gateway, the host's name server
    /// at that address if there is one; otherwise the resolvers of `resolv.conf`.
    pub(super) fn default_upstreams(
        &mut self,
        client: ClientKey,
        now: Duration,
    ) -> Arc<[SocketAddr]> {
        let system = self.system.upstreams(&self.helper, now);
        let ClientKey::Address(segment, client) = client else { return system };
        let server = self.zones.network(segment).and_then(|network| {
            self.host_servers.find(&network.spec, client, self.zones.model(), &self.helper, now)
        });
        server.map(|server| server.upstreams(&system)).unwrap_or(system)
    }

    /// Answers a query from the cache, or sends it upstream.
    pub(super) fn forward(
        &mut self,
        upstreams: Arc<[SocketAddr]>,
        request: Request,
        client_key: ClientKey,
        to: Recipient,
        now: Duration,
    ) {
        if upstreams.is_empty() {
            self.counters.failed.add(1);
            return self.reply(to, request.respond(Response::of(ResponseCode::ServFail)));
        }
        let key = Key::new(upstreams, &request);
        let waiter = PendingRequest { request: request.clone(), to };
        let random = &mut || self.random.next();
        match self.forwarder.ask(key, &request, (client_key, waiter), random, now) {
            QueryOutcome::Known(waiter, response) => {
                self.counters.cached.add(1);
                self.reply_to_all(vec![waiter], &response);
            }
            QueryOutcome::Waits => self.counters.forwarded.add(1),
            QueryOutcome::Begun(query_id) => {
                self.counters.forwarded.add(1);
                self.send(query_id, None);
            }
            QueryOutcome::Crowded(waiter) => {
                self.counters.crowded.add(1);
                self.reply_to_all(vec![waiter], &Response::of(ResponseCode::ServFail));
            }
        }
    }

    /// Sends a query to all of its pending upstreams, or to `only` one of them.
    pub(super) fn send(&mut self, query_id: u64, only: Option<usize>) {
        let mut messages = self.forwarder.messages(query_id);
        messages.retain(|(upstream, ..)| only.is_none_or(|only| only == *upstream));
        let mut failed_upstreams = Vec::new();
        for (upstream, address, message) in messages {
            let (registry, last_socket) = (self.poll.registry(), &mut self.last_socket);
            let token = || {
                *last_socket += 1;
                (*last_socket, Kind::Upstream.token(*last_socket))
            };
            if self.sockets.send((query_id, upstream), address, &message, registry, token).is_err()
            {
                failed_upstreams.push(upstream);
            }
        }
        // After the loop, because a failure can start the next upstream or end the query.
        for upstream in failed_upstreams {
            let outcome = self.forwarder.fail(query_id, upstream);
            self.handle_outcome(query_id, outcome);
        }
    }

    /// Sends a query to the upstream that was started last, unless that has been done.
    fn fail_over(&mut self, query_id: u64) {
        let last_upstream = self.forwarder.messages(query_id).pop().map(|(upstream, ..)| upstream);
        if last_upstream.is_some_and(|upstream| !self.sockets.contains((query_id, upstream))) {
            self.send(query_id, last_upstream);
        }
    }

    pub(super) fn read_upstream(&mut self, socket: usize, now: Duration) -> bool {
        let Some(((query_id, upstream), messages)) = self.sockets.read(socket) else {
            return false;
        };
        let Ok((messages, is_stream)) = messages else {
            let outcome = self.forwarder.fail(query_id, upstream);
            self.handle_outcome(query_id, outcome);
            return false;
        };
        for message in messages {
            let outcome = self.forwarder.hear(query_id, upstream, (&message, is_stream), now);
            if matches!(outcome, UpstreamOutcome::Truncated) {
                let queries = self.forwarder.messages(query_id);
                let Some((_, address, question)) =
                    queries.into_iter().find(|message| message.0 == upstream)
                else {
                    continue;
                };
                let (registry, last_socket) = (self.poll.registry(), &mut self.last_socket);
                *last_socket += 1;
                let token = (*last_socket, Kind::Upstream.token(*last_socket));
                let result =
                    self.sockets.connect((query_id, upstream), address, &question, registry, token);
                if result.is_err() {
                    let outcome = self.forwarder.fail(query_id, upstream);
                    self.handle_outcome(query_id, outcome);
                }
                continue;
            }
            if matches!(outcome, UpstreamOutcome::Simpler) {
                self.send(query_id, Some(upstream));
            }
            self.handle_outcome(query_id, outcome);
        }
        false
    }

    fn handle_outcome(&mut self, query_id: u64, outcome: UpstreamOutcome<PendingRequest>) {
        match outcome {
            UpstreamOutcome::Over(waiters, response) => {
                self.sockets.close(query_id);
                if response.code == ResponseCode::ServFail {
                    self.counters.failed.add(1);
                }
                self.reply_to_all(waiters, &response);
            }
            UpstreamOutcome::Strange => self.counters.strange.add(1),
            UpstreamOutcome::Useless => self.fail_over(query_id),
            UpstreamOutcome::Truncated | UpstreamOutcome::Simpler => {}
        }
    }
}
