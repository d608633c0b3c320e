//! Periodic conntrack accounting: connections per backend for least-connections balancing, and
//! limits on connections per client and ACL flows per port.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use config::Balance;
use dataplane::ids::PortId;
use dataplane::time::Tick;
use model::Model;
use pipelines::tables::Tables;
use pipelines::tables::conntrack::{self, Connection};

use super::{Switch, SwitchError};
use crate::plane::Port;

/// One client may hold at most this fraction of the conntrack table, and one port of the flow
/// table.
const QUOTA_DIVISOR: usize = 4;

/// Results of the last count. The table is large, so it is scanned only when the result can have
/// changed.
#[derive(Default)]
pub(crate) struct ConntrackUsage {
    /// Whether backends had any connections, and how many had been begun by then.
    weighed: (bool, u64),
    clients: TopTalker,
    /// Ports by the flows that their rules have allowed.
    ports: TopTalker,
}

/// The largest number of entries that one client or port had in a table.
#[derive(Default)]
struct TopTalker {
    /// How many that are.
    largest: u64,
    /// How many had been begun by then.
    begun: u64,
}

impl TopTalker {
    /// Who has more than a part of them, in order; `None` as long as nobody can have.
    fn crowding<K: Copy + Ord + Hash>(
        &mut self,
        table: &conntrack::Table,
        begun: u64,
        now: Tick,
        who: impl Fn(&Connection) -> K,
    ) -> Option<Vec<K>> {
        let most = (table.capacity() / QUOTA_DIVISOR) as u64;
        // Had one begun them all since.
        if self.largest + begun.saturating_sub(self.begun) < most {
            return None;
        }
        let counts = count(table, now, who);
        *self = Self { largest: counts.values().copied().max().map_or(0, u64::from), begun };
        let many = counts.into_iter().filter(|(_, count)| u64::from(*count) >= most);
        let mut crowding: Vec<_> = many.map(|(one, _)| one).collect();
        crowding.sort_unstable();
        Some(crowding)
    }
}

impl Switch {
    /// Tells services with `balance = "least_connections"` what each backend has: what workers add up themselves
    /// only grows.
    pub(crate) fn weigh(&mut self) {
        let begun = self.begun();
        if self.loads.weighed != (false, begun) {
            let (model, now) = (self.inventory.model(), self.plane.now().tick());
            let counted =
                recount_backends(model, &self.plane.tables(), self.plane.connections(), now);
            self.loads.weighed = counted.map_or(self.loads.weighed, |has_any| (has_any, begun));
        }
    }

    /// Keeps clients that have too many connections from more, and ports with rules from having more flows remembered, so
    /// that there is room for others.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is stuck.
    pub(crate) fn restrain(&mut self) -> Result<(), SwitchError> {
        let (tables, now) = (self.plane.tables(), self.plane.now().tick());
        let client = |one: &Connection| tables.client_of(one);
        let clients =
            self.loads.clients.crowding(self.plane.connections(), self.begun(), now, client);
        let port = |one: &Connection| PortId(one.segment.0);
        let [_, allowed] = self.plane.entries_created();
        let ports = self.loads.ports.crowding(self.plane.flows(), allowed, now, port);
        let clients = clients.filter(|clients| *clients != *tables.crowding);
        let ports = ports.filter(|ports| *ports != *tables.talkative);
        if clients.is_none() && ports.is_none() {
            return Ok(());
        }
        let mut next = (*tables).clone();
        if let Some(clients) = clients {
            for client in clients.iter().filter(|client| tables.admits(**client)) {
                let address = std::net::IpAddr::from(client.address);
                tracing::warn!(%address, "client has too many connections; new ones are refused");
            }
            next.crowding = Arc::new(clients);
        }
        if let Some(ports) = ports {
            for port in ports.iter().filter(|port| tables.remembers_more_of(**port)) {
                let name = self.ports.port(*port).map(Port::name);
                tracing::warn!(
                    port = name,
                    "port has too many ACL flows; new ones are not tracked"
                );
            }
            next.talkative = Arc::new(ports);
        }
        Ok(self.plane.publish(next)?)
    }

    /// How many connections were ever begun, at most.
    pub(crate) fn begun(&self) -> u64 {
        self.plane.entries_created()[0]
    }
}

/// Sets the connection counts of backends with `balance = "least_connections"`. Returns whether the table has
/// any connections, or `None` if there is no such service.
pub fn recount_backends(
    model: &Model,
    tables: &Tables,
    connections: &conntrack::Table,
    now: Tick,
) -> Option<bool> {
    let rows: HashMap<_, _> = model
        .services
        .values()
        .filter(|service| service.spec.sharing.balance == Balance::LeastConnections)
        .filter_map(|one| Some((one.segment, tables.segment(one.segment)?.services.clone()?)))
        .collect();
    if rows.is_empty() {
        return None;
    }
    let counts = count(connections, now, |one| (one.segment, one.protocol, one.backend));
    for (segment, services) in rows {
        for (protocol, service) in services.all() {
            let of = |socket| counts.get(&(segment, protocol, socket)).copied();
            let backends = service.backends().iter();
            service.load(backends.map(|backend| service.sockets(backend).filter_map(of).sum()));
        }
    }
    Some(!counts.is_empty())
}

/// How many connections of a table there are of each kind, but for those that close.
fn count<K: Eq + Hash>(
    table: &conntrack::Table,
    now: Tick,
    kind: impl Fn(&Connection) -> K,
) -> HashMap<K, u32> {
    let mut counts = HashMap::new();
    for (one, _) in table.iter(now).filter(|(_, phase)| !phase.is_over()) {
        *counts.entry(kind(&one)).or_default() += 1;
    }
    counts
}
