//! This host's knowledge of its cluster, and the records that it publishes there. It implements
//! [`ClusterHooks`] for the planner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use cluster::ipam_client::local_pool::PendingReleases;
use cluster::raft::view::View;
use cluster::{NodeInfo, Thread};
use dataplane::ids::Vni;
use ipnet::IpNet;
use model::Avoidance;
use model::Inventory;
use model::objects::{Change, Model};

use super::catalog::Catalog;
use super::convergence::ConvergenceProbes;
use super::hosts::{DRAIN_TABLE, RemoteHosts};
use super::local_records::{PublishedRecords, host_mac};
use super::moves::VacatedAddresses;
use super::swarm_node::SwarmNode;
use crate::kind::{is_remote_change, vni_of};
use crate::reconcile::records::Table;
use crate::reconcile::{ClusterHooks, LocalState};

/// The cluster state that is shared by the components that synchronise peers, endpoints, services
/// and allocations.
pub(crate) struct ClusterState {
    pub(crate) thread: Thread,
    pub(crate) hosts: RemoteHosts,
    pub(crate) probes: ConvergenceProbes,
    /// Gossip datagrams that failed authentication or parsing.
    pub(crate) rejected_datagrams: u64,
    pub(super) shared: SharedState,
    pub(super) swarm: SwarmNode,
    /// The records that this host last published; `None` outside a cluster.
    pub(super) published: Option<PublishedRecords>,
    /// The floating addresses that this host holds, each with the network of one of its services.
    pub(super) held_addresses: BTreeMap<IpAddr, String>,
    is_drained: bool,
    pub(super) releases: PendingReleases,
    pub(super) vacated: VacatedAddresses,
    pub(super) warnings: WarnOnce,
    /// Whether a change may have resolved the conflict of a rejected peer, endpoint or service.
    pub(super) should_retry_rejected: bool,
    /// Whether this host's networks have changed since the remote records were last applied.
    pub(super) networks_changed: bool,
    /// Whether the local model has changed since the allocations were last reconciled.
    pub(super) local_model_changed: bool,
    /// Whether a local endpoint has changed since the remote services were last applied.
    pub(super) endpoints_changed: bool,
    /// The names of local services that were changed or removed. Another host's service of the same
    /// name may now take their place.
    pub(super) changed_services: Vec<String>,
}

/// This host's copy of the state that the managers agree on. It is empty outside a cluster.
pub(crate) struct SharedState {
    pub(crate) view: View,
    pub(super) catalog: Catalog,
}

/// Logs each distinct warning once per cluster view.
#[derive(Default)]
pub(super) struct WarnOnce(BTreeSet<String>);

impl WarnOnce {
    pub(super) fn warn(&mut self, text: String) {
        if self.0.insert(text.clone()) {
            tracing::warn!("{text}");
        }
    }
}

impl ClusterState {
    pub(super) fn new(thread: Thread, view: View) -> Self {
        let mut catalog = Catalog::default();
        catalog.update(&view);
        Self {
            thread,
            hosts: RemoteHosts::default(),
            probes: ConvergenceProbes::default(),
            rejected_datagrams: 0,
            shared: SharedState { view, catalog },
            swarm: SwarmNode::default(),
            published: None,
            held_addresses: BTreeMap::new(),
            is_drained: false,
            releases: PendingReleases::default(),
            vacated: VacatedAddresses::default(),
            warnings: WarnOnce::default(),
            should_retry_rejected: true,
            networks_changed: false,
            local_model_changed: true,
            endpoints_changed: false,
            changed_services: Vec::new(),
        }
    }

    pub(crate) fn report_node_info(&self, local: &LocalState) {
        if !self.shared.view.members.is_empty()
            && let Some(info) = node_info(local)
        {
            let seeds = [&local.config().cluster.join[..], &self.swarm.manager_seeds].concat();
            self.thread.introduce(info, seeds);
        }
    }

    /// The plugin data records that other live hosts have published in `table` of `network`.
    pub(crate) fn remote_plugin_data(&self, model: &Model, network: &str, table: &str) -> Table {
        let vni = vni_of(model, network);
        let mut values = Table::new();
        let decode = |text| String::from_utf8(BASE64_STANDARD.decode(text).ok()?).ok();
        for (host, records) in &self.hosts.records {
            let member = self.shared.view.members.get(host).filter(|_| !self.hosts.is_dead(*host));
            let Some(member) = member else { continue };
            for record in records.data(table).filter(|record| Some(record.vni) == vni) {
                let key = (record.key.clone(), member.name.clone());
                values.extend(decode(&record.value).map(|value| (key, value)));
            }
        }
        values
    }

    pub(crate) fn set_drained(&mut self, local: &mut LocalState, is_drained: bool) {
        if std::mem::replace(&mut self.is_drained, is_drained) != is_drained {
            tracing::info!("this host is {}", if is_drained { "drained" } else { "in service" });
            self.avoid_unreachable(local, Instant::now());
            self.publish_records(local);
        }
    }

    pub(crate) fn avoid_unreachable(&mut self, local: &mut LocalState, now: Instant) {
        let members = &self.shared.view.members;
        let hosts = self.hosts.hosts_to_avoid(now);
        let peers = hosts
            .filter_map(|(host, avoidance)| Some((members.get(&host)?.name.clone(), avoidance)));
        let own = self.is_drained.then(|| (Avoidance::OWN_HOST.to_owned(), Avoidance::IfPossible));
        // If a peer appears in both lists, the later entry wins: its liveness takes precedence over
        // its tunnel's state.
        let mut avoided = local.switch.tunnels.avoided_peers().clone();
        avoided.extend(peers.chain(own));
        let Some(plan) = local.switch.inventory.plan_avoidance(avoided) else { return };
        let result = local.switch.execute_plan(plan);
        if let Err(error) = local.exit_on_error(result) {
            tracing::error!(%error, "cannot avoid the backends of unreachable hosts");
        }
    }
}

impl ClusterHooks for ClusterState {
    fn assigned_vnis(&self) -> BTreeMap<&str, (Vni, &[IpNet])> {
        let networks = self.shared.view.networks.iter();
        networks.flat_map(|net| Some((&*net.name, (Vni::new(net.vni)?, &*net.subnets)))).collect()
    }

    fn assign_address_blocks(&mut self, inventory: &mut Inventory) {
        let held_blocks = self.thread.held().slices;
        inventory.set_local_blocks(self.releases.choice(&held_blocks, Instant::now()));
    }

    fn on_changes(&mut self, changes: &[Change], started: Instant) {
        for change in changes {
            let is_local = !is_remote_change(change);
            self.local_model_changed |= is_local;
            self.endpoints_changed |= matches!(
                change,
                Change::EndpointAdded(_)
                    | Change::EndpointChanged { .. }
                    | Change::EndpointRemoved(_)
            );
            match change {
                // A new local service can override a remote one, which may resolve that remote
                // service's conflict with a third.
                Change::ServiceAdded(_) if is_local => {}
                // Additions free no name, address or port, so they cannot resolve a conflict.
                Change::EndpointAdded(_) | Change::RemoteAdded(_) | Change::ServiceAdded(_) => {
                    continue;
                }
                Change::NetworkAdded(_)
                | Change::NetworkChanged { .. }
                | Change::NetworkRemoved(_) => self.networks_changed = true,
                Change::ServiceRemoved(old) | Change::ServiceChanged { old, .. } if is_local => {
                    self.changed_services.push(old.spec.name.clone());
                }
                _ => {}
            }
            self.should_retry_rejected = true;
        }
        if self.published.is_some() {
            self.probes.on_changes(changes, started);
            self.vacated.on_changes(changes);
        }
    }

    fn publish_records_of(&mut self, local: &LocalState, model: &Model) {
        if self.shared.view.members.is_empty() {
            (self.published, self.probes) = Default::default();
            return;
        }
        let is_first = self.published.is_none();
        let published = self.published.get_or_insert_default();
        let mac = host_mac(local.fingerprint());
        let has_changed = published.update(model, &local.plugin_data().records, mac);
        let has_new_identities = published.update_identities(model, self.hosts.records.values());
        let mut items = super::floating::records(model, &self.held_addresses);
        let drained_vnis = published.snapshot.networks.iter().filter(|_| self.is_drained);
        items
            .extend(drained_vnis.map(|vni| super::identities::item(*vni, DRAIN_TABLE, "host", "")));
        let has_new_role = published.update_role(items);
        if has_changed || has_new_identities || has_new_role || is_first {
            self.thread.tell(published.snapshot.clone());
            self.probes.set_joined_vnis(&published.snapshot.networks);
        }
    }
}

pub(crate) fn node_info(local: &LocalState) -> Option<NodeInfo> {
    let underlay = local.model().underlay.as_ref();
    let underlay = underlay.filter(|underlay| !underlay.address.is_unspecified())?;
    let advertised =
        underlay.spec.advertise.filter(|ip| ip.is_ipv4() == underlay.address.is_ipv4());
    let advertised = advertised.unwrap_or(underlay.address);
    let listen = local.config().cluster.address(underlay.address);
    // `underlay.advertise` applies to the cluster's listen address only if that equals the underlay
    // address.
    let listens_on_underlay = listen.ip() == underlay.address;
    let address =
        SocketAddr::new(if listens_on_underlay { advertised } else { listen.ip() }, listen.port());
    let underlay = [advertised].into_iter().chain(underlay.other).collect();
    Some(NodeInfo { name: local.host_name()?, listen, address, underlay })
}
