//! Cluster-wide networks on this host: each is created locally when an endpoint or service needs
//! it, and removed after it has been idle for a while.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cluster::ipam::allocator::{AllocRequest, NetworkDefinition, SubnetRequest};
use cluster::raft::view::View;
use cluster::state::catalog::CatalogEntry;
use config::{Driver, NetworkConfig};
use dataplane::ids::Vni;
use model::objects::{Model, Network};
use model::{Origin, Stored};
use serde_json::{Value, json};

use super::ClusterSync;
use super::endpoints::cluster_remotes;
use super::ingress_ports::to_allocate;
use super::quarantines;
use super::state::{ClusterState, SharedState};
use crate::error::MAX_LISTED_USERS;
use crate::reconcile::LocalState;
use crate::{Error, Kind};

/// How long this host keeps a cluster network that it does not use.
const IDLE_NETWORK_TIMEOUT: Duration = Duration::from_secs(30);

impl SharedState {
    /// The request that creates a network in the cluster; `None` for a local network.
    pub(crate) fn network_request(&self, body: &Value) -> Option<AllocRequest> {
        let spec = NetworkConfig::from_json(body.clone()).ok()?;
        let is_cluster_wide = spec.driver == Driver::Overlay && !self.view.members.is_empty();
        let has_subnets = body.get("subnets").is_some_and(|list| !list.is_null());
        is_cluster_wide.then(|| create_request(&spec, has_subnets))
    }

    /// Checks that no cluster service uses a network that is to be removed. Returns whether the
    /// network belongs to the cluster.
    pub(crate) fn check_network_removal(&self, model: &Model, name: &str) -> Result<bool, Error> {
        if self.cluster_network(model, name).is_none() {
            return Ok(false);
        }
        let services = self.catalog.services_in(name).take(MAX_LISTED_USERS);
        let users: Vec<_> = services.map(|service| format!("service `{}`", service.name)).collect();
        if !users.is_empty() {
            return Err(Error::InUse { kind: Kind::Network, name: name.to_owned(), users });
        }
        Ok(true)
    }

    /// Returns as JSON the definition of a cluster network that this host has not joined.
    pub(crate) fn inspect_network(&self, name: &str) -> Option<Value> {
        let body = self.network_definition(name)?.body();
        let mut json = NetworkConfig::from_json(body).ok()?.to_json();
        (json["origin"], json["endpoints"]) = ("cluster".into(), json!([]));
        Some(json)
    }

    pub(crate) fn network_definition(&self, name: &str) -> Option<&NetworkDefinition> {
        self.view.networks.iter().find(|network| network.name == name)
    }

    /// The cluster's definition of the network `name`; `None` if this host has a local network of
    /// that name that does not match it.
    pub(super) fn cluster_network(&self, model: &Model, name: &str) -> Option<&NetworkDefinition> {
        let joined = model.networks.get(name);
        self.network_definition(name).filter(|definition| {
            joined.is_none_or(|network| matches_definition(&network.spec, definition))
        })
    }

    /// Whether a network belongs to the cluster, and is not defined by this host's file.
    pub(crate) fn owns_network(&self, model: &Model, name: &str) -> bool {
        let local_network = model.networks.get(name);
        self.cluster_network(model, name).is_some()
            && local_network.is_none_or(|joined| joined.origin != Origin::File)
    }

    /// The cluster's networks and services, each with whether a swarm defines it.
    pub(crate) fn definitions(&self) -> impl Iterator<Item = (Kind, &str, bool)> {
        let networks = self
            .networks()
            .map(|network| (Kind::Network, &*network.name, network.body()["swarm"].is_string()));
        let services = self.catalog.services.values().map(|service| &service.definition);
        networks.chain(services.map(|it| (Kind::Service, &*it.name, it.swarm.is_some())))
    }

    pub(crate) fn unjoined_networks(&self, model: &Model) -> Vec<NetworkConfig> {
        let definitions =
            self.networks().filter(|network| !model.networks.contains_key(&network.name));
        definitions.flat_map(|network| NetworkConfig::from_json(network.body())).collect()
    }

    /// The networks through which a port is published on all hosts. The managers know only one
    /// network of a shared port.
    fn publishing_networks(&self) -> BTreeSet<String> {
        let specs = self.catalog.services.values().flat_map(|service| &service.spec);
        let publishing = specs.filter(|spec| to_allocate(spec).next().is_some());
        let networks = publishing.map(|spec| &spec.network);
        networks.chain(&self.view.publishing).cloned().collect()
    }

    /// The cluster's network definitions, excluding the catalog entries that are encoded as
    /// networks in the same list.
    fn networks(&self) -> impl Iterator<Item = &NetworkDefinition> {
        self.view.networks.iter().filter(|network| !CatalogEntry::is_in(network))
    }

    /// Whether this host must keep a cluster network and its address blocks. It must if the network
    /// has a cluster service that was created through the API, because any host may have to
    /// allocate addresses for the next such service.
    pub(super) fn must_keep(&self, model: &Model, network: &Network) -> bool {
        is_in_use(model, network)
            || self.catalog.services_in(&network.spec.name).any(|service| service.swarm.is_none())
    }
}

impl ClusterState {
    /// Switches networks without a configured VNI to the one that the cluster assigned.
    pub(super) fn apply_assigned_vnis(&mut self, local: &mut LocalState) {
        let model = local.model();
        let used_vnis: BTreeSet<_> = model.networks.values().map(|network| network.vni).collect();
        let needs_new_vni = |name: &&String| {
            let vni = self.shared.cluster_network(model, name).and_then(|new| Vni::new(new.vni));
            vni.is_some() && !used_vnis.contains(&vni) && !has_static_vni(local, name)
        };
        let Some(name) = model.networks.keys().find(needs_new_vni).cloned() else { return };
        match local.replan(self) {
            Ok(()) => tracing::info!(name, "network switched to the VNI that the cluster assigned"),
            Err(error) => self.warnings.warn(format!(
                "network `{name}` cannot switch to the VNI that the cluster assigned: {error}"
            )),
        }
    }
}

impl ClusterSync {
    /// Creates the cluster network that `object` refers to, unless this host already has it.
    pub(crate) fn join_network(
        &mut self,
        local: &mut LocalState,
        object: &Value,
    ) -> Result<(), Error> {
        let Some(name) = object["network"].as_str() else { return Ok(()) };
        if local.model().networks.contains_key(name) {
            return Ok(());
        }
        let definition = self.state.shared.network_definition(name);
        let Some(body) = definition.map(NetworkDefinition::body) else { return Ok(()) };
        Kind::Network.validate(&body)?;
        local.set_object(&mut self.state, Kind::Network, name, Some(Stored::Network(body)))?;
        tracing::info!(name, "cluster network created on this host");
        // Cluster-owned services are applied first, so that their VIPs are reserved before any
        // local object can be assigned them.
        self.services.force_resolve();
        self.services.apply(local, &mut self.state);
        Ok(())
    }

    /// Removes the unused local copies of networks that the cluster has deleted; networks in use
    /// are recreated in the cluster. A host that leaves the cluster keeps its networks, except
    /// after leaving a swarm, because the next swarm would reuse their VNIs.
    pub(super) fn leave_deleted_networks(
        &mut self,
        local: &mut LocalState,
        old_view: &View,
        has_left_swarm: bool,
    ) {
        if self.state.shared.view.members.is_empty() && !has_left_swarm {
            return;
        }
        for old in &old_view.networks {
            let joined = local.model().networks.get(&old.name);
            if joined.is_some_and(|network| matches_definition(&network.spec, old))
                && self.state.shared.network_definition(&old.name).is_none()
            {
                self.leave_network(local, &old.name);
            }
        }
    }

    /// Joins every network that has a service with ingress ports, because all hosts must forward
    /// those ports.
    pub(super) fn join_ingress_networks(&mut self, local: &mut LocalState) {
        for network in self.state.shared.publishing_networks() {
            if let Err(error) = self.join_network(local, &json!({ "network": network })) {
                self.state.warnings.warn(format!(
                    "this host cannot forward published ports to services in `{network}`: {error}"
                ));
            }
        }
    }

    pub(super) fn leave_idle_networks(&mut self, local: &mut LocalState) {
        let model = local.model();
        let shared = &self.state.shared;
        let publishing_networks = shared.publishing_networks();
        let is_idle = |name: &String| {
            !publishing_networks.contains(name)
                && local.object(Kind::Network, name).is_some()
                && shared.cluster_network(model, name).is_some()
                && model.networks.get(name).is_some_and(|network| !shared.must_keep(model, network))
                && local.plugin_data().in_network(name).next().is_none()
                && !quarantines::must_keep_network(local, &self.state, name)
        };
        let idle_networks = shared.networks().filter(|network| is_idle(&network.name));
        let idle_names: Vec<_> = idle_networks.map(|network| network.name.clone()).collect();
        let now = Instant::now();
        self.idle_networks.retain(|name, _| idle_names.contains(name));
        for name in idle_names {
            let idle_since = *self.idle_networks.entry(name.clone()).or_insert(now);
            if now.duration_since(idle_since) >= IDLE_NETWORK_TIMEOUT {
                self.leave_network(local, &name);
            }
        }
    }

    /// Removes the cluster's remotes and services from a network that is about to be removed. They
    /// are applied again if the removal fails.
    pub(crate) fn clear_cluster_objects(&mut self, local: &mut LocalState, network: &str) {
        self.services.remove_services_in(local, &mut self.state, network);
        let network_remotes = cluster_remotes(local).filter(|(_, body)| body["network"] == network);
        for key in network_remotes.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            // The error is ignored: if a remote endpoint remains, the removal of the network fails
            // and reports that.
            let _ = local.set_object(&mut self.state, Kind::Remote, &key, None);
        }
        self.state.networks_changed = true;
    }

    fn leave_network(&mut self, local: &mut LocalState, name: &str) {
        let model = local.model();
        let is_unused = |network: &Network| {
            network.spec.driver == Driver::Overlay && !is_in_use(model, network)
        };
        let is_stored = local.object(Kind::Network, name).is_some();
        if is_stored && model.networks.get(name).is_some_and(|network| is_unused(network)) {
            self.clear_cluster_objects(local, name);
            if let Err(error) = local.set_object(&mut self.state, Kind::Network, name, None) {
                tracing::warn!(name, %error,
                    "cannot remove an unused cluster network from this host");
            }
        }
    }
}

fn has_static_vni(local: &LocalState, name: &str) -> bool {
    let stored = local.object(Kind::Network, name);
    let mut file_networks = local.config().networks.iter().filter(|network| network.name == name);
    stored.is_some_and(|object| !object.body()["vni"].is_null())
        || file_networks.any(|network| network.overlay.is_some_and(|overlay| overlay.vni.is_some()))
}

fn matches_definition(spec: &NetworkConfig, definition: &NetworkDefinition) -> bool {
    let subnets: BTreeSet<_> = spec.subnets.iter().map(|subnet| subnet.prefix).collect();
    spec.driver == Driver::Overlay && subnets == definition.subnets.iter().copied().collect()
}

/// Whether a network has a local endpoint or service.
fn is_in_use(model: &Model, network: &Network) -> bool {
    model.endpoints_of(&network.spec.name).next().is_some()
        || model.services_of(network.id).any(|service| service.origin != Origin::Cluster)
}

/// The request that creates a cluster network. Without `has_subnets`, the managers choose them.
pub(super) fn create_request(spec: &NetworkConfig, has_subnets: bool) -> AllocRequest {
    let subnet_request = |subnet: &config::Subnet| {
        let reserved = spec.reserved.iter().map(|reserved| reserved.address);
        let excluded =
            reserved.filter(|address| subnet.prefix.contains(address)).chain(subnet.gateway);
        let prefix = subnet.prefix;
        let range = Some(subnet.range);
        SubnetRequest::Given { prefix, range, kept: excluded.collect() }
    };
    let mut settings = spec.clone();
    settings.host_member = false;
    AllocRequest::CreateNetwork {
        name: spec.name.clone(),
        subnets: has_subnets.then(|| spec.subnets.iter().map(subnet_request).collect()),
        vni: spec.overlay.and_then(|overlay| overlay.vni).map(|vni| vni.to_u32()),
        settings: settings.to_json().to_string(),
    }
}
