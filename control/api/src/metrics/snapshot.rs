//! The snapshot of all counters that the control thread takes for a scrape.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ::cluster::ipam::allocator::Usage;
use ::cluster::{AdminCommand, AdminReply, Error, Role};
use base::clock::since_epoch;
use daemon::Daemon;
use dataplane::time::Tick;
use ipnet::IpNet;
use pipelines::tables::conntrack::Table;
use switch::Switch;
use tokio::sync::oneshot;

use super::ports::{self, Sums};
use crate::show::counters::{self, Balanced, Counts, Learned};
use crate::show::dns::Questions;
use crate::show::workers::Worker;
use crate::show::{cluster, connections, keys, peers, sas, services, workers};

/// Maximum number of objects of one kind that get their own series.
pub(super) const MAX_OBJECTS_PER_KIND: usize = 2000;

/// The values of all metrics at one instant.
#[derive(Debug, Default)]
pub(super) struct MetricsSnapshot {
    /// When heddle started, since the Unix epoch.
    pub(super) started: Duration,
    /// For how long control did nothing else.
    pub(super) took: Duration,
    pub(super) ports: Vec<ports::Row>,
    pub(super) peers: Vec<(peers::Peer, Counts)>,
    pub(super) networks: Vec<Network>,
    pub(super) workers: Vec<Worker>,
    pub(super) sas: Vec<sas::Sa>,
    pub(super) keys: Vec<keys::Peer>,
    pub(super) services: services::View,
    /// What has no series of its own, by kind.
    pub(super) omitted: BTreeMap<&'static str, usize>,
    pub(super) learning: Learned,
    pub(super) stations: usize,
    pub(super) duplicates: usize,
    pub(super) listeners: usize,
    pub(super) balancing: Balanced,
    pub(super) connections_limit: usize,
    /// Connections, by protocol and state.
    pub(super) connections: BTreeMap<(&'static str, &'static str), usize>,
    pub(super) questions: Questions,
    /// Answers that are kept, questions under way, and containers that are served.
    pub(super) names: [usize; 3],
    /// Nobody, if this host belongs to no cluster.
    pub(super) cluster: cluster::View,
    /// What managers hand out, if this host is one.
    pub(super) pools: Vec<Usage>,
}

/// A network, and heddle's own host stack in it.
#[derive(Debug, Default)]
pub(super) struct Network {
    pub(super) name: String,
    pub(super) endpoints: usize,
    /// Addresses that can still be had, by range.
    pub(super) left: Vec<(String, u128)>,
    /// Packets that the host stack got.
    pub(super) received: u64,
    /// Packets that it sent.
    pub(super) sent: u64,
    /// What it was given or sent and went no further, by reason.
    pub(super) drops: BTreeMap<String, u64>,
}

/// The slow parts of a snapshot, which the metrics thread completes.
pub(super) struct DeferredReads {
    /// The table, if there were connections.
    connections: Option<(Arc<Table>, Tick)>,
    pools: Option<oneshot::Receiver<Result<AdminReply, Error>>>,
}

/// Timeout for the managers' report of pool usage.
const POOL_USAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Who reads.
#[derive(Debug)]
pub(super) struct Reader {
    started: Duration,
    sums: Option<Sums>,
}

impl Reader {
    pub(super) fn new() -> Self {
        Self { started: since_epoch(), sums: None }
    }

    /// Reads what is there now.
    pub(super) fn read(&mut self, daemon: &Daemon) -> (MetricsSnapshot, DeferredReads) {
        let begun = Instant::now();
        let switch = daemon.switch();
        let model = switch.inventory.model();
        let mut reading = MetricsSnapshot { started: self.started, ..MetricsSnapshot::default() };
        reading.ports = ports::read(&mut self.sums, model, switch.ports.iter().map(|(_, p)| p));
        reading.read_objects(daemon);
        reading.read_host(switch);
        reading.cluster = cluster::View::of(daemon);
        let pools = reading.is_manager().then(|| daemon.cluster().order(AdminCommand::Usage));
        let was_used = switch.plane.entries_created()[0] > 0;
        let connections = || (Arc::clone(switch.plane.connections()), switch.plane.now().tick());
        let rest = DeferredReads { connections: was_used.then(connections), pools };
        reading.took = begun.elapsed();
        (reading, rest)
    }
}

impl MetricsSnapshot {
    fn read_objects(&mut self, daemon: &Daemon) {
        let switch = daemon.switch();
        let model = switch.inventory.model();
        let mut endpoints: HashMap<&str, usize> = HashMap::new();
        for endpoint in model.members() {
            *endpoints.entry(&endpoint.spec.network).or_default() += 1;
        }
        let count = |name: &str| endpoints.get(name).copied().unwrap_or_default();
        let network = |one: &Arc<model::Network>| network(switch, one, count(&one.spec.name));
        self.networks = self.some("networks", model.networks.values(), network);
        let peer = |peer: &Arc<model::Peer>| {
            let counters = switch.plane.tunnel_counters(peer.id).map_or(&[][..], Vec::as_slice);
            (peers::counted(switch, peer), counters::counts(counters))
        };
        self.peers = self.some("peers", model.peers.values(), peer);
        self.sas = self.some("sas", sas::all(switch), |sa| sa);
        self.keys = self.some("keys", keys::View::of(daemon).peers.into_iter(), |peer| peer);
        // A service has as many series as it has backends.
        let mut room = MAX_OBJECTS_PER_KIND;
        let fits = |service: &&Arc<model::Service>| {
            let is_next = room > 0;
            room = room.saturating_sub(service.backends().count().max(1));
            is_next
        };
        let chosen: Vec<_> = model.services.values().take_while(fits).collect();
        self.omitted.insert("services", model.services.len() - chosen.len());
        self.services = services::View::among(switch, chosen.into_iter());
    }

    /// Rows of the first objects of a kind; of the others it is said how many they are.
    fn some<T, R>(
        &mut self,
        kind: &'static str,
        mut all: impl Iterator<Item = T>,
        row: impl FnMut(T) -> R,
    ) -> Vec<R> {
        let rows = all.by_ref().take(MAX_OBJECTS_PER_KIND).map(row).collect();
        self.omitted.insert(kind, all.count());
        rows
    }

    fn read_host(&mut self, switch: &Switch) {
        let plane = &switch.plane;
        // If one is gone, heddle ends soon.
        self.workers = workers::View::of(switch).map(|view| view.workers).unwrap_or_default();
        self.learning = counters::learned(plane.learning());
        self.stations = plane.fdb().len();
        self.duplicates = switch.duplicates().rows().count();
        self.listeners = switch.snooper().rows().count();
        self.balancing = counters::balanced(plane.balancing());
        self.connections_limit = plane.connections().capacity();
        self.questions = plane.names().counters().into();
        self.names = plane.names().counters().now();
    }

    fn is_manager(&self) -> bool {
        let mut members = self.cluster.members.iter();
        members.any(|one| Some(one.host) == self.cluster.host && one.role == Role::Manager)
    }

    /// Takes up what took longer.
    pub(super) async fn complete(&mut self, rest: DeferredReads) {
        if let Some((table, now)) = rest.connections {
            let all = table.iter(now).inspect(|(one, phase)| {
                let kind = (connections::name(one.protocol), connections::state(*phase));
                *self.connections.entry(kind).or_default() += 1;
            });
            self.services.count(all);
        }
        if let Some(pools) = rest.pools
            && let Ok(Ok(Ok(AdminReply::Usage(usage)))) =
                tokio::time::timeout(POOL_USAGE_TIMEOUT, pools).await
        {
            self.pools = usage;
            self.pools.truncate(MAX_OBJECTS_PER_KIND);
        }
    }
}

fn network(switch: &Switch, network: &model::Network, endpoints: usize) -> Network {
    let name = &network.spec.name;
    let host = switch.plane.host_counters(network);
    let left = switch.inventory.ipam().left(name);
    Network {
        name: name.clone(),
        endpoints,
        left: left.map(|(range, left): (IpNet, _)| (range.to_string(), left)).collect(),
        received: host.map_or(0, |host| host.received.read()),
        sent: host.map_or(0, |host| host.sent.read()),
        drops: counters::drops(|reason| switch.plane.gateway_drops(network, reason)),
    }
}
