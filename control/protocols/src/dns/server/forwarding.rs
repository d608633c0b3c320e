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
        let system = self.system.upstreams(&self.porter, now);
        let ClientKey::Address(segment, client) = client else { return system };
        let server = self.zones.network(segment).and_then(|network| {
            self.host_servers.find((&network.spec, client), self.zones.model(), &self.porter, now)
        });
        server.map(|server| server.upstreams(&system)).unwrap_or(system)
    }

    /// Answers a query from the cache, or sends it upstream.
    pub(super) fn forward(
        &mut self,
        upstreams: Arc<[SocketAddr]>,
        request: Request,
        (asker, to): (ClientKey, Recipient),
        now: Duration,
    ) {
        if upstreams.is_empty() {
            self.counters.failed.add(1);
            return self.reply(to, request.respond(Response::of(ResponseCode::ServFail)));
        }
        let key = Key::new(upstreams, &request);
        let waiter = PendingRequest { request: request.clone(), to };
        let random = &mut || self.numbers.next();
        match self.forwarder.ask(key, &request, (asker, waiter), random, now) {
            QueryOutcome::Known(waiter, response) => {
                self.counters.cached.add(1);
                self.settle(vec![waiter], &response);
            }
            QueryOutcome::Waits => self.counters.forwarded.add(1),
            QueryOutcome::Begun(flight) => {
                self.counters.forwarded.add(1);
                self.send(flight, None);
            }
            QueryOutcome::Crowded(waiter) => {
                self.counters.crowded.add(1);
                self.settle(vec![waiter], &Response::of(ResponseCode::ServFail));
            }
        }
    }

    /// Sends a query to all of its pending upstreams, or to `only` one of them.
    pub(super) fn send(&mut self, flight: u64, only: Option<usize>) {
        let mut all = self.forwarder.messages(flight);
        all.retain(|(upstream, ..)| only.is_none_or(|only| only == *upstream));
        let mut failed = Vec::new();
        for (upstream, address, message) in all {
            let (registry, last) = (self.poll.registry(), &mut self.last);
            let token = || {
                *last += 1;
                (*last, Kind::Upstream.token(*last))
            };
            if self.sockets.send((flight, upstream), address, &message, registry, token).is_err() {
                failed.push(upstream);
            }
        }
        // After the loop, because a failure can start the next upstream or end the query.
        for upstream in failed {
            let heard = self.forwarder.fail(flight, upstream);
            self.conclude(flight, heard);
        }
    }

    /// Sends a query to the upstream that was started last, unless that has been done.
    fn fail_over(&mut self, flight: u64) {
        let last = self.forwarder.messages(flight).pop().map(|(upstream, ..)| upstream);
        if last.is_some_and(|upstream| !self.sockets.contains((flight, upstream))) {
            self.send(flight, last);
        }
    }

    /// Takes what came from an upstream.
    pub(super) fn hear(&mut self, socket: usize, now: Duration) -> bool {
        let Some(((flight, upstream), messages)) = self.sockets.read(socket) else { return false };
        let Ok((messages, is_stream)) = messages else {
            let heard = self.forwarder.fail(flight, upstream);
            self.conclude(flight, heard);
            return false;
        };
        for message in messages {
            let heard = self.forwarder.hear(flight, upstream, (&message, is_stream), now);
            if matches!(heard, UpstreamOutcome::Truncated) {
                let all = self.forwarder.messages(flight);
                let Some((_, address, question)) = all.into_iter().find(|one| one.0 == upstream)
                else {
                    continue;
                };
                let (registry, last) = (self.poll.registry(), &mut self.last);
                *last += 1;
                let token = (*last, Kind::Upstream.token(*last));
                let sent =
                    self.sockets.connect((flight, upstream), address, &question, registry, token);
                if sent.is_err() {
                    let heard = self.forwarder.fail(flight, upstream);
                    self.conclude(flight, heard);
                }
                continue;
            }
            if matches!(heard, UpstreamOutcome::Simpler) {
                self.send(flight, Some(upstream));
            }
            self.conclude(flight, heard);
        }
        false
    }

    fn conclude(&mut self, flight: u64, heard: UpstreamOutcome<PendingRequest>) {
        match heard {
            UpstreamOutcome::Over(waiting, response) => {
                self.sockets.close(flight);
                if response.code == ResponseCode::ServFail {
                    self.counters.failed.add(1);
                }
                self.settle(waiting, &response);
            }
            UpstreamOutcome::Strange => self.counters.strange.add(1),
            UpstreamOutcome::Useless => self.fail_over(flight),
            UpstreamOutcome::Truncated | UpstreamOutcome::Simpler => {}
        }
    }
}
