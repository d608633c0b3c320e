//! Sends responses to the clients that wait for them.

use dataplane::time::Nanos;
use pipelines::tables::dns_responses::{QueryKey, ResponseSource, Validity};

use super::{ClientKey, PendingRequest, Recipient, Server};
use crate::dns::access::{Source, name_text};
use crate::dns::gateway_channel::{GatewayClient, GatewayMessage, ReturnPath};
use crate::dns::message::Response;

impl Server {
    pub(super) fn reply_to_all(&mut self, waiters: Vec<PendingRequest>, response: &Response) {
        for query in waiters {
            self.record_response(&query, response);
            self.reply(query.recipient, query.request.respond_with(response));
        }
        self.dns_channel.answers.ring();
    }

    /// Passes an upstream's response to access control. Call it before that is sent.
    pub(super) fn record_response(&self, query: &PendingRequest, response: &Response) {
        let PendingRequest { request, querier, .. } = query;
        if !querier.is_unrestricted() {
            let name = &name_text(&request.question.name);
            let mut access = self.access.lock();
            access.record(querier, name, response, Source::Upstream);
            access.log_if_resolved(querier, name, response);
        }
    }

    /// The key under which workers look for a query's response, if they see such a query.
    pub(super) fn repeat_key(
        &self,
        query: &[u8],
        client: ClientKey,
        recipient: Recipient,
    ) -> Option<QueryKey> {
        let ClientKey::Address(segment, address) = client else { return None };
        let Recipient::Gateway(GatewayClient { route, .. }) = recipient else { return None };
        let ReturnPath::Datagram { own, .. } = route else { return None };
        Some(self.counters.responses.key(segment, [address, own.ip()].map(Into::into), query))
    }

    /// Replies, and lets workers repeat the response `until` a time or the next change. They do not
    /// if access control has to see the client's queries.
    pub(super) fn reply_and_repeat(
        &mut self,
        query: &PendingRequest,
        response: &Response,
        source: ResponseSource,
        until: Option<Nanos>,
    ) {
        let message = query.request.respond_with(response);
        if let Some((key, until)) = query.repeat_key.zip(until)
            && query.querier.is_unrestricted()
        {
            let validity = Validity { generation: self.generation, until };
            self.counters.responses.put(key, &message, source, validity);
        }
        self.reply(query.recipient, message);
    }

    pub(super) fn reply(&mut self, recipient: Recipient, message: Vec<u8>) {
        let is_sent = match recipient {
            Recipient::Gateway(visitor) => {
                let response = GatewayMessage { visitor, message };
                self.dns_channel.answers.push_from(visitor.sender_key(), response).is_ok()
            }
            Recipient::Datagram(container, client) => {
                let listener = self.listeners.find(container);
                listener.is_some_and(|listener| listener.sockets.send_to(&message, client).is_ok())
            }
            Recipient::Connection(connection) => self.write_connection(connection, &message),
        };
        if !is_sent {
            self.counters.lost.add(1);
        }
    }
}
