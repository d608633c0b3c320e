//! Session affinity: a client's last backend, stored as a conntrack entry of an unused protocol.

use dataplane::time::Tick;

use super::{Connection, Idle, Question, Socket, Table, Turn, Way};

/// That of hop-by-hop options, which no connection has.
pub(super) const PROTOCOL: u8 = 0;

impl Table {
    /// The backend that the client's last connection to this service went to, if that still counts.
    pub fn last(&self, question: &Question, now: Tick) -> Option<Socket> {
        let Way::ToService(service) = question.way else { return None };
        let found = self.find(&about(question, service), now)?;
        Some(found.connection.backend)
    }

    /// Remembers where a client's new connection went, for as long.
    pub fn remember(&self, connection: &Connection, idle: Idle, now: Tick) {
        let Connection { segment, protocol, client, service, backend, .. } = *connection;
        let question = Question { segment, protocol, client, way: Way::ToService(service) };
        let question = about(&question, service);
        if let Some(found) = self.find(&question, now) {
            if found.connection.backend == backend {
                return found.note(Turn::Spoken, now);
            }
            found.end();
        }
        let Question { protocol, client, .. } = question;
        let last = Connection { protocol, client, source: client.port, idle, ..*connection };
        // Without it, the client's next one goes where its address leads.
        let _ = self.insert(&last, now);
    }
}

/// All of a client's connections to a service are one here.
fn about(question: &Question, service: Socket) -> Question {
    let client = Socket { port: service.port, ..question.client };
    Question { protocol: PROTOCOL, client, ..*question }
}
