//! Swarm-scoped networks. A swarm manager allocates a network once, and each node that runs a task
//! on it receives the options that the allocation returned.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};
use std::{env, fs};

use base::hash::fnv1a;
use client::objects::{Keys, Network};
use serde_json::json;

use super::driver::{Driver, object_name};
use super::error::{DriverError, Result};
use super::managed::EXPECT_CLUSTER_VAR;
use super::message::{CreateNetwork, NetworkRequest};
use super::reply::AllocatedNetwork;
use super::state::Entry;
use super::swarm_options::{self, Options, internal_patch};
use super::{allocation_errors, options, swarm_api};

/// The scope of the driver's networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Networks are local to one Docker Engine.
    Local,
    /// Networks span all nodes of a swarm.
    Swarm,
}

/// Key prefixes in the state file, for networks allocated on this host and for networks to remove
/// once they are empty.
const ALLOCATED_KEY_PREFIX: &str = "allocated for ";
const FREED_KEY_PREFIX: &str = "freed by ";
/// The file in the state directory that holds the reason why this node has failed to join the
/// cluster.
pub(super) const ENROLMENT_ERROR_FILE: &str = "enrolment-error";
/// How long a request waits for this node to join the cluster: half of Docker Engine's timeout for
/// plugin requests.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a node waits for a manager to apply the settings that the allocation lacked.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(10);
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The VNIs that follow from a network's ID. The cluster's own choices begin at 4096.
const DEFERRED_VNIS: Range<u64> = 0x80_0000..0x100_0000;

/// A network that the swarm has allocated, and that the cluster has yet to create.
#[derive(Debug)]
pub(super) struct DeferredCreation {
    id: String,
    network: Network,
    params: Options,
}

impl Driver {
    /// Creates a network for all hosts, and returns the options for each node. A new swarm leader
    /// repeats the request with those options.
    pub(super) async fn allocate(&self, request: CreateNetwork) -> Result<AllocatedNetwork> {
        let id = request.network.clone();
        let result = self.try_allocate(request).await;
        self.record_allocation(&id, &result);
        result
    }

    async fn try_allocate(&self, mut request: CreateNetwork) -> Result<AllocatedNetwork> {
        let mut params = std::mem::take(&mut request.options);
        params.entry("name".to_owned()).or_insert_with(|| object_name(&request.network).into());
        params.entry("driver".to_owned()).or_insert_with(|| "overlay".into());
        wait_for_cluster(async || Ok(self.api().await.cluster_member().await?.is_some())).await?;
        let derives_mtu = !params.contains_key("mtu");
        swarm_options::normalize(&mut params, self.has_ipv6_underlay().await)?;
        let generic_options = swarm_options::network_options(params.clone());
        request.options =
            BTreeMap::from([(options::GENERIC_OPTIONS_KEY.to_owned(), generic_options)]);
        let requested = options::parse_network(&request)?;
        options::entry(&request, &requested)?;
        let name = requested.name.clone();
        // A name or a VNI that the user has chosen may be taken, which only the cluster can tell.
        if name == object_name(&request.network)
            && !requested.keys.contains_key("vni")
            && self.is_in_cluster().await
            && self.api().await.network(&name).await?.is_none()
        {
            return self.defer_creation(request, params);
        }
        self.remove_freed_networks(|freed| freed == name).await?;
        let key = format!("{ALLOCATED_KEY_PREFIX}{}", request.network);
        // Detect a repeated allocation: it carries options that an earlier reply returned, or this
        // host has already recorded it.
        let is_retry = name == object_name(&request.network)
            || params.contains_key("vni")
            || self.state.find(&key).is_some();
        let network = match self.api().await.network(&name).await? {
            Some(existing) if is_retry && matches_request(&existing, &requested) => existing,
            Some(_) => return Err(DriverError::NameConflict(name)),
            None => self.create_allocated(&requested, &params).await?,
        };
        self.state.write(&key, Some(Entry::owned(&name)))?;
        if let Some(vni) = network.vni {
            params.insert("vni".to_owned(), vni.to_string().into());
        }
        // An existing network keeps the MTU that it was created with.
        if let Some(mtu) = params.get_mut("mtu").filter(|_| derives_mtu)
            && let Some(actual) = network.keys.get("mtu").filter(|mtu| mtu.is_number())
        {
            *mtu = actual.to_string().into();
        }
        Ok(AllocatedNetwork { options: params })
    }

    async fn is_in_cluster(&self) -> bool {
        swarm_api::status(self.api().await).await.is_ok_and(|status| status.revision.is_some())
    }

    /// Replies before the cluster has created the network. Engine 29 hides a network until it is
    /// allocated, although `docker network create` has returned. A node that gets a task waits for
    /// the cluster's network.
    fn defer_creation(
        &self,
        mut request: CreateNetwork,
        mut params: Options,
    ) -> Result<AllocatedNetwork> {
        let offset = fnv1a(request.network.bytes()) % (DEFERRED_VNIS.end - DEFERRED_VNIS.start);
        params.insert("vni".to_owned(), (DEFERRED_VNIS.start + offset).to_string().into());
        let generic_options = swarm_options::network_options(params.clone());
        request.options.insert(options::GENERIC_OPTIONS_KEY.to_owned(), generic_options);
        let network = options::parse_network(&request)?;
        let creation = DeferredCreation { id: request.network, network, params: params.clone() };
        self.deferred_creations.borrow_mut().push_back(creation);
        self.creation_deferred.notify_one();
        Ok(AllocatedNetwork { options: params })
    }

    /// Creates the networks whose allocation has been answered. If that fails, the first node with
    /// a task tries again, and the task has the error.
    pub(super) async fn create_deferred_networks(&self) {
        loop {
            let Some(creation) = self.deferred_creations.borrow_mut().pop_front() else {
                self.creation_deferred.notified().await;
                continue;
            };
            let DeferredCreation { id, network, params } = creation;
            // A removal waits for the creation.
            let _guard = self.removal_lock.lock().await;
            if self.state.find(&format!("{FREED_KEY_PREFIX}{id}")).is_none() {
                self.record_allocation(&id, &self.create_allocated(&network, &params).await);
            }
        }
    }

    fn record_allocation<T>(&self, id: &str, result: &Result<T>) {
        let error = result.as_ref().err().map(ToString::to_string);
        if let Err(error) = allocation_errors::record(self.state.directory(), id, error) {
            tracing::warn!(%error, "cannot record the result of an allocation");
        }
    }

    /// Tells the daemon that the swarm assigns a network's addresses.
    pub(super) async fn report_swarm_network(&self, name: &str) {
        let body = json!({ "name": name });
        if let Err(error) = swarm_api::put_swarm(self.api().await, "network", &body).await {
            tracing::debug!(%error, "cannot report a swarm network");
        }
    }

    /// Creates a network. If the swarm may have chosen its subnet, it is marked so before any host
    /// routes it. The managers remove a wrong mark when they see its first task.
    async fn create_allocated(&self, requested: &Network, params: &Options) -> Result<Network> {
        let network = self.api().await.create_network(&requested.keys).await?;
        let has_default_addresses = match network.subnets[..] {
            [subnet] => {
                subnet.addr().is_ipv4()
                    && network.gateways().first().copied() == subnet.hosts().next()
            }
            _ => false,
        };
        if has_default_addresses && !swarm_options::asks_for_host_route(params)? {
            let mark = Keys::from_iter([("swarm_subnet".to_owned(), json!(true))]);
            self.try_update(&network.name, &mark).await;
        }
        Ok(network)
    }

    /// Updates a network, unless the cluster refuses that because this host is a worker.
    async fn try_update(&self, name: &str, patch: &Keys) {
        if let Err(error) = self.api().await.update_network(name, patch).await {
            tracing::debug!(name, %error, "cannot update a swarm network");
        }
    }

    async fn has_ipv6_underlay(&self) -> bool {
        let Ok(status) = swarm_api::status(self.api().await).await else { return false };
        let address = status.local_member().and_then(|member| member.addresses.first());
        address.is_some_and(|address| address.is_ipv6())
    }

    /// Handles `FreeNetwork`. The network is only marked for later removal, because other hosts may
    /// still have containers on it.
    pub(super) fn free_network(&self, request: &NetworkRequest) -> Result<()> {
        let key = format!("{ALLOCATED_KEY_PREFIX}{}", request.network);
        // There is no entry if another leader allocated the network, and the allocation could not
        // be repeated here.
        let entry =
            self.state.find(&key).unwrap_or_else(|| Entry::owned(&object_name(&request.network)));
        self.state.write(&format!("{FREED_KEY_PREFIX}{}", request.network), Some(entry))?;
        Ok(self.state.write(&key, None)?)
    }

    /// Deletes the networks that are marked for removal and whose names satisfy `matches`.
    /// Continues after errors, and returns the last one.
    pub(super) async fn remove_freed_networks(&self, matches: impl Fn(&str) -> bool) -> Result<()> {
        let _guard = self.removal_lock.lock().await;
        let mut result = Ok(());
        for (key, Entry { name, .. }) in self.state.entries_with_prefix(FREED_KEY_PREFIX) {
            if matches(&name) {
                match self.api().await.delete_network(&name).await {
                    Ok(()) => self.state.write(&key, None)?,
                    Err(error) => result = Err(error.into()),
                }
            }
        }
        result
    }

    /// Records the heddle network that backs a swarm network on this node. A host outside a cluster
    /// also creates that network.
    pub(super) async fn create_swarm_network(&self, mut request: CreateNetwork) -> Result<()> {
        if let Some(generic_options) = request.options.get_mut(options::GENERIC_OPTIONS_KEY) {
            let params: Option<Options> = serde_json::from_value(generic_options.take())?;
            *generic_options = swarm_options::network_options(params.unwrap_or_default());
        }
        let request = &request;
        let requested = options::parse_network(request)?;
        let name = requested.name.clone();
        let entry = options::entry(request, &requested)?;
        let owned_entry = Entry { is_owned: true, ..entry.clone() };
        let is_ready = async || {
            let has_network = self.api().await.network(&name).await?.is_some();
            Ok(has_network && self.enrolment_error().await?.is_none())
        };
        wait_for_cluster(is_ready).await?;
        if let Some(reason) = self.enrolment_error().await? {
            return Err(DriverError::NotEnrolled(reason));
        }
        let Some(existing) = self.api().await.network(&name).await? else {
            return self.create_owned(&request.network, owned_entry, &requested.keys).await;
        };
        if requested.encrypted && !existing.encrypted {
            return Err(DriverError::NameConflict(name));
        }
        let patch = internal_patch(requested.internal, &existing);
        if !patch.is_empty() {
            self.make_internal(&name, &patch).await?;
        }
        if self.state.find(&request.network) != Some(owned_entry) {
            self.state.write(&request.network, Some(entry))?;
        }
        Ok(())
    }

    /// Returns when this host's network is internal, so that this applies to a container's first
    /// packet. If this host may not change the network, a manager does.
    async fn make_internal(&self, name: &str, patch: &Keys) -> Result<()> {
        let deadline = Instant::now() + SETTINGS_TIMEOUT;
        self.try_update(name, patch).await;
        while Instant::now() < deadline {
            let network = self.api().await.network(name).await?;
            if network.ok_or_else(|| DriverError::NetworkGone(name.to_owned()))?.internal {
                return Ok(());
            }
            tokio::time::sleep(CLUSTER_POLL_INTERVAL).await;
        }
        Err(DriverError::SwarmInternal(name.to_owned()))
    }

    /// The recorded reason why this node has failed to join heddle's cluster; `None` if there is
    /// none or the node is a member.
    async fn enrolment_error(&self) -> Result<Option<String>> {
        let reason = fs::read_to_string(self.state.directory().join(ENROLMENT_ERROR_FILE));
        let Ok(reason) = reason else { return Ok(None) };
        Ok(self.api().await.cluster_member().await?.is_none().then_some(reason))
    }
}

/// Waits for a new swarm node to join heddle's cluster. A network created before the join would be
/// local to the host, and its removal with its last task would interrupt its published ports.
async fn wait_for_cluster(is_ready: impl AsyncFn() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    let expects_cluster = env::var_os(EXPECT_CLUSTER_VAR).is_some();
    while expects_cluster && Instant::now() < deadline && !is_ready().await? {
        tokio::time::sleep(CLUSTER_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Whether an existing network has the requested driver, VNI, encryption and subnets, as when a
/// previous swarm leader allocated it.
fn matches_request(existing: &Network, requested: &Network) -> bool {
    let subnet_set = |network: &Network| network.subnets.iter().copied().collect::<BTreeSet<_>>();
    existing.driver == requested.driver
        && requested.vni.is_none_or(|vni| existing.vni == Some(vni))
        && existing.encrypted == requested.encrypted
        && subnet_set(existing) == subnet_set(requested)
}
