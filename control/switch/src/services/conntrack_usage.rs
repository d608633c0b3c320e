//! Periodic conntrack accounting: connections per backend for least-connections balancing, affinity, and
//! limits on connections per client and ACL flows per port.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Instant;

use config::service::Algorithm;
use dataplane::ids::PortId;
use dataplane::time::Tick;
use model::objects::{Model, Service};
use pipelines::tables::Tables;
use pipelines::tables::conntrack::{self, Connection};

use crate::SwitchError;
use crate::plane::{Plane, Port, Ports};

/// A client may use at most 1/`QUOTA_DIVISOR` of the conntrack table, and a port the same share of
/// the ACL flow table.
const QUOTA_DIVISOR: usize = 4;

/// The results of the last conntrack scan. The table is large, so it is scanned again only if the
/// results may have changed.
#[derive(Default)]
pub(crate) struct ConntrackUsage {
    /// As of the last recount: whether backends had any connections, and the total number of
    /// conntrack entries ever created.
    last_recount: (bool, u64),
    top_client: TopTalker,
    /// Tracks the largest number of ACL flows that any one port has.
    top_port: TopTalker,
    affinities_prolonged_at: Option<Instant>,
}

/// The highest number of conntrack entries that a single client or port had at the last scan.
#[derive(Default)]
struct TopTalker {
    max_entries: u64,
    /// The total number of entries ever created in the table when `max_entries` was measured.
    created_total: u64,
}

impl TopTalker {
    /// The clients or ports (as extracted by `key`) that exceed their quota, sorted. `None` if too
    /// few entries were created to need a scan.
    fn over_quota<K: Copy + Ord + Hash>(
        &mut self,
        table: &conntrack::Table,
        created_total: u64,
        now: Tick,
        key: impl Fn(&Connection) -> K,
    ) -> Option<Vec<K>> {
        let quota = (table.capacity() / QUOTA_DIVISOR) as u64;
        // Skip the scan if the quota cannot be reached even if the top talker has created all new
        // entries.
        if self.max_entries + created_total.saturating_sub(self.created_total) < quota {
            return None;
        }
        let counts = count_by_key(table, now, key);
        *self = Self {
            max_entries: counts.values().copied().max().map_or(0, u64::from),
            created_total,
        };
        let large_counts = counts.into_iter().filter(|(_, count)| u64::from(*count) >= quota);
        let mut over_quota: Vec<_> = large_counts.map(|(key, _)| key).collect();
        over_quota.sort_unstable();
        Some(over_quota)
    }
}

impl ConntrackUsage {
    /// Recounts the connections of backends with `balance = "least_connections"`, since workers
    /// only increment these counts.
    pub(crate) fn recount(&mut self, plane: &Plane, model: &Model) {
        let [created, _] = plane.entries_created();
        if self.last_recount != (false, created) {
            let now = plane.now().tick();
            let has_connections =
                recount_backends(model, &plane.tables(), plane.connections(), now);
            self.last_recount =
                has_connections.map_or(self.last_recount, |has_any| (has_any, created));
        }
    }

    /// Prolongs the affinity of clients with open connections on a LAN, four times in its duration.
    pub(crate) fn prolong_affinities(&mut self, plane: &Plane, model: &Model) {
        let networks = model.networks.values().filter(|network| model.can_have_lan(network));
        let services = networks.flat_map(|network| model.services_of(network.id));
        let durations = services.filter_map(|service| service.spec.balancing.affinity.0);
        let Some(shortest) = durations.map(|time| time.duration()).min() else { return };
        if self.affinities_prolonged_at.is_none_or(|last| last.elapsed() >= shortest / 4) {
            self.affinities_prolonged_at = Some(Instant::now());
            pipelines::nat::prolong_affinities(
                plane.connections(),
                &plane.tables(),
                plane.now().tick(),
            );
        }
    }

    /// Blocks new connections of clients above their quota, and new ACL flows of ports above
    /// theirs, so that the tables keep room for others.
    pub(crate) fn enforce_quotas(
        &mut self,
        plane: &mut Plane,
        all_ports: &Ports,
    ) -> Result<(), SwitchError> {
        let [created, flows_created] = plane.entries_created();
        let tables = plane.tables();
        let now = plane.now().tick();
        let client_of = |entry: &Connection| tables.client_of(entry);
        let clients = self.top_client.over_quota(plane.connections(), created, now, client_of);
        let port_of = |entry: &Connection| PortId(entry.segment.0);
        let ports = self.top_port.over_quota(plane.flows(), flows_created, now, port_of);
        let clients = clients.filter(|clients| *clients != *tables.clients_over_limit);
        let ports = ports.filter(|ports| *ports != *tables.ports_over_limit);
        if clients.is_none() && ports.is_none() {
            return Ok(());
        }
        let mut new_tables = (*tables).clone();
        if let Some(clients) = clients {
            for client in clients.iter().filter(|client| tables.admits(**client)) {
                let address = std::net::IpAddr::from(client.address);
                tracing::warn!(%address, "client has too many connections; new ones are refused");
            }
            new_tables.clients_over_limit = Arc::new(clients);
        }
        if let Some(ports) = ports {
            for port in ports.iter().filter(|port| tables.has_acl_flow_quota(**port)) {
                let port = all_ports.port(*port).map(Port::name);
                tracing::warn!(port, "port has too many ACL flows; new ones are not tracked");
            }
            new_tables.ports_over_limit = Arc::new(ports);
        }
        Ok(plane.publish(new_tables)?)
    }
}

/// Sets the connection counts of backends with `balance = "least_connections"`. Returns whether the
/// table has any connections, or `None` if there is no such service.
pub fn recount_backends(
    model: &Model,
    tables: &Tables,
    connections: &conntrack::Table,
    now: Tick,
) -> Option<bool> {
    let counts_connections =
        |service: &&Arc<Service>| service.spec.balancing.algorithm == Algorithm::LeastConnections;
    let segments =
        model.services.values().filter(counts_connections).map(|service| service.segment);
    let service_tables =
        segments.filter_map(|id| Some((id, tables.segment(id)?.services.clone()?)));
    let service_tables: HashMap<_, _> = service_tables.collect();
    if service_tables.is_empty() {
        return None;
    }
    let counts =
        count_by_key(connections, now, |entry| (entry.segment, entry.protocol, entry.backend));
    for (segment, services) in service_tables {
        for (protocol, service) in services.all() {
            let count_of = |socket| counts.get(&(segment, protocol, socket)).copied();
            let backends = service.backends().iter();
            service
                .load(backends.map(|backend| service.sockets(backend).filter_map(count_of).sum()));
        }
    }
    Some(!counts.is_empty())
}

fn count_by_key<K: Eq + Hash>(
    table: &conntrack::Table,
    now: Tick,
    key: impl Fn(&Connection) -> K,
) -> HashMap<K, u32> {
    let mut counts = HashMap::new();
    for (entry, _) in table.iter(now).filter(|(_, phase)| !phase.is_closed()) {
        *counts.entry(key(&entry)).or_default() += 1;
    }
    counts
}
