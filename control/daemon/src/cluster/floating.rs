//! The cluster's part in floating addresses: which are allowed, their mesh ports, and the records
//! that tell hosts on other LANs who holds them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use cluster::HostId;
use cluster::floating::FloatingSettings;
use cluster::records::Item;
use config::service::{Listener, MAX_FLOATING_ADDRESSES};
use config::{Configuration, Path, ServiceConfig};
use model::objects::Model;
use serde_json::Value;

use super::catalog::DefinedService;
use super::identities::item;
use super::state::{ClusterState, SharedState};
use super::swarm::{SwarmServices, belongs_to};
use crate::kind::vni_of;
use crate::reconcile::{ClusterHooks, LocalState};
use crate::{Daemon, Error, Kind};

/// Its keys are the addresses that the publishing host holds.
const HOLDER_TABLE: &str = "@floating";

pub(super) fn records(model: &Model, held: &BTreeMap<IpAddr, String>) -> Vec<Item> {
    let to_item = |(address, network): (&IpAddr, &String)| {
        Some(item(vni_of(model, network)?, HOLDER_TABLE, &address.to_string(), ""))
    };
    held.iter().filter_map(to_item).collect()
}

impl ClusterState {
    pub(crate) fn publish_held_addresses(
        &mut self,
        local: &LocalState,
        held: BTreeMap<IpAddr, String>,
    ) {
        if self.held_addresses != held {
            self.held_addresses = held;
            self.publish_records(local);
        }
    }

    /// The other live host whose records say that it holds an address.
    pub(crate) fn recorded_holder(&self, address: IpAddr) -> Option<HostId> {
        let key = address.to_string();
        let mut hosts = self.hosts.records.iter().filter(|(host, _)| !self.hosts.is_dead(**host));
        hosts
            .find(|(_, records)| records.data(HOLDER_TABLE).any(|it| it.key == key))
            .map(|it| *it.0)
    }
}

impl SharedState {
    pub(crate) fn floating_settings(&self) -> &FloatingSettings {
        &self.catalog.floating
    }

    pub(crate) fn has_drained_nodes(&self) -> bool {
        !self.catalog.floating.drained.is_empty()
    }

    /// Whether a member's swarm node is drained.
    pub(crate) fn is_drained(&self, host: HostId) -> bool {
        let node = self.catalog.swarm_nodes.get(&host);
        node.is_some_and(|node| self.catalog.floating.drained.contains(&node.id))
    }
}

impl Daemon {
    /// The cluster's settings for floating addresses.
    pub fn floating_settings(&self) -> &FloatingSettings {
        self.cluster.shared().floating_settings()
    }

    /// Checks the new floating addresses of a service's body, and writes its mesh ports into it.
    pub fn prepare_floating(&self, body: &mut Value) -> Result<(), Error> {
        let service = ServiceConfig::from_json(body.clone()).ok();
        let Some(mut service) = service.filter(|it| !it.floating.addresses.is_empty()) else {
            return Ok(());
        };
        let services = &self.local.model().services;
        let old = services.get(&service.name).map(|old| &*old.spec);
        let is_allowed = |address| {
            self.floating_settings().allows(address)
                || old.is_some_and(|old| old.floating.addresses.contains(&address))
        };
        let expected =
            "an address that the cluster allows: see `heddle cluster settings --floating`";
        if let Some(problem) = service.refused_floating(is_allowed, expected) {
            return Err(Error::Invalid { kind: Kind::Service, problems: vec![problem] });
        }
        self.check_floating_limit(&[&service], |name| name == service.name)?;
        let others = services.values().filter(|other| other.spec.name != service.name);
        let others = Vec::from_iter(others.flat_map(|other| published(&other.ports)));
        service.choose_mesh_ports(old.as_slice(), &others);
        body["ports"] = service.to_json()["ports"].take();
        Ok(())
    }

    /// Fails if a new version of the file has more floating addresses than the cluster has left.
    pub(crate) fn check_floating_of_file(&self, file: &Configuration) -> Result<(), Error> {
        let old_names =
            BTreeSet::from_iter(self.local.config().services.iter().map(|it| &*it.name));
        let services = Vec::from_iter(file.services.iter().map(|service| &**service));
        self.check_floating_limit(&services, |name| old_names.contains(name))
    }

    /// Fails if `new` services, in place of the replaced ones, bring an address beyond the limit.
    fn check_floating_limit(
        &self,
        new: &[&ServiceConfig],
        is_replaced: impl Fn(&str) -> bool,
    ) -> Result<(), Error> {
        let applied = self.local.model().services.values().map(|service| &*service.spec);
        let defined = self.cluster.shared().catalog.services.values();
        let current = applied.chain(defined.filter_map(|service| service.spec.as_ref().ok()));
        let mut in_use = remaining_addresses(current, new, is_replaced);
        let Some((key, flaw)) = new.iter().find_map(|it| it.floating_flaw(&mut in_use)) else {
            return Ok(());
        };
        let problems = vec![flaw.at(Path::default().key(key))];
        Err(Error::Invalid { kind: Kind::Service, problems })
    }
}

/// The floating addresses of the `current` services that stay when `new` ones replace some of them.
fn remaining_addresses<'s>(
    current: impl Iterator<Item = &'s ServiceConfig>,
    new: &[&ServiceConfig],
    is_replaced: impl Fn(&str) -> bool,
) -> BTreeSet<IpAddr> {
    let wanted = BTreeSet::from_iter(new.iter().flat_map(|service| &service.floating.addresses));
    let mut remaining = BTreeSet::new();
    for service in current {
        let stays = |address: &&IpAddr| !is_replaced(&service.name) || wanted.contains(address);
        remaining.extend(service.floating.addresses.iter().filter(stays));
    }
    remaining
}

/// Places the floating addresses of a swarm's services, one service after the other. A service that
/// has a port keeps it.
pub(super) struct SwarmPlan {
    /// Each with its ID in the swarm, if it has one.
    services: BTreeMap<String, (Option<String>, ServiceConfig)>,
}

impl SwarmPlan {
    pub(super) fn new(shared: &SharedState, model: &Model, submitted: &SwarmServices) -> Self {
        let defined = &shared.catalog.services;
        let local = model.services.values().filter(|it| !defined.contains_key(&it.spec.name));
        let local = local.map(|service| (None, &*service.spec));
        let remains = |(name, service): &(&String, &DefinedService)| {
            !belongs_to(service, &submitted.swarm) || submitted.services.contains_key(*name)
        };
        let defined = defined.iter().filter(remains).filter_map(|(_, service)| {
            let id = service.definition.swarm.as_ref().map(|origin| origin.id.clone());
            Some((id, service.spec.as_ref().ok()?))
        });
        let services = local.chain(defined).filter(|(_, spec)| spec.is_published());
        Self {
            services: services.map(|(id, spec)| (spec.name.clone(), (id, spec.clone()))).collect(),
        }
    }

    /// Chooses the mesh ports of a service. If another has one of its ports at a floating address,
    /// it gets no such address. Nor does it get a new one beyond the limit. Returns why.
    pub(super) fn place(&mut self, service: &mut ServiceConfig, id: &str) -> Option<String> {
        if service.floating.addresses.is_empty() {
            return None;
        }
        let excess = self.remove_excess(service);
        let with_id = |is_same: bool| {
            let services = self.services.values();
            services
                .filter(move |(other, _)| (other.as_deref() == Some(id)) == is_same)
                .map(|it| &it.1)
        };
        let others = || with_id(false).filter(|other| other.name != service.name);
        let ports = Vec::from_iter(others().flat_map(|other| published(&other.ports)));
        let mut placed = service.clone();
        placed.choose_mesh_ports(&Vec::from_iter(with_id(true)), &ports);
        let conflict = others().find_map(|other| {
            let socket = placed.floating_conflict(other)?;
            Some(format!(
                "{socket} is already used by the service `{}`, so this one has no floating address",
                other.name
            ))
        });
        if conflict.is_some() {
            placed.remove_floating(&service.floating.addresses);
        }
        service.clone_from(&placed);
        self.services.insert(placed.name.clone(), (Some(id.to_owned()), placed));
        conflict.or(excess)
    }

    /// Removes a service's new addresses beyond the limit, and describes the first of them.
    fn remove_excess(&self, service: &mut ServiceConfig) -> Option<String> {
        let current = self.services.values().map(|(_, other)| other);
        let mut in_use = remaining_addresses(current, &[service], |name| name == service.name);
        let excess = service.claim_floating(&mut in_use);
        let address = excess.first()?;
        service.remove_floating(&excess);
        Some(format!(
            "it does not get {address}, which exceeds the limit of {MAX_FLOATING_ADDRESSES} \
             floating addresses"
        ))
    }
}

fn published(listeners: &[Listener]) -> impl Iterator<Item = Listener> {
    listeners.iter().copied().filter(|listener| listener.published.is_some())
}

#[cfg(test)]
mod tests;
