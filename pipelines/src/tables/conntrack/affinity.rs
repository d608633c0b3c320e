//! Session affinity: a client's last backend, stored as a conntrack entry of an unused protocol.

use dataplane::time::Tick;

use super::{Connection, Event, IdleTimeout, Lookup, Table, Target};
use crate::packet::address::Socket;

/// That of hop-by-hop options, which no connection has.
pub(super) const PROTOCOL: u8 = 0;

impl Table {
    /// The backend that the client's last connection to this service went to, if that still counts.
    pub fn last(&self, question: &Lookup, now: Tick) -> Option<Socket> {
        let Target::ToService(service) = question.way else { return None };
        let found = self.find(&about(question, service), now)?;
        Some(found.connection.backend)
    }

    /// Remembers where a client's new connection went, for as long.
    pub fn remember(&self, connection: &Connection, idle: IdleTimeout, now: Tick) {
        let Connection { segment, protocol, client, service, backend, .. } = *connection;
        let question = Lookup { segment, protocol, client, way: Target::ToService(service) };
        let question = about(&question, service);
        if let Some(found) = self.find(&question, now) {
            if found.connection.backend == backend {
                return found.note(Event::Spoken, now);
            }
            found.end();
        }
        let Lookup { protocol, client, .. } = question;
        let last = Connection { protocol, client, source: client.port, idle, ..*connection };
        // Without it, the client's next one goes where its address leads.
        let _ = self.insert(&last, now);
    }
}

/// All of a client's connections to a service are one here.
fn about(question: &Lookup, service: Socket) -> Lookup {
    let client = Socket { port: service.port, ..question.client };
    Lookup { protocol: PROTOCOL, client, ..*question }
}
