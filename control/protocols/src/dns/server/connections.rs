//! TCP connections from containers to 127.0.0.11.

use std::time::Duration;

use mio::Interest;

use super::{ClientKey, Kind, POLL_BUDGET, Recipient, Server};
use crate::dns::connection_limit::{ConnectionLimit, Usage};
use crate::dns::message::QueryTransport;
use crate::dns::tcp_framing::DnsConnection;

/// Connections of all containers, and of one.
const LIMIT: ConnectionLimit = ConnectionLimit { total: 512, per_client: 32 };
/// Time allowed for the next complete query (RFC 7766, 6.2.3 suggests seconds).
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A container's connection.
pub(super) struct Client {
    home: usize,
    line: DnsConnection,
    /// Questions that wait for answers.
    asked: usize,
    /// When the connection was accepted or its last complete query arrived.
    active_at: Duration,
}

impl Client {
    fn usage(&self) -> Usage<usize> {
        Usage { client: self.home, is_busy: self.asked > 0, active_at: self.active_at }
    }

    /// Whether the container has said all, and heard all: who says no more may still listen.
    fn is_over(&self) -> bool {
        self.line.has_ended() && self.asked == 0 && self.line.has_sent_all()
    }
}

impl Drop for Client {
    /// The end that closes first stays in TIME_WAIT. Here that would keep a server in the container
    /// from binding port 53 for a minute, unless it sets `SO_REUSEADDR`.
    fn drop(&mut self) {
        if !self.line.has_ended() {
            self.line.reset_on_close();
        }
    }
}

impl Server {
    /// Accepts a container's connections. Returns whether there may be more.
    pub(super) fn accept(&mut self, number: usize, now: Duration) -> bool {
        for _ in 0..POLL_BUDGET {
            let Some(home) = self.served.get(&number) else { return false };
            let Ok((mut stream, _)) = home.sockets.listener.accept() else { return false };
            let open = self.lines.iter().map(|(line, client)| (*line, client.usage()));
            if let Some(victim) = LIMIT.victim(number, open) {
                self.lines.remove(&victim);
            }
            self.last += 1;
            let interest = Interest::READABLE | Interest::WRITABLE;
            let token = Kind::Line.token(self.last);
            if self.poll.registry().register(&mut stream, token, interest).is_ok() {
                let line = DnsConnection::new(stream);
                let client = Client { home: number, line, asked: 0, active_at: now };
                self.lines.insert(self.last, client);
            }
        }
        true
    }

    /// Reads and answers queries. Returns whether there may be more.
    pub(super) fn read_line(&mut self, number: usize, now: Duration) -> bool {
        let Some(client) = self.lines.get_mut(&number) else { return false };
        let read = client.line.flush().and_then(|()| client.line.read());
        let (Ok((messages, more)), Some(home)) = (read, self.served.get(&client.home)) else {
            self.lines.remove(&number);
            return false;
        };
        if !messages.is_empty() {
            client.active_at = now;
        }
        client.asked += messages.len();
        if client.is_over() {
            self.lines.remove(&number);
            return false;
        }
        let (scope, asker) = (home.scope.clone(), ClientKey::Home(client.home));
        for message in messages {
            let to = Recipient::Line(number);
            self.take(&message, QueryTransport::Stream, (&scope, asker, to), now);
        }
        more
    }

    /// Sends a response. Returns whether the connection took it.
    pub(super) fn write_line(&mut self, number: usize, message: &[u8]) -> bool {
        let Some(client) = self.lines.get_mut(&number) else { return false };
        client.asked = client.asked.saturating_sub(1);
        let is_sent = client.line.send(message).is_ok();
        if !is_sent || client.is_over() {
            self.lines.remove(&number);
        }
        is_sent
    }

    /// Closes idle connections, and those of containers that are gone.
    pub(super) fn expire_connections(&mut self, now: Duration) {
        self.lines.retain(|_, client| {
            self.served.contains_key(&client.home) && now < client.active_at + IDLE_TIMEOUT
        });
    }
}
