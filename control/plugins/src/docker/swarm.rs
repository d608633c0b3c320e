//! Swarm-scoped networks. A swarm manager allocates a network once, and each node that runs a task on it
//! receives the options that the allocation returned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use std::{env, fs};

use client::objects::Network;
use serde_json::json;

use super::driver::{Driver, object_name};
use super::error::{DriverError, Result};
use super::managed::EXPECT_CLUSTER_VAR;
use super::message::{CreateNetwork, NetworkRequest};
use super::options;
use super::reply::AllocatedNetwork;
use super::state::Entry;
use super::swarm_api::put_swarm;

/// The scope of the driver's networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Networks are local to one Docker Engine.
    Local,
    /// Networks span all nodes of a swarm.
    Swarm,
}

/// Key prefixes in the state file, for networks allocated on this host and for networks to remove once they are empty.
const ALLOCATED_KEY_PREFIX: &str = "allocated for ";
const FREED_KEY_PREFIX: &str = "freed by ";
/// The file in the state directory that holds the reason why this node has failed to join the cluster.
pub(super) const ENROLMENT_ERROR_FILE: &str = "enrolment-error";
/// How long a request waits for this node to join the cluster: half of Docker Engine's timeout for plug-in requests.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(15);
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Driver {
    /// Creates a network for all hosts, and returns the options for each node. A new swarm leader
    /// repeats the request with those options.
    pub(super) async fn allocate(&self, mut request: CreateNetwork) -> Result<AllocatedNetwork> {
        let mut params = std::mem::take(&mut request.options);
        params.entry("name".to_owned()).or_insert_with(|| object_name(&request.network).into());
        params.entry("driver".to_owned()).or_insert_with(|| "overlay".into());
        request.options =
            BTreeMap::from([(options::GENERIC_OPTIONS_KEY.to_owned(), json!(params))]);
        let requested = options::parse_network(&request)?;
        options::entry(&request, &requested)?;
        let name = requested.name.clone();
        wait_for_cluster(async || Ok(self.api().await.cluster_member().await?.is_some())).await?;
        self.remove_freed_networks(|freed| freed == name).await?;
        let key = format!("{ALLOCATED_KEY_PREFIX}{}", request.network);
        // Detect a repeated allocation: it carries options that an earlier reply returned, or this host has already recorded it.
        let is_retry = name == object_name(&request.network)
            || params.contains_key("vni")
            || self.state.find(&key).is_some();
        let network = match self.api().await.network(&name).await? {
            Some(existing) if is_retry && matches_request(&existing, &requested) => existing,
            Some(_) => return Err(DriverError::NameConflict(name)),
            None => self.api().await.create_network(&requested.keys).await?,
        };
        self.state.write(&key, Some(Entry::owned(&name)))?;
        self.report_swarm_network(&name).await;
        if let Some(vni) = network.vni {
            params.insert("vni".to_owned(), vni.to_string().into());
        }
        Ok(AllocatedNetwork { options: params })
    }

    /// Tells the daemon that the swarm owns a network and assigns its addresses. An older daemon rejects this, and reserves them in its
    /// cluster.
    pub(super) async fn report_swarm_network(&self, name: &str) {
        let body = json!({ "name": name });
        if let Err(error) = put_swarm(self.api().await, "network", &body).await {
            tracing::debug!(%error, "cannot report a swarm network");
        }
    }

    /// Handles `FreeNetwork`. The network is only marked for later removal, because other hosts may still have containers on it.
    pub(super) fn free_network(&self, request: &NetworkRequest) -> Result<()> {
        let key = format!("{ALLOCATED_KEY_PREFIX}{}", request.network);
        if let Some(entry) = self.state.find(&key) {
            self.state.write(&format!("{FREED_KEY_PREFIX}{}", request.network), Some(entry))?;
            self.state.write(&key, None)?;
        }
        Ok(())
    }

    /// Deletes the networks that are marked for removal and whose names satisfy `matches`. Continues after errors, and returns the last
    /// one.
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

    /// Records the heddle network that backs a swarm network on this node. A host outside a cluster also creates that network.
    pub(super) async fn create_swarm_network(&self, request: &CreateNetwork) -> Result<()> {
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
        if requested.internal && !existing.internal {
            return Err(DriverError::SwarmInternal);
        }
        if self.state.find(&request.network) != Some(owned_entry) {
            self.state.write(&request.network, Some(entry))?;
        }
        Ok(())
    }

    /// The recorded reason why this node has failed to join heddle's cluster; `None` if there is none or the node is a member.
    async fn enrolment_error(&self) -> Result<Option<String>> {
        let reason = fs::read_to_string(self.state.directory().join(ENROLMENT_ERROR_FILE));
        let Ok(reason) = reason else { return Ok(None) };
        Ok(self.api().await.cluster_member().await?.is_none().then_some(reason))
    }
}

/// Waits for a new swarm node to join heddle's cluster. A network created before the join would be local to
/// the host, and its removal with its last task would interrupt its published ports.
async fn wait_for_cluster(is_ready: impl AsyncFn() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    let expects_cluster = env::var_os(EXPECT_CLUSTER_VAR).is_some();
    while expects_cluster && Instant::now() < deadline && !is_ready().await? {
        tokio::time::sleep(CLUSTER_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Whether an existing network has the requested driver, VNI, encryption and subnets, as when a previous swarm leader allocated it.
fn matches_request(existing: &Network, requested: &Network) -> bool {
    let subnet_set = |network: &Network| network.subnets.iter().copied().collect::<BTreeSet<_>>();
    existing.driver == requested.driver
        && requested.vni.is_none_or(|vni| existing.vni == Some(vni))
        && existing.encrypted == requested.encrypted
        && subnet_set(existing) == subnet_set(requested)
}
