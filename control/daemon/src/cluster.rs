//! Applies cluster events to the daemon's model, on the control thread: other hosts become peers,
//! and their endpoints become remotes. Their services are handled in `services`.
//!
//! Both are treated like objects created at run time. Peers are persisted at once, and remotes
//! with a delay, in `record_cache`.
//!
//! Only changed records are processed. All records of a host are reprocessed when it dies or
//! returns, and all records when this host's networks change.
//!
//! Events that arrive together make one table update, which recompiles only the services whose backends
//! they affect. A dead host's records are kept, and take effect again when it returns.

pub(crate) mod allocations;
pub(crate) mod catalog;
mod convergence;
mod defined_services;
mod endpoints;
mod handoff;
mod ingress_ports;
mod local_records;
mod members;
mod network_updates;
pub(crate) mod networks;
mod objects;
mod record_cache;
mod services;
pub(crate) mod swarm;
pub(crate) mod swarm_node;
pub(crate) mod tasks;
mod unreachable;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use cluster::raft::view::View;
use cluster::records::{self, Item, Records};
use cluster::{ClusterEvent, HostId, Liveness, NodeInfo, Thread};
use config::{Fingerprint, Seed};
use dataplane::ids::Vni;
use model::{Change, Network, Stored};
use serde_json::Value;
use tokio::sync::mpsc::UnboundedReceiver;

use super::plugin_data::Table;
use super::{Daemon, Error, Kind};
use allocations::AllocationState;
use catalog::Catalog;
use convergence::ConvergenceProbes;
use endpoints::EndpointKey;
use local_records::PublishedRecords;
use members::peers;
use record_cache::RecordCache;
use services::Services;
use tasks::TASK_TABLE;
use unreachable::Silence;

pub(crate) use services::is_of_others;

/// Separates the host number from the endpoint name in the key of a cluster remote. It is not valid
/// in user-given names.
const CLUSTER_KEY_SEPARATOR: char = '/';

/// This host's part in a cluster.
pub(crate) struct Cluster {
    thread: Thread,
    /// What becomes known, until somebody takes it up.
    news: Option<UnboundedReceiver<ClusterEvent>>,
    pub(crate) known: View,
    catalog: Catalog,
    cache: RecordCache,
    /// The address behind NAT that this host's swarm advertises.
    pub(crate) swarm_address: Option<IpAddr>,
    /// The cluster's networks that the plug-in has reported as a swarm's.
    swarm_networks: BTreeSet<String>,
    /// The hosts that are in their grace period, with its cause and start.
    unreachable: BTreeMap<HostId, (Silence, Instant)>,
    /// Since when hosts are suspect. One that was never alive is not: only UDP may be blocked.
    suspected: BTreeMap<HostId, Instant>,
    /// The peers that are there because they belong to the cluster, as they were taken up.
    peers: BTreeMap<String, Value>,
    /// Those that did not fit.
    missing: BTreeMap<String, Value>,
    /// Whether other hosts answer, and since when that is so.
    liveness: BTreeMap<HostId, (Liveness, Instant)>,
    /// Datagrams that said nothing.
    pub(crate) refused: u64,
    /// What other hosts say.
    said: BTreeMap<HostId, Records>,
    /// Endpoints of theirs that are to be taken up yet.
    unheeded: BTreeSet<EndpointKey>,
    /// Those that did not fit, as an endpoint that has moved does not as long as its old host has it.
    unfit: BTreeMap<EndpointKey, Option<Stored>>,
    /// The services of other hosts.
    services: Services,
    /// What others may know of this host, since it has been a member.
    told: Option<PublishedRecords>,
    supplies: AllocationState,
    greetings: ConvergenceProbes,
    /// Whether something may have made room, since it was tried to have all that the cluster says.
    is_stale: bool,
    /// Whether this host's networks have changed since then.
    are_networks_others: bool,
    /// Whether anything of this host has changed since managers were last asked for what it uses.
    pub(crate) are_own_others: bool,
}

impl Cluster {
    /// What was known at the last start stays as it was, until managers say something else.
    pub(crate) fn new(
        (thread, news, known): (Thread, UnboundedReceiver<ClusterEvent>, View),
        own: Fingerprint,
    ) -> Self {
        let peers = peers(&known, own);
        let (missing, said, unfit, services, told, supplies, greetings) = Default::default();
        let (liveness, refused, unheeded) = Default::default();
        Self {
            thread,
            news: Some(news),
            catalog: Catalog::of(&known),
            cache: RecordCache::default(),
            swarm_address: None,
            swarm_networks: BTreeSet::new(),
            unreachable: BTreeMap::new(),
            suspected: BTreeMap::new(),
            known,
            peers,
            missing,
            liveness,
            refused,
            said,
            unheeded,
            unfit,
            services,
            told,
            supplies,
            greetings,
            is_stale: true,
            are_networks_others: false,
            are_own_others: true,
        }
    }

    /// Takes no part until [`resume`](Self::resume): another process does.
    pub(crate) fn pause(&mut self) {
        self.thread.end();
    }

    /// Takes part again, by another thread.
    pub(crate) fn resume(&mut self, thread: Thread, news: UnboundedReceiver<ClusterEvent>) {
        (self.thread, self.news, self.told) = (thread, Some(news), None);
        (self.are_own_others, self.greetings) = (true, ConvergenceProbes::default());
    }

    /// The services of other hosts that are in force, for another process.
    pub(crate) fn services_of_others(&self) -> Vec<Value> {
        self.services.bodies().collect()
    }

    /// Notes what changes, which have begun then, mean for what the cluster says.
    pub(crate) fn note(&mut self, changes: &[Change], begun: Instant) {
        for change in changes {
            match change {
                // A new local service can displace an excluded one that kept a third from being applied.
                Change::ServiceAdded(_) if !is_of_others(change) => {}
                // These free no name, address or port.
                Change::EndpointAdded(_) | Change::RemoteAdded(_) | Change::ServiceAdded(_) => {
                    continue;
                }
                Change::NetworkAdded(_)
                | Change::NetworkChanged { .. }
                | Change::NetworkRemoved(_) => {
                    self.are_networks_others = true;
                }
                Change::ServiceRemoved(old) | Change::ServiceChanged { old, .. }
                    if !is_of_others(change) =>
                {
                    self.services.note_own(&old.spec.name);
                }
                _ => {}
            }
            self.is_stale = true;
        }
        if self.told.is_some() {
            self.greetings.note(changes, begun);
        }
    }
}

impl Daemon {
    /// Where this host does its part in a cluster.
    pub fn cluster(&self) -> &Thread {
        &self.cluster.thread
    }

    /// What managers last said; nothing in no cluster.
    pub fn known_of_cluster(&self) -> &View {
        &self.cluster.known
    }

    /// Whether another host of the cluster answers, and since when that is so; `None` if nobody has looked yet.
    pub fn liveness(&self, host: HostId) -> Option<(Liveness, Instant)> {
        self.cluster.liveness.get(&host).copied()
    }

    /// How many datagrams came to this host as a member which no host of the cluster had sealed, or which said nothing.
    pub fn refused_by_cluster(&self) -> u64 {
        self.cluster.refused
    }

    /// What becomes known of the cluster, to be given to [`follow_cluster`](Self::follow_cluster). It is there once.
    pub fn news_of_cluster(&mut self) -> Option<UnboundedReceiver<ClusterEvent>> {
        self.cluster.news.take()
    }

    /// Where the configuration file says that managers are.
    pub fn seeds(&self) -> &[Seed] {
        &self.config.cluster.join
    }

    /// Tells the cluster what this host is by now. Its address may have changed, or the version that it speaks.
    pub fn introduce(&self) {
        if !self.cluster.known.members.is_empty()
            && let Some(own) = self.introduction()
        {
            self.cluster.thread.introduce(own, self.seeds().to_vec());
        }
    }

    /// What this host says of itself to a cluster; `None` without an address on the underlay.
    pub fn introduction(&self) -> Option<NodeInfo> {
        let underlay = self.switch.inventory.model().underlay.as_ref();
        let underlay = underlay.filter(|underlay| !underlay.address.is_unspecified())?;
        let told =
            underlay.spec.advertise.filter(|own| own.is_ipv4() == underlay.address.is_ipv4());
        let told = told.unwrap_or(underlay.address);
        let listen = self.config.cluster.address(underlay.address);
        // What others are told instead of the underlay's address says nothing of another one.
        let is_told = listen.ip() == underlay.address;
        let address = SocketAddr::new(if is_told { told } else { listen.ip() }, listen.port());
        let underlay = [told].into_iter().chain(underlay.other).collect();
        Some(NodeInfo { name: self.host_name()?, listen, address, underlay })
    }

    pub(crate) fn host_name(&self) -> Option<String> {
        self.config.host.name.clone().or_else(|| {
            let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
            Some(name.trim().to_owned())
        })
    }

    /// The plugin data that live hosts have in a table.
    pub(crate) fn records_of_others(&self, network: &str, table: &str) -> Table {
        let network = self.switch.inventory.model().networks.get(network);
        let vni = network.and_then(|network| network.vni).map(Vni::to_u32);
        let mut all = Table::new();
        for (host, records) in self.cluster.said.iter().filter(|(host, _)| !self.is_dead(**host)) {
            let Some(member) = self.cluster.known.members.get(host) else { continue };
            all.extend(records.data(table).filter(|own| Some(own.vni) == vni).filter_map(|own| {
                let value = String::from_utf8(BASE64_STANDARD.decode(&own.value).ok()?).ok()?;
                Some(((own.key.clone(), member.name.clone()), value))
            }));
        }
        all
    }

    /// Takes up what becomes known: the more at once, the less of it is done one by one.
    pub fn follow_cluster(&mut self, news: impl IntoIterator<Item = ClusterEvent>) {
        let (mut holds, mut is_of_managers) = (Vec::new(), false);
        for news in news {
            self.cluster.cache.is_outdated |=
                matches!(news, ClusterEvent::Cluster(_) | ClusterEvent::Said(..));
            match news {
                ClusterEvent::Cluster(view) => {
                    self.follow_members(view);
                    (self.cluster.is_stale, is_of_managers) = (true, true);
                }
                ClusterEvent::Said(
                    host,
                    records::RemoteRecords { records, awaited, is_cut, hold },
                ) => {
                    if is_cut {
                        self.warn_once(format!(
                            "the records of cluster host {host} exceed the size limit: some are \
                             ignored"
                        ));
                    }
                    if awaited.is_empty() || !records.is_empty() {
                        self.end_grace(host, Silence::Unconfirmed);
                    }
                    self.hear(host, records, &awaited);
                    holds.push(hold);
                }
                ClusterEvent::Liveness(host, liveness) => self.follow_liveness(host, liveness),
                ClusterEvent::Refused(count) => self.cluster.refused = count,
            }
        }
        if is_of_managers {
            self.attend_networks();
        }
        self.follow_said();
        self.greet(Instant::now());
        self.data.changed.send_replace(());
        // From here on, these hosts are asked for more.
        drop(holds);
    }

    /// Notes what a host says otherwise than before, but in networks where it is not heard yet.
    fn hear(&mut self, host: HostId, mut records: Records, awaited: &BTreeSet<u32>) {
        let Cluster { said, unheeded, services, greetings, .. } = &mut self.cluster;
        let before = said.remove(&host).unwrap_or_default();
        records.keep(&before, awaited);
        said.extend((!records.is_empty()).then(|| (host, records.clone())));
        let mut do_others_fail = false;
        for (item, is_there) in records.changes(&before) {
            match item {
                Item::Endpoint(record) => {
                    unheeded.insert((host, record.name.clone()));
                    if before.endpoints_called(&record.name).next().is_none() {
                        greetings.expect(host, record);
                    }
                }
                Item::Service(service) => services.hear(host, service, is_there),
                Item::Failing(_) => do_others_fail = true,
                Item::Data(record) if record.table == TASK_TABLE => services.unsettle(),
                Item::Data(_) => {}
            }
        }
        if do_others_fail {
            services.hear_of_failing(host, records.failing());
        }
    }

    /// Sees to what this host has of the cluster, and tries again what other hosts have said and did not fit, if there may
    /// be room by now. Every second is often enough, since news do it too.
    pub fn fit_in(&mut self) {
        let now = Instant::now();
        self.expire_grace(now);
        self.attend_networks();
        self.follow_said();
        if self.cluster.told.as_ref().is_some_and(PublishedRecords::has_handed_over) {
            self.tell_cluster();
        }
        self.store_record_cache(now);
    }

    /// Takes up again what is known, after other things have changed.
    pub(crate) fn follow_again(&mut self) {
        self.follow_members(self.cluster.known.clone());
        self.cluster.are_networks_others = true;
        self.follow_said();
    }

    /// Has the endpoints and services of other hosts that these have said otherwise, and those for which that makes room.
    fn follow_said(&mut self) {
        self.avoid_unreachable(Instant::now());
        if std::mem::take(&mut self.cluster.are_networks_others) {
            self.heed_anew(self.cluster.said.keys().copied().collect());
            self.cluster.services.unsettle();
        }
        self.follow_unheeded();
        if std::mem::take(&mut self.cluster.is_stale) {
            if !self.cluster.missing.is_empty() {
                self.follow_members(self.cluster.known.clone());
            }
            self.cluster.unheeded.extend(self.cluster.unfit.keys().cloned());
            self.cluster.services.try_again();
            self.follow_unheeded();
        }
    }

    fn follow_unheeded(&mut self) {
        let named = std::mem::take(&mut self.cluster.unheeded);
        self.follow_endpoints(named);
        self.follow_services();
    }

    /// Tells others of this host's records, if they are others than before. Without others, a change costs nothing here.
    pub(crate) fn tell_cluster(&mut self) {
        let Cluster { thread, known, told, greetings, .. } = &mut self.cluster;
        if known.members.is_empty() {
            (*told, *greetings) = Default::default();
            return;
        }
        let is_first = told.is_none();
        let told = told.get_or_insert_default();
        if told.follow(self.switch.inventory.model(), &self.data.own) || is_first {
            thread.tell(told.own.clone());
            greetings.attend(&told.own.networks);
        }
    }

    /// The network that has a number on the wire.
    fn numbered(&self, vni: u32) -> Option<&Network> {
        let vni = Vni::new(vni)?;
        let mut networks = self.switch.inventory.model().networks.values();
        networks.find(|network| network.vni == Some(vni)).map(|network| &**network)
    }
}

/// Whether something is stored here that the cluster says, which is not written to the disk.
pub(crate) fn is_of_cluster(key: &str) -> bool {
    key.contains(CLUSTER_KEY_SEPARATOR)
}

#[cfg(test)]
mod tests;
