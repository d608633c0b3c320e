//! TCP connections from containers to 127.0.0.11.

use std::time::Duration;

use mio::Interest;

use super::{ClientKey, POLL_BUDGET, Recipient, Server, SocketKind};
use crate::dns::connection_limit::{ConnectionLimit, Usage};
use crate::dns::tcp_framing::DnsConnection;

/// The limits on open TCP connections, in total and per container.
const CONNECTION_LIMIT: ConnectionLimit = ConnectionLimit { max_total: 512, max_per_client: 32 };
/// Time allowed for the next complete query (RFC 7766, 6.2.3 suggests seconds).
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct ClientConnection {
    listener_id: usize,
    connection: DnsConnection,
    in_flight: usize,
    /// When the connection was accepted or its last complete query arrived.
    active_at: Duration,
}

impl ClientConnection {
    fn usage(&self) -> Usage<usize> {
        Usage { client: self.listener_id, is_busy: self.in_flight > 0, active_at: self.active_at }
    }

    /// Whether the client has closed its side and received all responses.
    fn is_finished(&self) -> bool {
        self.connection.has_eof && self.in_flight == 0 && self.connection.has_sent_all()
    }
}

impl Drop for ClientConnection {
    /// Resets the connection unless the client closed it first. A normal close would leave the
    /// socket in TIME_WAIT, and for a minute a server in the container could not bind port 53
    /// without `SO_REUSEADDR`.
    fn drop(&mut self) {
        if !self.connection.has_eof {
            self.connection.reset_on_close();
        }
    }
}

impl Server {
    /// Accepts a container's pending TCP connections. Returns whether more may be pending.
    pub(super) fn accept(&mut self, listener_id: usize, now: Duration) -> bool {
        for _ in 0..POLL_BUDGET {
            let Some(netns) = self.listeners.find(listener_id) else { return false };
            let Ok((mut stream, _)) = netns.sockets.listener.accept() else { return false };
            let usages =
                self.connections.iter().map(|(connection, client)| (*connection, client.usage()));
            if let Some(victim) = CONNECTION_LIMIT.select_eviction(listener_id, usages) {
                self.connections.remove(&victim);
            }
            self.last_conn_id += 1;
            let interest = Interest::READABLE | Interest::WRITABLE;
            let token = SocketKind::Connection.token(self.last_conn_id);
            if self.poll.registry().register(&mut stream, token, interest).is_ok() {
                let connection = DnsConnection::new(stream);
                let client =
                    ClientConnection { listener_id, connection, in_flight: 0, active_at: now };
                self.connections.insert(self.last_conn_id, client);
            }
        }
        true
    }

    /// Reads and answers the queries on a TCP connection. Returns whether more input may be
    /// pending.
    pub(super) fn read_connection(&mut self, number: usize, now: Duration) -> bool {
        let Some(client) = self.connections.get_mut(&number) else { return false };
        let result = client.connection.read();
        let (Ok((messages, has_more)), Some(container)) =
            (result, self.listeners.find(client.listener_id))
        else {
            self.connections.remove(&number);
            return false;
        };
        if !messages.is_empty() {
            client.active_at = now;
        }
        client.in_flight += messages.len();
        if client.is_finished() {
            self.connections.remove(&number);
            return false;
        }
        let scope = container.scope.clone();
        let client_key = ClientKey::Container(client.listener_id);
        for message in messages {
            self.handle_query(&message, &scope, client_key, Recipient::Connection(number), now);
        }
        has_more
    }

    /// Sends a response on a TCP connection. Returns whether it was sent or queued.
    pub(super) fn write_connection(&mut self, number: usize, message: &[u8]) -> bool {
        let Some(client) = self.connections.get_mut(&number) else { return false };
        client.in_flight = client.in_flight.saturating_sub(1);
        let is_sent = client.connection.send(message).is_ok();
        if !is_sent || client.is_finished() {
            self.connections.remove(&number);
        }
        is_sent
    }

    pub(super) fn expire_connections(&mut self, now: Duration) {
        self.connections.retain(|_, client| {
            let is_expired = now >= client.active_at + IDLE_TIMEOUT;
            if is_expired {
                client.connection.reset_on_close();
            }
            !is_expired && self.listeners.find(client.listener_id).is_some()
        });
    }
}
