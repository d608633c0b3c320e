//! The snapshot of all counters that the control thread takes for a scrape.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ::cluster::ipam::allocator::Usage;
use ::cluster::{AdminCommand, AdminReply, Error, Role};
use base::clock::since_epoch;
use daemon::Daemon;
use dataplane::time::Tick;
use pipelines::tables::conntrack::{Connection, Phase, Table};
use switch::Switch;
use tokio::sync::oneshot;

use super::ports::{self, NetworkTotals};
use crate::show::connections::{protocol_label, state_label};
use crate::show::counters::{self, Balanced, Counts, Learned};
use crate::show::dns::Questions;
use crate::show::workers::Worker;
use crate::show::{cluster, keys, networks, peers, sas, services, workers};

/// Maximum number of objects of one kind that get their own series.
pub(super) const MAX_OBJECTS_PER_KIND: usize = 2000;

#[derive(Debug, Default)]
pub(super) struct MetricsSnapshot {
    /// When heddle started, since the Unix epoch.
    pub(super) start_time: Duration,
    /// How long the snapshot blocked the control thread.
    pub(super) collect_time: Duration,
    pub(super) ports: Vec<ports::Row>,
    pub(super) peers: Vec<(peers::Peer, Counts)>,
    pub(super) networks: Vec<Network>,
    pub(super) workers: Vec<Worker>,
    pub(super) sas: Vec<sas::Sa>,
    pub(super) keys: Vec<keys::Peer>,
    pub(super) services: services::View,
    pub(super) backend_totals: Vec<services::Totals>,
    pub(super) vips: Vec<Vip>,
    pub(super) is_drained: bool,
    /// For each kind of object, how many have no series because they exceed `MAX_OBJECTS_PER_KIND`.
    pub(super) omitted_counts: BTreeMap<&'static str, usize>,
    pub(super) mac_learning: Learned,
    pub(super) learned_macs: usize,
    pub(super) duplicate_macs: usize,
    pub(super) multicast_listeners: usize,
    pub(super) balancing: Balanced,
    pub(super) connections_limit: usize,
    pub(super) connections: EntryCounts,
    pub(super) acl_flows_limit: usize,
    pub(super) acl_flows: EntryCounts,
    pub(super) dns_queries: Questions,
    /// The counts of the connection log, with their network, direction and verdict.
    pub(super) logged_connections: Vec<([String; 3], u64)>,
    pub(super) missed_connections: u64,
    /// How many lists of rules have not reached heddle, by container.
    pub(super) unenforced_rules: BTreeMap<String, usize>,
    /// Cached DNS responses, queries in flight, and containers with a DNS listener.
    pub(super) dns_gauges: [usize; 3],
    /// The cluster's members; empty if this host is not in a cluster.
    pub(super) cluster: cluster::View,
    /// The usage of the cluster's pools; empty unless this host is a manager.
    pub(super) pool_usage: Vec<Usage>,
}

/// The entries of a conntrack table, by protocol and state.
pub(super) type EntryCounts = BTreeMap<(&'static str, &'static str), usize>;

/// A VIP on a LAN, or a floating address.
#[derive(Debug)]
pub(super) struct Vip {
    pub(super) network: String,
    pub(super) service: String,
    pub(super) address: String,
    pub(super) is_held: bool,
    /// Whether the service has `route_table`.
    pub(super) is_routed: bool,
}

impl Vip {
    fn new(service: &model::objects::Service, address: impl ToString, is_held: bool) -> Self {
        Self {
            network: service.spec.network.clone(),
            service: service.spec.name.clone(),
            address: address.to_string(),
            is_held,
            is_routed: service.spec.route_table.is_some(),
        }
    }
}

/// The metrics of one network. The packet and drop counts are those of heddle's own IP stack at its
/// gateway address.
#[derive(Debug, Default)]
pub(super) struct Network {
    pub(super) name: String,
    pub(super) endpoints: usize,
    pub(super) free_addresses: Vec<(String, u128)>,
    pub(super) received_packets: u64,
    pub(super) sent_packets: u64,
    pub(super) drops: BTreeMap<String, u64>,
}

/// The inputs of the metrics that are too slow to read on the control thread. The metrics thread
/// reads them.
pub(super) struct DeferredReads {
    /// The NAT table; `None` if it has never had an entry.
    connections: Option<Arc<Table>>,
    /// The ACL table; `None` if it has never had an entry.
    acl_flows: Option<Arc<Table>>,
    now: Tick,
    pool_usage: Option<oneshot::Receiver<Result<AdminReply, Error>>>,
}

const POOL_USAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Takes metrics snapshots, and keeps the start time and per-network totals between scrapes.
#[derive(Debug)]
pub(super) struct Collector {
    start_time: Duration,
    network_totals: Option<NetworkTotals>,
}

impl Collector {
    pub(super) fn new() -> Self {
        Self { start_time: since_epoch(), network_totals: None }
    }

    pub(super) fn collect(&mut self, daemon: &Daemon) -> (MetricsSnapshot, DeferredReads) {
        let start = Instant::now();
        let switch = daemon.switch();
        let model = switch.inventory.objects();
        let mut snapshot =
            MetricsSnapshot { start_time: self.start_time, ..MetricsSnapshot::default() };
        snapshot.ports =
            ports::port_rows(&mut self.network_totals, model, switch.ports.iter().map(|(_, p)| p));
        snapshot.read_objects(daemon);
        snapshot.read_dataplane(switch);
        snapshot.read_connection_log(switch);
        for gap in switch.access.unenforced_rules() {
            *snapshot.unenforced_rules.entry(gap.container.clone()).or_default() += 1;
        }
        snapshot.cluster = cluster::View::of(daemon);
        let pool_usage = snapshot.is_manager().then(|| daemon.cluster().order(AdminCommand::Usage));
        let [has_connections, has_flows] = switch.plane.entries_created().map(|count| count > 0);
        let deferred = DeferredReads {
            connections: has_connections.then(|| Arc::clone(switch.plane.connections())),
            acl_flows: has_flows.then(|| Arc::clone(switch.plane.flows())),
            now: switch.plane.now().tick(),
            pool_usage,
        };
        snapshot.collect_time = start.elapsed();
        (snapshot, deferred)
    }
}

impl MetricsSnapshot {
    fn read_objects(&mut self, daemon: &Daemon) {
        let switch = daemon.switch();
        let model = switch.inventory.objects();
        let endpoint_count = networks::endpoint_counts(model);
        let network_row = |object: &Arc<model::objects::Network>| {
            network_metrics(switch, object, endpoint_count(&object.spec.name))
        };
        self.networks = self.limited_rows("networks", model.networks.values(), network_row);
        let peer_row =
            |peer: &Arc<_>| (peers::peer_status(switch, peer), counters::peer_counts(switch, peer));
        self.peers = self.limited_rows("peers", model.peers.values(), peer_row);
        self.sas = self.limited_rows("sas", sas::sa_rows(switch), |sa| sa);
        self.keys =
            self.limited_rows("keys", keys::View::of(daemon).peers.into_iter(), |peer| peer);
        // The series limit applies to backends instead of services, because each backend has its
        // own series.
        let mut remaining_series = MAX_OBJECTS_PER_KIND;
        let is_within_limit = |service: &&Arc<model::objects::Service>| {
            let has_room = remaining_series > 0;
            remaining_series = remaining_series.saturating_sub(service.backends().count().max(1));
            has_room
        };
        let listed_services: Vec<_> = model.services.values().take_while(is_within_limit).collect();
        self.omitted_counts.insert("services", model.services.len() - listed_services.len());
        self.backend_totals =
            listed_services.iter().flat_map(|it| services::Totals::of(it)).collect();
        let vips = listed_services.iter().flat_map(|service| lan_vips(switch, service));
        let floating = daemon.floating_reports().into_iter().flat_map(|report| {
            let services = report.services.into_iter().filter_map(|name| model.services.get(&name));
            services.map(move |service| Vip::new(service, report.address, report.is_held_here))
        });
        self.is_drained = daemon.is_drained();
        self.vips = self.limited_rows("vips", vips.chain(floating), |row| row);
        self.services = services::View::of_services(switch, listed_services.into_iter());
    }

    /// Converts the first `MAX_OBJECTS_PER_KIND` objects to rows, and counts the others as omitted.
    fn limited_rows<T, R>(
        &mut self,
        kind: &'static str,
        mut objects: impl Iterator<Item = T>,
        row: impl FnMut(T) -> R,
    ) -> Vec<R> {
        let rows = objects.by_ref().take(MAX_OBJECTS_PER_KIND).map(row).collect();
        self.omitted_counts.insert(kind, objects.count());
        rows
    }

    fn read_connection_log(&mut self, switch: &Switch) {
        let log = switch.access.connection_log();
        self.missed_connections = log.missed();
        for (network, counts) in log.counts().iter().take(MAX_OBJECTS_PER_KIND) {
            for (&(is_outgoing, verdict), count) in counts {
                let direction = if is_outgoing { "out" } else { "in" };
                self.logged_connections
                    .push(([network.clone(), direction.to_owned(), verdict.to_string()], *count));
            }
        }
    }

    fn read_dataplane(&mut self, switch: &Switch) {
        let plane = &switch.plane;
        // Reading fails only if a worker has exited. heddle then terminates, so an empty list is
        // acceptable.
        self.workers = workers::View::of(switch).map(|view| view.workers).unwrap_or_default();
        self.mac_learning = counters::sum_learning(plane.learning());
        self.learned_macs = plane.fdb().len();
        self.duplicate_macs = switch.lans.duplicates().rows().count();
        self.multicast_listeners = switch.lans.snooper().rows().count();
        self.balancing = counters::sum_balancing(plane.balancing());
        self.connections_limit = plane.connections().capacity();
        self.acl_flows_limit = plane.flows().capacity();
        self.dns_queries = plane.dns_server().counters().into();
        self.dns_gauges = plane.dns_server().counters().now();
    }

    fn is_manager(&self) -> bool {
        let mut members = self.cluster.members.iter();
        members.any(|member| Some(member.host) == self.cluster.host && member.role == Role::Manager)
    }

    /// Counts the conntrack entries and fetches the pool usage. It runs on the metrics thread,
    /// because both are slow.
    pub(super) async fn read_deferred(&mut self, deferred: DeferredReads) {
        if let Some(table) = deferred.connections {
            let entries = table.iter(deferred.now);
            self.services.count(entries.inspect(|entry| count_entry(&mut self.connections, entry)));
        }
        if let Some(table) = deferred.acl_flows {
            table.iter(deferred.now).for_each(|entry| count_entry(&mut self.acl_flows, &entry));
        }
        if let Some(pools) = deferred.pool_usage
            && let Ok(Ok(Ok(AdminReply::Usage(usage)))) =
                tokio::time::timeout(POOL_USAGE_TIMEOUT, pools).await
        {
            self.pool_usage = usage;
            self.pool_usage.truncate(MAX_OBJECTS_PER_KIND);
        }
    }
}

/// The VIPs of a service on a LAN. One with `route_table` counts as held while it has its route.
fn lan_vips(switch: &Switch, service: &model::objects::Service) -> Vec<Vip> {
    let model = switch.inventory.objects();
    let spec = &service.spec;
    if model.networks.get(&spec.network).is_none_or(|network| !model.can_have_lan(network)) {
        return Vec::new();
    }
    let has_route =
        |vip: &_| spec.route_table.is_none_or(|table| switch.has_vip_route(table, *vip));
    let held = BTreeSet::from_iter(model.held_vips(service).filter(has_route));
    service.vips.iter().map(|vip| Vip::new(service, vip, held.contains(vip))).collect()
}

fn count_entry(counts: &mut EntryCounts, (connection, phase): &(Connection, Phase)) {
    *counts.entry((protocol_label(connection.protocol), state_label(*phase))).or_default() += 1;
}

fn network_metrics(
    switch: &Switch,
    network: &model::objects::Network,
    endpoints: usize,
) -> Network {
    let name = &network.spec.name;
    let host_counters = switch.plane.host_stack_counters(network);
    let free_counts = switch.inventory.ipam().free_by_range(name);
    Network {
        name: name.clone(),
        endpoints,
        free_addresses: free_counts.map(|(range, count)| (range.to_string(), count)).collect(),
        received_packets: host_counters.map_or(0, |host| host.received.read()),
        sent_packets: host_counters.map_or(0, |host| host.sent.read()),
        drops: counters::drop_counts(|reason| switch.plane.drops_at_gateway(network, reason)),
    }
}
