//! Cluster-wide networks on this host: each is created locally when an endpoint or service needs
//! it, and removed after it has been idle for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::AddressBlock;
use cluster::ipam::allocator::{AllocRequest, NetworkDefinition, SubnetRequest};
use cluster::raft::view::View;
use cluster::state::catalog::CatalogEntry;
use config::{Driver, Routing};
use dataplane::ids::Vni;
use ipnet::IpNet;
use model::{Model, Network, Origin, Stored};
use serde_json::{Value, json};

use super::{Daemon, Kind};
use crate::Error;
use crate::change::MAX_LISTED_USERS;

/// How long this host keeps a cluster network that it does not use.
const IDLE_NETWORK_TIMEOUT: Duration = Duration::from_secs(30);

impl Daemon {
    /// How a cluster is asked for a new network; `None` if it is this host's alone.
    pub(super) fn found(&self, body: &Value) -> Option<AllocRequest> {
        let spec = config::Network::from_json(body.clone()).ok()?;
        let is_shared = spec.driver == Driver::Overlay && !self.cluster.known.members.is_empty();
        let subnets = body.get("subnets").is_some_and(|subnets| !subnets.is_null());
        is_shared.then(|| creation(&spec, &Routing::from_json(body.clone()), subnets))
    }

    /// Has this host do without a network of the cluster. Answers which of its addresses are to be given back; `None` if it
    /// is this host's alone.
    ///
    /// # Errors
    ///
    /// Those of [`remove`](Self::remove): something of this host may be on it.
    pub fn give_up(&mut self, name: &str) -> Result<Option<Vec<AddressBlock>>, Error> {
        if self.shared(name).is_none() {
            return Ok(None);
        }
        let services = self.cluster.catalog.services_in(name).take(MAX_LISTED_USERS);
        let users: Vec<_> = services.map(|one| format!("service `{}`", one.name)).collect();
        if !users.is_empty() {
            return Err(Error::InUse { kind: Kind::Network, name: name.to_owned(), users });
        }
        if self.switch.inventory.model().networks.contains_key(name) {
            self.remove(Kind::Network, name)?;
        }
        Ok(Some(self.slices().into_iter().filter(|slice| slice.network == name).collect()))
    }

    /// A network of the cluster, as its managers know it.
    pub fn definition(&self, name: &str) -> Option<&NetworkDefinition> {
        self.cluster.known.networks.iter().find(|network| network.name == name)
    }

    /// The same, unless this host has another network of that name.
    pub(super) fn shared(&self, name: &str) -> Option<&NetworkDefinition> {
        let own = self.switch.inventory.model().networks.get(name);
        self.definition(name)
            .filter(|definition| own.is_none_or(|own| is_same(&own.spec, definition)))
    }

    /// Whether a network was made for all hosts of the cluster, and not by this one's file alone.
    pub(crate) fn is_everywhere(&self, name: &str) -> bool {
        let own = self.switch.inventory.model().networks.get(name);
        self.shared(name).is_some() && own.is_none_or(|own| own.origin != Origin::File)
    }

    /// The numbers on the wire that the cluster has given networks, by their names and subnets.
    pub(crate) fn numbers(&self) -> BTreeMap<&str, (Vni, &[IpNet])> {
        let networks = self.cluster.known.networks.iter();
        let number = |one: &NetworkDefinition| Vni::new(one.vni);
        networks.filter_map(|one| Some((&*one.name, (number(one)?, &*one.subnets)))).collect()
    }

    /// Has networks of this host take the numbers that the cluster has given them, but for those that name one.
    pub(super) fn follow_numbers(&mut self) {
        let networks = &self.switch.inventory.model().networks;
        let taken: BTreeMap<_, _> =
            networks.values().map(|own| (own.vni, &own.spec.name)).collect();
        let is_another = |network: &&Arc<Network>| {
            let name = &network.spec.name;
            let number = self.shared(name).and_then(|shared| Vni::new(shared.vni));
            number.is_some() && !taken.contains_key(&number) && !self.is_numbered(name)
        };
        let other = networks.values().find(is_another).map(|network| network.spec.name.clone());
        let Some(name) = other else { return };
        match self.plan_again() {
            Ok(()) => tracing::info!(name, "network switched to the VNI that the cluster assigned"),
            Err(error) => self.warn_once(format!(
                "network `{name}` cannot switch to the VNI that the cluster assigned: {error}"
            )),
        }
    }

    /// Whether people have given a network its number.
    pub(super) fn is_numbered(&self, name: &str) -> bool {
        let made = self.stored.get(&(Kind::Network, name.to_owned()));
        let mut of_file = self.config.networks.iter().filter(|network| network.name == name);
        made.is_some_and(|object| !object.body()["vni"].is_null())
            || of_file.any(|network| network.overlay.is_some_and(|overlay| overlay.vni.is_some()))
    }

    /// Warns of something that stays so for a while.
    pub(super) fn warn_once(&mut self, text: String) {
        if self.cluster.supplies.told.insert(text.clone()) {
            tracing::warn!("{text}");
        }
    }

    /// Those of them that this host does not have.
    pub fn networks_elsewhere(&self) -> Vec<config::Network> {
        let own = &self.switch.inventory.model().networks;
        let others = self.cluster.known.networks.iter().filter(|one| !own.contains_key(&one.name));
        let others = others.filter(|one| !CatalogEntry::is_in(one));
        others.filter_map(|one| config::Network::from_json(body(one)).ok()).collect()
    }

    /// Has a network here that the cluster has, since something is to be on it.
    pub(crate) fn enter(&mut self, object: &Value) -> Result<(), Error> {
        let Some(name) = object["network"].as_str() else { return Ok(()) };
        if self.switch.inventory.model().networks.contains_key(name) {
            return Ok(());
        }
        let (name, definition) = (name.to_owned(), self.definition(name));
        let Some(body) = definition.map(body) else { return Ok(()) };
        Kind::Network.check(&body)?;
        self.go_on(Kind::Network, &name, Some(Stored::Network(body)))?;
        tracing::info!(name, "cluster network created on this host");
        // The addresses of the cluster's services are reserved before anything else can get them.
        self.cluster.services.unsettle();
        self.follow_services();
        Ok(())
    }

    /// Forgets networks that the cluster no longer has, if nothing of this host is on them. Others are made again.
    /// A host that leaves keeps them, unless it has left a swarm: the next swarm would reuse their VNIs.
    pub(super) fn forget_networks(&mut self, before: &View, has_left_swarm: bool) {
        self.cluster.supplies.told.clear();
        if self.cluster.known.members.is_empty() && !has_left_swarm {
            return;
        }
        let own = &self.switch.inventory.model().networks;
        let was_here = |old: &&NetworkDefinition| {
            own.get(&old.name).is_some_and(|own| is_same(&own.spec, old))
                && self.definition(&old.name).is_none()
        };
        let gone = before.networks.iter().filter(was_here).map(|old| old.name.clone());
        gone.collect::<Vec<_>>().iter().for_each(|name| self.quit(name));
    }

    /// Has those networks here whose services all hosts lead to.
    pub(super) fn enter_publishing(&mut self) {
        for network in self.cluster.known.publishing.clone() {
            if let Err(error) = self.enter(&json!({ "network": network })) {
                self.warn_once(format!(
                    "this host cannot forward published ports to services in `{network}`: {error}"
                ));
            }
        }
    }

    /// Leaves networks that nothing of this host has been on for a while.
    pub(super) fn quit_idle(&mut self) {
        let model = self.switch.inventory.model();
        let is_idle = |name: &String| {
            let is_made = self.stored.contains_key(&(Kind::Network, name.clone()));
            let own = model.networks.get(name).filter(|_| is_made && self.shared(name).is_some());
            own.is_some_and(|network| !self.is_needed(network))
                && self.data.of(name).next().is_none()
        };
        let networks = self.cluster.known.networks.iter().filter(|one| !CatalogEntry::is_in(one));
        let names = networks.map(|network| &network.name);
        let names = names.filter(|&name| !self.cluster.known.publishing.contains(name));
        let idle: Vec<_> = names.filter(|name| is_idle(name)).cloned().collect();
        let now = Instant::now();
        self.cluster.supplies.idle.retain(|name, _| idle.contains(name));
        for name in idle {
            let since = *self.cluster.supplies.idle.entry(name.clone()).or_insert(now);
            if now.duration_since(since) >= IDLE_NETWORK_TIMEOUT {
                self.quit(&name);
            }
        }
    }

    /// Whether this host keeps a network and its address blocks. Services that were created through
    /// the API count, because any host may create the next one.
    pub(super) fn is_needed(&self, network: &Network) -> bool {
        is_used(self.switch.inventory.model(), network)
            || self.cluster.catalog.services_in(&network.spec.name).any(|one| one.swarm.is_none())
    }

    fn quit(&mut self, name: &str) {
        let model = self.switch.inventory.model();
        let is_overlay = |network: &&Arc<Network>| network.spec.driver == Driver::Overlay;
        let network = model.networks.get(name).filter(is_overlay);
        let network = network.filter(|network| !is_used(model, network));
        if network.is_some() && self.stored.contains_key(&(Kind::Network, name.to_owned())) {
            self.leave_network(name);
            if let Err(error) = self.go_on(Kind::Network, name, None) {
                tracing::warn!(name, %error,
                    "cannot remove an unused cluster network from this host");
            }
        }
    }
}

/// Whether a network of this host is what the cluster calls so.
fn is_same(own: &config::Network, definition: &NetworkDefinition) -> bool {
    let subnets: BTreeSet<_> = own.subnets.iter().map(|subnet| subnet.prefix).collect();
    own.driver == Driver::Overlay && subnets == definition.subnets.iter().copied().collect()
}

/// Whether something of this host is on a network.
fn is_used(model: &Model, network: &Network) -> bool {
    model.endpoints_of(&network.spec.name).next().is_some()
        || model.services_of(network.id).any(|service| service.origin != Origin::Cluster)
}

/// How managers are asked for a network, which has those subnets that it names, or those that they choose.
pub(super) fn creation(
    spec: &config::Network,
    routing: &Routing,
    has_subnets: bool,
) -> AllocRequest {
    let mut settings = spec.to_json();
    routing.put_into(&mut settings);
    let wanted = |subnet: &config::Subnet| {
        let reserved = spec.reserved.iter().map(|reserved| reserved.address);
        let kept = reserved.filter(|address| subnet.prefix.contains(address)).chain(subnet.gateway);
        SubnetRequest::Given {
            prefix: subnet.prefix,
            range: Some(subnet.range),
            kept: kept.collect(),
        }
    };
    AllocRequest::CreateNetwork {
        name: spec.name.clone(),
        subnets: has_subnets.then(|| spec.subnets.iter().map(wanted).collect()),
        vni: spec.overlay.and_then(|overlay| overlay.vni).map(|vni| vni.to_u32()),
        settings: settings.to_string(),
    }
}

/// A network of the cluster with the keys of `[[network]]`.
pub(crate) fn body(definition: &NetworkDefinition) -> Value {
    let settings = serde_json::from_str(&definition.settings).ok().filter(Value::is_object);
    let mut body = settings.unwrap_or_else(|| json!({}));
    body["name"] = definition.name.clone().into();
    body["driver"] = Driver::Overlay.to_string().into();
    body["vni"] = definition.vni.into();
    body["subnets"] = json!(definition.subnets);
    body
}
