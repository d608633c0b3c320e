//! Session affinity: a client's last backend, stored as a conntrack entry of an unused protocol.

use dataplane::time::Tick;

use super::{Connection, Event, IdleTimeout, Lookup, Table, Target};
use crate::packet::address::Socket;

/// The protocol number that marks affinity entries. Zero is IPv6 hop-by-hop options, so no real
/// connection has it.
pub(super) const AFFINITY_PROTOCOL: u8 = 0;

impl Table {
    /// The backend of the client's last connection to this service, unless the affinity has
    /// expired.
    pub fn last(&self, lookup: &Lookup, now: Tick) -> Option<Socket> {
        let Target::ToService(service) = lookup.direction else { return None };
        let entry = self.find(&affinity_key(lookup, service), now)?;
        Some(entry.connection.backend)
    }

    /// Restarts the timeout of a client's affinity, unless that has expired.
    pub(crate) fn prolong_affinity(&self, lookup: &Lookup, now: Tick) {
        if let Target::ToService(service) = lookup.direction {
            self.find(&affinity_key(lookup, service), now)
                .inspect(|it| it.update(Event::ClientData, now));
        }
    }

    /// Records the backend of a client's new connection, with the affinity timeout `idle`.
    pub fn remember(&self, connection: &Connection, idle: IdleTimeout, now: Tick) {
        let Connection { segment, protocol, client, service, backend, .. } = *connection;
        let lookup = Lookup { segment, protocol, client, direction: Target::ToService(service) };
        let lookup = affinity_key(&lookup, service);
        if let Some(entry) = self.find(&lookup, now) {
            if entry.connection.backend == backend {
                return entry.update(Event::ClientData, now);
            }
            entry.end();
        }
        let Lookup { protocol, client, .. } = lookup;
        let entry = Connection { protocol, client, source: client.port, idle, ..*connection };
        // If the insertion fails, the client's next connection falls back to the hash of its
        // address.
        let _ = self.insert(&entry, now);
    }
}

/// The key of the affinity entry, which all of a client's connections to a service share.
fn affinity_key(lookup: &Lookup, service: Socket) -> Lookup {
    let client = Socket { port: service.port, ..lookup.client };
    Lookup { protocol: AFFINITY_PROTOCOL, client, ..*lookup }
}
