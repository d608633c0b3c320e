//! Cluster synchronisation, on the control thread: other hosts become peers, and their endpoints
//! become remotes. Their services are handled in `services`.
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
pub(crate) mod ingress_ports;
mod local_records;
mod members;
mod network_updates;
mod networks;
mod objects;
mod record_cache;
mod services;
pub(crate) mod swarm;
mod swarm_node;
pub(crate) mod tasks;
mod tunnels;
mod unreachable;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use cluster::raft::view::View;
use cluster::records::{Item, Records, RemoteRecords};
use cluster::{ClusterEvent, HostId, Liveness, NodeInfo, Thread};
use config::Host;
use dataplane::ids::{MacAddr, Vni};
use dataplane::wire::greeting::Greeting;
use ipnet::IpNet;
use keys::Identity;
use model::{Change, Inventory, Model, Stored};
use protocols::host_stack::ProbeEvent;
use serde_json::Value;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::Error;
use crate::kind::is_remote_change;
use crate::reconcile::records::{TASK_TABLE, Table};
use crate::reconcile::{ClusterHooks, LocalState};
use allocations::AllocationState;
use catalog::Catalog;
use convergence::{ConvergenceProbes, ProbeContext};
use endpoints::EndpointKey;
use local_records::PublishedRecords;
use members::peer_specs;
use record_cache::RecordCache;
use services::RemoteServices;
use swarm_node::SwarmNode;
use tunnels::TunnelMonitor;
use unreachable::{GraceReason, Reachability};

/// Keeps the [`LocalState`] in step with the cluster, and publishes this host's records.
pub(crate) struct ClusterSync {
    thread: Thread,
    /// `None` once the event loop has taken the receiver.
    events: Option<UnboundedReceiver<ClusterEvent>>,
    shared: SharedState,
    record_cache: RecordCache,
    swarm: SwarmNode,
    reachability: Reachability,
    tunnels: TunnelMonitor,
    /// The peers created for cluster members, with the bodies that were applied.
    applied_peers: BTreeMap<String, Value>,
    /// The peers that conflict with local objects.
    rejected_peers: BTreeMap<String, Value>,
    /// Gossip datagrams that failed authentication or parsing.
    rejected_datagrams: u64,
    remote_records: BTreeMap<HostId, Records>,
    /// Remote endpoints whose records have changed and are not applied yet.
    pending_endpoints: BTreeSet<EndpointKey>,
    /// Remote endpoints in conflict, such as one that has moved while its old host still lists it.
    rejected_endpoints: BTreeMap<EndpointKey, Option<Stored>>,
    services: RemoteServices,
    /// `None` outside a cluster.
    published: Option<PublishedRecords>,
    allocations: AllocationState,
    probes: ConvergenceProbes,
    warnings: WarnOnce,
    /// Whether a change may have resolved the conflict of a rejected peer, endpoint or service.
    should_retry: bool,
    /// Whether this host's networks have changed since the remote records were last applied.
    networks_changed: bool,
    /// Whether the local model has changed since the allocations were last reconciled.
    local_model_changed: bool,
}

/// This host's copy of the state that the managers agree on. It is empty outside a cluster.
pub(crate) struct SharedState {
    view: View,
    catalog: Catalog,
}

/// Logs each distinct warning once per cluster view.
#[derive(Default)]
struct WarnOnce(BTreeSet<String>);

impl WarnOnce {
    fn warn(&mut self, text: String) {
        if self.0.insert(text.clone()) {
            tracing::warn!("{text}");
        }
    }
}

impl ClusterSync {
    /// Starts the cluster thread. The view `inherited` in a hot restart, or else the stored one,
    /// applies until the managers send another.
    pub(crate) fn start(
        identity: Identity,
        host: &Host,
        inherited: Option<View>,
    ) -> Result<Self, Error> {
        let fingerprint = identity.fingerprint();
        let (thread, events, stored) = Thread::start(identity, host.state.clone())?;
        let view = stored.map(|stored| inherited.unwrap_or(stored)).unwrap_or_default();
        Ok(Self {
            thread,
            events: Some(events),
            applied_peers: peer_specs(&view, fingerprint),
            shared: SharedState { catalog: Catalog::from_view(&view), view },
            record_cache: RecordCache::default(),
            swarm: SwarmNode::load(host),
            reachability: Reachability::default(),
            tunnels: TunnelMonitor::default(),
            rejected_peers: BTreeMap::new(),
            rejected_datagrams: 0,
            remote_records: BTreeMap::new(),
            pending_endpoints: BTreeSet::new(),
            rejected_endpoints: BTreeMap::new(),
            services: RemoteServices::default(),
            published: None,
            allocations: AllocationState::default(),
            probes: ConvergenceProbes::default(),
            warnings: WarnOnce::default(),
            should_retry: true,
            networks_changed: false,
            local_model_changed: true,
        })
    }

    pub(crate) fn shared(&self) -> &SharedState {
        &self.shared
    }

    pub(crate) fn probes(&self) -> &ConvergenceProbes {
        &self.probes
    }

    /// Handles the received probes and answers, and sends the convergence probes that are due.
    /// Returns the answers to other probes than its own.
    pub(crate) fn poll_probes(
        &mut self,
        local: &mut LocalState,
        now: Instant,
    ) -> Vec<(ProbeEvent, MacAddr)> {
        let received = local.switch_mut().plane.greeted();
        let (switch, rejected_endpoints) = (local.switch(), &self.rejected_endpoints);
        let context = ProbeContext { switch, view: &self.shared.view, rejected_endpoints };
        let (mut frames, mut unmatched, mut has_answers) = (Vec::new(), Vec::new(), false);
        for event in received {
            match event.greeting {
                Greeting::Hello { to } => frames.extend(self.probes.reply(&context, &event, to)),
                Greeting::Answer { of, age } => {
                    let is_convergence = self.probes.on_reply(&context, &event, of, age).is_some();
                    if !self.tunnels.on_answer(switch, &event, now) && !is_convergence {
                        unmatched.push((event, of));
                    }
                    has_answers = true;
                }
            }
        }
        self.probes.send_due(&context, &mut self.warnings, now, &mut frames);
        self.tunnels.send(switch, frames);
        if has_answers {
            self.avoid_unreachable(local, now);
        }
        unmatched
    }
}

impl ClusterHooks for ClusterSync {
    fn assigned_vnis(&self) -> BTreeMap<&str, (Vni, &[IpNet])> {
        let networks = self.shared.view.networks.iter();
        networks
            .filter_map(|network| {
                Some((&*network.name, (Vni::new(network.vni)?, &*network.subnets)))
            })
            .collect()
    }

    fn advertised_address(&self) -> Option<IpAddr> {
        self.swarm.advertised_address()
    }

    fn assign_address_blocks(&mut self, inventory: &mut Inventory) {
        let held = self.thread.held().slices;
        inventory.choose_from(self.allocations.releases.choice(&held, Instant::now()));
    }

    fn on_changes(&mut self, changes: &[Change], started: Instant) {
        self.tunnels.invalidate();
        for change in changes {
            let is_local = !is_remote_change(change);
            self.local_model_changed |= is_local;
            match change {
                // A new local service can displace an excluded one that kept a third from being applied.
                Change::ServiceAdded(_) if is_local => {}
                // These free no name, address or port.
                Change::EndpointAdded(_) | Change::RemoteAdded(_) | Change::ServiceAdded(_) => {
                    continue;
                }
                Change::NetworkAdded(_)
                | Change::NetworkChanged { .. }
                | Change::NetworkRemoved(_) => self.networks_changed = true,
                Change::ServiceRemoved(old) | Change::ServiceChanged { old, .. } if is_local => {
                    self.services.on_local_change(&old.spec.name);
                }
                _ => {}
            }
            self.should_retry = true;
        }
        if self.published.is_some() {
            self.probes.on_changes(changes, started);
        }
    }

    fn publish_records(&mut self, local: &LocalState) {
        if self.shared.view.members.is_empty() {
            (self.published, self.probes) = Default::default();
            return;
        }
        let is_first = self.published.is_none();
        let published = self.published.get_or_insert_default();
        if published.update(local.model(), local.plugin_data().records()) || is_first {
            self.thread.tell(published.current.clone());
            self.probes.set_networks(&published.current.networks);
        }
    }
}

impl SharedState {
    pub(crate) fn view(&self) -> &View {
        &self.view
    }
}

impl ClusterSync {
    pub(crate) fn thread(&self) -> &Thread {
        &self.thread
    }

    pub(crate) fn liveness(&self, host: HostId) -> Option<(Liveness, Instant)> {
        self.reachability.liveness(host)
    }

    pub(crate) fn rejected_datagrams(&self) -> u64 {
        self.rejected_datagrams
    }

    pub(crate) fn take_events(&mut self) -> Option<UnboundedReceiver<ClusterEvent>> {
        self.events.take()
    }

    pub(crate) fn report_node_info(&self, local: &LocalState) {
        if !self.shared.view.members.is_empty()
            && let Some(info) = node_info(local)
        {
            self.thread.introduce(info, local.config().cluster.join.clone());
        }
    }

    /// The plugin data that live hosts have in a table.
    pub(crate) fn remote_plugin_data(&self, model: &Model, network: &str, table: &str) -> Table {
        let network = model.networks.get(network);
        let vni = network.and_then(|network| network.vni).map(Vni::to_u32);
        let mut values = Table::new();
        for (host, records) in
            self.remote_records.iter().filter(|(host, _)| !self.reachability.is_dead(**host))
        {
            let Some(member) = self.shared.view.members.get(host) else { continue };
            values.extend(records.data(table).filter(|record| Some(record.vni) == vni).filter_map(
                |record| {
                    let value =
                        String::from_utf8(BASE64_STANDARD.decode(&record.value).ok()?).ok()?;
                    Some(((record.key.clone(), member.name.clone()), value))
                },
            ));
        }
        values
    }

    pub(crate) fn apply_events(
        &mut self,
        local: &mut LocalState,
        events: impl IntoIterator<Item = ClusterEvent>,
    ) {
        let (mut holds, mut has_new_view) = (Vec::new(), false);
        for event in events {
            if matches!(event, ClusterEvent::Cluster(_) | ClusterEvent::Said(..)) {
                self.record_cache.invalidate();
            }
            match event {
                ClusterEvent::Cluster(view) => {
                    self.apply_view(local, view);
                    (self.should_retry, has_new_view) = (true, true);
                }
                ClusterEvent::Said(host, RemoteRecords { records, awaited, is_cut, hold }) => {
                    if is_cut {
                        self.warnings.warn(format!(
                            "the records of cluster host {host} exceed the size limit: some are \
                             ignored"
                        ));
                    }
                    if awaited.is_empty() || !records.is_empty() {
                        self.end_grace(local, host, GraceReason::Unconfirmed);
                    }
                    self.store_records(host, records, &awaited);
                    holds.push(hold);
                }
                ClusterEvent::Liveness(host, liveness) => {
                    self.apply_liveness(local, host, liveness)
                }
                ClusterEvent::Refused(count) => self.rejected_datagrams = count,
            }
        }
        if has_new_view {
            self.reconcile_allocations(local);
        }
        self.apply_records(local);
        local.plugin_data().notify_watchers();
        // Dropping the holds lets the replica request more records from these hosts.
        drop(holds);
    }

    /// Stores a host's records and queues the changed ones. In the `awaited` networks, which are
    /// not synchronised yet, the previous records stay.
    fn store_records(&mut self, host: HostId, mut records: Records, awaited: &BTreeSet<u32>) {
        let Self { remote_records, pending_endpoints, services, probes, .. } = self;
        let old_records = remote_records.remove(&host).unwrap_or_default();
        records.keep(&old_records, awaited);
        remote_records.extend((!records.is_empty()).then(|| (host, records.clone())));
        let mut health_changed = false;
        for (item, is_present) in records.changes(&old_records) {
            match item {
                Item::Endpoint(record) => {
                    pending_endpoints.insert((host, record.name.clone()));
                    if old_records.endpoints_called(&record.name).next().is_none() {
                        probes.start(host, record);
                    }
                }
                Item::Service(service) => services.on_record(host, service, is_present),
                Item::Failing(_) => health_changed = true,
                Item::Data(record) if record.table == TASK_TABLE => services.invalidate(),
                Item::Data(_) => {}
            }
        }
        if health_changed {
            services.set_failing_backends(host, records.failing());
        }
    }

    pub(crate) fn tick(&mut self, local: &mut LocalState) {
        let now = Instant::now();
        self.tunnels.tick(local.switch(), &self.shared.view, &self.reachability, now);
        self.expire_grace(local, now);
        self.reconcile_allocations(local);
        self.apply_records(local);
        if self.published.as_ref().is_some_and(PublishedRecords::has_handed_over) {
            self.publish_records(local);
        }
        self.store_record_cache(local, now);
    }

    /// Reapplies the view and all remote records, after a start or a reload.
    pub(crate) fn resync(&mut self, local: &mut LocalState) {
        self.apply_view(local, self.shared.view.clone());
        self.networks_changed = true;
        self.apply_records(local);
    }

    /// Applies the pending remote records, then retries the rejected ones if a conflict may be
    /// gone.
    fn apply_records(&mut self, local: &mut LocalState) {
        self.avoid_unreachable(local, Instant::now());
        if std::mem::take(&mut self.networks_changed) {
            self.requeue_endpoints(local, self.remote_records.keys().copied().collect());
            self.services.invalidate();
        }
        self.apply_pending(local);
        if std::mem::take(&mut self.should_retry) {
            if !self.rejected_peers.is_empty() {
                self.apply_view(local, self.shared.view.clone());
            }
            self.pending_endpoints.extend(self.rejected_endpoints.keys().cloned());
            self.services.retry_excluded();
            self.apply_pending(local);
        }
    }

    fn apply_pending(&mut self, local: &mut LocalState) {
        let pending = std::mem::take(&mut self.pending_endpoints);
        self.apply_endpoints(local, pending);
        self.apply_services(local);
    }
}

pub(crate) fn node_info(local: &LocalState) -> Option<NodeInfo> {
    let underlay = local.model().underlay.as_ref();
    let underlay = underlay.filter(|underlay| !underlay.address.is_unspecified())?;
    let advertised =
        underlay.spec.advertise.filter(|ip| ip.is_ipv4() == underlay.address.is_ipv4());
    let advertised = advertised.unwrap_or(underlay.address);
    let listen = local.config().cluster.address(underlay.address);
    // `advertise` replaces only the underlay's address, not a separate listen address.
    let listens_on_underlay = listen.ip() == underlay.address;
    let address =
        SocketAddr::new(if listens_on_underlay { advertised } else { listen.ip() }, listen.port());
    let underlay = [advertised].into_iter().chain(underlay.other).collect();
    Some(NodeInfo { name: local.host_name()?, listen, address, underlay })
}

#[cfg(test)]
mod tests;
